//! Executes requests on the leader.
//!
//! A *call* is the content of a request: a procedure and its argument. A short call runs under the
//! table's lock, in one step. A long call runs without the lock, so other steps of the schedule
//! come between its reads and its commit. For example, a call reads the key `a`, and a client then
//! writes `a`. The commit must notice this and run the call again, which the invariant
//! `ReadsAreValidated` checks.

use crate::coverage::Situation;
use crate::database::{self, AttemptResult};
use crate::oracle::Cause;
use crate::requests::{ReceivedRequest, RunningCall};
use crate::tables::SimWriter;
use crate::violation::{Invariant, Violation};
use crate::world::World;
use std::cell::RefCell;
use tombolo_core::{Entry, ExecutedReply, Millis, Refused, Reply, Request, ServeResult, TableId};
use tombolo_data::time::millis_at;
use tombolo_data::{Call, Transaction};

/// Name of the only procedure that the simulated applications register. Each byte of its argument
/// is a key.
const PROCEDURE: &str = "rewrite";

/// Number of keys that a call may use.
const MAX_KEYS: usize = 3;

impl World {
    /// Calls the procedure as a client of `process`, with random keys of one table.
    pub(crate) fn random_call(&mut self, process: usize) {
        let mut wanted: Vec<_> = (0..MAX_KEYS).map(|_| self.draw_write(process)).collect();
        let table = wanted[0].table;
        wanted.retain(|wanted| wanted.table == table);
        let keys: Vec<u8> = wanted.iter().map(|wanted| wanted.key[0]).collect();
        let call = Call { procedure: PROCEDURE, is_long: true, argument: &keys, ..Call::default() };
        self.send_call(process, table, &call, |_| ());
    }

    /// Takes the next step of a request on a process that may be the leader. Returns the result, or
    /// `None` if the request needs more steps.
    pub(crate) fn execute(
        &mut self,
        process: usize,
        received: &mut ReceivedRequest,
    ) -> Option<ServeResult> {
        let ReceivedRequest { table, ref request, ref mut running, .. } = *received;
        let bytes = &request.call;
        let call = Call::decode(bytes).expect("a call of ours");
        if self.procs[process].with_table(table, |_| ()).is_none() {
            return Some(ServeResult::Reply(Reply::Retry));
        }
        if !call.is_long {
            let procedure = call.built_in().unwrap_or(&serve_commands);
            return self.commit(process, (request, &call), None, |writer| {
                Some(writer.serve(request, &call, procedure))
            });
        }
        if running.is_none() {
            match self.run_long(process, table, request, &call) {
                Ok(ran) => *running = Some(ran),
                Err(served) => return Some(served),
            }
        }
        let RunningCall { read_write_set, output, time, reads } =
            running.take_if(|_| self.rng.chance(30))?;
        let is_stale = |(key, read): &_| *read != self.shown(process, table, *key, time);
        let stale = reads.into_iter().find(is_stale);
        let before = self.requests[&request.id].executed_by.len();
        let served = self.commit(process, (request, &call), Some(time), |writer| {
            writer.commit_request(request, &call, read_write_set, output)
        });
        let has_written = self.requests[&request.id].executed_by.len() > before;
        if let Some(stale) = stale.filter(|_| has_written) {
            let involved = vec![self.procs[process].node_index];
            let text = format!("{:?} read {stale:?}, which has changed", request.id);
            let invariant = Invariant::ReadsAreValidated;
            self.violation.get_or_insert(Violation { invariant, involved, text });
        }
        self.cover(if served.is_some() { Situation::CallExecuted } else { Situation::CallRetried });
        served
    }

