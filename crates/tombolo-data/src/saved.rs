//! Keys in the format of a backup: type, value and expiry, without dots, shards or garbage.
//!
//! A restore uses ordinary transactions, so a backup can be restored into any cluster. To bound the
//! size of those transactions, a key is saved in [`Piece`]s. A string or a small collection is one
//! piece. A hash with 3,000 short fields is three pieces, in the order of its fields.
//!
//! [`CollectionSaver`] writes the pieces, and [`restore`] writes them back into a table. A
//! [`Comparison`] lets a restore skip the keys that the table already has. All times in a piece are
//! cluster times.

use crate::encoding::stream::{RunId, copied, is_name, with_times};
use crate::encoding::{Bytes, CollectionType};
use crate::error::TransactionError;
use crate::records::Element;
use crate::time::{millis_at, moment};
use crate::transaction::Transaction;
use crate::types::collections::{Editor, End};
use crate::types::{Elements, Value};
use serde::{Deserialize, Serialize, Serializer};
use std::borrow::Cow;
use std::time::SystemTime;
use tombolo_core::Millis;

/// A restore XORs this value into the ids of a stream's *runs*, each of which is the entries of one
/// writer. The runs need new ids, because their old writers may still be adding to them on another
/// side of a partition. The value is constant and almost zero, so that the runs keep their order,
/// and a second restore can recognize them.
const RESTORED_RUN_SALT: RunId = [0, 0, 0, 0, 0, 0, 0, 1];

/// Largest number of elements in a piece.
const MAX_PIECE_ELEMENTS: usize = 1_024;

/// A piece ends once its elements have this many bytes.
const MAX_PIECE_BYTES: usize = 64 << 10;

/// The unit in which a backup stores keys: a string, a small collection, or a part of a large
/// collection.
#[derive(Debug, Serialize, Deserialize)]
pub struct Piece<'a> {
    /// The key, as users know it.
    #[serde(serialize_with = "serialize_as_bytes")]
    pub key: &'a [u8],
    expires: Option<u64>,
    #[serde(borrow)]
    content: Content<'a>,
    /// True if no other piece of the key comes before.
    pub is_first: bool,
    /// True if no other piece of the key follows.
    pub is_last: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Content<'a> {
    Missing,
    String(#[serde(serialize_with = "serialize_as_bytes")] &'a [u8]),
    Elements(SavedType, #[serde(borrow)] Vec<SavedElement<'a>>),
}

/// The type of a collection, as a file names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum SavedType {
    Hash,
    Set,
    SortedSet,
    List,
    /// The elements are the raw records of `encoding/stream.rs`. Redis's form, with one id for each
    /// group, could not express what a group has read after a partition.
    Stream,
}

/// One saved element, such as a hash field with its value and expiry. A list item has no name.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct SavedElement<'a> {
    #[serde(borrow, with = "crate::encoding::bytes")]
    name: Bytes<'a>,
    #[serde(borrow, with = "crate::encoding::bytes")]
    value: Bytes<'a>,
    expires: Option<u64>,
}

/// Encodes bytes with one copy, where serde would take them one by one.
fn serialize_as_bytes<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(bytes)
}

fn millis(at: Option<SystemTime>) -> Option<u64> {
    at.map(|at| millis_at(at).0)
}

fn time(at: Option<u64>) -> Option<SystemTime> {
    at.map(|at| moment(Millis(at)))
}

fn has_passed(expires: Option<u64>, now: Millis) -> bool {
    expires.is_some_and(|at| at <= now.0)
}

/// The elements of a collection that have yet to be saved or compared: those from the index `rank`
/// on.
#[derive(Clone, Debug)]
struct RemainingElements {
    of: SavedType,
    elements: Elements,
    rank: usize,
}

impl RemainingElements {
    fn of(value: Value<'_>) -> Option<RemainingElements> {
        let elements = value.elements()?;
        let of = match elements.of() {
            CollectionType::Hash => SavedType::Hash,
            CollectionType::Set => SavedType::Set,
            CollectionType::SortedSet => SavedType::SortedSet,
            CollectionType::List => SavedType::List,
            CollectionType::Stream => SavedType::Stream,
            CollectionType::Counter => unreachable!("readers see a counter as a string"),
        };
        Some(RemainingElements { of, elements, rank: 0 })
    }

    /// Returns the remaining elements that have not expired, each with the index of the element
    /// after it.
    fn items(&self) -> impl Iterator<Item = (usize, SavedElement<'_>)> {
        let ranked = (self.rank + 1..).zip(self.elements.range(self.rank..self.elements.ranks()));
        let shown = ranked.filter(|(_, element)| self.elements.shows(element));
        shown.map(|(next, element)| (next, self.item(element)))
    }

    fn item<'m>(&self, element: Element<'m>) -> SavedElement<'m> {
        let expires = millis(element.expires());
        let offset = element.offset;
        let (name, mut value) = element.into_name_and_value();
        if self.of == SavedType::Stream
            && let Cow::Owned(converted) = with_times(&name, &value, |at| offset.to_cluster(at))
        {
            value = converted.into();
        }
        SavedElement {
            name: if self.of == SavedType::List { Bytes::default() } else { name },
            value,
            expires,
        }
    }
}

