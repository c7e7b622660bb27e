//! The ten steps of `tombolo demo --tour`.
//!
//! The steps tell one story on one cluster, so each step relies on the keys and tables of the
//! earlier ones. With three nodes, a partition separates the *left* side, n1, from the *right*
//! side, n2 and n3.
//!
//! | step | function | what it shows |
//! |---|---|---|
//! | 1 | [`write_and_read`] | a write to n1 can be read on every node at once |
//! | 2 | [`cut_links`] | every node notices a partition |
//! | 3 | [`write_on_both_sides`] | n1 sets `colour` to `red`, and n2 sets it to `blue` |
//! | 4 | [`heal_partition`] | after the merge, every node reads `blue` |
//! | 5 | [`crash_and_restart`] | a killed node gets all data back from its peers |
//! | 6 | [`compare_policies`] | four conflict policies decide the same conflict |
//! | 7 | [`resolve_and_undo`] | an operator resolves and undoes conflicts of step 6 |
//! | 8 | [`hide_records`] | the records of a node disappear when the node is killed |
//! | 9 | [`refuse_strict_lock`] | a strict table refuses writes without a majority |
//! | 10 | [`verify_all`] | all tables are equal on all nodes |
//!
//! Each step acts on the cluster, checks the result, and prints what it has measured. A step fails
//! the tour by returning an error. To add a step, list its function in `STEPS` of the parent
//! module.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use tombolo_node::Status;
use tombolo_node::status::{ClusterState, NodeState, NodeStatus, StrictStatus};
use tombolo_server::http::view::ConflictsView;

use super::history::Op;
use super::{Tour, are_equal, default_table, print_step, table};
use crate::client::Reply;
use crate::conflicts;
use crate::demo::cluster::is_healthy;
use crate::status::cluster_state_line;
use crate::terminal::{Page, Tone, print_line, wants_colours};
use crate::text::{Grid, grouped, measured};
use crate::timeouts::{TOUR_TOMBSTONE_TIMEOUT, TOUR_VERIFY_TIMEOUT};
use crate::verify::verify;

/// Records written in one pipeline.
const INITIAL_RECORDS: usize = 1_000;
/// Keys that are written before the partition, so that the tour can change them during the
/// partition.
const INITIAL_KEYS: [&str; 6] = ["motd", "draft", "session", "cart", "lamp", "door"];

/// Key of the record with this index.
fn record_key(index: usize) -> String {
    format!("record:{index:04}")
}

/// Step 1: a write gets its reply once all nodes have it, so that all can read it at once.
pub(super) fn write_and_read(tour: &mut Tour<'_>) -> Result<()> {
    let took = tour.execute(0, "greeting", Op::Set("hello"))?;
    print_step(format!(
        "SET greeting hello on {}: acknowledged by all {} nodes in {}",
        tour.name(0),
        tour.count(),
        measured(took)
    ));
    let mut reads = Vec::new();
    // Read without waiting: the reply to the write guarantees that every node has it.
    for node in 0..tour.count() {
        let mut redis = tour.redis(node)?;
        let started = Instant::now();
        let reply = redis.call(&["GET", "greeting"])?;
        let took = measured(started.elapsed());
        let name = tour.name(node);
        let is_there = reply == Reply::Bulk(Some("hello".to_owned()));
        ensure!(is_there, "GET greeting on {name}: {reply:?}, though the write was answered");
        reads.push(format!("{name} hello ({took})"));
    }
    print_step(format!("GET greeting: {}", reads.join(", ")));

    let keys: Vec<String> = (0..INITIAL_RECORDS).map(record_key).collect();
    let took = tour.execute_many(0, &keys, &Op::Set("as written before the cut"))?;
    let rate = INITIAL_RECORDS as f64 / took.as_secs_f64();
    print_step(format!(
        "{} records on {}, pipelined: acknowledged by all in {} ({} a second)",
        grouped(INITIAL_RECORDS as u64),
        tour.name(0),
        measured(took),
        grouped(rate as u64)
    ));
    // Write these keys on a different node, to show that any node accepts writes.
    for key in INITIAL_KEYS {
        tour.execute(tour.count() - 1, key, Op::Set("old"))?;
    }
    tour.check_equal()
}

