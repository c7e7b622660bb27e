//! Reads MessagePack item by item, and compares values whose maps may be in different orders.
//!
//! The [`Reader`] is safe on hostile input. It allocates nothing, and skips a value in a loop that
//! counts the values still to come, so that nesting uses no stack.

use rmp::Marker;

/// A value, without the content of an array or a map.
pub enum Item<'a> {
    /// The value `nil`.
    Nil,
    /// A boolean.
    Bool(bool),
    /// An integer of any width.
    Integer(i128),
    /// A floating-point number of either width.
    Float(f64),
    /// A string, which is not checked to be UTF-8.
    Text(&'a [u8]),
    /// Binary data.
    Bytes(&'a [u8]),
    /// An extension: its type and its data.
    Extension(i8, &'a [u8]),
    /// An array: the number of values that follow.
    Array(usize),
    /// A map: the number of entries that follow, each a key and a value.
    Map(usize),
}

/// Reads values one after the other. Every method returns `None` if the bytes are not MessagePack.
pub struct Reader<'a> {
    /// The bytes that have not been read yet.
    pub rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Returns `None` if bytes are left.
    pub(crate) fn at_end(&self) -> Option<()> {
        self.rest.is_empty().then_some(())
    }

    /// Skips a whole value and returns its bytes.
    pub(crate) fn value(&mut self) -> Option<&'a [u8]> {
        let begin = self.rest;
        self.skip(1)?;
        // `rest` is always a suffix of `begin`, so the difference in length is what was read.
        Some(&begin[..begin.len() - self.rest.len()])
    }

    /// Skips `count` values with all that they contain.
    pub(crate) fn skip(&mut self, count: usize) -> Option<()> {
        let mut left = count;
        while left > 0 {
            let inside = match self.item()? {
                Item::Array(elements) => elements,
                Item::Map(entries) => entries.checked_mul(2)?,
                _ => 0,
            };
            // Counts come from untrusted input, so their sum may overflow.
            left = (left - 1).checked_add(inside)?;
        }
        Some(())
    }

    /// Takes the next value if it is the short text `text`.
    #[inline]
    pub(super) fn take_text(&mut self, text: &str) -> bool {
        let Some((marker, rest)) = self.rest.split_first() else { return false };
        let is_text = text.len() < 32 && *marker == Marker::FixStr(text.len() as u8).to_u8();
        let rest = rest.strip_prefix(text.as_bytes()).filter(|_| is_text);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Reads a value; of an array or a map, only the number of its items.
    #[inline]
    pub fn item(&mut self) -> Option<Item<'a>> {
        let [marker] = self.array()?;
        Some(match Marker::from_u8(marker) {
            Marker::Null => Item::Nil,
            Marker::True => Item::Bool(true),
            Marker::False => Item::Bool(false),
            Marker::FixPos(value) => integer(value),
            Marker::FixNeg(value) => integer(value),
            Marker::U8 => integer(u8::from_be_bytes(self.array()?)),
            Marker::U16 => integer(u16::from_be_bytes(self.array()?)),
            Marker::U32 => integer(u32::from_be_bytes(self.array()?)),
            Marker::U64 => integer(u64::from_be_bytes(self.array()?)),
            Marker::I8 => integer(i8::from_be_bytes(self.array()?)),
            Marker::I16 => integer(i16::from_be_bytes(self.array()?)),
            Marker::I32 => integer(i32::from_be_bytes(self.array()?)),
            Marker::I64 => integer(i64::from_be_bytes(self.array()?)),
            Marker::F32 => float(f32::from_be_bytes(self.array()?)),
            Marker::F64 => float(f64::from_be_bytes(self.array()?)),
            Marker::FixStr(length) => Item::Text(self.take(usize::from(length))?),
            Marker::Str8 => Item::Text(self.counted::<1>()?),
            Marker::Str16 => Item::Text(self.counted::<2>()?),
            Marker::Str32 => Item::Text(self.counted::<4>()?),
            Marker::Bin8 => Item::Bytes(self.counted::<1>()?),
            Marker::Bin16 => Item::Bytes(self.counted::<2>()?),
            Marker::Bin32 => Item::Bytes(self.counted::<4>()?),
            Marker::FixArray(elements) => Item::Array(usize::from(elements)),
            Marker::Array16 => Item::Array(self.length::<2>()?),
            Marker::Array32 => Item::Array(self.length::<4>()?),
            Marker::FixMap(entries) => Item::Map(usize::from(entries)),
            Marker::Map16 => Item::Map(self.length::<2>()?),
            Marker::Map32 => Item::Map(self.length::<4>()?),
            Marker::FixExt1 => self.extension(1)?,
            Marker::FixExt2 => self.extension(2)?,
            Marker::FixExt4 => self.extension(4)?,
            Marker::FixExt8 => self.extension(8)?,
            Marker::FixExt16 => self.extension(16)?,
            Marker::Ext8 => self.length::<1>().and_then(|n| self.extension(n))?,
            Marker::Ext16 => self.length::<2>().and_then(|n| self.extension(n))?,
            Marker::Ext32 => self.length::<4>().and_then(|n| self.extension(n))?,
            // The only marker byte that MessagePack leaves undefined.
            Marker::Reserved => return None,
        })
    }

    fn extension(&mut self, length: usize) -> Option<Item<'a>> {
        let kind = i8::from_be_bytes(self.array()?);
        Some(Item::Extension(kind, self.take(length)?))
    }

    /// Reads a big-endian length of `N` bytes, at most four.
    #[inline]
    fn length<const N: usize>(&mut self) -> Option<usize> {
        Some(self.array::<N>()?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
    }

    /// Reads a length of `N` bytes, and that many bytes.
    #[inline]
    fn counted<const N: usize>(&mut self) -> Option<&'a [u8]> {
        self.length::<N>().and_then(|length| self.take(length))
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*taken)
    }

    #[inline]
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }
}

fn integer(value: impl Into<i128>) -> Item<'static> {
    Item::Integer(value.into())
}

fn float(value: impl Into<f64>) -> Item<'static> {
    Item::Float(value.into())
}

/// Returns true if two encoded values differ at most in the order of the entries of their maps.
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    // Compare the lengths first, because sorting allocates and does not change the length.
    one == other || one.len() == other.len() && sorted(one) == sorted(other)
}

/// Returns the bytes of a value with the entries of all maps in the order of their keys.
pub fn sorted(value: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(value.len());
    append_sorted(&mut Reader { rest: value }, &mut out)?;
    Some(out)
}

// The depth of the recursion is limited, because only values that were decoded or encoded here
// come to this function.
fn append_sorted(reader: &mut Reader<'_>, out: &mut Vec<u8>) -> Option<()> {
    let begin = reader.rest;
    let item = reader.item()?;
    out.extend_from_slice(&begin[..begin.len() - reader.rest.len()]);
    match item {
        Item::Array(count) => (0..count).try_for_each(|_| append_sorted(reader, out)),
        Item::Map(count) => {
            // Maps that were built in another order have the same content, and must give the same
            // bytes.
            let mut entries = Vec::new();
            for _ in 0..count {
                let mut key = Vec::new();
                let mut value = Vec::new();
                append_sorted(reader, &mut key)?;
                append_sorted(reader, &mut value)?;
                entries.push((key, value));
            }
            // A stable sort, because a map may repeat a key.
            entries.sort_by(|one, other| one.0.cmp(&other.0));
            out.extend(entries.into_iter().flat_map(|(key, value)| [key, value]).flatten());
            Some(())
        }
        _ => Some(()),
    }
}
