//! GETRANGE and SETRANGE: parts of values.

use tombolo::AtomicError;
use tombolo::raw::{AtomicOp, AtomicResult, Edit, Expect, Expiry, Transaction};

use super::{
    super::{
        failure::Failure, number::parse_i64, parser::Args, pending::refusal, reply::Reply,
        session::Session,
    },
    CommandResult, Flow, Slow,
    records::Records,
    strings,
};

/// Maximum length of a value that SETRANGE creates in a transaction, regardless of the node's
/// settings.
const MOST: usize = 64 << 20;

pub(crate) fn getrange(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let start = parse_i64(args.at(2)).ok_or(Failure::NotInteger)?;
    let end = parse_i64(args.at(3)).ok_or(Failure::NotInteger)?;
    let found = records.read(args.at(1), |found| {
        reply.bulk(found.map_or(&[], |record| part(record.value, start, end)));
        found.is_some()
    })?;
    records.looked_up(found);
    Ok(Flow::Next)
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

/// Arguments of SETRANGE.
pub(crate) struct SetRange {
    key: Vec<u8>,
    offset: usize,
    bytes: Vec<u8>,
}

pub(crate) fn setrange(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let limit = session.shared.settings.max_value;
    let Some(range) = SetRange::parse(args, limit)? else {
        return strings::strlen(session, args, reply);
    };
    Ok(Flow::Slow(Slow::SetRange(Box::new(range))))
}

/// SETRANGE in a transaction.
pub(crate) fn setrange_inside(
    transaction: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // An empty range changes nothing, and replies with the present length.
    let Some(range) = SetRange::parse(args, MOST)? else {
        return strings::strlen(transaction, args, reply);
    };
    let held = transaction.read(&range.key, |found| found.map(|it| it.value.to_vec()))?;
    reply.count(range.length_over(held.as_deref()));
    transaction.execute(&range.over(held.as_deref()))?;
    Ok(Flow::Next)
}

impl SetRange {
    /// Parses SETRANGE. Returns `None` if there is nothing to write.
    fn parse(args: Args<'_>, limit: usize) -> Result<Option<SetRange>, Failure> {
        let offset = parse_i64(args.at(2)).ok_or(Failure::NotInteger)?;
        let offset =
            usize::try_from(offset).map_err(|_| Failure::other("ERR offset is out of range"))?;
        let bytes = args.at(3);
        if bytes.is_empty() {
            return Ok(None);
        }
        let size = offset.saturating_add(bytes.len());
        if size > limit {
            return Err(Failure::TooLarge { size, limit });
        }
        Ok(Some(SetRange { key: args.at(1).to_vec(), offset, bytes: bytes.to_vec() }))
    }

    /// Returns the length of the value once the range is written into `held`.
    fn length_over(&self, held: Option<&[u8]>) -> usize {
        held.map_or(0, <[u8]>::len).max(self.offset + self.bytes.len())
    }

    /// Returns an operation that writes the range into `held`, provided that the key still holds
    /// `held`.
    fn over(&self, held: Option<&[u8]>) -> AtomicOp {
        let mut value = held.unwrap_or_default().to_vec();
        let end = self.offset + self.bytes.len();
        value.resize(value.len().max(end), 0);
        value[self.offset..end].copy_from_slice(&self.bytes);
        AtomicOp {
            key: self.key.clone(),
            // The leader writes only if the value is still the one that was read.
            expect: held.map_or(Expect::Absent, |held| Expect::Value(held.into())),
            edit: Edit::Put { value: value.into(), expiry: Expiry::Keep },
            tell_previous: false,
        }
    }
}

/// Replaces the value with a modified copy. Retries if another client has changed the value
/// meanwhile.
pub(crate) async fn write_now(
    session: &mut Session,
    range: SetRange,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let ack = session.shared.settings.ack;
    let timeout = session.shared.settings.ack_timeout;
    let mut held = session.table.get(&range.key).map(|value| (*value).into());
    // An attempt fails only if another client's write succeeded, so some client always makes
    // progress.
    loop {
        let op = range.over(held.as_deref());
        let length = range.length_over(held.as_deref());
        let result = session.table.execute(op, ack, timeout).await;
        session.leader_answered(&result);
        match result {
            Ok((_, AtomicResult::Done(_))) => {
                reply.count(length);
                return Ok(());
            }
            // The answer carries the current value, so the next attempt needs no read.
            Ok((_, AtomicResult::Unmet(holds))) => held = holds,
            Err(AtomicError::Timeout(lacking)) => {
                return Err(Failure::Other(refusal(&lacking, timeout)));
            }
            Err(error) => return Err(error.into()),
        }
    }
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
