//! Small collections, which Redis keeps and dumps as one string.

use tombolo_data::Bytes;

use super::format::PACKED_END as END;
use crate::protocol::parse_i64;

/// The bytes of an element. Those of a number are its digits.
pub(super) type Element<'a> = Bytes<'a>;

/// An element in the form in which it is stored.
enum StoredElement<'a> {
    Number(i64),
    Text(&'a [u8]),
}

/// The form of a small collection.
#[derive(Clone, Copy)]
pub(super) enum Packing {
    /// The form that Redis uses since version 7.0.
    Listpack,
    /// The form of earlier versions.
    Ziplist,
    /// The form of hashes before Redis 2.6.
    Zipmap,
    /// Integers of one width.
    Intset,
}

/// The elements of a small collection that are still to be read.
pub(super) struct Packed<'a> {
    packing: Packing,
    rest: &'a [u8],
    /// Bytes of each integer of an intset.
    width: usize,
    /// True if the next element of a zipmap is a value.
    is_value: bool,
}

impl<'a> Packed<'a> {
    pub(super) fn new(packing: Packing, mut rest: &'a [u8]) -> Option<Packed<'a>> {
        let mut width = 0;
        match packing {
            // Skip the header: the size in bytes, and the number of elements.
            Packing::Listpack => rest = rest.get(6..)?.strip_suffix(&[END])?,
            // This header also has the offset of the last element.
            Packing::Ziplist => rest = rest.get(10..)?.strip_suffix(&[END])?,
            Packing::Zipmap => rest = rest.get(1..)?.strip_suffix(&[END])?,
            Packing::Intset => {
                width = u32::from_le_bytes(*take_array(&mut rest)?) as usize;
                let count = u32::from_le_bytes(*take_array(&mut rest)?) as usize;
                if !matches!(width, 2 | 4 | 8) || rest.len() != width.checked_mul(count)? {
                    return None;
                }
            }
        }
        Some(Packed { packing, rest, width, is_value: false })
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the next element. `None` if it is damaged or missing.
    #[inline(always)]
    pub(super) fn element(&mut self) -> Option<Element<'a>> {
        Some(match self.stored()? {
            StoredElement::Number(number) => Bytes::digits(number),
            StoredElement::Text(text) => text.into(),
        })
    }

    #[inline(always)]
    fn stored(&mut self) -> Option<StoredElement<'a>> {
        match self.packing {
            Packing::Listpack => listpack_element(&mut self.rest),
            Packing::Ziplist => ziplist_element(&mut self.rest),
            Packing::Intset => integer(&mut self.rest, self.width).map(StoredElement::Number),
            Packing::Zipmap => {
                let element = zipmap_element(&mut self.rest, self.is_value);
                self.is_value = !self.is_value;
                element
            }
        }
    }

    /// Reads the next element, which must be a number.
    #[inline]
    pub(super) fn number(&mut self) -> Option<i64> {
        match self.stored()? {
            StoredElement::Number(number) => Some(number),
            StoredElement::Text(text) => parse_i64(text),
        }
    }
}

#[inline]
fn listpack_element<'a>(rest: &mut &'a [u8]) -> Option<StoredElement<'a>> {
    let before = rest.len();
    let first = *rest.split_off_first()?;
    let element = match first {
        0..0x80 => StoredElement::Number(first.into()),
        0x80..0xc0 => bytes(rest, (first & 0x3f).into())?,
        0xc0..0xe0 => {
            // The number has 13 bits, and the highest is its sign.
            let number = with_next(first & 0x1f, rest)? as i64;
            StoredElement::Number(if number < 0x1000 { number } else { number - 0x2000 })
        }
        0xe0..0xf0 => {
            let length = with_next(first & 0x0f, rest)?;
            bytes(rest, length)?
        }
        0xf0 => {
            let length = u32::from_le_bytes(*take_array(rest)?);
            bytes(rest, length as usize)?
        }
        0xf1 => StoredElement::Number(integer(rest, 2)?),
        0xf2 => StoredElement::Number(integer(rest, 3)?),
        0xf3 => StoredElement::Number(integer(rest, 4)?),
        0xf4 => StoredElement::Number(integer(rest, 8)?),
        _ => return None,
    };
    // Skip the element's trailing size, which serves readers that iterate backwards.
    // It has digits of 7 bits. Redis 7 begins some sizes with a needless 0; later servers do not.
    let digits = (before - rest.len()).ilog2() as usize / 7 + 1;
    let width = digits + usize::from(digits > 1 && rest.first() == Some(&0));
    rest.split_off(..width)?;
    Some(element)
}

fn ziplist_element<'a>(rest: &mut &'a [u8]) -> Option<StoredElement<'a>> {
    // Skip the previous element's size, which serves readers that iterate backwards.
    match *rest.split_off_first()? {
        END => return None,
        0xfe => drop(take_array::<4>(rest)?),
        _ => {}
    }
    let first = *rest.split_off_first()?;
    Some(match first {
        0..0x40 => bytes(rest, first.into())?,
        0x40..0x80 => {
            let length = with_next(first & 0x3f, rest)?;
            bytes(rest, length)?
        }
        0x80 => {
            let length = u32::from_be_bytes(*take_array(rest)?);
            bytes(rest, length as usize)?
        }
        0xc0 => StoredElement::Number(integer(rest, 2)?),
        0xd0 => StoredElement::Number(integer(rest, 4)?),
        0xe0 => StoredElement::Number(integer(rest, 8)?),
        0xf0 => StoredElement::Number(integer(rest, 3)?),
        0xfe => StoredElement::Number(integer(rest, 1)?),
        // The low bits of the first byte hold a number from 0 to 12, plus one.
        0xf1..=0xfd => StoredElement::Number(i64::from(first & 0x0f) - 1),
        _ => return None,
    })
}

fn zipmap_element<'a>(rest: &mut &'a [u8], is_value: bool) -> Option<StoredElement<'a>> {
    let length = match *rest.split_off_first()? {
        END => return None,
        0xfe => u32::from_le_bytes(*take_array(rest)?) as usize,
        short => short.into(),
    };
    // Unused bytes may follow a value. Their number comes before it.
    let unused = if is_value { *rest.split_off_first()? } else { 0 };
    let element = bytes(rest, length)?;
    rest.split_off(..usize::from(unused))?;
    Some(element)
}

fn take_array<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

fn bytes<'a>(rest: &mut &'a [u8], length: usize) -> Option<StoredElement<'a>> {
    rest.split_off(..length).map(StoredElement::Text)
}

/// A number whose high bits are `high`, and whose low ones are the next byte.
fn with_next(high: u8, rest: &mut &[u8]) -> Option<usize> {
    Some(usize::from(high) << 8 | usize::from(*rest.split_off_first()?))
}

/// Reads a signed number of 1 to 8 bytes, the lowest first.
fn integer(rest: &mut &[u8], width: usize) -> Option<i64> {
    let bytes = rest.split_off(..width)?;
    let is_negative = bytes.last()? & 0x80 != 0;
    let mut all = [if is_negative { 0xff } else { 0 }; 8];
    all[..width].copy_from_slice(bytes);
    Some(i64::from_le_bytes(all))
}
