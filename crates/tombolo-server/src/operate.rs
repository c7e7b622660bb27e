//! Operator's actions on conflicts and merges, shared by RESP and HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use tombolo_node::admin::AdminError;
use tombolo_node::conflict::ResolveError;
use tombolo_node::status::ConflictLogStatus;
use tombolo_node::{Ack, Choice, CreateError, Kind, Node, RawTable, Receipt, Refused, WriteError};
use tombolo_redis::acl::OWN_TABLES;

use crate::conflicts::ConflictsView;
use crate::databases::{self, DEFAULT_TABLE, USERS};
use crate::declare::{DeclarationChanges, PATIENCE};
use crate::rights::Rights;

/// Default limit of entries in a list of conflicts.
pub(crate) const LISTED: usize = 1_000;
/// Highest limit that a client may ask for.
pub(crate) const MOST_LISTED: usize = 100_000;
/// Limit on the bytes of keys and values in one list. Its first entry may exceed it.
const LISTED_BYTES: usize = 16 << 20;
/// Number of unresolved keys that are copied under one hold of a table's lock.
const KEYS_PER_LOCK: usize = 1_024;

/// Error of an operator's action. The action changed nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OperationError {
    /// The table, sibling or ledger entry does not exist.
    #[error("{0}")]
    Missing(String),
    /// The state of the table does not allow the operation.
    #[error("{0}")]
    Conflict(String),
    /// The key has other siblings than those that the client has seen.
    #[error("{0}")]
    Outdated(String),
    /// The request is invalid.
    #[error("{0}")]
    Bad(String),
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The leader has not made the write, or has not confirmed it within this time. Unlike the
    /// variants above, this one says itself whether something has changed.
    #[error("{0}")]
    Leader(WriteError, Duration),
    /// The leader was asked to create, alter or drop a strict table, and may have done so.
    #[error("{0}")]
    Uncertain(String),
}

impl OperationError {
    /// Returns the error that asks the client to try again, or on another node.
    pub(crate) fn not_yet(why: String) -> OperationError {
        OperationError::Leader(WriteError::NoMajority(why), PATIENCE)
    }

    /// Returns the error of a write that was given `timeout`.
    pub(crate) fn of_request(error: WriteError, timeout: Duration) -> OperationError {
        match error {
            WriteError::Refused(Refused::Memory) => OperationError::Write(WriteError::MemoryFull),
            WriteError::Refused(_) | WriteError::NoLeader | WriteError::NoMajority(_) => {
                OperationError::Leader(error, timeout)
            }
            undone if undone.is_undone() => OperationError::Write(undone),
            other => OperationError::Leader(other, timeout),
        }
    }

    fn of_resolution(error: ResolveError, timeout: Duration) -> OperationError {
        match error {
            ResolveError::NoSibling { .. } | ResolveError::NoEntry { .. } => {
                OperationError::Missing(error.to_string())
            }
            ResolveError::OtherSiblings(_) => OperationError::Outdated(error.to_string()),
            ResolveError::Write(error) => OperationError::of_request(error, timeout),
            other => OperationError::Conflict(other.to_string()),
        }
    }
}

impl From<AdminError> for OperationError {
    fn from(error: AdminError) -> OperationError {
        match error {
            AdminError::NoTable(name) => OperationError::Missing(format!(
                "there is no table {name:?}, so nothing was done; `tombolo tables` lists the tables"
            )),
            AdminError::UnknownNode { .. } => OperationError::Missing(error.to_string()),
            AdminError::Invalid(_) => OperationError::Bad(error.to_string()),
            AdminError::NoMajority(why) => OperationError::not_yet(why),
            AdminError::Uncertain(_) => OperationError::Uncertain(error.to_string()),
            other => OperationError::Conflict(other.to_string()),
        }
    }
}

impl From<CreateError> for OperationError {
    fn from(error: CreateError) -> OperationError {
        match error {
            CreateError::Invalid(_) | CreateError::Field(_) => {
                OperationError::Bad(error.to_string())
            }
            // The library's own text explains a difference in the encoding.
            CreateError::Mismatch(found) if found.ours.encoding == found.theirs.encoding => {
                OperationError::Conflict(format!(
                    "configuration mismatch: table {:?} already exists with {}, but the request \
                     has {}. Nothing was changed. Use another name, or the table's settings; \
                     `tombolo alter` can change some settings of an existing table",
                    found.table, found.theirs, found.ours
                ))
            }
            CreateError::NoMajority(why) => OperationError::not_yet(why),
            CreateError::Uncertain(_) => OperationError::Uncertain(error.to_string()),
            // All other errors depend on the cluster's state, such as another declaration.
            other => OperationError::Conflict(other.to_string()),
        }
    }
}

