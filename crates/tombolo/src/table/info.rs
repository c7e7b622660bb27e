//! Facts about a table: declaration, size, and the nodes that have it.

use super::RawTable;
use tombolo_core::{Incarnation, Kind, Policy, TableConfig};
use tombolo_status::PauseStatus;

/// Declaration and size of a table, and the nodes that have it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TableInfo {
    /// Name of the table.
    pub name: String,
    /// Kind of the table: set, ordered set or bag.
    pub kind: Kind,
    /// Policy for concurrent writes.
    pub policy: Policy,
    /// The whole declaration.
    pub declaration: TableConfig,
    /// Number of keys that hold a value.
    pub records: usize,
    /// Bytes of all keys and values, and about 40 more for each record.
    pub bytes: usize,
    /// Names of the linked nodes that also have the table.
    pub other_nodes: Vec<String>,
    /// Nodes among `other_nodes` that the table is synced with, by name.
    pub joined: Vec<String>,
    /// Name of the leader of this node's island.
    pub leader: String,
    /// True if the table takes writes on this node.
    pub writable: bool,
    /// Pause of the table on this node, if there is one.
    pub paused: Option<PauseStatus>,
}

impl RawTable {
    /// Returns true if the declaration has changed since the table was created.
    pub fn was_altered(&self) -> bool {
        self.epochs().current() > 0
    }

    /// Returns true if this node knows of a write to the table, even if all its records are gone
    /// again. The result never changes back to false. Alterations are not writes.
    pub fn was_written(&self) -> bool {
        // The first test takes no lock.
        self.records().bytes() > 0 || self.peek(|table| !table.seen().is_empty())
    }

    /// Returns the declaration, size and peers of the table.
    pub fn info(&self) -> TableInfo {
        let view = self.engine().view_of(self);
        let leader = self.engine().driver().lock().leader_name().to_owned();
        let (carried, missing) =
            view.map(|view| (view.carried_by, view.missing)).unwrap_or_default();
        let joined: Vec<Incarnation> =
            carried.iter().filter(|peer| !missing.contains(peer)).copied().collect();
        let declaration = self.declaration();
        TableInfo {
            name: self.name().to_owned(),
            kind: declaration.kind,
            policy: declaration.policy.clone(),
            declaration,
            records: self.len(),
            bytes: self.records().bytes(),
            other_nodes: self.engine().mesh().names(&carried),
            joined: self.engine().mesh().names(&joined),
            leader,
            writable: self.is_writable(),
            paused: self.turnstile().status(),
        }
    }
}
