//! GETRANGE, SETRANGE and APPEND: parts of strings.

use tombolo_data::Transaction;

use super::get::strlen;
use crate::{
    commands::arguments::parse_integer,
    protocol::{Args, Failure, Reply},
    spec::CommandResult,
};

pub(super) fn getrange(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let start = parse_integer(args.at(2))?;
    let end = parse_integer(args.at(3))?;
    let used = |length| byte_range(length, start, end).len();
    Ok(txn.string_part(args.at(1), used, |text| {
        let value = text.map_or(&[][..], |text| text.bytes());
        reply.bulk(&value[byte_range(value.len(), start, end)]);
    })?)
}

/// The bytes from `start` to `end`, both included. Negative numbers count from the end.
fn byte_range(length: usize, start: i64, end: i64) -> std::ops::Range<usize> {
    // Check before clamping: if both offsets lie before the first byte, both would become 0.
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let length = length as i64;
    let from_front = |offset: i64| if offset < 0 { (length + offset).max(0) } else { offset };
    let start = from_front(start);
    let end = from_front(end).min(length - 1);
    if start > end { 0..0 } else { start as usize..end as usize + 1 }
}

pub(super) fn setrange(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let offset = usize::try_from(parse_integer(args.at(2))?);
    let offset = offset.map_err(|_| Failure::other("ERR offset is out of range"))?;
    let bytes = args.at(3);
    // An empty range changes nothing, and does not create the key.
    if bytes.is_empty() {
        return strlen(txn, args, reply);
    }
    let end = offset.saturating_add(bytes.len());

    reply.count(txn.update(
        args.at(1),
        |_| offset..end,
        |value| {
            value[offset..end].copy_from_slice(bytes);
            value.len()
        },
    )?);
    txn.announce(b'$', "setrange", args.at(1));
    Ok(())
}

pub(super) fn append(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    reply.count(txn.append(args.at(1), args.at(2))?);
    txn.announce(b'$', "append", args.at(1));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::byte_range;

    #[test]
    fn parts_are_those_of_redis() {
        let cases = [
            (0, 3, "This"),
            (-3, -1, "ing"),
            (0, -1, "This is a string"),
            (10, 100, "string"),
            (-100, 3, "This"),
            (5, 3, ""),
            (-1, -5, ""),
            (16, 20, ""),
            (-100, -100, "T"),
            (i64::MIN, i64::MAX, "This is a string"),
        ];
        for (start, end, expected) in cases {
            let found = &b"This is a string"[byte_range(16, start, end)];
            assert_eq!(found, expected.as_bytes(), "{start} {end}");
        }
        assert!(byte_range(0, 0, -1).is_empty());
    }
}
