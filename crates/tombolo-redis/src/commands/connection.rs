//! `PING`, `ECHO`, `SELECT`, `PUBLISH` and `SPUBLISH`.
//!
//! Most commands about connections and channels are in the server. These are here because scripts
//! can call them, so the executor has to know them.

use tombolo_data::Transaction;

use crate::{
    protocol::{Args, Failure, ReplyBuffer, parse_i64},
    spec::{
        Channels, CommandResult, FAST, MAY_REPLICATE, NONE, ONE,
        Run::{Data, Ping, Publish, Select},
        Scope, Spec, WHILE_JOINING, WHILE_SUBSCRIBED, command,
    },
};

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
