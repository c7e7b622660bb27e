//! The content of a request to the leader (rule "Requests to the leader").
//!
//! A follower cannot execute a write that must be atomic, such as an insert that may succeed only
//! once. It sends the leader a [`Call`] instead: the name of a *procedure*, and an argument in
//! bytes. The leader runs the procedure in a transaction, commits, and returns the procedure's
//! reply.
//!
//! Applications register their own procedures. Four are built in:
//!
//! | constructor | what the leader does |
//! |---|---|
//! | [`Call::of_operations`] | executes a list of [`AtomicOp`]s, all or none |
//! | [`Call::of_shared`] | executes the operations of several callers: see [`SharedCall`] |
//! | [`Call::of_proposal`] | commits a transaction that has already run on the requester |
//! | [`Call::of_restore`] | restores keys from a backup |
//!
//! A *proposal* serves code that cannot be sent, such as a Rust closure. For example, node B runs a
//! closure that reads `x` and writes `y`, but does not commit. B sends the fingerprint of `x` and
//! the change of `y`. The leader writes `y` if its own `x` has the same fingerprint. Otherwise it
//! replies [`Refused::Changed`], and B runs the closure again.

use crate::error::TransactionError;
use crate::operation::{AtomicOp, AtomicResult, Edit, Expect};
use crate::rules::MemoryPressure;
use crate::saved;
use crate::transaction::change_list::{ChangeKind, EncodedChange, EncodedKind};
use crate::transaction::read_set::ReadSet;
use crate::transaction::{ReadWriteSet, Transaction};
use serde::{Deserialize, Serialize};
use std::iter::successors;
use std::sync::Arc;
use tombolo_core::{Incarnation, LeaseId, MAX_REMEMBERED_PAYLOAD, Millis, Refused};

/// Name of the procedure that executes operations.
const OPERATIONS_PROCEDURE: &str = "tombolo.operations";

/// Name of the procedure that executes the operations of several callers.
const SHARED_PROCEDURE: &str = "tombolo.shared";

/// Name of the procedure that commits the changes of a proposal.
const PROPOSAL_PROCEDURE: &str = "tombolo.proposal";

/// Name of the procedure that restores saved keys.
const RESTORE_PROCEDURE: &str = "tombolo.restore";

/// The procedure name that marks a [`Call::cancellation`]. No such procedure exists, so a leader
/// that does not know this name refuses the call without any effect.
const CANCELLATION_PROCEDURE: &str = "tombolo.withdrawal";

/// The usual size of an encoded call without its argument, in bytes. Buffers are allocated for it.
const CALL_HEADER_BYTES: usize = 64;

/// A function that executes a call in a transaction. It gets the call's argument, and returns the
/// reply for the requester.
pub type Procedure<'p> = dyn Fn(&mut Transaction<'_>, &[u8]) -> Result<Vec<u8>, Refused> + 'p;

/// A request that the leader run a [`Procedure`]. [`Call::encode`] turns it into bytes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Call<'a> {
    /// The name of the procedure.
    pub procedure: &'a str,
    /// True if the procedure may take long, so that it must not hold the table's lock.
    pub is_long: bool,
    /// Keys that must be unchanged. Otherwise the call is refused with [`Refused::Changed`].
    pub condition: ReadSet,
    /// The memory pressure of the requester. The leader applies it too, because the writes also
    /// take memory on the requester.
    pub pressure: MemoryPressure,
    /// The argument of the procedure.
    #[serde(skip)]
    pub argument: &'a [u8],
}

/// The argument of a proposal: the change list of a transaction that ran on the requester's node.
#[derive(Serialize, Deserialize)]
struct Proposal<'a> {
    /// The time of the transaction, in milliseconds.
    began: u64,
    /// True if the transaction is a clean-up after a node that was down (see
    /// [`Transaction::protect`]). `changes` already omits the deletes of records that this node has
    /// written since its return. The leader must still write the other changes so that they lose
    /// against concurrent writes.
    is_protecting: bool,
    #[serde(borrow)]
    changes: Vec<EncodedChange<'a>>,
}

