//! `tombolo serve`: runs one node with its Redis and HTTP servers until a signal.

mod limits;
mod listen;
mod log;
mod memory;
mod parent;
mod signals;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tombolo::status::Latencies;
use tombolo::{Node, StartError, StopReason};
use tombolo_server::resp::acl::AclFile;
use tombolo_server::{http, resp};
use tombolo_tls::Tls;
use tracing::{error, info, warn};

use crate::args::ServeArgs;
use crate::check;
use crate::config::{Config, WRONG_CONFIGURATION};
use crate::text::print_error;
use limits::Connections;
use listen::Listeners;
use signals::Signals;

/// Time limit for an orderly shutdown. It includes the last snapshots, and is shorter than the 30
/// seconds that supervisors usually wait before they kill a process.
const LEAVE_WITHIN: Duration = Duration::from_secs(25);
/// Time limit at shutdown for tasks that block a thread, such as discovery.
const TASKS_END_WITHIN: Duration = Duration::from_millis(200);

/// Runs `tombolo serve`.
pub fn run(args: &ServeArgs) -> ExitCode {
    // This comes first, because a configuration from a pipe can be read only once.
    args.settings.hide_secrets();
    let config = match Config::read_or_report(args.config.as_deref(), &args.settings) {
        Ok(config) => config,
        Err(status) => return status,
    };
    let log = log::start(&config.log, config.log_json);
    let connections = Connections::allowed(config.max_clients);
    let ended = run_node(&config, connections, args.exit_with_parent);
    let code = match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!("{error:#}");
            if !tracing::enabled!(tracing::Level::ERROR) {
                // With the log off, the reason must still be visible somewhere.
                print_error(format!("{error:#}"));
            }
            match error.downcast_ref() {
                // These are configuration errors that span several values, so only the library
                // detects them.
                Some(StartError::Detector | StartError::TooMany { .. }) => {
                    ExitCode::from(WRONG_CONFIGURATION)
                }
                _ => ExitCode::FAILURE,
            }
        }
    };
    log.flush();
    code
}

fn run_node(
    config: &Config,
    connections: Connections,
    exit_with_parent: bool,
) -> anyhow::Result<()> {
    // A single thread runs the node, RESP and HTTP. A command can then change the table and queue
    // the op for the peers without waking another thread. This was the fastest arrangement in
    // benchmarks, and it leaves the other cores to other processes.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let ended = runtime.block_on(async {
        let mut signals = Signals::listen().context("cannot listen to signals")?;
        if exit_with_parent {
            signals.add(parent::death());
        }
        let mut started_after = UNIX_EPOCH;
        loop {
            let ended = serve(config, connections, &mut signals, started_after).await;
            match ended.as_ref().err().and_then(|error| error.downcast_ref()) {
                // An earlier process of this node had a clock that was ahead. Restart with a later
                // start time.
                Some(StopReason::Outranked { started }) => started_after = *started,
                _ => return ended,
            }
        }
    });
    runtime.shutdown_timeout(TASKS_END_WITHIN);
    ended
}

async fn serve(
    config: &Config,
    connections: Connections,
    signals: &mut Signals,
    started_after: SystemTime,
) -> anyhow::Result<()> {
    let listeners = listen::open(config)?;
    check::doors(config).iter().for_each(|door| info!("{door}"));
    check::weaknesses(config).iter().for_each(|weakness| warn!("{weakness}"));
    let tls = match (&config.tls_cert, &config.tls_key) {
        (Some(certificate), Some(key)) => Some(Tls::open(certificate, key)?),
        _ => None,
    };
    let users = check::users(config)?;
    users.iter().flat_map(AclFile::summary).for_each(|user| info!("{user}"));
    let node = tokio::select! {
        node = start(config, started_after) => node?,
        // The start waits for the addresses to join. A signal must be able to interrupt that.
        () = signals.next() => return Ok(()),
    };
    info!(
        "{} of cluster {} serves RESP on {}, HTTP on {}, other nodes on {}",
        node.name(),
        config.cluster_names[0],
        listeners.resp.local_addr()?,
        listeners.http.local_addr()?,
        node.status().address,
    );
    let shutdown = CancellationToken::new();
    let mut servers =
        Servers::spawn(listeners, &node, config, (tls, users), connections, &shutdown);
    let ended = tokio::select! {
        () = signals.next() => Ok(()),
        reason = node.stopped() => Err(anyhow::Error::new(reason).context("this node had to stop")),
        error = servers.failed() => Err(error),
    };
    let leave = leave(&node, servers, &shutdown);
    tokio::select! {
        left = tokio::time::timeout(LEAVE_WITHIN, leave) => match left {
            Ok(()) => info!("{} left the cluster", node.name()),
            Err(_) => warn!("{} could not leave in order within the time limit", node.name()),
        },
        () = signals.next() => warn!("a second signal: {} stops at once", node.name()),
    }
    ended.and_then(|()| last_snapshot(&node))
}

/// Fails if the last snapshot could not be written: a supervisor then sees that the next start will
/// lack the newest records, unless another node has them.
fn last_snapshot(node: &Node) -> anyhow::Result<()> {
    let snapshots = node.status().snapshots;
    match snapshots.and_then(|snapshots| snapshots.error) {
        Some(error) => Err(anyhow::anyhow!("the last snapshot could not be written: {error}")),
        None => Ok(()),
    }
}

