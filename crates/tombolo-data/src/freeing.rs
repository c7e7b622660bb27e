//! Making room in a full table: leftovers go first, and then the keys that the evictor chooses.

use crate::commit::Writer;
use crate::eviction::{RECORD_OVERHEAD, Victim};
use crate::open_keys::OpenKeys;
use crate::records::SAMPLE_SLOTS;
use crate::room::TableMemory;
use crate::rules::{MemoryPressure, Order};
use crate::transaction::ReadWriteSet;
use tombolo_core::{Evict, Millis};

/// Maximum number of transactions that evict for one write.
const MAX_EVICTION_STEPS: usize = 1_024;

/// Bytes of garbage that are searched for between two transactions that evict.
const GARBAGE_BYTES_PER_STEP: usize = 128 * RECORD_OVERHEAD;

impl<S: OpenKeys> Writer<'_, '_, S> {
    /// Evicts for a write of `bytes` bytes. Returns false if the write must be refused.
    pub(crate) fn evict_for(&mut self, bytes: usize, is_protected: &dyn Fn(&[u8]) -> bool) -> bool {
        if bytes > self.keyspace.rules.max_bytes {
            return false;
        }
        // Evict twice the write's size, so that memory pressure falls. Deletes are remembered until
        // every node has seen them, so the memory is freed a little later.
        let wanted =
            if self.pressure > MemoryPressure::None { 2 * (bytes + RECORD_OVERHEAD) } else { 0 };
        let has_evicted = self.evict_until(wanted, bytes, is_protected);
        self.memory().allows(bytes, has_evicted)
    }

    /// Evicts about `bytes` bytes, here or in the neighbours, if this node may write. The node
    /// calls this when its own writes do not make enough room.
    pub fn evict(&mut self, bytes: usize) {
        if self.may_write(Order::Table).is_ok() {
            self.evict_until(bytes, 0, &|_| false);
        }
    }

    /// Returns the bytes that the table's eviction policy can free at most.
    pub fn evictable(&self) -> usize {
        let policy = self.keyspace.rules.evict;
        let has_deadlines = || !self.records.due(None, Millis(u64::MAX), 1).is_empty();
        let has_victims =
            !policy.only_expiring() || self.table.may_have_expiries() || has_deadlines();
        if policy != Evict::NoEviction && has_victims { self.records.bytes() } else { 0 }
    }

    /// Evicts about `bytes` bytes for a sync (rule 19). Every node merges at its own pace, and none
    /// may hold the leases meanwhile. So this needs no leader.
    pub fn evict_for_sync(&mut self, bytes: usize) {
        let is_ordered = std::mem::take(&mut self.keyspace.rules.is_ordered);
        self.evict(bytes);
        self.keyspace.rules.is_ordered = is_ordered;
    }

    /// Evicts the keys that the write to another table has displaced, if this node may write.
    /// Leftovers go in their place, if there are enough.
    pub fn evict_victims(&mut self, victims: &[Victim]) {
        if self.may_write(Order::Table).is_err() {
            return;
        }
        let goal = self.records.bytes().saturating_sub(victims.iter().map(|it| it.bytes).sum());
        for _ in 0..MAX_EVICTION_STEPS {
            let missing = self.records.bytes().saturating_sub(goal);
            if missing == 0 {
                return;
            }
            if !self.free_garbage(missing, &|_| false) {
                break;
            }
        }
        let mut transaction = self.begin_maintenance();
        let evictions = victims.iter().map(|victim| victim.evict(&mut transaction, self.table));
        let keys = evictions.filter(|is_evicted| *is_evicted == Ok(true)).count();
        self.commit_eviction(transaction.finish());
        self.keyspace.evicted += keys as u64;
    }

    /// Deletes and resets always pass, so this commit does not evict in turn.
    fn commit_eviction(&mut self, read_write_set: ReadWriteSet) {
        let first = self.table.last_written() + 1;
        let noted = self.keyspace.collector.noted_bytes();
        let stored = self.records.bytes();
        let done = self.commit_for(read_write_set, None);
        debug_assert!(done.is_ok(), "an eviction needs no room");
        if self.keyspace.collector.noted_bytes() > noted {
            self.keyspace.collector.evictions.add(first, self.table.last_written());
        }
        // A clear marker takes memory itself, and only hides the members.
        while self.records.bytes() > stored && self.table.free_cleared() {}
    }

    /// Frees some of the records that readers do not see. Returns false if there are none.
    fn free_garbage(&mut self, bytes: usize, is_protected: &dyn Fn(&[u8]) -> bool) -> bool {
        self.table.free_cleared()
            || self.table.free_leases(self.now, true)
            || self.table.free_hidden_records(true)
            || self.free_collection_garbage(bytes, is_protected)
    }

    /// Evicts until `wanted` bytes are freed, and the table has room for `bytes` more. Leftovers
    /// go before any key. Returns false if there was nothing to free.
    fn evict_until(
        &mut self,
        wanted: usize,
        bytes: usize,
        is_protected: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let mut freed = 0;
        let mut displaced = 0;
        let mut evicted = 0;
        let mut has_freed = false;
        // A round may find only spared keys, or keys that are gone. Several in a row end the
        // search.
        let mut fruitless = 0;
        let mut searched = 0;
        for _ in 0..MAX_EVICTION_STEPS {
            let missing = wanted.saturating_sub(freed + displaced).max(self.memory().excess(bytes));
            let stored = self.records.bytes();
            // The search for garbage grows with the bytes that it is to find, while a round evicts
            // only a few dozen keys. So only a write that may be refused searches far, and once.
            let is_thorough = bytes > 0 && evicted == 0;
            let sought = if is_thorough { missing } else { missing.min(GARBAGE_BYTES_PER_STEP) };
            if missing > 0 && self.free_garbage(sought, is_protected) {
                freed += stored.saturating_sub(self.records.bytes());
                has_freed = true;
                continue;
            }
            // No write is refused before all keys were looked at.
            let has_freed_any = has_freed || evicted > 0 || displaced > 0;
            let must_go_on = bytes > 0
                && searched < SAMPLE_SLOTS
                && !self.memory().allows(bytes, has_freed_any)
                && self.pressure < MemoryPressure::Over;
            if missing == 0
                || fruitless >= 3 && !must_go_on
                || !self.keyspace.evictor.may_find(self.now)
            {
                break;
            }
            let used_bytes = self.used_bytes();
            let mut transaction = self.begin_maintenance();
            // Other tables share the node's limit, but not this table's own.
            let neighbours = (self.memory().excess(bytes) == 0).then_some(self.neighbours);
            let evictor = &mut self.keyspace.evictor;
            let step =
                evictor.evict(&mut transaction, self.table, neighbours, missing, is_protected);
            let step = step.unwrap_or_default();
            self.commit_eviction(transaction.finish());
            freed += used_bytes.saturating_sub(self.used_bytes());
            evicted += step.keys;
            searched += step.searched;
            displaced += step.displaced;
            fruitless = if step.keys == 0 && step.displaced == 0 { fruitless + 1 } else { 0 };
        }
        self.keyspace.evicted += evicted;
        evicted > 0 || displaced > 0 || has_freed
    }

    /// Bytes of the records, without the leftovers that are about to be deleted.
    fn used_bytes(&self) -> usize {
        self.records.bytes().saturating_sub(self.keyspace.collector.noted_bytes())
    }

    pub(crate) fn memory(&self) -> TableMemory {
        let max_bytes = self.keyspace.rules.max_bytes;
        TableMemory { pressure: self.pressure, used_bytes: self.used_bytes(), max_bytes }
    }
}
