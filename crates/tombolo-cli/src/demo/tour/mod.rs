//! `tombolo demo --tour`: a guided tour through partitions, merges and crashes.
//!
//! [`play`] runs the ten functions of `steps` in order, and passes each the same [`Tour`]. Later
//! steps depend on the keys and tables that earlier steps have left.
//!
//! Every step checks what it prints, so the tour is also an end-to-end test. [`Tour::execute`]
//! records each write to the table `default` in a [`History`]. [`Tour::check_equal`] then compares
//! every key on every node with the value that the history predicts.

mod history;
mod steps;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tombolo_node::Status;
use tombolo_node::status::TableStatus;

use super::cluster::Cluster;
use crate::client::{Api, Client, Reply};
use crate::interrupt::INTERRUPTED;
use crate::terminal::{Page, Tone, print_line, wants_colours};
use crate::text::{grouped, measured};
use crate::timeouts::DEMO_CONDITION_TIMEOUT;
use history::{History, Op};

const STEPS: [(&str, Step); 10] = [
    ("write on one node, read on all", steps::write_and_read),
    ("split the cluster with a network partition", steps::cut_links),
    ("write, overwrite and delete on both sides", steps::write_on_both_sides),
    ("heal", steps::heal_partition),
    ("kill a node and start it again", steps::crash_and_restart),
    ("the same partition under four conflict policies", steps::compare_policies),
    ("resolve a conflict by hand, and undo a merge", steps::resolve_and_undo),
    ("records that disappear with the node that wrote them", steps::hide_records),
    (
        "in a partition, a session stays writable while a strict lock is refused",
        steps::refuse_strict_lock,
    ),
    ("compare all nodes", steps::verify_all),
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
        let took = format!(", {} for the step", measured(step_started.elapsed()));
        Page::new(colours).part(Tone::Plain, "   ").part(Tone::Good, "held").line(took).print();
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
