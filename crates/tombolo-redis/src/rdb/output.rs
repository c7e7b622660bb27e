//! Writing strings, lengths, and the elements of listpacks.

use super::dialect::Dialect;
use super::format::PACKED_END;
use crate::protocol::parse_i64;

/// Writes a string without compression. Redis compresses long strings, but no reader requires that.
pub(super) fn write_string(out: &mut Vec<u8>, value: &[u8]) {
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

pub(super) fn write_length(out: &mut Vec<u8>, length: u64) {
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

/// The elements of a listpack that is being built.
pub(super) struct Listpack {
    dialect: Dialect,
    bytes: Vec<u8>,
    count: usize,
}

impl Listpack {
    pub(super) fn new(dialect: Dialect) -> Listpack {
        Listpack { dialect, bytes: Vec::new(), count: 0 }
    }

    pub(super) fn number(&mut self, number: i64) {
        match number {
            0..0x80 => self.push(&[number as u8], &[]),
            _ if i16::try_from(number).is_ok() => self.push(&[0xf1], &number.to_le_bytes()[..2]),
            _ if i32::try_from(number).is_ok() => self.push(&[0xf3], &number.to_le_bytes()[..4]),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(super) fn string(&mut self, bytes: &[u8]) {
        let [lowest, second, third, highest] = (bytes.len() as u32).to_le_bytes();
        match bytes.len() {
            ..0x40 => self.push(&[0x80 | lowest], bytes),
            0x40..0x1000 => self.push(&[0xe0 | second, lowest], bytes),
            _ => self.push(&[0xf0, lowest, second, third, highest], bytes),
        }
    }

    #[inline(always)]
    fn push(&mut self, prefix: &[u8], content: &[u8]) {
        self.bytes.extend_from_slice(prefix);
        self.bytes.extend_from_slice(content);
        // The size follows in digits of 7 bits. All but the first have their highest bit set.
        let size = prefix.len() + content.len();
        let early = usize::from(self.dialect.pads_sizes);
        let limits = [127, 16_383 - early, 2_097_151 - early];
        let width = 1 + limits.iter().filter(|max| size > **max).count();
        for index in 0..width {
            let digit = (size >> (7 * (width - 1 - index))) as u8 & 0x7f;
            self.bytes.push(if index == 0 { digit } else { digit | 0x80 });
        }
        self.count += 1;
    }

    /// Writes the elements of `self`, then those of `rest`, as one string.
    pub(super) fn write_with(&self, rest: &Listpack, out: &mut Vec<u8>) {
        // The header has 6 bytes, and the end has one.
        let size = 7 + self.bytes.len() + rest.bytes.len();
        write_length(out, size as u64);
        out.extend((size as u32).to_le_bytes());
        // The highest count means that readers have to count themselves.
        out.extend(u16::try_from(self.count + rest.count).unwrap_or(u16::MAX).to_le_bytes());
        out.extend_from_slice(&self.bytes);
        out.extend_from_slice(&rest.bytes);
        out.push(PACKED_END);
    }
}
