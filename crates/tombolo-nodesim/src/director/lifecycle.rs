//! Nodes and disks that come and go, by the steps of `docs/nodes.md` and `docs/recovery.md`.
//!
//! Each function returns false if the cluster has no place for it now.

use super::faults::end;
use super::health::serves;
use super::{Director, seconds};
use crate::client;
use crate::cluster::{DATA_DIR, Node, tell_of};
use crate::verdict::Action;
use std::path::Path;
use tokio::time::sleep;
use tombolo_platform::disk::Drive;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

/// Largest number of members.
const MOST: usize = 7;

impl Director {
    /// Mends all faults, and returns a node whose disk the cluster can spare.
    async fn spare_disk(&mut self) -> Option<&'static Node> {
        self.mend_all().await;
        self.cluster.end_whole();
        let with_disk = self.cluster.members().into_iter().filter(|node| node.has_disk);
        chance::pick(with_disk).filter(|_| self.voters.len() >= 3)
    }

    pub(super) async fn lose_disk(&mut self) -> bool {
        let Some(node) = self.spare_disk().await else { return false };
        // The lost disk then has writes that another node lacks, and a third may be away next.
        let is_amid_cuts = percent(60);
        if is_amid_cuts {
            self.strike(Action::Isolate, self.cluster.any_member()).await;
            sleep(seconds(4)).await;
        }
        let down = end(one_of([Action::Kill, Action::PowerCut]), vec![node]).await;
        tell_of(&[node], "gets an empty disk");
        *node.machine.disk.drive.lock() = Drive::default();
        node.saved.lock().clear();
        sleep(chance::millis(100..5_000)).await;
        if is_amid_cuts {
            self.mend_each().await;
            self.strike(Action::Isolate, self.cluster.any_member()).await;
        }
        self.mend(down).await;
        sleep(seconds(if is_amid_cuts { 12 } else { 0 })).await;
        self.mend_all().await;
        true
    }

    pub(super) async fn flip_bit(&mut self) -> bool {
        let Some(node) = self.spare_disk().await else { return false };
        let down = end(one_of([Action::Kill, Action::Stop]), vec![node]).await;
        sleep(seconds(1)).await;
        let drive = node.machine.disk.drive.lock().clone();
        let is_filled = |path: &_| drive.damage(path, |bytes| !bytes.is_empty());
        let files = drive.files().into_iter().filter(|path| is_filled(path.as_path()));
        let path = chance::pick(files).expect("a voter has files");
        drive.damage(&path, |bytes| {
            // The log is mostly zeros, which nobody reads.
            let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
            bytes[chance::within(0..used + 1) as usize] ^= 1 << chance::within(0..8);
        });
        tell_of(&[node], &format!("a bit of {} flips", path.display()));
        node.saved.lock().clear();
        self.mend(down).await;
        sleep(seconds(10)).await;
        let down = end(Action::Kill, vec![node]).await;
        sleep(seconds(1)).await;
        let strict = Path::new(DATA_DIR).join("strict");
        let disk = drive.mount(|_, _| Ok(()));
        tell_of(&[node], "what is damaged is removed");
        // The node may have replaced the file meanwhile.
        let _ = match path.starts_with(&strict) {
            true => disk.remove_dir_all(&strict),
            false => disk.remove_file(&path),
        };
        disk.sync_dir(Path::new(DATA_DIR)).expect("the directory is there");
        self.mend(down).await;
        self.wait_until_whole().await;
        true
    }

    /// Starts a new node. Faults may last meanwhile.
    pub(super) async fn add_node(&mut self) -> bool {
        if self.cluster.members().len() >= MOST {
            return false;
        }
        self.mend_all().await;
        self.start_new_node().await;
        true
    }

    async fn start_new_node(&mut self) {
        self.cluster.end_whole();
        let node = self.cluster.add(true).await;
        tell_of(&[node], "added");
        let deadline = now() + seconds(60);
        while now() < deadline && serves(self.cluster, node, "1").await.is_err() {
            sleep(seconds(1)).await;
        }
    }

    pub(super) async fn remove_node(&mut self) -> bool {
        self.mend_all().await;
        let members = self.cluster.members();
        let node = *chance::pick(&members).expect("a cluster has a member");
        let disks = members.iter().filter(|it| it.has_disk && it.name() != node.name()).count();
        if disks < members.len().min(3) - 1 || disks == 0 {
            return false;
        }
        if disks == 1 {
            if !self.cluster.plan.is_daring {
                return false;
            }
            self.has_dared = true;
        }
        self.retire(node, Action::Stop).await;
        self.wait_until_whole().await;
        true
    }

    /// Replaces machines as a scaling group does, which knows only whether a node is ready.
    pub(super) async fn replace_machines(&mut self) -> bool {
        self.mend_all().await;
        let mut old = self.cluster.members();
        if old.len() >= MOST || self.voters.len() < 3 {
            return false;
        }
        old.truncate(if self.cluster.plan.is_daring { 3 } else { one_of([1, 2]) });
        if old.len() > 2 {
            self.has_dared = true;
        }
        for node in old {
            self.start_new_node().await;
            sleep(seconds(15)).await;
            self.retire(node, one_of([Action::PowerCut, Action::PowerCut, Action::Stop])).await;
            sleep(seconds(5)).await;
        }
        self.wait_until_whole().await;
        true
    }

    async fn retire(&mut self, node: &'static Node, how: Action) {
        self.cluster.end_whole();
        end(how, vec![node]).await;
        tell_of(&[node], "gone for good");
        node.is_member.set(false);
        self.gone.push(node);
    }

    /// Has the members forget those that are gone, as far as they count them as down.
    pub(super) async fn forget_the_gone(&mut self) {
        for gone in std::mem::take(&mut self.gone) {
            let node = self.cluster.any_member();
            let command = format!("TOMBOLO FORGET {}", gone.name());
            match client::ask(self.cluster, node, &command).await {
                Ok(_) => {
                    tell_of(&[node], &command);
                    // The nodes save it in the background.
                    sleep(seconds(3)).await;
                }
                Err(_) => self.gone.push(gone),
            }
        }
    }
}