async fn start(config: &Config, started_after: SystemTime) -> anyhow::Result<Node> {
    let mut builder = Node::builder()
        .cluster_name(&config.cluster_names[0])
        .listen(config.listen)
        .join(config.join.iter().cloned())
        .ack(config.ack)
        .ack_timeout(config.ack_timeout)
        .max_drift(config.max_drift)
        .forget_after(config.forget_after)
        .ping_interval(config.ping_interval)
        .silence_timeout(config.silence_timeout)
        .suspicion_timeout(config.suspicion_timeout)
        .ledger_bytes(config.ledger_bytes)
        .started_after(started_after)
        .begin_after(config.begin_after)
        .on_current_runtime();
    if let Some(nodes) = config.expect {
        builder = builder.expect(nodes);
    }
    if config.begin {
        builder = builder.begin();
    }
    if let Some(bytes) = memory::limit(config.max_memory) {
        builder = builder.max_memory(bytes);
    }
    if let Some(rate) = config.sync_rate {
        builder = builder.sync_rate(rate);
    }
    if let Some(dir) = &config.snapshot_dir {
        builder = builder.snapshots(dir, config.snapshot_every);
    }
    if let Some(name) = &config.name {
        builder = builder.name(name);
    }
    if let Some(address) = &config.advertise {
        builder = builder.advertise(address);
    }
    for name in &config.cluster_names[1..] {
        builder = builder.accept_cluster_name(name);
    }
    if let Some((preferred, others)) = config.secrets.split_first() {
        builder = others
            .iter()
            .fold(builder.secret(preferred), |builder, secret| builder.accept_secret(secret));
    }
    if let (Some(certificate), Some(key), Some(authority)) =
        (&config.link_cert, &config.link_key, &config.link_ca)
    {
        builder = builder.certificate(certificate, key, authority);
    }
    if config.insecure {
        builder = builder.insecure();
    }
    if config.plain_links {
        builder = builder.plain_links();
    }
    if config.accept_no_secret {
        // Accepting the empty secret admits nodes that have no secret.
        builder = builder.accept_secret("");
    }
    for spec in &config.discovery {
        builder = builder.discovery(tombolo_discovery::parse(spec).context("--discovery")?);
    }
    builder.start().await.map_err(|error| match error {
        StartError::Listen { address, error } => listen::cannot_listen("listen", address, &error),
        StartError::Stopped(reason) => anyhow::Error::new(reason).context("the node cannot start"),
        other => anyhow::Error::new(other).context("the node cannot start"),
    })
}

/// Shuts down cleanly. The servers stop first, so that the peers still receive the last writes.
async fn leave(node: &Node, servers: Servers, shutdown: &CancellationToken) {
    shutdown.cancel();
    servers.ended().await;
    node.leave().await;
}

/// The tasks of the two servers.
struct Servers {
    resp: JoinHandle<anyhow::Result<()>>,
    http: JoinHandle<anyhow::Result<()>>,
}

impl Servers {
    fn spawn(
        listeners: Listeners,
        node: &Node,
        config: &Config,
        (tls, acl_file): (Option<Tls>, Option<AclFile>),
        connections: Connections,
        shutdown: &CancellationToken,
    ) -> Self {
        // The Redis server measures these times, and the metrics over HTTP show them.
        let ack_latencies = Arc::new(Latencies::default());
        if let Some(tls) = &tls {
            let tls = tls.clone();
            let shutdown = shutdown.clone();
            tokio::spawn(async move { tls.follow(shutdown, || {}).await });
        }
        let settings = resp::Settings {
            ack_latencies: Arc::clone(&ack_latencies),
            password: config.password.clone().map(Into::into),
            acl_file: acl_file.clone(),
            open: config.insecure,
            tls: tls.clone(),
            consistency: config.consistency,
            ack: config.ack,
            ack_timeout: config.ack_timeout,
            max_connections: connections.redis,
            idle_timeout: config.idle_timeout,
            max_reply: config.max_reply,
            ..resp::Settings::default()
        };
        let refusals = Arc::clone(&settings.refusals);
        let resp = resp::run(listeners.resp, node.clone(), settings, shutdown.clone());
        let settings = http::Settings {
            access: http::Access {
                password: config.password.clone().map(Into::into),
                acl_file,
                open: config.insecure,
                hosts: names_of(node),
                refusals,
            },
            tls,
            drills: config.drills,
            max_connections: connections.http,
            ack_latencies,
        };
        let http = http::run(listeners.http, node.clone(), settings, shutdown.clone());
        Self {
            resp: tokio::spawn(async { resp.await.context("RESP ended") }),
            http: tokio::spawn(async { http.await.context("HTTP ended") }),
        }
    }

    /// Resolves when a server ends by itself, which is always an error.
    async fn failed(&mut self) -> anyhow::Error {
        let ended = tokio::select! {
            ended = &mut self.resp => ended,
            ended = &mut self.http => ended,
        };
        match ended {
            Ok(Err(error)) => error,
            Ok(Ok(())) => anyhow::anyhow!("a server ended unexpectedly"),
            Err(error) => anyhow::Error::new(error).context("a server panicked"),
        }
    }

    /// Waits for both servers to end, after the shutdown was requested.
    async fn ended(self) {
        for server in [self.resp, self.http] {
            // A server that has ended already was handled by `failed`, and polling its handle again
            // would panic.
            if !server.is_finished() {
                let _ = server.await;
            }
        }
    }
}

/// Returns this machine's host names: the one that other nodes dial, and the system's.
fn names_of(node: &Node) -> Vec<String> {
    let address = node.status().address;
    let dialled = address.rsplit_once(':').map_or(&*address, |(host, _)| host);
    let system = rustix::system::uname().nodename().to_string_lossy().into_owned();
    vec![dialled.to_owned(), system]
}
