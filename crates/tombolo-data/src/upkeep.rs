//! Upkeep of collections: the removal of records that readers do not see any more.
//!
//! These are the [leftovers](crate::leftovers) of expired and deleted keys, and members whose key
//! shows another type. This file finds the keys to visit.

use crate::absence::{Absence, Attendance, Checkpoint, Contacts, LeaseContacts};
use crate::encoding::{PartKey, Sum};
use crate::error::TransactionError;
use crate::leftovers::{self, Evictions, Next, Visit, Waiting};
use crate::records::{Collection, Due, Records};
use crate::transaction::Transaction;
use crate::value::shown_type;
use std::collections::{BTreeMap, BTreeSet};
use std::{mem, sync::Arc};
use tombolo_core::{Dot, Entry, Limits, Millis, Store, Table, VersionVector};

/// Longest time between two rounds, in milliseconds. It is shorter if clocks differ by less.
const ROUND: u64 = 1_000;

/// Number of expired keys that a round takes on, and of collections that it searches besides.
const SEARCHED: usize = 4_096;

/// Number of changes of keys in a round after which the next round begins at once.
const BUSY: usize = SEARCHED / 2;

/// Maximum number of spared keys behind which a write that needs room finds expired ones.
const PASSED_OVER: usize = 256;

/// Maximum number of keys that are noted for the next round. The search finds further ones.
const MOST_NOTED: usize = 100_000;

/// Returns the time between two rounds, in milliseconds.
pub(crate) fn round_of(limits: Limits) -> u64 {
    ROUND.min(limits.max_drift).max(1)
}

/// The result of a step of [`Writer::upkeep`](crate::Writer::upkeep).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Upkeep {
    /// True if another step should follow at once.
    pub has_more: bool,
    /// True if there is work that only the leader may do, and this node does not hold the leases.
    pub needs_leader: bool,
    /// The keys under which two islands wrote different types. The conflict ledger has the members
    /// that this step dropped.
    pub conflicts: Vec<Box<[u8]>>,
}

/// Facts about the cluster that a step needs.
pub(crate) struct Knowledge<'k> {
    pub(crate) limits: Limits,
    /// The writes that this node has.
    pub(crate) seen: Arc<VersionVector>,
    /// The writes that every member of the cluster has.
    pub(crate) stable: VersionVector,
    /// See [`Attendance::settled`].
    pub(crate) settled: VersionVector,
    pub(crate) absence: Option<Absence>,
    /// The writes that every member has, except the absent ones. It lags by a few rounds.
    pub(crate) confirmed: VersionVector,
    /// [`Delivery::settled`](crate::absence::Delivery::settled), or `None` if no write of another
    /// process can still reach a recipient after the ops of this step.
    pub(crate) delivered: Option<Checkpoint>,
    pub(crate) has_far_peers: bool,
    /// True if an open sync brings entries that this node lacks. They may be older than every
    /// stable write, because no report names the entries that a peer has beyond a gap.
    pub(crate) is_receiving: bool,
    /// The lifetimes whose members can neither arrive nor come back any more.
    final_lifetimes: VersionVector,
    /// True if the step makes room for a write, so that nothing waits for an absent member.
    pub(crate) is_short: bool,
    store: &'k dyn Store,
}

impl<'k> Knowledge<'k> {
    pub(crate) fn of<S: Store>(table: &'k Table<S>, attendance: &Attendance) -> Knowledge<'k> {
        let seen = Arc::new(table.seen());
        let stable = table.all_stable();
        // A table at rest need not wait for a round. Nor does a strict one, which has no members.
        let settled = if stable.includes(&seen) { &stable } else { &attendance.settled }.clone();
        let limits = table.limits();
        let absence = attendance.absence.clone();
        // The offer of a peer that has kept members comes before it confirms their reclaiming.
        let mut final_lifetimes = if table.may_restore() {
            VersionVector::default()
        } else {
            attendance.confirmed.clone()
        };
        final_lifetimes.raise(table.me(), table.last_written());
        let delivery = &attendance.delivery;
        Knowledge {
            limits,
            seen,
            stable,
            settled,
            absence,
            confirmed: attendance.confirmed.clone(),
            delivered: (!delivery.is_complete(table)).then(|| delivery.settled.clone()),
            has_far_peers: table.has_far_peers(),
            is_receiving: table.progress().any(|(_, sync)| sync.expected > 0),
            final_lifetimes,
            is_short: false,
            store: table.store(),
        }
    }

    /// Returns true if the lifetime in `record` may have overtaken its members, or may be a renewal
    /// whose members are about to be restored (rule 18).
    pub(crate) fn may_await_members(&self, record: &[u8]) -> bool {
        !self.covers(&self.final_lifetimes, record)
    }

    /// Returns the birth of the oldest lifetime of the collection under `key` (rule 18).
    pub(crate) fn birth(&self, key: &[u8]) -> Option<Millis> {
        let mut births = Vec::new();
        let record = PartKey::lifetime(key).to_bytes();
        self.store.entries(&record, &mut |entry| births.push(entry.original().stamp.millis()));
        births.into_iter().min()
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
        Sum::latest_reset(self.store, record)
    }

    /// Returns the bytes of a record's key and values.
    pub(crate) fn size(&self, record: &[u8]) -> usize {
        let mut size = record.len();
        self.store.entries(record, &mut |entry| size += entry.value.map_or(0, <[u8]>::len));
        size
    }
}

/// Members that a step dropped because their key shows another type, with their records' keys.
pub(crate) type Losers = Vec<(Vec<u8>, Entry)>;

/// Keys for the next round.
#[derive(Default)]
struct Notes {
    /// Those without members have the bytes of their leftovers.
    keys: BTreeMap<Box<[u8]>, usize>,
    /// The sum of these bytes.
    bytes: usize,
}

impl Notes {
    fn is_full(&self) -> bool {
        self.keys.len() == MOST_NOTED
    }

    fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    fn add(&mut self, found: &dyn Collection) {
        if !self.is_full() {
            let bytes = if found.of().is_none() { found.leftover_bytes() } else { 0 };
            self.bytes += bytes;
            self.bytes -= self.keys.insert(found.key().into(), bytes).unwrap_or(0);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        self.bytes -= self.keys.remove(key).unwrap_or(0);
    }

    /// Removes and returns all keys, except those that are spared.
    fn take(&mut self, is_spared: &dyn Fn(&[u8]) -> bool) -> impl Iterator<Item = Box<[u8]>> {
        let all = mem::take(&mut self.keys).into_iter();
        let (spared, taken) = all.partition(|(key, _)| is_spared(key));
        self.keys = spared;
        self.bytes = self.keys.values().sum();
        taken.into_keys()
    }
}

/// The keys with a leftover that had no room, but must wait for a write on its way.
#[derive(Default)]
struct RacingKeys {
    /// The keys with a reset. Only they count against the budget of the evictions.
    resets: Notes,
    /// The keys of which only the TTL record waits.
    ttl_records: Notes,
    /// Every expired key up to this one is racing. Thousands may be, and they would hide the later
    /// ones from a write that needs memory.
    last_due: Option<Due>,
}

impl RacingKeys {
    fn has(&self, key: &[u8]) -> bool {
        self.resets.has(key) || self.ttl_records.has(key)
    }

    fn add(&mut self, found: &dyn Collection) {
        let has_remains = found.remains().next().is_some();
        if has_remains { self.resets.add(found) } else { self.ttl_records.add(found) }
    }

    fn remove(&mut self, key: &[u8]) {
        self.resets.remove(key);
        self.ttl_records.remove(key);
    }

