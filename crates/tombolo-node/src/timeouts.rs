//! The fixed timeouts and intervals of the node, and how they depend on each other.
//!
//! The timeouts that an operator can set are in [`NodeBuilder`](crate::NodeBuilder). By default,
//! `ping_interval` is 1 s, `node_timeout` is 3 s and `ack_timeout` is 5 s. `tombolo-core` derives
//! the timeouts of failure detection and leadership from those settings. A constant whose name ends
//! in `_MILLIS` is a number of milliseconds, for code that computes with the clocks of
//! `tombolo-core`.
//!
//! A name that ends in `_POLL_INTERVAL` is the sleep of a loop that tests a condition. Such an
//! interval mostly trades latency against CPU time. Check these relations before you change any
//! other value:
//!
//! - **Connecting.** When node A dials node B, each of the link's connections has
//!   [`CONNECT_TIMEOUT`] for TCP, [`FIRST_BYTE_TIMEOUT`] for A's first byte, and
//!   [`HANDSHAKE_TIMEOUT`] for the handshake. B drops a link that still lacks a connection after
//!   [`LINK_COMPLETION_TIMEOUT`]. [`SLOW_HANDSHAKE_THRESHOLD`] is shorter than the handshake's
//!   timeout, so that frozen peers delay the dials of other peers only briefly.
//! - **A name that is taken.** A peer refuses this node if another process has the node's name.
//!   This node remembers the refusal for [`NAME_REFUSAL_EXPIRY`], and dials again. That time must
//!   be longer than the gap between two refusals, which is [`NAME_TAKEN_RETRY_DELAY`] plus the time
//!   of a dial. Otherwise the node would forget a refusal that still applies.
//! - **Busy nodes.** A node that applies a large transaction extends the timeouts of the peers and
//!   writers that wait for it, by at most [`MAX_BUSY_TIME`].
//! - **Flow control.** `transport::flow_control` explains the window that limits a sync.
//!   [`THIN_PATH_DELAY`] is well below [`LATE_PONG_MILLIS`], so that a ping behind a sync on a slow
//!   path does not make the connection look stuck.
//! - **Pauses.** [`SHORT_PAUSE_MILLIS`] is three times [`EXPIRY_POLL_INTERVAL`], so that one late
//!   check for expired keys does not count as a pause of the process.
//! - **Conflict functions.** [`FUNCTION_GRACE_MILLIS`] spans several checks at
//!   [`CONFLICT_FUNCTION_POLL_INTERVAL`], so that a function that arrives late raises no alarm.
//! - **Locks.** A wait for a lock blocks a thread of the runtime for at most
//!   [`BLOCK_IN_PLACE_THRESHOLD`]. The minimum time slices of background tasks are shorter than
//!   that threshold, so an ordinary step of such a task does not make a waiting writer give up its
//!   thread.
//! - **Nodes that are down.** The cleanup after a node (`node::cleanup`)
//!   counts its grace periods in polls, so they scale with [`MEMBERSHIP_POLL_INTERVAL`].
//! - **Publish and subscribe.** [`SUBSCRIBE_TIMEOUT`] is longer than the default `node_timeout`, so
//!   the link to a frozen peer normally closes before a subscription times out.
//! - **Shutdown.** [`HANDOVER_TIMEOUT`] limits several steps of [`Node::leave`](crate::Node::leave)
//!   separately, so a shutdown in a broken cluster can take a multiple of it.
//! - **Removing a node.** [`Admin::remove`](crate::admin::Admin::remove) promises to return within
//!   25 s: twice `VOTER_REMOVAL_TIMEOUT`, plus [`REMOVAL_TIMEOUT`].
//! - **Strict tables.** `STRICT_TICK` < `STRICT_LEADER_CONTACT_WINDOW` < `STRICT_OUTAGE_THRESHOLD`,
//!   and a Raft election must fit into the last. `RESERVATION_TTL` must be longer than
//!   `RESERVATION_CONFIRM_TIMEOUT` plus the write that uses the reservation.
//! - **The time of strict tables.** After all clocks have jumped, the leader must log their new
//!   offset before the nodes abandon it, so `CLOCK_RETURN_MILLIS` < `MAX_CLOCK_DIVERGENCE_MILLIS`.

use std::time::Duration;

// Defaults of settings

/// Default of the time for which a write waits for its acknowledgements.
pub(crate) const DEFAULT_ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Default of the time by which the clocks of two nodes may differ.
pub(crate) const DEFAULT_MAX_DRIFT: Duration = Duration::from_secs(1);

