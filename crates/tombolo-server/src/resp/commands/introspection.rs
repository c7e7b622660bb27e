//! `COMMAND`: describes the command table to clients.
//!
//! Client libraries and proxies use it to find the keys of a command. For example,
//! `COMMAND GETKEYS MSET a 1 b 2` replies `a` and `b`, and `redis-cli` takes its hints from
//! `COMMAND DOCS`. All replies are generated from the entries of the command table, so a new
//! command needs no change here.

use tombolo_redis::CommandTable;
use tombolo_redis::protocol::{Args, Command, Failure, ReplyBuffer};
use tombolo_redis::spec::{
    ADMIN, Category, CommandResult, FAST, Group, Keys, NO_AUTH, READ, Spec, WHILE_JOINING, WRITE,
};

use super::entry::{CommandEntry, help, keep_matching, now};
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const INTROSPECTION_COMMANDS: &[CommandEntry] = &[
    now(command, Spec::server("command", -1, WHILE_JOINING, Group::Server, "",
        "Describes the commands.").listed_in(&[Category::Connection])),
    now(command_count, Spec::server("command|count", 2, WHILE_JOINING, Group::Server, "",
        "Returns the number of commands.")),
    now(command_docs, Spec::server("command|docs", -2, WHILE_JOINING, Group::Server, "[command-name ...]",
        "Returns the documentation of commands.")),
    now(command_info, Spec::server("command|info", -2, WHILE_JOINING, Group::Server, "[command-name ...]",
        "Returns the arity, flags and key positions of commands.")),
    now(command_list, Spec::server("command|list", -2, WHILE_JOINING, Group::Server,
        "[FILTERBY MODULE name|ACLCAT category|PATTERN pattern]",
        "Returns the names of the commands.")),
    now(command_get_keys, Spec::server("command|getkeys", -3, WHILE_JOINING, Group::Server,
        "command [arg [arg ...]]", "Returns the keys in a command.")).takes_mib(1),
    help(Spec::help("command|help", Group::Server)),
];

/// The version of Tombolo that `COMMAND DOCS` reports in the field `since` of every command.
const SINCE: &str = "0.1.0";

fn command(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    reply.array(table.commands().count());
    table.commands().for_each(|spec| describe(table, spec, reply));
    Ok(())
}

fn command_count(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    reply.count(table.commands().count());
    Ok(())
}

fn command_info(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    if args.len() == 2 {
        return command(session, args, reply);
    }
    reply.array(args.len() - 2);
    for name in args.from(2) {
        match table.named(name) {
            // Stop early, because a short request can name the same long description many times.
            Some(_) if reply.has_overflowed() => break,
            Some(spec) => describe(table, spec, reply),
            None => reply.null(),
        }
    }
    Ok(())
}

fn command_docs(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    let found: Vec<_> = match args.len() {
        2 => table.commands().collect(),
        _ => args.from(2).filter_map(|name| table.named(name)).collect(),
    };
    reply.map(found.len());
    for spec in found {
        if !reply.has_overflowed() {
            document(table, spec, reply);
        }
    }
    Ok(())
}

fn command_list(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    let mut names: Vec<&Spec> = table.all().iter().collect();
    match (args.get(2), args.get(3), args.len()) {
        (None, ..) => {}
        (Some(by), Some(what), 5) if by.eq_ignore_ascii_case(b"filterby") => {
            let value = args.at(4).to_ascii_lowercase();
            match what.to_ascii_lowercase().as_slice() {
                // The server has no modules, so no command belongs to one.
                b"module" => names.clear(),
                b"aclcat" => {
                    let wanted = Category::find(&value);
                    names.retain(|spec| wanted.is_some_and(|wanted| spec.is_in(wanted)));
                }
                b"pattern" => keep_matching(&mut names, Some(&value), |spec| spec.name)?,
                _ => return Err(Failure::Syntax),
            }
        }
        _ => return Err(Failure::Syntax),
    }
    reply.each(names.iter(), |reply, spec| reply.text(spec.name));
    Ok(())
}

/// Executes COMMAND GETKEYS.
fn command_get_keys(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let table = session.server().commands();
    let command: Command = args.from(2).collect();
    let args = command.args();
    // The three errors use Redis's exact wording, because client libraries match on it.
    let Ok(Some(spec)) = table.resolve(args) else {
        return Err(Failure::other("ERR Invalid command specified"));
    };
    if !spec.has_keys() {
        return Err(Failure::other("ERR The command has no key arguments"));
    }
    if !spec.accepts_arity(args.len()) {
        return Err(Failure::other("ERR Invalid number of arguments specified for command"));
    }
    let keys: Vec<usize> = spec.key_positions(args).collect();
    reply.each(keys.iter(), |reply, at| reply.bulk(args.at(*at)));
    Ok(())
}

/// Writes the ten elements that COMMAND INFO has for a command.
fn describe(table: &CommandTable, spec: &Spec, reply: &mut ReplyBuffer) {
    let Keys(first, last, step) = spec.keys;
    let flags = flags(spec);
    let categories: Vec<Category> = spec.categories().collect();
    reply.array(10);
    reply.text(spec.name);
    reply.integer(spec.arity);
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.simple(flag));
    [first, last, step].iter().for_each(|position| reply.integer(*position));
    reply.set(categories.len());
    categories.iter().for_each(|category| reply.simple(&format!("@{}", category.name())));
    // The next two elements are the command tips and the key specifications. Both stay empty,
    // because clients can find the keys from the positions above.
    reply.set(0);
    reply.set(0);
    reply.set(table.subcommands(spec).len());
    table.subcommands(spec).iter().for_each(|sub| describe(table, sub, reply));
}

fn document(table: &CommandTable, spec: &Spec, reply: &mut ReplyBuffer) {
    reply.text(spec.name);
    reply.map(if table.subcommands(spec).is_empty() { 3 } else { 4 });
    reply.field("summary").text(spec.summary);
    reply.field("since").text(SINCE);
    reply.field("group").text(spec.group.name());
    if !table.subcommands(spec).is_empty() {
        reply.field("subcommands").map(table.subcommands(spec).len());
        table.subcommands(spec).iter().for_each(|sub| document(table, sub, reply));
    }
}

fn flags(spec: &Spec) -> Vec<&'static str> {
    let names = [
        (READ, "readonly"),
        (WRITE, "write"),
        (FAST, "fast"),
        (NO_AUTH, "no_auth"),
        (ADMIN, "admin"),
    ];
    let mut flags: Vec<_> =
        names.into_iter().filter(|(flag, _)| spec.has(*flag)).map(|(_, name)| name).collect();
    if spec.is_in(Category::Blocking) {
        flags.push("blocking");
    }
    if spec.has_movable_keys() {
        flags.push("movablekeys");
    }
    if !spec.is_for_scripts() {
        flags.push("noscript");
    }
    if spec.group == Group::Pubsub {
        flags.push("pubsub");
    }
    if !spec.has(READ | WRITE) {
        // Commands that touch no records also work during a table's initial sync.
        flags.extend(["loading", "stale"]);
    }
    flags
}
