//! Rolling upgrades: which protocol version the cluster writes, and which releases its members run.
//!
//! During a rolling upgrade two releases run in one cluster. Suppose that the old release speaks
//! version 17, and the new one speaks 17 and 18. If an upgraded node wrote version 18 at once, the
//! other nodes could not read its messages, and the node could not go back to the old release.
//!
//! Each node therefore reads every version of its release, but writes only one, the *level*. The
//! level stays 17 until the operator runs `tombolo upgrade finish` on some node. That node checks
//! that every member has announced version 18, and raises its own level. The other nodes follow
//! when they learn of the higher level over a link, so they need not change at the same moment.
//!
//! Invariants:
//!
//! - The level only grows, and is always a version that this release speaks.
//! - A new level is saved in the data directory before the node writes anything at that level.
//! - A node without files starts at the lowest version of its release, so joining a cluster never
//!   raises the level of that cluster.

use crate::blocking::block_in_place;
use crate::driver::Driver;
use crate::links::Links;
use crate::transport::handshake::HandshakeConfig;
use crate::transport::link::Link;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::{Acquire, Release as Publish};
use tombolo_core::{Incarnation, JoinState, MembershipList, NodeEntry};
use tombolo_platform::disk;
use tombolo_wire::{Release, Releases};

/// Name of this release.
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Name of the file in the data directory that has the level, as a decimal number.
pub(crate) const FILE: &str = "level";

/// State of a node for upgrades.
pub(crate) struct Upgrade {
    me: Incarnation,
    /// The level, which the handshakes read too.
    protocol: Arc<AtomicU16>,
    /// The protocol versions of this release.
    speaks: RangeInclusive<u16>,
    /// Releases of the other members. A process never changes its release.
    releases: Mutex<BTreeMap<Incarnation, Release>>,
    /// The data directory. The lock is held while the level is raised.
    dir: Mutex<Option<PathBuf>>,
}

impl Upgrade {
    pub(crate) fn new(local: &HandshakeConfig) -> Upgrade {
        let protocol = Arc::clone(&local.protocol);
        assert!(
            local.speaks.contains(&protocol.load(Acquire)),
            "a node starts at a level that it speaks"
        );
        Upgrade {
            me: local.id.incarnation(),
            protocol,
            speaks: local.speaks.clone(),
            releases: Mutex::default(),
            dir: Mutex::default(),
        }
    }

    /// Returns the version of the protocol that this node writes.
    pub(crate) fn protocol(&self) -> u16 {
        self.protocol.load(Acquire)
    }

    /// Keeps the level in the data directory from now on.
    pub(crate) fn keep_protocol_in(&self, dir: PathBuf) {
        *self.dir.lock() = Some(dir);
    }

    /// Writes the file `level` again if it is missing, for example because the data directory was
    /// emptied while the node ran. The next start would otherwise take the new snapshots for those
    /// of an old release. Blocks.
    pub(crate) fn replace_missing_file(&self) -> io::Result<()> {
        let dir = self.dir.lock();
        let lacking = dir.as_deref().filter(|dir| !disk::exists(&dir.join(FILE)));
        lacking.map_or(Ok(()), |dir| save_protocol(dir, self.protocol()))
    }

    /// Adopts the level of a peer, if that is higher than the level of this node.
    pub(crate) fn follow(&self, links: &Links, protocol: u16) {
        if let Err(error) = self.raise(links, protocol) {
            tracing::error!("{error}");
        }
    }

    /// Returns the release of a member, if this node has heard of it.
    pub(crate) fn release_of(&self, process: Incarnation) -> Option<Release> {
        if process == self.me {
            let name = RELEASE.to_owned();
            return Some(Release {
                name,
                lowest: *self.speaks.start(),
                highest: *self.speaks.end(),
            });
        }
        self.releases.lock().get(&process).cloned()
    }

    /// Returns the members that the status lists, this node first. Until the level is the highest,
    /// that includes those which left before this node started: they may return with any release.
    pub(crate) fn listed(&self, nodes: &MembershipList) -> Vec<NodeEntry> {
        let mut all: Vec<_> = [nodes.me()].into_iter().chain(nodes.others()).cloned().collect();
        if self.protocol() < *self.speaks.end() {
            all.extend(nodes.departed());
        }
        all
    }

    /// Tells a peer the level, and all releases that this node knows.
    pub(crate) fn send_releases(&self, link: &Link) {
        let mut processes: Vec<_> = self.releases.lock().clone().into_iter().collect();
        processes.extend(self.release_of(self.me).map(|release| (self.me, release)));
        let releases = Releases { protocol: self.protocol(), processes };
        link.control().push_message(|out| tombolo_wire::encode_releases(out, &releases));
        link.flush_control();
    }

