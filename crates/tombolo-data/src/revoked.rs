//! Hides the records of a lease from the transaction that has revoked the lease.
//!
//! A revocation writes only the lease's grant and term, and the store hides the lease's records at
//! the commit. But the commands of a `MULTI`, a script or a pipeline share one transaction. After
//! `TOMBOLO LEASE REVOKE id`, a `GET` of that lease's key would still find it in the store.
//!
//! So the transaction lists the leases that it has revoked, and each read leaves out their
//! values: a read of one record by [`Transaction::read_after_revocation`], a scan by
//! [`Transaction::siblings_after_revocation`], and a bag by indexing their objects again.
//!
//! Invariant: after a revocation, a transaction reads what others will read after its commit.

use crate::meter::VISIT;
use crate::transaction::Transaction;
use tombolo_core::{Entry, EntryRef, Incarnation, LeaseId};

impl Transaction<'_> {
    /// Returns the leases that the transaction has revoked, the latest last.
    #[inline]
    pub(crate) fn revoked_leases(&self) -> &[LeaseId] {
        self.staged.as_ref().map_or(&[], |staged| staged.revoked.as_slice())
    }

    /// Returns true if `owner` is a lease that the transaction has revoked.
    pub(crate) fn has_revoked(&self, owner: Incarnation) -> bool {
        let Some((id, changes)) = LeaseId::of_owner(owner).zip(self.changes()) else {
            return false;
        };
        matches!(changes.last_version(&id.records()[0]), Some(None))
    }

    /// Returns the stored values of `record` that readers will see after the commit, the newest
    /// last. Returns `None` if no revocation of this transaction hides a value of the record.
    pub(crate) fn siblings_after_revocation(&self, record: &[u8]) -> Option<Vec<Entry>> {
        if self.revoked_leases().is_empty() {
            return None;
        }
        let mut is_affected = false;
        self.records.entries(record, &mut |entry| is_affected |= self.has_revoked(entry.owner()));
        let owners = self.records.owners().filter(|_| is_affected)?;
        let mut siblings = Vec::new();
        self.records.entries(record, &mut |entry: EntryRef<'_>| {
            let _ = self.charge(VISIT, entry.value.map_or(0, <[u8]>::len));
            let is_shown = owners.contains(entry.owner()) && !self.has_revoked(entry.owner());
            if is_shown && entry.is_visible(self.start.now) {
                siblings.push(entry.to_entry());
            }
        });
        siblings.sort_unstable_by_key(|entry| entry.as_ref().recency());
        Some(siblings)
    }

    /// Returns the entry that `record` shows, if a revocation of this transaction hides one of its
    /// values. `Some(None)` means that no value is left.
    #[cold]
    pub(crate) fn read_after_revocation(&mut self, record: &[u8]) -> Option<Option<Entry>> {
        if let Some(change) = self.changes()?.last(record) {
            return self.has_revoked(change.kind.owner()?).then_some(None);
        }
        // The read is noted first, so that the commit notices a change between the two lookups.
        if let Some(reads) = &mut self.reads {
            reads.note_stored(self.records, record, self.start.now);
        }
        let siblings = self.siblings_after_revocation(record)?;
        self.note_unvalidated_read();
        if self.needs_function(&siblings) {
            return Some(self.decide_conflict(record, siblings));
        }
        Some(self.records.choose(record, &siblings, self.start.now))
    }
}
