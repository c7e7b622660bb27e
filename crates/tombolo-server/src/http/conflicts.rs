//! HTTP handlers that list conflicts and apply an operator's decisions.

use tombolo_node::{Ack, Choice, RawTable};

use super::given::{one_of, required};
use super::params::Call;
use super::response::{self, Answer, ApiError, bad};
use super::rights::Caller;
use super::view::{ConflictsQuery, ResolveQuery, UndoQuery};
use super::writes::written;
use crate::declare::PATIENCE;
use crate::operate::{self, LISTED, MOST_LISTED};
use crate::rights::key_name_of;

pub(super) async fn list(Call(caller, query): Call<ConflictsQuery>) -> Answer {
    let limit = query.limit.unwrap_or(LISTED);
    if !(1..=MOST_LISTED).contains(&limit) {
        return Err(bad(format!("limit must be a number from 1 to {MOST_LISTED}")));
    }
    let tables = tables(&caller, query.table.as_deref())?;
    let view = operate::conflicts(&tables, limit, caller.rights()).await;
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

pub(super) async fn resolve(Call(caller, query): Call<ResolveQuery>) -> Answer {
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
    let receipt = operate::resolve(&table, &key, choice, None, Ack::Local, PATIENCE).await?;
    written(&table, receipt)
}

pub(super) async fn undo(Call(caller, query): Call<UndoQuery>) -> Answer {
    let tables = tables(&caller, query.table.as_deref())?;
    let (table, receipt) = operate::undo(&tables, &query.id, Ack::Local, PATIENCE).await?;
    written(&table, receipt)
}

/// Returns the named table, or all whose conflicts the user may see.
fn tables(caller: &Caller, name: Option<&str>) -> Result<Vec<RawTable>, ApiError> {
    Ok(operate::tables_in_conflict(caller.node(), name, caller.user.is_unrestricted())?)
}
