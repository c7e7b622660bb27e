//! Operations of an administrator that the Redis protocol and HTTP both offer.
//!
//! For example, `TOMBOLO DROP rooms` and `POST /api/v1/tables/drop` both call [`drop()`]. The
//! functions here look up tables, alter and drop them, remove nodes, list and resolve conflicts,
//! and list and revoke client leases. They return an [`AdminFailure`], which each protocol converts
//! into its own kind of error. The caller must have checked the user's permissions.
//!
//! # Client leases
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
use tombolo_node::admin::AdminError;
use tombolo_node::conflict::ResolveError;
use tombolo_node::status::{Conflict, ConflictLogStatus, Unresolved};
use tombolo_node::{
    Ack, Choice, CreateError, GrantedLease, Kind, LeaseId, Node, OwnerDown, RawTable, Receipt,
    Refused, WriteError,
};
use tombolo_redis::acl::INTERNAL_TABLE_PREFIX;
use tombolo_redis::protocol::quoted;

use crate::databases::{self, DEFAULT_TABLE, USERS};
use crate::permissions::RecordPermissions;
use crate::table_spec::ConfigChanges;
use crate::timeouts::ADMIN_TIMEOUT;

/// Default number of entries in a listing of conflicts or leases.
pub(crate) const DEFAULT_LIST_LIMIT: usize = 1_000;
/// Highest limit that a client may request for such a listing.
pub(crate) const MAX_LIST_LIMIT: usize = 100_000;
/// Maximum total size of the keys and values in one list of conflicts, in bytes. The first entry is
/// listed even if it is larger.
const MAX_LIST_BYTES: usize = 16 << 20;
/// Number of keys with an unresolved conflict that are copied each time a table's lock is taken.
const KEYS_PER_LOCK: usize = 1_024;

/// The error of an administrative operation. Nothing was changed, unless the variant says
/// otherwise.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminFailure {
    /// The table, node, sibling or conflict log entry does not exist.
    #[error("{0}")]
    Missing(String),
    /// The state of the table does not allow the operation.
    #[error("{0}")]
    Conflict(String),
    /// The key's siblings differ from those that the client expects.
    #[error("{0}")]
    Outdated(String),
    /// The request is invalid.
    #[error("{0}")]
    Bad(String),
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A request to the leader has failed, or timed out after this duration. The `WriteError` says
    /// whether the write may have taken effect.
    #[error("{0}")]
    Leader(WriteError, Duration),
    /// A request to create, alter or drop a strict table may or may not have taken effect.
    #[error("{0}")]
    Uncertain(String),
}

impl AdminFailure {
    /// Returns an error that tells the client to try again later, or on another node.
    pub(crate) fn retry_later(why: String) -> AdminFailure {
        AdminFailure::Leader(WriteError::NoMajority(why), ADMIN_TIMEOUT)
    }

    /// Converts the error of a write whose time limit was `timeout`.
    pub(crate) fn of_request(error: WriteError, timeout: Duration) -> AdminFailure {
        match error {
            WriteError::Refused(Refused::Memory) => AdminFailure::Write(WriteError::MemoryFull),
            WriteError::Refused(_) | WriteError::NoLeader | WriteError::NoMajority(_) => {
                AdminFailure::Leader(error, timeout)
            }
            undone if undone.is_undone() => AdminFailure::Write(undone),
            other => AdminFailure::Leader(other, timeout),
        }
    }

    fn of_resolution(error: ResolveError, timeout: Duration) -> AdminFailure {
        match error {
            ResolveError::NoSibling { .. } | ResolveError::NoEntry { .. } => {
                AdminFailure::Missing(error.to_string())
            }
            ResolveError::OtherSiblings(_) => AdminFailure::Outdated(error.to_string()),
            ResolveError::Write(error) => AdminFailure::of_request(error, timeout),
            other => AdminFailure::Conflict(other.to_string()),
        }
    }
}

