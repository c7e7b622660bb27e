//! Looks at the stored collections for statistics, browsers and notifications. Unlike a read, such
//! a look counts as no use of a key, sees no write of the transaction, and is never validated.
//!
//! A direct transaction becomes a staged one first, or it would wait here for its own commit.

use crate::encoding::{CollectionType, TtlRecord};
use crate::members::Members;
use crate::records::Collection;
use crate::transaction::Transaction;
use std::sync::Arc;

impl Transaction<'_> {
    /// Continues a scan of the collections at `cursor`, or starts one at 0.
    /// Passes about `count` keys with their members to `visit`. Returns the next cursor, which is 0
    /// at the end.
    pub fn scan_stored_collections(
        &mut self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8], Members),
    ) -> u64 {
        if !self.stage() {
            return 0;
        }
        let now = self.start.now;
        self.records.scan_collections(cursor, count, &mut |found| {
            let current = self.records.collection(found.key(), now);
            let of = current.as_ref().and_then(|current| current.of());
            if let Some(of) = of.filter(|of| *of != CollectionType::Counter) {
                visit(found.key(), Members::new(of, current, now, self.offset()));
            }
        })
    }

    /// Returns true if `key` has records besides its string: members, increments or an expiry.
    pub fn has_parts(&mut self, key: &[u8]) -> bool {
        self.stored_collection(key).is_some()
    }

    /// Returns true if `key` has the record of a collection's expiry, with or without members.
    pub fn has_ttl_record(&mut self, key: &[u8]) -> bool {
        self.stored_collection(key).is_some_and(|found| found.ttl_record().is_some())
    }

    /// Returns true if `ttl_record` is a value of that record whose deadline has passed, and nothing
    /// is left of `key` that it has ended.
    pub fn is_outlived(&mut self, key: &[u8], ttl_record: &[u8]) -> bool {
        TtlRecord::parse(ttl_record).is_some_and(|it| it.deadline <= self.start.now)
            && !self.has_garbage(key)
    }

    /// Returns true if `key` has expired members or increments that are not removed yet.
    pub fn has_garbage(&mut self, key: &[u8]) -> bool {
        let found = self.stored_collection(key);
        found.is_some_and(|found| found.ttl_record().is_some() && found.garbage().next().is_some())
    }

    fn stored_collection(&mut self, key: &[u8]) -> Option<Arc<dyn Collection>> {
        self.stage().then(|| self.records.collection(key, self.start.now))?
    }
}
