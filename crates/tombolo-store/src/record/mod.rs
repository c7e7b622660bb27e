//! Records, and the content of a key that consists of them.
//!
//! Content of a key: usually a single event, but there can also be siblings.
//!
//! What a record owns in place of a single event: siblings, a pending change, or an attachment.

mod memory;

pub(crate) use memory::{Anchor, Record};

use crate::map::MapItem;
use std::any::Any;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tombolo_core::{Dot, EntryRef};

/// The content of a key that does not hold exactly one event.
#[derive(Clone)]
pub(crate) enum Indirect {
    /// Siblings. Each record has one event.
    Siblings(Box<[Record]>),
    /// The entry of a key during the commit of several keys. Readers get one of its two entries.
    Pending(Pending),
    /// No event, but an object that belongs to the key: a large collection.
    Attached(Arc<dyn Attachment>),
}

impl Indirect {
    pub(crate) fn pending(
        before: Option<Record>,
        after: Option<Record>,
        committed: &Arc<AtomicBool>,
    ) -> Indirect {
        Indirect::Pending(Pending { before, after, committed: Arc::clone(committed) })
    }

    /// An upper estimate of the bytes that dropping this content frees.
    fn owned_bytes(&self) -> usize {
        match self {
            Indirect::Siblings(siblings) => siblings.iter().map(Record::owned_bytes).sum(),
            // The map gets what `after` owns, but perhaps a copy of the record itself.
            Indirect::Pending(Pending { before, after, .. }) => {
                let collection = after.as_ref().and_then(Record::collection);
                before.as_ref().map_or(0, Record::owned_bytes)
                    + collection.map_or(0, Record::length)
            }
            Indirect::Attached(attachment) => attachment.bytes(),
        }
    }
}

/// An object that a record owns in place of a value.
pub(crate) trait Attachment: Any + Send + Sync {
    /// Bytes of memory that the object keeps allocated, including any that it shares with others.
    fn bytes(&self) -> usize;
}

/// The entries of a key before and after a batch. Neither of the two is pending itself.
#[derive(Clone)]
pub(crate) struct Pending {
    before: Option<Record>,
    after: Option<Record>,
    /// True once the batch is committed. All keys of a batch share this flag.
    committed: Arc<AtomicBool>,
}

impl Pending {
    /// The content that readers see.
    pub(crate) fn shown(&self) -> Option<&Record> {
        // `Acquire` pairs with the `Release` of the commit: a reader that sees the flag also sees
        // the new content of all other keys of the batch.
        let committed = self.committed.load(Ordering::Acquire);
        if committed { self.after.as_ref() } else { self.before.as_ref() }
    }
}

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
