//! Reads the building blocks of RDB values: lengths, strings, times and packed collections.
//!
//! The input is untrusted. For example, ten bytes can announce a string of 500 MB, and a compressed
//! string can expand almost a hundredfold. So [`Input`] allocates a string in steps while its bytes
//! arrive, limits its length, and charges decompression to the transaction's meter.

use std::io::{self, Read};

use tombolo_data::{Bytes, Meter};

use super::format::PACKED_END as END;
use crate::protocol::parse_i64;

/// Maximum number of bytes that are allocated for a string before they have been read.
const MAX_PREALLOCATION: u64 = 1 << 20;

/// Length of the longest string that is read without an allocation.
const MAX_SHORT_STRING: usize = 38;

/// Reason why a file cannot be read. `at` is the number of bytes that were read.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of a variant says what it means")]
pub enum ReadError {
    #[error(transparent)]
    Io(io::Error),
    #[error("it is not an RDB file: it does not start with REDIS or VALKEY")]
    NotRdb,
    #[error("it is damaged near byte {at}")]
    Damaged { at: u64 },
    #[error("it is incomplete or damaged: it ends unexpectedly after byte {at}")]
    Truncated { at: u64 },
    #[error("it is damaged: its checksum is wrong")]
    Checksum,
    #[error("it has a string of {size} bytes near byte {at}, which is more than Redis allows")]
    TooLarge { at: u64, size: u64 },
    /// The rest of the file cannot be read, because the length of `what` is unknown.
    #[error("it cannot be read beyond byte {at}, where it has {what}")]
    Unreadable { at: u64, what: String },
}

/// A file or a dump that is being read.
pub(super) struct Input<'m, R> {
    pub(super) source: R,
    /// Version of the format.
    pub(super) version: u16,
    /// Number of bytes that were read.
    pub(super) position: u64,
    /// Length of the longest string that is accepted.
    pub(super) max_string_len: u64,
    pub(super) meter: Option<&'m Meter>,
}

/// Prefix of an encoded string.
enum Prefix {
    Length(u64),
    /// The string is stored as an integer (0 to 2), or is compressed (3).
    Special(u8),
}

