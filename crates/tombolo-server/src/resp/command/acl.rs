//! ACL: users and their rights.

use std::sync::Arc;

use crate::resp::acl::{DEFAULT_USER, Denied, Request, Selector, User, UserMap, has_spaces, line};

use super::{
    super::{
        failure::{Failure, quoted},
        number::parse_i64,
        parser::{Args, Command},
        reply::Reply,
        session::Session,
    },
    Category, CommandResult, Flow, Slow, all_commands, introspection, lookup,
    spec::{ADMIN, Spec, sub},
};

/// The subcommands of ACL.
#[rustfmt::skip]
pub(crate) const SUBCOMMANDS: &[Spec] = &[
    sub("acl|cat", -2, 0, "[category]",
        "The categories of commands, or the commands of one.", cat),
    sub("acl|deluser", -3, ADMIN, "username [username ...]",
        "Deletes users, and closes their connections.", deluser),
    sub("acl|dryrun", -4, ADMIN, "username command [arg [arg ...]]",
        "Says if a user may execute a command.", dryrun),
    sub("acl|genpass", -2, 0, "[bits]", "A random password, of 256 bits by default.",
        genpass),
    sub("acl|getuser", 3, ADMIN, "username", "The rights of a user.", getuser),
    sub("acl|list", 2, ADMIN, "", "The users in the format of the ACL file.", list),
    sub("acl|load", 2, ADMIN, "",
        "Replaces the users of all nodes by those in the ACL file of this one.", load),
    sub("acl|log", -2, ADMIN, "[count|RESET]", "The latest commands and logins refused here.",
        log),
    sub("acl|save", 2, ADMIN, "", "Writes the users to the ACL file of this node.",
        save),
    sub("acl|setuser", -3, ADMIN, "username [rule [rule ...]]",
        "Changes the rights of a user, or creates it.", setuser),
    sub("acl|users", 2, ADMIN, "", "The names of the users.", users),
    sub("acl|whoami", 2, 0, "", "The user of this connection.", whoami),
    sub("acl|help", 2, 0, "", "This text.", introspection::help),
];

/// A change of users, which has to reach the other nodes.
pub(crate) enum Change {
    /// SETUSER, with all its words.
    Set(Command),
    /// DELUSER, with all its words.
    Delete(Command),
    Load,
}

pub(crate) fn whoami(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.text(&session.login.name);
    Ok(Flow::Next)
}

pub(crate) fn users(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let users = session.shared.users.all();
    reply.array(users.len());
    users.keys().for_each(|name| reply.text(name));
    Ok(Flow::Next)
}

pub(crate) fn list(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let users = session.shared.users.all();
    reply.array(users.len());
    users.iter().for_each(|(name, user)| reply.bulk(&line(name, user)));
    Ok(Flow::Next)
}

pub(crate) fn getuser(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let Some(user) = session.shared.users.find(&String::from_utf8_lossy(args.at(2))) else {
        reply.null();
        return Ok(Flow::Next);
    };
    // Redis has no `databases` field, so the reply omits it unless databases are restricted.
    let has_databases = !user.root().describe_databases().is_empty();
    reply.map(6 + usize::from(has_databases));
    reply.text("flags");
    let flags: Vec<_> = user.flags().collect();
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.text(flag));
    reply.text("passwords");
    let passwords = user.passwords();
    reply.array(passwords.len());
    passwords.for_each(|hash| reply.text(&hash));
    describe(user.root(), reply);
    reply.text("selectors");
    reply.array(user.others().len());
    for selector in user.others() {
        reply.map(3 + usize::from(!selector.describe_databases().is_empty()));
        describe(selector, reply);
    }
    Ok(Flow::Next)
}

/// Writes the fields of a selector. `databases` is not a Redis field, and is omitted unless
/// databases are restricted.
fn describe(selector: &Selector, reply: &mut Reply) {
    reply.text("commands");
    reply.text(&selector.describe_commands());
    reply.text("keys");
    reply.bulk(&selector.describe_keys());
    reply.text("channels");
    reply.bulk(&selector.describe_channels());
    let databases = selector.describe_databases();
    if !databases.is_empty() {
        reply.text("databases");
        reply.bulk(&databases);
    }
}

pub(crate) fn cat(_: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if args.len() > 3 {
        return Err(Failure::Other(format!(
            "ERR unknown subcommand or wrong number of arguments for '{}'. Try ACL HELP.",
            quoted(args.at(1), 128)
        )));
    }
    // Without a category, lists the categories.
    let Some(name) = args.get(2) else {
        reply.array(Category::ALL.len());
        Category::ALL.iter().for_each(|(_, name)| reply.text(name));
        return Ok(Flow::Next);
    };
    let category = Category::find(name)
        .ok_or_else(|| Failure::Other(format!("ERR Unknown category '{}'", quoted(name, 128))))?;
    let commands: Vec<_> = all_commands().filter(|spec| spec.is_in(category)).collect();
    reply.array(commands.len());
    commands.iter().for_each(|spec| reply.text(spec.name));
    Ok(Flow::Next)
}

/// Maximum size of an ACL GENPASS password, in bits.
const MOST_BITS: i64 = 4096;

pub(crate) fn genpass(_: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let bits = args.get(2).map_or(Some(256), parse_i64).ok_or(Failure::NotInteger)?;
    if !(1..=MOST_BITS).contains(&bits) {
        return Err(Failure::Other(format!(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a \
             positive number up to {MOST_BITS}"
        )));
    }
    // Each hexadecimal digit holds four bits.
    let digits = (bits as usize).div_ceil(4);
    // 256 is a multiple of 16, so every digit is equally likely.
    let digit = |_| format!("{:x}", rand::random::<u8>() % 16);
    let password: String = (0..digits).map(digit).collect();
    reply.text(&password);
    Ok(Flow::Next)
}

