//! Atomic operations (rule 12): requests to the leader of a table, and its replies.
//!
//! A request is data, so that it can be sent, and sent again: a condition on the value of a key and
//! the change to make, or a call of the program's procedure. Its id travels with the op that
//! executes it. A node that has the op knows that the request was executed, and does not execute it
//! again.
//!
//! Ids are forgotten early: every request names the number below which its asker has all replies
//! (after RIFL: Lee, Park, Kejriwal, Matsushita and Ousterhout,
//! "Implementing Linearizability at Large Scale and Low Latency", SOSP 2015).

use crate::clock::Dot;
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

/// One request of one process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// The process that asks.
    pub origin: Incarnation,
    /// Its number among the requests of the asker, over all tables.
    pub number: u64,
}

/// The state that a key must have for an operation to be executed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Expect {
    /// Anything or nothing.
    Anything,
    /// Nothing.
    Absent,
    /// Some value.
    Present,
    /// This very value.
    Value(Box<[u8]>),
}

/// The expiry of a written value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    /// By the table's default.
    Default,
    /// The new value keeps the expiry of the old one. Without an old value, the table's default
    /// applies.
    Keep,
    /// At this moment.
    At(Millis),
}

/// The change that an operation makes to a key.
#[derive(Clone, PartialEq, Debug)]
pub enum Edit {
    /// It holds this value from now on.
    Put {
        /// The value.
        value: Box<[u8]>,
        /// The expiry of the new value.
        expiry: Expiry,
    },
    /// It holds nothing from now on.
    Delete,
    /// Appends these bytes to the value.
    Append(Box<[u8]>),
    /// Adds this to the value, which is a 64-bit number in decimal digits. A missing value counts
    /// as 0.
    Add(i64),
    /// Adds this to the value, which is a number in decimal digits. A missing value counts as 0.
    AddFloat(f64),
}

/// A request to the leader of a table.
#[derive(Clone, PartialEq, Debug)]
pub struct Request {
    /// Its name.
    pub id: RequestId,
    /// The asker waits for no request below this number any more.
    pub floor: u64,
    /// Number of earlier attempts. The answer that nothing was done counts only for the last one:
    /// an earlier attempt may still be on its way.
    pub attempt: u32,
    /// The operation to execute.
    pub operation: Operation,
    /// Number of nodes that must have the write before the answer, the leader included. If none is
    /// given, every node that is linked with the leader.
    pub copies: Option<u32>,
    /// For how many milliseconds the leader may wait for that.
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

/// A change of one key, on a condition.
#[derive(Clone, PartialEq, Debug)]
pub struct KeyOperation {
    /// The key.
    pub key: Box<[u8]>,
    /// On what condition.
    pub expect: Expect,
    /// The change to make.
    pub edit: Edit,
    /// True if the asker wants the value that was there before a [`Edit::Put`] or [`Edit::Delete`].
    pub tell_previous: bool,
}

/// The part of a request that travels with the op that executes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestRef<'a> {
    /// The request.
    pub id: RequestId,
    /// The asker waits for no request below this number any more.
    pub floor: u64,
    /// The result for the asker, besides the fact that it was executed.
    pub told: Option<&'a [u8]>,
    /// True if that result is too large to be remembered: more than [`TOLD_BYTES`].
    pub lost: bool,
}

/// A request that was carried out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remembered {
    /// The request.
    pub id: RequestId,
    /// The asker waits for no request below this number any more.
    pub floor: u64,
    /// The write that carried it out.
    pub dot: Dot,
    /// The result for the asker, besides the fact that it was executed.
    pub told: Option<Arc<[u8]>>,
    /// True if that result was too large to be remembered.
    pub lost: bool,
    /// True if the sender will soon forget the request.
    pub old: bool,
}

