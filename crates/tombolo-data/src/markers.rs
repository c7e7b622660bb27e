//! The clear markers of a table that has writes beyond a gap (rule 15).
//!
//! A marker deletes all dots of an origin up to the last one that it names. Beyond `seen` these
//! include members that the deleter never had. So the commit ends the marker at `seen`, and deletes
//! the later members one by one.

use crate::encoding::{PartKey, Reach, Role, Sum, Tally};
use crate::records::Records;
use crate::writes::{Kind, Writes};
use tombolo_core::{Dot, Millis, Store, Table};

/// Replaces the markers that reach beyond `seen`, among the writes of a transaction at `now`.
#[inline]
pub(crate) fn narrow<S: Store>(
    writes: &mut Writes,
    table: &Table<S>,
    records: &dyn Records,
    now: Millis,
) {
    if writes.shrunk().next().is_none() {
        return;
    }
    let is_seen = |dot: Dot| dot.seq <= table.seen_of(dot.origin);
    let put = writes.iter().filter(|(_, write)| write.kind != Kind::Delete);
    let parts = put.filter_map(|(record, _)| PartKey::parse(record));
    let wide =
        parts.filter(|it| it.role == Role::Cleared && !Reach::parse(it.name).dots().all(is_seen));
    for record in wide.map(PartKey::to_bytes).collect::<Vec<_>>() {
        // An equal marker of another node has deleted these members already.
        if table.store().clear_markers().contains(&record[..]) {
            continue;
        }
        let marker = PartKey::parse(&record).expect("the record was parsed before");
        let found = records.collection(marker.key, now);
        let mut seen = Tally::default();
        let mut others = Vec::new();
        for stored in found.iter().flat_map(|found| found.entries()) {
            let part = stored.key();
            let shown = stored.entry();
            let member = part.to_bytes();
            let mut is_beyond = false;
            table.store().entries(&member, &mut |entry| match is_seen(entry.dot) {
                true => seen.add(part, &entry),
                false => is_beyond = true,
            });
            if is_beyond && writes.get(&member).is_none() {
                // Without a clear marker, only a reset surely cancels a concurrent fold.
                let sealed = shown.value.filter(|value| part.is_sealed(value)).and_then(Sum::parse);
                others.push((member, sealed.map(|sum| sum.reset().to_bytes().to_vec())));
            }
        }
        let name = seen.reach().to_bytes();
        if !name.is_empty() {
            others.push((PartKey { name: &name, ..marker }.to_bytes(), Some(Vec::new())));
        }
        writes.substitute(&record, &others);
    }
}
