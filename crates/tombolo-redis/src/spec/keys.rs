//! The keys, channels and tables that a command names, and the rights that it needs on them.

use crate::protocol::Args;

/// Positions of the keys among the words: first, last (negative: counted from the end), and step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Keys(pub i64, pub i64, pub i64);

/// No key has a fixed position.
pub const NONE: Keys = Keys(0, 0, 0);
/// The first argument is the key.
pub const ONE: Keys = Keys(1, 1, 1);
/// The first two arguments are keys.
pub const BOTH: Keys = Keys(1, 2, 1);
/// All arguments are keys.
pub const ALL: Keys = Keys(1, -1, 1);
/// The arguments are pairs of a key and a value.
pub const PAIRS: Keys = Keys(1, -1, 2);
/// All arguments but the last are keys.
pub(crate) const BUT_LAST: Keys = Keys(1, -2, 1);

impl Keys {
    /// Returns the positions in a command of `arg_count` words.
    pub(super) fn positions(self, arg_count: usize) -> impl Iterator<Item = usize> {
        let Keys(first, last, step) = self;
        let last = if last < 0 { arg_count as i64 + last } else { last };
        let end = if first == 0 { 0 } else { (last + 1).clamp(0, arg_count as i64) };
        (first as usize..end as usize).step_by(step.max(1) as usize)
    }
}

/// Options that name a key for the result. Without one, the command only reads.
#[derive(Clone, Copy)]
pub(crate) struct StoreOptions {
    /// Position of the first option.
    pub(crate) from: usize,
    pub(crate) options: &'static [&'static str],
}

impl StoreOptions {
    /// Returns the positions of the words that follow one of the options.
    pub(crate) fn positions(self, args: Args<'_>) -> impl Iterator<Item = usize> {
        (self.from + 1..args.len()).filter(move |at| {
            self.options.iter().any(|it| args.at(at - 1).eq_ignore_ascii_case(it.as_bytes()))
        })
    }
}

/// The arguments that are channels.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Channels {
    /// The first argument.
    First,
    /// All arguments.
    All,
    /// All arguments are patterns of channels.
    Patterns,
}

/// The tables that a command accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// No table.
    None,
    /// The table that the client has selected.
    Selected,
    /// The table whose name is the word at this position. Without that word: all tables.
    Named(usize),
    /// The table with this database number.
    Database(u8),
    /// Any table.
    All,
}

/// Rights on keys, or the need for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// True if the content may be read.
    pub reads: bool,
    /// True if the key may be changed.
    pub writes: bool,
}

impl Access {
    /// Read access only.
    pub const READ: Access = Access { reads: true, writes: false };
    /// Write access only.
    pub const WRITE: Access = Access { reads: false, writes: true };
    /// Read and write access.
    pub const BOTH: Access = Access { reads: true, writes: true };
    /// Neither read nor write access: enough to learn a key's existence, type and size.
    pub const NEITHER: Access = Access { reads: false, writes: false };

    pub(crate) fn includes(self, needed: Access) -> bool {
        (self.reads || !needed.reads) && (self.writes || !needed.writes)
    }
}
