//! The Redis server: lets Redis clients read and write Tombolo's tables.
//!
//! [`run`] opens database 0, starts the background tasks, and spawns one task for each connection.
//!
//! # The path of a command
//!
//! Suppose that a client sends `INCR n` to node B, and that node A is the leader of the table.
//! 1. `connection` reads the input, and parses the command without copying it.
//! 2. `dispatch` finds the command table entry, and checks arity, ACL permissions and pauses.
//! 3. `execute` tries to run the command on B. Only A may write, so nothing happens yet.
//! 4. `dispatch` packs the command, with those behind it, into one *call*, which `execute`
//!    forwards to A. There the same executor runs the call.
//! 5. `connection` copies A's reply to the client.
//!
//! A read, or a write on the leader, ends in step 3. The connection then waits once for the
//! acknowledgements of all its writes, and sends all replies together.
//!
//! *Data commands*, such as `GET` and `INCR`, are implemented in the crate `tombolo_redis`. *Server
//! commands*, such as `INFO` and `CLIENT`, are in `commands`. No command touches the socket. The
//! state of one connection is a `Session`, and all connections share one `ServerState`.
//!
//! # Terms
//!
//! These terms appear throughout this module:
//!
//! - *Charging* memory counts it against the *budget for clients*, which limits the memory of all
//!   connections together. If the budget is exceeded, the connection that uses the most is closed.
//! - A *short run* executes a command on the connection's thread, with a small allowance of work. A
//!   command that needs more is undone, and restarted as a *long run* on a thread of its own.
//! - A *receipt* identifies a write by its dot, so that a connection can wait for its
//!   acknowledgements.
//! - A *read barrier* waits until this node has every acknowledged write of a strict table.
//! - The *default table* of a database number, such as `db4`, is the table that `SELECT` creates if
//!   no other table has that number. It is a *placeholder* until its first write: until then, the
//!   number can still be given to another table.
//! - An *internal table* is a replicated table in which the server stores its own state, such as
//!   users or scripts.
//! - An *unrestricted* user has all ACL permissions.

pub mod acl;
pub(crate) mod clients;
pub(crate) mod commands;
mod config_drift;
pub(crate) mod conflict_functions;
mod connection;
mod dispatch;
mod execute;
mod export;
mod failover;
mod failure;
#[cfg(fuzzing)]
pub mod fuzzing;
mod internal_tables;
mod invalidations;
mod libraries;
mod node_events;
mod notify;
pub(crate) mod risky_uses;
mod scheduler;
mod scripts;
pub(crate) mod server;
pub(crate) mod session;
mod settings;
pub(crate) mod statistics;
pub(crate) mod table_creation;

pub use failover::{Address, SentinelPort};
pub use server::ServerMetrics;
pub use settings::RespSettings;

use std::future::{pending, poll_fn};
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tombolo_io::net::{Keepalive, Listener, Stream};
use tombolo_io::task::{self, TaskSet};
use tombolo_node::{CreateError, Node, RawTable};
use tombolo_redis::{ChunkedRemoval, PROCEDURE, WaitQueueUpdate, WaitQueues};

use crate::databases::{DEFAULT_TABLE, NUMBERS, SETTINGS, USERS, open};
use crate::lock::lock;
use crate::socket::{AcceptBacklog, AcceptFailures, Socket};
use crate::timeouts::{
    HOUSEKEEPING_INTERVAL, LEASE_REVOCATION_INTERVAL, MASTER_CHECK_INTERVAL, OPEN_RETRY_INTERVAL,
    SENTINEL_CHECK_INTERVAL, SHUTDOWN_GRACE_PERIOD, STARTUP_TABLES_TIMEOUT, TCP_KEEPALIVE_IDLE,
};
use acl::{AclFile, AclFileError};
use clients::ClientInfo;
use commands::TABLE;
use connection::Connection;
use failover::{Candidacy, Fencing, Sentinel};
use internal_tables::keep_saved;
use scheduler::in_order;
use server::ServerState;

/// The reply to clients that connect while the node waits for database 0.
const JOINING_REPLY: &str =
    "-LOADING this node is waiting to get database 0 from its cluster; try again shortly\r\n";

/// The reply to a client on another machine that does not use TLS.
const NEEDS_TLS: &str =
    "-ERR this node accepts only TLS connections from other machines: use rediss://\r\n";

