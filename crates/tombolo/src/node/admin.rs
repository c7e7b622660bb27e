//! Administrative operations.

use super::{Node, check_fields};
use crate::callback::policy::registered_name;
use crate::model::error::WriteError;
use crate::model::unchanged::Unchanged;
use crate::snapshot::CatchingUp;
use crate::table::RawTable;
use std::convert::Infallible;
use tombolo_core::Policy;
use tombolo_core::{AdminError, Encoding, OwnerDown, TableConfig};
use tombolo_data::Records;
use tombolo_status::Latencies;

/// Administrative operations, from [`Node::admin`]. They alter and drop tables, decide how tables
/// that were held apart merge, forget members, and simulate a network split.
#[derive(Clone, Copy, Debug)]
pub struct Admin<'n> {
    pub(super) node: &'n Node,
}

impl<'n> Admin<'n> {
    /// Alters the declaration of a table while the cluster runs: everything except its kind and
    /// its encoding. A typed table stays typed.
    ///
    /// A write is merged under the declaration that its node knew when it made the write. This
    /// holds on every node, in whatever order the writes arrive.
    ///
    /// # Errors
    ///
    /// [`AdminError`]. Nothing is changed then, except after [`AdminError::Uncertain`]. A strict
    /// table needs a majority, and its alteration is on disk like a write.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have altered a strict table.
    pub async fn alter(self, name: &str, declaration: TableConfig) -> Result<(), AdminError> {
        self.alter_with(name, |_| declaration.clone()).await
    }

