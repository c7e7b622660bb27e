//! Conflicts: entries of the ledger, and keys that wait for a decision.

use crate::json;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;
use tombolo_core::Outcome;

/// One entry of the conflict ledger: a merge that discarded something, or could not decide.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Conflict {
    /// Identifier of the conflict, equal on all nodes that recorded it: 16 hexadecimal digits.
    pub id: String,
    /// Time at which this node recorded the conflict.
    #[serde(with = "json::time")]
    pub at: SystemTime,
    /// Name of the table.
    pub table: String,
    /// The key. JSON has it twice: as text in `key`, and byte for byte in `key_base64`.
    #[serde(flatten, with = "json::key")]
    pub key: Vec<u8>,
    /// The key for display. In a bag, this is the key with its object.
    pub key_text: String,
    /// Policy of the table when the conflict was recorded.
    pub policy: String,
    /// Outcome of the merge.
    #[serde(with = "json::word")]
    pub outcome: Outcome,
    /// The write that the key holds as a result; `None` if it holds nothing, or is unresolved.
    pub kept: Option<KeyEvent>,
    /// The writes that were discarded. If the conflict is unresolved, all siblings.
    pub lost: Vec<KeyEvent>,
    /// Time at which an unresolved conflict was decided.
    #[serde(default, with = "json::maybe_time")]
    pub settled: Option<SystemTime>,
}

/// A key with siblings that no policy decides, so that an operator has to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unresolved {
    /// Name of the table.
    pub table: String,
    /// The key. JSON has it twice: as text in `key`, and byte for byte in `key_base64`.
    #[serde(flatten, with = "json::key")]
    pub key: Vec<u8>,
    /// The key for display. In a bag, this is the key with its object.
    pub key_text: String,
    /// Time at which the conflict was recorded.
    #[serde(with = "json::time")]
    pub since: SystemTime,
    /// Reason why the policy does not decide.
    pub cause: String,
    /// The siblings of the key, newest last.
    pub siblings: Vec<KeyEvent>,
}

/// One write or delete of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyEvent {
    /// Name of the write, `NODE:SEQUENCE@PROCESS`. If the writing process is gone, it is
    /// `PROCESS:SEQUENCE`.
    pub dot: String,
    /// Time of the write, by the hybrid logical clock.
    #[serde(with = "json::time")]
    pub written: SystemTime,
    /// The value for display, which is JSON in a typed table. JSON has it in `value`.
    #[serde(rename = "value")]
    pub value_text: Option<String>,
    /// The value; `None` for a delete. JSON has it in `value_base64`.
    #[serde(rename = "value_base64", with = "json::value")]
    pub value: Option<Vec<u8>>,
    /// Time at which the record expires.
    #[serde(default, with = "json::maybe_time")]
    pub expires: Option<SystemTime>,
    /// True if this write is itself the outcome of a conflict.
    pub outcome: bool,
}
