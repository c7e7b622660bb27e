//! Hashes: fields with a value each.

use tombolo::raw::{CollectionType::Hash, Member, PartKey, Total, Transaction};

use super::super::super::{
    failure::Failure,
    number::{parse_float, parse_i64},
    parser::Args,
    reply::{Protocol, Reply},
};
use super::{Done, held, held_to_add, numbers::parse_integer, random};

/// HSET. Also writes fields that have this value already: otherwise a concurrent HDEL on another
/// node would remove them.
pub(crate) fn hset(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let new = set_fields(at, args, "hset")?;
    reply.count(new);
    Ok(())
}

pub(crate) fn hmset(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    set_fields(at, args, "hmset")?;
    reply.ok();
    Ok(())
}

/// Writes pairs of fields and values. Returns the number of new fields.
fn set_fields(at: &mut Transaction, args: Args<'_>, name: &'static str) -> Result<usize, Failure> {
    if !args.len().is_multiple_of(2) {
        return Err(Failure::Arity(name));
    }
    let key = args.at(1);
    let fields = held_to_add(at, key, Hash)?;
    // A field that is named twice is one new field.
    let mut new = std::collections::BTreeSet::new();
    for pair in (2..args.len()).step_by(2) {
        let field = args.at(pair);
        if at.member(&fields, field).is_none() {
            new.insert(field);
        }
        at.put_member(&fields, PartKey::member(Hash, key, field), args.at(pair + 1), None)?;
    }
    Ok(new.len())
}

pub(crate) fn hsetnx(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let fields = held_to_add(at, key, Hash)?;
    let is_new = at.member(&fields, args.at(2)).is_none();
    if is_new {
        at.put_member(&fields, PartKey::member(Hash, key, args.at(2)), args.at(3), None)?;
    }
    reply.integer(is_new.into());
    Ok(())
}

pub(crate) fn hget(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let fields = held(at, args.at(1), Hash)?;
    reply_value(at.member(&fields, args.at(2)), reply);
    Ok(())
}

pub(crate) fn hmget(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let fields = held(at, args.at(1), Hash)?;
    reply.array(args.len() - 2);
    args.from(2).for_each(|field| reply_value(at.member(&fields, field), reply));
    Ok(())
}

/// Writes the value of a field, or null if there is none.
pub(super) fn reply_value(member: Option<Member<'_>>, reply: &mut Reply) {
    match member {
        Some(member) => reply.bulk(member.value()),
        None => reply.null(),
    }
}

pub(crate) fn hgetall(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let see = |member: Member<'_>, reply: &mut Reply| {
        reply.bulk(member.name());
        reply.bulk(member.value());
    };
    let (start, count) = reply_fields(at, args.at(1), reply, see)?;
    // The number of unexpired fields is known only after the walk, so the header is inserted last.
    reply.put_before(start, |reply| reply.map(count));
    Ok(())
}

pub(crate) fn hkeys(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let see = |member: Member<'_>, reply: &mut Reply| reply.bulk(member.name());
    let (start, count) = reply_fields(at, args.at(1), reply, see)?;
    reply.put_before(start, |reply| reply.array(count));
    Ok(())
}

pub(crate) fn hvals(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let see = |member: Member<'_>, reply: &mut Reply| reply.bulk(member.value());
    let (start, count) = reply_fields(at, args.at(1), reply, see)?;
    reply.put_before(start, |reply| reply.array(count));
    Ok(())
}

/// Hash size up to which Redis keeps fields in insertion order. Programs rely on that order.
pub(super) const ORDERED: usize = 128;

/// Calls `see` to write each visible field. Returns the reply offset of the first field, and the
/// number of fields.
fn reply_fields(
    at: &mut Transaction,
    key: &[u8],
    reply: &mut Reply,
    see: fn(Member<'_>, &mut Reply),
) -> Result<(usize, usize), Failure> {
    let fields = held(at, key, Hash)?;
    let now = at.now();
    let start = reply.len();
    let show = |member: Member<'_>| member.is_visible(now).then(|| see(member, reply));
    let count = match fields.len() <= ORDERED {
        true => fields.by_age().into_iter().filter_map(show).count(),
        false => fields.iter().filter_map(show).count(),
    };
    Ok((start, count))
}

pub(crate) fn hdel(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let fields = held(at, key, Hash)?;
    let mut gone = std::collections::BTreeSet::new();
    for field in args.from(2).filter(|field| fields.get(field).is_some()) {
        at.remove_member(&fields, PartKey::member(Hash, key, field))?;
        // An expired field is also deleted, but does not count.
        if at.member(&fields, field).is_some() {
            gone.insert(field);
        }
    }
    reply.count(gone.len());
    Ok(())
}

pub(crate) fn hexists(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let fields = held(at, args.at(1), Hash)?;
    reply.integer(at.member(&fields, args.at(2)).is_some().into());
    Ok(())
}

pub(crate) fn hlen(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    // As in Redis, individually expired fields count until they are deleted.
    reply.count(held(at, args.at(1), Hash)?.len());
    Ok(())
}

pub(crate) fn hstrlen(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let fields = held(at, args.at(1), Hash)?;
    reply.count(at.member(&fields, args.at(2)).map_or(0, |member| member.value().len()));
    Ok(())
}

pub(crate) fn hincrby(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let by = parse_integer(args.at(3))?;
    let key = args.at(1);
    let field = args.at(2);
    let fields = held_to_add(at, key, Hash)?;
    let member = at.member(&fields, field);
    let before = member.map_or(Some(0), |member| parse_i64(member.value()));
    let before = before.ok_or_else(|| Failure::other("ERR hash value is not an integer"))?;
    let overflow = || Failure::other("ERR increment or decrement would overflow");
    let sum = before.checked_add(by).ok_or_else(overflow)?;
    // Stores the increment and not the sum, so that a merge can add the increments of other
    // islands.
    let by = Total { whole: by.into(), part: 0.0 };
    at.add_to_member(&fields, PartKey::member(Hash, key, field), by)?;
    reply.integer(sum);
    Ok(())
}

pub(crate) fn hincrbyfloat(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let by = parse_float(args.at(3));
    let by = by.ok_or_else(|| Failure::other("ERR value is not a valid float"))?;
    if by.is_infinite() {
        return Err(Failure::other("ERR value is NaN or Infinity"));
    }
    let key = args.at(1);
    let field = args.at(2);
    let fields = held_to_add(at, key, Hash)?;
    let member = at.member(&fields, field);
    let before = member.map_or(Some(0.0), |member| parse_float(member.value()));
    let before = before.ok_or_else(|| Failure::other("ERR hash value is not a float"))?;
    let sum = before + by;
    if !sum.is_finite() {
        return Err(Failure::other("ERR increment would produce NaN or Infinity"));
    }
    // The increment is stored, so that those of other islands add up with it.
    let by = Total { whole: 0, part: by };
    reply.bulk(&at.add_to_member(&fields, PartKey::member(Hash, key, field), by)?);
    Ok(())
}

pub(crate) fn hrandfield(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let request = random::Request::parse(args, Some("withvalues"))?;
    let fields = held(at, args.at(1), Hash)?;
    // RESP3 has an array for each pair, and RESP2 one for all.
    let nested = reply.protocol == Protocol::Resp3;
    random::reply(at, &fields, &request, reply, |member, reply| {
        if request.with_more && nested {
            reply.array(2);
        }
        reply.bulk(member.name());
        if request.with_more {
            reply.bulk(member.value());
        }
    });
    Ok(())
}
