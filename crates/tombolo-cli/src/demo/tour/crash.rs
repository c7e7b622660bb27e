use std::time::Instant;

use anyhow::{Context, Result};
use tombolo_node::Status;
use tombolo_node::status::{NodeState, NodeStatus};

use super::stage::{Tour, are_equal, default_table, tell};
use super::story::Op;
use crate::demo::cluster::is_whole;
use crate::text::{grouped, measured};

/// Records written while the node is down.
const RECORDS: usize = 200;

/// Step 5: a node crashes, misses writes and a delete, and restarts with empty memory.
pub(super) fn run(tour: &mut Tour<'_>) -> Result<()> {
    let victim = tour.count() - 1;
    let name = tour.name(victim).to_owned();
    // The new process has the name of the killed one. Only the start time tells them apart.
    let before = tour.cluster.nodes()[victim].status()?.started;
    tour.cluster.node_mut(victim).kill();
    let noticed = tour.wait_until("report that the node is down", |views| {
        let is_victim = |member: &NodeStatus| member.name == name && member.state != NodeState::Up;
        views.iter().all(|view| view.nodes.iter().any(is_victim))
    })?;
    tell(format!("SIGKILL {name}: the other nodes report it as down after {}", measured(noticed)));

    let keys: Vec<String> = (0..RECORDS).map(|index| format!("missed:{index:03}")).collect();
    let took = tour.act_on_many(0, &keys, &Op::Set("written while a node was dead"))?;
    // The killed node had this key, and must not resurrect it after the restart.
    tour.act(0, "motd", Op::Delete)?;
    tell(format!(
        "{} records and a delete on {} meanwhile, in {}: writes do not wait for a node that is \
         down",
        grouped(RECORDS as u64),
        tour.name(0),
        measured(took)
    ));

    let began = Instant::now();
    tour.cluster.node_mut(victim).restart()?;
    let count = tour.count();
    tour.wait_until("healthy cluster with the node that came back", |views| {
        let renewed = |view: &&Status| view.started > before;
        let back = views.iter().filter(|view| view.name == name).any(|view| renewed(&view));
        back && views.iter().all(|view| is_whole(view, count)) && are_equal(views)
    })?;
    let took = began.elapsed();
    let view = tour.cluster.nodes()[victim].status()?;
    let table = default_table(&view).context("the node that came back has no table")?;
    tell(format!(
        "{name} restarted empty, and has all data again after {}: {} records, fingerprint {:016x}",
        measured(took),
        grouped(table.records as u64),
        table.fingerprint
    ));
    tour.tell_equal()
}
