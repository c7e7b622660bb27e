//! The fixed timeouts and intervals of the server.
//!
//! The limits that an operator can set, such as `ack_timeout` and `stall_timeout`, are in
//! [`resp::RespSettings`](crate::resp::RespSettings). Those between nodes belong to the node
//! itself.
//!
//! Most values are independent of each other. These are not:
//!
//! - [`TABLE_POLL_INTERVAL`] is far below [`HANDOVER_TIMEOUT`] and [`ADMIN_TIMEOUT`], so that these
//!   waits end soon after their condition holds.
//! - [`EVENT_STREAM_DURATION`] plus one pause between events is below [`HTTP_MAX_AGE`], so that a
//!   stream on a new connection ends cleanly instead of being cut off.
//! - [`MAX_CLAIM_SLEEP`] is below [`MIN_CLAIM_STANDBY_INTERVAL`], so that of several consumers in
//!   `XREADGROUP … CLAIM`, the first claims an idle entry before the others suspect that consumer
//!   of being stuck.
//!
//! The end of this file checks these relations at compile time. One limit is derived from a
//! setting: a script may run for 4/5 of `ack_timeout` (`ServerState::script_time`), so that an
//! endless script is stopped before the writers behind it time out.

use std::time::Duration;

// Startup and shutdown.

/// How long startup waits for database 0, and again for the tables from the setting `tables`,
/// before clients get an error that says what is missing.
pub(crate) const STARTUP_TABLES_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay between two attempts to open a strict database 0, for example while its voters start.
pub(crate) const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Delay between two attempts to create a table from the setting `tables`.
pub(crate) const CREATE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long connections may finish their commands at shutdown, before they are aborted.
pub(crate) const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(2);

// Tables and database numbers.

/// Limit for one step of an administrative operation: the initial sync of a new table, an
/// operator's write through the leader, or saving an internal table to disk.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a waiting client checks whether its table or database number has become known.
pub(crate) const TABLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often a node checks whether the Raft log has created a strict table.
pub(crate) const STRICT_CREATE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a connection waits until another table has got its database number, after the number's
/// unwritten strict table, such as `db4`, was dropped to make way for that table.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the database numbers in the internal table of numbers are compared with those in the
/// Raft log; see `strict_tables::reconcile`.
pub(crate) const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// How often a node checks whether an internal table, such as that of the users, exists yet.
pub(crate) const INTERNAL_TABLE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often the node checks whether the Lua conflict function of a table from the setting `tables`
/// has been loaded.
pub(crate) const FUNCTION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a node looks for new databases that do not have the cluster's `maxmemory-policy` yet.
pub(crate) const EVICTION_POLICY_INTERVAL: Duration = Duration::from_secs(1);

/// How often this node's settings are compared with the state of the cluster.
pub(crate) const CONFIG_DRIFT_INTERVAL: Duration = Duration::from_secs(1);

/// Seconds for which `tombolo check` lists a risky use of a table after it was last seen.
pub(crate) const RISKY_USE_RETENTION_SECONDS: u64 = 3_600;

// Accepting connections.

/// Delay after `accept` has failed. An immediate retry would fail again, and spin.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Minimum time between two log lines about failures of `accept`.
pub(crate) const ACCEPT_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Limit for a TLS handshake, and for the first byte from a client on another machine.
pub(crate) const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle time after which TCP keepalive probes begin. The connection is closed if they get no reply
/// for the same time again. Both times are as in Redis.
pub(crate) const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(300);

// Redis connections.

/// How often a blocked connection with a full read buffer checks whether its client has closed it.
pub(crate) const HANG_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a socket must accept no output before the server assumes that the client reads no reply
/// until it has sent its entire pipeline.
pub(crate) const NOT_READING_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a client has to read the last reply before its connection is closed.
pub(crate) const CLOSE_LINGER: Duration = Duration::from_secs(1);

