//! The procedures that the application has registered, and the code that calls them.
//!
//! A request cannot carry code, so it names a *procedure*: a function that reads and writes through
//! a transaction, and returns bytes. For example, the server registers a procedure that executes
//! Redis commands. A few procedures, such as the one for atomic operations, are built into
//! `tombolo-data`.
//!
//! A *call* is a request to run a procedure. It is *long* if it may block or take a while, like a
//! script, and then gets its own thread.
//!
//! A procedure may panic or hang. A panic becomes a refusal of the request. Hung calls are tracked
//! here, so that the node can report them, and can limit how many threads they occupy.

use crate::callback::functions::CallbackRunner;
use crate::clock::{millis, monotonic};
use crate::table::RawTable;
use crate::table::long_transaction::{JobProgress, supervised_meter};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tombolo_core::{Millis, Refused, TableId};
use tombolo_data::{Call, HaltReason, Transaction};

/// A function of the application that executes calls. It gets a transaction and the call's
/// argument, and returns the output.
pub(crate) type Procedure = Arc<dyn Fn(&mut Transaction<'_>, &[u8]) -> Vec<u8> + Send + Sync>;

/// The procedures of a node by name. All tables share them.
pub(crate) struct Procedures {
    named: ArcSwap<BTreeMap<String, Procedure>>,
    runner: Arc<CallbackRunner>,
    overdue_after: Duration,
    /// The cancelled calls whose threads have not returned yet, oldest first.
    hanging: Mutex<Vec<Weak<HungCall>>>,
}

/// A long call that was cancelled because it made no progress, and whose thread still runs.
pub(crate) struct HungCall {
    id: TableId,
    /// The name of its table.
    pub(crate) table: String,
    /// The monotonic time of its last progress.
    pub(crate) since: Millis,
}

impl Procedures {
    pub(crate) fn new(runner: Arc<CallbackRunner>, overdue_after: Duration) -> Procedures {
        Procedures { named: ArcSwap::default(), runner, overdue_after, hanging: Mutex::default() }
    }

    /// Registers a procedure. It replaces an earlier one of the same name.
    pub(crate) fn set(&self, name: &str, procedure: &Procedure) {
        self.named.rcu(|before| {
            let mut all = BTreeMap::clone(before);
            all.insert(name.to_owned(), Arc::clone(procedure));
            all
        });
    }

    pub(crate) fn find(&self, name: &str) -> Option<Procedure> {
        self.named.load().get(name).cloned()
    }

    /// Runs the procedure that `call` names in `transaction`, and returns its output. Does not
    /// commit.
    ///
    /// Fails if the procedure is unknown or panics, or if the call needs more memory than it may
    /// have.
    pub(crate) fn run(
        &self,
        table: &RawTable,
        call: &Call<'_>,
        progress: Option<&Arc<JobProgress>>,
        transaction: &mut Transaction<'_>,
    ) -> Result<Vec<u8>, Refused> {
        if call.is_long {
            transaction.set_meter(supervised_meter(table.memory(), progress));
        }
        let output = match call.built_in() {
            Some(procedure) => procedure(transaction, call.argument)?,
            None => {
                let procedure = self.find(call.procedure).ok_or(Refused::NoProcedure)?;
                transaction.show_sets();
                let run = || procedure(transaction, call.argument);
                let output = match call.is_long {
                    true => self.runner.call("procedure", Some(table.name()), run),
                    false => self.runner.call_short("procedure", Some(table.name()), run),
                };
                output.or(Err(Refused::Panicked))?
            }
        };
        if call.is_long {
            transaction.charge_commit();
        }
        // Refuse an output that exceeds the maximum size of a reply. The requester would close the
        // link on receiving such a reply.
        let fits = output.len() <= table.memory().max_request_bytes();
        let is_denied = transaction.meter().is_some_and(|it| it.halt() == Some(HaltReason::Denied));
        if fits && !is_denied { Ok(output) } else { Err(Refused::TooLarge) }
    }

    /// Returns the time without progress after which a long call is cancelled.
    pub(super) fn overdue_after(&self) -> Duration {
        self.overdue_after
    }

    /// Records a call that has made no progress for `idle`. The call counts as hung until the
    /// returned value is dropped.
    pub(super) fn hang(&self, table: &RawTable, idle: Duration) -> Arc<HungCall> {
        let since = Millis(monotonic().0.saturating_sub(millis(idle)));
        let new = Arc::new(HungCall { id: table.id(), table: table.name().to_owned(), since });
        let mut hanging = self.hanging.lock();
        hanging.retain(|run| run.strong_count() > 0);
        hanging.push(Arc::downgrade(&new));
        new
    }

    /// Returns the call that has been hanging the longest.
    pub(crate) fn oldest_hanging(&self) -> Option<Arc<HungCall>> {
        self.hanging.lock().iter().find_map(Weak::upgrade)
    }

    /// Returns the number of hung calls on this table.
    pub(crate) fn hanging_on(&self, table: TableId) -> usize {
        self.hanging.lock().iter().filter_map(Weak::upgrade).filter(|run| run.id == table).count()
    }
}
