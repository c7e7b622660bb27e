//! Users and their rights.
//!
//! A user has passwords and selectors, which are made of rules in Redis's notation. The rows of the
//! commands say which rights a request needs. The server keeps the users of a cluster.

mod commands;
mod foreign;
mod request;
mod selector;
mod user;

pub use request::{Denied, Request, RuleError, has_spaces};
pub use selector::{INTERNAL_TABLE_PREFIX, Selector};
pub use user::{Hash, ID, RulesError, User, hash};
