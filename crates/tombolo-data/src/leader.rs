//! The work of a table's leader: requests (rule 12) and upkeep. Both are transactions.

use crate::announcements::Announcement;
use crate::call::{Call, Procedure};
use crate::commit::{Refusal, Writer};
use crate::encoding::PartKey;
use crate::eviction::RECORD_OVERHEAD;
use crate::keyspace::Keyspace;
use crate::open_keys::OpenKeys;
use crate::records::DueCollection;
use crate::rules::{Order, TableRules};
use crate::shared_call;
use crate::subject::Subject;
use crate::transact::Transacted;
use crate::transaction::{ReadWriteSet, Transaction};
use crate::upkeep::{ClusterView, GcProgress};
use std::{mem, sync::Arc};
use tombolo_core::{Budget, Done, Dot, Limits, Millis, Refused, Reply, Request, Served};

/// Maximum number of leftovers that one transaction deletes to make room.
const MAX_FREED_RECORDS: usize = 4_096;

/// Maximum number of steps without a write before a search for leftovers gives up.
const MAX_GARBAGE_SEARCH_STEPS: usize = 1_024;

/// Number of expired collections that watchers are told of in one step.
const EXPIRIES_PER_STEP: usize = 256;

impl<S: OpenKeys> Writer<'_, '_, S> {
    /// Executes a request under the table's lock, as [`Writer::transact`] does. So `run` must be
    /// short, must read the table only through its transaction, and may be called twice.
    pub fn serve(&mut self, request: &Request, call: &Call<'_>, run: &Procedure<'_>) -> Served {
        if let Some(served) = self.early_result(request, call) {
            return served;
        }
        let checked_run = |transaction: &mut Transaction<'_>| {
            let reply = call.run(transaction, run);
            // The conflict function may be missing on the leader, and a slow one would delay the
            // requests for all other keys. So the requester runs the call, and proposes it.
            transaction.check_decided().or(Err(Refused::UnresolvedConflict))?;
            reply.map(Arc::from)
        };
        let transacted = self.with_pressure_of(call, |writer| {
            writer.transact_for(Some((request, |reply| reply)), checked_run)
        });
        match transacted {
            Ok(written) => {
                self.served(request, call, written).expect("nothing changes under the lock")
            }
            Err(refused) => Served::Reply(Reply::Refused(refused)),
        }
    }

    /// Calls `write` under the memory pressure of this node or of the requester's, whichever is
    /// higher. A write takes memory on both.
    fn with_pressure_of<R>(&mut self, call: &Call<'_>, write: impl FnOnce(&mut Self) -> R) -> R {
        let own = self.pressure;
        self.pressure = own.max(call.pressure);
        let result = write(self);
        self.pressure = own;
        result
    }

    /// Returns the result of a request that has an answer already, or must not be executed here.
    ///
    /// With `None`, a long request may be executed without the lock: take [`Writer::start`], pass
    /// an optimistic transaction to [`Call::run`], and both results to [`Writer::reply`].
    pub fn early_result(&self, request: &Request, call: &Call<'_>) -> Option<Served> {
        if !self.leads() {
            return Some(Served::Reply(Reply::Again));
        }
        let changed = Served::Reply(Reply::Refused(Refused::Changed));
        let early = self.table.early_result(request);
        early.or_else(|| self.has_missed(call).then_some(changed))
    }

    /// Returns true if a key that a call watches may have come and gone, unseen by its asker.
    pub fn has_missed(&self, call: &Call<'_>) -> bool {
        let condition = &call.condition;
        let me = self.origin();
        // Only in an ordered table does the leader have all writes, and remember the latest ones.
        let Some(checked) = condition.checked(me).filter(|_| self.keyspace.rules.is_ordered) else {
            return false;
        };
        let keys: Vec<&[u8]> = condition.keys().collect();
        let is_untouched = |(origin, _)| {
            let checked = condition.checked(origin).unwrap_or(0);
            origin == me || self.table.is_spared_by(origin, checked, &keys)
        };
        !self.table.seen().iter().all(is_untouched)
            || !self.keyspace.recent.has_none_after(condition.keys(), checked)
    }

    /// Commits the transaction that has executed a request, and returns the request's result.
    /// `None` if a key that the transaction read has changed: run it again.
    pub fn commit_request(
        &mut self,
        request: &Request,
        call: &Call<'_>,
        read_write_set: ReadWriteSet,
        reply: Result<Vec<u8>, Refused>,
    ) -> Option<Served> {
        // While the transaction ran without the lock, the leases may have been lost, or a watched
        // key may have been written.
        if let Some(served) = self.early_result(request, call) {
            return Some(served);
        }
        let payload: Arc<[u8]> = match reply {
            Ok(reply) => reply.into(),
            // The refusal may be the result of reads that never held together.
            Err(_) if !read_write_set.is_valid(self.records) => return None,
            Err(refused) => return Some(Served::Reply(Reply::Refused(refused))),
        };
        let commit =
            |writer: &mut Self| writer.commit_for(read_write_set, Some((request, &payload)));
        let written = self.with_pressure_of(call, commit);
        self.served(request, call, written.map(|last| (payload, last)))
    }

    /// Returns the result of a request with this reply and this commit. `None` if the request must
    /// run again.
    fn served(
        &mut self,
        request: &Request,
        call: &Call<'_>,
        mut written: Transacted<Arc<[u8]>>,
    ) -> Option<Served> {
        if call.is_shared() && written == Err(Refusal::MemoryFull) {
            written = self.with_pressure_of(call, |writer| writer.serve_when_full(request, call));
        }
        match written {
            Ok((payload, Some(seq))) => {
                let dot = Dot { origin: self.table.me(), seq };
                Some(Served::Done { dot, told: Some(payload), lost: false })
            }
            Ok((payload, None)) => {
                let last = Dot { origin: self.table.me(), seq: self.table.last_written() };
                let read = (last.seq > 0).then_some(last);
                Some(Served::Reply(Reply::Done(Done {
                    read,
                    told: Some(payload),
                    ..Done::default()
                })))
            }
            Err(Refusal::Changed) => None,
            Err(Refusal::MemoryFull) => Some(Served::Reply(Reply::Refused(Refused::Memory))),
            Err(Refusal::Paused | Refusal::NotLeader) => unreachable!("the node leads"),
        }
    }

    /// Executes a shared call for which there is no memory as a whole. Only the parts that need
    /// memory are refused, so that a delete, for example, does not fail beside an insert.
    fn serve_when_full(&mut self, request: &Request, call: &Call<'_>) -> Transacted<Arc<[u8]>> {
        let mut transaction = self.begin();
        let memory = self.memory();
        let me = self.table.me();
        let needs_memory = |transaction: &Transaction<'_>| {
            let changes = &transaction.staged.as_ref().expect("`begin` stages").changes;
            let of_part = changes.since(changes.savepoint_serial()).map(|(record, staged)| {
                let role = PartKey::parse(record).map(|part| part.role);
                (record, staged.kind.change(role, &staged.value, staged.expires, me))
            });
            let replaced = |record: &[u8]| self.table.replaced_bytes(record);
            memory.needed_bytes(of_part, replaced, self.records, self.now) > 0
        };
        let reply = shared_call::execute_parts(&mut transaction, call.argument, needs_memory);
        let reply: Arc<[u8]> = reply.expect("the first run has decoded the call").into();
        // Without a refused write, a later part may have read siblings that need a conflict
        // function.
        transaction.check_decided().or(Err(Refusal::MemoryFull))?;
        let last = self.commit_for(transaction.finish(), Some((request, &reply)))?;
        Ok((reply, last))
    }

    /// Does one short step of removing what readers do not see any more, and of folding sums. Call
    /// this at least once a second while the table has collections or leases, and again at once
    /// while there is more.
    pub fn collect_garbage(&mut self) -> GcProgress {
        // What seems to have expired may have been renewed.
        if self.table.defers_expiries() {
            return GcProgress::default();
        }
        let TableRules { has_collections, is_strict, .. } = self.keyspace.rules;
        let has_leases_left = self.table.needs_lease_upkeep() && self.collect_leases();
        if !has_collections || self.table.is_paused() {
            return GcProgress { has_more: has_leases_left, ..GcProgress::default() };
        }
        if is_strict {
            // The leader adds the step to a round: see `Writer::clean_in`.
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
            self.collect_step(None, &|_| false);
        }
        let compaction = self.compact_shards();
        GcProgress {
            has_more: has_more || has_leases_left || compaction.has_more,
            needs_leader: needs_leader || compaction.needs_leader,
            conflicts: mem::take(&mut self.keyspace.conflicts),
        }
    }

    /// Does one step of telling the watchers of the values and collections that have expired.
    /// `after` is the last collection of the step before. Returns true if there is more to do.
    pub fn notify_expiries(&mut self, after: &mut DueCollection) -> bool {
        let mut due = self.records.due(Some(after), self.now, EXPIRIES_PER_STEP);
        for (_, key) in &due {
            self.table.note_expiry(&PartKey::ttl(key).to_bytes(), self.now);
        }
        let has_more = due.len() == EXPIRIES_PER_STEP;
        due.pop().into_iter().for_each(|last| *after = last);
        self.table.tell_expiries(self.now, Announcement::RECORD) | has_more
    }

    /// Does one step of folding sums, if there are any to look at.
    fn compact_shards(&mut self) -> GcProgress {
        if !self.keyspace.compactor.plan(self.table.roster(), self.table.claims()) {
            return GcProgress::default();
        }
        // Two leaders would answer each other's seals with new ones for ever.
        let leads = self.leads() && self.table.is_first_site();
        let mut transaction = self.begin_maintenance();
        let cluster = ClusterView::of(self.table, &self.keyspace.collector.progress);
        let has_more = self.keyspace.compactor.step(&mut transaction, &cluster, leads);
        let needs_leader = !self.leads() && transaction.written() > 0;
        if leads && has_more.is_ok() {
            let done = self.commit(transaction.finish(), Order::Leader);
            debug_assert!(done.is_ok(), "a fold needs no room, and the node leads");
        }
        GcProgress { has_more: has_more == Ok(true), needs_leader, ..GcProgress::default() }
    }

    /// Deletes about `bytes` bytes of leftovers without waiting for absent members, but none under
    /// a key that `is_protected`. Returns false if it has found none.
    pub(crate) fn free_collection_garbage(
        &mut self,
        bytes: usize,
        is_protected: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let usual = self.table.limits();
        // From other writers, members from just before the deadline may be on their way.
        let is_only_writer = self.keyspace.rules.is_ordered && !self.table.has_far_peers();
        let max_drift = if is_only_writer { 0 } else { usual.max_drift };
        // The node measures its memory only now and then. The writes until then need leftovers too.
        let step = (bytes / RECORD_OVERHEAD).clamp(1, MAX_FREED_RECORDS);
        let limits = Limits { max_drift, step, ..usual };
        let due = Millis(self.now.0.saturating_sub(max_drift));
        for _ in 0..MAX_GARBAGE_SEARCH_STEPS {
            // The keys that a round has left may have nothing to free. That is no reason to evict.
            let is_last = !self.keyspace.collector.has_work();
            let has_garbage = self.keyspace.rules.has_collections
                && self.keyspace.collector.find_garbage(self.records, due, &limits, is_protected);
            // Leftovers that are put off count as freed, and others may be behind them.
            let postponed_keys = self.keyspace.collector.postponed_keys();
            let has_freed = has_garbage && self.collect_step(Some(limits), is_protected)
                || self.keyspace.collector.postponed_keys() > postponed_keys;
            if has_freed || is_last {
                return has_freed;
            }
        }
        false
    }

    /// Cleans the next keys of a round. With `pressure_limits`, the limits of a step that makes room, nothing
    /// waits for an absent member. Returns true if it has written.
    fn collect_step(
        &mut self,
        pressure_limits: Option<Limits>,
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
        self.table.note_overrun(Budget::Leftovers, collector.take_freed_early());
        let done = self.commit(transaction.finish(), Order::Table);
        debug_assert!(done.is_ok(), "upkeep needs no room, and the node may write");
        for (record, entry) in losers {
            let key = Subject::of(&record).key;
            if self.keyspace.conflicts.last().is_none_or(|last| **last != *key) {
                self.keyspace.conflicts.push(key.into());
            }
            self.table.note_hidden(self.now, &record, entry);
        }
        matches!(done, Ok(Some(_)))
    }
}
