//! `PUBLISH`, `SUBSCRIBE` and their variants.
//!
//! A channel is a topic of the cluster, so a message reaches the subscribers on all linked nodes,
//! including Rust applications. `session::subscriptions` has the state of a connection.

use std::collections::BTreeMap;

use tombolo_redis::protocol::{Args, Failure, ReplyBuffer};
use tombolo_redis::spec::{
    self, Channels, CommandResult, Group, Keys, Spec, WHILE_JOINING, WHILE_SUBSCRIBED,
};

use super::entry::{CommandEntry, help, keep_matching, now};
use crate::resp::session::Session;
use crate::resp::session::subscriptions::{SubscriptionKind, check_channel};

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    now(|session, args, reply| listen(SubscriptionKind::Channel, session, args, reply),
        Spec::server("subscribe", -2, WHILE_SUBSCRIBED | WHILE_JOINING, Group::Pubsub,
            "channel [channel ...]", "Subscribes to channels.").channels(Channels::All))
        .takes_mib(16),
    now(|session, args, reply| listen(SubscriptionKind::Pattern, session, args, reply),
        Spec::server("psubscribe", -2, WHILE_SUBSCRIBED | WHILE_JOINING, Group::Pubsub,
            "pattern [pattern ...]", "Subscribes to all channels that match patterns.")
            .channels(Channels::Patterns))
        .takes_mib(16),
    now(|session, args, reply| listen(SubscriptionKind::Shard, session, args, reply),
        Spec::server("ssubscribe", -2, WHILE_SUBSCRIBED | WHILE_JOINING, Group::Pubsub,
            "shardchannel [shardchannel ...]", "Subscribes to shard channels.").keys(Keys(1, -1, 1))
            .channels(Channels::All))
        .takes_mib(16),
    now(|session, args, reply| stop_listening(SubscriptionKind::Channel, session, args, reply),
        Spec::server("unsubscribe", -1, WHILE_SUBSCRIBED | WHILE_JOINING, Group::Pubsub,
            "[channel [channel ...]]", "Unsubscribes from channels."))
        .takes_mib(16),
    now(|session, args, reply| stop_listening(SubscriptionKind::Pattern, session, args, reply),
        Spec::server("punsubscribe", -1, WHILE_SUBSCRIBED | WHILE_JOINING, Group::Pubsub,
            "[pattern [pattern ...]]", "Unsubscribes from patterns."))
        .takes_mib(16),
    now(|session, args, reply| stop_listening(SubscriptionKind::Shard, session, args, reply),
        Spec::server("sunsubscribe", -1, WHILE_SUBSCRIBED | WHILE_JOINING, Group::Pubsub,
            "[shardchannel [shardchannel ...]]", "Unsubscribes from shard channels.")
            .keys(Keys(1, -1, 1)))
        .takes_mib(16),
    help(Spec::container("pubsub", Group::Pubsub,
        "Inspects the subscriptions on this node and all linked nodes.")),
    now(|session, args, reply| list(SubscriptionKind::Channel, session, args, reply),
        Spec::server("pubsub|channels", -2, 0, Group::Pubsub, "[pattern]",
            "Returns the channels that have subscribers.")),
    now(|session, args, reply| count_each(SubscriptionKind::Channel, session, args, reply),
        Spec::server("pubsub|numsub", -2, 0, Group::Pubsub, "[channel [channel ...]]",
            "Returns the number of subscribers of channels."))
        .takes_mib(16),
    now(numpat, Spec::server("pubsub|numpat", 2, 0, Group::Pubsub, "",
        "Returns the number of patterns that have subscribers.")),
    now(|session, args, reply| list(SubscriptionKind::Shard, session, args, reply),
        Spec::server("pubsub|shardchannels", -2, 0, Group::Pubsub, "[pattern]",
            "Returns the shard channels that have subscribers.")),
    now(|session, args, reply| count_each(SubscriptionKind::Shard, session, args, reply),
        Spec::server("pubsub|shardnumsub", -2, 0, Group::Pubsub,
            "[shardchannel [shardchannel ...]]",
        "Returns the number of subscribers of shard channels."))
        .takes_mib(16),
    help(Spec::help("pubsub|help", Group::Pubsub).listed_in(&[])),
];

