//! The Redis protocol: Redis clients read and write Tombolo's tables.
//!
//! [`run`] accepts connections. On each, `connection` finds the commands in the input without
//! copying them, and gives each to `dispatch`. That checks rights and pauses, and hands a command
//! on data to `data`, which runs it here or on the leader. The commands about the server are in
//! `commands`. Once per batch, the connection waits until the writes are acknowledged and sends all
//! replies. Commands never access the socket, and a read of a table waits only for a
//! transaction that is editing the same key.

pub mod acl;
mod activity;
mod clients;
pub(crate) mod commands;
mod connection;
pub(crate) mod create;
mod data;
mod declared_tables;
mod dispatch;
mod events;
mod eviction;
mod export;
mod failure;
mod fencing;
#[cfg(fuzzing)]
pub mod fuzzing;
mod kill;
mod libraries;
mod master;
mod notify;
mod numbering;
mod overruled;
mod own_tables;
mod pending_tables;
pub(crate) mod policies;
mod sentinel;
mod session;
mod settings;
pub(crate) mod shared;
mod sources;
pub(crate) mod statistics;
mod tuning;
pub(crate) mod uses;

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
use tombolo_node::{CreateError, Node, RawTable};
use tombolo_platform::net::{Keepalive, Listener, Stream};
use tombolo_platform::task;
use tombolo_platform::task::TaskSet;
use tombolo_redis::{Errand, PROCEDURE, Portions, Waiters};

use self::acl::{AclFile, AclFileError};
use self::clients::order::in_order;
use self::clients::registry::ClientInfo;
use self::commands::TABLE;
use self::connection::Connection;
use self::fencing::Fencing;
use self::master::Candidacy;
use self::own_tables::keep_saved;
use self::sentinel::Sentinel;
use self::shared::Shared;
use crate::accept::{Backlog, Failures};
use crate::databases::{DEFAULT_TABLE, NUMBERS, SETTINGS, USERS, open};
use crate::lock::lock;
use crate::socket::Socket;

pub use activity::Activity;
pub use sentinel::{Address, SentinelPort};
pub use settings::Settings;

/// Time that connections have to finish their work when the server stops.
const GRACE: Duration = Duration::from_secs(2);
/// Interval at which a strict database 0 is tried again, if the cluster cannot have it yet.
const OPEN_AGAIN: Duration = Duration::from_millis(200);

/// Time for which the first clients wait for a strict database 0, before they get an error.
const OPENS_WITHIN: Duration = Duration::from_secs(3);
/// Reply to them while the node waits for its cluster.
const JOINING: &str =
    "-LOADING this node is waiting to get database 0 from its cluster; try again shortly\r\n";

/// Idle time after which TCP keepalive probes begin. The connection ends if they go unanswered for
/// the same time again. Both times are as in Redis.
const PROBE_AFTER: Duration = Duration::from_secs(300);

/// Reply to a client on another machine that does not use TLS.
const NEEDS_TLS: &str =
    "-ERR this node accepts only TLS connections from other machines: use rediss://\r\n";

impl AclFile {
    /// Reads an ACL file.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or has a wrong line.
    pub fn open(path: &Path) -> Result<AclFile, AclFileError> {
        AclFile::read(path, &TABLE)
    }
}

/// Serves the tables of `node` on `listener` until `shutdown`. The clients of `sentinel` share the
/// users, the certificate and the limits of `settings`.
///
/// Creates the table `default`, which clients see as database 0, and the tables of `settings`, if
/// the node does not have them. From this call on, the node is not ready until they are open.
///
/// # Errors
///
/// If the table `default` cannot be created.
pub fn run(
    listener: impl Into<Listener>,
    sentinel: Option<SentinelPort>,
    node: Node,
    settings: Settings,
    shutdown: CancellationToken,
) -> impl Future<Output = Result<(), CreateError>> {
    // Outside of the future, because a health check may be answered before its first poll.
    node.admin().require_table(DEFAULT_TABLE);
    settings.tables.iter().for_each(|spec| node.admin().require_table(spec.name()));
    listen(listener.into(), sentinel, node, settings, shutdown)
}

