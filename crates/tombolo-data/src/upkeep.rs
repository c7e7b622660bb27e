//! Upkeep of collections: the removal of records that readers do not see any more.
//!
//! These are the [leftovers](crate::leftovers) of expired and deleted keys, and members whose key
//! shows another type. This file finds the keys to visit.

use crate::absence::{Absence, Checkpoint, ClusterProgress, Contacts, LeaseContacts};
use crate::encoding::{CounterShard, PartKey};
use crate::error::TransactionError;
use crate::leftovers::{self, KeyVisit, NextVisit, RecentEvictions, WaitingKeys};
use crate::records::{Collection, DueCollection, Records};
use crate::transaction::Transaction;
use crate::value::shown_type;
use std::collections::{BTreeMap, BTreeSet};
use std::{mem, sync::Arc};
use tombolo_core::{Dot, Entry, Limits, Millis, Store, Table, VersionVector};

/// Longest time between two rounds, in milliseconds. It is shorter if clocks differ by less.
const MAX_GC_ROUND_MS: u64 = 1_000;

/// Number of expired keys that a round takes on, and of collections that it searches besides.
const KEYS_PER_ROUND: usize = 4_096;

/// Number of changes of keys in a round after which the next round begins at once.
const BUSY_ROUND_CHANGES: usize = KEYS_PER_ROUND / 2;

/// Maximum number of spared keys behind which a write that needs room finds expired ones.
const MAX_SKIPPED_PROTECTED_KEYS: usize = 256;

/// Maximum number of keys that are noted for the next round. The search finds further ones.
const MAX_NOTED_KEYS: usize = 100_000;

/// Returns the time between two rounds, in milliseconds.
pub(crate) fn round_interval(limits: Limits) -> u64 {
    MAX_GC_ROUND_MS.min(limits.max_drift).max(1)
}

/// The result of a step of [`Writer::upkeep`](crate::Writer::upkeep).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GcProgress {
    /// True if another step should follow at once.
    pub has_more: bool,
    /// True if there is work that only the leader may do, and this node does not hold the leases.
    pub needs_leader: bool,
    /// The keys under which two islands wrote different types. The conflict ledger has the members
    /// that this step dropped.
    pub conflicts: Vec<Box<[u8]>>,
}

/// Facts about the cluster that a step needs.
pub(crate) struct ClusterView<'k> {
    pub(crate) limits: Limits,
    /// The writes that this node has.
    pub(crate) seen: Arc<VersionVector>,
    /// The writes that every member of the cluster has.
    pub(crate) stable: VersionVector,
    /// See [`ClusterProgress::settled`].
    pub(crate) settled: VersionVector,
    pub(crate) absence: Option<Absence>,
    /// The writes that every member has, except the absent ones. It lags by a few rounds.
    pub(crate) confirmed: VersionVector,
    /// [`DeliveryProgress::settled`](crate::absence::DeliveryProgress::settled), or `None` if no write of another
    /// process can still reach a recipient after the ops of this step.
    pub(crate) delivered: Option<Checkpoint>,
    pub(crate) has_far_peers: bool,
    /// True if an open sync brings entries that this node lacks. They may be older than every
    /// stable write, because no report names the entries that a peer has beyond a gap.
    pub(crate) is_receiving: bool,
    /// The lifetimes whose members can neither arrive nor come back any more.
    final_ttl_records: VersionVector,
    /// True if the step makes room for a write, so that nothing waits for an absent member.
    pub(crate) is_under_pressure: bool,
    store: &'k dyn Store,
}

impl<'k> ClusterView<'k> {
    pub(crate) fn of<S: Store>(table: &'k Table<S>, progress: &ClusterProgress) -> ClusterView<'k> {
        let seen = Arc::new(table.seen());
        let stable = table.all_stable();
        // A table at rest need not wait for a round. Nor does a strict one, which has no members.
        let settled = if stable.includes(&seen) { &stable } else { &progress.settled }.clone();
        let limits = table.limits();
        let absence = progress.absence.clone();
        // The offer of a peer that has kept members comes before it confirms their reclaiming.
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
            delivered: (!delivery.is_complete(table)).then(|| delivery.settled.clone()),
            has_far_peers: table.has_far_peers(),
            is_receiving: table.progress().any(|(_, sync)| sync.expected > 0),
            final_ttl_records,
            is_under_pressure: false,
            store: table.store(),
        }
    }

