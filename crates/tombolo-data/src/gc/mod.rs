//! Garbage collection: frees the records of collections that readers no longer see.
//!
//! # What garbage is
//!
//! Some invisible records cannot be freed at once, because a later merge may need them. Suppose
//! that node A is cut off from node B:
//!
//! - A hash expires on A. B may have added a field before the deadline, and only A's **TTL record**
//!   will hide that field.
//! - A deletes a counter. B may go on incrementing its shard, and only A's **reset** will cancel
//!   the old increments. A reset is a version of the shard that notes the total which the deleter
//!   had seen.
//! - A added an **element** to a hash that then expired on A. If B has extended the TTL, the
//!   element must come back, and only A has it.
//!
//! So such records wait until they are *stable*: every node has them. Expired elements are then
//! *reclaimed*: freed without declaring them deleted, so that a node with a later TTL can give them
//! back (rule "Expired collections").
//!
//! The collector also deletes the *losers* of a type conflict. For example, A made `k` a string and
//! B made it a hash. Readers see the string, so the fields go to the conflict log.
//!
//! # Rounds
//!
//! The [`GarbageCollector`] works in *rounds*, about one each second. A round gathers keys from
//! four sources: expired collections, keys that this node's writes have [noted](NotedKeys), keys
//! that an earlier round left waiting, and a slow scan of all collections. Short steps then visit
//! these keys, each step in one transaction. A [`KeyVisit`] decides for one key what can be freed.
//!
//! # Bounded memory
//!
//! A node is [*absent*](cluster_progress) while it is down, cut off or lagging, and *present*
//! otherwise. While a node is absent, nothing becomes stable. The garbage of keys that the absent
//! node may know then waits without a limit. The garbage of newer keys waits only while it fits
//! into the *waiting budget*, [`TableLimits::waiting_bytes`] (see [`WaitingKeys`]). Under memory
//! pressure nothing waits for absent nodes, and the table raises an alarm if that frees garbage
//! which they need.
//!
//! Exception: even then a record stays while a write that it must hide is still on its way between
//! connected nodes. Such a key is *racing* ([`RacingKeys`]).
//!
//! # Other terms
//!
//! - The *recipients* are the nodes that still apply this node's ops, even if they lag.
//! - A write is *settled* once every node has it, and also has all writes that are concurrent with
//!   it.
//! - A TTL record *hides* the elements that were written before its *deadline*, once the deadline
//!   has passed. It also hides those written before its *floor*, the time at which an earlier
//!   collection under the same key expired.
//! - A *protected* key is one that the caller does not want touched, such as the key of the write
//!   for which memory is being freed.

pub(crate) mod cluster_progress;
pub(crate) mod compaction;

use crate::encoding::{CounterShard, Subkey, TtlRecord};
use crate::error::TransactionError;
use crate::records::{Collection, DueCollection, Records};
use crate::timeouts::round_interval;
use crate::transaction::Transaction;
use crate::types::shown_type;
use cluster_progress::{Absence, ClusterProgress, Contacts, DeliveryProgress, LeaseContacts};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use tombolo_core::{Dot, Entry, Incarnation, Millis, Store, Table, TableLimits, VersionVector};

/// The maximum number of expired keys that one round of garbage collection, which runs about once a
/// second, visits. Each round also scans this many collections.
const KEYS_PER_ROUND: usize = 4_096;

/// If a round has changed this many keys, the next round begins without waiting for its interval.
const BUSY_ROUND_CHANGES: usize = KEYS_PER_ROUND / 2;

/// When a write under memory pressure looks for expired keys to free, it skips at most this many
/// protected keys, such as the keys of the write itself.
const MAX_SKIPPED_PROTECTED_KEYS: usize = 256;

/// The maximum number of keys that a [`NotedKeys`] queues for the next round. The garbage of any
/// further keys is found later, by the slow scan of all collections.
const MAX_NOTED_KEYS: usize = 100_000;

/// The approximate memory of a garbage record besides its key and value, in bytes. Most of it is
/// the record's share of the collection's index.
const GARBAGE_OVERHEAD: usize = 400;

/// While a node is down, no writes become stable, so the garbage that is kept until it is stable
/// mostly cannot be freed. A round of garbage collection then checks only about this many of the
/// keys with such garbage.
const MAX_REVISITED_KEYS: usize = 256;

/// The result of one step of [`Writer::collect_garbage`](crate::Writer::collect_garbage).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GcProgress {
    /// True if another step should follow at once.
    pub has_more: bool,
    /// True if there is work that only the leader may do, and this node is not acting as the
    /// leader.
    pub needs_leader: bool,
    /// The keys under which two sides of a partition wrote different types. The conflict log has
    /// the elements that this step dropped.
    pub conflicts: Vec<Box<[u8]>>,
}

/// The elements that a step of garbage collection has deleted because a concurrent write gave their
/// key another type, each with its record key.
pub(crate) type LosingElements = Vec<(Vec<u8>, Entry)>;

/// The state of one table's garbage collection on this node.
#[derive(Default)]
pub(crate) struct GarbageCollector {
    /// The keys that the present *round*, one run of garbage collection, has yet to visit.
    keys: BTreeSet<Box<[u8]>>,
    /// How often the present round of garbage collection has changed a key that it visited.
    changed: usize,
    last_round: Millis,
    /// Each round of garbage collection scans only some of the collections. This is the cursor at
    /// which the next round continues.
    cursor: u64,
    /// The keys in which this node's own writes have left garbage.
    noted: NotedKeys,
    racing: RacingKeys,
    pub(crate) evictions: RecentEvictions,
    /// The last expired key that a round has queued for a visit, so that the next round continues
    /// after this key. The flag is true if this node was the leader then.
    last_due: Option<(DueCollection, bool)>,
    waiting: WaitingKeys,
    contacts: Contacts,
    pub(crate) lease_contacts: LeaseContacts,
    pub(crate) progress: ClusterProgress,
}

