//! Peers whose links keep breaking: no writer waits for them until they have caught up.
//!
//! A peer is *doubted* from the second break of its link on; a link that lasts a minute resets the
//! count. If no other peer is linked, writers wait again as soon as one doubted peer has caught up,
//! because some other node must have their writes.
//!
//! A network path may pass small packets and drop large ones. A link over such a path comes up, and
//! breaks at the first large record, again and again. Each time all writers would wait for the
//! peer.
//!
//! Writers do wait for a doubted peer whose last link ended in silence, as after a pause of its
//! process. They would skip another silence soon, and its clients expect to see all writes.

use super::links::Links;
use crate::id::{Incarnation, NodeId};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

/// The link history of each peer, by name.
#[derive(Debug)]
pub(super) struct Paths {
    /// The shortest pause between two dials.
    redial: u64,
    /// Longest time for which writers ignore a peer that has caught up. A link that lasts this long
    /// resets the count of breaks.
    steady_after: u64,
    paths: BTreeMap<String, Path>,
}

/// The link history of one peer.
#[derive(Debug)]
struct Path {
    peer: Incarnation,
    linked: Millis,
    lost: Option<Millis>,
    /// Number of links that broke and were followed by another.
    breaks: u32,
    /// The time until which writers do not wait for the peer, even if the peer has caught up.
    doubted_until: Option<Millis>,
    /// True if the peer was silent when its last link ended.
    was_silent: bool,
}

impl Path {
    fn is_skipped(&self) -> bool {
        self.doubted_until.is_some() && !self.was_silent
    }
}

impl Paths {
    pub(super) fn new(redial: u64, steady_after: u64) -> Paths {
        Paths { redial, steady_after, paths: BTreeMap::new() }
    }

    /// Notes a new link. Returns true if links to the same process broke so often that writers
    /// should not wait for the peer.
    pub(super) fn linked(&mut self, id: &NodeId, now: Millis) -> bool {
        let peer = id.incarnation();
        // The breaks of an earlier process say nothing about the path: the process may have
        // crashed.
        let mut path = match self.paths.remove(&id.name) {
            Some(path) if path.peer == peer => path,
            _ => Path {
                peer,
                linked: now,
                lost: None,
                breaks: 0,
                doubted_until: None,
                was_silent: false,
            },
        };
        // A link that is replaced by another one at once does not count as broken.
        let broke = path.lost.take().is_some_and(|lost| 2 * now.since(lost) >= self.redial);
        path.linked = now;
        path.breaks = path.breaks.saturating_add(u32::from(broke));
        // Tolerate a single break: most links that broke once work when they are up again.
        let doubted = broke && path.breaks >= 2;
        if doubted {
            path.doubted_until = Some(now.plus(self.pause(path.breaks)));
        }
        self.paths.insert(id.name.clone(), path);
        doubted
    }

    /// Minimum time for which writers do not wait for a peer. The time doubles with each break.
    fn pause(&self, breaks: u32) -> u64 {
        // By default 2 s after the second break, then 4 s, 8 s, up to a minute.
        let doublings = breaks.saturating_sub(2).min(16);
        ((20 * self.redial) << doublings).min(self.steady_after)
    }

    pub(super) fn unlinked(&mut self, id: &NodeId, now: Millis, was_silent: bool) {
        if let Some(path) = self.paths.get_mut(&id.name) {
            path.was_silent = was_silent;
            path.lost = Some(now);
            if now.since(path.linked) >= self.steady_after {
                path.breaks = 0;
            }
        }
    }

    /// Resets the counts of breaks, so that no path is blamed for a pause of this process.
    pub(super) fn forgive(&mut self) {
        self.paths.values_mut().for_each(|path| path.breaks = 0);
    }

    pub(super) fn forget(&mut self, id: &NodeId) {
        self.paths.remove(&id.name);
    }

    /// The peers whose links keep breaking.
    pub(super) fn doubted(&self) -> BTreeSet<Incarnation> {
        let doubted = self.paths.values().filter(|path| path.doubted_until.is_some());
        doubted.map(|path| path.peer).collect()
    }

    /// The doubted peers that no writer waits for.
    pub(super) fn skipped(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.paths.values().filter(|path| path.is_skipped()).map(|path| path.peer)
    }

    /// The names of the peers that no writer waits for, and how often their links broke.
    pub(super) fn breaks_of_doubted(&self) -> impl Iterator<Item = (&str, u32)> {
        let doubted = self.paths.iter().filter(|(_, path)| path.is_skipped());
        doubted.map(|(name, path)| (name.as_str(), path.breaks))
    }

    /// Ends the doubt of the peers that have caught up. Returns true if there were any.
    pub(super) fn trust(
        &mut self,
        now: Millis,
        links: &Links,
        has_caught_up: impl Fn(Incarnation) -> bool,
    ) -> bool {
        let mut trusts = false;
        let doubted = self.doubted();
        // If all peers are doubted, skip the delay: a write that waits for no peer is lost if this
        // process is killed.
        let all_doubted = links.peers().all(|peer| doubted.contains(&peer));
        for path in self.paths.values_mut() {
            let due = path.doubted_until.is_some_and(|until| all_doubted || until <= now);
            if due && path.lost.is_none() && has_caught_up(path.peer) {
                path.doubted_until = None;
                trusts = true;
            }
        }
        trusts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn a_peer_whose_links_keep_breaking_is_doubted_for_longer_each_time() {
        let peer = NodeId { name: "b".to_string(), started: 1 };
        let mut paths = Paths::new(100, 60_000);
        let mut now = Millis(0);
        assert!(!paths.linked(&peer, now) && paths.doubted().is_empty());
        paths.unlinked(&peer, now.plus(5_000), false);
        now = now.plus(5_100);
        assert!(!paths.linked(&peer, now) && paths.doubted().is_empty(), "it broke once");
        for pause in [2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000] {
            paths.unlinked(&peer, now.plus(5_000), false);
            now = now.plus(5_100);
            assert!(paths.linked(&peer, now) && paths.doubted().contains(&peer.incarnation()));
            assert_eq!(paths.paths["b"].doubted_until, Some(now.plus(pause)));
        }
        paths.unlinked(&peer, now.plus(60_000), false);
        now = now.plus(60_100);
        assert!(!paths.linked(&peer, now), "the last link was steady");
        let newer = NodeId { started: 2, ..peer };
        assert!(!paths.linked(&newer, now.plus(100)), "its process ended, not its path");
    }

    #[test]
    fn writers_wait_for_a_doubted_peer_whose_last_link_ended_in_silence() {
        let peer = NodeId { name: "b".to_string(), started: 1 };
        let mut paths = Paths::new(100, 60_000);
        paths.linked(&peer, Millis(0));
        for (lost, was_silent, skipped) in [(1_000, false, 0), (2_000, true, 0), (3_000, false, 1)]
        {
            paths.unlinked(&peer, Millis(lost), was_silent);
            paths.linked(&peer, Millis(lost + 500));
            assert_eq!(paths.skipped().count(), skipped);
        }
    }

    #[test]
    fn a_link_that_another_one_replaces_did_not_break() {
        let peer = NodeId { name: "b".to_string(), started: 1 };
        let mut paths = Paths::new(100, 60_000);
        paths.linked(&peer, Millis(0));
        paths.unlinked(&peer, Millis(3), false);
        assert!(!paths.linked(&peer, Millis(3)));
    }
}
