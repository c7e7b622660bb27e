use anyhow::{Result, ensure};
use tombolo_node::Status;

use super::policies::PRESENCE;
use super::stage::{Tour, table, tell};
use crate::demo::cluster::is_whole;
use crate::terminal::Page;
use crate::text::measured;
use crate::verify::verify;

/// Time limit for writes in progress before the final comparison.
const EQUAL_WITHIN: std::time::Duration = std::time::Duration::from_secs(10);

/// Step 8: the records of a killed node are hidden, and removed when the node starts again.
pub(super) fn run(tour: &mut Tour<'_>) -> Result<()> {
    let victim = tour.count() - 1;
    let name = tour.name(victim).to_owned();
    tour.put(0, PRESENCE, "first", "online")?;
    tour.put(victim, PRESENCE, "last", "online")?;
    tour.wait_for_value(PRESENCE, "last", Some("online"))?;
    tour.cluster.node_mut(victim).kill();
    let took = tour
        // Hidden records are still replicated and counted: two records, one of them hidden.
        .wait_until("hidden record", |views| views.iter().all(|view| presence(view) == (2, 1)))?;
    // The killed node is the last one, so this range covers all survivors.
    for node in 0..victim {
        tour.wait_for_value_on(node, PRESENCE, "last", None)?;
        tour.wait_for_value_on(node, PRESENCE, "first", Some("online"))?;
    }
    tell(format!(
        "SIGKILL {name}: its record is hidden after {}, and the other records stay",
        measured(took)
    ));

    tour.cluster.node_mut(victim).restart()?;
    let count = tour.count();
    tour.wait_until("healthy cluster without the old record", |views| {
        // A new incarnation supersedes the killed one, so the old record is removed (rule 10).
        let settled = |view: &Status| is_whole(view, count) && presence(view) == (1, 0);
        views.len() == count && views.iter().all(settled)
    })?;
    tour.wait_for_value(PRESENCE, "last", None)?;
    tell(format!("{name} restarted: the records of its old process are gone on every node"));
    // Only the old process's entries are refused, so the new process can write the key again.
    tour.put(victim, PRESENCE, "last", "back")?;
    tour.wait_for_value(PRESENCE, "last", Some("back"))?;
    tell(format!("{name} writes it again: every node reads it"));
    Ok(())
}

/// The number of records, and how many of them are hidden.
fn presence(view: &Status) -> (usize, u64) {
    table(view, PRESENCE).map_or((0, 0), |table| (table.records, table.hidden))
}

/// Step 10: compares every table of every node by digests.
pub(super) fn compare(tour: &mut Tour<'_>) -> Result<()> {
    let addresses: Vec<String> =
        tour.cluster.nodes().iter().map(|node| node.plan.http.clone()).collect();
    let report = verify(&addresses, None, EQUAL_WITHIN)?;
    let text = report.render(crate::terminal::wants_colours());
    ensure!(report.is_equal(), "tombolo verify does not say equal:\n{text}");
    Page::new(false).add("   ", &text).print();
    Ok(())
}
