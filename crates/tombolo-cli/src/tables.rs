//! `tombolo create`, `tombolo alter` and `tombolo drop`.

use std::process::ExitCode;

use serde_json::{Map, Value, json};
use tombolo::status::TableStatus;

use crate::args::{AlterArgs, CreateArgs, DeclaredArgs, DropArgs};
use crate::client::{Api, ApiError};
use crate::text::{print_error, print_line, printable};

/// Runs `tombolo create`.
pub fn create(args: &CreateArgs) -> ExitCode {
    let mut body = declared(&args.table, &args.declared);
    if let Some(kind) = &args.kind {
        body.insert("kind".to_owned(), json!(kind));
    }
    if let Some(count) = args.fragments {
        body.insert("fragments".to_owned(), json!(count));
    }
    // On the command line 0 means "none", but the node refuses 0 for a new table. So omit it.
    if args.declared.ttl == Some(0) {
        body.remove("ttl_ms");
    }
    if args.declared.max_memory == Some(0) {
        body.remove("max_memory");
    }
    told(post(&args.node.http, "tables/create", body))
}

/// Runs `tombolo alter`.
pub fn alter(args: &AlterArgs) -> ExitCode {
    let body = declared(&args.table, &args.declared);
    // The body has only the table's name, so no change was requested.
    if body.len() == 1 {
        print_error(
            "nothing to alter. Name what is to change: --policy, --owner-down, --merge, --ttl, \
             --consistency, --max-memory or --evict",
        );
        return ExitCode::from(2);
    }
    told(post(&args.node.http, "tables/alter", body))
}

/// Runs `tombolo drop`.
pub fn drop(args: &DropArgs) -> ExitCode {
    let body = json!({ "name": args.table });
    match Api::new(&args.node.http).post("tables/drop", &body) {
        Ok(_) => {
            print_line(format!("dropped {} on every node", printable(&args.table)));
            ExitCode::SUCCESS
        }
        Err(error) => error.report(),
    }
}

fn declared(table: &str, args: &DeclaredArgs) -> Map<String, Value> {
    let mut body = Map::from_iter([("name".to_owned(), json!(table))]);
    let words = [
        ("policy", &args.policy),
        ("owner_down", &args.owner_down),
        ("merge", &args.merge),
        ("consistency", &args.consistency),
        ("evict", &args.evict),
    ];
    for (name, word) in words {
        if let Some(word) = word {
            body.insert(name.to_owned(), json!(word));
        }
    }
    if let Some(millis) = args.ttl {
        body.insert("ttl_ms".to_owned(), json!(millis));
    }
    if let Some(bytes) = args.max_memory {
        body.insert("max_memory".to_owned(), json!(bytes));
    }
    body
}

fn post(http: &str, path: &str, body: Map<String, Value>) -> Result<TableStatus, ApiError> {
    let api = Api::new(http);
    let text = api.post(path, &Value::Object(body))?;
    api.parsed(&text)
}

fn told(answer: Result<TableStatus, ApiError>) -> ExitCode {
    match answer {
        Ok(table) => {
            print_line(format!("table {}: {}", printable(&table.name), declaration(&table)));
            ExitCode::SUCCESS
        }
        Err(error) => error.report(),
    }
}

/// The declaration of a table, in the notation of the library.
pub fn declaration(table: &TableStatus) -> String {
    let mut text = table.declaration.to_string();
    if table.epoch > 0 {
        text += &format!(" epoch={}", table.epoch);
    }
    printable(&text)
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command};
    use tombolo::Policy;

    use crate::args::DeclaredArgs;

    #[test]
    fn every_policy_is_documented() {
        let help = DeclaredArgs::augment_args(Command::new("create")).render_long_help();
        let help = help.to_string();
        let policies = include_str!("../../../docs/policies.md");
        let protocol = include_str!("../../../docs/protocol.md");
        let known: Vec<Policy> = (0..=u8::MAX).filter_map(Policy::numbered).collect();
        assert!(known.len() > 1);
        for policy in known {
            let word = policy.facts().word;
            let row = format!("| `{word}");
            assert!(policies.contains(&row), "docs/policies.md has no row for {word}");
            assert!(protocol.contains(&row), "docs/protocol.md has no row for {word}");
            assert!(help.contains(word), "the help of --policy does not name {word}");
        }
    }
}