pub(crate) fn log(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let log = &session.shared.settings.refusals;
    if args.get(2).is_some_and(|word| word.eq_ignore_ascii_case(b"reset")) {
        log.clear();
        reply.ok();
        return Ok(Flow::Next);
    }
    let count = args.get(2).map_or(Some(10), parse_i64).ok_or(Failure::NotInteger)?;
    // As in Redis, a negative count returns no entries.
    let entries = log.latest(usize::try_from(count).unwrap_or(0));
    reply.array(entries.len());
    for entry in entries {
        reply.map(7);
        reply.text("count");
        reply.integer(entry.count as i64);
        reply.text("reason");
        reply.text(entry.reason);
        reply.text("context");
        reply.text(entry.context.name());
        reply.text("object");
        reply.bulk(&entry.object);
        reply.text("username");
        reply.text(&entry.user);
        reply.text("age-seconds");
        reply.double(entry.latest.elapsed().as_millis() as f64 / 1000.0);
        reply.text("client-info");
        reply.text(&entry.client);
    }
    Ok(Flow::Next)
}

pub(crate) fn dryrun(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let name = quoted(args.at(2), 256);
    let user = session.shared.users.find(&name);
    let user = user.ok_or_else(|| Failure::Other(format!("ERR User '{name}' not found")))?;
    // Copy the tested command, so that its name is at position 0 as in a real request.
    let command: Command = args.from(3).collect();
    let command = command.args();
    let Ok(Some((_, spec))) = lookup::resolve(command) else {
        let name = quoted(command.at(0), 128);
        return Err(Failure::Other(format!("ERR Command '{name}' not found")));
    };
    if !spec.takes(command.len()) {
        return Err(Failure::Arity(spec.name));
    }
    let database = |number| session.shared.table_name(number);
    let table = session.table.name();
    let what = match user.check(&Request { spec, args: command, table, database: &database }) {
        Ok(()) => {
            reply.ok();
            return Ok(Flow::Next);
        }
        Err(Denied::Key(at)) => format!("access the '{}' key", quoted(command.at(at), 1024)),
        Err(Denied::Channel(at)) => {
            format!("access the '{}' channel", quoted(command.at(at), 1024))
        }
        Err(denied) => denied.text(spec),
    };
    // A denial is a normal result of ACL DRYRUN, so the reply is not an error.
    reply.text(&format!("This user has no permissions to {what}"));
    Ok(Flow::Next)
}

pub(crate) fn setuser(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    if has_spaces(args.at(2)) || std::str::from_utf8(args.at(2)).is_err() {
        return Err(Failure::other("ERR Usernames can't contain spaces or null characters"));
    }
    Ok(Flow::Slow(Slow::Users(Change::Set(args.from(0).collect()))))
}

pub(crate) fn deluser(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    if args.from(2).any(|name| name == DEFAULT_USER.as_bytes()) {
        return Err(Failure::other("ERR The 'default' user cannot be removed"));
    }
    Ok(Flow::Slow(Slow::Users(Change::Delete(args.from(0).collect()))))
}

/// Error of ACL LOAD and ACL SAVE without `--acl-file`. The first sentence is Redis's.
const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. Start the \
                       node with --acl-file, or change users with ACL SETUSER, which all nodes \
                       keep";

pub(crate) fn load(session: &mut Session, _: Args<'_>, _: &mut Reply) -> CommandResult {
    session.shared.users.file().ok_or_else(|| Failure::other(NO_FILE))?;
    Ok(Flow::Slow(Slow::Users(Change::Load)))
}

pub(crate) fn save(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let users = &session.shared.users;
    let file = users.file().ok_or_else(|| Failure::other(NO_FILE))?;
    users.save(file).map_err(|error| {
        tracing::warn!("cannot write the ACL file: {error}");
        Failure::other(
            "ERR There was an error trying to save the ACLs. Please check the server logs for more \
             information",
        )
    })?;
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) async fn change_now(
    session: &mut Session,
    change: Change,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let shared = Arc::clone(&session.shared);
    let users = &shared.users;
    let (written, deleted) = match &change {
        Change::Set(command) => {
            let args = command.args();
            let name = String::from_utf8_lossy(args.at(2)).into_owned();
            let rules: Vec<&[u8]> = args.from(3).collect();
            let set = |known: &mut UserMap| {
                let mut user = known.get(&name).map(|user| User::clone(user)).unwrap_or_default();
                user.apply_all(&rules).map_err(|error| Failure::Other(format!("ERR {error}")))?;
                known.insert(name, Arc::new(user));
                Ok(None)
            };
            users.change(set).await?
        }
        Change::Delete(command) => {
            let names = command.args();
            let delete = |known: &mut UserMap| {
                let mut remove =
                    |name: &[u8]| known.remove(&*String::from_utf8_lossy(name)).is_some();
                Ok(Some(names.from(2).filter(|name| remove(name)).count()))
            };
            users.change(delete).await?
        }
        Change::Load => {
            let file = users.file().ok_or_else(|| Failure::other(NO_FILE))?;
            // Read the file before `change`, which holds the lock on the users.
            let read = file.read_again();
            let read = read.map_err(|error| Failure::Other(format!("ERR {error}")))?;
            users
                .change(|known| {
                    *known = read.users;
                    Ok(None)
                })
                .await?
        }
    };
    if let Some((table, receipt)) = written {
        session.wrote_to(table, receipt);
    }
    // Exempt the calling connection, which must stay open for the reply.
    shared.enforce_rights(Some(session.client.id));
    match deleted {
        Some(count) => reply.count(count),
        None => reply.ok(),
    }
    Ok(())
}