/// Default of the time after which the cluster forgets a node that is down.
pub(crate) const DEFAULT_FORGET_AFTER: Duration = Duration::from_secs(3_600);

/// Default of the interval between two snapshots of a table.
pub(crate) const DEFAULT_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);

// Connecting to a peer

/// Timeout of the DNS lookup of a peer's address, and of the TCP connection to each of its results.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time within which an incoming connection must send its first byte.
pub(crate) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout of the handshake on a new connection. A TLS handshake before it has the same timeout.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which an outgoing handshake no longer counts against the limit on concurrent dials.
/// The peer may be frozen, and must not keep this node from dialling others.
pub(crate) const SLOW_HANDSHAKE_THRESHOLD: Duration = Duration::from_secs(1);

/// Time that a refused peer gets to read the reason, before its connection is closed.
pub(crate) const REFUSAL_LINGER: Duration = Duration::from_millis(500);

/// A link consists of several TCP connections. Once the first connection of an incoming link has
/// arrived, the others must arrive within this time.
pub(crate) const LINK_COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between two dials while the peer replies that another process has this node's name.
pub(crate) const NAME_TAKEN_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Time after which the node forgets that a peer refused its name, unless the refusal is repeated.
/// The peer that refused the name is presumed gone by then.
pub(crate) const NAME_REFUSAL_EXPIRY: Duration = Duration::from_secs(6);

/// Time for which a peer cannot link after it was banned for breaking the protocol. Without a ban,
/// the peer would reconnect at once, and each attempt would add lines to the log.
pub(crate) const PEER_BAN_DURATION: Duration = Duration::from_secs(60);

/// Delay after the node has failed to accept a connection, usually for lack of file descriptors.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Time after which a repeated refusal of a peer is logged again.
pub(crate) const REFUSAL_LOG_WINDOW_MILLIS: u64 = 30_000;

// Discovery and membership

/// Time after which a discovery backend is reported for not replying. The node keeps waiting for
/// the reply.
pub(crate) const SLOW_DISCOVERY_THRESHOLD: Duration = Duration::from_secs(1);

/// Delay between two queries to a discovery backend. The first value applies after an error, and
/// while the backend has found no other node. The second value applies otherwise.
pub(crate) const DISCOVERY_INTERVALS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(5));

/// Minimum delay before a discovery backend is queried again because a node came up or went down.
pub(crate) const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);

/// Upper limit of the exponential backoff after a discovery backend has panicked.
pub(crate) const MAX_DISCOVERY_BACKOFF: Duration = Duration::from_secs(32);

/// Delay between two DNS lookups of a host name. The first value applies until several lookups in a
/// row have succeeded, and the second value afterwards.
pub(crate) const DNS_LOOKUP_INTERVALS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(5));

/// Interval at which the cleanup tasks check which nodes are down. The news that a process has
/// started or ended is expected to reach every linked node within one interval.
pub(crate) const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// If a peer refuses this node for a lasting reason, such as a wrong secret, a call that opens a
/// table fails after this time. The call does not fail at once, because a node at another address
/// may still admit this node.
pub(crate) const JOIN_REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a call that opens a table fails if the node cannot join its cluster, for a
/// reason that [`JOIN_REFUSAL_TIMEOUT`] does not cover. If the node has a `bootstrap_timeout`, that
/// setting is used instead.
pub(crate) const JOIN_FAILURE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which a call that opens a table checks why the node has not joined its cluster.
pub(crate) const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

// Failure detection

/// Longest time for which a node may report itself busy with one step, such as a large transaction.
/// Timeouts are extended by at most this time. A node that needs longer is treated as frozen.
pub(crate) const MAX_BUSY_TIME: Duration = Duration::from_secs(120);

/// Interval at which the heartbeat thread pings the peers after this process was suspended or
/// stalled, until they have replied. The node does not act as leader meanwhile.
pub(crate) const STALL_PING_INTERVAL: Duration = Duration::from_millis(10);

/// After its process was suspended, a node may lack writes, and must catch up before it serves
/// clients. This is the interval at which it pings its peers meanwhile, and checks their replies.
pub(crate) const CATCH_UP_PING_INTERVAL: Duration = Duration::from_millis(10);

