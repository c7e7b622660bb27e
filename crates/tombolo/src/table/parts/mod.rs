//! The parts of a table. Each owns its fields, and none knows the table.

pub(crate) mod access;
pub(crate) mod acks;
pub(crate) mod caller;
pub(super) mod declared;
pub(super) mod identity;
pub(crate) mod judging;
pub(super) mod lines;
pub(super) mod lock;
pub(super) mod machine;
pub(super) mod time;
pub(crate) mod turnstile;
pub(crate) mod unanswered;
pub(crate) mod unsent;
pub(super) mod waiters;
