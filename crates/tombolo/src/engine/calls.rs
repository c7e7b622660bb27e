//! Execution of requests, for this node and for others (rule 12).

use crate::engine::Engine;
use crate::model::atomic::AtomicError;
use crate::model::error::WriteError;
use crate::shared::SharedTable;
use std::sync::Arc;
use tombolo_core::{Incarnation, Refused, Reply, Request, Served, TableId};
use tombolo_data::{Call, Draft, Transaction};

impl Engine {
    /// Executes a request after the earlier ones of its table, and replies to the node `asker`. The
    /// caller may hold the node's lock.
    pub(crate) fn serve(self: &Arc<Self>, id: TableId, asker: Incarnation, request: Request) {
        let Some(table) = self.table(id) else { return };
        let call = Call::decode(&request.call);
        // Neither a long call nor a resolver of the program may hold up this thread.
        let is_long = call.as_ref().is_some_and(|call| call.is_long) || table.asks_the_program();
        if !is_long && !table.queue.is_busy() {
            return self.answer_served(
                &table,
                asker,
                &request,
                self.execute(&table, &request, call),
            );
        }
        if table.queue.push((asker, request)) {
            let engine = Arc::clone(self);
            self.runtime.spawn_blocking(move || {
                while let Some((asker, request)) = table.queue.next() {
                    let served = engine.execute(&table, &request, Call::decode(&request.call));
                    engine.answer_served(&table, asker, &request, served);
                }
            });
        }
    }

    fn execute(&self, table: &SharedTable, request: &Request, call: Option<Call<'_>>) -> Served {
        let Some(call) = call else { return Served::Reply(Reply::Refused(Refused::NoProcedure)) };
        table.serve(request, &call, &|transaction, _| self.run_procedure(table, &call, transaction))
    }

    /// Runs an encoded call on a blocking thread, for a leader that lacks its procedure. The result
    /// is that of [`SharedTable::propose`].
    pub(crate) async fn propose(
        self: &Arc<Self>,
        table: &Arc<SharedTable>,
        encoded: Arc<[u8]>,
    ) -> Result<Option<(Draft, Result<Vec<u8>, AtomicError>)>, WriteError> {
        let engine = Arc::clone(self);
        let table = Arc::clone(table);
        let proposed = self.runtime.spawn_blocking(move || {
            let call = Call::decode(&encoded).expect("this node has encoded the call");
            let run = |at: &mut Transaction<'_>, _: &[u8]| engine.run_procedure(&table, &call, at);
            table.propose(|transaction| Ok(call.run(transaction, &run)?))
        });
        proposed.await.or(Err(WriteError::Stopped))
    }

    fn run_procedure(
        &self,
        table: &SharedTable,
        call: &Call<'_>,
        transaction: &mut Transaction<'_>,
    ) -> Result<Vec<u8>, Refused> {
        let answer = match call.built_in() {
            Some(procedure) => procedure(transaction, call.argument)?,
            None => {
                let procedure = self.procedures.find(call.procedure).ok_or(Refused::NoProcedure)?;
                let run = || procedure(transaction, call.argument);
                let answer = match call.is_long {
                    true => self.tasks.call("procedure", Some(&table.name), run),
                    false => self.tasks.call_short("procedure", Some(&table.name), run),
                };
                answer.or(Err(Refused::Panicked))?
            }
        };
        // The asker would close a link that brings more than its memory holds.
        if answer.len() <= self.memory.room() { Ok(answer) } else { Err(Refused::Memory) }
    }
}
