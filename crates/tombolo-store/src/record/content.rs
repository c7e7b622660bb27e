//! Content of a key: usually a single event, but there can also be siblings.

use super::memory::{Rare, Record};
use std::slice;
use tombolo_core::{Dot, EntryRef};

/// A function that returns true for the events to remove.
pub(crate) type Takes<'a> = dyn FnMut(EntryRef<'_>) -> bool + 'a;

/// The events of a key that a change removes.
pub(crate) enum Gone<'a> {
    /// Those that the function chooses. It must get each event once.
    Chosen(&'a mut Takes<'a>),
    These(&'a [Dot]),
    AllBut(Vec<Dot>),
}

impl Gone<'_> {
    pub(crate) const ALL: Self = Gone::AllBut(Vec::new());

    /// Returns true if `event` is removed.
    #[inline]
    pub(crate) fn takes(&mut self, event: EntryRef<'_>) -> bool {
        match self {
            Gone::Chosen(takes) => takes(event),
            Gone::These(dots) => dots.contains(&event.dot),
            Gone::AllBut(dots) => !dots.contains(&event.dot),
        }
    }
}

impl Record {
    /// The events of a string.
    pub(crate) fn events(&self) -> &[Record] {
        match self.as_rare() {
            Some(Rare::Siblings(siblings)) => siblings,
            _ => slice::from_ref(self),
        }
    }

    /// Returns true if any event of a string has a value.
    pub(crate) fn has_value(&self) -> bool {
        self.events().iter().any(|event| event.entry().value.is_some())
    }

    /// Number of bytes of the values, with their keys.
    pub(crate) fn size(&self) -> usize {
        let values = self.events().iter().filter(|event| event.entry().value.is_some());
        values.map(Record::length).sum()
    }

    /// The content after removing the events `gone` from `old` and adding `new`. `None` if nothing
    /// is left.
    #[inline]
    pub(crate) fn replaced(
        key: &[u8],
        old: Option<&Record>,
        gone: &mut Gone<'_>,
        new: Option<EntryRef<'_>>,
    ) -> Option<Record> {
        let new = new.map(|new| Record::new(key, new));
        if let (Some(old), Some(new)) = (old, &new) {
            // Eviction would otherwise prefer the keys that are written often.
            new.continue_use(old);
        }
        let mut events = old.map_or(&[][..], Record::events).iter();
        match events.find(|event| !gone.takes(event.entry())) {
            None => new,
            Some(kept) => Record::with_siblings(key, new, kept, events.as_slice(), gone),
        }
    }

    /// Returns the content with `new`, `kept`, and those of `others` that are not `gone`.
    #[cold]
    fn with_siblings(
        key: &[u8],
        new: Option<Record>,
        kept: &Record,
        others: &[Record],
        gone: &mut Gone<'_>,
    ) -> Option<Record> {
        let others = others.iter().filter(|event| !gone.takes(event.entry())).cloned();
        let mut left: Vec<Record> = new.into_iter().chain([kept.clone()]).chain(others).collect();
        match left.len() {
            1 => left.pop(),
            _ => Some(Record::rare(key, Rare::Siblings(left.into()))),
        }
    }
}