impl AclFile {
    /// Reads an ACL file in the format of Redis.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or has an invalid line.
    pub fn open(path: &Path) -> Result<AclFile, AclFileError> {
        AclFile::read(path, &TABLE)
    }
}

/// Serves the tables of `node` to Redis clients on `listener`, until `shutdown` is cancelled.
///
/// Creates the table `default`, which clients see as database 0, and the tables in
/// [`RespSettings::tables`], unless they exist. From this call on, the node is not ready until all
/// of them are open. With `sentinel`, the node also acts as a Redis Sentinel on that port, with the
/// same users, certificate and limits.
///
/// At shutdown, connections get two seconds to finish their commands.
///
/// # Errors
///
/// If the table `default` cannot be created.
pub fn run(
    listener: impl Into<Listener>,
    sentinel: Option<SentinelPort>,
    node: Node,
    settings: RespSettings,
    shutdown: CancellationToken,
) -> impl Future<Output = Result<(), CreateError>> {
    // Make the node's readiness depend on these tables now, and not when the future is first
    // polled. Otherwise a health check in between could find the node ready without them.
    node.admin().require_table(DEFAULT_TABLE);
    settings.tables.iter().for_each(|spec| node.admin().require_table(spec.name()));
    listen(listener.into(), sentinel, node, settings, shutdown)
}

/// Registers the *procedures*: the named functions with which this node executes the requests that
/// other nodes forward to it. Every node needs them, because any node may become the leader. The
/// caller must keep `node` alive.
///
/// Returns the wait queues for blocked clients, which the procedures share.
fn set_procedures(node: &Arc<Node>) -> Arc<WaitQueues> {
    // The node owns its procedures, so a strong reference would be a cycle that keeps it running.
    let weak = Arc::downgrade(node);
    node.set_interpreter(conflict_functions::LuaInterpreter::new(Arc::downgrade(node)));
    let wait_queues = Arc::<WaitQueues>::default();
    let [for_calls, for_updates] = [Arc::clone(&wait_queues), Arc::clone(&wait_queues)];
    node.set_procedure(PROCEDURE, move |transaction, call| {
        execute::procedure(&weak, &TABLE, &for_calls, transaction, call)
    });
    node.set_procedure(WaitQueueUpdate::PROCEDURE, move |at, update| {
        for_updates.run(update, at.now())
    });
    node.set_procedure(ChunkedRemoval::PROCEDURE, |at, call| {
        ChunkedRemoval::serve(at, &TABLE, call)
    });
    wait_queues
}

/// Opens database 0, and then accepts connections and does the periodic work until `shutdown`.
async fn listen(
    listener: Listener,
    sentinel: Option<SentinelPort>,
    node: Node,
    settings: RespSettings,
    shutdown: CancellationToken,
) -> Result<(), CreateError> {
    let kept = Arc::new(node.clone());
    let wait_queues = set_procedures(&kept);
    // An embedded node cannot execute Redis commands, so prefer this server as the leader.
    node.admin().prefer_as_leader();
    let port = listener.local_addr().map_or(0, |address| address.port());
    let (sentinel, of_sentinel) = sentinel.map(|port| Sentinel::new(&node, port)).unzip();
    let listeners = Listeners { data: listener, sentinel: of_sentinel };
    let opening = open_default(&listeners, &node, &settings);
    let Some(table) = shutdown.run_until_cancelled(opening).await.transpose()? else {
        return Ok(());
    };
    let server =
        Arc::new(ServerState::new(node, &TABLE, table, settings, port, sentinel, wait_queues));
    server.settings().activity.attach(&server);

    let mut connections = TaskSet::default();
    let closing = CancellationToken::new();
    let mut keeping_policy = pin!(server::keep_policy(Arc::clone(&server)));
    let _following = AbortOnDropHandle::new(task::spawn(follow_cluster(Arc::clone(&server))));
    let watching = AbortOnDropHandle::new(task::spawn(watch_master(Arc::clone(&server))));
    let _creating = create_configured_tables(&server, &shutdown).await;
    let mut seconds = tokio::time::interval(HOUSEKEEPING_INTERVAL);
    let mut failures = AcceptFailures::new("Redis");
    let mut backlog = AcceptBacklog::default();
    let mut totals = [0; 3];
    let mut events = server.node().events();
    let mut generation = server.users().refresh();
    loop {
        tokio::select! {
            _ = seconds.tick() => {
                end_second(&server, &mut totals);
                // Another node may have changed the users. Idle connections would not notice that.
                let latest = server.users().refresh();
                if latest != generation {
                    generation = latest;
                    server.enforce_permissions(None);
                }
            }
            Some(event) = events.next() => {
                node_events::publish(server.node(), &event);
                // Another node may have created a database.
                if !matches!(event, tombolo_node::NodeEvent::Conflict { .. }) {
                    server.notifier().refresh();
                }
            }
            () = &mut keeping_policy => unreachable!("it never returns"),
            () = shutdown.cancelled() => break,
            // Reap finished tasks, whose results would otherwise accumulate in the set.
            Some(_) = connections.join_next() => {}
            (accepted, seen_at) = backlog.take(listeners.accept()) => match accepted {
                Ok(accepted) => admit(accepted, seen_at, &server, &closing, &mut connections),
                Err(error) => failures.pause(&error).await,
            },
        }
    }
    drop((listeners, watching));
    drain(connections, &closing).await;
    Ok(())
}

