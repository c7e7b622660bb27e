//! The serde serializer for the format that the [parent module](super) describes.
//!
//! Serde does not say in advance that a sequence consists of bytes, and its length may be missing
//! or wrong. So [`ItemsWriter`] starts each sequence as a byte string, converts it to an array at
//! the first item that is not a `u8`, and corrects the header at the end.
//!
//! Keys and the values of bags are identified by their bytes, so equal values need equal bytes. Two
//! equal hash sets or hash maps may iterate in different orders, so their items are sorted.

use super::byte::ByteOnly;
use super::{MAX_DEPTH, SOME_NIL, too_deep};
use rmp::{Marker, encode};
use serde::de::value::Error;
use serde::ser::{self, Error as _, Serialize, SerializeMap as _, Serializer};
use std::fmt::Display;
use std::ops::Range;

pub(super) struct MsgpackWriter {
    pub(super) out: Vec<u8>,
    depth: usize,
}

type WriteResult = Result<(), Error>;

impl MsgpackWriter {
    pub(super) fn new(out: Vec<u8>) -> MsgpackWriter {
        MsgpackWriter { out, depth: 0 }
    }

    fn header(&mut self, shape: ListKind, count: usize) -> WriteResult {
        let count = u32::try_from(count).map_err(Error::custom)?;
        written(match shape {
            ListKind::Array => encode::write_array_len(&mut self.out, count),
            ListKind::Map => encode::write_map_len(&mut self.out, count),
            ListKind::Bytes => encode::write_bin_len(&mut self.out, count),
        })
    }

    fn descend(&mut self) -> WriteResult {
        self.depth += 1;
        if self.depth > MAX_DEPTH { Err(too_deep()) } else { Ok(()) }
    }

    fn nested<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        self.descend()?;
        value.serialize(&mut *self)?;
        self.depth -= 1;
        Ok(())
    }

    /// Begins a variant: a map from its name to its content.
    fn variant(&mut self, name: &str) -> WriteResult {
        self.header(ListKind::Map, 1)?;
        self.serialize_str(name)
    }

    fn items(
        &mut self,
        shape: ListKind,
        announced: Option<usize>,
    ) -> Result<ItemsWriter<'_>, Error> {
        self.descend()?;
        let announced = announced.unwrap_or(0);
        // An empty list has no known item type. Write an array, which other MessagePack decoders
        // expect.
        let shape =
            if shape == ListKind::Bytes && announced == 0 { ListKind::Array } else { shape };
        let start = self.out.len();
        self.header(shape, announced)?;
        // Remember the header's position: it is rewritten if the count or item type turns out to
        // differ.
        let header = start..self.out.len();
        Ok(ItemsWriter { writer: self, shape, header, announced, count: 0 })
    }

    /// Writes an array or a map with its items in the order of their bytes.
    fn sorted<T>(
        &mut self,
        shape: ListKind,
        items: impl IntoIterator<Item = T>,
        write: impl Fn(&mut MsgpackWriter, T) -> WriteResult,
    ) -> WriteResult {
        let start = self.out.len();
        let mut spans = Vec::new();
        for item in items {
            let begin = self.out.len() - start;
            write(self, item)?;
            spans.push(begin..self.out.len() - start);
        }
        let bytes = self.out.split_off(start);
        spans.sort_unstable_by_key(|span| &bytes[span.clone()]);
        self.header(shape, spans.len())?;
        spans.into_iter().for_each(|span| self.out.extend_from_slice(&bytes[span]));
        Ok(())
    }
}

fn written<T>(result: Result<T, impl Display>) -> WriteResult {
    result.map(drop).map_err(Error::custom)
}

impl<'w> Serializer for &'w mut MsgpackWriter {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = ItemsWriter<'w>;
    type SerializeTuple = ItemsWriter<'w>;
    type SerializeTupleStruct = ItemsWriter<'w>;
    type SerializeTupleVariant = ItemsWriter<'w>;
    type SerializeMap = ItemsWriter<'w>;
    type SerializeStruct = ItemsWriter<'w>;
    type SerializeStructVariant = ItemsWriter<'w>;

    fn serialize_bool(self, truth: bool) -> WriteResult {
        written(encode::write_bool(&mut self.out, truth))
    }

    fn serialize_i8(self, number: i8) -> WriteResult {
        self.serialize_i64(number.into())
    }

