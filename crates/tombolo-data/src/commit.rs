//! The commit of a staged transaction: it validates the reads, completes the change list, frees
//! memory, and makes the changes through the core. `direct.rs` has the other kind of transaction.

use crate::announcements;
use crate::encoding::{Lifetime, PartKey, RESERVED, Sum};
use crate::error::TransactionError;
use crate::eviction::Neighbours;
use crate::keyspace::Keyspace;
use crate::lifetimes::{self, Late};
use crate::markers;
use crate::records::Records;
use crate::rules::{Order, Pressure};
use crate::sparing;
use crate::subject::{Aspect, Subject};
use crate::transaction::{Draft, Start, Transaction};
use crate::writes::Writes;
use std::{collections::BTreeSet, sync::Arc};
use tombolo_core::{
    Budget, Change, Dot, ExclusiveWrite, Incarnation, LeaseId, Millis, OpRef, Request, RequestRef,
    Resolvable, Resolved, Stamp, Store, TOLD_BYTES, Table, Written,
};

/// The receiver of a table's ops, which sends them to every attached peer in their order.
pub trait Outbox {
    /// Takes the next op.
    fn add(&mut self, op: &OpRef<'_>);

    /// Sends the ops since the last call, of which `seq` is the last. Peers must show those of a
    /// batch together.
    fn send(&mut self, seq: u64, is_batch: bool);
}

/// Reason why nothing was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The table is paused.
    Paused,
    /// The write needs the leader, and this node does not hold the leases.
    NotLeader,
    /// The write needs memory, and there is none.
    MemoryFull,
    /// A key that the transaction read has changed since. Run the transaction again.
    Changed,
}

/// A table, ready to be written. Its caller holds the table's lock, and has read the clock once.
pub struct Writer<'w, 'r, S> {
    /// The table of the core.
    pub table: &'w mut Table<S>,
    /// The state that goes with the table.
    pub keyspace: &'w mut Keyspace,
    /// The records that `table` stores.
    pub records: &'r dyn Records,
    /// The other tables that can make room for a write.
    pub neighbours: &'w dyn Neighbours,
    /// The receiver of the ops.
    pub outbox: &'w mut dyn Outbox,
    /// The time of the table.
    pub now: Millis,
    /// The shortage of the node's memory.
    pub pressure: Pressure,
    /// The node's memory limit in bytes, which no transaction may exceed by itself.
    pub room: usize,
    /// True if the process has stood still, and does not know yet whether it still leads.
    pub has_stalled: bool,
}

/// The request that a commit executes, with its answer.
pub(crate) type Answered<'a> = (&'a Request, &'a Arc<[u8]>);

/// Changes of records, in the order in which they are made.
trait Changes<'c>: Iterator<Item = (&'c [u8], Change<'c>)> + Clone {}

impl<'c, I: Iterator<Item = (&'c [u8], Change<'c>)> + Clone> Changes<'c> for I {}

