//! `CLIENT`: the subcommands with which a client configures its own connection, and with which an
//! operator inspects, closes or pauses the connections of others.
//!
//! A connection's `Session` is private to its task, so one connection cannot read or change the
//! session of another. The subcommands therefore use three kinds of state:
//!
//! - `REPLY`, `TRACKING` and `CACHING` change the caller's own [`Session`].
//! - `LIST`, `KILL` and `UNBLOCK` act on the shared [`ClientInfo`] of other connections, which they
//!   find in the server's registry. `SETNAME` and `SETINFO` write to the caller's `ClientInfo`, so
//!   that `LIST` can show the result.
//! - `PAUSE` and `UNPAUSE` change one state for the entire server; see `resp::clients`.
//!
//! `LIST` and `KILL` share a [`ClientFilter`]. For example, `CLIENT KILL USER chat MAXAGE 60`
//! formats the `CLIENT LIST` line of each connection, and closes those whose line has `user=chat`
//! and an `age` of at least 60. So the filter agrees with what the operator sees in the list. If
//! the caller kills its own connection, that connection closes only after the reply is sent.
//!
//! All subcommands act only on this node. If `chat` also has connections on node B, the operator
//! must send the `CLIENT KILL` to B as well. Client ids are local too, so
//! `CLIENT TRACKING ON REDIRECT 7` needs both connections on one node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, parse_i64, quoted};
use tombolo_redis::spec::{ADMIN, CommandResult, Group, Spec, WHILE_JOINING};

use super::entry::{CommandEntry, help, now};
use crate::resp::clients::{ClientInfo, TrackingMode, Unblock};
use crate::resp::session::tracking::{Tracking, TrackingOptions};
use crate::resp::session::{ReplyMode, Session};
use crate::timeouts::MAX_PAUSE_MILLIS;

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    help(Spec::container("client", Group::Connection, "Manages client connections.")),
    now(id, Spec::server("client|id", 2, WHILE_JOINING, Group::Connection, "",
        "Returns the id of this connection.")),
    now(getname, Spec::server("client|getname", 2, WHILE_JOINING, Group::Connection, "",
        "Returns the name of this connection.")),
    now(setname, Spec::server("client|setname", 3, WHILE_JOINING, Group::Connection,
        "connection-name", "Names this connection.")),
    now(setinfo, Spec::server("client|setinfo", 4, WHILE_JOINING, Group::Connection,
        "LIB-NAME libname|LIB-VER libver", "Stores the name or version of the client library.")),
    now(capa, Spec::server("client|capa", -3, WHILE_JOINING, Group::Connection,
        "capability [capability ...]", "Has no effect, because clients are never redirected.")),
    now(info, Spec::server("client|info", 2, WHILE_JOINING, Group::Connection, "",
        "Returns details of this connection.")),
    now(list, Spec::server("client|list", -2, ADMIN, Group::Connection,
        "[TYPE NORMAL|MASTER|REPLICA|PUBSUB] [ID id [id ...]] [filter value ...]",
        "Returns details of connections.")),
    now(kill, Spec::server("client|kill", -3, ADMIN, Group::Connection,
        "ip:port|[ID id] [ADDR ip:port] [LADDR ip:port] [TYPE type] [USER name] [MAXAGE \
         seconds] [SKIPME YES|NO]", "Closes connections.")),
    now(tracking, Spec::server("client|tracking", -3, WHILE_JOINING, Group::Connection,
        "ON|OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] \
         [OPTOUT] [NOLOOP]", "Turns on or off the invalidation messages for client-side caching."))
        .takes_mib(1),
    now(caching, Spec::server("client|caching", 3, WHILE_JOINING, Group::Connection,
        "YES|NO", "Sets whether the keys of the next command are tracked.")),
    now(getredir, Spec::server("client|getredir", 2, WHILE_JOINING, Group::Connection,
        "",
        "Returns the id of the connection that receives this connection's invalidation messages.")),
    now(tracking_info, Spec::server("client|trackinginfo", 2, WHILE_JOINING, Group::Connection,
        "", "Returns the options of CLIENT TRACKING.")).keeps_caching(),
    now(reply, Spec::server("client|reply", 3, WHILE_JOINING, Group::Connection, "ON|OFF|SKIP",
        "Turns the replies to this connection on or off.")).keeps_caching(),
    now(unblock, Spec::server("client|unblock", -3, ADMIN, Group::Connection,
        "client-id [TIMEOUT|ERROR]",
        "Unblocks another connection that waits in a blocking command.")),
    now(pause, Spec::server("client|pause", -3, ADMIN, Group::Connection, "timeout [WRITE|ALL]",
        "Suspends the commands of all clients of this node for a time.")),
    now(unpause, Spec::server("client|unpause", 2, ADMIN, Group::Connection, "",
        "Ends a CLIENT PAUSE.")),
    now(on_off, Spec::server("client|no-evict", 3, ADMIN, Group::Connection, "ON|OFF",
        "Has no effect, because every client can be evicted.")),
    now(on_off, Spec::server("client|no-touch", 3, WHILE_JOINING, Group::Connection, "ON|OFF",
        "Has no effect, because every read counts as an access for eviction.")),
    help(Spec::help("client|help", Group::Connection)),
];

