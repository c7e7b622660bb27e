//! Starts and stops the node of `tombolo serve` and its servers.
//!
//! The order matters. At the start, the client ports are opened first, so that a node whose port is
//! taken fails before it joins a cluster. Then the node starts, and then the servers accept
//! clients. At shutdown, the servers stop first, so that the node can still replicate their last
//! writes before it leaves the cluster.
//!
//! The node simulator runs this code too. So it must reach time, sockets and files only through
//! `tombolo-io`, which the lints below enforce.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;
use tombolo_io::net::Listener;
use tombolo_io::task::{self, TaskSet};
use tombolo_io::tls::ServerTls;
use tombolo_node::{Consistency, Node, StartError, StopReason};
use tombolo_server::http;
use tombolo_server::resp::acl::AclFile;
use tombolo_server::resp::{self, Address, SentinelPort};
use tracing::{info, warn};

use super::Connections;
use crate::check;
use crate::config::{Config, Sources};
use crate::timeouts::{NODE_SHUTDOWN_TIMEOUT, SENTINEL_MARGIN};

/// The resources of the machine that a node may use.
#[derive(Clone, Debug)]
pub struct NodeResources {
    /// Maximum numbers of client connections.
    pub connections: Connections,
    /// Bytes of memory that the system grants to the process.
    pub memory: u64,
    /// The memory limit in bytes, at which writes that need more memory are refused. `None` means
    /// no limit.
    pub max_memory: Option<u64>,
    /// Name of the machine.
    pub host_name: String,
}

/// Runs the node on the current runtime. When the future from `signal` first completes, the node
/// leaves its cluster cleanly. If a second such future completes, the node stops at once.
///
/// # Errors
///
/// If the node cannot start, has to stop, or cannot write its last snapshot.
pub async fn node<Signal: Future<Output = ()>>(
    config: &Config,
    resources: &NodeResources,
    signal: impl Fn() -> Signal,
) -> anyhow::Result<()> {
    let mut started_after = UNIX_EPOCH;
    loop {
        let ended = serve(config, resources, &signal, started_after).await;
        match ended.as_ref().err().and_then(|error| error.downcast_ref()) {
            // Peers take the process with the latest start time for the current one. The clock of
            // an earlier process of this node was ahead, so restart with a start time after that
            // one.
            Some(StopReason::Outranked { started }) => started_after = *started,
            _ => return ended,
        }
    }
}

