//! The bitmap commands, which treat a string as an array of bits.
//!
//! Bit 0 is the highest bit of the first byte, so `SETBIT k 9 1` on a missing key stores the bytes
//! `00 40`. A write beyond the end pads the string with zeros.
//!
//! A bitmap is replicated as one string, so two concurrent changes of different bits cannot be
//! merged. That is why the leader runs `SETBIT` and `BITFIELD`.

use std::ops::Range;

use tombolo_data::{StringValue, Transaction};

use super::arguments::{parse_integer, ranks};
use crate::protocol::{Args, Failure, ReplyBuffer, parse_i64};
use crate::spec::Run::Data;
use crate::spec::{Access, CommandResult, FAST, Keys, LEADER, ONE, READ, Spec, WRITE, command};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("setbit", 4, WRITE | LEADER, ONE, "key offset value",
        "Sets a bit, and returns its old value.", Data(setbit))
        .reveals_content(),
    command("getbit", 3, READ | FAST, ONE, "key offset",
        "Returns the value of a bit.", Data(getbit)),
    command("bitcount", -2, READ, ONE, "key [start end [BYTE|BIT]]",
        "Counts the bits that are set.", Data(bitcount)),
    command("bitpos", -3, READ, ONE, "key bit [start [end [BYTE|BIT]]]",
        "Returns the position of the first bit with a value.", Data(bitpos)),
    command("bitop", -4, WRITE, Keys(2, -1, 1),
        "AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE destkey key [key ...]",
        "Combines strings bit by bit.", Data(bitop))
        .needs(Access::WRITE, Access::READ),
    command("bitfield", -2, WRITE | LEADER, ONE,
        "key [GET encoding offset|[OVERFLOW WRAP|SAT|FAIL] SET encoding offset value|INCRBY \
         encoding offset increment ...]",
        "Reads and writes integers of any width.", Data(bitfield))
        .needs_by(bitfield_access),
    command("bitfield_ro", -2, READ | FAST, ONE,
        "key [GET encoding offset [GET encoding offset ...]]",
        "Reads integers of any width.", Data(bitfield_ro)),
];

// ---- SETBIT, GETBIT, BITCOUNT, BITPOS and BITOP -------------------------------------------------

/// Maximum number of bits in a Redis string.
const MAX_BITS: i64 = 1 << 32;

