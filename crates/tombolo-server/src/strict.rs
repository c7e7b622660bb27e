//! The creation of strict tables, and their database numbers.

use tombolo_node::{Node, RawTable, Reservation, TableConfig, WriteError};
use tombolo_redis::DATABASES;

use crate::databases::{NUMBERS, is_placeholder, recorded, table_name, usual_name, usual_number};
use crate::declare::{PATIENCE, declare, own_declaration};
use crate::operate::{OperationError, check_not_strict};

/// Creates a strict table unless it exists, and gives it a number, in one step. A table such as
/// `db7` gets its number by itself.
pub(crate) async fn create(
    node: &Node,
    name: &str,
    declaration: &TableConfig,
    number: Option<u8>,
) -> Result<(), OperationError> {
    let admin = node.admin();
    let usual = usual_number(name).filter(|usual| table_name(node, *usual) == name);
    if let Some(usual) = usual.filter(|usual| number.is_some_and(|number| number != *usual)) {
        let text = format!(
            "the name {name} is reserved for database {usual}; choose another name, or omit INDEX"
        );
        return Err(OperationError::Bad(text));
    }
    let Some(number) = number.or(usual) else {
        return Ok(admin.create_strict(name, declaration, None).await?);
    };
    let has_it = admin.strict_table_of(number).as_deref() == Some(name);
    if let Some(table) =
        node.raw_table(name).filter(|it| has_it && it.declaration() == *declaration)
    {
        match table.barrier(PATIENCE).await {
            Err(WriteError::TableDropped) => {}
            passed => return passed.map_err(|error| OperationError::of_request(error, PATIENCE)),
        }
    }
    let reserved = reserve_unless_kept(node, number, name).await?;
    Ok(admin.create_strict(name, declaration, Some((number, reserved))).await?)
}

/// Makes sure that no node gives a number to another table than `name`.
pub(crate) async fn reserve(
    node: &Node,
    number: u8,
    name: &str,
) -> Result<Reservation, OperationError> {
    check_free(node, number, name)?;
    let reservation = node.admin().reserve(number).await?;
    // Only now has this node heard of all that the others have done with the number.
    check_free(node, number, name).map(|()| reservation)
}

async fn reserve_unless_kept(
    node: &Node,
    number: u8,
    name: &str,
) -> Result<Option<Reservation>, OperationError> {
    if node.admin().is_kept_strict(number) {
        return check_free(node, number, name).map(|()| None);
    }
    reserve(node, number, name).await.map(Some)
}

/// Has the log take a number that a strict table has by its name, or by a restore.
pub(crate) async fn log_number(
    node: &Node,
    table: &RawTable,
    number: u8,
) -> Result<(), OperationError> {
    let reserved = reserve_unless_kept(node, number, table.name()).await?;
    Ok(node.admin().give_number(table, (number, reserved)).await?)
}

/// Refuses to create a table that merges under a name such as `db7`, if that number may be strict.
pub(crate) fn check_name(
    node: &Node,
    name: &str,
    declaration: &TableConfig,
    is_fixed: impl Fn(u8) -> bool,
) -> Result<(), OperationError> {
    let is_new = |number: &u8| node.raw_table(&table_name(node, *number)).is_none();
    let number = usual_number(name).filter(|_| !declaration.is_strict());
    let Some(number) = number.filter(is_new) else { return Ok(()) };
    if is_fixed(number) {
        let text = format!(
            "this name belongs to database {number}, which the settings reserve for a strict \
             table; choose another name"
        );
        return Err(OperationError::Conflict(text));
    }
    check_not_strict(node, number)
}

/// Refuses a number whose clients use another table than `name`. A number that they have only
/// selected is still free.
pub(crate) fn check_free(node: &Node, number: u8, name: &str) -> Result<(), OperationError> {
    let owner = table_name(node, number);
    if owner == name {
        return Ok(());
    }
    match node.raw_table(&owner) {
        None if owner == usual_name(number) => return Ok(()),
        Some(table) if is_placeholder(&table, number) => {
            // Before its initial sync, this node cannot tell whether the table was written.
            let loading = || format!("this node is still loading {owner}; try again");
            return table
                .is_writable()
                .then_some(())
                .ok_or_else(|| OperationError::not_yet(loading()));
        }
        _ => {}
    }
    Err(OperationError::Conflict(format!(
        "database {number} is the table {owner}: choose another number, or run `tombolo \
         drop {owner}` if nobody needs its keys"
    )))
}

/// Returns the strict tables that have a number by a restore, which the log lacks.
pub(crate) fn unlogged(node: &Node) -> Vec<(u8, RawTable)> {
    let free = (0..DATABASES).filter(|number| node.admin().strict_table_of(*number).is_none());
    let tables = free.filter_map(|it| Some((it, node.raw_table(&table_name(node, it))?)));
    tables.filter(|(_, table)| table.is_strict()).collect()
}

/// Returns the records of numbers that the log gives to other tables, with the names that they
/// have.
pub(crate) fn overruled(node: &Node) -> impl Iterator<Item = (u8, String)> {
    (0..DATABASES).filter_map(|number| {
        let logged = node.admin().strict_table_of(number)?;
        Some((number, recorded(node, number).filter(|name| *name != logged)?))
    })
}

/// Logs the numbers that strict tables have, and removes the records that the log overrules. A
/// record must be among `seen`, those of the call before, so that a restore can report it first.
pub(crate) async fn reconcile(node: &Node, seen: &mut Vec<(u8, String)>) {
    // Any node could do it, and one is enough.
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

/// Copies the numbers of the strict tables to the table of numbers, so that a backup has them.
pub(crate) async fn record_numbers(node: &Node) -> Result<(), OperationError> {
    node.look_up(None).await.map_err(OperationError::not_yet)?;
    for number in 0..DATABASES {
        // A node that is cut off may show a number that has been given again since.
        if let Some(table) = node.admin().strict_table_of(number).and_then(|it| node.raw_table(&it))
        {
            table.barrier(PATIENCE).await.map_err(|it| OperationError::of_request(it, PATIENCE))?;
        }
        let logged = node.admin().strict_table_of(number);
        let present = recorded(node, number).unwrap_or_else(|| usual_name(number));
        let Some(name) = logged.filter(|name| *name != present) else { continue };
        let numbers = declare(node, NUMBERS, own_declaration(), PATIENCE).await?;
        numbers.accept_writes_when_full();
        numbers.insert(number.to_string().as_bytes(), name.as_bytes(), None)?;
    }
    Ok(())
}
