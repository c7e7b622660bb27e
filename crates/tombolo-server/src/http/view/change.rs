//! Changes of a table's records.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tombolo::WatchEvent;
use tombolo::raw::RawTable;
use tombolo_data::{Aspect, Stream, StreamPart, Subject};

use crate::collections::{fields_of, members, value_of};
use crate::time::millis;

/// One event of `/api/v1/watch`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ChangeView {
    /// Name of the event: insert, update, delete, hidden, shown, conflict, reset or current.
    pub change: String,
    /// The record; `None` for reset and current.
    #[serde(flatten)]
    pub record: Option<ChangedRecord>,
}

/// The changed record. For a delete, this is the record as it was before.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ChangedRecord {
    /// The key as text: JSON in a typed table. Bytes that are not UTF-8 are replaced.
    pub key: String,
    /// The exact bytes of the key.
    pub key_base64: String,
    /// The value as text: JSON in a typed table. Bytes that are not UTF-8 are replaced.
    pub value: String,
    /// The exact bytes of the value.
    pub value_base64: String,
    /// Time at which the record expires, in milliseconds since the Unix epoch.
    pub expires: Option<u64>,
    /// The changed field or member of a collection. `value` then holds this member's value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
}

impl ChangeView {
    /// Describes a change to a collection's member. Returns `None` for a change of the collection's
    /// lifetime, and of a stream's groups.
    pub(in crate::http) fn of_member(table: &RawTable, subject: Subject<'_>) -> Option<ChangeView> {
        let (Aspect::Member(of, name) | Aspect::Increments(of, name)) = subject.aspect else {
            return None;
        };
        // Report the member's current state. If it has changed since this event, another event
        // follows.
        let found = members(table, subject.key).filter(|found| found.of() == of);
        let (name, member) = match subject.stream_part() {
            None => {
                let member = found.and_then(|found| Some(value_of(of, found.get(name)?)));
                (String::from_utf8_lossy(name).into_owned(), member)
            }
            Some(StreamPart::Entry(id)) => {
                (id.to_string(), found.and_then(|it| Stream::from(it).get(id).map(fields_of)))
            }
            Some(_) => return None,
        };
        let change = if member.is_some() { "update" } else { "delete" };
        let value = match member {
            Some(Value::String(text)) => text,
            None | Some(Value::Null) => String::new(),
            Some(other) => other.to_string(),
        };
        let record = ChangedRecord {
            key: String::from_utf8_lossy(subject.key).into_owned(),
            key_base64: BASE64_STANDARD.encode(subject.key),
            value_base64: BASE64_STANDARD.encode(&value),
            value,
            expires: None,
            member: Some(name),
        };
        Some(ChangeView { change: change.to_owned(), record: Some(record) })
    }

    /// Describes an event of a record, or of the watch itself.
    pub(in crate::http) fn new(table: &RawTable, event: &WatchEvent) -> ChangeView {
        let (change, key, value, expires) = match event {
            WatchEvent::Insert { key, value, expires } => ("insert", key, value, *expires),
            WatchEvent::Update { key, value, expires } => ("update", key, value, *expires),
            WatchEvent::Shown { key, value, expires } => ("shown", key, value, *expires),
            WatchEvent::Conflict { key, value, expires } => ("conflict", key, value, *expires),
            WatchEvent::Delete { key, value, .. } => ("delete", key, value, None),
            WatchEvent::Hidden { key, value } => ("hidden", key, value, None),
            WatchEvent::Current => return ChangeView { change: "current".into(), record: None },
            // Report unknown event types as a reset, which makes the client read the table again.
            _ => return ChangeView { change: "reset".into(), record: None },
        };
        let record = ChangedRecord {
            key: table.show_key(key),
            key_base64: BASE64_STANDARD.encode(key),
            value: table.show_value(value, usize::MAX),
            value_base64: BASE64_STANDARD.encode(value),
            expires: expires.map(millis),
            member: None,
        };
        ChangeView { change: change.to_owned(), record: Some(record) }
    }
}
