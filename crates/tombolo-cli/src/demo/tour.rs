//! `tombolo demo --tour`: a guided tour through partitions, merges and crashes.
//!
//! [`play`] runs the ten steps in order, and passes each the same [`Tour`].
//!
//! Every step checks what it prints, so the tour is also an end-to-end test. [`Tour::execute`]
//! records each write to the table `default` in a [`History`]. [`Tour::check_equal`] then compares
//! every key on every node with the value that the history predicts.
//!
//! # The steps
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
//! the tour by returning an error. To add a step, list its function in [`STEPS`].
//!
//! # The history
//!
//! The history is a small model that predicts the value of every key. Outside of the partition, the
//! last change of a key wins. For a key that both sides changed during the partition, the model
//! applies two merge rules:
//!
//! - Of two writes, the later one wins.
//! - A write beats a concurrent delete, even a later one. For example, n1 overwrites `session`, and
//!   n2 then deletes it. The delete removes only the old value that n2 had seen, so n1's value
//!   stays.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use tombolo_node::Status;
use tombolo_node::status::{ClusterState, NodeState, NodeStatus, StrictStatus, TableStatus};
use tombolo_server::http::view::ConflictsView;

use super::cluster::{Cluster, is_healthy};
use crate::client::{Api, Client, Reply};
use crate::conflicts;
use crate::interrupt::INTERRUPTED;
use crate::status::cluster_state_line;
use crate::terminal::{Page, Tone, print_line, wants_colours};
use crate::text::{Grid, grouped, measured};
use crate::timeouts::{
    DEMO_CONDITION_TIMEOUT, TOUR_TOMBSTONE_TIMEOUT, TOUR_VERIFY_TIMEOUT, TOUR_WRITE_GAP,
};
use crate::verify::verify;

const STEPS: [(&str, Step); 10] = [
    ("write on one node, read on all", write_and_read),
    ("split the cluster with a network partition", cut_links),
    ("write, overwrite and delete on both sides", write_on_both_sides),
    ("heal", heal_partition),
    ("kill a node and start it again", crash_and_restart),
    ("the same partition under four conflict policies", compare_policies),
    ("resolve a conflict by hand, and undo a merge", resolve_and_undo),
    ("records that disappear with the node that wrote them", hide_records),
    ("in a partition, a session stays writable while a strict lock is refused", refuse_strict_lock),
    ("compare all nodes", verify_all),
];

/// Commands per pipeline; see [`Client::pipeline`].
const PIPELINE_LENGTH: usize = 500;

type Step = fn(&mut Tour<'_>) -> Result<()>;

/// Runs all steps on a healthy cluster. Succeeds only if every step does.
pub(super) fn play(cluster: &mut Cluster) -> ExitCode {
    let started = Instant::now();
    let mut tour = Tour { cluster, started, history: History::default() };
    let colours = wants_colours();
    for (index, (title, step)) in STEPS.iter().enumerate() {
        let number = index + 1;
        Page::new(colours).gap().toned(Tone::Strong, format!("{number}. {title}")).print();
        let step_started = Instant::now();
        if let Err(error) = step(&mut tour) {
            let failed = format!("step {number} ({title}) failed: {error:#}");
            let mut page = Page::new(colours);
            failed
                .lines()
                .fold(&mut page, |page, line| page.toned(Tone::Bad, format!("   {line}")))
                .print();
            print_line(format!("   the logs are in {}", tour.cluster.folder().display()));
            // A signal also makes the step fail, but gets a different exit status.
            return if tour.cluster.is_interrupted() {
                ExitCode::from(INTERRUPTED)
            } else {
                ExitCode::FAILURE
            };
        }
        let took = format!(" in {}", measured(step_started.elapsed()));
        Page::new(colours).part(Tone::Plain, "   ").part(Tone::Good, "passed").line(took).print();
    }
    let passed = format!("all {} steps passed, {}", STEPS.len(), measured(started.elapsed()));
    Page::new(colours).gap().toned(Tone::Good, passed).print();
    tour.cluster.end();
    ExitCode::SUCCESS
}

/// State shared by the steps.
struct Tour<'a> {
    cluster: &'a mut Cluster,
    started: Instant,
    history: History,
}

