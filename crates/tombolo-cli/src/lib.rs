//! The `tombolo` binary: the server, the demo, and the commands of an operator.
//!
//! [`main`] parses the command line, which [`args`] defines, and calls one function for the
//! subcommand. That function returns an [`exit::Exit`]. The subcommands are of three kinds:
//!
//! - [`serve`] runs a node in this process, with the settings from [`config`]. [`demo`] starts
//!   several such processes.
//! - Most others are clients of a running node. For example, `tombolo status` sends
//!   `GET /api/v1/status`, and formats the response. They use [`client`], and can do nothing that
//!   another HTTP or Redis client could not.
//! - A few need no node, such as [`certs`] and [`try_function`].
//!
//! All output goes through [`terminal`], which escapes keys and names that come from elsewhere.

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
pub mod nodes;
pub mod serve;
pub mod status;
pub mod tables;
pub mod terminal;
mod text;
mod timeouts;
pub mod top;
mod transfer;
pub mod try_function;
pub mod usage_error;
pub mod verify;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches};

use args::{Cli, Command};
use client::Api;
use exit::Exit;
use usage_error::UsageError;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let result = match help::command().try_get_matches() {
        Ok(matches) => run(&matches),
        Err(error) => Err(help::explain(&error).unwrap_or_else(|| error.exit()).into()),
    };
    result.unwrap_or_else(|error| exit::report(&error))
}

fn run(matches: &ArgMatches) -> Exit {
    let cli = Cli::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    if help::is_client(matches) {
        if cli.tls.tls || cli.tls.ca.is_some() {
            client::use_tls(cli.tls.ca.as_deref())
                .map_err(|error| UsageError(format!("--tls, --ca or TOMBOLO_CA: {error}")))?;
        }
        client::log_in_as(cli.user);
    } else {
        help::refuse_client_flags(matches)?;
    }
    match cli.command {
        Command::Serve(args) => serve::run(&args),
        Command::Status(command) => command.run(status::run),
        Command::Version => {
            terminal::print_line(Cli::command().render_version().trim_end());
            Ok(ExitCode::SUCCESS)
        }
        Command::Tables(args) => status::tables(&Api::new(&args.http)),
        Command::Top(args) => top::run(&Api::new(&args.http)),
        Command::Get(command) => command.run(data::get),
        Command::Set(command) => command.run(data::set),
        Command::Del(command) => command.run(data::del),
        Command::Scan(command) => command.run(data::scan),
        Command::Watch(command) => command.run(data::watch),
        Command::Manual(args) => help::manual(&args),
        Command::Demo(args) => demo::run(&args),
        Command::Conflicts(command) => command.run(conflicts::list),
        Command::Resolve(command) => command.run(conflicts::resolve),
        Command::Undo(command) => command.run(conflicts::undo),
        Command::Leases(command) => command.run(tables::list_leases),
        Command::Revoke(command) => command.run(tables::revoke_leases),
        Command::TryFunction(args) => try_function::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Preview(command) => command.run(conflicts::preview),
        Command::Approve(command) => command.run(conflicts::approve),
        Command::Choose(command) => command.run(conflicts::choose),
        Command::Forget(command) => command.run(nodes::forget),
        Command::Remove(command) => command.run(nodes::remove),
        Command::Recover(command) => command.run(nodes::recover),
        Command::Upgrade(args) => nodes::upgrade(&args),
        Command::Create(command) => command.run(tables::create),
        Command::Alter(command) => command.run(tables::alter),
        Command::Drop(command) => command.run(tables::drop),
        Command::Secret => Ok(certs::secret()),
        Command::Certs(args) => certs::run(&args),
        Command::Check(args) => check::run(&args),
        Command::Backup(command) => command.run(backup::backup),
        Command::Restore(command) => command.run(backup::restore),
        Command::Export(args) => export::run(&args),
        Command::Import(args) => import::run(&args),
    }
}