/// After its process was suspended, a node may lack TTL updates, so its tables *defer expiries*:
/// they remove no expired record, and tell watchers of no new expiry. This is the interval at which
/// such a table checks whether it has the missed writes.
pub(crate) const DEFERRAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Longest time for which a table postpones removing and announcing expired records after the
/// process was suspended. The table waits for the TTL updates that it may have missed. Without a
/// limit, it would wait for ever if a link is too slow for the table's writes.
pub(crate) const MAX_DEFERRAL: Duration = Duration::from_secs(600);

/// Interval of the additional pings on the data connections while the application asks how stale
/// this node's data is.
pub(crate) const STALENESS_PING_INTERVAL: Duration = Duration::from_millis(200);

/// Lower limit of the interval between two TCP keepalive probes.
pub(crate) const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which the peers are pinged at [`STALENESS_PING_INTERVAL`] after the application has
/// asked how up to date this node's data is.
pub(crate) const FRESHNESS_WATCH_MILLIS: u64 = 10_000;

/// A peer is pinged once its data on this node may be this many milliseconds old. That applies only
/// if the application has ever asked how up to date the data is.
pub(crate) const STALE_PONG_MILLIS: u64 = 1_000;

/// The time within which a node tells its peers of a new write, by a report of its version vector.
pub(crate) const REPORT_DELAY_MILLIS: u64 = 200;

/// Time that a server needs to read all its client connections after the node has caught up from a
/// pause of its process. A request that is read within this time may have been sent during the
/// pause.
pub(crate) const INPUT_DRAIN_MILLIS: u64 = 250;

/// Age of an unanswered ping from which the data connection may be stuck.
pub(crate) const LATE_PONG_MILLIS: u64 = 500;

/// Response time at which the status shows a peer as slow.
pub(crate) const SLOW_REPLY_MILLIS: u64 = 1_000;

/// Time for which a link remembers the peer's slowest reply, for the status.
pub(crate) const SLOW_REPLY_MEMORY_MILLIS: u64 = 60_000;

// Flow control of syncs

/// The time by which sync data may delay other messages on a slow network path. If half a round
/// trip is longer, that is used instead.
pub(crate) const THIN_PATH_DELAY: Duration = Duration::from_millis(50);

/// A sync chunk counts as having waited in a queue if it takes this much longer than the fastest
/// recent chunk. If a quarter of the round trip is longer, that is used instead, because the delay
/// of a long path varies more.
pub(crate) const MIN_ALLOWED_DELAY: Duration = Duration::from_millis(2);

/// The age after which the *baseline*, the delay of the fastest recent chunk, is measured anew,
/// because the path may have become slower. That happens only while the window is at most
/// `INITIAL_WINDOW`. A larger window causes a queue itself, whose delay would become part of the
/// baseline, and so allow an ever longer queue.
pub(crate) const BASELINE_EXPIRY: Duration = Duration::from_secs(10);

/// Makes the *window*, the limit on the unprocessed bytes of syncs, grow faster on a path with a
/// long round trip.
///
/// Normally a chunk that was not delayed grows the window by one *step*, which is half the chunk's
/// size. If the chunk was about as fast as the fastest ever, the window takes one step for each
/// `ROUND_TRIP_PER_STEP` of the round trip, up to `MAX_GROWTH_STEPS`.
pub(crate) const ROUND_TRIP_PER_STEP: Duration = Duration::from_millis(10);

/// Time for which a sync can save up the unused part of the operator's bandwidth limit.
pub(crate) const MAX_BURST_TIME: Duration = Duration::from_millis(100);

// Writes

/// Longest delay of a write with `Ack::Local` while the send queues to all peers are congested.
pub(crate) const MAX_BACKPRESSURE_DELAY: Duration = Duration::from_millis(5);

/// Longest time for which consecutive writes with `Ack::Local` wait in the send queues, so that
/// they can be sent together. Tokio rounds timers up, so the actual delay can be a millisecond
/// longer.
pub(crate) const LINGER_INTERVAL: Duration = Duration::from_millis(1);

/// The node leaves some I/O, such as flushing the send queues, to a thread of the application. If
/// that thread has not done the I/O after this time, a task of the node, the *watchdog*, does it
/// instead.
pub(crate) const WATCHDOG_INTERVAL: Duration = Duration::from_millis(1);

/// Interval at which a full send queue is checked while a peer waits for the next page of this
/// node's replica, which it reads with `RawTable::remote_dump`.
pub(crate) const SEND_QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A wait for acknowledgements sets its timer at once only if its timeout is below this threshold.
/// With a longer timeout, the timer is set at the node's next tick. Most waits end before that
/// tick, and so avoid the cost of a timer.
pub(crate) const SHORT_ACK_TIMEOUT: Duration = Duration::from_millis(200);

