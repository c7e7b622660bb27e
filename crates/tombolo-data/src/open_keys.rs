//! The interface by which the writer of a table reads the keys that it is editing.
//!
//! Other readers use [`Records`](crate::Records), and see a key only after the commit. The writer
//! must see its own edits, and must not wait for them. So it reads through [`OpenKeys`], which the
//! store implements.

use crate::records::Collection;
use tombolo_core::{EntryRef, Millis, Store};

/// A store whose keys the writer can read between [`Store::begin`] and [`Store::commit`].
pub trait OpenKeys: Store {
    /// Returns what `key` holds at `now`, with the edits so far. `now` must be the same until the
    /// commit. Asking for the same key again needs no lookup.
    fn open(&mut self, key: &[u8], now: Millis) -> KeyView<'_>;

    /// Returns only the collection of [`OpenKeys::open`].
    fn open_collection(&mut self, key: &[u8], now: Millis) -> Option<&dyn Collection>;

    /// Notes that a client has read the string under `key`, for eviction.
    fn note_use_of_string(&mut self, key: &[u8]);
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