fn parse_offset(text: &[u8]) -> Result<usize, Failure> {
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
fn bit(value: &[u8], index: usize) -> bool {
    value.get(index / 8).is_some_and(|byte| byte >> (7 - index % 8) & 1 == 1)
}

fn set_bit(value: &mut [u8], index: usize, bit: bool) {
    let mask = 1 << (7 - index % 8);
    if bit {
        value[index / 8] |= mask;
    } else {
        value[index / 8] &= !mask;
    }
}

/// Returns the length of a string, so that the caller can tell whether its write makes the string
/// grow. Redis sends a keyspace notification for such a write even if no bit changes. Returns 0
/// without a lookup if the transaction creates no notifications.
fn length_if_announcing(txn: &mut Transaction<'_>, key: &[u8]) -> usize {
    let length = |text: Option<StringValue<'_>>| text.map_or(0, |text| text.bytes().len());
    if txn.is_announcing() { txn.string_part(key, |_| 0, length).unwrap_or(0) } else { 0 }
}

fn setbit(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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

fn getbit(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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

fn bitcount(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    // Check the arguments first, so that wrong ones are an error even if the key is missing.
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
        // The optional fifth argument, BYTE or BIT, gives the unit of the range.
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

fn bitpos(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    parse_integer(args.at(2))?;
    let wanted = parse_bit(args.at(2), "ERR The bit argument must be 1 or 0.")?;
    // Check the arguments first, so that wrong ones are an error even if the key is missing.
    find_bit(&[], wanted, args, drop)?;
    let meter = txn.meter().cloned();
    // The search usually ends early. So count its work against the transaction's limit afterwards,
    // and only for the bits that were searched.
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

/// Returns the reply of `BITPOS` for a string, and calls `passed` with the number of bits that it
/// has searched.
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

fn bitop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let name = args.at(1).to_ascii_uppercase();
    let refuse = |sources| {
        let name = String::from_utf8_lossy(&name);
        Err(Failure::Other(format!("ERR BITOP {name} must be called with {sources}.")))
    };
    // `fold` combines all sources but the first, and `finish` then combines the first source with
    // that result. For example, DIFF is `first & !(second | third)`.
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
    // For ONE: the bits that are set in more than one source.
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

// ---- BITFIELD: integers of any width within a string --------------------------------------------

/// The type of an integer in a `BITFIELD`, such as `u8` or `i16`.
#[derive(Clone, Copy)]
struct IntegerType {
    signed: bool,
    width: u32,
}

/// Behaviour when a result does not fit into its integer type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

enum FieldAction {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

/// One BITFIELD operation, with the type and offset of its integer.
struct FieldOperation {
    kind: IntegerType,
    offset: usize,
    step: FieldAction,
}

impl IntegerType {
    fn parse(text: &[u8]) -> Result<IntegerType, Failure> {
        let refusal = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                       supported but i64 is.";
        // Replies are signed 64-bit integers, which cannot hold every `u64`.
        let (signed, max) = match text.first() {
            Some(b'i' | b'I') => (true, 64),
            Some(b'u' | b'U') => (false, 63),
            _ => return Err(Failure::other(refusal)),
        };
        let width = parse_i64(&text[1..]).filter(|width| (1..=max).contains(width));
        let width = width.ok_or_else(|| Failure::other(refusal))? as u32;
        Ok(IntegerType { signed, width })
    }

    /// The lowest and the greatest value.
    fn range(self) -> (i128, i128) {
        match self.signed {
            true => (-(1 << (self.width - 1)), (1 << (self.width - 1)) - 1),
            false => (0, (1 << self.width) - 1),
        }
    }

    /// Wraps a number into the range of this integer type.
    fn wrap(self, value: i128) -> i64 {
        let size = 1_i128 << self.width;
        let wrapped = value.rem_euclid(size);
        let greatest = self.range().1;
        (if wrapped > greatest { wrapped - size } else { wrapped }) as i64
    }

    fn read(self, value: &[u8], offset: usize) -> i64 {
        let bits = offset..offset + self.width as usize;
        let number = bits.fold(0_i128, |number, index| number << 1 | i128::from(bit(value, index)));
        self.wrap(number)
    }

    fn write(self, value: &mut [u8], offset: usize, number: i64) {
        for bit_index in 0..self.width {
            let index = offset + (self.width - 1 - bit_index) as usize;
            set_bit(value, index, number >> bit_index & 1 == 1);
        }
    }

    /// The value to store for a number; `None` if it is out of range and must not be stored.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i64> {
        let (lowest, greatest) = self.range();
        match overflow {
            _ if (lowest..=greatest).contains(&number) => Some(number as i64),
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(number.clamp(lowest, greatest) as i64),
            Overflow::Fail => None,
        }
    }
}

/// Parses an offset: a number of bits, or with `#` a number of integers of this width.
fn parse_field_offset(text: &[u8], kind: IntegerType) -> Result<usize, Failure> {
    let Some(number) = text.strip_prefix(b"#") else { return parse_offset(text) };
    let offset = parse_i64(number).and_then(|number| number.checked_mul(kind.width.into()));
    // An overflow becomes -1, which is refused like any offset out of range.
    parse_offset(offset.unwrap_or(-1).to_string().as_bytes())
}

fn parse_operations(args: Args<'_>) -> Result<Vec<FieldOperation>, Failure> {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut remaining = args.from(2);
    while let Some(arg) = remaining.next() {
        let first = remaining.next().ok_or(Failure::Syntax)?;
        let name = arg.to_ascii_lowercase();
        // OVERFLOW is not an operation: it sets the behaviour of all later operations.
        if name == b"overflow" {
            overflow = match first.to_ascii_lowercase().as_slice() {
                b"wrap" => Overflow::Wrap,
                b"sat" => Overflow::Saturate,
                b"fail" => Overflow::Fail,
                _ => return Err(Failure::other("ERR Invalid OVERFLOW type specified")),
            };
            continue;
        }
        let takes_value = match name.as_slice() {
            b"get" => false,
            b"set" | b"incrby" => true,
            _ => return Err(Failure::Syntax),
        };
        let offset_arg = remaining.next().ok_or(Failure::Syntax)?;
        let value = if takes_value { remaining.next().ok_or(Failure::Syntax)? } else { b"0" };
        let kind = IntegerType::parse(first)?;
        let offset = parse_field_offset(offset_arg, kind)?;
        let value = parse_integer(value)?;
        let step = match name.as_slice() {
            b"get" => FieldAction::Get,
            b"set" => FieldAction::Set(value, overflow),
            _ => FieldAction::Add(value, overflow),
        };
        operations.push(FieldOperation { kind, offset, step });
    }
    Ok(operations)
}

fn bitfield_ro(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    if parse_operations(args)?.iter().any(|operation| !matches!(operation.step, FieldAction::Get)) {
        return Err(Failure::other("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    bitfield(txn, args, reply)
}

fn bitfield(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let operations = parse_operations(args)?;
    // As in Redis, the string also grows for an operation that then fails by an overflow.
    let written = operations.iter().filter(|operation| !matches!(operation.step, FieldAction::Get));
    let start = written.clone().map(|it| it.offset / 8).min().unwrap_or(0);
    let end = written.map(|it| (it.offset + it.kind.width as usize).div_ceil(8)).max();
    reply.array(operations.len());
    let Some(end) = end else {
        return Ok(txn.string_part(
            args.at(1),
            |_| 0,
            |text| {
                let value = text.map_or(&[][..], |text| text.bytes());
                operations.iter().for_each(|it| reply.integer(it.kind.read(value, it.offset)));
            },
        )?);
    };
    let length = length_if_announcing(txn, args.at(1));
    let change = |value: &mut [u8]| apply_operations(operations, value, reply, length < end);
    if txn.update(args.at(1), |_| start..end, change)? {
        txn.announce(b'$', "setbit", args.at(1));
    }
    Ok(())
}

/// Applies the operations to a string that is long enough for them, and writes their replies.
///
/// Returns true if the command needs a keyspace notification. That is the case if an integer has
/// changed, or if the caller has lengthened the string (`has_grown`) and any write has succeeded.
fn apply_operations(
    operations: Vec<FieldOperation>,
    value: &mut [u8],
    reply: &mut ReplyBuffer,
    has_grown: bool,
) -> bool {
    let mut has_changed = false;
    for FieldOperation { kind, offset, step } in operations {
        let before = kind.read(value, offset);
        let (after, shown) = match step {
            FieldAction::Get => {
                reply.integer(before);
                continue;
            }
            FieldAction::Set(number, overflow) => {
                // As in Redis, a negative number is reinterpreted as a large unsigned one.
                let number = match kind.signed {
                    true => i128::from(number),
                    false => i128::from(number as u64),
                };
                (kind.fit(number, overflow), before)
            }
            FieldAction::Add(by, overflow) => {
                // In 128 bits the sum of two integers of 64 bits cannot overflow.
                let after = kind.fit(i128::from(before) + i128::from(by), overflow);
                (after, after.unwrap_or(0))
            }
        };
        let Some(after) = after else {
            reply.null();
            continue;
        };
        kind.write(value, offset, after);
        reply.integer(shown);
        has_changed |= has_grown || after != before;
    }
    has_changed
}

/// Returns the permission that a `BITFIELD` needs: only read permission if all its operations are
/// `GET`. Each `GET` takes three arguments.
fn bitfield_access(args: Args<'_>) -> Access {
    let only_gets = args.from(2).step_by(3).all(|arg| arg.eq_ignore_ascii_case(b"get"));
    if only_gets { Access::READ } else { Access::BOTH }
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
