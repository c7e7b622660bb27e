//! DEL, EXISTS, TYPE and OBJECT.

use tombolo_data::{Transaction, Value};

use crate::{
    commands::small::{is_intset, is_listpack},
    protocol::{Args, Reply, parse_i64},
    spec::CommandResult,
};

pub(super) fn del(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let mut deleted = 0;
    for key in args.from(1) {
        if txn.delete_owned(key)? {
            txn.announce(b'g', "del", key);
            deleted += 1;
        }
    }
    reply.integer(deleted);
    Ok(())
}

pub(super) fn exists(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // As in Redis, a key that is named twice counts twice.
    reply.count(args.from(1).filter(|key| txn.exists(key)).count());
    Ok(())
}

pub(super) fn type_of(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let is_set = txn.has_sets() && txn.exists(args.at(1));
    reply.simple(if is_set { "set" } else { txn.value(args.at(1), type_name) });
    Ok(())
}

/// Returns Redis's name for the type of a value.
pub(super) fn type_name(value: Value<'_>) -> &'static str {
    match value {
        Value::Missing => "none",
        Value::String(_) => "string",
        Value::Hash(_) => "hash",
        Value::Set(_) => "set",
        Value::SortedSet(_) => "zset",
        Value::List(_) => "list",
        Value::Stream(_) => "stream",
    }
}

/// OBJECT ENCODING. Replies with the encoding that Redis would choose with its default settings,
/// because tools tell by it what a value looks like.
pub(super) fn object_encoding(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let name = txn.value(args.at(2), |value| {
        Some(match value {
            Value::Missing => return None,
            Value::String(text) if parse_i64(text.bytes()).is_some() => "int",
            // Redis keeps strings of up to 44 bytes in one allocation with their header.
            Value::String(text) if text.bytes().len() <= 44 => "embstr",
            Value::String(_) => "raw",
            Value::Hash(fields) if is_listpack(&fields) => "listpack",
            Value::Set(members) if is_intset(&members) => "intset",
            Value::Hash(_) | Value::Set(_) => "hashtable",
            Value::SortedSet(members) if is_listpack(&members) => "listpack",
            Value::SortedSet(_) => "skiplist",
            Value::List(_) => "quicklist",
            Value::Stream(_) => "stream",
        })
    });
    reply.bulk_or_null(name.map(str::as_bytes));
    Ok(())
}

pub(super) fn object_refcount(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    match txn.exists(args.at(2)) {
        true => reply.integer(1),
        false => reply.null(),
    }
    Ok(())
}
