//! `ACL`: the subcommands that list, test and change the users.
//!
//! In Redis, a user exists on one server. Here the users are replicated ([`crate::resp::acl`]), so
//! a change applies to all nodes. `SETUSER`, `DELUSER` and `LOAD` all go through [`change_users`].
//! For example, `ACL DELUSER chat` on node A takes these steps:
//!
//! 1. A writes the deletion to the table of users, which replicates it.
//! 2. A closes its own connections of `chat`. Node B does the same when the deletion arrives.
//! 3. A saves the table to disk, so that a crash cannot bring the user back.
//! 4. A revokes the leases of `chat`, and replies once the write is acknowledged.
//!
//! `ACL LOG` and `ACL SAVE` are local: each node has its own log and its own file.

use std::sync::Arc;

use tombolo_io::task;
use tombolo_redis::acl::{Denied, Request, Selector, User, has_spaces};
use tombolo_redis::protocol::{Args, Command, Failure, ReplyBuffer, parse_i64, quoted};
use tombolo_redis::spec::{ADMIN, Category, CommandResult, Group, Spec, WHILE_JOINING};

use super::entry::{CommandEntry, boxed, help, later, now};
use crate::databases::USERS;
use crate::resp::acl::{AclFile, AclLogEntry, DEFAULT_USER, UserMap, line};
use crate::resp::internal_tables;
use crate::resp::server::ServerState;
use crate::resp::session::Session;
use crate::timeouts::ADMIN_TIMEOUT;

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    help(Spec::container("acl", Group::Server,
        "Manages users and their ACL permissions on all nodes.")),
    now(cat, Spec::server("acl|cat", -2, 0, Group::Server, "[category]",
        "Returns the categories of commands, or the commands of one.")),
    later(boxed!(deluser), Spec::server("acl|deluser", -3, ADMIN, Group::Server,
        "username [username ...]",
        "Deletes users, closes their connections and revokes their leases."))
        .takes_mib(1),
    now(dryrun, Spec::server("acl|dryrun", -4, ADMIN, Group::Server,
        "username command [arg [arg ...]]", "Checks whether a user may execute a command."))
        .secret_from(|_| Some(4)).takes_mib(1),
    now(genpass, Spec::server("acl|genpass", -2, 0, Group::Server, "[bits]",
        "Generates a random password, of 256 bits by default.")),
    now(getuser, Spec::server("acl|getuser", 3, ADMIN, Group::Server, "username",
        "Returns the ACL permissions of a user.")),
    now(list, Spec::server("acl|list", 2, ADMIN, Group::Server, "",
        "Returns the users in the format of the ACL file.")),
    later(boxed!(load), Spec::server("acl|load", 2, ADMIN, Group::Server, "",
        "Replaces the users on all nodes with those in this node's ACL file.")),
    now(log, Spec::server("acl|log", -2, ADMIN, Group::Server, "[count|RESET]",
        "Lists the commands and logins that this node recently refused.")),
    later(boxed!(save), Spec::server("acl|save", 2, ADMIN, Group::Server, "",
        "Writes the users to the ACL file of this node.")),
    later(boxed!(setuser), Spec::server("acl|setuser", -3, ADMIN, Group::Server,
        "username [rule [rule ...]]", "Creates a user, or changes a user's ACL permissions."))
        .secret_from(|_| Some(2)).takes_mib(1),
    now(users, Spec::server("acl|users", 2, ADMIN, Group::Server, "",
        "Returns the names of the users.")),
    now(whoami, Spec::server("acl|whoami", 2, WHILE_JOINING, Group::Server, "",
        "Returns the user of this connection.")),
    help(Spec::help("acl|help", Group::Server)),
];

fn whoami(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.text(session.login().name());
    Ok(())
}

fn users(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let users = session.server().users().all();
    reply.each(users.keys(), |reply, name| reply.text(name));
    Ok(())
}

fn list(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let users = session.server().users().all();
    reply.each(users.iter(), |reply, (name, user)| reply.bulk(&line(name, user)));
    Ok(())
}

