//! Calls: the content of every request to a leader (rule 12).
//!
//! A call names a procedure, which fills a transaction on the leader. Programs register their own.
//! Four are built in. One executes [operations](crate::AtomicOp), and one does so for
//! [several callers](crate::SharedCall). One makes the writes of a transaction that ran on the
//! requester's node, and one restores [saved](crate::saved) keys.

use crate::changes::ChangeKind;
use crate::changes::encoded::{EncodedChange, EncodedKind};
use crate::error::TransactionError;
use crate::operation::{AtomicOp, AtomicResult};
use crate::reads::ReadSet;
use crate::rules::MemoryPressure;
use crate::saved;
use crate::shared_call::{self, SharedCall};
use crate::transaction::{ReadWriteSet, Transaction};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tombolo_core::{Incarnation, LeaseId, Millis, Refused};

/// A function that executes a call. It gets the argument, and returns the answer.
pub type Procedure<'p> = dyn Fn(&mut Transaction<'_>, &[u8]) -> Result<Vec<u8>, Refused> + 'p;

/// Name of the procedure that executes operations.
const OPERATIONS_PROCEDURE: &str = "tombolo.operations";

/// Name of the procedure that executes the operations of several callers.
const SHARED_PROCEDURE: &str = "tombolo.shared";

/// Name of the procedure that makes the writes of a proposal.
const PROPOSAL_PROCEDURE: &str = "tombolo.proposal";

/// Name of the procedure that restores saved keys.
const RESTORE_PROCEDURE: &str = "tombolo.restore";

/// Name in a call that withdraws a request. A leader without it refuses the call, to no effect.
const CANCELLATION_PROCEDURE: &str = "tombolo.withdrawal";

/// Number of bytes that most calls take without their argument.
const CALL_HEADER_BYTES: usize = 64;

/// A call of a procedure.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Call<'a> {
    /// The name of the procedure.
    pub procedure: &'a str,
    /// True if the procedure may take long, so that it must not hold the table's lock.
    pub is_long: bool,
    /// Keys that must be unchanged. Otherwise the call is refused with [`Refused::Changed`].
    pub condition: ReadSet,
    /// The shortage of memory on the asker's node.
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
    /// True if the transaction [spares](Transaction::protect) records. It has left them out.
    is_protecting: bool,
    #[serde(borrow)]
    changes: Vec<EncodedChange<'a>>,
}

impl<'a> Call<'a> {
    /// The call that executes operations in their order: all of them, or none if one fails.
    /// `argument` gets their encoding, and [`Call::results`] decodes the answer.
    pub fn of_operations(operations: &[AtomicOp], argument: &'a mut Vec<u8>) -> Call<'a> {
        *argument = encode_into(&operations, 4 * CALL_HEADER_BYTES);
        Call { procedure: OPERATIONS_PROCEDURE, argument, ..Call::default() }
    }

    /// The call that executes the parts of `shared`. `argument` takes over their encoding, and
    /// [`SharedCall::result_of`] decodes the answer.
    pub fn of_shared(shared: &mut SharedCall, argument: &'a mut Vec<u8>) -> Call<'a> {
        *argument = shared.take_argument();
        Call { procedure: SHARED_PROCEDURE, argument, ..Call::default() }
    }

    /// The call that does what [`saved::restore`] does. [`Call::results`] decodes the answer, which
    /// has no results.
    pub fn of_restore(pieces: &'a [u8]) -> Call<'a> {
        Call { procedure: RESTORE_PROCEDURE, argument: pieces, ..Call::default() }
    }

    /// Encodes the call that drops the same requester's request `number`, if that still waits at
    /// the leader. With a `part`, it drops only that part of a [`SharedCall`]. The withdrawal does
    /// not wait for its own turn at the leader, and runs no procedure.
    pub fn cancellation(number: u64, part: Option<usize>) -> Arc<[u8]> {
        let argument = &encode(&(number, part));
        Call { procedure: CANCELLATION_PROCEDURE, argument, ..Call::default() }.encode()
    }

    /// Returns the number of the request to drop and its part, if this is a [`Call::cancellation`].
    pub fn cancelled_request(&self) -> Option<(u64, Option<usize>)> {
        let argument = (self.procedure == CANCELLATION_PROCEDURE).then_some(self.argument)?;
        postcard::from_bytes(argument).ok()
    }

    /// Decodes the answer to [`Call::of_operations`]. `None` if the bytes are no such answer.
    pub fn results(reply: &[u8]) -> Option<Result<Vec<AtomicResult>, TransactionError>> {
        postcard::from_bytes(reply).ok()
    }

    /// The call that makes the writes of a transaction, if all that it read is unchanged on the
    /// leader. `argument` gets their encoding. The transaction must have been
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

    /// Does [`SharedCall::cancel_part`] for an encoded call, and returns the new call. The request
    /// for that may come from a peer. So any other call, and an impossible `index`, change nothing.
    pub fn without_part(encoded: &[u8], index: usize) -> Arc<[u8]> {
        let mut bytes = encoded.to_vec();
        if let Some(call) = Call::decode(encoded).filter(Call::is_shared) {
            shared_call::cancel_part(&mut bytes[encoded.len() - call.argument.len()..], index);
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

    /// Returns true if the call has watched keys, which must not have come and gone.
    pub fn watches(&self) -> bool {
        self.condition.is_watch()
    }

    /// Returns the built-in procedure that the call names, if it names one.
    pub fn built_in(&self) -> Option<&'static Procedure<'static>> {
        match self.procedure {
            OPERATIONS_PROCEDURE => Some(&execute_operations),
            SHARED_PROCEDURE => Some(&shared_call::execute_shared),
            RESTORE_PROCEDURE => Some(&restore),
            PROPOSAL_PROCEDURE => Some(&execute_proposal),
            _ => None,
        }
    }

    /// Checks the condition, and lets `procedure` fill the transaction. Returns its answer.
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
        // A proposal has changed the time to that of its reads.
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
    postcard::to_extend(value, Vec::with_capacity(capacity)).expect("a vector takes any size")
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
    // The time of a direct transaction must not change.
    if !transaction.stage() {
        return Err(Refused::Changed);
    }
    // The writes were decided at the asker's time. A deadline among them may have passed since.
    transaction.start.now = Millis(began);
    if is_protecting {
        transaction.protect(|_| false);
    }
    // The asker made the same changes without an error, so only the leader's memory can differ.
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
        EncodedKind::Withdraw(owner) => {
            return transaction.withdraw_copy(record, Incarnation(owner));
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

/// The runner of the functions that tables name by the policy `lua`. The daemon has one.
pub trait Interpreter: Send + Sync {
    /// Returns true if this node has the text of a function. Must not wait.
    fn has(&self, function: &str) -> bool;

    /// Returns the value that replaces the concurrent `values` of a key, of which the newest comes
    /// last. `None` deletes the key. The result must be the same on every node, and its time must
    /// be bounded: readers wait for it.
    ///
    /// # Errors
    ///
    /// The reason why all values stay, as a predicate such as "has no result".
    fn decide(
        &self,
        function: &str,
        key: &[u8],
        values: &[&[u8]],
    ) -> Result<Option<Vec<u8>>, String>;
}
