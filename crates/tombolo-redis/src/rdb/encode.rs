//! Writing values. Their items are passed twice: counts come before the things that they count.

use super::format::{form, version};
use super::item::Item;
use super::output::{write_length, write_string};
use super::stream_encode::{Counts, StreamEncoder};

/// The result of the first pass over the items of a value.
#[derive(Default)]
pub(super) struct Outline {
    /// `None` while there is no item.
    form: Option<u8>,
    count: u64,
    /// The earliest expiry of a field.
    first_expiry: Option<u64>,
    stream: Counts,
}

impl Outline {
    pub(super) fn add(&mut self, item: Item<'_>) {
        self.count += 1;
        self.form = Some(match item {
            Item::String(_) => form::STRING,
            Item::Element(_) => form::LIST,
            Item::Member(_) => form::SET,
            Item::Scored(..) => form::SORTED_SET,
            Item::Field(_, _, expires) => {
                self.first_expiry = self.first_expiry.into_iter().chain(expires).min();
                if self.first_expiry.is_some() { form::HASH_WITH_EXPIRY } else { form::HASH }
            }
            Item::Stream(item) => {
                self.stream.add(item);
                form::STREAM_WITH_ACTIVITY
            }
        });
    }

    /// The form of the value. `None` if it has no items.
    pub(super) fn form(&self) -> Option<u8> {
        self.form
    }

    /// The oldest version that the value can be marked with. Servers refuse newer ones than theirs.
    pub(super) fn version(&self) -> u16 {
        match self.form {
            Some(form::HASH_WITH_EXPIRY) => version::REDIS_7_4,
            Some(form::STREAM_WITH_ACTIVITY) => version::REDIS_7_2,
            _ => version::REDIS_7_0,
        }
    }

    /// Writes what comes between the form and the items.
    pub(super) fn begin(self, out: &mut Vec<u8>) -> Encoder {
        out.extend(self.first_expiry.iter().flat_map(|first| first.to_le_bytes()));
        match self.form {
            Some(form::STRING) => {}
            Some(form::STREAM_WITH_ACTIVITY) => write_length(out, self.stream.nodes),
            _ => write_length(out, self.count),
        }
        Encoder { outline: self, stream: StreamEncoder::default() }
    }
}

/// The second pass.
pub(super) struct Encoder {
    outline: Outline,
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
                if let Some(first) = self.outline.first_expiry {
                    // Expiries are stored relative to the first, plus one. 0 stands for none.
                    write_length(out, expires.map_or(0, |at| at - first + 1));
                }
                write_string(out, name);
                write_string(out, value);
            }
            Item::Stream(item) => self.stream.add(item, &self.outline.stream, out),
        }
    }

    pub(super) fn end(mut self, out: &mut Vec<u8>) {
        self.stream.flush(out);
    }
}
