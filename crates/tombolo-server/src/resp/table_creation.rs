//! Creates tables and gives them their database numbers: for `TOMBOLO CREATE`, for HTTP, and for
//! the tables that the node's configuration lists in the setting `tables`.
//!
//! An application may create its tables at each start. So a create never changes an existing table,
//! and succeeds if the table has the requested settings. It can still give such a table a number.
//!
//! # Taking a number from a placeholder
//!
//! A *placeholder* is a default table such as `db4` that clients have selected, but never written
//! to. For example, clients are connected to database 4 on nodes A and B, and A gets
//! `TOMBOLO CREATE rooms INDEX 4`:
//! 1. A checks that `db4` is unwritten, and creates `rooms`.
//! 2. A records the number, and waits until all linked nodes have that record. From then on, each
//!    connection to database 4 switches to `rooms` before its next command (see `session`).
//! 3. A checks `db4` again, because a write on B may have raced with step 2. B makes the same check
//!    before it replies to that write.
//!
//! Invariant: if writes wait for all nodes, then either the create or such a concurrent write to
//! `db4` fails, so one of the two clients is told.
//!
//! `db4` is not dropped, because a node that is cut off may have written to it. A strict `db4` is
//! dropped, because the Raft log orders the drop with all writes.
//!
//! # Tables of the configuration
//!
//! On a new cluster, or after a restart without data directories, a client could send `SELECT 4`
//! and write before anybody has created the table that should have the number 4. The setting
//! `tables` prevents that: the node runs one create for each entry once it has joined its cluster
//! ([`create_configured`]). The cluster's state wins over the setting: an existing table is never
//! altered, and a number is never taken from a table with data. `config_drift` warns of such
//! differences.
//!
//! Invariant: while such a table is in [`PendingTables`], this node gives its clients no default
//! table under that table's number. They wait, and get `LOADING` with the reason if that takes too
//! long.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tombolo_node::{
    Ack, AtomicOp, AtomicResult, Consistency, Edit, Expect, Expiry, Node, RawTable, TableBackend,
    TableConfig,
};
use tombolo_redis::protocol::Failure;

use super::conflict_functions;
use super::internal_tables::save;
use super::settings::RespSettings;
use crate::admin::{AdminFailure, check_not_strict};
use crate::databases::{
    NUMBERS, default_name, is_placeholder, knows_numbers, table_name, wait_for_numbers,
};
use crate::lock::lock;
use crate::strict_tables;
use crate::table_spec::{TableSpec, internal_table_config, open_or_create};
use crate::timeouts::{
    ADMIN_TIMEOUT, CREATE_RETRY_INTERVAL, FUNCTION_POLL_INTERVAL, TABLE_POLL_INTERVAL,
};

/// Maximum number of attempts to take a database number from its unwritten default table, such as
/// `db4`, if that table is strict. Each attempt drops the table, but any `SELECT` may recreate it.
const MAX_DROPS: usize = 3;

/// The reason that clients are given while a table from the setting `tables` is not created yet:
/// before the first attempt, and while the node joins its cluster.
const JOINING: &str = "this node is joining its cluster";

/// Creates a table unless it exists, and gives it its number. The caller must have checked the
/// user's permissions and the free memory.
pub(crate) async fn create(
    node: &Node,
    settings: &RespSettings,
    spec: &TableSpec,
) -> Result<(), AdminFailure> {
    let first = prepared(node, spec).await?;
    let Err(error) = create_exactly(node, settings, spec.name(), &first, spec.number()).await
    else {
        return Ok(());
    };
    // Another client may have created the table meanwhile, with another version of its Lua library.
    // Preparing again then adopts that version.
    match prepared(node, spec).await {
        Ok(second) if second != first => {
            create_exactly(node, settings, spec.name(), &second, spec.number()).await
        }
        _ => Err(error),
    }
}

/// Returns the configuration of `spec`, with the digest of its library added to a Lua conflict
/// function.
async fn prepared(node: &Node, spec: &TableSpec) -> Result<TableConfig, AdminFailure> {
    let mut config = spec.config().clone();
    conflict_functions::prepare_create(node, spec.name(), &mut config.policy).await?;
    Ok(config)
}

