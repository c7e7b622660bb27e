//! Atomic operations: commands that test or read a record before they change it. The leader of the
//! island executes them one after the other (`docs/redis.md`).

use std::time::Duration;

use tombolo::raw::{AtomicOp, AtomicResult, Edit, Expect, Expiry};
use tombolo::{Acked, AtomicError, Refused};

use super::{
    super::{
        Settings,
        failure::{Failure, quoted},
        number::{parse_float, parse_i64},
        parser::Args,
        pending::refusal,
        reply::Reply,
        session::Session,
    },
    CommandResult, Flow, Slow, lookup,
};

/// Error of an INCRBYFLOAT whose result would be infinite.
const NO_NUMBER: &str = "ERR increment would produce NaN or Infinity";

/// Error of a RESTORE to a key that exists.
pub(crate) const TAKEN: &str = "BUSYKEY Target key name already exists.";

/// An atomic operation, and the form of its reply.
#[derive(Clone)]
pub(crate) struct AtomicOperation {
    pub(crate) op: AtomicOp,
    pub(crate) answer: Answer,
}

/// Result of an atomic operation, as the library returns it.
pub(crate) type AtomicReply = Result<(Acked, AtomicResult), AtomicError>;

/// Parses a command into its atomic operation.
pub(crate) type Parse = fn(Args<'_>) -> Result<AtomicOperation, Failure>;

/// Executes any command that is one atomic operation.
pub(crate) fn execute(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let parse = lookup::by_number(session.command).and_then(|spec| spec.atomic);
    let operation = parse.ok_or(Failure::Syntax)?(args)?;
    run(session, operation, reply)
}

/// Form of the reply to an atomic operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// Replies `OK`, or null if the condition was not met.
    Ok,
    /// Replies `OK`, or [`TAKEN`] if the condition was not met.
    Free,
    /// Replies with the key's previous value.
    Previous,
    /// Replies 1 if the condition was met, otherwise 0.
    Whether,
    /// The new number as an integer.
    Integer,
    /// The new number as a string.
    Number,
}

/// Executes an operation at once if this node is the leader. Otherwise the connection waits for the
/// leader.
pub(crate) fn run(
    session: &mut Session,
    operation: AtomicOperation,
    reply: &mut Reply,
) -> CommandResult {
    let AtomicOperation { op, answer } = operation;
    let done = session.table.execute_here(&op).map_err(|error| failure(error, answer))?;
    let Some((receipt, outcome)) = done else {
        return Ok(Flow::Slow(Slow::Atomic(Box::new(AtomicOperation { op, answer }))));
    };
    session.wrote(receipt);
    render(&outcome, answer, reply);
    Ok(Flow::Next)
}

/// Sends the operation to the leader. Waits for its result, and for the acknowledgements that the
/// server's settings require.
pub(crate) async fn ask_leader(
    session: &mut Session,
    operation: AtomicOperation,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let AtomicOperation { op, answer } = operation;
    let Settings { ack, ack_timeout, .. } = session.shared.settings;
    let result = session.table.execute(op, ack, ack_timeout).await;
    session.leader_answered(&result);
    resolve(result, answer, ack_timeout, reply)
}

/// Writes the reply to an operation that the leader has answered.
pub(crate) fn resolve(
    result: AtomicReply,
    answer: Answer,
    waited: Duration,
    reply: &mut Reply,
) -> Result<(), Failure> {
    match result {
        Ok((_, outcome)) => render(&outcome, answer, reply),
        Err(AtomicError::Timeout(lacking)) => {
            return Err(Failure::Other(refusal(&lacking, waited)));
        }
        Err(error) => return Err(failure(error, answer)),
    }
    Ok(())
}

pub(super) fn failure(error: AtomicError, answer: Answer) -> Failure {
    match error {
        AtomicError::Refused(Refused::OutOfRange) if answer == Answer::Number => {
            Failure::other(NO_NUMBER)
        }
        other => other.into(),
    }
}

pub(super) fn render(outcome: &AtomicResult, answer: Answer, reply: &mut Reply) {
    // An operation whose condition was not met returns the present value.
    let (met, told) = match outcome {
        AtomicResult::Done(told) => (true, told),
        AtomicResult::Unmet(holds) => (false, holds),
    };
    let told = told.as_deref();
    match answer {
        Answer::Ok | Answer::Free if met => reply.ok(),
        Answer::Free => reply.error(TAKEN),
        Answer::Whether => reply.integer(met.into()),
        Answer::Integer => reply.integer(told.and_then(parse_i64).unwrap_or_default()),
        Answer::Previous | Answer::Number if told.is_some() => {
            reply.bulk(told.unwrap_or_default());
        }
        _ => reply.null(),
    }
}

