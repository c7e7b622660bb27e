//! Increments add up: after everything has settled, a counter is the count of all increments that
//! arrived and that no reset had seen. So no increment is lost in a split, and none counts twice.

use super::{Checked, Violation};
use crate::counting::{NUMBERS, is_sum_of};
use crate::oracle::{Cause, Log, Op};
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::{Dot, Store};
use tombolo_data::encoding::Sum;

pub(super) fn check<S: Store + Default>(world: &World<S>) -> Checked {
    let Some(table) = world.counting_table() else { return Ok(()) };
    let Some(log) = world.oracle.logs.get(&table) else { return Ok(()) };
    for process in world.alive() {
        let me = &world.procs[process];
        // An interrupted sync leaves live values that `seen` does not cover, so count those too.
        let is_here = |op: &&Op| me.has(table, op.dot) || me.holds(table, op);
        for key in NUMBERS {
            let records = log.keys().filter(|record| is_sum_of(record, key));
            let here = |record| log.newest_first(record).filter(is_here).map(|op| op.dot);
            let expected: usize = records.map(|record| count(log, here(record).collect())).sum();
            let found = world.number(process, table, key);
            if found != expected as i128 {
                let slots = vec![me.slot];
                let text = format!("{key:?} is {found} on n{}, not {expected}", me.slot);
                return Err(Violation { invariant: "increments add up", slots, text });
            }
        }
    }
    Ok(())
}

/// Counts the increments of one record that no reset had seen. `here` are the record's events that
/// a process has.
fn count(log: &Log, here: Vec<Dot>) -> usize {
    let total = |op: &Op| op.value.as_deref().and_then(Sum::parse).map(Sum::total);
    let arrived = with_past(log, here);
    let ops = || arrived.iter().filter_map(|dot| log.find(*dot));
    let by_clients = || ops().filter(|op| op.cause == Cause::Client);
    let resets = by_clients().filter(|op| total(op) == Some(None));
    let seen = with_past(log, resets.flat_map(saw).collect());
    let increments = by_clients().filter(|op| matches!(total(op), Some(Some(_))));
    increments.filter(|op| !seen.contains(&op.dot)).count()
}

/// Returns the events of `open`, with all events that their writers had seen, directly or through
/// other writers.
fn with_past(log: &Log, mut open: Vec<Dot>) -> BTreeSet<Dot> {
    let mut past = BTreeSet::new();
    while let Some(dot) = open.pop() {
        if past.insert(dot) {
            open.extend(log.find(dot).into_iter().flat_map(saw));
        }
    }
    past
}

fn saw(op: &Op) -> impl Iterator<Item = Dot> {
    op.knew.iter().chain(&op.replaces).copied()
}
