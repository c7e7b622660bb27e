//! `tombolo conflicts`, `resolve` and `undo`: inspection and resolution of conflicts.

mod render;
#[cfg(test)]
mod tests;

use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::bail;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tombolo_server::http::view::ConflictsView;

use crate::args::{ChoiceArgs, ConflictsArgs, ResolveArgs, UndoArgs};
use crate::client::{Api, ApiError, percent_encoded};
use crate::exit::Exit;
use crate::misuse::Misuse;
use crate::terminal::{print_error, print_json, print_line, wants_colours};

pub use render::render;

/// Runs `tombolo conflicts`.
pub fn list(api: &Api, args: &ConflictsArgs) -> Exit {
    let table = args.table.as_ref().map(|table| format!("?table={}", percent_encoded(table)));
    let text = api.get_text(&format!("conflicts{}", table.unwrap_or_default()))?;
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_json(&text);
    } else {
        let view: ConflictsView = api.parsed(&text)?;
        render(&view, SystemTime::now(), &api.hint(), wants_colours()).print();
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo resolve`.
pub fn resolve(api: &Api, args: &ResolveArgs) -> Exit {
    let body = resolve_body(args).map_err(Misuse)?;
    let became = match &args.choice {
        ChoiceArgs { take: Some(dot), .. } => format!("now has the value of the write {dot}"),
        ChoiceArgs { value: Some(_), .. } => "now has the given value".to_owned(),
        _ => "is now deleted".to_owned(),
    };
    let done = format!("table {}, key {}: resolved; the key {became}", args.table, args.key);
    post_decision(api, "conflicts/resolve", &body, &done)
}

fn resolve_body(args: &ResolveArgs) -> Result<Value, String> {
    if args.base64 {
        // Validate here, so that the error names the option and not an HTTP parameter.
        for text in [Some(&args.key), args.choice.value.as_ref()].into_iter().flatten() {
            BASE64_STANDARD.decode(text).map_err(|_| {
                format!("--base64: `{text}` is not valid base64. Leave --base64 out for plain text")
            })?;
        }
    }
    // The HTTP interface has a `_base64` variant of each parameter that may be binary.
    let name = |plain: &str| if args.base64 { format!("{plain}_base64") } else { plain.to_owned() };
    let mut body = json!({ "table": args.table });
    body[name("key")] = json!(args.key);
    match &args.choice {
        ChoiceArgs { take: Some(dot), .. } => body["take"] = json!(dot),
        ChoiceArgs { value: Some(value), .. } => body[name("value")] = json!(value),
        _ => body["delete"] = json!(true),
    }
    Ok(body)
}

/// Runs `tombolo undo`.
pub fn undo(api: &Api, args: &UndoArgs) -> Exit {
    // Without a table, the node looks for the id in all its tables.
    let body = json!({ "id": args.id, "table": args.table });
    let done = "undone. The discarded value is restored, and replicates to the other nodes";
    post_decision(api, "conflicts/undo", &body, &format!("{}: {done}", args.id))
}

/// Sends a decision and prints `done`. After a refusal, names the command that lists valid names.
fn post_decision(api: &Api, path: &str, body: &Value, done: &str) -> Exit {
    match api.post(path, body) {
        Ok(_) => print_line(done),
        Err(refusal @ ApiError::Refused(_)) => {
            print_error(refusal);
            bail!("`tombolo conflicts{}` lists the current conflicts", api.hint());
        }
        Err(error) => bail!(error),
    }
    Ok(ExitCode::SUCCESS)
}
