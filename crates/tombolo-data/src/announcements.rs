//! Announcements: what a transaction says about itself to the watchers on every node.
//!
//! The records that a transaction writes do not tell which commands have made them. So it can add
//! announcements, which travel as a record of their own. That record is put before the other writes
//! and deleted after them, in one batch. No table ever holds it, and a watcher can tell which
//! changes the announcements stand for. A node that gets the writes by a sync gets none.

use crate::encoding::RESERVED_PREFIX;
use crate::transaction::Transaction;
use serde::{Deserialize, Serialize};
use tombolo_core::Change;

/// Size of the pieces in which long announcements are put, in bytes.
const ANNOUNCEMENT_PIECE_BYTES: usize = 64 << 10;

/// One event of a transaction, as the keyspace notifications of Redis have them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Announcement<'a> {
    /// The letter by which subscribers choose events.
    pub class: u8,
    /// The name of the event.
    pub name: &'a str,
    /// The key that it concerns.
    #[serde(with = "crate::bytes")]
    pub key: &'a [u8],
}

impl<'a> Announcement<'a> {
    /// The key of the record. The values that it gets before its delete are, together, the
    /// announcements of one transaction.
    pub const RECORD: &'static [u8] =
        &[RESERVED_PREFIX[0], RESERVED_PREFIX[1], RESERVED_PREFIX[2], 8];

    /// Encodes the announcements that fields of the hash `key` have expired, and that this has
    /// deleted the key if it `is_emptied`. Each node makes them for its own watchers.
    pub fn of_expired_fields(key: &[u8], is_emptied: bool) -> Vec<u8> {
        let mut all = Vec::new();
        Announcement { class: b'h', name: "hexpired", key }.append_to(&mut all);
        if is_emptied {
            Announcement { class: b'g', name: "del", key }.append_to(&mut all);
        }
        all
    }

    fn append_to(&self, all: &mut Vec<u8>) {
        *all = postcard::to_extend(self, std::mem::take(all)).expect("a vector takes any size");
    }

    /// Decodes announcements, up to the first that is malformed.
    pub fn all_in(mut bytes: &'a [u8]) -> impl Iterator<Item = Announcement<'a>> {
        std::iter::from_fn(move || {
            let first;
            (first, bytes) = postcard::take_from_bytes(bytes).ok()?;
            Some(first)
        })
    }
}

/// Returns the values that the record of these announcements gets. There is at least one.
pub(crate) fn pieces(announced: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    announced.chunks(ANNOUNCEMENT_PIECE_BYTES).chain(announced.is_empty().then_some(announced))
}

/// Returns `changes` between the puts and the delete of the record with their announcements.
pub(crate) fn around<'c>(
    announced: &'c [u8],
    changes: impl Iterator<Item = (&'c [u8], Change<'c>)> + Clone,
) -> impl Iterator<Item = (&'c [u8], Change<'c>)> + Clone {
    let put = |value| (Announcement::RECORD, Change::Put { value, expires: None, owner: None });
    pieces(announced).map(put).chain(changes).chain([(Announcement::RECORD, Change::Delete)])
}

impl Transaction<'_> {
    /// Makes the transaction keep its announcements, which then stand for all its writes. Does
    /// nothing if it only reads, or in a table without collections.
    pub fn begin_announcing(&mut self) {
        let may = self.takes_collections() && !self.start.is_proposal && self.stage();
        if let Some(staged) = self.staged.as_mut().filter(|_| may) {
            staged.announced.get_or_insert_default();
        }
    }

    /// Returns true if the transaction keeps its announcements.
    #[inline]
    pub fn is_announcing(&self) -> bool {
        self.staged.as_ref().is_some_and(|staged| staged.announced.is_some())
    }

    /// Adds an announcement, if the transaction keeps them. A rollback takes it back.
    #[inline]
    pub fn announce(&mut self, class: u8, name: &str, key: &[u8]) {
        if self.is_announcing() {
            self.keep(&Announcement { class, name, key });
        }
    }

    #[cold]
    fn keep(&mut self, announcement: &Announcement<'_>) {
        // A meter that halts fails the whole command.
        let _ = self.charge(1, 2 * (announcement.name.len() + announcement.key.len()));
        if let Some(all) = self.staged.as_mut().and_then(|staged| staged.announced.as_mut()) {
            announcement.append_to(all);
        }
    }

    /// Takes back the announcements of the present [attempt](Transaction::attempt), and returns
    /// them for [`Announcement::all_in`].
    pub fn take_announcements(&mut self) -> Vec<u8> {
        self.staged.as_mut().map(|staged| staged.take_announced()).unwrap_or_default()
    }
}
