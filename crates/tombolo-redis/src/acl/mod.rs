//! Users and their rights.
//!
//! A user has passwords and selectors, which are made of rules in Redis's notation. The rows of the
//! commands say which rights a request needs. The server keeps the users of a cluster.

mod selector;
mod user;

pub use selector::{Denied, INTERNAL_TABLE_PREFIX, Request, RuleError, Selector, has_spaces};
pub use user::{Hash, ID, RulesError, User, hash};
