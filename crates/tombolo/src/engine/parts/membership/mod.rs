//! What follows from the states of the members: how fresh their data is, whether enough of them are
//! linked, and the history of those that went down. The states themselves are kept by
//! [`Liveness`](tombolo_core::Liveness).

mod down_history;
mod freshness;
pub(crate) mod presence;

use crate::engine::parts::driver::Driver;
use crate::engine::parts::links::Links;
use crate::engine::parts::tables::Tables;
use crate::engine::parts::tables::registry::Host;
use crate::mesh::handshake::Local;
use crate::mesh::profile::Profile;
use down_history::DownHistory;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::Notify;
use tombolo_core::Node;

/// Size of the cluster according to the settings.
#[derive(Clone, Copy)]
pub(crate) struct Expected {
    /// Number of nodes that the cluster has at least. Any discovery implies a second node.
    pub(crate) least: usize,
    /// Number of nodes that the settings name: `expect`, or else the addresses to join.
    pub(crate) named: usize,
}

/// The knowledge of its cluster with which a process starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Past {
    /// The operator has said that there is no cluster yet.
    None,
    /// The data directory is empty, and may have been lost.
    Lost,
    /// The node may have missed changes since its last snapshots, or keeps none.
    Outdated,
}

/// What this node concludes about the other members.
pub(crate) struct Membership {
    /// History of the nodes that went down, with the reasons.
    down_history: DownHistory,
    expected: Expected,
    past: Past,
    /// True until this node has met enough of its cluster to know all tables.
    is_unsure: AtomicBool,
    /// True if this node has restarted its site from its snapshots, and has not met a majority of
    /// its cluster since.
    has_restarted_site: AtomicBool,
    /// The profiles of this node and of the members that it has been linked with, by name.
    profiles: Mutex<BTreeMap<String, Profile>>,
    /// The sites of those, and of the members that an earlier process has been linked with.
    sites: Mutex<BTreeMap<String, String>>,
    /// True if this node had no majority when the program last asked.
    was_cut_off: AtomicBool,
    /// Wakes its waiters when writers have stopped waiting for a peer.
    peer_lost: Notify,
    /// The time at which the program last asked how old the data is.
    freshness_read: AtomicU64,
}

impl Membership {
    pub(in crate::engine) fn new(local: &Local, expected: Expected, past: Past) -> Membership {
        assert!(
            (1..=expected.least).contains(&expected.named),
            "a cluster has the nodes that are named"
        );
        Membership {
            down_history: DownHistory::default(),
            expected,
            past,
            is_unsure: AtomicBool::new(past != Past::None),
            has_restarted_site: AtomicBool::new(false),
            profiles: Mutex::new([(local.id.name.clone(), local.profile.clone())].into()),
            sites: Mutex::new([(local.id.name.clone(), local.profile.site().to_owned())].into()),
            was_cut_off: AtomicBool::new(false),
            peer_lost: Notify::new(),
            freshness_read: AtomicU64::new(0),
        }
    }

    pub(crate) fn expected(&self) -> Expected {
        self.expected
    }

    pub(crate) fn downs(&self) -> &DownHistory {
        &self.down_history
    }

    /// Returns true if the last profile of this node or of another member has a function.
    pub(crate) fn has_function(&self, name: &str) -> bool {
        self.profiles.lock().values().any(|it| it.functions.contains(&Profile::number_of(name)))
    }

    pub(crate) fn profiles(&self) -> BTreeMap<String, Profile> {
        self.profiles.lock().clone()
    }

    pub(in crate::engine) fn set_profile(&self, name: &str, profile: Option<Profile>) {
        match &profile {
            Some(profile) => self.sites.lock().insert(name.to_owned(), profile.site().to_owned()),
            None => self.sites.lock().remove(name),
        };
        let mut profiles = self.profiles.lock();
        profiles.remove(name);
        profiles.extend(profile.map(|profile| (name.to_owned(), profile)));
    }

    /// Returns the sites of this node and of the members that it has been linked with, by name.
    pub(crate) fn sites(&self) -> BTreeMap<String, String> {
        self.sites.lock().clone()
    }

