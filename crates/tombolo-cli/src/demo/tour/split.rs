use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tombolo_node::status::ClusterState;

use super::stage::{Tour, tell};
use super::story::Op;
use super::write;
use crate::client::Reply;
use crate::status::verdict_line;
use crate::terminal::{Page, wants_colours};
use crate::text::{grouped, measured};

/// The keys whose outcome is listed after the heal. Each is written or deleted on one side or both.
pub(super) const TOLD: [&str; 10] = [
    "colour",
    "shape",
    "session",
    "cart",
    "lamp",
    "motd",
    "draft",
    "door",
    "left-only",
    "right-only",
];

/// Pause between writes to the same key, so that the printed times differ.
const APART: Duration = Duration::from_millis(20);
/// Records written on each side alone.
const RECORDS: usize = 500;

/// Step 2: cuts every link between the two sides, at both ends.
pub(super) fn cut(tour: &mut Tour<'_>) -> Result<()> {
    let [left, right] = tour.sides();
    let began = Instant::now();
    let noticed = sever(tour, right.start)?;
    let sides = [left, right].map(|side| tour.names(side));
    // Subtract the time until all nodes noticed the cut, which is reported separately.
    let cut = began.elapsed().saturating_sub(noticed);
    tell(format!("{} | {}: links cut in {}", sides[0], sides[1], measured(cut)));
    tell(format!("every node reports the partition after {}:", measured(noticed)));
    for view in tour.cluster.statuses()? {
        Page::new(false)
            .add(&format!("     {} | ", view.name), &verdict_line(&view, wants_colours()))
            .print();
    }
    Ok(())
}

/// Cuts the nodes before `right` off from the others. Returns the time until every node noticed.
pub(super) fn sever(tour: &mut Tour<'_>, right: usize) -> Result<Duration> {
    for one in 0..right {
        for other in right..tour.count() {
            // With a cut at one end only, the other end would go on dialling and be refused.
            for (node, peer) in [(one, other), (other, one)] {
                let path = format!("cut?peer={}", tour.name(peer));
                tour.cluster.nodes()[node].drill(&path)?;
            }
        }
    }
    tour.wait_until("split on every node", |views| {
        views.iter().enumerate().all(|(index, view)| {
            let across = if index < right { right..views.len() } else { 0..right };
            let linked =
                |other: usize| view.links.iter().any(|link| link.peer == views[other].name);
            // One missing node already makes the verdict `split`, so also check that all cross
            // links are down.
            view.cluster_state == ClusterState::Split && !across.into_iter().any(linked)
        })
    })
}

/// Step 3: both sides write different keys and the same keys.
pub(super) fn edit(tour: &mut Tour<'_>) -> Result<()> {
    let [left, right] = tour.sides().map(|side| side.start);
    tour.story.begin_split(right);
    let script = [
        // Both sides write the same key, and each side is the later writer once.
        (left, "colour", Op::Set("red")),
        (right, "colour", Op::Set("blue")),
        (right, "shape", Op::Set("circle")),
        (left, "shape", Op::Set("square")),
        // A write races with a delete, in both orders. The write survives either way.
        (left, "session", Op::Set("renewed")),
        (right, "session", Op::Delete),
        (right, "cart", Op::Delete),
        (left, "cart", Op::Set("refilled")),
        (left, "lamp", Op::Delete),
        (right, "lamp", Op::Delete),
        // Changes on one side only: an overwrite, two deletes, two new keys.
        (left, "motd", Op::Set("new")),
        (right, "draft", Op::Delete),
        (left, "door", Op::Delete),
        (left, "left-only", Op::Set("from the left")),
        (right, "right-only", Op::Set("from the right")),
    ];
    let mut slowest = Duration::ZERO;
    let count = script.len();
    for (node, key, op) in script {
        slowest = slowest.max(tour.act(node, key, op)?);
        thread::sleep(APART);
    }
    tell(format!(
        "{count} writes and deletes, none waited for the other side: slowest {}",
        measured(slowest)
    ));

    let named = |side: &str| (0..RECORDS).map(|i| format!("{side}:{i:03}")).collect::<Vec<_>>();
    let before = |range: std::ops::Range<usize>| range.map(write::key).collect::<Vec<_>>();
    let mut took = tour.act_on_many(left, &named("left"), &Op::Set("written on the left"))?;
    took += tour.act_on_many(right, &named("right"), &Op::Set("written on the right"))?;
    took += tour.act_on_many(left, &before(0..100), &Op::Delete)?;
    took += tour.act_on_many(right, &before(100..200), &Op::Delete)?;
    took += tour.act_on_many(left, &before(200..300), &Op::Set("overwritten on the left"))?;
    took += tour.act_on_many(right, &before(300..400), &Op::Set("overwritten on the right"))?;
    tell(format!(
        "{} more on each side, a hundred overwrites and a hundred deletes on each: {}",
        grouped(RECORDS as u64),
        measured(took)
    ));
    tour.story.end_split();
    check_apart(tour, left, right)
}

/// Checks that the sides do not see each other's writes. Otherwise the following steps would prove
/// nothing.
fn check_apart(tour: &Tour<'_>, left: usize, right: usize) -> Result<()> {
    let mut shown = Vec::new();
    for (node, value) in [(left, "red"), (right, "blue")] {
        let reply = tour.redis(node)?.call(&["GET", "colour"])?;
        let name = tour.name(node);
        ensure!(
            reply == Reply::Bulk(Some(value.to_owned())),
            "GET colour on {name}: {reply:?}, not {value}: no cut?"
        );
        shown.push(format!("{name} {value}"));
    }
    tell(format!("GET colour: {}", shown.join(", ")));
    Ok(())
}
