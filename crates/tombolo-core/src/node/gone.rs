//! Members that are gone: processes that ended, and members that are forgotten.

use super::{Effect, Met, Node, Notice, Tables};
use crate::id::NodeId;
use crate::members::{Evidence, ForgetError, Member};
use crate::time::Millis;
use alloc::string::String;
use alloc::vec::Vec;

impl<T: Tables> Node<T> {
    /// Forgets a member that is down, on all nodes.
    ///
    /// # Errors
    ///
    /// [`ForgetError`]: the member is unknown, is this node, or is up.
    pub fn forget(&mut self, name: &str) -> Result<Vec<Effect>, ForgetError> {
        self.members.forget(name)?;
        self.members_changed();
        self.tell_members();
        Ok(core::mem::take(&mut self.effects))
    }

    /// Records what a dial attempt revealed about the member that is expected at `address`.
    pub(super) fn on_probed(&mut self, now: Millis, address: &str, met: &Met) {
        match met {
            Met::Node(peer) => self.members.occupied(address, peer),
            Met::Process => self.members.probed(address, Evidence::Answered),
            Met::Closed | Met::Stranger => self.members.probed(address, Evidence::Refused),
            // Packets may be lost on the way, so silence proves nothing.
            Met::Silence => return,
        }
        self.judge_members(now);
    }

    /// Declares members down if their port refuses connections, and forgets those that have been
    /// down for long enough.
    pub(super) fn judge_members(&mut self, now: Millis) {
        if self.members.judge(now) {
            self.states_changed();
        }
        if self.members.forget_old(self.settings.forget_after, now) {
            self.members_changed();
        }
    }

    /// Handles a process that is no longer a member and has no successor.
    pub(super) fn note_forgotten(&mut self, node: NodeId) {
        self.dials.forget(&node);
        self.paths.forget(&node);
        self.effects.push(Effect::Notice(Notice::Forgotten { node }));
    }
}

/// The peer's own entry in the member list from its handshake.
pub(super) fn itself(peer: &NodeId, members: &[Member]) -> Member {
    let said = members.iter().find(|member| member.id == *peer);
    said.cloned().unwrap_or_else(|| unheard(peer.clone(), String::new()))
}

/// A member that is known by its name and address only.
pub(super) fn unheard(id: NodeId, address: String) -> Member {
    Member { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 0 }
}
