//! Operations on one key as serializable data.
//!
//! A Rust application on a follower cannot send a closure to the leader, but it can send an
//! [`AtomicOp`]. For example, "set `k` to `v` if `k` is missing" is [`Expect::Absent`] with
//! [`Edit::Put`]. [`Transaction::apply`] executes an operation, on whichever node does the write.
//!
//! The order of the variants and fields is part of the wire format.

use crate::encoding::{Bytes, StreamId, bytes};
use crate::error::TransactionError;
use crate::transaction::Transaction;
use crate::types::Value;
use crate::types::collections::End;
use crate::types::stream::{GroupMut, Keep, NewId, StreamEntry};
use serde::{Deserialize, Serialize};
use std::iter::once;
use std::time::{Duration, SystemTime};

/// An operation on one key: a condition, and the change to make if it holds.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct AtomicOp {
    /// Key that the operation reads and changes.
    #[serde(with = "bytes")]
    pub key: Vec<u8>,
    /// Condition on the key's value.
    pub expect: Expect,
    /// Change to make.
    pub edit: Edit,
    /// True to return the string that an [`Edit::Put`] or [`Edit::Delete`] replaced.
    pub return_previous: bool,
}

/// The state that a key must have for an operation to be executed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Expect {
    /// No condition: the key may or may not have a value.
    Anything,
    /// The key must have no value.
    Absent,
    /// The key must have a value.
    Present,
    /// The key must have exactly this string.
    Value(#[serde(with = "bytes")] Box<[u8]>),
    /// The key must have no value, as with [`Expect::Absent`]. If the key has one, the result does
    /// not contain that value, and so stays small.
    NewKey,
}

