//! JSON representations of some values, for `#[serde(with = "…")]`.
//!
//! The status types use Rust types such as `SystemTime` and `Vec<u8>`, whose default JSON is
//! awkward for other tools. Each module here has the pair of functions for one representation. For
//! example, a `Duration` of 1.5 s in a field with `with = "json::millis"` becomes the number 1500.
//!
//! Clients of the HTTP API depend on these representations, so they must not change.

use base64ct::{Base64, Encoding};
use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime};
use tombolo_core::Millis;
use tombolo_data::time::{millis_at, moment};

/// Converts a duration to milliseconds. `u64::MAX` if it is longer.
pub(crate) fn saturating_millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// A value as text: written with `Display`, read with `FromStr`.
pub(super) mod text {
    use super::*;

    pub(crate) fn serialize<T: Display, S: Serializer>(
        value: &T,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
    where
        T: FromStr,
        T::Err: Display,
        D: Deserializer<'de>,
    {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// A 64-bit number as 16 hexadecimal digits: many readers parse a JSON number as a double, which
/// has only 53 bits.
pub(super) mod hex {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(number: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{number:016x}"))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        u64::from_str_radix(&String::deserialize(from)?, 16).map_err(D::Error::custom)
    }
}

/// A span of time in whole milliseconds.
pub(super) mod millis {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(span: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(saturating_millis(*span))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_millis)
    }
}

/// A span of time in whole microseconds.
pub(super) mod micros {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(span: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(span.as_micros() as u64)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_micros)
    }
}

/// A span of time in whole milliseconds, or `null`.
pub(super) mod maybe_millis {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        span: &Option<Duration>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        span.map(saturating_millis).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Duration>, D::Error> {
        Ok(Option::deserialize(from)?.map(Duration::from_millis))
    }
}

/// A point in time, in whole milliseconds since the Unix epoch.
pub(super) mod time {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(at: &SystemTime, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(millis_at(*at).0)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<SystemTime, D::Error> {
        u64::deserialize(from).map(Millis).map(moment)
    }
}

/// A point in time, in whole milliseconds since the Unix epoch, or `null`.
pub(super) mod maybe_time {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        at: &Option<SystemTime>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        at.map(|at| millis_at(at).0).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<SystemTime>, D::Error> {
        Ok(Option::deserialize(from)?.map(Millis).map(moment))
    }
}

/// A path as text. Bytes that are not UTF-8 are replaced.
pub(super) mod path {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(path: &Path, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&path.display())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<PathBuf, D::Error> {
        PathBuf::deserialize(from)
    }
}

/// The content of an enum variant without data, as an empty string.
pub(super) mod empty {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str("")
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<(), D::Error> {
        IgnoredAny::deserialize(from).map(|_| ())
    }
}

/// A version vector: a list of origins, each with the number of its writes.
pub(super) mod seen {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Seen {
        origin: String,
        up_to: u64,
    }

    pub(crate) fn serialize<S: Serializer>(
        seen: &[(String, u64)],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(
            seen.iter().map(|(origin, up_to)| Seen { origin: origin.clone(), up_to: *up_to }),
        )
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Vec<(String, u64)>, D::Error> {
        let all = Vec::<Seen>::deserialize(from)?;
        Ok(all.into_iter().map(|one| (one.origin, one.up_to)).collect())
    }
}

/// A key as two fields: lossy text in `key`, and the exact bytes in `key_base64`.
pub(super) mod key {
    use super::*;

    #[derive(Serialize, Deserialize)]
    pub(super) struct Key {
        key: String,
        key_base64: String,
    }

    impl Key {
        pub(super) fn new(bytes: &[u8]) -> Key {
            Key {
                key: String::from_utf8_lossy(bytes).into_owned(),
                key_base64: Base64::encode_string(bytes),
            }
        }

        pub(super) fn bytes<E: Error>(&self) -> Result<Vec<u8>, E> {
            Base64::decode_vec(&self.key_base64).map_err(E::custom)
        }
    }

    pub(crate) fn serialize<S: Serializer>(key: &[u8], to: S) -> Result<S::Ok, S::Error> {
        Key::new(key).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        Key::deserialize(from)?.bytes()
    }
}

/// Bytes in base64, or `null`.
pub(super) mod value {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        value: &Option<Vec<u8>>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        value.as_deref().map(Base64::encode_string).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Vec<u8>>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        text.map(|text| Base64::decode_vec(&text)).transpose().map_err(D::Error::custom)
    }
}

/// The sample keys of a merge preview, as three fields: `added`, `deleted` and `conflicting`.
pub(super) mod preview_keys {
    use super::key::Key;
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct PreviewKeys {
        added: Vec<Key>,
        deleted: Vec<Key>,
        conflicting: Vec<Key>,
    }

    pub(crate) fn serialize<S: Serializer>(
        keys: &[Vec<Vec<u8>>; 3],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let lists = keys.each_ref().map(|list| list.iter().map(|key| Key::new(key)).collect());
        let [added, deleted, conflicting] = lists;
        PreviewKeys { added, deleted, conflicting }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<[Vec<Vec<u8>>; 3], D::Error> {
        let PreviewKeys { added, deleted, conflicting } = PreviewKeys::deserialize(from)?;
        let bytes = |list: Vec<Key>| list.iter().map(Key::bytes).collect::<Result<_, D::Error>>();
        Ok([bytes(added)?, bytes(deleted)?, bytes(conflicting)?])
    }
}
