//! The two back ends that commit the writes of a table, and everything in which they differ.
//!
//! Suppose that a partition cuts node A off from B and C. In the `ordered` table `jobs`, A keeps
//! accepting writes, and the sides merge afterwards. In the `strict` table `locks`, A refuses them,
//! because each write needs a majority. Both tables are a `RawTable` and run the same transactions.
//! They differ in their *back end*:
//!
//! | | [`TableBackend::Merging`] | [`TableBackend::Raft`] |
//! |---|---|---|
//! | consistency modes | `eventual`, `ordered`, `zonal` | `strict` |
//! | a write commits | in the memory of one node | on the disks of a majority |
//! | peers get it | as an op, or by a sync | from the Raft log |
//! | the table is created by | the node machine | an entry of the Raft log |
//! | the code is in | `engine/` | `strict/` |
//!
//! Code outside those two folders hardly ever asks whether a table is strict. If it needs a
//! guarantee, it asks for that guarantee here, for example [`TableBackend::needs_read_barrier`]. If
//! it has work for the back end, it dispatches once, usually through `RawTable::raft_backend`.
//!
//! Invariant: a table keeps its back end for life. No alteration changes it.

use tombolo_core::TableConfig;

/// The protocol that commits and replicates the writes of a table. Returned by
/// [`RawTable::backend`](crate::RawTable::backend).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TableBackend {
    /// A write commits on one node, and concurrent writes are merged.
    #[default]
    Merging,
    /// A write commits through the Raft log. This is the back end of strict tables.
    Raft,
}

impl TableBackend {
    /// Returns the back end of a table with this configuration.
    #[inline]
    pub fn of(config: &TableConfig) -> TableBackend {
        if config.is_strict() { TableBackend::Raft } else { TableBackend::Merging }
    }

    /// Returns true if all commands take effect atomically and in one order, even during a network
    /// partition. Only then are locks safe, and sequence numbers usable as fencing tokens.
    #[inline]
    pub fn is_linearizable(self) -> bool {
        self == TableBackend::Raft
    }

    /// Returns true if a read must first call [`barrier`](crate::RawTable::barrier), which waits
    /// until this node has all acknowledged writes, like ReadIndex in Raft.
    #[inline]
    pub fn needs_read_barrier(self) -> bool {
        self == TableBackend::Raft
    }

    /// Returns true if a node that reaches no majority of the voters refuses reads and writes.
    #[inline]
    pub fn needs_majority(self) -> bool {
        self == TableBackend::Raft
    }

    /// Returns true if a write is on the disks of a majority before its reply is sent. The table's
    /// snapshot file then needs no records.
    #[inline]
    pub fn has_durable_writes(self) -> bool {
        self == TableBackend::Raft
    }

    /// Returns true if the Raft log stores the table's name, configuration and database number, so
    /// that only a log entry can create, alter, renumber or drop the table.
    #[inline]
    pub fn has_logged_catalog(self) -> bool {
        self == TableBackend::Raft
    }

    /// Returns true if keys expire by the time in the last applied Raft log entry, and not by the
    /// nodes' clocks.
    #[inline]
    pub(crate) fn uses_log_time(self) -> bool {
        self == TableBackend::Raft
    }

    /// Returns true if a write reaches the peers after its commit, as an op that they acknowledge
    /// or by a sync.
    #[inline]
    pub(crate) fn replicates_by_ops(self) -> bool {
        self == TableBackend::Merging
    }

    /// Returns true if this back end supports eviction policies. A bag, in which a key has several
    /// values, cannot have such a policy with either back end.
    #[inline]
    pub fn can_evict(self) -> bool {
        self == TableBackend::Merging
    }

    /// Returns true if one node can [pause](crate::RawTable::pause) its replica.
    #[inline]
    pub fn can_pause(self) -> bool {
        self == TableBackend::Merging
    }
}
