//! Reads of keys whose siblings a function of the program decides (rule 8).
//!
//! Without a decision the newest sibling stands in, as it does for readers. A write that built on
//! it would replace the other siblings unseen. So the transaction notes that it must not commit.

use crate::error::TransactionError;
use crate::transaction::Transaction;
use tombolo_core::Entry;

/// Units of work that a scan is charged for one call of the table's function. This is less than a
/// scan earns for each key, so a scan of many conflicts becomes a long transaction but never fails.
const FUNCTION_CALL: u64 = 256;

impl Transaction<'_> {
    /// Returns true if the transaction may call the table's function.
    #[inline]
    pub fn may_call_function(&self) -> bool {
        self.start.may_call_function
    }

    /// Checks the reads since the last call. Call it before the commit.
    ///
    /// # Errors
    ///
    /// [`TransactionError::Unresolved`] if one has shown a stand-in. Drop the writes since then.
    #[inline]
    pub fn check_decided(&mut self) -> Result<(), TransactionError> {
        if std::mem::take(&mut self.is_unresolved) {
            Err(TransactionError::Unresolved)
        } else {
            Ok(())
        }
    }

    /// Reads a record for a write that replaces it, whatever its value. Returns true if it has one.
    /// Never waits for the function.
    pub(crate) fn read_to_replace(&mut self, record: &[u8]) -> bool {
        let before = self.is_unresolved;
        let may_call_function = std::mem::replace(&mut self.start.may_call_function, false);
        let has_value = self.record(record, |entry| entry.is_some());
        self.start.may_call_function = may_call_function;
        self.is_unresolved = before;
        has_value
    }

    /// See [`Records::conflict`](crate::Records::conflict).
    #[inline]
    pub(crate) fn conflict(&self, record: &[u8]) -> Option<Vec<Entry>> {
        self.start.rules.has_function.then(|| self.records.conflict(record, self.start.now))?
    }

    /// Returns true if only the table's function can tell what these siblings show.
    pub(crate) fn needs_function(&self, siblings: &[Entry]) -> bool {
        self.start.rules.has_function
            && siblings.windows(2).any(|two| two[0].as_ref().value != two[1].as_ref().value)
    }

    /// Returns false if no stored key can be one that [the function has deleted].
    ///
    /// [the function has deleted]: Transaction::is_missing_although_stored
    pub(crate) fn function_may_have_deleted(&self) -> bool {
        self.start.rules.function_may_delete && self.records.has_siblings()
    }

    /// Returns true if a key still has its siblings in the store, but is missing for readers.
    ///
    /// For example, nodes A and B write `seat` during a partition, and the table's function answers
    /// `DELETE`. That result is written only once all members have both values, which takes long if
    /// a member is down. Until then each read calls the function. The key is also missing if this
    /// transaction has revoked the leases of all its values.
    ///
    /// Unlike a read, this call is not validated by the commit, and an unresolved key is no error.
    pub(crate) fn is_missing_although_stored(&self, key: &[u8]) -> bool {
        let siblings = self.siblings_after_revocation(key).or_else(|| self.conflict(key));
        let Some(siblings) = siblings else { return false };
        if !self.needs_function(&siblings) {
            return siblings.is_empty();
        }
        self.may_call_function()
            && self.charge(FUNCTION_CALL, 0).is_ok()
            && matches!(self.records.decide(key, &siblings), Ok(None))
    }

    /// Returns the entry that the siblings of a conflict show.
    #[cold]
    pub(crate) fn read_conflict(&mut self, record: &[u8], siblings: Vec<Entry>) -> Option<Entry> {
        if let Some(reads) = &mut self.reads {
            reads.note_conflict(record, &siblings);
            self.version = None;
        }
        self.decide_conflict(record, siblings)
    }

    /// Does [`Transaction::read_conflict`] for a caller that has noted the read.
    pub(crate) fn decide_conflict(
        &mut self,
        record: &[u8],
        mut siblings: Vec<Entry>,
    ) -> Option<Entry> {
        if self.may_call_function()
            && let Ok(decided) = self.records.decide(record, &siblings)
        {
            return decided.filter(|entry| entry.as_ref().is_visible(self.start.now));
        }
        self.is_unresolved = self.staged.is_some();
        siblings.pop()
    }
}
