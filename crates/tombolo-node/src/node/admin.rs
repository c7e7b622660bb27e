//! The operations of an operator, such as altering a table, approving a merge or removing a node.
//!
//! Most operations are commands to the node machine in `tombolo-core`, which tells the peers. A
//! change to a strict table is an entry in the Raft log instead, so it needs a majority, and its
//! method is asynchronous.
//!
//! The second `impl` block assigns Redis database numbers to strict tables.

#[cfg(feature = "strict")]
use super::{CreateError, check_table};
use super::{Node, check_fields};
use crate::callback::policy::registered_name;
use crate::error::{CatalogError, WriteError};
use crate::persistence::snapshot::CatchingUp;
#[cfg(feature = "strict")]
use crate::strict::Reservation;
use crate::table::RawTable;
use std::convert::Infallible;
use tombolo_core::{AdminError, Encoding, OwnerDown, Policy, TableConfig};
use tombolo_data::Records;
#[cfg(feature = "strict")]
use tombolo_io::timer::timeout;
use tombolo_status::Latencies;

/// The administrative operations of a node. Applications use them through `tombolo::admin::Admin`,
/// which has the full documentation of the methods that both types share.
#[derive(Clone, Copy, Debug)]
pub struct Admin<'n> {
    pub(super) node: &'n Node,
}

impl<'n> Admin<'n> {
    /// Changes the configuration of a table on all nodes, while the cluster runs. The kind, the
    /// encoding and a bag's secondary key cannot change, and a table cannot change to or from
    /// `strict`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a strict table may or may not have been altered.
    pub async fn alter(self, name: &str, config: TableConfig) -> Result<(), AdminError> {
        self.alter_with(name, |_| config.clone()).await
    }

    /// Like [`Admin::alter`], but `change` computes the new configuration from the current one. For
    /// a strict table, `change` is called again if another alteration commits first.
    ///
    /// # Errors
    ///
    /// As [`Admin::alter`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have altered a strict table.
    pub async fn alter_with(
        self,
        name: &str,
        change: impl Fn(TableConfig) -> TableConfig,
    ) -> Result<(), AdminError> {
        loop {
            let table = self.latest(name).await?;
            // Read the configuration's history before the configuration itself. If another
            // alteration commits between the two reads, the history is outdated, so the Raft log
            // refuses this attempt and the loop retries.
            let versions = table.config_history();
            let old = table.config();
            let mut new = change(old.clone());
            check_fields(&new).map_err(AdminError::Field)?;
            // An application configures its typed tables without naming their encoding.
            if table.is_typed() {
                new.encoding = Encoding::Typed;
            }
            let restricts_collections = old.takes_collections() && !new.takes_collections();
            if restricts_collections && !table.records().collections().is_empty() {
                return Err(AdminError::Collections(name.to_owned()));
            }
            if new.owner_down != old.owner_down && table.with_core(|it| it.has_leases()) {
                return Err(AdminError::Leases(name.to_owned()));
            }
            if old.owner_down == OwnerDown::Keep && new.owner_down == OwnerDown::Hide {
                old.check_alteration(name, &new)?;
                self.check_owners_are_up(&table)?;
            }
            let Some(raft) = table.raft_backend() else {
                let name = table.original_name();
                return self.node.engine().command(|node, now| node.alter(now, name, new));
            };
            old.check_alteration(name, &new)?;
            if old == new {
                return Ok(());
            }
            let versions =
                versions.after(&old).ok_or_else(|| AdminError::TooOften(name.to_owned()))?;
            if raft.alter(&table, new, versions, self.node.ack.1).await? {
                return Ok(());
            }
        }
    }

    /// Fails if the owner of any record in the table is a process that is not up. This is checked
    /// before the table is altered to `owner_down=hide`.
    ///
    /// For example, node A writes `x` to a table with `owner_down=keep`, and restarts. `x` still
    /// belongs to A's earlier process, so an alteration to `owner_down=hide` would delete `x`.
    fn check_owners_are_up(self, table: &RawTable) -> Result<(), AdminError> {
        let up = self.node.engine().machine().lock().liveness().up();
        match table.peek_core(|core| core.records_of_absent_owners(&up)) {
            0 => Ok(()),
            records => Err(AdminError::AbsentOwners { table: table.name().to_owned(), records }),
        }
    }