/// A collection that is being saved.
#[derive(Debug)]
pub struct CollectionSaver {
    key: Box<[u8]>,
    remaining: RemainingElements,
}

impl CollectionSaver {
    /// Appends the first piece of a key to `out`. If more pieces follow, returns the saver for
    /// them.
    pub fn begin(key: &[u8], value: Value<'_>, out: &mut Vec<u8>) -> Option<CollectionSaver> {
        let (content, expires) = match value {
            Value::Missing => (Content::Missing, None),
            Value::String(text) => (Content::String(text.bytes()), millis(text.expires())),
            elements => {
                return CollectionSaver {
                    key: key.into(),
                    remaining: RemainingElements::of(elements)?,
                }
                .save_next(out);
            }
        };
        Piece { key, expires, content, is_first: true, is_last: true }.encode(out);
        None
    }

    /// Appends the next piece to `out`. Returns the saver again if more pieces follow.
    pub fn save_next(mut self, out: &mut Vec<u8>) -> Option<CollectionSaver> {
        let RemainingElements { of, ref elements, rank } = self.remaining;
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for (after, item) in self.remaining.items() {
            if items.len() == MAX_PIECE_ELEMENTS || bytes >= MAX_PIECE_BYTES {
                next = Some(after - 1);
                break;
            }
            bytes += item.name.len() + item.value.len();
            items.push(item);
        }
        let expires = millis(elements.expires());
        let content = Content::Elements(of, items);
        Piece { key: &self.key, expires, content, is_first: rank == 0, is_last: next.is_none() }
            .encode(out);
        self.remaining.rank = next?;
        Some(self)
    }
}

impl<'a> Piece<'a> {
    /// Decodes the first piece in `bytes`, and returns it with the remaining bytes. Returns `None`
    /// if the piece is malformed.
    pub fn decode(bytes: &'a [u8]) -> Option<(Piece<'a>, &'a [u8])> {
        let (piece, rest): (Piece<'a>, _) = postcard::take_from_bytes(bytes).ok()?;
        let is_valid = match &piece.content {
            Content::Missing | Content::String(_) => piece.is_first && piece.is_last,
            Content::Elements(SavedType::SortedSet, items) => {
                items.iter().all(|it| it.score().is_some())
            }
            Content::Elements(SavedType::Stream, items) => items.iter().all(|it| is_name(&it.name)),
            Content::Elements(..) => true,
        };
        is_valid.then_some((piece, rest))
    }

    /// Returns the number of records in the piece: one for a string, and one for each element.
    pub fn records(&self) -> usize {
        match &self.content {
            Content::Missing => 0,
            Content::String(_) => 1,
            Content::Elements(_, items) => items.len(),
        }
    }

    /// Returns the saved value, if the key is a string.
    pub fn string(&self) -> Option<&'a [u8]> {
        if let Content::String(value) = self.content { Some(value) } else { None }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        postcard::to_extend(self, out).expect("a vector takes any size");
    }

    /// The approximate number of writes that restoring the piece takes.
    pub fn writes(&self) -> usize {
        self.items().len().max(1)
    }

    fn of(&self) -> Option<SavedType> {
        if let Content::Elements(of, _) = self.content { Some(of) } else { None }
    }

    fn items(&self) -> &[SavedElement<'a>] {
        if let Content::Elements(_, items) = &self.content { items } else { &[] }
    }

    /// Writes the piece. The first one of a key replaces whatever the key holds.
    fn restore(&self, transaction: &mut Transaction<'_>) -> Result<(), TransactionError> {
        let key = self.key;
        let of = match self.content {
            Content::Missing => return transaction.delete_stored(key).map(drop),
            Content::String(value) => return transaction.put(key, value, time(self.expires)),
            Content::Elements(of, _) => of,
        };
        if self.is_first {
            transaction.delete_stored(key)?;
        }
        let now = transaction.cluster_millis();
        let mut items = self.items().iter().filter(|item| !has_passed(item.expires, now));
        match of {
            SavedType::Hash => {
                let mut hash = transaction.hash_mut(key)?;
                items.try_for_each(|it| hash.append(&it.name, &it.value, time(it.expires)))
            }
            SavedType::Set => {
                let mut set = transaction.set_mut(key)?;
                items.try_for_each(|item| set.append(&item.name))
            }
            SavedType::SortedSet => {
                let mut set = transaction.sorted_set_mut(key)?;
                items.try_for_each(|it| set.set(&it.name, it.score().unwrap_or(0.0)))
            }
            SavedType::List => {
                transaction.list_mut(key)?.push(End::Right, items.map(|it| &*it.value)).map(drop)
            }
            SavedType::Stream => {
                let offset = transaction.offset();
                let mut stream = Editor::open(transaction, key, CollectionType::Stream)?;
                items.try_for_each(|item| {
                    let stored = with_times(&item.name, &item.value, |at| offset.to_table(at));
                    let (name, value) = copied(&item.name, &stored, RESTORED_RUN_SALT);
                    stream.put(&name, &value, None)
                })
            }
        }?;
        // Set the expiry for every piece. Otherwise, if the key expired between two pieces, the
        // second piece would create a collection that never expires.
        time(self.expires).map_or(Ok(()), |at| transaction.set_expiry(key, Some(at)))
    }
}

