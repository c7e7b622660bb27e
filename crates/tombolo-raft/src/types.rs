//! The types and the async runtime that `openraft` is instantiated with.

use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use openraft::{AsyncRuntime, TokioRuntime};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use tombolo_io::{random, task};

use crate::timeouts::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT};

/// The id of a member of the Raft group: a random number.
///
/// The id belongs to the node's log, not to its name. A node that has lost its log has forgotten
/// its votes and entries, so it must not act as the same member again. It gets a new id instead.
pub(crate) type MemberId = u64;

/// The content of an entry, which only the host understands.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Command(pub(crate) Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(
    pub(crate) TypeConfig:
        D = Command, R = (), NodeId = MemberId, Node = String, AsyncRuntime = PlatformRuntime
);

pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;

// ---- The runtime --------------------------------------------------------------------------------

/// Tokio's runtime, but with the tasks and random numbers of `tombolo-io`, so that the
/// simulator controls them.
#[derive(Debug)]
pub(crate) struct PlatformRuntime(TokioRuntime);

impl AsyncRuntime for PlatformRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future<Output: Send + 'static> + Send + 'static,
    {
        task::spawn(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let running = task::spawn_blocking(work);
        async { running.await.map_err(io::Error::other) }
    }

    fn thread_rng() -> StdRng {
        StdRng::seed_from_u64(random())
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(limit: Duration, future: F) -> Self::Timeout<R, F> {
        // `openraft` uses the heartbeat interval as the timeout of a heartbeat too, and a round
        // trip between continents takes longer. `openraft` has no separate setting for that
        // timeout. So recognise it by its value, and substitute `HEARTBEAT_TIMEOUT`.
        TokioRuntime::timeout(
            if limit == HEARTBEAT_INTERVAL { HEARTBEAT_TIMEOUT } else { limit },
            future,
        )
    }

    fn timeout_at<R, F>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + Send,
    {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn new(threads: usize) -> Self {
        PlatformRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
