//! Keeps a table within its memory limits: the check of a write, eviction, and the steps of garbage
//! collection.
//!
//! Two limits apply: the table's own `max_bytes`, and the node's limit, which arrives as
//! [`MemoryPressure`]. For example, a client runs `SET k v` on a full cache:
//!
//! 1. [`TableMemory::needed_bytes`] finds the changes that need new memory. Deletes, and values
//!    that do not grow, need none and always pass.
//! 2. [`Writer::evict_for`] frees memory in transactions of its own. Garbage goes first, and only
//!    then the keys that the evictor chooses. The key `k` itself is protected.
//! 3. [`TableMemory::allows`] decides whether the write may be made now.
//!
//! Independently of writes, the node calls [`Writer::collect_garbage`] about once a second. This
//! file only runs and commits the steps. The modules `gc` and `eviction` decide what to free.
//!
//! *Garbage* is records that readers no longer see, such as the elements of an expired collection.
//! The *collector* frees garbage in *rounds*, about one each second. Some garbage normally waits
//! for *absent* nodes, which are down, cut off or lagging, because a later merge with them may need
//! it. A *victim* is a key that was chosen for eviction.

use super::{Keyspace, Writer};
use crate::encoding::{RecordRole, Subkey};
use crate::eviction::{RECORD_OVERHEAD, ReplicationState, TableProgress, Victim};
use crate::gc::cluster_progress::LeaseContacts;
use crate::gc::{ClusterView, GcProgress};
use crate::records::{DueCollection, OpenKeys, Records, SAMPLE_SLOTS};
use crate::rules::{MemoryPressure, Order, TableRules};
use crate::subject::{StreamRecord, Subject};
use crate::timeouts::round_interval;
use crate::transaction::{Announcement, ReadWriteSet};
use std::mem;
use tombolo_core::{Budget, Change, Evict, Millis, TableLimits};

/// Maximum number of transactions that evict for one write.
const MAX_EVICTION_STEPS: usize = 1_024;

/// A write that needs memory frees garbage (records that readers no longer see) before it evicts
/// keys. Between two transactions that evict, it looks for at most this many bytes of garbage. That
/// is about as many records as one transaction evicts.
const GARBAGE_BYTES_PER_STEP: usize = 32 * RECORD_OVERHEAD;

/// The maximum number of garbage records that one transaction frees under memory pressure.
const MAX_FREED_RECORDS: usize = 4_096;

/// The maximum number of steps that a search for garbage makes without freeing anything.
const MAX_GARBAGE_SEARCH_STEPS: usize = 1_024;

/// The number of expired collections that one step reports to watchers.
const EXPIRIES_PER_STEP: usize = 256;

impl<S: OpenKeys> Writer<'_, '_, S> {
    // ---- Eviction ----

    /// Frees garbage and evicts keys, so that a write of `bytes` bytes fits. Keys for which
    /// `is_protected` returns true stay. Returns false if the write must still be refused.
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

    /// Frees about `bytes` bytes, in this table or in the node's other tables, if this node may
    /// write. The node calls this if the evictions of its own writes do not free enough.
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

    /// Frees about `bytes` bytes, to make room for the data of an incoming sync
    /// (rule "Memory for a sync"). Unlike other evictions, this one is allowed on a follower of an
    /// `ordered` table. Each node merges at its own pace, and the table may have no leader
    /// meanwhile.
    pub fn evict_for_sync(&mut self, bytes: usize) {
        let is_ordered = std::mem::take(&mut self.keyspace.rules.is_ordered);
        self.evict(bytes);
        self.keyspace.rules.is_ordered = is_ordered;
    }

