//! `tombolo serve`: runs one node with its Redis and HTTP servers, until a signal stops it.
//!
//! This file does what depends on the real process: it reads the configuration, starts the log and
//! the runtime, measures the limits of the machine, and listens for signals. It then calls
//! [`node()`], which starts the node and its servers. The node simulator calls that function
//! directly, so the simulated nodes start in the same way as real ones.
//!
//! # Resources
//!
//! A node's limits on connections and memory are derived from the limits of its process. Running
//! out of file descriptors would break the links and the snapshots, so clients get only a share of
//! the descriptors. Running out of memory would get the process killed, so `--max-memory 70%`
//! refers to the smallest of the machine's memory, the cgroup limits and the resource limits.
//!
//! # The log
//!
//! The log goes to stderr. Logging must never stop or slow down the node. So a separate thread
//! writes the lines, the queue in front of that thread is bounded, and write errors are ignored. A
//! full disk, a closed stderr or a pipe that nobody reads costs log lines and nothing else.

mod node;

pub use node::{NodeResources, node};

use std::fmt::{self, Debug};
use std::fs;
use std::io::{self, IsTerminal, Write};
use std::num::NonZeroUsize;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, available_parallelism};

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::system::sysinfo;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tombolo_node::{CountedSystem, StartError};
use tracing::field::Field;
use tracing::{Level, debug, error, info, warn};
use tracing_subscriber::Layer;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::args::ServeArgs;
use crate::config::{Config, MaxMemory, Sources};
use crate::exit::{Exit, NOT_STARTED};
use crate::terminal::{print_error, printable};
use crate::text::bytes;
use crate::timeouts::{LOG_FLUSH_TIMEOUT, RUNTIME_SHUTDOWN_TIMEOUT};

/// Runs `tombolo serve`.
pub fn run(args: &ServeArgs) -> Exit {
    // This comes first, because a configuration from a pipe can be read only once.
    args.settings.hide_secrets();
    let sources = Sources::of_process(args.config.as_deref(), &args.settings)?;
    let config = Config::new(&sources)?;
    let log = start_log(&config.log, config.log_json);
    sources.ignored_values(&config).iter().for_each(|line| warn!("{line}"));
    if config.data_dir.is_none() {
        info!(
            "no data directory (--data-dir): this node saves nothing to disk, and starts empty \
             unless another node has the data"
        );
    }
    let ended = run_node(&config, args.exit_with_parent);
    let code = match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(mut error) => {
            if let Some(cannot_listen) = error.downcast_mut::<node::ListenError>() {
                cannot_listen.name_source(&sources);
            }
            error!("{error:#}");
            if !tracing::enabled!(tracing::Level::ERROR) {
                // With the log off, the reason must still be visible somewhere.
                print_error(format!("{error:#}"));
            }
            match error.downcast_ref() {
                // These are configuration errors that span several values, so only the library
                // detects them.
                Some(StartError::Detector | StartError::TooMany { .. }) => NOT_STARTED.into(),
                _ => ExitCode::FAILURE,
            }
        }
    };
    log.finish();
    Ok(code)
}

fn run_node(config: &Config, exit_with_parent: bool) -> anyhow::Result<()> {
    // Use half of the CPUs by default. The other half is for the kernel's work on the sockets, and
    // for long commands.
    let half = available_parallelism().map_or(1, |processors| processors.get() / 2).min(8);
    let threads = NonZeroUsize::new(config.threads.unwrap_or(half)).unwrap_or(NonZeroUsize::MIN);
    let runtime = tombolo_node::runtime(threads).context("cannot start the runtime")?;
    let resources = NodeResources {
        connections: Connections::allowed(config.max_clients),
        memory: granted_memory(),
        max_memory: memory_limit(config.max_memory),
        host_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
    };
    if let Some(bytes) = resources.max_memory {
        CountedSystem::fit(bytes, threads.get());
    }
    let ended = runtime.block_on(async {
        let signals = Signals::listen(exit_with_parent).context("cannot listen to signals")?;
        let signals = &tokio::sync::Mutex::new(signals);
        node(config, &resources, || async { signals.lock().await.next().await }).await
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    ended
}

/// The events that ask the node to stop.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    parent_ended: Arc<Notify>,
}

impl Signals {
    /// Starts to listen. With `to_parent`, the end of the parent process is such an event, too.
    fn listen(to_parent: bool) -> io::Result<Self> {
        let parent_ended = Arc::default();
        if to_parent {
            watch_parent(Arc::clone(&parent_ended));
        }
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { interrupt, terminate: signal(SignalKind::terminate())?, parent_ended })
    }

    /// Resolves each time the node is asked to stop.
    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => info!("SIGINT: shutting down"),
            _ = self.terminate.recv() => info!("SIGTERM: shutting down"),
            () = self.parent_ended.notified() => info!("the parent process ended: shutting down"),
        }
    }
}

