//! How the leader executes a request (rule "Requests to the leader"). Strict tables use `strict.rs`
//! instead.
//!
//! For example, the follower B forwards `INCR k` to the leader A as a [`Call`]. A runs the call's
//! procedure in a transaction, and commits it. The first op of that commit carries the request's id
//! and its reply. So every node that has the write also knows that the request was executed, and a
//! retry gets the same reply instead of a second increment.
//!
//! A short call runs under the table's lock, in [`Writer::serve`]. A long call takes three steps:
//!
//! 1. Under the lock, [`Writer::early_result`] checks that the request must be executed.
//! 2. Without the lock, [`Call::run`] runs the procedure in an optimistic transaction.
//! 3. Under the lock again, [`Writer::commit_request`] validates the reads and commits.

use super::{Refusal, Transacted, Writer};
use crate::call::{self, Call, Procedure};
use crate::encoding::Subkey;
use crate::records::OpenKeys;
use crate::transaction::{ReadWriteSet, Transaction};
use std::sync::Arc;
use tombolo_core::{Dot, ExecutedReply, Refused, Reply, Request, ServeResult};

impl<S: OpenKeys> Writer<'_, '_, S> {
    /// Executes a request under the table's lock, as [`Writer::transact`] does. So `run` must be
    /// short, must read the table only through its transaction, and may be called twice.
    pub fn serve(
        &mut self,
        request: &Request,
        call: &Call<'_>,
        run: &Procedure<'_>,
    ) -> ServeResult {
        if let Some(served) = self.early_result(request, call) {
            return served;
        }
        let checked_run = |transaction: &mut Transaction<'_>| {
            let reply = call.run(transaction, run);
            // The leader does not call conflict functions: it may lack them, and a slow one would
            // delay the requests for all other keys. After this refusal, the requester runs the
            // call itself, and sends a proposal.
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
            Err(refused) => ServeResult::Reply(Reply::Refused(refused)),
        }
    }

    /// Calls `write` under the memory pressure of this node or of the requester's node, whichever
    /// is higher. A write takes memory on both nodes.
    fn with_pressure_of<R>(&mut self, call: &Call<'_>, write: impl FnOnce(&mut Self) -> R) -> R {
        let own = self.pressure;
        self.pressure = own.max(call.pressure);
        let result = write(self);
        self.pressure = own;
        result
    }

    /// Returns the result of a request that must not be executed: this node does not lead, the
    /// request was executed before, or a watched key may have changed.
    ///
    /// After `None`, a long request may run without the lock. Take [`Writer::start`], pass an
    /// optimistic transaction to [`Call::run`], and pass the finished transaction and the reply to
    /// [`Writer::commit_request`].
    pub fn early_result(&self, request: &Request, call: &Call<'_>) -> Option<ServeResult> {
        if !self.leads() {
            return Some(ServeResult::Reply(Reply::Retry));
        }
        let changed = ServeResult::Reply(Reply::Refused(Refused::Changed));
        let early = self.table.early_result(request);
        early.or_else(|| self.has_missed(call).then_some(changed))
    }

    /// Returns true if the `WATCH` of `call` must fail, because a write that the requester had not
    /// seen may have added something to a watched key. Comparing values would miss a key that was
    /// created and deleted again.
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
            origin == me || self.table.is_untouched_by(origin, checked, &keys)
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
    ) -> Option<ServeResult> {
        // While the transaction ran without the lock, this node may have lost the leadership, or a
        // watched key may have been written.
        if let Some(served) = self.early_result(request, call) {
            return Some(served);
        }
        let payload: Arc<[u8]> = match reply {
            Ok(reply) => reply.into(),
            // The procedure may have failed only because its reads were inconsistent, so run it
            // again.
            Err(_) if !read_write_set.is_valid(self.records) => return None,
            Err(refused) => return Some(ServeResult::Reply(Reply::Refused(refused))),
        };
        let commit =
            |writer: &mut Self| writer.commit_for(read_write_set, Some((request, &payload)));
        let written = self.with_pressure_of(call, commit);
        self.served(request, call, written.map(|last| (payload, last)))
    }

    /// Converts the result of a commit into the result of its request. Returns `None` if a read
    /// key has changed, so that the request must run again.
    fn served(
        &mut self,
        request: &Request,
        call: &Call<'_>,
        mut written: Transacted<Arc<[u8]>>,
    ) -> Option<ServeResult> {
        if call.is_shared() && written == Err(Refusal::MemoryFull) {
            written = self.with_pressure_of(call, |writer| writer.serve_when_full(request, call));
        }
        match written {
            Ok((payload, Some(seq))) => {
                let dot = Dot { origin: self.table.me(), seq };
                Some(ServeResult::Executed { dot, payload: Some(payload), is_payload_lost: false })
            }
            Ok((payload, None)) => {
                let last = Dot { origin: self.table.me(), seq: self.table.last_written() };
                let read = (last.seq > 0).then_some(last);
                Some(ServeResult::Reply(Reply::Executed(ExecutedReply {
                    read,
                    payload: Some(payload),
                    ..ExecutedReply::default()
                })))
            }
            Err(Refusal::Changed) => None,
            Err(Refusal::MemoryFull) => Some(ServeResult::Reply(Reply::Refused(Refused::Memory))),
            Err(Refusal::Paused | Refusal::NotLeader) => unreachable!("the node leads"),
        }
    }

    /// Executes a *shared* call again after it did not fit into memory. A shared call combines the
    /// operations of several callers, one in each *part*. This time only the parts that need memory
    /// are refused, so that one caller's delete does not fail because of another caller's insert.
    fn serve_when_full(&mut self, request: &Request, call: &Call<'_>) -> Transacted<Arc<[u8]>> {
        let mut transaction = self.begin();
        let memory = self.memory();
        let me = self.table.me();
        let needs_memory = |transaction: &Transaction<'_>| {
            let changes = &transaction.staged.as_ref().expect("`begin` stages").changes;
            let of_part = changes.since(changes.savepoint_serial()).map(|(record, staged)| {
                let role = Subkey::parse(record).map(|subkey| subkey.role);
                (record, staged.kind.change(role, &staged.value, staged.expires, me))
            });
            let replaced = |record: &[u8]| self.table.replaced_bytes(record);
            memory.needed_bytes(of_part, replaced, self.records, self.now) > 0
        };
        let reply = call::execute_parts(&mut transaction, call.argument, needs_memory);
        let reply: Arc<[u8]> = reply.expect("the first run has decoded the call").into();
        // This run can meet a conflict that the first run did not. In the first run, an earlier
        // part may have overwritten a key in conflict. If that part is refused now, a later part
        // reads the siblings.
        transaction.check_decided().or(Err(Refusal::MemoryFull))?;
        let last = self.commit_for(transaction.finish(), Some((request, &reply)))?;
        Ok((reply, last))
    }
}
