use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tombolo_node::Status;
use tombolo_node::status::{ClusterState, NodeState};

use super::node::{Node, Plan};
use crate::client::{Client, Reply};
use crate::interrupt::Interrupt;

/// Time limit for every condition that the demo waits for.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
/// Time that nodes have for an orderly shutdown before they are killed.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);
/// Interval for checking conditions, and so the precision of the times shown.
const LOOK_EVERY: Duration = Duration::from_millis(3);
/// Log lines that are shown of a node that failed.
const SHOWN_LINES: usize = 12;

/// The node processes of the demo. Dropping the cluster stops them.
pub(super) struct Cluster {
    nodes: Vec<Node>,
    folder: PathBuf,
    interrupt: Interrupt,
}

impl Cluster {
    pub(super) fn start(plans: Vec<Plan>, interrupt: Interrupt) -> Result<Cluster> {
        let folder = make_folder().context("cannot create a directory for the logs")?;
        let mut cluster = Cluster { nodes: Vec::new(), folder, interrupt };
        for plan in plans {
            // If a node fails to start, `Drop` stops those that are already running.
            cluster.nodes.push(Node::start(plan, &cluster.folder)?);
        }
        Ok(cluster)
    }

    pub(super) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub(super) fn node_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }

    /// Directory of the logs.
    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// True once a signal has asked the demo to stop.
    pub(super) fn is_interrupted(&self) -> bool {
        self.interrupt.is_set()
    }

    /// The status of every running node, in order.
    pub(super) fn statuses(&self) -> Result<Vec<Status>> {
        self.nodes.iter().filter(|node| node.is_running()).map(Node::status).collect()
    }

    /// Waits until every node is ready and linked to every other.
    pub(super) fn wait_until_whole(&mut self, what: &str) -> Result<Duration> {
        let count = self.nodes.len();
        self.wait_until(what, PATIENCE, |views| views.iter().all(|view| is_whole(view, count)))
    }

    /// Waits until `holds` is true for the statuses of all running nodes. Returns the time it took.
    /// `what` names the condition in the error message.
    pub(super) fn wait_until(
        &mut self,
        what: &str,
        within: Duration,
        holds: impl Fn(&[Status]) -> bool,
    ) -> Result<Duration> {
        let began = Instant::now();
        loop {
            // Fail at once if a node has died: its log explains more than a timeout would.
            if let Some(death) = self.new_deaths().into_iter().next() {
                bail!(death);
            }
            // An error is ignored here, because a node that is starting does not answer yet.
            let views = self.statuses();
            if views.as_ref().is_ok_and(|views| holds(views)) {
                return Ok(began.elapsed());
            }
            ensure!(!self.is_interrupted(), "interrupted");
            ensure!(began.elapsed() <= within, self.why_not(what, within));
            thread::sleep(LOOK_EVERY);
        }
    }

    /// Waits until `redis` reads `value` in `table`, which stays selected.
    pub(super) fn wait_for_value(
        &self,
        redis: &mut Client,
        table: &str,
        key: &str,
        value: Option<&str>,
    ) -> Result<()> {
        let wanted = [Reply::Simple("OK".to_owned()), Reply::Bulk(value.map(str::to_owned))];
        let began = Instant::now();
        loop {
            let found = redis.pipeline(&[["SELECT", table], ["GET", key]])?;
            if found == wanted {
                return Ok(());
            }
            // Return an error instead of exiting on Ctrl-C, because the nodes must be stopped.
            ensure!(!self.is_interrupted(), "interrupted");
            ensure!(
                began.elapsed() <= PATIENCE,
                "SELECT {table} and GET {key}: still {found:?}, not {wanted:?}"
            );
            thread::sleep(LOOK_EVERY);
        }
    }

    /// An error message for a condition that did not come true: the verdict and the last log lines
    /// of every node.
    fn why_not(&self, what: &str, within: Duration) -> String {
        let mut text = format!("no {what} after {} s:", within.as_secs());
        for node in &self.nodes {
            let says = match node.status() {
                Ok(view) if view.ready => view.summary,
                Ok(view) => {
                    format!("{}; not ready: {}", view.summary, view.missing.join(", "))
                }
                Err(error) => error.to_string(),
            };
            text += &format!("\n{}: {says}\n{}", node.plan.name, node.last_log_lines(SHOWN_LINES));
        }
        text
    }

    /// Describes every node that ended since the last call, with its last log lines and advice.
    pub(super) fn new_deaths(&mut self) -> Vec<String> {
        let mut deaths = Vec::new();
        for node in &mut self.nodes {
            if let Some(how) = node.look() {
                // Include the end of the log, so that the user need not look for the file.
                deaths.push(format!(
                    "{} stopped unexpectedly: {how}. Its last log lines:\n{}\nStart it again \
                     with\n  {}",
                    node.plan.name,
                    node.last_log_lines(SHOWN_LINES),
                    node.command_line()
                ));
            }
        }
        deaths
    }

    /// Stops all nodes. Kills those that take too long.
    pub(super) fn end(&mut self) {
        // All nodes get the signal before any is awaited, so that they share one deadline.
        self.nodes.iter().for_each(Node::terminate);
        let deadline = Instant::now() + LEAVE_WITHIN;
        self.nodes.iter_mut().for_each(|node| node.wait(deadline));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.end();
    }
}

/// True if the node is ready and sees `count` nodes with links between all of them.
pub(super) fn is_whole(view: &Status, count: usize) -> bool {
    let up = view.nodes.iter().filter(|member| member.state == NodeState::Up).count();
    // The verdict on a cluster of one node is `alone`.
    let verdict = if count == 1 { ClusterState::Alone } else { ClusterState::Healthy };
    view.ready && view.cluster_state == verdict && up == count
}

/// Creates a directory for the logs among the temporary files. It is never removed, so that the
/// logs can be read later.
fn make_folder() -> io::Result<PathBuf> {
    let pid = std::process::id();
    for attempt in 0..100 {
        let folder = std::env::temp_dir().join(format!("tombolo-demo-{pid}-{attempt}"));
        // An earlier demo may have had the same process id.
        match std::fs::create_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => return made.map(|()| folder),
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}
