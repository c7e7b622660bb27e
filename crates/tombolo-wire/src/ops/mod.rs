//! Frames of ops: the writes that a node has made to one table while it held the table's lock.
//!
//! Every record has its own key, dot and HLC timestamp, but neighbouring writes have most of that
//! in common. For example, node A runs `HSET h f 1 g 2` and `SET x 3` in one batch of commands:
//!
//! ```text
//! frame: table, 3 records, first dot A.7
//!   commit, atomic
//!     op `h`:  field `f` = 1, timestamp T, replaces B.3      (A.7)
//!              field `g` = 2                                 (A.8, T + 1)
//!   commit
//!     op `x`:  3                                             (A.9, T + 2)
//! ```
//!
//! - A *frame* names the table and the first dot. The dots of its records follow without a gap.
//! - A *commit* has the records of one transaction. If the commit is atomic, the receiver's readers
//!   must see all of its records at once.
//! - An *op* has the consecutive records of a commit that belong to one key, and names it once.
//! - A *record* has its role and name, its value, the dots that it replaces, and only those other
//!   fields that differ from the usual.
//!
//! A sender fills an [`OpsEncoder`]. A receiver finds the table with [`OpsFrame::parse`], and
//! [`decode_ops`] gives it back the records, each as the [`OpRef`](tombolo_core::OpRef) that the
//! sender's core has produced. `docs/internals/protocol.md` has the bytes.
//!
//! Invariant: decoded records are at most a constant factor larger than their frame. For that, an
//! op with a long key and very many short records is split, so that the key is sent again.

mod decode;
mod encode;
mod layout;
mod record_key;

pub use decode::{Commit, DecodedOps, OpsBuffer, OpsFrame, decode_ops};
pub use encode::OpsEncoder;
pub(crate) use layout::{OPS, RELAYED_OPS};
