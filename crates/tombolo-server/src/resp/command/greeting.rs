//! Connection commands: PING, AUTH, HELLO, SELECT and the like.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tombolo::raw::{RawTable, Transaction};

use crate::resp::acl::DEFAULT_USER;
use crate::time::millis;

use super::{
    super::{
        databases::DATABASES,
        failure::{Failure, quoted},
        listening::Listening,
        login::Login,
        number::parse_i64,
        parser::Args,
        reply::{Protocol, Reply},
        session::{Selected, Session},
        shared::REDIS_VERSION,
        wanted::Wanted,
    },
    CommandResult, Flow, Slow,
    clients::check_name,
};

pub(crate) fn ping(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if session.listening.restricts(reply.protocol) && args.len() <= 2 {
        // A subscribed RESP2 client expects the reply to PING in the form of a message.
        reply.array(2);
        reply.text("pong");
        reply.bulk(args.get(1).unwrap_or_default());
        return Ok(Flow::Next);
    }
    pong(session, args, reply)
}

/// Executes PING for a client without subscriptions, and in transactions.
pub(crate) fn pong<T>(_: &mut T, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    match (args.get(1), args.len()) {
        (None, _) => reply.simple("PONG"),
        (Some(message), 2) => reply.bulk(message),
        _ => return Err(Failure::Arity("ping")),
    }
    Ok(Flow::Next)
}

pub(crate) fn echo<T>(_: &mut T, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.bulk(args.at(1));
    Ok(Flow::Next)
}

pub(crate) fn time(_: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    reply.array(2);
    reply.text(&now.as_secs().to_string());
    reply.text(&now.subsec_micros().to_string());
    Ok(Flow::Next)
}

/// Executes TIME in a transaction, whose clock is frozen.
pub(crate) fn time_inside(
    transaction: &mut Transaction,
    _: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let now = millis(transaction.now());
    reply.array(2);
    reply.text(&(now / 1000).to_string());
    reply.text(&(now % 1000 * 1000).to_string());
    Ok(Flow::Next)
}

/// Replies as a master without replicas, because every node takes writes.
pub(crate) fn role(_: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.array(3);
    reply.text("master");
    reply.integer(0);
    reply.array(0);
    Ok(Flow::Next)
}

pub(crate) fn quit(_: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.ok();
    Ok(Flow::Close)
}

pub(crate) fn reset(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let shared = Arc::clone(&session.shared);
    session.login = Login::new(&shared, session.client.address);
    session.select(Selected { table: shared.default_table.clone(), number: Some(0) });
    session.wanted = Wanted::All;
    session.monitoring = None;
    // Dropping the connection's pauses ends them.
    session.pauses.clear();
    session.listening = Listening::default();
    session.note_subscriptions();
    session.tracking = None;
    session.queue = None;
    session.watch = Vec::new();
    let mut details = session.client.details();
    details.name.clear();
    details.user.clone_from(&session.login.name);
    details.protocol = Protocol::Resp2;
    details.cache = None;
    reply.protocol = Protocol::Resp2;
    reply.simple("RESET");
    Ok(Flow::Next)
}

