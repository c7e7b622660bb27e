//! A call that carries the operations of several callers, so that they share one request.
//!
//! A request to the leader costs several times as much as the operation that it carries. It is
//! numbered, kept for repetition, sent, remembered by every node, and answered. If 32 tasks of a
//! follower call `insert_new` at the same moment, one request can carry all 32 calls.
//!
//! The operations of one caller are a *part*. The leader executes the parts in their order, in one
//! transaction with a savepoint for each. For example, tasks A and B both insert the new key `k`.
//! Part A writes `k`, and part B finds `k` and writes nothing. The reply has one [`PartResult`] for
//! each part.
//!
//! ```text
//! argument:  (length: u16, operations)*  cancelled parts: u32, one bit for each part
//! reply:     (outcome: u8, length: u16, results)*
//! ```
//!
//! Invariant: sharing never gives a caller a worse result than a request of its own would.
//!
//! - Each part is decided in its place. No part is sent again, so no later call overtakes it.
//! - Watchers see the writes of each part, even if a later part overwrites them.
//! - A part that fails is rolled back, and only its caller gets the error. If the leader's memory
//!   is full, only the parts that need memory are refused.
//! - A caller that goes away [cancels](SharedCall::cancel_part) only its own part.
//! - The reply has at most [`TOLD_BYTES`] bytes, so a later leader can repeat all of it. For that,
//!   only operations with small results [may be a part](SharedCall::accepts).
//!
//! Exception: eviction spares the keys that any part writes. So a full leader refuses a part if
//! only the keys of other parts could be evicted for it.

use crate::error::TransactionError;
use crate::operation::{AtomicOp, AtomicResult, Edit, Expect};
use crate::transaction::Transaction;
use std::iter::successors;
use tombolo_core::{Refused, TOLD_BYTES};

/// Maximum size of the operations of one part, in bytes. Larger ones gain little by sharing.
const MAX_PART_BYTES: usize = 2_048;

/// Maximum number of operations of one part. Their results fit into [`MAX_RESULT_BYTES`], even if
/// each is a 64-bit integer in digits.
const MAX_PART_OPERATIONS: usize = 4;

/// Maximum size of the results of one part in the reply, in bytes.
const MAX_RESULT_BYTES: usize = TOLD_BYTES / SharedCall::MAX_PARTS;

/// Size of a part for which a new call has room, in bytes.
const USUAL_PART_BYTES: usize = 160;

/// Outcomes of a part. A cancelled part counts as refused; nobody reads its outcome.
const REFUSED: u8 = 0;
const UNCHANGED: u8 = 1;
const WRITTEN: u8 = 2;

/// The reply for a refused part, which has no results.
const REFUSAL: [u8; 3] = [REFUSED, 0, 0];

/// The argument of a shared call, while callers add their parts.
/// [`Call::of_shared`](crate::Call::of_shared) makes a call of it.
#[derive(Debug, Default)]
pub struct SharedCall {
    bytes: Vec<u8>,
    parts: usize,
    cancelled: u32,
}

/// The result of a part that the leader has executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartResult<'a> {
    /// The results of the operations, for [`Call::results`](crate::Call::results).
    pub encoded: &'a [u8],
    /// False if the part has changed nothing, so that its caller gets no receipt.
    pub has_written: bool,
}

impl SharedCall {
    /// Maximum number of parts: one for each bit of the set of cancelled parts.
    pub const MAX_PARTS: usize = u32::BITS as usize;

    /// Returns true if these operations may be a part. The operations must be small, and so must
    /// any result that they can have.
    pub fn accepts(operations: &[AtomicOp]) -> bool {
        let size = || postcard::experimental::serialized_size(operations);
        operations.len() <= MAX_PART_OPERATIONS
            && operations.iter().all(is_small)
            && size().is_ok_and(|size| size <= MAX_PART_BYTES)
    }

    /// Returns true if the call takes no further part.
    pub fn is_full(&self) -> bool {
        self.parts == SharedCall::MAX_PARTS
    }

    /// Returns true if no part is left that was not cancelled.
    pub fn is_empty(&self) -> bool {
        self.cancelled.count_ones() as usize == self.parts
    }

    /// Adds a part that the call [accepts](SharedCall::accepts), and returns its index.
    ///
    /// # Panics
    ///
    /// If the call [is full](SharedCall::is_full).
    pub fn add(&mut self, operations: &[AtomicOp]) -> usize {
        assert!(!self.is_full(), "the caller begins another call");
        if self.parts == 0 {
            self.bytes.reserve(SharedCall::MAX_PARTS * USUAL_PART_BYTES);
        }
        append_with_length(&mut self.bytes, &operations);
        self.parts += 1;
        self.parts - 1
    }