/// Notifies `ended` when standard input closes. The parent process holds the other end of that
/// pipe, so this detects its end by any cause, even SIGKILL.
fn watch_parent(ended: Arc<Notify>) {
    // A separate thread, because a pending read of tokio's stdin would block the runtime's
    // shutdown.
    let watch = move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        ended.notify_one();
    };
    if thread::Builder::new().name("tombolo-parent".to_owned()).spawn(watch).is_err() {
        warn!(
            "cannot start a thread to watch the parent process: this node will keep running after \
             the parent ends"
        );
    }
}

// Resources.

/// Maximum number of HTTP connections, if enough file descriptors are available.
const MAX_HTTP_CONNECTIONS: usize = 256;
/// File descriptors reserved for links to other nodes, snapshots and similar uses.
const RESERVED_FILES: usize = 512;

/// Memory below which a node can hardly start.
const MIN_MEMORY: u64 = 32 << 20;

/// Connection limits, so that clients cannot use up the file descriptors that links and health
/// checks need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connections {
    /// Clients of the Redis port and the Sentinel.
    pub redis: usize,
    /// Clients of the HTTP port.
    pub http: usize,
}

impl Connections {
    /// Divides the available file descriptors between the servers. Redis clients get at most
    /// `wanted`.
    fn allowed(wanted: usize) -> Connections {
        let files = raise_open_files();
        let allowed = Connections::of(files, wanted);
        if allowed.redis < wanted {
            let redis = allowed.redis;
            warn!(
                "at most {redis} Redis clients can connect, not {wanted}, because the limit of \
                 open files is {files}: raise it with `ulimit -Hn`, or lower --max-clients"
            );
        }
        allowed
    }

    fn of(files: usize, wanted: usize) -> Connections {
        // With few file descriptors these shares shrink, so that more than half remain for Redis
        // clients.
        let http = MAX_HTTP_CONNECTIONS.min(files / 8);
        let reserved = RESERVED_FILES.min(files / 3);
        // The two shares are less than half of all descriptors, so the subtraction cannot
        // underflow.
        Connections { redis: wanted.min(files - http - reserved), http }
    }
}

/// Raises the soft limit of open files to the hard limit, and returns it. The usual soft limit of
/// 1024 protects programs that use `select`; here it would only refuse the thousandth client.
fn raise_open_files() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let mut limit = current;
    if current != maximum {
        let raised = Rlimit { current: maximum, maximum };
        match setrlimit(Resource::Nofile, raised) {
            Ok(()) => {
                debug!("raised the limit of open files from {current:?} to {maximum:?}");
                limit = maximum;
            }
            Err(error) => warn!("cannot raise the limit of open files ({current:?}): {error}"),
        }
    }
    // `None` means that the number of open files is unlimited.
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Returns the node's memory limit in bytes, or `None` for no limit, and logs it.
fn memory_limit(setting: MaxMemory) -> Option<u64> {
    let granted = granted_memory();
    let system = bytes(granted);
    let limit = match setting {
        MaxMemory::Unlimited => {
            warn!(
                "--max-memory is unlimited: the operating system kills this node if it uses \
                 {system}"
            );
            return None;
        }
        MaxMemory::Bytes(count) => count,
        MaxMemory::Percent(percent) => granted / 100 * u64::from(percent),
    };
    info!(
        "memory limit: {} of {system} available (--max-memory); at the limit, writes that need \
         more memory are refused",
        bytes(limit)
    );
    // Both cases are only warnings, because a container may be given more memory later.
    if limit > granted {
        warn!(
            "--max-memory is more than the {system} available to this process, so the operating \
             system may kill the node. Lower --max-memory"
        );
    } else if limit < MIN_MEMORY {
        warn!(
            "--max-memory leaves little memory for data: a node needs about {}. Raise \
             --max-memory",
            bytes(MIN_MEMORY)
        );
    }
    Some(limit)
}

