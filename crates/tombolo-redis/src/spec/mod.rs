//! The row of a command: every fact about it, and the function that executes it.
//!
//! Dispatch, rights, routing, COMMAND and HELP are derived from the rows. No other code knows a
//! command by its name.

mod category;
mod keys;
mod row;
mod run;

pub use category::{Category, Group};
pub use keys::{ALL, Access, BOTH, Channels, Keys, NONE, ONE, PAIRS, Scope};
pub(crate) use keys::{BUT_LAST, StoreOptions};
pub use row::{
    ADMIN, FAST, FLUSHES, MAY_REPLICATE, NO_AUTH, NOT_QUEUED, READ, READS_TIME, REMOVES, Spec,
    WHILE_JOINING, WHILE_SUBSCRIBED, WRITE,
};
pub(crate) use row::{LEADER, command};
pub(crate) use row::{WRAPPER_ARG_COUNT, WRAPS};
pub use run::{
    BlockingCommand, ClaimWait, ClientUser, CommandResult, Executed, Route, Run, ScriptKind,
    Transfer, Wait,
};
pub(crate) use run::{EmptyReplyFn, ParseWait, REMOVAL_CHUNK_LEN, RemovalSplit};
