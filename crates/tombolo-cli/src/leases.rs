//! `tombolo leases` and `tombolo revoke`: an operator lists and ends the leases of a table.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use serde_json::{Value, json};
use tombolo_server::http::view::{Json, LeaseView, LeasesView};

use crate::client::{Api, ApiError, percent_encoded};
use crate::exit::Exit;
use crate::terminal::{print_json, print_line, wants_colours};
use crate::text::{Grid, grouped, span};

/// Number of ids that one request revokes. It keeps the request far below the limit of a body.
const IDS_PER_REQUEST: usize = 10_000;

/// Options of `tombolo leases`.
#[derive(Args, Clone, Debug)]
pub struct LeasesArgs {
    /// Name of the table.
    pub table: String,
    /// Lists only the leases of this user.
    #[arg(long, value_name = "USER")]
    pub of: Option<String>,
    /// Prints the leases as a JSON array.
    #[arg(long)]
    pub json: bool,
}

/// Options of `tombolo revoke`.
#[derive(Args, Clone, Debug)]
pub struct RevokeArgs {
    /// Name of the table.
    pub table: String,
    /// Ids of the leases, as `tombolo leases` lists them.
    #[arg(required = true, value_name = "ID")]
    pub ids: Vec<String>,
}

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
