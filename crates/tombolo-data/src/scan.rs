//! Operations on all keys of a table: scans, the count, and a random key.

use crate::encoding::RESERVED_PREFIX;
use crate::error::TxResult;
use crate::meter::{LOOKUP, VISIT};
use crate::rules::TableRules;
use crate::subject::Subject;
use crate::transaction::{Transaction, TransactionContext};
use std::collections::BTreeSet;
use tombolo_core::{Evict, LeaseId};

/// Number of keys that one step of a walk over all keys asks for.
const SCAN_STEP_KEYS: usize = 1_024;

/// Number of keys up to which they are counted one by one.
const MAX_EXACT_COUNT: usize = 4 * SCAN_STEP_KEYS;

/// Number of steps after which that count is given up, because of the remains of deleted keys.
const MAX_COUNTING_STEPS: usize = 8;

/// Units of work for a step of a scan that passes over the most hidden records that a step may.
const HIDDEN_STEP_UNITS: u64 = 4_096 * VISIT;

/// Number of random keys that are tried before one is searched for.
const MAX_RANDOM_DRAWS: usize = 16;

/// The keys that a scan passes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanView {
    /// The keys that exist for readers.
    Shown,
    /// Also the keys that a conflict function has deleted, but whose siblings are still stored,
    /// and those of the leases that the transaction has revoked.
    Stored,
}

impl<'a> Transaction<'a> {
    /// Continues a scan of the keys at `cursor`, or starts one at 0. Passes about `count` keys to
    /// `visit`, and returns the next cursor, which is 0 at the end and valid on every node.
    ///
    /// A key that exists throughout a scan is passed at least once. No commit validates a scan: a
    /// key that another writer adds meanwhile may be missing.
    pub fn scan(&mut self, cursor: u64, count: usize, visit: impl FnMut(&[u8])) -> u64 {
        let needs_function = self.function_may_have_deleted();
        if !needs_function && self.revoked_leases().is_empty() {
            return self.scan_stored(cursor, count, visit);
        }
        // As after a read of a conflict, a transaction that may not call the function has to run
        // again where it may.
        self.is_unresolved |= needs_function && !self.may_call_function() && self.staged.is_some();
        self.scan_view(ScanView::Shown, cursor, count, visit)
    }

    /// Does [`Transaction::scan`], but also passes the keys that a conflict function has deleted
    /// and whose siblings are still stored. Use it to find keys to delete. Siblings that outlived a
    /// flush would return if the table got another function.
    pub fn scan_stored(&mut self, cursor: u64, count: usize, visit: impl FnMut(&[u8])) -> u64 {
        self.scan_view(ScanView::Stored, cursor, count, visit)
    }

