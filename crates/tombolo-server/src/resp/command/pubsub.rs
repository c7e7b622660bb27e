//! Channels: PUBLISH, SUBSCRIBE and their variants. A channel is a topic of the cluster, so that
//! Rust programs share it.

use std::{collections::BTreeMap, ops::Range};

use tombolo::{
    PublishError,
    raw::{Transaction, glob},
};

use super::{
    super::{failure::Failure, listening::Kind, parser::Args, reply::Reply, session::Session},
    CommandResult, Flow, Spec,
    call::Commands,
};

impl Spec {
    /// Returns the positions of the channel arguments in a command of `words` words, and true if
    /// they are patterns.
    pub(crate) fn channel_positions(&self, words: usize) -> (Range<usize>, bool) {
        match self.name {
            "publish" | "spublish" => (1..2, false),
            "subscribe" | "ssubscribe" => (1..words, false),
            "psubscribe" => (1..words, true),
            _ => (0..0, false),
        }
    }
}

/// PUBLISH and SPUBLISH.
pub(crate) fn publish(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let receivers = send(session, args);
    reply.count(receivers.map_err(|error| Failure::Other(format!("ERR {error}")))?);
    Ok(Flow::Next)
}

/// PUBLISH and SPUBLISH in a script. The message is sent after the script, so the reply counts no
/// receivers.
pub(crate) fn publish_inside(
    _: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut message = Commands::default();
    message.push(args.from(0))?;
    reply.messages = message.into_bytes();
    reply.integer(0);
    Ok(Flow::Next)
}

/// Publishes the message of a PUBLISH or SPUBLISH. Returns the number of its receivers.
pub(super) fn send(session: &Session, args: Args<'_>) -> Result<usize, PublishError> {
    let is_shard = args.at(0).eq_ignore_ascii_case(b"spublish");
    let kind = if is_shard { Kind::Shard } else { Kind::Channel };
    session.shared.node.publish(kind.topic(args.at(1)), args.at(2))
}

pub(crate) fn subscribe(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    listen(Kind::Channel, session, args, reply)
}

pub(crate) fn psubscribe(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    listen(Kind::Pattern, session, args, reply)
}

pub(crate) fn ssubscribe(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    listen(Kind::Shard, session, args, reply)
}

fn listen(kind: Kind, session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    // Another node may just have turned notifications on.
    session.shared.refresh_notices();
    let limit = session.shared.settings.max_unread;
    let mut added = Vec::new();
    for name in args.from(1) {
        match session.listening.subscribe(kind, name, &session.shared.node, limit) {
            Ok(true) => added.push(name),
            Ok(false) => {}
            Err(error) => {
                // The error replaces all confirmations, so undo the subscriptions that this command
                // added.
                added.iter().for_each(|name| session.listening.unsubscribe(kind, name));
                return Err(Failure::Other(format!("ERR {error}")));
            }
        }
        let count = confirmed(kind, session);
        confirm(kind, "subscribe", Some(name), count, reply);
    }
    session.note_subscriptions();
    Ok(Flow::Next)
}

pub(crate) fn unsubscribe(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    stop_listening(Kind::Channel, session, args, reply)
}

pub(crate) fn punsubscribe(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    stop_listening(Kind::Pattern, session, args, reply)
}

pub(crate) fn sunsubscribe(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    stop_listening(Kind::Shard, session, args, reply)
}

fn stop_listening(
    kind: Kind,
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let names = match args.len() {
        1 => session.listening.names(kind),
        _ => args.from(1).map(<[u8]>::to_vec).collect(),
    };
    // Like Redis, confirms even if there was no subscription to end.
    if names.is_empty() {
        confirm(kind, "unsubscribe", None, confirmed(kind, session), reply);
    }
    for name in &names {
        session.listening.unsubscribe(kind, name);
        // Write pending messages first: no message may follow the unsubscribe confirmation of its
        // channel.
        let mut come = Reply::new(reply.protocol);
        session.listening.write(&mut come, usize::MAX);
        reply.raw(come.bytes());
        confirm(kind, "unsubscribe", Some(name), confirmed(kind, session), reply);
    }
    session.note_subscriptions();
    Ok(Flow::Next)
}

/// Number of subscriptions that a confirmation reports. Shard channels are counted separately.
fn confirmed(kind: Kind, session: &Session) -> usize {
    let count = |kind| session.listening.count(kind);
    match kind {
        Kind::Shard => count(Kind::Shard),
        Kind::Channel | Kind::Pattern => count(Kind::Channel) + count(Kind::Pattern),
    }
}

fn confirm(kind: Kind, what: &str, name: Option<&[u8]>, count: usize, reply: &mut Reply) {
    let letter = match kind {
        Kind::Channel => "",
        Kind::Pattern => "p",
        Kind::Shard => "s",
    };
    reply.push(3);
    reply.text(&format!("{letter}{what}"));
    match name {
        Some(name) => reply.bulk(name),
        None => reply.null(),
    }
    reply.count(count);
}

pub(crate) fn channels(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    list(Kind::Channel, session, args, reply)
}

pub(crate) fn shard_channels(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    list(Kind::Shard, session, args, reply)
}

/// Lists the channels that have subscribers on any linked node.
fn list(kind: Kind, session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if args.len() > 3 {
        return Err(Failure::Syntax);
    }
    let topics = session.shared.node.topics();
    let mut matcher = args.get(2).map(glob::Matcher::new);
    let mut is_wanted = |name: &[u8]| matcher.as_mut().is_none_or(|matcher| matcher.matches(name));
    let found: Vec<&[u8]> = topics
        .keys()
        // Skip the topics that belong to another kind of channel.
        .filter_map(|topic| kind.channel(topic))
        .filter(|name| is_wanted(name))
        .collect();
    reply.array(found.len());
    found.iter().for_each(|name| reply.bulk(name));
    Ok(Flow::Next)
}

pub(crate) fn numsub(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    count_each(Kind::Channel, session, args, reply)
}

pub(crate) fn shard_numsub(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    count_each(Kind::Shard, session, args, reply)
}

fn count_each(
    kind: Kind,
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    reply.array(2 * (args.len() - 2));
    for name in args.from(2) {
        reply.bulk(name);
        reply.count(session.shared.node.subscribers(kind.topic(name)));
    }
    Ok(Flow::Next)
}

pub(crate) fn numpat(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.count(BTreeMap::len(&session.shared.node.topic_patterns()));
    Ok(Flow::Next)
}
