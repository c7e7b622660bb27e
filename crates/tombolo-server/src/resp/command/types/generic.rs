//! Commands that every type has, for keys that hold a collection.

use std::sync::Arc;

use tombolo::raw::{Collection, CollectionType, Members, PartKey, Transaction};

use super::super::{
    super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply},
    expiry::{Conditions, Expiry, round_to_seconds},
    set::{Condition, Options},
    spec::Spec,
};
use super::{Command, Done, numbers::parse_integer};
use crate::collections::type_name;
use crate::time::{millis, moment};

/// Finds the variant of a string or generic command for keys that hold a collection. Returns `None`
/// if the command's normal function applies.
pub(crate) fn find(
    spec: &Spec,
    at: &mut Transaction,
    args: Args<'_>,
) -> Result<Option<Command>, Failure> {
    let mut has_members = false;
    for key in spec.keys_of(args) {
        has_members |= shown(at, key)?.is_some();
    }
    if !has_members {
        return Ok(None);
    }
    let command: Command = match spec.name {
        "type" => type_of,
        "expire" => |at, args, reply| expire(at, args, Expiry::Seconds, "expire", reply),
        "pexpire" => |at, args, reply| expire(at, args, Expiry::Millis, "pexpire", reply),
        "expireat" => |at, args, reply| expire(at, args, Expiry::UnixSeconds, "expireat", reply),
        "pexpireat" => |at, args, reply| expire(at, args, Expiry::UnixMillis, "pexpireat", reply),
        "persist" => persist,
        "ttl" => |at, args, reply| ttl(at, args, reply, |when, now| round_to_seconds(when - now)),
        "pttl" => |at, args, reply| ttl(at, args, reply, |when, now| when - now),
        "expiretime" => |at, args, reply| ttl(at, args, reply, |when, _| round_to_seconds(when)),
        "pexpiretime" => |at, args, reply| ttl(at, args, reply, |when, _| when),
        "rename" => rename,
        "renamenx" => renamenx,
        "copy" => copy,
        "object|encoding" => encoding,
        "object|refcount" => |_, _, reply| {
            reply.integer(1);
            Ok(())
        },
        "memory|usage" => memory_usage,
        "set" => set,
        "delex" if args.len() == 2 => |at, args, reply| {
            reply.integer(at.delete(args.at(1))?.into());
            Ok(())
        },
        // The key exists, whatever its type, so SETNX fails.
        "setnx" => |_, _, reply| {
            reply.integer(0);
            Ok(())
        },
        "incrby" | "decrby" => {
            // Redis validates the increment before it checks the key's type.
            spec.atomic.map(|parse| parse(args)).transpose()?;
            return Err(Failure::WrongType);
        }
        // The SET variants overwrite any type. MGET treats a key of another type as missing.
        "setex" | "psetex" | "mset" | "mget" => return Ok(None),
        // The remaining generic commands, such as DEL, work on any type.
        _ if spec.group == "generic" => return Ok(None),
        _ => return Err(Failure::WrongType),
    };
    Ok(Some(command))
}

/// Returns the collection that readers see under a key: one that has members and is not hidden by a
/// string.
pub(super) fn shown(at: &mut Transaction, key: &[u8]) -> Result<Option<Arc<Collection>>, Failure> {
    let found = at.collection(key)?.filter(|found| found.members().is_some() && !found.is_number());
    match found {
        Some(found) if !at.is_set(key)? => Ok(Some(found)),
        _ => Ok(None),
    }
}

/// True if a key holds anything.
pub(crate) fn is_there(at: &mut Transaction, key: &[u8]) -> Result<bool, Failure> {
    Ok(at.read(key, |found| found.is_some())? || shown(at, key)?.is_some())
}

fn type_of(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let found = shown(at, args.at(1))?;
    let members = found.as_ref().and_then(|found| found.members());
    reply.simple(members.map_or("string", |members| type_name(members.of())));
    Ok(())
}

fn expire(
    at: &mut Transaction,
    args: Args<'_>,
    kind: Expiry,
    name: &'static str,
    reply: &mut Reply,
) -> Done {
    let key = args.at(1);
    let conditions = Conditions::parse(args.from(3))?;
    let when = parse_integer(args.at(2))?;
    let when = kind.resolve(when, at.now()).ok_or(Failure::ExpireTime(name))?;
    let Some(found) = shown(at, key)? else { return Err(Failure::WrongType) };
    let done = conditions.hold(when, found.expires());
    match u64::try_from(when).map(moment) {
        _ if !done => {}
        Ok(when) if when > at.now() => at.set_expiry(key, Some(when))?,
        // As in Redis, an expiry in the past deletes the key at once.
        _ => drop(at.delete(key)?),
    }
    reply.integer(done.into());
    Ok(())
}

fn persist(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let found = shown(at, key)?.filter(|found| found.expires().is_some());
    if found.is_some() {
        at.set_expiry(key, None)?;
    }
    reply.integer(found.is_some().into());
    Ok(())
}

