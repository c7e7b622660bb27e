//! The JSON format of the HTTP interface's responses.
//!
//! Most responses are the node's own status types, such as [`tombolo_node::Status`]. The types here
//! are those that only HTTP has. The command line uses them too, to parse the responses.
//!
//! A *typed table* stores the serialized values of a Rust application. Its keys and values are
//! shown as JSON.

pub use crate::admin::{ConflictsView, LeaseView, LeasesView};

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tombolo_data::{Aspect, Element, Elements, Stream, StreamRecord, Subject};
use tombolo_node::backup::RestoredTable;
use tombolo_node::status::{NodeConvergence, TableStatus};
use tombolo_node::{Digest, RawTable, Status, WatchEvent};

use super::budget::{MemoryShare, OverBudget};
use crate::collections::{collection_at, fields_of, length, to_json, type_name, value_of};
use crate::time::millis;

/// Serialisation of a view to JSON.
pub trait Json: Serialize {
    /// The view as JSON with a line end.
    fn to_json(&self) -> String {
        // Encoding cannot fail: views consist of strings, numbers, lists and maps with string keys.
        let mut json = serde_json::to_string_pretty(self).unwrap_or_default() + "\n";
        // The memory budget for clients counts only the length of a response, so free any further
        // capacity.
        json.shrink_to_fit();
        json
    }
}

impl<T: Serialize> Json for T {}

/// `/ready`: readiness of the node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReadyView {
    /// True if the node is ready.
    pub ready: bool,
    /// Reasons why the node is not ready.
    pub missing: Vec<String>,
}

/// `/api/v1/restore`: result of a restore, or of its dry run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreView {
    /// True if nothing was written.
    pub dry_run: bool,
    /// One entry for each table that the restore concerns.
    pub tables: Vec<RestoredTable>,
    /// Nodes that were down, and get the data when they return.
    pub down: Vec<String>,
    /// True if the cluster has kept its own users, instead of restoring those of the backup.
    pub users_kept: bool,
    /// A text for each database whose keys are restored, but whose number belongs to another table.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// An item of `/api/v1/restores`: a restore or a dry run that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoringView {
    /// Size of the backup in bytes, if the request has stated it.
    pub size: Option<u64>,
    /// Bytes of the backup that the node has worked through.
    pub done: u64,
}

/// Response to a request that was refused.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ErrorView {
    /// The reason, and what to do about it.
    pub error: String,
}

/// `/api/v1/strict/recover`: the result of making the strict tables available again, after a
/// majority of their voters was lost for good.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecoveredView {
    /// Description of the recovery, and of the writes that may be lost.
    pub recovered: String,
}

// Records.

/// `/api/v1/records`: one page of a search through a table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecordsView {
    /// Records that match.
    pub records: Vec<RecordView>,
    /// Cursor of the next page; `None` at the end of the table.
    pub next: Option<String>,
    /// Number of records that were compared with the pattern for this page.
    pub searched: usize,
}

/// A key with its value, or one value of a bag.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecordView {
    /// Name of the record for `/api/v1/record`, in base64.
    pub id: String,
    /// The key as text: JSON in a typed table. Bytes that are not UTF-8 are replaced.
    pub key: String,
    /// The exact bytes of the key.
    pub key_base64: String,
    /// The value as text: JSON in a typed table. Bytes that are not UTF-8 are replaced.
    pub value: String,
    /// The exact bytes of the value.
    pub value_base64: String,
    /// The full size of the value in bytes. `value` and `value_base64` may have only its beginning.
    /// For a truncated collection, this is its approximate memory.
    pub bytes: usize,
    /// The number of elements, if the record is a collection.
    pub members: Option<usize>,
    /// Time at which the record expires, in milliseconds since the Unix epoch.
    pub expires: Option<u64>,
    /// Redis type name if the record is a collection, and `json` in a typed table.
    /// The value is then JSON.
    #[serde(rename = "type")]
    pub collection: Option<String>,
}

impl RecordView {
    /// The value of the field `type` for the records of a typed table, which stores serialized Rust
    /// values.
    pub const JSON: &str = "json";

