use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use tombolo_node::Status;

use crate::client::{Api, Client};

/// Number of bytes read from the end of a log.
const LOG_TAIL: u64 = 16 * 1024;
/// Time limit for a request to a node.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time limit for a write. Must be longer than the node's own wait for acknowledgements.
const WRITE_PATIENCE: Duration = Duration::from_secs(10);

/// The path by which this program was called. A build from source is not on the `PATH`, so that its
/// bare name would not work in the commands that are suggested.
pub(super) fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "tombolo".to_owned())
}

/// Name and addresses of one node.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) name: String,
    pub(super) resp: String,
    pub(super) http: String,
    pub(super) cluster: String,
    /// Addresses under which the other nodes are dialled.
    pub(super) others: Vec<String>,
    /// Place of the node, in a demo with sites.
    pub(super) place: Option<Place>,
}

/// Place of a node in a demo with sites.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) zone: String,
    /// Address of the relay in front of the cluster port. The node advertises it.
    pub(super) relay: String,
}

/// The address of a port of the node with the index `node`.
pub(super) fn address(base_port: u16, node: u16, offset: u16) -> String {
    format!("127.0.0.1:{}", base_port + 10 * node + offset)
}

impl Plan {
    /// Plans `count` nodes. Each has three consecutive ports, ten higher than those of the node
    /// before.
    pub(super) fn all(count: u16, base_port: u16) -> Vec<Plan> {
        let at = |node: u16, offset: u16| address(base_port, node, offset);
        let plan = |node: u16| Plan {
            name: format!("n{}", node + 1),
            resp: at(node, 0),
            http: at(node, 1),
            cluster: at(node, 2),
            others: (0..count).filter(|other| *other != node).map(|it| at(it, 2)).collect(),
            place: None,
        };
        (0..count).map(plan).collect()
    }

    /// The arguments of the process. None of them contains a space.
    fn arguments(&self) -> String {
        // The tour cuts links, which a node allows only with `--fault-injection`.
        let Plan { name, resp, http, cluster, others, place } = self;
        let join =
            if others.is_empty() { String::new() } else { format!(" --join {}", others.join(",")) };
        let zonal = place.as_ref().map_or_else(String::new, |Place { zone, relay }| {
            format!(" --zone {zone} --advertise {relay} --consistency zonal --failover-scope site")
        });
        let ports = format!("--resp {resp} --http {http} --listen {cluster}");
        format!("serve --name {name} {ports}{join}{zonal} --fault-injection")
    }
}

/// A node of the demo: a child process that ends together with the demo.
pub(super) struct Node {
    pub(super) plan: Plan,
    log: PathBuf,
    data: PathBuf,
    child: Child,
    ended: Option<ExitStatus>,
}

impl Node {
    pub(super) fn start(plan: Plan, folder: &Path) -> Result<Node> {
        let log = folder.join(format!("{}.log", plan.name));
        let data = folder.join(&plan.name);
        let spawned = spawn(&plan, &log, &data);
        let child = spawned.with_context(|| format!("cannot start the node {}", plan.name))?;
        Ok(Node { plan, log, data, child, ended: None })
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
    pub(super) fn look(&mut self) -> Option<String> {
        if self.ended.is_some() {
            return None;
        }
        let status = self.child.try_wait().ok().flatten()?;
        self.ended = Some(status);
        Some(in_words(status))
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
            if self.look().is_none() {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        if self.is_running() {
            self.kill();
        }
    }

    pub(super) fn status(&self) -> Result<Status> {
        Ok(self.api().status(PATIENCE)?)
    }

    pub(super) fn api(&self) -> Api {
        Api::new(&self.plan.http)
    }

    pub(super) fn redis(&self) -> Result<Client> {
        Client::connect(&self.plan.resp, WRITE_PATIENCE)
            .with_context(|| format!("cannot connect to {} at {}", self.plan.name, self.plan.resp))
    }

    /// Starts a drill on this node.
    pub(super) fn drill(&self, path: &str) -> Result<()> {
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

impl Drop for Node {
    fn drop(&mut self) {
        if self.is_running() {
            self.kill();
        }
        // Only the log is kept. A node that failed to start may have made no directory.
        let _ = std::fs::remove_dir_all(&self.data);
    }
}

fn spawn(plan: &Plan, log: &Path, data: &Path) -> io::Result<Child> {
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

fn in_words(status: ExitStatus) -> String {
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
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
