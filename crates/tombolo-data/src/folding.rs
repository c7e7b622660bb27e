//! Folding: the sums that ended processes have left of a number become one.
//!
//! The leader first *seals* these sums. Once every member has the seals, it moves their totals into
//! the newest sealed sum and deletes the others. Two leaders that do so at once write the same. A
//! concurrent delete has seen all these sums, so its reset of the newest cancels the whole fold
//! (`docs/internals/decisions/sums-are-sealed-then-folded.md`).

use crate::changes::Kind;
use crate::encoding::{CollectionType, PartKey, Sum, Total};
use crate::error::TransactionError;
use crate::records::Collection;
use crate::transaction::{Start, Transaction};
use crate::upkeep::Knowledge;
use std::{cmp::Reverse, sync::Arc};
use tombolo_core::{EntryRef, Incarnation, Roster, VersionVector};

type Done<T = ()> = Result<T, TransactionError>;

/// Progress of a table's folding. A pass over all sums follows each change of the members, and each
/// sync that has brought writes.
#[derive(Default)]
pub(crate) struct Folder {
    /// The members and the number of claims for which the latest pass was planned.
    planned_for: (Arc<Roster>, u64),
    /// True if another pass must follow.
    is_due: bool,
    pass: Option<Pass>,
}

struct Pass {
    /// The writes that must be stable before the pass begins. So an absent member stops folding.
    after: Arc<VersionVector>,
    /// The cursor of the scan of collections. `None` at its end.
    cursor: Option<u64>,
    /// The collections with sums that the scan has found, of which the last is being visited.
    keys: Vec<Box<[u8]>>,
    /// The cursor among the members of that collection.
    member: u64,
}

/// One of the sums of a number.
struct Found<'c> {
    part: PartKey<'c>,
    entry: EntryRef<'c>,
    sum: Sum,
}

impl Folder {
    /// Plans a pass if the cluster has changed. Returns true unless all is folded.
    pub(crate) fn plan(&mut self, roster: &Arc<Roster>, claims: u64) -> bool {
        if (roster, claims) != (&self.planned_for.0, self.planned_for.1) {
            self.planned_for = (Arc::clone(roster), claims);
            self.is_due = true;
        }
        self.is_due || self.pass.is_some()
    }

    /// Seals or folds the next sums in `transaction`. Returns true if another step can follow at
    /// once. A node that does not lead stays at the first sum that needs a write.
    pub(crate) fn step(
        &mut self,
        transaction: &mut Transaction<'_>,
        knowledge: &Knowledge<'_>,
        leads: bool,
    ) -> Done<bool> {
        let Folder { planned_for: (roster, _), is_due, pass } = self;
        let pass = pass.get_or_insert_with(|| {
            *is_due = false;
            let after = Arc::clone(&knowledge.seen);
            Pass { after, cursor: Some(0), keys: Vec::new(), member: 0 }
        });
        if !knowledge.stable.includes(&pass.after) {
            return Ok(false);
        }
        let mut left = knowledge.limits.step;
        if pass.keys.is_empty() {
            let Some(cursor) = pass.cursor else {
                self.pass = None;
                return Ok(self.is_due);
            };
            let next = transaction.records.scan_collections(cursor, left, &mut |found| {
                pass.keys.extend(found.has_sums().then(|| found.key().into()));
            });
            pass.cursor = Some(next).filter(|next| *next > 0);
        }
        while let Some(key) = pass.keys.last().filter(|_| left > 0) {
            let found = transaction.records.collection(key, transaction.start.now);
            let (names, next) = numbers(found.as_deref(), pass.member, left);
            for (found, name) in
                found.iter().flat_map(|it| names.iter().map(move |name| (it, name)))
            {
                *is_due |= tidy(transaction, &**found, name, roster, knowledge)?;
            }
            if !leads && transaction.written() > 0 {
                return Ok(false);
            }
            left = left.saturating_sub(names.len().max(1));
            pass.member = next;
            pass.keys.pop_if(|_| next == 0);
        }
        Ok(true)
    }
}

/// Returns the names of about `count` numbers from `cursor` on, and the next cursor.
fn numbers(found: Option<&dyn Collection>, cursor: u64, count: usize) -> (Vec<Vec<u8>>, u64) {
    let Some(found) = found.filter(|found| found.has_sums()) else { return (Vec::new(), 0) };
    if found.of() == Some(CollectionType::Counter) {
        return (vec![Vec::new()], 0);
    }
    let mut names = Vec::new();
    let next = found.scan(cursor, count, &mut |member| names.push(member.name().to_vec()));
    (names, next)
}