impl Tour<'_> {
    fn count(&self) -> usize {
        self.cluster.nodes().len()
    }

    fn name(&self, node: usize) -> &str {
        &self.cluster.nodes()[node].plan.name
    }

    fn names(&self, nodes: std::ops::Range<usize>) -> String {
        nodes.map(|node| self.name(node)).collect::<Vec<_>>().join(" ")
    }

    /// Returns the indexes of the nodes on the left and on the right side of the partition.
    fn sides(&self) -> [std::ops::Range<usize>; 2] {
        // With an odd number the right side is larger, as the case of `larger_side_wins` expects.
        let half = self.count() / 2;
        [0..half, half..self.count()]
    }

    fn redis(&self, node: usize) -> Result<Client> {
        self.cluster.nodes()[node].redis()
    }

    fn api(&self, node: usize) -> Api {
        self.cluster.nodes()[node].api()
    }

    /// Waits until `condition` is true for the statuses of all running nodes.
    fn wait_until(
        &mut self,
        what: &str,
        condition: impl Fn(&[Status]) -> bool,
    ) -> Result<Duration> {
        self.cluster.wait_until(what, DEMO_CONDITION_TIMEOUT, condition)
    }

    /// Restores all links that the tour has cut.
    fn heal(&self) -> Result<()> {
        self.cluster.nodes().iter().try_for_each(|node| node.inject_fault("heal"))
    }

    /// Executes `op` on `key` at `node`, and records it in the history. Returns the time it took.
    fn execute(&mut self, node: usize, key: &str, op: Op) -> Result<Duration> {
        self.execute_many(node, &[key.to_owned()], &op)
    }

    /// Executes `op` on each of `keys` at `node`, in pipelines. Returns the time for all.
    fn execute_many(&mut self, node: usize, keys: &[String], op: &Op) -> Result<Duration> {
        let mut redis = self.redis(node)?;
        let mut took = Duration::ZERO;
        for batch in keys.chunks(PIPELINE_LENGTH) {
            let at = self.started.elapsed();
            let commands: Vec<Vec<String>> = batch.iter().map(|key| op.command(key)).collect();
            let started = Instant::now();
            let replies = redis.pipeline(&commands);
            // Stop the clock here, to exclude the time for checking the replies.
            took += started.elapsed();
            let replies = replies.with_context(|| format!("on {}", self.name(node)))?;
            for (key, reply) in batch.iter().zip(replies) {
                let checked = op.check(&reply);
                checked.with_context(|| format!("{op} {key} on {}", self.name(node)))?;
                // Record the change only after success, because a refused command changed nothing.
                self.history.record(at, node, key, op.clone());
            }
        }
        Ok(took)
    }

    /// Checks that every node holds exactly the records that the tour's history predicts. Returns
    /// the number of values compared.
    fn check_all_values(&self) -> Result<u64> {
        let expected = self.history.expected();
        let live = expected.values().filter(|value| value.is_some()).count();
        let mut compared = 0;
        for node in 0..self.count() {
            let mut redis = self.redis(node)?;
            let name = self.name(node);
            let failed = || format!("on {name}");
            // A surplus record shows only in the count, because no GET asks for it.
            let size = redis.call(&["DBSIZE"]).with_context(failed)?;
            let is_right = size == Reply::Integer(live as i64);
            ensure!(is_right, "{name} should have {live} records; DBSIZE says {size:?}");
            let all: Vec<(&str, Option<&str>)> = expected.iter().map(|(k, v)| (*k, *v)).collect();
            for batch in all.chunks(PIPELINE_LENGTH) {
                let commands: Vec<[&str; 2]> = batch.iter().map(|(key, _)| ["GET", key]).collect();
                let replies = redis.pipeline(&commands).with_context(failed)?;
                for ((key, value), reply) in batch.iter().zip(replies) {
                    let right = Reply::Bulk(value.map(str::to_owned));
                    ensure!(reply == right, "GET {key} on {name}: {reply:?}, not {right:?}");
                    compared += 1;
                }
            }
        }
        Ok(compared)
    }

    /// Checks that all nodes have equal tables, and prints a line about it.
    fn check_equal(&mut self) -> Result<()> {
        // After a merge, the leader writes the resolutions of conflicts. Wait for those writes,
        // because they change the fingerprint.
        self.wait_until("equal tables", are_equal)?;
        let statuses = self.cluster.statuses()?;
        let table = statuses.first().and_then(default_table).context("there is no table")?;
        let compared = self.check_all_values()?;
        print_step(format!(
            "equal on all nodes: {} records, fingerprint {:016x}; {} values are as expected",
            grouped(table.records as u64),
            table.fingerprint,
            grouped(compared)
        ));
        Ok(())
    }

    /// Writes to a table whose changes the tour's history does not track.
    fn put(&self, node: usize, table: &str, key: &str, value: &str) -> Result<()> {
        // Each call opens its own connection, so SELECT does not affect other calls.
        let commands = [vec!["SELECT", table], vec!["SET", key, value]];
        let ok = Reply::Simple("OK".to_owned());
        let replies = self.redis(node)?.pipeline(&commands)?;
        let name = self.name(node);
        ensure!(
            replies == [ok.clone(), ok],
            "SET {key} {value} in table {table} on {name}: {replies:?}"
        );
        Ok(())
    }

    /// Waits until every node reads `value`.
    fn wait_for_value(&self, table: &str, key: &str, value: Option<&str>) -> Result<()> {
        (0..self.count()).try_for_each(|node| self.wait_for_value_on(node, table, key, value))
    }

    fn wait_for_value_on(
        &self,
        node: usize,
        table: &str,
        key: &str,
        value: Option<&str>,
    ) -> Result<()> {
        let found = self.cluster.wait_for_value(&mut self.redis(node)?, table, key, value);
        found.with_context(|| format!("on {}", self.name(node)))
    }
}