/// Registers the procedures for calls, as every node must: any may become the leader. They work
/// while `node` is kept.
fn set_procedures(node: &Arc<Node>) -> Arc<Waiters> {
    // The node owns its procedures, so they must not keep it running.
    let weak = Arc::downgrade(node);
    node.set_interpreter(policies::Lua::new(Arc::downgrade(node)));
    let waiters = Arc::<Waiters>::default();
    let [of_calls, of_errands] = [Arc::clone(&waiters), Arc::clone(&waiters)];
    node.set_procedure(PROCEDURE, move |transaction, call| {
        data::procedure(&weak, &TABLE, &of_calls, transaction, call)
    });
    node.set_procedure(Errand::PROCEDURE, move |at, errand| of_errands.run(errand, at.now()));
    node.set_procedure(Portions::PROCEDURE, |at, call| Portions::serve(at, &TABLE, call));
    waiters
}

async fn listen(
    listener: Listener,
    sentinel: Option<SentinelPort>,
    node: Node,
    settings: Settings,
    shutdown: CancellationToken,
) -> Result<(), CreateError> {
    let kept = Arc::new(node.clone());
    let waiters = set_procedures(&kept);
    // A Rust program in the same cluster cannot execute commands.
    node.admin().prefer_as_leader();
    let port = listener.local_addr().map_or(0, |address| address.port());
    let (sentinel, of_sentinel) = sentinel.map(|port| Sentinel::new(&node, port)).unzip();
    let listeners = Listeners { data: listener, sentinel: of_sentinel };
    let opening = open_default(&listeners, &node, &settings);
    let Some(table) = shutdown.run_until_cancelled(opening).await.transpose()? else {
        return Ok(());
    };
    let shared = Arc::new(Shared::new(node, &TABLE, table, settings, port, sentinel, waiters));
    shared.settings.activity.attach(&shared);

    let mut connections = TaskSet::default();
    let closing = CancellationToken::new();
    let mut keeping_policy = pin!(eviction::keep_policy(Arc::clone(&shared)));
    let _following = AbortOnDropHandle::new(task::spawn(follow_cluster(Arc::clone(&shared))));
    let watching = AbortOnDropHandle::new(task::spawn(watch_master(Arc::clone(&shared))));
    let _creating = create_declared_tables(&shared, &shutdown).await;
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    let mut failures = Failures::new("Redis");
    let mut backlog = Backlog::default();
    let mut totals = [0; 3];
    let mut events = shared.node.events();
    let mut generation = shared.users.refresh();
    loop {
        tokio::select! {
            _ = seconds.tick() => {
                end_second(&shared, &mut totals);
                // Users can be changed on any node, and idle connections do not notice that.
                let latest = shared.users.refresh();
                if latest != generation {
                    generation = latest;
                    shared.enforce_rights(None);
                }
            }
            Some(event) = events.next() => {
                events::publish(&shared.node, &event);
                // Another node may have created a database.
                if !matches!(event, tombolo_node::NodeEvent::Conflict { .. }) {
                    shared.notifier.refresh();
                }
            }
            () = &mut keeping_policy => unreachable!("it never returns"),
            () = shutdown.cancelled() => break,
            // Reap finished tasks, whose results would otherwise accumulate in the set.
            Some(_) = connections.join_next() => {}
            (accepted, found) = backlog.take(listeners.accept()) => match accepted {
                Ok(accepted) => admit(accepted, found, &shared, &closing, &mut connections),
                Err(error) => failures.pause(&error).await,
            },
        }
    }
    drop((listeners, watching));
    drain(connections, &closing).await;
    Ok(())
}

/// Does the work that is due once a second. `totals` has the counters of a second ago.
fn end_second(shared: &Shared, totals: &mut [u64; 3]) {
    shared.counters.end_second(totals);
    shared.uses.end_second();
    shared.notifier.refresh();
    shared.notifier.trim_caches();
    shared.waiters.expire(tombolo_node::cluster_time());
    shared.peak_memory();
    shared.notifier.invalidate_unserved();
}

/// Starts to create the tables of the settings, and waits a moment for them. A longer wait would
/// lock out the operator and the clients of other tables. The work ends if the result is dropped.
async fn create_declared_tables(shared: &Arc<Shared>, shutdown: &CancellationToken) -> TaskSet<()> {
    let mut tasks = TaskSet::default();
    for spec in shared.settings.tables.clone() {
        let shared = Arc::clone(shared);
        tasks.spawn(async move {
            let Shared { node, settings, pending_tables, .. } = &*shared;
            declared_tables::create_declared(node, settings, pending_tables, &spec).await;
        });
    }
    let created = timeout(OPENS_WITHIN, shared.pending_tables.wait_for_all());
    let _ = shutdown.run_until_cancelled(created).await;
    tasks
}