pub(crate) fn auth(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let (user, password) = match args.len() {
        2 if session.shared.users.default_user().needs_no_password() => {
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
    session.log_in(args.at(0), user, password)?;
    reply.ok();
    Ok(Flow::Next)
}

/// Delay after a wrong password, which limits a connection to ten guesses per second.
// A fuzzer would spend all its time in this pause.
const GUESS_PAUSE: Duration = Duration::from_millis(if cfg!(fuzzing) { 0 } else { 100 });

/// Logs a wrong password, and refuses the login after a delay.
pub(crate) async fn refuse_login(session: &Session) -> Result<(), Failure> {
    session.shared.settings.refusals.warn_of_wrong_password(session.client.address);
    tokio::time::sleep(GUESS_PAUSE).await;
    Err(Failure::WrongPassword)
}

/// Options of HELLO after the protocol version.
#[derive(Debug, Default, PartialEq, Eq)]
struct Greeting<'a> {
    credentials: Option<(&'a [u8], &'a [u8])>,
    name: Option<&'a [u8]>,
}

impl<'a> Greeting<'a> {
    fn parse(args: Args<'a>) -> Result<Greeting<'a>, Failure> {
        let mut greeting = Greeting::default();
        let mut words = args.from(2);
        while let Some(word) = words.next() {
            // An option that lacks its values is reported like an unknown option.
            if word.eq_ignore_ascii_case(b"auth") && words.len() >= 2 {
                greeting.credentials = words.next().zip(words.next());
            } else if word.eq_ignore_ascii_case(b"setname") && words.len() >= 1 {
                greeting.name = words.next();
            } else {
                let word = quoted(word, 128);
                return Err(Failure::other(format!("ERR Syntax error in HELLO option '{word}'")));
            }
        }
        Ok(greeting)
    }
}

pub(crate) fn hello(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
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
    let greeting = Greeting::parse(args)?;
    // Every option is checked before anything changes, so that a refused HELLO has no effect.
    greeting.name.map_or(Ok(()), |name| check_name(name, "Client names"))?;
    if let Some((user, password)) = greeting.credentials {
        session.log_in(args.at(0), user, password)?;
    }
    if !session.login.is_done {
        return Err(Failure::other(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
             HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
             select the RESP protocol version at the same time",
        ));
    }
    let mut details = session.client.details();
    if let Some(name) = greeting.name {
        details.name = String::from_utf8_lossy(name).into_owned();
    }
    if let Some(protocol) = protocol {
        details.protocol = protocol;
        reply.protocol = protocol;
    }
    welcome(session, reply);
    Ok(Flow::Next)
}

/// Replies to HELLO. The server calls itself `redis`, because clients choose their features by name
/// and version.
fn welcome(session: &Session, reply: &mut Reply) {
    reply.map(7);
    reply.text("server");
    reply.text("redis");
    reply.text("version");
    reply.text(REDIS_VERSION);
    reply.text("proto");
    reply.integer(reply.protocol.number().into());
    reply.text("id");
    reply.integer(session.client.id as i64);
    reply.text("mode");
    // In cluster mode, clients would ask for slots and for the addresses of other nodes.
    reply.text("standalone");
    reply.text("role");
    reply.text("master");
    reply.text("modules");
    reply.array(0);
}

pub(crate) fn select(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let word = args.at(1);
    let name = match parse_i64(word) {
        Some(number) if !(0..i64::from(DATABASES)).contains(&number) => {
            return Err(Failure::other("ERR DB index is out of range"));
        }
        Some(number) => session.shared.table_name(number as u8),
        None => quoted(word, 256),
    };
    // Wait for a table that another node has just created: its first sync takes only milliseconds.
    // Do not wait while this node is still joining, which may take long.
    let arrives =
        |table: &RawTable| !table.is_writable() && session.shared.default_table.is_writable();
    let number = parse_i64(word).map(|number| number as u8);
    if let Some(table) = session.shared.node.raw_table(&name).filter(|table| !arrives(table)) {
        change_to(session, Selected { table, number }, reply);
        return Ok(Flow::Next);
    }
    match (number, session.shared.node.raw_table(&name)) {
        (Some(number), _) => Ok(Flow::Slow(Slow::Select(number))),
        (None, Some(table)) => Ok(Flow::Slow(Slow::SelectNew(table))),
        (None, None) => Err(Failure::other(format!(
            "ERR there is no table '{name}'; TOMBOLO CREATE {name} would create it"
        ))),
    }
}

fn change_to(session: &mut Session, selected: Selected, reply: &mut Reply) {
    session.select(selected);
    match session.queue {
        None => reply.ok(),
        // Inside MULTI, EXEC selects the table again and sends the real reply.
        Some(_) => reply.simple("QUEUED"),
    }
}

/// Selects a named table after waiting for its first sync. If the wait times out, commands on the
/// table answer LOADING.
pub(crate) async fn select_new(
    session: &mut Session,
    table: RawTable,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let _ = tokio::time::timeout(crate::declare::PATIENCE, table.writable()).await;
    change_to(session, Selected { table, number: None }, reply);
    Ok(())
}

/// Selects a numbered table that is not ready yet, and creates the table if it does not exist.
pub(crate) async fn select_created(
    session: &mut Session,
    number: u8,
    reply: &mut Reply,
) -> Result<(), Failure> {
    match session.shared.open_database(number).await {
        Ok(table) => change_to(session, Selected { table, number: Some(number) }, reply),
        Err(failure) => {
            session.queue.iter_mut().for_each(|queue| queue.spoil());
            return Err(failure);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Greeting;
    use crate::resp::command::tests::with_args;

    #[test]
    fn hello_takes_a_name_and_credentials() {
        with_args("hello 3 setname n AUTH u p", |args| {
            let name = Some(b"n".as_slice());
            let credentials = Some((b"u".as_slice(), b"p".as_slice()));
            assert_eq!(Greeting::parse(args).unwrap(), Greeting { credentials, name });
        });
        for (line, word) in [("hello 3 auth u", "auth"), ("hello 3 foo", "foo")] {
            let refusal = with_args(line, |args| Greeting::parse(args).unwrap_err().to_string());
            assert_eq!(refusal, format!("ERR Syntax error in HELLO option '{word}'"));
        }
    }
}