/// The keys whose outcome is listed after the heal. Each is written or deleted on one side or both.
const LISTED_KEYS: [&str; 10] = [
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
const WRITE_GAP: Duration = Duration::from_millis(20);
/// Records written on each side alone.
const RECORDS_PER_SIDE: usize = 500;

/// Step 2: cuts every link between the two sides, at both ends.
pub(super) fn cut_links(tour: &mut Tour<'_>) -> Result<()> {
    let [left, right] = tour.sides();
    let started = Instant::now();
    let noticed = partition_at(tour, right.start)?;
    let sides = [left, right].map(|side| tour.names(side));
    // Subtract the time until all nodes noticed the cut, which is reported separately.
    let cut_links = started.elapsed().saturating_sub(noticed);
    print_step(format!("{} | {}: links cut in {}", sides[0], sides[1], measured(cut_links)));
    print_step(format!("every node reports the partition after {}:", measured(noticed)));
    for status in tour.cluster.statuses()? {
        Page::new(false)
            .add(&format!("     {} | ", status.name), &cluster_state_line(&status, wants_colours()))
            .print();
    }
    Ok(())
}

/// Cuts the nodes with an index below `right` off from the others. Returns the time until every
/// node has noticed.
fn partition_at(tour: &mut Tour<'_>, right: usize) -> Result<Duration> {
    for one in 0..right {
        for other in right..tour.count() {
            // With a cut at one end only, the other end would go on dialling and be refused.
            for (node, peer) in [(one, other), (other, one)] {
                let path = format!("cut?peer={}", tour.name(peer));
                tour.cluster.nodes()[node].inject_fault(&path)?;
            }
        }
    }
    tour.wait_until("split on every node", |statuses| {
        statuses.iter().enumerate().all(|(index, status)| {
            let across = if index < right { right..statuses.len() } else { 0..right };
            let linked =
                |other: usize| status.links.iter().any(|link| link.peer == statuses[other].name);
            // One missing node is enough for the cluster state `split`, so also check that all
            // links between the sides are down.
            status.cluster_state == ClusterState::Split && !across.into_iter().any(linked)
        })
    })
}

/// Step 3: both sides write different keys and the same keys.
pub(super) fn write_on_both_sides(tour: &mut Tour<'_>) -> Result<()> {
    let [left, right] = tour.sides().map(|side| side.start);
    tour.history.start_partition(right);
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
        slowest = slowest.max(tour.execute(node, key, op)?);
        thread::sleep(WRITE_GAP);
    }
    print_step(format!(
        "{count} writes and deletes, none waited for the other side: slowest {}",
        measured(slowest)
    ));

    let named =
        |side: &str| (0..RECORDS_PER_SIDE).map(|i| format!("{side}:{i:03}")).collect::<Vec<_>>();
    let before = |range: std::ops::Range<usize>| range.map(record_key).collect::<Vec<_>>();
    let mut took = tour.execute_many(left, &named("left"), &Op::Set("written on the left"))?;
    took += tour.execute_many(right, &named("right"), &Op::Set("written on the right"))?;
    took += tour.execute_many(left, &before(0..100), &Op::Delete)?;
    took += tour.execute_many(right, &before(100..200), &Op::Delete)?;
    took += tour.execute_many(left, &before(200..300), &Op::Set("overwritten on the left"))?;
    took += tour.execute_many(right, &before(300..400), &Op::Set("overwritten on the right"))?;
    print_step(format!(
        "{} more on each side, a hundred overwrites and a hundred deletes on each: {}",
        grouped(RECORDS_PER_SIDE as u64),
        measured(took)
    ));
    tour.history.end_partition();
    check_sides_differ(tour, left, right)
}

/// Checks that the sides do not see each other's writes. Otherwise the following steps would prove
/// nothing.
fn check_sides_differ(tour: &Tour<'_>, left: usize, right: usize) -> Result<()> {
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
    print_step(format!("GET colour: {}", shown.join(", ")));
    Ok(())
}