    /// Evicts `victims`, which a write to another table has chosen among the keys of this table.
    /// Does nothing unless this node may write. If the table has enough garbage, that garbage is
    /// freed instead.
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
        let replication = self.replication();
        let evictions = victims.iter().map(|victim| victim.evict(&mut transaction, &replication));
        let keys = evictions.filter(|is_evicted| *is_evicted == Ok(true)).count();
        self.commit_eviction(transaction.finish());
        self.keyspace.evicted += keys as u64;
    }

    fn replication(&self) -> TableProgress<'_, S> {
        TableProgress { table: self.table, progress: &self.keyspace.collector.progress }
    }

    /// Commits a transaction that evicts. Such a transaction only deletes records and resets
    /// counter shards. These writes pass the memory check, so the commit cannot start another
    /// eviction.
    fn commit_eviction(&mut self, read_write_set: ReadWriteSet) {
        // During a partition, an eviction may delete a TTL record. Without that record, a peer
        // would show elements that arrive late, even after the deadline. Outside a partition, only
        // a table's single leader deletes it, whose ops already depend on all writes that it has.
        let is_ttl_record =
            |record| Subkey::parse(record).is_some_and(|it| it.role == RecordRole::Ttl);
        let changes = &read_write_set.staged.changes;
        if self.replication().is_partitioned() && changes.records().any(is_ttl_record) {
            self.depend_on_hidden_writes();
        }
        let first = self.table.last_written() + 1;
        let noted = self.keyspace.collector.noted_bytes();
        let stored = self.records.bytes();
        let done = self.commit_for(read_write_set, None);
        debug_assert!(done.is_ok(), "an eviction needs no memory");
        if self.keyspace.collector.noted_bytes() > noted {
            self.keyspace.collector.evictions.add(first, self.table.last_written());
        }
        // A range tombstone only hides the elements, and takes memory itself. So free elements at
        // once, until the table is no larger than before.
        while self.records.bytes() > stored && self.table.free_cleared() {}
    }

    /// Lets this node's next op depend on the writes that a reset or a TTL record may hide
    /// ([`ClusterView::dependencies`]). Call this before a commit that removes such a record.
    fn depend_on_hidden_writes(&mut self) {
        let cluster = ClusterView::of(self.table, &self.keyspace.collector.progress);
        let writes = cluster.dependencies().clone();
        self.table.depend_on(&writes);
    }

    /// Frees some of the records that readers do not see. Returns false if there are none.
    fn free_garbage(&mut self, bytes: usize, is_protected: &dyn Fn(&[u8]) -> bool) -> bool {
        self.table.free_cleared()
            || self.table.free_leases(self.now, true)
            || self.table.free_hidden_records(true)
            || self.free_collection_garbage(bytes, is_protected)
    }

    /// Frees memory until two goals are met: `wanted` bytes were freed, for the node's limit, and a
    /// write of `bytes` bytes fits within the table's own limit. Garbage is freed before any key is
    /// evicted. Returns false if there was nothing to free.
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
        // A step may find only protected keys, or keys that are gone. Three such steps in a row end
        // the search.
        let mut empty_steps = 0;
        let mut searched = 0;
        for _ in 0..MAX_EVICTION_STEPS {
            let missing = wanted.saturating_sub(freed + displaced).max(self.memory().excess(bytes));
            let stored = self.records.bytes();
            // Garbage, the records that readers no longer see, is sought before each step of
            // eviction. That search takes time in proportion to the bytes sought, although a step
            // evicts only a few dozen keys. So look for the full amount only if a write is waiting
            // for the memory, and no key was evicted yet.
            let seeks_full_amount = bytes > 0 && evicted == 0;
            let sought =
                if seeks_full_amount { missing } else { missing.min(GARBAGE_BYTES_PER_STEP) };
            if missing > 0 && self.free_garbage(sought, is_protected) {
                freed += stored.saturating_sub(self.records.bytes());
                has_freed = true;
                continue;
            }
            // Do not refuse a write before the search for keys to evict has passed over all keys
            // once.
            let has_freed_any = has_freed || evicted > 0 || displaced > 0;
            let must_go_on = bytes > 0
                && searched < SAMPLE_SLOTS
                && !self.memory().allows(bytes, has_freed_any)
                && self.pressure < MemoryPressure::Over;
            if missing == 0
                || empty_steps >= 3 && !must_go_on
                || !self.keyspace.evictor.may_find(self.now)
            {
                break;
            }
            let used_bytes = self.used_bytes();
            let mut transaction = self.begin_maintenance();
            // Evicting in other tables helps against the node's limit, but not against this table's
            // own.
            let neighbours = (self.memory().excess(bytes) == 0).then_some(self.neighbours);
            let Keyspace { evictor, collector, .. } = &mut *self.keyspace;
            let replication = TableProgress { table: self.table, progress: &collector.progress };
            let step =
                evictor.evict(&mut transaction, &replication, neighbours, missing, is_protected);
            let step = step.unwrap_or_default();
            self.commit_eviction(transaction.finish());
            freed += used_bytes.saturating_sub(self.used_bytes());
            evicted += step.keys;
            searched += step.searched;
            displaced += step.displaced;
            empty_steps = if step.keys == 0 && step.displaced == 0 { empty_steps + 1 } else { 0 };
        }
        self.keyspace.evicted += evicted;
        evicted > 0 || displaced > 0 || has_freed
    }

    /// Returns the bytes of the records, without the garbage that the garbage collector has queued
    /// and will soon free anyway.
    fn used_bytes(&self) -> usize {
        self.records.bytes().saturating_sub(self.keyspace.collector.noted_bytes())
    }

    pub(crate) fn memory(&self) -> TableMemory {
        let max_bytes = self.keyspace.rules.max_bytes;
        TableMemory { pressure: self.pressure, used_bytes: self.used_bytes(), max_bytes }
    }

    // ---- Garbage collection ----

    /// Does one short step of garbage collection: frees ended leases and the garbage of
    /// collections, and compacts counter shards.
    ///
    /// Call this at least once a second while the table has collections or leases, and again at
    /// once while [`GcProgress::has_more`] is true.
    pub fn collect_garbage(&mut self) -> GcProgress {
        // This process was suspended for a while, and may have missed TTL updates. So a key that
        // seems to have expired may still be alive on the other nodes.
        if self.table.defers_expiries() {
            return GcProgress::default();
        }
        let TableRules { has_collections, is_strict, .. } = self.keyspace.rules;
        let has_leases_left = self.table.needs_lease_gc() && self.collect_leases();
        if !has_collections || self.table.is_paused() {
            return GcProgress { has_more: has_leases_left, ..GcProgress::default() };
        }
        if is_strict {
            // A strict table changes only through its log: see `Writer::collect_garbage_into`.
            return GcProgress { needs_leader: true, ..GcProgress::default() };
        }
        let leads = self.leads();
        let collector = &mut self.keyspace.collector;
        let needs_leader = collector.begin_round(self.table, self.records, self.now, leads);
        if self.may_write(Order::Table).is_err() {
            self.keyspace.collector.discard_work();
        }
        let has_more = self.keyspace.collector.has_work();
        if has_more {
            self.table.schedule_resyncs();
            self.collect_step(None, &|_| false);
        }
        let compaction = self.compact_shards();
        GcProgress {
            has_more: has_more || has_leases_left || compaction.has_more,
            needs_leader: needs_leader || compaction.needs_leader,
            conflicts: mem::take(&mut self.keyspace.conflicts),
        }
    }

    /// Does one step of notifying watchers of expired values and collections. `after` is the last
    /// collection that was reported, and is advanced. Returns true if there is more to do.
    pub fn notify_expiries(&mut self, after: &mut DueCollection) -> bool {
        let mut due = self.records.due(Some(after), self.now, EXPIRIES_PER_STEP);
        for (_, key) in &due {
            self.table.note_expiry(&Subkey::ttl(key).to_bytes(), self.now);
        }
        let has_more = due.len() == EXPIRIES_PER_STEP;
        due.pop().into_iter().for_each(|last| *after = last);
        self.table.publish_expiries(self.now, Announcement::RECORD) | has_more
    }

    /// Does one step of combining the counter shards of ended processes, if any such work is due.
    /// See `gc/compaction.rs`.
    fn compact_shards(&mut self) -> GcProgress {
        if !self.keyspace.compactor.plan(self.table.roster(), self.table.claims()) {
            return GcProgress::default();
        }
        // In a table with a leader in each site, only one of these leaders combines counter shards.
        // The first step of that marks the shards as final (*freezes* them). If two leaders did so
        // concurrently, each shard would get two siblings. A shard with siblings is frozen again,
        // so the two leaders would never finish.
        let leads = self.leads() && self.table.is_first_site();
        if leads && self.keyspace.compactor.has_waiting_shards() {
            self.table.schedule_resyncs();
        }
        let mut transaction = self.begin_maintenance();
        let cluster = ClusterView::of(self.table, &self.keyspace.collector.progress);
        let has_more = self.keyspace.compactor.step(&mut transaction, &cluster, leads);
        let needs_leader = !self.leads() && transaction.written() > 0;
        if leads && has_more.is_ok() {
            let done = self.commit(transaction.finish(), Order::Leader);
            debug_assert!(done.is_ok(), "a compaction needs no memory, and the node leads");
        }
        GcProgress { has_more: has_more == Ok(true), needs_leader, ..GcProgress::default() }
    }

    /// Frees about `bytes` bytes of the garbage of collections. This is for memory pressure, so it
    /// also frees garbage that would normally be kept for a node that is down. Skips the keys for
    /// which `is_protected` returns true. Returns false if it has found nothing to free.
    fn free_collection_garbage(
        &mut self,
        bytes: usize,
        is_protected: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let usual = self.table.limits();
        // An expired collection is normally freed only `max_drift` after its deadline, because
        // elements that other nodes added just before the deadline may still be in transit. If this
        // node is the only writer, it need not wait.
        let is_only_writer = self.keyspace.rules.is_ordered && !self.table.has_remote_peers();
        let max_drift = if is_only_writer { 0 } else { usual.max_drift };
        // Free only as much as this write needs. The node measures its memory only now and then, so
        // further writes see the same pressure, and must find garbage too.
        let step = (bytes / RECORD_OVERHEAD).clamp(1, MAX_FREED_RECORDS);
        let limits = TableLimits { max_drift, step, ..usual };
        let due = Millis(self.now.0.saturating_sub(max_drift));
        for _ in 0..MAX_GARBAGE_SEARCH_STEPS {
            // The keys that the collector has queued earlier may have nothing to free, although
            // other keys do. So give up only when a step that began with an empty queue has freed
            // nothing.
            let is_last = !self.keyspace.collector.has_work();
            let has_garbage = self.keyspace.rules.has_collections
                && self.keyspace.collector.find_garbage(self.records, due, &limits, is_protected);
            // The step may have postponed a key's garbage to the collector's next round. Such
            // garbage counts as freed, because `used_bytes` leaves it out. So report progress then
            // too, and the caller will look for more garbage.
            let postponed_keys = self.keyspace.collector.postponed_keys();
            let has_freed = has_garbage && self.collect_step(Some(limits), is_protected)
                || self.keyspace.collector.postponed_keys() > postponed_keys;
            if has_freed || is_last {
                return has_freed;
            }
        }
        false
    }

    /// Frees the garbage of the next keys that the collector has queued, in one transaction.
    /// Returns true if anything was written.
    ///
    /// Under memory pressure, `pressure_limits` is `Some`, and replaces the table's limits. Garbage
    /// is then freed even if a node that is down may need it.
    fn collect_step(
        &mut self,
        pressure_limits: Option<TableLimits>,
        is_protected: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let mut transaction = self.begin_maintenance();
        let Keyspace { collector, .. } = self.keyspace;
        let mut cluster = ClusterView::of(self.table, &collector.progress);
        cluster.limits = pressure_limits.unwrap_or(cluster.limits);
        cluster.is_under_pressure = pressure_limits.is_some();
        let Ok(losers) = collector.step(&mut transaction, &cluster, is_protected) else {
            return false;
        };
        self.table.note_overrun(Budget::Garbage, collector.take_freed_early());
        if transaction.written() > 0 {
            self.depend_on_hidden_writes();
        }
        let done = self.commit(transaction.finish(), Order::Table);
        debug_assert!(done.is_ok(), "garbage collection needs no memory, and the node may write");
        for (record, entry) in losers {
            let key = Subject::of(&record).key;
            if self.keyspace.conflicts.last().is_none_or(|last| **last != *key) {
                self.keyspace.conflicts.push(key.into());
            }
            self.table.note_hidden(self.now, &record, entry);
        }
        matches!(done, Ok(Some(_)))
    }

    /// Does one step of freeing the leases that have ended. Returns true if there may be more.
    ///
    /// Every node does this by itself, whether or not it leads.
    fn collect_leases(&mut self) -> bool {
        let interval = round_interval(self.table.limits());
        self.keyspace.collector.lease_contacts.report_to(self.table, self.now, interval);
        if let Some(id) = self.table.take_lease_with_lost_record() {
            self.delete_grant(id);
            return true;
        }
        let has_more = self.table.free_leases(self.now, self.pressure > MemoryPressure::None);
        if !self.table.needs_lease_gc() {
            // The table has no leases left, so nothing will update `lease_contacts`, the record of
            // which nodes may be renewing leases. Reset the record, or it would be outdated when
            // the next lease is granted.
            self.keyspace.collector.lease_contacts = LeaseContacts::default();
        }
        has_more
    }
}

