//! GET and the other commands that read a whole string.

use tombolo_data::{Text, Transaction, Value};

use super::condition::Comparison;
use crate::{
    commands::deadline::ExpiryUnit,
    protocol::{Args, Failure, Reply},
    spec::CommandResult,
};

pub(super) fn get(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    Ok(txn.string(args.at(1), |text| reply.bulk_or_null(text.map(Text::bytes)))?)
}

pub(super) fn mget(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.array(args.len() - 1);
    for key in args.from(1) {
        txn.whole_value(key, |value| match value {
            Value::String(text) => reply.bulk(text.bytes()),
            // As in Redis, a key of another type counts as missing.
            _ => reply.null(),
        });
    }
    Ok(())
}

pub(super) fn strlen(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    reply.count(txn.string_part(
        args.at(1),
        |_| 0,
        |text| text.map_or(0, |text| text.bytes().len()),
    )?);
    Ok(())
}

/// Change of the expiry by GETEX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewExpiry<'a> {
    Unchanged,
    Never,
    At(ExpiryUnit, &'a [u8]),
}

impl<'a> NewExpiry<'a> {
    fn parse(args: Args<'a>) -> Result<NewExpiry<'a>, Failure> {
        let mut new = NewExpiry::Unchanged;
        let mut remaining = args.from(2);
        while let Some(arg) = remaining.next() {
            // As in Redis an option may be repeated, but not combined with another one.
            new = match (new, ExpiryUnit::from_arg(arg)) {
                (NewExpiry::At(..), None) => return Err(Failure::Syntax),
                (_, None) if arg.eq_ignore_ascii_case(b"persist") => NewExpiry::Never,
                (NewExpiry::At(other, _), Some(kind)) if other != kind => {
                    return Err(Failure::Syntax);
                }
                (NewExpiry::Unchanged | NewExpiry::At(..), Some(kind)) => {
                    NewExpiry::At(kind, remaining.next().ok_or(Failure::Syntax)?)
                }
                _ => return Err(Failure::Syntax),
            };
        }
        Ok(new)
    }
}

pub(super) fn getex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let new = NewExpiry::parse(args)?;
    let found = txn.string(args.at(1), |text| {
        reply.bulk_or_null(text.map(Text::bytes));
        text.map(Text::expires)
    })?;
    // Redis validates the expiry only if the key exists.
    let Some(before) = found else { return Ok(()) };
    let after = match new {
        NewExpiry::Unchanged => before,
        NewExpiry::Never => None,
        NewExpiry::At(kind, time) => Some(kind.parse_positive(time, txn.now(), args)?),
    };
    // A write that changes nothing would only keep the client waiting for other nodes.
    if after != before {
        txn.set_expiry(args.at(1), after)?;
    }
    match new {
        NewExpiry::At(..) => txn.announce(b'g', "expire", args.at(1)),
        NewExpiry::Never if before.is_some() => txn.announce(b'g', "persist", args.at(1)),
        _ => {}
    }
    Ok(())
}

pub(super) fn getdel(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    get(txn, args, reply)?;
    delete_if(txn, args.at(1), true).map(drop)
}

/// Deletes a key if a condition `is_met`. Returns true if it has deleted one.
fn delete_if(txn: &mut Transaction<'_>, key: &[u8], is_met: bool) -> Result<bool, Failure> {
    let is_deleted = is_met && txn.delete_owned(key)?;
    if is_deleted {
        txn.announce(b'g', "del", key);
    }
    Ok(is_deleted)
}

pub(super) fn delex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let compare = |value: Value<'_>| match value {
        Value::Missing => Ok(false),
        Value::String(text) => {
            let refusal =
                || Failure::other("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
            Comparison::from_arg(args.at(2)).ok_or_else(refusal)?.is_met(text.bytes(), args.at(3))
        }
        _ => Err(Failure::other("ERR Key should be of string type if conditions are specified")),
    };
    let is_met = match args.len() {
        2 => true,
        4 => txn.whole_value(args.at(1), compare)?,
        _ => return Err(Failure::Arity("delex")),
    };
    reply.integer(delete_if(txn, args.at(1), is_met)?.into());
    Ok(())
}

pub(super) fn delifeq(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let is_met = txn.string(args.at(1), |text| text.map(Text::bytes) == Some(args.at(2)))?;
    reply.integer(delete_if(txn, args.at(1), is_met)?.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{ExpiryUnit, NewExpiry};
    use crate::protocol::with_args;

    #[test]
    fn options_of_getex_are_those_of_redis() {
        with_args("getex k EX 10 ex 20", |args| {
            assert_eq!(NewExpiry::parse(args).unwrap(), NewExpiry::At(ExpiryUnit::Seconds, b"20"));
        });
        with_args("getex k persist PERSIST", |args| {
            assert_eq!(NewExpiry::parse(args).unwrap(), NewExpiry::Never);
        });
        for line in ["ex", "ex 1 px 1", "persist ex 1", "ex 1 persist", "keepttl", "nx"] {
            let refusal = with_args(&format!("getex k {line}"), |args| {
                NewExpiry::parse(args).unwrap_err().to_string()
            });
            assert_eq!(refusal, "ERR syntax error", "{line}");
        }
    }
}
