//! The lifetimes that a commit adds to the writes of its transaction, and their births.

use crate::encoding::{Lifetime, PartKey};
use crate::records::Records;
use crate::transaction::Start;
use crate::writes::{Kind, Writes};
use std::collections::BTreeSet;
use tombolo_core::{Change, Millis, Original, Stamp, Store, Table};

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
    start: Start,
) {
    writes.date_lifetimes(|record, key| {
        let oldest = records.collection(key, start.now).and_then(|found| found.oldest());
        let birth = Stamp(oldest.map_or(start.now, |oldest| oldest.min(start.now)).0 << 16);
        // A lifetime that has lost may belong to an earlier collection under this key.
        let counts = Lifetime::counting(table.store(), record);
        let birth = counts.map_or(birth, |(.., inherited)| birth.min(inherited.stamp));
        Kind::Renew(table.me(), Original { stamp: birth, origin: table.me() })
    });
}

/// Returns the key of the collection to which a change adds a member or an increment.
pub(crate) fn member_of<'k>(record: &'k [u8], change: Change<'_>) -> Option<&'k [u8]> {
    let part = PartKey::parse(record).filter(|part| part.role.of().is_some())?;
    matches!(change, Change::Put { value, .. } if !part.is_reset(value)).then_some(part.key)
}
