//! BITFIELD: integers of any width within a string.

use tombolo_data::Transaction;

use super::bits::{bit, length_if_announcing, parse_offset, set_bit};
use crate::{
    commands::arguments::parse_integer,
    protocol::{Args, Failure, Reply, parse_i64},
    spec::{Access, CommandResult},
};

/// Width of an integer, and its sign.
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

pub(super) fn bitfield_ro(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    if parse_operations(args)?.iter().any(|operation| !matches!(operation.step, FieldAction::Get)) {
        return Err(Failure::other("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    bitfield(txn, args, reply)
}

pub(super) fn bitfield(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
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

/// Executes operations on a string that is long enough for them, and writes their replies.
/// Returns true if one has changed it, or has written to it after it `has_grown`.
fn apply_operations(
    operations: Vec<FieldOperation>,
    value: &mut [u8],
    reply: &mut Reply,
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

/// A BITFIELD whose operations are all GET needs no write access. Each of them has three words.
pub(super) fn bitfield_access(args: Args<'_>) -> Access {
    let only_gets = args.from(2).step_by(3).all(|arg| arg.eq_ignore_ascii_case(b"get"));
    if only_gets { Access::READ } else { Access::BOTH }
}
