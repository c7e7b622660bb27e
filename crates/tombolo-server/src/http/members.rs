//! HTTP handlers for members that will not return, and for the end of an upgrade.

use axum::extract::Extension;

use super::params::Call;
use super::response::{self, Answer, bad};
use super::rights::Caller;
use super::view::{NameQuery, RecoverQuery, RecoveredView};
use crate::operate::{self, OperationError};

pub(super) async fn forget(Call(caller, query): Call<NameQuery>) -> Answer {
    caller.node().admin().forget(&query.name).map_err(OperationError::from)?;
    Ok(response::field("forgotten", query.name))
}

pub(super) async fn remove(Call(caller, query): Call<NameQuery>) -> Answer {
    operate::remove(caller.node(), &query.name).await?;
    Ok(response::field("removed", true))
}

pub(super) async fn recover(Call(caller, query): Call<RecoverQuery>) -> Answer {
    if !query.accept_loss {
        return Err(bad(
            "nothing was done, because a recovery may lose acknowledged writes of strict tables; \
             only if a majority of the voters is permanently lost, and not just behind a network \
             partition, repeat the request with accept_loss=true",
        ));
    }
    let recovered = caller.node().admin().recover().await.map_err(OperationError::from)?;
    Ok(response::ok(&RecoveredView { recovered }))
}

pub(super) async fn finish_upgrade(Extension(caller): Extension<Caller>) -> Answer {
    let level = caller.node().admin().finish_upgrade().map_err(OperationError::from)?;
    Ok(response::field("protocol_version", level))
}