    fn serialize_i16(self, number: i16) -> WriteResult {
        self.serialize_i64(number.into())
    }

    fn serialize_i32(self, number: i32) -> WriteResult {
        self.serialize_i64(number.into())
    }

    fn serialize_i64(self, number: i64) -> WriteResult {
        // Equal numbers get equal bytes, whatever their type. So a field may become unsigned or
        // wider.
        written(encode::write_sint(&mut self.out, number))
    }

    fn serialize_i128(self, number: i128) -> WriteResult {
        match (i64::try_from(number), u64::try_from(number)) {
            (Ok(number), _) => self.serialize_i64(number),
            (_, Ok(number)) => self.serialize_u64(number),
            _ => self.collect_str(&number),
        }
    }

    fn serialize_u8(self, number: u8) -> WriteResult {
        self.serialize_u64(number.into())
    }

    fn serialize_u16(self, number: u16) -> WriteResult {
        self.serialize_u64(number.into())
    }

    fn serialize_u32(self, number: u32) -> WriteResult {
        self.serialize_u64(number.into())
    }

    fn serialize_u64(self, number: u64) -> WriteResult {
        written(encode::write_uint(&mut self.out, number))
    }

    fn serialize_u128(self, number: u128) -> WriteResult {
        match u64::try_from(number) {
            Ok(number) => self.serialize_u64(number),
            Err(_) => self.collect_str(&number),
        }
    }

    fn serialize_f32(self, number: f32) -> WriteResult {
        written(encode::write_f32(&mut self.out, number))
    }

    fn serialize_f64(self, number: f64) -> WriteResult {
        written(encode::write_f64(&mut self.out, number))
    }

    fn serialize_char(self, letter: char) -> WriteResult {
        self.serialize_str(letter.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, text: &str) -> WriteResult {
        let length = u32::try_from(text.len()).map_err(Error::custom)?;
        written(encode::write_str_len(&mut self.out, length))?;
        self.out.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> WriteResult {
        self.header(ListKind::Bytes, bytes.len())?;
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    fn serialize_none(self) -> WriteResult {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> WriteResult {
        let start = self.out.len();
        self.nested(value)?;
        // Check afterwards if the value was written as nil, because plain nil would be read as
        // `None`.
        let levels = match self.out[start..] {
            [marker] if marker == Marker::Null.to_u8() => 1,
            // This cannot overflow: `nested` refuses more than `MAX_DEPTH` levels.
            [marker, kind, levels] if [marker, kind] == SOME_NIL => levels + 1,
            _ => return Ok(()),
        };
        self.out.truncate(start);
        self.out.extend_from_slice(&SOME_NIL);
        self.out.push(levels);
        Ok(())
    }

    fn serialize_unit(self) -> WriteResult {
        written(encode::write_nil(&mut self.out))
    }

    fn serialize_unit_struct(self, _: &'static str) -> WriteResult {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, name: &'static str) -> WriteResult {
        self.serialize_str(name)
    }

    fn serialize_newtype_struct<T>(self, _: &'static str, value: &T) -> WriteResult
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T>(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        value: &T,
    ) -> WriteResult
    where
        T: Serialize + ?Sized,
    {
        self.variant(name)?;
        self.nested(value)
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Bytes, length)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> WriteResult {
        if is_unordered::<I>() {
            return self.sorted(ListKind::Array, items, |writer, item| writer.nested(&item));
        }
        let mut items = items.into_iter();
        let mut list = self.serialize_seq(Some(items.size_hint().0))?;
        items.try_for_each(|item| list.item(&item))?;
        list.finish()
    }

    fn collect_map<K, V, I>(self, entries: I) -> WriteResult
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        if is_unordered::<I>() {
            return self.sorted(ListKind::Map, entries, |writer, (key, value)| {
                writer.nested(&key)?;
                writer.nested(&value)
            });
        }
        let mut entries = entries.into_iter();
        let mut map = self.serialize_map(Some(entries.size_hint().0))?;
        entries.try_for_each(|(key, value)| map.serialize_entry(&key, &value))?;
        map.finish()
    }

    fn serialize_tuple(self, length: usize) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Bytes, Some(length))
    }

    fn serialize_tuple_struct(
        self,
        _: &'static str,
        length: usize,
    ) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Bytes, Some(length))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        length: usize,
    ) -> Result<ItemsWriter<'w>, Error> {
        self.variant(name)?;
        self.items(ListKind::Bytes, Some(length))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Map, length)
    }

    fn serialize_struct(self, _: &'static str, length: usize) -> Result<ItemsWriter<'w>, Error> {
        self.items(ListKind::Map, Some(length))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        length: usize,
    ) -> Result<ItemsWriter<'w>, Error> {
        self.variant(name)?;
        self.items(ListKind::Map, Some(length))
    }
}

