//! Upkeep of collections: the removal of records that readers do not see any more.
//!
//! These are the [leftovers](crate::gc) of expired and deleted keys, and members whose key
//! shows another type. This file finds the keys to visit.

pub(crate) mod cluster_progress;
pub(crate) mod compaction;

use crate::encoding::{CounterShard, PartKey, TtlRecord};
use crate::error::TransactionError;
use crate::records::{Collection, DueCollection, Records};
use crate::timeouts::round_interval;
use crate::transaction::Transaction;
use crate::types::shown_type;
use cluster_progress::{Absence, Checkpoint, ClusterProgress, Contacts, LeaseContacts};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use tombolo_core::{Dot, Entry, Incarnation, Limits, Millis, Store, Table, VersionVector};

/// Number of expired keys that a round takes on, and of collections that it searches besides.
const KEYS_PER_ROUND: usize = 4_096;

/// Number of changes of keys in a round after which the next round begins at once.
const BUSY_ROUND_CHANGES: usize = KEYS_PER_ROUND / 2;

/// Maximum number of spared keys behind which a write that needs room finds expired ones.
const MAX_SKIPPED_PROTECTED_KEYS: usize = 256;

/// Maximum number of keys that are noted for the next round. The search finds further ones.
const MAX_NOTED_KEYS: usize = 100_000;

// MERGED: Leftovers: the records of expired and deleted collections, which readers do not see.
//
// Expired members are reclaimed, which loses nothing that another node has (rule 18). The other
// leftovers matter for writes that another island has made meanwhile. A lifetime covers the
// members that the island has added, and a reset cancels a part of the sum that it has extended. A
// member that only this island has returns if the other one renewed its collection. So these wait
// until they are stable. While a member is absent, those of the keys that it cannot know wait only
// as far as they fit [`Limits::waiting_bytes`](tombolo_core::Limits::waiting_bytes)
// (`docs/internals/decisions/expiry-reclaims-and-does-not-delete.md`).

/// Approximate memory of a leftover in bytes, beside its key and value. Most of it is its share of
/// the collection's index.
const GARBAGE_OVERHEAD: usize = 400;

/// Number of waiting keys that a round visits while an absent member keeps stability from moving.
const MAX_REVISITED_KEYS: usize = 256;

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

