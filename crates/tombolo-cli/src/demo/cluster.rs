//! The node processes of the demo: starts them, polls their status, and stops them.
//!
//! A [`NodePlan`] has the name and ports of a node, and a [`NodeProcess`] is the running child
//! process. The [`Cluster`] owns all of them.
//!
//! No node outlives the demo. After an error or Ctrl-C, dropping the `Cluster` stops the nodes. If
//! the demo itself is killed, each node sees its standard input close, and stops by itself.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tombolo_node::Status;
use tombolo_node::status::{ClusterState, NodeState};

use crate::client::{Api, Client, Reply};
use crate::interrupt::Interrupt;
use crate::timeouts::{
    DEMO_CONDITION_TIMEOUT, DEMO_EXIT_POLL_INTERVAL, DEMO_POLL_INTERVAL, DEMO_SHUTDOWN_TIMEOUT,
    DEMO_STATUS_TIMEOUT, DEMO_WRITE_TIMEOUT,
};

/// Log lines that are shown of a node that failed.
const SHOWN_LINES: usize = 12;

/// Number of bytes read from the end of a log.
const LOG_TAIL_BYTES: u64 = 16 * 1024;

/// The node processes of the demo. Dropping the cluster stops them.
pub(super) struct Cluster {
    nodes: Vec<NodeProcess>,
    folder: PathBuf,
    interrupt: Interrupt,
}

impl Cluster {
    pub(super) fn start(plans: Vec<NodePlan>, interrupt: Interrupt) -> Result<Cluster> {
        let folder = make_folder().context("cannot create a directory for the logs")?;
        let mut cluster = Cluster { nodes: Vec::new(), folder, interrupt };
        for plan in plans {
            // If a node fails to start, `Drop` stops those that are already running.
            cluster.nodes.push(NodeProcess::start(plan, &cluster.folder)?);
        }
        Ok(cluster)
    }

    pub(super) fn nodes(&self) -> &[NodeProcess] {
        &self.nodes
    }

    pub(super) fn node_mut(&mut self, index: usize) -> &mut NodeProcess {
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
        self.nodes.iter().filter(|node| node.is_running()).map(NodeProcess::status).collect()
    }

    /// Waits until every node is ready and linked to every other.
    pub(super) fn wait_until_healthy(&mut self, what: &str) -> Result<Duration> {
        let count = self.nodes.len();
        self.wait_until(what, DEMO_CONDITION_TIMEOUT, |statuses| {
            statuses.iter().all(|status| is_healthy(status, count))
        })
    }

    /// Waits until `condition` is true for the statuses of all running nodes, and returns the time
    /// that took. Fails after `timeout`, on Ctrl-C, or if a node dies. `what` names the condition
    /// in the error message.
    pub(super) fn wait_until(
        &mut self,
        what: &str,
        timeout: Duration,
        condition: impl Fn(&[Status]) -> bool,
    ) -> Result<Duration> {
        let started = Instant::now();
        loop {
            // Fail at once if a node has died: its log explains more than a timeout would.
            if let Some(exit_message) = self.new_exits().into_iter().next() {
                bail!(exit_message);
            }
            // An error is ignored here, because a node that is starting does not respond yet.
            let statuses = self.statuses();
            if statuses.as_ref().is_ok_and(|statuses| condition(statuses)) {
                return Ok(started.elapsed());
            }
            ensure!(!self.is_interrupted(), "interrupted");
            ensure!(started.elapsed() <= timeout, self.timeout_message(what, timeout));
            thread::sleep(DEMO_POLL_INTERVAL);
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
        let started = Instant::now();
        loop {
            let found = redis.pipeline(&[["SELECT", table], ["GET", key]])?;
            if found == wanted {
                return Ok(());
            }
            // Return an error instead of exiting on Ctrl-C, because the nodes must be stopped.
            ensure!(!self.is_interrupted(), "interrupted");
            ensure!(
                started.elapsed() <= DEMO_CONDITION_TIMEOUT,
                "SELECT {table} and GET {key}: still {found:?}, not {wanted:?}"
            );
            thread::sleep(DEMO_POLL_INTERVAL);
        }
    }

    /// Builds the error message for a timeout, with the status summary and the last log lines of
    /// every node.
    fn timeout_message(&self, what: &str, timeout: Duration) -> String {
        let mut text = format!("no {what} after {} s:", timeout.as_secs());
        for node in &self.nodes {
            let state = match node.status() {
                Ok(status) if status.ready => status.summary,
                Ok(status) => {
                    format!("{}; not ready: {}", status.summary, status.missing.join(", "))
                }
                Err(error) => error.to_string(),
            };
            text += &format!("\n{}: {state}\n{}", node.plan.name, node.last_log_lines(SHOWN_LINES));
        }
        text
    }

    /// Describes every node that ended since the last call, with its last log lines and advice.
    pub(super) fn new_exits(&mut self) -> Vec<String> {
        let mut exits = Vec::new();
        for node in &mut self.nodes {
            if let Some(how) = node.poll_exit() {
                // Include the end of the log, so that the user need not look for the file.
                exits.push(format!(
                    "{} stopped unexpectedly: {how}. Its last log lines:\n{}\nStart it again \
                     with\n  {}",
                    node.plan.name,
                    node.last_log_lines(SHOWN_LINES),
                    node.command_line()
                ));
            }
        }
        exits
    }

    /// Stops all nodes. Kills those that take too long.
    pub(super) fn end(&mut self) {
        // All nodes get the signal before any is awaited, so that they share one deadline.
        self.nodes.iter().for_each(NodeProcess::terminate);
        let deadline = Instant::now() + DEMO_SHUTDOWN_TIMEOUT;
        self.nodes.iter_mut().for_each(|node| node.wait(deadline));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.end();
    }
}

/// True if the node is ready and sees `count` nodes with links between all of them.
pub(super) fn is_healthy(status: &Status, count: usize) -> bool {
    let up = status.nodes.iter().filter(|node| node.state == NodeState::Up).count();
    // A cluster of one node has the state `alone`.
    let healthy_state = if count == 1 { ClusterState::Alone } else { ClusterState::Healthy };
    status.ready && status.cluster_state == healthy_state && up == count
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

/// Returns the path by which this binary was started, for use in suggested commands. The bare name
/// would not work for a build from source, which is not on the `PATH`.
pub(super) fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "tombolo".to_owned())
}

