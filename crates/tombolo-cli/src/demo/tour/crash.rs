use std::time::Instant;

use anyhow::{Context, Result};
use tombolo::Status;
use tombolo::status::{NodeState, NodeStatus};

use super::stage::{Tour, are_equal, default_table, print_step};
use super::story::Op;
use crate::demo::cluster::is_healthy;
use crate::text::{grouped, measured};

/// Records written while the node is down.
const MISSED_RECORDS: usize = 200;

/// Step 5: a node crashes, misses writes and a delete, and restarts with empty memory.
pub(super) fn crash_and_restart(tour: &mut Tour<'_>) -> Result<()> {
    let victim = tour.count() - 1;
    let name = tour.name(victim).to_owned();
    // The new process has the name of the killed one. Only the start time tells them apart.
    let before = tour.cluster.nodes()[victim].status()?.started;
    tour.cluster.node_mut(victim).kill();
    let noticed = tour.wait_until("report that the node is down", |statuses| {
        let is_victim = |node: &NodeStatus| node.name == name && node.state != NodeState::Up;
        statuses.iter().all(|status| status.nodes.iter().any(is_victim))
    })?;
    print_step(format!(
        "SIGKILL {name}: the other nodes report it as down after {}",
        measured(noticed)
    ));

    let keys: Vec<String> = (0..MISSED_RECORDS).map(|index| format!("missed:{index:03}")).collect();
    let took = tour.execute_many(0, &keys, &Op::Set("written while a node was dead"))?;
    // The killed node had this key, and must not resurrect it after the restart.
    tour.execute(0, "motd", Op::Delete)?;
    print_step(format!(
        "{} records and a delete on {} meanwhile, in {}: writes do not wait for a node that is \
         down",
        grouped(MISSED_RECORDS as u64),
        tour.name(0),
        measured(took)
    ));

    let started = Instant::now();
    tour.cluster.node_mut(victim).restart()?;
    let count = tour.count();
    tour.wait_until("healthy cluster with the node that came back", |statuses| {
        let is_restarted = |status: &&Status| status.started > before;
        let back = statuses
            .iter()
            .filter(|status| status.name == name)
            .any(|status| is_restarted(&status));
        back && statuses.iter().all(|status| is_healthy(status, count)) && are_equal(statuses)
    })?;
    let took = started.elapsed();
    let status = tour.cluster.nodes()[victim].status()?;
    let table = default_table(&status).context("the node that came back has no table")?;
    print_step(format!(
        "{name} restarted empty, and has all data again after {}: {} records, fingerprint {:016x}",
        measured(took),
        grouped(table.records as u64),
        table.fingerprint
    ));
    tour.check_equal()
}