/// Does the housekeeping that is due once a second. `totals` has the counters of a second ago.
fn end_second(server: &ServerState, totals: &mut [u64; 3]) {
    server.counters().end_second(totals);
    server.usage_detector().end_second();
    server.notifier().refresh();
    server.notifier().trim_caches();
    server.wait_queues().expire(tombolo_node::cluster_time());
    server.peak_memory();
    server.notifier().invalidate_unserved();
}

/// Spawns a task that creates each table in [`RespSettings::tables`], and waits briefly until the
/// tables exist. The server accepts no connections meanwhile, so a longer wait would lock out the
/// operator and the clients of other tables. Dropping the result aborts the tasks.
async fn create_configured_tables(
    server: &Arc<ServerState>,
    shutdown: &CancellationToken,
) -> TaskSet<()> {
    let mut tasks = TaskSet::default();
    for spec in server.settings().tables.clone() {
        let server = Arc::clone(server);
        tasks.spawn(async move {
            let pending = server.pending_tables();
            table_creation::create_configured(server.node(), server.settings(), pending, &spec)
                .await;
        });
    }
    let created = timeout(STARTUP_TABLES_TIMEOUT, server.pending_tables().wait_for_all());
    let _ = shutdown.run_until_cancelled(created).await;
    tasks
}

/// Asks all connections to end, by cancelling `closing`, and aborts those that outlast the grace
/// period.
///
/// The caller must close the ports first. A client that reconnects at once is then refused, so its
/// proxy tries the next node. A proxy cannot do that once the port has accepted the connection.
async fn drain(mut connections: TaskSet<()>, closing: &CancellationToken) {
    closing.cancel();
    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(SHUTDOWN_GRACE_PERIOD, drained).await.is_err() {
        connections.shutdown().await;
    }
}

struct Listeners {
    data: Listener,
    sentinel: Option<Listener>,
}

impl Listeners {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let of_sentinel = async {
            match &self.sentinel {
                Some(listener) => listener.accept().await,
                None => pending().await,
            }
        };
        let (accepted, is_sentinel) = tokio::select! {
            accepted = self.data.accept() => (accepted, false),
            accepted = of_sentinel => (accepted, true),
        };
        accepted.map(|(stream, _)| AcceptedConnection { stream, is_sentinel })
    }
}

/// A new connection.
struct AcceptedConnection {
    stream: Stream,
    /// True if the client has connected to the Sentinel port.
    is_sentinel: bool,
}

/// Runs the background tasks that react to changes made on any node, such as a new user.
///
/// The internal tables are saved to disk after each change. Otherwise a crash could make a revoked
/// password work again, or give clients an empty database under the number of their table.
async fn follow_cluster(server: Arc<ServerState>) {
    tokio::join!(
        keep_saved(server.node(), NUMBERS, || {
            server.close_renumbered();
            server.notifier().refresh();
        }),
        keep_saved(server.node(), USERS, || {}),
        keep_saved(server.node(), conflict_functions::TEXTS, || {}),
        keep_saved(server.node(), SETTINGS, || server.notifier().refresh()),
        config_drift::warn(&server),
        keep_revoking_leases(&server),
        scripts::prepare_for_sites(server.node()),
        server.follow_strict_tables(),
    );
}

