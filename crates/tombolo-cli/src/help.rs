//! The layout of `--help`, the manual pages, and the errors for common mistakes.
//!
//! The texts of the commands and flags are the doc comments in [`crate::args`]. This module groups
//! the commands by task, which clap cannot do, and adds an example to each command. `-h` and
//! `--help` print one line for each flag. `tombolo help COMMAND` also prints the details.
//! `tombolo manual` writes the same texts as manual pages and shell completions, for packages to
//! install.
//!
//! # Removed subcommands
//!
//! For `tombolo ping`, clap would only report an unrecognized subcommand. This module turns that
//! error into one that names the replacement. The old names are not declared as hidden subcommands,
//! because the generated shell completions would still offer those.
//!
//! # Flags of clients
//!
//! `--tls`, `--ca` and `--user` are global flags, so clap accepts them for every command. But a
//! user who runs `tombolo serve --tls` expects a node with TLS, and would get one without. So the
//! commands that are not clients of a node hide these flags, and refuse them. They ignore the
//! variables `TOMBOLO_CA` and `TOMBOLO_USER`, which a shell may have set for other commands.

use std::path::Path;
use std::process::ExitCode;
use std::{fs, io};

use anyhow::anyhow;
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, Subcommand};
use clap_complete::{Shell, generate_to};

use crate::args::{self, Cli, ManualArgs};
use crate::config::Setting;
use crate::exit::Exit;
use crate::usage_error::UsageError;

/// The headings of `tombolo --help`, each with the names of its commands.
const GROUPS: [(&str, &str); 9] = [
    ("Run a node", "serve demo"),
    ("Monitor a cluster", "status top check verify"),
    ("Read and write data", "get set del scan watch leases revoke"),
    ("Manage tables", "tables create alter drop"),
    (
        "Handle conflicts and merges after a network partition",
        "conflicts resolve undo preview approve choose try-function",
    ),
    ("Manage nodes", "remove forget upgrade recover"),
    ("Back up and migrate", "backup restore import export"),
    ("Set up security", "secret certs"),
    ("Other", "version manual"),
];

/// Example command lines, without `tombolo`. A command shows those that start with its name.
const EXAMPLES: &[&str] = &[
    "serve",
    "serve --config /etc/tombolo/tombolo.toml",
    "serve --name n2 --resp 127.0.0.1:7389 --http 127.0.0.1:7390 --listen 127.0.0.1:7391 --join \
     127.0.0.1:7381",
    "demo --tour",
    "status --http 10.0.0.1:7380",
    "status --check synced --wait",
    "top --http 10.0.0.1:7380",
    "check --config /etc/tombolo/tombolo.toml",
    "verify --table carts",
    "get cart:ada --table carts",
    "set greeting hello --ttl 5m",
    "del cart:ada cart:bob --table carts",
    "scan 'user:*' --values",
    "watch 'cart:*' --table carts",
    "leases presence --of ada",
    "revoke presence LEASE_ID",
    "tables --http 10.0.0.1:7380",
    "create carts --index 4 --policy newest",
    "create locks --index 5 --consistency strict",
    "alter carts --ttl 24h",
    "drop carts",
    "conflicts --table carts",
    "resolve carts cart:ada --value apples",
    "undo 3f9c2a7e5b1d8046 --table carts",
    "preview --table carts",
    "approve carts",
    "choose carts --http 10.0.0.1:7380",
    "try-function merge.lua highest 1 2 3",
    "remove n3 --http 10.0.0.1:7380",
    "forget n3",
    "upgrade finish",
    "recover --http 10.0.0.1:7380",
    "backup all.backup",
    "restore all.backup --dry-run",
    "import dump.rdb",
    "import redis://10.0.0.9:6379 --dry-run",
    "export dump.rdb --for valkey",
    "secret",
    "certs init",
    "certs issue n1 --host 10.0.0.1",
    "version",
    "manual ~/.local/share",
];

const FOOTER: &str = "\
Examples:
  tombolo demo      Start three nodes on this machine
  tombolo serve     Start one node; then connect with `redis-cli -p 7379`
  tombolo status    Show the state of the cluster

Most commands talk to the node at 127.0.0.1:7380. Select another node with --http HOST:PORT.
If the node needs a password, set the environment variable TOMBOLO_PASSWORD.
`tombolo COMMAND --help` lists a command's options, and `tombolo help COMMAND` explains them.";

