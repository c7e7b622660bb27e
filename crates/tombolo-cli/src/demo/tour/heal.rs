use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::split::TOLD;
use super::stage::{Tour, are_equal, default_table, tell};
use crate::text::{Grid, Tone, cell, grouped, measured, wants_colours};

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
    tour.cluster.wait_until_whole("whole cluster")?;
    let whole = began.elapsed();
    tell(format!(
        "all nodes equal {} after the heal, whole after {}",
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
    let [left, right] = tour.sides();
    let headings = [tour.names(left), tour.names(right)];
    let fates = tour.story.fates(&TOLD, |node| tour.name(node).to_owned());
    let mut grid = Grid::new(&["KEY", &headings[0], &headings[1], "NOW", "WHY"]);
    for fate in fates {
        let [one, other] = fate.sides.map(|side| side.unwrap_or_else(|| "-".to_owned()));
        grid.row([
            cell(fate.key),
            cell(one),
            cell(other),
            match fate.now {
                Some(value) => (value.to_owned(), Tone::Good),
                None => ("deleted".to_owned(), Tone::Busy),
            },
            cell(fate.why),
        ]);
    }
    crate::text::print_line(format!("\n{}", grid.render("   ", wants_colours())));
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
        Ok(_) => tell(format!("no tombstone is left, {} later", measured(began.elapsed()))),
        // Reports may come late on a slow machine. This breaks no promise, so the step does not
        // fail.
        Err(_) => tell(format!(
            "{count} tombstones wait for reports, {} s later",
            STABLE_WITHIN.as_secs()
        )),
    }
    Ok(())
}
