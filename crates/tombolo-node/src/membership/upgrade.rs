//! Rolling upgrades: which protocol version the cluster writes, and which releases its nodes run.
//!
//! During a rolling upgrade two releases run in one cluster. Suppose that the old release speaks
//! version 17, and the new one speaks 17 and 18. If an upgraded node wrote version 18 at once, the
//! other nodes could not read its messages, and the node could not go back to the old release.
//!
//! Each node therefore reads every version of its release, but writes only the *active version*.
//! That stays 17 until the operator runs `tombolo upgrade finish` on some node. That node checks
//! that every node has announced version 18, and raises its own active version. The other nodes
//! follow when they learn of it over a link, so they need not change at the same moment.
//!
//! Invariants:
//!
//! - The active version only grows, and is always a version that this release speaks.
//! - A new version is saved in the data directory before the node writes anything in that version.
//! - A node without files starts with the lowest version of its release, so joining a cluster never
//!   raises the version of that cluster.

use crate::links::Links;
use crate::node_machine::NodeMachine;
use crate::scheduling::block_in_place;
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
use tombolo_io::disk;
use tombolo_wire::{Release, Releases};

/// Name of this release.
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Name of the file in the data directory that contains the active version, as a decimal number.
pub(crate) const FILE: &str = "level";

/// The active protocol version of this node, and the releases of the other nodes.
pub(crate) struct Upgrade {
    me: Incarnation,
    /// The protocol version that this node writes. `HandshakeConfig` shares this value.
    protocol: Arc<AtomicU16>,
    /// The protocol versions that this release can read and write.
    speaks: RangeInclusive<u16>,
    /// Releases of the other nodes. A process never changes its release.
    releases: Mutex<BTreeMap<Incarnation, Release>>,
    /// The data directory, if there is one. This mutex stays locked while the protocol version is
    /// raised.
    dir: Mutex<Option<PathBuf>>,
}

impl Upgrade {
    pub(crate) fn new(local: &HandshakeConfig) -> Upgrade {
        let protocol = Arc::clone(&local.protocol);
        assert!(
            local.speaks.contains(&protocol.load(Acquire)),
            "a node starts at a protocol version that it speaks"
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

    /// Sets the directory in which the protocol version is saved whenever it is raised.
    pub(crate) fn keep_protocol_in(&self, dir: PathBuf) {
        *self.dir.lock() = Some(dir);
    }

    /// Writes the file `level`, which has the protocol version, again if it is missing. That can
    /// happen if the data directory was emptied while the node ran. Without the file, the next
    /// start would take the new snapshots for those of an old release. Blocks.
    pub(crate) fn replace_missing_file(&self) -> io::Result<()> {
        let dir = self.dir.lock();
        let lacking = dir.as_deref().filter(|dir| !disk::exists(&dir.join(FILE)));
        lacking.map_or(Ok(()), |dir| save_protocol(dir, self.protocol()))
    }

    /// Switches to the protocol version that a peer writes, if that is higher than this node's. An
    /// error is only logged.
    pub(crate) fn follow(&self, links: &Links, protocol: u16) {
        if let Err(error) = self.raise(links, protocol) {
            tracing::error!("{error}");
        }
    }

    /// Returns the release of a process, if this node knows it.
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

    /// Returns the nodes that the status lists, this node first. While an upgrade is unfinished,
    /// the list includes nodes that left before this node started: they may return with any
    /// release.
    pub(crate) fn listed(&self, nodes: &MembershipList) -> Vec<NodeEntry> {
        let mut all: Vec<_> = [nodes.me()].into_iter().chain(nodes.others()).cloned().collect();
        if self.protocol() < *self.speaks.end() {
            all.extend(nodes.departed());
        }
        all
    }

    /// Tells a peer which protocol version this node writes, and which release each known process
    /// runs.
    pub(crate) fn send_releases(&self, link: &Link) {
        let mut processes: Vec<_> = self.releases.lock().clone().into_iter().collect();
        processes.extend(self.release_of(self.me).map(|release| (self.me, release)));
        let releases = Releases { protocol: self.protocol(), processes };
        link.control().push_message(|out| tombolo_wire::encode_releases(out, &releases));
        link.flush_control();
    }

    /// Handles a peer's message with the protocol version that the peer writes, and the release of
    /// each process that it knows.
    pub(crate) fn on_releases(
        &self,
        machine: &NodeMachine,
        links: &Links,
        link: &Link,
        received: Releases,
    ) {
        let node = machine.lock();
        let nodes = node.nodes().others().map(|known| known.node.id.incarnation());
        let mut wanted: BTreeSet<Incarnation> = nodes.collect();
        wanted.extend(node.nodes().departed().map(|known| known.node.id.incarnation()));
        // Keep the releases of linked processes too. A process that was removed from the list of
        // nodes, and returns, is linked before it is in that list again.
        wanted.extend(links.mesh().links().iter().map(|link| link.incarnation()));
        let mut releases = self.releases.lock();
        releases.extend(received.processes);
        releases.retain(|process, _| wanted.contains(process));
        drop((releases, node));
        if received.protocol > *self.speaks.end() {
            // This release cannot read the peer's version. After the link is closed, the next
            // handshake is refused with an error that tells both sides what to do.
            link.close();
        } else {
            self.follow(links, received.protocol);
        }
    }

    /// See [`Admin::finish_upgrade`](crate::admin::Admin::finish_upgrade).
    pub(crate) fn finish(&self, machine: &NodeMachine, links: &Links) -> Result<u16, String> {
        let node = machine.lock();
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

    /// Raises the protocol version that this node writes: first on disk, then in memory. Then tells
    /// the peers, which follow. Blocks.
    fn raise(&self, links: &Links, protocol: u16) -> Result<(), String> {
        let is_done = || protocol <= self.protocol();
        // Check before taking the lock, which a thread may keep for long if the disk hangs.
        if is_done() {
            return Ok(());
        }
        let dir = block_in_place(|| self.dir.lock());
        if is_done() {
            return Ok(());
        }
        assert!(
            self.speaks.contains(&protocol),
            "the protocol version is raised only to one that this release speaks"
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

/// Saves the protocol version that this node writes. The file is replaced atomically, so that a
/// power cut leaves either the old or the new value.
pub(crate) fn save_protocol(dir: &Path, protocol: u16) -> io::Result<()> {
    disk::save(&dir.join(FILE), format!("{protocol}\n").as_bytes())
}

/// Returns the version to which an upgrade can be finished: the highest that any of `nodes` speaks,
/// or the active version `protocol` if none is higher. Fails with the names of the nodes that do
/// not speak that version, or whose release is unknown.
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
         {protocol}: {}. Make sure that each of these nodes runs the new release and can be \
         reached, and try again",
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
