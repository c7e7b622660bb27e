//! CLIENT: commands on connections, with their number, name and library.

use super::{
    super::{
        failure::{Failure, quoted},
        number::parse_i64,
        parser::Args,
        registry::{ClientInfo, Unblock},
        reply::Reply,
        session::Session,
        wanted::Wanted,
    },
    CommandResult, Flow, client_pause, introspection, kill,
    spec::{ADMIN, Spec, sub},
    tracking,
};

#[rustfmt::skip]
pub(super) const SUBCOMMANDS: &[Spec] = &[
    sub("client|id", 2, 0, "", "The number of this connection.", id),
    sub("client|getname", 2, 0, "", "The name of this connection.", getname),
    sub("client|setname", 3, 0, "connection-name", "Names this connection.",
        setname),
    sub("client|setinfo", 4, 0, "LIB-NAME libname|LIB-VER libver",
        "Stores the name or version of the client library.", setinfo),
    sub("client|info", 2, 0, "", "Details of this connection.", info),
    sub("client|list", -2, ADMIN, "[TYPE NORMAL|MASTER|REPLICA|PUBSUB] [ID id [id ...]]",
        "Details of all connections.", list),
    sub("client|kill", -3, ADMIN,
        "ip:port|[ID id] [ADDR ip:port] [LADDR ip:port] [TYPE type] [USER name] \
         [MAXAGE seconds] [SKIPME YES|NO]",
        "Closes connections.", kill::kill),
    sub("client|tracking", -3, 0,
        "ON|OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] \
         [OPTOUT] [NOLOOP]",
        "Tells the client when keys change that it has read.", tracking::tracking),
    sub("client|caching", 3, 0, "YES|NO",
        "Chooses if the client is told of the keys of the next command.", tracking::caching),
    sub("client|getredir", 2, 0, "", "The connection that is told in the place of this one.",
        tracking::getredir),
    sub("client|trackinginfo", 2, 0, "", "The options of CLIENT TRACKING.", tracking::info),
    sub("client|reply", 3, 0, "ON|OFF|SKIP", "Chooses the replies that the server sends.",
        reply),
    sub("client|unblock", -3, ADMIN, "client-id [TIMEOUT|ERROR]",
        "Ends the wait of another connection for members.", unblock),
    sub("client|pause", -3, ADMIN, "timeout [WRITE|ALL]",
        "Lets the commands of all clients of this node wait.", client_pause::pause),
    sub("client|unpause", 2, ADMIN, "", "Ends the pause.", client_pause::unpause),
    sub("client|no-evict", 3, ADMIN, "ON|OFF", "Accepted without effect: no client is evicted.",
        on_off),
    sub("client|no-touch", 3, 0, "ON|OFF", "Accepted without effect: all reads count as use.",
        on_off),
    sub("client|help", 2, 0, "", "This text.", introspection::help),
];

pub(crate) fn id(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.integer(session.client.id as i64);
    Ok(Flow::Next)
}

pub(crate) fn getname(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let details = session.client.details();
    match details.name.as_str() {
        // As in Redis, an empty name is reported as null.
        "" => reply.null(),
        name => reply.text(name),
    }
    Ok(Flow::Next)
}

