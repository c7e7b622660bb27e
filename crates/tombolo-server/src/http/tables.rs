//! HTTP handlers that list tables and apply an operator's changes to them.

use axum::extract::Extension;
use axum::http::StatusCode;
use axum::response::Response;
use tombolo::Policy;

use super::params::Authorized;
use super::response::{self, ApiError, ApiResult, bad};
use super::rights::Caller;
use super::view::{NameQuery, TableConfigQuery};
use crate::declare::{self, ConfigChanges, ConfigField, TableSpec};
use crate::operate::{self, AdminFailure};
use crate::resp::{self, policies};

pub(super) async fn list_tables(Extension(caller): Extension<Caller>) -> Response {
    response::field("tables", caller.status().tables)
}

pub(super) async fn create_table(
    Authorized(caller, query): Authorized<TableConfigQuery>,
) -> ApiResult {
    let config = changes(&query)?.into_config();
    let spec = TableSpec::new(&query.name, config, query.index).map_err(bad)?;
    check_may_choose(&caller, spec.name(), &spec.config().policy)?;
    let server = caller.state.settings.activity.server();
    if let Some(server) = &server {
        let created = server.pending_tables.wait_for(spec.name(), spec.number()).await;
        created.map_err(|failure| AdminFailure::retry_later(failure.to_string()))?;
    }
    declare::check_free_memory(caller.node(), spec.name()).map_err(AdminFailure::from)?;
    // A program that embeds the node may have no Redis port.
    let defaults = resp::Settings::default();
    let settings = server.as_ref().map_or(&defaults, |server| &server.settings);
    resp::create::create(caller.node(), settings, &spec).await?;
    table_response(&caller, &query.name)
}

pub(super) async fn alter_table(
    Authorized(caller, query): Authorized<TableConfigQuery>,
) -> ApiResult {
    if query.index.is_some() {
        return Err(bad(declare::INDEX_NOT_ALTERED));
    }
    let mut changes = changes(&query)?;
    if let Some(policy) = &mut changes.policy {
        operate::table(caller.node(), &query.name)?;
        check_may_choose(&caller, &query.name, policy)?;
        policies::prepare(caller.node(), &query.name, policy).await?;
    }
    operate::alter(caller.node(), &query.name, changes).await?;
    table_response(&caller, &query.name)
}

fn check_may_choose(caller: &Caller, table: &str, policy: &Policy) -> Result<(), ApiError> {
    if !policies::may_choose(caller.permissions(), table, policy) {
        return Err(ApiError::new(StatusCode::FORBIDDEN, policies::LUA_PERMISSIONS_NEEDED));
    }
    Ok(())
}

pub(super) async fn drop_table(Authorized(caller, query): Authorized<NameQuery>) -> ApiResult {
    operate::drop(caller.node(), &query.name).await?;
    Ok(response::field("dropped", query.name))
}

fn changes(query: &TableConfigQuery) -> Result<ConfigChanges, ApiError> {
    if query.fragments.is_some() {
        return Err(bad(declare::FRAGMENTS_REMOVED));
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
    changes.ttl = query.ttl_ms.map(declare::check_ttl).transpose().map_err(bad)?;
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