impl GarbageCollector {
    /// Queues `key` for the next round of garbage collection, if its collection `found` has
    /// garbage. Commits call this for each key from which they have removed a record.
    pub(crate) fn note(&mut self, key: &[u8], found: Option<&dyn Collection>, now: Millis) {
        self.noted.remove(key);
        self.racing.remove(key);
        if let Some(found) = found.filter(|found| may_have_garbage(*found, now)) {
            self.noted.add(found);
        }
    }

    fn is_noted(&self, key: &[u8]) -> bool {
        self.noted.has(key) || self.racing.has(key)
    }

    /// Returns the approximate bytes of garbage in the keys that are queued for the next round
    /// ([`NotedKeys`] and [`RacingKeys`]). That garbage will soon be freed, so eviction counts
    /// these bytes as free already.
    pub(crate) fn noted_bytes(&self) -> usize {
        self.noted.bytes + self.racing.resets.bytes + self.racing.ttl_records.bytes
    }

    /// Returns the number of keys whose garbage was postponed to the next round of garbage
    /// collection. That garbage cancels or expires a write that is still in transit, and the write
    /// would be visible without it.
    pub(crate) fn postponed_keys(&self) -> usize {
        self.racing.resets.keys.len() + self.racing.ttl_records.keys.len()
    }

    /// Begins a *round* of garbage collection: queues the keys that the following steps will visit.
    /// Does nothing if the last round is unfinished, or the next is not due.
    ///
    /// A follower queues only the keys in which its own writes have left garbage. Returns true if a
    /// follower has found work that only the leader may do.
    pub(crate) fn begin_round<S: Store>(
        &mut self,
        table: &mut Table<S>,
        records: &dyn Records,
        now: Millis,
        leads: bool,
    ) -> bool {
        let max_drift = table.limits().max_drift;
        let round = round_interval(table.limits());
        let is_time = now.0.abs_diff(self.last_round.0) >= round;
        if self.has_work() || !is_time && self.changed < BUSY_ROUND_CHANGES {
            return false;
        }
        if is_time {
            self.progress = self.contacts.observe(table, now, round);
            self.evictions.forget(self.progress.delivery.settled.writes.seq_of(table.me()));
        }
        // Each round takes a limited number of expired keys. Start again at the earliest one only
        // if all nodes keep up. While a node is down, the earliest keys cannot be freed, and would
        // fill every round.
        let begins_anew = is_time && self.progress.absence.is_none();
        let late = Millis(now.0.saturating_sub(max_drift));
        self.last_due.take_if(|((at, _), led)| begins_anew || *led != leads || *at > late);
        let due = records.due(self.last_due.as_ref().map(|(last, _)| last), late, KEYS_PER_ROUND);
        self.changed = if due.len() == KEYS_PER_ROUND { BUSY_ROUND_CHANGES } else { 0 };
        self.last_due = due.last().map(|last| (last.clone(), leads)).or(self.last_due.take());
        let mut keys: Vec<_> = due.into_iter().map(|(_, key)| key).collect();
        keys.iter().for_each(|key| table.note_expiry(&Subkey::ttl(key).to_bytes(), late));
        self.cursor = records.scan_collections(self.cursor, KEYS_PER_ROUND, &mut |found| {
            let mut has_string = false;
            records.read(found.key(), now, &mut |_| has_string = true);
            let is_new = || !self.waiting.has(found.key()) && !self.is_noted(found.key());
            if has_losers(found, has_string) || may_have_garbage(found, late) && is_new() {
                keys.push(found.key().into());
            }
        });
        if is_time {
            self.last_round = now;
            self.keys.extend(self.noted.take(&|_| false).chain(self.racing.take()));
            let stable = self.progress.absence.as_ref().map(|_| table.all_stable());
            self.keys.extend(self.waiting.next_round(stable).map(Box::from));
        }
        let needs_leader = !leads && !keys.is_empty();
        self.keys.extend(keys.into_iter().filter(|_| leads));
        needs_leader
    }

    /// Under memory pressure, queues keys with garbage for the next step, unless some are queued
    /// already. Skips the keys for which `is_protected` returns true. Returns true if there is a
    /// key to visit.
    ///
    /// It takes the first of these sources that has any keys:
    ///
    /// - the collections that have expired by `due`;
    /// - the keys whose garbage waits to become stable;
    /// - the keys in which this node's writes have left garbage, if there is much of it;
    /// - a scan of all collections, if a node is down, cut off or lagging.
    pub(crate) fn find_garbage(
        &mut self,
        records: &dyn Records,
        due: Millis,
        limits: &TableLimits,
        is_protected: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let limit = limits.step;
        for searched in [limit, limit + MAX_SKIPPED_PROTECTED_KEYS] {
            if !self.has_work() {
                let expired = self.racing.expired_behind(records, due, searched);
                let keys = expired.into_iter().map(|(_, key)| key);
                let may_visit = |key: &[u8]| !is_protected(key) && !self.racing.has(key);
                self.keys.extend(keys.filter(|key| may_visit(key)).take(limit));
            }
        }
        let is_protected = &|key: &[u8]| is_protected(key) || self.racing.has(key);
        if !self.has_work() {
            let waiting = self.waiting.keys().filter(|key| !is_protected(key));
            self.keys.extend(waiting.take(limit).map(Box::from));
        }
        // Evicting a counter does not delete its shards, but overwrites each with a larger record,
        // a *reset*, that cancels its increments. If all these resets stayed until the next round
        // of garbage collection, evictions would fill the memory, and cause more evictions.
        let are_many = self.noted.bytes > limits.waiting_bytes || self.noted.is_full();
        if !self.has_work() && are_many {
            self.keys.extend(self.noted.take(is_protected));
        }
        if !self.has_work() && self.progress.absence.is_some() {
            self.cursor = records.scan_collections(self.cursor, limit, &mut |found| {
                let has_garbage = may_have_garbage(found, due) && !is_protected(found.key());
                self.keys.extend(has_garbage.then(|| found.key().into()));
            });
        }
        self.has_work()
    }

