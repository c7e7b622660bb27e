//! What the server does differently for strict tables, above all for their database numbers.
//!
//! A strict table promises linearizability, which would be lost if `SELECT 4` gave the strict table
//! `locks` on node A, and `db4` on node B. So its number is stored in the Raft log, which overrides
//! the internal table of numbers.
//!
//! The log alone is not enough, because node B creates `db4` without consulting it. So A first
//! *reserves* the number with the other nodes ([`reserve`]), checks that none of them has used it,
//! and only then commits the table with its number. A number that is set aside for strict tables on
//! all nodes needs no reservation.
//!
//! Restoring a backup writes to the internal table of numbers. That can leave a strict table with a
//! number that the log lacks, or a record that the log contradicts. [`reconcile`] repairs both.

use tombolo_node::{Kind, Node, RawTable, Reservation, TableBackend, TableConfig, WriteError};
use tombolo_redis::DATABASES;

use crate::admin::{AdminFailure, check_not_strict};
use crate::databases::{
    NUMBERS, default_name, default_number, is_placeholder, recorded, table_name,
};
use crate::table_spec::{internal_table_config, open_or_create};
use crate::timeouts::ADMIN_TIMEOUT;

/// Returns true if a delete that is too large for one transaction may be split into several. A
/// strict table promises that every command is atomic.
pub(crate) fn may_split_deletes(table: &RawTable) -> bool {
    !table.backend().is_linearizable()
}

/// Returns true if `table` may have an eviction policy. Bags and strict tables never evict.
pub(crate) fn supports_eviction(table: &RawTable) -> bool {
    table.config().kind != Kind::Bag && table.backend().can_evict()
}

/// Creates a strict table unless it exists, and gives it a number, in one entry of the Raft log. A
/// table with a default name such as `db7` gets that number implicitly.
pub(crate) async fn create(
    node: &Node,
    name: &str,
    config: &TableConfig,
    number: Option<u8>,
) -> Result<(), AdminFailure> {
    let admin = node.admin();
    let implied = default_number(name).filter(|implied| table_name(node, *implied) == name);
    if let Some(implied) = implied.filter(|implied| number.is_some_and(|number| number != *implied))
    {
        let text = format!(
            "the name {name} is reserved for database {implied}; choose another name, or omit INDEX"
        );
        return Err(AdminFailure::Bad(text));
    }
    let Some(number) = number.or(implied) else {
        return Ok(admin.create_strict(name, config, None).await?);
    };
    let has_number = admin.strict_table_of(number).as_deref() == Some(name);
    if let Some(table) = node.raw_table(name).filter(|it| has_number && it.config() == *config) {
        match table.barrier(ADMIN_TIMEOUT).await {
            Err(WriteError::TableDropped) => {}
            passed => {
                return passed.map_err(|error| AdminFailure::of_request(error, ADMIN_TIMEOUT));
            }
        }
    }
    let reserved = reserve_unless_kept(node, number, name).await?;
    Ok(admin.create_strict(name, config, Some((number, reserved))).await?)
}

/// Reserves `number` for the table `name`, so that no node gives it to another table meanwhile.
pub(crate) async fn reserve(
    node: &Node,
    number: u8,
    name: &str,
) -> Result<Reservation, AdminFailure> {
    check_free(node, number, name)?;
    let reservation = node.admin().reserve(number).await?;
    // Check again, because another node may have used the number. The reservation has made sure
    // that this node now knows of any such use.
    check_free(node, number, name).map(|()| reservation)
}

async fn reserve_unless_kept(
    node: &Node,
    number: u8,
    name: &str,
) -> Result<Option<Reservation>, AdminFailure> {
    if node.admin().is_promised_strict(number) {
        return check_free(node, number, name).map(|()| None);
    }
    reserve(node, number, name).await.map(Some)
}

/// Commits the database number of an existing strict table to the Raft log. This is needed if the
/// table has the number only through a default name such as `db7`, or from a restore.
pub(crate) async fn log_number(
    node: &Node,
    table: &RawTable,
    number: u8,
) -> Result<(), AdminFailure> {
    let reserved = reserve_unless_kept(node, number, table.name()).await?;
    Ok(node.admin().give_number(table, (number, reserved)).await?)
}

