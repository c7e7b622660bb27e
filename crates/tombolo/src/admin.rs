//! Administrative operations, such as altering a table or removing a node.
//!
//! An application does not need these operations for its ordinary work. They are for the decisions
//! that a cluster leaves to its operator. Get an [`Admin`] from
//! [`Node::admin`](crate::Node::admin), on any node.
//!
//! For example, suppose that the machine of node `n3` is broken and will not come back. The other
//! nodes cannot distinguish that from a network partition, so they keep tombstones for `n3`. After
//! `node.admin().forget("n3")` on one of them, they all stop waiting for `n3`.
//!
//! | To | Use |
//! |---|---|
//! | change or drop a table | [`Admin::alter`], [`Admin::drop_table`] |
//! | decide a blocked merge after a partition | [`Admin::approve`], [`Admin::choose_side`] |
//! | preview merges before they happen | [`Admin::rehearse`] |
//! | take a node out of the cluster | [`Admin::remove`], [`Admin::forget`] |
//! | finish a rolling upgrade | [`Admin::finish_upgrade`] |
//! | revive strict tables that have lost their majority | [`Admin::recover`] |
//! | write a snapshot now | [`Admin::save`] |
//! | choose the leader | [`Admin::prefer_as_leader`] |
//! | simulate a partition | [`Admin::cut`], [`Admin::heal`] |
//!
//! `drop_table`, `choose_side` and `recover` can discard acknowledged writes, and `finish_upgrade`
//! cannot be undone. Read their documentation first.

pub use tombolo_core::AdminError;

use std::fmt;
use tombolo_core::TableConfig;

/// Administrative operations, from [`Node::admin`](crate::Node::admin). Use them to alter and drop
/// tables, to decide blocked merges, to forget and remove nodes, and to simulate a network
/// partition.
#[derive(Clone, Copy)]
pub struct Admin<'n>(pub(crate) tombolo_node::admin::Admin<'n>);

