//! HTTP handlers that list tables and apply an operator's changes to them.

use axum::extract::Extension;
use axum::http::StatusCode;
use axum::response::Response;
use tombolo::Policy;

use super::params::Call;
use super::response::{self, Answer, ApiError, bad};
use super::rights::Caller;
use super::view::{DeclareQuery, NameQuery};
use crate::declare::{self, DeclarationChanges, Field};
use crate::operate::{self, OperationError};
use crate::resp::policies;
use crate::strict;

pub(super) async fn list(Extension(caller): Extension<Caller>) -> Response {
    response::field("tables", caller.status().tables)
}

pub(super) async fn create(Call(caller, query): Call<DeclareQuery>) -> Answer {
    declare::check_name(&query.name).map_err(bad)?;
    let mut declaration = changes(&query)?.declaration();
    declaration.check().map_err(bad)?;
    prepare(&caller, &query.name, &mut declaration.policy).await?;
    declare::check_room(caller.node(), &query.name).map_err(OperationError::from)?;
    let node = caller.node();
    let server = caller.state.settings.activity.server();
    let is_fixed = |number| server.as_ref().is_some_and(|server| server.is_fixed(number));
    strict::create_of_any_level(node, &query.name, declaration, is_fixed).await?;
    show(&caller, &query.name)
}

pub(super) async fn alter(Call(caller, query): Call<DeclareQuery>) -> Answer {
    let mut changes = changes(&query)?;
    if let Some(policy) = &mut changes.policy {
        operate::table(caller.node(), &query.name)?;
        prepare(&caller, &query.name, policy).await?;
    }
    operate::alter(caller.node(), &query.name, changes).await?;
    show(&caller, &query.name)
}

async fn prepare(caller: &Caller, table: &str, policy: &mut Policy) -> Result<(), ApiError> {
    if !policies::may_choose(caller.rights(), table, policy) {
        return Err(ApiError::new(StatusCode::FORBIDDEN, policies::NEEDED));
    }
    Ok(policies::prepare(caller.node(), table, policy).await?)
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
    let gone = || ApiError::new(StatusCode::CONFLICT, format!("table {name:?} is gone"));
    Ok(response::ok(table.ok_or_else(gone)?))
}