async fn serve<Signal: Future<Output = ()>>(
    config: &Config,
    resources: &NodeResources,
    signal: &impl Fn() -> Signal,
    started_after: SystemTime,
) -> anyhow::Result<()> {
    let listeners = open_listeners(config)?;
    check::port_access(config).iter().for_each(|line| info!("{line}"));
    check::weaknesses(config).iter().for_each(|weakness| warn!("{weakness}"));
    let tls = match (&config.tls_cert, &config.tls_key) {
        (Some(certificate), Some(key)) => Some(ServerTls::open(certificate, key)?),
        _ => None,
    };
    let users = check::users(config)?;
    users.iter().flat_map(AclFile::summary).for_each(|user| info!("{user}"));
    let node = tokio::select! {
        node = start(config, resources, started_after) => node?,
        // The start may wait for the nodes of `--join`, and a signal must be able to interrupt that
        // wait.
        () = signal() => return Ok(()),
    };
    node.admin().set_granted_memory(resources.memory);
    info!(
        "{} of cluster {} serves RESP on {}, HTTP on {}, other nodes on {}",
        node.name(),
        config.cluster_names[0],
        listeners.resp.local_addr()?,
        listeners.http.local_addr()?,
        node.status().address,
    );
    let shutdown = CancellationToken::new();
    let mut servers = spawn_servers(listeners, &node, config, (tls, users), resources, &shutdown)?;
    report_start_to_systemd(node.clone());
    let ended = tokio::select! {
        () = signal() => Ok(()),
        reason = node.stopped() => match reason {
            StopReason::Removed => Ok(()),
            reason => Err(anyhow::Error::new(reason).context("this node had to stop")),
        },
        Some(ended) = servers.join_next() => Err(failure(ended)),
    };
    // The servers stop first, so that the peers still receive the last writes.
    let leave = async {
        shutdown.cancel();
        while servers.join_next().await.is_some() {}
        node.leave().await;
    };
    tokio::select! {
        left = tokio::time::timeout(NODE_SHUTDOWN_TIMEOUT, leave) => match left {
            Ok(()) => info!("{} left the cluster", node.name()),
            // A disk that hangs reports no error, so treat the timeout as a failure of the last
            // snapshot.
            Err(_) if config.data_dir.is_some() => {
                let late = "the shutdown took too long, and the last snapshot may be missing. \
                            Check the disk of --data-dir";
                return ended.and(Err(anyhow::anyhow!(late)));
            }
            Err(_) => warn!("{} could not shut down cleanly in time; the other nodes may report it \
                             as down", node.name()),
        },
        () = signal() => warn!("received a second signal: {} stops immediately, without a clean \
                                shutdown", node.name()),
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

fn strict_numbers(config: &Config) -> Vec<u8> {
    match config.consistency {
        Consistency::Strict => (0..tombolo_redis::DATABASES).collect(),
        _ => config.strict_databases.clone(),
    }
}

async fn start(
    config: &Config,
    resources: &NodeResources,
    started_after: SystemTime,
) -> anyhow::Result<Node> {
    let mut builder = Node::builder()
        .strict_numbers(strict_numbers(config))
        .cluster_name(&config.cluster_names[0])
        .listen(config.listen)
        .join(config.join.iter().cloned())
        .zone(config.zone.as_deref().unwrap_or_default())
        .failover_scope(config.failover_scope)
        .ack(config.ack)
        .ack_timeout(config.ack_timeout)
        .max_drift(config.max_drift)
        .forget_after(config.forget_after)
        .ping_interval(config.ping_interval)
        .node_timeout(config.node_timeout)
        .suspicion_timeout(config.suspicion_timeout)
        .conflict_log_bytes(config.conflict_log_bytes)
        .started_after(started_after)
        .bootstrap_timeout(config.bootstrap_timeout)
        .on_current_runtime();
    if let Some(nodes) = config.expect {
        builder = builder.expect(nodes);
    }
    if config.bootstrap {
        builder = builder.bootstrap();
    }
    if let Some(bytes) = resources.max_memory {
        builder = builder.max_memory(bytes);
    }
    if let Some(rate) = config.sync_rate {
        builder = builder.sync_rate(rate);
    }
    if let Some(dir) = &config.data_dir {
        builder = builder.data_dir(dir).snapshot_every(config.snapshot_every);
    }
    if let Some(name) = config.name.clone().or_else(|| default_name(config, &resources.host_name)) {
        builder = builder.name(&name);
    }
    if let Some(address) = &config.advertise {
        builder = builder.advertise(address);
    }
    for name in &config.cluster_names[1..] {
        builder = builder.accept_cluster_name(name);
    }
    if let Some((preferred, others)) = config.secrets.split_first() {
        builder = others.iter().fold(builder.secret(preferred), |it, one| it.accept_secret(one));
    }
    if let (Some(certificate), Some(key), Some(ca)) =
        (&config.link_cert, &config.link_key, &config.link_ca)
    {
        builder = builder.certificate(certificate, key, ca);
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
        builder = builder.discovery(tombolo_node::discovery::parse(spec).context("--discovery")?);
    }
    builder.start().await.map_err(explain_start_error)
}

fn explain_start_error(error: StartError) -> anyhow::Error {
    match error {
        StartError::Listen { address, error } => cannot_listen("listen", address, &error),
        StartError::Stopped(reason) => anyhow::Error::new(reason).context("the node cannot start"),
        other => anyhow::Error::new(other).context("the node cannot start"),
    }
}

/// Starts the Redis server and the HTTP server.
fn spawn_servers(
    listeners: Listeners,
    node: &Node,
    config: &Config,
    (tls, acl_file): (Option<ServerTls>, Option<AclFile>),
    resources: &NodeResources,
    shutdown: &CancellationToken,
) -> anyhow::Result<TaskSet<anyhow::Result<()>>> {
    let data = listeners.resp.local_addr()?;
    let sentinel = listeners.sentinel.map(|listener| sentinel_port(listener, data, node, config));
    if let Some(tls) = tls.clone() {
        let shutdown = shutdown.clone();
        task::spawn(async move { tls.watch_files(shutdown, || {}).await });
    }
    let resp = resp::RespSettings {
        password: config.password.clone().map(Into::into),
        acl_file,
        open: config.insecure,
        tls,
        consistency: config.consistency,
        strict_databases: config.strict_databases.clone(),
        tables: config.table_specs().map_err(anyhow::Error::msg)?,
        maxmemory_policy: config.maxmemory_policy,
        ack: config.ack,
        ack_timeout: config.ack_timeout,
        max_connections: resources.connections.redis,
        idle_timeout: config.idle_timeout,
        require_majority: config.require_majority,
        max_reply: config.max_reply,
        ..resp::RespSettings::default()
    };
    let http = http::HttpSettings {
        access: http::Access {
            password: resp.password.clone(),
            acl_file: resp.acl_file.clone(),
            open: resp.open,
            hosts: names_of(node, &resources.host_name),
            refusals: Arc::clone(&resp.refusals),
        },
        tls: resp.tls.clone(),
        fault_injection: config.fault_injection,
        max_connections: resources.connections.http,
        activity: Arc::clone(&resp.activity),
    };
    let resp =
        resp::run(listeners.resp, sentinel.transpose()?, node.clone(), resp, shutdown.clone());
    let http = http::run(listeners.http, node.clone(), http, shutdown.clone());
    let mut servers = TaskSet::default();
    servers.spawn(async { resp.await.context("the Redis server stopped") });
    servers.spawn(async { http.await.context("the HTTP server stopped") });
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
fn names_of(node: &Node, host_name: &str) -> Vec<String> {
    let address = node.status().address;
    let dialled = address.rsplit_once(':').map_or(&*address, |(host, _)| host);
    vec![dialled.to_owned(), host_name.to_owned()]
}

/// Returns the default name of the node, `HOSTNAME-PORT`, or `None` if the port is 0 and so not
/// known yet. `tombolo-node` has such a default too, but reads the host name from `/proc/sys`,
/// which may be hidden from a systemd service.
fn default_name(config: &Config, host_name: &str) -> Option<String> {
    let address = config.advertise.clone().unwrap_or_else(|| config.listen.to_string());
    let (_, port) = address.rsplit_once(':')?;
    (port != "0").then(|| format!("{host_name}-{port}"))
}

/// The sockets for clients.
struct Listeners {
    resp: Listener,
    sentinel: Option<Listener>,
    http: Listener,
}

/// Opens the sockets for clients. Called before the node starts, because a node that clients cannot
/// reach should not join a cluster.
fn open_listeners(config: &Config) -> anyhow::Result<Listeners> {
    let open = |flag, address| {
        tombolo_io::current().listen(address).map_err(|error| cannot_listen(flag, address, &error))
    };
    Ok(Listeners {
        resp: open("resp", config.resp)?,
        sentinel: config.sentinel.map(|address| open("sentinel", address)).transpose()?,
        http: open("http", config.http)?,
    })
}

/// The node cannot listen on the address of a setting.
#[derive(Debug, thiserror::Error)]
#[error("{origin}: {reason}")]
pub(super) struct ListenError {
    setting: &'static str,
    /// The source of the address, such as `--resp` or `TOMBOLO_RESP`.
    origin: String,
    reason: String,
}

impl ListenError {
    /// Makes the message name the variable or file that gave the address, in place of the flag.
    pub(super) fn name_source(&mut self, sources: &Sources) {
        let origin = sources.origin(self.setting);
        if !origin.is_empty() {
            self.origin = origin.to_owned();
        }
    }
}

/// Explains why the address given with `--flag` cannot be used, and what to do.
fn cannot_listen(flag: &'static str, address: SocketAddr, error: &io::Error) -> anyhow::Error {
    let port = address.port();
    let reason = match error.kind() {
        io::ErrorKind::AddrInUse => format!(
            "port {port} on {} is in use, perhaps by another node. Stop what uses it \
             (`ss -ltnp 'sport = :{port}'` shows it), or choose another with --{flag} IP:PORT",
            address.ip()
        ),
        io::ErrorKind::AddrNotAvailable => format!(
            "{} is not an address of this machine. Choose a local address with --{flag} IP:PORT",
            address.ip()
        ),
        io::ErrorKind::PermissionDenied => format!(
            "port {port} needs privileges that this user does not have. Choose one above 1023 with \
             --{flag} IP:PORT"
        ),
        _ => format!("cannot listen on {address}: {error}"),
    };
    anyhow::Error::new(ListenError { setting: flag, origin: format!("--{flag}"), reason })
}

/// Works out the addresses that the Sentinel on `listener` gives to clients. `resp` is the local
/// address of the Redis port.
fn sentinel_port(
    listener: Listener,
    resp: SocketAddr,
    node: &Node,
    config: &Config,
) -> io::Result<SentinelPort> {
    let advertised = config.advertise_resp.as_deref().map(split_address);
    let address_of = |bound: SocketAddr| {
        let host = match &advertised {
            Some(advertised) => advertised.host.clone(),
            None if bound.ip().is_unspecified() => split_address(&node.status().address).host,
            None => bound.ip().to_string(),
        };
        Address { host, port: bound.port() }
    };
    Ok(SentinelPort {
        names: config.cluster_names.clone(),
        data: advertised.clone().unwrap_or_else(|| address_of(resp)),
        address: address_of(listener.local_addr()?),
        named_after_loss: config.node_timeout + SENTINEL_MARGIN,
        listener,
    })
}

/// Splits a `HOST:PORT` that was checked before.
fn split_address(address: &str) -> Address {
    let (host, port) = address.rsplit_once(':').expect("the address has a port");
    let port = port.parse().expect("the port is a number");
    Address { host: host.trim_matches(['[', ']']).to_owned(), port }
}

/// Notifies systemd through `NOTIFY_SOCKET`, if that variable is set: at once that the ports are
/// open, and later that the node is ready.
///
/// The first message already says `READY=1`, because the node may wait for peers that are started
/// only after this service. `ops/debian/postinst` waits for the text of the second message.
fn report_start_to_systemd(node: Node) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let report = move |text| {
        if let Err(error) = notify_systemd(&socket, text) {
            warn!("cannot report to systemd at {}: {error}", socket.display());
        }
    };
    report("READY=1\nSTATUS=Waiting for other nodes or their data: see `tombolo status`");
    tombolo_io::task::spawn(async move {
        if node.wait_for_ready(Duration::MAX).await.is_ok() {
            report("STATUS=Serving");
        }
    });
}

fn notify_systemd(socket: &OsStr, text: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => UnixAddr::from_abstract_name(name)?,
        None => UnixAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(text.as_bytes(), &address).map(drop)
}
