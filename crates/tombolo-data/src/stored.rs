//! Records as they are stored, for the tools that copy them: scans, dumps, backups and the ledger.

use crate::encoding::{CollectionType, Lifetime, PartKey, Role};
use crate::error::TransactionError;
use crate::records::Records;
use crate::time::moment;
use crate::transaction::Transaction;
use crate::value::{Value, show};
use crate::writes::Kind;
use tombolo_core::{Entry, EntryRef, Incarnation, Millis};

/// Passes a scanned record to `see` with a counter's increments folded in: its records together are
/// passed once, as a string. All other records are passed as they are.
pub fn fold(
    records: &dyn Records,
    record: &[u8],
    entry: EntryRef<'_>,
    now: Millis,
    see: impl FnOnce(&[u8], EntryRef<'_>),
) {
    let part = PartKey::parse(record);
    if part.is_some_and(|part| part.role != Role::Member(CollectionType::Counter)) {
        return see(record, entry);
    }
    let key = part.map_or(record, |part| part.key);
    let found = records.collection(key, now);
    if let Some(part) = part {
        // The string that was set stands for the counter. Without one, its first sum does.
        let mut is_set = false;
        records.read(key, now, &mut |_| is_set = true);
        let first = found.as_ref().and_then(|found| found.entries().next());
        if is_set || first.is_none_or(|(first, _)| first != part) {
            return;
        }
    }
    show(part.is_none().then_some(entry), found, now, |value| {
        if let Value::String(text) = value {
            see(key, text.into());
        }
    });
}

/// Returns the records of the members under `key`, each with its entry.
pub fn members(records: &dyn Records, key: &[u8], now: Millis) -> Vec<(Vec<u8>, Entry)> {
    let found = records.collection(key, now);
    let entries = found.iter().flat_map(|found| found.entries());
    let members = entries.filter(|(part, _)| part.role != Role::Member(CollectionType::Counter));
    members.map(|(part, entry)| (part.to_bytes(), entry.to_entry())).collect()
}

/// Writes a value from the conflict ledger to a record again, for `owner`. Without a value it
/// deletes the record.
///
/// # Errors
///
/// [`TransactionError`].
pub fn rewrite(
    transaction: &mut Transaction<'_>,
    record: &[u8],
    value: Option<&[u8]>,
    expires: Option<Millis>,
    owner: Option<Incarnation>,
) -> Result<(), TransactionError> {
    // The read makes the commit depend on what the record holds.
    transaction.record(record, |_| ());
    let kind = if value.is_some() { Kind::Put(owner) } else { Kind::Delete };
    transaction.write(record, kind, value.unwrap_or_default(), expires)?;
    if !transaction.is_reserved(record) {
        transaction.remove_members(record)?;
    }
    Ok(())
}

/// A record in a backup.
#[derive(Clone, Copy, Debug)]
pub struct Saved<'a> {
    /// The key of the record.
    pub record: &'a [u8],
    /// The value of the record.
    pub value: &'a [u8],
    /// The record's own expiry.
    pub expires: Option<Millis>,
    /// The deadline of the collection that the record is a member of. Each member carries it,
    /// because the records of a collection lie anywhere in a backup.
    pub deadline: Option<Millis>,
}

/// The state in which a restore finds a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    /// The table has the record with the same value and expiry.
    Same,
    /// The table lacks the record.
    Missing,
    /// The table has another value or expiry.
    Different,
    /// The saved record has expired.
    Expired,
}

impl<'a> Saved<'a> {
    /// Returns what a backup saves of a [folded](fold) record. `None` for lifetimes, and for
    /// members that readers do not see.
    pub fn of(
        transaction: &mut Transaction<'_>,
        record: &'a [u8],
        entry: EntryRef<'a>,
    ) -> Option<Saved<'a>> {
        let saved = Saved { record, value: entry.value?, expires: entry.expires, deadline: None };
        let Some(part) = PartKey::parse(record).filter(|_| transaction.takes_collections()) else {
            return Some(saved);
        };
        let members = transaction.value(part.key, |value| value.members())?;
        let lifetime = members.found.as_ref()?.lifetime().unwrap_or_default();
        let is_shown = part.role.of() == Some(members.of())
            && entry.stamp.millis() >= lifetime.cutoff(transaction.start.now)
            && !part.is_reset(saved.value);
        is_shown.then_some(Saved { deadline: members.deadline(), ..saved })
    }

    /// Returns the state in which a restore at `now` finds the record in an empty table.
    pub fn in_new_table(&self, now: Millis) -> Found {
        let has_expired = self.expires.into_iter().chain(self.deadline).any(|at| at <= now);
        if has_expired { Found::Expired } else { Found::Missing }
    }

    /// Compares the record with what the table has.
    pub fn compare(&self, transaction: &mut Transaction<'_>) -> Found {
        let now = transaction.start.now;
        if self.in_new_table(now) == Found::Expired {
            return Found::Expired;
        }
        // A record without an expiry of its own gets the table's time to live.
        let any_expiry = self.expires.is_none() && transaction.start.rules.ttl.is_some();
        let compare = |held: Option<EntryRef<'_>>| match held {
            None => Found::Missing,
            Some(held) if held.value != Some(self.value) => Found::Different,
            Some(held) if held.expires == self.expires || any_expiry => Found::Same,
            Some(_) => Found::Different,
        };
        let Some(part) = self.part(transaction) else {
            return transaction.value(self.record, |value| match value {
                Value::Missing => Found::Missing,
                Value::String(text) => compare(Some(text.into())),
                _ => Found::Different,
            });
        };
        let lifetime = lifetime(transaction, part.key).unwrap_or_default();
        let is_shown = |held: &EntryRef<'_>| held.stamp.millis() >= lifetime.cutoff(now);
        match transaction.record(self.record, |held| compare(held.filter(is_shown))) {
            Found::Same if lifetime.expires() != self.deadline => Found::Different,
            found => found,
        }
    }

    /// Writes the record, unless the table has it or it has expired. Returns the state before.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn restore(&self, transaction: &mut Transaction<'_>) -> Result<Found, TransactionError> {
        let found = self.compare(transaction);
        if matches!(found, Found::Same | Found::Expired) {
            return Ok(found);
        }
        let Some(part) = self.part(transaction) else {
            return transaction
                .put(self.record, self.value, self.expires.map(moment))
                .and(Ok(found));
        };
        let before = lifetime(transaction, part.key).unwrap_or_default();
        if before.expires() != self.deadline {
            let after = before.renewed(transaction.start.now, self.deadline);
            transaction.put_part(PartKey::lifetime(part.key), &after.to_bytes(), None)?;
        }
        transaction.put_part(part, self.value, self.expires).and(Ok(found))
    }

    fn part(&self, transaction: &Transaction<'_>) -> Option<PartKey<'a>> {
        PartKey::parse(self.record).filter(|_| transaction.takes_collections())
    }
}

/// Reads the lifetime's record alone, which spares the copy of a collection that was written to.
fn lifetime(transaction: &mut Transaction<'_>, key: &[u8]) -> Option<Lifetime> {
    let record = PartKey::lifetime(key).to_bytes();
    transaction.record(&record, |entry| Lifetime::parse(entry?.value?))
}
