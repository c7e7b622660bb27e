//! Reads the fields of a frame, and describes what is wrong with an invalid one.
//!
//! A peer may send any bytes. Every method of [`FieldReader`] therefore checks the remaining
//! length, and takes the name of its field for the error. For example, a ping that is one byte
//! short gives "cannot read a frame (ping): sent: the frame ends too early". `write.rs` has the
//! matching encoders.

use crate::write::Tags;

/// A cursor over the unread bytes of a frame. It also knows the frame's name, for errors.
pub(crate) struct FieldReader<'a> {
    rest: &'a [u8],
    frame: &'static str,
}

impl<'a> FieldReader<'a> {
    pub(crate) fn new(frame: &'static str, rest: &'a [u8]) -> FieldReader<'a> {
        FieldReader { rest, frame }
    }

    /// Sets the name of the frame that errors mention, once its kind is known.
    pub(crate) fn name_frame(&mut self, frame: &'static str) -> &mut Self {
        self.frame = frame;
        self
    }

    pub(crate) fn error(&self, field: &'static str, problem: DecodeProblem) -> DecodeError {
        DecodeError { frame: self.frame, field, problem }
    }

    /// The error for a value that the protocol does not define for `field`.
    pub(crate) fn unknown(&self, field: &'static str, value: impl Into<u64>) -> DecodeError {
        self.error(field, DecodeProblem::Unknown(value.into()))
    }

    /// Refuses a list of `count` items if that is more than `limit`.
    pub(crate) fn check_count(
        &self,
        field: &'static str,
        count: usize,
        limit: usize,
    ) -> DecodeResult<()> {
        if count > limit {
            Err(self.error(field, DecodeProblem::TooManyItems { count, limit }))
        } else {
            Ok(())
        }
    }

    /// Returns the number of unread bytes.
    pub(crate) fn left(&self) -> usize {
        self.rest.len()
    }

    #[inline]
    pub(crate) fn take(&mut self, field: &'static str, length: usize) -> DecodeResult<&'a [u8]> {
        let Some((taken, rest)) = self.rest.split_at_checked(length) else {
            return Err(self.error(field, DecodeProblem::Truncated));
        };
        self.rest = rest;
        Ok(taken)
    }

    pub(crate) fn chunk<const N: usize>(
        &mut self,
        field: &'static str,
    ) -> DecodeResult<&'a [u8; N]> {
        let Some((taken, rest)) = self.rest.split_first_chunk::<N>() else {
            return Err(self.error(field, DecodeProblem::Truncated));
        };
        self.rest = rest;
        Ok(taken)
    }

    pub(crate) fn array<const N: usize>(&mut self, field: &'static str) -> DecodeResult<[u8; N]> {
        self.chunk(field).copied()
    }

    #[inline]
    pub(crate) fn u8(&mut self, field: &'static str) -> DecodeResult<u8> {
        self.array::<1>(field).map(|[byte]| byte)
    }

    pub(crate) fn u16(&mut self, field: &'static str) -> DecodeResult<u16> {
        self.array(field).map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self, field: &'static str) -> DecodeResult<u32> {
        self.array(field).map(u32::from_le_bytes)
    }

    #[inline]
    pub(crate) fn u64(&mut self, field: &'static str) -> DecodeResult<u64> {
        self.array(field).map(u64::from_le_bytes)
    }

    /// Reads a variable-length number: groups of seven bits, lowest first (LEB128). Accepts only
    /// the shortest form.
    #[inline]
    pub(crate) fn varint(&mut self, field: &'static str) -> DecodeResult<u64> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8(field)?;
            let group = u64::from(byte & 0x7f);
            // Reject bits beyond the 64th, and a trailing zero group, which the shortest form
            // omits.
            if (group << shift) >> shift != group || (byte == 0 && shift > 0) {
                return Err(self.error(field, DecodeProblem::Varint));
            }
            number |= group << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(self.error(field, DecodeProblem::Varint))
    }

    /// Reads a variable-length number, and fails unless it fits into `T`.
    pub(crate) fn narrow_varint<T: TryFrom<u64>>(
        &mut self,
        field: &'static str,
    ) -> DecodeResult<T> {
        let number = self.varint(field)?;
        T::try_from(number).map_err(|_| self.unknown(field, number))
    }

    /// Reads a byte that stands for one of the values in `tags`.
    pub(crate) fn tag<T: Clone>(&mut self, field: &'static str, tags: Tags<T>) -> DecodeResult<T> {
        let tag = self.u8(field)?;
        let found = tags.iter().find(|(known, _)| *known == tag);
        found.map(|(_, value)| value.clone()).ok_or_else(|| self.unknown(field, tag))
    }

    /// Reads a length and that number of bytes.
    #[inline]
    pub(crate) fn bytes(&mut self, field: &'static str) -> DecodeResult<&'a [u8]> {
        let length = self.varint(field)?;
        // A length beyond `usize` fails like any other length that exceeds the frame.
        self.take(field, usize::try_from(length).unwrap_or(usize::MAX))
    }

    /// Reads a string of at most `limit` bytes. For strings that end up in logs.
    pub(crate) fn short_string(
        &mut self,
        field: &'static str,
        limit: usize,
    ) -> DecodeResult<String> {
        let string = str::from_utf8(self.bytes(field)?)
            .map_err(|_| self.error(field, DecodeProblem::Utf8))?;
        let length = string.len();
        if length > limit {
            return Err(self.error(field, DecodeProblem::Length { length, limit }));
        }
        Ok(string.to_owned())
    }

    pub(crate) fn flag(&mut self, field: &'static str) -> DecodeResult<bool> {
        self.tag(field, &[(0, false), (1, true)])
    }

    /// Reads the count of a list whose items each take at least `min_item_bytes`. Fails if the rest
    /// of the frame is too short for that many.
    pub(crate) fn count(
        &mut self,
        field: &'static str,
        min_item_bytes: usize,
    ) -> DecodeResult<usize> {
        let count = self.varint(field)?;
        match usize::try_from(count) {
            // Bound the count by the remaining bytes, so that a small frame cannot reserve memory
            // for millions of items.
            Ok(items) if items <= self.rest.len() / min_item_bytes => Ok(items),
            _ => Err(self.error(field, DecodeProblem::Count { count })),
        }
    }

    /// Reads a list of items. Each takes at least `min_item_bytes` bytes.
    ///
    /// The memory reserved in advance never exceeds the size of the frame, even if the decoded
    /// items are much larger than their encoding.
    pub(crate) fn list<T>(
        &mut self,
        field: &'static str,
        min_item_bytes: usize,
        mut item: impl FnMut(&mut FieldReader<'a>) -> DecodeResult<T>,
    ) -> DecodeResult<Vec<T>> {
        let count = self.count(field, min_item_bytes)?;
        // A peer may claim any count, so reserve no more memory than the frame has bytes left.
        let affordable = self.rest.len() / size_of::<T>().max(1);
        let mut items = Vec::with_capacity(count.min(affordable));
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Lets another decoder `read` from the rest of the frame. It must advance the slice past what
    /// it consumes.
    pub(crate) fn through<T>(&mut self, read: impl FnOnce(&mut &'a [u8]) -> T) -> T {
        read(&mut self.rest)
    }

    /// Takes the rest of the frame.
    pub(crate) fn remainder(&mut self) -> &'a [u8] {
        core::mem::take(&mut self.rest)
    }

    /// Fails unless the whole frame has been read.
    pub(crate) fn end(&self) -> DecodeResult<()> {
        // Reject surplus bytes, so that each message has exactly one encoding.
        match self.rest.len() {
            0 => Ok(()),
            left => Err(self.error("end", DecodeProblem::Trailing(left))),
        }
    }
}

pub(crate) type DecodeResult<T> = Result<T, DecodeError>;

/// The error for a frame that cannot be decoded. No part of the frame was applied. The link should
/// be closed, because its two ends do not agree on the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot read a frame ({frame}): {field}: {problem}")]
pub struct DecodeError {
    /// Kind of the frame, as it is called in the documentation.
    pub frame: &'static str,
    /// The field with the error.
    pub field: &'static str,
    /// The problem with the field.
    pub problem: DecodeProblem,
}

/// What is wrong with a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeProblem {
    /// The frame ends inside the field.
    #[error("the frame ends too early")]
    Truncated,
    /// The field announces more items than the rest of the frame can contain.
    #[error("it announces {count} items, more than the rest of the frame can hold")]
    Count {
        /// Announced number of items.
        count: u64,
    },
    /// A variable-length number that exceeds 64 bits, or is not in its shortest form.
    #[error("it is not a number of at most 64 bits in its shortest form")]
    Varint,
    /// A value that the protocol does not define for this field.
    #[error("the value {0} is unknown")]
    Unknown(u64),
    /// A sequence number or start time that is implausibly large.
    #[error("{0} is larger than any value that a node can have reached")]
    Implausible(u64),
    /// A string that is not UTF-8.
    #[error("it is not UTF-8")]
    Utf8,
    /// A name or address that could move a terminal's cursor, or forge a line of a log.
    #[error("it has control characters")]
    Control,
    /// An invalid table name.
    #[error("it cannot be the name of a table")]
    TableName,
    /// A string above the length limit.
    #[error("it has {length} bytes, more than the {limit} allowed")]
    Length {
        /// Length of the string.
        length: usize,
        /// Maximum length in bytes.
        limit: usize,
    },
    /// A list with too many items.
    #[error("it has {count} items, more than the {limit} allowed")]
    TooManyItems {
        /// Number of items.
        count: usize,
        /// Maximum number of items.
        limit: usize,
    },
    /// A conflict policy with an invalid name among its arguments, so that the policy's text would
    /// not parse back to the same policy.
    #[error("a name in it is empty, or has a character that is not allowed in a policy")]
    Policy,
    /// An invalid set of dots, which is sent as a Roaring bitmap.
    #[error("it is not a well-formed set")]
    Set,
    /// Items that are not in ascending order.
    #[error("its items are not in ascending order")]
    Order,
    /// A field that the encoder would have left out or shortened. It is refused so that each
    /// message has only one encoding.
    #[error("it is not in its shortest form")]
    Redundant,
    /// A frame of ops whose decoded records would take more memory than the receiver allows.
    #[error("they take at least {size} bytes, more than the receiver allows")]
    Expands {
        /// Total bytes of the records, up to and including the one that exceeds the limit.
        size: usize,
    },
    /// Surplus bytes after the last field, with their count.
    #[error("{0} bytes are left over")]
    Trailing(usize),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write;

    fn varint(bytes: &[u8]) -> DecodeResult<u64> {
        let mut reader = FieldReader::new("test", bytes);
        let number = reader.varint("number")?;
        reader.end().map(|()| number)
    }

    #[test]
    fn extreme_numbers_are_read_as_they_were_written() {
        let edges = (0..64).flat_map(|shift| [1u64 << shift, (1 << shift) - 1, u64::MAX >> shift]);
        for number in edges {
            let mut out = Vec::new();
            write::varint(&mut out, number);
            assert_eq!(varint(&out), Ok(number));
        }
    }

    #[test]
    fn a_number_has_exactly_one_encoding_and_at_most_64_bits() {
        let problem = |bytes: &[u8]| varint(bytes).map_err(|error| error.problem);
        assert_eq!(problem(&[0x80, 0x00]), Err(DecodeProblem::Varint));
        assert_eq!(problem(&[0xff; 10]), Err(DecodeProblem::Varint));
        let mut largest = [0xff; 10];
        largest[9] = 0x02;
        assert_eq!(problem(&largest), Err(DecodeProblem::Varint));
        largest[9] = 0x01;
        assert_eq!(problem(&largest), Ok(u64::MAX));
        assert_eq!(problem(&[0x80]), Err(DecodeProblem::Truncated));
    }

    #[test]
    fn an_impossible_count_is_refused_before_any_allocation() {
        let mut out = Vec::new();
        write::varint(&mut out, u64::MAX >> 1);
        out.extend_from_slice(&[0; 100]);
        let read = FieldReader::new("test", &out).list("items", 1, |reader| reader.u64("item"));
        let count = u64::MAX >> 1;
        assert_eq!(read.unwrap_err().problem, DecodeProblem::Count { count });
    }
}
