//! `tombolo upgrade`: the last step of a rolling upgrade.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::client::{Api, CONNECTION_HEADING, DEFAULT_HTTP};
use crate::exit::Exit;
use crate::terminal::print_line;

/// Options of `tombolo upgrade`.
#[derive(Args, Clone, Debug)]
pub struct UpgradeArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: UpgradeCommand,
    /// HTTP address of the node.
    #[arg(long, global = true, value_name = "HOST:PORT", help_heading = CONNECTION_HEADING)]
    #[arg(env = "TOMBOLO_HTTP", default_value = DEFAULT_HTTP)]
    pub http: String,
}

/// The subcommands of `tombolo upgrade`.
#[derive(Clone, Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Switches the cluster to the protocol version of the new release.
    ///
    /// Run this command once every node runs the new release. Afterwards, no node can be
    /// downgraded. The command also succeeds if the cluster already uses that protocol version.
    Finish,
}

/// Runs `tombolo upgrade`.
pub fn upgrade(args: &UpgradeArgs) -> Exit {
    let UpgradeCommand::Finish = args.command;
    let api = Api::new(&args.http);
    let response: Value = api.parsed(&api.post("upgrade/finish", &json!({}))?)?;
    let version = &response["protocol_version"];
    print_line(format!(
        "the cluster uses protocol version {version}; no upgrade is left to finish"
    ));
    Ok(ExitCode::SUCCESS)
}
