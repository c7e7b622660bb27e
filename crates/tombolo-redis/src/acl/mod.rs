//! Redis's access control lists (ACL): users, their passwords and their permissions.
//!
//! A [`User`] is built from rules in Redis's notation. For example, `on >secret ~app:* +@read` is a
//! user with a password who may run reading commands on the keys `app:*`. Tombolo adds the rule
//! `db=…`, which limits a user to some tables.
//!
//! The permissions are grouped into [`Selector`]s. [`User::check`] allows a [`Request`] if one
//! selector allows all of it. The command's [`Spec`](crate::spec::Spec) says which keys, channels
//! and tables the request uses, and which permissions it needs on them.
//!
//! This module only parses and evaluates rules. The server stores the users in an internal table,
//! which replicates them. The notation is described at
//! <https://redis.io/docs/latest/operate/oss_and_stack/management/security/acl/>.

mod selector;
mod user;

pub use selector::{Denied, INTERNAL_TABLE_PREFIX, Request, RuleError, Selector, has_spaces};
pub use user::{Hash, ID, RulesError, User, hash};