/// Kind of a list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListKind {
    Array,
    Map,
    /// An array that has only bytes so far. Every array begins as one.
    Bytes,
}

/// An array or a map that is being written.
pub(super) struct ItemsWriter<'w> {
    writer: &'w mut MsgpackWriter,
    shape: ListKind,
    /// Position of the header in the output.
    header: Range<usize>,
    /// Number of items in the header.
    announced: usize,
    count: usize,
}

impl ItemsWriter<'_> {
    // Byte lists are often long, or are keys encoded for every lookup, so this path is kept short.
    #[inline]
    fn item<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        // `ByteOnly` writes nothing, so a value that it refuses can still be written in full.
        if self.shape == ListKind::Bytes
            && let Ok(byte) = value.serialize(ByteOnly)
        {
            self.count += 1;
            self.writer.out.push(byte);
            return Ok(());
        }
        self.item_of_array(value)
    }

    #[inline(never)]
    fn item_of_array<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        if self.shape == ListKind::Bytes {
            self.become_array()?;
        }
        self.count += 1;
        value.serialize(&mut *self.writer)
    }

    /// Rewrites the bytes so far as an array of numbers, because the next item is not a byte.
    #[cold]
    fn become_array(&mut self) -> WriteResult {
        let bytes = self.writer.out.split_off(self.header.end);
        self.writer.out.truncate(self.header.start);
        self.shape = ListKind::Array;
        self.writer.header(self.shape, self.announced)?;
        self.header.end = self.writer.out.len();
        bytes.iter().try_for_each(|byte| byte.serialize(&mut *self.writer))
    }

    fn key<T: Serialize + ?Sized>(&mut self, key: &T) -> WriteResult {
        self.count += 1;
        key.serialize(&mut *self.writer)
    }

    fn finish(self) -> WriteResult {
        self.writer.depth -= 1;
        // Implementations of `Serialize` may announce no length or a wrong one.
        if self.count == self.announced { Ok(()) } else { self.correct() }
    }

    /// Writes the header again, with the right number of items.
    #[cold]
    fn correct(self) -> WriteResult {
        let mut right = MsgpackWriter::new(Vec::new());
        right.header(self.shape, self.count)?;
        self.writer.out.splice(self.header, right.out);
        Ok(())
    }
}

macro_rules! arrays {
    ($($of:ident $add:ident;)*) => {
        $(impl ser::$of for ItemsWriter<'_> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn $add<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
                self.item(value)
            }

            fn end(self) -> WriteResult {
                self.finish()
            }
        })*
    };
}

arrays! {
    SerializeSeq serialize_element;
    SerializeTuple serialize_element;
    SerializeTupleStruct serialize_field;
    SerializeTupleVariant serialize_field;
}

macro_rules! structs {
    ($($of:ident;)*) => {
        $(impl ser::$of for ItemsWriter<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T>(&mut self, name: &'static str, value: &T) -> WriteResult
            where
                T: Serialize + ?Sized,
            {
                self.key(name)?;
                value.serialize(&mut *self.writer)
            }

            fn end(self) -> WriteResult {
                self.finish()
            }
        })*
    };
}

structs! {
    SerializeStruct;
    SerializeStructVariant;
}

impl ser::SerializeMap for ItemsWriter<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> WriteResult {
        self.key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        value.serialize(&mut *self.writer)
    }

    fn end(self) -> WriteResult {
        self.finish()
    }
}

/// Paths of the containers whose order of iteration is arbitrary.
const UNORDERED: [&str; 2] = ["&std::collections::hash::", "&hashbrown::"];

/// Returns true if `I` is a reference to a hash set or a hash map.
#[inline]
pub(crate) fn is_unordered<I>() -> bool {
    // Serde passes such a container to `collect_seq` or `collect_map` like any other, and only the
    // name of its type tells it apart. The compiler reduces this to a constant.
    let name = std::any::type_name::<I>();
    name.starts_with(UNORDERED[0]) || name.starts_with(UNORDERED[1])
}
