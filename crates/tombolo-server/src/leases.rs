//! An operator's actions on client leases, shared by the Redis protocol and HTTP.
//!
//! A client can only use the leases of its own user. An operator also needs to see which leases a
//! table has, and to end one whose client is gone: without that, a lease can last up to a year. The
//! same revocation ends the leases of a deleted user.
//!
//! A table can have a million leases, so all work is done in short steps, between which other
//! clients are served. A lease identifies its user by a number, not by name. So callers pass a map
//! from these numbers to the users' names.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tombolo_node::{Ack, GrantedLease, LeaseId, Node, OwnerDown, RawTable, Receipt, WriteError};
use tombolo_redis::protocol::quoted;

use crate::admin::{self, AdminFailure, DEFAULT_LIST_LIMIT, MAX_LIST_LIMIT};
use crate::timeouts::ADMIN_TIMEOUT;

/// Number of leases or users that are read each time a table's lock is taken.
const READS_PER_LOCK: usize = 1_024;

/// Number of leases that one transaction revokes.
const REVOCATIONS_PER_WRITE: usize = 256;

/// `/api/v1/leases`: one page of the leases of a table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LeasesView {
    /// The leases, in the order of their ids.
    pub leases: Vec<LeaseView>,
    /// The parameter `after` for the next page. `None` on the last page.
    pub next: Option<String>,
}

/// A lease, as one node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseView {
    /// The id: ten hexadecimal digits.
    pub id: String,
    /// The user that owns the lease, or `None` if the node does not know that user. The leases of
    /// Rust applications belong to `default`.
    pub user: Option<String>,
    /// Milliseconds for which the lease lasts after each renewal.
    pub term_ms: u64,
    /// Milliseconds until the lease times out. 0 if it has.
    pub ttl_ms: u64,
    /// Number of records on this node that belong to the lease.
    pub records: usize,
}

impl LeaseView {
    fn of(lease: &GrantedLease, user_names: &BTreeMap<u64, String>) -> LeaseView {
        LeaseView {
            id: lease.id.to_string(),
            user: user_names.get(&lease.user).cloned(),
            term_ms: lease.term.as_millis() as u64,
            ttl_ms: lease.time_left.as_millis() as u64,
            records: lease.records,
        }
    }
}

/// The options of a listing, as the client has given them.
#[derive(Default)]
pub(crate) struct LeaseListOptions<'a> {
    /// The name of the only user whose leases are listed.
    pub(crate) user: Option<&'a [u8]>,
    /// The `next` of the previous page.
    pub(crate) after: Option<&'a [u8]>,
    /// The maximum number of leases in the page.
    pub(crate) limit: Option<usize>,
}

/// Looks up a table, and fails unless it supports client leases, which needs `owner_down=hide`.
pub(crate) fn lease_table(node: &Node, name: &str) -> Result<RawTable, AdminFailure> {
    let table = admin::synced_table(node, name)?;
    if takes_leases(&table) {
        return Ok(table);
    }
    Err(AdminFailure::Conflict(format!(
        "the table {name} does not support leases; only a table with owner_down=hide can have them"
    )))
}

fn takes_leases(table: &RawTable) -> bool {
    table.config().owner_down == OwnerDown::Hide
}

/// Parses the id of a lease.
pub(crate) fn parse_lease_id(text: &[u8]) -> Result<LeaseId, AdminFailure> {
    LeaseId::parse(text).ok_or_else(|| {
        let text = quoted(text, 64);
        AdminFailure::Bad(format!(
            "'{text}' is not a lease id; a lease id has ten hexadecimal digits"
        ))
    })
}

