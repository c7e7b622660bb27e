//! The timeouts and intervals of this crate, and how they depend on each other.
//!
//! # Wait queues
//!
//! The leader keeps a ticket for each blocked client. The client's node renews the ticket every
//! [`TICKET_RENEWAL_INTERVAL`]. [`TICKET_TTL`] is three of these intervals, so one lost renewal
//! does not cost a client its position. Both are long, because they only clean up after a node
//! that has failed. The much shorter [`HEAD_OF_QUEUE_TIMEOUT`] bounds how long the tickets of such
//! a node can delay other clients.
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

/// Time between two renewals of the ticket of a blocked client.
pub(crate) const TICKET_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which the leader drops a ticket that was not renewed.
pub(crate) const TICKET_TTL: Duration = Duration::from_secs(3 * TICKET_RENEWAL_INTERVAL.as_secs());
/// Time for which the first client of a wait queue may keep others waiting without taking its
/// element. The leader then assumes that the client's node is down.
pub(crate) const HEAD_OF_QUEUE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which the lock that `MOVE` has on a key ends, unless the lock is renewed.
pub(crate) const KEY_LOCK_TTL: Duration = Duration::from_secs(2);

/// Total time for the short runs of all scripts of one call.
pub(crate) const SHORT_SCRIPT_TIME: Duration = Duration::from_millis(5);
/// Replaces [`SHORT_SCRIPT_TIME`] in a call that has to compile a stored text. Otherwise a text
/// that compiles slowly would never be cached on a thread that serves clients.
pub(crate) const SHORT_SCRIPT_COMPILE_TIME: Duration = Duration::from_millis(25);
/// Interval at which the CPU time of a long script is read. Each reading takes a system call.
pub(crate) const LONG_SCRIPT_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// CPU time in which `FUNCTION LOAD` must have run a library. Redis has the same limit.
pub(crate) const LIBRARY_LOAD_TIMEOUT: Duration = Duration::from_millis(500);