    /// Returns the name of the conflict resolver or version function that `policy` needs, if no
    /// known node has registered that function. Known nodes are this node and all nodes that it has
    /// been linked with. Returns `None` if the function exists, or if the policy needs none.
    pub fn missing_function(self, policy: &Policy) -> Option<&str> {
        let engine = self.node.engine();
        let name = registered_name(policy)?;
        // Nodes announce their functions in the handshake. But a function that is part of a typed
        // table's `Definition` is registered later, when the table opens. So also look for a table
        // that already uses the function.
        let is_in_use = |table: &RawTable| {
            registered_name(&table.config().policy) == Some(name)
                && !table.resolution_passes().is_function_missing()
        };
        let is_known =
            engine.membership().has_function(name) || self.node.raw_tables().iter().any(is_in_use);
        (!is_known).then_some(name)
    }

    /// Looks up a table. For a strict table, waits until this node has applied all changes that
    /// were acknowledged before the call.
    async fn latest(self, name: &str) -> Result<RawTable, AdminError> {
        self.node.wait_until_table_known(Some(name)).await.map_err(AdminError::NoMajority)?;
        loop {
            let table =
                self.node.raw_table(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
            match table.barrier(self.node.ack.1).await {
                Err(WriteError::TableDropped) => {}
                passed => {
                    return passed.map(|()| table).map_err(|it| CatalogError::from(it).into());
                }
            }
        }
    }

    /// Returns the name under which the node machine knows the table `name`. The two differ only if
    /// a strict table has taken the table's name: users then see the table `orders` as
    /// `orders~shadowed`.
    fn original_name(self, name: &str) -> String {
        let table = self.node.raw_table(name);
        table.as_ref().map_or(name, |table| table.original_name()).to_owned()
    }

    /// Tells the node how many bytes the system allows its process to use. A large removal needs
    /// memory before it frees any, so it may then briefly exceed the node's own memory limit, while
    /// staying below `bytes`. By default, it cannot exceed the node's limit in this way.
    pub fn set_granted_memory(self, bytes: u64) {
        self.node.engine().tables().memory().set_granted(bytes);
    }

    /// Makes this node the preferred leader of its tables, until it stops. It takes precedence over
    /// all nodes that have not called this method, regardless of their names. Use it if only some
    /// nodes can execute all requests. For example, servers with a Redis port do this, because
    /// embedded nodes cannot execute Redis commands.
    pub fn prefer_as_leader(self) {
        let prefer = |node: &mut tombolo_core::Node<_>, now| Ok(node.prefer_as_leader(now));
        let Ok::<_, Infallible>(()) = self.node.engine().command(prefer);
    }

    /// Makes this node [ready](Node::wait_for_ready) only once it serves the table `name`, which
    /// need not exist yet. Otherwise, readiness ignores tables that are created after the node has
    /// joined. Call this before the first health check can arrive.
    pub fn require_table(self, name: &str) {
        self.node.engine().tables().require(name);
    }

    /// Undoes [`Admin::require_table`], for a table that will not be created after all.
    pub fn waive_table(self, name: &str) {
        self.node.engine().tables().unrequire(name);
    }

    /// Drops a table with all its records, on every node.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a strict table may or may not have been dropped.
    pub async fn drop_table(self, name: &str) -> Result<(), AdminError> {
        let table = self.latest(name).await?;
        let Some(raft) = table.raft_backend() else {
            let name = table.original_name();
            return self.node.engine().command(|node, _| node.drop_table(name));
        };
        match raft.drop_table(&table, self.node.ack.1).await? {
            true => Ok(()),
            false => Err(AdminError::NoTable(name.to_owned())),
        }
    }

    /// Approves a blocked merge of `table`, so that the writes of both sides of a network partition
    /// are merged. A merge is *blocked* if both sides wrote to the table, and its configuration
    /// says to wait for an operator. The approval applies to all connected nodes, so one call on
    /// either side is enough.
    pub fn approve(self, table: &str) -> Result<(), AdminError> {
        self.node.engine().command(|node, now| node.approve(now, &self.original_name(table)))
    }

    /// Ends a blocked merge of `table`, in which the two sides of a healed network partition keep
    /// separate data until an operator decides. The data of this node's side is kept. **The changes
    /// that only the other side made are discarded.**
    pub fn choose_side(self, table: &str) -> Result<(), AdminError> {
        if let Some(raw) = self.node.raw_table(table).filter(|it| it.rules().has_function) {
            let keys = raw.peek_core(|core| core.keys_with_siblings());
            if let Some(key) =
                keys.iter().find(|it| raw.records().conflict(it, raw.now()).is_some())
            {
                return Err(AdminError::Siblings(raw.key_text(key)));
            }
        }
        self.node.engine().command(|node, now| node.choose(now, &self.original_name(table)))
    }

    /// Tells the cluster to stop waiting for a node that is down and will not come back. The node
    /// is removed from every node's list, and the writes that it has replicated stay. This happens
    /// automatically after [`NodeBuilder::forget_after`](crate::NodeBuilder::forget_after).
    pub fn forget(self, name: &str) -> Result<(), AdminError> {
        let forgotten = self.node.engine().command(|node, _| node.forget(name));
        // Even a node that the membership no longer lists, because `forget_after` has passed, may
        // still be a Raft voter. So take away its vote in that case too.
        let is_absent = matches!(forgotten, Ok(()) | Err(AdminError::UnknownNode { .. }));
        if is_absent && self.node.handle.strict.dismiss(name) { Ok(()) } else { forgotten }
    }

    /// Removes another node from the cluster permanently. Returns false if no node has this name.
    /// Takes at most 25 s.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node may already be leaving. Call the method again to finish.
    pub async fn remove(self, name: &str) -> Result<bool, AdminError> {
        self.node.remove_other(name).await
    }

    /// Finishes a rolling upgrade, by raising the cluster's protocol version to the highest that
    /// the new release supports. **Afterwards no node can go back to the old release.**
    pub fn finish_upgrade(self) -> Result<u16, AdminError> {
        let engine = self.node.engine();
        engine.upgrade().finish(engine.machine(), engine.links()).map_err(AdminError::Cluster)
    }

    /// Makes the strict tables available again after a majority of their voters is permanently
    /// lost. **Acknowledged writes that are missing from this node's Raft log are lost.** Do not
    /// use this method if the voters may still be running on the other side of a network partition.
    ///
    /// # Cancel safety
    ///
    /// The operation continues if the future is dropped.
    pub async fn recover(self) -> Result<String, AdminError> {
        self.node.handle.strict.recover().await.map_err(AdminError::Cluster)
    }

    /// Writes a snapshot of `table` to the data directory now. Does nothing if the node has no data
    /// directory, or if the table has not changed. A table that is [catching up](Node::catching_up)
    /// is saved as readers currently see it.
    ///
    /// # Cancel safety
    ///
    /// The operation continues if the future is dropped.
    pub async fn save(self, table: &str) -> std::io::Result<()> {
        let Some(manager) = &self.node.snapshots else { return Ok(()) };
        let table = table.to_owned();
        manager
            .save_if(self.node.engine(), CatchingUp::Save, move |found| found.name() == table)
            .await
    }

    /// Blocks all merges after a network partition while `on` is true, regardless of the tables'
    /// configuration. Use this to preview the merges in the [`Status`](crate::Status) before they
    /// happen.
    pub fn rehearse(self, on: bool) {
        let rehearse = |node: &mut tombolo_core::Node<_>, now| Ok(node.rehearse(now, on));
        let Ok::<_, Infallible>(()) = self.node.engine().command(rehearse);
    }

    /// Simulates a network fault: closes the connection to the node `peer`, and refuses new
    /// connections with it until [`Admin::heal`].
    pub fn cut(self, peer: &str) -> Result<(), AdminError> {
        let known = self.node.other_nodes_where(|_| true);
        if !known.iter().any(|name| name == peer) {
            return Err(AdminError::UnknownNode { name: peer.to_owned(), known });
        }
        self.node.engine().cut(peer);
        Ok(())
    }

    /// Returns the latencies of applying remote writes, from their arrival until local readers see
    /// them. Writes that arrived together are counted once.
    pub fn apply_latencies(self) -> &'n Latencies {
        self.node.engine().links().applied()
    }

