//! Content of a key: usually a single event, but there can also be siblings.

use super::memory::{Indirect, Record};
use std::slice;
use tombolo_core::{Dot, EntryRef};

/// A function that returns true for the events to remove.
pub(crate) type RemovalFilter<'a> = dyn FnMut(EntryRef<'_>) -> bool + 'a;

/// The events of a key that a change removes.
pub(crate) enum Removal<'a> {
    /// Those that the function chooses. It must get each event once.
    Chosen(&'a mut RemovalFilter<'a>),
    These(&'a [Dot]),
    AllBut(Vec<Dot>),
}

impl Removal<'_> {
    pub(crate) const ALL: Self = Removal::AllBut(Vec::new());

    /// Returns true if `version` is removed.
    #[inline]
    pub(crate) fn removes(&mut self, version: EntryRef<'_>) -> bool {
        match self {
            Removal::Chosen(removes) => removes(version),
            Removal::These(dots) => dots.contains(&version.dot),
            Removal::AllBut(dots) => !dots.contains(&version.dot),
        }
    }
}

impl Record {
    /// The events of a string.
    pub(crate) fn versions(&self) -> &[Record] {
        match self.as_indirect() {
            Some(Indirect::Siblings(siblings)) => siblings,
            _ => slice::from_ref(self),
        }
    }

    /// Returns true if any event of a string has a value.
    pub(crate) fn has_value(&self) -> bool {
        self.versions().iter().any(|version| version.entry().value.is_some())
    }

    /// Number of bytes of the values, with their keys.
    pub(crate) fn size(&self) -> usize {
        let values = self.versions().iter().filter(|version| version.entry().value.is_some());
        values.map(Record::length).sum()
    }

    /// The content after removing the events `gone` from `old` and adding `new`. `None` if nothing
    /// is left.
    #[inline]
    pub(crate) fn replaced(
        key: &[u8],
        old: Option<&Record>,
        gone: &mut Removal<'_>,
        new: Option<EntryRef<'_>>,
    ) -> Option<Record> {
        let new = new.map(|new| Record::new(key, new));
        if let (Some(old), Some(new)) = (old, &new) {
            // Eviction would otherwise prefer the keys that are written often.
            new.inherit_usage(old);
        }
        let mut versions = old.map_or(&[][..], Record::versions).iter();
        match versions.find(|version| !gone.removes(version.entry())) {
            None => new,
            Some(kept) => Record::with_siblings(key, new, kept, versions.as_slice(), gone),
        }
    }

    /// Returns the content with `new`, `kept`, and those of `others` that are not `gone`.
    #[cold]
    fn with_siblings(
        key: &[u8],
        new: Option<Record>,
        kept: &Record,
        others: &[Record],
        gone: &mut Removal<'_>,
    ) -> Option<Record> {
        let others = others.iter().filter(|version| !gone.removes(version.entry())).cloned();
        let mut left: Vec<Record> = new.into_iter().chain([kept.clone()]).chain(others).collect();
        match left.len() {
            1 => left.pop(),
            _ => Some(Record::indirect(key, Indirect::Siblings(left.into()))),
        }
    }
}