/// Returns the memory that this process can use: that of the machine, or less by the limits of its
/// control groups and its resource limits.
fn granted_memory() -> u64 {
    let system = sysinfo();
    let machine = system.totalram.saturating_mul(system.mem_unit.into());
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let groups = cgroup_limits(Path::new("/sys/fs/cgroup"), &groups);
    let resources = [Resource::As, Resource::Data].map(|kind| getrlimit(kind).current);
    let limits = groups.into_iter().chain(resources.into_iter().flatten());
    limits.fold(machine, u64::min)
}

/// Returns the memory limits of this process's control groups and their ancestors. `groups` is the
/// text of `/proc/self/cgroup`.
fn cgroup_limits(root: &Path, groups: &str) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        // A line has the number of the hierarchy, its controllers, and the path of the group.
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, file) = match controllers {
            // Version 2 of control groups names no controllers.
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => continue,
        };
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            // Without a limit, the file is missing or contains `max`.
            let limit = fs::read_to_string(root.join(group).join(file));
            limits.extend(limit.ok().and_then(|limit| limit.trim().parse::<u64>().ok()));
        }
    }
    limits
}

// The log.

/// Maximum number of queued log lines. Further lines are dropped.
const MAX_QUEUED_LINES: usize = 4096;
/// Target of the messages of the Raft library.
const RAFT: &str = "openraft";

/// Starts the log. `filter` selects the messages. With `json` each line is a JSON object.
fn start_log(filter: &Targets, json: bool) -> LogQueue {
    let (sender, receiver) = sync_channel(MAX_QUEUED_LINES);
    let lost = Arc::new(AtomicU64::new(0));
    let queue = LogQueue { sender, lost: lost.clone() };
    let writes = move || write_queued(&receiver, &lost, &mut io::stderr());
    if thread::Builder::new().name("tombolo-log".to_owned()).spawn(writes).is_err() {
        // Without the thread, the queue fills up and all lines are lost. The node still runs.
        let _ = writeln!(
            io::stderr(),
            "tombolo: cannot start a thread for the log, so there is no log"
        );
    }
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let writer = queue.clone();
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(io::stderr().is_terminal() && !plain)
        .with_writer(move || writer.clone());
    let lines = if json {
        lines.json().flatten_event(true).boxed()
    } else {
        lines.fmt_fields(debug_fn(write_field).delimited(" ")).boxed()
    };
    // Ignore the error if a logger is already installed, as in tests.
    let _ = tracing_subscriber::registry().with(without_raft(filter)).with(lines).try_init();
    queue
}

/// Silences `openraft` unless the filter enables its debug messages. `openraft` logs each attempt
/// to reach a peer that is down as an error, and the node already logs what an operator must know.
fn without_raft(filter: &Targets) -> Targets {
    if filter.would_enable(RAFT, &Level::DEBUG) {
        return filter.clone();
    }
    filter.clone().with_target(RAFT, LevelFilter::OFF)
}

