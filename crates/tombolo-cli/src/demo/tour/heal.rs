use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::split::LISTED_KEYS;
use super::stage::{Tour, are_equal, default_table, print_step};
use crate::terminal::{Page, Tone, wants_colours};
use crate::text::{Grid, grouped, measured};

/// Time limit for tombstones to be dropped. After it, the tour continues.
const TOUR_TOMBSTONE_TIMEOUT: Duration = Duration::from_secs(10);

/// Step 4: the islands merge, and every key has the same outcome on every node.
pub(super) fn heal_partition(tour: &mut Tour<'_>) -> Result<()> {
    let before = bytes_received(tour)?;
    tour.heal()?;
    let started = Instant::now();
    // The tables can be equal before the last link is up, so both are timed.
    tour.wait_until("equal tables", are_equal)?;
    let equal = started.elapsed();
    tour.cluster.wait_until_healthy("healthy cluster")?;
    let healthy = started.elapsed();
    print_step(format!(
        "all nodes have the same data {} after the heal; the cluster is healthy after {}",
        measured(equal),
        measured(healthy)
    ));
    let after = bytes_received(tour)?;
    if after >= before {
        // The counters of new links begin at zero, so that the difference is a lower bound.
        print_step(format!("{} bytes went over the links meanwhile", grouped(after - before)));
    }
    tour.check_equal()?;
    print_outcomes(tour);
    wait_for_tombstones(tour)
}

fn bytes_received(tour: &Tour<'_>) -> Result<u64> {
    let statuses = tour.cluster.statuses()?;
    Ok(statuses.iter().flat_map(|status| &status.links).map(|link| link.bytes_in).sum())
}

/// Prints the outcome for the keys of the split. The caller has already checked it against the
/// nodes.
fn print_outcomes(tour: &Tour<'_>) {
    let headings = tour.sides().map(|side| tour.names(side));
    let outcomes = tour.history.outcomes(&LISTED_KEYS, |node| tour.name(node).to_owned());
    let grid = Grid::of(&outcomes)
        .column("KEY", |key_outcome| &key_outcome.key)
        .column(&headings[0], |key_outcome| key_outcome.sides[0].as_deref().unwrap_or("-"))
        .column(&headings[1], |key_outcome| key_outcome.sides[1].as_deref().unwrap_or("-"))
        .toned("NOW", |key_outcome| {
            key_outcome.now.map_or(("deleted", Tone::Busy), |now| (now, Tone::Good))
        })
        .column("WHY", |key_outcome| &key_outcome.why);
    Page::new(false).gap().add("", &grid.render("   ", wants_colours())).gap().print();
}

/// Waits until all deletes are stable and their tombstones are dropped.
fn wait_for_tombstones(tour: &mut Tour<'_>) -> Result<()> {
    let left = |statuses: &[_]| -> usize {
        statuses.iter().filter_map(default_table).map(|table| table.tombstones).sum()
    };
    let started = Instant::now();
    let gone = tour
        .cluster
        .wait_until("end of tombstones", TOUR_TOMBSTONE_TIMEOUT, |statuses| left(statuses) == 0);
    ensure!(!tour.cluster.is_interrupted(), "interrupted");
    let count = left(&tour.cluster.statuses()?);
    match gone {
        Ok(_) => print_step(format!(
            "all tombstones (markers of deleted keys) are freed {} later",
            measured(started.elapsed())
        )),
        // Reports may come late on a slow machine. This breaks no promise, so the step does not
        // fail.
        Err(_) => print_step(format!(
            "{count} tombstones (markers of deleted keys) are not freed yet, {} s later",
            TOUR_TOMBSTONE_TIMEOUT.as_secs()
        )),
    }
    Ok(())
}
