//! Commands that write more than one batch holds, such as RENAME of a hash with a million fields.
//!
//! In one step they would stop the node for seconds, and its peers would declare it down. So
//! another thread plans the writes, and they are made in short steps. Meanwhile the commands of
//! this node's clients on the same keys wait, and all others go on.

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

/// The large command that is running. There is one at a time, which bounds the memory of plans.
#[derive(Default)]
pub(crate) struct LargeCommand {
    turn: tokio::sync::Mutex<()>,
    /// True while there is one, so that commands are spared the lock at all other times.
    runs: AtomicBool,
    /// Its table, and the keys that it names.
    keys: Mutex<(String, BTreeSet<Vec<u8>>)>,
}

impl LargeCommand {
    /// Returns true if a command has to wait, because it names one of the keys.
    #[inline]
    pub(super) fn holds(&self, table: &RawTable, spec: &Spec, args: Args<'_>) -> bool {
        // The large command waits for the end of a pause. Reads must go on meanwhile.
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

/// Makes the writes of `run` in steps. `keys` are those that it uses, at least one. Returns the
/// receipt of the last write, and the result of `run`.
pub(super) async fn transact<R: Send + 'static>(
    session: &Session,
    table: &RawTable,
    keys: BTreeSet<Vec<u8>>,
    run: impl FnOnce(&mut Transaction) -> Result<R, Failure> + Send + 'static,
) -> Result<(Option<Receipt>, R), Failure> {
    let shared = Arc::clone(&session.shared);
    let table = table.clone();
    // A task of its own, because CLIENT KILL ends that of the connection at any step.
    tokio::spawn(async move { shared.large.run(table, keys, run).await }).await.map_err(failed)?
}

/// Does all steps of a plan, and lets other clients go on between them.
async fn write(table: &RawTable, mut plan: Plan) -> Result<Option<Receipt>, Failure> {
    let mut last = None;
    while !plan.is_done() {
        match plan.step() {
            // A pause ends by itself, and the command has no answer for half of its writes.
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

/// Returns true if a transaction has failed because one batch does not hold its writes.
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