    /// Shows a record with at most `limit` bytes of its value.
    pub(super) fn new(
        share: &mut MemoryShare,
        table: &RawTable,
        id: &[u8],
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
        limit: usize,
    ) -> Result<RecordView, OverBudget> {
        let shown = &value[..value.len().min(limit)];
        share.reserve([key, shown])?;
        // In a bag, the id may contain the entire value.
        share.reserve(id.get(key.len()..))?;
        Ok(share.work(|| RecordView {
            id: BASE64_STANDARD.encode(id),
            key: table.show_key(key),
            key_base64: BASE64_STANDARD.encode(key),
            value: table.show_value(value, limit),
            value_base64: BASE64_STANDARD.encode(shown),
            bytes: value.len(),
            members: None,
            expires: expires.map(millis),
            collection: table.is_typed().then(|| RecordView::JSON.to_owned()),
        }))
    }

    /// Shows a collection with about `limit` bytes of its elements.
    pub(super) fn of_collection(
        share: &mut MemoryShare,
        table: &RawTable,
        key: &[u8],
        members: &Elements,
        limit: usize,
    ) -> Result<RecordView, OverBudget> {
        let (json, is_complete) = to_json(members, limit);
        let expires = members.expires();
        let view = RecordView::new(share, table, key, key, json.as_bytes(), expires, json.len())?;
        let name = type_name(members.of()).to_owned();
        // Clients recognise a truncated value by `bytes` being greater than its length.
        let bytes = if is_complete { view.bytes } else { members.bytes().max(view.bytes + 1) };
        Ok(RecordView { bytes, members: Some(length(members)), collection: Some(name), ..view })
    }
}

// Changes of records.

/// One event of `/api/v1/watch`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ChangeView {
    /// Name of the event. Most concern one record: `insert`, `update`, `delete`, `conflict`,
    /// `hidden` (its owner is down) and `shown` (its owner is back). `current` says that the
    /// table's initial content is complete. `reset` says that changes were missed, and that the
    /// entire content follows again.
    pub change: String,
    /// The record; `None` for reset and current.
    #[serde(flatten)]
    pub record: Option<ChangedRecord>,
}

impl ChangeView {
    /// Describes a change of a collection's element. Returns `None` for a change of the
    /// collection's TTL, or of a stream's groups.
    pub(super) fn of_element(
        share: &mut MemoryShare,
        table: &RawTable,
        subject: Subject<'_>,
    ) -> Result<Option<ChangeView>, OverBudget> {
        let (Aspect::Element(of, name) | Aspect::Increments(of, name)) = subject.aspect else {
            return Ok(None);
        };
        share.reserve([subject.key, name])?;
        // Report the element's current state. If it has changed since this event, another event
        // follows.
        let found = collection_at(table, subject.key).filter(|found| found.of() == of);
        let view = |name, member| Some(ChangeView::with_element(subject.key, name, member));
        match subject.stream_record() {
            None => {
                let member = found.as_ref().and_then(|found| found.get(name));
                share.reserve(member.as_ref().map(Element::value))?;
                let name = String::from_utf8_lossy(name).into_owned();
                Ok(share.work(|| view(name, member.map(|member| value_of(of, member)))))
            }
            Some(StreamRecord::Entry(id)) => {
                let stream = found.map(Stream::from);
                let entry = stream.as_ref().and_then(|stream| stream.get(id));
                share.reserve(entry.iter().flat_map(|entry| entry.fields()))?;
                Ok(share.work(|| view(id.to_string(), entry.map(fields_of))))
            }
            Some(_) => Ok(None),
        }
    }

    fn with_element(key: &[u8], name: String, member: Option<Value>) -> ChangeView {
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
    pub(super) fn new(
        share: &mut MemoryShare,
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
    /// The name of the changed element, if the key is a collection. `value` is then that element's
    /// value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
}

// The live status.

/// One event of `/api/v1/status/live`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LiveView {
    /// True if the node allows fault injection, and the user may use it.
    pub fault_injection: bool,
    /// True while the node refuses the connections of Redis clients because it has no majority,
    /// for example with the setting `require-majority`.
    pub refuses_clients: bool,
    /// The number of nodes that must acknowledge a Redis client's write, including this node.
    /// `None` unless the setting `ack` is a number.
    pub required_acks: Option<usize>,
    /// User that the request came from.
    pub user: UserView,
    /// The node's status, without its tables.
    pub status: Status,
    /// Tables that have changed since the last event. The first event lists all tables.
    pub tables: Vec<LiveTable>,
    /// Names of the tables that are gone since the last event.
    pub gone: Vec<String>,
    /// The node's current statistics, for the charts. In the first event, the samples of the last
    /// minutes precede the current one.
    pub samples: Vec<Sample>,
}

/// A user, and what its ACL permissions allow on the dashboard.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UserView {
    /// Name of the user.
    pub name: String,
    /// What the user may do: any of `read`, `set`, `delete`, `slowlog`, `write`, `operate` and
    /// `inject_faults`.
    pub permissions: Vec<String>,
}