/// The answer of a leader to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// It is done.
    Done(Done),
    /// The key does not have the expected value, but this one. Nothing was done.
    Unmet(Option<Arc<[u8]>>),
    /// The request cannot be executed by any node. Nothing was done.
    Refused(Refused),
    /// It was carried out by a leader that is gone, and nobody in this island is known to have what
    /// it wrote. It may be lost, or come when another island joins; it is not carried out again.
    Uncertain,
    /// The node that was asked is not the leader, or not ready yet. It did nothing. Ask again.
    Again,
}

/// A request that was carried out, as its asker is told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Done {
    /// The write that executed the request. `None` if there was nothing to change.
    pub dot: Option<Dot>,
    /// For [`Edit::Put`] and [`Edit::Delete`] the value that was there before, if the request wants
    /// it. For [`Edit::Add`] and [`Edit::AddFloat`] the new number, for [`Edit::Append`] the new
    /// length in decimal digits.
    pub told: Option<Arc<[u8]>>,
    /// True if that result is lost. It had more than [`TOLD_BYTES`], and the leader that executed
    /// the request ended before it could answer, or its answer was dropped from a full queue.
    pub lost: bool,
    /// The nodes that have it, besides the leader.
    pub by: Arc<[String]>,
    /// The nodes that were waited for in vain.
    pub missing: Vec<String>,
}

/// Refusal of an atomic request. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// The key holds something else than a number of that kind.
    #[error("the value is not {0}")]
    NotANumber(&'static str),
    /// The result does not fit into a number of that kind.
    #[error("the result would be out of range")]
    OutOfRange,
    /// Key and value together would be larger than a record may be, or the answer of a procedure
    /// larger than a message.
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
    /// The leader has no memory for a longer value.
    #[error("the memory of the leader is full; delete records, or give every node more memory")]
    Memory,
    /// The island has too few members.
    #[error("the island has {members} members, and the table requires {required}")]
    Quorum {
        /// Number of members that carry the table in the leader's island.
        members: u32,
        /// Number of members that the table requires.
        required: u32,
    },
}

/// Limit of bytes up to which a result travels with the op, for a leader that is asked again.
pub const TOLD_BYTES: usize = 4_096;

/// The name of the numbers of [`Edit::Add`] in errors.
pub const INTEGER: &str = "an integer or out of range";
/// The name of the numbers of [`Edit::AddFloat`] in errors.
pub const FLOAT: &str = "a valid float";

/// Limits of the value that an operation writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// Its largest size in bytes.
    pub most: usize,
    /// False if it must not be longer than the value that it replaces, because the memory is full.
    pub may_grow: bool,
}

/// The decision on an operation, given the value that the key shows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// To be written.
    Put {
        /// The value.
        value: Box<[u8]>,
        /// The time from which it counts as deleted; by the table's default if none is given.
        expires: Option<Millis>,
        /// The result for the asker.
        told: Option<Arc<[u8]>>,
    },
    /// To be deleted.
    Delete {
        /// The result for the asker.
        told: Option<Arc<[u8]>>,
    },
    /// The request is complete, because there is nothing to delete.
    Nothing,
    /// The condition is not met.
    Unmet(Option<Arc<[u8]>>),
    /// It cannot be done.
    Refused(Refused),
}

impl Reply {
    /// Returns true if the operation changed something. Then the answer counts for every attempt.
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
    fn what_is_appended_keeps_the_expiry_and_is_bounded() {
        let append = |bytes: &str| Edit::Append(bytes.as_bytes().into());
        let done = decide(&append("cd"), &Expect::Anything, Some("ab"));
        let Decision::Put { value, expires, .. } = &done else { panic!("{done:?}") };
        assert_eq!((&value[..], *expires, told(&done)), (&b"abcd"[..], Some(Millis(9)), Some("4")));
        let long = decide(&append("0123456789012345678"), &Expect::Anything, Some("ab"));
        assert_eq!(long, Decision::Refused(Refused::TooLarge));
    }

    #[test]
    fn a_full_leader_refuses_what_grows() {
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
