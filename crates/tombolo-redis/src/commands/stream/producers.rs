//! Idempotent producers: the options IDMP and IDMPAUTO of XADD, XCFGSET and XIDMPRECORD.

use std::borrow::Cow;

use tombolo_data::{Message, Remembering, Transaction};
use xxhash_rust::xxh3::Xxh3Default;

use super::ids::{existing_stream, is_keyword, parse_id};
use crate::{
    commands::arguments::parse_integer,
    protocol::{Args, Failure, Reply},
    spec::CommandResult,
};

/// The producer of a message, and the name that it gives. Without one, the content names it.
#[derive(Clone, Copy)]
pub(super) struct IdempotencyOption<'a> {
    pub(super) producer: &'a [u8],
    name: Option<&'a [u8]>,
}

impl<'a> IdempotencyOption<'a> {
    /// Parses the option at the word `index`, if it is one of these. Also returns its number of words.
    pub(super) fn parse(
        args: Args<'a>,
        index: usize,
    ) -> Result<Option<(IdempotencyOption<'a>, usize)>, Failure> {
        let (option, idempotency) = match (args.get(index + 1), args.get(index + 2)) {
            (Some(producer), _) if is_keyword(args.at(index), "idmpauto") => {
                ("IDMPAUTO", IdempotencyOption { producer, name: None })
            }
            (Some(producer), name @ Some(_)) if is_keyword(args.at(index), "idmp") => {
                ("IDMP", IdempotencyOption { producer, name })
            }
            _ => return Ok(None),
        };
        let empty = match idempotency {
            IdempotencyOption { producer: [], .. } => "producer",
            IdempotencyOption { name: Some([]), .. } => "idempotent",
            _ => return Ok(Some((idempotency, 2 + usize::from(idempotency.name.is_some())))),
        };
        Err(Failure::Other(format!("ERR syntax error, {option} requires a non-empty {empty} ID")))
    }

    /// Returns the name of the message with these fields. Their order makes no difference.
    ///
    /// Dumps have the names, so this is the one that Redis computes on x86-64.
    pub(super) fn name<'f>(self, mut fields: impl Iterator<Item = &'f [u8]>) -> Cow<'a, [u8]> {
        self.name.map(Cow::Borrowed).unwrap_or_else(|| {
            let mut sums = [0_u64; 2];
            let mut xors = [0_u64; 2];
            while let Some((name, value)) = fields.next().zip(fields.next()) {
                let mut hasher = Xxh3Default::new();
                let length = (name.len() as u64).to_le_bytes();
                [name, &length, value].into_iter().for_each(|part| hasher.update(part));
                let hash = hasher.digest128();
                for (half, bits) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
                    sums[half] = sums[half].wrapping_add(bits);
                    xors[half] ^= bits;
                }
            }
            let halves = [0, 1].map(|half| sums[half] ^ xors[1 - half].rotate_left(1));
            halves.map(u64::to_le_bytes).concat().into()
        })
    }
}

pub(super) fn xcfgset(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let before = existing_stream(txn, args.at(1))?.remembering();
    let limits = [("IDMP-DURATION", 86_400, "seconds"), ("IDMP-MAXSIZE", 10_000, "entries")];
    let mut given = [None; 2];
    let mut remaining = args.from(2);
    while let Some(arg) = remaining.next() {
        let index = limits.iter().position(|(name, ..)| is_keyword(arg, name));
        let (index, value) = index.zip(remaining.next()).ok_or(Failure::Syntax)?;
        let (name, max, unit) = limits[index];
        if given[index].is_some() {
            return Err(Failure::Other(format!("ERR {name} specified multiple times")));
        }
        let value = parse_integer(value)?;
        if !(1..=max).contains(&value) {
            return Err(Failure::Other(format!("ERR {name} must be between 1 and {max} {unit}")));
        }
        given[index] = Some(value.cast_unsigned());
    }
    if given == [None; 2] {
        return Err(Failure::other("ERR At least one parameter must be specified"));
    }
    let seconds = given[0].unwrap_or(before.seconds);
    let messages = given[1].unwrap_or(before.messages);
    txn.stream_mut(args.at(1))?.set_remembering(Remembering { seconds, messages })?;
    reply.ok();
    Ok(())
}

pub(super) fn xidmprecord(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let [key, producer, name] = [1, 2, 3].map(|index| args.at(index));
    let stream = existing_stream(txn, key)?;
    let id = parse_id(args.at(4))?;
    for (arg, what) in [(producer, "producer"), (name, "idempotent")] {
        if arg.is_empty() {
            return Err(Failure::Other(format!("ERR {what} ID must be non-empty")));
        }
    }
    stream.get(id).ok_or_else(|| Failure::other("ERR No such message in stream"))?;
    drop(stream);
    txn.stream_mut(key)?.remember(Message { producer, name }, id)?;
    reply.ok();
    Ok(())
}