    /// Returns true if the lifetime in `record` may have overtaken its members, or may be a renewal
    /// whose members are about to be restored (rule 18).
    pub(crate) fn may_await_elements(&self, record: &[u8]) -> bool {
        !self.covers(&self.final_ttl_records, record)
    }

    /// Returns the birth of the oldest lifetime of the collection under `key` (rule 18).
    pub(crate) fn creation_time(&self, key: &[u8]) -> Option<Millis> {
        let mut creation_times = Vec::new();
        let record = PartKey::ttl(key).to_bytes();
        self.store
            .entries(&record, &mut |entry| creation_times.push(entry.original().stamp.millis()));
        creation_times.into_iter().min()
    }

    /// Returns true if every member of the cluster has what a record holds here.
    pub(crate) fn is_stable(&self, record: &[u8]) -> bool {
        self.covers(&self.stable, record)
    }

    /// Returns true if `vector` covers all that a record holds here.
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

    /// Returns the dot of the latest reset among the concurrent values of `record`.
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

/// Members that a step dropped because their key shows another type, with their records' keys.
pub(crate) type LosingElements = Vec<(Vec<u8>, Entry)>;

/// Keys for the next round.
#[derive(Default)]
struct NotedKeys {
    /// Those without members have the bytes of their leftovers.
    keys: BTreeMap<Box<[u8]>, usize>,
    /// The sum of these bytes.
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
    }

    /// Removes and returns all keys, except those that are spared.
    fn take(&mut self, is_protected: &dyn Fn(&[u8]) -> bool) -> impl Iterator<Item = Box<[u8]>> {
        let all = mem::take(&mut self.keys).into_iter();
        let (protected, taken) = all.partition(|(key, _)| is_protected(key));
        self.keys = protected;
        self.bytes = self.keys.values().sum();
        taken.into_keys()
    }
}

/// The keys with a leftover that had no room, but must wait for a write on its way.
#[derive(Default)]
struct RacingKeys {
    /// The keys with a reset. Only they count against the budget of the evictions.
    resets: NotedKeys,
    /// The keys of which only the TTL record waits.
    ttl_records: NotedKeys,
    /// Every expired key up to this one is racing. Thousands may be, and they would hide the later
    /// ones from a write that needs memory.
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

    /// Returns up to `count` keys that have expired by `time`, from the first that is not racing.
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

/// Progress of a table's upkeep.
#[derive(Default)]
pub(crate) struct GarbageCollector {
    /// The keys that the present round has yet to visit.
    keys: BTreeSet<Box<[u8]>>,
    /// Number of visits of the present round that have changed their key.
    changed: usize,
    last_round: Millis,
    /// The cursor at which the next round goes on searching.
    cursor: u64,
    /// The keys under which this node's writes have left something.
    noted: NotedKeys,
    racing: RacingKeys,
    pub(crate) evictions: RecentEvictions,
    /// The last expired key that a round has taken on, and true if this node was the leader then.
    last_due: Option<(DueCollection, bool)>,
    waiting: WaitingKeys,
    contacts: Contacts,
    pub(crate) lease_contacts: LeaseContacts,
    pub(crate) progress: ClusterProgress,
}

impl GarbageCollector {
    /// Notes a key from which this node has removed a record, if it has leftovers now.
    pub(crate) fn note(&mut self, key: &[u8], found: Option<&dyn Collection>, now: Millis) {
        self.noted.remove(key);
        self.racing.remove(key);
        if let Some(found) = found.filter(|found| leftovers::may_have_garbage(*found, now)) {
            self.noted.add(found);
        }
    }

    fn is_noted(&self, key: &[u8]) -> bool {
        self.noted.has(key) || self.racing.has(key)
    }

    /// Approximate number of bytes that the next rounds free without a further delete.
    pub(crate) fn noted_bytes(&self) -> usize {
        self.noted.bytes + self.racing.resets.bytes + self.racing.ttl_records.bytes
    }

    /// Number of keys that were put off to the next round.
    pub(crate) fn postponed_keys(&self) -> usize {
        self.racing.resets.keys.len() + self.racing.ttl_records.keys.len()
    }