/// Refuses to create a table that is not strict under a name such as `db7`, if that number is set
/// aside for a strict table (`is_fixed`), or may belong to one.
pub(crate) fn check_name(
    node: &Node,
    name: &str,
    config: &TableConfig,
    is_fixed: impl Fn(u8) -> bool,
) -> Result<(), AdminFailure> {
    let is_new = |number: &u8| node.raw_table(&table_name(node, *number)).is_none();
    let number = default_number(name).filter(|_| !TableBackend::of(config).has_logged_catalog());
    let Some(number) = number.filter(is_new) else { return Ok(()) };
    if is_fixed(number) {
        let text = format!(
            "this name belongs to database {number}, which the settings reserve for a strict \
             table; choose another name"
        );
        return Err(AdminFailure::Conflict(text));
    }
    check_not_strict(node, number)
}

/// Fails if the database `number` belongs to another table than `name`. The number counts as free
/// if it has only its default table, such as `db4`, and that table was never written.
pub(crate) fn check_free(node: &Node, number: u8, name: &str) -> Result<(), AdminFailure> {
    let owner = table_name(node, number);
    if owner == name {
        return Ok(());
    }
    match node.raw_table(&owner) {
        None if owner == default_name(number) => return Ok(()),
        Some(table) if is_placeholder(&table, number) => {
            // Before its initial sync, this node cannot tell whether the table was written.
            let loading = || format!("this node is still loading {owner}; try again");
            return table
                .is_writable()
                .then_some(())
                .ok_or_else(|| AdminFailure::retry_later(loading()));
        }
        _ => {}
    }
    Err(AdminFailure::Conflict(format!(
        "database {number} is the table {owner}: choose another number, or run `tombolo \
         drop {owner}` if nobody needs its keys"
    )))
}

/// Returns the strict tables whose database number is not in the Raft log, for example after a
/// restore.
pub(crate) fn unlogged(node: &Node) -> Vec<(u8, RawTable)> {
    let free = (0..DATABASES).filter(|number| node.admin().strict_table_of(*number).is_none());
    let tables = free.filter_map(|it| Some((it, node.raw_table(&table_name(node, it))?)));
    tables.filter(|(_, table)| table.backend().has_logged_catalog()).collect()
}

/// Returns the entries of the internal table [`NUMBERS`] whose database number the Raft log gives
/// to another table. Each is the number, with the table name that `NUMBERS` has for it.
pub(crate) fn overruled(node: &Node) -> impl Iterator<Item = (u8, String)> {
    (0..DATABASES).filter_map(|number| {
        let logged = node.admin().strict_table_of(number)?;
        Some((number, recorded(node, number).filter(|name| *name != logged)?))
    })
}

/// Makes the Raft log and the internal table [`NUMBERS`] agree about the database numbers. Commits
/// the numbers of strict tables that the log lacks, and removes the records of `NUMBERS` whose
/// number the log gives to another table.
///
/// `seen` has the records of that kind that the previous call found. A record is removed only when
/// it is found for the second time, so that a running restore has time to report it to the
/// operator.
pub(crate) async fn reconcile(node: &Node, seen: &mut Vec<(u8, String)>) {
    // Any node could do this, but one is enough, so only the Raft leader does.
    let leads = || node.status().strict.and_then(|it| it.leader).as_deref() == Some(node.name());
    for (number, table) in unlogged(node).into_iter().filter(|_| leads()) {
        // After an error the next call tries again.
        let _ = log_number(node, &table, number).await;
    }
    let before = std::mem::replace(seen, overruled(node).collect());
    for (number, _) in seen.iter().filter(|record| before.contains(record) && leads()) {
        let _ = node.raw_table(NUMBERS).map(|it| it.remove(number.to_string().as_bytes()));
    }
}

/// Copies the database numbers of the strict tables from the Raft log to the internal table
/// [`NUMBERS`], so that a backup has them.
pub(crate) async fn record_numbers(node: &Node) -> Result<(), AdminFailure> {
    node.wait_until_table_known(None).await.map_err(AdminFailure::retry_later)?;
    for number in 0..DATABASES {
        // First wait until this node has applied all committed entries of the Raft log. A node that
        // is cut off may show a number that has been reassigned since.
        if let Some(table) = node.admin().strict_table_of(number).and_then(|it| node.raw_table(&it))
        {
            table
                .barrier(ADMIN_TIMEOUT)
                .await
                .map_err(|it| AdminFailure::of_request(it, ADMIN_TIMEOUT))?;
        }
        let logged = node.admin().strict_table_of(number);
        let present = recorded(node, number).unwrap_or_else(|| default_name(number));
        let Some(name) = logged.filter(|name| *name != present) else { continue };
        let numbers = open_or_create(node, NUMBERS, internal_table_config(), ADMIN_TIMEOUT).await?;
        numbers.accept_writes_when_full();
        numbers.insert(number.to_string().as_bytes(), name.as_bytes(), None)?;
    }
    Ok(())
}