    /// Takes in the level and the releases that a peer has told.
    pub(crate) fn on_releases(
        &self,
        driver: &Driver,
        links: &Links,
        link: &Link,
        received: Releases,
    ) {
        let node = driver.lock();
        let nodes = node.nodes().others().map(|known| known.node.id.incarnation());
        let mut wanted: BTreeSet<Incarnation> = nodes.collect();
        wanted.extend(node.nodes().departed().map(|known| known.node.id.incarnation()));
        // A forgotten process that returns is linked before it is a member again.
        wanted.extend(links.mesh().links().iter().map(|link| link.incarnation()));
        let mut releases = self.releases.lock();
        releases.extend(received.processes);
        releases.retain(|process, _| wanted.contains(process));
        drop((releases, node));
        if received.protocol > *self.speaks.end() {
            // The next handshake is refused, and tells both sides what to do.
            link.close();
        } else {
            self.follow(links, received.protocol);
        }
    }

    /// See [`Admin::finish_upgrade`](crate::Admin::finish_upgrade).
    pub(crate) fn finish(&self, driver: &Driver, links: &Links) -> Result<u16, String> {
        let node = driver.lock();
        if node.join_state() != JoinState::Joined {
            return Err(
                "this node has not joined its cluster yet; send the request to a node that has \
                 joined"
                    .to_owned(),
            );
        }
        let all = self.listed(node.nodes());
        let ids = all.iter().map(|known| &known.node.id);
        let nodes: Vec<_> =
            ids.map(|id| (id.name.clone(), self.release_of(id.incarnation()))).collect();
        drop(node);
        let protocol = target_protocol(self.protocol(), &nodes)?;
        self.raise(links, protocol).map(|()| protocol)
    }

    /// Raises the level: on disk, here, and then on the peers.
    fn raise(&self, links: &Links, protocol: u16) -> Result<(), String> {
        let is_done = || protocol <= self.protocol();
        // A disk that hangs keeps the lock.
        if is_done() {
            return Ok(());
        }
        let dir = block_in_place(|| self.dir.lock());
        if is_done() {
            return Ok(());
        }
        assert!(
            self.speaks.contains(&protocol),
            "the level is raised only to one that this release speaks"
        );
        if let Some(dir) = &*dir {
            block_in_place(|| save_protocol(dir, protocol)).map_err(|error| {
                let dir = dir.display();
                format!(
                    "cannot save protocol version {protocol} in {dir}: {error}. Fix the cause, and \
                     run `tombolo upgrade finish` on this node"
                )
            })?;
        }
        self.protocol.store(protocol, Publish);
        tracing::info!(
            protocol_version = protocol,
            "the upgrade is finished: this node now writes the new protocol version"
        );
        links.mesh().links().iter().for_each(|link| self.send_releases(link));
        Ok(())
    }
}

/// Writes the level, so that a power cut leaves either the old or the new one.
pub(crate) fn save_protocol(dir: &Path, protocol: u16) -> io::Result<()> {
    disk::save(&dir.join(FILE), format!("{protocol}\n").as_bytes())
}

/// Returns the level that finishes an upgrade, given the release of each member by its name.
fn target_protocol(protocol: u16, nodes: &[(String, Option<Release>)]) -> Result<u16, String> {
    let highest = nodes.iter().filter_map(|(_, release)| Some(release.as_ref()?.highest));
    let Some(goal) = highest.max().filter(|goal| *goal > protocol) else { return Ok(protocol) };
    let behind = nodes.iter().filter_map(|(name, release)| match release {
        Some(release) if release.highest == goal => None,
        Some(release) => Some(format!("{name} runs release {}", release.name)),
        None => Some(format!("the release of {name} is not known")),
    });
    let behind: Vec<String> = behind.collect();
    if behind.is_empty() {
        return Ok(goal);
    }
    Err(format!(
        "not every node supports protocol version {goal}, so the cluster stays at version \
         {protocol}: {}. Make sure that each of these nodes runs the new release and can be reached, \
         and try again",
        behind.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finish(protocol: u16, highest: &[Option<u16>]) -> Result<u16, String> {
        let release = |highest| Release { name: format!("r{highest}"), lowest: 1, highest };
        let nodes = highest.iter().zip(1..).map(|(it, n)| (format!("n{n}"), it.map(release)));
        target_protocol(protocol, &nodes.collect::<Vec<_>>())
    }

    #[test]
    fn an_upgrade_is_finished_only_if_every_node_has_announced_the_new_version() {
        assert_eq!(finish(1, &[Some(2), Some(2)]), Ok(2));
        assert_eq!(finish(2, &[Some(2), None]), Ok(2), "there is nothing to finish");
        let refusal = finish(1, &[Some(1), Some(2), None]).unwrap_err();
        let behind = "at version 1: n1 runs release r1, the release of n3 is not known. Make sure";
        assert!(refusal.contains(behind), "{refusal}");
    }
}
