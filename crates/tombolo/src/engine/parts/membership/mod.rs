//! The other members as this node sees them: up or down, how fresh their data is, and whether
//! enough of them are there.

mod down_history;
mod freshness;
pub(crate) mod presence;
mod protocol;

use crate::engine::parts::driver::Driver;
use crate::engine::parts::links::Links;
use crate::engine::parts::tables::Tables;
use crate::mesh::handshake::Local;
use crate::mesh::link::Link;
use crate::swim::{Swim, Token};
use down_history::DownHistory;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Instant;
use tombolo_platform::random;

/// Timers that the membership protocol has requested.
pub(in crate::engine) type Timers = UnboundedReceiver<(Instant, Token)>;

/// Size of the cluster according to the settings.
#[derive(Clone, Copy)]
pub(crate) struct Expected {
    /// Number of nodes that the cluster has at least. Any discovery implies a second node.
    pub(crate) least: usize,
    /// Number of nodes that the settings name: `expect`, or else the addresses to join.
    pub(crate) named: usize,
}

/// The membership protocol, and what this node concludes about the other members.
pub(crate) struct Membership {
    swim: Mutex<Swim>,
    swim_timers: UnboundedSender<(Instant, Token)>,
    /// History of the nodes that went down, with the reasons.
    down_history: DownHistory,
    expected: Expected,
    /// See [`Admin::is_blank`](crate::Admin::is_blank).
    is_blank: AtomicBool,
    /// True if this node had no majority when the program last asked.
    was_cut_off: AtomicBool,
    /// The time at which the program last asked how old the data is.
    freshness_read: AtomicU64,
}

impl Membership {
    /// `is_blank` is true if the node starts with an empty data directory.
    pub(in crate::engine) fn new(
        local: &Local,
        links: &Links,
        expected: Expected,
        is_blank: bool,
    ) -> (Membership, Timers) {
        assert!(
            (1..=expected.least).contains(&expected.named),
            "a cluster has the nodes that are named"
        );
        let (swim_timers, timers) = unbounded_channel();
        let swim = Swim::new(&local.id, &local.address, links.detector().swim(), random());
        let membership = Membership {
            swim: Mutex::new(swim),
            swim_timers,
            down_history: DownHistory::default(),
            expected,
            is_blank: AtomicBool::new(is_blank && expected.least > 1),
            was_cut_off: AtomicBool::new(false),
            freshness_read: AtomicU64::new(0),
        };
        (membership, timers)
    }

    pub(crate) fn expected(&self) -> Expected {
        self.expected
    }

    pub(crate) fn downs(&self) -> &DownHistory {
        &self.down_history
    }

    /// Tells the membership protocol that a link was removed.
    pub(in crate::engine) fn unlinked(&self, links: &Links, link: &Link) {
        assert!(link.closed.is_cancelled(), "a link is closed before the protocol learns of it");
        // A newer process of this name may be linked already, and the membership protocol knows
        // links by name.
        if links.mesh().named(&link.peer.name).is_none() {
            self.swim.lock().unlinked(&link.peer.name);
        }
    }

    /// Returns true while the node is blank. That ends once it is synced with a majority.
    pub(crate) fn check_blank(&self, driver: &Driver, links: &Links) -> bool {
        let has_majority = || 2 * (1 + links.mesh().links().len()) > self.expected.least;
        if self.is_blank.load(Relaxed) && has_majority() {
            let views = driver.lock().table_views();
            self.is_blank.fetch_and(views.iter().any(|view| !view.missing.is_empty()), Relaxed);
        }
        self.is_blank.load(Relaxed)
    }

    /// Returns the absent ones among the sorted `members`, if the rest are no majority. See
    /// [`Node::lacks_majority`](crate::Node::lacks_majority).
    pub(crate) fn absent_majority<'m>(
        &self,
        tables: &Tables,
        driver: &Driver,
        links: &Links,
        me: &str,
        members: &'m [String],
    ) -> Option<Vec<&'m str>> {
        let mut present: Vec<String> = if self.was_cut_off.load(Relaxed) {
            let peers = self.watch_freshness(driver, links, &tables.synced()).members;
            let synced = peers.into_iter().filter(|peer| peer.reachable && peer.age.is_some());
            synced.map(|peer| peer.node).collect()
        } else {
            links.mesh().links().iter().map(|link| link.peer.name.clone()).collect()
        };
        present.push(me.to_owned());
        let absent: Vec<&str> =
            members.iter().filter(|name| !present.contains(name)).map(String::as_str).collect();
        let is_minority = 2 * absent.len() > members.len()
            || 2 * absent.len() == members.len() && absent[0] == members[0];
        self.was_cut_off.store(is_minority, Relaxed);
        is_minority.then_some(absent)
    }
}
