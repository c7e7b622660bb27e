//! Execution of requests, for this node and for others (rule 12).

use crate::engine::Engine;
use crate::shared::SharedTable;
use std::sync::Arc;
use tombolo_core::{Incarnation, Refused, Reply, Request, Served, TableId};
use tombolo_data::{Call, Transaction};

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
        let run = |transaction: &mut Transaction<'_>, argument: &[u8]| {
            let answer = match call.built_in() {
                Some(procedure) => procedure(transaction, argument)?,
                None => {
                    let procedure = self.procedures.find(call.procedure);
                    let procedure = procedure.ok_or(Refused::NoProcedure)?;
                    let run = || procedure(transaction, argument);
                    let answer = match call.is_long {
                        true => self.tasks.call("procedure", Some(&table.name), run),
                        false => self.tasks.call_short("procedure", Some(&table.name), run),
                    };
                    answer.or(Err(Refused::Panicked))?
                }
            };
            // The asker would close a link that brings more than its memory holds.
            if answer.len() <= self.memory.room() { Ok(answer) } else { Err(Refused::Memory) }
        };
        table.serve(request, &call, &run)
    }
}