/// How long a `SUBSCRIBE` may wait for other nodes before messages of the connection's older
/// subscriptions are sent ahead of its reply. Healthy nodes respond sooner, so one publisher's
/// messages normally keep their order across old and new channels.
pub(crate) const CONFIRMATION_OVERTAKE_DELAY: Duration = Duration::from_millis(20);

/// How long the large reply of a command that has removed elements is exempt from the memory budget
/// for clients. Disconnecting the client before it has read the reply would lose the elements.
pub(crate) const POP_REPLY_LOAN: Duration = Duration::from_secs(10);

/// How long the large reply of any other write is exempt from the memory budget for clients. That
/// is long enough for the link to the leader to free its copies of the request and the reply, which
/// count towards the budget too.
pub(crate) const WRITE_REPLY_LOAN: Duration = Duration::from_millis(100);

/// Upper limit for the timeout of `WAIT`, `WAITAOF` and `TOMBOLO WAITFOR`. A timeout of 0, which
/// means "for ever" in Redis, becomes this value.
pub(crate) const MAX_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the task for keyspace notifications checks whether a sync has skipped writes. For
/// example, a peer has set `x` to 1 and then to 2, and the sync brings only 2. Subscribers have
/// then missed a notification. The skipped write causes no event, so the task has to poll.
pub(crate) const SKIP_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The longest `CLIENT PAUSE` or `TOMBOLO PAUSE`, in milliseconds. A client that hangs must not
/// block writers for ever.
pub(crate) const MAX_PAUSE_MILLIS: i64 = 600_000;

/// The total time for which `TOMBOLO PAUSE` may pause this node's tables, before the node's
/// `PauseBudget` has to refill: two pauses of the maximum length.
pub(crate) const PAUSE_BUDGET: Duration = Duration::from_millis(2 * MAX_PAUSE_MILLIS as u64);

/// The length of a turn: how long a connection may run commands before it yields, in nanoseconds.
pub(crate) const TURN_NANOS: u64 = 1_000_000;

/// How often the server does its periodic work. The rates in `INFO` are counts per such interval,
/// so it must be one second.
pub(crate) const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);

// Blocking commands.

/// Shortest delay before a command is retried, if it had to let blocked clients go first.
pub(crate) const MIN_WAITER_BACKOFF: Duration = Duration::from_millis(1);

/// Longest delay before such a retry.
pub(crate) const MAX_WAITER_BACKOFF: Duration = Duration::from_millis(16);

/// How long a command lets blocked clients go first. Then it overtakes them, because a wait queue
/// that is never empty would starve it.
pub(crate) const MAX_WAIT_BEHIND_WAITERS: Duration = Duration::from_secs(2);

/// Limit for a request to the leader that renews or removes a blocked client's place in the wait
/// queues (its *ticket*), or that locks a key for `MOVE`.
pub(crate) const TICKET_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before `MOVE` tries again to lock its key.
pub(crate) const KEY_LOCK_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Longest sleep of `XREADGROUP … CLAIM` before it reads the cluster time again, which can jump.
pub(crate) const MAX_CLAIM_SLEEP: Duration = Duration::from_secs(1);

/// Of a node's consumers that wait in `XREADGROUP … CLAIM` for one group, only the first checks for
/// idle entries promptly. This is the minimum time between two checks by each of the others.
pub(crate) const MIN_CLAIM_STANDBY_INTERVAL: Duration = Duration::from_secs(2);

// Scripts.

/// TTL of a script that came with `EVAL`. A use in the second half of that time renews it.
pub(crate) const EVAL_CACHE_TTL: Duration = Duration::from_secs(24 * 3600);

/// How long `SCRIPT LOAD` in a zonal table waits until the nodes of its own site have the script.
pub(crate) const SCRIPT_SITE_ACK_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a node tries to create the internal table of scripts in advance, which it does if the
/// cluster has several sites.
pub(crate) const SCRIPT_TABLE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

// Users.

/// Delay after a wrong password, which limits a connection to ten guesses per second. It is zero
/// for fuzzers, which would otherwise spend all their time in it.
pub(crate) const WRONG_PASSWORD_DELAY: Duration =
    Duration::from_millis(if cfg!(fuzzing) { 0 } else { 100 });

