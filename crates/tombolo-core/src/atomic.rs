//! Atomic operations (rule 12): requests to the leader of a table, and its replies.
//!
//! A request is data, so that it can be sent, and sent again: a condition on the value of a key and
//! the change to make, or a call of the program's procedure. Its id travels with the op that
//! executes it. A node that has the op knows that the request was executed, and does not execute it
//! again.
//!
//! Ids are forgotten early: every request names its *floor*, the number below which its asker has
//! all replies (after RIFL: Lee, Park, Kejriwal, Matsushita and Ousterhout, "Implementing
//! Linearizability at Large Scale and Low Latency", SOSP 2015).

use crate::clock::Dot;
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The id of an atomic request, unique in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// The process that made the request.
    pub origin: Incarnation,
    /// Sequence number of the request among those of its asker, over all tables.
    pub number: u64,
}

/// The state that a key must have for an operation to be executed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Expect {
    /// No condition: the key may or may not have a value.
    Anything,
    /// The key must have no value.
    Absent,
    /// The key must have a value.
    Present,
    /// The key must have exactly this value.
    Value(Box<[u8]>),
}

/// The expiry of a written value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    /// The table's default time to live applies.
    Default,
    /// The new value keeps the expiry of the old one. Without an old value, the table's default
    /// applies.
    Keep,
    /// The value expires at this time.
    At(Millis),
}

/// The change that an operation makes to a key.
#[derive(Clone, PartialEq, Debug)]
pub enum Edit {
    /// Sets the key to a new value.
    Put {
        /// The new value of the key.
        value: Box<[u8]>,
        /// The expiry of the new value.
        expiry: Expiry,
    },
    /// Deletes the key.
    Delete,
    /// Appends these bytes to the value.
    Append(Box<[u8]>),
    /// Adds this amount to the value, a 64-bit integer in decimal digits. A missing value counts as
    /// 0.
    Add(i64),
    /// Adds this amount to the value, a float in decimal digits. A missing value counts as 0.
    AddFloat(f64),
}

/// A caller's wish for an operation, from which its node makes a [`Request`].
#[derive(Clone, PartialEq, Debug)]
pub struct Asking {
    /// The operation to execute.
    pub operation: Operation,
    /// As [`Request::copies`].
    pub copies: Option<u32>,
    /// Time limit in milliseconds of the wait for a leader, and of the leader's wait for
    /// acknowledgements. The leader's work and its queue do not count.
    pub timeout: u32,
    /// As [`Request::after`].
    pub after: u64,
    /// True if the operation runs code that could end its leader, such as a script. No other leader
    /// executes it after one has left it unanswered.
    pub may_kill: bool,
}

/// The terms on which a leader takes a request that another leader has left unanswered. A leader
/// that remembers the request answers it from memory in any case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Handover {
    /// No other leader can have executed the request.
    None,
    /// This earlier leader has ended. The request is executed if no other member could have its
    /// write, and is uncertain otherwise.
    Repeat(Incarnation),
    /// The request is not executed, and is uncertain.
    Recall,
}

/// A request to the leader of a table.
#[derive(Clone, PartialEq, Debug)]
pub struct Request {
    /// The id of the request.
    pub id: RequestId,
    /// Lowest request number for which the asker may still be waiting.
    pub floor: u64,
    /// Number of the attempt. A reply that nothing was done counts only for the latest attempt,
    /// because an earlier attempt may still be in flight.
    pub attempt: u32,
    /// The terms for a request that an earlier leader may have executed.
    pub handover: Handover,
    /// Sequence number of the asker's own last write, which the leader must have first.
    pub after: u64,
    /// The operation to execute.
    pub operation: Operation,
    /// Number of nodes that must have the write before the reply, the leader included. `None` means
    /// every node that is linked with the leader.
    pub copies: Option<u32>,
    /// Time limit of the leader's wait for acknowledgements, in milliseconds.
    pub patience: u32,
}

/// The operation that a request asks for.
#[derive(Clone, PartialEq, Debug)]
pub enum Operation {
    /// A change of one key.
    Key(KeyOperation),
    /// A call of the program's procedure, with its argument. The procedure reads and writes any
    /// number of keys.
    Call(Box<[u8]>),
}

/// A conditional change of one key.
#[derive(Clone, PartialEq, Debug)]
pub struct KeyOperation {
    /// The key to change.
    pub key: Box<[u8]>,
    /// The condition that the key must meet.
    pub expect: Expect,
    /// The change to make.
    pub edit: Edit,
    /// True if the asker wants the value that was there before a [`Edit::Put`] or [`Edit::Delete`].
    pub tell_previous: bool,
}

