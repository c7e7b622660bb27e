//! `tombolo serve`: runs one node with its Redis and HTTP servers until a signal.

mod limits;
mod listen;
mod log;
mod memory;
mod sentinel;
mod signals;
mod systemd;

use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tombolo::{CountedSystem, Node, StartError, StopReason};
use tombolo_server::resp::acl::AclFile;
use tombolo_server::{http, resp};
use tombolo_tls::Tls;
use tracing::{error, info, warn};

use crate::args::ServeArgs;
use crate::check;
use crate::config::{Config, Sources};
use crate::exit::{Exit, NOT_BEGUN};
use crate::terminal::print_error;
use limits::Connections;
use listen::Listeners;
use signals::Signals;

/// Time limit for an orderly shutdown. It includes the last snapshots, and is shorter than the 30
/// seconds that supervisors usually wait before they kill a process.
const LEAVE_WITHIN: Duration = Duration::from_secs(25);
/// Time limit at shutdown for tasks that block a thread, such as discovery.
const TASKS_END_WITHIN: Duration = Duration::from_millis(200);

/// Runs `tombolo serve`.
pub fn run(args: &ServeArgs) -> Exit {
    // This comes first, because a configuration from a pipe can be read only once.
    args.settings.hide_secrets();
    let sources = Sources::of_process(args.config.as_deref(), &args.settings)?;
    let config = Config::new(&sources)?;
    let log = log::start(&config.log, config.log_json);
    sources.overruled(&config).iter().for_each(|line| warn!("{line}"));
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
                Some(StartError::Detector | StartError::TooMany { .. }) => NOT_BEGUN.into(),
                _ => ExitCode::FAILURE,
            }
        }
    };
    log.finish();
    Ok(code)
}

fn run_node(
    config: &Config,
    connections: Connections,
    exit_with_parent: bool,
) -> anyhow::Result<()> {
    // The other half is for the kernel's work on the sockets, and for long commands.
    let half = available_parallelism().map_or(1, |processors| processors.get() / 2).min(8);
    let threads = NonZeroUsize::new(config.threads.unwrap_or(half)).unwrap_or(NonZeroUsize::MIN);
    let runtime = tombolo::raw::runtime(threads).context("cannot start the runtime")?;
    let ended = runtime.block_on(async {
        let mut signals = Signals::listen(exit_with_parent).context("cannot listen to signals")?;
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
    node.admin().set_granted_memory(memory::granted());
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
        spawn_servers(listeners, &node, config, (tls, users), connections, &shutdown)?;
    systemd::report_start(node.clone());
    let ended = tokio::select! {
        () = signals.next() => Ok(()),
        reason = node.stopped() => Err(anyhow::Error::new(reason).context("this node had to stop")),
        Some(ended) = servers.join_next() => Err(failure(ended)),
    };
    // The servers stop first, so that the peers still receive the last writes.
    let leave = async {
        shutdown.cancel();
        while servers.join_next().await.is_some() {}
        node.leave().await;
    };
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
        CountedSystem::fit(bytes, Handle::current().metrics().num_workers());
        builder = builder.max_memory(bytes);
    }
    if let Some(rate) = config.sync_rate {
        builder = builder.sync_rate(rate);
    }
    if let Some(dir) = &config.data_dir {
        builder = builder.data_dir(dir).snapshot_every(config.snapshot_every);
    }
    if let Some(name) = config.name.clone().or_else(|| default_name(config)) {
        builder = builder.name(&name);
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
        builder = builder.discovery(tombolo::discovery::parse(spec).context("--discovery")?);
    }
    builder.start().await.map_err(|error| match error {
        StartError::Listen { address, error } => listen::cannot_listen("listen", address, &error),
        StartError::Stopped(reason) => anyhow::Error::new(reason).context("the node cannot start"),
        other => anyhow::Error::new(other).context("the node cannot start"),
    })
}

/// Starts the Redis server and the HTTP server.
fn spawn_servers(
    listeners: Listeners,
    node: &Node,
    config: &Config,
    (tls, acl_file): (Option<Tls>, Option<AclFile>),
    connections: Connections,
    shutdown: &CancellationToken,
) -> anyhow::Result<JoinSet<anyhow::Result<()>>> {
    let data = listeners.resp.local_addr()?;
    let sentinel = listeners.sentinel.map(|listener| sentinel::port(listener, data, node, config));
    if let Some(tls) = tls.clone() {
        let shutdown = shutdown.clone();
        tokio::spawn(async move { tls.follow(shutdown, || {}).await });
    }
    let resp = resp::Settings {
        password: config.password.clone().map(Into::into),
        acl_file,
        open: config.insecure,
        tls,
        consistency: config.consistency,
        maxmemory_policy: config.maxmemory_policy,
        ack: config.ack,
        ack_timeout: config.ack_timeout,
        max_connections: connections.redis,
        idle_timeout: config.idle_timeout,
        max_reply: config.max_reply,
        ..resp::Settings::default()
    };
    let http = http::Settings {
        access: http::Access {
            password: resp.password.clone(),
            acl_file: resp.acl_file.clone(),
            open: resp.open,
            hosts: names_of(node),
            refusals: Arc::clone(&resp.refusals),
        },
        tls: resp.tls.clone(),
        drills: config.drills,
        max_connections: connections.http,
        activity: Arc::clone(&resp.activity),
    };
    let resp =
        resp::run(listeners.resp, sentinel.transpose()?, node.clone(), resp, shutdown.clone());
    let http = http::run(listeners.http, node.clone(), http, shutdown.clone());
    let mut servers = JoinSet::new();
    servers.spawn(async { resp.await.context("RESP ended") });
    servers.spawn(async { http.await.context("HTTP ended") });
    Ok(servers)
}

/// Explains the end of a server that ended by itself, which is always an error.
fn failure(ended: Result<anyhow::Result<()>, JoinError>) -> anyhow::Error {
    match ended {
        Ok(Err(error)) => error,
        Ok(Ok(())) => anyhow::anyhow!("a server ended unexpectedly"),
        Err(error) => anyhow::Error::new(error).context("a server panicked"),
    }
}

/// Returns this machine's host names: the one that other nodes dial, and the system's.
fn names_of(node: &Node) -> Vec<String> {
    let address = node.status().address;
    let dialled = address.rsplit_once(':').map_or(&*address, |(host, _)| host);
    vec![dialled.to_owned(), host_name()]
}

/// Returns the host name with the cluster port, unless the system is yet to choose that port. The
/// library reads the host name from `/proc/sys`, which a service may not see.
fn default_name(config: &Config) -> Option<String> {
    let address = config.advertise.clone().unwrap_or_else(|| config.listen.to_string());
    let (_, port) = address.rsplit_once(':')?;
    (port != "0").then(|| format!("{}-{port}", host_name()))
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
