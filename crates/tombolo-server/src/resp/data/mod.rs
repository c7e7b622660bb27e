//! The way of a command on data to the table. Its row says which way it takes.
//!
//! - A read runs here, without the table's lock (`here`). In a strict table it passes a barrier
//!   first.
//! - A write runs here too, if this node may make it. Otherwise it travels to the leader as a call,
//!   together with the commands behind it (`calls`), where the same code runs it.
//! - Both have a short allowance of work. A command that uses it up is undone, and runs again as a
//!   call, on a thread of its own (`long`). One that only reads stays on this node.
//! - A blocking command takes the way of a write again whenever one of its keys gains an element
//!   (`pop`), or a pending entry that it may claim becomes idle (`claim`).
//! - MOVE and COPY to another database are several such steps (`transfer`).

mod behind;
mod calls;
mod claim;
mod declared;
mod flush;
mod here;
mod long;
mod place;
mod pop;
mod transfer;

pub(super) use behind::WaiterBackoff;
pub(super) use calls::{
    RunLength, catch_up, forward_call, header, parse_call_result, procedure, read, relay_reply,
    script_header,
};
pub(super) use declared::ScriptKeyWatches;
pub(super) use flush::flush;
pub(super) use here::{LocalBatch, with_batch};
pub(super) use long::execute_long;
pub(super) use pop::BlockedCommand;
pub(super) use transfer::transfer;