pub(crate) fn setname(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    session.client.details().name =
        check_name(args.at(2), "Client names").map(|()| own(args.at(2)))?;
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn setinfo(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let attribute = args.at(2);
    let value = args.at(3);
    if attribute.eq_ignore_ascii_case(b"lib-name") {
        check_name(value, "lib-name")?;
        session.client.details().library_name = own(value);
    } else if attribute.eq_ignore_ascii_case(b"lib-ver") {
        check_name(value, "lib-ver")?;
        session.client.details().library_version = own(value);
    } else {
        let attribute = quoted(attribute, 128);
        return Err(Failure::other(format!("ERR Unrecognized option '{attribute}'")));
    }
    reply.ok();
    Ok(Flow::Next)
}

/// Maximum length of a client's name, which the server stores until the connection closes.
const LONGEST_NAME: usize = 1024;

/// Refuses spaces and line ends, which would break the lines of CLIENT LIST.
pub(crate) fn check_name(name: &[u8], what: &str) -> Result<(), Failure> {
    if name.len() > LONGEST_NAME {
        let text = format!("ERR {what} cannot have more than {LONGEST_NAME} bytes.");
        return Err(Failure::Other(text));
    }
    if name.iter().all(u8::is_ascii_graphic) {
        return Ok(());
    }
    let text = format!("ERR {what} cannot contain spaces, newlines or special characters.");
    Err(Failure::Other(text))
}

fn own(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

pub(crate) fn info(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    // The last command is recorded only once per batch, so record this one before printing it.
    session.client.touch(session.command);
    reply.verbatim(&format!("{}\n", session.client.line(&session.shared.databases())));
    Ok(Flow::Next)
}

pub(crate) fn list(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let wanted = Selection::parse(args)?;
    session.client.touch(session.command);
    let clients = session.shared.registry.clients();
    let lines = clients.iter().filter(|client| match &wanted {
        Selection::All => true,
        Selection::Kind(kind) => kind.is_met(client),
        Selection::Ids(ids) => ids.contains(&(client.id as i64)),
    });
    let databases = session.shared.databases();
    let text: String = lines.map(|client| format!("{}\n", client.line(&databases))).collect();
    reply.verbatim(&text);
    Ok(Flow::Next)
}

/// Type of a connection, by Redis's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Normal,
    /// A connection with subscriptions.
    Pubsub,
    /// A type of connection that this server does not have.
    Other,
}

impl Kind {
    pub(crate) fn is_met(self, client: &ClientInfo) -> bool {
        match self {
            Kind::Normal => !client.details().is_subscribed(),
            Kind::Pubsub => client.details().is_subscribed(),
            Kind::Other => false,
        }
    }

    pub(crate) fn parse(name: &[u8]) -> Result<Kind, Failure> {
        match name.to_ascii_lowercase().as_slice() {
            b"normal" => Ok(Kind::Normal),
            b"pubsub" => Ok(Kind::Pubsub),
            b"master" | b"replica" | b"slave" => Ok(Kind::Other),
            _ => {
                let name = quoted(name, 128);
                Err(Failure::other(format!("ERR Unknown client type '{name}'")))
            }
        }
    }
}

/// Selection of connections for CLIENT LIST.
#[derive(Debug, PartialEq, Eq)]
enum Selection {
    All,
    Kind(Kind),
    Ids(Vec<i64>),
}

impl Selection {
    fn parse(args: Args<'_>) -> Result<Selection, Failure> {
        let Some(word) = args.get(2) else { return Ok(Selection::All) };
        if word.eq_ignore_ascii_case(b"type") && args.len() == 4 {
            return Kind::parse(args.at(3)).map(Selection::Kind);
        }
        if word.eq_ignore_ascii_case(b"id") && args.len() > 3 {
            let ids: Option<Vec<i64>> = args.from(3).map(parse_i64).collect();
            return ids.map(Selection::Ids).ok_or_else(|| Failure::other("ERR Invalid client ID"));
        }
        Err(Failure::Syntax)
    }
}

/// Executes CLIENT REPLY.
pub(crate) fn reply(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    session.wanted = match args.at(2).to_ascii_lowercase().as_slice() {
        b"on" => Wanted::All,
        b"off" => Wanted::None,
        // SKIP has no effect while replies are off.
        b"skip" if session.wanted == Wanted::None => Wanted::None,
        b"skip" => Wanted::AllButNext,
        _ => return Err(Failure::Syntax),
    };
    reply.ok();
    Ok(Flow::Next)
}

/// Executes CLIENT UNBLOCK.
pub(crate) fn unblock(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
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
    let client = u64::try_from(id).ok().and_then(|id| session.shared.registry.find(id));
    // If the client is not blocked, the reply is 0 and not an error.
    reply.integer(client.is_some_and(|client| client.unblock(unblock)).into());
    Ok(Flow::Next)
}

/// NO-EVICT and NO-TOUCH: accepted without effect. No connection is closed to save memory, and
/// every read counts as a use of its key.
pub(crate) fn on_off(_: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if !args.at(2).eq_ignore_ascii_case(b"on") && !args.at(2).eq_ignore_ascii_case(b"off") {
        return Err(Failure::Syntax);
    }
    reply.ok();
    Ok(Flow::Next)
}

#[cfg(test)]
mod tests {
    use super::{Kind, Selection, check_name};
    use crate::resp::command::tests::with_args;

    #[test]
    fn client_list_selects_connections() {
        let parse = |line| with_args(line, Selection::parse);
        assert_eq!(parse("client list").unwrap(), Selection::All);
        assert_eq!(parse("client list type NORMAL").unwrap(), Selection::Kind(Kind::Normal));
        assert_eq!(parse("client list type pubsub").unwrap(), Selection::Kind(Kind::Pubsub));
        assert_eq!(parse("client list id 0 2").unwrap(), Selection::Ids(vec![0, 2]));
        let refusal = |line| parse(line).unwrap_err().to_string();
        assert_eq!(refusal("client list type x"), "ERR Unknown client type 'x'");
        assert_eq!(refusal("client list id x"), "ERR Invalid client ID");
        assert_eq!(refusal("client list foo"), "ERR syntax error");
    }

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
