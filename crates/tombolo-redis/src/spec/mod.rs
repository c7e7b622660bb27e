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
pub(crate) use keys::{BUT_LAST, Store};
pub use row::{
    ADMIN, AT_ONCE, FAST, FLUSHES, LISTENING, MAY_REPLICATE, NO_AUTH, READ, READS_TIME, REMOVES,
    Spec, WHILE_JOINING, WRITE,
};
pub(crate) use row::{LEADER, row};
pub(crate) use row::{WITH_WORDS, WRAPS};
pub use run::{ClaimWait, ClientUser, Done, Executed, Pop, Route, Run, ScriptKind, Transfer, Wait};
pub(crate) use run::{Divided, Nothing, PORTION, Waits};