    /// Takes the sites that an earlier process has known, unless this one knows better.
    pub(crate) fn restore_sites<'s>(&self, saved: impl Iterator<Item = (&'s str, &'s str)>) {
        let mut sites = self.sites.lock();
        saved.for_each(|(name, site)| _ = sites.entry(name.to_owned()).or_insert(site.to_owned()));
    }

    #[cfg(feature = "strict")]
    pub(crate) fn zones(&self) -> BTreeMap<String, String> {
        let profiles = self.profiles.lock();
        profiles.iter().filter_map(|(name, it)| Some((name.clone(), it.zone.clone()?))).collect()
    }

    /// Returns true if the last profile of a member says that it can keep a log. Such a node may
    /// return after its goodbye, and trust what its disk knows of the cluster.
    #[cfg(feature = "strict")]
    pub(crate) fn can_keep_log(&self, name: &str) -> bool {
        self.profiles.lock().get(name).is_some_and(|it| it.can_keep_log)
    }

    /// Returns true if the last profile of a member lacks a number.
    #[cfg(feature = "strict")]
    pub(crate) fn may_give_away(&self, name: &str, number: u8) -> bool {
        self.profiles.lock().get(name).is_some_and(|it| !it.strict_numbers.contains(&number))
    }

    pub(in crate::engine) fn note_site_restart(&self) {
        self.has_restarted_site.store(true, Relaxed);
    }

    /// Returns true if this node has restarted its site, and has not met a majority of its cluster
    /// since. Its list of members may then lack nodes that run: for example, the snapshot of the
    /// node that was stopped last says that all others have left.
    ///
    /// Closed ports do not end this doubt, because a firewall may be rejecting the connections.
    pub(crate) fn may_lack_members(&self, driver: &Driver) -> bool {
        if !self.has_restarted_site.load(Relaxed) {
            return false;
        }
        let has_majority = self.is_linked_with_most(&driver.lock_for(None));
        if !has_majority || self.check_unsure(driver) {
            return true;
        }
        self.has_restarted_site.store(false, Relaxed);
        false
    }

    /// Returns true if this node and its linked peers are more than half of the members, and of the
    /// nodes that the settings expect.
    fn is_linked_with_most(&self, node: &Node<Host>) -> bool {
        let all = self.expected.least.max(1 + node.members().awaited().len());
        2 * (1 + node.liveness().linked().count()) > all
    }

    /// Returns true while the cluster may have tables that this node has not heard of. That ends
    /// once it is synced with a majority, or with all nodes that run unless its disk may be lost.
    pub(crate) fn check_unsure(&self, driver: &Driver) -> bool {
        if !self.is_unsure.load(Relaxed) {
            return false;
        }
        let node = driver.lock();
        let has_majority = self.is_linked_with_most(&node);
        let has_all = self.past == Past::Outdated && !node.may_miss_nodes();
        let is_unsure = !has_majority && !has_all
            || node.table_views().iter().any(|view| !view.missing.is_empty());
        self.is_unsure.store(is_unsure, Relaxed);
        is_unsure
    }

    /// Makes [`Membership::absent_majority`] count only peers that are synced.
    pub(crate) fn note_cut_off(&self) {
        self.was_cut_off.store(true, Relaxed);
    }

    /// Returns the signal that a peer has become unresponsive, or that its link has ended.
    pub(crate) fn peer_lost(&self) -> &Notify {
        &self.peer_lost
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
        let mut present: Vec<String> = {
            let node = driver.lock_for(None);
            let awaited = node.liveness().awaited();
            let own_side = awaited.filter(|peer| !node.is_on_other_side(peer.incarnation()));
            // A remote peer goes on counting for the side that has kept its majority.
            let was_cut_off = self.was_cut_off.load(Relaxed);
            own_side
                .filter(|peer| !(was_cut_off && node.is_between_sides(peer.incarnation())))
                .map(|peer| peer.name.clone())
                .collect()
        };
        if links.mesh().has_ended() {
            // A node that has stopped no longer tells its failure detector that links end.
            present.clear();
        } else if self.was_cut_off.load(Relaxed) {
            let peers = self.watch_freshness(driver, links, &tables.synced()).nodes;
            let synced = peers.iter().filter(|peer| peer.reachable && peer.age.is_some());
            present.retain(|name| synced.clone().any(|peer| peer.node == *name));
        }
        present.push(me.to_owned());
        let absent: Vec<&str> =
            members.iter().filter(|name| !present.contains(name)).map(String::as_str).collect();
        let is_minority = 2 * absent.len() > members.len()
            || 2 * absent.len() == members.len() && absent[0] == members[0];
        self.was_cut_off.store(is_minority, Relaxed);
        is_minority.then_some(absent)
    }
}
