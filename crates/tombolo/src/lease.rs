//! The leases of Rust applications (rule "Client leases"), and the task that renews leases and
//! locks.
//!
//! Records that are written with a [`Lease`] disappear together when the lease ends, for example
//! because its process has crashed. While the process runs, a [`LeaseTerm`] renews the lease in the
//! background.
//!
//! Invariant: a holder measures each term from the moment at which it *sent* the request. The table
//! starts the term later, when it executes the request. So the holder stops relying on a lease no
//! later than the lease expires, provided that the clocks run at the same rate.

use crate::timeouts::{MAX_LEASE_LENGTH, MIN_LEASE_LENGTH, RENEW_RETRY_DELAY};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tombolo_core::LeaseId;
use tombolo_data::{Order, Transaction, TransactionError};
use tombolo_io::timer::{sleep, timeout_at};
use tombolo_node::{Ack, RawTable, WriteError, WriteRequest, debug_as};

/// The user id that owns the leases of Rust applications.
pub(crate) const USER: u64 = 0;

/// Ties records to the lifetime of something in your application, such as a client connection. When
/// the lease ends, its records disappear on all nodes. Create a lease with
/// [`Table::lease`](crate::Table::lease), and attach records with
/// [`Write::lease`](crate::Write::lease).
///
/// The lease renews itself each time a third of its term has passed. A renewal is one write,
/// however many records the lease has. Dropping the lease revokes it in the background. If the
/// process crashes, the lease ends when its term runs out.
///
/// In a network partition, the other side receives no renewals. It hides the lease's records after
/// the term, and shows them again when the partition heals.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
/// # use std::time::Duration;
/// use tombolo::{Bag, Definition, OwnerDown, Policy};
///
/// const ROOMS: Definition<Bag<String, String>> =
///     Definition::new("rooms").policy(Policy::Newest).owner_down(OwnerDown::Hide);
///
/// let rooms = node.open(ROOMS).await?;
/// let connection = rooms.lease(Duration::from_secs(10)).await?;
/// rooms.insert("lobby", "ada").lease(&connection).await?;
/// assert_eq!(rooms.get_all("lobby")?, ["ada"]);
/// connection.revoke().await?;
/// assert!(!rooms.contains("lobby"));
/// # Ok(())
/// # }
/// ```
#[must_use = "the lease is revoked when it is dropped"]
pub struct Lease {
    holder: LeaseHolder,
    term: LeaseTerm,
    is_revoked: bool,
}

debug_as!(Lease, lease, id: lease.id().to_string(), is_held: lease.is_held());

#[derive(Clone)]
struct LeaseHolder {
    table: RawTable,
    ack: Ack,
    timeout: Duration,
    id: LeaseId,
}

impl LeaseHolder {
    /// Renews or revokes the lease. Returns false if it has ended.
    async fn write(
        self,
        write: fn(&mut Transaction<'_>, LeaseId) -> Result<bool, TransactionError>,
    ) -> Result<bool, WriteError> {
        let LeaseHolder { table, ack, timeout, id } = self;
        let run = |at: &mut Transaction<'_>| match write(at, id) {
            Err(TransactionError::NoLease | TransactionError::NoLeases) => Ok(false),
            written => written.map_err(WriteError::from),
        };
        let request = WriteRequest::closure(Order::Table, run);
        Ok(table.submit(request, ack, timeout).await?.acknowledged()?.1)
    }

    async fn revoke(self) -> Result<bool, WriteError> {
        self.write(|at, id| at.revoke_lease(USER, id)).await
    }
}