    /// Makes the leader skip a part.
    pub fn cancel_part(&mut self, index: usize) {
        self.cancelled |= 1 << index;
    }

    /// Takes the argument out. Afterwards the call only counts the parts that are cancelled.
    pub(crate) fn take_argument(&mut self) -> Vec<u8> {
        self.bytes.extend_from_slice(&self.cancelled.to_le_bytes());
        std::mem::take(&mut self.bytes)
    }

    /// Finds the result of a part in the leader's reply. `Some(None)` if the leader had no memory
    /// for the part, which then had no effect. `None` if the bytes are no such reply.
    pub fn result_of(mut reply: &[u8], index: usize) -> Option<Option<PartResult<'_>>> {
        for _ in 0..index {
            reply = split_by_length(reply.get(1..)?)?.1;
        }
        let (&status, rest) = reply.split_first()?;
        let (encoded, _) = split_by_length(rest)?;
        let result = PartResult { encoded, has_written: status == WRITTEN };
        Some((status != REFUSED).then_some(result))
    }
}

/// Returns true if no result of `op` has more than 24 bytes, and its writes do not grow with the
/// stored value. Otherwise `op` could use up the reply or the memory that all parts share.
fn is_small(op: &AtomicOp) -> bool {
    let is_small_edit = match op.edit {
        // These return stored values.
        Edit::Pop(_) | Edit::MoveTo(_) | Edit::Deliver { .. } | Edit::Claim { .. } => false,
        // A floating-point number may have 300 digits.
        Edit::AddFloat(_) | Edit::AddToScore(..) => false,
        // These write a copy of the stored string.
        Edit::Append(_) | Edit::Expire(_) => false,
        Edit::Put { .. } | Edit::Delete | Edit::Add(_) => true,
        Edit::PutField(..) | Edit::AddToField(..) | Edit::RemoveField(_) => true,
        Edit::PutMember(_) | Edit::RemoveMember(_) => true,
        Edit::PutScore(..) | Edit::RemoveScore(_) => true,
        Edit::Push(..) | Edit::RemoveElement(_) => true,
        Edit::AddEntry(_) | Edit::RemoveEntry(_) | Edit::TrimEntries(_) => true,
        Edit::CreateGroup(_) | Edit::RemoveGroup(_) | Edit::Acknowledge(..) => true,
    };
    // Any other condition returns the stored string if it fails.
    let is_small_condition =
        matches!(op.expect, Expect::Anything | Expect::NewKey | Expect::Present);
    is_small_edit && is_small_condition && !op.tell_previous
}

/// Does [`SharedCall::cancel_part`] for the encoded `argument`, if a call can have such a part.
pub(crate) fn cancel_part(argument: &mut [u8], index: usize) {
    if let Some(cancelled) = argument.last_chunk_mut().filter(|_| index < SharedCall::MAX_PARTS) {
        *cancelled = (u32::from_le_bytes(*cancelled) | (1 << index)).to_le_bytes();
    }
}

/// The procedure of a shared call, which runs on the leader.
pub(crate) fn execute_shared(
    transaction: &mut Transaction<'_>,
    argument: &[u8],
) -> Result<Vec<u8>, Refused> {
    execute_parts(transaction, argument, |_| false)
}

