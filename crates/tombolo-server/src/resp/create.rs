//! The one way to create a table, for `TOMBOLO CREATE`, for HTTP and for the configuration.
//!
//! A program may create its tables at each start. So a create never changes an existing table, and
//! succeeds if the table has the requested settings. It can still give such a table a number.
//!
//! The number may belong to a *placeholder*: a default table such as `db4` that clients have
//! selected, but never written to. For example, clients are connected to database 4 on nodes A and
//! B, and A gets `TOMBOLO CREATE rooms INDEX 4`:
//!
//! 1. A checks that `db4` is unwritten, and creates `rooms`.
//! 2. A records the number, and waits until all linked nodes have that record. From then on, each
//!    connection moves to `rooms` before its next command (see `session/provisional.rs`).
//! 3. A checks `db4` again, because a write on B may have raced with step 2. B makes the same check
//!    before it replies to that write.
//!
//! Invariant: if writes wait for all nodes, then either the create or the racing write fails.
//!
//! `db4` is not dropped, because a node that is cut off may have written to it. A strict `db4` is
//! dropped, because it has its number in the Raft log, which orders the drop with all writes.

use std::time::Duration;

use tombolo_node::{
    Ack, AtomicOp, AtomicResult, Consistency, Edit, Expect, Expiry, Node, RawTable, TableConfig,
};

use super::own_tables::save;
use super::policies;
use super::settings::Settings;
use crate::databases::{NUMBERS, is_placeholder, table_name, usual_name, wait_for_numbers};
use crate::declare::{PATIENCE, TableSpec, declare, own_declaration};
use crate::operate::{OperationError, check_not_strict};
use crate::strict;

/// Number of times that a strict placeholder is dropped. A `SELECT` may create it again.
const MAX_DROPS: usize = 3;

/// Creates a table unless it exists, and gives it its number. The caller checks permissions and
/// free memory.
pub(crate) async fn create(
    node: &Node,
    settings: &Settings,
    spec: &TableSpec,
) -> Result<(), OperationError> {
    let first = prepared(node, spec).await?;
    let Err(error) = create_exactly(node, settings, spec.name(), &first, spec.number()).await
    else {
        return Ok(());
    };
    // Another client may have created the table meanwhile, with another text of its Lua library.
    match prepared(node, spec).await {
        Ok(second) if second != first => {
            create_exactly(node, settings, spec.name(), &second, spec.number()).await
        }
        _ => Err(error),
    }
}

/// Returns the declaration of `spec`, in which a Lua function has the digest of its library.
pub(super) async fn prepared(node: &Node, spec: &TableSpec) -> Result<TableConfig, OperationError> {
    let mut declaration = spec.declaration().clone();
    policies::prepare_create(node, spec.name(), &mut declaration.policy).await?;
    Ok(declaration)
}

/// Does the same as [`create`] for a declaration whose policy needs no further preparation.
pub(crate) async fn create_exactly(
    node: &Node,
    settings: &Settings,
    name: &str,
    declaration: &TableConfig,
    number: Option<u8>,
) -> Result<(), OperationError> {
    let request = Request { node, settings, name, declaration };
    let Some(number) = number else { return request.without_number().await };
    if !wait_for_numbers(node).await {
        let why = "this node has not received the database numbers from its cluster yet; try again";
        return Err(OperationError::not_yet(why.to_owned()));
    }
    if table_name(node, number) == name {
        return match declaration.is_strict() {
            true => strict::create(node, name, declaration, Some(number)).await,
            false => request.without_number().await,
        };
    }
    settings.check_fixed(number, declaration.is_strict())?;
    if let Some(table) = request.placeholder(number) {
        // `check_free` reports an initial sync that takes longer.
        let _ = tokio::time::timeout(PATIENCE, table.writable()).await;
    }
    for _ in 0..MAX_DROPS {
        let strict_placeholder = || request.placeholder(number).filter(RawTable::is_strict);
        if let Some(table) = strict_placeholder() {
            node.admin().drop_unwritten(&table).await?;
        }
        let created = request.with_number(number).await;
        if strict_placeholder().is_none() {
            return created.and_then(|()| request.confirm(number));
        }
    }
    Err(OperationError::not_yet(format!(
        "cannot assign database number {number}, because clients keep selecting it, which creates \
         a strict table with that number; try again"
    )))
}