/// Looks up a table. The error lists the tables that exist.
pub(crate) fn table(node: &Node, name: &str) -> Result<RawTable, OperationError> {
    if let Some(why) = node.may_lack(Some(name)) {
        return Err(OperationError::not_yet(why));
    }
    node.raw_table(name).ok_or_else(|| {
        let all = node.raw_tables();
        // A cluster can have thousands of tables, too many for an error on one line.
        let known: Vec<&str> = all.iter().take(20).map(RawTable::name).collect();
        let more = if all.len() > known.len() { ", …" } else { "" };
        OperationError::Missing(format!(
            "there is no table {name:?}; the tables are: {}{more}",
            known.join(", ")
        ))
    })
}

/// Looks up a table that this node has loaded.
pub(crate) fn filled_table(node: &Node, name: &str) -> Result<RawTable, OperationError> {
    let table = table(node, name)?;
    check_filled(&table).map(|()| table)
}

/// Looks up a table to read its records. It has every write that was acknowledged before the call,
/// if it is strict.
pub(crate) async fn table_to_read(node: &Node, name: &str) -> Result<RawTable, OperationError> {
    let table = filled_table(node, name)?;
    pass_barrier(&table).await.map(|()| table)
}

/// Refuses a table that waits for its first sync, because reads would miss records.
pub(crate) fn check_filled(table: &RawTable) -> Result<(), OperationError> {
    if table.is_writable() {
        return Ok(());
    }
    Err(OperationError::Conflict(format!(
        "the initial sync of table {:?} has not finished on this node; try again shortly, or use \
         another node",
        table.name()
    )))
}

/// Waits until this node has every acknowledged write of a strict table. That takes a majority.
async fn pass_barrier(table: &RawTable) -> Result<(), OperationError> {
    table.barrier(PATIENCE).await.map_err(|error| OperationError::of_request(error, PATIENCE))
}

/// Refuses to give a database number to a table that merges, unless no strict table can have it.
pub(crate) fn check_not_strict(node: &Node, number: u8) -> Result<(), OperationError> {
    node.admin().doubt_about(number).map(OperationError::not_yet).map_or(Ok(()), Err)
}

/// Looks up one table, or returns all of the cluster if no name is given.
pub(crate) fn tables(node: &Node, name: Option<&str>) -> Result<Vec<RawTable>, OperationError> {
    node.may_lack(name)
        .map_or_else(|| local_tables(node, name), |why| Err(OperationError::not_yet(why)))
}

/// Looks up one table, or returns all that this node has if no name is given.
fn local_tables(node: &Node, name: Option<&str>) -> Result<Vec<RawTable>, OperationError> {
    name.map_or_else(|| Ok(node.raw_tables()), |name| Ok(vec![table(node, name)?]))
}

/// Returns the tables whose conflicts a user may see and undo: the named one, or all. Only
/// unrestricted users get Tombolo's internal tables, because a conflict there may contain a user's
/// rights.
pub(crate) fn tables_in_conflict(
    node: &Node,
    name: Option<&str>,
    is_unrestricted: bool,
) -> Result<Vec<RawTable>, OperationError> {
    let mut tables = local_tables(node, name)?;
    tables.retain(|table| is_unrestricted || !table.name().starts_with(OWN_TABLES));
    Ok(tables)
}

/// Alters the declaration of a table. A request without any change is refused, because it is most
/// likely a mistake.
pub(crate) async fn alter(
    node: &Node,
    name: &str,
    changes: DeclarationChanges,
) -> Result<(), OperationError> {
    let table = table(node, name)?;
    if changes == DeclarationChanges::default() {
        let text = "nothing to alter: give at least one of policy, owner_down, merge, ttl, \
                    consistency, max_memory and evict";
        return Err(OperationError::Bad(text.to_owned()));
    }
    let change = |old| changes.clone().over(old);
    // The library would take `bytes` for a default that the program did not mean.
    if change(table.declaration()).encoding != table.declaration().encoding {
        return Err(AdminError::Encoding(name.to_owned()).into());
    }
    Ok(node.admin().alter_with(name, change).await?)
}