/// Tells the connections to end by `closing`, and aborts those that outlast the grace period.
///
/// Close the ports first. A client that reconnects at once is then refused, and its proxy tries the
/// next node. The proxy cannot do that for a connection that the port has accepted.
async fn drain(mut connections: TaskSet<()>, closing: &CancellationToken) {
    closing.cancel();
    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(GRACE, drained).await.is_err() {
        connections.shutdown().await;
    }
}

struct Listeners {
    data: Listener,
    sentinel: Option<Listener>,
}

/// A new connection.
struct Accepted {
    stream: Stream,
    /// True if the client has connected to the Sentinel port.
    is_sentinel: bool,
}

impl Listeners {
    async fn accept(&self) -> io::Result<Accepted> {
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
        accepted.map(|(stream, _)| Accepted { stream, is_sentinel })
    }
}

/// Acts on what operators change on any node. A crash must not undo that: a revoked password would
/// work again, and the clients of a table would get an empty database under its number.
async fn follow_cluster(shared: Arc<Shared>) {
    tokio::join!(
        keep_saved(&shared.node, NUMBERS, || {
            shared.close_renumbered();
            shared.notifier.refresh();
        }),
        keep_saved(&shared.node, USERS, || {}),
        keep_saved(&shared.node, policies::TEXTS, || {}),
        keep_saved(&shared.node, SETTINGS, || shared.notifier.refresh()),
        overruled::warn(&shared),
        keep_revoking_leases(&shared),
        sources::prepare_for_sites(&shared.node),
        shared.follow_strict_tables(),
    );
}

