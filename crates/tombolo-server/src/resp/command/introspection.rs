//! COMMAND and the HELP subcommands: the command table as clients query it.

use tombolo::raw::glob;

use crate::resp::acl::key_positions;

use super::{
    super::{
        failure::Failure,
        parser::{Args, Command},
        reply::Reply,
        session::Session,
    },
    CommandResult, Flow,
    category::Category,
    lookup::{self, all_commands, command_of, named},
    rows::COMMANDS,
    spec::{ADMIN, BLOCKING, FAST, Keys, NO_AUTH, READ, Spec, WRITE},
};

/// Commands in which an option may name a further key.
const MOVABLE_KEYS: &[&str] = &["georadius", "georadiusbymember", "sort", "sort_ro"];

/// First version of Tombolo with these commands.
const SINCE: &str = "0.1.0";

pub(crate) fn command(_: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.array(COMMANDS.len());
    COMMANDS.iter().for_each(|spec| describe(spec, reply));
    Ok(Flow::Next)
}

pub(crate) fn count(_: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.count(COMMANDS.len());
    Ok(Flow::Next)
}

pub(crate) fn info(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if args.len() == 2 {
        return command(session, args, reply);
    }
    reply.array(args.len() - 2);
    for name in args.from(2) {
        match named(name) {
            // A few bytes can ask for the same long description again and again.
            Some(_) if reply.has_overflowed() => break,
            Some(spec) => describe(spec, reply),
            None => reply.null(),
        }
    }
    Ok(Flow::Next)
}

pub(crate) fn docs(_: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let found: Vec<_> = match args.len() {
        2 => COMMANDS.iter().collect(),
        _ => args.from(2).filter_map(named).collect(),
    };
    reply.map(found.len());
    for spec in found {
        if !reply.has_overflowed() {
            document(spec, reply);
        }
    }
    Ok(Flow::Next)
}

pub(crate) fn list(_: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let filter: fn(&'static Spec, &[u8]) -> bool = match (args.get(2), args.get(3), args.len()) {
        (None, ..) => |_, _| true,
        (Some(by), Some(what), 5) if by.eq_ignore_ascii_case(b"filterby") => {
            match what.to_ascii_lowercase().as_slice() {
                // The server has no modules, so no command belongs to one.
                b"module" => |_, _| false,
                b"aclcat" => {
                    |spec, value| Category::find(value).is_some_and(|wanted| spec.is_in(wanted))
                }
                b"pattern" => {
                    |spec, value| glob::matches(&value.to_ascii_lowercase(), spec.name.as_bytes())
                }
                _ => return Err(Failure::Syntax),
            }
        }
        _ => return Err(Failure::Syntax),
    };
    let value = args.get(4).unwrap_or_default();
    let names: Vec<_> = all_commands().filter(|spec| filter(spec, value)).collect();
    reply.array(names.len());
    names.iter().for_each(|spec| reply.text(spec.name));
    Ok(Flow::Next)
}

/// Executes COMMAND GETKEYS.
pub(crate) fn get_keys(_: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let command: Command = args.from(2).collect();
    let args = command.args();
    // The three errors use Redis's exact wording, because client libraries match on it.
    let Ok(Some((_, spec))) = lookup::resolve(args) else {
        return Err(Failure::other("ERR Invalid command specified"));
    };
    if !spec.has_keys() {
        return Err(Failure::other("ERR The command has no key arguments"));
    }
    if !spec.takes(args.len()) {
        return Err(Failure::other("ERR Invalid number of arguments specified for command"));
    }
    let keys: Vec<usize> = key_positions(spec, args).collect();
    reply.array(keys.len());
    keys.iter().for_each(|at| reply.bulk(args.at(*at)));
    Ok(Flow::Next)
}

/// HELP of a command with subcommands, in Redis's format.
pub(crate) fn help(_: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let Some((_, spec)) = lookup::find(args.at(0)) else { return Err(Failure::Syntax) };
    let name = spec.name.to_ascii_uppercase();
    reply.array(1 + 2 * spec.subcommands.len());
    reply.simple(&format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for sub in spec.subcommands {
        let line = format!("{} {}", sub.own_name().to_ascii_uppercase(), sub.usage);
        reply.simple(line.trim_end());
        reply.simple(&format!("    {}", sub.summary));
    }
    Ok(Flow::Next)
}

/// Writes the ten elements that COMMAND INFO has for a command.
fn describe(spec: &'static Spec, reply: &mut Reply) {
    let Keys(first, last, step) = spec.keys;
    let flags = flags(spec);
    let categories: Vec<Category> = spec.categories().collect();
    reply.array(10);
    reply.text(spec.name);
    reply.integer(spec.arity);
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.simple(flag));
    [first, last, step].iter().for_each(|place| reply.integer(*place));
    reply.set(categories.len());
    categories.iter().for_each(|category| reply.simple(&format!("@{}", category.name())));
    // Command tips and key specifications. Left empty: the key positions above say the same.
    reply.set(0);
    reply.set(0);
    reply.set(spec.subcommands.len());
    spec.subcommands.iter().for_each(|sub| describe(sub, reply));
}

fn document(spec: &'static Spec, reply: &mut Reply) {
    reply.text(spec.name);
    reply.map(if spec.subcommands.is_empty() { 3 } else { 4 });
    reply.text("summary");
    reply.text(spec.summary);
    reply.text("since");
    reply.text(SINCE);
    reply.text("group");
    reply.text(command_of(spec).group);
    if !spec.subcommands.is_empty() {
        reply.text("subcommands");
        reply.map(spec.subcommands.len());
        spec.subcommands.iter().for_each(|sub| document(sub, reply));
    }
}

fn flags(spec: &'static Spec) -> Vec<&'static str> {
    let names = [
        (READ, "readonly"),
        (WRITE, "write"),
        (FAST, "fast"),
        (NO_AUTH, "no_auth"),
        (ADMIN, "admin"),
        (BLOCKING, "blocking"),
    ];
    let mut flags: Vec<_> =
        names.into_iter().filter(|(flag, _)| spec.has(*flag)).map(|(_, name)| name).collect();
    if spec.key_count_at().is_some() || MOVABLE_KEYS.contains(&spec.name) {
        flags.push("movablekeys");
    }
    if !spec.is_for_scripts() {
        flags.push("noscript");
    }
    if command_of(spec).group == "pubsub" {
        flags.push("pubsub");
    }
    if !spec.has(READ | WRITE) {
        // Commands that touch no records also work while a table waits for its first sync.
        flags.extend(["loading", "stale"]);
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::flags;
    use crate::resp::command::named;

    #[test]
    fn flags_have_the_names_of_redis() {
        let cases = [
            ("get", "readonly fast"),
            ("blpop", "write blocking noscript"),
            ("zunion", "readonly movablekeys"),
            ("subscribe", "noscript pubsub loading stale"),
            ("config|set", "admin noscript loading stale"),
        ];
        for (name, expected) in cases {
            let spec = named(name.as_bytes()).unwrap();
            assert_eq!(flags(spec).join(" "), expected, "{name}");
        }
    }
}
