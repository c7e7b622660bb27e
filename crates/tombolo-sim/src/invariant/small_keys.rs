//! A small key changes in one step, even while its table is catching up (rule "Syncs").
//!
//! Suppose that one transaction deletes the field `old` of a hash, and adds `x` and `y`. The step
//! that shows readers one of these three writes must show the others too. A step is what a reader
//! without the table's lock can tell apart: one commit of the store, or one change outside of any.
//!
//! Only the step is checked, and not the state. For example, a late op may bring `old` after the
//! transaction has arrived, and rule "Catching up" allows that. For the same reason a write counts
//! as missing only if no other write can explain its absence.
//!
//! Three cases are exempt:
//!
//! - A key that has been large on some node.
//! - A transaction that some node has had in a form in which it cannot pass all of it on: beside
//!   `old`, without having seen `old`, or without `y` after the replay of a damaged snapshot.
//! - The TTL record of a key that only loses records. A sync removes that after the elements.

use super::ReplicaView;
use crate::oracle::{Exemptions, Op, WriteLog};
use crate::store::RecordChange;
use crate::violation::{Invariant, Violation};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::Dot;
use tombolo_data::{Aspect, Subject};

/// Bytes of records and values up to which a key is small.
const MAX_BYTES: usize = 4 << 10;

/// Returns the live dots before and after each step since the last check, the oldest first.
fn states(view: &ReplicaView<'_>) -> Vec<BTreeSet<Dot>> {
    let steps =
        view.process.with_table(view.table, |t| t.store_mut().take_steps()).unwrap_or_default();
    let mut live: BTreeSet<Dot> = view.entries.iter().map(|(_, entry)| entry.dot).collect();
    let mut states = vec![live.clone()];
    for step in steps.iter().rev() {
        for RecordChange { removed, added } in step.iter().rev() {
            added.inspect(|dot| _ = live.remove(dot));
            live.extend(removed);
        }
        states.push(live.clone());
    }
    states.reverse();
    states
}

/// Checks the steps since the last check. Returns the exemptions that follow from them.
pub(super) fn check(world: &World, view: &ReplicaView<'_>) -> Result<Exemptions, Violation> {
    if !world.config.database {
        view.process.with_table(view.table, |t| t.store_mut().take_steps());
        return Ok(Exemptions::default());
    }
    let states = states(view);
    let large_keys: BTreeSet<_> =
        states.iter().flat_map(|live| large_keys(world, view.log, live)).collect();
    for pair in states.windows(2) {
        let found = find_torn(world, view.log, [&pair[0], &pair[1]], &large_keys);
        let checked = found.map_or(Ok(()), |[shown, missing]| {
            let key = String::from_utf8_lossy(Subject::of(&shown.key).key);
            let text = format!("{key} shows {:?} without {:?}", shown.dot, missing.dot);
            Err(view.violation(Invariant::SmallKeysInOneStep, text))
        });
        world.filter.apply(checked)?;
    }
    Ok(Exemptions { large_keys, transactions: incomplete_transactions(view) })
}

/// Returns a write that a step has shown, and one of the same transaction and key that it has not.
fn find_torn<'l>(
    world: &World,
    log: &'l WriteLog,
    [before, after]: [&BTreeSet<Dot>; 2],
    large_keys: &BTreeSet<Box<[u8]>>,
) -> Option<[&'l Op; 2]> {
    let only_removes = after.is_subset(before);
    let stays = |dot: &Dot| before.contains(dot) && after.contains(dot);
    let is_missing = |op: &&Op| {
        let may_stay = only_removes && Subject::of(&op.key).aspect == Aspect::Ttl;
        let is_left = |dot: &Dot| stays(dot) && !may_stay && !may_have_expired(world, log, *dot);
        op.value.is_some() && !after.contains(&op.dot) && !may_have_ended(world, log, op.dot)
            || op.replaces.iter().any(is_left)
    };
    let added = after.difference(before).filter_map(|dot| log.find(*dot));
    let deleting = before.difference(after).filter_map(|dot| sole_end(world, log, *dot));
    let mut shown =
        added.chain(deleting).filter(|op| !large_keys.contains(Subject::of(&op.key).key));
    shown.find_map(|shown| Some([shown, writes_to_key(log, shown).find(is_missing)?]))
}