/// Drops a table. The default table cannot be dropped, because clients use it without SELECT.
pub(crate) async fn drop(node: &Node, name: &str) -> Result<(), OperationError> {
    if name == DEFAULT_TABLE {
        let text = format!(
            "the table {name} cannot be dropped, because it is database 0 of Redis clients; to \
             empty it, use FLUSHDB"
        );
        return Err(OperationError::Conflict(text));
    }
    if name == USERS {
        // Dropping the table of users would reactivate the users of the ACL files.
        let text = "this table cannot be dropped, because it stores the users of the cluster; to \
                    delete users, use ACL DELUSER";
        return Err(OperationError::Conflict(text.to_owned()));
    }
    if name.starts_with(OWN_TABLES) {
        // Without the database numbers, for example, clients would silently get other tables.
        let text = format!(
            "the table {name} cannot be dropped, because it is an internal table of the server"
        );
        return Err(OperationError::Conflict(text));
    }
    let numbers = databases::recorded_numbers(node, name);
    match table(node, name) {
        Ok(table) => node.admin().drop_table(table.name()).await?,
        Err(missing) if numbers.is_empty() => return Err(missing),
        // A crash in the middle of a drop has left the numbers, unless this node is behind.
        Err(_) => numbers.into_iter().try_for_each(|number| check_not_strict(node, number))?,
    }
    // Release the database numbers last, so that a table keeps them if the drop is refused.
    databases::release_numbers(node, name).await;
    Ok(())
}

/// Removes another node from the cluster. An unknown name is an error, because it is most likely a
/// typing mistake, and the operator would otherwise believe that the node is gone.
pub(crate) async fn remove(node: &Node, name: &str) -> Result<(), OperationError> {
    if node.admin().remove(name).await? {
        return Ok(());
    }
    let mut known: Vec<String> = node.status().nodes.into_iter().map(|it| it.name).collect();
    known.sort_unstable();
    known.dedup();
    Err(OperationError::Missing(format!(
        "there is no node {name:?}, so nothing was removed; the name is wrong, or the node was \
         already removed. The nodes are: {}",
        known.join(", ")
    )))
}

/// Lists the newest conflicts of the tables: at most `limit` entries and as many unresolved keys.
///
/// A restricted user gets only the conflicts of keys that the user may read, and the counts in the
/// result cover only those. The filter comes before the limit, so that the conflicts of other keys
/// cannot crowd out the user's own.
pub(crate) async fn conflicts(
    tables: &[RawTable],
    limit: usize,
    rights: Rights<'_>,
) -> ConflictsView {
    let mut conflicts = Vec::new();
    let mut unresolved = Vec::new();
    let mut conflict_logs = BTreeMap::new();
    for table in tables {
        let mut ledger = table.ledger();
        let mut logged = table.conflicts();
        if rights.user.is_unrestricted() {
            unresolved.extend(table.unresolved(limit));
        } else {
            logged.retain(|conflict| rights.may_read_record(table, &conflict.key));
            let (keys, total) = readable_unresolved_keys(table, limit, rights).await;
            unresolved.extend(table.unresolved_among(&keys));
            ledger.kept = logged.len();
            ledger.unresolved = total;
        }
        conflict_logs.insert(table.name().to_owned(), ledger);
        // A ledger has its oldest entry first.
        conflicts.extend(logged.into_iter().rev().take(limit));
        // Truncate after each table rather than at the end, which bounds the memory to one table's
        // conflicts beyond the limit. The sort is stable: entries of the same millisecond keep
        // their ledger's order.
        conflicts.sort_by_key(|one| std::cmp::Reverse(one.at));
        fit(&mut conflicts, limit, |one| {
            let events = one.kept.iter().chain(&one.lost);
            one.key.len() + events.filter_map(|it| it.value.as_ref()).map(Vec::len).sum::<usize>()
        });
        unresolved.sort_by_key(|one| std::cmp::Reverse(one.since));
        fit(&mut unresolved, limit, |one| {
            let values = one.siblings.iter().filter_map(|it| it.value.as_ref());
            one.key.len() + values.map(Vec::len).sum::<usize>()
        });
    }
    let total =
        |count: fn(&ConflictLogStatus) -> usize| conflict_logs.values().map(count).sum::<usize>();
    // Saturating, because writers may have changed the tables since the ledgers were read.
    let conflicts_left_out = total(|ledger| ledger.kept).saturating_sub(conflicts.len());
    let unresolved_left_out = total(|ledger| ledger.unresolved).saturating_sub(unresolved.len());
    ConflictsView { conflicts, unresolved, conflict_logs, conflicts_left_out, unresolved_left_out }
}

