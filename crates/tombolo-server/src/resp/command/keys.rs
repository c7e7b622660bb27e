//! Commands on keys of any type, and on the selected table as a whole.

use tombolo::Kind;
use tombolo::raw::Transaction;

use super::{
    super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply, session::Session},
    CommandResult, Flow,
    census::count_keys,
    keyspace,
    records::Records,
    scan,
};

pub(crate) fn del(records: &mut impl Records, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let mut deleted = 0;
    for key in args.from(1) {
        deleted += i64::from(records.delete(key)?);
    }
    reply.integer(deleted);
    Ok(Flow::Next)
}

pub(crate) fn exists(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut count = 0;
    for key in args.from(1) {
        let found = records.holds(key)?;
        records.looked_up(found);
        // As in Redis, a key that is named twice counts twice.
        count += usize::from(found);
    }
    reply.count(count);
    Ok(Flow::Next)
}

pub(crate) fn type_of(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    reply.simple(match records.holds(args.at(1))? {
        false => "none",
        true => type_name(records.kind()),
    });
    Ok(Flow::Next)
}

/// The name of Redis's data type for the values of a table.
pub(crate) fn type_name(kind: Kind) -> &'static str {
    if kind == Kind::Bag { "set" } else { "string" }
}

pub(crate) fn randomkey(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    match keyspace::random(&session.table) {
        Some(key) => reply.bulk(&key),
        None => reply.null(),
    }
    Ok(Flow::Next)
}

pub(crate) fn dbsize(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.count(count_keys(&session.table));
    Ok(Flow::Next)
}

/// DBSIZE in a transaction.
pub(crate) fn dbsize_inside(
    transaction: &mut Transaction,
    _: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut count = 0;
    scan::each_key(transaction, |_| count += 1)?;
    reply.count(count);
    Ok(Flow::Next)
}

/// OBJECT ENCODING. Replies with the encoding that Redis would choose, because tools tell by it
/// what a value looks like.
pub(crate) fn encoding(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    if records.kind() == Kind::Bag {
        match records.holds(args.at(2))? {
            true => reply.text("hashtable"),
            false => reply.null(),
        }
        return Ok(Flow::Next);
    }
    records.read(args.at(2), |found| match found.map(|record| record.value) {
        None => reply.null(),
        Some(value) if parse_i64(value).is_some() => reply.text("int"),
        // Redis keeps strings of up to 44 bytes in one allocation with their header.
        Some(value) if value.len() <= 44 => reply.text("embstr"),
        Some(_) => reply.text("raw"),
    })?;
    Ok(Flow::Next)
}

pub(crate) fn refcount(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    match records.holds(args.at(2))? {
        true => reply.integer(1),
        false => reply.null(),
    }
    Ok(Flow::Next)
}

/// Approximate number of bytes that a record takes besides its key and its value.
const RECORD_OVERHEAD: usize = 64;

pub(crate) fn memory_usage(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let key = args.at(2);
    match (args.get(3), args.get(4), args.len()) {
        (None, ..) => {}
        (Some(word), Some(count), 5) if word.eq_ignore_ascii_case(b"samples") => {
            // SAMPLES has no effect, because everything is counted.
            parse_i64(count).ok_or(Failure::NotInteger)?;
        }
        _ => return Err(Failure::Syntax),
    }
    let mut bytes = 0;
    records.each_value(key, |value| bytes += RECORD_OVERHEAD + key.len() + value.len())?;
    match bytes {
        0 => reply.null(),
        bytes => reply.count(bytes),
    }
    Ok(Flow::Next)
}