/// A conditional write: it happens if the key's state is what `expect` says.
pub(crate) fn put(key: &[u8], value: &[u8], expect: Expect, expiry: Expiry) -> AtomicOp {
    AtomicOp { expect, ..change(key, Edit::Put { value: value.into(), expiry }) }
}

/// An unconditional change of a key.
fn change(key: &[u8], edit: Edit) -> AtomicOp {
    AtomicOp { key: key.to_vec(), expect: Expect::Anything, edit, tell_previous: false }
}

pub(crate) fn setnx(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    let op = put(args.at(1), args.at(2), Expect::Absent, Expiry::Default);
    Ok(AtomicOperation { op, answer: Answer::Whether })
}

pub(crate) fn getset(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    let op = put(args.at(1), args.at(2), Expect::Anything, Expiry::Default);
    Ok(AtomicOperation { op: AtomicOp { tell_previous: true, ..op }, answer: Answer::Previous })
}

pub(crate) fn getdel(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    let op = AtomicOp { tell_previous: true, ..change(args.at(1), Edit::Delete) };
    Ok(AtomicOperation { op, answer: Answer::Previous })
}

/// Parses DELEX. Of Redis's conditions, only IFEQ is supported.
pub(crate) fn delex(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    let expect = match (args.get(2), args.get(3), args.len()) {
        // The reply must say whether the key existed, so existence is the condition.
        (None, ..) => Expect::Present,
        (Some(word), Some(value), 4) if word.eq_ignore_ascii_case(b"ifeq") => {
            Expect::Value(value.into())
        }
        _ => return Err(Failure::Syntax),
    };
    let op = AtomicOp { expect, ..change(args.at(1), Edit::Delete) };
    Ok(AtomicOperation { op, answer: Answer::Whether })
}

pub(crate) fn incr(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    Ok(add(args, 1))
}

pub(crate) fn decr(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    Ok(add(args, -1))
}

pub(crate) fn incrby(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    Ok(add(args, parse_i64(args.at(2)).ok_or(Failure::NotInteger)?))
}

pub(crate) fn decrby(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    let by = parse_i64(args.at(2)).ok_or(Failure::NotInteger)?;
    let by = by.checked_neg().ok_or_else(|| Failure::other("ERR decrement would overflow"))?;
    Ok(add(args, by))
}

fn add(args: Args<'_>, by: i64) -> AtomicOperation {
    AtomicOperation { op: change(args.at(1), Edit::Add(by)), answer: Answer::Integer }
}

pub(crate) fn incrbyfloat(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    let not_float = || Failure::other("ERR value is not a valid float");
    let by = parse_float(args.at(2)).ok_or_else(not_float)?;
    let op = change(args.at(1), Edit::AddFloat(by));
    Ok(AtomicOperation { op, answer: Answer::Number })
}

pub(crate) fn append(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    let op = change(args.at(1), Edit::Append(args.at(2).into()));
    Ok(AtomicOperation { op, answer: Answer::Integer })
}

impl From<AtomicError> for Failure {
    fn from(error: AtomicError) -> Failure {
        let code = match &error {
            AtomicError::Write(error) => return (*error).into(),
            AtomicError::Refused(Refused::NotANumber(tombolo::raw::INTEGER)) => {
                return Failure::NotInteger;
            }
            AtomicError::Refused(Refused::NotANumber(_)) => {
                return Failure::other("ERR value is not a valid float");
            }
            AtomicError::Refused(Refused::OutOfRange) => {
                return Failure::other("ERR increment or decrement would overflow");
            }
            AtomicError::Refused(Refused::Memory) => return Failure::MemoryFull,
            AtomicError::NoLeader => "TRYAGAIN",
            AtomicError::Uncertain { .. } | AtomicError::Lost => "UNCERTAIN",
            AtomicError::Timeout(_) => "NOACK",
            _ => "ERR",
        };
        // The message may contain long names from other nodes, so `quoted` limits its length.
        Failure::Other(quoted(format!("{code} {error}").as_bytes(), 512))
    }
}
