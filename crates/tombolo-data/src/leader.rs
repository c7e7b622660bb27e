//! The work of a table's leader: requests (rule 12) and upkeep. Both are transactions.

use crate::call::{Call, Procedure};
use crate::commit::{Refusal, Writer};
use crate::reads::Reads;
use crate::rules::Order;
use crate::subject::Subject;
use crate::transaction::Draft;
use crate::upkeep::{Knowledge, Upkeep};
use std::sync::Arc;
use tombolo_core::{Done, Dot, Refused, Reply, Request, Served, Store};

impl<S: Store> Writer<'_, '_, S> {
    /// Executes a request under the table's lock.
    pub fn serve(&mut self, request: &Request, call: &Call<'_>, run: &Procedure<'_>) -> Served {
        if let Some(served) = self.early_result(request, call) {
            return served;
        }
        let mut transaction = self.begin();
        let answer = call.run(&mut transaction, run);
        let served = self.answer(request, call, transaction.finish(), answer);
        served.expect("nothing changes under the lock")
    }

    /// Returns the result of a request that has an answer already, or must not be executed here.
    ///
    /// With `None`, a long request may be executed without the lock: take [`Writer::start`], pass
    /// an optimistic transaction to [`Call::run`], and both results to [`Writer::answer`].
    pub fn early_result(&self, request: &Request, call: &Call<'_>) -> Option<Served> {
        let changed = Served::Reply(Reply::Refused(Refused::Changed));
        let early = self.table.early_result(request);
        early.or_else(|| self.may_have_arrivals(&call.condition).then_some(changed))
    }

    /// Returns true if a write that the asker has not checked may concern a watched key.
    fn may_have_arrivals(&self, condition: &Reads) -> bool {
        let me = self.table.me();
        // Only in an ordered table does the leader make all writes, and remember its latest ones.
        let Some(checked) = condition.checked(me).filter(|_| self.keyspace.rules.is_ordered) else {
            return false;
        };
        let is_unchecked = |(origin, seq)| origin != me && condition.checked(origin) < Some(seq);
        self.table.seen().iter().any(is_unchecked)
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
        // The leases may have been lost while the transaction ran without the lock.
        if let Some(served) = self.table.early_result(request) {
            return Some(served);
        }
        let told: Arc<[u8]> = match answer {
            Ok(answer) => answer.into(),
            // The refusal may be the result of reads that never held together.
            Err(_) if !draft.holds(self.records) => return None,
            Err(refused) => return Some(Served::Reply(Reply::Refused(refused))),
        };
        // The write takes memory on the asker's node too.
        let own = self.pressure;
        self.pressure = own.max(call.pressure);
        let written = self.commit_for(draft, Some((request, &told)));
        self.pressure = own;
        match written {
            Ok(Some(seq)) => {
                let dot = Dot { origin: self.table.me(), seq };
                Some(Served::Done { dot, told: Some(told), lost: false })
            }
            Ok(None) => {
                let last = Dot { origin: self.table.me(), seq: self.table.last_written() };
                let read = (last.seq > 0).then_some(last);
                Some(Served::Reply(Reply::Done(Done { read, told: Some(told), ..Done::default() })))
            }
            Err(Refusal::Changed) => None,
            Err(Refusal::MemoryFull) => Some(Served::Reply(Reply::Refused(Refused::Memory))),
            Err(Refusal::Paused | Refusal::NotLeader) => unreachable!("the node leads"),
        }
    }

    /// Does one short step of removing what readers do not see any more. Call this at least once a
    /// second while the table has collections, and again at once while there is more.
    pub fn upkeep(&mut self) -> Upkeep {
        let me = self.table.me();
        if self.may_write(Order::Table).is_ok()
            && self.keyspace.emptied.is_due(|| self.table.stable(me))
        {
            let mut transaction = self.begin();
            let most = self.table.limits().step;
            let done = self.keyspace.emptied.step(&mut transaction, self.table.stable(me), most);
            let has_more = done.is_ok() && self.commit(transaction.finish(), Order::Table).is_ok();
            return Upkeep { has_more, ..Upkeep::default() };
        }
        let max_drift = self.table.limits().max_drift;
        let has_collections = self.keyspace.rules.has_collections;
        if !has_collections || !self.keyspace.cleaner.has_work(self.records, self.now, max_drift) {
            return Upkeep::default();
        }
        if let Err(refusal) = self.may_write(Order::Leader) {
            self.keyspace.cleaner.give_up();
            return Upkeep { needs_leader: refusal == Refusal::NotLeader, ..Upkeep::default() };
        }
        Upkeep { has_more: true, needs_leader: false, conflicts: self.clean(max_drift) }
    }

    /// Cleans the next keys of a round. Returns those that had members of another type.
    fn clean(&mut self, max_drift: u64) -> Vec<Box<[u8]>> {
        let mut transaction = self.begin();
        let table = &*self.table;
        let is_stable_write = |dot: Dot| table.stable(dot.origin) >= dot.seq;
        let is_stable = |record: &[u8]| {
            let mut all = true;
            table.store().entries(record, &mut |entry| all &= is_stable_write(entry.dot));
            all
        };
        let knowledge = Knowledge {
            max_drift,
            step: table.limits().step,
            is_stable: &is_stable,
            is_stable_write: &is_stable_write,
        };
        let Ok(losers) = self.keyspace.cleaner.step(&mut transaction, &knowledge) else {
            return Vec::new();
        };
        let has_writes = transaction.written() > 0;
        let done = self.commit(transaction.finish(), Order::Leader);
        debug_assert!(done.is_ok(), "upkeep needs no room, and the node leads");
        // No delete reaches a field whose own expiry has passed. Wait until the core removes it.
        if has_writes && done == Ok(None) {
            self.keyspace.cleaner.give_up();
        }
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        for (record, entry) in losers {
            let key = Subject::of(&record).key;
            if keys.last().is_none_or(|last| **last != *key) {
                keys.push(key.into());
            }
            self.table.note_hidden(self.now, &record, entry);
        }
        keys
    }
}
