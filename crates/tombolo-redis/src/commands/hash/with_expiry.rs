//! Commands on fields of a hash together with their expiry, as in Redis 8.0.

use std::time::SystemTime;

use tombolo_data::{CollectionType::Hash, Member, Transaction};

use super::{
    expiry::{parse_fields, parse_time},
    fields::reply_value,
};
use crate::{
    commands::deadline::Expiry,
    protocol::{Args, Failure, Reply},
    spec::{Done, Route},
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

fn expiry_of(member: Option<Member<'_>>) -> Option<SystemTime> {
    member?.expires()
}

pub(super) fn hgetdel(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let wanted = parse_fields(args, 2, 1)?;
    let mut hash = at.hash_mut(args.at(1))?;
    reply.array(wanted.len());
    for field in wanted {
        reply_value(hash.get(field)?.as_ref(), reply);
        hash.remove(field)?;
    }
    Ok(())
}

pub(super) fn hgetex(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let option = args.at(2);
    let (expiry, next) = match Expiry::from_word(option) {
        Some(kind) => (NewExpiry::At(parse_time(args.at(3), kind, at.now(), args)?), 4),
        None if option.eq_ignore_ascii_case(b"persist") => (NewExpiry::Never, 3),
        None => (NewExpiry::Unchanged, 2),
    };
    let wanted = parse_fields(args, next, 1)?;
    let mut hash = at.hash_mut(args.at(1))?;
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
    }
    Ok(())
}

/// Options of HSETEX.
#[derive(Debug, PartialEq, Eq)]
struct Options {
    /// Condition on the fields: true if all must exist (FXX), false if none may exist (FNX).
    exist: Option<bool>,
    expiry: NewExpiry,
    /// Position of the word `FIELDS`.
    end: usize,
}

impl Options {
    fn parse(args: Args<'_>, now: SystemTime) -> Result<Options, Failure> {
        let mut exist = None;
        let mut expiry = None;
        let mut words = args.from(2);
        while let Some(word) = words.next() {
            let is_new = match word.to_ascii_lowercase().as_slice() {
                b"fields" => {
                    let end = args.len() - words.len() - 1;
                    let expiry = expiry.unwrap_or(NewExpiry::Never);
                    return Ok(Options { exist, expiry, end });
                }
                b"fnx" => exist.replace(false).is_none(),
                b"fxx" => exist.replace(true).is_none(),
                b"keepttl" => expiry.replace(NewExpiry::Unchanged).is_none(),
                other => match (Expiry::from_word(other), words.next()) {
                    (Some(kind), Some(time)) => {
                        let when = parse_time(time, kind, now, args)?;
                        expiry.replace(NewExpiry::At(when)).is_none()
                    }
                    _ => false,
                },
            };
            if !is_new {
                let known = "FIELDS, or before it one of FNX and FXX, and one of EX, PX, EXAT, \
                             PXAT and KEEPTTL";
                return Err(Failure::option(word, known));
            }
        }
        Err(Failure::Syntax)
    }
}

pub(super) fn hsetex_route(args: Args<'_>) -> Route {
    if has_condition(args) { Route::Leader } else { Route::Write }
}

/// Returns true if an HSETEX has a condition on its fields.
fn has_condition(args: Args<'_>) -> bool {
    let mut options = args.from(2).take_while(|word| !word.eq_ignore_ascii_case(b"fields"));
    options.any(|word| word.eq_ignore_ascii_case(b"fnx") || word.eq_ignore_ascii_case(b"fxx"))
}

pub(super) fn hsetex(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let Options { exist, expiry, end } = Options::parse(args, at.now())?;
    let pairs = parse_fields(args, end, 2)?;
    let key = args.at(1);
    if let Some(exist) = exist {
        let members = at.members(key, Hash)?;
        let mut fields = pairs.iter().step_by(2);
        if fields.any(|field| members.get(field).is_some() != exist) {
            reply.integer(0);
            return Ok(());
        }
    }
    let now = at.now();
    let mut hash = at.hash_mut(key)?;
    for pair in pairs.chunks_exact(2) {
        let expires = expiry.after(expiry_of(hash.get(pair[0])?));
        match expires {
            Some(when) if when <= now => hash.remove(pair[0])?,
            _ => hash.insert(pair[0], pair[1], expires)?,
        };
    }
    reply.integer(1);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{NewExpiry, Options, has_condition};
    use crate::commands::deadline::moment;
    use crate::protocol::with_args;

    #[test]
    fn options_of_hsetex_stand_before_the_fields() {
        let parsed = |line| with_args(line, |args| Options::parse(args, moment(1_000)).unwrap());
        let expected = Options { exist: None, expiry: NewExpiry::Never, end: 2 };
        assert_eq!(parsed("hsetex k fields 1 fnx ex"), expected);
        let expected = Options { exist: Some(false), expiry: NewExpiry::At(moment(6_000)), end: 5 };
        assert_eq!(parsed("hsetex k EX 5 FNX FIELDS 1 f v"), expected);
        let expected = Options { exist: Some(true), expiry: NewExpiry::Unchanged, end: 4 };
        assert_eq!(parsed("hsetex k fxx keepttl fields 1 f v"), expected);
        assert!(with_args("hsetex k px 5 fxx fields 1 f v", has_condition));
        assert!(!with_args("hsetex k fields 1 fxx v", has_condition));
    }

    #[test]
    fn options_that_contradict_each_other_are_refused() {
        for options in ["fnx fxx", "ex 1 px 1", "ex 1 keepttl", "ex", "nonsense", "persist"] {
            let line = format!("hsetex k {options} fields 1 f v");
            let refusal = with_args(&line, |args| Options::parse(args, moment(1_000)).unwrap_err());
            assert!(refusal.to_string().starts_with("ERR "), "{line}");
        }
    }
}