/// The part of a request that travels with the op that executes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestRef<'a> {
    /// The id of the request.
    pub id: RequestId,
    /// Lowest request number for which the asker may still be waiting.
    pub floor: u64,
    /// The result to return to the asker, if the operation has one.
    pub told: Option<&'a [u8]>,
    /// True if the result is too large to be remembered: more than [`TOLD_BYTES`].
    pub lost: bool,
}

/// An executed request, remembered so that no leader executes it again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remembered {
    /// The id of the request.
    pub id: RequestId,
    /// Lowest request number for which the asker may still be waiting.
    pub floor: u64,
    /// The write that executed the request.
    pub dot: Dot,
    /// The result to return to the asker, if the operation has one.
    pub told: Option<Arc<[u8]>>,
    /// True if the result was too large to be remembered.
    pub lost: bool,
    /// True if the sender will soon forget the request.
    pub old: bool,
}

/// The answer of a leader to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The request was executed.
    Done(Done),
    /// The key does not meet the condition, so nothing was changed. Carries the key's current
    /// value.
    Unmet(Option<Arc<[u8]>>),
    /// The request cannot be executed by any node. Nothing was done.
    Refused(Refused),
    /// The outcome is unknown: a leader that is gone may have executed the request, and no node of
    /// this island is known to have the write. The write may be lost, or may arrive when another
    /// island joins. The request is not executed again.
    Uncertain,
    /// The node is not the leader, or is not ready yet. Nothing was done, and the asker should
    /// retry.
    Again,
}

/// The reply to a request that was executed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Done {
    /// The write that executed the request. `None` if there was nothing to change.
    pub dot: Option<Dot>,
    /// For [`Edit::Put`] and [`Edit::Delete`] the value that was there before, if the request wants
    /// it. For [`Edit::Add`] and [`Edit::AddFloat`] the new number, for [`Edit::Append`] the new
    /// length in decimal digits.
    pub told: Option<Arc<[u8]>>,
    /// True if the result is lost. The result had more than [`TOLD_BYTES`], and the leader that
    /// executed the request ended before it could reply, or its reply was dropped from a full
    /// queue.
    pub lost: bool,
    /// Names of the nodes that are known to have the write, besides the leader.
    pub by: Arc<[String]>,
    /// Names of the nodes that the leader waited for, but that did not acknowledge the write.
    pub missing: Vec<String>,
}

/// Refusal of an atomic request. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// The key's value is not a number of the type that the operation needs.
    #[error("the value is not {0}")]
    NotANumber(&'static str),
    /// The result of the addition is out of range for its number type.
    #[error("the result would be out of range")]
    OutOfRange,
    /// Key and value together would exceed the size limit of a record, or a procedure's result that
    /// of a message.
    #[error("the value would be too large")]
    TooLarge,
    /// The leader's program has no procedure that could be called.
    #[error("the leader's program has no procedure; every node needs the same one")]
    NoProcedure,
    /// The procedure ended with a panic, and its message is in the leader's log.
    #[error("the procedure panicked at the leader, whose log has the message")]
    Panicked,
    /// The procedure ran several times, and each time other writers changed a key that it had read.
    #[error("other writers changed the same keys at every attempt; try again")]
    Contended,
    /// A key that the request depends on has changed.
    #[error("a key that the request depends on has changed")]
    Changed,
    /// The leader has no memory for a longer value.
    #[error("the memory of the leader is full; delete records, or give every node more memory")]
    Memory,
}

/// Size limit in bytes of a result that travels with its op, so that a later leader can repeat the
/// reply.
pub const TOLD_BYTES: usize = 4_096;

/// The description of an integer in the errors of [`Edit::Add`].
pub const INTEGER: &str = "an integer or out of range";
/// The description of a float in the errors of [`Edit::AddFloat`].
pub const FLOAT: &str = "a valid float";

/// Limits of the value that an operation writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// Maximum size of the value, in bytes.
    pub most: usize,
    /// False if memory is full, so that the new value must not be longer than the old one.
    pub may_grow: bool,
}

/// The decision on an operation, given the value that the key shows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Write a value.
    Put {
        /// The value to write.
        value: Box<[u8]>,
        /// Expiry time of the value. `None` means the table's default.
        expires: Option<Millis>,
        /// The result for the asker.
        told: Option<Arc<[u8]>>,
    },
    /// Delete the key.
    Delete {
        /// The result for the asker.
        told: Option<Arc<[u8]>>,
    },
    /// The request is complete, because there is nothing to delete.
    Nothing,
    /// The condition is not met.
    Unmet(Option<Arc<[u8]>>),
    /// The operation is refused.
    Refused(Refused),
}

