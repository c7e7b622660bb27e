//! Keys and values as text for people: JSON in a typed table, and the bytes themselves in others.

use crate::codec::json;
use crate::model::error::WriteError;
use crate::table::RawTable;
use serde_json::value::{RawValue, to_raw_value};
use std::borrow::Cow;
use tombolo_core::Encoding;
use tombolo_data::{AtomicOp, Edit};

/// Maximum number of records that are tried as examples for a key.
const EXAMPLES: usize = 4_096;

/// Length of a key from which fewer examples are tried, in bytes.
const LONG_KEY: usize = 1_024;

impl RawTable {
    /// Returns true if the table holds Rust values: see [`Encoding::Typed`].
    #[inline]
    pub fn is_typed(&self) -> bool {
        self.state.identity.encoding() == Encoding::Typed
    }

    /// Returns a key as text. In a typed table that is JSON. In others, bytes that are not UTF-8
    /// are replaced.
    pub fn show_key(&self, key: &[u8]) -> String {
        let json = self.is_typed().then(|| json::show_key(self.kind(), key)).flatten();
        json.unwrap_or_else(|| String::from_utf8_lossy(key).into_owned())
    }

    /// Returns a value or an object as text, as [`RawTable::show_key`] does. If it has more than
    /// `most` bytes, the text ends after about that many.
    pub fn show_value(&self, value: &[u8], most: usize) -> String {
        let most = if value.len() > most { most } else { usize::MAX };
        let json = self.is_typed().then(|| json::show_value(value, most)).flatten();
        json.unwrap_or_else(|| String::from_utf8_lossy(&value[..most.min(value.len())]).into())
    }

    /// Returns the key that a text means. A typed table takes JSON, or a string without its quotes.
    ///
    /// # Errors
    ///
    /// [`WriteError::Json`] if the key does not have the form of the table's other keys.
    pub fn parse_key(&self, text: &str) -> Result<Vec<u8>, WriteError> {
        if !self.is_typed() {
            return Ok(text.into());
        }
        let json = serde_json::from_str::<&RawValue>(text).ok();
        let bare = to_raw_value(text).ok();
        let most = (EXAMPLES * LONG_KEY / text.len().max(LONG_KEY)).max(1);
        let write = |json| {
            let mut has_examples = false;
            let found = self.find_example(most, |key, _| {
                has_examples = true;
                json::write_key(self.kind(), json, Some(key))
            });
            if has_examples { found } else { json::write_key(self.kind(), json, None) }
        };
        // In an empty table `17` may mean a number, so it must not become a string.
        let bare = bare.as_deref().filter(|_| json.is_none() || !self.is_empty());
        json.into_iter().chain(bare).find_map(write).ok_or_else(|| {
            WriteError::Json(format!(
                "table {:?} is typed, and has no key of this form: write the key as `tombolo \
                 scan` shows keys, or let the application write the first key of this form",
                self.name()
            ))
        })
    }

    /// Returns the value or object that a text means under `key`. A typed table takes JSON.
    ///
    /// # Errors
    ///
    /// [`WriteError::Json`] if the table is typed, and the text is not JSON, or is a number, say,
    /// among values that are strings.
    pub fn parse_value(&self, key: &[u8], text: &str) -> Result<Vec<u8>, WriteError> {
        if !self.is_typed() {
            return Ok(text.into());
        }
        let refused = |why: &dyn std::fmt::Display| {
            WriteError::Json(format!(
                "table {:?} is typed, so values must be JSON, with strings in double quotes: {why}",
                self.name()
            ))
        };
        let json = serde_json::from_str(text).map_err(|error| refused(&error))?;
        if let Some(kind) = self.other_kind_than(text) {
            return Err(refused(&format_args!("its values are {kind}, and this value is not")));
        }
        let held = self.get(key).map(|value| value.to_vec());
        let example = held.or_else(|| self.find_example(1, |_, value| Some(value.to_vec())));
        let value = json::write_value(self.kind(), json, example.as_deref());
        value.ok_or_else(|| refused(&"this value is nested too deeply, or has an invalid string"))
    }

    /// Returns the kind of the table's values, if none of its examples is of the kind of `json`.
    fn other_kind_than(&self, json: &str) -> Option<&'static str> {
        // An enum may be a string or an object, and an `Option` may be null.
        let kind_of = |json: &str| match json.trim_start().as_bytes().first()? {
            b'n' => None,
            b't' | b'f' => Some("true or false"),
            b'"' | b'{' | b'[' => Some("strings, lists or objects"),
            _ => Some("numbers"),
        };
        let wanted =
            kind_of(json).filter(|_| !matches!(json, r#""NaN""# | r#""inf""# | r#""-inf""#))?;
        let mut other = None;
        let same = self.find_example(EXAMPLES, |_, value| {
            other = kind_of(&json::show_value(value, 16)?).or(other);
            (other == Some(wanted)).then_some(())
        });
        other.filter(|_| same.is_none())
    }

    /// Calls `look` with the keys and values of about `most` records, until it returns something.
    fn find_example<T>(
        &self,
        most: usize,
        mut look: impl FnMut(&[u8], &[u8]) -> Option<T>,
    ) -> Option<T> {
        let mut found = None;
        let mut seen = 0;
        let mut cursor = 0;
        loop {
            cursor = self.scan(cursor, 1, |stored, record| {
                let (key, value) =
                    self.object_at(stored, record).unwrap_or((Cow::from(stored), record.value));
                found = found.take().or_else(|| look(&key, value));
                seen += 1;
            });
            if found.is_some() || seen >= most || cursor == 0 {
                return found;
            }
        }
    }

    /// Refuses bytes that are not one key and one value of a typed table.
    #[inline]
    pub(crate) fn check_encoding(&self, key: &[u8], value: &[u8]) -> Result<(), WriteError> {
        let is_valid = || {
            json::show_key(self.kind(), key).is_some()
                && json::show_value(value, usize::MAX).is_some()
        };
        if !self.is_typed() || is_valid() { Ok(()) } else { Err(WriteError::Typed) }
    }

    /// Refuses an operation that would leave other bytes than a value in a typed table.
    pub(crate) fn check_operation(&self, op: &AtomicOp) -> Result<(), WriteError> {
        match &op.edit {
            Edit::Put { value, .. } => self.check_encoding(&op.key, value),
            Edit::Delete | Edit::Expire(_) => Ok(()),
            _ => self.must_not_be_typed(),
        }
    }

    /// Refuses a typed table, for calls that may write any bytes.
    #[inline]
    pub(crate) fn must_not_be_typed(&self) -> Result<(), WriteError> {
        if self.is_typed() { Err(WriteError::Typed) } else { Ok(()) }
    }
}