/// Does the same as [`create`] for a configuration whose conflict policy is already prepared.
pub(crate) async fn create_exactly(
    node: &Node,
    settings: &RespSettings,
    name: &str,
    config: &TableConfig,
    number: Option<u8>,
) -> Result<(), AdminFailure> {
    let request = CreateRequest { node, settings, name, config };
    let Some(number) = number else { return request.dispatch(WantedNumber::None).await };
    if !wait_for_numbers(node).await {
        let why = "this node has not received the database numbers from its cluster yet; try again";
        return Err(AdminFailure::retry_later(why.to_owned()));
    }
    if table_name(node, number) == name {
        return request.dispatch(WantedNumber::Current(number)).await;
    }
    settings.check_fixed(number, TableBackend::of(config))?;
    if let Some(table) = request.placeholder(number) {
        // The number belongs to a default table such as `db4`, which seems to be unwritten. That is
        // certain only after the table's initial sync, so wait for it. After a timeout,
        // `check_free` reports the error.
        let _ = tokio::time::timeout(ADMIN_TIMEOUT, table.writable()).await;
    }
    for _ in 0..MAX_DROPS {
        let strict_placeholder =
            || request.placeholder(number).filter(|it| it.backend().has_logged_catalog());
        if let Some(table) = strict_placeholder() {
            node.admin().drop_unwritten(&table).await?;
        }
        let created = request.dispatch(WantedNumber::New(number)).await;
        if strict_placeholder().is_none() {
            return created.and_then(|()| request.confirm(number));
        }
    }
    Err(AdminFailure::retry_later(format!(
        "cannot assign database number {number}, because clients keep selecting it, which creates \
         a strict table with that number; try again"
    )))
}

/// The database number that a new table is to have.
#[derive(Clone, Copy)]
enum WantedNumber {
    None,
    /// The number already maps to the table's name, so it need not be assigned.
    Current(u8),
    /// The number still has to be assigned to the table.
    New(u8),
}

/// The arguments of one create.
struct CreateRequest<'a> {
    node: &'a Node,
    settings: &'a RespSettings,
    name: &'a str,
    config: &'a TableConfig,
}

impl CreateRequest<'_> {
    /// Returns true if `number` is set aside for a strict table, for example by the setting
    /// `strict_databases`. Any node may then create a strict table under that number at any time.
    /// So a table that is not strict must first reserve the number in the Raft log.
    fn is_fixed(&self, number: u8) -> bool {
        self.settings.consistency_of(number) == Consistency::Strict
            || self.node.admin().is_promised_strict(number)
    }

    /// Returns the default table of `number`, such as `db4`, if that table has the number now, has
    /// never been written, and is not the requested table. The request may take its number.
    fn placeholder(&self, number: u8) -> Option<RawTable> {
        let owner = self.node.raw_table(&table_name(self.node, number))?;
        (owner.name() != self.name && is_placeholder(&owner, number)).then_some(owner)
    }

    /// Creates the table: through the Raft log if it is strict, and otherwise by declaring it to
    /// the other nodes.
    async fn dispatch(&self, wanted: WantedNumber) -> Result<(), AdminFailure> {
        let CreateRequest { node, name, config, .. } = *self;
        match (TableBackend::of(config), wanted) {
            (TableBackend::Raft, WantedNumber::None) => {
                strict_tables::create(node, name, config, None).await
            }
            (TableBackend::Raft, WantedNumber::Current(number) | WantedNumber::New(number)) => {
                strict_tables::create(node, name, config, Some(number)).await
            }
            (TableBackend::Merging, WantedNumber::New(number)) => self.with_number(number).await,
            (TableBackend::Merging, _) => self.without_number().await,
        }
    }

    async fn without_number(&self) -> Result<(), AdminFailure> {
        let CreateRequest { node, name, config, .. } = *self;

        strict_tables::check_name(node, name, config, |number| self.is_fixed(number))?;
        open_or_create(node, name, config.clone(), ADMIN_TIMEOUT).await?;
        Ok(())
    }

    async fn with_number(&self, number: u8) -> Result<(), AdminFailure> {
        let CreateRequest { node, name, .. } = *self;
        strict_tables::check_free(node, number, name)?;
        check_not_strict(node, number)?;
        let _reserved = match self.is_fixed(number) {
            true => Some(strict_tables::reserve(node, number, name).await?),
            false => None,
        };
        self.without_number().await?;
        record_number(node, number, name, self.settings.ack_timeout).await
    }

    /// Checks that the new table has got `number`, and that no client has meanwhile written to the
    /// number's previous table, such as `db4`.
    fn confirm(&self, number: u8) -> Result<(), AdminFailure> {
        let CreateRequest { node, name, .. } = *self;
        let owner = table_name(node, number);
        if owner != name {
            return Err(taken(number, &owner));
        }
        let default = default_name(number);
        if node.raw_table(&default).is_some_and(|it| it.was_written()) {
            // The number is not taken back, because clients may have written to the new table.
            return Err(AdminFailure::Conflict(format!(
                "{name} is database {number} now, but a client wrote to that database in the \
                 meantime; those keys are in the table {default}; read them after `SELECT \
                 {default}`"
            )));
        }
        Ok(())
    }
}

