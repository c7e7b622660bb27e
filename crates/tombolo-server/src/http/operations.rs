//! The HTTP handlers with which an operator manages tables, nodes, conflicts and leases.
//!
//! Most of these operations also exist as `TOMBOLO` subcommands, and must behave the same in both
//! protocols. So their logic is in [`crate::admin`] and [`table_creation`], and a handler only
//! converts parameters and results.
//!
//! For example, `POST /api/v1/tables/drop` with `{"name": "rooms"}` reaches [`drop_table`]. Before
//! the handler runs, the middleware has checked that the user may run `TOMBOLO DROP`, and
//! [`Authorized`] that the user may use the table `rooms`. The handler calls [`admin::drop`], and
//! its `?` turns an [`AdminFailure`] into a status code with a JSON error.
//!
//! A handler must do three things itself, because they depend on the content of the request:
//!
//! - Check the permissions on a key, as [`resolve`] does with [`Caller::locate`], and leave out the
//!   keys that the user may not read.
//! - Reserve memory before it builds a response whose size depends on the data, as
//!   [`list_conflicts`] does.
//! - Move a walk over an entire table to a blocking thread, as [`digest`] does.
//!
//! Unlike their Redis equivalents, the handlers that resolve conflicts and revoke leases do not
//! wait for the acknowledgements of other nodes ([`Ack::Local`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::Extension;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;
use tombolo_io::task;
use tombolo_node::{Ack, Choice, Digest, Policy, RawTable};

use super::auth::Caller;
use super::records::written;
use super::request::{
    Authorized, ConflictsQuery, CutQuery, DigestQuery, LeaseIds, LeasesQuery, NameQuery,
    RecoverQuery, RehearseQuery, ResolveQuery, RevokeQuery, TableConfigQuery, TableQuery,
    UndoQuery, one_of, required,
};
use super::response::{self, ApiError, ApiResult, bad};
use super::view::{DigestPartView, DigestView, RecoveredView};
use crate::admin::{self, AdminFailure, DEFAULT_LIST_LIMIT, LeaseListOptions, MAX_LIST_LIMIT};
use crate::permissions::key_name_of;
use crate::resp::{self, conflict_functions, table_creation};
use crate::table_spec::{self, ConfigChanges, ConfigField, TableSpec};
use crate::time::moment;
use crate::timeouts::ADMIN_TIMEOUT;

/// A placeholder of about the size of one lease's JSON, without the user name. It is only used to
/// reserve memory.
const ENTRY_TEXT: &[u8] = &[b' '; 160];

pub(super) async fn list_tables(Extension(caller): Extension<Caller>) -> Response {
    response::field("tables", caller.status().tables)
}

pub(super) async fn create_table(
    Authorized(caller, query): Authorized<TableConfigQuery>,
) -> ApiResult {
    let config = changes(&query)?.into_config();
    let spec = TableSpec::new(&query.name, config, query.index).map_err(bad)?;
    check_may_set_policy(&caller, spec.name(), &spec.config().policy)?;
    let server = caller.state.settings.activity.server();
    if let Some(server) = &server {
        let created = server.pending_tables().wait_for(spec.name(), spec.number()).await;
        created.map_err(|failure| AdminFailure::retry_later(failure.to_string()))?;
    }
    table_spec::check_free_memory(caller.node(), spec.name()).map_err(AdminFailure::from)?;
    // An application that embeds the node may have no Redis port.
    let defaults = resp::RespSettings::default();
    let settings = server.as_ref().map_or(&defaults, |server| server.settings());
    table_creation::create(caller.node(), settings, &spec).await?;
    table_response(&caller, &query.name)
}

pub(super) async fn alter_table(
    Authorized(caller, query): Authorized<TableConfigQuery>,
) -> ApiResult {
    if query.index.is_some() {
        return Err(bad(table_spec::INDEX_NOT_ALTERED));
    }
    let mut changes = changes(&query)?;
    if let Some(policy) = &mut changes.policy {
        admin::table(caller.node(), &query.name)?;
        check_may_set_policy(&caller, &query.name, policy)?;
        conflict_functions::prepare(caller.node(), &query.name, policy).await?;
    }
    admin::alter(caller.node(), &query.name, changes).await?;
    table_response(&caller, &query.name)
}

