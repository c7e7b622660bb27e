//! Batches: several writes of a client that every node must apply as one. This module writes them,
//! sends each as one frame, and records them for the checks.

use crate::network::{Channel, Lane};
use crate::oracle::Batch;
use crate::process::{DoneWrite, WantedWrite};
use crate::sight::Sight;
use crate::world::World;
use std::collections::BTreeSet;
use std::rc::Rc;
use tombolo_core::{Dot, EntryRef, OpRef, RequestRef, Store, TableId};

/// Largest number of writes in a batch.
const WRITES: usize = 4;

impl<S: Store + Default> World<S> {
    /// Writes a random batch as a client of `process`.
    pub(crate) fn some_batch(&mut self, process: usize) {
        let mut wanted: Vec<WantedWrite> = (0..WRITES).map(|_| self.wanted(process)).collect();
        let table = wanted[0].table;
        wanted.retain(|wanted| wanted.table == table);
        self.write_batch(process, &wanted);
    }

    /// Writes several keys of a table as one batch, if the table is open on `process`. Returns true
    /// if something was written.
    pub fn write_batch(&mut self, process: usize, wanted: &[WantedWrite]) -> bool {
        let Some(table) = wanted.first().map(|wanted| wanted.table) else { return false };
        if !self.procs[process].writable.contains(&table) {
            return false;
        }
        let now = self.local(process);
        let done = self.procs[process].node.tables().write_batch(now, table, wanted);
        let wrote = !done.is_empty();
        self.note_batch(process, table, done);
        wrote
    }

    /// Sends and records writes that were made as one batch.
    pub(crate) fn note_batch(&mut self, process: usize, table: TableId, done: Vec<DoneWrite>) {
        if done.len() > 1 {
            self.sight(Sight::Batch);
            let keys: BTreeSet<&[u8]> = done.iter().map(|done| &*done.key).collect();
            if keys.len() > 1 {
                let dots: Vec<Dot> = done.iter().map(|done| done.dot).collect();
                // A process that knows no other node may forget the batch in the step that writes
                // it, so record the first dot here.
                self.procs[process].truth.entry(table).or_default().batches.insert(dots[0]);
                let batch = Batch { dots, awaited: None };
                self.oracle.logs.entry(table).or_default().batches.push(batch);
            }
        }
        if !done.is_empty() {
            self.sight_of_table(process, table);
        }
        let linked = self.send_ops(process, table, &done);
        done.into_iter().for_each(|done| self.note_written(process, done, linked.clone()));
    }

    /// Queues ops that were written together for every peer that carries the table. Returns the
    /// links that were up.
    pub(crate) fn send_ops(
        &mut self,
        process: usize,
        table: TableId,
        done: &[DoneWrite],
    ) -> Vec<(usize, u64)> {
        let mut ops = tombolo_wire::Ops::default();
        for done in done {
            let entry = EntryRef {
                dot: done.dot,
                stamp: done.stamp,
                mark: done.mark,
                expires: done.expires,
                value: done.value.as_deref(),
            };
            let request = done.request.as_ref().map(|known| RequestRef {
                id: known.id,
                floor: known.floor,
                told: known.told.as_deref(),
                lost: known.lost,
            });
            let op = OpRef { key: &done.key, entry, replaces: &done.replaces, request };
            ops.add(table, &op);
        }
        let bytes: Rc<[u8]> = ops.finish(true).into();
        let mut linked = Vec::new();
        for (_, peer) in self.fan_out_of(process, table) {
            let to = self.procs[peer].incarnation;
            if self.procs[process].look(table, |t| t.is_awaited(to)) == Some(true) {
                linked.extend(self.network.up(process, peer).map(|link| (peer, link)));
            }
            if !bytes.is_empty() && !self.is_suspended(process, peer) {
                let channel = Channel { from: process, to: peer, lane: Lane::Ops };
                self.network.push(channel, Rc::clone(&bytes));
            }
        }
        linked
    }
}
