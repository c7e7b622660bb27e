//! Commands whose writes exceed one batch, such as RENAME of a hash with a million fields.
//!
//! Done in one step, they would stall the node for seconds, and its peers would declare it down. So
//! another thread plans the writes, which are then applied in short steps. Meanwhile, local
//! commands on the same keys wait, and all others proceed.

use std::collections::BTreeSet;
use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use tokio::task::{JoinError, spawn_blocking, yield_now};
use tombolo::raw::{Plan, RawTable, Transaction, TransactionError};
use tombolo::{Receipt, WriteError};

use super::{
    super::{
        acl::key_positions,
        failure::Failure,
        parser::{Args, Command},
        reply::Reply,
        session::Session,
    },
    inside, lookup,
    spec::Spec,
};

/// State of the running large command. Only one runs at a time, which bounds the memory for plans.
#[derive(Default)]
pub(crate) struct LargeCommand {
    turn: tokio::sync::Mutex<()>,
    /// True while a large command runs. While false, other commands skip the lock.
    runs: AtomicBool,
    /// Table and keys of the running large command.
    keys: Mutex<(String, BTreeSet<Vec<u8>>)>,
}

impl LargeCommand {
    /// Returns true if a command must wait, because it names a key of the running large command.
    #[inline]
    pub(super) fn holds(&self, table: &RawTable, spec: &Spec, args: Args<'_>) -> bool {
        // While the table is paused, the large command is stalled, and reads must not wait for it.
        if !self.runs.load(Relaxed) || table.is_paused() {
            return false;
        }
        let (name, keys) = &*self.lock();
        name == table.name() && key_positions(spec, args).any(|at| keys.contains(args.at(at)))
    }

    fn lock(&self) -> MutexGuard<'_, (String, BTreeSet<Vec<u8>>)> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the end of the large commands that have begun.
    pub(super) async fn ended(&self) {
        // The mutex is fair, so acquiring it waits for every large command that queued earlier.
        drop(self.turn.lock().await);
    }

    async fn run<R: Send + 'static>(
        &self,
        table: RawTable,
        keys: BTreeSet<Vec<u8>>,
        run: impl FnOnce(&mut Transaction) -> Result<R, Failure> + Send + 'static,
    ) -> Result<(Option<Receipt>, R), Failure> {
        let _turn = self.turn.lock().await;
        let first = keys.first().cloned().unwrap_or_default();
        *self.lock() = (table.name().to_owned(), keys);
        self.runs.store(true, Relaxed);
        let planner = table.clone();
        let planned = in_thread(move || planner.plan(&first, run)).await;
        let done = match planned {
            Ok((plan, result)) => write(&table, plan).await.map(|last| (last, result)),
            Err(failure) => Err(failure),
        };
        self.runs.store(false, Relaxed);
        done
    }
}

/// Applies the writes of `run` in steps. `keys` are the keys that `run` uses, at least one. Returns
/// the receipt of the last write, and the result of `run`.
pub(super) async fn transact<R: Send + 'static>(
    session: &Session,
    table: &RawTable,
    keys: BTreeSet<Vec<u8>>,
    run: impl FnOnce(&mut Transaction) -> Result<R, Failure> + Send + 'static,
) -> Result<(Option<Receipt>, R), Failure> {
    let shared = Arc::clone(&session.shared);
    let table = table.clone();
    // Use a separate task, because CLIENT KILL could abort the connection's task between two steps.
    tokio::spawn(async move { shared.large.run(table, keys, run).await }).await.map_err(failed)?
}

/// Does all steps of a plan, and lets other clients go on between them.
async fn write(table: &RawTable, mut plan: Plan) -> Result<Option<Receipt>, Failure> {
    let mut last = None;
    while !plan.is_done() {
        match plan.step() {
            // Wait instead of failing: pauses are time-limited, and the command cannot report
            // partial success.
            Err(WriteError::Paused) => drop(table.unpaused().await?),
            written => last = written?.or(last),
        }
        yield_now().await;
    }
    Ok(last)
}

fn failed(error: JoinError) -> Failure {
    Failure::Other(format!(
        "ERR the command was cut off; read its keys before you repeat it: {error}"
    ))
}

/// Calls `work` on a thread that may block.
pub(super) async fn in_thread<R: Send + 'static>(
    work: impl FnOnce() -> Result<R, Failure> + Send + 'static,
) -> Result<R, Failure> {
    spawn_blocking(work).await.map_err(failed)?
}

/// Returns true if a transaction failed because its writes do not fit into one batch.
pub(super) fn is_needed(failure: &Failure) -> bool {
    use TransactionError::{TooLarge, TooMany};
    matches!(failure, Failure::Transaction(TooMany { .. } | TooLarge { .. }))
}

/// Executes a command of a client in steps.
pub(super) async fn execute(
    session: &mut Session,
    command: Command,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let spec = lookup::by_number(session.command).ok_or(Failure::Syntax)?;
    let args = command.args();
    let keys = key_positions(spec, args).map(|at| args.at(at).to_vec()).collect();
    let limit = session.shared.settings.max_reply;
    let mut own = Reply::new(reply.protocol);
    let run = move |at: &mut Transaction| {
        own.begin(limit);
        inside::alone(spec, at, command.args(), &mut own, limit)?;
        Ok(own.into_bytes())
    };
    let (receipt, answer) = transact(session, &session.table, keys, run).await?;
    session.wrote(receipt);
    reply.raw(&answer);
    Ok(())
}
