//! GETRANGE, SETRANGE and APPEND: parts of strings.

use tombolo_data::Transaction;

use super::get::strlen;
use crate::{
    commands::arguments::{check_length, parse_integer},
    protocol::{Args, Failure, Reply},
    spec::Done,
};

pub(super) fn getrange(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let start = parse_integer(args.at(2))?;
    let end = parse_integer(args.at(3))?;
    Ok(at.string(args.at(1), |text| {
        reply.bulk(text.map_or(&[], |it| part(it.bytes(), start, end)))
    })?)
}

/// The bytes from `start` to `end`, both included. Negative numbers count from the end.
fn part(value: &[u8], start: i64, end: i64) -> &[u8] {
    // Check before clamping: if both offsets lie before the first byte, both would become 0.
    if start < 0 && end < 0 && start > end {
        return &[];
    }
    let length = value.len() as i64;
    let from_front = |place: i64| if place < 0 { (length + place).max(0) } else { place };
    let start = from_front(start);
    let end = from_front(end).min(length - 1);
    if start > end { &[] } else { &value[start as usize..=end as usize] }
}

pub(super) fn setrange(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let offset = usize::try_from(parse_integer(args.at(2))?);
    let offset = offset.map_err(|_| Failure::other("ERR offset is out of range"))?;
    let bytes = args.at(3);
    // An empty range changes nothing, and does not create the key.
    if bytes.is_empty() {
        return strlen(at, args, reply);
    }
    let end = offset.saturating_add(bytes.len());
    check_length(end)?;
    reply.count(at.update(args.at(1), |value| {
        value.resize(value.len().max(end), 0);
        value[offset..end].copy_from_slice(bytes);
        value.len()
    })?);
    Ok(())
}

pub(super) fn append(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.count(at.update(args.at(1), |value| {
        value.extend_from_slice(args.at(2));
        value.len()
    })?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::part;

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
            let found = part(b"This is a string", start, end);
            assert_eq!(found, expected.as_bytes(), "{start} {end}");
        }
        assert_eq!(part(b"", 0, -1), b"");
    }
}
