//! The settings of a node: its identity, the intervals of its background work, and the conditions
//! under which it *bootstraps*, which means that it starts a new cluster.

use crate::id::NodeId;
use crate::timeouts::LivenessTimeouts;
use alloc::string::String;

/// The identity of a node, and its intervals and timeouts. All times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This process.
    pub id: NodeId,
    /// The address at which other nodes can dial this node.
    pub address: String,
    /// The node's site. Nodes without one have the empty name, and form one site.
    pub site: String,
    /// The interval at which changes of `seen` are reported to the peers. Default: 100 ms.
    pub report_interval: u64,
    /// If a peer's reports show for this long that it has a write which this node lacks, the node
    /// requests a sync. Default: 1 s.
    ///
    /// Two replicas that have seen the same writes, but whose checksums keep differing, sync after
    /// five times this interval.
    pub sync_interval: u64,
    /// The time without a message after which a sync is requested again. Default: 5 s.
    pub sync_timeout: u64,
    /// The time for which a node may be down before it is removed from the membership list, so that
    /// writes become stable without it. Default: 1 h.
    pub forget_after: u64,
    /// The first and the longest pause between two dials of an address. Default: 100 ms and 3 s.
    pub redial: (u64, u64),
    /// A fixed pause that replaces `redial` for a peer whose link was lost. With `u64::MAX`, such a
    /// peer is not dialled. Default: none.
    pub reconnect: Option<u64>,
    /// The time for which a starting node tries its known addresses, before it begins its initial
    /// syncs with the peers that are linked by then. A new table waits equally long for each linked
    /// peer to say that it has the table too. Default: 1.5 s.
    pub startup_timeout: u64,
    /// Limits the penalty of a *flapping* peer, whose links keep breaking. Writers do not wait for
    /// such a peer during a penalty time, which doubles with each break, up to this limit. A link
    /// that lasts this long resets the count of breaks. Default: 1 min.
    pub flap_reset_after: u64,
    /// The conditions under which the node starts a new cluster if it finds none.
    pub bootstrap: BootstrapRule,
    /// The largest difference between two clocks that still counts as correct. Default: 1 s.
    pub max_drift: u64,
    /// The interval between two measurements of a peer's clock. Default: 1 s.
    pub clock_interval: u64,
    /// The timeouts of failure detection.
    pub timeouts: LivenessTimeouts,
}

impl Settings {
    /// Returns the default settings for the process `id`, which is reachable at `address`.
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
            bootstrap: BootstrapRule::default(),
            max_drift: 1_000,
            clock_interval: 1_000,
            timeouts: LivenessTimeouts::default(),
        }
    }
}

/// The conditions under which a node that finds no cluster *bootstraps*, which means that it starts
/// a new cluster. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct BootstrapRule {
    /// If true, the node starts a new cluster as soon as every known address was tried once, even
    /// without a response, unless an address leads to a node that has joined. Default: false.
    pub at_once: bool,
    /// If set, the node starts a new cluster only when this many new nodes are linked, itself
    /// included. A node that serves its site from its snapshots during a partition does not wait
    /// for this number. Default: none.
    pub expect: Option<usize>,
    /// The *bootstrap timeout*: the node bootstraps once it has found no process at any known
    /// address for this long. `None` means never. A site that restarts from its snapshots during a
    /// partition waits equally long. Default: 30 s.
    pub after: Option<u64>,
    /// A shorter timeout that replaces `after` for an address whose port is closed, because that
    /// shows that no node runs there. Default: 3 s.
    pub after_closed: u64,
}

impl Default for BootstrapRule {
    fn default() -> BootstrapRule {
        BootstrapRule { at_once: false, expect: None, after: Some(30_000), after_closed: 3_000 }
    }
}