    /// Returns the number of records that were freed under memory pressure since the last call,
    /// although the merge with an unreachable node may need them.
    pub(crate) fn take_freed_early(&mut self) -> u64 {
        mem::take(&mut self.waiting.freed_early)
    }

    /// Returns true if the present round has keys left.
    pub(crate) fn has_work(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Forgets all keys to visit, because this node may not write to the table.
    pub(crate) fn discard_work(&mut self) {
        self.keys.clear();
        self.racing = RacingKeys::default();
        self.noted = NotedKeys::default();
        self.waiting = WaitingKeys::default();
    }

    /// Visits the next queued keys, and frees their garbage in `transaction`. Skips the keys for
    /// which `is_protected` returns true. Returns the elements that were deleted because concurrent
    /// writes had given their key another type.
    pub(crate) fn step(
        &mut self,
        transaction: &mut Transaction<'_>,
        cluster: &ClusterView<'_>,
        is_protected: &dyn Fn(&[u8]) -> bool,
    ) -> Result<LosingElements, TransactionError> {
        let mut losers = LosingElements::new();
        let mut unfinished = Vec::new();
        for _ in 0..cluster.limits.step {
            let Some(key) = self.keys.pop_first() else { break };
            let waited = self.waiting.remove(&key);
            let found = transaction.collection(&key).filter(|_| !is_protected(&key));
            let Some(found) = found else { continue };
            let before = transaction.written();
            let racing = &self.racing;
            let evictions = &self.evictions;
            let waiting = &mut self.waiting;
            let mut visit =
                KeyVisit { transaction, found: &*found, cluster, waiting, evictions, racing };
            match visit.free(waited)? {
                NextVisit::AtOnce => unfinished.push(key),
                NextVisit::Round => {
                    self.noted.remove(&key);
                    self.racing.add(&*found);
                }
                NextVisit::WhenFound => {}
            }
            drop_losers(transaction, &*found, cluster, &mut losers)?;
            let after = transaction.written();
            self.changed += usize::from(after > before);
            if after >= cluster.limits.step {
                break;
            }
        }
        self.keys.extend(unfinished);
        Ok(losers)
    }
}

/// Deletes the elements that have lost a type conflict, and adds them to `losers`. For example,
/// node A made `k` a string while node B made it a hash. Readers see only the string, so the fields
/// are deleted.
fn drop_losers(
    transaction: &mut Transaction<'_>,
    found: &dyn Collection,
    cluster: &ClusterView<'_>,
    losers: &mut LosingElements,
) -> Result<(), TransactionError> {
    let has_string = transaction.record(found.key(), |entry| entry.is_some());
    // Delete nothing until every node has all records of the key. A write that is still in transit
    // could change which type wins.
    let is_settled = || {
        let mut parts = found.entries().map(|stored| stored.key().to_bytes());
        cluster.is_stable(found.key()) && parts.all(|record| cluster.is_stable(&record))
    };
    if !has_losers(found, has_string) || !is_settled() {
        return Ok(());
    }
    let shown = shown_type(found, has_string);
    for loser in found.entries().filter(|stored| stored.role().of() != shown) {
        let subkey = loser.key();
        let entry = loser.entry();
        transaction.remove_subkey(subkey, entry)?;
        // Counter shards would mean nothing to a reader of the conflict log.
        if !subkey.role.is_shard() {
            losers.push((subkey.to_bytes(), entry.to_entry()));
        }
    }
    Ok(())
}

fn has_losers(found: &dyn Collection, has_string: bool) -> bool {
    found.types() > 1 || found.types() == 1 && found.of() != shown_type(found, has_string)
}

/// What one step of garbage collection or compaction knows about the progress of replication.
pub(crate) struct ClusterView<'k> {
    pub(crate) limits: TableLimits,
    /// The writes that this node has.
    pub(crate) seen: Arc<VersionVector>,
    /// The writes that every node has.
    pub(crate) stable: VersionVector,
    /// The writes that every node has, together with all writes that are concurrent with them. See
    /// [`ClusterProgress::settled`].
    settled: VersionVector,
    absence: Option<Absence>,
    /// The writes that are known to have reached every node that is not down, cut off or lagging.
    /// This knowledge is a few rounds old.
    confirmed: VersionVector,
    /// The nodes that still apply this node's ops (the *recipients*), and the writes that have
    /// safely reached all of them.
    delivery: DeliveryProgress,
    /// True if the recipients already have every write of other processes that this node has. A
    /// recipient may still have made writes that this node lacks.
    is_delivery_complete: bool,
    pub(crate) has_remote_peers: bool,
    /// True if this node may still get the last writes of a process that has left the membership
    /// ([`ClusterProgress::awaits_last_writes`]). Even a stable reset or TTL record may have to
    /// hide such a write.
    awaits_last_writes: bool,
    /// True if those writes may come from a node that is shutting down, or from a linked recipient.
    /// That wait is normally short, so a reset waits even under memory pressure.
    awaits_linked_last_writes: bool,
    /// Covers the TTL records whose collections can get no more elements from other nodes: none is
    /// still in transit as an op, and no sync will restore one that this node has reclaimed.
    final_ttl_records: VersionVector,
    /// True if the step frees memory for a write. No garbage is then kept for the nodes that are
    /// down, cut off or lagging.
    pub(crate) is_under_pressure: bool,
    store: &'k dyn Store,
}

