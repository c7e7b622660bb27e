//! `SLOWLOG`, `LATENCY` and `MONITOR`, with which an operator finds slow or unexpected commands.
//!
//! The handlers only format what `resp::statistics` and `resp::clients` have collected. They cover
//! the commands that this node has received from its own clients. For example, an `INCR` that node
//! B forwards to the leader A appears in `MONITOR` on B, and not on A.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::atomic::Ordering;

use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, parse_i64};
use tombolo_redis::spec::{ADMIN, CommandResult, Group, Scope, Spec};

use super::entry::{CommandEntry, help, now};
use crate::resp::session::Session;
use crate::resp::statistics::SlowLogEntry;

#[rustfmt::skip]
pub(super) const DIAGNOSTIC_COMMANDS: &[CommandEntry] = &[
    help(Spec::container("slowlog", Group::Server, "Inspects the log of slow commands.")),
    now(slow_log, Spec::server("slowlog|get", -2, ADMIN, Group::Server, "[count]",
        "Returns the entries, the newest first.")),
    now(slow_log_len, Spec::server("slowlog|len", 2, ADMIN, Group::Server, "",
        "Returns the number of entries.")),
    now(slow_log_reset, Spec::server("slowlog|reset", 2, ADMIN, Group::Server, "",
        "Deletes the entries.")),
    help(Spec::help("slowlog|help", Group::Server)),
    now(monitor, Spec::server("monitor", 1, ADMIN, Group::Server, "",
        "Streams the commands of all clients of this node.").scope(|_| Scope::All)),
    help(Spec::container("latency", Group::Server, "Inspects the latency of commands.")),
    now(latest, Spec::server("latency|latest", 2, ADMIN, Group::Server, "",
        "Returns the latest and the highest latency of each event.")),
    now(history, Spec::server("latency|history", 3, ADMIN, Group::Server, "event",
        "Returns the latency samples of an event.")),
    now(reset, Spec::server("latency|reset", -2, ADMIN, Group::Server, "[event [event ...]]",
        "Deletes the latency samples.")),
    now(doctor, Spec::server("latency|doctor", 2, ADMIN, Group::Server, "",
        "Returns a human-readable latency report.")),
    now(histogram, Spec::server("latency|histogram", -2, ADMIN, Group::Server,
        "[command [command ...]]", "Returns a latency histogram for each command.")),
    help(Spec::help("latency|help", Group::Server)),
];

/// Number of entries that SLOWLOG GET returns by default.
const DEFAULT_SLOW_LOG_COUNT: i64 = 10;

fn slow_log(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let count = match args.get(2) {
        None => Some(DEFAULT_SLOW_LOG_COUNT),
        Some(count) => parse_i64(count).filter(|count| *count >= -1),
    };
    let refusal = || Failure::other("ERR count should be greater than or equal to -1");
    // A count of -1 means all entries.
    let limit = usize::try_from(count.ok_or_else(refusal)?).unwrap_or(usize::MAX);
    let entries = session.server().statistics().slow_log.latest(limit);
    reply.array(entries.len());
    for SlowLogEntry { number, at, micros, args, address, client } in entries {
        reply.array(6);
        [number, at, micros].into_iter().for_each(|value| reply.unsigned(value));
        reply.each(args.0.iter(), |reply, arg| reply.bulk(arg));
        reply.text(&address);
        reply.text(&client);
    }
    Ok(())
}

fn slow_log_len(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(session.server().statistics().slow_log.len());
    Ok(())
}

fn slow_log_reset(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.server().statistics().slow_log.clear();
    reply.ok();
    Ok(())
}

fn latest(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let events = session.server().statistics().monitor.events();
    reply.array(events.len());
    for (name, samples) in events {
        let (second, millis) = samples.seconds.back().copied().unwrap_or_default();
        reply.array(4);
        reply.text(name);
        [second, millis, samples.max_millis].into_iter().for_each(|value| reply.unsigned(value));
    }
    Ok(())
}

fn history(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let events = session.server().statistics().monitor.events();
    // An unknown event gives an empty history, not an error.
    let is_requested = |name: &&str| name.as_bytes().eq_ignore_ascii_case(args.at(2));
    let found = events.into_iter().find(|(name, _)| is_requested(name));
    let seconds: VecDeque<_> = found.map(|(_, samples)| samples.seconds).unwrap_or_default();
    reply.array(seconds.len());
    for (second, millis) in seconds {
        reply.array(2);
        reply.unsigned(second);
        reply.unsigned(millis);
    }
    Ok(())
}

fn reset(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let names: Vec<&[u8]> = args.from(2).collect();
    reply.count(session.server().statistics().monitor.reset(&names));
    Ok(())
}

fn doctor(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let monitor = &session.server().statistics().monitor;
    let mut text = String::new();
    for (name, samples) in monitor.events() {
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "{name}: slow in {} seconds, {} ms at worst. SLOWLOG GET shows the commands.",
            samples.seconds.len(),
            samples.max_millis
        );
    }
    if text.is_empty() {
        text = match monitor.threshold.load(Ordering::Relaxed) {
            0 => {
                "The latency monitor is off. Turn it on with CONFIG SET latency-monitor-threshold \
                 MILLISECONDS.\n"
            }
            _ => "No command was slower than latency-monitor-threshold.\n",
        }
        .to_owned();
    }
    reply.verbatim(&text);
    Ok(())
}

fn histogram(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_wanted = |name: &str| {
        // The name of a command also selects its subcommands.
        let command = name.split('|').next().unwrap_or_default();
        args.len() == 2
            || args.from(2).any(|arg| {
                [name, command].iter().any(|known| known.as_bytes().eq_ignore_ascii_case(arg))
            })
    };
    let used = session.server().statistics().used();
    let found: Vec<_> = used
        .filter(|(name, _)| is_wanted(name))
        .filter_map(|(name, stats)| Some((name, stats, stats.durations.get()?)))
        .collect();
    reply.map(found.len());
    for (name, stats, durations) in found {
        reply.text(name);
        reply.map(2);
        reply.field("calls").unsigned(stats.calls.load(Ordering::Relaxed));
        reply.text("histogram_usec");
        let powers = durations.by_powers();
        reply.map(powers.len());
        for (limit, calls) in powers {
            reply.unsigned(limit);
            reply.unsigned(calls);
        }
    }
    Ok(())
}

fn monitor(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.start_monitoring();
    reply.ok();
    Ok(())
}