/// Name and addresses of one node.
#[derive(Clone, Debug)]
pub(super) struct NodePlan {
    pub(super) name: String,
    pub(super) resp: String,
    pub(super) http: String,
    pub(super) cluster: String,
    /// The addresses at which this node dials the other nodes.
    pub(super) others: Vec<String>,
    /// Set only in a demo with sites.
    pub(super) placement: Option<SitePlacement>,
}

/// The zone and the relay of a node, in a demo with sites.
#[derive(Clone, Debug)]
pub(super) struct SitePlacement {
    pub(super) zone: String,
    /// Address of the relay in front of the cluster port. The node advertises it.
    pub(super) relay: String,
}

/// The address of a port of the node with the index `node`.
pub(super) fn address(base_port: u16, node: u16, offset: u16) -> String {
    format!("127.0.0.1:{}", base_port + 10 * node + offset)
}

impl NodePlan {
    /// Plans `count` nodes. Each has three consecutive ports, ten higher than those of the node
    /// before.
    pub(super) fn all(count: u16, base_port: u16) -> Vec<NodePlan> {
        let at = |node: u16, offset: u16| address(base_port, node, offset);
        let plan = |node: u16| NodePlan {
            name: format!("n{}", node + 1),
            resp: at(node, 0),
            http: at(node, 1),
            cluster: at(node, 2),
            others: (0..count).filter(|other| *other != node).map(|it| at(it, 2)).collect(),
            placement: None,
        };
        (0..count).map(plan).collect()
    }

    /// The arguments of the process. None of them contains a space.
    fn arguments(&self) -> String {
        // The tour cuts links, which a node allows only with `--fault-injection`.
        let NodePlan { name, resp, http, cluster, others, placement } = self;
        // A node expects as many nodes as `--join` has addresses, so the list includes its own.
        let own = placement.as_ref().map_or(cluster, |placement| &placement.relay);
        let join = if others.is_empty() {
            String::new()
        } else {
            format!(" --join {own},{}", others.join(","))
        };
        let zonal = placement.as_ref().map_or_else(String::new, |SitePlacement { zone, relay }| {
            format!(" --zone {zone} --advertise {relay} --consistency zonal --failover-scope site")
        });
        let ports = format!("--resp {resp} --http {http} --listen {cluster}");
        format!("serve --name {name} {ports}{join}{zonal} --fault-injection")
    }
}

/// A node of the demo: a child process that ends together with the demo.
pub(super) struct NodeProcess {
    pub(super) plan: NodePlan,
    log: PathBuf,
    data: PathBuf,
    child: Child,
    ended: Option<ExitStatus>,
}

impl NodeProcess {
    pub(super) fn start(plan: NodePlan, folder: &Path) -> Result<NodeProcess> {
        let log = folder.join(format!("{}.log", plan.name));
        let data = folder.join(&plan.name);
        let spawned = spawn(&plan, &log, &data);
        let child = spawned.with_context(|| format!("cannot start the node {}", plan.name))?;
        Ok(NodeProcess { plan, log, data, child, ended: None })
    }

