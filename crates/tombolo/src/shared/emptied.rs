//! Collections that this node has emptied, and of which only the lifetime record is left.
//!
//! That record must stay for a while: it gives its expiry to members that other nodes have added
//! concurrently. Once every member of the cluster has seen the collection empty, no such member can
//! arrive. The record is deleted then, instead of taking up memory until its deadline.

use super::plan::STEP;
use super::{Machine, SharedTable};
use crate::clock::moment;
use std::collections::VecDeque;
use tombolo_core::{Change, Millis};
use tombolo_data::encoding::{Lifetime, PartKey};

/// Maximum number of collections that wait. The lifetimes of further ones stay until they expire.
const MOST: usize = 100_000;

/// Bytes that a table counts for a lifetime record, beside the key of its collection.
const RECORD: usize = 66;

/// The emptied collections, oldest first.
#[derive(Default)]
pub(super) struct Emptied {
    waiting: VecDeque<Leftover>,
    /// Approximate size of their lifetime records.
    bytes: usize,
}

struct Leftover {
    key: Box<[u8]>,
    lifetime: Lifetime,
    /// Sequence number of this node's write that emptied the collection.
    seq: u64,
}

impl Emptied {
    /// Returns the approximate number of bytes that the table will free without further deletes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl SharedTable {
    /// Notes the collections that `changes` have emptied. `seq` is the last of these writes.
    pub(super) fn note_emptied(
        &self,
        emptied: &mut Emptied,
        time: Millis,
        changes: &[(&[u8], Change<'_>)],
        seq: u64,
    ) {
        let mut last = None;
        for (record, change) in changes {
            let Some(part) = PartKey::parse(record) else { continue };
            let is_removal = change.value().is_none_or(|value| part.is_reset(value));
            // The records of a collection come one after the other.
            if !is_removal || last.replace(part.key) == Some(part.key) {
                continue;
            }
            let lifetime = self.bare_lifetime(part.key, time);
            if let Some(lifetime) = lifetime.filter(|_| emptied.waiting.len() < MOST) {
                emptied.bytes += RECORD + part.key.len();
                emptied.waiting.push_back(Leftover { key: part.key.into(), lifetime, seq });
            }
        }
    }

    /// Deletes some lifetime records that are no longer needed. Returns false if none was due.
    pub(super) fn clear_emptied(&self, machine: &mut Machine, time: Millis) -> bool {
        if machine.emptied.is_empty() || !self.is_writable() || machine.table.is_paused() {
            return false;
        }
        let stable = machine.table.stable(self.me);
        let waiting = &mut machine.emptied.waiting;
        let due = waiting.iter().take(STEP).take_while(|it| it.seq <= stable).count();
        let mut records = Vec::new();
        for Leftover { key, lifetime, .. } in waiting.drain(..due) {
            machine.emptied.bytes -= RECORD + key.len();
            if self.bare_lifetime(&key, time) == Some(lifetime) {
                records.push(PartKey::lifetime(&key).to_bytes());
            }
        }
        // A burst of deletes must not keep the memory of the queue.
        if waiting.is_empty() {
            *waiting = VecDeque::new();
        }
        for record in records {
            self.write_unchecked(machine, time, &record, Change::Delete);
        }
        due > 0
    }

    /// Returns the lifetime under `key` if it has a deadline ahead, no members, and hides none.
    fn bare_lifetime(&self, key: &[u8], time: Millis) -> Option<Lifetime> {
        let found = self.records.collections().get(key, || time)?;
        let is_ahead = found.expires().is_some_and(|deadline| moment(time) < deadline);
        let lifetime = found.lifetime().filter(|_| is_ahead && found.members().is_none())?;
        // Without a cutoff, the only remains are resets of sums, which need no lifetime.
        let hides = lifetime.cutoff(time) > Millis(0) && found.remains().next().is_some();
        (!hides).then_some(lifetime)
    }
}