/// The status of one table in an event of `/api/v1/status/live`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LiveTable {
    /// Status of the table. The lists `seen` and `other_nodes` are empty, because their length is
    /// the number of nodes.
    #[serde(flatten)]
    pub status: TableStatus,
    /// Number of keys. A collection is one key, and so is each value in a bag.
    pub keys: usize,
    /// The number of writes to the table, made on any node, that this node has applied. The
    /// difference between two events gives the rate of writes.
    pub changes: u64,
    /// The nodes whose copy of the table is not known to equal this node's.
    pub behind: Vec<NodeConvergence>,
}

/// The statistics of a node at one moment, for charts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// Time of the sample, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The number of writes, made on any node, that this node has applied in all tables.
    pub changes: u64,
    /// Writes of this node that the slowest peer has not acknowledged.
    pub lag_ops: u64,
    /// Bytes of memory that this node uses.
    pub memory: u64,
    /// The statistics of the Redis clients. `None` if the node does not serve the Redis protocol.
    pub clients: Option<ClientsSample>,
}

/// The statistics of a node's Redis clients. The counts run from the start, or from
/// `CONFIG RESETSTAT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClientsSample {
    /// Clients that are connected now.
    pub connected: u64,
    /// Commands that were executed.
    pub commands: u64,
    /// Keys that commands have read, found or not.
    pub reads: u64,
    /// Error replies.
    pub errors: u64,
    /// Microseconds within which 99 % of the commands since the last sample were executed. `None`
    /// without such commands.
    pub p99_micros: Option<f64>,
}

// Checksums for comparing a table between nodes: of the entire table, of each part, and of each
// key.

/// `/api/v1/digest?table=T`: checksums of a table, to compare it with another node's.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DigestView {
    /// The version vector of the table: the number of applied writes of each incarnation, by the
    /// incarnation's id in 16 hexadecimal digits.
    pub seen: BTreeMap<String, u64>,
    /// Checksum of all live records, 16 hexadecimal digits.
    pub fingerprint: String,
    /// The checksum of each of the 256 parts into which the keys are divided. Records that expire
    /// before the request's parameter `lasting` are left out.
    pub parts: Vec<String>,
    /// True if no write arrived while the checksums were computed, so that they describe one
    /// moment.
    pub at_rest: bool,
}

impl DigestView {
    pub(crate) fn new(digest: &Digest) -> Self {
        let seen = digest.seen.iter();
        Self {
            seen: seen.map(|(origin, up_to)| (format!("{origin:016x}"), *up_to)).collect(),
            // Many JSON readers round integers above 2^53, so checksums are text.
            fingerprint: format!("{:016x}", digest.fingerprint),
            parts: digest.parts.iter().map(|checksum| format!("{checksum:016x}")).collect(),
            at_rest: digest.at_rest,
        }
    }
}

/// `/api/v1/digest?table=T&part=N`: checksums of the keys of one part.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DigestPartView {
    /// The keys, in ascending order.
    pub keys: Vec<KeyChecksumView>,
}

impl DigestPartView {
    pub(super) fn new(
        share: &mut MemoryShare,
        keys: &[(Vec<u8>, u64)],
    ) -> Result<Self, OverBudget> {
        share.reserve(keys.iter().map(|(key, _)| &key[..]))?;
        Ok(Self { keys: keys.iter().map(|(key, sum)| KeyChecksumView::new(key, *sum)).collect() })
    }
}

/// A key with the checksum of its records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct KeyChecksumView {
    /// The key as text. Bytes that are not UTF-8 are replaced.
    pub key: String,
    /// The exact bytes of the key.
    pub key_base64: String,
    /// The checksum, 16 hexadecimal digits.
    pub sum: String,
}

impl KeyChecksumView {
    fn new(key: &[u8], sum: u64) -> Self {
        let text = String::from_utf8_lossy(key).into_owned();
        let key_base64 = BASE64_STANDARD.encode(key);
        Self { key: text, key_base64, sum: format!("{sum:016x}") }
    }
}
