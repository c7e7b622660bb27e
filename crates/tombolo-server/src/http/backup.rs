//! Backup and restore over HTTP. Both are streams, so neither side has the entire file in memory.
//!
//! The node does the real work. This module adds what only the server knows about:
//! - Users. A full restore keeps the cluster's users, because the backup may have revoked
//!   passwords.
//! - Database numbers. They are restored like any records, but must never be taken from a strict
//!   table, and a table that is restored alone gets its number only if that is free.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::HttpBody;
use axum::extract::{Extension, Request};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tombolo_io::task;
use tombolo_node::backup::{
    BackupError, Restore, RestoreError, RestoreOptions, Restored, RestoredTable,
};
use tombolo_node::{Node, WriteError};
use tombolo_redis::DATABASES;

use super::auth::{ApiState, Caller};
use super::connection::ConnectionActivity;
use super::request::{RestoreQuery, TableQuery, query_of};
use super::response::{self, ApiError, ApiResult, bad, stream};
use super::view::{RestoreView, RestoringView};
use crate::admin::{self, AdminFailure};
use crate::databases::{
    NUMBERS, SETTINGS, USERS, default_name, default_number, table_name, table_names,
};
use crate::resp::table_creation::create_exactly;
use crate::table_spec::TableSpec;
use crate::timeouts::{ADMIN_TIMEOUT, TABLE_POLL_INTERVAL};
use crate::{resp, strict_tables};

/// Size of the chunks in which a restore processes its upload and reports progress, in bytes.
const PROGRESS_STEP_BYTES: usize = 32 << 10;

/// Streams a backup of all tables, or of one.
pub(super) async fn backup(
    Extension(mut caller): Extension<Caller>,
    request: Request,
) -> ApiResult {
    let state = &caller.state;
    let query: TableQuery = query_of(request.uri())?;
    let advance = progress_of(&request);
    // A backup of an unknown table would be an empty file.
    let only = query.table.as_ref().map(|name| admin::table(&state.node, name)).transpose()?;
    let permit = state.backups.take()?;
    if only.is_none_or(|table| table.backend().has_logged_catalog()) {
        strict_tables::record_numbers(&state.node).await?;
    }
    let backup = state.node.backup(query.table.as_deref()).await;
    let backup = backup.map_err(backup_error)?;
    let loan = Arc::clone(&state.backup_loan).try_acquire_owned();
    let (sender, body) = stream(&caller.budget);
    // Encode on a thread of its own. As a task, it would always be ready, and delay all clients,
    // because the runtime polls its sockets only after dozens of task polls. The thread ends with
    // the connection, because its next send fails.
    task::spawn_blocking(move || {
        // Move the permit into the thread, so that it is held until the backup ends.
        let _permit = permit;
        caller.budget.set_borrowed(loan.is_ok());
        for chunk in backup {
            advance();
            let chunk = chunk.inspect_err(|error| tracing::warn!("{error}"));
            let chunk = match caller.follow_user() {
                Ok(()) => chunk.map_err(io::Error::other),
                Err(_) => Err(io::ErrorKind::PermissionDenied.into()),
            };
            if !task::block_on(sender.send(chunk)) {
                break;
            }
        }
        caller.budget.set_borrowed(false);
        drop(loan);
    });
    let kind = [(header::CONTENT_TYPE, "application/octet-stream")];
    Ok((kind, body).into_response())
}

