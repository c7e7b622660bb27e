//! Strings and lengths. A string can also be a number or compressed.

use tombolo_core::MAX_RECORD;
use tombolo_data::Meter;

use crate::protocol::{Failure, parse_i64};

pub(super) type Bytes = Vec<u8>;

/// The part of a dump that is still to be read.
pub(super) struct Input<'a> {
    pub(super) rest: &'a [u8],
    /// Size of a string that was not unpacked, because it is larger than any value.
    too_large: Option<usize>,
    meter: Option<&'a Meter>,
}

impl<'a> Input<'a> {
    pub(super) fn new(dump: &'a [u8], meter: Option<&'a Meter>) -> Input<'a> {
        Input { rest: dump, too_large: None, meter }
    }

    /// Returns the error if reading has failed because of the size of a string.
    pub(super) fn check_size(&self) -> Result<(), Failure> {
        self.too_large.map_or(Ok(()), |size| Err(Failure::TooLarge { size, limit: MAX_RECORD }))
    }
}

/// Writes a string without compression. Redis compresses long strings, but no reader requires that.
pub(super) fn write_string(out: &mut Bytes, value: &[u8]) {
    match parse_i64(value).map(|number| (i8::try_from(number), i16::try_from(number), number)) {
        // Numbers are stored in as few bytes as possible. The prefix says how many.
        Some((Ok(number), ..)) => out.extend([0xc0, number as u8]),
        Some((_, Ok(number), _)) => {
            out.push(0xc1);
            out.extend(number.to_le_bytes());
        }
        Some((.., number)) if i32::try_from(number).is_ok() => {
            out.push(0xc2);
            out.extend((number as i32).to_le_bytes());
        }
        _ => {
            write_length(out, value.len() as u64);
            out.extend_from_slice(value);
        }
    }
}

pub(super) fn write_length(out: &mut Bytes, length: u64) {
    // The highest two bits of the first byte say how many bits the length has.
    match length {
        ..0x40 => out.push(length as u8),
        0x40..0x4000 => out.extend((length as u16 | 0x4000).to_be_bytes()),
        0x4000..=0xffff_ffff => {
            out.push(0x80);
            out.extend((length as u32).to_be_bytes());
        }
        _ => {
            out.push(0x81);
            out.extend(length.to_be_bytes());
        }
    }
}

pub(super) fn read_string(input: &mut Input<'_>) -> Option<Bytes> {
    let rest = &mut input.rest;
    let number = match read_prefix(rest)? {
        Prefix::Length(length) => {
            return rest.split_off(..usize::try_from(length).ok()?).map(<[u8]>::to_vec);
        }
        Prefix::Special(0) => i64::from(i8::from_le_bytes(*take(rest)?)),
        Prefix::Special(1) => i64::from(i16::from_le_bytes(*take(rest)?)),
        Prefix::Special(2) => i64::from(i32::from_le_bytes(*take(rest)?)),
        // A string compressed with LZF: its length in the file, then its real length.
        Prefix::Special(3) => {
            let packed = usize::try_from(read_length(rest)?).ok()?;
            let length = usize::try_from(read_length(rest)?).ok()?;
            let packed = rest.split_off(..packed)?;
            // A string can expand almost a hundredfold.
            if length > MAX_RECORD {
                input.too_large = Some(length);
                return None;
            }
            let is_allowed = input.meter.is_none_or(|meter| meter.take(length as u64 / 4, length));
            return is_allowed.then(|| unpack(packed, length))?;
        }
        Prefix::Special(_) => return None,
    };
    Some(number.to_string().into_bytes())
}

pub(super) fn read_length(rest: &mut &[u8]) -> Option<u64> {
    match read_prefix(rest)? {
        Prefix::Length(length) => Some(length),
        Prefix::Special(_) => None,
    }
}

/// Prefix of an encoded string.
enum Prefix {
    Length(u64),
    /// The string has another form: a number, or compressed.
    Special(u8),
}

fn read_prefix(rest: &mut &[u8]) -> Option<Prefix> {
    let first = *rest.split_off_first()?;
    let low = u64::from(first & 0x3f);
    // The highest two bits tell the forms apart.
    Some(match first >> 6 {
        0 => Prefix::Length(low),
        1 => Prefix::Length(low << 8 | u64::from(*rest.split_off_first()?)),
        3 => Prefix::Special(first & 0x3f),
        _ if first == 0x80 => Prefix::Length(u32::from_be_bytes(*take(rest)?).into()),
        _ if first == 0x81 => Prefix::Length(u64::from_be_bytes(*take(rest)?)),
        _ => return None,
    })
}

pub(super) fn take<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

/// Unpacks a string that was compressed by LZF: runs of new bytes, and references to earlier ones.
fn unpack(mut packed: &[u8], length: usize) -> Option<Bytes> {
    let mut out = Vec::new();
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
            // Copy byte by byte, because a back-reference may overlap the bytes that it produces.
            (from..from + count + 2).for_each(|at| out.push(out[at]));
        }
        // A few bytes can expand enormously, so stop as soon as the announced length is exceeded.
        if out.len() > length {
            return None;
        }
    }
    (out.len() == length).then_some(out)
}
