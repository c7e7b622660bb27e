//! The timeouts and intervals of the node.

use std::time::Duration;

// Connecting to a peer

/// The time limit for the lookup of a name, and for a connection to each of its addresses.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for the first byte of a connection.
pub(crate) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time limit of a handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which a handshake no longer counts as under way: the peer may be frozen.
pub(crate) const SLOW_HANDSHAKE_THRESHOLD: Duration = Duration::from_secs(1);

/// Time for which the other side may read a refusal before the connection is closed.
pub(crate) const REFUSAL_LINGER: Duration = Duration::from_millis(500);

/// Time after a link's first lane within which its last lane must connect.
pub(crate) const LINK_COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause between two attempts while the other side refuses this node's name.
pub(crate) const NAME_TAKEN_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Time without another refusal after which the node's name counts as free. The peer that refused
/// it is gone then.
pub(crate) const NAME_REFUSAL_EXPIRY: Duration = Duration::from_secs(6);

/// Duration of a ban. Without a ban, the peer would link again at once, and each attempt would add
/// lines to the log.
pub(crate) const PEER_BAN_DURATION: Duration = Duration::from_secs(60);

// Discovery and membership

/// Time after which a back-end that has not answered is reported. The node keeps waiting for it.
pub(crate) const SLOW_DISCOVERY_THRESHOLD: Duration = Duration::from_secs(1);

/// Pause between two queries to a back-end. The first value applies after an error and while the
/// back-end has found no other node, the second one otherwise.
pub(crate) const DISCOVERY_INTERVALS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(5));

/// Shortest pause before a back-end is queried again because a node came up or went down.
pub(crate) const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);

/// Longest pause after repeated panics of a back-end.
pub(crate) const MAX_DISCOVERY_BACKOFF: Duration = Duration::from_secs(32);

/// Pause before a name is looked up again. The first value applies until the name was found
/// `EMPTY_ANSWERS` times in a row, the second one afterwards.
pub(crate) const DNS_LOOKUP_INTERVALS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(5));

/// Time between two looks at the members. News of a process reach every linked node within it.
pub(crate) const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which a refusal must last that no retry can end. Another address may still admit the
/// node.
pub(crate) const JOIN_REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which any other failure must last, if the node never begins a cluster by itself.
pub(crate) const JOIN_FAILURE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which `shut_out` looks at the obstacles.
pub(crate) const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

// Failure detection

/// Longest time for which a node counts as busy with one step, and by which a timeout is extended.
/// A node that needs longer may hang, and is treated as frozen.
pub(crate) const MAX_BUSY_TIME: Duration = Duration::from_secs(120);

/// Interval of the pings after a stall.
pub(crate) const STALL_PING_INTERVAL: Duration = Duration::from_millis(10);

/// Interval at which a node that catches up pings its peers, and checks their answers.
pub(crate) const CATCH_UP_PING_INTERVAL: Duration = Duration::from_millis(10);

/// Interval at which the tables are compared with their peers.
pub(crate) const DEFERRAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Longest deferral. A link that is too thin for the writes of a table never lets it catch up.
pub(crate) const MAX_DEFERRAL: Duration = Duration::from_secs(600);

/// Interval of additional pings on the data lane while the program asks how old the data is.
pub(crate) const STALENESS_PING_INTERVAL: Duration = Duration::from_millis(200);

// Writes

/// Longest time for which a writer with `Ack::Local` is held up.
pub(crate) const MAX_BACKPRESSURE_DELAY: Duration = Duration::from_millis(5);

/// Time after which the node does a job that the program has not done.
pub(crate) const WATCHDOG_INTERVAL: Duration = Duration::from_millis(1);

/// Interval at which the queue to a peer is checked while it has no room for a part.
pub(crate) const SEND_QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Timeout below which the timer is set at once.
pub(crate) const SHORT_ACK_TIMEOUT: Duration = Duration::from_millis(200);

/// Upper limit of the time for which a proposal is repeated, whatever the caller's timeout.
pub(crate) const MAX_PROPOSAL_TIME: Duration = Duration::from_secs(300);

/// Pause before a refused proposal is repeated, in which the conflicting write can reach this node.
pub(crate) const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(1);

/// Longest time for which a round waits for the callers of the one before.
pub(crate) const GROUP_COMMIT_WINDOW: Duration = Duration::from_millis(1);

/// Interval at which the progress of a long job is checked.
pub(crate) const LONG_JOB_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time limit of one attempt to put a value back, and the pause before the next one.
pub(crate) const PUT_BACK_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const PUT_BACK_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Time for which delivered entries of a stream wait for the next call of their consumer.
pub(crate) const UNCLAIMED_ENTRIES_TTL: Duration = Duration::from_secs(60);

// Locks and time slices

/// Time for which a task waits for a lock before it hands the other tasks over.
pub(crate) const BLOCK_IN_PLACE_THRESHOLD: Duration = Duration::from_millis(2);

/// Time for which the locks of some tables are held while another one is busy.
pub(crate) const MULTI_TABLE_LOCK_TIMEOUT: Duration = Duration::from_millis(5);

/// Longest wait for the lock of a table that has victims. This thread may hold that lock itself, if
/// a program writes to one table during a transaction of another.
pub(crate) const EVICTION_LOCK_TIMEOUT: Duration = Duration::from_millis(20);

/// Time for which syncs are advanced without yielding. A step on a small table takes less time than
/// yielding does.
pub(crate) const SYNC_TIME_SLICE: Duration = Duration::from_micros(100);