impl<'k> ClusterView<'k> {
    pub(crate) fn of<S: Store>(table: &'k Table<S>, progress: &ClusterProgress) -> ClusterView<'k> {
        let seen = Arc::new(table.seen());
        let stable = table.all_stable();
        // A write is *settled* once every node has it, and all writes that are concurrent with it.
        // If all writes are stable, no concurrent write can be in transit. So they are settled at
        // once, without waiting for the next round of garbage collection. That always holds in a
        // strict table, whose core tracks no other nodes.
        let settled = if stable.includes(&seen) { &stable } else { &progress.settled }.clone();
        let limits = table.limits();
        let absence = progress.absence.clone();
        // Find the TTL records for which no reclaimed elements can come back. Suppose that this
        // node has reclaimed expired elements, but a peer has kept them because it has a later TTL.
        // That peer offers a sync to give them back, before it reports any further writes. So if no
        // such sync is offered or running, the TTL records that the peers have reported are safe.
        let mut final_ttl_records =
            if table.may_restore() { VersionVector::default() } else { progress.confirmed.clone() };
        final_ttl_records.raise(table.me(), table.last_written());
        let delivery = &progress.delivery;
        ClusterView {
            limits,
            seen,
            stable,
            settled,
            absence,
            confirmed: progress.confirmed.clone(),
            delivery: delivery.clone(),
            is_delivery_complete: delivery.is_complete(table),
            has_remote_peers: table.has_remote_peers(),
            awaits_last_writes: progress.awaits_last_writes(table),
            awaits_linked_last_writes: delivery.awaits_last_writes(table),
            final_ttl_records,
            is_under_pressure: false,
            store: table.store(),
        }
    }

    /// Returns the writes that a node must have before it frees the garbage that this step frees.
    ///
    /// For example, node B has deleted a counter by a *reset*, a record that cancels the
    /// increments. Node A has lagged for a minute, so B frees the reset without waiting for A. But
    /// A may still get B's ops, and lack some of the cancelled increments, which would count when
    /// they arrive. So B's op names the returned writes as its dependencies. A may lack them even
    /// once it is present again, because A has then confirmed only older writes. A node that has
    /// kept up has these writes already, and never waits.
    pub(crate) fn dependencies(&self) -> &VersionVector {
        if self.is_delivery_complete { &self.seen } else { &self.delivery.settled.writes }
    }

    /// Returns true if elements may still arrive for the TTL record `record`. The record may have
    /// overtaken its elements on the network. Or it may have extended the TTL of reclaimed
    /// elements, which a sync is about to restore (rule "Expired collections").
    fn may_await_elements(&self, record: &[u8]) -> bool {
        !self.covers(&self.final_ttl_records, record)
    }

    /// Returns the earliest creation time in the TTL records of the collection `key`.
    fn creation_time(&self, key: &[u8]) -> Option<Millis> {
        let mut creation_times = Vec::new();
        let record = Subkey::ttl(key).to_bytes();
        self.store.entries(&record, &mut |entry| {
            creation_times.push(entry.original().timestamp.millis())
        });
        creation_times.into_iter().min()
    }

    /// Returns true if every node has all versions that `record` has here.
    pub(crate) fn is_stable(&self, record: &[u8]) -> bool {
        self.covers(&self.stable, record)
    }

    /// Returns true if `vector` covers all versions that `record` has here.
    pub(crate) fn covers(&self, vector: &VersionVector, record: &[u8]) -> bool {
        let mut all = true;
        self.store.entries(record, &mut |entry| all &= vector.covers(entry.dot));
        all
    }

    /// Returns true if a record holds concurrent values.
    pub(crate) fn has_siblings(&self, record: &[u8]) -> bool {
        let mut values = 0;
        self.store.entries(record, &mut |entry| values += usize::from(entry.value.is_some()));
        values > 1
    }

    /// Returns the dot of the latest reset among the siblings of the counter shard `record`. A
    /// reset is the write by which `DEL` or `SET` cancels the shard's increments.
    pub(crate) fn reset(&self, record: &[u8]) -> Option<Dot> {
        CounterShard::latest_reset(self.store, record)
    }

    /// Returns the bytes of a record's key and values.
    pub(crate) fn size(&self, record: &[u8]) -> usize {
        let mut size = record.len();
        self.store.entries(record, &mut |entry| size += entry.value.map_or(0, <[u8]>::len));
        size
    }
}

/// Keys that the next round must visit.
///
/// Invariant: `bytes` is the sum of the values in `keys`.
#[derive(Default)]
struct NotedKeys {
    /// Each key with the bytes of its garbage. A key that still has elements counts as 0.
    keys: BTreeMap<Box<[u8]>, usize>,
    bytes: usize,
}

impl NotedKeys {
    fn is_full(&self) -> bool {
        self.keys.len() == MAX_NOTED_KEYS
    }

    fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    fn add(&mut self, found: &dyn Collection) {
        if !self.is_full() {
            let bytes = if found.of().is_none() { found.garbage_bytes() } else { 0 };
            self.bytes += bytes;
            self.bytes -= self.keys.insert(found.key().into(), bytes).unwrap_or(0);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        self.bytes -= self.keys.remove(key).unwrap_or(0);
        debug_assert!(!self.keys.is_empty() || self.bytes == 0, "`bytes` is the sum over `keys`");
    }

    /// Removes and returns all keys, except the protected ones.
    fn take(&mut self, is_protected: &dyn Fn(&[u8]) -> bool) -> impl Iterator<Item = Box<[u8]>> {
        let all = mem::take(&mut self.keys).into_iter();
        let (protected, taken) = all.partition(|(key, _)| is_protected(key));
        self.keys = protected;
        self.bytes = self.keys.values().sum();
        taken.into_keys()
    }
}

/// The keys whose garbage would be freed early to save memory, but must stay for one more round of
/// garbage collection. The garbage cancels or expires a write that is still in transit between
/// connected nodes, such as an increment of a deleted counter. Without the garbage, that write
/// would become visible ([`KeyVisit::is_racing`]). Such a key is called *racing*.
#[derive(Default)]
struct RacingKeys {
    /// The keys of deleted counters for which an increment is still in transit. Their *resets*, the
    /// records that cancel the increments, must stay meanwhile. If they take too much memory,
    /// resets that evictions have written are freed without waiting ([`KeyVisit::is_racing`]).
    resets: NotedKeys,
    /// The keys in which only the TTL record must stay, to expire an element that is still in
    /// transit.
    ttl_records: NotedKeys,
    /// Lets a write that needs memory skip expired keys that cannot be freed yet. In the order of
    /// deadlines, all expired keys up to this one are in `resets` or `ttl_records`. There can be
    /// thousands of them, so the search starts after this key.
    last_due: Option<DueCollection>,
}

impl RacingKeys {
    fn has(&self, key: &[u8]) -> bool {
        self.resets.has(key) || self.ttl_records.has(key)
    }

