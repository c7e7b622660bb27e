//! Records that outlive a read.

use crate::record::Record;
use std::fmt;
use tombolo_core::EntryRef;

/// A record that outlives a read. The record is shared with the table and with clones, not copied,
/// unless a [`SiblingView`](crate::View) built it from siblings.
#[derive(Clone)]
pub struct OwnedRecord(pub(crate) Record);

impl OwnedRecord {
    /// A record that does not belong to any table.
    pub fn new(key: &[u8], entry: EntryRef<'_>) -> OwnedRecord {
        OwnedRecord(Record::new(key, entry))
    }

    /// The key of the record.
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.0.key()
    }

    /// The content of the record.
    #[inline]
    pub fn entry(&self) -> EntryRef<'_> {
        self.0.entry()
    }
}

impl PartialEq for OwnedRecord {
    fn eq(&self, other: &OwnedRecord) -> bool {
        self.entry() == other.entry()
    }
}

impl Eq for OwnedRecord {}

impl fmt::Debug for OwnedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.entry().fmt(f)
    }
}
