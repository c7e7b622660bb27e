//! CLIENT: commands on connections, with their number, name and library.

use std::time::Duration;

use tombolo_redis::protocol::{Args, Failure, Reply, parse_i64, quoted};
use tombolo_redis::spec::{ADMIN, Done, Group, Spec, WHILE_JOINING};

use super::row::{CommandEntry, help, now};
use super::{filters, tracking};
use crate::resp::clients::pause_budget::MAX_PAUSE_MILLIS;
use crate::resp::clients::registry::Unblock;
use crate::resp::session::Session;
use crate::resp::session::wanted::ReplyMode;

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
    now(filters::list, Spec::server("client|list", -2, ADMIN, Group::Connection,
        "[TYPE NORMAL|MASTER|REPLICA|PUBSUB] [ID id [id ...]] [filter value ...]",
        "Returns details of connections.")),
    now(filters::kill, Spec::server("client|kill", -3, ADMIN, Group::Connection,
        "ip:port|[ID id] [ADDR ip:port] [LADDR ip:port] [TYPE type] [USER name] [MAXAGE \
         seconds] [SKIPME YES|NO]", "Closes connections.")),
    now(tracking::tracking, Spec::server("client|tracking", -3, WHILE_JOINING, Group::Connection,
        "ON|OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] \
         [OPTOUT] [NOLOOP]", "Turns on or off the invalidation messages for client-side caching."))
        .takes_mib(1),
    now(tracking::caching, Spec::server("client|caching", 3, WHILE_JOINING, Group::Connection,
        "YES|NO", "Sets whether the keys of the next command are tracked.")),
    now(tracking::getredir, Spec::server("client|getredir", 2, WHILE_JOINING, Group::Connection,
        "",
        "Returns the id of the connection that receives this connection's invalidation messages.")),
    now(tracking::tracking_info, Spec::server("client|trackinginfo", 2, WHILE_JOINING, Group::Connection,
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

fn id(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    reply.integer(session.client.id as i64);
    Ok(())
}

fn getname(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    let details = session.client.details();
    match details.name.as_str() {
        // As in Redis, an empty name is reported as null.
        "" => reply.null(),
        name => reply.text(name),
    }
    Ok(())
}

fn setname(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    session.client.details().name =
        check_name(args.at(2), "Client names").map(|()| to_text(args.at(2)))?;
    reply.ok();
    Ok(())
}

fn setinfo(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let attribute = args.at(2);
    let value = args.at(3);
    if attribute.eq_ignore_ascii_case(b"lib-name") {
        check_name(value, "lib-name")?;
        session.client.details().library_name = to_text(value);
    } else if attribute.eq_ignore_ascii_case(b"lib-ver") {
        check_name(value, "lib-ver")?;
        session.client.details().library_version = to_text(value);
    } else {
        let attribute = quoted(attribute, 128);
        return Err(Failure::other(format!("ERR Unrecognized option '{attribute}'")));
    }
    reply.ok();
    Ok(())
}

fn capa(_: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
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

fn info(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    // The last command is recorded only once per batch, so record this one before printing it.
    session.touch();
    reply.verbatim(&format!("{}\n", session.describe()));
    Ok(())
}

/// Executes CLIENT REPLY.
fn reply(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    session.reply_mode = match args.at(2).to_ascii_lowercase().as_slice() {
        b"on" => ReplyMode::All,
        b"off" => ReplyMode::None,
        // SKIP has no effect while replies are off.
        b"skip" if session.reply_mode == ReplyMode::None => ReplyMode::None,
        b"skip" => ReplyMode::AllButNext,
        _ => return Err(Failure::Syntax),
    };
    reply.ok();
    Ok(())
}

/// Executes CLIENT UNBLOCK.
fn unblock(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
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
    let client = u64::try_from(id).ok().and_then(|id| session.server.registry.find(id));
    // If the client is not blocked, the reply is 0 and not an error.
    reply.integer(client.is_some_and(|client| client.unblock(unblock)).into());
    Ok(())
}

/// NO-EVICT and NO-TOUCH: accepted without effect. The budget of clients spares nobody, and every
/// read counts as a use of its key.
fn on_off(_: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    if !args.at(2).eq_ignore_ascii_case(b"on") && !args.at(2).eq_ignore_ascii_case(b"off") {
        return Err(Failure::Syntax);
    }
    reply.ok();
    Ok(())
}

/// Executes CLIENT PAUSE.
fn pause(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let text = "ERR timeout is not an integer or out of range";
    let time = parse_i64(args.at(2)).ok_or_else(|| Failure::other(text))?;
    let time = u64::try_from(time).map_err(|_| Failure::other("ERR timeout is negative"))?;
    let only_writes = match args.get(3).unwrap_or(b"all").to_ascii_lowercase().as_slice() {
        b"all" if args.len() < 5 => false,
        b"write" if args.len() < 5 => true,
        _ => return Err(Failure::other("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let time = Duration::from_millis(time.min(MAX_PAUSE_MILLIS as u64));
    session.server.client_pause.begin(time, only_writes);
    reply.ok();
    Ok(())
}

fn unpause(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    session.server.client_pause.end();
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check_name;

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
}
