//! The lifetimes that a commit adds to the writes of its transaction, and their births.

use crate::encoding::{CollectionType, Lifetime, PartKey, Role};
use crate::records::Records;
use crate::writes::{Kind, Writes};
use std::collections::BTreeSet;
use tombolo_core::{Change, Incarnation, Millis, Original, Stamp, Store, Table};

/// Writes the lifetime again of each collection that gains a member, if that member could otherwise
/// be somewhere without it, and never expire:
///
/// - An absent node may have the lifetime. Its island may empty the collection, and delete that.
/// - The lifetime is on its way from another site, or in a sync. The member's op may overtake it.
pub(crate) fn repeat<S: Store>(
    writes: &mut Writes,
    table: &Table<S>,
    records: &dyn Records,
    now: Millis,
) {
    if !table.lacks_members() && !table.may_overtake_any() {
        return;
    }
    let changes = writes.iter().map(|(record, write)| (record, write.change(record, None)));
    let grown = changes.filter_map(|(record, change)| member_of(record, change));
    let grown: BTreeSet<&[u8]> = grown.collect();
    let mut repeated = Vec::new();
    for key in grown {
        let record = PartKey::lifetime(key).to_bytes();
        let mut newest = None;
        records.read(&record, now, &mut |entry| {
            newest = Some((entry.dot, entry.value.and_then(Lifetime::parse)));
        });
        let Some((dot, newest)) = newest.filter(|_| writes.get(&record).is_none()) else {
            continue;
        };
        // Of concurrent lifetimes the greatest counts. The newest may only repeat an old one.
        let counts = records.collection(key, now).and_then(|found| found.lifetime());
        let is_due = counts != newest || table.absent_may_have(dot) || table.may_overtake(dot);
        let due = counts.filter(|lifetime| is_due && lifetime.expires().is_some());
        repeated.extend(due.map(|lifetime| (record, lifetime)));
    }
    for (record, lifetime) in repeated {
        writes.set(&record, true, Kind::Put(None), &lifetime.to_bytes(), None);
    }
}

/// Gives each new lifetime its birth, which it carries as its original (rule 18).
pub(crate) fn date<S: Store>(
    writes: &mut Writes,
    table: &Table<S>,
    records: &dyn Records,
    now: Millis,
) {
    writes.date_lifetimes(|record, key| {
        let oldest = records.collection(key, now).and_then(|found| found.oldest());
        Kind::Renew(table.me(), birth(table.store(), record, oldest, now, table.me()))
    });
}

/// Returns the birth of the lifetime that the process `me` writes to `record` at `now`. `oldest` is
/// the time of the collection's oldest member.
pub(crate) fn birth(
    store: &dyn Store,
    record: &[u8],
    oldest: Option<Millis>,
    now: Millis,
    me: Incarnation,
) -> Original {
    let birth = Stamp(oldest.map_or(now, |oldest| oldest.min(now)).0 << 16);
    // A lifetime that has lost may belong to an earlier collection under this key.
    let counts = Lifetime::counting(store, record);
    let stamp = counts.map_or(birth, |(.., inherited)| birth.min(inherited.stamp));
    Original { stamp, origin: me }
}

/// The collections whose deadline passes before the last stamp of a commit (rule 12).
///
/// They gain no member. A replaced value must go all the same: readers would see it if their clocks
/// are behind the stamps, or if another island has renewed the collection.
pub(crate) struct Late<'w> {
    keys: BTreeSet<&'w [u8]>,
    writes: &'w Writes,
    /// The keys that the transaction has deleted by a clear marker, which may have been narrowed.
    cleared: BTreeSet<&'w [u8]>,
    /// The written records of members that are stored, and that the commit does not clear.
    stored: BTreeSet<&'w [u8]>,
}

impl<'w> Late<'w> {
    /// Looks up the written members as they were when the transaction `began`. `None` without keys.
    pub(crate) fn new(
        keys: BTreeSet<&'w [u8]>,
        writes: &'w Writes,
        records: &dyn Records,
        began: Millis,
    ) -> Option<Late<'w>> {
        if keys.is_empty() {
            return None;
        }
        let parts = writes.iter().filter_map(|(record, _)| PartKey::parse(record));
        let cleared: BTreeSet<&[u8]> =
            parts.filter(|part| part.role == Role::Cleared).map(|part| part.key).collect();
        let mut stored = BTreeSet::new();
        for (record, _) in writes.iter() {
            let Some(PartKey { role: Role::Member(of), key, name }) = PartKey::parse(record) else {
                continue;
            };
            if !keys.contains(key) || cleared.contains(key) {
                continue;
            }
            let found = records.collection(key, began);
            if found.is_some_and(|found| found.of() == Some(of) && found.base(name).is_some()) {
                stored.insert(record);
            }
        }
        Some(Late { keys, writes, cleared, stored })
    }

    /// Returns the change that the process `me` makes in place of `change`, if any.
    pub(crate) fn change<'c>(
        &self,
        record: &[u8],
        change: Change<'c>,
        me: Incarnation,
    ) -> Option<Change<'c>> {
        let Change::Put { value, expires, owner } = change else { return Some(change) };
        if !member_of(record, change).is_some_and(|key| self.keys.contains(key)) {
            return Some(change);
        }
        let PartKey { role, key, .. } = PartKey::parse(record)?;
        match role {
            // A sum keeps its earlier increments. One that follows a delete has a new record.
            Role::Increments(_) => None,
            // The marks of a stream must match its entries, so only its deletes are made.
            Role::Member(CollectionType::Stream) => {
                let was_deleted =
                    self.cleared.contains(key) || self.writes.get(record)?.follows_delete;
                was_deleted.then_some(Change::Delete)
            }
            // A renewal has the time of the old value, so the deadline covers it.
            _ if self.stored.contains(record) => {
                Some(Change::Renew { value, expires, owner: owner.unwrap_or(me), original: None })
            }
            _ => Some(Change::Delete),
        }
    }
}

/// Returns the key of the collection to which a change adds a member or an increment.
fn member_of<'k>(record: &'k [u8], change: Change<'_>) -> Option<&'k [u8]> {
    let part = PartKey::parse(record).filter(|part| part.role.of().is_some())?;
    matches!(change, Change::Put { value, .. } if !part.is_reset(value)).then_some(part.key)
}