fn id(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.integer(session.client().id as i64);
    Ok(())
}

fn getname(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let details = session.client().details();
    match details.name.as_str() {
        // As in Redis, an empty name is reported as null.
        "" => reply.null(),
        name => reply.text(name),
    }
    Ok(())
}

fn setname(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.client().details().name =
        check_name(args.at(2), "Client names").map(|()| to_text(args.at(2)))?;
    reply.ok();
    Ok(())
}

fn setinfo(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let attribute = args.at(2);
    let value = args.at(3);
    if attribute.eq_ignore_ascii_case(b"lib-name") {
        check_name(value, "lib-name")?;
        session.client().details().library_name = to_text(value);
    } else if attribute.eq_ignore_ascii_case(b"lib-ver") {
        check_name(value, "lib-ver")?;
        session.client().details().library_version = to_text(value);
    } else {
        let attribute = quoted(attribute, 128);
        return Err(Failure::other(format!("ERR Unrecognized option '{attribute}'")));
    }
    reply.ok();
    Ok(())
}

fn capa(_: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.ok();
    Ok(())
}

/// Maximum length of a client's name, which the server stores until the connection closes.
const MAX_NAME_BYTES: usize = 1024;

/// Refuses spaces and line ends, which would break the lines of CLIENT LIST.
pub(crate) fn check_name(name: &[u8], what: &str) -> Result<(), Failure> {
    if name.len() > MAX_NAME_BYTES {
        let text = format!("ERR {what} cannot have more than {MAX_NAME_BYTES} bytes.");
        return Err(Failure::Other(text));
    }
    if name.iter().all(u8::is_ascii_graphic) {
        return Ok(());
    }
    let text = format!("ERR {what} cannot contain spaces, newlines or special characters.");
    Err(Failure::Other(text))
}

fn to_text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

fn info(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    // `CLIENT INFO` must show itself as the last command, but that field is normally updated only
    // at the end of a batch.
    session.touch();
    reply.verbatim(&format!("{}\n", session.describe()));
    Ok(())
}

fn reply(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    *session.reply_mode_mut() = match args.at(2).to_ascii_lowercase().as_slice() {
        b"on" => ReplyMode::All,
        b"off" => ReplyMode::None,
        // SKIP has no effect while replies are off.
        b"skip" if session.reply_mode() == ReplyMode::None => ReplyMode::None,
        b"skip" => ReplyMode::AllButNext,
        _ => return Err(Failure::Syntax),
    };
    reply.ok();
    Ok(())
}

fn unblock(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let id = parse_i64(args.at(2)).ok_or(Failure::NotInteger)?;
    let reason = args.get(3).unwrap_or(b"timeout").to_ascii_lowercase();
    let unblock = match reason.as_slice() {
        b"timeout" if args.len() < 5 => Unblock::AsTimeout,
        b"error" if args.len() < 5 => Unblock::WithError,
        _ => {
            let text = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";
            return Err(Failure::other(text));
        }
    };
    let client =
        u64::try_from(id).ok().and_then(|id| session.server().clients().registry().find(id));
    // If the client is not blocked, the reply is 0 and not an error.
    reply.integer(client.is_some_and(|client| client.unblock(unblock)).into());
    Ok(())
}

/// Executes `CLIENT NO-EVICT` and `CLIENT NO-TOUCH`, which have no effect: any client can be
/// disconnected for its memory, and every read counts as a use of its key.
fn on_off(_: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if !args.at(2).eq_ignore_ascii_case(b"on") && !args.at(2).eq_ignore_ascii_case(b"off") {
        return Err(Failure::Syntax);
    }
    reply.ok();
    Ok(())
}

