//! Collections of a table: hashes, sets, sorted sets, lists, and numbers whose increments add up.

use super::RawTable;
use crate::engine::registry::Host;
use crate::model::error::WriteError;
use crate::model::receipt::Receipt;
use crate::shared::pops::PopWait;
use crate::shared::transaction::Transaction;
use std::convert::Infallible;
use std::sync::Arc;
use tombolo_core::Node;
use tombolo_data::encoding::CollectionType;
use tombolo_store::{Collection, Collections};

impl RawTable {
    /// Returns true if the table can have collections. It must be a `set` with the policy `newest`,
    /// without fragments and without a default expiry, and keep the records of owners that are
    /// down.
    pub fn takes_collections(&self) -> bool {
        self.shared.takes_collections()
    }

    /// Returns the collections of the table.
    pub fn collections(&self) -> &Collections {
        self.shared.records.collections()
    }

    /// Returns the collection under `key`, if it has members. Later writes do not change the
    /// returned collection.
    pub fn collection(&self, key: &[u8]) -> Option<Arc<Collection>> {
        self.stored_collection(key).filter(|found| found.members().is_some())
    }

    /// Returns the collection under `key` even if readers see no member, as long as records of it
    /// are left: its lifetime, or members that have expired.
    pub fn stored_collection(&self, key: &[u8]) -> Option<Arc<Collection>> {
        if self.collections().is_empty() {
            return None;
        }
        self.collections().get(key, crate::clock::now)
    }

    /// Continues a scan of the keys that hold collections at `cursor`, or starts one at 0. It calls
    /// `see` with about `count` collections, and returns the next cursor, which is 0 at the end.
    /// Numbers without increments, and those that were set, are among the strings of
    /// [`RawTable::scan`].
    pub fn scan_collections(&self, cursor: u64, count: usize, see: impl FnMut(&Collection)) -> u64 {
        self.shared.scan_collections(cursor, count, crate::clock::now(), see)
    }

    /// Calls `look` with a transaction that may only read. It takes no lock, and runs once: other
    /// threads may write between two reads. See [`RawTable::look`] for consistent reads.
    pub fn glance<R>(&self, look: impl FnOnce(&mut Transaction) -> R) -> R {
        self.shared.glance(look)
    }

    /// Returns the number of batches that this node shows in the fragment of `key`, or `None` while
    /// one becomes visible. It takes no lock.
    ///
    /// A reader that gets the same number before and after reading several keys has seen each batch
    /// whole or not at all. Otherwise it can read again with [`RawTable::look`].
    pub fn batches_shown(&self, key: &[u8]) -> Option<u64> {
        self.part_of_key(key).records.batches()
    }

    /// Does the same as [`RawTable::transact`] if this node is the leader (see
    /// [`RawTable::execute`]). Returns `None` if it is not. Each transaction on an island's
    /// leader sees all earlier ones.
    ///
    /// # Errors
    ///
    /// As [`RawTable::transact`].
    pub fn transact_as_leader<R, E: From<WriteError>>(
        &self,
        run: impl FnOnce(&mut Transaction) -> Result<R, E>,
    ) -> Result<Option<(Option<Receipt>, R)>, E> {
        self.check(0)?;
        if !self.shared.leads() {
            return Ok(None);
        }
        let Some((seq, result)) = self.shared.transact_as_leader(run)? else { return Ok(None) };
        self.shared.mesh.schedule_flush();
        Ok(Some((seq.map(|seq| self.shared.receipt(seq)), result)))
    }

    /// Prepares [`RawTable::transact_as_leader`] on the future leader, by collecting the peers'
    /// leases. That takes a few round trips. Without this call, only an atomic operation collects
    /// them.
    pub fn prepare_to_lead(&self) {
        let collect = |node: &mut Node<Host>, now| {
            Ok::<_, Infallible>(node.collect_leases(now, self.shared.id))
        };
        let Ok(()) = self.engine().command(collect);
    }

    /// Records members in the conflict ledger that were deleted because readers see another type
    /// under their key. `dropped` is the collection before the delete, which removed the first
    /// `count` of these hidden members.
    pub fn note_dropped(&self, dropped: &Collection, shown: Option<CollectionType>, count: usize) {
        let now = crate::clock::now();
        self.shared.peek(|table| {
            let hidden = dropped.entries().filter(|(part, _)| part.role.of() != shown);
            for (part, entry) in hidden.take(count) {
                // Sums mean nothing to a reader of the ledger.
                if !part.role.is_sum() {
                    table.note_hidden(now, &part.to_bytes(), entry.to_entry());
                }
            }
        });
    }

    /// Queues a client that waits for a member under any of `keys`. When a key gets a member, the
    /// first client in its queue is woken.
    pub fn wait_for_members(&self, keys: Vec<Vec<u8>>) -> PopWait {
        self.shared.pops.join(keys)
    }

    /// Returns true if every member of the cluster is known to have what `key` holds here.
    pub fn is_stable_everywhere(&self, key: &[u8]) -> bool {
        self.part(key).peek(|table| {
            let held = table.visible(key, crate::clock::now());
            held.iter().all(|entry| table.stable(entry.dot.origin) >= entry.dot.seq)
        })
    }
}