/// Records the number of a table that is not strict, and waits until all linked nodes have the
/// record.
async fn record_number(
    node: &Node,
    number: u8,
    name: &str,
    timeout: Duration,
) -> Result<(), AdminFailure> {
    let numbers = open_or_create(node, NUMBERS, internal_table_config(), ADMIN_TIMEOUT).await?;
    numbers.accept_writes_when_full();
    let put = Edit::Put { value: name.as_bytes().into(), expiry: Expiry::Default };
    let key = number.to_string().into_bytes();
    // Atomic, so that two clients on different nodes cannot both take the number.
    let op = AtomicOp { expect: Expect::Absent, ..AtomicOp::new(key, put) };
    let reply = numbers.write_atomic(op, Ack::All, timeout).await;
    match reply.map_err(|error| AdminFailure::of_request(error, timeout))? {
        (_, AtomicResult::Unmet(Some(other))) if *other != *name.as_bytes() => {
            Err(taken(number, &String::from_utf8_lossy(&other)))
        }
        _ => save(node, NUMBERS).await.map_err(|failure| {
            AdminFailure::Conflict(failure.to_string().trim_start_matches("ERR ").to_owned())
        }),
    }
}

fn taken(number: u8, owner: &str) -> AdminFailure {
    AdminFailure::Conflict(format!(
        "the table exists, but did not get its database number, because database {number} is the \
         table {owner}; choose another number, or run `tombolo drop {owner}` if nobody needs its \
         keys"
    ))
}

// The tables from the setting `tables`.

/// Creates one table from the setting `tables`, and retries for as long as that takes. Each table
/// has its own task, so that a strict table without a majority delays no other table.
pub(super) async fn create_configured(
    node: &Node,
    settings: &RespSettings,
    pending: &PendingTables,
    spec: &TableSpec,
) {
    let name = spec.name();
    loop {
        match try_create(node, settings, spec).await {
            Ok(()) => break,
            Err(AdminFailure::Bad(reason)) => {
                tracing::error!(
                    "cannot create the table {name} from the setting `tables`: {reason}"
                );
                break;
            }
            Err(error) => pending.postpone(name, error.to_string()),
        }
        // The cluster may have this table as a strict one that is unavailable now. Stop requiring
        // it for readiness, so that an outage of the strict tables does not keep the node from
        // serving all others.
        if node.has_joined() && node.may_lack_table(Some(name)).is_some() {
            node.admin().waive_table(name);
        }
        sleep(CREATE_RETRY_INTERVAL).await;
    }
    pending.finish(name);
    if let Some(table) = node.raw_table(name) {
        // This fails if the table is dropped first, and then there is nothing to wait for.
        let _ = table.writable().await;
    }
    node.admin().waive_table(name);
    bind_function(node, name).await;
}