/// Each removed subcommand, with advice on its replacement.
const REMOVED_SUBCOMMANDS: [(&str, &str); 4] = [
    ("members", "Use `tombolo status`, which lists the nodes; for scripts, add --json"),
    ("ping", "Use `tombolo status --check alive`"),
    (
        "join-progress",
        "Use `tombolo status --check synced --wait`; in place of --once, leave out --wait",
    ),
    (
        "bench",
        "Use redis-benchmark or valkey-benchmark, for example `redis-benchmark -p 7379 -t get,set`",
    ),
];

/// The global flags that say how a client connects to a node.
const CLIENT_FLAGS: [&str; 3] = ["tls", "ca", "user"];

/// The commands to which [`CLIENT_FLAGS`] do not apply. `check` is not among them, because it
/// connects to the running node.
const NON_CLIENTS: [&str; 7] =
    ["serve", "demo", "certs", "secret", "try-function", "manual", "version"];

/// Returns the command line of [`Cli`] with its complete help.
pub(crate) fn command() -> Command {
    let help = Arg::new("help")
        .short('h')
        .long("help")
        .global(true)
        .action(ArgAction::HelpShort)
        .help("Prints a summary; `tombolo help COMMAND` prints the details");
    let command = Cli::command().disable_help_flag(true).arg(help).after_help(FOOTER);
    // With a width limit, clap would move long descriptions to a second line.
    let command = hide_client_flags(command.term_width(0));
    let groups = groups(&command);
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}{{after-help}}"
    );
    command.help_template(template).mut_subcommands(|child| with_examples(child, ""))
}

/// Removes [`CLIENT_FLAGS`] from the help of [`NON_CLIENTS`]. clap does not copy a global flag to a
/// subcommand that has a flag of the same name, so each of these commands gets hidden copies.
fn hide_client_flags(command: Command) -> Command {
    let flags = command.get_arguments().filter(|it| CLIENT_FLAGS.contains(&it.get_id().as_str()));
    let hidden = Vec::from_iter(flags.map(|flag| flag.clone().hide(true)));
    command.mut_subcommands(|child| {
        if NON_CLIENTS.contains(&child.get_name()) { child.args(hidden.clone()) } else { child }
    })
}

/// Returns true if the subcommand connects to a node as [`CLIENT_FLAGS`] say.
pub(crate) fn is_client(matches: &ArgMatches) -> bool {
    matches.subcommand_name().is_none_or(|name| !NON_CLIENTS.contains(&name))
}

/// Fails if one of [`CLIENT_FLAGS`] is on the command line. Their variables do not count.
pub(crate) fn refuse_client_flags(matches: &ArgMatches) -> Result<(), UsageError> {
    let is_typed = |flag: &&str| matches.value_source(flag) == Some(ValueSource::CommandLine);
    let Some(flag) = CLIENT_FLAGS.into_iter().find(is_typed) else { return Ok(()) };
    let name = matches.subcommand_name().unwrap_or_default();
    let advice = match (name, flag) {
        ("serve", "user") => "To define the users of a node, set --password or --acl-file",
        ("serve", _) => {
            "To serve clients over TLS, set --tls-cert and --tls-key; `tombolo certs` creates the \
             files"
        }
        _ => "Leave it out",
    };
    Err(UsageError(format!(
        "--{flag} is for commands that connect to a node, not for `tombolo {name}`. {advice}"
    )))
}

/// Lists the commands under their headings, with one line for each command.
fn groups(command: &Command) -> String {
    let mut text = String::new();
    for (heading, names) in GROUPS {
        text += &format!("{heading}:\n");
        for name in names.split(' ') {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            text +=
                &format!("  {name:<13} {}\n", about.expect("each name is a documented command"));
        }
        text.push('\n');
    }
    text
}

/// Appends the examples to the help of `command` and of its subcommands. `parent` is empty, or the
/// name of the parent command followed by a space.
fn with_examples(command: Command, parent: &str) -> Command {
    let path = format!("{parent}{} ", command.get_name());
    let mut text = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    text += "Examples:";
    for example in EXAMPLES.iter().filter(|example| format!("{example} ").starts_with(&path)) {
        text += &format!("\n  tombolo {example}");
    }
    command.after_help(text).mut_subcommands(|child| with_examples(child, &path))
}

