//! Renewals (rule 9): clients that change only the expiry of a value, and the driver that deletes
//! the renewals of deleted values.

use crate::oracle::Cause;
use crate::process::DoneWrite;
use crate::sight::Sight;
use crate::world::World;
use tombolo_core::{Change, Millis, Store, TableId};

impl<S: Store + Default> World<S> {
    /// Gives the newest value of `key` another expiry, as a client of `process`. Returns false if
    /// the key has no value, or if the table accepts no writes.
    pub(crate) fn renew(
        &mut self,
        process: usize,
        table: TableId,
        key: &[u8],
        expires: Option<Millis>,
    ) -> bool {
        if !self.procs[process].writable.contains(&table) {
            return false;
        }
        let now = self.local(process);
        let done = self.procs[process].look(table, |t| {
            let shown = t.visible(key, now).pop().filter(|_| !t.is_paused())?;
            let value = shown.value.as_deref()?;
            let owner = shown.as_ref().owner();
            let written = t.write(now, key, Change::Renew { value, expires, owner })?;
            let done = DoneWrite::of(table, key, Some(value), &written, Cause::Client);
            Some(DoneWrite { asker: Some(owner), ..done })
        });
        let Some(done) = done.flatten() else { return false };
        self.sight(Sight::Renewal);
        self.written(process, done);
        true
    }

    /// Deletes the overtaken renewals in all open tables of `process`.
    pub(crate) fn delete_overtaken(&mut self, process: usize) {
        let now = self.procs[process].node.tables().wall();
        for table in self.procs[process].writable.clone() {
            while let Some(done) = self.next_overtaken(process, table, now) {
                self.sight(Sight::Overtaken);
                self.written(process, done);
            }
        }
    }

    fn next_overtaken(&self, process: usize, table: TableId, now: Millis) -> Option<DoneWrite> {
        self.procs[process].look(table, |t| {
            let (key, written) = t.delete_overtaken(now)?;
            Some(DoneWrite::of(table, &key, None, &written, Cause::Overtaken))
        })?
    }
}
