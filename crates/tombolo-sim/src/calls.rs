//! Calls of a procedure: transactions that read several keys and write them all. This module
//! simulates the leader's shell, and injects other writes between a call's reads and its commit.

use crate::oracle::Cause;
use crate::process::DoneWrite;
use crate::sight::Sight;
use crate::violation::Violation;
use crate::world::World;
use std::sync::Arc;
use tombolo_core::{
    Change, Committed, Dot, Entry, Operation, Remembered, Reply, Request, Served, Store, TableId,
};

/// Number of keys that a call may use.
const KEYS: usize = 3;

/// Result of a call at the process that received it.
pub(crate) enum Called {
    /// The call was executed; carries the first and the last dot of its writes.
    Wrote(Dot, Dot),
    /// The call was not run, or had nothing to write.
    Served(Served<'static>),
}

impl<S: Store + Default> World<S> {
    /// Calls the procedure as a client of `process`, with random keys of one table.
    pub(crate) fn some_call(&mut self, process: usize) {
        let mut wanted: Vec<_> = (0..KEYS).map(|_| self.wanted(process)).collect();
        let table = wanted[0].table;
        wanted.retain(|wanted| wanted.table == table);
        let keys = wanted.iter().filter_map(|wanted| wanted.key.first().copied());
        self.ask(process, table, Operation::Call(keys.collect()));
    }

    /// Executes a call on a process that may be the leader. The procedure reads each key of the
    /// argument, deletes the first if it holds something, and writes the others.
    pub(crate) fn call(
        &mut self,
        process: usize,
        table: TableId,
        request: &Request,
        argument: &[u8],
    ) -> Called {
        loop {
            let early = self.procs[process].look(table, |t| t.early_result(request.id));
            match early {
                Some(None) => {}
                Some(Some(served)) => return Called::Served(served),
                None => return Called::Served(Served::Reply(Reply::Again)),
            }
            let reads = self.shown(process, table, argument);
            // Sometimes inject a write between the reads and the commit, which the call must
            // detect.
            let disturbed = self.rng.chance(40);
            if disturbed {
                self.some_write(process);
            }
            if let Some(called) = self.commit(process, table, request, argument, &reads) {
                return called;
            }
            self.sight(Sight::CalledAgain);
        }
    }

    /// Returns the visible entries of the given one-letter keys.
    fn shown(&mut self, process: usize, table: TableId, keys: &[u8]) -> Vec<Option<Entry>> {
        let now = self.local(process);
        let look = |key: &u8| self.procs[process].look(table, |t| t.visible(&[*key], now).pop());
        keys.iter().map(|key| look(key).flatten()).collect()
    }

    /// Makes the writes of a call. Returns `None` if a key that it read has changed.
    fn commit(
        &mut self,
        process: usize,
        table: TableId,
        request: &Request,
        keys: &[u8],
        reads: &[Option<Entry>],
    ) -> Option<Called> {
        let now = self.local(process);
        let current = self.shown(process, table, keys);
        let value = [&[0], &request.id.number.to_le_bytes()[..]].concat();
        let owner = Some(request.id.origin);
        let change = |number: usize| match number {
            0 if reads[0].is_some() => Change::Delete,
            _ => Change::Put { value: &value, expires: None, owner },
        };
        let told: Arc<[u8]> = Arc::from(&value[..]);
        let mut done: Vec<DoneWrite> = Vec::new();
        let committed = self.procs[process].look(table, |t| {
            let pairs = reads.iter().zip(&current);
            let pairs = pairs.map(|(seen, now)| {
                (seen.as_ref().map(Entry::as_ref), now.as_ref().map(Entry::as_ref))
            });
            let changes = (0..keys.len()).map(|number| (&keys[number..=number], change(number)));
            t.commit(now, request, pairs, changes, Some(&told), |number, written| {
                let value = change(number).value();
                let key = &keys[number..=number];
                let mut write = DoneWrite::of(table, key, value, written, Cause::Client);
                write.asker = owner;
                done.push(write);
            })
        });
        match committed? {
            Committed::Changed => return None,
            Committed::Served(served) => return Some(Called::Served(served)),
            Committed::Unwritten => {
                let nothing = tombolo_core::Done::nothing();
                return Some(Called::Served(Served::Reply(Reply::Done(nothing))));
            }
            Committed::Wrote(_) => {}
        }
        if *reads != current {
            let slots = vec![self.procs[process].slot];
            let text = format!("{:?} read {reads:?}, and found {current:?}", request.id);
            let invariant = "a transaction rests on what it read";
            self.found.get_or_insert(Violation { invariant, slots, text });
        }
        let first = done.first()?.dot;
        let last = done.last()?.dot;
        let Request { id, floor, .. } = *request;
        let remembered =
            Remembered { id, floor, dot: first, told: Some(told), lost: false, old: false };
        done[0].request = Some(remembered);
        self.sight(Sight::Called);
        self.note_batch(process, table, done);
        Some(Called::Wrote(first, last))
    }
}