/// Returns the keys that are not small in a store with these `live` dots.
fn large_keys(world: &World, log: &WriteLog, live: &BTreeSet<Dot>) -> Vec<Box<[u8]>> {
    let mut large = Vec::new();
    let mut sizes: BTreeMap<&[u8], (usize, usize)> = BTreeMap::new();
    for op in live.iter().filter_map(|dot| log.find(*dot)) {
        let Subject { key, aspect } = Subject::of(&op.key);
        let (entries, bytes) = sizes.entry(key).or_default();
        *entries += 1;
        *bytes += op.key.len() + op.value.as_deref().map_or(0, <[u8]>::len);
        // Only a large key gets a range tombstone. The simulator has a lower limit for that.
        let is_large = *entries > world.config.small_key_entries
            || *bytes > MAX_BYTES
            || aspect == Aspect::RangeTombstone;
        large.extend(is_large.then(|| key.into()));
    }
    large
}

/// Returns the first dots of the transactions that this process shows, but could pass on only in
/// part: it lacks one of their values, still has a value that they have replaced, or has not seen
/// that value.
fn incomplete_transactions(view: &ReplicaView<'_>) -> BTreeSet<Dot> {
    if view.process.with_table(view.table, |t| t.is_consistent()) == Some(true)
        && view.log.lost.is_empty()
    {
        return BTreeSet::new();
    }
    let is_known = |dot: &Dot| view.process.with_table(view.table, |t| t.origins().refuses(*dot));
    let is_removed = |dot: &Dot| is_known(dot) == Some(true) && !view.is_live(*dot);
    let is_shown = |op: &Op| view.is_live(op.dot) || op.replaces.iter().any(is_removed);
    let is_unsettled = |dot: &Dot| view.is_live(*dot) || !view.seen.covers(*dot);
    let is_lacking = |op: &Op| op.value.is_some() && is_known(&op.dot) != Some(true);
    let unfit = view.log.iter().filter(|op| is_lacking(op) || op.replaces.iter().any(is_unsettled));
    let incomplete = unfit.filter(|op| writes_to_key(view.log, op).any(is_shown));
    incomplete.map(|op| first_of_transaction(view.log, op.dot)).collect()
}

/// Returns the writes that the transaction of `op` has made to the key of `op`, unless they are
/// exempt. A reclaim is left out, because each node decides for itself whether to follow it.
fn writes_to_key<'l>(log: &'l WriteLog, op: &'l Op) -> impl Iterator<Item = &'l Op> {
    let key = Subject::of(&op.key).key;
    let first = first_of_transaction(log, op.dot);
    let is_exempt =
        log.exemptions.large_keys.contains(key) || log.exemptions.transactions.contains(&first);
    let next =
        |op: &&Op| log.find(Dot { seq: op.dot.seq + 1, ..op.dot }).filter(|_| !op.ends_transaction);
    let all = std::iter::successors(log.find(first).filter(|_| !is_exempt), next);
    all.filter(move |op| Subject::of(&op.key).key == key && !op.is_reclaim())
}

fn first_of_transaction(log: &WriteLog, mut dot: Dot) -> Dot {
    while log.find(Dot { seq: dot.seq - 1, ..dot }).is_some_and(|op| !op.ends_transaction) {
        dot.seq -= 1;
    }
    dot
}

/// Returns the write that has replaced the value `dot`, if nothing else can have removed it.
fn sole_end<'l>(world: &World, log: &'l WriteLog, dot: Dot) -> Option<&'l Op> {
    let [by] = log.replacers(dot) else { return None };
    log.find(*by).filter(|_| !may_have_expired(world, log, dot))
}

/// Tests if the value `dot` was replaced, or may have expired, on any process.
fn may_have_ended(world: &World, log: &WriteLog, dot: Dot) -> bool {
    !log.replacers(dot).is_empty() || may_have_expired(world, log, dot)
}

fn may_have_expired(world: &World, log: &WriteLog, dot: Dot) -> bool {
    log.was_reclaimed(dot) || log.find(dot).is_some_and(|op| world.oracle.may_be_over(op.expires))
}