fn getuser(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let Some(user) = session.server().users().find(&String::from_utf8_lossy(args.at(2))) else {
        reply.null();
        return Ok(());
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
    reply.field("selectors").array(user.others().len());
    for selector in user.others() {
        reply.map(3 + usize::from(!selector.describe_databases().is_empty()));
        describe(selector, reply);
    }
    Ok(())
}

/// Writes the fields of a selector. `databases` is not a Redis field, and is omitted unless
/// databases are restricted.
fn describe(selector: &Selector, reply: &mut ReplyBuffer) {
    reply.field("commands").text(&selector.describe_commands());
    reply.field("keys").bulk(&selector.describe_keys());
    reply.field("channels").bulk(&selector.describe_channels());
    let databases = selector.describe_databases();
    if !databases.is_empty() {
        reply.field("databases").bulk(&databases);
    }
}

fn cat(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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
        return Ok(());
    };
    let category = Category::find(name)
        .ok_or_else(|| Failure::Other(format!("ERR Unknown category '{}'", quoted(name, 128))))?;
    let all = session.server().commands().all().iter();
    let commands: Vec<_> = all.filter(|spec| spec.is_in(category)).collect();
    reply.each(commands.iter(), |reply, spec| reply.text(spec.name));
    Ok(())
}

/// Maximum size of an ACL GENPASS password, in bits.
const MAX_PASSWORD_BITS: i64 = 4096;

fn genpass(_: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let bits = args.get(2).map_or(Some(256), parse_i64).ok_or(Failure::NotInteger)?;
    if !(1..=MAX_PASSWORD_BITS).contains(&bits) {
        return Err(Failure::Other(format!(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a \
             positive number up to {MAX_PASSWORD_BITS}"
        )));
    }
    // Each hexadecimal digit holds four bits.
    let digits = (bits as usize).div_ceil(4);
    // 256 is a multiple of 16, so every digit is equally likely.
    let digit = |_| format!("{:x}", tombolo_io::random() % 16);
    let password: String = (0..digits).map(digit).collect();
    reply.text(&password);
    Ok(())
}

fn log(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let log = &session.server().settings().refusals;
    if args.get(2).is_some_and(|arg| arg.eq_ignore_ascii_case(b"reset")) {
        log.clear();
        reply.ok();
        return Ok(());
    }
    let count = args.get(2).map_or(Some(10), parse_i64).ok_or(Failure::NotInteger)?;
    // As in Redis, a negative count returns no entries.
    let entries = log.latest(usize::try_from(count).unwrap_or(0));
    reply.array(entries.len());
    for AclLogEntry { id, count, created, updated, refusal: entry } in entries {
        reply.map(10);
        reply.field("count").unsigned(count);
        reply.field("reason").text(entry.reason);
        reply.field("context").text(entry.context.name());
        reply.field("object").bulk(&entry.object);
        reply.field("username").text(&entry.user);
        reply.field("age-seconds").double(entry.latest.elapsed().as_millis() as f64 / 1000.0);
        reply.field("client-info").text(&entry.client);
        reply.field("entry-id").unsigned(id);
        reply.field("timestamp-created").unsigned(created);
        reply.field("timestamp-last-updated").unsigned(updated);
    }
    Ok(())
}

fn dryrun(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let name = quoted(args.at(2), 256);
    let user = session.server().users().find(&name);
    let user = user.ok_or_else(|| Failure::Other(format!("ERR User '{name}' not found")))?;
    // Copy the tested command, so that its name is at position 0 as in a real request.
    let command: Command = args.from(3).collect();
    let command = command.args();
    let Ok(Some(spec)) = session.server().commands().resolve(command) else {
        let name = quoted(command.at(0), 128);
        return Err(Failure::Other(format!("ERR Command '{name}' not found")));
    };
    if !spec.accepts_arity(command.len()) {
        return Err(Failure::Arity(spec.name));
    }
    let database = |number| session.server().table_name(number);
    let table = session.table().name();
    let Err(denied) = user.check(&Request { spec, args: command, table, database: &database })
    else {
        reply.ok();
        return Ok(());
    };
    // A denial is a normal result of ACL DRYRUN, so the reply is not an error.
    reply.text(&match denied {
        Denied::Key(at) | Denied::Channel(at) => {
            let object = quoted(command.at(at), 1024);
            format!("User {name} has no permissions to access the '{object}' {}", denied.reason())
        }
        _ => denied.text(&name, spec),
    });
    Ok(())
}

async fn setuser(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let name = std::str::from_utf8(args.at(2)).ok().filter(|name| !has_spaces(name.as_bytes()));
    let text = "ERR Usernames can't contain spaces or null characters";
    let name = name.ok_or_else(|| Failure::other(text))?;
    apply_rules(session, name, &args.from(3).collect::<Vec<_>>()).await?;
    reply.ok();
    Ok(())
}