/// Prints an indented line of a step.
fn print_step(line: impl AsRef<str>) {
    print_line(format!("   {}", line.as_ref()));
}

fn table<'a>(status: &'a Status, name: &str) -> Option<&'a TableStatus> {
    status.tables.iter().find(|table| table.name == name)
}

fn default_table(status: &Status) -> Option<&TableStatus> {
    table(status, "default")
}

/// True if all nodes have the same number of records and the same fingerprint.
fn are_equal(statuses: &[Status]) -> bool {
    // The fingerprint covers all values, so it and the record count are enough to compare tables.
    let fingerprints: Option<Vec<_>> = statuses
        .iter()
        .map(|status| default_table(status).map(|table| (table.records, table.fingerprint)))
        .collect();
    fingerprints.is_some_and(|fingerprints| fingerprints.windows(2).all(|pair| pair[0] == pair[1]))
}

// The steps.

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
fn write_and_read(tour: &mut Tour<'_>) -> Result<()> {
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

/// Records written on each side alone.
const RECORDS_PER_SIDE: usize = 500;

/// Step 2: cuts every link between the two sides, at both ends.
fn cut_links(tour: &mut Tour<'_>) -> Result<()> {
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
fn write_on_both_sides(tour: &mut Tour<'_>) -> Result<()> {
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
        thread::sleep(TOUR_WRITE_GAP);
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
fn heal_partition(tour: &mut Tour<'_>) -> Result<()> {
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
fn crash_and_restart(tour: &mut Tour<'_>) -> Result<()> {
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
fn compare_policies(tour: &mut Tour<'_>) -> Result<()> {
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
    thread::sleep(TOUR_WRITE_GAP);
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
fn resolve_and_undo(tour: &mut Tour<'_>) -> Result<()> {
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
fn hide_records(tour: &mut Tour<'_>) -> Result<()> {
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
fn verify_all(tour: &mut Tour<'_>) -> Result<()> {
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
fn refuse_strict_lock(tour: &mut Tour<'_>) -> Result<()> {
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

// The history.

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Op {
    Set(&'static str),
    Delete,
}

impl Op {
    /// Returns the Redis command that makes this change to `key`.
    fn command(&self, key: &str) -> Vec<String> {
        let arguments = match self {
            Op::Set(value) => vec!["SET", key, value],
            Op::Delete => vec!["DEL", key],
        };
        arguments.into_iter().map(str::to_owned).collect()
    }

    /// The value that the key has afterwards.
    fn value(&self) -> Option<&'static str> {
        match self {
            Op::Set(value) => Some(value),
            Op::Delete => None,
        }
    }

    /// Checks that the reply reports success.
    fn check(&self, reply: &Reply) -> Result<()> {
        let right = match self {
            Op::Set(_) => Reply::Simple("OK".to_owned()),
            Op::Delete => Reply::Integer(1),
        };
        ensure!(*reply == right, "the reply is {reply:?}, not {right:?}");
        Ok(())
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Set(value) => write!(f, "set {value}"),
            Op::Delete => f.write_str("delete"),
        }
    }
}

/// A change that the tour made.
#[derive(Clone, Debug)]
struct Change {
    /// Time since the beginning of the tour at which the command was sent.
    at: Duration,
    node: usize,
    key: String,
    op: Op,
}

/// All changes, in order. The tour makes one change at a time, so this is also their order in real
/// time, even across the partition.
#[derive(Debug, Default)]
struct History {
    changes: Vec<Change>,
    /// Indexes of the changes during the partition. `right` is the first node of the right side.
    partition: Range<usize>,
    right: usize,
}

/// The result of the merge for a key that was changed during the partition.
#[derive(Debug, PartialEq, Eq)]
struct KeyOutcome {
    key: String,
    /// Last change on each side, if there was one.
    sides: [Option<String>; 2],
    /// Present value, or `None` if the key is deleted.
    now: Option<&'static str>,
    why: String,
}

impl History {
    fn record(&mut self, at: Duration, node: usize, key: &str, op: Op) {
        self.changes.push(Change { at, node, key: key.to_owned(), op });
    }

    /// Records the start of a partition. The nodes with an index below `right` are its left side.
    fn start_partition(&mut self, right: usize) {
        self.right = right;
        self.partition = self.changes.len()..self.changes.len();
    }

    /// Records the end of the partition.
    fn end_partition(&mut self) {
        self.partition.end = self.changes.len();
    }

    /// The expected content of each key once all nodes are equal.
    fn expected(&self) -> BTreeMap<&str, Option<&'static str>> {
        let contents = |changes: Range<usize>| {
            self.changes[changes].iter().map(|change| (change.key.as_str(), change.op.value()))
        };
        let mut values: BTreeMap<_, _> = contents(0..self.partition.start).collect();
        for change in &self.changes[self.partition.clone()] {
            let (winner, _) =
                merge_winner(self.last_of_sides(&change.key)).unwrap_or((change, None));
            values.insert(&change.key, winner.op.value());
        }
        values.extend(contents(self.partition.end..self.changes.len()));
        values
    }

    /// Returns the last change of `key` on each side of the partition.
    fn last_of_sides(&self, key: &str) -> [Option<&Change>; 2] {
        let changes =
            self.changes[self.partition.clone()].iter().filter(|change| change.key == key);
        let mut sides = [None, None];
        changes.for_each(|change| sides[usize::from(change.node >= self.right)] = Some(change));
        sides
    }

    /// Returns the outcome for each of `keys` that was changed during the partition. `name` maps a
    /// node's index to its name.
    fn outcomes(&self, keys: &[&str], name: impl Fn(usize) -> String) -> Vec<KeyOutcome> {
        let key_outcome = |key: &&str| {
            let sides = self.last_of_sides(key);
            let (winner, loser) = merge_winner(sides)?;
            let existed =
                self.changes[..self.partition.start].iter().any(|change| change.key == *key);
            let text = |change: &Change| {
                format!("{} {} at {:.3} s", name(change.node), change.op, change.at.as_secs_f64())
            };
            Some(KeyOutcome {
                key: (*key).to_owned(),
                sides: sides.map(|change| change.map(text)),
                now: winner.op.value(),
                why: why(winner, loser, existed, &name),
            })
        };
        keys.iter().filter_map(key_outcome).collect()
    }
}

/// Returns the change that wins the merge, and the other side's change if any. `None` if neither
/// side changed the key.
fn merge_winner(sides: [Option<&Change>; 2]) -> Option<(&Change, Option<&Change>)> {
    let (one, other) = match sides {
        [Some(one), Some(other)] => (one, other),
        [one, other] => return Some((one.or(other)?, None)),
    };
    // A delete removes only what its side had seen, so a write of the other side stays.
    let rank = |change: &Change| (change.op != Op::Delete, change.at);
    Some(if rank(one) > rank(other) { (one, Some(other)) } else { (other, Some(one)) })
}

fn why(
    winner: &Change,
    loser: Option<&Change>,
    existed: bool,
    name: impl Fn(usize) -> String,
) -> String {
    let by = name(winner.node);
    // Only one side has changed the key.
    let Some(loser) = loser else {
        return match (&winner.op, existed) {
            (Op::Set(_), false) => format!("only {by} wrote it, so all nodes have that value"),
            (Op::Set(_), true) => format!("only {by} changed it, the old value does not return"),
            (Op::Delete, _) => format!("only {by} deleted it, the old copies do not revive it"),
        };
    };
    match (&winner.op, &loser.op) {
        (Op::Set(_), Op::Set(_)) => {
            let later = measured(winner.at.saturating_sub(loser.at));
            format!("both wrote, {by} {later} later: the later wins")
        }
        (Op::Set(_), Op::Delete) => {
            format!("{}'s delete had not seen {by}'s write: the write stays", name(loser.node))
        }
        (Op::Delete, _) => "both deleted it".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history() -> History {
        let mut history = History::default();
        let mut at = 0;
        let mut record = |history: &mut History, node, key: &str, op| {
            at += 10;
            history.record(Duration::from_millis(at), node, key, op);
        };
        record(&mut history, 0, "old", Op::Set("1"));
        history.start_partition(1);
        record(&mut history, 0, "both", Op::Set("left"));
        record(&mut history, 1, "both", Op::Set("right"));
        record(&mut history, 1, "old", Op::Delete);
        record(&mut history, 1, "new", Op::Set("2"));
        record(&mut history, 0, "new", Op::Delete);
        history.end_partition();
        record(&mut history, 0, "later", Op::Set("3"));
        record(&mut history, 1, "later", Op::Delete);
        history
    }

    #[test]
    fn the_last_change_wins_but_a_delete_removes_only_what_it_saw() {
        let history = history();
        let expected: Vec<_> = history.expected().into_iter().collect();
        let right = [("both", Some("right")), ("later", None), ("new", Some("2")), ("old", None)];
        assert_eq!(expected, right);
    }

    #[test]
    fn an_outcome_lists_both_changes_and_the_reason() {
        let history = history();
        let name = |node| format!("n{}", node + 1);
        let outcomes = history.outcomes(&["both", "old", "new", "untouched"], name);
        let both = KeyOutcome {
            key: "both".into(),
            sides: [Some("n1 set left at 0.020 s".into()), Some("n2 set right at 0.030 s".into())],
            now: Some("right"),
            why: "both wrote, n2 10.0 ms later: the later wins".into(),
        };
        assert_eq!(outcomes[0], both);
        assert_eq!(outcomes[1].why, "only n2 deleted it, the old copies do not revive it");
        let reason = "n1's delete had not seen n2's write: the write stays";
        assert_eq!((outcomes[2].now, outcomes[2].why.as_str()), (Some("2"), reason));
        assert_eq!(outcomes.len(), 3);
    }
}