impl From<AdminError> for AdminFailure {
    fn from(error: AdminError) -> AdminFailure {
        match error {
            AdminError::NoTable(name) => AdminFailure::Missing(format!(
                "there is no table {name:?}, so nothing was done; `tombolo tables` lists the tables"
            )),
            AdminError::UnknownNode { .. } => AdminFailure::Missing(error.to_string()),
            AdminError::Invalid(_) => AdminFailure::Bad(error.to_string()),
            AdminError::NoMajority(why) => AdminFailure::retry_later(why),
            AdminError::Uncertain(_) => AdminFailure::Uncertain(error.to_string()),
            other => AdminFailure::Conflict(other.to_string()),
        }
    }
}

impl From<CreateError> for AdminFailure {
    fn from(error: CreateError) -> AdminFailure {
        match error {
            CreateError::Invalid(_) | CreateError::Field(_) => AdminFailure::Bad(error.to_string()),
            // If the encodings differ, fall through to the last arm, because the error's own text
            // is more helpful then.
            CreateError::Mismatch(found) if found.ours.encoding == found.theirs.encoding => {
                AdminFailure::Conflict(format!(
                    "configuration mismatch: table {:?} already exists with {}, but the request \
                     has {}. Nothing was changed. Use another name, or the table's settings; \
                     `tombolo alter` can change some settings of an existing table",
                    found.table, found.theirs, found.ours
                ))
            }
            CreateError::NoMajority(why) => AdminFailure::retry_later(why),
            CreateError::Uncertain(_) => AdminFailure::Uncertain(error.to_string()),
            // All other errors depend on the cluster's state, such as a table with another
            // configuration.
            other => AdminFailure::Conflict(other.to_string()),
        }
    }
}

/// Looks up a table. The error lists the tables that exist.
pub(crate) fn table(node: &Node, name: &str) -> Result<RawTable, AdminFailure> {
    if let Some(why) = node.may_lack_table(Some(name)) {
        return Err(AdminFailure::retry_later(why));
    }
    node.raw_table(name).ok_or_else(|| {
        let all = node.raw_tables();
        // A cluster can have thousands of tables, too many for an error on one line.
        let known: Vec<&str> = all.iter().take(20).map(RawTable::name).collect();
        let more = if all.len() > known.len() { ", …" } else { "" };
        AdminFailure::Missing(format!(
            "there is no table {name:?}; the tables are: {}{more}",
            known.join(", ")
        ))
    })
}

/// Looks up a table, and fails until its initial sync has finished on this node.
pub(crate) fn synced_table(node: &Node, name: &str) -> Result<RawTable, AdminFailure> {
    let table = table(node, name)?;
    check_synced(&table).map(|()| table)
}

/// Looks up a table in order to read its records. For a strict table, waits until this node has
/// every write that was acknowledged before the call.
pub(crate) async fn table_to_read(node: &Node, name: &str) -> Result<RawTable, AdminFailure> {
    let table = synced_table(node, name)?;
    pass_barrier(&table).await.map(|()| table)
}

/// Fails until the table's initial sync has finished, because reads would miss records.
pub(crate) fn check_synced(table: &RawTable) -> Result<(), AdminFailure> {
    if table.is_writable() {
        return Ok(());
    }
    Err(AdminFailure::Conflict(format!(
        "the initial sync of table {:?} has not finished on this node; try again shortly, or use \
         another node",
        table.name()
    )))
}

/// Waits until this node has every acknowledged write of a strict table (a read barrier). Fails
/// without a majority of the voters.
async fn pass_barrier(table: &RawTable) -> Result<(), AdminFailure> {
    table
        .barrier(ADMIN_TIMEOUT)
        .await
        .map_err(|error| AdminFailure::of_request(error, ADMIN_TIMEOUT))
}

/// Fails if the database `number` may belong to a strict table that this node does not know yet. In
/// that case, the number must not be given to a table that is not strict.
pub(crate) fn check_not_strict(node: &Node, number: u8) -> Result<(), AdminFailure> {
    node.admin().may_be_strict(number).map(AdminFailure::retry_later).map_or(Ok(()), Err)
}

