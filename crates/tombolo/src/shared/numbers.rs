//! Reads of strings. A counter with increments is one too (`docs/types.md`).

use super::SharedTable;
use tombolo_core::{EntryRef, Kind};
use tombolo_data::{Text, stored};
use tombolo_store::Kept;

impl SharedTable {
    /// Calls `look` with the string that readers see under `key`.
    #[inline]
    pub(crate) fn read<R>(&self, key: &[u8], look: impl FnOnce(Option<EntryRef<'_>>) -> R) -> R {
        if self.records.collections().is_empty() {
            return self.records.read_plain(key, || self.now(), look);
        }
        look(self.get(key).as_ref().map(Kept::entry))
    }

    /// Returns the string that readers see under `key`.
    // Out of line, so that the common lookup stays short: the CPU can then start the next lookup
    // while it waits for memory.
    #[inline(never)]
    pub(crate) fn get(&self, key: &[u8]) -> Option<Kept> {
        if !self.records.collections().has(key) {
            return self.records.get(key, || self.now());
        }
        let keep = |text: Option<Text<'_>>| Some(Kept::new(key, text?.into()));
        self.look(|transaction| transaction.string(key, keep)).ok().flatten()
    }

    /// Passes a scanned record to `see` as [`stored::fold`] does.
    pub(crate) fn fold(
        &self,
        record: &[u8],
        entry: EntryRef<'_>,
        see: impl FnOnce(&[u8], EntryRef<'_>),
    ) {
        // The objects of a bag are never counters, whatever their keys look like.
        if self.kind() == Kind::Bag || self.records.collections().is_empty() {
            return see(record, entry);
        }
        stored::fold(&self.records, record, entry, self.now(), see);
    }
}
