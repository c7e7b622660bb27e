//! The nodes of a run, as their operator knows them, and the supervisor that restarts them.
//!
//! The [`Cluster`] also tells the clients which promises apply at the moment. Most hold only while
//! the cluster is *healthy*: no fault is active, and all nodes have recovered from earlier ones.
//! For example, an ordered table behaves like a single Redis only then. The director calls
//! `end_healthy` before each fault, and `begin_healthy` once the cluster has recovered.

use crate::plan::Plan;
use crate::story::{at, log_step};
use crate::work::Database;
use clap::Parser as _;
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::fmt;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tombolo_cli::args::{Cli, Command};
use tombolo_cli::config::{Config, Sources};
use tombolo_cli::serve::{self, Connections, NodeResources};
use tombolo_world::chance;
use tombolo_world::machine::Machine;
use tombolo_world::now;
use tombolo_world::process::Process;

pub const RESP_PORT: u16 = 7379;
pub const HTTP_PORT: u16 = 7380;
pub const SENTINEL_PORT: u16 = 26379;
const LINK_PORT: u16 = 7381;

pub const DATA_DIR: &str = "/data";

/// Interval at which the supervisor starts the nodes that have ended.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

pub struct Cluster {
    pub plan: Plan,
    /// The simulated process in which all clients run. It never fails.
    pub outside: &'static Process,
    /// All nodes, including those that were removed.
    nodes: RefCell<Vec<&'static Node>>,
    pub databases: RefCell<Vec<&'static Database>>,
    /// Set while the cluster is healthy: the time from which writers wait for all nodes, and fresh
    /// keys of the ordered database, which must behave as in a single Redis.
    healthy: Cell<Option<(Duration, &'static Database)>>,
    /// While one follower is the only node with a fault: the time since which the other nodes are
    /// healthy, and that follower. It lasts through the follower's return.
    lost_follower: Cell<Option<(Duration, &'static Node)>>,
    /// The largest jump of a clock so far.
    pub jumped: Cell<Duration>,
    /// The time until which the clients do not pause.
    rush_ends: Cell<Duration>,
    rush_begins: Notify,
    /// Notified just before a fault ends.
    pub repairing: Notify,
    /// Locked while a *ballast* value is written, which is a large value that makes the Raft log
    /// grow. A scene takes the lock to keep the links free.
    pub ballast: tokio::sync::Mutex<()>,
    /// True once a client has tried to change a user.
    pub has_users: Cell<bool>,
    /// True once the clients are to stop.
    pub is_over: Cell<bool>,
}

pub struct Node {
    pub machine: &'static Machine,
    pub has_disk: bool,
    pub zone: Option<&'static str>,
    /// False once the node was removed permanently.
    pub is_in_cluster: Cell<bool>,
    /// Number of faults that keep the supervisor from starting the node.
    pub kept_down: Cell<usize>,
    /// The time of the latest start.
    pub started: Cell<Duration>,
    /// The process that sent the latest reply to a Redis client.
    pub last_replied: Cell<Option<&'static Process>>,
    /// The latest time at which a disk that failed at random was repaired.
    pub repaired: Cell<Option<Duration>>,
    /// The writes that are certainly on the node's disk: all that each of these processes had by
    /// the given time.
    pub saved: &'static Mutex<Vec<Holder>>,
}

/// Evidence of a write: a process that has acknowledged or shown it, and the time of that. The
/// write must survive as long as [`Cluster::keeps`] is true for its holder.
#[derive(Clone, Copy)]
pub struct Holder {
    pub process: &'static Process,
    pub time: Duration,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.process.machine.name, at(self.time))
    }
}

impl Node {
    pub fn name(&self) -> &'static str {
        &self.machine.name
    }

    /// Returns the first part of the zone.
    pub fn site(&self) -> &'static str {
        self.zone.and_then(|zone| zone.split('/').next()).unwrap_or_default()
    }

    /// Returns true if a process runs, and is not frozen.
    pub fn runs(&self) -> bool {
        self.machine.process().and_then(Process::run_token).is_some()
    }
}

