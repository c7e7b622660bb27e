//! Strings as arrays of bits: SETBIT, GETBIT, BITCOUNT, BITPOS and BITOP.

use std::ops::Range;

use tombolo_data::{Text, Transaction};

use crate::{
    commands::arguments::{parse_integer, ranks},
    protocol::{Args, Failure, Reply, parse_i64},
    spec::CommandResult,
};

/// Maximum number of bits in a Redis string.
const MAX_BITS: i64 = 1 << 32;

pub(super) fn parse_offset(text: &[u8]) -> Result<usize, Failure> {
    let offset = parse_i64(text).filter(|offset| (0..MAX_BITS).contains(offset));
    let text = "ERR bit offset is not an integer or out of range";
    offset.map(|offset| offset as usize).ok_or_else(|| Failure::other(text))
}

fn parse_bit(text: &[u8], refusal: &str) -> Result<bool, Failure> {
    match parse_i64(text) {
        Some(0) => Ok(false),
        Some(1) => Ok(true),
        _ => Err(Failure::other(refusal)),
    }
}

/// The bit with an index, counted from the highest bit of the first byte.
pub(super) fn bit(value: &[u8], index: usize) -> bool {
    value.get(index / 8).is_some_and(|byte| byte >> (7 - index % 8) & 1 == 1)
}

pub(super) fn set_bit(value: &mut [u8], index: usize, bit: bool) {
    let mask = 1 << (7 - index % 8);
    if bit {
        value[index / 8] |= mask;
    } else {
        value[index / 8] &= !mask;
    }
}

/// Returns the length of a string, if that decides an announcement: growth counts as a change.
pub(super) fn length_if_announcing(txn: &mut Transaction<'_>, key: &[u8]) -> usize {
    let length = |text: Option<Text<'_>>| text.map_or(0, |text| text.bytes().len());
    if txn.is_announcing() { txn.string_part(key, |_| 0, length).unwrap_or(0) } else { 0 }
}

pub(super) fn setbit(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let index = parse_offset(args.at(2))?;
    let new = parse_bit(args.at(3), "ERR bit is not an integer or out of range")?;
    let length = length_if_announcing(txn, args.at(1));
    let old = txn.update(
        args.at(1),
        |_| index / 8..index / 8 + 1,
        |value| {
            let old = bit(value, index);

            set_bit(value, index, new);
            old
        },
    )?;
    if old != new || length <= index / 8 {
        txn.announce(b'$', "setbit", args.at(1));
    }
    reply.integer(old.into());
    Ok(())
}

pub(super) fn getbit(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let index = parse_offset(args.at(2))?;
    let is_set = txn.string_part(
        args.at(1),
        |_| 1,
        |text| text.is_some_and(|text| bit(text.bytes(), index)),
    )?;
    reply.integer(is_set.into());
    Ok(())
}

/// Parses the unit of a range. Returns true for BIT, and false for BYTE, the default.
fn counts_bits(arg: Option<&[u8]>) -> Result<bool, Failure> {
    match arg.map(<[u8]>::to_ascii_lowercase).as_deref() {
        None | Some(b"byte") => Ok(false),
        Some(b"bit") => Ok(true),
        _ => Err(Failure::Syntax),
    }
}

/// Returns the range of bits between two positions. As in Redis, an end before the string's
/// beginning is clamped to position 0.
fn bits(start: i64, end: i64, count_bits: bool, length: usize) -> Range<usize> {
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let units = if count_bits { length * 8 } else { length };
    let end = if end < 0 { end.max(-(units as i64)) } else { end };
    let found = ranks(start, end, units);
    if count_bits { found } else { found.start * 8..found.end * 8 }
}

pub(super) fn bitcount(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // Wrong arguments are an error whatever the key holds.
    bitcount_range(0, args)?;
    let used = |length| bitcount_range(length, args).map_or(0, |bits| bits.len() / 8);
    let count =
        |value: &[u8]| bitcount_range(value.len(), args).map(|bits| count_ones(value, bits));
    reply.count(
        txn.string_part(args.at(1), used, |text| text.map_or(Ok(0), |it| count(it.bytes())))??,
    );
    Ok(())
}

/// Returns the bits that BITCOUNT counts in a string of `length` bytes.
fn bitcount_range(length: usize, args: Args<'_>) -> Result<Range<usize>, Failure> {
    Ok(match args.len() {
        2 => 0..length * 8,
        // The optional fifth word, BYTE or BIT, gives the unit of the range.
        4 | 5 => {
            let start = parse_integer(args.at(2))?;
            let end = parse_integer(args.at(3))?;
            bits(start, end, counts_bits(args.get(4))?, length)
        }
        _ => return Err(Failure::Syntax),
    })
}

fn count_ones(value: &[u8], within: Range<usize>) -> usize {
    // Whole bytes are counted at once, and the bits before and after them one by one.
    let first = within.start.next_multiple_of(8).min(within.end);
    let last = (within.end / 8 * 8).max(first);
    let ones = |bits: Range<usize>| bits.filter(|index| bit(value, *index)).count();
    let bytes = value.get(first / 8..last / 8).unwrap_or_default();
    let in_full_bytes: u32 = bytes.iter().map(|byte| byte.count_ones()).sum();
    ones(within.start..first) + in_full_bytes as usize + ones(last..within.end)
}

