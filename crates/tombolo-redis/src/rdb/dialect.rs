//! The differences between the servers that an exported file is written for.
//!
//! A server refuses to start from a file that has any encoding which it does not know. For example,
//! Redis 7.4 and Valkey 9 both have hash fields with an expiry, but store them differently, and
//! Redis 7.0 has none. A [`Dialect`] tells the encoder what the target server reads.

use std::str::FromStr;

use super::format::{Item, StreamItem, form, version};
use crate::lua::Library;

/// The two string lengths that servers encode differently in a listpack; see `Dialect::pads_sizes`.
/// With its prefix of 5 bytes, such a string is an element of exactly 16,383 or 2,097,151 bytes.
const PADDED_LENGTHS: [usize; 2] = [16_383 - 5, 2_097_151 - 5];

/// The encodings that one server reads. Parse it from a name such as `redis-7.0` or `valkey-9.1.0`.
/// A name without a version means the newest release.
///
/// The default has the encodings of Redis 7.4, which can store everything except the messages that
/// `XADD … IDMP` remembers for a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dialect {
    /// The version that a file is marked with.
    pub(super) version: u16,
    /// The type byte of a hash whose fields expire. `None` if the server has no such hashes.
    pub(super) expiring_hash: Option<u8>,
    /// In a listpack, each element is followed by its size. This is true if the sizes 16,383 and
    /// 2,097,151 begin with a redundant zero byte. Older releases require that byte, and newer ones
    /// reject it.
    pub(super) pads_sizes: bool,
    /// True if the server's Lua scripts can use `server` as another name for `redis`.
    pub(super) has_name_server: bool,
    /// True if the server can load the messages that `XADD … IDMP` remembers for a stream, to
    /// recognise their retries.
    pub(super) has_producers: bool,
}

impl Default for Dialect {
    fn default() -> Dialect {
        Dialect { has_name_server: true, ..Dialect::of_redis((7, 4)) }
    }
}

impl Dialect {
    /// Returns a description of `item` if no single encoding of it suits both Valkey and all
    /// releases of Redis since 7.2. An export of such an item needs to know its target.
    pub fn disputed_item(item: Item<'_>) -> Option<&'static str> {
        match item {
            Item::Field(_, _, Some(_)) => Some("a field with an expiry"),
            Item::Stream(StreamItem::Entry { fields, .. }) => {
                let is_padded = fields.iter().any(|text| PADDED_LENGTHS.contains(&text.len()));
                is_padded.then_some("a value of exactly 16,378 or 2,097,146 bytes")
            }
            _ => None,
        }
    }

    /// Returns a description of the problem if a library loads only in Valkey.
    pub fn disputed_library(source: &[u8]) -> Option<&'static str> {
        Library::needs_name_server(source).then_some("a library uses `server` instead of `redis`")
    }

    fn of_redis(release: (u16, u16)) -> Dialect {
        Dialect {
            version: match release {
                (..7, _) => version::REDIS_5,
                (7, ..2) => version::REDIS_7_0,
                // Later releases accept their newer encodings even in a file that is marked with
                // this version.
                _ => version::REDIS_7_2,
            },
            expiring_hash: (release >= (7, 4)).then_some(form::HASH_WITH_EXPIRY),
            pads_sizes: release < (8, 8),
            has_name_server: false,
            has_producers: release >= (8, 6),
        }
    }

    fn of_valkey(release: (u16, u16)) -> Dialect {
        let has_own_forms = release >= (9, 0);
        Dialect {
            version: if has_own_forms { version::VALKEY_9 } else { version::REDIS_7_2 },
            expiring_hash: has_own_forms.then_some(form::HASH_WITH_PLAIN_EXPIRY),
            pads_sizes: release < (9, 1),
            has_name_server: true,
            has_producers: false,
        }
    }

    /// The first bytes of a file.
    pub(super) fn header(self) -> String {
        match self.version {
            ..version::VALKEY_9 => format!("REDIS{:04}", self.version),
            _ => format!("VALKEY{:03}", self.version),
        }
    }

    /// Returns the type byte with which a stream is written for this server.
    pub(super) fn stream(self) -> u8 {
        match self.version {
            ..version::REDIS_7_0 => form::STREAM,
            version::REDIS_7_0 => form::STREAM_WITH_COUNTS,
            _ => form::STREAM_WITH_ACTIVITY,
        }
    }
}

impl FromStr for Dialect {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Dialect, &'static str> {
        let (product, release) = match name.split_once('-') {
            Some((product, number)) => (product, release_of(number)),
            None => (name, Some((u16::MAX, 0))),
        };
        match (product.to_ascii_lowercase().as_str(), release) {
            ("redis", Some(release @ (5.., _))) => Ok(Dialect::of_redis(release)),
            ("valkey", Some(release @ (7.., _))) => Ok(Dialect::of_valkey(release)),
            ("keydb", Some((5.., _))) => Ok(Dialect::of_redis((6, 2))),
            (_, None) => Err("the version must have two numbers, as in redis-7.0 or valkey-9.1"),
            _ => Err("the target must be Redis 5 or later, Valkey or KeyDB, as in redis-7.0 or \
                      valkey-9.1"),
        }
    }
}

/// Returns the first two numbers of a version. Both are needed, because encodings change with each.
fn release_of(text: &str) -> Option<(u16, u16)> {
    let mut numbers = text.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}