/// Least time for which a compaction works before it yields.
pub(crate) const COMPACTION_TIME_SLICE: Duration = Duration::from_micros(200);

/// Least time for which the upkeep task works on tables before it yields.
pub(crate) const GC_TIME_SLICE: Duration = Duration::from_micros(500);

/// Time after which a round takes no further job, so that its thread can serve others.
pub(crate) const LEADER_TIME_SLICE: Duration = Duration::from_millis(2);

/// Longest turn of a background task.
pub(crate) const MAX_TIME_SLICE: Duration = Duration::from_millis(10);

// Background tasks

/// Interval between the starts of two rounds of upkeep.
pub(crate) const GC_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two rounds.
pub(crate) const NODE_GC_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which memory usage is measured.
pub(crate) const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The same while the node joins. A sync can then fill a small container between two usual looks.
pub(crate) const JOINING_MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time for which uses of keys are collected for one report.
pub(crate) const KEY_USE_REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// Interval at which the node looks for the conflict functions of its tables.
pub(crate) const CONFLICT_FUNCTION_POLL_INTERVAL: Duration = Duration::from_secs(1);

// Watches and publish/subscribe

/// Time between two looks for expiries.
pub(crate) const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time that such a look waits for the time of a strict table's leader.
pub(crate) const EXPIRY_BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest sleep of the timer. Expiries use the table's time, which may jump meanwhile.
pub(crate) const MAX_EXPIRY_SLEEP: Duration = Duration::from_secs(1);

/// Interval at which a due expiry checks if the node has caught up after a pause.
pub(crate) const EXPIRY_CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time without a change after which the feed is trimmed.
pub(crate) const FEED_TRIM_DELAY: Duration = Duration::from_secs(3);

/// The first and the longest pause before another attempt to get an element that this node has.
pub(crate) const MIN_KEY_WATCH_BACKOFF: Duration = Duration::from_millis(5);

pub(crate) const MAX_KEY_WATCH_BACKOFF: Duration = Duration::from_millis(200);

/// Interval of the upkeep while there is any.
pub(crate) const PUBSUB_TICK: Duration = Duration::from_millis(50);

/// Longest wait of a node for the subscriptions of its peers, after its start or a pause.
pub(crate) const SUBSCRIPTION_SYNC_TIMEOUT: Duration = Duration::from_millis(500);

/// Time limit of `Subscriber::settled` for a peer that does not answer.
pub(crate) const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Time after which a process that is out of reach is forgotten.
pub(crate) const PUBSUB_PEER_EXPIRY: Duration = Duration::from_secs(60);

// Snapshots and restores

/// Time limit for the previous process of the node to release the directory.
pub(crate) const DATA_DIR_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Limits of the interval between snapshots. Timers accept neither zero nor more than a few
/// centuries.
pub(crate) const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) const MAX_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// Time limit for this node to catch up with a table.
pub(crate) const RESTORE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit for one transaction to find its leader, and to be acknowledged.
pub(crate) const RESTORE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for the peers to confirm a restore, after its last write.
pub(crate) const RESTORE_ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two looks at what the peers have confirmed.
pub(crate) const RESTORE_ACK_POLL_INTERVAL: Duration = Duration::from_millis(5);

// Startup and shutdown

/// Time that a start which has failed waits at most until its port is free.
pub(crate) const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which a table that waits for the node or for a log is tried again.
pub(crate) const NODE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Interval at which the waiting methods test their condition.
pub(crate) const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time that a leaving node spends at most on handing over writes that no other node has.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Time that a leaving node waits at most for all peers to receive its writes, and to release it.
pub(crate) const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Time in which a node must have left, once it has lost its vote.
pub(crate) const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

// Strict tables

/// Interval of the looks for a leader, and of the other duties.
#[cfg(feature = "strict")]
pub(crate) const STRICT_TICK: Duration = Duration::from_millis(250);

/// Interval at which a waiting caller checks that its node still has a leader.
#[cfg(feature = "strict")]
pub(crate) const STRICT_LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time within which a node must have kept up with a leader to count as led.
#[cfg(feature = "strict")]
pub(crate) const STRICT_LEADER_CONTACT_WINDOW: Duration = Duration::from_secs(1);

/// Time without a leader from which a node does not serve. An election takes less.
#[cfg(feature = "strict")]
pub(crate) const STRICT_OUTAGE_THRESHOLD: Duration = Duration::from_millis(2_500);

/// Time for which a node serves before it announces that. After a new leader is elected, the other
/// nodes have this long to follow it, before their clients are sent to the fastest node.
#[cfg(feature = "strict")]
pub(crate) const SERVING_ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(1);

/// Interval at which the leader looks for keys that have expired.
#[cfg(feature = "strict")]
pub(crate) const STRICT_EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// Time in which every member must confirm a reservation.
#[cfg(feature = "strict")]
pub(crate) const RESERVATION_CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which the leader ends a reservation. Its asker is gone then.
#[cfg(feature = "strict")]
pub(crate) const RESERVATION_TTL: Duration = Duration::from_secs(15);

/// Time for which the answer to any other change waits until the linked nodes show it.
#[cfg(feature = "strict")]
pub(crate) const CATALOG_PROPAGATION_TIMEOUT: Duration = Duration::from_millis(500);

/// Time in which a removal must be logged, and the time in which it must take effect.
#[cfg(feature = "strict")]
pub(crate) const VOTER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(7);
