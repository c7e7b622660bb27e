//! The Redis protocol: Redis clients read and write Tombolo's tables.
//!
//! [`run`] accepts connections. On each, `connection` reads the input, `parser` finds the commands
//! in it without copying them, and `command` executes each on the selected table and writes its
//! reply. Once per batch, the connection waits until the writes are acknowledged and sends all
//! replies. Commands never access the socket, and reads of a table never wait.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tombolo::{Ack, Consistency, CreateError, Node, status::Latencies};

use crate::accept::Failures;
use crate::databases::{self, DEFAULT_TABLE};
use crate::password::Password;
use crate::socket::Socket;
use tombolo_tls::Tls;

use self::{acl::AclFile, connection::Connection, registry::ClientInfo, shared::Shared};

pub mod acl;
mod changes;
pub(crate) mod command;
mod connection;
pub(crate) mod failure;
#[cfg(fuzzing)]
pub mod fuzzing;
mod inline;
mod listening;
mod login;
mod lua;
mod meter;
mod monitors;
pub(crate) mod number;
mod numbering;
pub(crate) mod parser;
mod pending;
mod prefetch;
mod rdb;
mod read_buffer;
mod registry;
mod reply;
mod session;
mod shared;
mod stale;
mod stall;
mod statistics;
mod tuning;
mod wanted;

/// Time that connections have to finish their work when the server stops.
const GRACE: Duration = Duration::from_secs(2);
/// Idle time after which TCP keepalive probes begin. The connection ends if they go unanswered for
/// the same time again. Both times are as in Redis.
const PROBE_AFTER: Duration = Duration::from_secs(300);

/// Reply to a client on another machine that does not use TLS.
const NEEDS_TLS: &str = "-ERR this node takes only TLS from other machines: use rediss://\r\n";

/// Options of the Redis server.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Password of the user `default`. Without one, every client on this machine has full access,
    /// unless a user was changed.
    pub password: Option<Password>,
    /// ACL file. Its users apply until the first change of a user in the cluster.
    pub acl_file: Option<AclFile>,
    /// True if clients on other machines are also served without a password.
    pub open: bool,
    /// Certificate for clients. With one, clients on other machines must use TLS.
    pub tls: Option<Tls>,
    /// Maximum number of open connections. At the limit, an unauthenticated connection is closed to
    /// make room. If there is none, the new connection is refused.
    pub max_connections: usize,
    /// Longest bulk string that a request may announce. A longer one closes the connection.
    pub max_bulk: usize,
    /// Longest value. A longer one is skipped while it arrives, and its command refused.
    pub max_value: usize,
    /// Maximum size of a reply, unless it is a single value. A command that exceeds this size gets
    /// an error.
    pub max_reply: usize,
    /// Maximum bytes of messages queued for a subscriber. A subscriber that exceeds them is
    /// disconnected.
    pub max_unread: usize,
    /// Consistency of the numbered databases that this node creates. An existing database keeps
    /// its own.
    pub consistency: Consistency,
    /// Nodes that must have acknowledged a write before its reply is sent.
    pub ack: Ack,
    /// Time limit for these acknowledgements. After it the reply is a NOACK error.
    pub ack_timeout: Duration,
    /// Time after which a connection without requests is closed. By default, connections stay open.
    pub idle_timeout: Option<Duration>,
    /// Time after which a connection is closed whose client does not read its replies, or does not
    /// finish a request.
    pub stall_timeout: Duration,
    /// Time after which an unauthenticated connection is closed, if a password is required.
    pub login_timeout: Duration,
    /// Histogram of the times that write replies waited for acknowledgements. Share it with
    /// [`http::Settings`](crate::http::Settings), which exports it.
    pub ack_latencies: Arc<Latencies>,
    /// Log of refusals for `ACL LOG`. Share it with [`http::Access`](crate::http::Access), which
    /// adds the refused HTTP requests.
    pub refusals: Arc<acl::Log>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            password: None,
            acl_file: None,
            open: false,
            tls: None,
            max_connections: 16_384,
            max_bulk: 512 << 20,
            max_value: 64 << 20,
            max_reply: 256 << 20,
            max_unread: 32 << 20,
            consistency: Consistency::Ordered,
            ack: Ack::All,
            ack_timeout: Duration::from_secs(5),
            idle_timeout: None,
            stall_timeout: Duration::from_secs(60),
            login_timeout: Duration::from_secs(10),
            ack_latencies: Arc::default(),
            refusals: Arc::default(),
        }
    }
}

