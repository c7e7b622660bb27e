//! Numbers in groups of seven bits, the lowest first (LEB128), as postcard encodes them.
//!
//! Every `XADD` decodes and encodes the record of its run, which has 17 numbers. Going through
//! serde takes twice as long for that, so runs and links are written with these functions.

/// Appends `number` to `bytes`.
#[inline(always)]
pub(super) fn push_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Takes a number from the front of `bytes`. Returns `None` if the number is cut off or too long.
#[inline(always)]
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}
