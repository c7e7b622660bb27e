//! Convergence: whether all members hold the same data, and in which keys they differ.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use tombolo_node::Digest;
use tombolo_platform::task;

use super::params::Call;
use super::response::{self, Answer, ApiError, bad};
use super::view::{DigestPartView, DigestQuery, DigestView, TableQuery};
use crate::operate;
use crate::time::moment;

pub(super) async fn converged(Call(caller, query): Call<TableQuery>) -> Answer {
    let tables = operate::tables(caller.node(), query.table.as_deref())?;
    tables.iter().try_for_each(operate::check_filled)?;
    let tables = tables.iter().map(|table| (table.name(), table.converged()));
    Ok(response::field("tables", tables.collect::<BTreeMap<_, _>>()))
}

pub(super) async fn digest(Call(caller, query): Call<DigestQuery>) -> Answer {
    if query.part.is_some_and(|part| part >= Digest::PARTS) {
        return Err(bad(format!("part must be a number from 0 to {}", Digest::PARTS - 1)));
    }
    let table = operate::filled_table(caller.node(), &query.table)?;
    // Each digest walks a whole table. The semaphore admits one at a time, and the walk runs on a
    // blocking thread, because this thread also serves all clients.
    let walk = Arc::clone(&caller.state.walk).acquire_owned().await;
    let walked = task::spawn_blocking(move || {
        let mut share = caller.budget.share(0);
        let response = match query.part {
            None => response::ok(&DigestView::new(&table.digest(moment(query.lasting)))),
            Some(part) => {
                let mut keys = table.digest_part(part, moment(query.lasting));
                // The digest reveals key names, so omit the keys that the user may not read.
                keys.retain(|(record, _)| caller.rights().may_read_record(&table, record));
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
