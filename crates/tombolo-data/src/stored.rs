//! Access to raw records, for tools that work below the data types: scans, dumps, snapshots and the
//! conflict log.

use crate::encoding::{CollectionType, RecordRole, Subkey};
use crate::error::TransactionError;
use crate::records::{Collection, CollectionRef, Records};
use crate::time::ClockOffset;
use crate::transaction::Transaction;
use crate::transaction::change_list::ChangeKind;
use crate::types::{Value, show};
use std::sync::Arc;
use tombolo_core::{Entry, EntryRef, Incarnation, Millis};

/// Passes a scanned record to `visit`, but shows each counter as one string.
///
/// A counter consists of an optional string and several shards. Call this for every record of a
/// scan: one of a counter's records yields the counter's total, and the others yield nothing. All
/// other records are passed unchanged.
pub fn visit_merging_counters(
    records: &dyn Records,
    record: &[u8],
    entry: EntryRef<'_>,
    now: Millis,
    visit: impl FnOnce(&[u8], EntryRef<'_>),
) {
    let subkey = Subkey::parse(record);
    if subkey.is_some_and(|subkey| subkey.role != RecordRole::Element(CollectionType::Counter)) {
        return visit(record, entry);
    }
    let key = subkey.map_or(record, |subkey| subkey.key);
    let found = records.collection(key, now);
    if let Some(subkey) = subkey {
        // Report the counter only once: at its string, or at its first shard if it has no string.
        let mut is_set = false;
        records.read(key, now, &mut |_| is_set = true);
        let first = found.as_ref().and_then(|found| found.entries().next());
        if is_set || first.is_none_or(|first| first.key() != subkey) {
            return;
        }
    }
    // No clock offset is needed. It would convert the expiry for users, but `visit` gets a raw
    // entry, whose expiry stays as it is stored.
    show(
        subkey.is_none().then_some(&entry),
        found.map(CollectionRef::Shared),
        now,
        ClockOffset::NONE,
        |value| {
            if let Value::String(text) = value {
                visit(key, text.into());
            }
        },
    );
}

/// Returns the records of the elements under `key`, each with its entry.
pub fn elements(records: &dyn Records, key: &[u8], now: Millis) -> Vec<(Vec<u8>, Entry)> {
    let found = records.collection(key, now);
    let entries = found.iter().flat_map(|found| found.entries());
    let elements =
        entries.filter(|record| record.role() != RecordRole::Element(CollectionType::Counter));
    elements.map(|record| (record.key().to_bytes(), record.entry().to_entry())).collect()
}

/// Returns true if `record` is an element of a collection, and readers see its key with another
/// type. Writing the record would then cause a type conflict.
pub fn has_other_type(records: &dyn Records, record: &[u8], now: Millis) -> bool {
    let Some(subkey) = Subkey::parse(record) else { return false };
    let Some(own) = subkey.role.of().filter(|of| *of != CollectionType::Counter) else {
        return false;
    };
    let mut has_string = false;
    records.read(subkey.key, now, &mut |_| has_string = true);
    let shown = records.collection(subkey.key, now).and_then(|found| found.of());
    has_string || shown.is_some_and(|shown| shown != own)
}

/// Adds `record` to the transaction's reads, so that the commit fails if the record has changed.
/// Does not call the table's conflict function.
pub fn depend_on(transaction: &mut Transaction<'_>, record: &[u8]) {
    transaction.read_to_replace(record);
}

/// Writes a value from the conflict log back to `record`, owned by `owner`. Without a value,
/// deletes the record.
///
/// `expires` returns the new expiry, and may look at the record's present state for that. The
/// record is added to the transaction's reads first, so the commit fails if the record changes
/// afterwards.
///
/// # Errors
///
/// [`TransactionError`].
pub fn rewrite(
    transaction: &mut Transaction<'_>,
    record: &[u8],
    value: Option<&[u8]>,
    expires: impl FnOnce() -> Option<Millis>,
    owner: Option<Incarnation>,
) -> Result<(), TransactionError> {
    depend_on(transaction, record);
    let kind = if value.is_some() { ChangeKind::Put(owner) } else { ChangeKind::Delete };
    let expires = expires();
    transaction.write(record, kind, value.unwrap_or_default(), expires)?;
    if !transaction.is_reserved(record) {
        transaction.remove_replaced_collection(record, value.is_some() && expires.is_none())?;
    }
    Ok(())
}

/// Combines a key's string and its collection into the [`Value`] that readers see at `now`, and
/// calls `inspect` with that value.
pub fn value<R>(
    string: Option<EntryRef<'_>>,
    collection: Option<Arc<dyn Collection>>,
    now: Millis,
    offset: ClockOffset,
    inspect: impl FnOnce(Value<'_>) -> R,
) -> R {
    show(string.as_ref(), collection.map(CollectionRef::Shared), now, offset, inspect)
}
