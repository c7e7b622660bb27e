//! Link-state routing: each process announces its links, and finds the shortest paths by itself.

use super::envelope::Head;
use crate::mesh::link::Link;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Largest number of processes that a node keeps anything for.
pub(super) const PROCESSES: usize = 4_096;

/// The way to a process.
pub(super) struct Route {
    /// The link of the first hop.
    pub(super) link: Arc<Link>,
    /// All processes on the way, with both ends.
    pub(super) path: Vec<u64>,
}

impl PartialEq for Route {
    fn eq(&self, other: &Route) -> bool {
        Arc::ptr_eq(&self.link, &other.link) && self.path == other.path
    }
}

/// The links of a process.
#[derive(Default)]
struct Links {
    version: u64,
    to: Vec<u64>,
}

impl Links {
    fn send(&self, of: u64, link: &Link) {
        let head = Head::Links { of, version: self.version, to: self.to[..].into() };
        link.topics.push_message(|out| head.encode(out, &[]));
    }
}

struct Neighbour {
    link: Arc<Link>,
    /// The versions of the links of other processes that this node has passed on.
    told: BTreeMap<u64, u64>,
}

/// The links of the cluster, as far as this node knows them. The caller flushes what it queues.
pub(super) struct Routes {
    me: u64,
    own: Links,
    others: BTreeMap<u64, Links>,
    neighbours: BTreeMap<u64, Neighbour>,
    /// True if links have changed since the last call of [`Routes::changed`].
    is_stale: bool,
    /// The processes in reach, if links have changed since the last call of [`Routes::pass_on`].
    untold: Option<Vec<u64>>,
}

impl Routes {
    pub(super) fn new(me: u64) -> Routes {
        Routes {
            me,
            own: Links::default(),
            others: BTreeMap::new(),
            neighbours: BTreeMap::new(),
            is_stale: false,
            untold: None,
        }
    }

    pub(super) fn linked(&mut self, link: &Arc<Link>) {
        let peer = link.incarnation.0;
        let neighbour = Neighbour { link: Arc::clone(link), told: BTreeMap::new() };
        if self.neighbours.insert(peer, neighbour).is_none() {
            self.own.to.push(peer);
        }
        self.announce();
    }

    pub(super) fn unlinked(&mut self, peer: u64) {
        self.neighbours.remove(&peer);
        self.own.to.retain(|other| *other != peer);
        self.announce();
    }

    /// Removes all links, because the node has ended.
    pub(super) fn end(&mut self) {
        *self = Routes { is_stale: true, ..Routes::new(self.me) };
    }

    fn announce(&mut self) {
        self.own.version += 1;
        self.neighbours.values().for_each(|neighbour| self.own.send(self.me, &neighbour.link));
        self.is_stale = true;
    }

    /// Takes in the links of another process.
    pub(super) fn learn(&mut self, of: u64, version: u64, to: Vec<u64>) {
        let has_room = self.others.len() < PROCESSES;
        let is_news = self.others.get(&of).map_or(has_room, |known| known.version < version);
        if is_news && to.len() <= PROCESSES {
            self.others.insert(of, Links { version, to });
            self.is_stale = true;
        }
    }

    /// Forgets a process. One that `is_in_reach` keeps its links, and gets its route anew.
    pub(super) fn forget(&mut self, process: u64, is_in_reach: bool) {
        if !is_in_reach {
            self.others.remove(&process);
        }
        self.is_stale = true;
    }

    /// Returns a shortest route to each process in reach, if links have changed.
    pub(super) fn changed(&mut self) -> Option<BTreeMap<u64, Route>> {
        if !std::mem::take(&mut self.is_stale) {
            return None;
        }
        let mut routes = BTreeMap::new();
        for (peer, Neighbour { link, .. }) in &self.neighbours {
            routes.insert(*peer, Route { link: Arc::clone(link), path: vec![self.me, *peer] });
        }
        let mut open: VecDeque<u64> = routes.keys().copied().collect();
        while let Some(near) = open.pop_front() {
            for far in self.others.get(&near).into_iter().flat_map(|links| &links.to) {
                if *far != self.me && !routes.contains_key(far) && routes.len() < PROCESSES {
                    let Route { link, path } = &routes[&near];
                    let path = [&path[..], &[*far]].concat();
                    routes.insert(*far, Route { link: Arc::clone(link), path });
                    open.push_back(*far);
                }
            }
        }
        self.untold = Some(routes.keys().copied().collect());
        Some(routes)
    }

    /// Sends each neighbour the links of the processes that it is not linked with. In a whole
    /// cluster there are none.
    pub(super) fn pass_on(&mut self) {
        let Some(in_reach) = self.untold.take() else { return };
        for (peer, Neighbour { link, told }) in &mut self.neighbours {
            // The neighbour forgets a process that is out of reach.
            told.retain(|of, _| in_reach.contains(of));
            for (of, links) in in_reach.iter().filter_map(|of| self.others.get_key_value(of)) {
                let hears_itself = of == peer || links.to.contains(peer);
                if !hears_itself && told.insert(*of, links.version) != Some(links.version) {
                    links.send(*of, link);
                }
            }
        }
    }
}