    /// Ends all network faults that [`Admin::cut`] has simulated. Also tries to reconnect to all
    /// disconnected nodes, regardless of [`NodeBuilder::reconnect`](crate::NodeBuilder::reconnect).
    pub fn heal(self) {
        let engine = self.node.engine();
        engine.admission().gate().heal();
        let Ok(()) = engine.command(|node, now| Ok::<_, Infallible>(node.reconnect(now)));
    }
}

/// Assigns Redis database numbers to strict tables.
///
/// A Redis client chooses a table with `SELECT 7`. All nodes must agree whether 7 means a strict
/// table. Otherwise node A could commit writes to the strict table, while node B creates an
/// ordinary table `db7` for its own clients.
///
/// The Raft log therefore stores the numbers. Before a number is assigned, [`Admin::reserve`] makes
/// every node stop creating tables under it. No reservation is needed if the number is *promised*,
/// which means that all nodes were configured to keep it for strict tables
/// ([`Admin::is_promised_strict`]).
#[cfg(feature = "strict")]
impl Admin<'_> {
    /// Returns the name of the strict table with this database number, if there is one.
    pub fn strict_table_of(self, number: u8) -> Option<String> {
        self.node.handle.strict.table_of_number(number)
    }

    /// Returns a reason if the number may belong to a strict table that this node does not know
    /// yet. The node must then not give its clients any other table under that number.
    pub fn may_be_strict(self, number: u8) -> Option<String> {
        self.node.handle.strict.why_number_unknown(number)
    }

    /// Returns true if a peer has reported that the number belongs to a strict table. This node
    /// must then not serve even an existing table under that number. For example, a restore can
    /// leave an ordinary table `db7` beside the strict database 7.
    pub fn is_reported_strict(self, number: u8) -> bool {
        self.node.handle.strict.is_number_hinted(number)
    }

    /// Returns true if the number needs no reservation, because this node and all nodes that it has
    /// met have [promised](crate::NodeBuilder::strict_numbers) to keep it for a strict table.
    pub fn is_promised_strict(self, number: u8) -> bool {
        let mut names = self.node.other_nodes_where(|_| true);
        names.push(self.node.name().to_owned());
        !names.iter().any(|name| self.node.engine().membership().lacks_strict_number(name, number))
    }

    /// Reserves a database number for a strict table, so that no node gives the number to another
    /// table. [`Admin::may_be_strict`] returns a reason on every node until the reservation is used
    /// or dropped. After the call, this node knows all tables that the other nodes had before the
    /// reservation, so the caller can check that the number is unused.
    ///
    /// # Errors
    ///
    /// [`CreateError::NoMajority`] if there is no majority, and also if just one node is
    /// unreachable, because every node must confirm the reservation. A node that has shut down
    /// cleanly need not confirm, because it will consult the Raft log when it returns.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the number is free again within 20 s.
    pub async fn reserve(self, number: u8) -> Result<Reservation, CreateError> {
        self.prepare().await?;
        Ok(self.node.handle.strict.reserve(number, self.node.ack.1).await?)
    }

    /// Creates a strict table unless it exists, and assigns it the Redis database number `number`,
    /// in one entry of the Raft log. The number must come with a reservation from
    /// [`Admin::reserve`], unless all nodes have [promised](Admin::is_promised_strict) to keep it
    /// for a strict table.
    ///
    /// # Errors
    ///
    /// As `Node::open`; [`CreateError::Strict`] if the number is taken.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, either the table exists and has the number, or nothing was
    /// changed.
    ///
    /// # Panics
    ///
    /// If `config` is not that of a strict table.
    pub async fn create_strict(
        self,
        name: &str,
        config: &TableConfig,
        number: Option<(u8, Option<Reservation>)>,
    ) -> Result<(), CreateError> {
        assert!(config.is_strict(), "the log creates only strict tables");
        check_table(name, config)?;
        self.prepare().await?;
        Ok(self.node.handle.strict.create(name, config, number, self.node.ack.1).await?)
    }

    /// Assigns a Redis database number to an existing strict table. The number needs a reservation,
    /// as in [`Admin::create_strict`].
    ///
    /// # Errors
    ///
    /// As [`Admin::create_strict`]. [`CreateError::NoMajority`] also means that the table was
    /// dropped meanwhile.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have given the number.
    pub async fn give_number(
        self,
        table: &RawTable,
        number: (u8, Option<Reservation>),
    ) -> Result<(), CreateError> {
        Ok(self.node.handle.strict.give_number(table, number, self.node.ack.1).await?)
    }

    /// Drops a strict table, and so frees its number, unless the table has had a write. The log
    /// orders the drop with all writes, so no acknowledged write is lost. A table that was written
    /// stays, which is not an error.
    ///
    /// # Errors
    ///
    /// [`CreateError::NoMajority`] or [`CreateError::Uncertain`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have dropped the table.
    pub async fn drop_unwritten(self, table: &RawTable) -> Result<(), CreateError> {
        Ok(self.node.handle.strict.drop_unwritten(table, self.node.ack.1).await?)
    }

    async fn prepare(self) -> Result<(), CreateError> {
        let late = |_| Err(CreateError::NoMajority(self.node.missing().join("; ")));
        timeout(self.node.ack.1, self.node.prepare_strict()).await.unwrap_or_else(late)
    }

    /// Waits until the list of strict tables and their database numbers has changed. The list has a
    /// version, which starts at 0. Pass the last version that you have seen as `known`; the call
    /// returns the new version.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn strict_tables_changed(self, known: u64) -> u64 {
        self.node.handle.strict.changed(known).await
    }
}
