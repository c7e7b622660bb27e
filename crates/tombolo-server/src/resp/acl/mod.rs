//! The users of the cluster, for Redis clients and HTTP: their table, the ACL file, and the log of
//! refusals. The rules themselves are in `tombolo_redis::acl`.

mod file;
pub(crate) mod log;
mod numbers;
mod users;

pub use file::{AclFile, AclFileError};
pub(crate) use file::{DEFAULT_USER, UserMap, line};
pub use log::AclLog;
pub(crate) use numbers::user_number;
pub(crate) use users::Users;