/// Serves the tables of `node` on `listener` until `shutdown`.
///
/// Creates the table `default`, which clients see as database 0, if the node does not have it.
///
/// # Errors
///
/// If that table cannot be created.
pub async fn run(
    listener: TcpListener,
    node: Node,
    settings: Settings,
    shutdown: CancellationToken,
) -> Result<(), CreateError> {
    // Every node registers the procedure for calls, because any node may become the leader.
    node.set_procedure(command::procedure);
    // A Rust program in the same cluster cannot execute commands.
    node.admin().prefer_as_leader();
    // Do not wait for the table's first sync: clients get LOADING until it completes.
    let table = databases::open(&node, DEFAULT_TABLE, settings.consistency, Duration::ZERO).await?;
    let port = listener.local_addr().map_or(0, |address| address.port());
    let shared = Arc::new(Shared::new(node, table, settings, port));
    let cleaning = tokio::spawn(command::clean(Arc::clone(&shared)));
    let _cleaning = AbortOnDropHandle::new(cleaning);
    let mut connections = JoinSet::new();
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    let mut failures = Failures::new("Redis");
    let mut commands = 0;
    let mut generation = shared.users.refresh();
    loop {
        tokio::select! {
            _ = seconds.tick() => {
                commands = shared.counters.end_second(commands);
                shared.refresh_notices();
                // Users can be changed on any node, and idle connections do not notice that by
                // themselves.
                let latest = shared.users.refresh();
                if latest != generation {
                    generation = latest;
                    shared.enforce_rights(None);
                }
            }
            () = shutdown.cancelled() => break,
            // Reap finished tasks, whose results would otherwise accumulate in the set.
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => admit(stream, &shared, &shutdown, &mut connections),
                Err(error) => failures.pause(&error).await,
            },
        }
    }
    // New clients are refused from here on, while the connected ones finish.
    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(GRACE, drained).await.is_err() {
        connections.shutdown().await;
    }
    Ok(())
}

fn admit(
    stream: TcpStream,
    shared: &Arc<Shared>,
    shutdown: &CancellationToken,
    connections: &mut JoinSet<()>,
) {
    shared.counters.connections.fetch_add(1, Ordering::Relaxed);
    let client =
        prepare(&stream).and_then(|()| ClientInfo::new(shared.registry.next_id(), &stream));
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
        connections.spawn(refuse(stream));
        return;
    }
    let is_admitted = shared.admits(&shared.users.default_user(), None, client.address);
    let client = shared.registry.add(client, is_admitted);
    let entry = Entry { shared: Arc::clone(shared), id: client.id };
    let shared = Arc::clone(shared);
    let known = Arc::clone(&client);
    // Use a child token per connection. Otherwise all would contend for the waiter list of one
    // token.
    let stop = shutdown.child_token();
    let task = connections.spawn(async move {
        if let Err(error) = serve(stream, shared, client, &stop).await {
            tracing::debug!(%error, id = entry.id, "a Redis connection failed");
        }
        // Using `entry` here moves it into the task, so it is also dropped if the task is aborted.
        drop(entry);
    });
    // A kill before this line has no effect, as if the client had connected just after it.
    let _ = known.task.set(task);
}

async fn serve(
    stream: TcpStream,
    shared: Arc<Shared>,
    client: Arc<ClientInfo>,
    stop: &CancellationToken,
) -> io::Result<()> {
    let opening = Socket::open(stream, shared.settings.tls.as_ref(), NEEDS_TLS);
    // A client that never finishes its TLS handshake must not hold up the end of the server.
    match stop.run_until_cancelled(opening).await {
        Some(socket) => Connection::new(socket?, shared, client).run(stop).await,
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

fn prepare(stream: &TcpStream) -> io::Result<()> {
    // Replies are already sent in whole batches, so Nagle's algorithm would only add delay.
    stream.set_nodelay(true)?;
    // A machine that loses power or its network closes no connection. Without probes, its clients
    // would hold their slots for ever, and blocked ones would still consume list elements.
    let probes =
        TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_AFTER / 3).with_retries(3);
    SockRef::from(stream).set_tcp_keepalive(&probes)
}

async fn refuse(mut stream: TcpStream) {
    // The result is ignored: a client that does not read the reason is refused all the same.
    let _ = stream.write_all(b"-ERR max number of clients reached\r\n").await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_whose_machine_is_gone_does_not_stay_for_ever() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        prepare(&stream).unwrap();
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), PROBE_AFTER);
    }
}
