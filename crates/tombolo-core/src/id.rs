//! Names of nodes, incarnations and tables.

use alloc::string::String;
use core::fmt;

/// One process of a node: the name of the node, and the time at which the process started.
///
/// A restarted node has the same name and a later `started`, so it is another incarnation. The
/// older incarnations of a name are *superseded* by the newest one that is known.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeId {
    /// The name that the operator knows the node by; unique in the cluster.
    pub name: String,
    /// The start of the process, in microseconds since the Unix epoch by its own clock.
    pub started: u64,
}

impl NodeId {
    /// The hash that identifies this incarnation in dots and version vectors.
    pub fn incarnation(&self) -> Incarnation {
        // 0 is `Incarnation::NOBODY`.
        Incarnation(mix(hash_of(&self.name) ^ self.started).max(1))
    }

    /// Returns true if this incarnation replaced `other`: the same name, started later.
    pub fn supersedes(&self, other: &NodeId) -> bool {
        self.name == other.name && self.started > other.started
    }
}

impl Incarnation {
    /// An id that no process has. This id stands in for the asker when a snapshot is recorded.
    pub const NOBODY: Incarnation = Incarnation(0);

    /// The origin of all writes of strict tables: their log.
    pub const LOG: Incarnation = Incarnation(1 << 63);
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name, self.started)
    }
}

/// A 64-bit hash of a [`NodeId`]: the origin of a dot.
///
/// The hash identifies an origin everywhere, in memory and on the wire, so that no node has to
/// translate another's numbering. Any two incarnations collide with a probability of 2⁻⁶⁴.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Incarnation(pub u64);

/// A 64-bit hash of the name of a table. Frames carry it in place of the name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TableId(pub u64);

impl TableId {
    /// The id of the table called `name`.
    pub fn of(name: &str) -> TableId {
        TableId(hash_of(name))
    }
}

/// FNV-1a, written out because the result must never change: nodes and snapshots identify origins
/// and tables by this hash.
fn hash_of(name: &str) -> u64 {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    mix(name.bytes().fold(0xcbf2_9ce4_8422_2325, step))
}

/// Spreads the bits of `x` over the whole word (the finaliser of SplitMix64).
#[inline]
pub(crate) fn mix(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
