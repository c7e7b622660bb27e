//! Checksums for comparing a table between nodes: as a whole, by part and by key.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use tombolo_node::Digest;

use crate::http::budget::{OverBudget, Share};

/// `/api/v1/digest?table=T`: checksums of a table, to compare it with another node's.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DigestView {
    /// Version vector of the table: the number of writes taken in, by the process that made them
    /// (16 hexadecimal digits).
    pub seen: BTreeMap<String, u64>,
    /// Checksum of all live records, 16 hexadecimal digits.
    pub fingerprint: String,
    /// Checksum of each of the 256 parts that the keys are divided into, without the records that
    /// expire before `lasting`.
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
            parts: digest.parts.iter().map(|sum| format!("{sum:016x}")).collect(),
            at_rest: digest.at_rest,
        }
    }
}

/// `/api/v1/digest?table=T&part=N`: checksums of the keys of one part.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DigestPartView {
    /// The keys, in ascending order.
    pub keys: Vec<SumView>,
}

impl DigestPartView {
    pub(in crate::http) fn new(
        share: &mut Share,
        keys: &[(Vec<u8>, u64)],
    ) -> Result<Self, OverBudget> {
        share.reserve(keys.iter().map(|(key, _)| &key[..]))?;
        Ok(Self { keys: keys.iter().map(|(key, sum)| SumView::new(key, *sum)).collect() })
    }
}

/// A key with the checksum of its records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SumView {
    /// The key as text. Bytes that are not UTF-8 are replaced.
    pub key: String,
    /// The exact bytes of the key.
    pub key_base64: String,
    /// The checksum, 16 hexadecimal digits.
    pub sum: String,
}

impl SumView {
    fn new(key: &[u8], sum: u64) -> Self {
        let text = String::from_utf8_lossy(key).into_owned();
        let key_base64 = BASE64_STANDARD.encode(key);
        Self { key: text, key_base64, sum: format!("{sum:016x}") }
    }
}
