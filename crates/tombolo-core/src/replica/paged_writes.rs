//! Local writes whose rows were packed into pages before the table was locked.
//!
//! Writing a record costs a search and an edit of a page, under the table's lock. An import adds
//! millions of elements to collections, and should not pay that for each of them. A row stores its
//! dot and its timestamp only as distances from its page's, so the store can build pages without
//! knowing either.
//!
//! For example, node A restores a list, and its last write was A.7. The transaction brings a page
//! with 150 elements. The core has the store give the first row the dot A.8, and adopts the page as
//! it would in a sync. It then returns an ordinary op for each of A.8 to A.157.
//!
//! Invariant: the table and the ops are the same as if each record had been written by itself. The
//! pages are only an optimisation, so the caller writes the records of a refused page one by one.

use super::Replica;
use crate::clock::Dot;
use crate::entry::{EntryRef, WriteMeta};
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::page::{ChunkPage, PageRecords};
use crate::store::Store;
use crate::time::{Millis, Timestamp};
use alloc::vec::Vec;

/// Pages that the local store has built, with new values of many records of one collection.
///
/// Invariant: no row has an expiry, and the rows of a page have consecutive dots and consecutive
/// timestamps. Any other row would depend on the millisecond of its page.
#[derive(Debug)]
pub struct PrebuiltPages {
    /// The origin of the dots in the rows.
    pub origin: Incarnation,
    /// The mark in the rows.
    pub meta: WriteMeta,
    /// The pages, in the order in which their records are written.
    pub pages: Vec<ChunkPage>,
}

impl<S: Store> Replica<S> {
    /// Does [`Table::write_pages`](crate::Table::write_pages).
    pub fn write_pages<'r>(
        &mut self,
        now: Millis,
        (built, owner): (PrebuiltPages, Incarnation),
        mut records: impl Iterator<Item = (&'r [u8], &'r [u8])>,
        mut wrote: impl FnMut(&OpRef<'_>),
    ) -> usize {
        debug_assert!(!self.is_direct(), "pages cannot be rolled back");
        let owner = (owner != self.me).then_some(owner);
        let meta =
            WriteMeta { config_version: self.config_version(), owner, ..WriteMeta::default() };
        // Watchers and leases must see each record right before it changes.
        if built.origin != self.me || built.meta != meta || !self.allows_direct() {
            return 0;
        }
        let before = self.last_written();
        let mut of_page = PageRecords::of_prebuilt_pages();
        self.time = now;
        for mut page in built.pages {
            let first = self.next_version(now, meta);
            of_page.clear();
            for (distance, (key, value)) in (0..page.records.into()).zip(&mut records) {
                let dot = Dot { seq: first.dot.seq + distance, ..first.dot };
                let timestamp = Timestamp(first.timestamp.0.wrapping_add(distance));
                of_page.push([key, &[]], &EntryRef { dot, timestamp, value: Some(value), ..first });
            }
            S::rebase_page(&mut page, &first);
            let has_timestamps = first.timestamp.0.checked_add(page.records.into()).is_some();
            if !has_timestamps || !self.adopt_page(&page, &of_page) {
                break;
            }
            // A dot that is covered and not live counts as dead, so `seen` advances last.
            self.origins.advance(self.me, self.last_written() + u64::from(page.records));
            for (key, entry) in of_page.iter() {
                debug_assert_eq!(self.values(key), [entry.to_entry()], "the page has the record");
                self.dependencies.on_write(self.me, &self.origins);
                let after = self.dependencies.after();
                wrote(&OpRef { key, entry, replaces: &[], after, request: None });
            }
        }
        (self.last_written() - before) as usize
    }

    /// Returns the version that the next local write gets, without its value. The clock advances
    /// only when a version is counted.
    fn next_version(&mut self, now: Millis, meta: WriteMeta) -> EntryRef<'static> {
        if !self.precedence.last_writer_wins() {
            self.clock.rewind_to(now);
        }
        let dot = Dot { origin: self.me, seq: self.last_written() + 1 };
        EntryRef { dot, timestamp: self.clock.clone().next(now), meta, expires: None, value: None }
    }
}