fn pause(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let text = "ERR timeout is not an integer or out of range";
    let time = parse_i64(args.at(2)).ok_or_else(|| Failure::other(text))?;
    let time = u64::try_from(time).map_err(|_| Failure::other("ERR timeout is negative"))?;
    let only_writes = match args.get(3).unwrap_or(b"all").to_ascii_lowercase().as_slice() {
        b"all" if args.len() < 5 => false,
        b"write" if args.len() < 5 => true,
        _ => return Err(Failure::other("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let time = Duration::from_millis(time.min(MAX_PAUSE_MILLIS as u64));
    session.server().clients().pause().begin(time, only_writes);
    reply.ok();
    Ok(())
}

fn unpause(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.server().clients().pause().end();
    reply.ok();
    Ok(())
}

// `CLIENT LIST` and `CLIENT KILL`, which select connections by the same filters.

/// A condition on a connection. Most are on a field of its [line](ClientInfo::line).
#[derive(Debug, PartialEq, Eq)]
enum ClientCondition {
    Ids(BTreeSet<i64>),
    Equals(&'static str, String),
    AtLeast(&'static str, i64),
    Flags(String),
    Ip(Option<IpAddr>),
    /// The filter `TYPE`. `None` stands for a type that never matches here, such as `replica`.
    IsSubscribed(Option<bool>),
}

impl ClientCondition {
    fn parse(name: &[u8], value: &[u8]) -> Result<ClientCondition, Failure> {
        let text = String::from_utf8_lossy(value).into_owned();
        let seconds = |name: &str| match parse_i64(value) {
            Some(seconds @ 1..) => Ok(seconds),
            Some(_) => Err(Failure::Other(format!("ERR {name} should be greater than 0"))),
            None => Err(Failure::Other(format!("ERR {name} is not an integer or out of range"))),
        };
        Ok(match name {
            b"maxage" => ClientCondition::AtLeast("age", seconds("maxage")?),
            b"idle" => ClientCondition::AtLeast("idle", seconds("idle")?),
            b"flags" => ClientCondition::Flags(text),
            b"ip" => ClientCondition::Ip(text.parse().ok()),
            b"type" => ClientCondition::IsSubscribed(match text.to_ascii_lowercase().as_str() {
                "normal" => Some(false),
                "pubsub" => Some(true),
                "master" | "primary" | "replica" | "slave" => None,
                _ => {
                    let name = quoted(value, 128);
                    return Err(Failure::Other(format!("ERR Unknown client type '{name}'")));
                }
            }),
            _ => {
                let fields = ["addr", "laddr", "user", "name", "db", "lib-name", "lib-ver"];
                let field = fields.into_iter().find(|field| field.as_bytes() == name);
                ClientCondition::Equals(field.ok_or(Failure::Syntax)?, text)
            }
        })
    }

    fn is_met(&self, client: &ClientInfo, line: &str) -> bool {
        let field = |name: &str| {
            let value = line.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
            value.expect("a line has every field")
        };
        let ip_of = |address: SocketAddr| address.ip().to_canonical();
        match self {
            ClientCondition::Ids(ids) => ids.contains(&client.id.cast_signed()),
            ClientCondition::Equals(name, value) => field(name) == value,
            ClientCondition::AtLeast(name, least) => {
                field(name).parse().is_ok_and(|it: i64| it >= *least)
            }
            ClientCondition::Flags(flags) => {
                flags.chars().all(|flag| field("flags").contains(flag))
            }
            ClientCondition::Ip(ip) => *ip == Some(ip_of(client.address)),
            ClientCondition::IsSubscribed(wanted) => {
                *wanted == Some(client.details().is_subscribed())
            }
        }
    }
}

/// The filters of one `CLIENT LIST` or `CLIENT KILL`. A connection matches if it meets all
/// conditions.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClientFilter {
    /// The conditions, by keyword. A condition is negated if its keyword begins with `not-`.
    conditions: BTreeMap<Vec<u8>, ClientCondition>,
    skips_self: Option<bool>,
}

impl ClientFilter {
    /// Parses the filters. As in Valkey, a repeated keyword replaces its condition, but repeated
    /// ids add up.
    fn parse(args: Args<'_>) -> Result<ClientFilter, Failure> {
        let mut filter = ClientFilter::default();
        let mut rest = args.from(2).peekable();
        while let Some(arg) = rest.next() {
            let arg = arg.to_ascii_lowercase();
            let name = arg.strip_prefix(b"not-").unwrap_or(&arg);
            let value = rest.next().ok_or(Failure::Syntax)?;
            let condition = match &arg[..] {
                b"skipme" => {
                    let is = |expected: &[u8]| value.eq_ignore_ascii_case(expected);
                    let skips = (is(b"yes") || is(b"no")).then_some(is(b"yes"));
                    filter.skips_self = Some(skips.ok_or(Failure::Syntax)?);
                    continue;
                }
                b"id" | b"not-id" => {
                    let more = std::iter::from_fn(|| rest.next_if(|it| parse_i64(it).is_some()));
                    let mut ids = match filter.conditions.remove(&arg) {
                        Some(ClientCondition::Ids(ids)) => ids,
                        _ => BTreeSet::new(),
                    };
                    for id in [value].into_iter().chain(more) {
                        ids.insert(parse_i64(id).ok_or_else(wrong_id)?);
                    }
                    ClientCondition::Ids(ids)
                }
                _ => ClientCondition::parse(name, value)?,
            };
            filter.conditions.insert(arg, condition);
        }
        Ok(filter)
    }

    /// Returns the connections that match, each with its line of `CLIENT LIST`.
    fn apply(&self, session: &Session) -> Result<Vec<(Arc<ClientInfo>, String)>, Failure> {
        let server = session.server();
        for condition in self.conditions.values() {
            if let ClientCondition::Equals("user", user) = condition
                && server.users().find(user).is_none()
            {
                return Err(Failure::Other(format!("ERR No such user '{user}'")));
            }
        }
        let databases = server.databases();
        let matching = server.clients().registry().clients().into_iter().filter_map(|client| {
            let line = client.line(&databases, server.commands());
            let is_skipped = self.skips_self == Some(true) && client.id == session.client().id;
            let mut conditions = self.conditions.iter();
            let matches =
                conditions.all(|(arg, it)| it.is_met(&client, &line) != arg.starts_with(b"not-"));
            (matches && !is_skipped).then_some((client, line))
        });
        Ok(matching.collect())
    }
}

fn wrong_id() -> Failure {
    Failure::other("ERR client-id should be greater than 0")
}

pub(super) fn list(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    session.touch();
    let clients = ClientFilter::parse(args)?.apply(session)?;
    reply.verbatim(&clients.into_iter().map(|(_, line)| line + "\n").collect::<String>());
    Ok(())
}

pub(super) fn kill(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    // The old syntax takes a single address, and fails if no client has that address.
    let is_old = args.len() == 3;
    let mut filter = match is_old {
        true => ClientFilter {
            conditions: [(Vec::new(), ClientCondition::parse(b"addr", args.at(2))?)].into(),
            skips_self: None,
        },
        false => ClientFilter::parse(args)?,
    };
    let is_wrong = |condition: &ClientCondition| match condition {
        ClientCondition::Ids(ids) => ids.iter().any(|id| *id <= 0),
        _ => false,
    };
    if filter.conditions.values().any(is_wrong) {
        return Err(wrong_id());
    }
    filter.skips_self.get_or_insert(!is_old);
    let clients = filter.apply(session)?;
    for (client, _) in &clients {
        match client.id == session.client().id {
            // The caller's own connection is closed only after the reply is sent.
            true => session.close_after_reply(),
            false => client.kill(),
        }
    }
    match (is_old, clients.len()) {
        (true, 0) => return Err(Failure::other("ERR No such client")),
        (true, _) => reply.ok(),
        (false, killed) => reply.count(killed),
    }
    Ok(())
}

// `CLIENT TRACKING`, `CACHING`, `GETREDIR` and `TRACKINGINFO`.

pub(super) fn tracking(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    if args.at(2).eq_ignore_ascii_case(b"off") {
        session.stop_tracking();
        session.client().details().cache = None;
        reply.ok();
        return Ok(());
    }
    if !args.at(2).eq_ignore_ascii_case(b"on") {
        return Err(Failure::Syntax);
    }
    let mut options = TrackingOptions::parse(args)?;
    let wants_all_keys = options.broadcast && options.prefixes.is_empty();
    if let Some(id) = options.redirect {
        let missing = || Failure::other("ERR The client ID you want redirect to does not exist");
        session
            .server()
            .clients()
            .registry()
            .find(id)
            .ok_or_else(missing)?
            .invalidations
            .note_redirect();
    }
    if let Some(old) = session.tracking() {
        // A client may call this several times, each time for more prefixes.
        options.join(&old.options)?;
    }
    if wants_all_keys && !options.prefixes.iter().any(Vec::is_empty) {
        // The empty prefix matches every key.
        options.prefixes.push(Vec::new());
    }
    session.client().details().cache =
        Some(TrackingMode { redirect: options.redirect, is_broadcast: options.broadcast });
    session.start_tracking(options);
    reply.ok();
    Ok(())
}

pub(super) fn caching(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let tracking = session.tracking_mut();
    let Some(tracking) = tracking.filter(|it| it.options.opt_in || it.options.opt_out) else {
        return Err(Failure::other(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN \
             or OPTOUT mode enabled",
        ));
    };
    let chosen = match args.at(2).to_ascii_lowercase().as_slice() {
        b"yes" => true,
        b"no" => false,
        _ => return Err(Failure::Syntax),
    };
    // `CLIENT CACHING` may only request the opposite of the mode's default: `YES` with `OPTIN`, and
    // `NO` with `OPTOUT`.
    if chosen != tracking.options.opt_in {
        let (arg, mode) = if chosen { ("YES", "OPTIN") } else { ("NO", "OPTOUT") };
        return Err(Failure::Other(format!(
            "ERR CLIENT CACHING {arg} is only valid when tracking is enabled in {mode} mode."
        )));
    }
    tracking.caching = Some(chosen);
    reply.ok();
    Ok(())
}

/// Returns the redirect target for GETREDIR and TRACKINGINFO: a client id, 0 for none, or -1 if
/// tracking is off.
fn redirect(session: &Session) -> i64 {
    match session.tracking() {
        None => -1,
        Some(tracking) => tracking.options.redirect.map_or(0, |id| id as i64),
    }
}

fn getredir(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.integer(redirect(session));
    Ok(())
}

fn tracking_info(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut flags = Vec::new();
    let mut prefixes: &[Vec<u8>] = &[];
    match session.tracking() {
        None => flags.push("off"),
        Some(tracking) => {
            let Tracking { options, caching, .. } = tracking;
            let lost = |id| session.server().clients().registry().find(id).is_none();
            // Clients may depend on the order of the flags, which is that of Redis.
            flags.push("on");
            let all = [
                (options.broadcast, "bcast"),
                (options.opt_in, "optin"),
                (*caching == Some(true), "caching-yes"),
                (options.opt_out, "optout"),
                (*caching == Some(false), "caching-no"),
                (options.no_loop, "noloop"),
                (options.redirect.is_some_and(lost), "broken_redirect"),
            ];
            flags.extend(all.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| *name));
            prefixes = &options.prefixes;
        }
    }
    reply.map(3);
    reply.field("flags").set(flags.len());
    flags.iter().for_each(|flag| reply.text(flag));
    reply.field("redirect").integer(redirect(session));
    reply.field("prefixes").each(prefixes.iter(), |reply, prefix| reply.bulk(prefix));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{ClientCondition, ClientFilter, check_name};
    use crate::resp::commands::entry::with_args;

    #[test]
    fn client_names_have_no_spaces() {
        assert!(check_name(b"", "Client names").is_ok());
        assert!(check_name(b"a-b:1", "Client names").is_ok());
        assert!(check_name(&[b'n'; 1025], "Client names").is_err());
        assert_eq!(
            check_name(b"a b", "Client names").unwrap_err().to_string(),
            "ERR Client names cannot contain spaces, newlines or special characters."
        );
    }

    #[test]
    fn filters_are_parsed() {
        let parsed = |line| with_args(line, ClientFilter::parse);
        let conditions = [
            ("id", ClientCondition::Ids([7, 8, 9].into())),
            ("not-name", ClientCondition::Equals("name", "b".to_owned())),
            ("maxage", ClientCondition::AtLeast("age", 60)),
        ];
        let conditions = conditions.map(|(arg, condition)| (arg.into(), condition)).into();
        let found = parsed("client kill id 7 8 not-name a NOT-NAME b skipme no MAXAGE 60 id 9");
        assert_eq!(found.unwrap(), ClientFilter { conditions, skips_self: Some(false) });
        let cases = [
            ("client kill id x", "ERR client-id should be greater than 0"),
            ("client kill id", "ERR syntax error"),
            ("client kill foo 1", "ERR syntax error"),
            ("client kill type x", "ERR Unknown client type 'x'"),
            ("client kill maxage 0", "ERR maxage should be greater than 0"),
        ];
        for (line, text) in cases {
            assert_eq!(parsed(line).unwrap_err().to_string(), text, "{line}");
        }
    }
}
