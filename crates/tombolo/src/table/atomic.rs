//! Atomic operations (rule 12): the leader of the island executes them one after the other.

use crate::model::atomic::{AtomicError, AtomicOp, AtomicResult, Edit};
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, AckTimeout, Acked, Receipt};
use crate::shared::SharedTable;
use crate::shared::acknowledged::acknowledged;
use crate::table::RawTable;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Done, Expect, Operation, Reply};

/// Longest wait for the result of a request. Nodes remember executed operations for twice as long.
pub(super) const LONGEST: Duration = Duration::from_secs(300);

/// Result of an atomic operation that this node executed as the leader, with the receipt of its
/// write.
type ServedHere = (Option<Receipt>, AtomicResult);

impl RawTable {
    /// Executes an atomic operation on the leader of this island, and waits until the nodes that
    /// `ack` asks for have its write. On the leader it costs as much as a write; on other nodes a
    /// round trip to the leader is added. `timeout` limits both together, and is at most 5 minutes.
    ///
    /// An operation is executed at most once, however often the leader changes. No other atomic
    /// operation of the island comes between its read and its write. During a split each island has
    /// a leader, and the join merges what both wrote like any concurrent writes. If the leader is
    /// cut off before it answers, no other one is asked. Plain writes do not ask the leader.
    ///
    /// Dropping the future leaves the operation undone, done or under way, never half-done.
    ///
    /// # Errors
    ///
    /// [`AtomicError`]; each variant says whether the operation was executed.
    pub async fn execute(
        &self,
        op: AtomicOp,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, AtomicResult), AtomicError> {
        let deadline = Instant::now() + timeout.min(LONGEST);
        if let Some((receipt, outcome)) = self.execute_here(&op)? {
            let Some(receipt) = receipt else { return Ok((Acked::default(), outcome)) };
            // The time spent on the operation counts towards the timeout.
            let left = deadline.saturating_duration_since(Instant::now());
            let part = self.part_of(receipt);
            return Ok((acknowledged(part, receipt, ack, left).await?, outcome));
        }
        let part = self.part(&op.key);
        self.ask_leader(part, Operation::Key(op.into()), ack, deadline).await
    }

    /// Sends an operation on the fragment `part` to its leader, and waits for the result.
    pub(super) async fn ask_leader(
        &self,
        part: &SharedTable,
        operation: Operation,
        ack: Ack,
        deadline: Instant,
    ) -> Result<(Acked, AtomicResult), AtomicError> {
        let may_kill = matches!(operation, Operation::Call(_));
        let timeout = deadline.saturating_duration_since(Instant::now());
        let (reply, asked) = self.engine().request(part, operation, may_kill, ack, timeout).await;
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

    /// Executes an atomic operation if this node is the leader, without waiting for other nodes.
    /// Returns `None` if this node is not the leader. Pass the receipt to
    /// [`RawTable::acknowledged`].
    ///
    /// # Errors
    ///
    /// [`AtomicError::Write`] and [`AtomicError::Refused`]; nothing is changed then.
    pub fn execute_here(&self, op: &AtomicOp) -> Result<Option<ServedHere>, AtomicError> {
        let edit = match &op.edit {
            Edit::Put { value, .. } | Edit::Append(value) => value.len(),
            // The other edits take only a few bytes.
            _ => 0,
        };
        // The expected value travels in the request, so it counts towards the limit.
        let expected = match &op.expect {
            Expect::Value(value) => value.len(),
            _ => 0,
        };
        self.check(op.key.len() + edit + expected)?;
        self.must_not_be_bag()?;
        let part = self.part(&op.key);
        let Some((seq, reply)) = part.serve_here(op) else { return Ok(None) };
        part.mesh.schedule_flush();
        let receipt = seq.map(|seq| part.receipt(seq));
        match reply {
            Reply::Unmet(holds) => Ok(Some((None, AtomicResult::Unmet(holds)))),
            Reply::Refused(refused) => Err(AtomicError::Refused(refused)),
            Reply::Done(done) => Ok(Some((receipt, AtomicResult::Done(done.told)))),
            // Only a remote leader sends these replies. A local operation is executed or refused at
            // once.
            Reply::Again | Reply::Uncertain => Ok(None),
        }
    }

    async fn outcome(
        &self,
        reply: Reply,
        fragment: u16,
        ack: Ack,
        deadline: Instant,
    ) -> Result<(Acked, AtomicResult), AtomicError> {
        let done = match reply {
            Reply::Unmet(holds) => return Ok((Acked::default(), AtomicResult::Unmet(holds))),
            Reply::Refused(refused) => return Err(refused.into()),
            Reply::Again | Reply::Uncertain => return Err(AtomicError::NoLeader),
            Reply::Done(done) => done,
        };
        let Done { dot, told, lost, by, missing } = done;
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
            return Ok((Acked::default(), AtomicResult::Done(told)));
        };
        let part = self.part_of(receipt);
        let left = deadline.saturating_duration_since(Instant::now());
        // The leader has waited for all acknowledgements, but not for the write to become stable.
        if ack == Ack::Stable {
            return Ok((acknowledged(part, receipt, ack, left).await?, AtomicResult::Done(told)));
        }
        // A leader that timed out lists only linked nodes as missing. With too few linked nodes
        // that list is empty, so count the acknowledgements.
        if 1 + by.len() < needed {
            let acked = acknowledged(part, receipt, ack, left).await?;
            return Ok((acked, AtomicResult::Done(told)));
        }
        Ok((Acked { by, receipt: Some(receipt) }, AtomicResult::Done(told)))
    }
}