impl Cluster {
    pub fn new(plan: Plan, outside: &'static Process) -> &'static Cluster {
        Box::leak(Box::new(Cluster {
            plan,
            outside,
            nodes: RefCell::default(),
            databases: RefCell::default(),
            healthy: Cell::new(None),
            lost_follower: Cell::new(None),
            jumped: Cell::default(),
            rush_ends: Cell::default(),
            rush_begins: Notify::new(),
            repairing: Notify::new(),
            ballast: tokio::sync::Mutex::new(()),
            has_users: Cell::new(false),
            is_over: Cell::new(false),
        }))
    }

    pub fn nodes(&self) -> Vec<&'static Node> {
        self.nodes.borrow().iter().filter(|node| node.is_in_cluster.get()).copied().collect()
    }

    pub fn any_node(&self) -> &'static Node {
        chance::pick(self.nodes()).expect("a cluster has a node")
    }

    /// Returns the time from which on writers wait for all nodes, if the cluster is healthy.
    pub fn healthy_since(&self) -> Option<Duration> {
        self.healthy.get().map(|(since, _)| since)
    }

    /// Marks the cluster as healthy, unless it is already. Writers wait for all nodes from `since`
    /// on. See [`Cluster::healthy_since`].
    pub fn begin_healthy(&self, since: Duration) {
        if self.healthy.get().is_none() {
            log_step("the cluster is healthy");
            self.lost_follower.set(None);
            let ordered = self.databases.borrow()[1].as_one_redis(since);
            self.databases.borrow_mut().push(ordered);
            self.healthy.set(Some((since, ordered)));
        }
    }

    /// Ends the promises of a healthy cluster. Call this before a fault or a change of the
    /// membership.
    pub fn end_healthy(&self) {
        self.healthy.take().inspect(|(_, ordered)| ordered.has_ended.set(true));
        self.lost_follower.set(None);
    }

    /// Ends the promises of a healthy cluster, before a fault that takes only `node` away.
    pub fn lose_node(&self, node: &'static Node) {
        let is_follower = self.nodes().iter().any(|other| other.name() < node.name());
        let healthy_since = self.healthy_since().filter(|since| is_follower && *since <= now());
        self.end_healthy();
        self.lost_follower.set(healthy_since.map(|since| (since, node)));
    }

    /// Returns the time since which no fault has affected the requests to `node`, or `None` if one
    /// does. `needs_followers` is false for a request that needs only `node` and the ordered
    /// leader.
    pub fn unaffected_since(&self, node: &Node, needs_followers: bool) -> Option<Duration> {
        let lost = self.lost_follower.get();
        let unneeded = lost.filter(|(_, lost)| !needs_followers && lost.name() != node.name());
        self.healthy_since().or(unneeded.map(|(since, _)| since))
    }

    /// Returns the databases whose promises still apply.
    pub fn live_databases(&self) -> Vec<&'static Database> {
        self.databases.borrow().iter().filter(|it| !it.has_ended.get()).copied().collect()
    }

    /// Adds a machine, which the supervisor then starts.
    pub async fn add(&self, has_disk: bool) -> &'static Node {
        let number = self.nodes.borrow().len() as u8 + 1;
        let node = Box::leak(Box::new(Node {
            machine: Machine::add(number, self.plan.flush).await,
            has_disk,
            zone: self.plan.zones.map(|zones| zones[usize::from(number % 3)]),
            is_in_cluster: Cell::new(true),
            kept_down: Cell::new(0),
            started: Cell::default(),
            last_replied: Cell::default(),
            repaired: Cell::default(),
            saved: Box::leak(Box::default()),
        }));
        self.nodes.borrow_mut().push(node);
        node
    }

    /// Returns true if the time of the strict tables must be unaffected by clock jumps. That is not
    /// promised after a restart, because a new process cannot know of an earlier jump. Nor is it
    /// with two nodes, which cannot tell whose clock has jumped.
    pub fn keeps_strict_time(&self) -> bool {
        let nodes = self.nodes.borrow();
        nodes.len() != 2 && nodes.iter().all(|it| it.started.get() < 2 * RESTART_INTERVAL)
    }

    /// Makes all clients busy for a while, so that the next fault meets requests on their way.
    pub fn rush(&self, span: Duration) {
        self.rush_ends.set(now() + span);
        self.rush_begins.notify_waiters();
    }

    /// Sleeps for `span` between two requests of a client. During a [`Cluster::rush`], it sleeps
    /// only for a millisecond.
    pub async fn pause(&self, span: Duration) {
        let span = if now() < self.rush_ends.get() { Duration::from_millis(1) } else { span };
        let _ = timeout(span, self.rush_begins.notified()).await;
    }

    /// Returns true if a write must still exist: its holder has not ended, or has saved the write
    /// on the disk of a node that is still in the cluster.
    pub fn keeps(&self, Holder { process, time }: &Holder) -> bool {
        let covers = |it: &Holder| std::ptr::eq(it.process, *process) && it.time >= *time;
        !process.has_ended() || self.nodes().iter().any(|it| it.saved.lock().iter().any(covers))
    }

    /// Starts the nodes that do not run, as systemd would. Never returns.
    pub async fn supervise(&'static self) {
        loop {
            sleep(RESTART_INTERVAL).await;
            self.nodes().into_iter().for_each(|node| self.start(node));
        }
    }

    /// Starts a node, unless it is running or a fault keeps it down.
    pub fn start(&self, node: &'static Node) {
        if node.machine.process().is_some() || node.kept_down.get() > 0 {
            return;
        }
        node.started.set(now());
        let config = self.config(node);
        let grant = NodeResources {
            connections: Connections { redis: 1_000, http: 100 },
            memory: 4 << 30,
            max_memory: None,
            host_name: node.name().to_owned(),
        };
        let saved = node.has_disk.then_some(node.saved);
        node.machine.start(Box::new(move |process| {
            Box::pin(async move {
                let signal = || process.terminate.notified();
                let all = Holder { process, time: Duration::MAX };
                match serve::node(&config, &grant, signal).await {
                    Ok(()) => saved.into_iter().for_each(|saved| saved.lock().push(all)),
                    Err(error) => tracing::error!("ends with an error: {error:#}"),
                }
            })
        }));
    }

    /// Returns the configuration that the docs tell an operator to give the node now.
    fn config(&self, node: &Node) -> Config {
        let nodes = self.nodes();
        let [links, resp, http, sentinel] =
            [LINK_PORT, RESP_PORT, HTTP_PORT, SENTINEL_PORT].map(|port| node.machine.port(port));
        let mut line = format!(
            "tombolo serve --name {} --insecure --listen {links} --resp {resp} --http {http}",
            node.name()
        );
        line += &format!(" --forget-after {:?}", self.plan.forget_after);
        if nodes.len() > 1 {
            let all: Vec<_> =
                nodes.iter().map(|it| it.machine.port(LINK_PORT).to_string()).collect();
            line += &format!(" --join {}", all.join(","));
        }
        if self.plan.has_sentinels {
            line += &format!(" --sentinel {sentinel}");
        }
        if self.plan.has_site_scope {
            line += " --failover-scope site";
        }
        if self.plan.expects {
            line += &format!(" --expect {}", nodes.len());
        }
        if let Some(zone) = node.zone {
            line += &format!(" --zone {zone}");
        }
        if self.plan.has_secret {
            line += " --secret 0f3a9c51d27e4b86a1c07d59e3f2b648";
        }
        if node.has_disk {
            line +=
                &format!(" --data-dir {DATA_DIR} --snapshot-every {:?}", self.plan.snapshot_every);
        }
        let Command::Serve(args) = Cli::parse_from(line.split(' ')).command else {
            unreachable!("the line begins with serve");
        };
        let sources = Sources::collect(None, &args.settings, |_| None);
        sources.and_then(|sources| Config::new(&sources)).expect("the flags are valid")
    }
}

/// Adds a line about some nodes to the story.
pub fn log_step_of(nodes: &[&Node], what: &str) {
    log_step(format_args!("{}: {what}", names(nodes)));
}

pub fn names(nodes: &[&Node]) -> String {
    nodes.iter().map(|node| node.name()).collect::<Vec<_>>().join(" ")
}
