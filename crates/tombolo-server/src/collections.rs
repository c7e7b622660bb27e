//! Shows collections as JSON, for the HTTP interface.
//!
//! A collection can have millions of elements, so [`to_json`] stops after a given number of bytes,
//! and says whether the result is complete.

use std::cell::Cell;

use serde_json::{Value, json};
use tombolo_data::{CollectionType, Element, Elements, Stream, StreamEntry, StreamId};
use tombolo_node::RawTable;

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

/// Returns the number of elements. For a stream, only its entries count.
pub(crate) fn length(collection: &Elements) -> usize {
    match collection.of() {
        CollectionType::Stream => Stream::from(collection.clone()).len(),
        _ => collection.len(),
    }
}

/// Returns the value of an element: that of a hash field or list item, or the score in a sorted
/// set.
pub(crate) fn value_of(of: CollectionType, element: Element<'_>) -> Value {
    match of {
        CollectionType::SortedSet => json!(element.score()),
        CollectionType::Set => Value::Null,
        _ => text(element.value()),
    }
}

/// Returns about `max_bytes` bytes of a collection as JSON, and true if that is the entire
/// collection. The last text may be truncated. Hashes and sorted sets become objects; sets, lists
/// and streams become arrays.
pub(crate) fn to_json(collection: &Elements, max_bytes: usize) -> (String, bool) {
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

/// The number of bytes that [`to_json`] may still output, and whether nothing was left out so far.
struct DisplayBudget {
    left: Cell<usize>,
    is_complete: Cell<bool>,
}

impl DisplayBudget {
    /// Bytes that each element or field takes from the budget besides its text, so that empty texts
    /// count too.
    const ITEM: usize = 8;

    /// Returns true if any budget is left for another element or field, and subtracts
    /// [`DisplayBudget::ITEM`] for it.
    fn admits(&self) -> bool {
        let left = self.left.replace(self.left.get().saturating_sub(DisplayBudget::ITEM));
        self.is_complete.set(self.is_complete.get() && left > 0);
        left > 0
    }

    /// Subtracts the length of `bytes` from the budget, and returns them as text. The text is
    /// truncated only if it exceeds the budget by over 1,000 bytes.
    fn text(&self, bytes: &[u8]) -> String {
        let left = self.left.replace(self.left.get().saturating_sub(bytes.len()));
        let shown = &bytes[..bytes.len().min(left + 1_000)];
        self.is_complete.set(self.is_complete.get() && shown.len() == bytes.len());
        String::from_utf8_lossy(shown).into_owned()
    }
}

/// Returns the fields of a stream entry as a flat array of alternating names and values. A JSON
/// object would not do, because a name may occur twice.
pub(crate) fn fields_of(entry: StreamEntry<'_>) -> Value {
    entry.fields().map(text).collect()
}

fn text(bytes: &[u8]) -> Value {
    String::from_utf8_lossy(bytes).into()
}

/// Returns the collection under a key, if there is one.
pub(crate) fn collection_at(table: &RawTable, key: &[u8]) -> Option<Elements> {
    table.read_transaction(|at| at.value(key, |value| value.elements()))
}
