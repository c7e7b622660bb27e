//! The commands that belong to no data type, but that the executor must know.
//!
//! Most commands about the server, connections and channels are in the crate `tombolo-server`.
//! These are the exceptions:
//!
//! - `DBSIZE`, `FLUSHDB`, `TIME` and `MEMORY USAGE` need only a transaction.
//! - `PING`, `ECHO`, `SELECT`, `PUBLISH` and `SPUBLISH` can be called by scripts.
//! - `EVAL`, `EVALSHA`, `FCALL` and their read-only forms have only their entries here. Scripts
//!   call other commands, so the executor runs them.

use tombolo_data::{Transaction, Value};

use super::arguments::{millis, parse_integer};
use crate::lua;
use crate::protocol::{Args, Failure, ReplyBuffer, parse_i64};
use crate::spec::Run::{Data, Ping, Publish, Script, Select};
use crate::spec::ScriptKind::{Function, Sha1, Text};
use crate::spec::{
    Category, Channels, CommandResult, FAST, FLUSHES, Group, Keys, LEADER, MAY_REPLICATE, NONE,
    ONE, READ, READS_TIME, Route, Scope, Spec, WHILE_JOINING, WHILE_SUBSCRIBED, WRITE, command,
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

// Connections and channels.

#[rustfmt::skip]
pub(super) const CONNECTION_COMMANDS: &[Spec] = &[
    command("ping", -1, FAST | WHILE_SUBSCRIBED | WHILE_JOINING, NONE, "[message]",
        "Replies with PONG, or with the given message.", Ping),
    command("echo", 2, FAST | WHILE_JOINING, NONE, "message",
        "Replies with the message.", Data(echo)),
    command("select", 2, FAST | WHILE_JOINING, NONE, "index|table",
        "Selects a table by its database number or its name.", Select)
        .scope(select_scope),
];

#[rustfmt::skip]
pub(super) const PUBSUB_COMMANDS: &[Spec] = &[
    command("publish", 3, FAST | MAY_REPLICATE, NONE, "channel message",
        "Sends a message to the subscribers of a channel, on all nodes.",
        Publish { is_shard: false })
        .channels(Channels::First),
    command("spublish", 3, FAST | MAY_REPLICATE, ONE, "shardchannel message",
        "Sends a message to the subscribers of a shard channel, on all nodes.",
        Publish { is_shard: true })
        .channels(Channels::First),
];

/// Prefix of the channels on which a node tells its clients of cluster events, such as `down n1`.
pub const EVENT_CHANNEL_PREFIX: &str = "__tombolo__:";

/// Prefix of the pub/sub topics that nodes use among themselves. No client can use these topics.
pub const INTERNAL_TOPIC_PREFIX: &[u8] = b"\0tombolo:";

/// Prefix that turns the name of a shard channel into its pub/sub topic. As in Redis, no pattern
/// matches a shard channel.
pub const SHARD_TOPIC_PREFIX: &[u8] = b"\0shard:";

/// Checks the channel of a `PUBLISH` or `SPUBLISH`. Applications act on the events of the cluster,
/// for example by cleaning up after a node that is down, so no client may forge such an event.
///
/// # Errors
///
/// If only the server may publish on the channel.
pub fn check_publish(channel: &[u8]) -> CommandResult {
    // A `PUBLISH` to a name with this prefix would reach the subscribers of a shard channel, so
    // check the name after the prefix.
    let name = channel.strip_prefix(SHARD_TOPIC_PREFIX).unwrap_or(channel);
    if name.starts_with(EVENT_CHANNEL_PREFIX.as_bytes()) || name.starts_with(INTERNAL_TOPIC_PREFIX)
    {
        return Err(Failure::other(
            "ERR this channel is reserved for the server's own events, so clients cannot publish \
             on it; choose another name",
        ));
    }
    Ok(())
}

/// Replies to the PING of a client without subscriptions.
///
/// # Errors
///
/// If it has more than one argument.
pub fn pong(args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    match (args.get(1), args.len()) {
        (None, _) => reply.simple("PONG"),
        (Some(message), 2) => reply.bulk(message),
        _ => return Err(Failure::Arity("ping")),
    }
    Ok(())
}

fn echo(_: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.bulk(args.at(1));
    Ok(())
}

fn select_scope(args: Args<'_>) -> Scope {
    let number = args.get(1).and_then(parse_i64).and_then(|number| u8::try_from(number).ok());
    number.map_or(Scope::Named(1), Scope::Database)
}

// Scripts.

#[rustfmt::skip]
pub(super) const SCRIPT_COMMANDS: &[Spec] = &[
    command("eval", -3, WRITE, NONE, "script numkeys [key ...] [arg ...]",
        "Executes a Lua script.", Script(Text))
        .numkeys_at(2).reveals_content().routed_by(route),
    command("evalsha", -3, WRITE | LEADER, NONE, "sha1 numkeys [key ...] [arg ...]",
        "Executes a loaded script.", Script(Sha1))
        .numkeys_at(2).reveals_content(),
    command("eval_ro", -3, READ, NONE, "script numkeys [key ...] [arg ...]",
        "Executes a script that only reads.", Script(Text))
        .numkeys_at(2),
    command("evalsha_ro", -3, READ, NONE, "sha1 numkeys [key ...] [arg ...]",
        "Executes a loaded script that only reads.", Script(Sha1))
        .numkeys_at(2),
    command("fcall", -3, WRITE | LEADER, NONE, "function numkeys [key ...] [arg ...]",
        "Calls a function of a library.", Script(Function))
        .numkeys_at(2).reveals_content(),
    command("fcall_ro", -3, READ, NONE, "function numkeys [key ...] [arg ...]",
        "Calls a function that only reads.", Script(Function))
        .numkeys_at(2),
];

/// A script whose first line has the flag `no-writes` runs on the client's node. Any other script
/// needs the leader.
fn route(args: Args<'_>) -> Route {
    if lua::only_reads(args.at(1)) { Route::Read } else { Route::Leader }
}