/// Looks up the named table, or all tables of the cluster. Fails while this node may not know them
/// all.
pub(crate) fn tables(node: &Node, name: Option<&str>) -> Result<Vec<RawTable>, AdminFailure> {
    node.may_lack_table(name)
        .map_or_else(|| local_tables(node, name), |why| Err(AdminFailure::retry_later(why)))
}

/// Looks up one table, or returns all that this node has if no name is given.
fn local_tables(node: &Node, name: Option<&str>) -> Result<Vec<RawTable>, AdminFailure> {
    name.map_or_else(|| Ok(node.raw_tables()), |name| Ok(vec![table(node, name)?]))
}

/// Returns the tables whose conflicts a user may see and undo: the named one, or all. Only
/// unrestricted users get the internal tables, because a conflict there may contain a user's ACL
/// rules.
pub(crate) fn tables_in_conflict(
    node: &Node,
    name: Option<&str>,
    is_unrestricted: bool,
) -> Result<Vec<RawTable>, AdminFailure> {
    let mut tables = local_tables(node, name)?;
    tables.retain(|table| is_unrestricted || !table.name().starts_with(INTERNAL_TABLE_PREFIX));
    Ok(tables)
}

/// Alters the configuration of a table. A request without any change is refused, because it is most
/// likely a mistake.
pub(crate) async fn alter(
    node: &Node,
    name: &str,
    changes: ConfigChanges,
) -> Result<(), AdminFailure> {
    let table = table(node, name)?;
    if changes == ConfigChanges::default() {
        let text = "nothing to alter: give at least one of policy, owner_down, merge, ttl, \
                    consistency, max_memory and evict";
        return Err(AdminFailure::Bad(text.to_owned()));
    }
    let change = |old| changes.clone().apply_to(old);
    // Refuse a change of the encoding here. The node cannot tell a requested `bytes` from the
    // default value, and would silently ignore the request.
    if change(table.config()).encoding != table.config().encoding {
        return Err(AdminError::Encoding(name.to_owned()).into());
    }
    Ok(node.admin().alter_with(name, change).await?)
}

/// Drops a table. The default table cannot be dropped, because clients use it without SELECT.
pub(crate) async fn drop(node: &Node, name: &str) -> Result<(), AdminFailure> {
    if name == DEFAULT_TABLE {
        let text = format!(
            "the table {name} cannot be dropped, because it is database 0 of Redis clients; to \
             empty it, use FLUSHDB"
        );
        return Err(AdminFailure::Conflict(text));
    }
    if name == USERS {
        // Dropping the table of users would reactivate the users of the ACL files.
        let text = "this table cannot be dropped, because it stores the users of the cluster; to \
                    delete users, use ACL DELUSER";
        return Err(AdminFailure::Conflict(text.to_owned()));
    }
    if name.starts_with(INTERNAL_TABLE_PREFIX) {
        // Without the database numbers, for example, clients would silently get other tables.
        let text = format!(
            "the table {name} cannot be dropped, because it is an internal table of the server"
        );
        return Err(AdminFailure::Conflict(text));
    }
    let numbers = databases::recorded_numbers(node, name);
    match table(node, name) {
        Ok(table) => node.admin().drop_table(table.name()).await?,
        Err(missing) if numbers.is_empty() => return Err(missing),
        // The table is gone, but still has database numbers, because a crash has interrupted an
        // earlier drop. Go on to release the numbers. But fail if the table may only seem to be
        // gone, because it is a strict table that this node does not know yet.
        Err(_) => numbers.into_iter().try_for_each(|number| check_not_strict(node, number))?,
    }
    // Release the database numbers last, so that a table keeps them if the drop is refused.
    databases::release_numbers(node, name).await;
    Ok(())
}

/// Removes another node from the cluster. An unknown name is an error, because it is most likely a
/// typing mistake, and the operator would otherwise believe that the node is gone.
pub(crate) async fn remove(node: &Node, name: &str) -> Result<(), AdminFailure> {
    if node.admin().remove(name).await? {
        return Ok(());
    }
    let mut known: Vec<String> = node.status().nodes.into_iter().map(|it| it.name).collect();
    known.sort_unstable();
    known.dedup();
    Err(AdminFailure::Missing(format!(
        "there is no node {name:?}, so nothing was removed; the name is wrong, or the node was \
         already removed. The nodes are: {}",
        known.join(", ")
    )))
}

