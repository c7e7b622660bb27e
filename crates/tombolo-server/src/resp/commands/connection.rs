//! The commands that set up a connection: `HELLO`, `AUTH`, `SELECT`, `PING`, `RESET` and the like,
//! and those that frame its transactions.
//!
//! Client libraries send these commands as soon as they connect, and choose their behaviour from
//! the replies. For example, `HELLO 3 AUTH app secret` logs in, switches to RESP3, and returns the
//! server's name, version and mode. So every node describes itself as a standalone Redis master.
//!
//! `SELECT` differs from Redis: it accepts the name of a table as well as a number, and it may have
//! to wait until the node knows which table has that number (see `resp::server`).
//!
//! `DISCARD`, `WATCH` and `UNWATCH` have their handlers here, but `MULTI` and `EXEC` only their
//! entries. The dispatch itself runs those two, and queues the commands between them.

use tombolo_redis::protocol::{Args, Failure, Protocol, ReplyBuffer, parse_i64, quoted};
use tombolo_redis::spec::{
    ADMIN, Access, CommandResult, FAST, Group, Keys, NO_AUTH, NOT_QUEUED, READ, Spec,
    WHILE_JOINING, WHILE_SUBSCRIBED,
};
use tombolo_redis::{DATABASES, REDIS_VERSION, pong};

use super::client::check_name;
use super::entry::{CommandEntry, boxed, exec, later, multi, now};
use crate::databases::SelectedTable;
use crate::resp::acl::DEFAULT_USER;
use crate::resp::session::Session;
use crate::timeouts::WRONG_PASSWORD_DELAY;

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    later(boxed!(hello), Spec::server("hello", -1, FAST | NO_AUTH | WHILE_JOINING,
        Group::Connection, "[protover [AUTH username password] [SETNAME clientname]]",
        "Selects the RESP version, and optionally authenticates.")).secret_from(|_| Some(2)),
    later(boxed!(auth), Spec::server("auth", -2, FAST | NO_AUTH | WHILE_JOINING,
        Group::Connection, "[username] password", "Authenticates the connection."))
        .secret_from(|_| Some(1)),
    now(quit, Spec::server("quit", -1,
        FAST | NO_AUTH | WHILE_SUBSCRIBED | NOT_QUEUED | WHILE_JOINING,
        Group::Connection, "", "Closes the connection.")),
    now(reset, Spec::server("reset", 1,
        FAST | NO_AUTH | WHILE_SUBSCRIBED | NOT_QUEUED | WHILE_JOINING,
        Group::Connection, "", "Resets the connection to its initial state.")),
    now(role, Spec::server("role", 1, FAST | ADMIN | WHILE_JOINING, Group::Server, "",
        "Always returns master, because every node accepts writes.")),
];

pub(super) fn ping(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    if session.subscriptions().restricts(reply.protocol) && args.len() <= 2 {
        // A subscribed RESP2 client expects the reply to PING in the form of a message.
        reply.array(2);
        reply.text("pong");
        reply.bulk(args.get(1).unwrap_or_default());
        return Ok(());
    }
    pong(args, reply)
}

/// Executes `ROLE`. Every node accepts writes, so each reports a master without replicas.
fn role(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if let Some(sentinel) = session.sentinel() {
        reply.array(2);
        reply.text("sentinel");
        reply.strings(sentinel.names.iter());
        return Ok(());
    }
    reply.array(3);
    reply.text("master");
    reply.integer(0);
    reply.array(0);
    Ok(())
}

fn quit(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.ok();
    session.close_after_reply();
    Ok(())
}

fn reset(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.reset();
    reply.protocol = Protocol::Resp2;
    reply.simple("RESET");
    Ok(())
}

async fn auth(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (user, password) = match args.len() {
        2 if session.server().users().default_user().needs_no_password() => {
            return Err(Failure::other(
                "ERR AUTH <password> called without any password configured for the default \
                 user. Are you sure your configuration is correct?",
            ));
        }
        // The old form of AUTH has only a password, that of the user `default`.
        2 => (DEFAULT_USER.as_bytes(), args.at(1)),
        3 => (args.at(1), args.at(2)),
        _ => return Err(Failure::Syntax),
    };
    log_in(session, args.at(0), user, password).await?;
    reply.ok();
    Ok(())
}

/// Authenticates the client. A wrong password is logged, and refused after a delay.
async fn log_in(
    session: &mut Session,
    command: &[u8],
    user: &[u8],
    password: &[u8],
) -> CommandResult {
    let done = session.log_in(command, user, password);
    if let Err(Failure::WrongPassword) = done {
        session.server().settings().refusals.warn_of_wrong_password(session.client().address);
        tokio::time::sleep(WRONG_PASSWORD_DELAY).await;
    }
    done
}

/// Options of HELLO after the protocol version.
#[derive(Debug, Default, PartialEq, Eq)]
struct HelloOptions<'a> {
    credentials: Option<(&'a [u8], &'a [u8])>,
    name: Option<&'a [u8]>,
}

