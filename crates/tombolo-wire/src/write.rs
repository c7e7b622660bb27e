//! Appends the fields of a frame to a buffer. Integers of a fixed size are little-endian. `read.rs`
//! has the matching decoders.

/// A table of the byte that stands for each value of an enum. The encoder and the decoder use the
/// same table.
pub(crate) type Tags<T> = &'static [(u8, T)];

/// Writes a variable-length number: groups of seven bits, lowest first (LEB128).
#[inline]
pub(crate) fn varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        // The highest bit says that another group follows.
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[inline]
pub(crate) fn count(out: &mut Vec<u8>, count: usize) {
    varint(out, count as u64);
}

pub(crate) fn u16(out: &mut Vec<u8>, number: u16) {
    out.extend_from_slice(&number.to_le_bytes());
}

pub(crate) fn u32(out: &mut Vec<u8>, number: u32) {
    out.extend_from_slice(&number.to_le_bytes());
}

#[inline]
pub(crate) fn u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

/// Writes a length and the bytes.
#[inline]
pub(crate) fn bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    count(out, bytes.len());
    out.extend_from_slice(bytes);
}

pub(crate) fn string(out: &mut Vec<u8>, string: &str) {
    bytes(out, string.as_bytes());
}

/// Writes the number of items, and each of them.
pub(crate) fn list<T>(out: &mut Vec<u8>, items: &[T], item: impl Fn(&mut Vec<u8>, &T)) {
    count(out, items.len());
    items.iter().for_each(|each| item(out, each));
}

/// Writes the byte that stands for `value` in `tags`.
pub(crate) fn tag<T: PartialEq>(out: &mut Vec<u8>, tags: Tags<T>, value: &T) {
    let (tag, _) = tags.iter().find(|(_, known)| known == value).expect("every value has a tag");
    out.push(*tag);
}

pub(crate) fn flag(out: &mut Vec<u8>, flag: bool) {
    out.push(u8::from(flag));
}