/// Longest time for which a node retries a *proposed* transaction, which it runs itself and sends
/// to the leader for validation. This limit applies even if the caller's timeout is longer.
pub(crate) const MAX_PROPOSAL_TIME: Duration = Duration::from_secs(300);

/// Delay before a node runs and proposes a transaction again, after the leader has refused it
/// because of a conflicting write. The delay lets that write reach this node first.
pub(crate) const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(1);

/// Longest time for which the leader delays a batch of requests (group commit), so that the callers
/// of the previous batch can add their next requests to it.
pub(crate) const GROUP_COMMIT_WINDOW: Duration = Duration::from_millis(1);

/// Interval at which the leader checks that a long request still makes progress.
pub(crate) const LONG_JOB_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout of one attempt to put back a value that a cancelled pop has removed.
pub(crate) const PUT_BACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between two attempts to put back a value that a cancelled pop has removed.
pub(crate) const PUT_BACK_RETRY_DELAY: Duration = Duration::from_millis(100);

/// If a call that reads a Redis stream is cancelled after entries were delivered to its consumer,
/// the node keeps those entries for this time, so that the consumer's next call gets them.
pub(crate) const UNCLAIMED_ENTRIES_TTL: Duration = Duration::from_secs(60);

/// Time for which the cancellation of a request waits for a leader.
pub(crate) const CANCELLATION_TIMEOUT_MILLIS: u32 = 5_000;

/// If the memory budget for clients is exceeded, the node disconnects its largest clients. A
/// transaction waits at most this long for them to free their memory, in sleeps of one millisecond.
pub(crate) const MAX_MEMORY_WAIT_MILLIS: usize = 200;

// Locks and time slices

/// Time for which a task waits for a lock before it calls
/// [`block_in_place`](crate::block_in_place), which moves the other tasks of its thread to another
/// thread.
pub(crate) const BLOCK_IN_PLACE_THRESHOLD: Duration = Duration::from_millis(2);

/// Longest wait for a table's lock while a snapshot of several tables holds the locks of others.
/// After a timeout, the snapshot releases all its locks and starts again.
pub(crate) const MULTI_TABLE_LOCK_TIMEOUT: Duration = Duration::from_millis(5);

/// Longest wait for the lock of another table in order to evict its keys. The wait needs a limit,
/// because this thread may itself hold that lock: an application can write to one table during a
/// transaction on another.
pub(crate) const EVICTION_LOCK_TIMEOUT: Duration = Duration::from_millis(20);

/// Minimum time for which the sync task works before it yields. Yielding after each step would cost
/// more than the step itself on a small table.
pub(crate) const SYNC_TIME_SLICE: Duration = Duration::from_micros(100);

/// Minimum time for which the compaction of the heap works before it yields.
pub(crate) const COMPACTION_TIME_SLICE: Duration = Duration::from_micros(200);

/// Minimum time for which the garbage collection of the tables works before it yields.
pub(crate) const GC_TIME_SLICE: Duration = Duration::from_micros(500);

/// Time after which the leader adds no further request to a batch, so that its thread can run other
/// tasks.
pub(crate) const LEADER_TIME_SLICE: Duration = Duration::from_millis(2);

/// Upper limit of the time slice of a background task. On a busy thread, a slice grows to the time
/// that the task had to wait for it.
pub(crate) const MAX_TIME_SLICE: Duration = Duration::from_millis(10);

// Background tasks

/// Interval between the starts of two garbage collection passes over the tables.
pub(crate) const GC_INTERVAL: Duration = Duration::from_millis(100);

/// Delay before each garbage collection pass over the collections; see `node::garbage_collection`.
pub(crate) const COLLECTION_GC_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which memory usage is measured.
pub(crate) const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Replaces [`MEMORY_POLL_INTERVAL`] while the node joins, because an initial sync can use up the
/// memory of a small container between two ordinary measurements.
pub(crate) const JOINING_MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time for which the node collects the uses of keys before it reports them to its peers, which
/// need them for eviction.
pub(crate) const KEY_USE_REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// Interval at which the node checks that the conflict functions of its tables are available.
pub(crate) const CONFLICT_FUNCTION_POLL_INTERVAL: Duration = Duration::from_secs(1);

// Calls into the application

