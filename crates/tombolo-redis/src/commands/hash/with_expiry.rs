//! Commands on fields of a hash together with their expiry, as in Redis 8 and Valkey 9.

use std::time::SystemTime;

use tombolo_data::{CollectionType::Hash, Member, Transaction};

use super::{
    expiry::{announce_expiry, options_and_fields, parse_fields, parse_time},
    fields::reply_value,
};
use crate::{
    commands::deadline::ExpiryUnit,
    protocol::{Args, Failure, Reply},
    spec::{CommandResult, Route},
};

/// Expiry that a command gives to fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewExpiry {
    Unchanged,
    Never,
    At(SystemTime),
}

impl NewExpiry {
    /// Returns the new expiry of a field that had the expiry `before`.
    fn after(self, before: Option<SystemTime>) -> Option<SystemTime> {
        match self {
            NewExpiry::Unchanged => before,
            NewExpiry::Never => None,
            NewExpiry::At(when) => Some(when),
        }
    }
}

fn expiry_of(entry: Option<Member<'_>>) -> Option<SystemTime> {
    entry?.expires()
}

pub(super) fn hgetdel(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let wanted = parse_fields(args, 2)?;
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut has_changed = false;
    reply.array(wanted.len());
    for field in wanted {
        reply_value(hash.get(field)?.as_ref(), reply);
        has_changed |= hash.remove(field)?;
    }
    if has_changed {
        txn.announce(b'h', "hdel", args.at(1));
    }
    Ok(())
}

pub(super) fn hgetex(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let [options, wanted] = options_and_fields(args, 2, 1)?;
    let expiry = match options[..] {
        [] => NewExpiry::Unchanged,
        [option] if option.eq_ignore_ascii_case(b"persist") => NewExpiry::Never,
        [option, time] => {
            let kind = ExpiryUnit::from_arg(option).ok_or(Failure::Syntax)?;
            NewExpiry::At(parse_time(time, kind, txn.now(), args)?)
        }
        _ => return Err(Failure::Syntax),
    };
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut has_changed = false;
    reply.array(wanted.len());
    for field in wanted {
        let found = hash.get(field)?;
        reply_value(found.as_ref(), reply);
        let is_there = found.is_some();
        let before = expiry_of(found);
        let after = expiry.after(before);
        // A write that changes nothing would only keep the client waiting for other nodes.
        if is_there && before != after {
            hash.set_expiry(field, after)?;
        }
        has_changed |= is_there && (before != after || matches!(expiry, NewExpiry::At(_)));
    }
    if has_changed {
        announce_expiry(txn, args.at(1), expiry.after(None));
    }
    Ok(())
}

/// Options of HSETEX.
#[derive(Debug, PartialEq, Eq)]
struct HsetexOptions {
    /// Condition on the fields: true if all must exist (FXX), false if none may exist (FNX).
    exist: Option<bool>,
    /// The same for the key (XX and NX).
    key_exists: Option<bool>,
    expiry: NewExpiry,
}

impl HsetexOptions {
    fn parse(
        option_args: &[&[u8]],
        args: Args<'_>,
        now: SystemTime,
    ) -> Result<HsetexOptions, Failure> {
        let mut exist = None;
        let mut key_exists = None;
        let mut expiry = None;
        let mut remaining = option_args.iter();
        while let Some(arg) = remaining.next() {
            let is_new = match arg.to_ascii_lowercase().as_slice() {
                b"fnx" => exist.replace(false).is_none(),
                b"fxx" => exist.replace(true).is_none(),
                b"nx" => key_exists.replace(false).is_none(),
                b"xx" => key_exists.replace(true).is_none(),
                b"keepttl" => expiry.replace(NewExpiry::Unchanged).is_none(),
                other => match (ExpiryUnit::from_arg(other), remaining.next()) {
                    (Some(kind), Some(time)) => {
                        let when = parse_time(time, kind, now, args)?;
                        expiry.replace(NewExpiry::At(when)).is_none()
                    }
                    _ => false,
                },
            };
            if !is_new {
                let known = "one of NX and XX, one of FNX and FXX, and one of EX, PX, EXAT, PXAT \
                             and KEEPTTL";
                return Err(Failure::option(arg, known));
            }
        }
        Ok(HsetexOptions { exist, key_exists, expiry: expiry.unwrap_or(NewExpiry::Never) })
    }
}

pub(super) fn hsetex_route(args: Args<'_>) -> Route {
    if has_condition(args) { Route::Leader } else { Route::Write }
}

/// Returns true if an HSETEX has a condition on its key or its fields.
fn has_condition(args: Args<'_>) -> bool {
    let [options, _] = options_and_fields(args, 2, 2).unwrap_or_default();
    let is = |arg: &[u8], name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
    options.iter().any(|arg| ["nx", "xx", "fnx", "fxx"].iter().any(|name| is(arg, name)))
}

pub(super) fn hsetex(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let [options, pairs] = options_and_fields(args, 2, 2)?;
    let HsetexOptions { exist, key_exists, expiry } =
        HsetexOptions::parse(&options, args, txn.now())?;
    let key = args.at(1);
    if exist.or(key_exists).is_some() {
        let members = txn.members(key, Hash)?;
        let mut fields = pairs.iter().step_by(2);
        if exist.is_some_and(|exist| fields.any(|field| members.get(field).is_some() != exist))
            || key_exists == Some(members.is_empty())
        {
            reply.integer(0);
            return Ok(());
        }
    }
    let now = txn.now();
    let mut hash = txn.hash_mut(key)?;
    for pair in pairs.chunks_exact(2) {
        let expires = expiry.after(expiry_of(hash.get(pair[0])?));
        match expires {
            Some(when) if when <= now => hash.remove(pair[0])?,
            _ => hash.insert(pair[0], pair[1], expires)?,
        };
    }
    txn.announce(b'h', "hset", key);
    if let NewExpiry::At(when) = expiry {
        announce_expiry(txn, key, Some(when));
    }
    reply.integer(1);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Failure, HsetexOptions, NewExpiry, has_condition, options_and_fields};
    use crate::commands::deadline::from_unix_millis;
    use crate::protocol::with_args;

    fn parsed(line: &str) -> Result<HsetexOptions, Failure> {
        with_args(line, |args| {
            HsetexOptions::parse(&options_and_fields(args, 2, 2)?[0], args, from_unix_millis(1_000))
        })
    }

    #[test]
    fn options_of_hsetex_stand_before_the_fields_or_behind_them() {
        let plain = HsetexOptions { exist: None, key_exists: None, expiry: NewExpiry::Never };
        assert_eq!(parsed("hsetex k fields 1 fnx ex").unwrap(), plain);
        let expiry = NewExpiry::At(from_unix_millis(6_000));
        let expected = HsetexOptions { exist: Some(false), key_exists: Some(true), expiry };
        assert_eq!(parsed("hsetex k EX 5 FNX XX FIELDS 1 f v").unwrap(), expected);
        assert_eq!(parsed("hsetex k xx fields 1 f v fnx ex 5").unwrap(), expected);
        assert!(with_args("hsetex k px 5 fields 1 f v nx", has_condition));
        assert!(!with_args("hsetex k fields 1 fxx v", has_condition));
    }

    #[test]
    fn options_that_contradict_each_other_are_refused() {
        for options in ["fnx fxx", "nx xx", "ex 1 px 1", "ex 1 keepttl", "ex", "word", "persist"] {
            let refusal = parsed(&format!("hsetex k {options} fields 1 f v")).unwrap_err();
            assert!(refusal.to_string().starts_with("ERR "), "{options}");
        }
    }
}
