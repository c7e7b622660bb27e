//! The interface by which the writer of a table reads the keys that it is editing.
//!
//! Other readers use [`Records`](crate::Records), and see a key only after the commit. The writer
//! must see its own edits, and must not wait for them. So it reads through [`OpenKeys`], which the
//! store implements.

use crate::encoding::CollectionType;
use crate::records::{Collection, Member};
use tombolo_core::{EntryRef, Millis, Store};

/// A store whose keys the writer can read between [`Store::begin`] and [`Store::commit`].
pub trait OpenKeys: Store {
    /// Returns what `key` holds at `now`, with the edits so far. `now` must be the same until the
    /// commit. Asking for the same key again needs no lookup.
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_>;

    /// Returns only the collection of [`OpenKeys::open`].
    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection>;

    /// Returns a member of the collection under `key`, if that has the type `of`. The store keeps
    /// the place, so that an edit of that member or beside it needs no second search.
    fn seek(
        &mut self,
        key: &[u8],
        now: Millis,
        of: CollectionType,
        target: Seek<'_>,
    ) -> Option<Member<'_>>;

    /// Notes that a client has read the string under `key`, for eviction.
    fn note_use_of_string(&mut self, key: &[u8]);
}

/// The member that a command reads before it writes.
#[derive(Clone, Copy, Debug)]
pub enum Seek<'a> {
    /// The member with this name.
    Name(&'a [u8]),
    /// The member with this rank.
    Rank(usize),
}

impl Seek<'_> {
    /// Returns the member, without keeping its place.
    #[inline]
    pub fn find_in(self, collection: &dyn Collection) -> Option<Member<'_>> {
        match self {
            Seek::Name(name) => collection.get(name),
            Seek::Rank(rank) => collection.nth(rank),
        }
    }
}

/// The content of a key that the writer has opened.
#[derive(Clone, Copy)]
pub struct KeyView<'a> {
    /// The string, unless it has expired or has siblings.
    pub string: Option<EntryRef<'a>>,
    /// True if the string has siblings. Only the table's policy can tell what they show.
    pub has_siblings: bool,
    /// The collection. `None` if the key has neither members nor a lifetime.
    pub collection: Option<&'a dyn Collection>,
}
