//! The procedures of the program, and their runs.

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

/// A function of the program that executes calls. It gets the argument, and returns the answer.
pub(crate) type Procedure = Arc<dyn Fn(&mut Transaction<'_>, &[u8]) -> Vec<u8> + Send + Sync>;

/// The procedures of a node by their names, for all its tables.
pub(crate) struct Procedures {
    named: ArcSwap<BTreeMap<String, Procedure>>,
    tasks: Arc<CallbackRunner>,
    overdue_after: Duration,
    /// The runs that were given up, the oldest first. Each counts until its thread comes back.
    hanging: Mutex<Vec<Weak<HungCall>>>,
}

/// A run that was given up.
pub(crate) struct HungCall {
    id: TableId,
    /// The name of its table.
    pub(crate) table: String,
    /// Time of its last progress, by the steady clock.
    pub(crate) since: Millis,
}

impl Procedures {
    pub(crate) fn new(tasks: Arc<CallbackRunner>, overdue_after: Duration) -> Procedures {
        Procedures { named: ArcSwap::default(), tasks, overdue_after, hanging: Mutex::default() }
    }

    /// Sets a procedure, in place of an earlier one with this name.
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

    /// Lets the procedure of a call fill a transaction. Returns its answer.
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
                    true => self.tasks.call("procedure", Some(table.name()), run),
                    false => self.tasks.call_short("procedure", Some(table.name()), run),
                };
                output.or(Err(Refused::Panicked))?
            }
        };
        if call.is_long {
            transaction.charge_commit();
        }
        // The asker would close a link that brings more than its memory holds.
        let fits = output.len() <= table.memory().max_request_bytes();
        let is_denied = transaction.meter().is_some_and(|it| it.halt() == Some(HaltReason::Denied));
        if fits && !is_denied { Ok(output) } else { Err(Refused::TooLarge) }
    }

    /// Returns the time without progress after which a long run is given up.
    pub(super) fn overdue_after(&self) -> Duration {
        self.overdue_after
    }

    /// Notes a run that has been `idle` for too long. It hangs until the result is dropped.
    pub(super) fn hang(&self, table: &RawTable, idle: Duration) -> Arc<HungCall> {
        let since = Millis(monotonic().0.saturating_sub(millis(idle)));
        let new = Arc::new(HungCall { id: table.id(), table: table.name().to_owned(), since });
        let mut hanging = self.hanging.lock();
        hanging.retain(|run| run.strong_count() > 0);
        hanging.push(Arc::downgrade(&new));
        new
    }

    /// Returns the run that has been hanging for longest.
    pub(crate) fn oldest_hanging(&self) -> Option<Arc<HungCall>> {
        self.hanging.lock().iter().find_map(Weak::upgrade)
    }

    /// Returns the number of runs on this table that hang.
    pub(crate) fn hanging_on(&self, table: TableId) -> usize {
        self.hanging.lock().iter().filter_map(Weak::upgrade).filter(|run| run.id == table).count()
    }
}
