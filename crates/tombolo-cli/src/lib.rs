//! The command line of Tombolo: `tombolo serve`, `tombolo demo`, and the operator's commands.
//!
//! Each subject has a module. Only [`serve`] runs a node. The other commands use the public
//! interfaces of running nodes, over HTTP and the Redis protocol.

pub mod args;
pub mod backup;
pub mod certs;
pub mod check;
pub mod client;
pub mod config;
pub mod conflicts;
pub mod data;
pub mod demo;
pub mod exit;
pub mod export;
#[cfg(test)]
mod fixtures;
mod help;
pub mod import;
mod interrupt;
pub mod join;
pub mod laws;
pub mod leases;
pub mod manual;
pub mod members;
pub mod misuse;
mod progress;
pub mod recover;
mod removed;
pub mod secret;
pub mod serve;
pub mod status;
pub mod tables;
pub mod terminal;
mod text;
pub mod top;
mod transfer;
pub mod upgrade;
pub mod verify;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};

use args::{Cli, Command};
use client::Api;
use exit::Exit;
use misuse::Misuse;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let matches = help::command().try_get_matches();
    let result = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => run(cli),
        Err(error) => Err(removed::explain(&error).unwrap_or_else(|| error.exit()).into()),
    };
    result.unwrap_or_else(|error| exit::report(&error))
}

fn run(cli: Cli) -> Exit {
    // The TLS and user options apply to every subcommand.
    if cli.tls.tls || cli.tls.ca.is_some() {
        client::use_tls(cli.tls.ca.as_deref()).map_err(|error| Misuse(error.to_string()))?;
    }
    client::log_in_as(cli.user);
    match cli.command {
        Command::Serve(args) => serve::run(&args),
        Command::Status(asked) => asked.run(status::run),
        Command::Version => {
            terminal::print_line(Cli::command().render_version().trim_end());
            Ok(ExitCode::SUCCESS)
        }
        Command::Tables(args) => status::tables(&Api::new(&args.http)),
        Command::Top(args) => top::run(&Api::new(&args.http)),
        Command::Get(asked) => asked.run(data::get),
        Command::Set(asked) => asked.run(data::set),
        Command::Del(asked) => asked.run(data::del),
        Command::Scan(asked) => asked.run(data::scan),
        Command::Watch(asked) => asked.run(data::watch),
        Command::Manual(args) => manual::run(&args),
        Command::Demo(args) => demo::run(&args),
        Command::Conflicts(asked) => asked.run(conflicts::list),
        Command::Resolve(asked) => asked.run(conflicts::resolve),
        Command::Undo(asked) => asked.run(conflicts::undo),
        Command::Leases(asked) => asked.run(leases::list),
        Command::Revoke(asked) => asked.run(leases::revoke),
        Command::TryFunction(args) => laws::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Preview(asked) => asked.run(join::preview),
        Command::Approve(asked) => asked.run(join::approve),
        Command::Choose(asked) => asked.run(join::choose),
        Command::Forget(asked) => asked.run(members::forget),
        Command::Remove(asked) => asked.run(members::remove),
        Command::Recover(asked) => asked.run(recover::run),
        Command::Upgrade(args) => upgrade::run(&args),
        Command::Create(asked) => asked.run(tables::create),
        Command::Alter(asked) => asked.run(tables::alter),
        Command::Drop(asked) => asked.run(tables::drop),
        Command::Secret => Ok(secret::run()),
        Command::Certs(args) => certs::run(&args),
        Command::Check(args) => check::run(&args),
        Command::Backup(asked) => asked.run(backup::backup),
        Command::Restore(asked) => asked.run(backup::restore),
        Command::Export(args) => export::run(&args),
        Command::Import(args) => import::run(&args),
    }
}
