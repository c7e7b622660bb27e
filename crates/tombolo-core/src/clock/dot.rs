//! Dots: the ids of writes.

use crate::id::Incarnation;

/// One write or delete: the `seq`-th of its origin in its table, counted from 1 without a gap.
///
/// The order is only for ordered collections and for ties between equal stamps; it says nothing
/// about which write came first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Dot {
    /// The incarnation that wrote.
    pub origin: Incarnation,
    /// Sequence number among the origin's writes to the table, from 1.
    pub seq: u64,
}
