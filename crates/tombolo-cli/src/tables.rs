//! The commands that manage tables.
//!
//! `tombolo create`, `alter` and `drop` change which tables exist, and their configurations. With
//! `tombolo leases` and `revoke`, an operator lists and ends the client leases of a table.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use serde_json::{Value, json};
use tombolo_node::Consistency;
use tombolo_node::status::TableStatus;
use tombolo_server::http::view::{Json, LeaseView, LeasesView};

use crate::args::{AlterArgs, CreateArgs, LeasesArgs, RevokeArgs, TableArgs, TableConfigArgs};
use crate::client::{Api, ApiError, STATUS_TIMEOUT, percent_encoded};
use crate::exit::Exit;
use crate::terminal::{print_json, print_line, wants_colours};
use crate::text::{Grid, grouped, span, suggestion};
use crate::usage_error::UsageError;

/// Runs `tombolo create`.
pub fn create(api: &Api, args: &CreateArgs) -> Exit {
    let mut config = args.config.clone();
    // On the command line 0 means "none", but the node refuses 0 for a new table. So omit it.
    config.ttl.take_if(|millis| *millis == 0);
    config.max_memory.take_if(|bytes| *bytes == 0);
    let mut body = json!(config);
    body["kind"] = json!(args.kind);
    body["encoding"] = json!(args.encoding);
    if let Some(index) = args.index {
        body["index"] = json!(index);
    }
    post_config(api, "tables/create", &args.table, body)
}

/// Runs `tombolo alter`.
pub fn alter(api: &Api, args: &AlterArgs) -> Exit {
    let nothing = "nothing to alter. Give at least one of --policy, --owner-down, --merge, --ttl, \
                   --consistency, --max-memory or --evict";
    ensure!(args.config != TableConfigArgs::default(), UsageError(nothing.to_owned()));
    post_config(api, "tables/alter", &args.table, json!(args.config))
}

/// Runs `tombolo drop`.
pub fn drop(api: &Api, args: &TableArgs) -> Exit {
    post_to_table(api, "tables/drop", &args.table)?;
    print_line(format!("dropped table {} on every node", args.table));
    Ok(ExitCode::SUCCESS)
}

/// Posts a request about the table `name`. If the table does not exist, the error suggests a
/// similar name.
pub(crate) fn post_to_table(api: &Api, path: &str, name: &str) -> anyhow::Result<()> {
    let Err(error) = api.post(path, &json!({ "name": name })) else { return Ok(()) };
    let ApiError::Refused(_) = error else { bail!(error) };
    let tables = api.status(STATUS_TIMEOUT).map(|status| status.tables).unwrap_or_default();
    let known = tables.iter().map(|table| table.name.as_str());
    let exists = tables.iter().any(|table| table.name == name);
    match suggestion(name, known).filter(|_| !exists) {
        Some(advice) => bail!("{error}\n{advice}"),
        None => bail!(error),
    }
}

/// Posts the settings in `body`, and prints the table's resulting configuration.
fn post_config(api: &Api, path: &str, name: &str, mut body: Value) -> Exit {
    body["name"] = json!(name);
    let table: TableStatus = api.parsed(&api.post(path, &body)?)?;
    let version = if table.config_version > 0 {
        format!(" config_version={}", table.config_version)
    } else {
        String::new()
    };
    let index = body.get("index").map(|index| format!(" index={index}")).unwrap_or_default();
    // The text of a configuration omits the default mode, which a user of Redis does not expect.
    let is_eventual = table.config.consistency == Consistency::Eventual;
    let mode = if is_eventual { " consistency=eventual" } else { "" };
    print_line(format!("table {}: {}{mode}{version}{index}", table.name, table.config));
    Ok(ExitCode::SUCCESS)
}

// Client leases.

/// Number of ids that one request revokes. It keeps the request far below the limit of a body.
const IDS_PER_REQUEST: usize = 10_000;

/// Runs `tombolo leases`.
pub fn list_leases(api: &Api, args: &LeasesArgs) -> Exit {
    let leases = all_pages(api, args)?;
    if args.json {
        print_json(&leases.to_json());
    } else if leases.is_empty() {
        let of_user = args.of.as_ref().map(|user| format!(" of user {user}")).unwrap_or_default();
        print_line(format!("table {} has no leases{of_user}", args.table));
    } else {
        let time_left = |lease: &LeaseView| match lease.ttl_ms {
            0 => "timed out".to_owned(),
            millis => span(Duration::from_millis(millis)),
        };
        Grid::of(&leases)
            .column("ID", |lease| lease.id.clone())
            .column("USER", |lease| lease.user.clone().unwrap_or_else(|| "(unknown)".to_owned()))
            .column(">TERM", |lease| span(Duration::from_millis(lease.term_ms)))
            .column(">LEFT", time_left)
            .column(">RECORDS", |lease| grouped(lease.records as u64))
            .render("", wants_colours())
            .print();
    }
    Ok(ExitCode::SUCCESS)
}

fn all_pages(api: &Api, args: &LeasesArgs) -> Result<Vec<LeaseView>, ApiError> {
    let user =
        args.of.as_ref().map(|user| format!("&user={}", percent_encoded(user))).unwrap_or_default();
    let first_page = format!("leases?table={}{user}", percent_encoded(&args.table));
    let mut page: LeasesView = api.get(&first_page)?;
    let mut leases = page.leases;
    while let Some(after) = page.next {
        page = api.get(&format!("{first_page}&after={}", percent_encoded(&after)))?;
        leases.extend(page.leases);
    }
    Ok(leases)
}

/// Runs `tombolo revoke`.
pub fn revoke_leases(api: &Api, args: &RevokeArgs) -> Exit {
    let distinct: BTreeSet<&String> = args.ids.iter().collect();
    let ids = Vec::from_iter(distinct);
    let mut revoked = 0;
    for some_ids in ids.chunks(IDS_PER_REQUEST) {
        let response =
            api.post("leases/revoke", &json!({ "table": args.table, "ids": some_ids }))?;
        revoked += api.parsed::<Value>(&response)?["revoked"].as_u64().unwrap_or(0);
    }
    let table = &args.table;
    print_line(format!("table {table}: revoked {revoked} of {} leases", ids.len()));
    if revoked < ids.len() as u64 {
        let hint = api.hint();
        bail!(
            "some ids belong to no lease of this table; `tombolo leases {table}{hint}` lists the \
             leases"
        );
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command};
    use tombolo_node::{Policy, PolicyParts};

    use crate::args::TableConfigArgs;

    #[test]
    fn every_policy_is_documented() {
        let help = TableConfigArgs::augment_args(Command::new("create")).render_long_help();
        let help = help.to_string();
        let policies = include_str!("../docs/policies.md");
        let protocol = include_str!("../docs/protocol.md");
        let known: Vec<Policy> = (0..=u8::MAX).filter_map(Policy::numbered).collect();
        assert!(known.len() > 1);
        for policy in known {
            let word = policy.info().word;
            let row = format!("| `{word}");
            assert!(policies.contains(&row), "docs/reference/tables.md has no row for {word}");
            assert!(protocol.contains(&row), "docs/internals/protocol.md has no row for {word}");
            assert!(help.contains(word), "the help of --policy does not name {word}");
        }
    }
}