/// Age at which a running call of a hook, conflict function or discovery backend appears in the
/// status.
pub(crate) const LONG_CALL_MILLIS: u64 = 1_000;

/// Time in milliseconds after which a running call of a conflict function counts as stuck.
pub(crate) const STUCK_CALL_MILLIS: u64 = 100;

/// After the application's conflict function has panicked for a key, reads of that key do not call
/// the function again for up to this many milliseconds. They treat the key as unresolved.
pub(crate) const PANIC_PAUSE_MILLIS: u64 = 1_000;

/// Milliseconds for which a table's conflict function may be absent before an alarm is raised. The
/// source of a Lua function can arrive after its table, and an application opens its tables some
/// time after it has started.
pub(crate) const FUNCTION_GRACE_MILLIS: u64 = 5_000;

// Watches and publish/subscribe

/// Interval at which a table is checked for keys that have expired, in order to publish their
/// expiry.
pub(crate) const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Keys of a strict table expire by the time in the table's last Raft entry. So when a key is due,
/// the task that publishes expiries sends the leader an empty request (a barrier), which makes the
/// leader log the current time. This is the timeout of that request.
pub(crate) const EXPIRY_BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest sleep of a watcher that waits for a key to expire. The sleep has a limit because keys
/// expire by the table's clock, which may jump during the sleep.
pub(crate) const MAX_EXPIRY_SLEEP: Duration = Duration::from_secs(1);

/// After the process was suspended, a watcher reports no expiry until the node has fetched the
/// writes that it missed, which may extend a TTL. This is the interval at which the watcher checks
/// for that.
pub(crate) const EXPIRY_CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time without a write after which a table's feed drops the changes that have been delivered to
/// its watchers.
pub(crate) const FEED_TRIM_DELAY: Duration = Duration::from_secs(3);

/// First delay before a blocking pop is retried, when the leader has returned nothing although this
/// node's replica has an element. The leader may not have received that element yet.
pub(crate) const MIN_KEY_WATCH_BACKOFF: Duration = Duration::from_millis(5);

/// Upper limit of the delay that starts at [`MIN_KEY_WATCH_BACKOFF`] and doubles with each retry.
pub(crate) const MAX_KEY_WATCH_BACKOFF: Duration = Duration::from_millis(200);

/// Interval at which peers are asked to acknowledge published messages, while any are
/// unacknowledged.
pub(crate) const PUBSUB_TICK: Duration = Duration::from_millis(50);

/// Longest time for which a node waits to learn the subscriptions of its peers, after its start or
/// a pause.
pub(crate) const SUBSCRIPTION_SYNC_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest time for which [`Subscriber::settled`](crate::Subscriber::settled) waits for the peers
/// to confirm a subscription.
pub(crate) const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Time after which the subscriptions and undelivered messages of an unreachable peer are
/// discarded.
pub(crate) const PUBSUB_PEER_EXPIRY: Duration = Duration::from_secs(60);

/// If the last check for expired keys was at least this long ago, the process was probably
/// suspended.
pub(crate) const SHORT_PAUSE_MILLIS: u64 = 150;

/// Two mechanisms detect that the process was suspended: the node's watchdog notices long
/// suspensions, and `TableClock::is_expiry_check_late` short ones. Their ranges overlap by this
/// many milliseconds, so that no suspension is missed by both.
pub(crate) const PAUSE_OVERLAP_MILLIS: u64 = 400;

/// Each check for expired collections starts this many milliseconds before the time at which the
/// previous check ended. Without that overlap, it would miss a collection that arrives from a peer
/// just after its expiry time.
pub(crate) const DEADLINE_LATENESS_MILLIS: u64 = 100;

// Snapshots and restores

/// Time that the node's previous process gets to release the lock on the data directory.
pub(crate) const DATA_DIR_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Lower limit of the interval between snapshots, because a timer does not accept zero.
pub(crate) const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_millis(1);

/// Upper limit of the interval between snapshots, because a timer overflows after a few centuries.
pub(crate) const MAX_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// Longest time for which a restore waits for a table to catch up on this node.
pub(crate) const RESTORE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of one transaction of a restore, including the waits for a leader and for
/// acknowledgements.
pub(crate) const RESTORE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after the last write of a restore within which the peers must acknowledge all its writes.
pub(crate) const RESTORE_ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which a restore checks which writes the peers have acknowledged.
pub(crate) const RESTORE_ACK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Interval between two attempts to lock the data directory, within [`DATA_DIR_LOCK_TIMEOUT`].
pub(crate) const DATA_DIR_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Interval at which a restore checks whether a table has caught up.
pub(crate) const RESTORE_CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);

