//! Rejects a key or value that would not read back as it was written.
//!
//! Serde can serialize values that it cannot deserialize, or that deserialize to something else.
//! For example, take an untagged enum with the variants `Short(u8)` and `Long(u64)`. `Long(1000)`
//! reads back correctly, but `Long(1)` reads back as `Short(1)`. The result depends on the value,
//! so it is not enough to test a type once.
//!
//! Every write therefore decodes its own bytes and compares the result with the original. The
//! comparison cannot use `==`, because stored types need not implement `PartialEq`. It cannot use
//! the encoded bytes either, because `Long(1)` and `Short(1)` have the same bytes, and so have
//! `None` and `Some(None)` in JSON. It compares [`Digest`]s instead. A digest is a hash of all that
//! a value tells a serializer, including the types of numbers, each `Some`, and the names of types.
//!
//! Invariant: if [`check`] succeeds, the bytes decode to the type of the table, and the decoded
//! value has the same digest as the original.
//!
//! In two cases the digests are not compared, and the bytes only have to decode:
//!
//! - The value was given in a borrowed form for which [`EncodesAs::borrowed_form`] returns `None`.
//! - Equal values of the type have different digests; see [`MAX_ATTEMPTS`].
//!
//! A digest cannot show what a value hides from serde, such as a field with `#[serde(skip)]`, or
//! which of two untagged variants with the same content type was used.