/// Writes one field of a log line, and escapes control characters, so that text from a client
/// cannot forge a line. The JSON format does its own escaping.
fn write_field(line: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> fmt::Result {
    let value = printable(format_args!("{value:?}"));
    match field.name() {
        "message" => line.write_str(&value),
        name => write!(line, "{name}={value}"),
    }
}

enum LogEntry {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

/// The sending end of the queue. Every call of `write` passes one complete line.
#[derive(Clone)]
struct LogQueue {
    sender: SyncSender<LogEntry>,
    lost: Arc<AtomicU64>,
}

impl LogQueue {
    /// Waits until the queued lines are written, or the time limit is reached.
    fn finish(&self) {
        let (done, wait) = sync_channel(1);
        // A full queue means that the output is stuck. Then the exit does not wait for it.
        if self.sender.try_send(LogEntry::Flush(done)).is_ok() {
            let _ = wait.recv_timeout(LOG_FLUSH_TIMEOUT);
        }
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // A dropped line is not an error: the writer thread reports the number of dropped lines.
        if self.sender.try_send(LogEntry::Line(line.to_vec())).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_queued(entries: &Receiver<LogEntry>, lost: &AtomicU64, out: &mut impl Write) {
    for entry in entries {
        match entry {
            LogEntry::Line(line) => {
                let _ = out.write_all(&line);
            }
            LogEntry::Flush(done) => {
                let _ = out.flush();
                let _ = done.send(());
            }
        }
        // Report dropped lines after a completed write, because the output accepts data again by
        // then.
        let count = lost.swap(0, Ordering::Relaxed);
        if count > 0 {
            let _ =
                writeln!(out, "... {count} log lines were lost, because the output was too slow");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Connections, *};

    #[test]
    fn file_descriptors_are_reserved_for_links_and_health_checks() {
        let of = |files, wanted| {
            let Connections { redis, http } = Connections::of(files, wanted);
            (redis, http)
        };
        assert_eq!(of(usize::MAX, 16_384), (16_384, 256));
        assert_eq!(of(1024, 16_384), (555, 128));
        assert_eq!(of(100, 16_384), (55, 12));
        assert_eq!(of(100, 10), (10, 12));
    }

    #[test]
    fn the_limits_of_all_control_groups_count() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("memory.max", "500\n");
        write("pod/memory.max", "max\n");
        write("pod/container/memory.max", "300\n");
        write("other/memory.max", "1\n");
        write("memory/docker/memory.limit_in_bytes", "200\n");
        let found = |groups| cgroup_limits(root.path(), groups);
        assert_eq!(found("0::/pod/container\n"), [300, 500]);
        assert_eq!(found("0::/\n"), [500]);
        assert_eq!(found("7:cpu,cpuacct:/docker\n5:memory:/docker\n"), [200]);
        assert_eq!(found("0::/not/visible/here\n"), [500]);
        assert!(found("nonsense").is_empty());
    }

    #[test]
    fn a_percentage_limit_is_a_share_of_the_available_memory() {
        let granted = granted_memory();
        assert!(granted > MIN_MEMORY);
        assert_eq!(memory_limit(MaxMemory::Percent(50)), Some(granted / 100 * 50));
        assert_eq!(memory_limit(MaxMemory::Bytes(7)), Some(7));
        assert_eq!(memory_limit(MaxMemory::Unlimited), None);
    }

    /// A writer that fails like a full disk.
    struct Full(usize);

    impl Write for Full {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            self.0 += 1;
            Err(io::ErrorKind::StorageFull.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    fn queue(length: usize) -> (LogQueue, Receiver<LogEntry>) {
        let (sender, receiver) = sync_channel(length);
        (LogQueue { sender, lost: Arc::default() }, receiver)
    }

    #[test]
    fn the_raft_library_logs_only_at_the_level_debug() {
        let is_logged = |filter: &str| {
            without_raft(&filter.parse().unwrap()).would_enable("openraft::core", &Level::ERROR)
        };
        assert!(!is_logged("info") && !is_logged("info,tombolo=debug"));
        assert!(is_logged("debug") && is_logged("info,openraft=debug"));
    }

    #[test]
    fn a_full_disk_is_ignored() {
        let (mut queue, receiver) = queue(8);
        for _ in 0..3 {
            queue.write_all(b"line\n").unwrap();
        }
        let lost = queue.lost.clone();
        drop(queue);
        let mut out = Full(0);
        write_queued(&receiver, &lost, &mut out);
        assert_eq!(out.0, 3);
    }

    #[test]
    fn lines_beyond_the_queue_are_counted_and_do_not_block() {
        let (mut queue, receiver) = queue(2);
        for _ in 0..5 {
            queue.write_all(b"line\n").unwrap();
        }
        let lost = queue.lost.clone();
        drop(queue);
        let mut out = Vec::new();
        write_queued(&receiver, &lost, &mut out);
        let text = String::from_utf8(out).unwrap();
        let expected = "line\n... 3 log lines were lost, because the output was too slow\nline\n";
        assert_eq!(text, expected);
    }
}
