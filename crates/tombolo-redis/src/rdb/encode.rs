//! Writing values. Their items are passed twice: counts come before the things that they count.

use super::dialect::Dialect;
use super::format::{form, version};
use super::item::{Item, StreamItem};
use super::output::{write_length, write_string};
use super::stream_encode::{StreamCounts, StreamEncoder};

/// The result of the first pass over the items of a value.
#[derive(Default)]
pub(super) struct ValueOutline {
    dialect: Dialect,
    /// `None` while there is no item.
    form: Option<u8>,
    count: u64,
    /// The earliest expiry of a field.
    first_expiry: Option<u64>,
    stream: StreamCounts,
    /// True if a stream has producers that the dialect cannot hold.
    pub(super) loses_producers: bool,
}

impl ValueOutline {
    pub(super) fn new(dialect: Dialect) -> ValueOutline {
        ValueOutline { dialect, ..ValueOutline::default() }
    }

    pub(super) fn add(&mut self, item: Item<'_>) {
        self.count += 1;
        self.form = Some(match item {
            Item::String(_) => form::STRING,
            Item::Element(_) => form::LIST,
            Item::Member(_) => form::SET,
            Item::Scored(..) => form::SORTED_SET,
            Item::Field(_, _, expires) => {
                self.first_expiry = self.first_expiry.into_iter().chain(expires).min();
                self.first_expiry.and(self.dialect.expiring_hash).unwrap_or(form::HASH)
            }
            Item::Stream(StreamItem::Producers(_)) if self.dialect.has_producers => {
                form::STREAM_WITH_PRODUCERS
            }
            Item::Stream(item) => {
                self.loses_producers |= matches!(item, StreamItem::Producers(_));
                self.stream.add(item);
                self.dialect.stream()
            }
        });
    }

    /// The form of the value. `None` if it has no items.
    pub(super) fn form(&self) -> Option<u8> {
        self.form
    }

    /// Returns true if fields have expiries that the dialect cannot hold.
    pub(super) fn loses_expiries(&self) -> bool {
        self.first_expiry.is_some() && self.dialect.expiring_hash.is_none()
    }

    /// The time to which the expiries of the fields are relative, if the form has one.
    fn base_of_expiries(&self) -> Option<u64> {
        self.first_expiry.filter(|_| self.form == Some(form::HASH_WITH_EXPIRY))
    }

    /// The oldest version that the value can be marked with. Servers refuse newer ones than theirs.
    pub(super) fn version(&self) -> u16 {
        match self.form {
            Some(form::STREAM_WITH_PRODUCERS) => version::REDIS_8_6,
            Some(form::HASH_WITH_EXPIRY) => version::REDIS_7_4,
            Some(form::STREAM_WITH_ACTIVITY) => version::REDIS_7_2,
            _ => version::REDIS_7_0,
        }
    }

    /// Writes what comes between the form and the items.
    pub(super) fn begin(self, out: &mut Vec<u8>) -> Encoder {
        out.extend(self.base_of_expiries().iter().flat_map(|first| first.to_le_bytes()));
        match self.form {
            Some(form::STRING) => {}
            Some(form) if [self.dialect.stream(), form::STREAM_WITH_PRODUCERS].contains(&form) => {
                write_length(out, self.stream.nodes);
            }
            _ => write_length(out, self.count),
        }
        Encoder { stream: StreamEncoder::new(self.dialect), outline: self }
    }
}

/// The second pass.
pub(super) struct Encoder {
    outline: ValueOutline,
    stream: StreamEncoder,
}

impl Encoder {
    pub(super) fn add(&mut self, item: Item<'_>, out: &mut Vec<u8>) {
        match item {
            Item::String(bytes) | Item::Element(bytes) | Item::Member(bytes) => {
                write_string(out, bytes);
            }
            Item::Scored(name, score) => {
                write_string(out, name);
                out.extend(score.to_le_bytes());
            }
            Item::Field(name, value, expires) => {
                if let Some(first) = self.outline.base_of_expiries() {
                    // Expiries are stored relative to the first, plus one. 0 stands for none.
                    write_length(out, expires.map_or(0, |at| at - first + 1));
                }
                write_string(out, name);
                write_string(out, value);
                if self.outline.form == Some(form::HASH_WITH_PLAIN_EXPIRY) {
                    out.extend(expires.unwrap_or(u64::MAX).to_le_bytes());
                }
            }
            Item::Stream(item) => self.stream.add(item, &self.outline.stream, out),
        }
    }

    pub(super) fn end(mut self, out: &mut Vec<u8>) {
        self.stream.flush(out);
    }
}