pub(super) fn bitpos(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    parse_integer(args.at(2))?;
    let wanted = parse_bit(args.at(2), "ERR The bit argument must be 1 or 0.")?;
    // Wrong arguments are an error whatever the key holds.
    find_bit(&[], wanted, args, drop)?;
    let meter = txn.meter().cloned();
    // The search mostly ends early, so it is charged afterwards.
    let charge = |bits: usize| meter.iter().for_each(|meter| _ = meter.spend(bits as u64 / 64));
    reply.integer(txn.string_part(
        args.at(1),
        |_| 0,
        |text| match text {
            Some(text) => find_bit(text.bytes(), wanted, args, charge),
            // A missing key counts as a string of zero bits.
            None => Ok(if wanted { -1 } else { 0 }),
        },
    )??);
    Ok(())
}

/// Returns the answer of BITPOS for a string. `passed` gets the number of bits that were searched.
fn find_bit(
    value: &[u8],
    wanted: bool,
    args: Args<'_>,
    passed: impl Fn(usize),
) -> Result<i64, Failure> {
    if args.len() > 6 {
        return Err(Failure::Syntax);
    }
    let start = args.get(3).map_or(Ok(0), parse_integer)?;
    let count_bits = counts_bits(args.get(5))?;
    let end = args.get(4).map(parse_integer).transpose()?;
    let within = bits(start, end.unwrap_or(-1), count_bits, value.len());
    let is_empty = within.is_empty();
    let end_of_value = within.end;
    let skipped = if wanted { 0 } else { u8::MAX };
    let mut index = within.start;
    while index < end_of_value && bit(value, index) != wanted {
        // Skip whole bytes that do not contain the wanted bit.
        let is_skipped = index.is_multiple_of(8) && value[index / 8] == skipped;
        index += if is_skipped { 8 } else { 1 };
    }
    passed(index - within.start);
    Ok(match index < end_of_value {
        true => index as i64,
        // If no end is given, the string counts as padded with zeros.
        false if !wanted && end.is_none() && !is_empty => end_of_value as i64,
        false => -1,
    })
}

pub(super) fn bitop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let name = args.at(1).to_ascii_uppercase();
    let refuse = |sources| {
        let name = String::from_utf8_lossy(&name);
        Err(Failure::Other(format!("ERR BITOP {name} must be called with {sources}.")))
    };
    // Each source but the first is folded into the result. The first joins at the end.
    type Fold = fn(u8, u8) -> u8;
    let or: Fold = |one, other| one | other;
    let (fold, finish): (Fold, Fold) = match (name.as_slice(), args.len() - 3) {
        (b"AND", 1) | (b"OR" | b"ONE", _) => (or, or),
        (b"AND", _) => (|one, other| one & other, |first, rest| first & rest),
        (b"XOR", _) => (|one, other| one ^ other, |first, rest| first ^ rest),
        (b"NOT", 1) => (or, |first, _| !first),
        (b"NOT", _) => return refuse("a single source key"),
        (b"DIFF" | b"DIFF1" | b"ANDOR", 1) => return refuse("at least two source keys"),
        (b"DIFF", _) => (or, |first, rest| first & !rest),
        (b"DIFF1", _) => (or, |first, rest| !first & rest),
        (b"ANDOR", _) => (or, |first, rest| first & rest),
        _ => return Err(Failure::Syntax),
    };
    let mut result = args.get(4).map_or(Ok(None), |key| txn.get(key))?.unwrap_or_default();
    // The bits that more than one source has.
    let mut several = Vec::new();
    // Read the sources one at a time, because many large values together could fill the memory.
    for (key, operation) in
        args.from(5.min(args.len())).map(|key| (key, fold)).chain([(args.at(3), finish)])
    {
        let mut value = txn.get(key)?.unwrap_or_default();
        // The shorter operand is padded with zeros.
        let length = result.len().max(value.len());
        txn.charge(length as u64 / 8, length)?;
        result.resize(length, 0);
        value.resize(length, 0);
        if name == b"ONE" {
            several.resize(length, 0);
            several.iter_mut().zip(result.iter().zip(&value)).for_each(|(it, (a, b))| *it |= a & b);
        }
        result.iter_mut().zip(value).for_each(|(rest, source)| *rest = operation(source, *rest));
    }
    result.iter_mut().zip(several).for_each(|(byte, several)| *byte &= !several);
    txn.delete_stored(args.at(2))?;
    if !result.is_empty() {
        txn.put(args.at(2), &result, None)?;
    }
    txn.announce(b'o', "overwritten", args.at(2));
    txn.announce(b'$', "set", args.at(2));
    reply.count(result.len());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{bit, count_ones, set_bit};

    #[test]
    fn bits_are_counted_from_the_highest() {
        let mut value = vec![0; 3];
        set_bit(&mut value, 0, true);
        set_bit(&mut value, 15, true);
        assert_eq!(value, [0x80, 0x01, 0]);
        assert!(bit(&value, 15) && !bit(&value, 14) && !bit(&value, 99));
        let value = [0xff; 4];
        for start in 0..32 {
            for end in start..=32 {
                assert_eq!(count_ones(&value, start..end), end - start);
            }
        }
    }
}
