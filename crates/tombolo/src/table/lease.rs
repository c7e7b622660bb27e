//! Leases of Rust programs (rule 20).

use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Ack;
use crate::table::RawTable;
use crate::table::term::Term;
use crate::table::write::WriteRequest;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::LeaseId;
use tombolo_data::{Order, Transaction, TransactionError};

/// The user to whom the leases of programs belong.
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
    holder: Holder,
    term: Term,
    is_revoked: bool,
}

debug_as!(Lease, lease, id: lease.id().to_string(), is_held: lease.is_held());

#[derive(Clone)]
struct Holder {
    table: RawTable,
    ack: Ack,
    timeout: Duration,
    id: LeaseId,
}

impl Holder {
    /// Renews or revokes the lease. Returns false if it has ended.
    async fn write(
        self,
        write: fn(&mut Transaction<'_>, LeaseId) -> Result<bool, TransactionError>,
    ) -> Result<bool, WriteError> {
        let Holder { table, ack, timeout, id } = self;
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
    /// A lease whose caller has gone has no records, and ends with its term.
    pub(crate) async fn take(
        table: RawTable,
        length: Duration,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Lease, WriteError> {
        let length = Term::allowed(length);
        let asked = Instant::now();
        let grant = |at: &mut Transaction<'_>| Ok::<_, WriteError>(at.grant_lease(USER, length)?);
        let request = WriteRequest::closure(Order::Table, grant);
        let (_, id) = table.submit(request, ack, timeout).await?.acknowledged()?;
        let holder = Holder { table, ack, timeout, id };
        // A slow node must not delay a renewal.
        let renewer = Holder { ack: Ack::Local, ..holder.clone() };
        let renew = move || renewer.clone().write(|at, id| at.renew_lease(USER, id).map(|_| true));
        Ok(Lease {
            term: Term::keep(&holder.table, asked, length, renew),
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
        self.term.lasts()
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
            self.holder.table.engine().runtime().spawn(self.holder.clone().revoke());
        }
    }
}