/// Lists the newest conflicts of the tables: at most `limit` entries of their conflict logs, and at
/// most `limit` keys whose conflict is still unresolved.
///
/// A user with limited ACL permissions gets only the conflicts of keys that the user may read, and
/// the counts in the result cover only those. The filter comes before the limit, so that the
/// conflicts of other keys cannot crowd out the user's own.
pub(crate) async fn conflicts(
    tables: &[RawTable],
    limit: usize,
    permissions: RecordPermissions<'_>,
) -> ConflictsView {
    let mut conflicts = Vec::new();
    let mut unresolved = Vec::new();
    let mut conflict_logs = BTreeMap::new();
    for table in tables {
        let mut conflict_log = table.conflict_log();
        let mut logged = table.conflicts();
        if permissions.user.is_unrestricted() {
            unresolved.extend(table.unresolved(limit));
        } else {
            logged.retain(|conflict| permissions.may_read_record(table, &conflict.key));
            let (keys, total) = readable_unresolved_keys(table, limit, permissions).await;
            unresolved.extend(table.unresolved_among(&keys));
            conflict_log.kept = logged.len();
            conflict_log.unresolved = total;
        }
        conflict_logs.insert(table.name().to_owned(), conflict_log);
        // A conflict log has its oldest entry first.
        conflicts.extend(logged.into_iter().rev().take(limit));
        // Truncate after each table rather than at the end, which bounds the memory. The sort is
        // stable, so entries of the same millisecond keep the order of their log.
        conflicts.sort_by_key(|one| std::cmp::Reverse(one.at));
        truncate_listing(&mut conflicts, limit, |one| {
            let versions = one.kept.iter().chain(&one.lost);
            one.key.len() + versions.filter_map(|it| it.value.as_ref()).map(Vec::len).sum::<usize>()
        });
        unresolved.sort_by_key(|one| std::cmp::Reverse(one.since));
        truncate_listing(&mut unresolved, limit, |one| {
            let values = one.siblings.iter().filter_map(|it| it.value.as_ref());
            one.key.len() + values.map(Vec::len).sum::<usize>()
        });
    }
    let total =
        |count: fn(&ConflictLogStatus) -> usize| conflict_logs.values().map(count).sum::<usize>();
    // Saturating, because writers may have changed the tables since the counts were read.
    let conflicts_left_out =
        total(|conflict_log| conflict_log.kept).saturating_sub(conflicts.len());
    let unresolved_left_out =
        total(|conflict_log| conflict_log.unresolved).saturating_sub(unresolved.len());
    ConflictsView { conflicts, unresolved, conflict_logs, conflicts_left_out, unresolved_left_out }
}

/// Returns the first `limit` keys with an unresolved conflict that the user may read, and the count
/// of all such keys.
async fn readable_unresolved_keys(
    table: &RawTable,
    limit: usize,
    permissions: RecordPermissions<'_>,
) -> (Vec<Box<[u8]>>, usize) {
    let mut readable = Vec::new();
    let mut total = 0;
    let mut from = Vec::new();
    loop {
        let mut page = table.unresolved_keys(&from, KEYS_PER_LOCK);
        let is_last_page = page.len() < KEYS_PER_LOCK;
        if let Some(last) = page.last() {
            // The smallest key that is greater than `last`.
            from = [&last[..], &[0]].concat();
        }
        // This check takes locks of the node, so it must not run under the table's lock.
        page.retain(|key| permissions.may_read_record(table, key));
        total += page.len();
        readable.extend(page);
        readable.truncate(limit);
        if is_last_page {
            return (readable, total);
        }
        tokio::task::yield_now().await;
    }
}

