//! Readable form of collections: the name of the type, and the members as JSON.

use serde_json::{Map, Value, json};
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

/// Returns about `most` bytes of members as JSON, and the number of omitted members. Hashes and
/// sorted sets become objects; sets, lists and streams become arrays.
pub(crate) fn to_json(members: &Members, most: usize) -> (String, usize) {
    if members.of() == CollectionType::Stream {
        return entries_to_json(&members.clone().into(), most);
    }
    let mut bytes = 0;
    let fits = |member: &Member<'_>| {
        let before = bytes;
        // The size is compared before the member is added, so a single large member is still shown.
        bytes += member.name().len() + member.value().len();
        before < most
    };
    let shown: Vec<Member<'_>> = members.iter().take_while(fits).collect();
    let left = members.len() - shown.len();
    let of = members.of();
    let shown = shown.into_iter();
    let json: Value = match of {
        CollectionType::Set => shown.map(|member| text(member.name())).collect(),
        CollectionType::List => shown.map(|member| value_of(of, member)).collect(),
        _ => {
            let name = |member: &Member<'_>| String::from_utf8_lossy(member.name()).into_owned();
            Value::Object(shown.map(|it| (name(&it), value_of(of, it))).collect::<Map<_, _>>())
        }
    };
    (json.to_string(), left)
}

fn entries_to_json(stream: &Stream, most: usize) -> (String, usize) {
    let mut bytes = 0;
    let fits = |entry: &StreamEntry<'_>| {
        let before = bytes;
        bytes += size_of::<StreamId>() + entry.fields().map(<[u8]>::len).sum::<usize>();
        before < most
    };
    let shown = stream.range(StreamId::MIN..=StreamId::MAX).take_while(fits);
    let shown: Vec<Value> = shown.map(|it| json!([it.id.to_string(), fields_of(it)])).collect();
    let left = stream.len() - shown.len();
    (Value::Array(shown).to_string(), left)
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
