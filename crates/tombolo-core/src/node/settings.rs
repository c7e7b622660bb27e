//! The settings of a node.

use crate::id::NodeId;
use crate::timeouts::LivenessTimeouts;
use alloc::string::String;

/// Identity of a node, and its intervals and time limits in milliseconds.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This process.
    pub id: NodeId,
    /// The address where others can dial it.
    pub address: String,
    /// The site in which it stands. Nodes without one have the empty name, and form one site.
    pub site: String,
    /// Interval of the reports of `seen` to the peers, if it changed.
    pub report_interval: u64,
    /// Time for which a peer may be known to have an event that this node lacks, before a sync
    /// although no gap was met. Tables that differ although they have seen the same are compared
    /// after five times that.
    pub sync_interval: u64,
    /// After how much silence an open sync is asked for again.
    pub sync_timeout: u64,
    /// Milliseconds for which a member may be down before it is forgotten.
    pub forget_after: u64,
    /// The first and the longest pause between two attempts to dial an address.
    pub redial: (u64, u64),
    /// A fixed pause in place of `redial`, for the address of a peer whose link was lost. With
    /// `u64::MAX` the address is not dialled.
    pub reconnect: Option<u64>,
    /// The time in which a node that starts tries the addresses that it knows, before it is filled
    /// by the peers that are linked by then. A new table waits as long for the declaration of each
    /// linked peer.
    pub startup_timeout: u64,
    /// Longest time for which writers do not wait for a peer whose links keep breaking, after it
    /// has caught up. It ends early once a link has lasted as long.
    pub flap_reset_after: u64,
    /// The conditions on which the node begins a cluster if it finds none.
    pub begin: BootstrapRule,
    /// By how much right clocks may differ.
    pub max_drift: u64,
    /// The pause between two measurements of a peer's clock.
    pub clock_interval: u64,
    /// The timeouts of failure detection.
    pub timeouts: LivenessTimeouts,
}

impl Settings {
    /// The defaults for a node that `id` names and `address` reaches.
    pub fn new(id: NodeId, address: String) -> Settings {
        Settings {
            id,
            address,
            site: String::new(),
            report_interval: 100,
            sync_interval: 1_000,
            sync_timeout: 5_000,
            forget_after: 3_600_000,
            redial: (100, 3_000),
            reconnect: None,
            startup_timeout: 1_500,
            flap_reset_after: 60_000,
            begin: BootstrapRule::default(),
            max_drift: 1_000,
            clock_interval: 1_000,
            timeouts: LivenessTimeouts::default(),
        }
    }
}

/// The conditions on which a node that finds no cluster begins one. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct BootstrapRule {
    /// Begins a cluster as soon as every known address was tried once, even without an answer. Does
    /// not begin one if an address leads to a node that has joined.
    pub at_once: bool,
    /// Begins a cluster only when this many nodes that have not joined are linked, this node
    /// included. It does not hold up a site that restarts from its snapshots.
    pub expect: Option<usize>,
    /// Begins a cluster after no process has answered at any known address for this long; `None`
    /// for never. This *bootstrap timeout* also applies to a site that restarts from its snapshots.
    pub after: Option<u64>,
    /// The waiting time before beginning a cluster, for addresses that refuse connections.
    pub after_closed: u64,
}

impl Default for BootstrapRule {
    fn default() -> BootstrapRule {
        BootstrapRule { at_once: false, expect: None, after: Some(30_000), after_closed: 3_000 }
    }
}
