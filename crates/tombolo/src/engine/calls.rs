//! Execution of calls for this node and others: those of the program's procedure, and proposals of
//! transactions (rule 12).

use crate::engine::Engine;
use crate::shared::SharedTable;
use crate::shared::proposal::{self, PROCEDURE, PROPOSAL};
use crate::shared::transaction::Transaction;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tombolo_core::{Incarnation, Refused, Reply, Request};
use tombolo_wire::MAX_RECORD;

/// Function of the program that executes calls. It gets the argument, and returns the answer.
pub(crate) type Procedure = Box<dyn Fn(&mut Transaction, &[u8]) -> Vec<u8> + Send + Sync>;

/// Longest wait for a program that has just started and has not set its procedure yet.
const GRACE: Duration = Duration::from_secs(2);

impl Engine {
    /// Executes a call for the node `asker`, after the earlier calls of the table.
    pub(super) async fn serve_call(
        self: Arc<Self>,
        table: Arc<SharedTable>,
        asker: Incarnation,
        request: Request,
        argument: Box<[u8]>,
    ) {
        let until = Instant::now() + Duration::from_millis(request.patience.into());
        // A request past its deadline has no caller any more, and must not be executed late.
        let Ok(turn) = timeout_at(until, Arc::clone(&table.calls).lock_owned()).await else {
            return;
        };
        if argument.first() == Some(&PROCEDURE) && !self.has_procedure(until).await {
            let refused = Reply::Refused(Refused::NoProcedure);
            return self.reply(table.id, asker, (request.id, request.attempt), refused);
        }
        let engine = Arc::clone(&self);
        // The procedure is code of the program, and may block.
        self.runtime.spawn_blocking(move || {
            let run = |transaction: &mut Transaction| engine.run(&table, transaction, &argument);
            let served = table.call(&request, until.into_std(), run);
            // Release the turn now: the next call need not wait for this call's acknowledgements.
            drop(turn);
            engine.answer_served(&table, asker, &request, served);
        });
    }

    /// Waits for the program to set its procedure. Returns false if it does not in time.
    async fn has_procedure(&self, until: Instant) -> bool {
        // The grace is given once, so that a program without a procedure delays no later call.
        let until = until.min(*self.first_call.get_or_init(Instant::now) + GRACE);
        while self.procedure.get().is_none() {
            if Instant::now() >= until {
                return false;
            }
            sleep(Duration::from_millis(10)).await;
        }
        true
    }

    fn run(
        &self,
        table: &SharedTable,
        transaction: &mut Transaction,
        call: &[u8],
    ) -> Result<Arc<[u8]>, Refused> {
        let argument = match call {
            [PROCEDURE, argument @ ..] => argument,
            [PROPOSAL, proposal @ ..] => return Ok(proposal::decide(transaction, proposal).into()),
            _ => return Err(Refused::NoProcedure),
        };
        let procedure = self.procedure.get().ok_or(Refused::NoProcedure)?;
        let call = || procedure(transaction, argument);
        let answer = self.tasks.call("procedure", Some(&table.name), call);
        let answer = answer.map_err(|_| Refused::Panicked)?;
        // The answer must fit into one message to the asker.
        if answer.len() > MAX_RECORD { Err(Refused::TooLarge) } else { Ok(answer.into()) }
    }
}
