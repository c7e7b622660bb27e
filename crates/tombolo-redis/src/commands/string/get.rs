//! GET and the other commands that read a whole string.

use tombolo_data::{Text, Transaction, Value};

use crate::{
    commands::deadline::Expiry,
    protocol::{Args, Failure, Reply},
    spec::Done,
};

pub(super) fn get(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    Ok(at.string(args.at(1), |text| reply.bulk_or_null(text.map(Text::bytes)))?)
}

pub(super) fn mget(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.array(args.len() - 1);
    for key in args.from(1) {
        at.whole_value(key, |value| match value {
            Value::String(text) => reply.bulk(text.bytes()),
            // As in Redis, a key of another type counts as missing.
            _ => reply.null(),
        });
    }
    Ok(())
}

pub(super) fn strlen(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.count(at.string_part(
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

pub(super) fn getex(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let new = NewExpiry::parse(args)?;
    let found = at.string(args.at(1), |text| {
        reply.bulk_or_null(text.map(Text::bytes));
        text.map(Text::expires)
    })?;
    // Redis validates the expiry only if the key exists.
    let Some(before) = found else { return Ok(()) };
    let after = match new {
        NewExpiry::Unchanged => before,
        NewExpiry::Never => None,
        NewExpiry::At(kind, time) => Some(kind.positive(time, at.now(), args)?),
    };
    // A write that changes nothing would only keep the client waiting for other nodes.
    if after != before {
        at.set_expiry(args.at(1), after)?;
    }
    Ok(())
}

pub(super) fn getdel(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    get(at, args, reply)?;
    at.delete(args.at(1))?;
    Ok(())
}

/// DELEX. Of Redis's conditions, only IFEQ is supported.
pub(super) fn delex(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let holds = match (args.get(2), args.get(3), args.len()) {
        (None, ..) => true,
        (Some(word), expected, 4) if word.eq_ignore_ascii_case(b"ifeq") => {
            at.string(args.at(1), |text| text.map(Text::bytes) == expected)?
        }
        _ => return Err(Failure::Syntax),
    };
    reply.integer((holds && at.delete(args.at(1))?).into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Expiry, NewExpiry};
    use crate::protocol::with_args;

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