    fn add(&mut self, found: &dyn Collection) {
        let has_garbage = found.garbage().next().is_some();
        if has_garbage { self.resets.add(found) } else { self.ttl_records.add(found) }
    }

    fn remove(&mut self, key: &[u8]) {
        self.resets.remove(key);
        self.ttl_records.remove(key);
    }

    /// Returns up to `count` keys that have expired by `time`, in the order of their deadlines.
    /// Skips the keys at the beginning that are in this set, because they cannot be freed in this
    /// round.
    fn expired_behind(
        &mut self,
        records: &dyn Records,
        time: Millis,
        count: usize,
    ) -> Vec<DueCollection> {
        loop {
            let mut expired = records.due(self.last_due.as_ref(), time, count);
            let racing = expired.iter().take_while(|(_, key)| self.has(key)).count();
            if racing == 0 {
                return expired;
            }
            self.last_due = Some(expired.swap_remove(racing - 1));
        }
    }

    fn take(&mut self) -> impl Iterator<Item = Box<[u8]>> {
        self.last_due = None;
        self.resets.take(&|_| false).chain(self.ttl_records.take(&|_| false))
    }
}

/// The keys whose garbage is kept until every node has it. While a node is down, this garbage may
/// take at most [`TableLimits::waiting_bytes`], the *waiting budget*, which goes to the keys that
/// come first.
///
/// Some garbage must be kept even if it exceeds the budget, because the node that is down knows its
/// key. Such a key is not listed here. The scan of all collections finds it again.
///
/// Invariant: `bytes` is the sum of [`KeyWait::bytes`] over `keys`.
#[derive(Default)]
struct WaitingKeys {
    keys: BTreeMap<Box<[u8]>, KeyWait>,
    bytes: usize,
    /// The writes that were stable at the last round, if a node was down, cut off or lagging then.
    /// The next round compares them to see whether anything more has become stable.
    stable: Option<VersionVector>,
    rounds: usize,
    /// A key whose garbage was too large to be kept until it is stable
    /// ([`TableLimits::waiting_bytes`]), and is being freed in several steps. The remaining garbage
    /// must be freed too, even once it is small enough to keep.
    too_large: Option<Box<[u8]>>,
    /// The number of records that were freed under memory pressure, although the merge with an
    /// unreachable node may need them.
    freed_early: u64,
}

/// The state of one key whose garbage is kept until every node has it: see [`WaitingKeys`].
struct KeyWait {
    bytes: usize,
    /// The key's TTL record, if that was the only garbage left.
    bare: Option<TtlRecord>,
    /// This node's version vector when garbage collection first found only the key's TTL record
    /// left. The vector covers the deletes of the elements. The TTL record may be freed once these
    /// writes are stable.
    since: Arc<VersionVector>,
}

impl WaitingKeys {
    fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.keys().map(|key| &key[..])
    }

    /// Returns the keys for which the next round of garbage collection checks whether their garbage
    /// has become stable. That is normally all of them.
    ///
    /// `stable` is `Some` while a node is down, cut off or lagging, and then has the stable writes.
    /// If they are the same as in the last round, a check seldom frees anything. So each round then
    /// gets only about [`MAX_REVISITED_KEYS`] of the keys, in rotation.
    fn next_round(&mut self, stable: Option<VersionVector>) -> impl Iterator<Item = &[u8]> {
        let is_stuck = stable.is_some() && stable == self.stable;
        let turns = if is_stuck { self.keys.len().div_ceil(MAX_REVISITED_KEYS) } else { 1 };
        self.stable = stable;
        self.rounds += 1;
        let all = self.keys.iter().zip(self.rounds..);
        // If a key's garbage began to wait for stability while all nodes kept up, it was counted as
        // 0 bytes, because no memory limit applied then. Visit that key at once, so that its real
        // size is counted.
        let due = all.filter(move |((_, wait), turn)| turn % turns == 0 || wait.bytes == 0);
        due.map(|((key, _), _)| &key[..])
    }

    fn remove(&mut self, key: &[u8]) -> Option<KeyWait> {
        let wait = self.keys.remove(key)?;
        self.bytes -= wait.bytes;
        debug_assert!(!self.keys.is_empty() || self.bytes == 0, "every wait gives its bytes back");
        Some(wait)
    }

