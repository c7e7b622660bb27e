//! The layout of `--help`, the manual pages, and the errors for removed subcommands.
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

use std::path::Path;
use std::process::ExitCode;
use std::{fs, io};

use anyhow::anyhow;
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, Command, CommandFactory, Subcommand};
use clap_complete::{Shell, generate_to};

use crate::args::{self, Cli, ManualArgs};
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
    let command = command.term_width(0);
    let groups = groups(&command);
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}{{after-help}}"
    );
    command.help_template(template).mut_subcommands(|child| with_examples(child, ""))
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

/// Returns an error that names the replacement, if clap rejected the command line of this process
/// because of a removed subcommand.
pub(crate) fn explain_removed_subcommand(error: &clap::Error) -> Option<UsageError> {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return None;
    }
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