/// Step 4: the sides merge, and every key has the same value on every node.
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

/// Prints the outcome for the keys that changed during the partition. The caller has already
/// checked those outcomes against the nodes.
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

/// Waits until every node has freed its tombstones, which it does once it knows that all nodes have
/// applied the deletes.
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
        // On a slow machine, the nodes may exchange their version vectors late. That breaks no
        // guarantee, so the step does not fail.
        Err(_) => print_step(format!(
            "{count} tombstones (markers of deleted keys) are not freed yet, {} s later",
            TOUR_TOMBSTONE_TIMEOUT.as_secs()
        )),
    }
    Ok(())
}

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

/// The key that both sides write, in every table.
const CONFLICT_KEY: &str = "colour";
/// The table whose records are hidden while their owner is down.
const PRESENCE: &str = "presence";

/// A table of step 6: its policy, the value that each side writes, and the expected outcome.
struct PolicyCase {
    table: &'static str,
    policy: &'static str,
    /// The value written on the left side, and the later one written on the right side.
    sides: [&'static str; 2],
    now: &'static str,
    why: &'static str,
}

const POLICY_CASES: [PolicyCase; 4] = [
    PolicyCase {
        table: "by-time",
        policy: "newest",
        sides: ["red", "blue"],
        now: "blue",
        why: "the newest value wins; the other value goes to the conflict log",
    },
    PolicyCase {
        table: "by-hand",
        policy: "merge_only",
        sides: ["red", "blue"],
        now: "blue",
        why: "both values are kept; readers see the newest until someone resolves the conflict",
    },
    PolicyCase {
        table: "by-version",
        policy: "last_version(/version)",
        sides: ["{\"version\":2}", "{\"version\":1}"],
        now: "{\"version\":2}",
        why: "the highest version wins, even though it was written earlier",
    },
    PolicyCase {
        table: "by-island",
        policy: "larger_side_wins",
        sides: ["red", "blue"],
        now: "blue",
        why: "the larger side wins; node names break a tie",
    },
];

/// Step 6: the same partition under four conflict policies, and a table that hides the records of
/// nodes that are down.
pub(super) fn compare_policies(tour: &mut Tour<'_>) -> Result<()> {
    create_policy_tables(tour)?;
    let owner = tour.count() - 1;
    for case in &POLICY_CASES {
        // Both sides replace this value later. Their writes are then concurrent.
        tour.put(0, case.table, CONFLICT_KEY, "old")?;
    }
    tour.put(owner, PRESENCE, "last", "online")?;
    let noticed = partition_at(tour, tour.sides()[1].start)?;
    print_step(format!("partitioned again; every node reports it after {}", measured(noticed)));
    // The owner cannot be reached from the first node any more, so its record is hidden.
    tour.wait_for_value_on(0, PRESENCE, "last", None)?;
    print_step(format!(
        "table {PRESENCE}: {} does not see the record of {} any more (owner_down=hide)",
        tour.name(0),
        tour.name(owner)
    ));
    let [left, right] = tour.sides().map(|side| side.start);
    for case in &POLICY_CASES {
        tour.put(left, case.table, CONFLICT_KEY, case.sides[0])?;
    }
    thread::sleep(WRITE_GAP);
    for case in &POLICY_CASES {
        tour.put(right, case.table, CONFLICT_KEY, case.sides[1])?;
    }
    heal_policy_tables(tour)?;
    tour.wait_for_value_on(0, PRESENCE, "last", Some("online"))?;
    print_step(format!("table {PRESENCE}: the record of {} is back", tour.name(owner)));
    Ok(())
}

fn create_policy_tables(tour: &mut Tour<'_>) -> Result<()> {
    let mut tables: Vec<(&str, &str, &str)> =
        POLICY_CASES.iter().map(|case| (case.table, case.policy, "keep")).collect();
    tables.push((PRESENCE, "newest", "hide"));
    for (name, policy, owner_down) in &tables {
        let body = json!({ "name": name, "policy": policy, "owner_down": owner_down });
        let made = tour.api(0).post("tables/create", &body);
        made.with_context(|| format!("cannot create table {name}"))?;
    }
    let has = |status: &Status, name: &str| {
        status.tables.iter().any(|table| table.name == name && table.complete && table.writable)
    };
    // Both sides write to these tables after the cut, so each node must have them before.
    let took = tour.wait_until("new tables on every node", |statuses| {
        statuses.iter().all(|status| tables.iter().all(|(name, ..)| has(status, name)))
    })?;
    print_step(format!("{} tables created, on every node after {}", tables.len(), measured(took)));
    Ok(())
}

fn heal_policy_tables(tour: &mut Tour<'_>) -> Result<()> {
    tour.heal()?;
    let started = Instant::now();
    for case in &POLICY_CASES {
        tour.wait_for_value(case.table, CONFLICT_KEY, Some(case.now))?;
    }
    // These values can be correct before all other tables are synced, so also wait until the
    // cluster is healthy.
    tour.cluster.wait_until_healthy("healthy cluster")?;
    print_step(format!("healed: every node reads the same after {}", measured(started.elapsed())));
    let headings = tour.sides().map(|side| tour.names(side));
    let grid = Grid::of(&POLICY_CASES)
        .column("POLICY", |case| case.policy)
        .column(&headings[0], |case| case.sides[0])
        .column(&headings[1], |case| case.sides[1])
        .toned("NOW", |case| (case.now, Tone::Good))
        .column("WHY", |case| case.why);
    Page::new(false).gap().add("", &grid.render("   ", wants_colours())).gap().print();
    Ok(())
}

/// The table that keeps the newest value.
const BY_TIME: &PolicyCase = &POLICY_CASES[0];
/// The table that waits for an operator's decision.
const BY_HAND: &PolicyCase = &POLICY_CASES[1];

/// Step 7: shows the conflict log, resolves a conflict, and undoes a merge.
pub(super) fn resolve_and_undo(tour: &mut Tour<'_>) -> Result<()> {
    tour.wait_until("alarm on every node", |statuses| {
        unresolved(statuses).all(|count| count == 1)
    })?;
    tour.wait_until("entry of what the newest value replaced", |statuses| {
        let has_entry =
            |view| table(view, BY_TIME.table).is_some_and(|it| it.conflict_log.noted > 0);
        // One node is enough: a node that syncs only after the merge never sees the discarded
        // value, and so logs no conflict.
        statuses.iter().any(has_entry)
    })?;
    let view: ConflictsView = tour.api(0).get("conflicts")?;
    let text = conflicts::render(&view, std::time::SystemTime::now(), "", wants_colours());
    print_step(format!("tombolo conflicts, on {}:", tour.name(0)));
    Page::new(false).gap().add("     ", &text).print();
    resolve(tour, &view)?;
    undo(tour)
}

/// The number of unresolved keys on every node, in the table that waits for a decision.
fn unresolved(statuses: &[Status]) -> impl Iterator<Item = usize> {
    // A node that lacks the table must not be mistaken for one without conflicts.
    statuses
        .iter()
        .map(|view| table(view, BY_HAND.table).map_or(usize::MAX, |it| it.conflict_log.unresolved))
}

/// Resolves the conflict with the value that is not shown now, which makes the change visible.
fn resolve(tour: &mut Tour<'_>, view: &ConflictsView) -> Result<()> {
    let [wanted, _] = BY_HAND.sides;
    let conflict = view
        .unresolved
        .iter()
        .find(|one| one.table == BY_HAND.table && one.key == CONFLICT_KEY.as_bytes());
    let conflict = conflict.context("the unresolved key is not listed")?;
    let sibling =
        conflict.siblings.iter().find(|one| one.value.as_deref() == Some(wanted.as_bytes()));
    let dot = &sibling.with_context(|| format!("no sibling holds {wanted}"))?.dot;
    let body = json!({ "table": BY_HAND.table, "key": CONFLICT_KEY, "take": dot });
    tour.api(0).post("conflicts/resolve", &body).context("resolve")?;
    tour.wait_for_value(BY_HAND.table, CONFLICT_KEY, Some(wanted))?;
    tour.wait_until("end of the alarm", |statuses| unresolved(statuses).all(|count| count == 0))?;
    print_line("");
    print_step(format!(
        "tombolo resolve {} {CONFLICT_KEY} --take {dot}: {wanted} on every node, and the \
         conflict is resolved",
        BY_HAND.table
    ));
    Ok(())
}

/// Restores the value that the policy `newest` discarded.
fn undo(tour: &mut Tour<'_>) -> Result<()> {
    let [lost, _] = BY_TIME.sides;
    let mut found = None;
    // A conflict log has only the values that its own node discarded, so search the logs of all
    // nodes.
    for node in 0..tour.count() {
        let view: ConflictsView = tour.api(node).get("conflicts")?;
        let entry = view.conflicts.into_iter().find(|one| {
            let is_lost = |value: &Option<Vec<u8>>| value.as_deref() == Some(lost.as_bytes());
            one.table == BY_TIME.table && one.lost.iter().any(|version| is_lost(&version.value))
        });
        found = found.or(entry.map(|entry| (node, entry.id)));
    }
    let (node, id) = found.with_context(|| {
        format!("no conflict log has an entry of table {} that lost {lost}", BY_TIME.table)
    })?;
    tour.api(node)
        .post("conflicts/undo", &json!({ "id": id, "table": BY_TIME.table }))
        .context("undo")?;
    tour.wait_for_value(BY_TIME.table, CONFLICT_KEY, Some(lost))?;
    let table = BY_TIME.table;
    print_step(format!("tombolo undo {id} --table {table}: {lost} again, on every node"));
    Ok(())
}

/// Step 8: the records of a killed node are hidden, and removed when the node starts again.
pub(super) fn hide_records(tour: &mut Tour<'_>) -> Result<()> {
    let victim = tour.count() - 1;
    let name = tour.name(victim).to_owned();
    tour.put(0, PRESENCE, "first", "online")?;
    tour.put(victim, PRESENCE, "last", "online")?;
    tour.wait_for_value(PRESENCE, "last", Some("online"))?;
    tour.cluster.node_mut(victim).kill();
    let took = tour
        // Hidden records are still replicated and counted: two records, one of them hidden.
        .wait_until("hidden record", |statuses| {
            statuses.iter().all(|status| presence(status) == (2, 1))
        })?;
    // The killed node is the last one, so this range covers all survivors.
    for node in 0..victim {
        tour.wait_for_value_on(node, PRESENCE, "last", None)?;
        tour.wait_for_value_on(node, PRESENCE, "first", Some("online"))?;
    }
    print_step(format!(
        "SIGKILL {name}: its record is hidden after {}, and the other records stay",
        measured(took)
    ));

    tour.cluster.node_mut(victim).restart()?;
    let count = tour.count();
    tour.wait_until("healthy cluster without the old record", |statuses| {
        // The new incarnation supersedes the killed one, so the old record is removed
        // (rule "Hidden owners").
        let settled = |status: &Status| is_healthy(status, count) && presence(status) == (1, 0);
        statuses.len() == count && statuses.iter().all(settled)
    })?;
    tour.wait_for_value(PRESENCE, "last", None)?;
    print_step(format!("{name} restarted: the records of its old process are gone on every node"));
    // The removal affects only the records of the old process, so the new process can write the key
    // again.
    tour.put(victim, PRESENCE, "last", "back")?;
    tour.wait_for_value(PRESENCE, "last", Some("back"))?;
    print_step(format!("{name} writes it again: every node reads it"));
    Ok(())
}

/// The number of records, and how many of them are hidden.
fn presence(status: &Status) -> (usize, u64) {
    table(status, PRESENCE).map_or((0, 0), |table| (table.records, table.hidden))
}

/// Step 10: compares every table of every node by digests.
pub(super) fn verify_all(tour: &mut Tour<'_>) -> Result<()> {
    let addresses: Vec<String> =
        tour.cluster.nodes().iter().map(|node| node.plan.http.clone()).collect();
    let report = verify(&addresses, None, TOUR_VERIFY_TIMEOUT)?;
    let text = report.render(crate::terminal::wants_colours());
    ensure!(report.is_equal(), "tombolo verify does not say equal:\n{text}");
    Page::new(false).add("   ", &text).print();
    Ok(())
}

/// The strict table.
const LOCKS: &str = "locks";
const LOCK: &str = "lock:payroll";
const SESSION: &str = "session:ada";

/// Step 9: a node that is cut off still accepts a write to an ordered table, but refuses a lock in
/// a strict table.
pub(super) fn refuse_strict_lock(tour: &mut Tour<'_>) -> Result<()> {
    create_strict_table(tour)?;
    let alone = tour.name(0).to_owned();
    partition_at(tour, 1)?;
    print_step(format!("{alone} | {}: cut", tour.names(1..tour.count())));
    let took = tour.execute(0, SESSION, Op::Set("signed in"))?;
    print_step(format!("SET {SESSION} on {alone}, in an ordered table: OK in {}", measured(took)));

    // In a cluster of two nodes, neither side has a majority.
    let holder = if tour.count() > 2 { Some(lock_in_majority(tour)?) } else { None };
    tour.wait_until("missing majority", |statuses| {
        strict_group_is(&statuses[0], |it| it.unavailable.is_some())
    })?;
    match lock(tour, 0)? {
        Reply::Error(error) if error.starts_with("TRYAGAIN") => {
            print_step(format!("SET {LOCK} NX on {alone} is refused: {error}"));
        }
        other => bail!("SET {LOCK} NX on {alone}: {other:?}, though it has no majority"),
    }

    tour.heal()?;
    tour.cluster.wait_until_healthy("healthy cluster")?;
    tour.wait_for_value("default", SESSION, Some("signed in"))?;
    tour.wait_for_value(LOCKS, LOCK, holder.as_deref())?;
    let holder = holder.as_deref().unwrap_or("nobody");
    print_step(format!(
        "healed: every node has the session, and says that {holder} holds the lock"
    ));
    Ok(())
}

fn create_strict_table(tour: &mut Tour<'_>) -> Result<()> {
    let body = json!({ "name": LOCKS, "consistency": "strict" });
    tour.api(0).post("tables/create", &body).context("cannot create the strict table")?;
    tour.wait_until("strict table on every node", |statuses| {
        statuses.iter().all(|status| table(status, LOCKS).is_some_and(|table| table.writable))
    })?;
    // The first request to a strict table bootstraps the Raft group.
    tour.wait_for_value(LOCKS, LOCK, None)?;
    let voters = tour.count().min(3);
    tour.wait_until("voters", |statuses| {
        statuses.iter().all(|status| strict_group_is(status, |it| it.voters().count() >= voters))
    })?;
    print_step(format!(
        "tombolo create {LOCKS} --consistency strict: a majority has each write on disk"
    ));
    Ok(())
}

/// Takes the lock on the last node, once its side has a leader. Returns the node's name.
fn lock_in_majority(tour: &mut Tour<'_>) -> Result<String> {
    let last = tour.count() - 1;
    tour.wait_until("leader of the majority", |statuses| {
        strict_group_is(&statuses[last], |it| {
            it.leader.as_ref().is_some_and(|name| *name != statuses[0].name)
        })
    })?;
    let name = tour.name(last);
    let reply = lock(tour, last)?;
    ensure!(reply == Reply::Simple("OK".to_owned()), "SET {LOCK} NX on {name}: {reply:?}");
    print_step(format!("SET {LOCK} NX on {name}, which has a majority: OK"));
    Ok(name.to_owned())
}

fn lock(tour: &Tour<'_>, node: usize) -> Result<Reply> {
    let commands = [vec!["SELECT", LOCKS], vec!["SET", LOCK, tour.name(node), "NX"]];
    tour.redis(node)?.pipeline(&commands)?.pop().context("no reply")
}

/// Returns true if the node knows the Raft group of the strict tables, and `condition` is true for
/// that group.
fn strict_group_is(status: &Status, condition: impl FnOnce(&StrictStatus) -> bool) -> bool {
    status.strict.as_ref().is_some_and(condition)
}