impl Lease {
    /// Requests a new lease, and starts to renew it. If the future is dropped, the lease may be
    /// granted, but it has no records and expires after one term.
    pub(crate) async fn take(
        table: RawTable,
        length: Duration,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Lease, WriteError> {
        let length = LeaseTerm::clamp(length);
        let requested_at = Instant::now();
        let grant = |at: &mut Transaction<'_>| Ok::<_, WriteError>(at.grant_lease(USER, length)?);
        let request = WriteRequest::closure(Order::Table, grant);
        let (_, id) = table.submit(request, ack, timeout).await?.acknowledged()?;
        let holder = LeaseHolder { table, ack, timeout, id };
        // A slow node must not delay a renewal.
        let renewer = LeaseHolder { ack: Ack::Local, ..holder.clone() };
        let renew = move || renewer.clone().write(|at, id| at.renew_lease(USER, id).map(|_| true));
        Ok(Lease {
            term: LeaseTerm::keep_renewing(&holder.table, requested_at, length, renew),
            holder,
            is_revoked: false,
        })
    }

    pub(crate) fn id(&self) -> LeaseId {
        self.holder.id
    }

    /// Returns true if the lease is still valid: its term has not run out by this machine's clock,
    /// and no renewal has found that it has ended.
    pub fn is_held(&self) -> bool {
        self.term.is_valid()
    }

    /// Waits until the lease is lost, for example because the process was suspended for longer than
    /// the term. Then create a new lease, and write the records again.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn lost(&self) {
        self.term.ended().await;
    }

    /// Ends the lease, so that its records disappear on all nodes. Returns false if the lease had
    /// already ended.
    ///
    /// # Errors
    ///
    /// [`WriteError`]. The lease then ends when its term runs out, at the latest.
    ///
    /// # Cancel safety
    ///
    /// The lease is also revoked if the future is dropped.
    pub async fn revoke(mut self) -> Result<bool, WriteError> {
        self.term.stop_renewing();
        let revoked = self.holder.clone().revoke().await;
        self.is_revoked = true;
        revoked
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.is_revoked {
            // If that fails, the term ends by itself.
            self.holder.table.runtime().spawn(self.holder.clone().revoke());
        }
    }
}

/// The current term of a lease or lock, as its holder knows it. Until this value is dropped, a task
/// renews the term whenever a third of it has passed.
pub(crate) struct LeaseTerm {
    /// The end of the term. The sender is dropped when the lease is lost.
    until: watch::Receiver<Instant>,
    renewing: AbortHandle,
}

impl LeaseTerm {
    /// Clamps the length of a term to the allowed range, from 100 ms to one year.
    pub(crate) fn clamp(length: Duration) -> Duration {
        length.clamp(MIN_LEASE_LENGTH, MAX_LEASE_LENGTH)
    }

    /// Starts to renew a term of `length` that was requested at `requested_at`. `renew` returns
    /// false if the lease has already ended.
    pub(crate) fn keep_renewing<F>(
        table: &RawTable,
        requested_at: Instant,
        length: Duration,
        mut renew: impl FnMut() -> F + Send + 'static,
    ) -> LeaseTerm
    where
        F: Future<Output = Result<bool, WriteError>> + Send,
    {
        let (renewed, until) = watch::channel(requested_at + length);
        let renewing = table.runtime().spawn(async move {
            loop {
                let end = *renewed.borrow();
                let next = timeout_at(end, async {
                    sleep(end.saturating_duration_since(Instant::now() + length * 2 / 3)).await;
                    loop {
                        let requested_at = Instant::now();
                        match renew().await {
                            Ok(is_held) => return is_held.then_some(requested_at + length),
                            Err(WriteError::Stopped | WriteError::TableDropped) => return None,
                            Err(_) => sleep(RENEW_RETRY_DELAY).await,
                        }
                    }
                });
                let Ok(Some(end)) = next.await else { return };
                renewed.send_replace(end);
            }
        });
        LeaseTerm { until, renewing: renewing.abort_handle() }
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.until.has_changed().is_ok() && Instant::now() < *self.until.borrow()
    }

    pub(crate) async fn ended(&self) {
        let mut until = self.until.clone();
        loop {
            let end = *until.borrow_and_update();
            if !matches!(timeout_at(end, until.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    pub(crate) fn stop_renewing(&self) {
        self.renewing.abort();
    }
}

impl Drop for LeaseTerm {
    fn drop(&mut self) {
        self.stop_renewing();
    }
}