// Startup and shutdown

/// Longest time for which a failed start waits until the node's port is free again.
pub(crate) const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which opening a table, or removing a node, checks if it can continue.
pub(crate) const NODE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Interval at which methods such as [`Node::wait_for_ready`](crate::Node::wait_for_ready) test
/// their condition.
pub(crate) const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Timeout of each step of a shutdown that protects data, such as sending the writes that no other
/// node has.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout of each of the shorter waits in a shutdown. The node waits until *all* peers have its
/// writes, until no peer needs it any longer for a pending request, and until its port is free.
pub(crate) const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Time within which a removed node must have left the cluster, once it is no longer a voter.
pub(crate) const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval at which a starting node checks whether it has dialled all addresses that it knows.
pub(crate) const START_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Interval at which a shutdown flushes the links, and checks whether its current wait is over.
pub(crate) const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(5);

// Strict tables

/// Interval of the periodic work for strict tables, such as checking that there is a Raft leader.
#[cfg(feature = "strict")]
pub(crate) const STRICT_TICK: Duration = Duration::from_millis(250);

/// Interval at which a waiting request checks that this node still has a Raft leader.
#[cfg(feature = "strict")]
pub(crate) const STRICT_LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// This node counts as having a Raft leader if it has followed a leader's log within this time.
#[cfg(feature = "strict")]
pub(crate) const STRICT_LEADER_CONTACT_WINDOW: Duration = Duration::from_secs(1);

/// Time without a Raft leader after which the node reports its strict tables as unavailable. An
/// ordinary election takes less.
#[cfg(feature = "strict")]
pub(crate) const STRICT_OUTAGE_THRESHOLD: Duration = Duration::from_millis(2_500);

/// Time for which a node must have been able to serve the strict tables before it announces that to
/// its peers. A node that cannot serve them leaves its clients to a peer that has announced. The
/// delay gives all nodes time to follow the new leader after an election. Otherwise all clients
/// would move to whichever node followed first.
#[cfg(feature = "strict")]
pub(crate) const SERVING_ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(1);

/// Interval at which the Raft leader checks for keys that have expired.
#[cfg(feature = "strict")]
pub(crate) const STRICT_EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// Before a strict table gets a Redis database number, the number is *reserved*, so that no node
/// gives it to another table. Every node must confirm the reservation within this time.
#[cfg(feature = "strict")]
pub(crate) const RESERVATION_CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which the leader cancels the reservation of a Redis database number for a new strict
/// table. The node that requested the reservation is presumed gone by then.
#[cfg(feature = "strict")]
pub(crate) const RESERVATION_TTL: Duration = Duration::from_secs(15);

/// Longest time for which the reply to a change of the catalog (the list of strict tables) waits
/// until the linked nodes have applied the change.
#[cfg(feature = "strict")]
pub(crate) const CATALOG_PROPAGATION_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for committing the removal of a voter, and again for the removal to take effect.
#[cfg(feature = "strict")]
pub(crate) const VOTER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(7);

/// The milliseconds by which a table's logged time may be out of date when the leader answers only
/// read barriers, provided that no key is due to expire. Without this tolerance, each barrier would
/// need a log entry just to advance the time.
#[cfg(feature = "strict")]
pub(crate) const MAX_BARRIER_LAG_MILLIS: u64 = 10;

/// Lower limit of the tolerance within which the strict tables accept a difference between clocks;
/// see `strict::timeline`.
#[cfg(feature = "strict")]
pub(crate) const MIN_CLOCK_TOLERANCE_MILLIS: i64 = 1_000;

/// The age that the leader assumes at most for a voter's report of its time. The leader's time may
/// be ahead of a report by this much without being wrong.
#[cfg(feature = "strict")]
pub(crate) const MAX_TIME_REPORT_AGE_MILLIS: i64 = 1_000;

/// After a jump of its clock, a node keeps its own offset for this long. If it has a leader, and
/// the leader has not logged that offset by then, the node returns to the logged offset.
#[cfg(feature = "strict")]
pub(crate) const MAX_CLOCK_DIVERGENCE_MILLIS: i64 = 10_000;

/// The time that the nodes need to notice that all clocks have jumped back, and to log the new
/// offset.
#[cfg(feature = "strict")]
pub(crate) const CLOCK_RETURN_MILLIS: i64 = 2_500;
