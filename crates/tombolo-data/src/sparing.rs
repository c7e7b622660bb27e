//! Transactions that clean up after a node, and must not harm what it wrote after its return.

use crate::changes::ChangeKind;
use crate::encoding::{CollectionType, PartKey, TtlRecord};
use crate::error::TransactionError;
use crate::records::Records;
use crate::staged::Staged;
use crate::subject::{Aspect, Subject};
use crate::transaction::Transaction;
use std::collections::BTreeSet;
use tombolo_core::Millis;

/// Returns the records whose new values keep the rank of their old ones, and so lose against a
/// write that has not arrived yet. `None` unless the transaction spares records.
#[inline]
pub(crate) fn low_ranked_records<'w>(
    staged: &'w Staged,
    records: &dyn Records,
    now: Millis,
) -> Option<BTreeSet<&'w [u8]>> {
    staged.is_protected.as_ref()?;
    let yields = |record: &&[u8]| match Subject::of(record) {
        Subject { aspect: Aspect::String, .. } => true,
        // The rank has the time of the old value, so a lifetime that hides one hides both.
        Subject { key, aspect: Aspect::Element(of, name) } if of != CollectionType::Stream => {
            let found = records.collection(key, now).filter(|found| found.of() == Some(of));
            let ttl_record = staged.changes.last(&PartKey::ttl(key).to_bytes());
            let ttl_record = ttl_record.and_then(|written| TtlRecord::parse(&written.value));
            let floor = |ttl_record: Option<TtlRecord>| ttl_record.unwrap_or_default().floor;
            found.is_some_and(|found| {
                found.base(name).is_some() && floor(ttl_record) <= floor(found.ttl_record())
            })
        }
        _ => false,
    };
    Some(staged.changes.records().filter(yields).collect())
}

impl Transaction<'_> {
    /// Protects the records for whose keys `is_protected` returns true. Deletes leave them in place.
    /// A write of another value or expiry fails with [`TransactionError::Spared`].
    ///
    /// The other deletes and values rank below every concurrent write that replaced the value.
    pub fn protect(&mut self, is_protected: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        // A clear marker would delete all members of a collection.
        self.start.max_single_deletes = usize::MAX;
        self.stage();
        if let Some(staged) = &mut self.staged {
            staged.is_protected = Some(Box::new(is_protected));
        }
    }

    #[inline]
    pub(crate) fn is_protecting(&self) -> bool {
        self.staged.as_ref().is_some_and(|staged| staged.is_protected.is_some())
    }

    fn is_protected(&self, record: &[u8]) -> bool {
        self.staged
            .iter()
            .flat_map(|staged| &staged.is_protected)
            .any(|is_protected| is_protected(record))
    }

    /// Checks a write. Returns false for a removal that must be left out.
    #[cold]
    pub(crate) fn may_write(
        &mut self,
        record: &[u8],
        kind: ChangeKind,
        value: &[u8],
    ) -> Result<bool, TransactionError> {
        let part = PartKey::parse(record).filter(|_| self.takes_collections());
        if part.is_none() {
            // The commit must notice a record that the node writes meanwhile.
            self.read_to_replace(record);
        }
        if !self.is_protected(record) {
            return Ok(true);
        }
        if !kind.has_value() || part.is_some_and(|part| part.is_reset(value)) {
            self.staged.iter_mut().for_each(|staged| staged.skipped_deletes += 1);
            return Ok(false);
        }
        // All writers extend these records, which takes nothing away from the last one.
        let is_shared = matches!(
            Subject::of(record).aspect,
            Aspect::Ttl | Aspect::Increments(..) | Aspect::Element(CollectionType::Stream, _)
        );
        let extends = part.is_some() && is_shared && matches!(kind, ChangeKind::Put(_));
        if extends { Ok(true) } else { Err(TransactionError::Spared) }
    }

    /// Checks a write that concerns all members under `key`: an expiry, or a string in their place.
    #[inline]
    pub(crate) fn check_unprotected(&mut self, key: &[u8]) -> Result<(), TransactionError> {
        if !self.is_protecting() {
            return Ok(());
        }
        let Some(found) = self.collection(key).filter(|it| it.of().is_some()) else {
            return Ok(());
        };
        let mut parts = found.entries().map(|part| part.key().to_bytes());
        if parts.any(|record| self.is_protected(&record))
            || self.is_protected(&PartKey::ttl(key).to_bytes())
        {
            Err(TransactionError::Spared)
        } else {
            Ok(())
        }
    }
}