    /// Alters a table as [`Admin::alter`] does, to the declaration that `change` makes of its
    /// present one. For a strict table it is called again if another alteration comes first.
    ///
    /// # Errors
    ///
    /// As [`Admin::alter`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have altered a strict table.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) async fn alter_with(
        self,
        name: &str,
        change: impl Fn(TableConfig) -> TableConfig,
    ) -> Result<(), AdminError> {
        loop {
            let table = self.latest(name).await?;
            // Read first: an alteration in between must be noticed.
            let epochs = table.epochs();
            let old = table.declaration();
            let mut new = change(old.clone());
            check_fields(&new).map_err(AdminError::Field)?;
            // A program declares its typed tables without naming their encoding.
            if table.is_typed() {
                new.encoding = Encoding::Typed;
            }
            let restricts_collections = old.takes_collections() && !new.takes_collections()
                || old.shows_collections() && !new.shows_collections();
            if restricts_collections && !table.records().collections().is_empty() {
                return Err(AdminError::Collections(name.to_owned()));
            }
            if new.owner_down != old.owner_down && table.with(|it| it.has_leases()) {
                return Err(AdminError::Leases(name.to_owned()));
            }
            if old.owner_down == OwnerDown::Keep && new.owner_down == OwnerDown::Hide {
                old.check_alteration(name, &new)?;
                self.check_owners_are_up(&table)?;
            }
            if !table.is_strict() {
                let name = table.declared_name();
                return self.node.engine().command(|node, now| node.alter(now, name, new));
            }
            old.check_alteration(name, &new)?;
            if old == new {
                return Ok(());
            }
            let epochs = epochs.after(&old).ok_or_else(|| AdminError::TooOften(name.to_owned()))?;
            if self.node.handle.strict.alter(&table, new, epochs, self.node.ack.1).await? {
                return Ok(());
            }
        }
    }

    /// Fails if a record of the table belongs to a process that is not up.
    ///
    /// For example, node A writes `x` to a table with `owner_down=keep`, and restarts. `x` still
    /// belongs to A's earlier process, so an alteration to `owner_down=hide` would delete `x`.
    fn check_owners_are_up(self, table: &RawTable) -> Result<(), AdminError> {
        let up = self.node.engine().driver().lock().liveness().up();
        match table.peek(|machine| machine.records_of_absent_owners(&up)) {
            0 => Ok(()),
            records => Err(AdminError::AbsentOwners { table: table.name().to_owned(), records }),
        }
    }

    /// Returns the name of the resolver or version function of a policy, if no member that this
    /// node has met has registered it.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn missing_function(self, policy: &Policy) -> Option<&str> {
        let engine = self.node.engine();
        let name = registered_name(policy)?;
        // A definition brings its function, and declares its table with it.
        let is_in_use = |table: &RawTable| {
            registered_name(&table.declaration().policy) == Some(name)
                && !table.judging().is_function_missing()
        };
        let is_known =
            engine.membership().has_function(name) || self.node.raw_tables().iter().any(is_in_use);
        (!is_known).then_some(name)
    }

    /// Looks up a table. A strict one has all changes that were acknowledged before.
    async fn latest(self, name: &str) -> Result<RawTable, AdminError> {
        self.node.look_up(Some(name)).await.map_err(AdminError::NoMajority)?;
        loop {
            let table =
                self.node.raw_table(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
            match table.barrier(self.node.ack.1).await {
                Err(WriteError::TableDropped) => {}
                passed => return passed.map(|()| table).map_err(|it| Unchanged::from(it).into()),
            }
        }
    }

    /// Returns the name by which the node machine knows a table.
    fn declared_name(self, name: &str) -> String {
        let table = self.node.raw_table(name);
        table.as_ref().map_or(name, |table| table.declared_name()).to_owned()
    }

    /// Tells the node how many bytes the system grants to its process. Long calls that remove data
    /// may then borrow what the memory limit leaves of them. By default nothing is borrowed.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn set_granted_memory(self, bytes: u64) {
        self.node.engine().tables().memory().set_granted(bytes);
    }

    /// Makes this node lead its tables before every node that has not called this, whatever their
    /// names. Call it on the nodes that have procedures which others lack. It lasts until the node
    /// ends.
    pub fn prefer_as_leader(self) {
        let prefer = |node: &mut tombolo_core::Node<_>, now| Ok(node.prefer_as_leader(now));
        let Ok::<_, Infallible>(()) = self.node.engine().command(prefer);
    }

    /// Makes this node [ready](Node::wait_for_ready) only once it serves the table `name`, which
    /// need not exist yet. Without this, a table that is created after the node has joined does not
    /// count. Call it before a health check can ask.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn require_table(self, name: &str) {
        self.node.engine().tables().require(name);
    }

    /// Undoes [`Admin::require_table`], for a table that will not be created after all.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn waive_table(self, name: &str) {
        self.node.engine().tables().waive(name);
    }

    /// Drops a table with all its records, on every node. A node that is down drops it when it
    /// comes back, with whatever was written there. Handles of the table soon show no records, and
    /// their writes fail with [`WriteError::TableDropped`](crate::WriteError::TableDropped).
    /// Opening the table again creates a new, empty one.
    ///
    /// # Errors
    ///
    /// [`AdminError`]: there is no such table, or too many others were dropped. A strict table
    /// needs a majority, and its drop is on disk like a write.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have dropped a strict table.
    pub async fn drop_table(self, name: &str) -> Result<(), AdminError> {
        let table = self.latest(name).await?;
        if !table.is_strict() {
            let name = table.declared_name();
            return self.node.engine().command(|node, _| node.drop_table(name));
        }
        match self.node.handle.strict.drop_table(&table, self.node.ack.1).await? {
            true => Ok(()),
            false => Err(AdminError::NoTable(name.to_owned())),
        }
    }

    /// Approves the merge of a table with the copies of all linked nodes from which it is held
    /// apart. One call is enough, on either side.
    ///
    /// # Errors
    ///
    /// [`AdminError`]: there is no such table, or it is not held apart from any other node's.
    pub fn approve(self, table: &str) -> Result<(), AdminError> {
        self.node.engine().command(|node, now| node.approve(now, &self.declared_name(table)))
    }

    /// Merges a table that is held apart from other nodes, and keeps the content of this node's
    /// side.
    ///
    /// The other island takes over this content. Ordinary writes overrule what it wrote or deleted
    /// alone, and the conflict ledgers of both sides record that. Clients can go on reading and
    /// writing.
    ///
    /// # Errors
    ///
    /// As [`Admin::approve`], and [`AdminError::Siblings`].
    pub fn choose_side(self, table: &str) -> Result<(), AdminError> {
        if let Some(raw) = self.node.raw_table(table).filter(|it| it.rules().has_function) {
            let keys = raw.peek(|machine| machine.keys_with_siblings());
            if let Some(key) =
                keys.iter().find(|it| raw.records().conflict(it, raw.now()).is_some())
            {
                return Err(AdminError::Siblings(raw.key_text(key)));
            }
        }
        self.node.engine().command(|node, now| node.choose(now, &self.declared_name(table)))
    }

    /// Forgets a member that is down and will not come back: on every node it is no longer a
    /// member, and nothing waits for it. Its writes stay. This happens by itself after
    /// [`NodeBuilder::forget_after`](crate::NodeBuilder::forget_after). A process of that name that
    /// does come back is a member again.
    ///
    /// Unlike the time, this call also takes the member's vote if it has no successor. That needs a
    /// majority of the voters.
    ///
    /// # Errors
    ///
    /// [`AdminError`]: there is no such member, it is this node, or it is up. Nothing is changed.
    pub fn forget(self, name: &str) -> Result<(), AdminError> {
        let forgotten = self.node.engine().command(|node, _| node.forget(name));
        // A voter outlasts the member that the time has forgotten.
        let is_absent = matches!(forgotten, Ok(()) | Err(AdminError::UnknownNode { .. }));
        if is_absent && self.node.handle.strict.dismiss(name) { Ok(()) } else { forgotten }
    }

    /// Takes another node out of the cluster for good. It loses its vote first, so that the strict
    /// tables go on with fewer voters, down to one. If it runs, it then leaves, and stops with
    /// [`StopReason::Removed`](crate::StopReason::Removed). At last it is forgotten. It never
    /// starts again with its data directory. Returns false if there is no such node. Takes 25 s at
    /// most.
    ///
    /// # Errors
    ///
    /// [`AdminError`]: it is this node, the other voters would have no majority, or a step has
    /// taken too long. The text says which steps were made. The call may be repeated.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the node may be leaving. Call it again.
    pub async fn remove(self, name: &str) -> Result<bool, AdminError> {
        self.node.remove_other(name).await
    }

    /// Finishes a rolling upgrade: raises the level of the cluster to the highest version of the
    /// protocol that the new release speaks. No node can go back to the old release afterwards.
    /// Returns the level, also if there was nothing to finish. The other nodes learn it over their
    /// links. Blocks while the level is written to the data directory.
    ///
    /// # Errors
    ///
    /// [`AdminError::Cluster`]: a member in this node's status, even one that is down or has left,
    /// has not announced the new version, or this node has not joined, or cannot write.
    pub fn finish_upgrade(self) -> Result<u16, AdminError> {
        let engine = self.node.engine();
        engine.upgrade().finish(engine.driver(), engine.links()).map_err(AdminError::Cluster)
    }

    /// Recovers the strict tables after a majority of their voters is lost for good. This node
    /// becomes the only voter, with all that its log has. The other nodes take its state, and vote
    /// again. Returns a text that says what may be lost.
    ///
    /// # Errors
    ///
    /// [`AdminError::Cluster`]: the group has a majority, a linked node has a longer log, or this
    /// node has none on its disk.
    ///
    /// # Cancel safety
    ///
    /// The work goes on if the call is dropped.
    pub async fn recover(self) -> Result<String, AdminError> {
        self.node.handle.strict.recover().await.map_err(AdminError::Cluster)
    }

    /// Writes the snapshot of a table to the data directory now, if the node has one, and the table
    /// has changed. A table that is [catching up](Node::catching_up) is saved as readers see it.
    ///
    /// # Errors
    ///
    /// The error of the disk. The previous snapshot stays.
    ///
    /// # Cancel safety
    ///
    /// The work goes on if the call is dropped.
    pub async fn save(self, table: &str) -> std::io::Result<()> {
        let Some(keeper) = &self.node.snapshots else { return Ok(()) };
        let table = table.to_owned();
        keeper
            .save_if(self.node.engine(), CatchingUp::Save, move |found| found.name() == table)
            .await
    }

    /// Starts or ends a drill in which every table is held apart from islands that return, whatever
    /// its declaration says. [`Status`](crate::Status) then previews each merge before it happens.
    /// The end of the drill merges the tables that are declared to merge by themselves.
    pub fn rehearse(self, on: bool) {
        let rehearse = |node: &mut tombolo_core::Node<_>, now| Ok(node.rehearse(now, on));
        let Ok::<_, Infallible>(()) = self.node.engine().command(rehearse);
    }

    /// Starts a drill: ends the link with the member `peer`, and refuses new links with it until
    /// [`Admin::heal`].
    ///
    /// # Errors
    ///
    /// [`AdminError`] if there is no such member.
    pub fn cut(self, peer: &str) -> Result<(), AdminError> {
        let known = self.node.other_members(|_| true);
        if !known.iter().any(|name| name == peer) {
            return Err(AdminError::UnknownNode { name: peer.to_owned(), known });
        }
        self.node.engine().cut(peer);
        Ok(())
    }

    /// Returns the latencies of applying remote writes, from their arrival until local readers see
    /// them. Writes that arrived together are counted once.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn apply_latencies(self) -> &'n Latencies {
        self.node.engine().links().applied()
    }

    /// Allows links again with all members that [`Admin::cut`] has cut off. Dials the lost
    /// members, whatever [`reconnect`](crate::NodeBuilder::reconnect) says.
    pub fn heal(self) {
        let engine = self.node.engine();
        engine.admission().gate().heal();
        let Ok(()) = engine.command(|node, now| Ok::<_, Infallible>(node.reconnect(now)));
    }
}