/// Executes the parts of a shared call. A part is rolled back and refused if `lacks_memory` returns
/// true for the writes since the transaction's savepoint.
pub(crate) fn execute_parts(
    transaction: &mut Transaction<'_>,
    argument: &[u8],
    lacks_memory: impl Fn(&Transaction<'_>) -> bool,
) -> Result<Vec<u8>, Refused> {
    let (encoded, cancelled) = argument.split_last_chunk().ok_or(Refused::NoProcedure)?;
    let cancelled = u32::from_le_bytes(*cancelled);
    let parts = successors(split_by_length(encoded), |(_, later)| split_by_length(later));
    let is_complete = parts.clone().take(SharedCall::MAX_PARTS).any(|(_, later)| later.is_empty());
    // No node sends this call to a strict table, whose log must be able to roll back any call.
    if !is_complete || transaction.is_strict() {
        return Err(Refused::NoProcedure);
    }
    let mut reply = Vec::with_capacity(8 * SharedCall::MAX_PARTS);
    let mut results: Vec<AtomicResult> = Vec::new();
    for (index, (part, _)) in parts.enumerate() {
        if cancelled & (1 << index) != 0 {
            reply.extend_from_slice(&REFUSAL);
            continue;
        }
        let operations: Vec<AtomicOp> = postcard::from_bytes(part).or(Err(Refused::NoProcedure))?;
        if operations.len() > MAX_PART_OPERATIONS || !operations.iter().all(is_small) {
            return Err(Refused::NoProcedure);
        }
        let earlier_changes = transaction.mark_changes_final();
        results.clear();
        let executed = transaction.attempt(|transaction| {
            for op in &operations {
                results.push(transaction.apply(op)?);
            }
            if lacks_memory(transaction) { Err(TransactionError::MemoryFull) } else { Ok(()) }
        });
        if executed == Err(TransactionError::MemoryFull) {
            reply.extend_from_slice(&REFUSAL);
            continue;
        }
        let has_written = transaction.mark_changes_final() > earlier_changes;
        reply.push(if has_written { WRITTEN } else { UNCHANGED });
        append_with_length(&mut reply, &executed.map(|()| &results));
        debug_assert!(reply.len() <= (index + 1) * MAX_RESULT_BYTES, "results are small");
    }
    Ok(reply)
}

/// Appends the length of a value's encoding, and then the encoding.
fn append_with_length(bytes: &mut Vec<u8>, value: &impl serde::Serialize) {
    let start = bytes.len();
    bytes.extend_from_slice(&[0; 2]);
    *bytes = postcard::to_extend(value, std::mem::take(bytes)).expect("a vector takes any size");
    let length = u16::try_from(bytes.len() - start - 2).expect("the caller has checked the size");
    bytes[start..start + 2].copy_from_slice(&length.to_le_bytes());
}

/// Returns the encoding that [`append_with_length`] has put at the front, and the rest.
fn split_by_length(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Call;

    fn two_part_call() -> SharedCall {
        let mut call = SharedCall::default();
        call.add(&[AtomicOp::new("a", Edit::Delete)]);
        call.add(&[AtomicOp::new("b", Edit::Delete)]);
        call
    }

    #[test]
    fn cancelling_a_part_has_the_same_effect_before_and_after_the_call_is_encoded() {
        let mut cancelled = two_part_call();
        cancelled.cancel_part(1);
        let expected = Call::of_shared(&mut cancelled, &mut Vec::new()).encode();
        let encoded = Call::of_shared(&mut two_part_call(), &mut Vec::new()).encode();
        assert_ne!(encoded, expected);
        assert_eq!(Call::without_part(&encoded, 1), expected);
    }

    #[test]
    fn cancelling_a_part_that_cannot_exist_changes_nothing() {
        let shared = Call::of_shared(&mut two_part_call(), &mut Vec::new()).encode();
        for index in [SharedCall::MAX_PARTS, usize::MAX] {
            assert_eq!(Call::without_part(&shared, index), shared);
        }
        let truncated = Call { argument: &[], ..Call::decode(&shared).unwrap() }.encode();
        let operations = [AtomicOp::new("a", Edit::Delete)];
        let other = Call::of_operations(&operations, &mut Vec::new()).encode();
        for call in [truncated, other, [].into()] {
            (0..SharedCall::MAX_PARTS)
                .for_each(|index| assert_eq!(Call::without_part(&call, index), call));
        }
    }

    #[test]
    fn a_truncated_reply_has_no_result_for_its_last_part() {
        let reply = [REFUSED, 0, 0, WRITTEN, 2, 0, 7, 8];
        let written = PartResult { encoded: &[7, 8], has_written: true };
        assert_eq!(SharedCall::result_of(&reply, 0), Some(None));
        assert_eq!(SharedCall::result_of(&reply, 1), Some(Some(written)));
        assert_eq!(SharedCall::result_of(&reply, 2), None);
        for length in 0..reply.len() {
            assert_eq!(SharedCall::result_of(&reply[..length], 1), None);
        }
    }

    #[test]
    fn the_integer_results_of_the_largest_part_fit_into_the_space_that_each_part_has() {
        let operations = vec![AtomicOp::new("a", Edit::Add(1)); MAX_PART_OPERATIONS + 1];
        assert!(!SharedCall::accepts(&operations));
        assert!(SharedCall::accepts(&operations[1..]));
        let longest = AtomicResult::Done(Some(i64::MIN.to_string().into_bytes().into()));
        let mut reply = vec![WRITTEN];
        let results = Ok::<_, TransactionError>(vec![longest; MAX_PART_OPERATIONS]);
        append_with_length(&mut reply, &results);
        assert!(reply.len() <= MAX_RESULT_BYTES);
    }
}