/// Members that a step dropped because their key shows another type, with their records' keys.
pub(crate) type LosingElements = Vec<(Vec<u8>, Entry)>;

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
        if let Some(found) = found.filter(|found| may_have_garbage(*found, now)) {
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
                let has_garbage = may_have_garbage(found, due) && !is_protected(found.key());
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
    /// [`DeliveryProgress::settled`](crate::gc::cluster_progress::DeliveryProgress::settled), or
    /// `None` if no write of another process can still reach a recipient after the ops of this
    /// step.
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

/// The keys whose leftovers wait to become stable. The first to come keep their places. Leftovers
/// that must wait without a place are found by the search.
#[derive(Default)]
struct WaitingKeys {
    keys: BTreeMap<Box<[u8]>, KeyWait>,
    bytes: usize,
    /// The stable writes at the last round, if a member was absent.
    stable: Option<VersionVector>,
    rounds: usize,
    /// The key whose leftovers did not fit, while they are deleted in several steps.
    too_large: Option<Box<[u8]>>,
    /// Number of leftovers that were freed for lack of memory, although an absent member needs
    /// them.
    freed_early: u64,
}

/// The wait of one key.
struct KeyWait {
    bytes: usize,
    /// The lifetime, if it was to go and hid nothing any more.
    bare: Option<TtlRecord>,
    /// The writes that this node had when it first found the collection so.
    since: Arc<VersionVector>,
}

impl WaitingKeys {
    fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.keys().map(|key| &key[..])
    }

    /// Returns the keys that the next round visits. `stable` has the stable writes if a member is
    /// absent. While they stay the same, a visit seldom frees anything, so the keys take turns.
    fn next_round(&mut self, stable: Option<VersionVector>) -> impl Iterator<Item = &[u8]> {
        let is_stuck = stable.is_some() && stable == self.stable;
        let turns = if is_stuck { self.keys.len().div_ceil(MAX_REVISITED_KEYS) } else { 1 };
        self.stable = stable;
        self.rounds += 1;
        let all = self.keys.iter().zip(self.rounds..);
        // A wait from before the absence has yet to be counted against the budget.
        let due = all.filter(move |((_, wait), turn)| turn % turns == 0 || wait.bytes == 0);
        due.map(|((key, _), _)| &key[..])
    }

    fn remove(&mut self, key: &[u8]) -> Option<KeyWait> {
        let wait = self.keys.remove(key)?;
        self.bytes -= wait.bytes;
        debug_assert!(!self.keys.is_empty() || self.bytes == 0, "every wait gives its bytes back");
        Some(wait)
    }

    /// Returns the memory of `records`, if they fit beside the leftovers that wait already.
    fn waiting_bytes_of(
        &self,
        mut records: impl Iterator<Item = Vec<u8>>,
        cluster: &ClusterView<'_>,
    ) -> Option<usize> {
        if cluster.is_under_pressure {
            return None;
        }
        // Without an absent member the wait is short, so the rate of writes bounds the memory.
        // Only writes behind a lost one wait for ever, and their process writes no more.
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
    // A lifetime without a deadline stays with its members: it shows that they were kept alive.
    let is_obsolete = |ttl_record: TtlRecord| found.of().is_none() || ttl_record.deadline <= now;
    found.ttl_record().is_some_and(is_obsolete) || found.garbage().next().is_some()
}

/// This node's recent evictions that have left something: the first sequence number of each, under
/// its last.
#[derive(Default)]
pub(crate) struct RecentEvictions(BTreeMap<u64, u64>);

impl RecentEvictions {
    pub(crate) fn add(&mut self, first: u64, last: u64) {
        self.0.insert(last, first);
    }

    fn has(&self, seq: u64) -> bool {
        self.0.range(seq..).next().is_some_and(|(_, first)| *first <= seq)
    }

    /// Forgets those that end before `seq`.
    pub(crate) fn forget(&mut self, seq: u64) {
        self.0 = self.0.split_off(&seq);
    }
}

/// The time of the next visit of a key.
enum NextVisit {
    AtOnce,
    Round,
    /// It has no leftovers, or is among the [`WaitingKeys`], or is left to the search.
    WhenFound,
}

/// One step of freeing the leftovers of a key.
struct KeyVisit<'v, 't, 'k> {
    transaction: &'v mut Transaction<'t>,
    found: &'v dyn Collection,
    cluster: &'v ClusterView<'k>,
    waiting: &'v mut WaitingKeys,
    evictions: &'v RecentEvictions,
    /// True if the racing resets exceed their budget, so that those of evictions must go at once.
    is_crowded: bool,
}