impl Operation {
    /// Number of bytes that the operation takes in a message, roughly.
    pub(crate) fn size(&self) -> usize {
        match self {
            Operation::Call(argument) => argument.len(),
            Operation::Key(KeyOperation { key, edit, .. }) => match edit {
                Edit::Put { value, .. } | Edit::Append(value) => key.len() + value.len(),
                _ => key.len(),
            },
        }
    }
}

impl Reply {
    /// The write that the asker must have before it hands the reply to its caller. A reply that
    /// reports missing acknowledgements promises no write, because the asker may be what is missing.
    pub fn dot(&self) -> Option<Dot> {
        match self {
            Reply::Done(done) if done.missing.is_empty() => done.dot,
            _ => None,
        }
    }

    /// Returns true if the operation made a write. Such a reply counts for every attempt of the
    /// request.
    pub fn is_done(&self) -> bool {
        matches!(self, Reply::Done(Done { dot: Some(_), .. }))
    }
}

impl Done {
    /// The result of a request that had nothing to change.
    pub fn nothing() -> Done {
        Done { dot: None, told: None, lost: false, by: Arc::default(), missing: Vec::new() }
    }
}

impl Expect {
    fn is_met(&self, shown: Option<&[u8]>) -> bool {
        match self {
            Expect::Anything => true,
            Expect::Absent => shown.is_none(),
            Expect::Present => shown.is_some(),
            Expect::Value(value) => shown == Some(value),
        }
    }
}

impl Edit {
    /// Decides on the operation for a key that shows `shown`.
    pub fn decide(
        &self,
        expect: &Expect,
        tell_previous: bool,
        shown: Option<EntryRef<'_>>,
        room: Room,
    ) -> Decision {
        let value = shown.and_then(|entry| entry.value);
        if !expect.is_met(value) {
            return Decision::Unmet(value.map(Arc::from));
        }
        let previous = || value.filter(|_| tell_previous).map(Arc::from);
        let kept = shown.and_then(|entry| entry.expires);
        let decision = match self {
            Edit::Put { value, expiry } => {
                let expires = match expiry {
                    Expiry::Default => None,
                    Expiry::Keep => kept,
                    Expiry::At(at) => Some(*at),
                };
                Decision::Put { value: value.clone(), expires, told: previous() }
            }
            Edit::Delete if value.is_none() => Decision::Nothing,
            Edit::Delete => Decision::Delete { told: previous() },
            Edit::Append(bytes) => {
                let value = [value.unwrap_or_default(), bytes].concat();
                let told = Some(value.len().to_string().as_bytes().into());
                Decision::Put { value: value.into(), expires: kept, told }
            }
            Edit::Add(by) => match sum(value, *by) {
                Ok(sum) => number(sum.to_string(), kept),
                Err(refused) => Decision::Refused(refused),
            },
            Edit::AddFloat(by) => match sum_of_floats(value, *by) {
                Ok(sum) => number(sum.to_string(), kept),
                Err(refused) => Decision::Refused(refused),
            },
        };
        match decision {
            Decision::Put { value, .. } if value.len() > room.most => {
                Decision::Refused(Refused::TooLarge)
            }
            Decision::Put { value: new, .. }
                if !room.may_grow && value.is_none_or(|held| held.len() < new.len()) =>
            {
                Decision::Refused(Refused::Memory)
            }
            other => other,
        }
    }
}

fn number(digits: String, expires: Option<Millis>) -> Decision {
    let told = Some(digits.as_bytes().into());
    Decision::Put { value: digits.into_bytes().into(), expires, told }
}

fn sum(value: Option<&[u8]>, by: i64) -> Result<i64, Refused> {
    let Some(value) = value else { return Ok(by) };
    let text = core::str::from_utf8(value).ok();
    // Accept only the canonical form: `parse` alone would also take "+1" and "01".
    let known = text.and_then(|text| text.parse::<i64>().ok().filter(|n| n.to_string() == text));
    known.ok_or(Refused::NotANumber(INTEGER))?.checked_add(by).ok_or(Refused::OutOfRange)
}

