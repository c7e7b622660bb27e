//! The timeouts and polling intervals of the command line.
//!
//! The timeouts of a node are settings, and are not here: see [`crate::config`]. Most values below
//! only decide how soon a command reports that a server hangs. These depend on other values:
//!
//! - A client must wait longer than the node waits for its peers. Otherwise the client would report
//!   a timeout instead of the node's more precise error. So [`DEMO_WRITE_TIMEOUT`] exceeds the
//!   default `--ack-timeout` of 5 s.
//! - [`NODE_SHUTDOWN_TIMEOUT`], [`RUNTIME_SHUTDOWN_TIMEOUT`] and [`LOG_FLUSH_TIMEOUT`] run one
//!   after the other. Their sum must stay below the 30 s after which supervisors usually kill a
//!   process.
//! - An import must outlast a failover, so [`TARGET_RETRY_TIMEOUT`] covers several attempts of
//!   [`TARGET_REPLY_TIMEOUT`] each.
//! - An import learns its lag by polling the source, so [`IN_SYNC_LAG`] is longer than
//!   [`POSITION_POLL_INTERVAL`].
//! - [`LAG_LOAD_DURATION`] is longer than the lag that the demo expects between its sites, and
//!   [`MAX_SITE_LAG`] is far above it.

use std::time::Duration;

// Requests to a node

/// Time limit for an HTTP response. The slowest response is a digest, for which the node reads an
/// entire table.
pub(crate) const HTTP_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for the response to an upload. The node responds to a restore only after it has
/// written all keys, and has waited for its peers.
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Time limit for a node's status, which is 5 s.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for each read during an export. The stream pauses while the node counts the elements
/// of a large collection.
pub(crate) const EXPORT_TIMEOUT: Duration = Duration::from_secs(120);

// Displays

/// Interval at which progress bars are redrawn.
pub(crate) const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which `tombolo status --wait` polls the node if it draws no progress bars.
pub(crate) const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two frames of `tombolo top`.
pub(crate) const TOP_INTERVAL: Duration = Duration::from_secs(1);
/// Lag above which a site is marked as behind. Network latency alone never causes so much lag.
pub(crate) const MAX_SITE_LAG: Duration = Duration::from_secs(5);

// `tombolo serve`

/// Time limit for a clean shutdown of the node, including its last snapshots.
pub(crate) const NODE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);
/// Time limit at shutdown for tasks that block a thread, such as discovery.
pub(crate) const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);
/// Time limit for writing the last log lines when the process ends.
pub(crate) const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time beyond `--node-timeout` that other nodes may need to notice a lost link.
pub(crate) const SENTINEL_MARGIN: Duration = Duration::from_secs(1);

// `tombolo verify`

/// Time limit for the status of a node whose HTTP address was only guessed.
pub(crate) const GUESSED_NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest pause before digests are fetched again, so that writes in transit can arrive.
pub(crate) const VERIFY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time limit for finding the first key that differs. For each part of a table that differs, every
/// node reads the entire table once more.
pub(crate) const FIRST_KEY_SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Records that expire within this time are not compared, because each node removes them at a
/// different moment.
pub(crate) const VERIFY_EXPIRY_MARGIN: Duration = Duration::from_secs(10);

// `tombolo import`: the source

/// Time limit for connecting and logging in to the source.
pub(crate) const SOURCE_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a reply of the source. It equals the default of Redis's `repl-timeout`.
pub(crate) const SOURCE_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for one read from the replication stream. Acknowledgements are sent between two
/// reads, so this is also their longest delay.
pub(crate) const REPLICA_READ_TIMEOUT: Duration = Duration::from_millis(10);
/// Interval between attempts to reconnect as a replica, and between repetitions of an unchanged
/// acknowledgement.
pub(crate) const REPLICA_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the parser of the replication stream, when it is far ahead, checks whether the
/// main loop has caught up.
pub(crate) const PARSER_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Interval at which the source is asked for its replication offset and its time.
pub(crate) const POSITION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the source is checked for signs of a failover.
pub(crate) const FAILOVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for the next write of the source. The import then checks for signals and stale
/// keys.
pub(crate) const STEP_WAIT: Duration = Duration::from_millis(20);
/// Largest lag that is still reported as `in sync`.
pub(crate) const IN_SYNC_LAG: Duration = Duration::from_millis(250);
/// Interval at which the status line of an import is updated.
pub(crate) const STATUS_LINE_INTERVAL: Duration = Duration::from_secs(1);
/// After Ctrl-C, the import fails if it neither advances nor gets a reply from the source for this
/// long.
pub(crate) const FINISH_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Pauses, in milliseconds, before `--compare` reads a differing key again.
pub(crate) const COMPARE_RETRY_DELAYS_MS: [u64; 6] = [50, 100, 200, 400, 800, 1600];

// `tombolo import`: the cluster

/// Time limit for a reply of a Tombolo node.
pub(crate) const TARGET_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Total time for which a failing request is retried. The error text calls it "five minutes".
pub(crate) const TARGET_RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// Pause before a failed request is sent to the next node.
pub(crate) const TARGET_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Age at which a cached reading of the cluster's clock is refreshed.
pub(crate) const TARGET_CLOCK_MAX_AGE: Duration = Duration::from_secs(10);
/// Accepted difference between an expiry on the source and in Tombolo. A relative expiry, such as
/// `EXPIRE k 60`, starts later in Tombolo by the lag of the import.
pub(crate) const EXPIRY_TOLERANCE_MS: u64 = 1000;
/// Assumed maximum difference between the clocks of the nodes.
pub(crate) const CLOCK_DRIFT_MS: u64 = 250;

// `tombolo demo`

/// Time limit for each condition that the demo waits for, such as a healthy cluster.
pub(crate) const DEMO_CONDITION_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which such a condition is checked. It limits the precision of the times that the
/// demo prints.
pub(crate) const DEMO_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// Interval at which an idle demo checks that its nodes still run.
pub(crate) const DEMO_WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for the status of a demo node.
pub(crate) const DEMO_STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for the reply to a Redis command.
pub(crate) const DEMO_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that the nodes have to shut down cleanly before they are killed.
pub(crate) const DEMO_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the demo checks whether a node that shuts down has exited.
pub(crate) const DEMO_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for which the tour waits for tombstones to be freed. The tour continues either way.
pub(crate) const TOUR_TOMBSTONE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the last step of the tour waits for writes that are still replicating.
pub(crate) const TOUR_VERIFY_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two writes of the tour to the same key, so that the printed times differ.
pub(crate) const TOUR_WRITE_GAP: Duration = Duration::from_millis(20);
/// Time for which a client of `--zones` writes before the lag between the sites is read.
pub(crate) const LAG_LOAD_DURATION: Duration = Duration::from_secs(1);
/// Pause between the commands of a loop in `--zones`, such as the writes of that client.
pub(crate) const LAG_LOAD_PAUSE: Duration = Duration::from_millis(3);
/// Pause after a relay between two sites has failed to accept a connection, for example for lack of
/// file descriptors.
pub(crate) const RELAY_ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