/// Restores the keys of an uploaded backup. A dry run only reports what that would change.
pub(super) async fn restore(
    Extension(mut caller): Extension<Caller>,
    request: Request,
) -> ApiResult {
    let state = &caller.state.clone();
    let RestoreQuery { table, dry_run, exact, adopt } = query_of(request.uri())?;
    let _permit = state.restores.take()?;
    // A restore may create numbered databases and assign database numbers, so first make sure that
    // it cannot take the number of a strict table.
    if table.as_ref().is_none_or(|it| it == NUMBERS || default_number(it).is_some_and(|it| it > 0))
    {
        protect_strict_numbers(&state.node).await?;
    }
    // Do not restore the cluster's settings, such as `maxmemory-policy`. They must match the
    // tables' configurations, which a restore does not change.
    let mut protected = vec![SETTINGS.to_owned()];
    // Keep the users: those of the backup may have been deleted since, or their passwords revoked.
    let users_kept = has_users(state) && table.is_none();
    if users_kept {
        protected.push(USERS.to_owned());
    }
    let may_replace_users = !dry_run && !users_kept && table.as_ref().is_none_or(|it| it == USERS);
    let mut is_replaced = false;
    let only = table.clone();
    let options = RestoreOptions { only: table, protected, dry_run, exact, adopt_owned: adopt };
    let mut restore = state.node.restore(options);
    let advance = progress_of(&request);
    let mut share = caller.budget.share(0);
    let mut body = request.into_body();
    let progress = watch::Sender::new(RestoringView { size: body.size_hint().exact(), done: 0 });
    state.restoring().push(progress.subscribe());
    // The backup may assign a database number that the Raft log gives to a strict table. Collect
    // such numbers after each frame, because `strict_tables::reconcile` soon removes their records.
    let mut overruled = BTreeMap::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let frame =
            frame.map_err(|error| bad(format!("the upload of the backup failed: {error}")))?;
        advance();
        // Frames without data are trailers, which a backup does not have.
        let Ok(bytes) = frame.into_data() else { continue };
        if !is_replaced {
            caller.follow_user()?;
        }
        for chunk in bytes.chunks(PROGRESS_STEP_BYTES) {
            restore.feed(chunk).await.map_err(restore_error)?;
            progress.send_modify(|view| view.done += chunk.len() as u64);
        }
        // A restore that replaces the users may delete the user who has requested it. The restore
        // must still run to its end.
        is_replaced |= may_replace_users && caller.follow_user().is_err();
        share.set_bytes(restore.buffered_bytes());
        overruled.extend(strict_tables::overruled(&state.node).filter(|_| !dry_run));
    }
    if !is_replaced {
        caller.follow_user()?;
    }
    if only.is_none() {
        let server = state.settings.activity.server();
        let configured = server.as_ref().map_or(&[][..], |server| &server.settings().tables[..]);
        protect_numbers(&state.node, configured, &mut restore);
    }
    // `finish` detects a truncated backup, which the end of the body does not reveal.
    let Restored { tables, down, .. } = restore.finish().await.map_err(restore_error)?;
    check_listed(only.as_deref(), &tables)?;
    let numbers = tables.iter().find(|it| it.name == NUMBERS);
    if numbers.is_some_and(|it| it.added + it.changed > 0) {
        check_numbers(&state.node, dry_run, overruled)?;
    }
    let warnings = finish_numbers(&caller, &tables, dry_run).await;
    Ok(response::ok(&RestoreView { dry_run, tables, down, users_kept, warnings }))
}

/// Returns true if this node has an ACL file, or the cluster has stored users.
fn has_users(state: &ApiState) -> bool {
    state.users.file().is_some() || state.node.raw_table(USERS).is_some_and(|it| !it.is_empty())
}

/// Gives the restored tables their database numbers. Returns a warning for each table whose keys
/// clients will not find under the number that they had in the backup.
async fn finish_numbers(caller: &Caller, tables: &[RestoredTable], dry_run: bool) -> Vec<String> {
    // A dry run has not written the backup's database numbers, so a warning that is based on the
    // current numbers would be misleading.
    let restored = tables.iter().filter(|_| !dry_run);
    let mut warnings: Vec<_> =
        restored.filter_map(|table| warn_of_hidden_keys(caller.node(), table)).collect();
    warnings.extend(assign_numbers(caller, tables, dry_run).await);
    warnings
}

/// Fails if the restore of a single table did nothing, because the backup has no such table.
fn check_listed(only: Option<&str>, tables: &[RestoredTable]) -> Result<(), AdminFailure> {
    match only.filter(|name| tables.iter().all(|table| table.name != *name)) {
        Some(name) => Err(AdminFailure::Missing(format!(
            "the backup has no table {name:?}, so nothing was restored; a dry run of the entire \
             backup lists its tables"
        ))),
        None => Ok(()),
    }
}

/// After the restore of a single table, gives that table the database number that it has in the
/// backup. Returns a warning for each number that the table does not get.
///
/// This follows the rules of `TOMBOLO CREATE … INDEX`, so it takes no number that is in use. A
/// table that already has a database number keeps that number.
async fn assign_numbers(caller: &Caller, tables: &[RestoredTable], dry_run: bool) -> Vec<String> {
    let node = &caller.state.node;
    let server = caller.state.settings.activity.server();
    // An application that embeds the node may have no Redis port.
    let defaults = resp::RespSettings::default();
    let settings = server.as_ref().map_or(&defaults, |server| server.settings());
    let owners = table_names(node);
    let mut warnings = Vec::new();
    for table in tables.iter().filter(|it| it.refused.is_none() && !owners.contains(&it.name)) {
        let name = &table.name;
        for &number in table.numbers.iter().filter(|number| (1..DATABASES).contains(*number)) {
            let assigned = match node.raw_table(name).filter(|_| !dry_run) {
                Some(restored) => {
                    let config = restored.config();
                    create_exactly(node, settings, name, &config, Some(number)).await
                }
                None => strict_tables::check_free(node, number, name),
            };
            if let Err(error) = assigned {
                warnings.push(format!(
                    "{name} is database {number} in the backup, but did not get that number: \
                     {error}. To assign the number later, repeat the restore"
                ));
            }
        }
    }
    warnings
}

/// Returns true if the backup has keys of a table that have not expired.
fn has_keys(table: &RestoredTable) -> bool {
    table.added + table.changed + table.same > 0
}

