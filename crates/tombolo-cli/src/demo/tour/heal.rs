use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::split::TOLD;
use super::stage::{Tour, are_equal, default_table, tell};
use crate::terminal::{Page, Tone, wants_colours};
use crate::text::{Grid, grouped, measured};

/// Time limit for tombstones to be dropped. After it, the tour continues.
const STABLE_WITHIN: Duration = Duration::from_secs(10);

/// Step 4: the islands merge, and every key has the same outcome on every node.
pub(super) fn run(tour: &mut Tour<'_>) -> Result<()> {
    let before = bytes_received(tour)?;
    tour.heal()?;
    let began = Instant::now();
    // The tables can be equal before the last link is up, so both are timed.
    tour.wait_until("equal tables", are_equal)?;
    let equal = began.elapsed();
    tour.cluster.wait_until_whole("healthy cluster")?;
    let whole = began.elapsed();
    tell(format!(
        "all nodes have the same data {} after the heal; the cluster is healthy after {}",
        measured(equal),
        measured(whole)
    ));
    let after = bytes_received(tour)?;
    if after >= before {
        // The counters of new links begin at zero, so that the difference is a lower bound.
        tell(format!("{} bytes went over the links meanwhile", grouped(after - before)));
    }
    tour.tell_equal()?;
    tell_fates(tour);
    tell_tombstones(tour)
}

fn bytes_received(tour: &Tour<'_>) -> Result<u64> {
    let views = tour.cluster.statuses()?;
    Ok(views.iter().flat_map(|view| &view.links).map(|link| link.bytes_in).sum())
}

/// Prints the outcome for the keys of the split. The caller has already checked it against the
/// nodes.
fn tell_fates(tour: &Tour<'_>) {
    let headings = tour.sides().map(|side| tour.names(side));
    let fates = tour.story.fates(&TOLD, |node| tour.name(node).to_owned());
    let grid = Grid::of(&fates)
        .column("KEY", |fate| &fate.key)
        .column(&headings[0], |fate| fate.sides[0].as_deref().unwrap_or("-"))
        .column(&headings[1], |fate| fate.sides[1].as_deref().unwrap_or("-"))
        .toned("NOW", |fate| fate.now.map_or(("deleted", Tone::Busy), |now| (now, Tone::Good)))
        .column("WHY", |fate| &fate.why);
    Page::new(false).gap().add("", &grid.render("   ", wants_colours())).gap().print();
}

/// Waits until all deletes are stable and their tombstones are dropped.
fn tell_tombstones(tour: &mut Tour<'_>) -> Result<()> {
    let left = |views: &[_]| -> usize {
        views.iter().filter_map(default_table).map(|table| table.tombstones).sum()
    };
    let began = Instant::now();
    let gone =
        tour.cluster.wait_until("end of tombstones", STABLE_WITHIN, |views| left(views) == 0);
    ensure!(!tour.cluster.is_interrupted(), "interrupted");
    let count = left(&tour.cluster.statuses()?);
    match gone {
        Ok(_) => tell(format!(
            "all tombstones (markers of deleted keys) are freed {} later",
            measured(began.elapsed())
        )),
        // Reports may come late on a slow machine. This breaks no promise, so the step does not
        // fail.
        Err(_) => tell(format!(
            "{count} tombstones (markers of deleted keys) are not freed yet, {} s later",
            STABLE_WITHIN.as_secs()
        )),
    }
    Ok(())
}
