//! `tombolo conflicts`, `resolve` and `undo`: inspection and resolution of conflicts.

mod render;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tombolo_server::http::view::ConflictsView;

use crate::args::{ChoiceArgs, ConflictsArgs, ResolveArgs, UndoArgs};
use crate::client::{Api, ApiError, escaped};
use crate::text::{print_error, print_line, wants_colours};

pub use render::render;

/// Exit status for a wrong argument, the same as clap's.
const WRONG_FLAG: u8 = 2;

/// Runs `tombolo conflicts`.
pub fn list(args: &ConflictsArgs) -> ExitCode {
    let api = Api::new(&args.node.http);
    let text = match api.get_text(&path(args.table.as_deref())) {
        Ok(text) => text,
        Err(error) => return error.report(),
    };
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_line(text.trim_end());
        return ExitCode::SUCCESS;
    }
    match api.parsed::<ConflictsView>(&text) {
        Ok(view) => {
            let now = std::time::SystemTime::now();
            print_line(render(&view, now, &args.node.hint(), wants_colours()).trim_end());
            ExitCode::SUCCESS
        }
        Err(error) => error.report(),
    }
}

fn path(table: Option<&str>) -> String {
    match table {
        Some(table) => format!("conflicts?table={}", escaped(table)),
        None => "conflicts".to_owned(),
    }
}

/// Runs `tombolo resolve`.
pub fn resolve(args: &ResolveArgs) -> ExitCode {
    let body = match resolve_body(args) {
        Ok(body) => body,
        Err(error) => {
            print_error(error);
            return ExitCode::from(WRONG_FLAG);
        }
    };
    match Api::new(&args.node.http).post("conflicts/resolve", &body) {
        Ok(_) => {
            let became = match &args.choice {
                ChoiceArgs { take: Some(dot), .. } => format!("holds the value of {dot} now"),
                ChoiceArgs { value: Some(_), .. } => "holds the value given now".to_owned(),
                _ => "holds nothing now".to_owned(),
            };
            print_line(format!("table {}, key {}: resolved, it {became}", args.table, args.key));
            ExitCode::SUCCESS
        }
        Err(error) => with_advice(error, &args.node.hint()),
    }
}

fn resolve_body(args: &ResolveArgs) -> Result<Value, String> {
    if args.base64 {
        // Validate here, so that the error names the option and not an HTTP parameter.
        for text in [Some(&args.key), args.choice.value.as_ref()].into_iter().flatten() {
            BASE64_STANDARD.decode(text).map_err(|_| {
                format!("--base64: `{text}` is no base64. Leave --base64 out for plain text")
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
pub fn undo(args: &UndoArgs) -> ExitCode {
    let mut body = json!({ "id": args.id });
    // Without a table, the node looks for the id in all its tables.
    if let Some(table) = &args.table {
        body["table"] = json!(table);
    }
    match Api::new(&args.node.http).post("conflicts/undo", &body) {
        Ok(_) => {
            print_line(format!(
                "{}: undone. The discarded value is back here, and replicated to the other nodes",
                args.id
            ));
            ExitCode::SUCCESS
        }
        Err(error) => with_advice(error, &args.node.hint()),
    }
}

/// Prints a refusal, and the command that lists the valid names.
fn with_advice(error: ApiError, hint: &str) -> ExitCode {
    let code = error.report();
    if let ApiError::Refused(_) = error {
        print_error(format!("see `tombolo conflicts{hint}`"));
    }
    code
}
