//! Readable form of a table's records.

use std::time::SystemTime;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use tombolo_data::Members;
use tombolo_node::RawTable;

use crate::collections::{length, to_json, type_name};
use crate::http::budget::{OverBudget, Share};
use crate::time::millis;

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

/// A record, or an object of a bag.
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
    /// Full size of the value in bytes. `value` and `value_base64` may hold only its beginning.
    /// For a collection that is not shown whole, it is the approximate memory.
    pub bytes: usize,
    /// Number of members, if the record is a collection.
    pub members: Option<usize>,
    /// Time at which the record expires, in milliseconds since the Unix epoch.
    pub expires: Option<u64>,
    /// Redis type name if the record is a collection, and `json` in a typed table.
    /// The value is then JSON.
    #[serde(rename = "type")]
    pub collection: Option<String>,
}

impl RecordView {
    /// The type of the records of a typed table.
    pub const JSON: &str = "json";

    /// Shows a record with at most `most` bytes of its value.
    pub(in crate::http) fn new(
        share: &mut Share,
        table: &RawTable,
        id: &[u8],
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
        most: usize,
    ) -> Result<RecordView, OverBudget> {
        let shown = &value[..value.len().min(most)];
        share.reserve([key, shown])?;
        // The id of an object of a bag may hold all of it.
        share.reserve(id.get(key.len()..))?;
        Ok(share.work(|| RecordView {
            id: BASE64_STANDARD.encode(id),
            key: table.show_key(key),
            key_base64: BASE64_STANDARD.encode(key),
            value: table.show_value(value, most),
            value_base64: BASE64_STANDARD.encode(shown),
            bytes: value.len(),
            members: None,
            expires: expires.map(millis),
            collection: table.is_typed().then(|| RecordView::JSON.to_owned()),
        }))
    }

    /// Shows a collection with about `most` bytes of members.
    pub(in crate::http) fn of_collection(
        share: &mut Share,
        table: &RawTable,
        key: &[u8],
        members: &Members,
        most: usize,
    ) -> Result<RecordView, OverBudget> {
        let (json, is_whole) = to_json(members, most);
        let expires = members.expires();
        let view = RecordView::new(share, table, key, key, json.as_bytes(), expires, json.len())?;
        let name = type_name(members.of()).to_owned();
        // Clients recognise a part of a value by a size that exceeds it.
        let bytes = if is_whole { view.bytes } else { members.bytes().max(view.bytes + 1) };
        Ok(RecordView { bytes, members: Some(length(members)), collection: Some(name), ..view })
    }
}