/// Revokes the leases of deleted users, once a second. Never returns.
///
/// `ACL DELUSER` revokes only the client leases that its node knows. Further leases of the user can
/// arrive later, for example from the other side of a partition. Every node runs this loop, because
/// revoking twice is harmless.
async fn keep_revoking_leases(server: &ServerState) {
    server.joined().await;
    loop {
        server.users().revoke_leases_of_deleted(tombolo_node::Ack::Local).await;
        tokio::time::sleep(LEASE_REVOCATION_INTERVAL).await;
    }
}

/// Keeps this node's candidacy for the *master* up to date. The master is the node to which
/// Sentinels and proxies send clients; see `failover`. If the node loses its majority, this task
/// also disconnects its clients, where the settings require that. Never returns; dropping the
/// future ends the candidacy.
async fn watch_master(server: Arc<ServerState>) {
    let interval = if server.failover().sentinel().is_some() {
        SENTINEL_CHECK_INTERVAL
    } else {
        MASTER_CHECK_INTERVAL
    };
    let mut candidacy = Candidacy::new(server.failover().master_choice());
    let mut fencing = Fencing::default();
    loop {
        // React at once when a peer is lost: until its clients are disconnected, a node that is cut
        // off keeps granting locks.
        let peer_lost = server.node().peer_lost();
        let requires_majority = server.settings().require_majority;
        fencing.follow(
            &candidacy.renew(),
            requires_majority,
            server.failover(),
            server.clients().registry(),
        );
        let _ = timeout(interval, peer_lost).await;
    }
}

/// Opens database 0. A strict database 0 needs a majority of nodes, which may still be starting. If
/// that takes long, clients that connect meanwhile get an error with the reason.
async fn open_default(
    listeners: &Listeners,
    node: &Node,
    settings: &RespSettings,
) -> Result<RawTable, CreateError> {
    let evict = settings.maxmemory_policy.unwrap_or_default();
    let logged_reason = Mutex::new(None);
    let opening = async {
        loop {
            // Do not wait for the initial sync: clients get `LOADING` until it completes.
            let opened =
                open(node, DEFAULT_TABLE, settings.consistency_of(0), evict, Duration::ZERO);
            let why = match opened.await {
                Err(
                    CreateError::Strict(why)
                    | CreateError::NoMajority(why)
                    | CreateError::CannotJoin(why),
                ) => why,
                Err(error @ CreateError::Uncertain(_)) => error.to_string(),
                Ok(table) if settings.check_fixed(0, table.backend()).is_err() => {
                    let text = "the setting strict-databases includes 0, but database 0 already \
                                exists and is not strict; remove 0 from the setting";
                    return Err(CreateError::Strict(text.to_owned()));
                }
                opened => return opened,
            };
            if lock(&logged_reason).replace(why.clone()).is_none_or(|before| before != why) {
                tracing::warn!(
                    "Redis clients must wait, because database 0 is not available yet: {why}"
                );
            }
            tokio::time::sleep(OPEN_RETRY_INTERVAL).await;
        }
    };
    let refusing = async {
        let mut failures = AcceptFailures::new("Redis");
        let began = Instant::now();
        while lock(&logged_reason).is_none() && began.elapsed() < STARTUP_TABLES_TIMEOUT {
            tokio::time::sleep(OPEN_RETRY_INTERVAL).await;
        }
        loop {
            // Stop accepting here as soon as the table exists. The node may report ready from then
            // on, and must not refuse a client after that. New connections wait for the main loop.
            let mut accept = pin!(listeners.accept());
            let unless_opened = poll_fn(|cx| match node.raw_table(DEFAULT_TABLE) {
                Some(_) => Poll::Pending,
                None => accept.as_mut().poll(cx),
            });
            match unless_opened.await {
                // Close a Sentinel connection without a reply. All client libraries then try the
                // next Sentinel, but not all of them do so after an error reply.
                Ok(AcceptedConnection { is_sentinel: true, .. }) => {}
                Ok(AcceptedConnection { stream, .. }) => {
                    let why =
                        lock(&logged_reason).as_ref().map(|why| format!("-TRYAGAIN {why}\r\n"));
                    refuse(stream, why.as_deref().unwrap_or(JOINING_REPLY)).await;
                }
                Err(error) => failures.pause(&error).await,
            }
        }
    };
    tokio::select! {
        opened = opening => opened,
        never = refusing => never,
    }
}

