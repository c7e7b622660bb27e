//! Collections that this node has emptied, and of which only the lifetime is left.
//!
//! That record must stay for a while: it gives its expiry to members that other nodes have added
//! concurrently. Once every member of the cluster has seen the collection empty, no such member can
//! arrive. The record is deleted then, instead of taking up memory until its deadline.

use crate::encoding::{Lifetime, PartKey};
use crate::error::TransactionError;
use crate::records::Records;
use crate::transaction::Transaction;
use std::collections::VecDeque;
use tombolo_core::Millis;

/// Maximum number of collections that wait. The lifetimes of further ones stay until they expire.
const MOST: usize = 100_000;

/// Bytes that a table counts for a lifetime's record, beside the key of its collection.
const RECORD: usize = 66;

/// The emptied collections, oldest first.
#[derive(Default)]
pub(crate) struct Emptied {
    waiting: VecDeque<Leftover>,
    bytes: usize,
}

struct Leftover {
    key: Box<[u8]>,
    lifetime: Lifetime,
    /// Sequence number of this node's write that emptied the collection.
    seq: u64,
}

impl Emptied {
    /// Approximate number of bytes that the table will free without further deletes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Notes the collection under `key`, if the write `seq` has left it empty.
    pub(crate) fn note(&mut self, records: &dyn Records, key: &[u8], now: Millis, seq: u64) {
        let lifetime = bare_lifetime(records, key, now);
        if let Some(lifetime) = lifetime.filter(|_| self.waiting.len() < MOST) {
            debug_assert!(self.waiting.back().is_none_or(|last| last.seq <= seq), "oldest first");
            self.bytes += RECORD + key.len();
            self.waiting.push_back(Leftover { key: key.into(), lifetime, seq });
        }
    }

    /// Returns true if every member has seen a collection empty. `stable` is the sequence number up
    /// to which this node's writes are stable.
    pub(crate) fn is_due(&self, stable: impl FnOnce() -> u64) -> bool {
        self.waiting.front().is_some_and(|first| first.seq <= stable())
    }

    /// Deletes at most `most` lifetimes that are no longer needed in `transaction`.
    pub(crate) fn step(
        &mut self,
        transaction: &mut Transaction<'_>,
        stable: u64,
        most: usize,
    ) -> Result<(), TransactionError> {
        let due = self.waiting.iter().take(most).take_while(|it| it.seq <= stable).count();
        for Leftover { key, lifetime, .. } in self.waiting.drain(..due) {
            self.bytes -= RECORD + key.len();
            if bare_lifetime(transaction.records, &key, transaction.start.now) == Some(lifetime) {
                transaction.delete_part(PartKey::lifetime(&key))?;
            }
        }
        // A burst of deletes must not keep the memory of the queue.
        if self.waiting.is_empty() {
            assert_eq!(
                self.bytes, 0,
                "every leftover gives back the bytes that it was counted with"
            );
            *self = Emptied::default();
        }
        Ok(())
    }
}

/// Returns the lifetime under `key` if it has a deadline ahead, no members, and hides none.
fn bare_lifetime(records: &dyn Records, key: &[u8], now: Millis) -> Option<Lifetime> {
    let found = records.collection(key, now).filter(|found| found.of().is_none())?;
    let lifetime = found.lifetime().filter(|it| it.expires().is_some_and(|at| now < at))?;
    // Without a cutoff, the only remains are resets of sums, which need no lifetime.
    let hides = lifetime.cutoff(now) > Millis(0) && found.remains().next().is_some();
    (!hides).then_some(lifetime)
}