impl<'a> Call<'a> {
    /// Returns the call that executes `operations` in order: all of them, or none if one fails.
    /// `argument` is the buffer for their encoding. [`Call::results`] decodes the reply.
    pub fn of_operations(operations: &[AtomicOp], argument: &'a mut Vec<u8>) -> Call<'a> {
        *argument = encode_into(&operations, 4 * CALL_HEADER_BYTES);
        Call { procedure: OPERATIONS_PROCEDURE, argument, ..Call::default() }
    }

    /// Returns the call that executes the parts of `shared`. Their encoding moves from `shared` to
    /// `argument`. [`SharedCall::result_of`] decodes the reply.
    pub fn of_shared(shared: &mut SharedCall, argument: &'a mut Vec<u8>) -> Call<'a> {
        *argument = shared.take_argument();
        Call { procedure: SHARED_PROCEDURE, argument, ..Call::default() }
    }

    /// Returns the call that runs [`saved::restore`] on the leader. [`Call::results`] decodes the
    /// reply, which is an empty list or an error.
    pub fn of_restore(pieces: &'a [u8]) -> Call<'a> {
        Call { procedure: RESTORE_PROCEDURE, argument: pieces, ..Call::default() }
    }

    /// Encodes a call that cancels the requester's earlier request `number`, if that request is
    /// still queued at the leader. With a `part`, only that part of a [`SharedCall`] is cancelled.
    /// The leader handles a cancellation at once, without queuing it or running a procedure.
    pub fn cancellation(number: u64, part: Option<usize>) -> Arc<[u8]> {
        let argument = &encode(&(number, part));
        Call { procedure: CANCELLATION_PROCEDURE, argument, ..Call::default() }.encode()
    }

    /// Returns the number of the request to drop and its part, if this is a [`Call::cancellation`].
    pub fn cancelled_request(&self) -> Option<(u64, Option<usize>)> {
        let argument = (self.procedure == CANCELLATION_PROCEDURE).then_some(self.argument)?;
        postcard::from_bytes(argument).ok()
    }

    /// Decodes the reply to [`Call::of_operations`]. Returns `None` if the bytes are malformed.
    pub fn results(reply: &[u8]) -> Option<Result<Vec<AtomicResult>, TransactionError>> {
        postcard::from_bytes(reply).ok()
    }

    /// Returns the call that commits a finished transaction on the leader, provided that the keys
    /// it has read are unchanged there. `argument` is the buffer for the encoded changes.
    ///
    /// The transaction must have been [optimistic](Transaction::optimistic) and
    /// [proposing](crate::TransactionContext::proposing).
    pub fn of_proposal(read_write_set: ReadWriteSet, argument: &'a mut Vec<u8>) -> Call<'a> {
        let encode_change = |change| {
            let mut encoded = EncodedChange::of(change, read_write_set.start.rules.keeps_copies);
            // A TTL update keeps the value that the leader has.
            if matches!(encoded.effect, EncodedKind::UpdateTtl | EncodedKind::UpdateCopyTtl(_)) {
                encoded.value = &[];
            }
            encoded
        };
        *argument = encode(&Proposal {
            began: read_write_set.start.now.0,
            is_protecting: read_write_set.staged.is_protected.is_some(),
            changes: read_write_set.staged.changes.iter().map(encode_change).collect(),
        });
        let condition = read_write_set.reads.expect("a proposal notes its reads");
        Call { procedure: PROPOSAL_PROCEDURE, condition, argument, ..Call::default() }
    }

    /// Encodes the call as the content of a request.
    pub fn encode(&self) -> Arc<[u8]> {
        let mut bytes = encode_into(self, CALL_HEADER_BYTES + self.argument.len());
        bytes.extend_from_slice(self.argument);
        bytes.into()
    }

    /// Decodes the content of a request. `None` if the bytes are no call.
    pub fn decode(bytes: &'a [u8]) -> Option<Call<'a>> {
        let (call, argument) = postcard::take_from_bytes(bytes).ok()?;
        Some(Call { argument, ..call })
    }

    /// Returns a copy of an encoded shared call in which the part `index` is cancelled. The
    /// cancellation may come from a peer, so it is not trusted: for any other call, or an
    /// impossible `index`, the copy is unchanged.
    pub fn without_part(encoded: &[u8], index: usize) -> Arc<[u8]> {
        let mut bytes = encoded.to_vec();
        if let Some(call) = Call::decode(encoded).filter(Call::is_shared) {
            cancel_part(&mut bytes[encoded.len() - call.argument.len()..], index);
        }
        bytes.into()
    }

    /// Returns true for a call from [`Call::of_proposal`].
    pub fn is_proposal(&self) -> bool {
        self.procedure == PROPOSAL_PROCEDURE
    }

    /// Returns true for a call from [`Call::of_shared`].
    pub(crate) fn is_shared(&self) -> bool {
        self.procedure == SHARED_PROCEDURE
    }

    /// Returns true if the call comes from a client that has used `WATCH`.
    pub fn watches(&self) -> bool {
        self.condition.is_watch()
    }

    /// Returns the built-in procedure that the call names, if it names one.
    pub fn built_in(&self) -> Option<&'static Procedure<'static>> {
        match self.procedure {
            OPERATIONS_PROCEDURE => Some(&execute_operations),
            SHARED_PROCEDURE => Some(&execute_shared),
            RESTORE_PROCEDURE => Some(&restore),
            PROPOSAL_PROCEDURE => Some(&execute_proposal),
            _ => None,
        }
    }

    /// Checks [`Call::condition`], and runs `procedure` in `transaction`. Returns the procedure's
    /// reply. The caller commits the transaction.
    ///
    /// # Errors
    ///
    /// [`Refused::Changed`], or the error of the procedure. Nothing must be committed then.
    pub fn run(
        &self,
        transaction: &mut Transaction<'_>,
        procedure: &Procedure<'_>,
    ) -> Result<Vec<u8>, Refused> {
        let is_for_me = self.condition.allows(transaction.start.committer());
        if !is_for_me || !transaction.requires(&self.condition) {
            return Err(Refused::Changed);
        }
        let now = transaction.start.now;
        let reply = procedure(transaction, self.argument)?;
        // For a proposal, the procedure has set the transaction's time back to when the requester
        // ran it. If an element that the requester read has expired since then, the read is
        // outdated, and the proposal is refused.
        let times = [transaction.start.now, now];
        let may_read = transaction.start.now == now || transaction.stage();
        if !may_read || self.condition.has_expiring_element(transaction.records, times) {
            return Err(Refused::Changed);
        }
        Ok(reply)
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_into(value, 0)
}

fn encode_into(value: &impl Serialize, capacity: usize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, Vec::with_capacity(capacity))
        .expect("a vector takes any size")
}

fn execute_operations(transaction: &mut Transaction<'_>, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
    let operations: Vec<AtomicOp> = postcard::from_bytes(bytes).or(Err(Refused::NoProcedure))?;
    let results: Result<Vec<_>, _> = operations.iter().map(|op| transaction.apply(op)).collect();
    if results.is_err() {
        transaction.roll_back();
    }
    Ok(encode(&results))
}

fn restore(transaction: &mut Transaction<'_>, pieces: &[u8]) -> Result<Vec<u8>, Refused> {
    let done = transaction.attempt(|transaction| saved::restore(transaction, pieces));
    Ok(encode(&done.map(|()| Vec::<AtomicResult>::new())))
}

fn execute_proposal(transaction: &mut Transaction<'_>, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
    let Proposal { began, is_protecting, changes } =
        postcard::from_bytes(bytes).or(Err(Refused::NoProcedure))?;
    // The next line changes the transaction's time, which only a staged transaction allows.
    if !transaction.stage() {
        return Err(Refused::Changed);
    }
    // Use the time at which the requester ran the transaction. The commit can then tell that a
    // collection has expired since, and must not get new elements (see `LateKeys`).
    transaction.start.now = Millis(began);
    if is_protecting {
        transaction.protect(|_| false);
    }
    // The requester made the same changes without an error. So they can fail here only because the
    // leader has less free memory.
    changes.iter().try_for_each(|change| restage(transaction, change)).or(Err(Refused::Memory))?;
    Ok(Vec::new())
}

/// Appends a change of a proposal to the change list of the leader's transaction.
fn restage(
    transaction: &mut Transaction<'_>,
    change: &EncodedChange<'_>,
) -> Result<(), TransactionError> {
    let EncodedChange { record, value, effect, .. } = *change;
    let expires = change.expires();
    let kind = match effect {
        EncodedKind::UpdateTtl => return transaction.update_ttl(record, expires),
        EncodedKind::UpdateCopyTtl(owner) => {
            return transaction.update_copy_ttl(record, Incarnation(owner), expires);
        }
        EncodedKind::RemoveOwnerCopy(owner) => {
            return transaction.remove_owner_copy(record, Incarnation(owner));
        }
        EncodedKind::Put => ChangeKind::Put(None),
        EncodedKind::PutFor(owner) => ChangeKind::Put(Some(Incarnation(owner))),
        EncodedKind::Delete => ChangeKind::Delete,
    };
    match kind {
        _ if record.starts_with(&LeaseId::RECORDS) => {
            transaction.write_of_lease(record, kind, value)
        }
        ChangeKind::Put(owner) if transaction.start.rules.is_bag => {
            transaction.put_copy(record, owner, value, expires)
        }
        _ => transaction.write(record, kind, value, expires.filter(|_| kind.has_value())),
    }
}

/// Maximum size of one caller's operations (a *part*) in a [`SharedCall`], in bytes. Larger
/// operations gain little from sharing a request.
const MAX_PART_BYTES: usize = 2_048;

/// Maximum number of operations of one caller in a [`SharedCall`]. Their results fit into
/// [`MAX_RESULT_BYTES`], even if each is a 64-bit integer in digits.
const MAX_PART_OPERATIONS: usize = 4;

/// Maximum size of one caller's results in the reply to a [`SharedCall`], in bytes.
const MAX_RESULT_BYTES: usize = MAX_REMEMBERED_PAYLOAD / SharedCall::MAX_PARTS;

/// The usual size of one caller's operations in a [`SharedCall`], in bytes. A new call allocates
/// this much for each possible caller.
const USUAL_PART_BYTES: usize = 160;

/// The status bytes with which each caller's result begins, in the reply to a [`SharedCall`]. A
/// cancelled part gets `REFUSED`, but no caller waits for that result.
const REFUSED: u8 = 0;
const UNCHANGED: u8 = 1;
const WRITTEN: u8 = 2;

/// The reply for a refused part, which has no results.
const REFUSAL: [u8; 3] = [REFUSED, 0, 0];

/// A call that carries the operations of several callers, so that they share one request.
///
/// A request to the leader costs several times as much as the operation that it carries. It is
/// numbered, kept for retries, sent, remembered by every node, and replied to. If 32 tasks of a
/// follower call `insert_new` at the same moment, one request can carry all 32 calls.
///
/// The operations of one caller are a *part*. Callers [add](SharedCall::add) their parts, and
/// [`Call::of_shared`] makes the call. The leader executes the parts in order, in one transaction
/// with a savepoint for each. For example, tasks A and B both insert the new key `k`. Part A writes
/// `k`, and part B finds `k` and writes nothing. The reply has one [`PartResult`] for each part.
///
/// ```text
/// argument:  (length: u16, operations)*  cancelled parts: u32, one bit for each part
/// reply:     (status: u8, length: u16, results)*
/// ```
///
/// Invariant: sharing never gives a caller a worse result than a request of its own would.
///
/// - Each part is decided in its turn. No part is sent again, so no later call overtakes it.
/// - Watchers see the writes of each part, even if a later part overwrites them.
/// - A part that fails is rolled back, and only its caller gets the error. If the leader's memory
///   is full, only the parts that need memory are refused.
/// - A caller that goes away [cancels](SharedCall::cancel_part) only its own part.
/// - The reply has at most [`MAX_REMEMBERED_PAYLOAD`] bytes, so it is replicated with the writes,
///   and a later leader can repeat it. Therefore only operations with small results [may be a
///   part](SharedCall::accepts).
///
/// Exception: eviction skips the keys that any part writes. So a full leader refuses a part if only
/// the keys of other parts could be evicted for it.
#[derive(Debug, Default)]
pub struct SharedCall {
    bytes: Vec<u8>,
    parts: usize,
    cancelled: u32,
}

/// The result of one caller's operations (a *part*) in a [`SharedCall`] that the leader has
/// executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartResult<'a> {
    /// The results of the operations, for [`Call::results`](crate::Call::results).
    pub encoded: &'a [u8],
    /// False if the part has changed nothing, so that its caller has no write to wait for.
    pub has_written: bool,
}

impl SharedCall {
    /// Maximum number of parts: one for each bit of the set of cancelled parts.
    pub const MAX_PARTS: usize = u32::BITS as usize;

    /// Returns true if these operations may be a part. The operations must be small, and so must
    /// any result that they can have.
    pub fn accepts(operations: &[AtomicOp]) -> bool {
        let size = || postcard::serialized_size(operations);
        operations.len() <= MAX_PART_OPERATIONS
            && operations.iter().all(is_small)
            && size().is_ok_and(|size| size <= MAX_PART_BYTES)
    }

    /// Returns true if the call takes no further part.
    pub fn is_full(&self) -> bool {
        self.parts == SharedCall::MAX_PARTS
    }

    /// Returns true if the call has no parts, or all of them were cancelled.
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

    /// Finishes the encoded argument, and moves it out of `self`. Afterwards `self` only tracks
    /// which parts are cancelled.
    fn take_argument(&mut self) -> Vec<u8> {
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
    is_small_edit && is_small_condition && !op.return_previous
}

/// Marks part `index` as cancelled in an encoded `argument`. Ignores an index that no shared call
/// can have.
fn cancel_part(argument: &mut [u8], index: usize) {
    if let Some(cancelled) = argument.last_chunk_mut().filter(|_| index < SharedCall::MAX_PARTS) {
        *cancelled = (u32::from_le_bytes(*cancelled) | (1 << index)).to_le_bytes();
    }
}

/// The procedure of a shared call, which runs on the leader.
fn execute_shared(transaction: &mut Transaction<'_>, argument: &[u8]) -> Result<Vec<u8>, Refused> {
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
    // Refuse a shared call in a strict table; no node sends one there. A strict table may have to
    // roll back an entire call. That would be impossible, because the loop below marks the changes
    // of each part as final.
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
    postcard::to_extend(value, bytes).expect("a vector takes any size");
    let length = u16::try_from(bytes.len() - start - 2).expect("the caller has checked the size");
    bytes[start..start + 2].copy_from_slice(&length.to_le_bytes());
}

/// Returns the encoding that [`append_with_length`] has put at the front, and the rest.
fn split_by_length(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))
}

/// Runs the Lua conflict functions of tables with the policy `lua`. The server implements this
/// trait.
pub trait Interpreter: Send + Sync {
    /// Returns true if this node has the source code of the named function. Must not block.
    fn has(&self, function: &str) -> bool;

    /// Runs `function` on the concurrent `values` of `key`, of which the newest comes last. Returns
    /// the value that replaces them, or `None` to delete the key. The result must be the same on
    /// every node. The run time must be bounded, because readers of the key wait for it.
    ///
    /// # Errors
    ///
    /// Why the conflict stays unresolved. The text continues a sentence about the function, for
    /// example "has no result".
    fn decide(
        &self,
        function: &str,
        key: &[u8],
        values: &[&[u8]],
    ) -> Result<Option<Vec<u8>>, String>;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Announcement, Call, End, Expiry, StreamId, StringsOnly};
    use std::time::{Duration, UNIX_EPOCH};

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

    include!("../frozen/check.rs");

    fn bytes(text: &str) -> Box<[u8]> {
        text.as_bytes().into()
    }

    #[test]
    fn calls_are_frozen() {
        let pressures = [
            MemoryPressure::None,
            MemoryPressure::High,
            MemoryPressure::Full,
            MemoryPressure::Over,
        ];
        let restore = |pressure| Call { is_long: true, pressure, ..Call::of_restore(b"pieces") };
        assert_frozen("call-restore", &pressures.map(|it| restore(it).encode()).concat());
        assert_frozen("call-cancellation", &Call::cancellation(300, Some(2)));
        let mut shared = two_part_call();
        shared.cancel_part(1);
        assert_frozen("call-shared", &Call::of_shared(&mut shared, &mut Vec::new()).encode());

        let mut reply = [&REFUSAL[..], &[UNCHANGED, WRITTEN]].concat();
        append_with_length(&mut reply, &300_u64);
        assert_frozen("call-shared-reply-marks", &reply);
    }

    #[test]
    fn changes_and_announcements_are_frozen() {
        let kinds = [
            EncodedKind::Put,
            EncodedKind::UpdateTtl,
            EncodedKind::Delete,
            EncodedKind::PutFor(1),
            EncodedKind::UpdateCopyTtl(2),
            EncodedKind::RemoveOwnerCopy(3),
        ];
        let changes = kinds.map(|kind| EncodedChange::new(b"record", b"value", kind)).into();
        assert_frozen("proposal", &encode(&Proposal { began: 4, is_protecting: true, changes }));
        let announcement = Announcement { class: b'g', name: "del", key: b"key" };
        assert_frozen("announcement", &encode(&announcement));
        assert_frozen("announcement-key", Announcement::RECORD);
    }

    #[test]
    fn operations_are_frozen() {
        let time = Duration::from_millis(1_500);
        let id = StreamId { ms: 1, seq: 2 };
        let edits = [
            Edit::Put { value: bytes("v"), expiry: Expiry::Default },
            Edit::Delete,
            Edit::Expire(Expiry::Keep),
            Edit::Expire(Expiry::KeepOr(time)),
            Edit::Expire(Expiry::In(time)),
            Edit::Expire(Expiry::At(UNIX_EPOCH + time)),
            Edit::Append(bytes("v")),
            Edit::Add(-1),
            Edit::AddFloat(0.5),
            Edit::PutField(bytes("f"), bytes("v")),
            Edit::AddToField(bytes("f"), 1),
            Edit::RemoveField(bytes("f")),
            Edit::PutMember(bytes("m")),
            Edit::RemoveMember(bytes("m")),
            Edit::PutScore(bytes("m"), 0.5),
            Edit::AddToScore(bytes("m"), 0.5),
            Edit::RemoveScore(bytes("m")),
            Edit::Push(End::Left, bytes("e")),
            Edit::Pop(End::Right),
            Edit::MoveTo(bytes("k")),
            Edit::RemoveElement(bytes("e")),
            Edit::AddEntry(vec![bytes("f"), bytes("v")]),
            Edit::RemoveEntry(id),
            Edit::TrimEntries(3),
            Edit::CreateGroup("g".into()),
            Edit::RemoveGroup("g".into()),
            Edit::Deliver { group: "g".into(), consumer: "c".into(), count: 3 },
            Edit::Claim { group: "g".into(), consumer: "c".into(), count: 3, idle: time },
            Edit::Acknowledge("g".into(), id),
        ];
        let mut operations = edits.map(|edit| AtomicOp::new("key", edit));
        operations[0].return_previous = true;
        operations[1].expect = Expect::Absent;
        operations[2].expect = Expect::Present;
        operations[3].expect = Expect::Value(bytes("v"));
        operations[4].expect = Expect::NewKey;
        assert_frozen("operations", &Call::of_operations(&operations, &mut Vec::new()).encode());
    }

    #[test]
    fn results_and_errors_are_frozen() {
        let results = [AtomicResult::Done(Some(bytes("v"))), AtomicResult::Unmet(None)];
        assert_frozen("operation-results", &encode(&results));
        let errors = [
            TransactionError::WrongType,
            TransactionError::NotAnInteger,
            TransactionError::NotAFloat,
            TransactionError::OutOfRange,
            TransactionError::TooLarge { size: 2, limit: 1 },
            TransactionError::MemoryFull,
            TransactionError::OnlyStrings(StringsOnly::Kind),
            TransactionError::OnlyStrings(StringsOnly::Typed),
            TransactionError::OnlyStrings(StringsOnly::Hides),
            TransactionError::OnlyStrings(StringsOnly::Policy),
            TransactionError::OnlyStrings(StringsOnly::Ttl),
            TransactionError::Reserved,
            TransactionError::Halted,
            TransactionError::ReadOnly,
            TransactionError::IdTooLow,
            TransactionError::NoFields,
            TransactionError::NoGroup,
            TransactionError::Unresolved,
            TransactionError::Protected,
            TransactionError::OnlySets,
            TransactionError::NoLeases,
            TransactionError::NoLease,
            TransactionError::TooManyLeases,
            TransactionError::LeaseUnused,
        ];
        assert_frozen("operation-errors", &encode(&errors));
    }
}
