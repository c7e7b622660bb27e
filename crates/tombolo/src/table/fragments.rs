//! Tables with several fragments. Each fragment is locked, synced and acknowledged on its own;
//! users see one table.

use crate::handle::Handle;
use crate::model::receipt::{Ack, AckTimeout, Acked, Receipt};
use crate::shared::SharedTable;
use crate::table::RawTable;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Kind, TableId, fragment_of};
use tombolo_data::encoding::composite;

impl RawTable {
    /// Creates the table whose first fragment is `shared`. The other fragments exist by then,
    /// because the first one is created last. If the table is being dropped and some are gone, the
    /// handle has only the first one, which shows nothing and takes no writes.
    pub(crate) fn new(shared: Arc<SharedTable>, handle: Arc<Handle>) -> RawTable {
        let count = shared.declaration().fragments;
        let encoding = shared.declaration().encoding;
        let id =
            |fragment| TableId::of_fragment(shared.declared_name(), shared.generation(), fragment);
        let ids = (0..count).map(id);
        let all = || ids.map(|id| handle.engine.table(id)).collect::<Option<Arc<[_]>>>();
        let fragments = if count > 1 { all() } else { None };
        RawTable { shared, fragments, encoding, handle }
    }

    /// Returns the fragment of a record, by the key that it has in the store. In a bag that is a
    /// composite key, and all objects of a user's key lie in one fragment.
    #[inline]
    pub(crate) fn part(&self, key: &[u8]) -> &Arc<SharedTable> {
        if self.fragments.is_none() { &self.shared } else { self.part_among_several(key) }
    }

    #[inline(never)]
    fn part_among_several(&self, key: &[u8]) -> &Arc<SharedTable> {
        let composite = (self.kind() == Kind::Bag).then(|| composite::decode(key)).flatten();
        self.part_of_key(composite.as_ref().map_or(key, |(key, _)| key))
    }

    /// Returns the fragment that has all records of a user's key.
    pub(crate) fn part_of_key(&self, key: &[u8]) -> &Arc<SharedTable> {
        let Some(fragments) = &self.fragments else { return &self.shared };
        &fragments[usize::from(fragment_of(key, fragments.len() as u16))]
    }

    /// Returns all fragments of the table.
    pub(crate) fn parts(&self) -> &[Arc<SharedTable>] {
        self.fragments.as_deref().unwrap_or_else(|| std::slice::from_ref(&self.shared))
    }

    /// Returns the fragment that a write went to.
    pub(crate) fn part_of(&self, receipt: Receipt) -> &Arc<SharedTable> {
        self.parts().get(usize::from(receipt.fragment)).unwrap_or(&self.shared)
    }

    /// Waits until the nodes that `ack` asks for have all of several writes. The result names the
    /// peers that have every one of them, and the receipt of the last.
    pub(crate) async fn all_acknowledged(
        &self,
        writes: &LastWrites,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        // Fast path: a single write, so the timeout need not be shared.
        if let (Some(receipt), true) = (writes.latest, writes.others.is_empty()) {
            return self.acknowledged(receipt, ack, timeout).await;
        }
        let begun = Instant::now();
        let mut all: Option<Acked> = None;
        for receipt in writes.iter() {
            // The writes replicate in parallel, so the later waits usually return at once.
            let left = timeout.saturating_sub(begun.elapsed());
            let acked = self.acknowledged(receipt, ack, left).await?;
            all = Some(match all {
                None => acked,
                Some(before) => {
                    let both = before.by.iter().filter(|peer| acked.by.contains(peer));
                    Acked { by: both.cloned().collect(), ..acked }
                }
            });
        }
        Ok(all.unwrap_or_default())
    }
}

/// The last write to each fragment of a table. A node that has these writes has all earlier ones.
#[derive(Default)]
pub(crate) struct LastWrites {
    latest: Option<Receipt>,
    /// Last writes to fragments other than that of `latest`; empty for most tables.
    others: Vec<Receipt>,
}

impl From<Option<Receipt>> for LastWrites {
    fn from(latest: Option<Receipt>) -> LastWrites {
        LastWrites { latest, others: Vec::new() }
    }
}

impl LastWrites {
    /// Records a write, which must be later than all writes recorded so far.
    pub(crate) fn note(&mut self, receipt: Receipt) {
        // A node that has the later write of a fragment has the earlier ones, too.
        self.others.retain(|noted| noted.fragment != receipt.fragment);
        let before = self.latest.replace(receipt);
        self.others.extend(before.filter(|before| before.fragment != receipt.fragment));
    }

    pub(crate) fn extend(&mut self, receipts: impl IntoIterator<Item = Receipt>) {
        receipts.into_iter().for_each(|receipt| self.note(receipt));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Receipt> {
        self.others.iter().copied().chain(self.latest)
    }
}

/// Returns a fragment's contribution to the fingerprint of the whole table. Each fragment has its
/// own dots, so equal fingerprints of two fragments must be weighted differently.
pub(crate) fn weighted(fragment: u16, fingerprint: u64) -> u64 {
    // Multiplying by an odd factor is invertible, so different fingerprints stay different.
    fingerprint.wrapping_mul(2 * u64::from(fragment) + 1)
}
