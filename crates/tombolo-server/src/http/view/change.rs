//! Changes of a table's records.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tombolo_data::{Aspect, Member, Stream, StreamPart, Subject};
use tombolo_node::{RawTable, WatchEvent};

use crate::collections::{fields_of, members, value_of};
use crate::http::budget::{OverBudget, Share};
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
    pub(in crate::http) fn of_member(
        share: &mut Share,
        table: &RawTable,
        subject: Subject<'_>,
    ) -> Result<Option<ChangeView>, OverBudget> {
        let (Aspect::Member(of, name) | Aspect::Increments(of, name)) = subject.aspect else {
            return Ok(None);
        };
        share.reserve([subject.key, name])?;
        // Report the member's current state. If it has changed since this event, another event
        // follows.
        let found = members(table, subject.key).filter(|found| found.of() == of);
        let view = |name, member| Some(ChangeView::with_member(subject.key, name, member));
        match subject.stream_part() {
            None => {
                let member = found.as_ref().and_then(|found| found.get(name));
                share.reserve(member.as_ref().map(Member::value))?;
                let name = String::from_utf8_lossy(name).into_owned();
                Ok(share.work(|| view(name, member.map(|member| value_of(of, member)))))
            }
            Some(StreamPart::Entry(id)) => {
                let stream = found.map(Stream::from);
                let entry = stream.as_ref().and_then(|stream| stream.get(id));
                share.reserve(entry.iter().flat_map(|entry| entry.fields()))?;
                Ok(share.work(|| view(id.to_string(), entry.map(fields_of))))
            }
            Some(_) => Ok(None),
        }
    }

    fn with_member(key: &[u8], name: String, member: Option<Value>) -> ChangeView {
        let change = if member.is_some() { "update" } else { "delete" };
        let value = match member {
            Some(Value::String(text)) => text,
            None | Some(Value::Null) => String::new(),
            Some(other) => other.to_string(),
        };
        let record = ChangedRecord {
            key: String::from_utf8_lossy(key).into_owned(),
            key_base64: BASE64_STANDARD.encode(key),
            value_base64: BASE64_STANDARD.encode(&value),
            value,
            expires: None,
            member: Some(name),
        };
        ChangeView { change: change.to_owned(), record: Some(record) }
    }

    /// Describes an event of a record, or of the watch itself.
    pub(in crate::http) fn new(
        share: &mut Share,
        table: &RawTable,
        event: &WatchEvent,
    ) -> Result<ChangeView, OverBudget> {
        let (change, key, value, expires) = match event {
            WatchEvent::Insert { key, value, expires } => ("insert", key, value, *expires),
            WatchEvent::Update { key, value, expires } => ("update", key, value, *expires),
            WatchEvent::Shown { key, value, expires } => ("shown", key, value, *expires),
            WatchEvent::Conflict { key, value, expires } => ("conflict", key, value, *expires),
            WatchEvent::Delete { key, value, .. } => ("delete", key, value, None),
            WatchEvent::Hidden { key, value } => ("hidden", key, value, None),
            WatchEvent::Current => {
                return Ok(ChangeView { change: "current".into(), record: None });
            }
            // Report unknown event types as a reset, which makes the client read the table again.
            _ => return Ok(ChangeView { change: "reset".into(), record: None }),
        };
        share.reserve([&key[..], value])?;
        let record = share.work(|| ChangedRecord {
            key: table.show_key(key),
            key_base64: BASE64_STANDARD.encode(key),
            value: table.show_value(value, usize::MAX),
            value_base64: BASE64_STANDARD.encode(value),
            expires: expires.map(millis),
            member: None,
        });
        Ok(ChangeView { change: change.to_owned(), record: Some(record) })
    }
}
