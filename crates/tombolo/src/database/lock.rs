//! Distributed locks with a lease, built like the single-instance lock of Redis.
//!
//! To acquire the lock `jobs`, node A asks the leader to create that key with a unique token and a
//! TTL, unless the key exists. A background task renews the TTL; see [`LeaseTerm`]. If A crashes,
//! the key expires, and node B can acquire the lock.
//!
//! Invariant: a guard renews or deletes the key only if the key still contains the guard's token.
//! So a guard whose lease has expired cannot release the lock of the next holder.

use super::key::KeyHandle;
use crate::lease::LeaseTerm;
use crate::timeouts::ACQUIRE_BACKOFF;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expect, Expiry, Order};
use tombolo_io::timer::sleep;
use tombolo_node::{Ack, WriteError, debug_as};
use tracing::Instrument;

/// A distributed lock that expires if its holder stops renewing it, from
/// [`Database::lock`](crate::Database::lock).
///
/// Acquiring the lock returns a [`LockGuard`], which renews the lock's lease in the background. If
/// the process crashes, or is suspended for longer than the lease, the lock becomes free.
///
/// In a [strict](crate::Consistency::Strict) database, only the side with a majority grants the
/// lock, to one guard at a time. Use the [fencing token](LockGuard::fencing_token) to stop a holder
/// that has lost the lock without noticing.
///
/// In other databases, **each side of a network partition can grant the lock**. Use such a lock
/// only to avoid duplicate work, and not where two holders would do harm.
///
/// Redis clients see the lock as a string with a TTL, as written by `SET key token NX PX lease`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
/// # async fn write_report() {}
/// let lock = node.open::<tombolo::Database>("jobs").await?.lock("report");
/// let guard = lock.acquire(Duration::from_secs(10)).await?;
/// tokio::select! {
///     () = write_report() => {}
///     () = guard.lost() => println!("another node may take over"),
/// }
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Lock {
    pub(super) target: KeyHandle,
}

debug_as!(Lock, lock, key: lock.target.key.escape_ascii().to_string());

impl Lock {
    /// Acquires the lock if it is free, and otherwise returns `None`.
    ///
    /// `lease` is how long the lock lasts without a renewal, and is clamped to between 100 ms and
    /// one year. Choose a lease several seconds longer than a failover, which takes up to the
    /// [`node_timeout`](crate::NodeBuilder::node_timeout).
    ///
    /// # Errors
    ///
    /// [`WriteError`]. If the lock was acquired despite the error, it is released.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped after it has acquired the lock, the lock is released.
    pub async fn try_acquire(&self, lease: Duration) -> Result<Option<LockGuard>, WriteError> {
        static GUARDS: AtomicU64 = AtomicU64::new(0);
        let lease = LeaseTerm::clamp(lease);
        let node = self.target.raw.node_id();
        let token = format!("{node} {}", GUARDS.fetch_add(1, Ordering::Relaxed));
        let holder = LockHolder { target: self.target.clone(), token: token.into_bytes().into() };
        let requested_at = Instant::now();
        let mut guard = LockGuard { holder: Some(holder.clone()), term: None, fencing_token: None };
        let put = Edit::Put { value: holder.token.clone(), expiry: Expiry::In(lease) };
        let KeyHandle { raw, ack, timeout, .. } = &self.target;
        let take = [AtomicOp { expect: Expect::NewKey, ..self.target.op(put) }];
        let (acked, results) =
            raw.operate(&take, Order::Leader, *ack, *timeout).await?.acknowledged()?;
        if !matches!(results[..], [AtomicResult::Done(_)]) {
            guard.holder = None;
            return Ok(None);
        }
        guard.fencing_token =
            acked.receipt.filter(|_| raw.backend().is_linearizable()).map(|it| it.sequence());
        // A slow node that neither leads nor holds the lock must not delay a renewal.
        let renewer =
            LockHolder { target: KeyHandle { ack: Ack::Local, ..holder.target }, ..holder };
        let renew = move || renewer.clone().edit(Edit::Expire(Expiry::In(lease)));
        guard.term = Some(LeaseTerm::keep_renewing(raw, requested_at, lease, renew));
        Ok(Some(guard).filter(LockGuard::is_held))
    }

