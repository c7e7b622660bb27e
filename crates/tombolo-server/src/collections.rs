//! Readable form of collections: the name of the type, and the members as JSON.

use std::cell::Cell;

use serde_json::{Value, json};
use tombolo::raw::RawTable;
use tombolo_data::{CollectionType, Member, Members, Stream, StreamEntry, StreamId};

/// Returns the name that Redis has for a type.
pub(crate) fn type_name(of: CollectionType) -> &'static str {
    match of {
        CollectionType::Counter => "string",
        CollectionType::Hash => "hash",
        CollectionType::SortedSet => "zset",
        CollectionType::Set => "set",
        CollectionType::List => "list",
        CollectionType::Stream => "stream",
    }
}

/// Returns the number of members, or of the entries of a stream.
pub(crate) fn length(collection: &Members) -> usize {
    match collection.of() {
        CollectionType::Stream => Stream::from(collection.clone()).len(),
        _ => collection.len(),
    }
}

/// Returns the value of a field, the score of a member of a sorted set, or an element.
pub(crate) fn value_of(of: CollectionType, element: Member<'_>) -> Value {
    match of {
        CollectionType::SortedSet => json!(element.score()),
        CollectionType::Set => Value::Null,
        _ => text(element.value()),
    }
}

/// Returns about `most` bytes of members as JSON, and true if that is all. The last text may be
/// cut. Hashes and sorted sets become objects; sets, lists and streams become arrays.
pub(crate) fn to_json(collection: &Members, max_bytes: usize) -> (String, bool) {
    let budget = DisplayBudget { left: max_bytes.into(), is_complete: true.into() };
    let of = collection.of();
    let shown = collection.iter().take_while(|_| budget.admits());
    let json: Value = match of {
        CollectionType::Set => shown.map(|element| budget.text(element.name())).collect(),
        CollectionType::List => shown.map(|element| budget.text(element.value())).collect(),
        CollectionType::SortedSet => shown.map(|it| (budget.text(it.name()), it.score())).collect(),
        CollectionType::Hash | CollectionType::Counter => {
            shown.map(|it| (budget.text(it.name()), budget.text(it.value()))).collect()
        }
        CollectionType::Stream => {
            let stream = Stream::from(collection.clone());
            let entries =
                stream.range(StreamId::MIN..=StreamId::MAX).take_while(|_| budget.admits());
            let show = |entry: StreamEntry<'_>| {
                let fields = entry.fields().take_while(|_| budget.admits());
                json!([entry.id.to_string(), fields.map(|it| budget.text(it)).collect::<Value>()])
            };
            entries.map(show).collect()
        }
    };
    (json.to_string(), budget.is_complete.get())
}

/// The bytes that are left for showing a collection.
struct DisplayBudget {
    left: Cell<usize>,
    is_complete: Cell<bool>,
}

impl DisplayBudget {
    /// Bytes that a member or a field takes beside its text, which may be empty.
    const ITEM: usize = 8;

    /// Returns true if another member or field is shown.
    fn admits(&self) -> bool {
        let left = self.left.replace(self.left.get().saturating_sub(DisplayBudget::ITEM));
        self.is_complete.set(self.is_complete.get() && left > 0);
        left > 0
    }

    /// Returns a text. Only one that exceeds the room by much is cut.
    fn text(&self, bytes: &[u8]) -> String {
        let left = self.left.replace(self.left.get().saturating_sub(bytes.len()));
        let shown = &bytes[..bytes.len().min(left + 1_000)];
        self.is_complete.set(self.is_complete.get() && shown.len() == bytes.len());
        String::from_utf8_lossy(shown).into_owned()
    }
}

/// Returns the names and values of an entry, alternating: a name may occur twice.
pub(crate) fn fields_of(entry: StreamEntry<'_>) -> Value {
    entry.fields().map(text).collect()
}

fn text(bytes: &[u8]) -> Value {
    String::from_utf8_lossy(bytes).into()
}

/// Returns the members under a key, if it holds a collection.
pub(crate) fn collection_at(table: &RawTable, key: &[u8]) -> Option<Members> {
    table.look(|at| at.value(key, |value| value.members()))
}
