//! Waiting for the acknowledgements of a write.

use super::RawTable;
use crate::mesh::FlushClaim;
use crate::model::receipt::{Ack, AckTimeout, Acked, Receipt};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;
use tombolo_platform::timer::sleep;

/// Units of tokio's cooperative budget that a write with `Ack::Local` takes. A task has 128 of them
/// in each turn.
const LOCAL_WORK: usize = 16;

impl RawTable {
    /// Waits until the nodes that `ack` asks for have a write, and all earlier writes of this node
    /// to the table. A timeout of 200 ms or more may be exceeded by up to 100
    /// ms, because the clock is only read once the wait has lasted for some time.
    ///
    /// # Errors
    ///
    /// [`AckTimeout`] if the nodes do not acknowledge the write in time. The write stays, and goes
    /// on replicating.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn acknowledged(
        &self,
        receipt: Receipt,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        // A writer that never waits would keep the other tasks of its thread from running: other
        // writers, and perhaps the node's links. So it yields after eight writes.
        let work = if ack == Ack::Local { LOCAL_WORK } else { 1 };
        for _ in 0..work {
            tokio::task::coop::consume_budget().await;
        }
        // The receipt of a strict table is given only once a majority has the write.
        if ack == Ack::Local || self.is_strict() {
            self.mesh().pace(self.id()).await;
            return Ok(Acked { receipt: Some(receipt), ..Acked::default() });
        }
        let is_acknowledged = Acknowledged::new(self, receipt, ack, timeout).await;
        self.mesh().delegation().wake_others();
        if is_acknowledged {
            return Ok(Acked { by: self.just_acked_by(receipt), receipt: Some(receipt) });
        }
        let (by, missing): (Vec<_>, Vec<_>) =
            self.copies(receipt).into_iter().partition(|(_, has)| *has);
        let names = |peers: Vec<(String, bool)>| peers.into_iter().map(|(name, _)| name).collect();
        Err(AckTimeout {
            wanted: ack,
            by: names(by),
            missing: names(missing),
            ended: self.mesh().has_ended(),
            receipt: Some(receipt),
        })
    }

    /// Claims the next flush for a writer that is about to write, and then to wait for `ack`. Pass
    /// the claim to [`RawTable::all_acknowledged`]. `mesh/delegation.rs` explains the purpose.
    #[inline]
    pub(crate) fn claim_flush(&self, ack: Ack) -> Option<FlushClaim<'_>> {
        // A writer that waits for nobody would pay for the system calls that the node can make.
        if ack == Ack::Local { None } else { self.mesh().claim_flush() }
    }

    /// Waits for the acknowledgements of the last write of a call, if the call wrote anything.
    pub(crate) async fn all_acknowledged(
        &self,
        last: Option<Receipt>,
        claim: Option<FlushClaim<'_>>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        let Some(receipt) = last else { return Ok(Acked::default()) };
        if let Some(claim) = claim.filter(|_| !self.state.acks.is_alone(receipt.seq)) {
            claim.flush_with_others().await;
        }
        self.acknowledged(receipt, ack, timeout).await
    }

    /// Returns the names of the peers that are known to have a write.
    pub fn acknowledged_by(&self, receipt: Receipt) -> Vec<String> {
        self.acked_by(receipt).to_vec()
    }
}

/// Timeout below which the timer is set at once.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

/// Future that resolves to true once enough nodes have the write. It resolves to false after the
/// timeout, or if the node has ended before.
struct Acknowledged<'a> {
    table: &'a RawTable,
    receipt: Receipt,
    ack: Ack,
    polled: bool,
    timeout: Duration,
    /// Timer of the timeout. Most writes are acknowledged within microseconds, and a timer costs
    /// more than the write. So it is set only if the wait lasts (`Waiters::nudge`), and a long
    /// timeout ends up to 100 ms late.
    timer: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync + 'a>>>,
}

impl<'a> Acknowledged<'a> {
    fn new(table: &'a RawTable, receipt: Receipt, ack: Ack, timeout: Duration) -> Self {
        Acknowledged { table, receipt, ack, polled: false, timeout, timer: None }
    }

    fn set_timer(&mut self) {
        let mesh = self.table.mesh();
        let timeout = sleep(self.timeout);
        self.timer = Some(Box::pin(async move {
            timeout.await;
            mesh.overdue(Instant::now()).await;
        }));
    }

    fn outcome(&self) -> Option<bool> {
        let satisfied = self.is_satisfied();
        (satisfied || self.table.mesh().has_ended()).then_some(satisfied)
    }

    fn is_ours(&self) -> bool {
        self.receipt.origin == self.table.me()
    }

    fn is_satisfied(&self) -> bool {
        match self.ack {
            Ack::Local => true,
            Ack::All if self.is_ours() => self.table.acks().acked() >= self.receipt.seq,
            Ack::All => self.table.all_have(self.receipt),
            Ack::Stable => self.table.is_stable(self.receipt),
            Ack::Count(count) => {
                let copies = self.table.copies(self.receipt);
                // The 1 stands for this node.
                1 + copies.iter().filter(|(_, has)| *has).count() >= count
            }
        }
    }
}

impl Future for Acknowledged<'_> {
    type Output = bool;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<bool> {
        if let Some(outcome) = self.outcome() {
            return Poll::Ready(outcome);
        }
        if !std::mem::replace(&mut self.polled, true) {
            if self.timeout < SHORT_TIMEOUT {
                self.set_timer();
            }
            if self.is_ours() && self.table.state.acks.is_alone(self.receipt.seq) {
                // No other writer would share the flush.
                self.table.mesh().flush();
            }
        } else if self.timer.is_none() {
            // A second poll means that the wait is long, or that only some peers have acknowledged.
            // Set the timer now.
            self.set_timer();
        }
        if let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(false);
        }
        let is_for_all = self.ack == Ack::All && self.is_ours();
        let is_timed = self.timer.is_some();
        let crowd =
            self.table.state.acks.register(self.receipt.seq, is_for_all, context.waker(), is_timed);
        self.table.mesh().batching().note(crowd);
        // The acknowledgement may have come between the first check and the registration.
        self.outcome().map_or(Poll::Pending, Poll::Ready)
    }
}