    fn scan_view(
        &mut self,
        view: ScanView,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8]),
    ) -> u64 {
        if !self.stage() {
            return 0;
        }
        if self.has_sets() {
            return self.scan_bag(cursor, count, &mut visit);
        }
        self.earn_for_table();
        if self.charge(LOOKUP * count as u64, 0).is_err() {
            return 0;
        }
        self.index_written_keys();
        let meter = self.meter.clone();
        let mut visit = |key: &[u8]| {
            if meter.as_ref().is_none_or(|meter| meter.take(0, key.len())) {
                visit(key);
            }
        };
        self.scan_from(view, cursor, count, &mut visit)
    }

    /// Raises the allowance for a walk over all keys.
    fn earn_for_table(&mut self) {
        let records = self.records;
        // The reserved prefix stands for the whole table, because it is no key.
        self.earn_once(&RESERVED_PREFIX, || (2 * records.keys(), records.bytes()));
    }

    /// Passes about `count` keys to `visit`, stored and written ones alike. Returns the next cursor.
    fn scan_from(
        &self,
        view: ScanView,
        from: u64,
        count: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> u64 {
        let index = self.staged.as_ref().and_then(|staged| staged.written_keys.as_deref());
        let written = || index.into_iter().flat_map(|index| index.from(from));
        let end = written().skip(count).map(|(cursor, _)| cursor).find(|cursor| *cursor > from);
        let mut visit_stored = |key: &[u8]| {
            let is_written = self.changes().is_some_and(|changes| changes.has_key(key));
            if !is_written
                && end.is_none_or(|end| self.records.cursor_of(key) < end)
                && (view == ScanView::Stored || !self.is_missing_although_stored(key))
            {
                visit(key);
            }
        };
        let mut stored = self.as_stored();
        let mut passed = 0;
        let next = self.records.scan_keys(from, count, self.start.now, &mut |key, has_string| {
            passed += 1;
            if has_string || self.takes_collections() && stored.exists(key) {
                visit_stored(key);
            }
        });
        // Only many hidden records end a step early. If the meter halts, the next step stops.
        if next > 0 && passed < count {
            _ = self.charge(HIDDEN_STEP_UNITS, 0);
        }
        let end = end.into_iter().chain((next > 0).then_some(next)).min();
        let is_passed = |(cursor, _): &(u64, &[u8])| end.is_none_or(|end| *cursor < end);
        written().take_while(is_passed).for_each(|(_, key)| visit(key));
        end.unwrap_or(0)
    }

    /// Passes every key to `visit`. Takes time in proportion to the size of the table.
    pub fn for_each_key(&mut self, mut visit: impl FnMut(&[u8])) {
        let mut cursor = self.scan(0, SCAN_STEP_KEYS, &mut visit);
        while cursor > 0 {
            cursor = self.scan(cursor, SCAN_STEP_KEYS, &mut visit);
        }
    }

    /// Returns a random key, if there is any.
    pub fn random_key(&mut self) -> Option<Box<[u8]>> {
        if !self.stage() {
            return None;
        }
        if self.has_sets() {
            return self.random_bag_key();
        }
        self.earn_for_table();
        for _ in 0..MAX_RANDOM_DRAWS {
            let random = self.random();
            let may_continue = |records: usize| self.charge(VISIT * records as u64, 0).is_ok();
            // A draw that finds nothing has walked all records, for example those of ended leases.
            let Some(key) = self.records.any_key(random, self.start.now, &may_continue) else {
                break;
            };
            if self.exists(&key) {
                return Some(key);
            }
        }
        let mut found = None;
        let mut cursor = self.scan(0, 1, |key| found = Some(key.into()));
        while found.is_none() && cursor > 0 {
            cursor = self.scan(cursor, 1, |key| found = Some(key.into()));
        }
        found
    }

    /// Deletes every key.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn clear(&mut self) -> TxResult {
        if self.has_sets() {
            return self.clear_bag();
        }
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        let mut cursor = self.scan_stored(0, SCAN_STEP_KEYS, |key| keys.push(key.into()));
        while cursor > 0 {
            cursor = self.scan_stored(cursor, SCAN_STEP_KEYS, |key| keys.push(key.into()));
        }
        keys.into_iter().try_for_each(|key| self.delete_stored(&key).map(drop))
    }

    /// Returns the number of keys. Among more than some thousand, one that has expired counts until
    /// it is removed, as in Redis. The count of a bag is always exact.
    pub fn keys(&mut self) -> usize {
        if !self.stage() {
            return 0;
        }
        if self.has_sets() {
            return self.count_bag_keys();
        }
        self.index_written_keys();
        let mut stored = self.as_stored();
        let Some(index) = self.staged.as_mut().and_then(|it| it.written_keys.as_mut()) else {
            return stored.count_stored();
        };
        let counted = *index.counted.get_or_insert_with(|| stored.count_stored());
        index.applied_to(counted)
    }

    /// Does [`Transaction::keys`], but never counts a key that is hidden with its owner or lease,
    /// or that a conflict function has deleted. This takes time in proportion to the size of the
    /// table while a function may have deleted keys, for a moment after a lease with many keys has
    /// ended, and after this transaction has revoked a lease.
    pub fn shown_keys(&mut self) -> usize {
        let is_counted = self.records.hidden_keys().is_some()
            && !self.function_may_have_deleted()
            && self.revoked_leases().is_empty();
        if self.has_sets() || is_counted {
            return self.keys();
        }
        let mut keys = 0;
        self.for_each_key(|_| keys += 1);
        keys
    }

    /// Returns the number of keys of a transaction that has no writes.
    fn count_stored(&mut self) -> usize {
        // A table that takes no collections can still store some, written on the other side of a
        // partition while the table was altered. Readers do not see those collections.
        let stored =
            if self.takes_collections() { self.records.keys() } else { self.records.string_keys() };
        let with_expired = stored.saturating_sub(self.records.hidden_keys().unwrap_or(0));
        if with_expired == 0 || stored > MAX_EXACT_COUNT {
            return with_expired;
        }
        let mut keys = 0;
        let mut cursor = 0;
        for _ in 0..MAX_COUNTING_STEPS {
            cursor = self.scan(cursor, SCAN_STEP_KEYS, |_| keys += 1);
            if cursor == 0 {
                return keys;
            }
        }
        with_expired
    }

    /// Brings the index of the written keys up to date.
    fn index_written_keys(&mut self) {
        let has_collections = self.takes_collections();
        let Some(staged) = self.staged.as_mut().filter(|it| !it.changes.is_empty()) else { return };
        staged.changes.index_run();
        let mut index = staged.written_keys.take().unwrap_or_default();
        let records = staged.changes.since(index.next_serial).map(|(record, _)| record);
        let keys = records.map(|it| if has_collections { Subject::of(it).key } else { it });
        let changed: BTreeSet<Box<[u8]>> = keys.map(Box::from).collect();
        index.next_serial = staged.changes.next_serial();
        let mut stored = self.as_stored();
        for key in changed.into_iter().filter(|key| !key.starts_with(&LeaseId::RECORDS)) {
            let cursor = self.exists(&key).then(|| self.records.cursor_of(&key));
            index.set(&key, cursor, || stored.exists(&key));
        }
        self.staged.as_mut().expect("the transaction is staged").written_keys = Some(index);
    }

    /// A transaction that sees the table at the same time, without the writes of this one.
    fn as_stored(&self) -> Transaction<'a> {
        // A walk over the keys is no use of them.
        let rules = TableRules { evict: Evict::NoEviction, ..self.start.rules };
        let start = TransactionContext::read_only(rules, self.start.now, 0)
            .with_function_calls(self.may_call_function());
        let mut stored = Transaction::new(self.records, start);
        stored.meter.clone_from(&self.meter);
        stored
    }
}