/// A table's use of memory at one moment. It decides whether a write fits, both for an ordinary
/// commit and for a Raft entry of a strict table.
#[derive(Clone, Copy)]
pub(crate) struct TableMemory {
    /// The node's memory pressure.
    pub(crate) pressure: MemoryPressure,
    /// Bytes that the records of the table take.
    pub(crate) used_bytes: usize,
    /// The table's limit for `used_bytes`.
    pub(crate) max_bytes: usize,
}

impl TableMemory {
    /// Returns by how many bytes a write of `bytes` bytes would exceed the table's limit.
    pub(crate) fn excess(self, bytes: usize) -> usize {
        self.used_bytes.saturating_add(bytes).saturating_sub(self.max_bytes)
    }

    /// Returns true if a write of `bytes` bytes may be made. At [`MemoryPressure::Full`], that
    /// requires `has_evicted`.
    pub(crate) fn allows(self, bytes: usize, has_evicted: bool) -> bool {
        let tolerated = if has_evicted { MemoryPressure::Full } else { MemoryPressure::High };
        bytes == 0 || self.excess(bytes) == 0 && self.pressure <= tolerated
    }

    /// Returns the bytes of those `changes` that need new memory. Returns 0 at once if all changes
    /// fit anyway.
    ///
    /// Deletes and TTL updates need no memory. Nor does a value that is at most as long as all the
    /// values that it replaces together. So a full node can still replace siblings by one of them.
    /// `replaced` returns the total size of the values that a write of a record replaces.
    pub(crate) fn needed_bytes<'c>(
        self,
        changes: impl Iterator<Item = (&'c [u8], Change<'c>)> + Clone,
        replaced: impl Fn(&[u8]) -> Option<usize>,
        records: &dyn Records,
        now: Millis,
    ) -> usize {
        let values = changes.filter_map(|(record, change)| match change {
            Change::Put { value, .. } => Some((record, value)),
            _ => None,
        });
        let size = |(record, value): (&[u8], &[u8])| record.len() + value.len();
        // If everything fits, skip the lookups that tell whether each value grows.
        if self.pressure == MemoryPressure::None && self.excess(values.clone().map(size).sum()) == 0
        {
            return 0;
        }
        let grows = |(record, value): &(&[u8], &[u8])| {
            self.grows(record, value, replaced(record))
                && !is_bookkeeping(record, value, records, now)
        };
        values.filter(grows).map(size).sum()
    }

    /// Returns true if writing `value` needs new memory. `replaced` is the size of the values that
    /// it replaces. Internal writes never count: TTL records, range tombstones, and the writes that
    /// cancel the increments of a counter shard, or mark the shard as final so that it can be
    /// combined with others.
    fn grows(self, record: &[u8], value: &[u8], replaced: Option<usize>) -> bool {
        let is_free = Subkey::parse(record).is_some_and(|subkey| {
            subkey.role.of().is_none() || subkey.is_reset(value) || subkey.is_frozen(value)
        });
        // Consumers must be able to drain a stream that has filled the memory. So their bookkeeping
        // may exceed the limit, until the pressure is `Over`.
        let subkey =
            Subject::of(record).stream_record().filter(|_| self.pressure < MemoryPressure::Over);
        let is_read = matches!(
            subkey,
            Some(StreamRecord::Run | StreamRecord::Consumer(_) | StreamRecord::Delivery)
        );
        !is_free && !is_read && replaced.is_none_or(|replaced| replaced < value.len())
    }
}

/// Returns true if `record` is a writer's bookkeeping record (its *run*) in a stream that exists,
/// and the write does not come from `XSETID`. A full node must allow such a write, because `XDEL`
/// and `XTRIM` make it too. The memory is bounded, because a stream has only one run for each
/// writer.
fn is_bookkeeping(record: &[u8], value: &[u8], all: &dyn Records, now: Millis) -> bool {
    let subject = Subject::of(record);
    subject.stream_record() == Some(StreamRecord::Run)
        && !subject.sets_last_id(value)
        && all.collection(subject.key, now).is_some()
}
