//! Captures of several tables at one moment, for backups and exports.

use super::RawTable;
use super::parts::lock::BellGuard;
use super::parts::machine::Machine;
use crate::clock::now;
use std::time::Duration;
use tombolo_core::Millis;
use tombolo_store::{Capture, Grain};

/// Time for which the locks of some tables are held while another one is busy.
const PATIENCE: Duration = Duration::from_millis(5);

/// Bytes of replaced records that the capture of a small table may hold.
const ROOM: usize = 64 << 20;

/// Bytes that a capture may hold however low the node's memory limit is.
const LEAST_ROOM: usize = 16 << 20;

/// Begins a capture of each table, all at one moment. Returns them with the time of that moment,
/// or else a table that is catching up.
///
/// This is the only place that holds the locks of several tables, and it never waits long for one
/// while it holds another.
pub(crate) fn capture_all(tables: &[RawTable]) -> Result<(Vec<Capture>, Millis), &RawTable> {
    let mut machines = Vec::with_capacity(tables.len());
    while let Some(table) = tables.get(machines.len()) {
        match table.state.machine.try_lock_for(PATIENCE) {
            Some(machine) => machines.push(machine),
            None => {
                machines.clear();
                drop(table.state.machine.lock());
            }
        }
    }
    if let Some(at) = machines.iter().position(|machine| !machine.table().is_whole()) {
        return Err(&tables[at]);
    }
    let begin = |(table, machine): (&RawTable, &mut BellGuard<'_, Machine>)| {
        let grain = if table.rules().has_collections { Grain::Keys } else { Grain::Records };
        machine.table_mut().store_mut().capture(grain, room(table))
    };
    Ok((tables.iter().zip(&mut machines).map(begin).collect(), now()))
}

/// Returns the bytes that a capture may hold: so few that a slow reader does not fill the node.
fn room(table: &RawTable) -> usize {
    let spare = (table.memory().room() / 16).max(LEAST_ROOM);
    (table.state.records.bytes() / 4).max(ROOM).min(spare)
}
