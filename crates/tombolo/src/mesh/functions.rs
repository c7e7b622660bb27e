//! What the two nodes of a link have told each other about their conflict functions.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use tombolo_core::TableId;

/// The tables whose conflict function each end of a link has. Both lists begin empty, so a cluster
/// without conflict functions sends nothing. They end with the link.
#[derive(Default)]
pub(crate) struct LinkFunctions {
    /// The list that this node has last sent.
    sent: Mutex<Vec<TableId>>,
    /// The list that the peer has last sent.
    received: Mutex<BTreeSet<TableId>>,
}

impl LinkFunctions {
    /// Notes the present list of this node. Returns true if the list must be sent to the peer.
    pub(super) fn update_own(&self, tables: &[TableId]) -> bool {
        let mut sent = self.sent.lock();
        let has_changed = *sent != tables;
        if has_changed {
            *sent = tables.to_vec();
        }
        has_changed
    }

    /// Replaces the list of the peer.
    pub(crate) fn receive(&self, tables: Vec<TableId>) {
        *self.received.lock() = tables.into_iter().collect();
    }

    /// Returns true if the peer has the conflict function of a table.
    pub(crate) fn peer_has(&self, table: TableId) -> bool {
        self.received.lock().contains(&table)
    }
}