/// Truncates a list to `limit` entries and [`MAX_LIST_BYTES`]. `bytes` returns the size of an
/// entry.
fn truncate_listing<T>(listed: &mut Vec<T>, limit: usize, bytes: impl Fn(&T) -> usize) {
    listed.truncate(limit);
    let mut taken = 0;
    let over = listed.iter().position(|one| {
        taken += bytes(one);
        taken > MAX_LIST_BYTES
    });
    if let Some(over) = over {
        // One entry always stays. Otherwise a conflict of huge values could never be listed.
        listed.truncate(over.max(1));
    }
}

/// Resolves a conflict by choosing the content of its key. With `expected`, fails unless the key's
/// siblings have exactly those dots.
pub(crate) async fn resolve(
    table: &RawTable,
    key: &[u8],
    choice: Choice<'_>,
    expected: Option<&[&str]>,
    ack: Ack,
    timeout: Duration,
) -> Result<Option<Receipt>, AdminFailure> {
    if table.kind() == Kind::Bag && matches!(choice, Choice::Value(_)) {
        // A bag stores each value in the key of its record, so a record cannot get another value.
        let text = "a conflict in a bag cannot be resolved with a new value; take one of the \
                    siblings or delete the value, and then add the new value separately";
        return Err(AdminFailure::Conflict(text.to_owned()));
    }
    let resolved = table.resolve(key, choice, expected, ack, timeout).await;
    Ok(resolved.map_err(|error| AdminFailure::of_resolution(error, timeout))?.receipt)
}

/// Reverts the resolution with this id, in the first table whose conflict log has it.
pub(crate) async fn undo(
    tables: &[RawTable],
    id: &str,
    ack: Ack,
    timeout: Duration,
) -> Result<(RawTable, Option<Receipt>), AdminFailure> {
    for table in tables {
        match table.undo(id, ack, timeout).await {
            // The id does not say which table it belongs to, so try each table in turn.
            Err(ResolveError::NoEntry { .. }) => {}
            Err(other) => return Err(AdminFailure::of_resolution(other, timeout)),
            Ok(acked) => return Ok((table.clone(), acked.receipt)),
        }
    }
    // A cluster can have thousands of tables, too many for an error message.
    let names: Vec<&str> = tables.iter().take(20).map(RawTable::name).collect();
    Err(AdminFailure::Missing(format!(
        "there is no entry {id:?} in this node's conflict log of {}, so nothing was undone; the \
         id is wrong, or the entry was dropped from a full log",
        names.join(", ")
    )))
}

/// `/api/v1/conflicts`: the newest conflicts of some tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConflictsView {
    /// The entries of the conflict logs, newest first.
    pub conflicts: Vec<Conflict>,
    /// The keys with an unresolved conflict, newest first.
    pub unresolved: Vec<Unresolved>,
    /// The size of each table's conflict log, by the table's name.
    pub conflict_logs: BTreeMap<String, ConflictLogStatus>,
    /// Number of conflicts beyond the limit of this list.
    pub conflicts_left_out: usize,
    /// Number of unresolved keys beyond the limit of this list.
    pub unresolved_left_out: usize,
}

// Client leases.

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
    let table = synced_table(node, name)?;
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
    let mut after = options.after.map(parse_lease_id).transpose()?;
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

#[cfg(test)]
mod tests {
    use super::{MAX_LIST_BYTES, truncate_listing};

    #[test]
    fn a_listing_is_cut_to_its_number_and_its_bytes_but_never_to_nothing() {
        let listing = |sizes: &[usize], limit| {
            let mut listed = sizes.to_vec();
            truncate_listing(&mut listed, limit, |size| *size);
            listed.len()
        };
        assert_eq!(listing(&[1, 2, 3], 2), 2);
        assert_eq!(listing(&[1, 2, 3], 9), 3);
        assert_eq!(listing(&[MAX_LIST_BYTES, 1, 1], 9), 1);
        assert_eq!(listing(&[MAX_LIST_BYTES - 1, 1, 1], 9), 2);
        assert_eq!(listing(&[MAX_LIST_BYTES + 1, 1], 9), 1);
        assert_eq!(listing(&[], 9), 0);
    }
}