fn check_may_set_policy(caller: &Caller, table: &str, policy: &Policy) -> Result<(), ApiError> {
    if !conflict_functions::may_set_policy(caller.permissions(), table, policy) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            conflict_functions::LUA_PERMISSIONS_NEEDED,
        ));
    }
    Ok(())
}

pub(super) async fn drop_table(Authorized(caller, query): Authorized<NameQuery>) -> ApiResult {
    admin::drop(caller.node(), &query.name).await?;
    Ok(response::field("dropped", query.name))
}

fn changes(query: &TableConfigQuery) -> Result<ConfigChanges, ApiError> {
    if query.fragments.is_some() {
        return Err(bad(table_spec::FRAGMENTS_REMOVED));
    }
    let mut changes = ConfigChanges::default();
    let words = [
        (ConfigField::Kind, &query.kind),
        (ConfigField::Policy, &query.policy),
        (ConfigField::OwnerDown, &query.owner_down),
        (ConfigField::Merge, &query.merge),
        (ConfigField::Consistency, &query.consistency),
        (ConfigField::Evict, &query.evict),
        (ConfigField::Encoding, &query.encoding),
    ];
    for (field, word) in words {
        if let Some(word) = word {
            changes.set(field, word).map_err(bad)?;
        }
    }
    changes.ttl = query.ttl_ms.map(table_spec::check_ttl).transpose().map_err(bad)?;
    changes.max_memory = query.max_memory;
    Ok(changes)
}

pub(super) async fn approve(Authorized(caller, query): Authorized<NameQuery>) -> ApiResult {
    caller.node().admin().approve(&query.name).map_err(AdminFailure::from)?;
    table_response(&caller, &query.name)
}

pub(super) async fn choose(Authorized(caller, query): Authorized<NameQuery>) -> ApiResult {
    caller.node().admin().choose_side(&query.name).map_err(AdminFailure::from)?;
    table_response(&caller, &query.name)
}

/// Responds with the table's current state.
fn table_response(caller: &Caller, name: &str) -> ApiResult {
    let status = caller.status();
    let table = status.tables.iter().find(|table| table.name == name);
    // Another client may have dropped the table in the meantime.
    let gone = || {
        ApiError::new(
            StatusCode::CONFLICT,
            format!("table {name:?} was dropped while the request was running"),
        )
    };
    Ok(response::ok(table.ok_or_else(gone)?))
}

// Forgetting and removing nodes, recovering strict tables, and finishing an upgrade.

pub(super) async fn forget_node(Authorized(caller, query): Authorized<NameQuery>) -> ApiResult {
    caller.node().admin().forget(&query.name).map_err(AdminFailure::from)?;
    Ok(response::field("forgotten", query.name))
}

pub(super) async fn remove_node(Authorized(caller, query): Authorized<NameQuery>) -> ApiResult {
    admin::remove(caller.node(), &query.name).await?;
    Ok(response::field("removed", true))
}

pub(super) async fn recover(Authorized(caller, query): Authorized<RecoverQuery>) -> ApiResult {
    if !query.accept_loss {
        return Err(bad(
            "nothing was done, because a recovery may lose acknowledged writes of strict tables; \
             only if a majority of the voters is permanently lost, and not just behind a network \
             partition, repeat the request with accept_loss=true",
        ));
    }
    let recovered = caller.node().admin().recover().await.map_err(AdminFailure::from)?;
    Ok(response::ok(&RecoveredView { recovered }))
}

pub(super) async fn finish_upgrade(Extension(caller): Extension<Caller>) -> ApiResult {
    let version = caller.node().admin().finish_upgrade().map_err(AdminFailure::from)?;
    Ok(response::field("protocol_version", version))
}

// Conflicts.

