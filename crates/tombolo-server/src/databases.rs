//! Maps database numbers to tables. Most Redis clients can select a table only by its number.
//!
//! [`table_name`] consults three sources, in this order:
//! 1. The Raft log, which has the numbers of strict tables.
//! 2. The internal table [`NUMBERS`], which has the numbers that `TOMBOLO CREATE … INDEX` has given
//!    to other tables.
//! 3. The number's *default table*: `default` for 0, and `db7` for 7.
//!
//! Client libraries send `SELECT 4` as soon as they connect, which creates `db4`. That must not
//! keep an application from creating its own table with the number 4 afterwards. So a default table
//! that was never written is only a *placeholder*, and its number is still free.

pub(crate) use tombolo_node::DATABASE_NUMBERS as NUMBERS;

use std::time::Duration;

use tombolo_node::status::Risk;
use tombolo_node::{Consistency, CreateError, Evict, Node, RawTable, Status, TableConfig};
use tombolo_redis::DATABASES;
use tombolo_redis::acl::INTERNAL_TABLE_PREFIX;

use crate::table_spec::open_or_create;
use crate::timeouts::{ADMIN_TIMEOUT, TABLE_POLL_INTERVAL};

/// Name of the table that clients select as database 0.
pub(crate) const DEFAULT_TABLE: &str = "default";
/// The internal table of the settings that all nodes share, under their names in Redis.
pub(crate) const SETTINGS: &str = "tombolo:settings";
/// The internal table of the users and their ACL permissions.
pub(crate) const USERS: &str = "tombolo:users";

/// Returns the name of a number's *default table*, which `SELECT` uses unless another table has
/// been given that number: `default` for 0, and `db7` for 7.
pub(crate) fn default_name(database: u8) -> String {
    if database == 0 { DEFAULT_TABLE.to_owned() } else { format!("db{database}") }
}

/// Returns the database number whose default table has this name.
pub(crate) fn default_number(name: &str) -> Option<u8> {
    (0..DATABASES).find(|number| default_name(*number) == name)
}

/// Returns true if `table` is the default table of `number`, and has had no write. The number can
/// then still be given to another table. Database 0 is never given away.
pub(crate) fn is_placeholder(table: &RawTable, number: u8) -> bool {
    number > 0 && !table.was_written() && table.name() == default_name(number)
}

/// Returns true if this node knows all assigned database numbers. Before it has joined its
/// cluster, a number could resolve to the wrong table.
pub(crate) fn knows_numbers(node: &Node) -> bool {
    node.has_joined() && node.raw_table(NUMBERS).is_none_or(|it| it.is_writable())
}

/// Waits until [`knows_numbers`] is true. Returns false after a timeout.
pub(crate) async fn wait_for_numbers(node: &Node) -> bool {
    let known = async {
        while !knows_numbers(node) {
            tokio::time::sleep(TABLE_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(ADMIN_TIMEOUT, known).await.is_ok()
}

/// Opens a numbered database, or creates it. An existing table keeps its configuration. Waits at
/// most `timeout` for its initial sync.
pub(crate) async fn open(
    node: &Node,
    name: &str,
    consistency: Consistency,
    evict: Evict,
    timeout: Duration,
) -> Result<RawTable, CreateError> {
    // A strict table never evicts.
    let evict = if consistency == Consistency::Strict { Evict::default() } else { evict };
    let config = TableConfig { evict, ..TableConfig::database(consistency) };
    match open_or_create(node, name, config, timeout).await {
        // The database already exists with another configuration. Clients use it unchanged.
        Err(CreateError::Mismatch(mismatch)) => {
            node.raw_table(name).ok_or(CreateError::Mismatch(mismatch))
        }
        other => other,
    }
}

/// Returns the numbers that [`NUMBERS`] assigns to the table `name`.
pub(crate) fn recorded_numbers(node: &Node, name: &str) -> Vec<u8> {
    (0..DATABASES).filter(|number| recorded(node, *number).as_deref() == Some(name)).collect()
}

/// Releases the database numbers of a dropped table, so that other tables can get them.
pub(crate) async fn release_numbers(node: &Node, name: &str) {
    let Some(numbers) = node.raw_table(NUMBERS) else { return };
    for database in recorded_numbers(node, name) {
        if let Err(error) = numbers.remove(database.to_string().as_bytes()) {
            tracing::warn!(
                database,
                name,
                "cannot release the database number of the dropped table: {error}; repeat `tombolo \
                 drop` to release it"
            );
        }
        // The drop survives a crash, so the release of the numbers must be saved too. An error can
        // be ignored, because the status reports a failing disk.
        let _ = tokio::time::timeout(ADMIN_TIMEOUT, node.admin().save(NUMBERS)).await;
    }
}

/// Returns the table name for each database number, starting at 0.
pub(crate) fn table_names(node: &Node) -> Vec<String> {
    (0..DATABASES).map(|database| table_name(node, database)).collect()
}

/// Returns the node's status, with the database number of each table. A table that has several
/// numbers is shown with the lowest.
pub(crate) fn status(node: &Node) -> Status {
    let mut status = node.status();
    let names = table_names(node);
    for table in &mut status.tables {
        table.database = (0..DATABASES).find(|number| names[usize::from(*number)] == table.name);
    }
    status
}

/// Returns the table name for a database number.
pub(crate) fn table_name(node: &Node, database: u8) -> String {
    let given = node.admin().strict_table_of(database).or_else(|| recorded(node, database));
    given.unwrap_or_else(|| default_name(database))
}

/// Returns the table name that [`NUMBERS`] has for a database number.
pub(crate) fn recorded(node: &Node, database: u8) -> Option<String> {
    let given = node.raw_table(NUMBERS)?.get(database.to_string().as_bytes());
    // Clients can write the table of numbers like any other, so a value may be invalid UTF-8.
    let given = given.and_then(|name| String::from_utf8(name.to_vec()).ok());
    // Never map a number to an internal table, whoever wrote the record. Otherwise a permission on
    // that database would allow changing the users.
    given.filter(|name| !name.starts_with(INTERNAL_TABLE_PREFIX))
}

/// Returns a warning for `tombolo check` for each default table, such as `db4`, that has keys
/// although another table has its number.
///
/// For example, node A creates `rooms` with the number 4, while a client writes to database 4 on
/// the other side of a partition. After the heal, that write is in `db4`, and `SELECT 4` gives
/// `rooms`. The keys cannot move by themselves, because `rooms` may be of another kind.
pub(crate) fn hidden_databases(node: &Node) -> impl Iterator<Item = Risk> {
    (1..DATABASES).filter_map(|number| {
        let default = default_name(number);
        let owner = table_name(node, number);
        node.raw_table(&default).filter(|table| owner != default && !table.is_empty())?;
        Some(Risk {
            name: "hidden_database".to_owned(),
            danger: format!(
                "Database {number} is now the table {owner}, so clients that select it do not see \
                 the keys in the table {default}."
            ),
            remedy: format!(
                "Read the keys after `SELECT {default}`, and copy those that you need to {owner}. \
                 Then run `tombolo drop {default}`."
            ),
        })
    })
}

/// A table that a client has selected.
#[derive(Clone)]
pub(crate) struct SelectedTable {
    pub(crate) table: RawTable,
    /// Number by which the table was selected. `None` if it was selected by its name.
    pub(crate) number: Option<u8>,
}
