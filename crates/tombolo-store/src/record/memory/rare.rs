//! What a record owns in place of a single event: siblings, a pending change, or an attachment.

use super::Record;
use crate::map::MapItem;
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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

impl Indirect {
    pub(crate) fn pending(
        before: Option<Record>,
        after: Option<Record>,
        committed: &Arc<AtomicBool>,
    ) -> Indirect {
        Indirect::Pending(Pending { before, after, committed: Arc::clone(committed) })
    }

    /// An upper estimate of the bytes that dropping this content frees.
    pub(in crate::record) fn owned_bytes(&self) -> usize {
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