impl<R: Read> Input<'_, R> {
    pub(super) fn damaged(&self) -> ReadError {
        ReadError::Damaged { at: self.position }
    }

    pub(super) fn unreadable(&self, what: String) -> ReadError {
        ReadError::Unreadable { at: self.position, what }
    }

    /// Turns the `None` of a failed check into [`ReadError::Damaged`] at the current position.
    #[inline(always)]
    pub(super) fn valid<T>(&self, checked: Option<T>) -> Result<T, ReadError> {
        checked.ok_or_else(|| self.damaged())
    }

    /// Counts an allocation that may be far larger than its input against the transaction's limits
    /// of work and memory. If a limit is reached, this reports the input as damaged. The executor
    /// then replaces that error by the error for the limit.
    pub(super) fn charge(&self, bytes: usize) -> Result<(), ReadError> {
        let is_allowed = self.meter.is_none_or(|meter| meter.take(bytes as u64 / 4, bytes));
        self.valid(is_allowed.then_some(()))
    }

    #[inline(always)]
    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), ReadError> {
        self.source.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => ReadError::Truncated { at: self.position },
            _ => ReadError::Io(error),
        })?;
        self.position += bytes.len() as u64;
        Ok(())
    }

    #[inline(always)]
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    #[inline(always)]
    pub(super) fn byte(&mut self) -> Result<u8, ReadError> {
        self.array().map(|[byte]| byte)
    }

    /// Reads `length` bytes. A bogus length fails at the end of the input, and allocates no more.
    pub(super) fn bytes(&mut self, length: u64) -> Result<Vec<u8>, ReadError> {
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < length {
            let read = bytes.len();
            if read as u64 >= self.max_string_len {
                return Err(ReadError::TooLarge { at: self.position, size: length });
            }
            bytes.resize(read + (length - read as u64).min(MAX_PREALLOCATION) as usize, 0);
            self.fill(&mut bytes[read..])?;
        }
        Ok(bytes)
    }

    /// Reads milliseconds since the Unix epoch. -1 stands for no time.
    pub(super) fn time(&mut self) -> Result<Option<u64>, ReadError> {
        let millis = i64::from_le_bytes(self.array()?);
        Ok((millis != -1).then(|| u64::try_from(millis).unwrap_or(0)))
    }

    pub(super) fn length(&mut self) -> Result<u64, ReadError> {
        match self.prefix()? {
            Prefix::Length(length) => Ok(length),
            Prefix::Special(_) => Err(self.damaged()),
        }
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> Result<(), ReadError> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Reads a count, followed by that many items.
    pub(super) fn many<E: From<ReadError>>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        // Each item takes at least one byte, so a bogus count fails at the end of the input.
        (0..self.length()?).try_for_each(|_| read(self))
    }

    pub(super) fn string(&mut self) -> Result<Vec<u8>, ReadError> {
        let prefix = self.prefix()?;
        self.string_after(prefix)
    }

    /// Like [`Input::string`], but allocates nothing for a short string.
    #[inline]
    pub(super) fn element(&mut self) -> Result<Bytes<'static>, ReadError> {
        match self.prefix()? {
            Prefix::Length(length) if length <= MAX_SHORT_STRING as u64 => {
                let bytes = &mut [0; MAX_SHORT_STRING][..length as usize];
                self.fill(bytes)?;
                Ok(Bytes::copied(bytes))
            }
            prefix => self.string_after(prefix).map(Bytes::from),
        }
    }

    fn string_after(&mut self, prefix: Prefix) -> Result<Vec<u8>, ReadError> {
        let number = match prefix {
            Prefix::Length(length) => return self.bytes(length),
            Prefix::Special(0) => i32::from(i8::from_le_bytes(self.array()?)),
            Prefix::Special(1) => i32::from(i16::from_le_bytes(self.array()?)),
            Prefix::Special(2) => i32::from_le_bytes(self.array()?),
            Prefix::Special(3) => return self.compressed(),
            Prefix::Special(_) => return Err(self.damaged()),
        };
        Ok(itoa::Buffer::new().format(number).into())
    }

    /// Reads a string that is compressed with LZF: its length in the file, then its real length.
    fn compressed(&mut self) -> Result<Vec<u8>, ReadError> {
        let packed_size = self.length()?;
        let size = self.length()?;
        let packed = self.bytes(packed_size)?;
        // Check the announced size first, because a string can expand almost a hundredfold.
        if size > self.max_string_len {
            return Err(ReadError::TooLarge { at: self.position, size });
        }
        self.charge(size as usize)?;
        self.valid(unpack(&packed, size as usize))
    }

    #[inline(always)]
    fn prefix(&mut self) -> Result<Prefix, ReadError> {
        let first = self.byte()?;
        let low = u64::from(first & 0x3f);
        // The highest two bits tell the forms apart.
        Ok(match first >> 6 {
            0 => Prefix::Length(low),
            1 => Prefix::Length(low << 8 | u64::from(self.byte()?)),
            3 => Prefix::Special(first & 0x3f),
            _ if first == 0x80 => Prefix::Length(u32::from_be_bytes(self.array()?).into()),
            _ if first == 0x81 => Prefix::Length(u64::from_be_bytes(self.array()?)),
            _ => return Err(self.damaged()),
        })
    }
}

/// Unpacks a string that was compressed by LZF: runs of new bytes, and references to earlier ones.
fn unpack(mut packed: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(length.min(MAX_PREALLOCATION as usize));
    while let Some(&control) = packed.split_off_first() {
        let control = usize::from(control);
        if control < 0x20 {
            out.extend_from_slice(packed.split_off(..=control)?);
        } else {
            let mut count = control >> 5;
            // A count of 7 is the maximum, and means that the next byte is added to it.
            if count == 7 {
                count += usize::from(*packed.split_off_first()?);
            }
            let back = (control & 0x1f) << 8 | usize::from(*packed.split_off_first()?);
            let from = out.len().checked_sub(back + 1)?;
            // A back-reference may overlap the bytes that it produces, and so repeat them.
            let end = out.len() + count + 2;
            while out.len() < end {
                out.extend_from_within(from..out.len().min(from + end - out.len()));
            }
        }
        // A few bytes can expand enormously, so stop as soon as the announced length is exceeded.
        if out.len() > length {
            return None;
        }
    }
    (out.len() == length).then_some(out)
}

// ---- Packed collections -------------------------------------------------------------------------
//
// Redis keeps a small collection in one string, and writes that string to a file as it is.

/// The bytes of an element. A number is converted to its decimal digits.
pub(super) type Element<'a> = Bytes<'a>;

/// An element in the form in which it is stored.
enum StoredElement<'a> {
    Number(i64),
    Text(&'a [u8]),
}

/// The encodings in which Redis packs a small collection into one string.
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
    // Skip the element's trailing size, which serves readers that iterate backwards. The size takes
    // one byte for each 7 bits. Redis 7 begins some sizes with a needless zero byte, and later
    // servers do not.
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