/// Replies with `show(expiry, now)`, or with -1 if the collection does not expire.
fn ttl(at: &mut Transaction, args: Args<'_>, reply: &mut Reply, show: fn(u64, u64) -> u64) -> Done {
    let key = args.at(1);
    let expires = shown(at, key)?.and_then(|found| found.expires()).map(millis);
    let now = millis(at.now());
    // A value that is about to expire reports 0, never a negative time.
    let left = expires.map(|when| i64::try_from(show(when.max(now), now)).unwrap_or(i64::MAX));
    reply.integer(left.unwrap_or(-1));
    Ok(())
}

/// Copies a key of any type, replacing whatever the destination holds.
fn copy_key(at: &mut Transaction, from: &[u8], to: &[u8]) -> Done {
    at.delete(to)?;
    // A string is a single record. A collection has one for each member.
    let Some(found) = shown(at, from)? else {
        let found = at.read(from, |found| found.map(|it| (it.value.to_vec(), it.expires)))?;
        let (value, expires) = found.unwrap_or_default();
        return Ok(at.put(to, &value, expires)?);
    };
    at.begin_collection(to)?;
    let members = found.members().unwrap_or(Members::none());
    for member in members.iter() {
        let expires = member.expires();
        let part = PartKey::member(members.of(), to, member.name());
        at.put_part(part, member.value(), expires)?;
    }
    // The collection has its own expiry, in addition to those of its members.
    if let Some(when) = found.expires() {
        at.set_expiry(to, Some(when))?;
    }
    Ok(())
}

/// Moves a key of any type. Returns false if the destination exists and must not be replaced.
fn move_key(at: &mut Transaction, args: Args<'_>, replace: bool) -> Result<bool, Failure> {
    let from = args.at(1);
    let to = args.at(2);
    if !is_there(at, from)? {
        return Err(Failure::other("ERR no such key"));
    }
    if !replace && is_there(at, to)? {
        return Ok(false);
    }
    // Renaming a key to itself must do nothing, or the key would be deleted.
    if from != to {
        copy_key(at, from, to)?;
        at.delete(from)?;
    }
    Ok(true)
}

fn rename(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    move_key(at, args, true)?;
    reply.ok();
    Ok(())
}

fn renamenx(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let moved = move_key(at, args, false)?;
    reply.integer(moved.into());
    Ok(())
}

fn copy(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let replace = match (args.get(3), args.len()) {
        (None, _) => false,
        (Some(word), 4) if word.eq_ignore_ascii_case(b"replace") => true,
        (Some(word), _) if word.eq_ignore_ascii_case(b"db") => {
            return Err(Failure::other("ERR COPY works within the selected database only"));
        }
        _ => return Err(Failure::Syntax),
    };
    let from = args.at(1);
    let to = args.at(2);
    if from == to {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    // The source must exist, and the destination must be free unless REPLACE is given.
    let copies = is_there(at, from)? && (replace || !is_there(at, to)?);
    if copies {
        copy_key(at, from, to)?;
    }
    reply.integer(copies.into());
    Ok(())
}

/// OBJECT ENCODING, with the limits of Redis's default settings.
fn encoding(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let found = shown(at, args.at(2))?;
    let Some(members) = found.as_ref().and_then(|found| found.members()) else {
        return Err(Failure::WrongType);
    };
    let mut sizes = members.iter().map(|member| member.name().len().max(member.value().len()));
    // These are Redis's default limits. Programs use the encoding only to see whether a value is
    // small.
    let most = if members.of() == CollectionType::Hash { 512 } else { 128 };
    let is_small = members.len() <= most && sizes.all(|size| size <= 64);
    let is_number = |name: &[u8]| parse_i64(name).is_some();
    reply.text(match members.of() {
        CollectionType::Counter => "int",
        CollectionType::List => "quicklist",
        CollectionType::Hash | CollectionType::SortedSet if is_small => "listpack",
        CollectionType::Hash => "hashtable",
        CollectionType::SortedSet => "skiplist",
        CollectionType::Set => {
            let is_short = members.len() <= 512;
            match is_short && members.iter().all(|member| is_number(member.name())) {
                true => "intset",
                false => "hashtable",
            }
        }
    });
    Ok(())
}

fn memory_usage(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(2);
    reply.count(shown(at, key)?.map_or(0, |found| found.bytes()));
    Ok(())
}

pub(crate) fn msetnx(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Arity("msetnx"));
    }
    for key in args.from(1).step_by(2) {
        if is_there(at, key)? {
            reply.integer(0);
            return Ok(());
        }
    }
    // The leader runs MSETNX as one transaction, so no key can have appeared since the check.
    for pair in (1..args.len()).step_by(2) {
        at.put(args.at(pair), args.at(pair + 1), None)?;
    }
    reply.integer(1);
    Ok(())
}

/// SET of a key that holds members.
fn set(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let options = Options::parse(args, at.now())?;
    match options.condition {
        // The options GET and IFEQ read the old value, which must be a string.
        _ if options.get => return Err(Failure::WrongType),
        Condition::IfEqual(_) => return Err(Failure::WrongType),
        Condition::IfAbsent => {
            reply.null();
            return Ok(());
        }
        Condition::Always | Condition::IfPresent => {}
    }
    // Read the expiry before the delete removes it.
    let kept = shown(at, key)?.and_then(|found| found.expires()).filter(|_| options.keep_ttl);
    at.delete(key)?;
    at.put(key, args.at(2), options.expires.or(kept))?;
    reply.ok();
    Ok(())
}
