//! `tombolo recover`: lets strict tables go on after their majority is lost for good.

use std::process::ExitCode;

use anyhow::ensure;
use serde_json::json;
use tombolo_server::http::view::RecoveredView;

use crate::args::RecoverArgs;
use crate::client::Api;
use crate::exit::Exit;
use crate::misuse::Misuse;
use crate::terminal::print_line;

const WARNING: &str = "nothing was done. A recovery continues all strict tables from the log of \
    the asked node. Acknowledged writes that only the lost voters had are gone then: a lock can \
    get a second holder, an id can be given out again, and a job can be lost or come back. If \
    the missing voters can return with their data directories, start them instead. Otherwise \
    make sure that they are off, and add --yes";

/// Runs `tombolo recover`.
pub fn run(api: &Api, args: &RecoverArgs) -> Exit {
    ensure!(args.yes, Misuse(WARNING.to_owned()));
    let answer = api.post("strict/recover", &json!({ "accept_loss": true }))?;
    print_line(api.parsed::<RecoveredView>(&answer)?.recovered);
    Ok(ExitCode::SUCCESS)
}