/// Changes a user on every node, or creates the user.
pub(super) async fn apply_rules(
    session: &mut Session,
    name: &str,
    rules: &[&[u8]],
) -> CommandResult {
    if name == DEFAULT_USER && session.server().users().would_revoke_configured_password(rules) {
        return Err(Failure::other(
            "ERR nothing was changed, because the password from --password would stay valid; \
             change --password, or disable the user with `off`. To remove another password, use \
             the rule <password",
        ));
    }
    let commands = session.server().commands();
    let set = |known: &mut UserMap| {
        let mut user = known.get(name).map(|user| User::clone(user)).unwrap_or_default();
        user.apply_all(rules, commands).map_err(|error| Failure::Other(format!("ERR {error}")))?;
        known.insert(name.to_owned(), Arc::new(user));
        Ok(())
    };
    change_users(session, set).await
}

async fn deluser(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if args.from(2).any(|name| name == DEFAULT_USER.as_bytes()) {
        return Err(Failure::other("ERR The 'default' user cannot be removed"));
    }
    let delete = |known: &mut UserMap| {
        let mut remove = |name: &[u8]| known.remove(&*String::from_utf8_lossy(name)).is_some();
        Ok(args.from(2).filter(|name| remove(name)).count())
    };
    let deleted = change_users(session, delete).await?;
    revoke_leases_of_deleted(session.server()).await;
    reply.count(deleted);
    Ok(())
}

/// Revokes the leases of deleted users before the reply, so that a read after `ACL DELUSER` finds
/// none of their records. Any that are left after the timeout are revoked in the background.
async fn revoke_leases_of_deleted(server: &ServerState) {
    let revoking = server.users().revoke_leases_of_deleted(server.settings().ack);
    let _ = tokio::time::timeout(ADMIN_TIMEOUT, revoking).await;
}

/// Error of ACL LOAD and ACL SAVE without `--acl-file`. The first sentence is Redis's.
const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. Start the \
                       node with --acl-file, or change users with ACL SETUSER, which is replicated \
                       to all nodes";

async fn load(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let file = session.server().users().file().ok_or_else(|| Failure::other(NO_FILE))?;
    let path = file.path().to_owned();
    let commands = session.server().commands();
    // Read the file first, so that the users are not locked while the disk is accessed.
    let read = run_file_operation(move || AclFile::read(&path, commands)).await?;
    let read = read.map_err(|error| Failure::Other(format!("ERR {error}")))?;
    session.server().users().note_file(read.users.clone());
    let replace = |known: &mut UserMap| {
        *known = read.users;
        Ok(())
    };
    change_users(session, replace).await?;
    revoke_leases_of_deleted(session.server()).await;
    reply.ok();
    Ok(())
}

async fn save(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let server = Arc::clone(session.server());
    let file = server.users().file().cloned().ok_or_else(|| Failure::other(NO_FILE))?;
    // Save the table of users first. At startup its snapshot overrides the file, so the snapshot
    // must not be older than the file.
    internal_tables::save(server.node(), USERS).await?;
    run_file_operation(move || server.users().save(&file)).await?.map_err(|error| {
        tracing::warn!("cannot write the ACL file: {error}");
        Failure::other(
            "ERR There was an error trying to save the ACLs. Please check the server logs for more \
             information",
        )
    })?;
    reply.ok();
    Ok(())
}

/// Runs an operation on the ACL file on a blocking thread. After a timeout, it may still complete.
async fn run_file_operation<R: Send + 'static>(
    step: impl FnOnce() -> R + Send + 'static,
) -> Result<R, Failure> {
    let hangs = |_| {
        Failure::other(
            "ERR the disk with the ACL file does not respond; check the disk, and try again",
        )
    };
    let ended = tokio::time::timeout(ADMIN_TIMEOUT, task::spawn_blocking(step)).await;
    ended.map_err(hangs)?.map_err(|_| Failure::Stopped)
}

/// Changes the users on all nodes, applies the change to this node's connections, and saves it to
/// disk.
async fn change_users<R>(
    session: &mut Session,
    change: impl FnOnce(&mut UserMap) -> Result<R, Failure>,
) -> Result<R, Failure> {
    let (written, result) = session.server().users().change(change).await?;
    if let Some((table, receipt)) = written {
        session.writes_mut().record_write(&table, receipt);
    }
    // Exempt the calling connection, which must stay open for the reply.
    session.server().enforce_permissions(Some(session.client().id));
    internal_tables::save(session.server().node(), USERS).await?;
    Ok(result)
}
