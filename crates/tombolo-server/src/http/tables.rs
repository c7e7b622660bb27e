//! HTTP handlers that list tables and apply an operator's changes to them.

use axum::extract::Extension;
use axum::http::StatusCode;
use axum::response::Response;
use tombolo_node::Policy;

use super::params::Call;
use super::response::{self, Answer, ApiError, bad};
use super::rights::Caller;
use super::view::{DeclareQuery, NameQuery};
use crate::declare::{self, DeclarationChanges, Field, TableSpec};
use crate::operate::{self, OperationError};
use crate::resp::{self, policies};

pub(super) async fn list(Extension(caller): Extension<Caller>) -> Response {
    response::field("tables", caller.status().tables)
}

pub(super) async fn create(Call(caller, query): Call<DeclareQuery>) -> Answer {
    let declaration = changes(&query)?.declaration();
    let spec = TableSpec::new(&query.name, declaration, query.index).map_err(bad)?;
    check_may_choose(&caller, spec.name(), &spec.declaration().policy)?;
    let server = caller.state.settings.activity.server();
    if let Some(server) = &server {
        let created = server.pending_tables.wait_for(spec.name(), spec.number()).await;
        created.map_err(|failure| OperationError::not_yet(failure.to_string()))?;
    }
    declare::check_room(caller.node(), spec.name()).map_err(OperationError::from)?;
    // A program that embeds the node may have no Redis port.
    let defaults = resp::Settings::default();
    let settings = server.as_ref().map_or(&defaults, |server| &server.settings);
    resp::create::create(caller.node(), settings, &spec).await?;
    show(&caller, &query.name)
}

pub(super) async fn alter(Call(caller, query): Call<DeclareQuery>) -> Answer {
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
    show(&caller, &query.name)
}

fn check_may_choose(caller: &Caller, table: &str, policy: &Policy) -> Result<(), ApiError> {
    if !policies::may_choose(caller.rights(), table, policy) {
        return Err(ApiError::new(StatusCode::FORBIDDEN, policies::NEEDED));
    }
    Ok(())
}

pub(super) async fn drop(Call(caller, query): Call<NameQuery>) -> Answer {
    operate::drop(caller.node(), &query.name).await?;
    Ok(response::field("dropped", query.name))
}

fn changes(query: &DeclareQuery) -> Result<DeclarationChanges, ApiError> {
    if query.fragments.is_some() {
        return Err(bad(declare::FRAGMENTS_REMOVED));
    }
    let mut changes = DeclarationChanges::default();
    let words = [
        (Field::Kind, &query.kind),
        (Field::Policy, &query.policy),
        (Field::OwnerDown, &query.owner_down),
        (Field::Merge, &query.merge),
        (Field::Consistency, &query.consistency),
        (Field::Evict, &query.evict),
        (Field::Encoding, &query.encoding),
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

pub(super) async fn approve(Call(caller, query): Call<NameQuery>) -> Answer {
    caller.node().admin().approve(&query.name).map_err(OperationError::from)?;
    show(&caller, &query.name)
}

pub(super) async fn choose(Call(caller, query): Call<NameQuery>) -> Answer {
    caller.node().admin().choose_side(&query.name).map_err(OperationError::from)?;
    show(&caller, &query.name)
}

/// Responds with the table's current state.
fn show(caller: &Caller, name: &str) -> Answer {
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
