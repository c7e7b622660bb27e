//! Commands that write more than one batch holds, such as RENAME of a hash with a million fields.
//!
//! In one step they would stop the node for seconds, and its peers would declare it down. So another
//! thread plans the writes, and they are made in short steps. Meanwhile the commands of this node's
//! clients on the same keys wait, and all others go on.

use std::collections::BTreeSet;
use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use tokio::task::{spawn_blocking, yield_now};
use tombolo::raw::{RawTable, Transaction, TransactionError};
use tombolo::{Receipt, WriteError};

use super::{
    super::{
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
        if !self.runs.load(Relaxed) {
            return false;
        }
        let (name, keys) = &*self.lock();
        name == table.name() && spec.keys_of(args).any(|key| keys.contains(key))
    }

    fn lock(&self) -> MutexGuard<'_, (String, BTreeSet<Vec<u8>>)> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the end of the large commands that have begun.
    pub(super) async fn ended(&self) {
        drop(self.turn.lock().await);
    }

    /// Makes the writes of `run` in steps. `keys` are those that it uses, at least one. Returns the
    /// receipt of the last write, and the result of `run`.
    pub(super) async fn transact<R: Send + 'static>(
        &self,
        table: &RawTable,
        keys: BTreeSet<Vec<u8>>,
        run: impl FnOnce(&mut Transaction) -> Result<R, Failure> + Send + 'static,
    ) -> Result<(Option<Receipt>, R), Failure> {
        let _turn = self.turn.lock().await;
        let first = keys.first().cloned().unwrap_or_default();
        *self.lock() = (table.name().to_owned(), keys);
        self.runs.store(true, Relaxed);
        let _running = Running(&self.runs);
        let planner = table.clone();
        let (mut plan, result) = in_thread(move || planner.plan(&first, run)).await?;
        let mut last = None;
        while !plan.is_done() {
            match plan.step() {
                // A pause ends by itself, and the command has no answer for half of its writes.
                Err(WriteError::Paused) => drop(table.unpaused().await?),
                written => last = written?.or(last),
            }
            yield_now().await;
        }
        Ok((last, result))
    }
}

/// Clears a flag when it is dropped, also if the connection is closed in the middle of a command.
struct Running<'a>(&'a AtomicBool);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.store(false, Relaxed);
    }
}

/// Calls `work` on a thread that may block.
pub(super) async fn in_thread<R: Send + 'static>(
    work: impl FnOnce() -> Result<R, Failure> + Send + 'static,
) -> Result<R, Failure> {
    let failed = |error| Failure::Other(format!("ERR nothing was written: {error}"));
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
    let keys = spec.keys_of(command.args()).map(<[u8]>::to_vec).collect();
    let limit = session.shared.settings.max_reply;
    let mut own = Reply::new(reply.protocol);
    let run = move |at: &mut Transaction| {
        own.begin(limit);
        inside::alone(spec, at, command.args(), &mut own, limit)?;
        Ok(own.into_bytes())
    };
    let (receipt, answer) = session.shared.large.transact(&session.table, keys, run).await?;
    session.wrote(receipt);
    reply.raw(&answer);
    Ok(())
}
