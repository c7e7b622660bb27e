//! The timeouts and intervals of this crate, and how they depend on each other.
//!
//! # Wait queues
//!
//! For each client that is blocked in a command such as `BLPOP`, the leader keeps a *ticket*, which
//! holds the client's position in the queue. The client's node renews the ticket every
//! [`TICKET_RENEWAL_INTERVAL`]. [`TICKET_TTL`] is three of these intervals, so one lost renewal
//! does not cost a client its position. Both are long, because they only clean up after a node that
//! has failed. The much shorter [`HEAD_OF_QUEUE_TIMEOUT`] bounds how long the tickets of such a
//! node can delay other clients.
//!
//! # Scripts
//!
//! A script first gets [`SHORT_SCRIPT_TIME`] on the thread that serves clients, or the longer
//! [`SHORT_SCRIPT_COMPILE_TIME`] if its stored text must be compiled. If that is not enough, the
//! script is undone, and runs again on a thread that may block. There its time limit, which comes
//! from the server, is checked every [`LONG_SCRIPT_CHECK_INTERVAL`]. That interval must be far
//! below every time limit, including [`LIBRARY_LOAD_TIMEOUT`].
//!
//! The time of a conflict function depends on the size of its input; see `lua/conflict.rs`.

use std::time::Duration;

/// Interval at which a node tells the leader that a blocked client is still waiting. This renews
/// the client's *ticket*, which holds its position in the queue.
pub(crate) const TICKET_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which the leader removes a blocked client from its queues, unless the client's node
/// has renewed the client's ticket.
pub(crate) const TICKET_TTL: Duration = Duration::from_secs(3 * TICKET_RENEWAL_INTERVAL.as_secs());
/// Time for which the first client of a wait queue may keep others waiting without taking its
/// element. The leader then assumes that the client's node is down.
pub(crate) const HEAD_OF_QUEUE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which the lock that `MOVE` has on a key ends, unless the lock is renewed.
pub(crate) const KEY_LOCK_TTL: Duration = Duration::from_secs(2);

/// Time for which scripts may run on a thread that serves other clients too. All scripts of one
/// transaction share this time. A slower script is undone, and repeated on a thread that may block.
pub(crate) const SHORT_SCRIPT_TIME: Duration = Duration::from_millis(5);
/// Replaces [`SHORT_SCRIPT_TIME`] if a stored script or library has to be compiled first. Each
/// thread caches its own compiled scripts. Without the extra time, a text that compiles slowly
/// would never reach the cache of a thread that serves clients.
pub(crate) const SHORT_SCRIPT_COMPILE_TIME: Duration = Duration::from_millis(25);
/// Interval at which a script that runs on a thread of its own is checked against its limit of CPU
/// time. Each check takes a system call.
pub(crate) const LONG_SCRIPT_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// CPU time in which `FUNCTION LOAD` must have run a library. Redis has the same limit.
pub(crate) const LIBRARY_LOAD_TIMEOUT: Duration = Duration::from_millis(500);