pub(super) async fn list_conflicts(
    Authorized(caller, query): Authorized<ConflictsQuery>,
) -> ApiResult {
    let limit = query.limit.unwrap_or(DEFAULT_LIST_LIMIT);
    if !(1..=MAX_LIST_LIMIT).contains(&limit) {
        return Err(bad(format!("limit must be a number from 1 to {MAX_LIST_LIMIT}")));
    }
    let tables = visible_tables(&caller, query.table.as_deref())?;
    let view = admin::conflicts(&tables, limit, caller.permissions()).await;
    let mut share = caller.budget.share(0);
    for conflict in &view.conflicts {
        let values = conflict.kept.iter().chain(&conflict.lost).flat_map(|it| it.value.as_deref());
        share.reserve(values.chain([&conflict.key[..]]))?;
    }
    for open in &view.unresolved {
        let values = open.siblings.iter().flat_map(|it| it.value.as_deref());
        share.reserve(values.chain([&open.key[..]]))?;
    }
    Ok(share.work(|| response::ok(&view)))
}

pub(super) async fn resolve(Authorized(caller, query): Authorized<ResolveQuery>) -> ApiResult {
    let key = required(query.key, query.key_base64, "key")?;
    let what = "choose the new content of the key with exactly one of take, value, value_base64 \
                and delete: true";
    let value = one_of(query.value, query.value_base64, what)?;
    let (table, key) = caller.locate(&query.table, key, key_name_of)?;
    let value = value.map(|value| value.value(&table, &key)).transpose()?;
    // Exactly one of `take`, `value`, `value_base64` and `delete` must be given.
    let choice = match (&query.take, &value, query.delete.unwrap_or(false)) {
        (Some(dot), None, false) => Choice::Take(dot),
        (None, Some(value), false) => Choice::Value(value),
        (None, None, true) => Choice::Delete,
        _ => return Err(bad(what)),
    };
    let receipt = admin::resolve(&table, &key, choice, None, Ack::Local, ADMIN_TIMEOUT).await?;
    written(&table, receipt)
}

pub(super) async fn undo(Authorized(caller, query): Authorized<UndoQuery>) -> ApiResult {
    let tables = visible_tables(&caller, query.table.as_deref())?;
    let (table, receipt) = admin::undo(&tables, &query.id, Ack::Local, ADMIN_TIMEOUT).await?;
    written(&table, receipt)
}

/// Returns the named table, or all whose conflicts the user may see.
fn visible_tables(caller: &Caller, name: Option<&str>) -> Result<Vec<RawTable>, ApiError> {
    Ok(admin::tables_in_conflict(caller.node(), name, caller.user.is_unrestricted())?)
}

// Leases.

pub(super) async fn list_leases(Authorized(caller, query): Authorized<LeasesQuery>) -> ApiResult {
    let table = admin::lease_table(caller.node(), &query.table)?;
    let options = LeaseListOptions {
        user: query.user.as_deref().map(str::as_bytes),
        after: query.after.as_deref().map(str::as_bytes),
        limit: query.limit,
    };
    let user_names = caller.state.users.names_by_number();
    let page = admin::list_leases(&table, options, &user_names).await?;
    let mut share = caller.budget.share(0);
    for lease in &page.leases {
        share.reserve([ENTRY_TEXT, lease.user.as_deref().unwrap_or_default().as_bytes()])?;
    }
    Ok(share.work(|| response::ok(&page)))
}

pub(super) async fn revoke_leases(Authorized(caller, query): Authorized<RevokeQuery>) -> ApiResult {
    let texts: Vec<&str> = match &query.ids {
        LeaseIds::List(ids) => ids.iter().map(String::as_str).collect(),
        LeaseIds::CommaSeparated(ids) => ids.split(',').collect(),
    };
    let ids = texts.iter().map(|id| admin::parse_lease_id(id.as_bytes()));
    let ids = ids.collect::<Result<Vec<_>, _>>()?;
    let table = admin::lease_table(caller.node(), &query.table)?;
    let (revoked, _) = admin::revoke_leases(&table, &ids, Ack::Local, ADMIN_TIMEOUT).await?;
    Ok(response::field("revoked", revoked))
}

// Convergence: whether all nodes have the same data, and in which keys they differ.

pub(super) async fn converged(Authorized(caller, query): Authorized<TableQuery>) -> ApiResult {
    let tables = admin::tables(caller.node(), query.table.as_deref())?;
    tables.iter().try_for_each(admin::check_synced)?;
    let tables = tables.iter().map(|table| (table.name(), table.converged()));
    Ok(response::field("tables", tables.collect::<BTreeMap<_, _>>()))
}

