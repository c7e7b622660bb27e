//! Commands on fields of a hash together with their expiry, as in Redis 8.0.

use std::collections::BTreeSet;
use std::time::SystemTime;

use tombolo::raw::{CollectionType::Hash, Member, PartKey, Transaction};

use super::super::{
    super::{failure::Failure, parser::Args, reply::Reply},
    expiry::Expiry,
};
use super::{
    Done,
    field_expiry::{keep_until, parse_fields, parse_time, put_until},
    hashes::reply_value,
    held, held_to_add,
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
    member.and_then(Member::expires)
}

pub(crate) fn hgetdel(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let wanted = parse_fields(args, 2, 1)?;
    let key = args.at(1);
    let members = held(at, key, Hash)?;
    // If a field is named twice, its second occurrence replies with null.
    let mut taken = BTreeSet::new();
    reply.array(wanted.len());
    for field in wanted {
        let is_first = taken.insert(field);
        reply_value(at.member(&members, field).filter(|_| is_first), reply);
        at.remove_member(&members, PartKey::member(Hash, key, field))?;
    }
    Ok(())
}

pub(crate) fn hgetex(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let option = args.at(2);
    let (expiry, next) = match Expiry::from_word(option) {
        Some(kind) => (NewExpiry::At(parse_time(args.at(3), kind, at.now(), "hgetex")?), 4),
        None if option.eq_ignore_ascii_case(b"persist") => (NewExpiry::Never, 3),
        None => (NewExpiry::Unchanged, 2),
    };
    let wanted = parse_fields(args, next, 1)?;
    let key = args.at(1);
    let members = held(at, key, Hash)?;
    reply.array(wanted.len());
    for field in wanted {
        let found = at.member(&members, field);
        reply_value(found, reply);
        let before = expiry_of(found);
        let after = expiry.after(before);
        // A write that changes nothing would only keep the client waiting for other nodes.
        if found.is_some() && before != after {
            keep_until(at, &members, PartKey::member(Hash, key, field), after)?;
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
                        let when = parse_time(time, kind, now, "hsetex")?;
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

/// Returns true if an HSETEX has a condition on its fields.
pub(super) fn has_condition(args: Args<'_>) -> bool {
    let mut options = args.from(2).take_while(|word| !word.eq_ignore_ascii_case(b"fields"));
    options.any(|word| word.eq_ignore_ascii_case(b"fnx") || word.eq_ignore_ascii_case(b"fxx"))
}

pub(crate) fn hsetex(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let Options { exist, expiry, end } = Options::parse(args, at.now())?;
    let pairs = parse_fields(args, end, 2)?;
    let key = args.at(1);
    if let Some(exist) = exist {
        let members = held(at, key, Hash)?;
        let mut fields = pairs.iter().step_by(2);
        if fields.any(|field| at.member(&members, field).is_some() != exist) {
            reply.integer(0);
            return Ok(());
        }
    }
    let members = held_to_add(at, key, Hash)?;
    for pair in pairs.chunks_exact(2) {
        let expires = expiry.after(expiry_of(at.member(&members, pair[0])));
        put_until(at, &members, PartKey::member(Hash, key, pair[0]), pair[1], expires)?;
    }
    reply.integer(1);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{NewExpiry, Options, has_condition};
    use crate::resp::command::tests::with_args;
    use crate::time::moment;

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
