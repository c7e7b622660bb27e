//! Values in a compact format.

use super::read_back;
use serde::de::{DeserializeOwned, SeqAccess, Visitor};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::marker::PhantomData;

/// A wrapper that stores a value in the compact
/// [postcard](https://postcard.jamesmunns.com/wire-format) format. Use it if a table's size or
/// speed matters more than the ability to change its value type.
///
/// The stored bytes contain neither field names nor types, so:
///
/// - All applications must use exactly the same type `V`. If you add, remove or reorder fields,
///   existing values become unreadable, or their fields are mixed up.
/// - `V` must not use serde's `tag`, `untagged`, `flatten` or `skip_serializing_if`, or contain
///   types that need a self-describing format, such as `serde_json::Value`.
/// - The policy `last_version(FIELD)` cannot find the fields.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
/// use tombolo::Compact;
///
/// let places = node.open::<tombolo::Table<String, Compact<(f32, f32)>>>("places").await?;
/// places.insert("ada", &Compact((51.5, -0.1))).await?;
/// assert_eq!(places.get("ada")?, Some(Compact((51.5, -0.1))));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Compact<V>(pub V);

impl<V: Serialize> Serialize for Compact<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // The postcard bytes of two equal hash maps may differ, so a write compares the content.
        if read_back::is_digesting::<S>() {
            return serializer.serialize_newtype_struct("Compact", &self.0);
        }
        let bytes = postcard::to_stdvec(&self.0).map_err(S::Error::custom)?;
        serializer.serialize_bytes(&bytes)
    }
}

impl<'de, V: DeserializeOwned> Deserialize<'de> for Compact<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Compact<V>, D::Error> {
        deserializer.deserialize_bytes(CompactVisitor(PhantomData))
    }
}

struct CompactVisitor<V>(PhantomData<V>);

impl<'de, V: DeserializeOwned> Visitor<'de> for CompactVisitor<V> {
    type Value = Compact<V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value in the compact format")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Compact<V>, A::Error> {
        // Inside of tagged, untagged and flattened types serde buffers bytes as a list of numbers.
        let mut bytes = Vec::new();
        while let Some(byte) = list.next_element()? {
            bytes.push(byte);
        }
        self.visit_bytes(&bytes)
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Compact<V>, E> {
        // Bytes that are left over belong to another type. `postcard::from_bytes` would ignore
        // them.
        match postcard::take_from_bytes(bytes).map_err(E::custom)? {
            (value, []) => Ok(Compact(value)),
            (_, rest) => Err(E::custom(format_args!("{} bytes are left over", rest.len()))),
        }
    }
}
