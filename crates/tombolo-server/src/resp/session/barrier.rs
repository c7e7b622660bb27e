//! The read barrier of strict tables. A read of this node's copy is linearizable if a barrier began
//! after the command had arrived. So one barrier serves all commands in the input.

use std::time::Duration;

use tombolo_node::{RawTable, WriteError};

/// The latest barrier of a connection, if no input has arrived since it began.
#[derive(Default)]
pub(crate) struct Barrier(Option<Box<Passed>>);

/// A table, its reloads at the end of the barrier, and the result.
type Passed = (RawTable, u64, Result<(), WriteError>);

impl Barrier {
    /// Notes that input may arrive, which the latest barrier does not cover.
    #[inline]
    pub(crate) fn expire(&mut self) {
        self.0 = None;
    }

    /// Returns the result of the barrier that covers the current command in `table`.
    pub(crate) fn result(&self, table: &RawTable) -> Option<Result<(), WriteError>> {
        let (known, reloads, result) = self.0.as_deref()?;
        // Another table may have the name of a dropped one.
        let is_same = known.name() == table.name() && !known.is_withdrawn();
        (is_same && known.reloads() == *reloads).then(|| result.clone())
    }

    /// Waits until the current command may read `table`. A failure covers the same commands as a
    /// success, so that a pipeline without a majority waits only once.
    pub(crate) async fn pass(
        &mut self,
        table: &RawTable,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        if !table.is_strict() {
            return Ok(());
        }
        if let Some(result) = self.result(table) {
            return result;
        }
        let result = table.barrier(timeout).await;
        self.0 = Some(Box::new((table.clone(), table.reloads(), result.clone())));
        result
    }
}