/// Lists one page of the leases of a table.
pub(crate) async fn list_leases(
    table: &RawTable,
    options: LeaseListOptions<'_>,
    user_names: &BTreeMap<u64, String>,
) -> Result<LeasesView, AdminFailure> {
    let mut unexamined = options.limit.unwrap_or(DEFAULT_LIST_LIMIT);
    if !(1..=MAX_LIST_LIMIT).contains(&unexamined) {
        return Err(AdminFailure::Bad(format!(
            "the limit must be a number from 1 to {MAX_LIST_LIMIT}"
        )));
    }
    let user = options.user.map(|name| find_user(user_names, name)).transpose()?;
    let mut after = options.after.map(parse_id).transpose()?;
    let mut leases = Vec::new();
    loop {
        let step = unexamined.min(READS_PER_LOCK);
        let (found, next) = table.leases(user, after, step);
        leases.extend(found.iter().map(|lease| LeaseView::of(lease, user_names)));
        unexamined -= step;
        if next.is_none() || unexamined == 0 {
            return Ok(LeasesView { leases, next: next.map(|id| id.to_string()) });
        }
        after = next;
        tokio::task::yield_now().await;
    }
}

fn find_user(user_names: &BTreeMap<u64, String>, name: &[u8]) -> Result<u64, AdminFailure> {
    let found = user_names.iter().find(|(_, known)| known.as_bytes() == name);
    found.map(|(number, _)| *number).ok_or_else(|| {
        let name = quoted(name, 256);
        AdminFailure::Missing(format!("there is no user '{name}'; ACL USERS lists the users"))
    })
}

/// Revokes leases of any user. Returns the number of `ids` that named a lease, and the last write.
///
/// After an error, some of the leases may be revoked. It is safe to repeat the call.
pub(crate) async fn revoke_leases(
    table: &RawTable,
    ids: &[LeaseId],
    ack: Ack,
    timeout: Duration,
) -> Result<(usize, Option<Receipt>), AdminFailure> {
    let mut total = 0;
    let mut receipt = None;
    for some_ids in ids.chunks(REVOCATIONS_PER_WRITE) {
        let written = table.revoke_leases(some_ids, ack, timeout).await;
        let (acked, revoked) = written.map_err(|it| AdminFailure::of_request(it, timeout))?;
        total += revoked;
        receipt = acked.receipt.or(receipt);
        tokio::task::yield_now().await;
    }
    Ok((total, receipt))
}

/// Revokes, in all tables, the leases of the users whose numbers satisfy `is_deleted`.
///
/// A table that accepts no writes at the moment, for example because it has no leader, is skipped.
/// The caller has to try again later.
pub(crate) async fn revoke_leases_of_users(
    node: &Node,
    is_deleted: impl Fn(u64) -> bool,
    ack: Ack,
) {
    let mut tables = node.raw_tables();
    tables.retain(|table| table.is_writable() && !table.is_paused() && takes_leases(table));
    for table in &tables {
        let mut users = lease_users(table);
        users.retain(|user| is_deleted(*user));
        for user in users {
            if let Err(error) = revoke_leases_of_user(table, user, ack).await {
                tracing::debug!(%error, table = table.name(), "cannot revoke a deleted user's \
                    leases yet; will retry");
                break;
            }
        }
    }
}

/// Returns the numbers of all users that have a lease in the table.
fn lease_users(table: &RawTable) -> Vec<u64> {
    let mut users = Vec::new();
    loop {
        let page = table.lease_users(users.last().copied(), READS_PER_LOCK);
        users.extend_from_slice(&page);
        if page.len() < READS_PER_LOCK {
            return users;
        }
    }
}

async fn revoke_leases_of_user(table: &RawTable, user: u64, ack: Ack) -> Result<(), WriteError> {
    let mut after = None;
    loop {
        let (leases, next) = table.leases(Some(user), after, REVOCATIONS_PER_WRITE);
        let ids: Vec<LeaseId> = leases.iter().map(|lease| lease.id).collect();
        table.revoke_leases(&ids, ack, ADMIN_TIMEOUT).await?;
        if next.is_none() {
            return Ok(());
        }
        after = next;
        tokio::task::yield_now().await;
    }
}