/// Minimum time between two warnings about wrong passwords, so that attackers cannot flood the log.
pub(crate) const WRONG_PASSWORD_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Equal refusals that follow each other within this time share one entry of `ACL LOG`.
pub(crate) const ACL_LOG_GROUPING_WINDOW: Duration = Duration::from_secs(60);

/// How long the record of a deleted user is kept: 90 days. It proves the deletion to other nodes.
pub(crate) const DELETED_USER_TTL: Duration = Duration::from_secs(90 * 24 * 3_600);

/// How often a node revokes the client leases of deleted users.
pub(crate) const LEASE_REVOCATION_INTERVAL: Duration = Duration::from_secs(1);

// Failover.

/// A node that loses its majority twice within this time is not offered to clients as the master
/// until the same time has passed, unless no other node can replace it. See `resp::failover`.
pub(crate) const FLAPPING_WINDOW: Duration = Duration::from_secs(20);

/// Delay between the choice of a new master and its `+switch-master` message. Clients that have
/// lost their connection query the Sentinel meanwhile, and ioredis stops for good if the message
/// arrives during its query.
pub(crate) const MASTER_ANNOUNCE_DELAY: Duration = Duration::from_millis(500);

/// How often a node checks whether it can be the master. Proxies poll anyway, so it need not notice
/// a change quickly.
pub(crate) const MASTER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Replaces [`MASTER_CHECK_INTERVAL`] on a node that acts as a Sentinel, which pushes changes to
/// its clients.
pub(crate) const SENTINEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

// HTTP.

/// Limit for receiving the request line and the headers.
pub(crate) const HTTP_HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Limit for receiving the body of a request, except for a restore.
pub(crate) const HTTP_BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Age at which a connection is closed, so that no client occupies a slot for ever. A backup or
/// restore that makes progress extends it.
pub(crate) const HTTP_MAX_AGE: Duration = Duration::from_secs(300);

/// Replaces [`HTTP_HEAD_TIMEOUT`] for the extra connections that are reserved for health probes.
pub(crate) const HTTP_PROBE_HEAD_TIMEOUT: Duration = Duration::from_millis(200);

/// Replaces [`HTTP_MAX_AGE`] for those connections. It is just long enough for a probe.
pub(crate) const HTTP_PROBE_MAX_AGE: Duration = Duration::from_secs(2);

/// How long the response in progress may still take when the server closes a connection.
pub(crate) const HTTP_LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a waiting request checks whether its user still has the necessary permissions.
pub(crate) const HTTP_USER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Duration of a stream of server-sent events. Browsers then reconnect by themselves.
pub(crate) const EVENT_STREAM_DURATION: Duration = Duration::from_secs(240);

/// Idle time after which `/api/v1/watch` sends a keep-alive comment.
pub(crate) const WATCH_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Shortest time between two events of `/api/v1/status/live`, the stream that feeds the dashboard.
pub(crate) const MIN_LIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Longest time between two events of `/api/v1/status/live`. A busy machine computes the status
/// slowly, but that is when operators need the dashboard most.
pub(crate) const MAX_LIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Minimum time between two samples for the charts of the dashboard.
pub(crate) const HISTORY_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

const _: () = {
    assert!(10 * TABLE_POLL_INTERVAL.as_millis() < HANDOVER_TIMEOUT.as_millis());
    assert!(10 * TABLE_POLL_INTERVAL.as_millis() < ADMIN_TIMEOUT.as_millis());
    let stream = EVENT_STREAM_DURATION.as_secs();
    assert!(stream + WATCH_KEEPALIVE_INTERVAL.as_secs() < HTTP_MAX_AGE.as_secs());
    assert!(stream + MAX_LIVE_INTERVAL.as_secs() < HTTP_MAX_AGE.as_secs());
    assert!(MAX_CLAIM_SLEEP.as_millis() < MIN_CLAIM_STANDBY_INTERVAL.as_millis());
};
