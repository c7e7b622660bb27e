//! Identity of a member in the membership protocol.

use serde::{Deserialize, Serialize};
use tombolo_core::NodeId;

/// One process, and the number of times that it returned after being declared down.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The node's name. The protocol uses it as the address, so that a name has one member.
    pub(crate) name: String,
    /// The start time of the process; see [`NodeId`].
    pub(crate) started: u64,
    /// The address at which the process can be dialled.
    pub(crate) address: String,
    /// Number of returns. The protocol never revives a member that is down. So a living process
    /// that was declared down returns under a new identity.
    pub(crate) bump: u32,
}

impl Identity {
    /// Creates the identity of a process that has just started.
    pub(crate) fn new(id: &NodeId, address: &str) -> Identity {
        Identity {
            name: id.name.clone(),
            started: id.started,
            address: address.to_string(),
            bump: 0,
        }
    }

    /// Returns the id of the process, which is the same after each return.
    pub(crate) fn id(&self) -> NodeId {
        NodeId { name: self.name.clone(), started: self.started }
    }
}

impl foca::Identity for Identity {
    type Addr = String;

    fn renew(&self) -> Option<Identity> {
        let bump = self.bump.checked_add(1)?;
        Some(Identity { bump, ..self.clone() })
    }

    fn addr(&self) -> String {
        self.name.clone()
    }

    fn win_addr_conflict(&self, adversary: &Identity) -> bool {
        // The latest process of a name wins, and of one process its latest return.
        (self.started, self.bump) > (adversary.started, adversary.bump)
    }
}
