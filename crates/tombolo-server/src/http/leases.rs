//! HTTP handlers that list and revoke the leases of a table.

use tombolo_node::Ack;

use super::params::Call;
use super::response::{self, Answer};
use super::view::{LeaseIds, LeasesQuery, RevokeQuery};
use crate::declare::PATIENCE;
use crate::leases::{self, ListOptions};

/// Stands for the text of a listed lease, without its user, in the connection's memory budget.
const ENTRY_TEXT: &[u8] = &[b' '; 160];

pub(super) async fn list(Call(caller, query): Call<LeasesQuery>) -> Answer {
    let table = leases::table(caller.node(), &query.table)?;
    let options = ListOptions {
        user: query.user.as_deref().map(str::as_bytes),
        after: query.after.as_deref().map(str::as_bytes),
        limit: query.limit,
    };
    let user_names = caller.state.users.names_by_number();
    let page = leases::list(&table, options, &user_names).await?;
    let mut share = caller.budget.share(0);
    for lease in &page.leases {
        share.reserve([ENTRY_TEXT, lease.user.as_deref().unwrap_or_default().as_bytes()])?;
    }
    Ok(share.work(|| response::ok(&page)))
}

pub(super) async fn revoke(Call(caller, query): Call<RevokeQuery>) -> Answer {
    let texts: Vec<&str> = match &query.ids {
        LeaseIds::List(ids) => ids.iter().map(String::as_str).collect(),
        LeaseIds::CommaSeparated(ids) => ids.split(',').collect(),
    };
    let ids = texts.iter().map(|id| leases::parse_id(id.as_bytes()));
    let ids = ids.collect::<Result<Vec<_>, _>>()?;
    let table = leases::table(caller.node(), &query.table)?;
    let (revoked, _) = leases::revoke(&table, &ids, Ack::Local, PATIENCE).await?;
    Ok(response::field("revoked", revoked))
}