impl<'a> HelloOptions<'a> {
    fn parse(args: Args<'a>) -> Result<HelloOptions<'a>, Failure> {
        let mut options = HelloOptions::default();
        let mut rest = args.from(2);
        while let Some(arg) = rest.next() {
            // An option that lacks its values is reported like an unknown option.
            if arg.eq_ignore_ascii_case(b"auth") && rest.len() >= 2 {
                options.credentials = rest.next().zip(rest.next());
            } else if arg.eq_ignore_ascii_case(b"setname") && rest.len() >= 1 {
                options.name = rest.next();
            } else {
                let arg = quoted(arg, 128);
                return Err(Failure::other(format!("ERR Syntax error in HELLO option '{arg}'")));
            }
        }
        Ok(options)
    }
}

async fn hello(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let protocol = match args.get(1).map(parse_i64) {
        None => None,
        Some(Some(2)) => Some(Protocol::Resp2),
        Some(Some(3)) => Some(Protocol::Resp3),
        Some(Some(_)) => return Err(Failure::other("NOPROTO unsupported protocol version")),
        Some(None) => {
            let text = "ERR Protocol version is not an integer or out of range";
            return Err(Failure::other(text));
        }
    };
    let options = HelloOptions::parse(args)?;
    // Every option is checked before anything changes, so that a refused HELLO has no effect.
    options.name.map_or(Ok(()), |name| check_name(name, "Client names"))?;
    if let Some((user, password)) = options.credentials {
        log_in(session, args.at(0), user, password).await?;
    }
    if !session.login().is_authenticated() {
        return Err(Failure::other(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
             HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
             select the RESP protocol version at the same time",
        ));
    }
    let mut details = session.client().details();
    if let Some(name) = options.name {
        details.name = String::from_utf8_lossy(name).into_owned();
    }
    if let Some(protocol) = protocol {
        details.protocol = protocol;
        reply.protocol = protocol;
    }
    write_hello_reply(session, reply);
    Ok(())
}

/// Replies to HELLO. The server calls itself `redis`, because clients choose their features by name
/// and version.
fn write_hello_reply(session: &Session, reply: &mut ReplyBuffer) {
    let is_sentinel = session.client().is_sentinel;
    reply.map(if is_sentinel { 6 } else { 7 });
    reply.field("server").text("redis");
    reply.field("version").text(REDIS_VERSION);
    let version = reply.protocol.number();
    reply.field("proto").integer(version.into());
    reply.field("id").integer(session.client().id as i64);
    // In cluster mode, clients would ask for slots and for the addresses of other nodes.
    reply.field("mode").text(if is_sentinel { "sentinel" } else { "standalone" });
    if !is_sentinel {
        reply.field("role").text("master");
    }
    reply.field("modules").array(0);
}

/// Selects a table by its name, or by its number. A numbered table is created if it is missing.
pub(crate) async fn select(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let server = session.server();
    let number = parse_i64(args.at(1)).map(|number| {
        let known = u8::try_from(number).ok().filter(|number| *number < DATABASES);
        known.ok_or_else(|| Failure::other("ERR DB index is out of range"))
    });
    let number = number.transpose()?;
    let table = match number {
        Some(number) => server.select_number(number).await?,
        None => server.select_name(&quoted(args.at(1), 256)).await?,
    };
    if let Some(number) = number {
        session.note_opened(&table, number);
    }
    session.select(SelectedTable { table, number });
    match session.queue() {
        None => reply.ok(),
        // Inside `MULTI`, `EXEC` selects the table again and writes the real reply.
        Some(_) => reply.simple("QUEUED"),
    }
    Ok(())
}

// Transactions.

#[rustfmt::skip]
pub(super) const MULTI_COMMANDS: &[CommandEntry] = &[
    multi(Spec::server("multi", 1, FAST | NOT_QUEUED | WHILE_JOINING, Group::Transactions, "",
        "Starts a transaction.")).keeps_caching(),
    exec(Spec::server("exec", 1, NOT_QUEUED | WHILE_JOINING, Group::Transactions, "",
        "Executes the commands that were queued since MULTI.")),
    now(discard, Spec::server("discard", 1, FAST | NOT_QUEUED | WHILE_JOINING, Group::Transactions,
        "", "Discards the commands that were queued since MULTI.")),
    now(watch, Spec::server("watch", -2, READ | FAST | NOT_QUEUED | WHILE_JOINING,
        Group::Transactions, "key [key ...]",
        "Aborts the next EXEC if one of the keys changes before it.").keys(Keys(1, -1, 1))
        .needs(Access::NEITHER, Access::NEITHER)).takes_mib(16),
    now(unwatch, Spec::server("unwatch", 1, FAST | WHILE_JOINING, Group::Transactions, "",
        "Stops watching all keys.")),
];

fn discard(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (queue, _) =
        session.take_multi().ok_or_else(|| Failure::other("ERR DISCARD without MULTI"))?;
    session.select(queue.original_table);
    unwatch(session, args, reply)
}

fn watch(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if session.queue().is_some() {
        return Err(Failure::other("ERR WATCH inside MULTI is not allowed"));
    }
    session.check_not_typed()?;
    session.watch(args.from(1))?;
    reply.ok();
    Ok(())
}

fn unwatch(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.unwatch();
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::HelloOptions;
    use crate::resp::commands::entry::with_args;

    #[test]
    fn hello_takes_a_name_and_credentials() {
        with_args("hello 3 setname n AUTH u p", |args| {
            let name = Some(b"n".as_slice());
            let credentials = Some((b"u".as_slice(), b"p".as_slice()));
            assert_eq!(HelloOptions::parse(args).unwrap(), HelloOptions { credentials, name });
        });
        for (line, arg) in [("hello 3 auth u", "auth"), ("hello 3 foo", "foo")] {
            let refusal =
                with_args(line, |args| HelloOptions::parse(args).unwrap_err().to_string());
            assert_eq!(refusal, format!("ERR Syntax error in HELLO option '{arg}'"));
        }
    }
}