impl KeyVisit<'_, '_, '_> {
    /// Frees some of the leftovers, or lets them wait. `waited` is the key's wait so far.
    fn free(&mut self, waited: Option<KeyWait>) -> Result<NextVisit, TransactionError> {
        let KeyVisit { found, cluster, .. } = *self;
        let now = self.transaction.start.now;
        let ttl_record = found.ttl_record();
        let deadline = ttl_record.map(|it| it.deadline).filter(|at| *at <= now);
        // Nothing is freed at once, so that a node with a fast clock does not decide for all.
        if deadline.is_some_and(|at| now < at.plus(cluster.limits.max_drift)) {
            return Ok(NextVisit::WhenFound);
        }
        let record = PartKey::ttl(found.key());
        let is_leaving = ttl_record.is_some() && found.of().is_none() || deadline.is_some();
        let may_fit = self.waiting.too_large.take_if(|key| **key == *found.key()).is_none();
        let leaving = is_leaving.then_some(record).into_iter().map(PartKey::to_bytes);
        let parts = found.garbage().map(|part| part.key().to_bytes()).chain(leaving);
        let bytes = if may_fit { self.waiting.waiting_bytes_of(parts, cluster) } else { None };
        let before = self.transaction.written();
        let has_no_garbage = self.free_elements(0, bytes.is_some())?;
        let are_many = || found.garbage().nth(cluster.limits.step).is_some();
        // The first remains may wait for hours, and must not hold up those behind them.
        if self.transaction.written() == before && are_many() {
            let rank = self.transaction.random() as usize;
            self.free_elements(rank, bytes.is_some())?;
        }
        // The lifetime hides the remains, so it goes in a later transaction.
        if self.transaction.written() > before {
            // A step for short memory allows no waiting. That says nothing about the key's size.
            if bytes.is_none() && !cluster.is_under_pressure && are_many() {
                self.waiting.too_large = Some(found.key().into());
            }
            return Ok(NextVisit::AtOnce);
        }
        // On a table that is catching up, `seen` may lack the writes that removed the members.
        let is_consistent = !self.transaction.records.is_catching_up();
        let bare = ttl_record.filter(|_| is_consistent && is_leaving && has_no_garbage);
        let waited = waited.filter(|wait| bare.is_some() && wait.bare == bare);
        // These writes are no records, so all writes until then must be stable.
        let since = waited.map_or_else(|| Arc::clone(&cluster.seen), |wait| wait.since);
        let name = record.to_bytes();
        let is_stable = cluster.is_stable(&name);
        let is_obsolete = is_consistent
            && !cluster.is_receiving
            && self.has_waited_enough(&name, bytes.is_some())
            && cluster.stable.includes(&since);
        // An expiry that every member has takes effect there by itself.
        let is_needed = !(is_stable && deadline.is_some()) && self.is_known();
        let is_racing =
            has_no_garbage && is_leaving && bytes.is_none() && self.hides_late_elements();
        let may_go = has_no_garbage
            && is_leaving
            && !is_racing
            && (deadline.is_some() || is_consistent && !cluster.may_await_elements(&name));
        if may_go && (is_obsolete || !self.waits(is_needed, bytes.is_some())) {
            let floor = ttl_record.filter(|_| is_stable).and_then(|it| sole_floor(it, now));
            self.transaction.free_part(record, deadline.or(floor))?;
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

    /// Frees some remains from `rank` on, except those that wait. Returns true if there were none.
    fn free_elements(&mut self, rank: usize, fits: bool) -> Result<bool, TransactionError> {
        let KeyVisit { found, cluster, .. } = *self;
        let now = self.transaction.start.now;
        let ttl_record = found.ttl_record().unwrap_or_default();
        // Members that a new collection under the same key has replaced wait for nothing.
        let has_expired = ttl_record.deadline <= now;
        let is_known = has_expired && self.is_known();
        let mut has_no_garbage = true;
        for record in found.garbage_from(rank).take(cluster.limits.step) {
            let part = record.key();
            has_no_garbage = false;
            let name = part.to_bytes();
            let shown = self.transaction.record(&name, |entry| Some(part.is_reset(entry?.value?)));
            let is_reset = shown == Some(true);
            let stays = match shown {
                _ if !fits && self.is_racing(part) => true,
                Some(true) => {
                    !self.has_waited_enough(&name, fits)
                        && self.waits(is_written_elsewhere(part, cluster), fits)
                }
                // A hidden sum shows again if its writer has extended it, and then needs its reset.
                _ if cluster.reset(&name).is_some() && !self.has_waited_enough(&name, fits) => {
                    self.waits(is_known || is_written_elsewhere(part, cluster), fits)
                }
                Some(false) => {
                    has_expired && !cluster.is_stable(&name) && self.waits(is_known, fits)
                }
                None => false,
            };
            if !stays {
                self.transaction.free_part(part, (!is_reset).then(|| ttl_record.cutoff(now)))?;
            }
        }
        Ok(has_no_garbage)
    }

    /// Returns true if the reset or lifetime in `record` has waited long enough.
    ///
    /// A member may get it before the writes of a third node that it hides, which would then show
    /// until their successors arrive. So a stable record that `fits` waits until it is settled.
    fn has_waited_enough(&self, record: &[u8], fits: bool) -> bool {
        let cluster = self.cluster;
        cluster.is_stable(record) && (!fits || cluster.covers(&cluster.settled, record))
    }

    /// Returns true if `part` has a reset that must stay even if it has no room, because an
    /// increment is on its way. Without the reset, that increment would bring the whole sum back.
    ///
    /// - An increment that the reset cancels may not have reached every
    ///   [recipient](crate::gc::cluster_progress::Delivery).
    /// - A present member may have made a further increment before it got the reset.
    ///
    /// Both waits end within a bounded number of rounds. The resets of evictions cause further
    /// evictions, so they have only the second wait, and a budget.
    fn is_racing(&self, part: PartKey<'_>) -> bool {
        let cluster = self.cluster;
        let is_only_writer = self.transaction.start.rules.is_ordered && !cluster.has_far_peers;
        if !part.role.is_shard() || is_only_writer && cluster.delivered.is_none() {
            return false;
        }
        let record = part.to_bytes();
        let Some(reset) = cluster.reset(&record) else { return false };
        let is_evicted =
            reset.origin == self.transaction.start.writer && self.evictions.has(reset.seq);
        let is_undelivered =
            cluster.delivered.as_ref().is_some_and(|it| !cluster.covers(&it.writes, &record));
        let may_be_extended = || {
            !is_only_writer
                && !cluster.is_stable(&record)
                && !cluster.covers(&cluster.confirmed, &record)
                && !is_written_elsewhere(part, cluster)
        };
        match is_evicted {
            true => !self.is_crowded && may_be_extended(),
            false => is_undelivered || may_be_extended(),
        }
    }

    /// Does [`KeyVisit::is_racing`] for the TTL record: returns true if an element from before the
    /// expiry may not have reached every recipient. That element would show without the record,
    /// until its own removal arrives.
    fn hides_late_elements(&self) -> bool {
        let cutoff = self.found.ttl_record().unwrap_or_default().cutoff(self.transaction.start.now);
        self.cluster.delivered.as_ref().is_some_and(|delivered| delivered.time < cutoff)
    }

    /// Decides about a leftover that is not stable, and counts it if it is given up.
    fn waits(&mut self, is_needed: bool, fits: bool) -> bool {
        let is_freed_early = is_needed && self.cluster.is_under_pressure;
        self.waiting.freed_early += u64::from(is_freed_early);
        (is_needed || fits) && !is_freed_early
    }

    /// Returns true if an absent member may know the collection.
    fn is_known(&self) -> bool {
        let Some(absence) = &self.cluster.absence else { return false };
        let creation_time = self.cluster.creation_time(self.found.key());
        creation_time.is_some_and(|creation_time| creation_time <= absence.since)
    }
}

/// Returns the floor of a TTL record that has no deadline: the time at which an earlier collection
/// under its key expired.
///
/// Such a record is reclaimed like an expired one, because stability does not prove that it hides
/// nothing on other nodes. Suppose that node A crashes while it sends an old element to node B.
/// B stores the element beyond a gap, so its reports do not name the element. A delete of the
/// record would make the element visible on B. After a reclaim, B keeps the record and offers it.
///
/// A record with a future deadline must not come back, because it would give that deadline to a
/// collection that a client has created in the meantime.
fn sole_floor(ttl_record: TtlRecord, now: Millis) -> Option<Millis> {
    Some(ttl_record.cutoff(now))
        .filter(|floor| *floor > Millis(0) && ttl_record.expires().is_none())
}

/// Returns true if the writer of `shard` may be extending it on another island.
fn is_written_elsewhere(shard: PartKey<'_>, cluster: &ClusterView<'_>) -> bool {
    // The sums of a process's proposals have its inverted id.
    let writer = CounterShard::writer(shard.name);
    let ids = [writer, Incarnation(!writer.0)];
    cluster.absence.as_ref().is_some_and(|it| !ids.iter().any(|id| it.present.contains(id)))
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
