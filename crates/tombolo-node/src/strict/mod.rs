//! Strict tables: connects a node to the Raft group of `tombolo-raft` (rule "Strict tables").
//!
//! All strict tables share one Raft log. The log contains effects, not commands: the leader
//! executes a request, and logs the resulting writes together with the reply.
//!
//! # Retrying without duplicates
//!
//! Suppose that node B forwards `INCR n`, and the leader A fails before it replies. A blind retry
//! could increment `n` twice. So each leader opens a *leader epoch* by committing an entry with a
//! random id. A request names the epoch that its requester has applied, is sent once in that epoch,
//! and can take effect only in that epoch. B keeps applying the log. If B finds its reply first,
//! the request is done. If B finds a new epoch first, the request can never commit, and B sends it
//! again. No node has to remember past requests.
//!
//! # The catalog
//!
//! The log also owns the *catalog*: which strict tables exist, their configurations, and their
//! database numbers (as in `SELECT 4`). So a partition cannot make two tables out of one.
//!
//! # Files
//!
//! | File | Subject |
//! |---|---|
//! | `state` | [`Strict`], its log entries and messages, and its leader epochs |
//! | `requests` | sending a request or a change of the catalog; whether this node can serve |
//! | `leader` | executing batches of requests, and proposing their entries |
//! | `catalog` | the catalog, and the one that users see while a node catches up |
//! | `timeline` | the time by which keys expire |
//! | `host` | the start; the callbacks of the Raft group; applying entries and snapshots |
//!
//! A build without the Cargo feature `strict` compiles `disabled.rs` in place of this module.

mod catalog;
mod host;
mod leader;
mod requests;
mod state;
mod timeline;

pub(crate) use host::{check, start};
pub use requests::Reservation;
pub(crate) use state::Strict;
