//! Commands on the value of a key, except those that only set it.

use tombolo::raw::Change;

use super::{
    super::{failure::Failure, parser::Args, reply::Reply},
    CommandResult, Flow,
    expiry::Expiry,
    records::Records,
};

pub(crate) fn get(records: &mut impl Records, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    read_value(records, args.at(1), reply)?;
    Ok(Flow::Next)
}

pub(crate) fn mget(records: &mut impl Records, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.array(args.len() - 1);
    for key in args.from(1) {
        read_value(records, key, reply)?;
        // An overflowed reply is replaced by an error, so stop reading.
        if reply.has_overflowed() {
            break;
        }
    }
    Ok(Flow::Next)
}

pub(crate) fn strlen(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let length = records.read(args.at(1), |found| found.map_or(0, |it| it.value.len()))?;
    reply.count(length);
    Ok(Flow::Next)
}

/// Change of the expiry by GETEX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewExpiry<'a> {
    Unchanged,
    Never,
    At(Expiry, &'a [u8]),
}

impl<'a> NewExpiry<'a> {
    fn parse(args: Args<'a>) -> Result<NewExpiry<'a>, Failure> {
        let mut new = NewExpiry::Unchanged;
        let mut words = args.from(2);
        while let Some(word) = words.next() {
            // As in Redis an option may be repeated, but not combined with another one.
            new = match (new, Expiry::from_word(word)) {
                (NewExpiry::At(..), None) => return Err(Failure::Syntax),
                (_, None) if word.eq_ignore_ascii_case(b"persist") => NewExpiry::Never,
                (NewExpiry::At(other, _), Some(kind)) if other != kind => {
                    return Err(Failure::Syntax);
                }
                (NewExpiry::Unchanged | NewExpiry::At(..), Some(kind)) => {
                    NewExpiry::At(kind, words.next().ok_or(Failure::Syntax)?)
                }
                _ => return Err(Failure::Syntax),
            };
        }
        Ok(new)
    }
}

pub(crate) fn getex(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let now = records.now();
    let key = args.at(1);
    let expires = match NewExpiry::parse(args)? {
        NewExpiry::Unchanged => {
            read_value(records, key, reply)?;
            return Ok(Flow::Next);
        }
        NewExpiry::Never => None,
        NewExpiry::At(kind, time) => match kind.positive(time, now, "getex") {
            Ok(when) => Some(when),
            // Redis validates the expiry only if the key exists.
            Err(_) if !records.holds(key)? => {
                reply.null();
                return Ok(Flow::Next);
            }
            Err(failure) => return Err(failure),
        },
    };
    let found = records.decide(key, |found| {
        let Some(record) = found else {
            reply.null();
            return (Change::Keep, false);
        };
        reply.bulk(record.value);
        let change = match expires {
            // A write that changes nothing would only keep the client waiting for other nodes.
            same if same == record.expires => Change::Keep,
            Some(when) if when <= now => Change::Delete,
            expires => Change::Expire { expires },
        };
        (change, true)
    })?;
    records.looked_up(found);
    Ok(Flow::Next)
}

fn read_value(records: &mut impl Records, key: &[u8], reply: &mut Reply) -> Result<(), Failure> {
    let found = records.read(key, |found| {
        match found {
            Some(record) => reply.bulk(record.value),
            None => reply.null(),
        }
        found.is_some()
    })?;
    records.looked_up(found);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Expiry, NewExpiry};
    use crate::resp::command::tests::with_args;

    #[test]
    fn options_of_getex_are_those_of_redis() {
        with_args("getex k EX 10 ex 20", |args| {
            assert_eq!(NewExpiry::parse(args).unwrap(), NewExpiry::At(Expiry::Seconds, b"20"));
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