    /// Returns the bytes to add to `self.bytes` if the garbage `records` is kept until it is
    /// stable. Returns `None` if there is no room to keep it: the total would exceed
    /// [`TableLimits::waiting_bytes`], or the node is under memory pressure.
    fn waiting_bytes_of(
        &self,
        mut records: impl Iterator<Item = Vec<u8>>,
        cluster: &ClusterView<'_>,
    ) -> Option<usize> {
        if cluster.is_under_pressure {
            return None;
        }
        // If all nodes keep up, garbage becomes stable soon, and the resyncs after a restart take
        // at most a scan of the table each. So the rate of writes bounds its memory, and no limit
        // is needed. One exception: if A crashes and A.8 is lost, A.9 never becomes stable. But A
        // has ended, and adds no more such writes.
        if cluster.absence.is_none() {
            return Some(0);
        }
        let free_bytes = cluster.limits.waiting_bytes.saturating_sub(self.bytes);
        records.try_fold(0, |bytes, record| {
            Some(bytes + GARBAGE_OVERHEAD + cluster.size(&record))
                .filter(|bytes| *bytes <= free_bytes)
        })
    }
}

/// Returns true if a collection may have records that readers do not need at `now`.
fn may_have_garbage(found: &dyn Collection, now: Millis) -> bool {
    // A TTL record without a deadline stays while there are elements. If another node has reclaimed
    // the elements as expired, this record proves that they are still alive.
    let is_obsolete = |ttl_record: TtlRecord| found.of().is_none() || ttl_record.deadline <= now;
    found.ttl_record().is_some_and(is_obsolete) || found.garbage().next().is_some()
}

/// The ranges of sequence numbers of this node's recent evictions that left garbage. Maps the last
/// number of each range to its first.
#[derive(Default)]
pub(crate) struct RecentEvictions(BTreeMap<u64, u64>);

impl RecentEvictions {
    pub(crate) fn add(&mut self, first: u64, last: u64) {
        self.0.insert(last, first);
    }

    fn has(&self, seq: u64) -> bool {
        self.0.range(seq..).next().is_some_and(|(_, first)| *first <= seq)
    }

    /// Forgets the evictions that end before `seq`.
    pub(crate) fn forget(&mut self, seq: u64) {
        self.0 = self.0.split_off(&seq);
    }
}

/// When the garbage collector visits a key again: in the next step, in the next round, or only when
/// it finds the key again.
enum NextVisit {
    AtOnce,
    Round,
    /// No visit is scheduled. Either the key has no garbage, or its garbage is kept until it is
    /// stable ([`WaitingKeys`]), or the slow scan of all collections will find the key again.
    WhenFound,
}

/// One step of freeing the garbage of one key.
struct KeyVisit<'v, 't, 'k> {
    transaction: &'v mut Transaction<'t>,
    found: &'v dyn Collection,
    cluster: &'v ClusterView<'k>,
    waiting: &'v mut WaitingKeys,
    evictions: &'v RecentEvictions,
    /// The keys whose garbage already waits for writes in transit.
    racing: &'v RacingKeys,
}

