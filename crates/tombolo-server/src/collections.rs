//! Readable form of collections: the name of the type, and the members as JSON.

use std::cell::Cell;

use serde_json::{Value, json};
use tombolo_data::{CollectionType, Member, Members, Stream, StreamEntry, StreamId};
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

/// Returns the number of members, or of the entries of a stream.
pub(crate) fn length(members: &Members) -> usize {
    match members.of() {
        CollectionType::Stream => Stream::from(members.clone()).len(),
        _ => members.len(),
    }
}

/// Returns the value of a field, the score of a member of a sorted set, or an element.
pub(crate) fn value_of(of: CollectionType, member: Member<'_>) -> Value {
    match of {
        CollectionType::SortedSet => json!(member.score()),
        CollectionType::Set => Value::Null,
        _ => text(member.value()),
    }
}

/// Returns about `most` bytes of members as JSON, and true if that is all. The last text may be
/// cut. Hashes and sorted sets become objects; sets, lists and streams become arrays.
pub(crate) fn to_json(members: &Members, most: usize) -> (String, bool) {
    let room = Room { left: most.into(), is_whole: true.into() };
    let of = members.of();
    let shown = members.iter().take_while(|_| room.admits());
    let json: Value = match of {
        CollectionType::Set => shown.map(|member| room.text(member.name())).collect(),
        CollectionType::List => shown.map(|member| room.text(member.value())).collect(),
        CollectionType::SortedSet => shown.map(|it| (room.text(it.name()), it.score())).collect(),
        CollectionType::Hash | CollectionType::Counter => {
            shown.map(|it| (room.text(it.name()), room.text(it.value()))).collect()
        }
        CollectionType::Stream => {
            let stream = Stream::from(members.clone());
            let entries = stream.range(StreamId::MIN..=StreamId::MAX).take_while(|_| room.admits());
            let show = |entry: StreamEntry<'_>| {
                let fields = entry.fields().take_while(|_| room.admits());
                json!([entry.id.to_string(), fields.map(|it| room.text(it)).collect::<Value>()])
            };
            entries.map(show).collect()
        }
    };
    (json.to_string(), room.is_whole.get())
}

/// The bytes that are left for showing a collection.
struct Room {
    left: Cell<usize>,
    is_whole: Cell<bool>,
}

impl Room {
    /// Bytes that a member or a field takes beside its text, which may be empty.
    const ITEM: usize = 8;

    /// Returns true if another member or field is shown.
    fn admits(&self) -> bool {
        let left = self.left.replace(self.left.get().saturating_sub(Room::ITEM));
        self.is_whole.set(self.is_whole.get() && left > 0);
        left > 0
    }

    /// Returns a text. Only one that exceeds the room by much is cut.
    fn text(&self, whole: &[u8]) -> String {
        let left = self.left.replace(self.left.get().saturating_sub(whole.len()));
        let shown = &whole[..whole.len().min(left + 1_000)];
        self.is_whole.set(self.is_whole.get() && shown.len() == whole.len());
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
pub(crate) fn members(table: &RawTable, key: &[u8]) -> Option<Members> {
    table.look(|at| at.value(key, |value| value.members()))
}
