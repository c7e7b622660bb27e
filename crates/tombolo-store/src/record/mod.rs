//! The versions of a string, and the rules for replacing them.
//!
//! A [`Record`] is one reference-counted block of memory with a key and a value (`memory.rs`).
//! Nearly every string has exactly one version, which lies directly in that block. All other
//! content lies behind a pointer, as an [`Indirect`].
//!
//! For example, nodes A and B concurrently set `x`. After both ops are applied, the record of `x`
//! points to [`Indirect::Siblings`] with two versions. The next write of `x` removes both, and
//! [`Record::replaced`] returns a simple record again.

mod memory;

pub(crate) use memory::{Anchor, Record};

use crate::map::MapItem;
use std::any::Any;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tombolo_core::{Dot, EntryRef};

/// The content of a record that is not a single version. The record owns it through a pointer.
#[derive(Clone)]
pub(crate) enum Indirect {
    /// The concurrent versions of a string. Invariant: each of these records has exactly one
    /// version.
    Siblings(Box<[Record]>),
    /// The placeholder for a key while several keys are committed together. Readers get the key's
    /// old content until the entire commit is complete, and then the new content.
    Pending(Pending),
    /// A large collection, whose pages lie in trees outside of the record.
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
            // Dropping a pending entry frees `before`. It does not free `after`, which stays in the
            // map. The exception is a collection: the map may get a copy of it (`Record::for_map`),
            // and the original in `after` is then freed.
            Indirect::Pending(Pending { before, after, .. }) => {
                let collection = after.as_ref().and_then(Record::collection);
                before.as_ref().map_or(0, Record::owned_bytes)
                    + collection.map_or(0, Record::length)
            }
            Indirect::Attached(attachment) => attachment.bytes(),
        }
    }
}

/// An object that a record owns instead of a value. It is a trait so that this module does not
/// depend on `collections`.
pub(crate) trait Attachment: Any + Send + Sync {
    /// Bytes of memory that the object keeps allocated, including any that it shares with others.
    fn bytes(&self) -> usize;
}

/// The content of a key before and after a *batch*, a group of changes that readers must see at
/// once. `None` if the key does not exist at that time. Invariant: neither `before` nor `after` is
/// a `Pending` itself.
#[derive(Clone)]
pub(crate) struct Pending {
    before: Option<Record>,
    after: Option<Record>,
    /// True once the batch is committed. All keys of a batch share this flag.
    committed: Arc<AtomicBool>,
}

impl Pending {
    /// Returns `after` once the batch is committed, and `before` until then.
    pub(crate) fn shown(&self) -> Option<&Record> {
        // `Acquire` pairs with the `Release` of the commit: a reader that sees the flag also sees
        // the new content of all other keys of the batch.
        let committed = self.committed.load(Ordering::Acquire);
        if committed { self.after.as_ref() } else { self.before.as_ref() }
    }
}

/// A function that returns true for the versions to remove.
pub(crate) type RemovalFilter<'a> = dyn FnMut(EntryRef<'_>) -> bool + 'a;

/// Selects the old versions of a record that a write removes. The others stay as siblings.
pub(crate) enum Removal<'a> {
    /// The versions for which the function returns true. The function must be called exactly once
    /// for each version, because it may have side effects.
    Chosen(&'a mut RemovalFilter<'a>),
    /// The versions with these dots.
    These(&'a [Dot]),
    /// All versions except those with these dots.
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
    /// Returns the versions of a string: its siblings, or else the record itself.
    pub(crate) fn versions(&self) -> &[Record] {
        match self.as_indirect() {
            Some(Indirect::Siblings(siblings)) => siblings,
            _ => slice::from_ref(self),
        }
    }

    /// Returns true if any version of a string has a value.
    pub(crate) fn has_value(&self) -> bool {
        self.versions().iter().any(|version| version.entry().value.is_some())
    }

    /// Returns the bytes of all versions that have a value, including their keys and headers.
    /// Tombstones do not count.
    pub(crate) fn size(&self) -> usize {
        let values = self.versions().iter().filter(|version| version.entry().value.is_some());
        values.map(Record::length).sum()
    }

    /// Returns the string that results from removing the versions `gone` from `old`, and adding
    /// `new`. Returns `None` if no version is left. `old` does not change.
    #[inline]
    pub(crate) fn replaced(
        key: &[u8],
        old: Option<&Record>,
        gone: &mut Removal<'_>,
        new: Option<EntryRef<'_>>,
    ) -> Option<Record> {
        let mut new = new.map(|new| Record::new(key, new));
        if let (Some(old), Some(new)) = (old, &mut new) {
            // Without this, every write would reset the LFU counter, and eviction would prefer the
            // keys that are written most often.
            new.inherit_usage(old);
        }
        let mut versions = old.map_or(&[][..], Record::versions).iter();
        match versions.find(|version| !gone.removes(version.entry())) {
            None => new,
            Some(kept) => Record::with_siblings(key, new, kept, versions.as_slice(), gone),
        }
    }

    /// The slow path of [`Record::replaced`], for a write that leaves the version `kept` in place.
    /// `others` are the old versions that `gone` has not examined yet.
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