    /// Returns up to `count` keys that have expired by `time`, from the first that is not racing.
    fn expired_behind(&mut self, records: &dyn Records, time: Millis, count: usize) -> Vec<Due> {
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
pub(crate) struct Cleaner {
    /// The keys that the present round has yet to visit.
    keys: BTreeSet<Box<[u8]>>,
    /// Number of visits of the present round that have changed their key.
    changed: usize,
    last_round: Millis,
    /// The cursor at which the next round goes on searching.
    cursor: u64,
    /// The keys under which this node's writes have left something.
    noted: Notes,
    racing: RacingKeys,
    pub(crate) evictions: Evictions,
    /// The last expired key that a round has taken on, and true if this node was the leader then.
    last_due: Option<(Due, bool)>,
    waiting: Waiting,
    contacts: Contacts,
    pub(crate) lease_contacts: LeaseContacts,
    pub(crate) attendance: Attendance,
}

impl Cleaner {
    /// Notes a key from which this node has removed a record, if it has leftovers now.
    pub(crate) fn note(&mut self, key: &[u8], found: Option<&dyn Collection>, now: Millis) {
        self.noted.remove(key);
        self.racing.remove(key);
        if let Some(found) = found.filter(|found| leftovers::has_any(*found, now)) {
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
    pub(crate) fn put_off(&self) -> usize {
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
        let round = round_of(table.limits());
        let is_time = now.0.abs_diff(self.last_round.0) >= round;
        if self.has_work() || !is_time && self.changed < BUSY {
            return false;
        }
        if is_time {
            self.attendance = self.contacts.attendance(table, now, round);
            self.evictions.forget(self.attendance.delivery.settled.writes.reach(table.me()));
        }
        // The keys that wait for an absent member would otherwise fill every round.
        let begins_anew = is_time && self.attendance.absence.is_none();
        let late = Millis(now.0.saturating_sub(max_drift));
        self.last_due.take_if(|((at, _), led)| begins_anew || *led != leads || *at > late);
        let due = records.due(self.last_due.as_ref().map(|(last, _)| last), late, SEARCHED);
        self.changed = if due.len() == SEARCHED { BUSY } else { 0 };
        self.last_due = due.last().map(|last| (last.clone(), leads)).or(self.last_due.take());
        let mut keys: Vec<_> = due.into_iter().map(|(_, key)| key).collect();
        keys.iter().for_each(|key| table.note_expiry(&PartKey::lifetime(key).to_bytes(), late));
        self.cursor = records.scan_collections(self.cursor, SEARCHED, &mut |found| {
            let mut has_string = false;
            records.read(found.key(), now, &mut |_| has_string = true);
            let is_new = || !self.waiting.has(found.key()) && !self.is_noted(found.key());
            if has_losers(found, has_string) || leftovers::has_any(found, late) && is_new() {
                keys.push(found.key().into());
            }
        });
        if is_time {
            self.last_round = now;
            self.keys.extend(self.noted.take(&|_| false).chain(self.racing.take()));
            let stable = self.attendance.absence.as_ref().map(|_| table.all_stable());
            self.keys.extend(self.waiting.next_round(stable).map(Box::from));
        }
        let needs_leader = !leads && !keys.is_empty();
        self.keys.extend(keys.into_iter().filter(|_| leads));
        needs_leader
    }

    /// Adds a step's keys with leftovers to the round if it has none: first those that have expired
    /// by `due`, then those that wait, then all noted ones if they exceed their budget. Returns
    /// false if it finds none but spared ones.
    pub(crate) fn find_dead(
        &mut self,
        records: &dyn Records,
        due: Millis,
        limits: &Limits,
        is_spared: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let most = limits.step;
        for searched in [most, most + PASSED_OVER] {
            if !self.has_work() {
                let expired = self.racing.expired_behind(records, due, searched);
                let keys = expired.into_iter().map(|(_, key)| key);
                let may_visit = |key: &[u8]| !is_spared(key) && !self.racing.has(key);
                self.keys.extend(keys.filter(|key| may_visit(key)).take(most));
            }
        }
        let is_spared = &|key: &[u8]| is_spared(key) || self.racing.has(key);
        if !self.has_work() {
            let waiting = self.waiting.keys().filter(|key| !is_spared(key));
            self.keys.extend(waiting.take(most).map(Box::from));
        }
        // Resets are larger than their sums. If all waited for the next round, evictions would
        // fill the memory, and so cause further ones.
        let are_many = self.noted.bytes > limits.waiting_bytes || self.noted.is_full();
        if !self.has_work() && are_many {
            self.keys.extend(self.noted.take(is_spared));
        }
        if !self.has_work() && self.attendance.absence.is_some() {
            self.cursor = records.scan_collections(self.cursor, most, &mut |found| {
                let is_dead = leftovers::has_any(found, due) && !is_spared(found.key());
                self.keys.extend(is_dead.then(|| found.key().into()));
            });
        }
        self.has_work()
    }

    /// Returns the number of leftovers that were given up since the last call.
    pub(crate) fn take_given_up(&mut self) -> u64 {
        mem::take(&mut self.waiting.given_up)
    }

    /// Returns true if the present round has keys left.
    pub(crate) fn has_work(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Drops all work, because another node must do it.
    pub(crate) fn give_up(&mut self) {
        self.keys.clear();
        self.racing = RacingKeys::default();
        self.noted = Notes::default();
        self.waiting = Waiting::default();
    }

    /// Cleans the next keys of the round in `transaction`, except those that are spared. Returns
    /// the members that lost.
    pub(crate) fn step(
        &mut self,
        transaction: &mut Transaction<'_>,
        knowledge: &Knowledge<'_>,
        is_spared: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Losers, TransactionError> {
        let mut losers = Losers::new();
        let mut unfinished = Vec::new();
        for _ in 0..knowledge.limits.step {
            let Some(key) = self.keys.pop_first() else { break };
            let waited = self.waiting.remove(&key);
            let found = transaction.collection(&key).filter(|_| !is_spared(&key));
            let Some(found) = found else { continue };
            let before = transaction.written();
            let racing_bytes = self.racing.resets.bytes + found.leftover_bytes();
            let is_crowded = racing_bytes > knowledge.limits.waiting_bytes;
            let evictions = &self.evictions;
            let waiting = &mut self.waiting;
            let mut visit =
                Visit { transaction, found: &*found, knowledge, waiting, evictions, is_crowded };
            match visit.free(waited)? {
                Next::AtOnce => unfinished.push(key),
                Next::Round => {
                    self.noted.remove(&key);
                    self.racing.add(&*found);
                }
                Next::WhenFound => {}
            }
            drop_losers(transaction, &*found, knowledge, &mut losers)?;
            let after = transaction.written();
            self.changed += usize::from(after > before);
            if after >= knowledge.limits.step {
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
    knowledge: &Knowledge<'_>,
    losers: &mut Losers,
) -> Result<(), TransactionError> {
    let has_string = transaction.record(found.key(), |entry| entry.is_some());
    // Drop nothing until every node has all records: one in transit could change the type.
    let is_settled = || {
        let mut parts = found.entries().map(|part| part.key().to_bytes());
        knowledge.is_stable(found.key()) && parts.all(|record| knowledge.is_stable(&record))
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
        if !part.role.is_sum() {
            losers.push((part.to_bytes(), entry.to_entry()));
        }
    }
    Ok(())
}

fn has_losers(found: &dyn Collection, has_string: bool) -> bool {
    found.types() > 1 || found.types() == 1 && found.of() != shown_type(found, has_string)
}
