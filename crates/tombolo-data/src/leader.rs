//! The work of a table's leader: requests (rule 12) and upkeep. Both are transactions.

use crate::announcements::Announcement;
use crate::call::{Call, Procedure};
use crate::commit::{Refusal, Writer};
use crate::encoding::PartKey;
use crate::eviction::OVERHEAD;
use crate::keyspace::Keyspace;
use crate::open_keys::OpenKeys;
use crate::records::Due;
use crate::rules::{Order, Rules};
use crate::shared_call;
use crate::subject::Subject;
use crate::transact::Transacted;
use crate::transaction::{Draft, Transaction};
use crate::upkeep::{Knowledge, Upkeep};
use std::{mem, sync::Arc};
use tombolo_core::{Budget, Done, Dot, Limits, Millis, Refused, Reply, Request, Served};

/// Maximum number of leftovers that one transaction deletes to make room.
const MOST_FREED: usize = 4_096;

/// Maximum number of steps without a write before a search for leftovers gives up.
const ATTEMPTS: usize = 1_024;

/// Number of expired collections that watchers are told of in one step.
const TOLD: usize = 256;

impl<S: OpenKeys> Writer<'_, '_, S> {
    /// Executes a request under the table's lock, as [`Writer::transact`] does. So `run` must be
    /// short, must read the table only through its transaction, and may be called twice.
    pub fn serve(&mut self, request: &Request, call: &Call<'_>, run: &Procedure<'_>) -> Served {
        if let Some(served) = self.early_result(request, call) {
            return served;
        }
        let checked_run = |transaction: &mut Transaction<'_>| {
            let answer = call.run(transaction, run);
            // The conflict function may be missing on the leader, and a slow one would delay the
            // requests for all other keys. So the requester runs the call, and proposes it.
            transaction.check_decided().or(Err(Refused::UnresolvedConflict))?;
            answer.map(Arc::from)
        };
        let transacted = self.with_pressure_of(call, |writer| {
            writer.transact_for(Some((request, |answer| answer)), checked_run)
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
    /// an optimistic transaction to [`Call::run`], and both results to [`Writer::answer`].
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
        let is_spared = |(origin, _)| {
            let checked = condition.checked(origin).unwrap_or(0);
            origin == me || self.table.is_spared_by(origin, checked, &keys)
        };
        !self.table.seen().iter().all(is_spared)
            || !self.keyspace.recent.spares(condition.keys(), checked)
    }

    /// Commits the transaction that has executed a request, and returns the request's result.
    /// `None` if a key that the transaction read has changed: run it again.
    pub fn answer(
        &mut self,
        request: &Request,
        call: &Call<'_>,
        draft: Draft,
        answer: Result<Vec<u8>, Refused>,
    ) -> Option<Served> {
        // While the transaction ran without the lock, the leases may have been lost, or a watched
        // key may have been written.
        if let Some(served) = self.early_result(request, call) {
            return Some(served);
        }
        let told: Arc<[u8]> = match answer {
            Ok(answer) => answer.into(),
            // The refusal may be the result of reads that never held together.
            Err(_) if !draft.holds(self.records) => return None,
            Err(refused) => return Some(Served::Reply(Reply::Refused(refused))),
        };
        let commit = |writer: &mut Self| writer.commit_for(draft, Some((request, &told)));
        let written = self.with_pressure_of(call, commit);
        self.served(request, call, written.map(|last| (told, last)))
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
            Ok((told, Some(seq))) => {
                let dot = Dot { origin: self.table.me(), seq };
                Some(Served::Done { dot, told: Some(told), lost: false })
            }
            Ok((told, None)) => {
                let last = Dot { origin: self.table.me(), seq: self.table.last_written() };
                let read = (last.seq > 0).then_some(last);
                Some(Served::Reply(Reply::Done(Done { read, told: Some(told), ..Done::default() })))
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
        let room = self.room();
        let me = self.table.me();
        let needs_memory = |transaction: &Transaction<'_>| {
            let changes = &transaction.staged.as_ref().expect("`begin` stages").changes;
            let of_part = changes.since(changes.savepoint_serial()).map(|(record, staged)| {
                let role = PartKey::parse(record).map(|part| part.role);
                (record, staged.kind.change(role, &staged.value, staged.expires, me))
            });
            let replaced = |record: &[u8]| self.table.replaced_bytes(record);
            room.needed(of_part, replaced, self.records, self.now) > 0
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
    pub fn upkeep(&mut self) -> Upkeep {
        // What seems to have expired may have been renewed.
        if self.table.defers_expiries() {
            return Upkeep::default();
        }
        let Rules { has_collections, is_strict, .. } = self.keyspace.rules;
        let has_leases_left = self.table.needs_lease_upkeep() && self.clean_leases();
        if !has_collections || self.table.is_paused() {
            return Upkeep { has_more: has_leases_left, ..Upkeep::default() };
        }
        if is_strict {
            // The leader adds the step to a round: see `Writer::clean_in`.
            return Upkeep { needs_leader: true, ..Upkeep::default() };
        }
        let leads = self.leads();
        let cleaner = &mut self.keyspace.cleaner;
        let needs_leader = cleaner.begin_round(self.table, self.records, self.now, leads);
        if self.may_write(Order::Table).is_err() {
            self.keyspace.cleaner.give_up();
        }
        let has_more = self.keyspace.cleaner.has_work();
        if has_more {
            self.clean(None, &|_| false);
        }
        let folding = self.fold();
        Upkeep {
            has_more: has_more || has_leases_left || folding.has_more,
            needs_leader: needs_leader || folding.needs_leader,
            conflicts: mem::take(&mut self.keyspace.conflicts),
        }
    }

    /// Does one step of telling the watchers of the values and collections that have expired.
    /// `after` is the last collection of the step before. Returns true if there is more to do.
    pub fn tell_expiries(&mut self, after: &mut Due) -> bool {
        let mut due = self.records.due(Some(after), self.now, TOLD);
        for (_, key) in &due {
            self.table.note_expiry(&PartKey::lifetime(key).to_bytes(), self.now);
        }
        let has_more = due.len() == TOLD;
        due.pop().into_iter().for_each(|last| *after = last);
        self.table.tell_expiries(self.now, Announcement::RECORD) | has_more
    }

    /// Does one step of folding sums, if there are any to look at.
    fn fold(&mut self) -> Upkeep {
        if !self.keyspace.folder.plan(self.table.roster(), self.table.claims()) {
            return Upkeep::default();
        }
        // Two leaders would answer each other's seals with new ones for ever.
        let leads = self.leads() && self.table.is_first_site();
        let mut transaction = self.begin_upkeep();
        let knowledge = Knowledge::of(self.table, &self.keyspace.cleaner.attendance);
        let has_more = self.keyspace.folder.step(&mut transaction, &knowledge, leads);
        let needs_leader = !self.leads() && transaction.written() > 0;
        if leads && has_more.is_ok() {
            let done = self.commit(transaction.finish(), Order::Leader);
            debug_assert!(done.is_ok(), "a fold needs no room, and the node leads");
        }
        Upkeep { has_more: has_more == Ok(true), needs_leader, ..Upkeep::default() }
    }

    /// Deletes about `bytes` bytes of leftovers without waiting for absent members, but none under
    /// a key that `is_spared`. Returns false if it has found none.
    pub(crate) fn free_dead(&mut self, bytes: usize, is_spared: &dyn Fn(&[u8]) -> bool) -> bool {
        let usual = self.table.limits();
        // From other writers, members from just before the deadline may be on their way.
        let is_only_writer = self.keyspace.rules.is_ordered && !self.table.has_far_peers();
        let max_drift = if is_only_writer { 0 } else { usual.max_drift };
        // The node measures its memory only now and then. The writes until then need leftovers too.
        let step = (bytes / OVERHEAD).clamp(1, MOST_FREED);
        let limits = Limits { max_drift, step, ..usual };
        let due = Millis(self.now.0.saturating_sub(max_drift));
        for _ in 0..ATTEMPTS {
            // The keys that a round has left may have nothing to free. That is no reason to evict.
            let is_last = !self.keyspace.cleaner.has_work();
            let has_dead = self.keyspace.rules.has_collections
                && self.keyspace.cleaner.find_dead(self.records, due, &limits, is_spared);
            // Leftovers that are put off count as freed, and others may be behind them.
            let put_off = self.keyspace.cleaner.put_off();
            let has_freed = has_dead && self.clean(Some(limits), is_spared)
                || self.keyspace.cleaner.put_off() > put_off;
            if has_freed || is_last {
                return has_freed;
            }
        }
        false
    }

    /// Cleans the next keys of a round. With `short`, the limits of a step that makes room, nothing
    /// waits for an absent member. Returns true if it has written.
    fn clean(&mut self, short: Option<Limits>, is_spared: &dyn Fn(&[u8]) -> bool) -> bool {
        let mut transaction = self.begin_upkeep();
        let Keyspace { cleaner, .. } = self.keyspace;
        let mut knowledge = Knowledge::of(self.table, &cleaner.attendance);
        knowledge.limits = short.unwrap_or(knowledge.limits);
        knowledge.is_short = short.is_some();
        let Ok(losers) = cleaner.step(&mut transaction, &knowledge, is_spared) else {
            return false;
        };
        self.table.note_overrun(Budget::Leftovers, cleaner.take_given_up());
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
