//! Atomic operations (rule 12): the leader of the island executes them one after the other.

use crate::model::atomic::AtomicError;
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, AckTimeout, Acked, Receipt};
use crate::shared::SharedTable;
use crate::shared::acknowledged::acknowledged;
use crate::table::RawTable;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Done, Reply};
use tombolo_data::Call;

/// Longest wait for the result of a request. Nodes remember executed operations for twice as long.
pub(super) const LONGEST: Duration = Duration::from_secs(300);

impl RawTable {
    /// Sends a call to the leader of the fragment `part`, and waits for the answer.
    pub(super) async fn ask_leader(
        &self,
        part: &SharedTable,
        call: Call<'_>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Arc<[u8]>), AtomicError> {
        self.check(0)?;
        if call.argument.len() > part.memory.room() {
            return Err(WriteError::MemoryFull.into());
        }
        let timeout = timeout.min(LONGEST);
        let deadline = Instant::now() + timeout;
        let may_kill = call.is_long;
        let call = Call { pressure: part.pressure(), ..call }.encode();
        let (reply, asked) = self.engine().request(part, call, may_kill, ack, timeout).await;
        // A dropped table has no leader, and asking again would not help.
        if part.is_withdrawn() {
            return Err(WriteError::Withdrawn.into());
        }
        if let Reply::Uncertain = reply {
            let asked = asked.unwrap_or_else(|| "a leader that is gone".to_owned());
            return Err(AtomicError::Uncertain { asked });
        }
        self.outcome(reply, part.fragment, ack, deadline).await
    }

    async fn outcome(
        &self,
        reply: Reply,
        fragment: u16,
        ack: Ack,
        deadline: Instant,
    ) -> Result<(Acked, Arc<[u8]>), AtomicError> {
        let done = match reply {
            Reply::Refused(refused) => return Err(refused.into()),
            Reply::Again | Reply::Uncertain => return Err(AtomicError::NoLeader),
            Reply::Done(done) => done,
        };
        let Done { dot, told, lost, by, missing } = done;
        let told = told.unwrap_or_default();
        if lost {
            return Err(AtomicError::Lost);
        }
        let receipt = dot.map(|dot| Receipt { origin: dot.origin, fragment, seq: dot.seq });
        let needed = if let Ack::Count(count) = ack { count } else { 0 };
        if !missing.is_empty() {
            let by = by.to_vec();
            return Err(AckTimeout { wanted: ack, by, missing, ended: false, receipt }.into());
        }
        let Some(receipt) = receipt else {
            return Ok((Acked::default(), told));
        };
        let part = self.part_of(receipt);
        let left = deadline.saturating_duration_since(Instant::now());
        // The leader has waited for all acknowledgements, but not for the write to become stable.
        if ack == Ack::Stable {
            return Ok((acknowledged(part, receipt, ack, left).await?, told));
        }
        // A leader that timed out lists only linked nodes as missing. With too few linked nodes
        // that list is empty, so count the acknowledgements.
        if 1 + by.len() < needed {
            let acked = acknowledged(part, receipt, ack, left).await?;
            return Ok((acked, told));
        }
        Ok((Acked { by, receipt: Some(receipt) }, told))
    }
}
