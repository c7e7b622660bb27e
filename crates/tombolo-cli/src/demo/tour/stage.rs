//! The cluster of a tour, and the actions and checks that all steps use.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tombolo_node::Status;
use tombolo_node::status::TableStatus;

use super::story::{Op, Story};
use crate::client::{Api, Client, Reply};
use crate::demo::cluster::{Cluster, PATIENCE};
use crate::terminal::print_line;
use crate::text::grouped;

/// Commands per pipeline; see [`Client::pipeline`].
const BATCH: usize = 500;

/// State shared by the steps.
pub(super) struct Tour<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) began: Instant,
    pub(super) story: Story,
}

impl Tour<'_> {
    pub(super) fn count(&self) -> usize {
        self.cluster.nodes().len()
    }

    pub(super) fn name(&self, node: usize) -> &str {
        &self.cluster.nodes()[node].plan.name
    }

    pub(super) fn names(&self, nodes: std::ops::Range<usize>) -> String {
        nodes.map(|node| self.name(node)).collect::<Vec<_>>().join(" ")
    }

    /// The indexes of the nodes on each side of the split.
    pub(super) fn sides(&self) -> [std::ops::Range<usize>; 2] {
        // With an odd number the right side is larger, as the case of `larger_side_wins` expects.
        let half = self.count() / 2;
        [0..half, half..self.count()]
    }

    pub(super) fn redis(&self, node: usize) -> Result<Client> {
        self.cluster.nodes()[node].redis()
    }

    pub(super) fn api(&self, node: usize) -> Api {
        self.cluster.nodes()[node].api()
    }

    /// Waits until `holds` is true for the statuses of all running nodes.
    pub(super) fn wait_until(
        &mut self,
        what: &str,
        holds: impl Fn(&[Status]) -> bool,
    ) -> Result<Duration> {
        self.cluster.wait_until(what, PATIENCE, holds)
    }

    /// Ends the cuts of all nodes.
    pub(super) fn heal(&self) -> Result<()> {
        self.cluster.nodes().iter().try_for_each(|node| node.drill("heal"))
    }

    /// Executes `op` on `key` at `node`, and records it in the story. Returns the time it took.
    pub(super) fn act(&mut self, node: usize, key: &str, op: Op) -> Result<Duration> {
        self.act_on_many(node, &[key.to_owned()], &op)
    }

    /// Executes `op` on each of `keys` at `node`, in pipelines. Returns the time for all.
    pub(super) fn act_on_many(
        &mut self,
        node: usize,
        keys: &[String],
        op: &Op,
    ) -> Result<Duration> {
        let mut redis = self.redis(node)?;
        let mut took = Duration::ZERO;
        for batch in keys.chunks(BATCH) {
            let at = self.began.elapsed();
            let commands: Vec<Vec<String>> = batch.iter().map(|key| op.command(key)).collect();
            let began = Instant::now();
            let replies = redis.pipeline(&commands);
            // Stop the clock here, to exclude the time for checking the replies.
            took += began.elapsed();
            let replies = replies.with_context(|| format!("on {}", self.name(node)))?;
            for (key, reply) in batch.iter().zip(replies) {
                let checked = op.check(&reply);
                checked.with_context(|| format!("{op} {key} on {}", self.name(node)))?;
                // Record the change only after success, because a refused command changed nothing.
                self.story.note(at, node, key, op.clone());
            }
        }
        Ok(took)
    }

    /// Checks that every node holds exactly the records that the tour's history predicts. Returns
    /// the number of values compared.
    pub(super) fn check_all_values(&self) -> Result<u64> {
        let expected = self.story.expected();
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
            for batch in all.chunks(BATCH) {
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
    pub(super) fn tell_equal(&mut self) -> Result<()> {
        // After a merge the leader writes the outcomes of conflicts, which change the fingerprint.
        self.wait_until("equal tables", are_equal)?;
        let views = self.cluster.statuses()?;
        let table = views.first().and_then(default_table).context("there is no table")?;
        let compared = self.check_all_values()?;
        tell(format!(
            "equal on all nodes: {} records, fingerprint {:016x}; {} values are as expected",
            grouped(table.records as u64),
            table.fingerprint,
            grouped(compared)
        ));
        Ok(())
    }
}

/// Prints an indented line of a step.
pub(super) fn tell(line: impl AsRef<str>) {
    print_line(format!("   {}", line.as_ref()));
}

pub(super) fn table<'a>(view: &'a Status, name: &str) -> Option<&'a TableStatus> {
    view.tables.iter().find(|table| table.name == name)
}

pub(super) fn default_table(view: &Status) -> Option<&TableStatus> {
    table(view, "default")
}

/// True if all nodes have the same number of records and the same fingerprint.
pub(super) fn are_equal(views: &[Status]) -> bool {
    // The fingerprint covers all values, so it and the record count are enough to compare tables.
    let prints: Option<Vec<_>> = views
        .iter()
        .map(|view| default_table(view).map(|table| (table.records, table.fingerprint)))
        .collect();
    prints.is_some_and(|prints| prints.windows(2).all(|pair| pair[0] == pair[1]))
}