impl KeyVisit<'_, '_, '_> {
    /// Frees some of the key's garbage, or notes that it must be kept for now. `waited` is the
    /// entry that the key had in [`WaitingKeys`], if any. Returns when to visit the key again.
    ///
    /// Expired elements and *resets*, the records by which a delete cancels a counter's shards, are
    /// freed first. The TTL record is freed last, in a later transaction, because without it the
    /// expired elements would be visible again.
    fn free(&mut self, waited: Option<KeyWait>) -> Result<NextVisit, TransactionError> {
        let KeyVisit { found, cluster, .. } = *self;
        let now = self.transaction.start.now;
        let ttl_record = found.ttl_record();
        let deadline = ttl_record.map(|it| it.deadline).filter(|at| *at <= now);
        // Free nothing until the expiry is older than `max_drift`, the allowed difference between
        // the nodes' clocks. Otherwise one fast clock could expire the key for all nodes.
        if deadline.is_some_and(|at| now < at.plus(cluster.limits.max_drift)) {
            return Ok(NextVisit::WhenFound);
        }
        let record = Subkey::ttl(found.key());
        let is_leaving = ttl_record.is_some() && found.of().is_none() || deadline.is_some();
        let may_fit = self.waiting.too_large.take_if(|key| **key == *found.key()).is_none();
        let leaving = is_leaving.then_some(record).into_iter().map(Subkey::to_bytes);
        let parts = found.garbage().map(|stored| stored.key().to_bytes()).chain(leaving);
        let bytes = if may_fit { self.waiting.waiting_bytes_of(parts, cluster) } else { None };
        let before = self.transaction.written();
        let has_no_garbage = self.free_elements(0, bytes.is_some())?;
        let are_many = || found.garbage().nth(cluster.limits.step).is_some();
        // Nothing was freed. The first garbage records may have to wait for hours, for a node that
        // is down, and must not block the others. So make a second attempt that starts at a random
        // record.
        if self.transaction.written() == before && are_many() {
            let rank = self.transaction.random() as usize;
            self.free_elements(rank, bytes.is_some())?;
        }
        // The TTL record hides the elements that were just freed, so it goes in a later
        // transaction.
        if self.transaction.written() > before {
            // Remember a key whose garbage is too large to be kept until it is stable, so that the
            // next steps free the rest too. Skip this under memory pressure: `bytes` is then always
            // `None`, however small the key is.
            if bytes.is_none() && !cluster.is_under_pressure && are_many() {
                self.waiting.too_large = Some(found.key().into());
            }
            return Ok(NextVisit::AtOnce);
        }
        // While the table is catching up, its version vector may lack the deletes that emptied the
        // key.
        let is_consistent = !self.transaction.records.is_catching_up();
        let bare = ttl_record.filter(|_| is_consistent && is_leaving && has_no_garbage);
        let waited = waited.filter(|wait| bare.is_some() && wait.bare == bare);
        // The TTL record of an empty collection may be freed once the deletes of the elements are
        // stable. But these deletes have left no dot that could be checked. So wait instead for all
        // writes that this node had when it first found the key empty.
        let since = waited.map_or_else(|| Arc::clone(&cluster.seen), |wait| wait.since);
        let name = record.to_bytes();
        let is_stable = cluster.is_stable(&name);
        let is_obsolete = is_consistent
            && self.has_waited_enough(&name, bytes.is_some())
            && cluster.stable.includes(&since);
        // Decide whether an unreachable node needs this TTL record. If every node has the record
        // and the deadline has passed, each node hides the elements by itself. Otherwise an
        // unreachable node that knows the key needs the record.
        let is_needed = !(is_stable && deadline.is_some()) && self.is_known();
        let is_racing =
            has_no_garbage && is_leaving && bytes.is_none() && self.hides_late_elements();
        let may_go = has_no_garbage
            && is_leaving
            && !is_racing
            && (deadline.is_some() || is_consistent && !cluster.may_await_elements(&name));
        if may_go && (is_obsolete || !self.waits(is_needed, bytes.is_some())) {
            let floor = ttl_record.filter(|_| is_stable).and_then(|it| sole_floor(it, now));
            self.transaction.free_subkey(record, deadline.or(floor))?;
        } else if let Some(bytes) = bytes.filter(|_| !has_no_garbage || is_leaving) {
            self.waiting.bytes += bytes;
            self.waiting.keys.insert(found.key().into(), KeyWait { bytes, bare, since });
        } else if is_racing
            || found.garbage().take(cluster.limits.step).any(|it| self.is_racing(it.key()))
        {
            return Ok(NextVisit::Round);
        }
        Ok(NextVisit::WhenFound)
    }

    /// Frees expired elements and *resets*, the records by which a delete cancels a counter's
    /// shards, except those that other nodes may still need. Starts at the garbage record with the
    /// index `rank`. `fits` is true if there is enough memory to keep the key's garbage until it is
    /// stable. Returns true if the key had no such records.
    fn free_elements(&mut self, rank: usize, fits: bool) -> Result<bool, TransactionError> {
        let KeyVisit { found, cluster, .. } = *self;
        let now = self.transaction.start.now;
        let ttl_record = found.ttl_record().unwrap_or_default();
        // If the collection's TTL has not run out, its invisible elements belong to an earlier
        // collection under the same key, which has expired. They can never come back, so they need
        // not be kept for other nodes.
        let has_expired = ttl_record.deadline <= now;
        let is_known = has_expired && self.is_known();
        let mut has_no_garbage = true;
        for record in found.garbage_from(rank).take(cluster.limits.step) {
            let subkey = record.key();
            has_no_garbage = false;
            let name = subkey.to_bytes();
            let shown =
                self.transaction.record(&name, |entry| Some(subkey.is_reset(entry?.value?)));
            let is_reset = shown == Some(true);
            let stays = match shown {
                _ if !fits && self.is_racing(subkey) => true,
                Some(true) => {
                    !self.has_waited_enough(&name, fits)
                        && self.waits(is_written_elsewhere(subkey, cluster), fits)
                }
                // This counter shard has expired with its collection, and one of its siblings is a
                // reset, which cancels earlier increments. If the shard's writer has incremented it
                // on another side of a partition, the shard becomes visible again at the merge.
                // Without the reset, the cancelled increments would count again.
                _ if cluster.reset(&name).is_some() && !self.has_waited_enough(&name, fits) => {
                    self.waits(is_known || is_written_elsewhere(subkey, cluster), fits)
                }
                Some(false) => {
                    has_expired && !cluster.is_stable(&name) && self.waits(is_known, fits)
                }
                None => false,
            };
            if !stays {
                self.transaction
                    .free_subkey(subkey, (!is_reset).then(|| ttl_record.cutoff(now)))?;
            }
        }
        Ok(has_no_garbage)
    }

    /// Returns true if `record` can be freed without making any write visible again. The record is
    /// a TTL record, which hides expired elements, or a *reset*, which hides the increments of a
    /// deleted counter.
    ///
    /// Stability alone is not quite enough. Node B may have the record, but not yet the writes of
    /// node C that the record hides. Those writes would be visible when they arrive on B. So if
    /// there is memory to keep the record (`fits`), it also waits until all concurrent writes have
    /// reached every node, which is called [settled](ClusterProgress::settled).
    ///
    /// A record can be stable and settled although another node has a concurrent write of a process
    /// that has left the membership. So the record also waits until the
    /// [resyncs](Table::nodes_to_resync), which fetch such writes, are complete.
    fn has_waited_enough(&self, record: &[u8], fits: bool) -> bool {
        let cluster = self.cluster;
        !cluster.awaits_last_writes
            && cluster.is_stable(record)
            && (!fits || cluster.covers(&cluster.settled, record))
    }

    /// Returns true if the counter shard `subkey` has a reset that must be kept even if memory is
    /// short, because an increment may be in transit. A reset is the write by which a delete
    /// cancels the shard's total. Without the reset, a late increment would bring that entire total
    /// back. There are two cases:
    ///
    /// - An increment that the reset cancels may not have reached every node that applies this
    ///   node's ops (every [recipient](DeliveryProgress)).
    /// - The shard's writer may have made a further increment before it got the reset. That
    ///   increment may be on its way from the writer, or, if the writer has ended, from a
    ///   recipient.
    ///
    /// Both waits end when the awaited node has lost its link or has stopped confirming writes for
    /// long. A reset that an eviction has written waits only while few resets wait, because
    /// keeping it takes memory, and so causes further evictions. The first case may use half of
    /// [`TableLimits::waiting_bytes`]. The second case has all of `waiting_bytes` on top of that,
    /// so that the first case cannot crowd it out: an old total that returns with a further
    /// increment stays for good, while a cancelled increment shows only until the shard's last
    /// increment arrives.
    fn is_racing(&self, subkey: Subkey<'_>) -> bool {
        let cluster = self.cluster;
        let is_only_writer = self.is_only_writer();
        let is_quiet =
            is_only_writer && cluster.is_delivery_complete && !cluster.awaits_linked_last_writes;
        if !subkey.role.is_shard() || is_quiet {
            return false;
        }
        let record = subkey.to_bytes();
        let Some(reset) = cluster.reset(&record) else { return false };
        let is_evicted =
            reset.origin == self.transaction.start.writer && self.evictions.has(reset.seq);
        let is_settled = cluster.covers(&cluster.delivery.settled.writes, &record);
        let is_undelivered = !cluster.is_delivery_complete && !is_settled;
        let awaits_writer = || {
            if is_written_elsewhere(subkey, cluster) {
                // An absent writer may only be lagging, and its increment is then on its way too.
                let recipients = &cluster.delivery.recipients;
                !is_settled && writer_ids(subkey).iter().any(|id| recipients.contains(id))
            } else {
                !cluster.covers(&cluster.confirmed, &record)
            }
        };
        let may_be_extended = || {
            cluster.awaits_linked_last_writes
                || !is_only_writer && !cluster.is_stable(&record) && awaits_writer()
        };
        let racing_bytes = self.racing.resets.bytes + self.found.garbage_bytes();
        let may_wait = |budget| !is_evicted || racing_bytes <= budget;
        let delivery_budget = cluster.limits.waiting_bytes / 2;
        is_undelivered && may_wait(delivery_budget)
            || may_wait(delivery_budget + cluster.limits.waiting_bytes) && may_be_extended()
    }

    /// Returns true if the key's TTL record must be kept even if memory is short, because an
    /// element from before the expiry may still be in transit: to a recipient, or from a recipient
    /// to this node. Without the TTL record, the element would be visible when it arrives.
    /// [`KeyVisit::is_racing`] does the same for counters.
    ///
    /// If this node knows of no write in transit, it only suspects one. Such TTL records may take
    /// at most [`TableLimits::waiting_bytes`], because every expired key of a rate limiter has one.
    fn hides_late_elements(&self) -> bool {
        let ClusterView { delivery, is_delivery_complete, limits, .. } = self.cluster;
        let has_other_writers = !self.is_only_writer() && !delivery.recipients.is_empty();
        let may_be_in_transit = !is_delivery_complete
            || has_other_writers && self.racing.ttl_records.bytes <= limits.waiting_bytes;
        let cutoff = self.found.ttl_record().unwrap_or_default().cutoff(self.transaction.start.now);
        may_be_in_transit && delivery.settled.time < cutoff
    }

    /// Returns true if no connected node writes to the table besides its leader.
    fn is_only_writer(&self) -> bool {
        self.transaction.start.rules.is_ordered && !self.cluster.has_remote_peers
    }

    /// Decides about a garbage record that cannot be freed safely yet. Returns true to keep the
    /// record, and false to free it anyway. It is kept if there is memory for it (`fits`), or if an
    /// unreachable node needs it (`is_needed`). Under memory pressure even a needed record is
    /// freed, and counted in `freed_early`.
    fn waits(&mut self, is_needed: bool, fits: bool) -> bool {
        let is_freed_early = is_needed && self.cluster.is_under_pressure;
        self.waiting.freed_early += u64::from(is_freed_early);
        (is_needed || fits) && !is_freed_early
    }

    /// Returns true if a node that is down, cut off or lagging may know the collection, because the
    /// collection was created before the last contact with that node.
    ///
    /// The creation time in the TTL record is not enough to tell. If a client has overwritten all
    /// elements before it set the first TTL, that time is the time of the overwrite.
    fn is_known(&self) -> bool {
        let Some(absence) = &self.cluster.absence else { return false };
        let creation_time = self.cluster.creation_time(self.found.key());
        creation_time.into_iter().chain(self.found.first_written()).any(|at| at <= absence.since)
    }
}