fn sum_of_floats(value: Option<&[u8]>, by: f64) -> Result<f64, Refused> {
    let known = match value {
        None => 0.0,
        Some(value) => {
            let text = core::str::from_utf8(value).ok();
            let number = text.and_then(|text| text.parse::<f64>().ok());
            number.filter(|n| n.is_finite()).ok_or(Refused::NotANumber(FLOAT))?
        }
    };
    let sum = known + by;
    if sum.is_finite() { Ok(sum) } else { Err(Refused::OutOfRange) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::Mark;
    use crate::time::Stamp;

    fn decide(edit: &Edit, expect: &Expect, value: Option<&str>) -> Decision {
        let dot = Dot { origin: Incarnation(1), seq: 1 };
        let stamp = Stamp(1);
        let mark = Mark::default();
        let expires = Some(Millis(9));
        let shown =
            value.map(|v| EntryRef { dot, stamp, mark, expires, value: Some(v.as_bytes()) });
        edit.decide(expect, true, shown, Room { most: 20, may_grow: true })
    }

    fn put(value: &str) -> Edit {
        Edit::Put { value: value.as_bytes().into(), expiry: Expiry::Default }
    }

    fn told(decision: &Decision) -> Option<&str> {
        match decision {
            Decision::Put { told, .. } | Decision::Delete { told } => {
                told.as_deref().and_then(|told| core::str::from_utf8(told).ok())
            }
            _ => None,
        }
    }

    #[test]
    fn a_condition_that_is_not_met_changes_nothing_and_tells_what_is_there() {
        let there = Decision::Unmet(Some(b"a"[..].into()));
        assert_eq!(decide(&put("b"), &Expect::Absent, Some("a")), there);
        assert_eq!(decide(&put("b"), &Expect::Value(b"c"[..].into()), Some("a")), there);
        assert_eq!(decide(&put("b"), &Expect::Present, None), Decision::Unmet(None));
        let done = decide(&put("b"), &Expect::Value(b"a"[..].into()), Some("a"));
        assert_eq!(told(&done), Some("a"));
    }

    #[test]
    fn numbers_are_added_in_their_one_spelling() {
        let add = |value, by| decide(&Edit::Add(by), &Expect::Anything, value);
        assert_eq!(told(&add(None, 3)), Some("3"));
        assert_eq!(told(&add(Some("-1"), 3)), Some("2"));
        for bad in ["", "+1", "01", "1 ", "x", "9223372036854775808"] {
            let refused = Decision::Refused(Refused::NotANumber(INTEGER));
            assert_eq!(add(Some(bad), 1), refused, "{bad:?}");
        }
        let full = i64::MAX.to_string();
        assert_eq!(add(Some(&full), 1), Decision::Refused(Refused::OutOfRange));
        let float = decide(&Edit::AddFloat(0.5), &Expect::Anything, Some("10.50"));
        assert_eq!(told(&float), Some("11"));
        let nan = decide(&Edit::AddFloat(0.5), &Expect::Anything, Some("nan"));
        assert_eq!(nan, Decision::Refused(Refused::NotANumber(FLOAT)));
    }

    #[test]
    fn an_append_keeps_the_expiry_and_respects_the_size_limit() {
        let append = |bytes: &str| Edit::Append(bytes.as_bytes().into());
        let done = decide(&append("cd"), &Expect::Anything, Some("ab"));
        let Decision::Put { value, expires, .. } = &done else { panic!("{done:?}") };
        assert_eq!((&value[..], *expires, told(&done)), (&b"abcd"[..], Some(Millis(9)), Some("4")));
        let long = decide(&append("0123456789012345678"), &Expect::Anything, Some("ab"));
        assert_eq!(long, Decision::Refused(Refused::TooLarge));
    }

    #[test]
    fn a_full_leader_refuses_writes_that_need_more_memory() {
        let full = Room { most: 20, may_grow: false };
        let dot = Dot { origin: Incarnation(1), seq: 1 };
        let entry = EntryRef {
            dot,
            stamp: Stamp(1),
            mark: Mark::default(),
            expires: None,
            value: Some(b"99"),
        };
        let decide = |edit: &Edit, shown| edit.decide(&Expect::Anything, false, shown, full);
        let refused = Decision::Refused(Refused::Memory);
        assert_eq!(decide(&put("a"), None), refused);
        assert_eq!(decide(&put("abc"), Some(entry)), refused);
        assert_eq!(decide(&Edit::Add(1), Some(entry)), refused);
        assert!(matches!(decide(&Edit::Add(-1), Some(entry)), Decision::Put { .. }));
        assert!(matches!(decide(&Edit::Delete, Some(entry)), Decision::Delete { .. }));
    }

    #[test]
    fn nothing_is_deleted_where_nothing_is() {
        assert_eq!(decide(&Edit::Delete, &Expect::Anything, None), Decision::Nothing);
        assert_eq!(told(&decide(&Edit::Delete, &Expect::Present, Some("a"))), Some("a"));
    }
}
