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

use crate::blocking::aside;
use crate::driver::Driver;
use crate::links::Links;
use crate::transport::handshake::Local;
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
    level: Arc<AtomicU16>,
    /// The protocol versions of this release.
    speaks: RangeInclusive<u16>,
    /// Releases of the other members. A process never changes its release.
    heard: Mutex<BTreeMap<Incarnation, Release>>,
    /// The data directory. The lock is held while the level is raised.
    dir: Mutex<Option<PathBuf>>,
}

/// Writes the level, so that a power cut leaves either the old or the new one.
pub(crate) fn save_level(dir: &Path, level: u16) -> io::Result<()> {
    disk::save(&dir.join(FILE), format!("{level}\n").as_bytes())
}

/// Returns the level that finishes an upgrade, given the release of each member by its name.
fn finishing_level(level: u16, members: &[(String, Option<Release>)]) -> Result<u16, String> {
    let highest = members.iter().filter_map(|(_, release)| Some(release.as_ref()?.highest));
    let Some(goal) = highest.max().filter(|goal| *goal > level) else { return Ok(level) };
    let behind = members.iter().filter_map(|(name, release)| match release {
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
         {level}: {}. Make sure that each of these nodes runs the new release and can be reached, \
         and try again",
        behind.join(", ")
    ))
}

impl Upgrade {
    pub(crate) fn new(local: &Local) -> Upgrade {
        let level = Arc::clone(&local.level);
        assert!(
            local.speaks.contains(&level.load(Acquire)),
            "a node starts at a level that it speaks"
        );
        Upgrade {
            me: local.id.incarnation(),
            level,
            speaks: local.speaks.clone(),
            heard: Mutex::default(),
            dir: Mutex::default(),
        }
    }

    /// Returns the version of the protocol that this node writes.
    pub(crate) fn level(&self) -> u16 {
        self.level.load(Acquire)
    }

    /// Keeps the level in the data directory from now on.
    pub(crate) fn keep_level_in(&self, dir: PathBuf) {
        *self.dir.lock() = Some(dir);
    }

    /// Writes the file `level` again if it is missing, for example because the data directory was
    /// emptied while the node ran. The next start would otherwise take the new snapshots for those
    /// of an old release. Blocks.
    pub(crate) fn replace_missing_file(&self) -> io::Result<()> {
        let dir = self.dir.lock();
        let lacking = dir.as_deref().filter(|dir| !disk::exists(&dir.join(FILE)));
        lacking.map_or(Ok(()), |dir| save_level(dir, self.level()))
    }

    /// Adopts the level of a peer, if that is higher than the level of this node.
    pub(crate) fn follow(&self, links: &Links, level: u16) {
        if let Err(error) = self.raise(links, level) {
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
        self.heard.lock().get(&process).cloned()
    }

    /// Returns the members that the status lists, this node first. Until the level is the highest,
    /// that includes those which left before this node started: they may return with any release.
    pub(crate) fn listed(&self, members: &MembershipList) -> Vec<NodeEntry> {
        let mut all: Vec<_> = [members.me()].into_iter().chain(members.others()).cloned().collect();
        if self.level() < *self.speaks.end() {
            all.extend(members.departed());
        }
        all
    }

    /// Tells a peer the level, and all releases that this node knows.
    pub(crate) fn tell_releases(&self, link: &Link) {
        let mut processes: Vec<_> = self.heard.lock().clone().into_iter().collect();
        processes.extend(self.release_of(self.me).map(|release| (self.me, release)));
        let releases = Releases { protocol: self.level(), processes };
        link.control.push_message(|out| tombolo_wire::encode_releases(out, &releases));
        link.flush_control();
    }

    /// Takes in the level and the releases that a peer has told.
    pub(crate) fn on_releases(&self, driver: &Driver, links: &Links, link: &Link, told: Releases) {
        let node = driver.lock();
        let members = node.nodes().others().map(|known| known.node.id.incarnation());
        let mut wanted: BTreeSet<Incarnation> = members.collect();
        wanted.extend(node.nodes().departed().map(|known| known.node.id.incarnation()));
        // A forgotten process that returns is linked before it is a member again.
        wanted.extend(links.mesh().links().iter().map(|link| link.incarnation));
        let mut heard = self.heard.lock();
        heard.extend(told.processes);
        heard.retain(|process, _| wanted.contains(process));
        drop((heard, node));
        if told.protocol > *self.speaks.end() {
            // The next handshake is refused, and tells both sides what to do.
            link.closed.cancel();
        } else {
            self.follow(links, told.protocol);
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
        let members: Vec<_> =
            ids.map(|id| (id.name.clone(), self.release_of(id.incarnation()))).collect();
        drop(node);
        let level = finishing_level(self.level(), &members)?;
        self.raise(links, level).map(|()| level)
    }

    /// Raises the level: on disk, here, and then on the peers.
    fn raise(&self, links: &Links, level: u16) -> Result<(), String> {
        let is_done = || level <= self.level();
        // A disk that hangs keeps the lock.
        if is_done() {
            return Ok(());
        }
        let dir = aside(|| self.dir.lock());
        if is_done() {
            return Ok(());
        }
        assert!(
            self.speaks.contains(&level),
            "the level is raised only to one that this release speaks"
        );
        if let Some(dir) = &*dir {
            aside(|| save_level(dir, level)).map_err(|error| {
                let dir = dir.display();
                format!(
                    "cannot save protocol version {level} in {dir}: {error}. Fix the cause, and \
                     run `tombolo upgrade finish` on this node"
                )
            })?;
        }
        self.level.store(level, Publish);
        tracing::info!(
            protocol_version = level,
            "the upgrade is finished: this node now writes the new protocol version"
        );
        links.mesh().links().iter().for_each(|link| self.tell_releases(link));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finish(level: u16, highest: &[Option<u16>]) -> Result<u16, String> {
        let release = |highest| Release { name: format!("r{highest}"), lowest: 1, highest };
        let members = highest.iter().zip(1..).map(|(it, n)| (format!("n{n}"), it.map(release)));
        finishing_level(level, &members.collect::<Vec<_>>())
    }

    #[test]
    fn an_upgrade_is_finished_only_if_every_member_has_announced_the_new_version() {
        assert_eq!(finish(1, &[Some(2), Some(2)]), Ok(2));
        assert_eq!(finish(2, &[Some(2), None]), Ok(2), "there is nothing to finish");
        let refusal = finish(1, &[Some(1), Some(2), None]).unwrap_err();
        let behind = "at version 1: n1 runs release r1, the release of n3 is not known. Make sure";
        assert!(refusal.contains(behind), "{refusal}");
    }
}
