//! Leaving the cluster without losing writes that no other node has.
//!
//! A node may have such writes after a split, until the other nodes have synced with it.

use super::{Effect, Node, Tables};
use crate::clock::VersionVector;
use crate::id::TableId;
use crate::members::MemberState;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The `seen` of each table when the node began to leave, for the tables that no peer is known to
/// have caught up with.
pub type Unshared = BTreeMap<TableId, VersionVector>;

impl<T: Tables> Node<T> {
    /// Announces that this node leaves: the peers stop waiting for it, and do not count it as down.
    pub fn leave(&mut self) -> Vec<Effect> {
        self.members.leave();
        // The next tick hands the leadership over.
        self.wake_all();
        self.tell_members();
        core::mem::take(&mut self.effects)
    }

    /// The `seen` of every open table, for [`Node::drop_shared`].
    ///
    /// Call this only once: while other nodes write, no peer's report ever covers the latest
    /// `seen`.
    pub fn unshared(&self) -> Unshared {
        let open = self.tables.iter().filter(|(_, state)| state.writable);
        open.map(|(id, _)| (*id, self.host.with(*id, |table| table.seen()))).collect()
    }

    /// Removes from `unshared` the tables that a linked peer has caught up with, and those that no
    /// other node replicates. The remaining tables have writes that would be lost with this node.
    pub fn drop_shared(&self, unshared: &mut Unshared) {
        if self.links.is_empty() {
            // A link that broke may be up again in a moment.
            let is_up = self.members.others().any(|known| known.state == MemberState::Up);
            unshared.retain(|_, _| is_up);
            return;
        }
        unshared.retain(|id, seen| {
            let Some(state) = self.tables.get(id) else { return false };
            self.links.keys().any(|peer| !state.is_apart_from(*peer))
                && !self.host.with(*id, |table| table.is_shared(seen))
        });
    }
}