    /// Begins a round if one is due. A node that does not lead visits only the keys that it has
    /// written itself. Returns true if there is work for the leader besides.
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
            self.evictions.forget(self.progress.delivery.settled.writes.reach(table.me()));
        }
        // The keys that wait for an absent member would otherwise fill every round.
        let begins_anew = is_time && self.progress.absence.is_none();
        let late = Millis(now.0.saturating_sub(max_drift));
        self.last_due.take_if(|((at, _), led)| begins_anew || *led != leads || *at > late);
        let due = records.due(self.last_due.as_ref().map(|(last, _)| last), late, KEYS_PER_ROUND);
        self.changed = if due.len() == KEYS_PER_ROUND { BUSY_ROUND_CHANGES } else { 0 };
        self.last_due = due.last().map(|last| (last.clone(), leads)).or(self.last_due.take());
        let mut keys: Vec<_> = due.into_iter().map(|(_, key)| key).collect();
        keys.iter().for_each(|key| table.note_expiry(&PartKey::ttl(key).to_bytes(), late));
        self.cursor = records.scan_collections(self.cursor, KEYS_PER_ROUND, &mut |found| {
            let mut has_string = false;
            records.read(found.key(), now, &mut |_| has_string = true);
            let is_new = || !self.waiting.has(found.key()) && !self.is_noted(found.key());
            if has_losers(found, has_string) || leftovers::may_have_garbage(found, late) && is_new()
            {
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

    /// Adds a step's keys with leftovers to the round if it has none: first those that have expired
    /// by `due`, then those that wait, then all noted ones if they exceed their budget. Returns
    /// false if it finds none but spared ones.
    pub(crate) fn find_garbage(
        &mut self,
        records: &dyn Records,
        due: Millis,
        limits: &Limits,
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
        // Resets are larger than their sums. If all waited for the next round, evictions would
        // fill the memory, and so cause further ones.
        let are_many = self.noted.bytes > limits.waiting_bytes || self.noted.is_full();
        if !self.has_work() && are_many {
            self.keys.extend(self.noted.take(is_protected));
        }
        if !self.has_work() && self.progress.absence.is_some() {
            self.cursor = records.scan_collections(self.cursor, limit, &mut |found| {
                let has_garbage =
                    leftovers::may_have_garbage(found, due) && !is_protected(found.key());
                self.keys.extend(has_garbage.then(|| found.key().into()));
            });
        }
        self.has_work()
    }

    /// Returns the number of leftovers that were given up since the last call.
    pub(crate) fn take_freed_early(&mut self) -> u64 {
        mem::take(&mut self.waiting.freed_early)
    }

    /// Returns true if the present round has keys left.
    pub(crate) fn has_work(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Drops all work, because another node must do it.
    pub(crate) fn discard_work(&mut self) {
        self.keys.clear();
        self.racing = RacingKeys::default();
        self.noted = NotedKeys::default();
        self.waiting = WaitingKeys::default();
    }

    /// Cleans the next keys of the round in `transaction`, except those that are spared. Returns
    /// the members that lost.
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
            let racing_bytes = self.racing.resets.bytes + found.garbage_bytes();
            let is_crowded = racing_bytes > cluster.limits.waiting_bytes;
            let evictions = &self.evictions;
            let waiting = &mut self.waiting;
            let mut visit =
                KeyVisit { transaction, found: &*found, cluster, waiting, evictions, is_crowded };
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

/// Deletes the members that readers cannot see, because the key shows a string or another type.
fn drop_losers(
    transaction: &mut Transaction<'_>,
    found: &dyn Collection,
    cluster: &ClusterView<'_>,
    losers: &mut LosingElements,
) -> Result<(), TransactionError> {
    let has_string = transaction.record(found.key(), |entry| entry.is_some());
    // Drop nothing until every node has all records: one in transit could change the type.
    let is_settled = || {
        let mut parts = found.entries().map(|part| part.key().to_bytes());
        cluster.is_stable(found.key()) && parts.all(|record| cluster.is_stable(&record))
    };
    if !has_losers(found, has_string) || !is_settled() {
        return Ok(());
    }
    let shown = shown_type(found, has_string);
    for loser in found.entries().filter(|part| part.role().of() != shown) {
        let part = loser.key();
        let entry = loser.entry();
        transaction.remove_part(part, entry)?;
        // Sums mean nothing to a reader of the ledger.
        if !part.role.is_shard() {
            losers.push((part.to_bytes(), entry.to_entry()));
        }
    }
    Ok(())
}

fn has_losers(found: &dyn Collection, has_string: bool) -> bool {
    found.types() > 1 || found.types() == 1 && found.of() != shown_type(found, has_string)
}