/// Returns a more helpful error than clap's, if clap rejected the command line of this process
/// because of a well-known mistake.
pub(crate) fn explain(error: &clap::Error) -> Option<UsageError> {
    match error.kind() {
        ErrorKind::InvalidSubcommand => explain_removed_subcommand(error),
        ErrorKind::UnknownArgument => explain_redis_argument(error),
        _ => None,
    }
}

/// Names the flag to use, if `serve` or `check` got an argument in the style of `redis-server`:
/// a flag such as `--port`, or a configuration file without a flag.
fn explain_redis_argument(error: &clap::Error) -> Option<UsageError> {
    let mut words = std::env::args_os().skip(1).filter_map(|word| word.into_string().ok());
    let name = words.find(|word| args::Command::has_subcommand(word))?;
    if name != "serve" && name != "check" {
        return None;
    }
    let typed = error.get(ContextKind::InvalidArg)?.to_string();
    let replacement = match typed.strip_prefix("--") {
        Some(option) => Setting::for_redis_option(option)?.usage(),
        None if typed.ends_with(".toml") => format!("--config {typed}"),
        None if Path::new(&typed).is_file() => "--config FILE.toml".to_owned(),
        None => return None,
    };
    Some(UsageError(format!("unexpected argument `{typed}`. Did you mean {replacement}?")))
}

/// Names the replacement of a removed subcommand.
fn explain_removed_subcommand(error: &clap::Error) -> Option<UsageError> {
    let typed = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let (name, advice) = REMOVED_SUBCOMMANDS.into_iter().find(|(name, _)| *name == typed)?;
    // clap reports `tombolo certs ping` in the same way, but `certs` never had that subcommand.
    let mut preceding = std::env::args_os().skip(1).take_while(|word| word != name);
    let is_nested = preceding.any(|word| word.to_str().is_some_and(args::Command::has_subcommand));
    (!is_nested)
        .then(|| UsageError(format!("the subcommand `{name}` was removed in 0.4.0. {advice}")))
}

/// Runs `tombolo manual`.
pub fn manual(args: &ManualArgs) -> Exit {
    let directory = args.directory.display();
    write_manual(&args.directory).map_err(|error| {
        anyhow!(
            "cannot write below {directory}: {error}. Choose a directory that you can write to, \
             such as ~/.local/share"
        )
    })?;
    Ok(ExitCode::SUCCESS)
}

fn write_manual(directory: &Path) -> io::Result<()> {
    let pages = directory.join("man/man1");
    fs::create_dir_all(&pages)?;
    clap_mangen::generate_to(command(), pages)?;
    for (shell, folder) in [
        (Shell::Bash, "bash-completion/completions"),
        (Shell::Zsh, "zsh/vendor-completions"),
        (Shell::Fish, "fish/vendor_completions.d"),
    ] {
        let folder = directory.join(folder);
        fs::create_dir_all(&folder)?;
        generate_to(shell, &mut command(), "tombolo", folder)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_listed_once_on_one_line_and_has_an_example() {
        command().debug_assert();
        let help = command().render_help().to_string();
        for child in command().get_subcommands() {
            let name = child.get_name();
            let lines =
                Vec::from_iter(help.lines().filter(|line| line.starts_with(&format!("  {name} "))));
            assert!(matches!(lines[..], [line] if line.len() <= 100), "{name}: {lines:?}");
            for shown in child.get_subcommands().chain([child]) {
                let examples = shown.get_after_help().unwrap().to_string();
                assert!(examples.contains(&format!("\n  tombolo {name}")), "{}", shown.get_name());
            }
        }
    }

    #[test]
    fn every_example_is_a_valid_command_line() {
        for example in EXAMPLES {
            let parsed =
                command().try_get_matches_from(["tombolo"].into_iter().chain(example.split(' ')));
            assert!(parsed.is_ok(), "{example}: {parsed:?}");
        }
    }

    #[test]
    fn former_values_of_table_options_are_accepted_but_not_shown() {
        let old = ["tombolo", "alter", "t", "--merge", "hold", "--policy", "yield_island"];
        command().try_get_matches_from(old).unwrap();
        let help = command().find_subcommand_mut("alter").unwrap().render_long_help().to_string();
        assert!(!help.contains("hold") && !help.contains("yield_island"), "{help}");
    }
}