impl Admin<'_> {
    /// Changes the configuration of a table on all nodes, while the cluster runs. The kind, the
    /// encoding and a bag's secondary key cannot change, and a table cannot change to or from
    /// `strict`.
    ///
    /// Writes can continue meanwhile. Each write is handled with the configuration that was in
    /// effect on its node when it was made, so all nodes end up with the same data.
    ///
    /// Altering a strict table needs a majority of the voters, and is stored on disk like a write.
    ///
    /// # Errors
    ///
    /// [`AdminError`]. Nothing was changed, except possibly after [`AdminError::Uncertain`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a strict table may or may not have been altered.
    pub async fn alter(self, name: &str, config: TableConfig) -> Result<(), AdminError> {
        self.0.alter(name, config).await
    }

    /// Makes this node the preferred leader of its tables, until it stops. It takes precedence over
    /// all nodes that have not called this method, regardless of their names. Use it if only some
    /// nodes can execute all requests. For example, servers with a Redis port do this, because
    /// embedded nodes cannot execute Redis commands.
    pub fn prefer_as_leader(self) {
        self.0.prefer_as_leader();
    }

    /// Drops a table with all its records, on every node.
    ///
    /// A node that is down drops the table when it returns, including anything that was written
    /// there in the meantime. Existing handles of the table soon show no records, and their writes
    /// fail with [`WriteError::TableDropped`](crate::WriteError::TableDropped). Opening the table
    /// again creates a new, empty table.
    ///
    /// Dropping a strict table needs a majority of the voters, and is stored on disk like a write.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if the table does not exist, if the limit of dropped table names is reached,
    /// or if a strict table has no majority.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a strict table may or may not have been dropped.
    pub async fn drop_table(self, name: &str) -> Result<(), AdminError> {
        self.0.drop_table(name).await
    }

    /// Approves a blocked merge of `table`, so that the writes of both sides of a network partition
    /// are merged. This applies to all connected nodes. One call on either side is enough.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if the table does not exist, or has no blocked merge.
    pub fn approve(self, table: &str) -> Result<(), AdminError> {
        self.0.approve(table)
    }

    /// Ends a blocked merge of `table` by keeping the data of this node's side of the network
    /// partition. **The changes that only the other side made are discarded.**
    ///
    /// The other side's writes and deletes are reverted by ordinary writes, which the conflict logs
    /// of both sides record. Clients can continue to read and write meanwhile.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin::approve`], and [`AdminError::Siblings`].
    pub fn choose_side(self, table: &str) -> Result<(), AdminError> {
        self.0.choose_side(table)
    }

    /// Tells the cluster to stop waiting for a node that is down and will not come back. The node
    /// is removed from every node's list, and the writes that it has replicated stay. This happens
    /// automatically after [`NodeBuilder::forget_after`](crate::NodeBuilder::forget_after).
    ///
    /// Do not forget a node that may still be running on the other side of a network partition. A
    /// forgotten node that returns joins the cluster again, but keys that it wrote while it was
    /// disconnected can reappear although they were deleted.
    ///
    /// If the node is a voter for strict tables and no other node can replace it, this call also
    /// reduces the number of voters, which the automatic timeout never does. That needs a majority
    /// of the voters.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if no node has this name, if it is this node, or if the node is up. Nothing
    /// was changed.
    pub fn forget(self, name: &str) -> Result<(), AdminError> {
        self.0.forget(name)
    }

    /// Removes another node from the cluster permanently. Returns false if no node has this name.
    /// Takes at most 25 s.
    ///
    /// If the node is a voter for strict tables, it first stops being one. The strict tables
    /// continue with fewer voters, even with a single one. If the node is running, it then leaves
    /// the cluster, and stops with [`StopReason::Removed`](crate::StopReason::Removed). Finally it
    /// is [forgotten](Admin::forget). It can never start again with the same data directory.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if `name` is this node, if the remaining voters would have no majority, or if
    /// a step timed out. The message says which steps were completed. It is safe to repeat the
    /// call.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node may already be leaving. Call the method again to finish.
    pub async fn remove(self, name: &str) -> Result<bool, AdminError> {
        self.0.remove(name).await
    }

    /// Finishes a rolling upgrade, by raising the cluster's protocol version to the highest that
    /// the new release supports. **Afterwards no node can go back to the old release.**
    ///
    /// Returns the protocol version, even if there was nothing to finish. The other nodes adopt it
    /// automatically. The call blocks while the version is written to the data directory.
    ///
    /// # Errors
    ///
    /// [`AdminError::Cluster`] if this node has not joined its cluster or cannot write to its data
    /// directory, or if any node in its status has not announced the new version. That includes
    /// nodes that are down or have left.
    pub fn finish_upgrade(self) -> Result<u16, AdminError> {
        self.0.finish_upgrade()
    }

    /// Makes the strict tables available again after a majority of their voters is permanently
    /// lost. **Acknowledged writes that are missing from this node's Raft log are lost.** Do not
    /// use this method if the voters may still be running on the other side of a network partition.
    ///
    /// This node becomes the only voter, and keeps everything in its log. The other nodes copy its
    /// state, and then become voters again. Returns a message that says what may have been lost.
    ///
    /// # Errors
    ///
    /// [`AdminError::Cluster`] if the voters still have a majority, if a connected node has a
    /// longer log, or if this node has no log on its disk.
    ///
    /// # Cancel safety
    ///
    /// The operation continues if the future is dropped.
    pub async fn recover(self) -> Result<String, AdminError> {
        self.0.recover().await
    }

    /// Writes a snapshot of `table` to the data directory now. Does nothing if the node has no data
    /// directory, or if the table has not changed. A table that is
    /// [catching up](crate::Node::catching_up) is saved as readers currently see it.
    ///
    /// # Errors
    ///
    /// The I/O error. The previous snapshot is kept.
    ///
    /// # Cancel safety
    ///
    /// The operation continues if the future is dropped.
    pub async fn save(self, table: &str) -> std::io::Result<()> {
        self.0.save(table).await
    }

    /// Blocks all merges after a network partition while `on` is true, regardless of the tables'
    /// configuration. Use this to preview the merges in the [`Status`](crate::Status) before they
    /// happen.
    ///
    /// When you turn it off, the tables that are configured to merge automatically do so.
    pub fn rehearse(self, on: bool) {
        self.0.rehearse(on);
    }

    /// Simulates a network fault: closes the connection to the node `peer`, and refuses new
    /// connections with it until [`Admin::heal`].
    ///
    /// # Errors
    ///
    /// [`AdminError`] if no node has this name.
    pub fn cut(self, peer: &str) -> Result<(), AdminError> {
        self.0.cut(peer)
    }

    /// Ends all network faults that [`Admin::cut`] has simulated. Also tries to reconnect to all
    /// disconnected nodes, regardless of [`NodeBuilder::reconnect`](crate::NodeBuilder::reconnect).
    pub fn heal(self) {
        self.0.heal();
    }
}

impl fmt::Debug for Admin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}
