//! `tombolo forget`: removes a member that does not come back.

use std::process::ExitCode;

use serde_json::json;

use crate::args::ForgetArgs;
use crate::client::Api;
use crate::exit::Exit;
use crate::terminal::print_line;

/// Runs `tombolo forget`.
pub fn run(api: &Api, args: &ForgetArgs) -> Exit {
    api.post("members/forget", &json!({ "name": args.member }))?;
    let name = &args.member;
    print_line(format!("{name} is forgotten; if it comes back it is a member again"));
    Ok(ExitCode::SUCCESS)
}