impl SavedElement<'_> {
    fn score(&self) -> Option<f64> {
        Some(f64::from_be_bytes(self.value[..].try_into().ok()?)).filter(|score| !score.is_nan())
    }
}

/// Writes encoded pieces in their order. A [`Value::Missing`] that was saved deletes its key.
///
/// Each key gets exactly its saved expiry. A key that had none, because it is older than the
/// table's default TTL, does not get that TTL now.
///
/// # Errors
///
/// [`TransactionError`]. [`TransactionError::WrongType`] also stands for bytes that are no pieces.
pub fn restore(transaction: &mut Transaction<'_>, pieces: &[u8]) -> Result<(), TransactionError> {
    let default_ttl = transaction.start.rules.ttl.take();
    let result = write_pieces(transaction, pieces);
    transaction.start.rules.ttl = default_ttl;
    result
}

fn write_pieces(
    transaction: &mut Transaction<'_>,
    mut pieces: &[u8],
) -> Result<(), TransactionError> {
    while !pieces.is_empty() {
        let (piece, rest) = Piece::decode(pieces).ok_or(TransactionError::WrongType)?;
        piece.restore(transaction)?;
        pieces = rest;
    }
    Ok(())
}

/// The state in which a restore finds a saved key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyState {
    /// The table has the key with the same type, value and expiry.
    Same,
    /// The table lacks the key.
    Missing,
    /// The table has another type, value or expiry.
    Different,
    /// The saved key has expired, or all its fields have.
    Expired,
}

/// A comparison of a saved key with what a table held when the comparison began.
#[derive(Debug)]
pub struct Comparison {
    /// The key, and the type of its collection.
    subject: (Box<[u8]>, Option<SavedType>),
    now: Millis,
    /// The result for the pieces that were compared so far. [`Comparison::state`] returns `Expired`
    /// instead if everything in those pieces has expired.
    state: KeyState,
    /// True if anything in the pieces so far has not expired.
    is_alive: bool,
    /// The elements in the table that were not compared yet.
    remaining: Option<RemainingElements>,
}

impl Comparison {
    /// Begins to compare the key of `piece`, whose value in a table at `now` is `current`.
    pub fn begin(piece: &Piece<'_>, current: Value<'_>, now: Millis) -> Comparison {
        let remaining = RemainingElements::of(current.clone());
        let of = piece.of();
        let is_same_type = match (&piece.content, &current) {
            (Content::String(saved), Value::String(text)) => *saved == text.bytes(),
            _ => remaining.as_ref().is_some_and(|remaining| Some(remaining.of) == of),
        };
        let state = match current {
            Value::Missing => KeyState::Missing,
            _ if !is_same_type => KeyState::Different,
            current if piece.expires == millis(current.clone().expires()) => KeyState::Same,
            _ => KeyState::Different,
        };
        Comparison { subject: (piece.key.into(), of), now, state, is_alive: false, remaining }
    }

    /// Compares the next piece. The first call must pass the piece that began the comparison.
    /// Returns false, and does nothing, if the piece is of another key or type.
    pub fn add(&mut self, piece: &Piece<'_>) -> bool {
        if (&*self.subject.0, self.subject.1) != (piece.key, piece.of()) {
            return false;
        }
        let now = self.now;
        let mut saved = piece.items().iter().filter(|it| !has_passed(it.expires, now)).peekable();
        let has_content = matches!(piece.content, Content::String(_)) || saved.peek().is_some();
        self.is_alive |= has_content && !has_passed(piece.expires, now);
        let Some(remaining) = self.remaining.as_mut().filter(|_| self.state == KeyState::Same)
        else {
            return true;
        };
        let mut rank = remaining.rank;
        let mut current = remaining.items().inspect(|(next, _)| rank = *next);
        let is_restored = |item: &SavedElement<'_>, current: SavedElement<'_>| {
            let (name, value) = copied(&item.name, &item.value, RESTORED_RUN_SALT);
            *current.name == *name && *current.value == *value
        };
        let is_stream = piece.of() == Some(SavedType::Stream);
        let is_equal = saved.all(|item| {
            current.next().is_some_and(|(_, current)| {
                current == *item || is_stream && is_restored(item, current)
            })
        });
        if !is_equal || piece.is_last && current.next().is_some() {
            self.state = KeyState::Different;
        }
        drop(current);
        remaining.rank = rank;
        true
    }

    /// Returns the result, after the last piece.
    pub fn state(&self) -> KeyState {
        if self.is_alive { self.state } else { KeyState::Expired }
    }
}