impl<'r, S: Store> Writer<'_, 'r, S> {
    /// Checks that this node may execute a write now.
    ///
    /// # Errors
    ///
    /// [`Refusal::Paused`], [`Refusal::NotLeader`].
    #[inline]
    pub fn may_write(&self, order: Order) -> Result<(), Refusal> {
        if self.table.is_paused() {
            return Err(Refusal::Paused);
        }
        let is_leaders = self.keyspace.rules.needs_leader(order);
        if is_leaders && !self.leads() { Err(Refusal::NotLeader) } else { Ok(()) }
    }

    /// Returns the id under which this node writes. All leaders of a strict table write as one, so
    /// that a counter has one sum.
    #[inline]
    pub(crate) fn origin(&self) -> Incarnation {
        if self.keyspace.rules.is_strict { Incarnation::LOG } else { self.table.me() }
    }

    /// Returns true if this node may act as the leader now.
    #[inline]
    pub(crate) fn leads(&self) -> bool {
        self.table.leads() && !self.has_stalled
    }

    /// Returns the conditions for a transaction that begins now.
    #[inline(always)]
    pub fn start(&mut self) -> Start {
        // The time is that of the next stamp, because a lifetime hides members by their stamps.
        let stamp = self.next_stamp(self.now);
        let writer = self.origin();
        let Keyspace { rules, unique, ref mut transactions, .. } = *self.keyspace;
        *transactions += 1;
        let seed = self.table.me().0 ^ transactions.rotate_left(32);
        let few = self.table.limits().step;
        Start {
            rules,
            now: stamp.millis(),
            stamp,
            writer,
            leader: if rules.is_strict { writer } else { self.table.leader() },
            is_proposal: false,
            asks: false,
            members: self.table.roster().members,
            leads_all: rules.is_strict
                || !self.table.lacks_members() && !self.table.has_far_peers(),
            has_forgotten: !rules.is_strict && self.table.roster().has_forgotten(),
            has_sets: false,
            lease: None,
            unique,
            room: Some(self.room),
            few,
            seed,
        }
    }

    /// Begins a transaction that is committed before the table's lock is released.
    #[inline]
    pub fn begin(&mut self) -> Transaction<'r> {
        Transaction::reusing(self.records, self.start(), self.keyspace.buffers.writes.take())
    }

    /// Makes the writes of a transaction as one batch. Returns the sequence number of the last one,
    /// if there was any.
    ///
    /// # Errors
    ///
    /// [`Refusal`]. Nothing of the transaction is written then.
    #[inline]
    pub fn commit(&mut self, draft: Draft, order: Order) -> Result<Option<u64>, Refusal> {
        self.may_write(order)?;
        self.commit_for(draft, None)
    }

    /// Commits a transaction, which may execute a request. The caller has checked the lease.
    pub(crate) fn commit_for(
        &mut self,
        draft: Draft,
        request: Option<Answered<'_>>,
    ) -> Result<Option<u64>, Refusal> {
        if !draft.holds(self.records) {
            return Err(Refusal::Changed);
        }
        assert!(draft.start.room.is_some(), "a transaction that only reads has no commit");
        self.reserve(&draft);
        let Draft { start, mut writes, meter: _until_written, .. } = draft;
        markers::narrow(&mut writes, self.table, self.records, start.now);
        if writes.collections().next().is_some() {
            lifetimes::repeat(&mut writes, self.table, self.records, self.now);
            lifetimes::date(&mut writes, self.table, self.records, start.now);
        }
        let written = self.write_draft(&writes, start.now, request);
        // Entries can return to a stream only behind a sync that has broken off.
        if writes.lost_gaps > 0 && !self.table.origins().live_beyond_seen().is_empty() {
            self.table.note_overrun(Budget::Gaps, writes.lost_gaps);
        }
        writes.clear();
        self.keyspace.buffers.writes = Some(writes);
        written
    }

    /// Keeps later transactions from using the numbers that `draft` gave to sums and places.
    pub fn reserve(&mut self, draft: &Draft) {
        self.keyspace.unique = self.keyspace.unique.max(draft.start.unique);
    }

    fn write_draft(
        &mut self,
        writes: &Writes,
        began: Millis,
        request: Option<Answered<'_>>,
    ) -> Result<Option<u64>, Refusal> {
        let announced = writes.announced.as_deref();
        if writes.is_empty() && announced.is_none_or(<[u8]>::is_empty) {
            return Ok(None);
        }
        debug_assert!(request.is_none() || self.table.leads(), "only the leader executes requests");
        // The asker owns the records, which matters in tables with `owner_down=hide`.
        let owner = request.map(|(request, _)| request.id.origin);
        let me = self.table.me();
        let yielding = sparing::yielding(writes, self.records, began.max(self.now));
        let yields = |record| yielding.as_ref().is_some_and(|all| all.contains(record));
        let changes = writes.steps().map(|(record, write)| match write.change(record, owner) {
            Change::Delete if writes.is_spared.is_some() => (record, Change::Retract),
            Change::Put { value, expires, owner } if yields(record) => {
                let owner = owner.unwrap_or(me);
                (record, Change::Renew { value, expires, owner, original: None })
            }
            change => (record, change),
        });
        self.make_room(changes.clone(), &|key| writes.concern(key))?;
        let now = began.max(self.now);
        let count = writes.count() + announced.map_or(0, |it| announcements::pieces(it).count());
        let expiring = self.expiring_meanwhile(writes, count, began, now);
        let late = expiring.and_then(|keys| Late::new(keys, writes, self.records, began));
        let in_time = changes.filter_map(|(record, change)| match &late {
            Some(late) => late.change(record, change, me).map(|change| (record, change)),
            None => Some((record, change)),
        });
        let last = match announced {
            None => self.write(now, in_time, count > 1, request),
            Some(all) => self.write(now, announcements::around(all, in_time), true, request),
        };
        for key in writes.shrunk() {
            self.keyspace.cleaner.note(key, self.records.collection(key, now).as_deref(), now);
        }
        Ok(last)
    }

    /// Returns the written collections that were alive when a transaction `began`, but whose
    /// deadline is not after the last stamp of its commit of `count` writes at `now`.
    ///
    /// A member with such a stamp would count as a new collection that never expires. It belongs to
    /// the old one, which is over: see [`Late`].
    fn expiring_meanwhile<'k>(
        &self,
        writes: &'k Writes,
        count: usize,
        began: Millis,
        now: Millis,
    ) -> Option<BTreeSet<&'k [u8]>> {
        let others = count as u64 - 1;
        let last = Stamp(self.next_stamp(now).0.saturating_add(others)).millis();
        let expires = |key: &&[u8]| {
            let lifetime = match writes.get(&PartKey::lifetime(key).to_bytes()) {
                Some(written) => Lifetime::parse(&written.value),
                None => self.records.collection(key, began).and_then(|found| found.lifetime()),
            };
            lifetime.is_some_and(|lifetime| began < lifetime.deadline && lifetime.deadline <= last)
        };
        (last > began).then(|| writes.collections().filter(expires).collect())
    }

    /// Returns the stamp that the next write at `now` gets, unless a wrong clock has run ahead.
    #[inline]
    fn next_stamp(&self, now: Millis) -> Stamp {
        let last = self.table.last_stamp();
        // A stamp far in the future would make every value with an expiry look expired.
        let next = if last.millis().is_far_after(now) { 0 } else { last.0 + 1 };
        Stamp(next.max(now.0 << 16))
    }

    /// Puts strings (`Some`) or deletes keys (`None`), one after the other. Returns the sequence
    /// number of the last write, if there was any.
    ///
    /// This is the one shortcut: it equals a transaction with these writes, but does not copy them,
    /// and readers may see the first before the last.
    ///
    /// # Errors
    ///
    /// [`Refusal`], or the error of a write in a transaction. Nothing is written then.
    #[inline]
    pub fn put<'c>(
        &mut self,
        strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
        expires: Option<Millis>,
    ) -> Result<Result<Option<u64>, Refusal>, TransactionError> {
        let rules = self.keyspace.rules;
        let is_plain = |key: &[u8]| {
            !key.starts_with(&RESERVED) && self.records.collection(key, self.now).is_none()
        };
        if rules.has_collections && !strings.clone().all(|(key, _)| is_plain(key)) {
            let mut transaction = self.begin();
            let shown = expires.map(|at| rules.clock_offset.shown(at));
            for (key, value) in strings {
                match value {
                    Some(value) => transaction.put(key, value, shown)?,
                    None => drop(transaction.delete_stored(key)?),
                }
            }
            return Ok(self.commit(transaction.finish(), Order::Table));
        }
        let changes = changes_of(strings.clone(), rules.expiry(expires, self.now));
        let prepared = self.prepare(strings);
        if prepared.is_ok() && expires.is_some() {
            self.keyspace.evictor.wake();
        }
        Ok(prepared.map(|()| self.write(self.now, changes, false, None)))
    }

    /// Makes room for strings that [`Writer::put`] is about to write.
    ///
    /// # Errors
    ///
    /// [`Refusal`], if `put` would fail so.
    #[inline]
    fn prepare<'c>(
        &mut self,
        strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
    ) -> Result<(), Refusal> {
        self.may_write(Order::Table)?;
        let is_spared = |key: &[u8]| strings.clone().any(|(written, _)| written == key);
        self.make_room(changes_of(strings.clone(), None), &is_spared)
    }

    /// Writes changes to the core, and sends their ops. Returns the sequence number of the last.
    #[inline]
    fn write<'c>(
        &mut self,
        now: Millis,
        changes: impl Changes<'c>,
        is_batch: bool,
        request: Option<Answered<'_>>,
    ) -> Option<u64> {
        assert!(self.may_write(Order::Table).is_ok(), "only the leader writes to an ordered table");
        let first = Dot { origin: self.table.me(), seq: self.table.last_written() + 1 };
        // Only the first op carries the request: receivers take in a batch as a whole.
        let mut carried = request.map(carried);
        let Writer { table, keyspace, outbox, .. } = self;
        let mut wrote = |record: &[u8], change: Change<'_>, written: &Written<'_>| {
            let value = change.value();
            keyspace.note_write(record, value, written.dot.seq);
            outbox.add(&written.op(record, value, carried.take()));
        };
        if is_batch {
            table.write_batch(now, changes, wrote);
        } else {
            for (record, change) in changes {
                table.write(now, record, change).inspect(|written| wrote(record, change, written));
            }
        }
        debug_assert!(
            is_batch || request.is_none() || table.last_written() <= first.seq,
            "the op that carries a request stands for all its writes"
        );
        let last = Some(table.last_written()).filter(|last| *last >= first.seq)?;
        if let Some((request, answer)) = request {
            table.note_executed(first, request, Arc::clone(answer));
        }
        outbox.send(last, is_batch);
        Some(last)
    }

    /// Makes room for changes, without evicting a key that `is_spared`.
    #[inline]
    fn make_room<'c>(
        &mut self,
        changes: impl Changes<'c>,
        is_spared: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(), Refusal> {
        if self.pressure == Pressure::None && self.keyspace.rules.max_bytes == usize::MAX {
            return Ok(());
        }
        let replaced = |record: &[u8]| self.table.replaced_bytes(record);
        let bytes = self.room().needed(changes.clone(), replaced, self.records, self.now);
        if bytes > 0 && !self.evict_for(bytes, is_spared) {
            return Err(Refusal::MemoryFull);
        }
        let expires = |(record, change): (&[u8], Change<'_>)| match change {
            Change::Put { expires, .. } | Change::Renew { expires, .. } => {
                expires.is_some() || Subject::of(record).aspect == Aspect::Lifetime
            }
            _ => false,
        };
        if changes.clone().any(expires) {
            self.keyspace.evictor.wake();
        }
        Ok(())
    }

    pub(crate) fn begin_upkeep(&mut self) -> Transaction<'r> {
        let mut transaction = self.begin();
        if self.keyspace.announces_upkeep {
            transaction.begin_announcing();
        }
        transaction
    }

    /// Writes the outcome of a conflict, if the key still holds the same siblings (rule 8).
    pub fn resolve(&mut self, resolvable: &Resolvable, resolved: Resolved<'_>) -> Option<u64> {
        let value = match resolved {
            Resolved::Value { value, .. } | Resolved::Amend { value, .. } => Some(value),
            Resolved::Delete | Resolved::Keep(_) => None,
        };
        // A merged sum is as old as its last increment. As a new write it would escape the deadline
        // of its collection.
        let subject = Subject::of(&resolvable.key);
        let counts = |value: &[u8]| self.keyspace.rules.has_collections && subject.counts(value);
        let last = resolvable.siblings.iter().rfind(|it| it.value.as_deref().is_some_and(counts));
        // A forgotten member may have deleted the increments. Its delete would miss the outcome.
        // Readers merge the siblings by themselves.
        let lacks_members = |sum: Sum| sum.members() > self.table.roster().accounted;
        if value.filter(|value| counts(value)).and_then(Sum::parse).is_some_and(lacks_members) {
            return None;
        }
        let resolved = match value.zip(last) {
            Some((value, sibling)) if counts(value) => Resolved::Amend { value, sibling },
            _ => resolved,
        };
        let written = self.table.resolve(self.now, resolvable, resolved)?;
        Some(send(self.outbox, &resolvable.key, value, &written))
    }

    /// Deletes the renewals of values that another node deleted concurrently (rule 9). Call this
    /// after ops and messages of syncs. Returns true if there were any.
    pub fn delete_overtaken(&mut self) -> bool {
        let before = self.table.last_written();
        while let Some((key, written)) = self.table.delete_overtaken(self.now) {
            send(self.outbox, &key, None, &written);
        }
        self.table.last_written() > before
    }

    /// Deletes the grant of a lease, also on a node that does not lead. Every node then removes the
    /// other entries by itself.
    pub(crate) fn delete_grant(&mut self, id: LeaseId) {
        let [grant, _] = id.records();
        if let Some(written) = self.table.write(self.now, &grant, Change::Delete) {
            send(self.outbox, &grant, None, &written);
        }
    }

    /// Writes keys again with this island's values, to override the writes that only another island
    /// has (rule 8).
    pub fn override_writes(&mut self, exclusive: &[ExclusiveWrite]) {
        for ExclusiveWrite { key, writes } in exclusive {
            if let Some((written, shown)) = self.table.override_writes(self.now, key, writes) {
                let value = shown.as_ref().and_then(|entry| entry.value.as_deref());
                send(self.outbox, key, value, &written);
            }
        }
    }
}

fn changes_of<'c>(
    strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
    expires: Option<Millis>,
) -> impl Changes<'c> {
    let put = move |value| Change::Put { value, expires, owner: None };
    strings.map(move |(key, value)| (key, value.map_or(Change::Delete, put)))
}

/// Returns the part of a request that travels with its op. A small answer travels too, so that
/// another leader can repeat it. A large one would only burden the peers.
fn carried<'a>((request, answer): Answered<'a>) -> RequestRef<'a> {
    let told = Some(&answer[..]).filter(|told| told.len() <= TOLD_BYTES);
    RequestRef { id: request.id, floor: request.floor, told, lost: told.is_none() }
}

/// Sends the op of a single write, and returns its sequence number.
fn send(outbox: &mut dyn Outbox, key: &[u8], value: Option<&[u8]>, written: &Written<'_>) -> u64 {
    outbox.add(&written.op(key, value, None));
    outbox.send(written.dot.seq, false);
    written.dot.seq
}