/// Keeps an *exact* restore, which deletes everything that is not in the backup, from deleting
/// database numbers that the backup does not need. Call this after the last bytes of the backup.
///
/// Suppose that the table `codes` was created after the backup, as database 5 with a TTL of five
/// minutes. The restore empties that table. If it also deleted the number, the next client would
/// create `db5`, whose keys never expire.
///
/// So a table keeps its number if the backup lacks the table, or if the setting `tables`
/// (`configured`) lists it with that number. The exception is a backup with keys in the number's
/// default table, here `db5`.
fn protect_numbers(node: &Node, configured: &[TableSpec], restore: &mut Restore) {
    for number in 1..DATABASES {
        let owner = table_name(node, number);
        let is_configured =
            configured.iter().any(|it| it.name() == owner && it.number() == Some(number));
        let is_needed = restore.report_of(&default_name(number)).is_some_and(has_keys);
        if !is_needed && (is_configured || restore.report_of(&owner).is_none()) {
            restore.protect_key(NUMBERS, number.to_string().as_bytes());
        }
    }
}

/// Returns a warning if a table such as `db6` has got keys, but `SELECT 6` gives another table.
fn warn_of_hidden_keys(node: &Node, table: &RestoredTable) -> Option<String> {
    let name = &table.name;
    let number = default_number(name).filter(|_| has_keys(table))?;
    let owner = table_name(node, number);
    (owner != *name).then(|| {
        format!(
            "database {number} is the table {owner}, so its clients do not see the restored keys \
             of {name}; read them after `SELECT {name}`"
        )
    })
}

/// Lists the restores that are under way.
pub(super) async fn restores(Extension(caller): Extension<Caller>) -> ApiResult {
    let all: Vec<_> = caller.state.restoring().iter().map(|it| *it.borrow()).collect();
    Ok(response::ok(&all))
}

/// Commits the numbers of all strict tables to the Raft log, so that a restore cannot reassign
/// them.
///
/// After an earlier restore, `strict_tables::reconcile` may be committing the same numbers. So this
/// waits up to [`ADMIN_TIMEOUT`] for a number that is reserved, or not known yet.
async fn protect_strict_numbers(node: &Node) -> Result<(), AdminFailure> {
    let deadline = Instant::now() + ADMIN_TIMEOUT;
    loop {
        match log_strict_numbers(node).await {
            Err(AdminFailure::Leader(WriteError::NoMajority(_), _))
                if Instant::now() < deadline =>
            {
                sleep(TABLE_POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

async fn log_strict_numbers(node: &Node) -> Result<(), AdminFailure> {
    (1..DATABASES).try_for_each(|number| admin::check_not_strict(node, number))?;
    for (number, table) in strict_tables::unlogged(node) {
        strict_tables::log_number(node, &table, number).await?;
    }
    Ok(())
}

/// Fails if the backup's database numbers cannot take effect. `overruled` has the numbers that the
/// Raft log gives to other tables, each with the table name from the backup.
fn check_numbers(
    node: &Node,
    dry_run: bool,
    mut overruled: BTreeMap<u8, String>,
) -> Result<(), ApiError> {
    let error = if let Some((number, saved)) = overruled.pop_first() {
        let owner = table_name(node, number);
        format!(
            "the keys are restored, but database {number} is the strict table {owner}, and not \
             {saved} as in the backup; if you do not need the keys of {owner}, run `tombolo drop \
             {owner}` and restore again"
        )
    } else if let Some(down_node) = node.status().unavailable.pop().filter(|_| dry_run) {
        format!(
            "the backup assigns database numbers, but node {down_node} is down and would not learn \
             them, so its clients could select the wrong tables; nothing was restored; restore \
             again when {down_node} is up, or has been removed from the cluster"
        )
    } else {
        return Ok(());
    };
    Err(ApiError::new(StatusCode::CONFLICT, error))
}

/// Returns a function that reports progress of the request's transfer, so that its connection is
/// not closed at the maximum age.
fn progress_of(request: &Request) -> impl Fn() + use<> {
    let connection = request.extensions().get::<Arc<ConnectionActivity>>().cloned();
    move || connection.iter().for_each(|connection| connection.advance())
}

fn backup_error(error: BackupError) -> ApiError {
    let code = match error {
        BackupError::Unconfirmed { .. } | BackupError::TablesUnknown(_) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        _ => StatusCode::CONFLICT,
    };
    ApiError::new(code, error.to_string())
}

fn restore_error(error: RestoreError) -> ApiError {
    let code = match &error {
        RestoreError::Damage(_) => StatusCode::BAD_REQUEST,
        RestoreError::TablesUnknown(_) => StatusCode::SERVICE_UNAVAILABLE,
        RestoreError::Late { .. } => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::CONFLICT,
    };
    ApiError::new(code, error.to_string())
}
