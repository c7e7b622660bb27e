//! Requests to the leader, who executes them one after the other. They go by the leases (rule 12),
//! or by the log in a strict table (rule 17).

use crate::model::error::WriteError;
use crate::model::receipt::{Ack, AckTimeout, Acked, Receipt};
use crate::shared::acknowledged::acknowledged;
use crate::table::RawTable;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{Done, Refused, Reply};
use tombolo_data::Call;
use tracing::Instrument;

impl RawTable {
    /// Waits until this node's copy of a strict table has every write that was acknowledged before
    /// the call, on any node, and the leader's time. A read that follows is linearizable. Costs a
    /// round trip to the leader, and one from there to a majority. Returns at once for other
    /// tables.
    ///
    /// # Errors
    ///
    /// [`WriteError::NoMajority`] if this node has had no leader for `timeout`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn barrier(&self, timeout: Duration) -> Result<(), WriteError> {
        if self.is_strict() {
            self.check(0)?;
            let request = self.handle.strict.request(&self.shared, None, timeout);
            Box::pin(request.instrument(tracing::debug_span!("latest", table = self.name())))
                .await?;
        }
        Ok(())
    }

    /// Returns the reason why this node does not serve the table, and its copy may be outdated.
    /// That is [`WriteError::Stopped`] for a node that has ended. A strict table also has an outage
    /// after some seconds without a leader, without keeping up with it, or with a disk that hangs.
    pub fn outage(&self) -> Option<WriteError> {
        if self.engine().life().has_ended() {
            return Some(WriteError::Stopped);
        }
        self.is_strict().then(|| self.handle.strict.outage())?.map(WriteError::NoMajority)
    }

    /// Waits for an [outage](RawTable::outage), and returns it.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn next_outage(&self) -> WriteError {
        let unled = async {
            if !self.is_strict() {
                return std::future::pending().await;
            }
            WriteError::NoMajority(self.handle.strict.next_outage().await)
        };
        self.engine().life().unless_ended(unled).await.unwrap_or(WriteError::Stopped)
    }

    /// Returns the number of times that this node has begun to replace its copy of a strict table,
    /// by a snapshot or after a fault of its disk. A barrier covers no read after the next time.
    pub fn reloads(&self) -> u64 {
        self.shared.reloads()
    }

    /// Sends a call to the leader, and waits for the answer.
    pub(super) async fn ask_leader(
        &self,
        call: Call<'_>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Arc<[u8]>), WriteError> {
        let (acked, answer) = self.ask(call, ack, timeout).await?;
        Ok((acked?, answer))
    }

    /// Does the same as [`RawTable::ask_leader`], but has the answer also if acknowledgements lack.
    pub(super) async fn ask(
        &self,
        call: Call<'_>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Result<Acked, AckTimeout>, Arc<[u8]>), WriteError> {
        self.check(0)?;
        // Only this node knows the records to spare, so it has to run the call and propose that.
        if self.guard().is_some() && !call.is_proposal() {
            return Err(Refused::NoProcedure.into());
        }
        if call.argument.len() > self.shared.memory().room() {
            return Err(WriteError::MemoryFull);
        }
        let call = Call { pressure: self.shared.pressure(), ..call }.encode();
        let (reply, asked) = match self.shared.is_strict() {
            true => (
                Box::pin(self.handle.strict.request(&self.shared, Some(call), timeout)).await?,
                None,
            ),
            false => self.engine().request(&self.shared, call, ack, timeout).await,
        };
        // A dropped table has no leader, and asking again would not help.
        if self.shared.is_withdrawn() {
            return Err(WriteError::Withdrawn);
        }
        let Done { dot, told, lost, by, missing, .. } = match reply {
            Reply::Done(done) => done,
            Reply::Refused(refused) => return Err(refused.into()),
            Reply::Again => return Err(WriteError::NoLeader),
            Reply::Uncertain => {
                let asked = asked.unwrap_or_else(|| "a leader that is gone".to_owned());
                return Err(WriteError::Uncertain { asked });
            }
        };
        if lost {
            return Err(WriteError::Lost);
        }
        let told = told.unwrap_or_default();
        let Some(dot) = dot else { return Ok((Ok(Acked::default()), told)) };
        let receipt = Receipt { origin: dot.origin, seq: dot.seq };
        if !missing.is_empty() {
            let by = by.to_vec();
            let receipt = Some(receipt);
            return Ok((Err(AckTimeout { wanted: ack, by, missing, ended: false, receipt }), told));
        }
        let acked = match ack {
            // The leader has waited for all acknowledgements, but not for the write to be stable.
            Ack::Stable => acknowledged(&self.shared, receipt, ack, timeout).await,
            // The leader has waited in vain, for four fifths of the time: it has too few peers.
            Ack::Count(needed) if 1 + by.len() < needed => {
                acknowledged(&self.shared, receipt, ack, timeout / 5).await
            }
            _ => Ok(Acked { by, receipt: Some(receipt) }),
        };
        Ok((acked, told))
    }
}