/// Seals or folds the sums of the number `name`. Returns true if a later pass has more to do.
fn tidy(
    transaction: &mut Transaction<'_>,
    found: &dyn Collection,
    name: &[u8],
    roster: &Roster,
    knowledge: &Knowledge<'_>,
) -> Done<bool> {
    let Start { writer: me, now, few, .. } = transaction.start;
    let mut stored = Vec::new();
    found.sums(name, &mut |sum| stored.push(sum.clone()));
    let parsed =
        stored.iter().map(|it| (it.key(), it.entry(), it.entry().value.and_then(Sum::parse)));
    let sums: Vec<_> =
        parsed.filter_map(|(part, entry, sum)| Some(Found { part, entry, sum: sum? })).collect();
    let is_sealed = |it: &Found<'_>| it.entry.value.is_some_and(Sum::is_sealed);
    let may_run = |writer: Incarnation| writer == me || roster.may_run.contains(&writer);
    let is_final = |it: &&Found<'_>| {
        // The sums of a process's proposals have its inverted id.
        let writer = Sum::writer(it.part.name);
        let has_ended = is_sealed(it) || !may_run(writer) && !may_run(Incarnation(!writer.0));
        // If the cluster was larger, a node that stability does not wait for may have this sum.
        let is_accounted = it.sum.members() <= roster.accounted;
        // The pass has not waited for a sum behind a gap. An absent node may have deleted it.
        let is_seen = knowledge.covers(&knowledge.seen, &it.part.to_bytes());
        has_ended && is_accounted && is_seen && it.entry.is_visible(now)
    };
    let ended: Vec<&Found<'_>> = sums.iter().filter(is_final).collect();
    let has_several = ended.len() > 1;
    // A seal also spares the delete of a large collection its resets.
    if !has_several && found.count() <= few {
        return Ok(false);
    }
    // Another node may replace siblings by an outcome, which would escape the fold's delete.
    let is_open = |it: &&&Found<'_>| !is_sealed(it) || knowledge.has_siblings(&it.part.to_bytes());
    for it in ended.iter().filter(is_open) {
        rewrite(transaction, it, it.sum.sealed(roster.members))?;
    }
    if !has_several || ended.iter().any(|it| is_open(&it)) {
        return Ok(has_several);
    }
    if !ended.iter().all(|it| knowledge.is_stable(&it.part.to_bytes())) {
        return Ok(true);
    }
    fold(transaction, &sums, &ended).map(|()| false)
}

/// Folds the sums `ended`, which are among `all` sums of a number, if readers see no change.
fn fold(transaction: &mut Transaction<'_>, all: &[Found<'_>], ended: &[&Found<'_>]) -> Done {
    // The newest is the most likely to meet a later version of itself, which then still adds up.
    // The lowest position is that of the field.
    let rank = |it: &&&Found<'_>| (Reverse(Sum::position(it.part.name)), it.entry.original());
    let target = ended.iter().max_by_key(rank).expect("there are several");
    let others = || ended.iter().filter(|it| it.part != target.part);
    let folded = target.sum.folded(total(others().map(|it| it.sum)));
    let kept = all.iter().filter(|it| others().all(|other| other.part != it.part));
    let after = total(kept.map(|it| if it.part == target.part { folded } else { it.sum }));
    // The last digit of a float depends on the order in which the sums are added.
    let is_same = after == total(all.iter().map(|it| it.sum));
    if !is_same || others().any(|it| it.entry.expires != target.entry.expires) {
        return Ok(());
    }
    rewrite(transaction, target, folded)?;
    others().try_for_each(|it| transaction.delete_part(it.part))
}

fn total(sums: impl Iterator<Item = Sum>) -> Total {
    sums.filter_map(Sum::total).fold(Total::default(), |total, next| total + next)
}

/// Writes a sum as a renewal, so that a deadline that this node does not know of still covers it.
fn rewrite(transaction: &mut Transaction<'_>, found: &Found<'_>, sum: Sum) -> Done {
    let Found { part, entry, .. } = found;
    let renewal = Kind::Renew(entry.owner(), entry.original());
    transaction.write(&part.to_bytes(), renewal, &sum.to_bytes(), entry.expires)
}
