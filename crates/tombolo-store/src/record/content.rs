//! Content of a key: usually a single event, but there can also be siblings or a pending batch.

use super::memory::{Pending, Rare, Record};
use std::slice;
use tombolo_core::{Dot, EntryRef, Takes};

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
    /// The events after the last change, even if its batch is not committed. For the writer.
    pub(crate) fn events(&self) -> &[Record] {
        match self.as_rare() {
            None | Some(Rare::Attached(_)) => slice::from_ref(self),
            Some(Rare::Siblings(siblings)) => siblings,
            Some(Rare::Pending(pending)) => pending.after.as_ref().map_or(&[], Record::events),
        }
    }

    /// The events that readers see.
    pub(crate) fn shown(&self) -> &[Record] {
        match self.as_rare() {
            Some(Rare::Pending(pending)) => pending.shown().map_or(&[], Record::events),
            _ => self.events(),
        }
    }

    /// Returns true if readers may find a value: of a batch, before its commit or after.
    pub(crate) fn has_value(&self) -> bool {
        match self.as_rare() {
            None | Some(Rare::Attached(_)) => self.entry().value.is_some(),
            Some(Rare::Siblings(siblings)) => siblings.iter().any(Record::has_value),
            Some(Rare::Pending(Pending { before, after, .. })) => {
                before.iter().chain(after).any(Record::has_value)
            }
        }
    }

    /// Number of bytes of the values, with their keys, after the last change.
    pub(crate) fn size(&self) -> usize {
        let values = self.events().iter().filter(|event| event.entry().value.is_some());
        values.map(Record::length).sum()
    }

    /// The record that is left once its batch is committed.
    pub(crate) fn settled(&self) -> Option<Record> {
        match self.as_rare() {
            Some(Rare::Pending(pending)) => pending.after.clone(),
            _ => Some(self.clone()),
        }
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