/// PUBLISH and SPUBLISH.
pub(super) fn publish(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let is_shard = matches!(session.spec().run, spec::Run::Publish { is_shard: true });
    reply.count(session.publish(is_shard, args.at(1), args.at(2))?);
    Ok(())
}

/// Executes `SUBSCRIBE`, `PSUBSCRIBE` or `SSUBSCRIBE`.
fn listen(
    kind: SubscriptionKind,
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    // Reload `notify-keyspace-events`, because a client of another node may just have turned
    // notifications on.
    session.server().notifier().refresh();
    // Publish the notifications of earlier writes now, so that the new subscriber does not get
    // them.
    session.server().notifier().catch_up_all();
    args.from(1).try_for_each(check_channel)?;
    let start = reply.len();
    let mut added = Vec::new();
    for name in args.from(1) {
        match session.subscribe(kind, name, start) {
            Ok(true) => added.push(name),
            Ok(false) => {}
            Err(error) => {
                // The error replaces all confirmations, so undo the subscriptions that this command
                // added.
                added.iter().for_each(|name| session.subscriptions_mut().unsubscribe(kind, name));
                return Err(Failure::Other(format!("ERR {error}")));
            }
        }
        let count = confirmed(kind, session);
        confirm(kind, "subscribe", Some(name), count, reply);
    }
    session.note_listener();
    session.note_subscriptions();
    Ok(())
}

fn stop_listening(
    kind: SubscriptionKind,
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let names = match args.len() {
        1 => session.subscriptions().names(kind),
        _ => args.from(1).map(<[u8]>::to_vec).collect(),
    };
    // Like Redis, confirms even if there was no subscription to end.
    if names.is_empty() {
        confirm(kind, "unsubscribe", None, confirmed(kind, session), reply);
    }
    for name in &names {
        session.subscriptions_mut().unsubscribe(kind, name);
        // Write pending messages first: no message may follow the unsubscribe confirmation of its
        // channel.
        session.subscriptions_mut().write_all(reply);
        confirm(kind, "unsubscribe", Some(name), confirmed(kind, session), reply);
    }
    session.note_subscriptions();
    Ok(())
}

/// Returns the number of subscriptions for the reply to `SUBSCRIBE` or `UNSUBSCRIBE`. Shard
/// channels are counted separately from channels and patterns.
fn confirmed(kind: SubscriptionKind, session: &Session) -> usize {
    let count = |kind| session.subscriptions().count(kind);
    match kind {
        SubscriptionKind::Shard => count(SubscriptionKind::Shard),
        SubscriptionKind::Channel | SubscriptionKind::Pattern => {
            count(SubscriptionKind::Channel) + count(SubscriptionKind::Pattern)
        }
    }
}

fn confirm(
    kind: SubscriptionKind,
    what: &str,
    name: Option<&[u8]>,
    count: usize,
    reply: &mut ReplyBuffer,
) {
    let letter = match kind {
        SubscriptionKind::Channel => "",
        SubscriptionKind::Pattern => "p",
        SubscriptionKind::Shard => "s",
    };
    reply.push(3);
    reply.text(&format!("{letter}{what}"));
    reply.bulk_or_null(name);
    reply.count(count);
}

/// Lists the channels that have subscribers on any linked node.
fn list(
    kind: SubscriptionKind,
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    if args.len() > 3 {
        return Err(Failure::Syntax);
    }
    let topics = session.server().node().topics();
    // Skip the topics that belong to another kind of channel.
    let mut found: Vec<&[u8]> = topics.keys().filter_map(|topic| kind.channel(topic)).collect();
    keep_matching(&mut found, args.get(2), |name| *name)?;
    reply.each(found.iter(), |reply, name| reply.bulk(name));
    Ok(())
}

fn count_each(
    kind: SubscriptionKind,
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    reply.array(2 * (args.len() - 2));
    for name in args.from(2) {
        reply.bulk(name);
        reply.count(session.server().node().subscribers(kind.topic(name)));
    }
    Ok(())
}

fn numpat(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(BTreeMap::len(&session.server().node().topic_patterns()));
    Ok(())
}