pub(super) async fn digest(Authorized(caller, query): Authorized<DigestQuery>) -> ApiResult {
    if query.part.is_some_and(|part| part >= Digest::PARTS) {
        return Err(bad(format!("part must be a number from 0 to {}", Digest::PARTS - 1)));
    }
    let table = admin::synced_table(caller.node(), &query.table)?;
    // A digest is a set of checksums for comparing a table between nodes, and walks the entire
    // table. The semaphore admits one digest at a time, and the walk runs on a blocking thread,
    // because this thread also serves all clients.
    let walk = Arc::clone(&caller.state.walk).acquire_owned().await;
    let walked = task::spawn_blocking(move || {
        let mut share = caller.budget.share(0);
        let response = match query.part {
            None => response::ok(&DigestView::new(&table.digest(moment(query.lasting)))),
            Some(part) => {
                let mut keys = table.digest_part(part, moment(query.lasting));
                // The digest reveals key names, so omit the keys that the user may not read.
                keys.retain(|(record, _)| caller.permissions().may_read_record(&table, record));
                response::ok(&DigestPartView::new(&mut share, &keys)?)
            }
        };
        drop(walk);
        Ok(response)
    });
    let failed = |error| {
        ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot compute the digest: {error}"),
        )
    };
    walked.await.map_err(failed)?
}

// Fault injection: cutting this node off from peers to practise a partition, and previewing a
// merge.

/// Closes the link with one peer and refuses new ones, until [`heal`].
pub(super) async fn cut(Authorized(caller, query): Authorized<CutQuery>) -> ApiResult {
    check_fault_injection_allowed(&caller)?;
    let peer = query.peer.unwrap_or_default();
    check_peer(&caller, &peer)?;
    let refused =
        |error| ApiError::new(StatusCode::CONFLICT, format!("cannot cut the link: {error}"));
    caller.node().admin().cut(&peer).map_err(refused)?;
    Ok(fault_state(&caller))
}

/// Allows links again to all peers that were cut off.
pub(super) async fn heal(Extension(caller): Extension<Caller>) -> ApiResult {
    check_fault_injection_allowed(&caller)?;
    caller.node().admin().heal();
    Ok(fault_state(&caller))
}

/// Turns the merge rehearsal on or off. While it is on, no table merges after a partition has
/// healed, and the status shows what a merge would do.
pub(super) async fn rehearse(Authorized(caller, query): Authorized<RehearseQuery>) -> ApiResult {
    check_fault_injection_allowed(&caller)?;
    caller.node().admin().rehearse(query.on);
    Ok(fault_state(&caller))
}

fn fault_state(caller: &Caller) -> Response {
    let status = caller.node().status();
    response::ok(&json!({ "cuts": status.cuts, "rehearsing": status.rehearsing }))
}

fn check_fault_injection_allowed(caller: &Caller) -> Result<(), ApiError> {
    if caller.state.settings.fault_injection {
        return Ok(());
    }
    let error = "fault injection is disabled on this node; start the node with --fault-injection \
                 to allow it";
    Err(ApiError::new(StatusCode::FORBIDDEN, error))
}

fn check_peer(caller: &Caller, peer: &str) -> Result<(), ApiError> {
    let status = caller.node().status();
    let others = status.nodes.iter().filter(|node| !node.is_self);
    let mut known: Vec<&str> = others.map(|node| node.name.as_str()).collect();
    known.sort_unstable();
    // A restarted node is listed twice, until its previous incarnation is forgotten.
    known.dedup();
    if known.contains(&peer) {
        return Ok(());
    }
    let names = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    if peer.is_empty() {
        let error = format!(
            "the parameter `peer` is missing: use /api/v1/fault-injection/cut?peer=NAME. The other \
             nodes are: {names}"
        );
        return Err(bad(error));
    }
    if peer == status.name {
        let error = format!("a node cannot cut the link to itself. The other nodes are: {names}");
        return Err(bad(error));
    }
    let error =
        format!("there is no node `{peer}`, so no link was cut. The other nodes are: {names}");
    Err(ApiError::new(StatusCode::NOT_FOUND, error))
}
