//! The clone of a collection that a staged transaction edits.
//!
//! A clone is an [`OpenCollection`] that the table does not know of. It begins with the record and
//! the pages of a reader's snapshot. Those are shared, so the first edit of each copies it, and the
//! table's own collection never changes.

use super::cleared::RangeDeletes;
use super::collection::Collection;
use super::open::OpenCollection;
use crate::record::Removal;
use std::any::Any;
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::{PartKey, Role};
use tombolo_data::{self as data, KeyClone};

/// A private clone of one collection. The default has no records.
#[derive(Default)]
pub(crate) struct ClonedCollection {
    open: OpenCollection,
    /// The time of the last read. The requests of one Raft entry may read at different times.
    now: Millis,
}

impl ClonedCollection {
    /// Returns a clone of `snapshot`, which a reader of this store must have returned.
    pub(crate) fn of(snapshot: &dyn data::Collection) -> ClonedCollection {
        let snapshot: Option<&Collection> = (snapshot as &dyn Any).downcast_ref();
        let open = OpenCollection::detached(snapshot.expect("the store has made it").clone());
        ClonedCollection { open, now: Millis(0) }
    }
}

impl KeyClone for ClonedCollection {
    fn collection(&mut self, now: Millis) -> Option<&dyn data::Collection> {
        if std::mem::replace(&mut self.now, now) != now {
            self.open.forget_time();
        }
        self.open.view(now).map(|collection| collection as _)
    }

    fn edit(&mut self, part: PartKey<'_>, version: Option<EntryRef<'_>>) {
        match (part.role, version) {
            (Role::Cleared, Some(_)) => self.open.drop_elements(part.key),
            (Role::Cleared, None) => {}
            _ => self.open.edit(part, &mut { Removal::ALL }, version, &mut RangeDeletes::default()),
        }
    }
}
