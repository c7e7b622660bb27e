//! Conflicts: the entries of the conflict log, and the keys whose conflict is unresolved.

use crate::json;
use serde::{Deserialize, Serialize};
use std::time::{SystemTime, UNIX_EPOCH};
use tombolo_core::Outcome;

/// An entry of the conflict log: a merge that discarded a value, or that left a conflict
/// unresolved.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Conflict {
    /// Identifier of the conflict, equal on all nodes that recorded it: 16 hexadecimal digits.
    pub id: String,
    /// Time at which this node recorded the conflict.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// Name of the table.
    pub table: String,
    /// The key. It is serialized as two fields: as text in `key`, and as exact bytes in
    /// `key_base64`.
    #[serde(flatten, with = "json::key")]
    pub key: Vec<u8>,
    /// The key, formatted for display. In a bag, this includes the value.
    pub key_text: String,
    /// Policy of the table when the conflict was recorded.
    pub policy: String,
    /// How the conflict was resolved.
    #[serde(with = "json::text")]
    pub outcome: Outcome,
    /// The write that won. `None` if the key no longer exists, or if the conflict is unresolved.
    pub kept: Option<KeyVersion>,
    /// The writes that were discarded. If the conflict is unresolved, all conflicting writes.
    pub lost: Vec<KeyVersion>,
    /// If the conflict was logged as unresolved and has been resolved since, the time of that
    /// resolution.
    #[serde(default, with = "json::maybe_time")]
    pub settled: Option<SystemTime>,
}

default!(Conflict {
    at: UNIX_EPOCH, outcome: Outcome::Unresolved;
    id, table, key, key_text, policy, kept, lost, settled
});

/// A key with an unresolved conflict. It keeps all conflicting values until a client or an operator
/// resolves it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unresolved {
    /// Name of the table.
    pub table: String,
    /// The key. It is serialized as two fields: as text in `key`, and as exact bytes in
    /// `key_base64`.
    #[serde(flatten, with = "json::key")]
    pub key: Vec<u8>,
    /// The key, formatted for display. In a bag, this includes the value.
    pub key_text: String,
    /// Time at which the conflict was recorded.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// Why the conflict policy did not pick a value.
    pub cause: String,
    /// The conflicting values of the key, newest last.
    pub siblings: Vec<KeyVersion>,
}

default!(Unresolved {
    since: UNIX_EPOCH;
    table, key, key_text, cause, siblings
});

/// One write or delete of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyVersion {
    /// The unique id of the write, as `NODE:SEQUENCE@PROCESS`. If the process that made the write
    /// is no longer known, it is `PROCESS:SEQUENCE`.
    pub dot: String,
    /// Time of the write, by the hybrid logical clock.
    #[serde(with = "json::time")]
    pub written: SystemTime,
    /// The value, formatted for display; Rust values are shown as JSON. The serialized field is
    /// named `value`.
    #[serde(rename = "value")]
    pub value_text: Option<String>,
    /// The value; `None` for a delete. The serialized field is named `value_base64`.
    #[serde(rename = "value_base64", with = "json::value")]
    pub value: Option<Vec<u8>>,
    /// Time at which the record expires.
    #[serde(default, with = "json::maybe_time")]
    pub expires: Option<SystemTime>,
    /// True if this write was itself made to resolve a conflict.
    pub outcome: bool,
}

default!(KeyVersion {
    written: UNIX_EPOCH;
    dot, value_text, value, expires, outcome
});
