//! The ids of nodes, processes and tables.
//!
//! A node keeps its name across restarts, but each of its processes is a new *incarnation*. Dots
//! name the incarnation, so a restarted node never reuses the sequence numbers of writes that it
//! has lost.
//!
//! Tables have the same problem. A table that is dropped and created again must not receive the
//! records of the old one (rule "Dropped tables"). So each name has a *generation*: the number of
//! times that it was dropped. Nodes exchange the *full name*, which includes the generation, and a
//! [`TableId`] is its hash. For example, the first table `carts` has the full name `carts`. After
//! one drop, the next table of that name has the full name `carts\u{2}1`.

use alloc::format;
use alloc::string::String;
use core::fmt;

/// Separator between a table name and a generation number. Names that users choose have no control
/// characters, so they cannot collide with the full name of another table.
const GENERATION_SEPARATOR: char = '\u{2}';

/// The lowest generation of a strict table. All other tables have lower generations, so a strict
/// table never shares its id with another table of the same name (rule "Strict tables").
pub const FIRST_STRICT_GENERATION: u32 = 1 << 31;

/// Longest name of a table, in bytes.
const MAX_NAME_BYTES: usize = 255;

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

impl Incarnation {
    /// An id that no process has. It stands for the peer when a snapshot is replayed like a sync.
    pub const NOBODY: Incarnation = Incarnation(0);

    /// The origin of all writes to strict tables, which come from the Raft log.
    pub const LOG: Incarnation = Incarnation(1 << 63);
}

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

/// Returns true if `name` is a valid table name for users.
pub fn is_table_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// Returns true if `name` is a valid full name.
pub fn is_full_name(name: &str) -> bool {
    is_table_name(split_name(name).0)
}

/// Returns the full name of one generation of the table that users call `base`.
pub fn full_name(base: &str, generation: u32) -> String {
    if generation == 0 { base.into() } else { format!("{base}{GENERATION_SEPARATOR}{generation}") }
}

/// Splits a full name into table name and generation: the inverse of [`full_name`].
pub fn split_name(name: &str) -> (&str, u32) {
    let Some((base, number)) = name.rsplit_once(GENERATION_SEPARATOR) else { return (name, 0) };
    let generation = number.parse().unwrap_or(0);
    // Accept only the canonical spelling of the number, so that each table has one full name.
    if full_name(base, generation) == name { (base, generation) } else { (name, 0) }
}

impl TableId {
    /// Returns the id of one generation of the table that users call `base`.
    pub fn of_generation(base: &str, generation: u32) -> TableId {
        TableId::of(&full_name(base, generation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        for generation in [0, 1, u32::MAX] {
            let name = full_name("carts", generation);
            assert_eq!(split_name(&name), ("carts", generation));
            assert!(is_full_name(&name));
        }
        assert_eq!(TableId::of_generation("carts", 0), TableId::of("carts"));
        for odd in ["", "\u{1}1", "\u{2}", "\u{2}0", "\u{2}01", "\u{2}+1"] {
            let name = format!("carts{odd}");
            assert_eq!(split_name(&name), (&name[..], 0));
            assert_eq!(is_full_name(&name), odd.is_empty());
        }
    }
}