/// Returns the *floor* of a TTL record that has no deadline: the time at which an earlier
/// collection under its key expired. The record's only purpose is then to hide that earlier
/// collection. `None` for any other TTL record.
///
/// The caller reclaims such a record instead of deleting it, because even a stable record may still
/// hide something on another node. Suppose that node A crashes while it sends an old element to
/// node B. B has the element, but lacks an earlier write of A, so B's version vector does not cover
/// the element. A delete of the TTL record would make the element visible on B. After a reclaim, B
/// keeps the record, and offers it back by a sync.
///
/// A record with a future deadline is deleted instead. If it came back, it would give that deadline
/// to a collection that a client has created in the meantime.
fn sole_floor(ttl_record: TtlRecord, now: Millis) -> Option<Millis> {
    Some(ttl_record.cutoff(now))
        .filter(|floor| *floor > Millis(0) && ttl_record.expires().is_none())
}

/// Returns true if the process that increments `shard` is down, cut off or lagging, and so may have
/// made increments that this node lacks.
fn is_written_elsewhere(shard: Subkey<'_>, cluster: &ClusterView<'_>) -> bool {
    let ids = writer_ids(shard);
    cluster.absence.as_ref().is_some_and(|it| !ids.iter().any(|id| it.present.contains(id)))
}

/// Returns two ids, one of which is that of the process that increments `shard`.
///
/// A process has separate shards for the transactions that it runs itself but has the leader commit
/// (*proposals*). These shards have its id with all bits inverted.
fn writer_ids(shard: Subkey<'_>) -> [Incarnation; 2] {
    let writer = CounterShard::writer(shard.name);
    [writer, Incarnation(!writer.0)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn waiting_keys_take_turns_only_while_nothing_becomes_stable() {
        let mut waiting = WaitingKeys::default();
        for key in 0..4 * MAX_REVISITED_KEYS {
            let wait = KeyWait { bytes: GARBAGE_OVERHEAD, bare: None, since: Arc::default() };
            waiting.keys.insert(key.to_be_bytes().into(), wait);
        }
        let mut round = |stable: Option<u64>| -> Vec<_> {
            let stable = stable.map(|seq| VersionVector::from_iter([(Incarnation(1), seq)]));
            waiting.next_round(stable).map(<[u8]>::to_vec).collect()
        };
        for stable in [None, None, Some(1), Some(2)] {
            assert_eq!(round(stable).len(), 4 * MAX_REVISITED_KEYS);
        }
        let turns = [Some(2); 4].map(round);
        assert!(turns.iter().all(|keys| keys.len() == MAX_REVISITED_KEYS));
        assert_eq!(BTreeSet::from_iter(turns.concat()).len(), 4 * MAX_REVISITED_KEYS);
    }
}
