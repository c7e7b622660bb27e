//! The commands of the group "server" that need only a transaction: `DBSIZE`, `FLUSHDB`, `TIME` and
//! `MEMORY USAGE`. The crate `tombolo-server` has the others.

use tombolo_data::{Transaction, Value};

use super::arguments::parse_integer;
use super::expiry::millis;
use crate::protocol::{Args, Failure, ReplyBuffer};
use crate::spec::Run::Data;
use crate::spec::{
    Category, CommandResult, FAST, FLUSHES, Group, Keys, NONE, READ, READS_TIME, Spec,
    WHILE_JOINING, WRITE, command,
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("dbsize", 1, READ | FAST, NONE, "",
        "Returns the number of keys.", Data(dbsize))
        .listed_in(&[Category::Keyspace]),
    command("flushdb", -1, WRITE | FLUSHES, NONE, "[ASYNC|SYNC]",
        "Deletes every key of the selected table.", Data(flushdb))
        .listed_in(&[Category::Keyspace, Category::Dangerous]).removes(),
    command("time", 1, FAST | WHILE_JOINING | READS_TIME, NONE, "",
        "Returns the time in Unix seconds and microseconds.", Data(time)),
    Spec::container("memory", Group::Server, "Reports memory usage."),
    command("memory|usage", -3, READ, Keys(2, 2, 1), "key [SAMPLES count]",
        "Estimates the memory that a key uses, in bytes.", Data(memory_usage))
        .reveals_no_content(),
    Spec::help("memory|help", Group::Server),
];

/// Approximate number of bytes that a string takes besides its key and its value.
const STRING_OVERHEAD: usize = 64;

fn dbsize(txn: &mut Transaction<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(txn.shown_keys());
    Ok(())
}

/// FLUSHDB. ASYNC and SYNC mean the same: the reply comes after the last delete.
fn flushdb(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    check_flush_mode(args)?;
    txn.clear()?;
    reply.ok();
    Ok(())
}

/// Checks the arguments of `FLUSHDB` or `FLUSHALL`.
///
/// # Errors
///
/// If there is any argument other than one `ASYNC` or `SYNC`.
pub fn check_flush_mode(args: Args<'_>) -> CommandResult {
    let has_mode = args.has_option(1, "async") || args.has_option(1, "sync");
    if args.len() > 1 + usize::from(has_mode) { Err(Failure::Syntax) } else { Ok(()) }
}

/// `TIME`. Replies with the transaction's time, which is the clock that keys expire by. Its
/// resolution is one millisecond.
fn time(txn: &mut Transaction<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let now = millis(txn.now());
    reply.array(2);
    reply.text(&(now / 1000).to_string());
    reply.text(&(now % 1000 * 1000).to_string());
    Ok(())
}

fn memory_usage(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let key = args.at(2);
    match (args.get(3), args.get(4), args.len()) {
        (None, ..) => {}
        // SAMPLES has no effect, because the size of the sample is fixed.
        (Some(arg), Some(count), 5) if arg.eq_ignore_ascii_case(b"samples") => {
            parse_integer(count)?;
        }
        _ => return Err(Failure::Syntax),
    }
    let bytes = txn.value(key, |value| match value {
        Value::String(text) => Some(STRING_OVERHEAD + key.len() + text.bytes().len()),
        other => other.elements().map(|members| members.bytes()),
    });
    match bytes {
        Some(bytes) => reply.count(bytes),
        None => reply.null(),
    }
    Ok(())
}
