//! Strict tables: the shell between a node and its Raft group (rule 17).
//!
//! A leader begins a *reign* by an entry of the log. A request names the reign that its asker
//! knows, is sent once, and is executed only in that reign. The asker applies the log like any
//! node, so it finds there either its answer, or the beginning of another reign. Only in the second
//! case does it send the request again. So no node has to remember requests.
//!
//! The log also owns the catalog: which tables there are, their declarations and their numbers.

mod apply;
mod catalog;
mod catalog_changes;
mod epochs;
mod host;
mod leader;
mod requests;
mod state;
mod timeline;
mod visible_catalog;

pub use catalog_changes::Reservation;
pub(crate) use host::{check, start};
pub(crate) use state::Strict;