    /// Calls `execute` under the table's lock to finish a request, and records and checks its
    /// writes. `time` is the time of the transaction if it has already run without the lock.
    fn commit(
        &mut self,
        process: usize,
        (request, call): (&Request, &Call<'_>),
        time: Option<Millis>,
        execute: impl FnOnce(&mut SimWriter<'_>) -> Option<ServeResult>,
    ) -> Option<ServeResult> {
        let table = self.requests[&request.id].table;
        let batch = self.requests[&request.id].batch.clone();
        let watched = batch.map(|batch| (batch, self.before_commit(process, time)));
        let by = (Cause::Client, Some(request.id.origin));
        let (served, packets) = self.with_writer(process, table, by, execute)?;
        let result = match &served {
            Some(ServeResult::Executed { dot, payload: Some(output), .. })
                if !packets.is_empty() =>
            {
                self.note_executed(process, request.id, &packets[packets.len() - 1]);
                let request_state =
                    self.requests.get_mut(&request.id).expect("a client has sent a request");
                request_state.payloads.insert(*dot, output.clone());
                AttemptResult::Executed { output, has_written: true }
            }
            Some(ServeResult::Reply(Reply::Executed(ExecutedReply {
                payload: Some(output),
                ..
            }))) => AttemptResult::Executed { output, has_written: false },
            Some(ServeResult::Reply(Reply::Refused(Refused::Changed))) => AttemptResult::Changed,
            Some(ServeResult::Reply(Reply::Refused(Refused::Memory))) => AttemptResult::Full,
            _ => AttemptResult::Nothing,
        };
        if let Some((batch, mut before)) = watched {
            before.pressure = before.pressure.max(call.pressure);
            self.check_attempt(process, &batch, before, result, packets);
        }
        served
    }

    /// Runs a long call without the table's lock. Returns `Err` with the result if the request
    /// needs no run, for example because it was executed before.
    fn run_long(
        &mut self,
        process: usize,
        table: TableId,
        request: &Request,
        call: &Call<'_>,
    ) -> Result<RunningCall, ServeResult> {
        self.refresh_time(process);
        let tables = self.procs[process].node.tables();
        let begun = tables.write(table, |writer| match writer.early_result(request, call) {
            Some(served) => Err(served),
            None => Ok(writer.start()),
        });
        let start = begun.expect("the process has the table").0?;
        let reader = tables.reader(table).expect("the process has the table");
        let mut transaction = Transaction::optimistic(&reader, start);
        let time = millis_at(transaction.now());
        if call.procedure != PROCEDURE {
            let output = call.run(&mut transaction, &serve_commands);
            return Ok(RunningCall {
                read_write_set: transaction.finish(),
                output,
                time,
                reads: Vec::new(),
            });
        }
        let state = RefCell::new((self, Vec::new()));
        let output = call.run(&mut transaction, &|transaction, keys| {
            let (world, reads) = &mut *state.borrow_mut();
            for key in keys {
                transaction.exists(&[*key]);
                reads.push((*key, world.shown(process, table, *key, time)));
                // Another thread may write between two reads.
                if world.rng.chance(15) {
                    world.random_write(process);
                }
            }
            Ok(rewrite(transaction, keys, request.id.number))
        });
        Ok(RunningCall {
            read_write_set: transaction.finish(),
            output,
            time,
            reads: state.into_inner().1,
        })
    }

    /// Returns the entry that a one-letter key shows at `time`.
    fn shown(&self, process: usize, table: TableId, key: u8, time: Millis) -> Option<Entry> {
        self.procs[process].with_table(table, |t| t.visible(&[key], time).pop()).flatten()
    }
}

fn serve_commands(transaction: &mut Transaction<'_>, call: &[u8]) -> Result<Vec<u8>, Refused> {
    Ok(database::serve(transaction, call))
}

/// The procedure: deletes the first key if it exists, and writes all keys that it has not deleted.
/// Returns the written value.
fn rewrite(transaction: &mut Transaction<'_>, keys: &[u8], number: u64) -> Vec<u8> {
    let value = [&[0], &number.to_le_bytes()[..]].concat();
    for (at, key) in keys.iter().enumerate() {
        let is_deleted = at == 0 && transaction.delete(&[*key]).expect("a delete always passes");
        if !is_deleted {
            transaction.put(&[*key], &value, None).expect("the write is small");
        }
    }
    value
}
