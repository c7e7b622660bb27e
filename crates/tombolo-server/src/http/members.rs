//! HTTP handlers for members that will not return, and for the end of an upgrade.

use axum::extract::Extension;

use super::params::Authorized;
use super::response::{self, ApiResult, bad};
use super::rights::Caller;
use super::view::{NameQuery, RecoverQuery, RecoveredView};
use crate::operate::{self, AdminFailure};

pub(super) async fn forget_node(Authorized(caller, query): Authorized<NameQuery>) -> ApiResult {
    caller.node().admin().forget(&query.name).map_err(AdminFailure::from)?;
    Ok(response::field("forgotten", query.name))
}

pub(super) async fn remove_node(Authorized(caller, query): Authorized<NameQuery>) -> ApiResult {
    operate::remove(caller.node(), &query.name).await?;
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