    /// The command that starts this node by hand.
    pub(super) fn command_line(&self) -> String {
        format!("{} {} --data-dir {}", program(), self.plan.arguments(), self.data.display())
    }

    /// Starts the process again after it ended, with an empty data directory.
    pub(super) fn restart(&mut self) -> Result<()> {
        std::fs::remove_dir_all(&self.data).context("cannot empty the data directory")?;
        let child = spawn(&self.plan, &self.log, &self.data);
        self.child = child.with_context(|| format!("cannot start {} again", self.plan.name))?;
        self.ended = None;
        Ok(())
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// True if the process was running when it was last checked.
    pub(super) fn is_running(&self) -> bool {
        self.ended.is_none()
    }

    /// Checks the process. If it has ended since the last check, returns a description of its end.
    pub(super) fn poll_exit(&mut self) -> Option<String> {
        if self.ended.is_some() {
            return None;
        }
        let status = self.child.try_wait().ok().flatten()?;
        self.ended = Some(status);
        Some(describe_exit(status))
    }

    /// Kills the process with SIGKILL, which simulates a crash.
    pub(super) fn kill(&mut self) {
        // Both calls only fail if the process has ended already, which is fine.
        let _ = self.child.kill();
        self.ended = self.child.wait().ok();
    }

    /// Asks the process to shut down cleanly, with SIGTERM.
    pub(super) fn terminate(&self) {
        if self.is_running() {
            // The process may have ended since it was last checked.
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        }
    }

    /// Waits until `deadline` for the process to end, then kills it.
    pub(super) fn wait(&mut self, deadline: Instant) {
        // The standard library has no wait with a time limit.
        while self.is_running() && Instant::now() < deadline {
            if self.poll_exit().is_none() {
                std::thread::sleep(DEMO_EXIT_POLL_INTERVAL);
            }
        }
        if self.is_running() {
            self.kill();
        }
    }

    pub(super) fn status(&self) -> Result<Status> {
        Ok(self.api().status(DEMO_STATUS_TIMEOUT)?)
    }

    pub(super) fn api(&self) -> Api {
        Api::new(&self.plan.http)
    }

    pub(super) fn redis(&self) -> Result<Client> {
        Client::connect(&self.plan.resp, DEMO_WRITE_TIMEOUT)
            .with_context(|| format!("cannot connect to {} at {}", self.plan.name, self.plan.resp))
    }

    /// Posts a fault injection request to this node. `path` is, for example, `cut?peer=n2` or
    /// `heal`.
    pub(super) fn inject_fault(&self, path: &str) -> Result<()> {
        let done = self.api().upload(&format!("fault-injection/{path}"), io::empty(), 0);
        done.map(drop).with_context(|| format!("fault injection {path} on {}", self.plan.name))
    }

    /// The last `count` lines of the log, each prefixed with the node's name.
    pub(super) fn last_log_lines(&self, count: usize) -> String {
        let text = tail(&self.log).unwrap_or_else(|error| format!("no log: {error}"));
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(count)..];
        let marked: Vec<String> =
            last.iter().map(|line| format!("  {} | {line}", self.plan.name)).collect();
        marked.join("\n")
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if self.is_running() {
            self.kill();
        }
        // Only the log is kept. A node that failed to start may have made no directory.
        let _ = std::fs::remove_dir_all(&self.data);
    }
}

fn spawn(plan: &NodePlan, log: &Path, data: &Path) -> io::Result<Child> {
    // Append, so that a restart keeps the log of the previous process.
    let log = OpenOptions::new().create(true).append(true).open(log)?;
    let mut command = Command::new(std::env::current_exe()?);
    // The user's own `TOMBOLO_` variables must not configure the demo's nodes.
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"TOMBOLO_") {
            command.env_remove(name);
        }
    }
    command
        .args(plan.arguments().split(' '))
        .arg("--data-dir")
        .arg(data)
        // The node's standard input is a pipe from this process. It closes when this process ends,
        // even by SIGKILL. Other nodes do not inherit this process's end of the pipe.
        .arg("--exit-with-parent")
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        // With a separate process group, Ctrl-C reaches only the demo, which then stops the nodes
        // cleanly.
        .process_group(0)
        .spawn()
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, Some(9)) => "killed by SIGKILL".to_owned(),
        (None, Some(signal)) => format!("killed by signal {signal}"),
        (None, None) => "no known reason".to_owned(),
    }
}

fn tail(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