/// Revokes the leases of deleted users, once a second. Never returns.
///
/// `ACL DELUSER` revokes only the leases that its node has. Others arrive later, for example from
/// the other side of a partition. Every node does this, because a repeated revocation is harmless.
async fn keep_revoking_leases(shared: &Shared) {
    shared.joined().await;
    loop {
        shared.users.revoke_leases_of_deleted(tombolo_node::Ack::Local).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Keeps this node a candidate for the master while it can be one. Never returns; the candidacy
/// ends when the future is dropped.
async fn watch_master(shared: Arc<Shared>) {
    // A Sentinel pushes changes to its clients. Proxies poll, so an idle node can wake less often.
    let interval = Duration::from_millis(if shared.sentinel.is_some() { 100 } else { 250 });
    let mut candidacy = Candidacy::new(&shared.master_choice);
    let mut fencing = Fencing::default();
    loop {
        // Until its clients are disconnected, a node that is cut off gives out locks.
        let peer_lost = shared.node.peer_lost();
        fencing.follow(&candidacy.renew(), &shared);
        let _ = timeout(interval, peer_lost).await;
    }
}

/// Opens database 0. A strict one may have to wait for more nodes, which may be starting. Clients
/// are told so if that lasts.
async fn open_default(
    listeners: &Listeners,
    node: &Node,
    settings: &Settings,
) -> Result<RawTable, CreateError> {
    let evict = settings.maxmemory_policy.unwrap_or_default();
    let told = Mutex::new(None);
    let opening = async {
        loop {
            // Do not wait for the table's first sync: clients get LOADING until it completes.
            let opened =
                open(node, DEFAULT_TABLE, settings.consistency_of(0), evict, Duration::ZERO);
            let why = match opened.await {
                Err(
                    CreateError::Strict(why)
                    | CreateError::NoMajority(why)
                    | CreateError::CannotJoin(why),
                ) => why,
                Err(error @ CreateError::Uncertain(_)) => error.to_string(),
                Ok(table) if !table.is_strict() && settings.strict_databases.contains(&0) => {
                    let text = "the setting strict-databases includes 0, but database 0 already \
                                exists and is not strict; remove 0 from the setting";
                    return Err(CreateError::Strict(text.to_owned()));
                }
                opened => return opened,
            };
            if lock(&told).replace(why.clone()).is_none_or(|before| before != why) {
                tracing::warn!(
                    "Redis clients must wait, because database 0 is not available yet: {why}"
                );
            }
            tokio::time::sleep(OPEN_AGAIN).await;
        }
    };
    let refusing = async {
        let mut failures = Failures::new("Redis");
        let began = Instant::now();
        while lock(&told).is_none() && began.elapsed() < OPENS_WITHIN {
            tokio::time::sleep(OPEN_AGAIN).await;
        }
        loop {
            // The node may count as ready from the moment that it has the table.
            let mut accept = pin!(listeners.accept());
            let unless_opened = poll_fn(|cx| match node.raw_table(DEFAULT_TABLE) {
                Some(_) => Poll::Pending,
                None => accept.as_mut().poll(cx),
            });
            match unless_opened.await {
                // Clients try the next Sentinel after a closed connection, but not all after an
                // error.
                Ok(Accepted { is_sentinel: true, .. }) => {}
                Ok(Accepted { stream, .. }) => {
                    let why = lock(&told).as_ref().map(|why| format!("-TRYAGAIN {why}\r\n"));
                    refuse(stream, why.as_deref().unwrap_or(JOINING)).await;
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

fn admit(
    Accepted { stream, is_sentinel }: Accepted,
    found: Duration,
    shared: &Arc<Shared>,
    closing: &CancellationToken,
    connections: &mut TaskSet<()>,
) {
    shared.counters.connections.fetch_add(1, Ordering::Relaxed);
    // No reply: a closed connection is the one thing after which every client asks for the master.
    if !is_sentinel && shared.turns_away.load(Ordering::Relaxed) {
        shared.counters.rejected_connections.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let client = prepare(&stream).and_then(|()| {
        ClientInfo::new(shared.registry.next_id(), &stream, is_sentinel, &shared.node)
    });
    let client = match client {
        Ok(client) => client,
        Err(error) => {
            tracing::debug!(%error, "a Redis client disconnected at once");
            return;
        }
    };
    // Only this task admits connections, so the free slot cannot be taken before `add`.
    if shared.registry.len() >= shared.settings.max_connections && !shared.registry.make_room() {
        shared.counters.rejected_connections.fetch_add(1, Ordering::Relaxed);
        connections.spawn(refuse(stream, "-ERR max number of clients reached\r\n"));
        return;
    }
    let is_admitted = shared.admits(&shared.users.default_user(), None, client.address);
    let client = shared.registry.add(client, is_admitted);
    let entry = Entry { shared: Arc::clone(shared), id: client.id };
    let shared = Arc::clone(shared);
    let known = Arc::clone(&client);
    // Use a child token per connection. Otherwise all would contend for the waiter list of one
    // token.
    let stop = closing.child_token();
    let task = connections.spawn(in_order(async move {
        if let Err(error) = serve(stream, found, shared, client, &stop).await {
            tracing::debug!(%error, id = entry.id, "a Redis connection failed");
        }
        // Using `entry` here moves it into the task, so it is also dropped if the task is aborted.
        drop(entry);
    }));
    // A kill before this line has no effect, as if the client had connected just after it.
    known.task.set(task);
}

async fn serve(
    stream: Stream,
    found: Duration,
    shared: Arc<Shared>,
    client: Arc<ClientInfo>,
    stop: &CancellationToken,
) -> io::Result<()> {
    let opening = Socket::open(stream, shared.settings.tls.as_ref(), NEEDS_TLS);
    // A client that never finishes its TLS handshake must not hold up the end of the server.
    match stop.run_until_cancelled(opening).await {
        Some(socket) => Connection::new(socket?, found, shared, client).run(stop).await,
        None => Ok(()),
    }
}

/// Entry of a connection in the registry. It is removed with the connection, also when the task is
/// aborted.
struct Entry {
    shared: Arc<Shared>,
    id: u64,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.shared.registry.remove(self.id);
    }
}

fn prepare(stream: &Stream) -> io::Result<()> {
    // A machine that loses power or its network closes no connection. Without probes, its clients
    // would hold their slots for ever, and blocked ones would still consume list elements.
    stream.tune(Keepalive { after: PROBE_AFTER, every: PROBE_AFTER / 3, probes: 3 })
}

async fn refuse(mut stream: Stream, reply: &str) {
    // The result is ignored: a client that does not read the reason is refused all the same.
    let _ = stream.write_all(reply.as_bytes()).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use socket2::SockRef;
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn a_client_whose_machine_is_gone_does_not_stay_for_ever() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let socket = SockRef::from(&stream).try_clone().unwrap();
        prepare(&stream.into()).unwrap();
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), PROBE_AFTER);
    }
}
