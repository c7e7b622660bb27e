//! `tombolo upgrade`: the last step of a rolling upgrade.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::client::{Api, DEFAULT_HTTP};
use crate::exit::Exit;
use crate::terminal::print_line;

/// Options of `tombolo upgrade`.
#[derive(Args, Clone, Debug)]
pub struct UpgradeArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: UpgradeCommand,
    /// HTTP address of the node to ask.
    #[arg(long, global = true, value_name = "HOST:PORT")]
    #[arg(env = "TOMBOLO_HTTP", default_value = DEFAULT_HTTP)]
    pub http: String,
}

/// The subcommands of `tombolo upgrade`.
#[derive(Clone, Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Lets the cluster write the formats of the new release, once every member runs it. No node
    /// can go back to the old release afterwards.
    Finish,
}

/// Runs `tombolo upgrade`.
pub fn run(args: &UpgradeArgs) -> Exit {
    let UpgradeCommand::Finish = args.command;
    let api = Api::new(&args.http);
    let answer: Value = api.parsed(&api.post("upgrade/finish", &json!({}))?)?;
    let level = &answer["protocol_version"];
    print_line(format!("the cluster is at protocol level {level}; no upgrade is under way"));
    Ok(ExitCode::SUCCESS)
}