/// A table that is being created.
struct Request<'a> {
    node: &'a Node,
    settings: &'a Settings,
    name: &'a str,
    declaration: &'a TableConfig,
}

impl Request<'_> {
    /// Returns true if any node may create a strict table under a number without asking the others.
    fn is_fixed(&self, number: u8) -> bool {
        self.settings.consistency_of(number) == Consistency::Strict
            || self.node.admin().is_kept_strict(number)
    }

    /// Returns the placeholder from which the table would take a number.
    fn placeholder(&self, number: u8) -> Option<RawTable> {
        let owner = self.node.raw_table(&table_name(self.node, number))?;
        (owner.name() != self.name && is_placeholder(&owner, number)).then_some(owner)
    }

    async fn without_number(&self) -> Result<(), OperationError> {
        let Request { node, name, declaration, .. } = *self;
        if declaration.is_strict() {
            return strict::create(node, name, declaration, None).await;
        }
        strict::check_name(node, name, declaration, |number| self.is_fixed(number))?;
        declare(node, name, declaration.clone(), PATIENCE).await?;
        Ok(())
    }

    async fn with_number(&self, number: u8) -> Result<(), OperationError> {
        let Request { node, name, declaration, .. } = *self;
        if declaration.is_strict() {
            return strict::create(node, name, declaration, Some(number)).await;
        }
        strict::check_free(node, number, name)?;
        check_not_strict(node, number)?;
        let _reserved = match self.is_fixed(number) {
            true => Some(strict::reserve(node, number, name).await?),
            false => None,
        };
        self.without_number().await?;
        record_number(node, number, name, self.settings.ack_timeout).await
    }

    /// Checks that the table has got the number, and that the number hides no write.
    fn confirm(&self, number: u8) -> Result<(), OperationError> {
        let Request { node, name, .. } = *self;
        let owner = table_name(node, number);
        if owner != name {
            return Err(taken(number, &owner));
        }
        let default = usual_name(number);
        if node.raw_table(&default).is_some_and(|it| it.was_written()) {
            // The number is not taken back, because clients may have written to the new table.
            return Err(OperationError::Conflict(format!(
                "{name} is database {number} now, but a client wrote to that database in the \
                 meantime; those keys are in the table {default}; read them after `SELECT \
                 {default}`"
            )));
        }
        Ok(())
    }
}

/// Records the number of a table that is not strict, on all linked nodes.
async fn record_number(
    node: &Node,
    number: u8,
    name: &str,
    timeout: Duration,
) -> Result<(), OperationError> {
    let numbers = declare(node, NUMBERS, own_declaration(), PATIENCE).await?;
    numbers.accept_writes_when_full();
    let put = Edit::Put { value: name.as_bytes().into(), expiry: Expiry::Default };
    let key = number.to_string().into_bytes();
    // Atomic, so that two clients on different nodes cannot both take the number.
    let op = AtomicOp { expect: Expect::Absent, ..AtomicOp::new(key, put) };
    let reply = numbers.write_atomic(op, Ack::All, timeout).await;
    match reply.map_err(|error| OperationError::of_request(error, timeout))? {
        (_, AtomicResult::Unmet(Some(other))) if *other != *name.as_bytes() => {
            Err(taken(number, &String::from_utf8_lossy(&other)))
        }
        _ => save(node, NUMBERS).await.map_err(|failure| {
            OperationError::Conflict(failure.to_string().trim_start_matches("ERR ").to_owned())
        }),
    }
}

fn taken(number: u8, owner: &str) -> OperationError {
    OperationError::Conflict(format!(
        "the table exists, but did not get its database number, because database {number} is the \
         table {owner}; choose another number, or run `tombolo drop {owner}` if nobody needs its \
         keys"
    ))
}