async fn try_create(
    node: &Node,
    settings: &RespSettings,
    spec: &TableSpec,
) -> Result<(), AdminFailure> {
    let name = spec.name();
    let existing = node.raw_table(name).map(|table| table.config());
    // Check this first, so that a restart needs neither a leader nor a majority.
    if existing.is_some() && spec.number().is_none_or(|number| table_name(node, number) == name) {
        return Ok(());
    }
    if !knows_numbers(node) {
        return Err(AdminFailure::retry_later(JOINING.to_owned()));
    }
    if let Some(why) = node.may_lack_table(Some(name)) {
        return Err(AdminFailure::retry_later(why));
    }
    let config = match existing.clone() {
        Some(config) => config,
        None => match prepared(node, spec).await {
            // Create the table even if its conflict function is missing. A Lua library can only be
            // loaded through a node that is ready, and a Rust application may join later.
            Err(AdminFailure::Bad(_)) => spec.config().clone(),
            other => other?,
        },
    };
    let is_refused = |number: u8| {
        settings.check_fixed(number, TableBackend::of(&config)).is_err()
            || matches!(
                strict_tables::check_free(node, number, name),
                Err(AdminFailure::Conflict(_))
            )
    };
    let number = spec.number().filter(|number| !is_refused(*number));
    if existing.is_some() && number.is_none() {
        return Ok(());
    }
    create_exactly(node, settings, name, &config, number).await
}

/// Completes a table that was created before its Lua conflict function was loaded: waits until a
/// library has the function, and then adds its digest to the table's policy. Until then, the
/// table's conflicts stay unresolved.
async fn bind_function(node: &Node, name: &str) {
    loop {
        let Some(table) = node.raw_table(name) else { return };
        let unbound = table.config().policy;
        if !conflict_functions::lacks_digest(&unbound) {
            return;
        }
        let mut bound = unbound.clone();
        if table.is_writable() && conflict_functions::prepare(node, name, &mut bound).await.is_ok()
        {
            // Another node may have altered the table first.
            let change = |old: TableConfig| match old.policy == unbound {
                true => TableConfig { policy: bound.clone(), ..old },
                false => old,
            };
            if let Err(error) = node.admin().alter_with(name, change).await {
                return tracing::warn!("cannot set the conflict function of table {name}: {error}");
            }
        }
        sleep(FUNCTION_POLL_INTERVAL).await;
    }
}

/// The tables from the setting `tables` that this node has not created or found yet. `SELECT` and
/// `TOMBOLO CREATE` consult the list, so that they do not take such a name or number first.
pub(crate) struct PendingTables {
    by_name: Mutex<BTreeMap<String, PendingTable>>,
}

impl PendingTables {
    pub(super) fn new(specs: &[TableSpec]) -> PendingTables {
        let entry = |spec: &TableSpec| {
            (
                spec.name().to_owned(),
                PendingTable { number: spec.number(), reason: JOINING.to_owned() },
            )
        };
        PendingTables { by_name: Mutex::new(specs.iter().map(entry).collect()) }
    }

    /// Fails with `LOADING` while a pending table has this name or this number.
    pub(crate) fn check(&self, name: &str, number: Option<u8>) -> Result<(), Failure> {
        let pending = lock(&self.by_name);
        let found = pending
            .iter()
            .find(|(key, it)| *key == name || number.is_some() && it.number == number);
        found.map_or(Ok(()), |(name, PendingTable { reason, .. })| {
            Err(Failure::Other(format!("LOADING table {name} is being created: {reason}")))
        })
    }

    /// Waits until [`PendingTables::check`] succeeds, for at most [`ADMIN_TIMEOUT`].
    pub(crate) async fn wait_for(&self, name: &str, number: Option<u8>) -> Result<(), Failure> {
        let created = async {
            while self.check(name, number).is_err() {
                sleep(TABLE_POLL_INTERVAL).await;
            }
        };
        timeout(ADMIN_TIMEOUT, created).await.or_else(|_| self.check(name, number))
    }

    /// Waits until no table is pending.
    pub(super) async fn wait_for_all(&self) {
        while !lock(&self.by_name).is_empty() {
            sleep(TABLE_POLL_INTERVAL).await;
        }
    }

    /// Removes a table from the list, because it exists or can never be created.
    pub(super) fn finish(&self, name: &str) {
        lock(&self.by_name).remove(name);
    }

    /// Records why a table is still pending, and logs each new reason.
    fn postpone(&self, name: &str, reason: String) {
        if let Some(pending) = lock(&self.by_name).get_mut(name).filter(|it| it.reason != reason) {
            tracing::info!(
                "the table {name} from the setting `tables` is not created yet: {reason}"
            );
            pending.reason = reason;
        }
    }
}

struct PendingTable {
    number: Option<u8>,
    /// The reason why the latest attempt has failed.
    reason: String,
}
