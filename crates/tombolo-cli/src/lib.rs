//! The command line of Tombolo: `tombolo serve`, `tombolo demo`, and the operator's commands.
//!
//! Each subject has a module. Only [`serve`] runs a node. The other commands use the public
//! interfaces of running nodes, over HTTP and the Redis protocol.

pub mod args;
pub mod backup;
pub mod bench;
pub mod certs;
pub mod check;
pub mod client;
pub mod config;
pub mod conflicts;
pub mod data;
pub mod demo;
#[cfg(test)]
mod fixtures;
pub mod forget;
pub mod join;
pub mod manual;
pub mod secret;
pub mod serve;
pub mod status;
pub mod tables;
pub mod text;
pub mod top;
pub mod verify;

use std::process::ExitCode;

use clap::Parser;

use args::{Cli, Command};
use text::print_error;
use tombolo::CountedSystem;

/// Counts the allocated bytes, which `serve` compares with its limit.
#[global_allocator]
static ALLOCATOR: CountedSystem = CountedSystem;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    // The TLS and user options apply to every subcommand.
    if let Err(error) = client::use_tls(&cli.tls) {
        print_error(error.to_string());
        return ExitCode::from(config::WRONG_CONFIGURATION);
    }
    client::log_in_as(cli.user);
    match cli.command {
        Command::Serve(args) => serve::run(&args),
        Command::Status(args) => status::run(&args),
        Command::Top(args) => top::run(&args),
        Command::Get(args) => data::get(&args),
        Command::Set(args) => data::set(&args),
        Command::Del(args) => data::del(&args),
        Command::Scan(args) => data::scan(&args),
        Command::Watch(args) => data::watch(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Manual(args) => manual::run(&args),
        Command::Demo(args) => demo::run(&args),
        Command::Conflicts(args) => conflicts::list(&args),
        Command::Resolve(args) => conflicts::resolve(&args),
        Command::Undo(args) => conflicts::undo(&args),
        Command::Verify(args) => verify::run(&args),
        Command::JoinProgress(args) => join::progress(&args),
        Command::Join(args) => join::look(&args),
        Command::Approve(args) => join::approve(&args),
        Command::Choose(args) => join::choose(&args),
        Command::Forget(args) => forget::run(&args),
        Command::Create(args) => tables::create(&args),
        Command::Alter(args) => tables::alter(&args),
        Command::Drop(args) => tables::drop(&args),
        Command::Secret => secret::run(),
        Command::Certs(args) => certs::run(&args),
        Command::Check(args) => check::run(&args),
        Command::Backup(args) => backup::backup(&args),
        Command::Restore(args) => backup::restore(&args),
    }
}