/// Returns the first `limit` unresolved keys that the user may read, and the count of all such
/// keys.
async fn readable_unresolved_keys(
    table: &RawTable,
    limit: usize,
    rights: Rights<'_>,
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
        page.retain(|key| rights.may_read_record(table, key));
        total += page.len();
        readable.extend(page);
        readable.truncate(limit);
        if is_last_page {
            return (readable, total);
        }
        tokio::task::yield_now().await;
    }
}

/// Cuts a list to `limit` entries and [`LISTED_BYTES`].
fn fit<T>(listed: &mut Vec<T>, limit: usize, bytes: impl Fn(&T) -> usize) {
    listed.truncate(limit);
    let mut taken = 0;
    let over = listed.iter().position(|one| {
        taken += bytes(one);
        taken > LISTED_BYTES
    });
    if let Some(over) = over {
        // One entry always stays. Otherwise a conflict of huge values could never be listed.
        listed.truncate(over.max(1));
    }
}

/// Resolves a conflict: decides what its key holds.
pub(crate) async fn resolve(
    table: &RawTable,
    key: &[u8],
    choice: Choice<'_>,
    seen: Option<&[&str]>,
    ack: Ack,
    timeout: Duration,
) -> Result<Option<Receipt>, OperationError> {
    if table.kind() == Kind::Bag && matches!(choice, Choice::Value(_)) {
        // A bag stores each object under a key made from the object, so that another value cannot
        // be stored there.
        let text = "a conflict in a bag cannot be resolved with a new value; take one of the \
                    siblings or delete the value, and then add the new value separately";
        return Err(OperationError::Conflict(text.to_owned()));
    }
    let resolved = table.resolve(key, choice, seen, ack, timeout).await;
    Ok(resolved.map_err(|error| OperationError::of_resolution(error, timeout))?.receipt)
}

/// Reverts the merge with this identifier, in the first table whose ledger has it.
pub(crate) async fn undo(
    tables: &[RawTable],
    id: &str,
    ack: Ack,
    timeout: Duration,
) -> Result<(RawTable, Option<Receipt>), OperationError> {
    for table in tables {
        match table.undo(id, ack, timeout).await {
            // Identifiers do not name a table, so each ledger is asked in turn.
            Err(ResolveError::NoEntry { .. }) => {}
            Err(other) => return Err(OperationError::of_resolution(other, timeout)),
            Ok(acked) => return Ok((table.clone(), acked.receipt)),
        }
    }
    // A cluster can have thousands of tables, too many for an error message.
    let names: Vec<&str> = tables.iter().take(20).map(RawTable::name).collect();
    Err(OperationError::Missing(format!(
        "there is no entry {id:?} in this node's conflict log of {}, so nothing was undone; the \
         id is wrong, or the entry was dropped from a full log",
        names.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::{LISTED_BYTES, fit};

    #[test]
    fn a_listing_is_cut_to_its_number_and_its_bytes_but_never_to_nothing() {
        let listing = |sizes: &[usize], limit| {
            let mut listed = sizes.to_vec();
            fit(&mut listed, limit, |size| *size);
            listed.len()
        };
        assert_eq!(listing(&[1, 2, 3], 2), 2);
        assert_eq!(listing(&[1, 2, 3], 9), 3);
        assert_eq!(listing(&[LISTED_BYTES, 1, 1], 9), 1);
        assert_eq!(listing(&[LISTED_BYTES - 1, 1, 1], 9), 2);
        assert_eq!(listing(&[LISTED_BYTES + 1, 1], 9), 1);
        assert_eq!(listing(&[], 9), 0);
    }
}