use serde::de::value::Error;
use serde::de::{DeserializeOwned, SeqAccess, Visitor};
use serde::ser::{self, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::any::type_name;
use std::borrow::Cow;
use std::ffi::{CStr, CString};
use std::fmt;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Number of decoded copies that must agree with each other before a value is rejected.
///
/// Some types serialize differently each time that they are built. An example is a `HashSet` that
/// is stored as JSON text, whose order is random. Such a value is recognised by copies that differ
/// from each other, and is accepted. The worst case is a set of two elements, which is wrongly
/// rejected with a probability of 2^-40.
const MAX_ATTEMPTS: usize = 40;

/// Checks that `decode`, which decodes the bytes of `written`, returns the same value.
#[inline]
pub(crate) fn check<T, B>(written: &B, decode: impl Fn() -> Result<T, Error>) -> Result<(), Error>
where
    T: EncodesAs<B>,
    B: Serialize + ?Sized,
{
    if is_primitive::<T>() && is_primitive::<B>() {
        return Ok(());
    }
    let digest_of_copy = || T::borrowed_form(&decode()?).map(Digest::of).transpose();
    let Some(read) = digest_of_copy()? else { return Ok(()) };
    if read == Digest::of(written)? {
        return Ok(());
    }
    for _ in 1..MAX_ATTEMPTS {
        if digest_of_copy()? != Some(read) {
            return Ok(());
        }
    }
    Err(Error::custom(format_args!(
        "this `{}` would read back as a different value (look for untagged variants that overlap, \
         a flattened `Option`, or a skipped field whose default differs)",
        type_name::<T>()
    )))
}

/// Returns true for strings, byte vectors and integers, whose writes need not pay for the check.
#[inline]
fn is_primitive<T: ?Sized>() -> bool {
    // `TypeId` would need `T: 'static`. The optimiser reduces the comparison to a constant. If a
    // later compiler spells a name differently, that type merely gets checked.
    let name = type_name::<T>();
    matches!(name, "str" | "alloc::string::String" | "[u8]" | "alloc::vec::Vec<u8>" | "bool")
        || matches!(name, "u8" | "u16" | "u32" | "u64" | "usize" | "i8" | "i16" | "i32" | "i64")
}

/// Returns true if `S` computes a [`Digest`], either itself or as a wrapper that serde has added.
pub(crate) fn is_digesting<S: Serializer>() -> bool {
    type_name::<S::Ok>() == type_name::<Digest>()
}

/// A 64-bit hash of a value in serde's data model.
///
/// The order of the items in sequences and maps does not count, because two equal hash sets may
/// iterate in different orders. The order of the fields in tuples and structs does count.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Digest(u64);

impl Digest {
    fn of<T: Serialize + ?Sized>(value: &T) -> Result<Digest, Error> {
        value.serialize(DigestSerializer)
    }

    /// Returns the digest of the name of a type, variant or field, or of the content of a string.
    #[inline]
    fn of_text(text: &str) -> Digest {
        Digest(xxh3_64(text.as_bytes()))
    }

    #[inline]
    fn of_variant(enum_name: &str, index: u32) -> Digest {
        Digest::of_text(enum_name).then(index.into())
    }

    /// Appends a word to the digest.
    #[inline]
    fn then(self, word: u64) -> Digest {
        // Each step can be inverted, so two different words never give the same digest. The shifts
        // keep the digests of different items from cancelling each other in a sum.
        const ODD: u64 = 0x9E37_79B9_7F4A_7C15;
        let mixed = (self.0.rotate_left(23) ^ word).wrapping_mul(ODD);
        let spread = (mixed ^ (mixed >> 32)).wrapping_mul(ODD);
        Digest(spread ^ (spread >> 29))
    }

    fn then_value<T: Serialize + ?Sized>(self, value: &T) -> Result<Digest, Error> {
        Ok(self.then(Digest::of(value)?.0))
    }
}

/// The serializer that computes a [`Digest`].
struct DigestSerializer;

/// Implements the methods for numbers. The closure converts a number to 128 bits.
macro_rules! digest_numbers {
    ($($method:ident: $number:ty => $bits:expr;)*) => {
        $(#[inline]
        fn $method(self, number: $number) -> Result<Digest, Error> {
            let bits: fn($number) -> u128 = $bits;
            let bits = bits(number);
            Ok(Digest::of_text(stringify!($number)).then(bits as u64).then((bits >> 64) as u64))
        })*
    };
}

impl Serializer for DigestSerializer {
    type Ok = Digest;
    type Error = Error;
    type SerializeSeq = CollectionDigest;
    type SerializeMap = CollectionDigest;
    type SerializeTuple = Digest;
    type SerializeTupleStruct = Digest;
    type SerializeTupleVariant = Digest;
    type SerializeStruct = Digest;
    type SerializeStructVariant = Digest;

    digest_numbers! {
        serialize_bool: bool => u128::from;
        serialize_char: char => u128::from;
        serialize_u8: u8 => u128::from;
        serialize_u16: u16 => u128::from;
        serialize_u32: u32 => u128::from;
        serialize_u64: u64 => u128::from;
        serialize_u128: u128 => u128::from;
        serialize_i8: i8 => |number| number as u128;
        serialize_i16: i16 => |number| number as u128;
        serialize_i32: i32 => |number| number as u128;
        serialize_i64: i64 => |number| number as u128;
        serialize_i128: i128 => |number| number as u128;
        // All NaNs count as equal, because a conversion between floats may change their bits.
        serialize_f32: f32 => |it| if it.is_nan() { u128::MAX } else { it.to_bits().into() };
        serialize_f64: f64 => |it| if it.is_nan() { u128::MAX } else { it.to_bits().into() };
    }

    fn serialize_str(self, text: &str) -> Result<Digest, Error> {
        Ok(Digest::of_text("str").then(Digest::of_text(text).0))
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<Digest, Error> {
        Ok(Digest::of_text("bytes").then(xxh3_64(bytes)))
    }

    fn serialize_none(self) -> Result<Digest, Error> {
        Ok(Digest::of_variant("Option", 0))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Digest, Error> {
        Digest::of_variant("Option", 1).then_value(value)
    }

    fn serialize_unit(self) -> Result<Digest, Error> {
        Ok(Digest::of_text("()"))
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<Digest, Error> {
        Ok(Digest::of_text(name))
    }

    fn serialize_unit_variant(self, name: &str, index: u32, _: &str) -> Result<Digest, Error> {
        Ok(Digest::of_variant(name, index))
    }

    fn serialize_newtype_struct<T>(self, name: &str, value: &T) -> Result<Digest, Error>
    where
        T: Serialize + ?Sized,
    {
        Digest::of_text(name).then_value(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &str,
        index: u32,
        _: &str,
        value: &T,
    ) -> Result<Digest, Error> {
        Digest::of_variant(name, index).then_value(value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<CollectionDigest, Error> {
        Ok(CollectionDigest::default())
    }

    fn serialize_map(self, _: Option<usize>) -> Result<CollectionDigest, Error> {
        Ok(CollectionDigest::default())
    }

    fn serialize_tuple(self, _: usize) -> Result<Digest, Error> {
        Ok(Digest::of_text("tuple"))
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Digest, Error> {
        Ok(Digest::of_text(name))
    }

    fn serialize_tuple_variant(
        self,
        name: &str,
        index: u32,
        _: &str,
        _: usize,
    ) -> Result<Digest, Error> {
        Ok(Digest::of_variant(name, index))
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Digest, Error> {
        Ok(Digest::of_text(name))
    }

    fn serialize_struct_variant(
        self,
        name: &str,
        index: u32,
        _: &str,
        _: usize,
    ) -> Result<Digest, Error> {
        Ok(Digest::of_variant(name, index))
    }
}

/// Implements the traits for tuples and structs, which append one field after the other.
macro_rules! digest_fields {
    ($($trait:ident $method:ident($($name:ident)?);)*) => {
        $(impl ser::$trait for Digest {
            type Ok = Digest;
            type Error = Error;

            fn $method<T>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                *self = self$(.then(Digest::of_text($name).0))?.then_value(value)?;
                Ok(())
            }

            fn end(self) -> Result<Digest, Error> {
                Ok(self)
            }
        })*
    };
}

digest_fields! {
    SerializeTuple serialize_element();
    SerializeTupleStruct serialize_field();
    SerializeTupleVariant serialize_field();
    SerializeStruct serialize_field(name);
    SerializeStructVariant serialize_field(name);
}

/// The digest of a sequence or map while it is computed.
#[derive(Default)]
struct CollectionDigest {
    /// Sum of the digests of the items so far. A sum does not depend on their order.
    sum: u64,
    /// Digest of the map key whose value comes next.
    key: u64,
}

impl ser::SerializeSeq for CollectionDigest {
    type Ok = Digest;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, item: &T) -> Result<(), Error> {
        self.sum = self.sum.wrapping_add(Digest::of(item)?.0);
        Ok(())
    }

    fn end(self) -> Result<Digest, Error> {
        Ok(Digest::of_text("sequence").then(self.sum))
    }
}

impl ser::SerializeMap for CollectionDigest {
    type Ok = Digest;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = Digest::of(key)?.0;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.sum = self.sum.wrapping_add(Digest(self.key).then_value(value)?.0);
        Ok(())
    }

    fn end(self) -> Result<Digest, Error> {
        Ok(Digest::of_text("map").then(self.sum))
    }
}

/// A type that encodes to the same bytes as its borrowed form `B`, such as `String` and `str`.
///
/// Table methods accept keys and values in any such form, as a `HashMap` does with
/// [`Borrow`](std::borrow::Borrow). `Borrow` itself does not suffice: an array borrows as a slice,
/// and the two may have different bytes, or different lengths.
///
/// ```compile_fail
/// # async fn insert(node: tombolo::Node) {
/// let tokens = node.open::<tombolo::Table<String, [u8; 4]>>("tokens").await.unwrap();
/// let token: &[u8] = &[1, 2, 3];
/// tokens.insert("ada", token).await.unwrap(); // not an array of four
/// # }
/// ```
///
/// Implement it for your own wrapper types if serde writes the same bytes for both forms:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct User(String);
///
/// impl tombolo::EncodesAs<str> for User {}
///
/// let ages = node.open::<tombolo::Table<User, u32>>("ages").await?;
/// ages.insert("ada", &36).await?;
/// assert_eq!(ages.get("ada")?, Some(36));
/// # Ok(())
/// # }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be given as `{B}`",
    note = "pass a reference to a `{Self}`"
)]
pub trait EncodesAs<B: ?Sized> {
    /// Returns `value` as a `B`, so that a write can compare a decoded copy with the original.
    ///
    /// With the default, `None`, a write in the form `B` only checks that its bytes decode.
    fn borrowed_form(_value: &Self) -> Option<&B> {
        None
    }
}

/// Implements [`EncodesAs`] for types that dereference to their borrowed form.
macro_rules! encodes_as {
    ($([$($generics:tt)*] $owned:ty => $borrowed:ty;)*) => {
        $(impl<$($generics)*> EncodesAs<$borrowed> for $owned {
            fn borrowed_form(value: &Self) -> Option<&$borrowed> {
                Some(value)
            }
        })*
    };
}

encodes_as! {
    [T: ?Sized] T => T;
    [] String => str;
    [] CString => CStr;
    [] PathBuf => Path;
    [T] Vec<T> => [T];
    [T: ?Sized] Box<T> => T;
    [T: ?Sized] Rc<T> => T;
    [T: ?Sized] Arc<T> => T;
    [B: ToOwned + ?Sized] Cow<'_, B> => B;
}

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
        if is_digesting::<S>() {
            return serializer.serialize_newtype_struct("Compact", &self.0);
        }
        let bytes = postcard::to_vec(&self.0).map_err(S::Error::custom)?;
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
        // postcard's errors are only names such as `Pop`, which would tell the user nothing.
        let other_type = |_| {
            let name = std::any::type_name::<V>();
            E::custom(format_args!("the compact value was written with another type than {name}"))
        };
        // Bytes that are left over belong to another type. `postcard::from_bytes` would ignore
        // them.
        match postcard::take_from_bytes(bytes).map_err(other_type)? {
            (value, []) => Ok(Compact(value)),
            (_, rest) => Err(E::custom(format_args!("{} bytes are left over", rest.len()))),
        }
    }
}
