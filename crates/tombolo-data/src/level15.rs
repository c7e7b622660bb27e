//! Expiry at level 15 of the protocol, where nothing can be reclaimed (rule 18).
//!
//! The leader confirms the end of a collection by a write of its lifetime, and deletes the members
//! when that is stable. Once no release speaks level 15, this file goes, and with it every
//! `is_level_15` of the crate.

use crate::encoding::PartKey;
use crate::error::TransactionError;
use crate::records::Collection;
use crate::transaction::Transaction;

/// Writes the end of a collection whose deadline has passed.
pub(crate) fn confirm_end(
    transaction: &mut Transaction<'_>,
    found: &dyn Collection,
) -> Result<(), TransactionError> {
    let ended = found.lifetime().unwrap_or_default().ended();
    transaction.put_part(PartKey::lifetime(found.key()), &ended.to_bytes(), None)
}
