//! The commands of connections and channels that scripts can call too.

use tombolo_data::Transaction;

use crate::{
    protocol::{Args, Failure, Reply, parse_i64},
    spec::{
        Channels, Done, FAST, LISTENING, MAY_REPLICATE, NONE, ONE,
        Run::{Data, Ping, Publish, Select},
        Scope, Spec, WHILE_JOINING, row,
    },
};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("ping", -1, FAST | LISTENING | WHILE_JOINING, NONE, "[message]",
        "Replies PONG, or the message.", Ping),
    row("echo", 2, FAST | WHILE_JOINING, NONE, "message", "Replies with the message.", Data(echo)),
    row("select", 2, FAST | WHILE_JOINING, NONE, "index|table",
        "Selects a table by its number or its name.", Select).scope(select_scope),
];

#[rustfmt::skip]
pub(super) const PUBSUB_ROWS: &[Spec] = &[
    row("publish", 3, FAST | MAY_REPLICATE, NONE, "channel message",
        "Sends a message to the subscribers of a channel, on all nodes.",
        Publish { is_shard: false }).channels(Channels::First),
    row("spublish", 3, FAST | MAY_REPLICATE, ONE, "shardchannel message",
        "Sends a message to the subscribers of a shard channel, on all nodes.",
        Publish { is_shard: true }).channels(Channels::First),
];

/// Replies to the PING of a client without subscriptions.
///
/// # Errors
///
/// If it has more than one argument.
pub fn pong(args: Args<'_>, reply: &mut Reply) -> Done {
    match (args.get(1), args.len()) {
        (None, _) => reply.simple("PONG"),
        (Some(message), 2) => reply.bulk(message),
        _ => return Err(Failure::Arity("ping")),
    }
    Ok(())
}

fn echo(_: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.bulk(args.at(1));
    Ok(())
}

fn select_scope(args: Args<'_>) -> Scope {
    let number = args.get(1).and_then(parse_i64).and_then(|number| u8::try_from(number).ok());
    number.map_or(Scope::Named(1), Scope::Database)
}
