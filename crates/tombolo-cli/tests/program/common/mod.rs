//! Node processes for the tests: started on free ports, awaited with deadlines, killed on drop.

use std::fs::File;
use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::{Duration, Instant};
use tombolo_node::Status;
use tombolo_node::status::{ClusterState, NodeState};

use rustix::process::{
    Pid, Resource, Rlimit, Signal, WaitId, WaitIdOptions, getrlimit, kill_process, setrlimit,
    waitid,
};
use tempfile::TempDir;
use tombolo_cli::client::{Api, Client, HttpResponse, Reply, request};

/// Time limit of every wait. Generous, for a machine that is busy with other tests.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// Finds `count` consecutive free ports and returns the first. The range lies below the system's
/// ephemeral ports, and each test process starts at a different offset in the range.
///
/// A port is unbound until its node starts, and again while that node restarts. So that no other
/// test takes the port then, this process keeps the UDP port of the same number bound.
pub fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = (std::process::id() * 97 % 20_000) as u16;
    // With `cargo test`, all tests share one process, and reserve over a thousand ports.
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(10_240);
    if limit.current.is_some_and(|current| current < wanted) {
        _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit });
    }
    let reserve = |port| UdpSocket::bind(("127.0.0.1", port)).map(std::mem::forget).is_ok();
    let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    for _ in 0..1_000 {
        let offset = NEXT.fetch_add(count, Ordering::Relaxed);
        let first = 10_000 + (start + offset) % 20_000;
        if (first..first + count).all(|port| reserve(port) && is_free(port)) {
            return first;
        }
    }
    panic!("no free ports");
}

/// Waits until `poll` returns something. `what` appears in the message of a timeout.
pub fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "{what}: not in {WAIT_TIMEOUT:?}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Waits until `condition` returns true.
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}

/// The binary, without any variable in its environment that would configure it.
pub fn tombolo() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tombolo"));
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"TOMBOLO_") {
            command.env_remove(name);
        }
    }
    command.stdin(Stdio::null());
    command
}

/// A process with its output in a file. Killed when it is dropped.
pub struct Process {
    child: Child,
    log: PathBuf,
    _folder: TempDir,
}

impl Process {
    /// Starts `command` with stdout and stderr in one file.
    pub fn start(mut command: Command) -> Process {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        let file = File::create(&log).unwrap();
        command.stdout(file.try_clone().unwrap()).stderr(file);
        // The process's temporary files are removed with the directory.
        command.env("TMPDIR", folder.path());
        Process { child: command.spawn().unwrap(), log, _folder: folder }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()).into_owned()
    }

    /// Waits until the output contains `text`.
    pub fn wait_for_output(&self, text: &str) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !self.output().contains(text) {
            assert!(Instant::now() < deadline, "no `{text}` in\n{}", self.output());
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns the command line as the process list shows it.
    pub fn command_line(&self) -> String {
        std::fs::read_to_string(format!("/proc/{}/cmdline", self.child.id())).unwrap()
    }

    /// Sends a signal. After `STOP` it returns only when all threads have stopped.
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).unwrap();
        if signal == Signal::STOP {
            // The process stops only once the thread that receives the signal is scheduled. Until
            // then, its other threads keep running.
            let states = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(pid), states).unwrap();
        }
    }

    /// Waits for the end of the process.
    pub fn wait(&mut self) -> ExitStatus {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(Instant::now() < deadline, "it does not end:\n{}", self.output());
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("the output of process {}:\n{}", self.child.id(), self.output());
        }
    }
}

/// A `tombolo serve` process on free ports.
pub struct Node {
    pub process: Process,
    pub ports: u16,
}

impl Node {
    /// Starts a node on three free ports, with additional `arguments`.
    pub fn start(name: &str, arguments: &[&str]) -> Node {
        Node::start_on(free_ports(3), name, arguments)
    }

    /// Starts a node on the port `ports` (Redis) and the two after it (HTTP, cluster).
    pub fn start_on(ports: u16, name: &str, arguments: &[&str]) -> Node {
        let mut command = tombolo();
        command.arg("serve").args(addresses(ports)).args(["--name", name]).args(arguments);
        Node { process: Process::start(command), ports }
    }

    pub fn resp(&self) -> String {
        format!("127.0.0.1:{}", self.ports)
    }

    pub fn http(&self) -> String {
        format!("127.0.0.1:{}", self.ports + 1)
    }

    pub fn cluster(&self) -> String {
        format!("127.0.0.1:{}", self.ports + 2)
    }

    pub fn request(&self, method: &str, path: &str) -> HttpResponse {
        request(&self.http(), method, path, WAIT_TIMEOUT).unwrap()
    }

    pub fn status(&self) -> Option<Status> {
        Api::new(&self.http()).status(WAIT_TIMEOUT).ok()
    }

    pub fn wait_until_ready(&self) {
        wait_until("ready", || self.status().is_some_and(|view| view.ready));
    }

    pub fn call(&self, command: &[&str]) -> Reply {
        Client::connect(&self.resp(), WAIT_TIMEOUT).unwrap().call(command).unwrap()
    }
}

/// The flags for three consecutive ports.
pub fn addresses(ports: u16) -> Vec<String> {
    let flags = ["--resp", "--http", "--listen"].into_iter().zip(ports..);
    flags.flat_map(|(flag, port)| [flag.to_owned(), format!("127.0.0.1:{port}")]).collect()
}

/// Starts three nodes and waits until they form a cluster.
pub fn trio(arguments: &[&str]) -> [Node; 3] {
    let ports = [free_ports(3), free_ports(3), free_ports(3)];
    let join = ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    let all: Vec<&str> = ["--join", &join].into_iter().chain(arguments.iter().copied()).collect();
    let nodes =
        [0, 1, 2].map(|index| Node::start_on(ports[index], &format!("n{}", index + 1), &all));
    wait_until_healthy(&nodes);
    nodes
}

/// Waits until all nodes are linked to each other and all tables are complete.
pub fn wait_until_healthy(nodes: &[Node]) {
    let up = |view: &Status| view.nodes.iter().filter(|it| it.state == NodeState::Up).count();
    let mut reported = None;
    wait_until("healthy", || {
        let unhealthy = nodes.iter().map(Node::status).find(|view| {
            !view.as_ref().is_some_and(|it| {
                it.ready && it.cluster_state == ClusterState::Healthy && up(it) == nodes.len()
            })
        });
        // The output of a failed test then shows what the cluster was waiting for.
        let summary = unhealthy.iter().flatten().next().map(|it| it.summary.clone());
        if let Some(summary) = summary.filter(|it| reported.as_ref() != Some(it)) {
            eprintln!("{summary}");
            reported = Some(summary);
        }
        unhealthy.is_none()
    });
}

/// Waits until all tables of all nodes are equal. Returns their names, sizes and fingerprints.
pub fn wait_until_equal(nodes: &[Node]) -> Vec<(String, usize, u64)> {
    wait_for("equal tables", || {
        let fingerprints = nodes.iter().map(|node| {
            let tables = node.status()?.tables.into_iter();
            Some(tables.map(|it| (it.name, it.records, it.fingerprint)).collect::<Vec<_>>())
        });
        let fingerprints: Option<Vec<_>> = fingerprints.collect();
        let fingerprints = fingerprints?;
        let equal = fingerprints.windows(2).all(|pair| pair[0] == pair[1]);
        equal.then(|| fingerprints[0].clone())
    })
}