/// The change that an operation makes to a key, and the result that it returns.
///
/// Numbers are returned in decimal digits. A missing number counts as 0. The changes of streams
/// need the leader, and return their results in the format of the crate `postcard`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Edit {
    /// Sets the key to a string.
    Put {
        /// The new value of the key.
        #[serde(with = "bytes")]
        value: Box<[u8]>,
        /// The expiry of the new value.
        expiry: Expiry,
    },
    /// Deletes the key.
    Delete,
    /// Changes the expiry of whatever the key holds.
    Expire(Expiry),
    /// Appends these bytes to the string. Returns the new length.
    Append(#[serde(with = "bytes")] Box<[u8]>),
    /// Adds to a 64-bit integer. Returns the new number.
    Add(i64),
    /// Adds to a floating-point number. Returns the new number.
    AddFloat(f64),
    /// Sets a field of a hash to a value. Returns 1 if the field is new, else 0.
    PutField(#[serde(with = "bytes")] Box<[u8]>, #[serde(with = "bytes")] Box<[u8]>),
    /// Adds to the integer in a field of a hash. Returns the new number.
    AddToField(#[serde(with = "bytes")] Box<[u8]>, i64),
    /// Removes a field of a hash. Returns 1 if it was there, else 0.
    RemoveField(#[serde(with = "bytes")] Box<[u8]>),
    /// Adds a member to a set. Returns 1 if it is new, else 0.
    PutMember(#[serde(with = "bytes")] Box<[u8]>),
    /// Removes a member of a set. Returns 1 if it was there, else 0.
    RemoveMember(#[serde(with = "bytes")] Box<[u8]>),
    /// Sets the score of a member of a sorted set. Returns 1 if the member is new, else 0.
    PutScore(#[serde(with = "bytes")] Box<[u8]>, f64),
    /// Adds to the score of a member of a sorted set. Returns the new score.
    AddToScore(#[serde(with = "bytes")] Box<[u8]>, f64),
    /// Removes a member of a sorted set. Returns 1 if it was there, else 0.
    RemoveScore(#[serde(with = "bytes")] Box<[u8]>),
    /// Pushes an element onto a list. Returns the new length.
    Push(End, #[serde(with = "bytes")] Box<[u8]>),
    /// Removes the element at one end of a list, and returns it if there was any.
    Pop(End),
    /// Pops the leftmost element, and pushes it on the right of the list with this key. Returns the
    /// element, if there was any.
    MoveTo(#[serde(with = "bytes")] Box<[u8]>),
    /// Removes the leftmost equal element of a list. Returns 1 if there was one, else 0.
    RemoveElement(#[serde(with = "bytes")] Box<[u8]>),
    /// Adds an entry with these names and values, alternating, to a stream. Returns its id.
    AddEntry(Vec<Box<[u8]>>),
    /// Removes an entry of a stream. Returns true if it was there.
    RemoveEntry(StreamId),
    /// Trims a stream to its last so many entries. Returns the number of entries removed.
    TrimEntries(usize),
    /// Creates a consumer group at the beginning of a stream. Returns true if it is new.
    CreateGroup(String),
    /// Removes a consumer group. Returns true if it was there.
    RemoveGroup(String),
    /// Delivers new entries to a consumer. Returns the id, names and values of each.
    Deliver {
        /// The consumer group.
        group: String,
        /// The consumer.
        consumer: String,
        /// Maximum number of entries.
        count: usize,
    },
    /// Delivers pending entries to a consumer, and returns them as [`Edit::Deliver`] does.
    Claim {
        /// The consumer group.
        group: String,
        /// The consumer.
        consumer: String,
        /// Maximum number of entries.
        count: usize,
        /// Minimum time since the last delivery of an entry.
        idle: Duration,
    },
    /// Acknowledges an entry for a group, as `XACK` does. Returns true if the entry was pending.
    Acknowledge(String, StreamId),
}

/// The expiry of a string that an operation writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Expiry {
    /// The table's TTL applies, if it has one.
    Default,
    /// The new value keeps the expiry of the old one. Without an old value, the TTL applies.
    Keep,
    /// The key keeps its expiry. Without one, [`Expiry::In`] applies.
    KeepOr(Duration),
    /// The value expires this long after the time of the transaction that writes it.
    In(Duration),
    /// The value expires at this time.
    At(#[serde(with = "crate::time::in_millis")] SystemTime),
}

/// Result of an operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AtomicResult {
    /// The operation was executed. Contains the result that its [`Edit`] names, or the previous
    /// string if that was asked for.
    Done(#[serde(with = "bytes::optional")] Option<Box<[u8]>>),
    /// The condition did not hold, and nothing was changed. Contains the key's string, except after
    /// [`Expect::NewKey`].
    Unmet(#[serde(with = "bytes::optional")] Option<Box<[u8]>>),
}

impl From<Option<SystemTime>> for Expiry {
    fn from(expires: Option<SystemTime>) -> Expiry {
        expires.map_or(Expiry::Default, Expiry::At)
    }
}

impl AtomicOp {
    /// An operation without a condition, which does not return the previous value.
    pub fn new(key: impl Into<Vec<u8>>, edit: Edit) -> AtomicOp {
        AtomicOp { key: key.into(), expect: Expect::Anything, edit, return_previous: false }
    }
}

impl Transaction<'_> {
    /// Executes `op`, if its condition holds.
    ///
    /// # Errors
    ///
    /// The error of the edit, for example [`TransactionError::WrongType`]. A condition that does
    /// not hold is no error, but [`AtomicResult::Unmet`].
    pub fn apply(&mut self, op: &AtomicOp) -> Result<AtomicResult, TransactionError> {
        let AtomicOp { key, expect, edit, return_previous } = op;
        let mut previous = None;
        if *expect != Expect::Anything || *return_previous {
            let is_met = self.value(key, |value| {
                let string =
                    if let Value::String(text) = value { Some(text.bytes()) } else { None };
                let is_met = match expect {
                    Expect::Anything => true,
                    Expect::Absent | Expect::NewKey => value.is_missing(),
                    Expect::Present => !value.is_missing(),
                    Expect::Value(wanted) => string == Some(wanted),
                };
                let is_wanted = *return_previous || !is_met && *expect != Expect::NewKey;
                previous = string.filter(|_| is_wanted).map(Box::from);
                is_met
            });
            if !is_met {
                return Ok(AtomicResult::Unmet(previous));
            }
        }
        Ok(AtomicResult::Done(self.edit_unless_protected(key, edit)?.map(Vec::into).or(previous)))
    }

    /// Like [`Transaction::edit`], but returns no result for a removal that was skipped because the
    /// record is [protected](Transaction::protect). So a pop never returns an element that is still
    /// in its list.
    fn edit_unless_protected(
        &mut self,
        key: &[u8],
        edit: &Edit,
    ) -> Result<Option<Vec<u8>>, TransactionError> {
        let skipped_deletes =
            |it: &Self| it.staged.as_ref().map_or(0, |staged| staged.skipped_deletes);
        let before = skipped_deletes(self);
        let result = self.edit(key, edit)?;
        let removes = matches!(
            edit,
            Edit::Pop(_)
                | Edit::RemoveElement(_)
                | Edit::RemoveField(_)
                | Edit::RemoveMember(_)
                | Edit::RemoveScore(_)
        );
        Ok(result.filter(|_| !removes || skipped_deletes(self) == before))
    }

    fn expires(&mut self, key: &[u8], expiry: Expiry) -> Option<SystemTime> {
        match expiry {
            Expiry::Default => None,
            Expiry::Keep => self.value(key, |value| value.expires()),
            Expiry::KeepOr(ttl) => {
                self.expires(key, Expiry::Keep).or_else(|| self.expires(key, Expiry::In(ttl)))
            }
            Expiry::In(ttl) => {
                let millis = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
                Some(self.offset().shown(self.start.now.plus(millis)))
            }
            Expiry::At(at) => Some(at),
        }
    }

    /// Makes a change, and returns its result.
    fn edit(&mut self, key: &[u8], edit: &Edit) -> Result<Option<Vec<u8>>, TransactionError> {
        let flag = |is_set: bool| u8::from(is_set).to_string();
        let digits = match edit {
            Edit::Put { value, expiry } => {
                let expires = self.expires(key, *expiry);
                return self.put(key, value, expires).map(|()| None);
            }
            Edit::Expire(expiry) => {
                let expires = self.expires(key, *expiry);
                let may_stay = matches!(expiry, Expiry::Keep | Expiry::KeepOr(_));
                if !may_stay || expires != self.expires(key, Expiry::Keep) {
                    self.set_expiry(key, expires)?;
                }
                return Ok(None);
            }
            Edit::Delete => return self.delete_stored(key).map(|_| None),
            Edit::Append(bytes) => self.append(key, bytes)?.to_string(),
            Edit::Add(by) => self.add(key, *by)?.to_string(),
            Edit::AddFloat(by) => return self.add_float(key, *by).map(Some),
            Edit::PutField(field, value) => flag(self.hash_mut(key)?.insert(field, value, None)?),
            Edit::AddToField(field, by) => self.hash_mut(key)?.add(field, *by)?.to_string(),
            Edit::RemoveField(field) => flag(self.hash_mut(key)?.remove(field)?),
            Edit::PutMember(member) => flag(self.set_mut(key)?.insert(member)?),
            Edit::RemoveMember(member) => flag(self.set_mut(key)?.remove(member)?),
            Edit::PutScore(member, score) => {
                flag(self.sorted_set_mut(key)?.insert(member, *score)?.is_none())
            }
            Edit::AddToScore(member, by) => self.sorted_set_mut(key)?.add(member, *by)?.to_string(),
            Edit::RemoveScore(member) => flag(self.sorted_set_mut(key)?.remove(member)?),
            Edit::Push(end, element) => {
                self.list_mut(key)?.push(*end, once(&element[..]))?.to_string()
            }
            Edit::Pop(end) => {
                let mut popped = None;
                self.list_mut(key)?.pop(*end, 1, |element| popped = Some(element.to_vec()))?;
                return Ok(popped);
            }
            Edit::MoveTo(other) => {
                let mut list = self.list_mut(key)?;
                // Popping the only element would delete the list, and its expiry with it.
                if **other == *key && list.count()? == 1 {
                    return Ok(list.elements()?.iter().next().map(|only| only.value().to_vec()));
                }
                let popped = self.edit_unless_protected(key, &Edit::Pop(End::Left))?;
                self.list_mut(other)?.push(End::Right, popped.as_deref().into_iter())?;
                return Ok(popped);
            }
            Edit::RemoveElement(element) => {
                self.prepare_long_search()?;
                let mut list = self.list_mut(key)?;
                let elements = list.elements()?;
                let found = elements.iter().find(|it| *it.value() == **element);
                let name = found.map(|found| Bytes::copied(found.name()));
                drop(elements);
                flag(name.map(|name| list.remove(&name)).transpose()?.is_some())
            }
            of_stream => return self.edit_stream(key, of_stream).map(Some),
        };
        Ok(Some(digits.into_bytes()))
    }

    /// Stages the transaction before a search that may take long. In a direct transaction, readers
    /// of the key would be blocked until the search has ended.
    fn prepare_long_search(&mut self) -> Result<(), TransactionError> {
        if self.stage() { Ok(()) } else { Err(TransactionError::Halted) }
    }

    fn edit_stream(&mut self, key: &[u8], edit: &Edit) -> Result<Vec<u8>, TransactionError> {
        if matches!(edit, Edit::Claim { .. }) {
            self.prepare_long_search()?;
        }
        let mut stream = self.stream_mut(key)?;
        let mut entries = Vec::new();
        let mut visit = |entry: StreamEntry<'_>| {
            entries.push((entry.id, entry.fields().map(<[u8]>::to_vec).collect::<Vec<_>>()));
        };
        Ok(match edit {
            Edit::AddEntry(items) => {
                packed(&stream.add(NewId::Generated, items.iter().map(|item| &item[..]))?)
            }
            Edit::RemoveEntry(id) => packed(&stream.remove(*id)?),
            Edit::TrimEntries(count) => packed(&stream.trim(Keep::Last(*count), None)?),
            Edit::CreateGroup(group) => {
                packed(&stream.create_group(group.as_bytes(), StreamId::MIN, None)?)
            }
            Edit::RemoveGroup(group) => packed(&stream.destroy_group(group.as_bytes())?),
            Edit::Acknowledge(group, id) => {
                packed(&stream.group_mut(group.as_bytes())?.acknowledge(*id)?)
            }
            Edit::Deliver { group, consumer, count } => {
                let mut group = stream.group_mut(group.as_bytes())?;
                group.deliver(consumer.as_bytes(), *count, true, visit)?;
                packed(&entries)
            }
            Edit::Claim { group, consumer, count, idle } => {
                let mut group = stream.group_mut(group.as_bytes())?;
                claim(&mut group, consumer.as_bytes(), *count, *idle, &mut visit)?;
                packed(&entries)
            }
            _ => unreachable!("`edit` makes the changes of the other types"),
        })
    }
}

fn packed(result: &impl Serialize) -> Vec<u8> {
    crate::encoding::stream::encode(result, Vec::new())
}

/// Claims up to `count` entries, however many others are pending before them.
fn claim(
    group: &mut GroupMut<'_, '_, '_>,
    consumer: &[u8],
    mut count: usize,
    idle: Duration,
    visit: &mut impl FnMut(StreamEntry<'_>),
) -> Result<(), TransactionError> {
    let idle = u64::try_from(idle.as_millis()).unwrap_or(u64::MAX);
    let mut from = Some(StreamId::MIN);
    while let Some(id) = from.filter(|_| count > 0) {
        let claimed = group.claim_idle(consumer, (id, idle), count, true, |entry| {
            count -= 1;
            visit(entry);
        })?;
        from = Some(claimed.next).filter(|next| *next > StreamId::MIN);
    }
    Ok(())
}
