//! `tombolo forget` and `tombolo remove`: members that do not come back.

use std::process::ExitCode;

use serde_json::{Value, json};

use crate::args::MemberArgs;
use crate::client::Api;
use crate::exit::Exit;
use crate::terminal::print_line;

/// Runs `tombolo forget`.
pub fn forget(api: &Api, args: &MemberArgs) -> Exit {
    api.post("nodes/forget", &json!({ "name": args.member }))?;
    let name = &args.member;
    print_line(format!("{name} is forgotten; if it comes back it is a member again"));
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo remove`. It succeeds for a node that is gone already, so that it can be repeated.
pub fn remove(api: &Api, args: &MemberArgs) -> Exit {
    let answer = api.post("nodes/remove", &json!({ "name": args.member }))?;
    let name = &args.member;
    print_line(match api.parsed::<Value>(&answer)?["removed"] == true {
        true => format!("{name} is removed; take it out of `join` and `expect` of the other nodes"),
        false => format!("no member is called {name}, so nothing was done"),
    });
    Ok(ExitCode::SUCCESS)
}