    /// Waits until the lock is free, and acquires it. See [`Lock::try_acquire`] for how to choose
    /// `lease`. Waiters are not served in any particular order. To limit the wait, use
    /// `tokio::time::timeout`.
    ///
    /// # Errors
    ///
    /// The errors of [`Lock::try_acquire`], except that the call keeps waiting during a failover,
    /// and while there is no majority.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped after it has acquired the lock, the lock is released.
    pub async fn acquire(&self, lease: Duration) -> Result<LockGuard, WriteError> {
        let span = tracing::debug_span!("acquire", table = self.target.raw.name());
        self.wait_for(lease).instrument(span).await
    }

    async fn wait_for(&self, lease: Duration) -> Result<LockGuard, WriteError> {
        let KeyHandle { raw, key, .. } = &self.target;
        let mut pause = ACQUIRE_BACKOFF.0;
        loop {
            raw.check(0)?;
            if raw.read_transaction(|at| at.string(key, |token| token.is_none()))? {
                match self.try_acquire(lease).await {
                    Ok(Some(guard)) => return Ok(guard),
                    Err(WriteError::NoLeader | WriteError::NoMajority(_)) => {}
                    Err(error) if error.is_undone() => return Err(error),
                    Ok(None) | Err(_) => {}
                }
            }
            sleep(pause).await;
            pause = ACQUIRE_BACKOFF.1.min(2 * pause);
        }
    }
}

/// The key of a lock, and the unique token that the key contains while one guard holds the lock.
#[derive(Clone)]
struct LockHolder {
    target: KeyHandle,
    token: Box<[u8]>,
}

impl LockHolder {
    /// Applies `edit` to the key if the guard still holds the lock. Returns false if it does not.
    async fn edit(self, edit: Edit) -> Result<bool, WriteError> {
        let KeyHandle { raw, ack, timeout, .. } = &self.target;
        let ops = [AtomicOp { expect: Expect::Value(self.token), ..self.target.op(edit) }];
        let (_, results) =
            raw.operate(&ops, Order::Leader, *ack, *timeout).await?.acknowledged()?;
        Ok(matches!(results[..], [AtomicResult::Done(_)]))
    }
}

/// A [`Lock`] that you hold. The guard renews the lease each time a third of it has passed.
/// Dropping the guard releases the lock in the background.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    /// `None` once there is nothing to release.
    holder: Option<LockHolder>,
    /// `None` while the lock is being acquired or released.
    term: Option<LeaseTerm>,
    fencing_token: Option<u64>,
}

debug_as!(LockGuard, guard, is_held: guard.is_held());

impl LockGuard {
    /// Returns true if the guard still holds the lock: the lease has not run out by this machine's
    /// clock, and no renewal has found that the lock was lost.
    pub fn is_held(&self) -> bool {
        self.term.as_ref().is_some_and(LeaseTerm::is_valid)
    }

    /// Returns the fencing token: a number that is greater than that of every earlier holder of
    /// this lock, on any node. Returns `None` if the database is not strict, because only a strict
    /// database puts all holders in one order.
    ///
    /// Send the token with each request to the resource that the lock protects. The resource must
    /// reject a token that is lower than the highest it has seen. This stops a holder that has lost
    /// the lock and has not noticed yet.
    pub fn fencing_token(&self) -> Option<u64> {
        self.fencing_token
    }

    /// Waits until the lock is lost, for example because its lease could not be renewed in time.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn lost(&self) {
        if let Some(term) = &self.term {
            term.ended().await;
        }
    }

    /// Releases the lock. Returns false if the lock had already been lost.
    ///
    /// # Errors
    ///
    /// [`WriteError`]. The lock is then free at the end of the lease at the latest.
    ///
    /// # Cancel safety
    ///
    /// The lock is also released if the future is dropped.
    pub async fn release(mut self) -> Result<bool, WriteError> {
        self.term = None;
        let Some(holder) = &self.holder else { return Ok(false) };
        let released = holder.clone().edit(Edit::Delete).await;
        self.holder = None;
        released
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.term = None;
        if let Some(holder) = self.holder.take() {
            let runtime = holder.target.raw.runtime().clone();
            // If the release fails, the lease ends by itself.
            runtime.spawn(holder.edit(Edit::Delete));
        }
    }
}