/// Registers a new connection and spawns its task, or refuses the connection. `seen_at` is the
/// monotonic time since which the connection may have waited in the port's backlog. The connection
/// uses that time to detect input from before a suspension of this process.
fn admit(
    AcceptedConnection { stream, is_sentinel }: AcceptedConnection,
    seen_at: Duration,
    server: &Arc<ServerState>,
    closing: &CancellationToken,
    connections: &mut TaskSet<()>,
) {
    server.counters().connections.fetch_add(1, Ordering::Relaxed);
    // This node has lost its majority. Close without a reply, because only that makes every client
    // library look up the master again.
    if !is_sentinel && server.failover().rejects_clients() {
        server.counters().rejected_connections.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let client = prepare(&stream).and_then(|()| {
        ClientInfo::new(server.clients().registry().next_id(), &stream, is_sentinel, server.node())
    });
    let client = match client {
        Ok(client) => client,
        Err(error) => {
            tracing::debug!(%error, "a Redis client disconnected at once");
            return;
        }
    };
    // Only this task admits connections, so no other connection can take the free slot between this
    // check and `add`.
    if server.clients().registry().len() >= server.settings().max_connections
        && !server.clients().registry().evict_unauthenticated()
    {
        server.counters().rejected_connections.fetch_add(1, Ordering::Relaxed);
        connections.spawn(refuse(stream, "-ERR max number of clients reached\r\n"));
        return;
    }
    let is_admitted = server.admits(&server.users().default_user(), None, client.address);
    let client = server.clients().registry().add(client, is_admitted);
    let entry = RegistryGuard { server: Arc::clone(server), id: client.id };
    let server = Arc::clone(server);
    let known = Arc::clone(&client);
    // Each connection gets a child token, so that they do not all contend for one token's waiter
    // list.
    let stop = closing.child_token();
    let task = connections.spawn(in_order(async move {
        if let Err(error) = serve(stream, seen_at, server, client, &stop).await {
            tracing::debug!(%error, id = entry.id, "a Redis connection failed");
        }
        // Using `entry` here moves it into the task, so it is also dropped if the task is aborted.
        drop(entry);
    }));
    // `ClientInfo::kill` needs this handle. A `CLIENT KILL` before this line has no effect, as if
    // the client had connected just after that command.
    known.task.set(task);
}

async fn serve(
    stream: Stream,
    seen_at: Duration,
    server: Arc<ServerState>,
    client: Arc<ClientInfo>,
    stop: &CancellationToken,
) -> io::Result<()> {
    let opening = Socket::open(stream, server.settings().tls.as_ref(), NEEDS_TLS);
    // A client that never finishes its TLS handshake must not delay the shutdown.
    match stop.run_until_cancelled(opening).await {
        Some(socket) => Connection::new(socket?, seen_at, server, client).run(stop).await,
        None => Ok(()),
    }
}

/// Removes a connection from the registry when its task ends or is aborted.
struct RegistryGuard {
    server: Arc<ServerState>,
    id: u64,
}

impl Drop for RegistryGuard {
    fn drop(&mut self) {
        self.server.clients().registry().remove(self.id);
    }
}

fn prepare(stream: &Stream) -> io::Result<()> {
    // A machine that loses power or its network does not close its connections. Without keepalive
    // probes, its clients would occupy their slots for ever, and blocked ones would still pop
    // elements.
    stream.tune(Keepalive { after: TCP_KEEPALIVE_IDLE, every: TCP_KEEPALIVE_IDLE / 3, probes: 3 })
}

async fn refuse(mut stream: Stream, reply: &str) {
    // The result is ignored: a client that does not read the reason is refused all the same.
    let _ = stream.write_all(reply.as_bytes()).await;
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_client_whose_machine_is_gone_does_not_stay_for_ever() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let socket = SockRef::from(&stream).try_clone().unwrap();
        prepare(&stream.into()).unwrap();
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), TCP_KEEPALIVE_IDLE);
    }
}
