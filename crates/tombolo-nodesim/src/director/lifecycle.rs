//! Adds, removes and replaces nodes and disks, by the steps of `docs/how-to/add-remove-nodes.md`
//! and `docs/how-to/recover.md`. So these runs test the instructions too.
//!
//! A function returns false if its action is not possible now. For example, no disk is destroyed
//! while the cluster has fewer than three voters.

use super::faults::{Fault, end};
use super::health::serves;
use super::{Director, seconds};
use crate::client;
use crate::cluster::{DATA_DIR, Node, log_step_of};
use crate::report::{Action, Promise, Situation};
use crate::story::{cover, fail};
use std::path::Path;
use tokio::time::sleep;
use tombolo_io::disk::Drive;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

/// Largest number of nodes.
const MAX_NODES: usize = 7;

/// Ends a node, and gives it an empty disk. It stays down until the result is repaired.
pub(super) async fn swap_disk(node: &'static Node, how: Action) -> Fault {
    let down = end(how, vec![node]).await;
    log_step_of(&[node], "gets an empty disk");
    *node.machine.disk.drive.lock() = Drive::default();
    node.saved.lock().clear();
    sleep(chance::millis(100..5_000)).await;
    down
}

impl Director {
    /// Repairs all faults, and returns a node whose disk may be lost without losing strict writes.
    async fn pick_expendable_disk(&mut self) -> Option<&'static Node> {
        self.repair_and_wait().await;
        self.cluster.end_healthy();
        let with_disk = self.cluster.nodes().into_iter().filter(|node| node.has_disk);
        chance::pick(with_disk).filter(|_| self.voters.len() >= 3)
    }

    pub(super) async fn lose_disk(&mut self) -> bool {
        let Some(node) = self.pick_expendable_disk().await else { return false };
        // Sometimes add cuts. The lost disk then has writes that a second node lacks, and a third
        // node may be unreachable next.
        let is_amid_cuts = percent(60);
        if is_amid_cuts {
            self.inject_at(Action::Isolate, self.cluster.any_node()).await;
            sleep(seconds(4)).await;
        }
        self.cluster.end_healthy();
        let down = swap_disk(node, one_of([Action::Kill, Action::PowerCut])).await;
        if is_amid_cuts {
            self.repair_all().await;
            self.inject_at(Action::Isolate, self.cluster.any_node()).await;
        }
        self.repair(down).await;
        sleep(seconds(if is_amid_cuts { 12 } else { 0 })).await;
        self.repair_and_wait().await;
        true
    }

    pub(super) async fn flip_bit(&mut self) -> bool {
        let Some(node) = self.pick_expendable_disk().await else { return false };
        let down = end(one_of([Action::Kill, Action::Stop]), vec![node]).await;
        sleep(seconds(1)).await;
        let drive = node.machine.disk.drive.lock().clone();
        let is_filled = |path: &_| drive.damage(path, |bytes| !bytes.is_empty());
        let files = drive.files().into_iter().filter(|path| is_filled(path.as_path()));
        let path = chance::pick(files).expect("a voter has files");
        let intact = drive.damage(&path, |bytes| bytes.clone());
        drive.damage(&path, |bytes| {
            // The log is mostly zeros, which nobody reads.
            let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
            bytes[chance::within(0..used + 1) as usize] ^= 1 << chance::within(0..8);
        });
        log_step_of(&[node], &format!("a bit of {} flips", path.display()));
        node.saved.lock().clear();
        self.repair(down).await;
        sleep(seconds(10)).await;
        let down = end(Action::Kill, vec![node]).await;
        sleep(seconds(1)).await;
        let strict = Path::new(DATA_DIR).join("strict");
        let disk = drive.mount(|_, _| Ok(()));
        log_step_of(&[node], "what is damaged is removed");
        // The node may have replaced or removed the file meanwhile.
        if path.starts_with(&strict) {
            let _ = disk.remove_dir_all(&strict);
        } else if path.ends_with("level") {
            // The node's error says to copy this file from another node, and not to remove it.
            drive.damage(&path, |bytes| *bytes = intact);
        } else {
            let _ = disk.remove_file(&path);
        }
        disk.sync_dir(Path::new(DATA_DIR)).expect("the directory is there");
        self.repair(down).await;
        self.wait_until_healthy().await;
        true
    }

    /// Repairs all faults, and adds a new node.
    pub(super) async fn add_node(&mut self) -> bool {
        if self.cluster.nodes().len() >= MAX_NODES {
            return false;
        }
        self.repair_and_wait().await;
        self.start_new_node().await;
        true
    }

    async fn start_new_node(&mut self) {
        self.cluster.end_healthy();
        let node = self.cluster.add(true).await;
        log_step_of(&[node], "added");
        self.wait_until_ready(node).await;
    }

    async fn wait_until_ready(&self, node: &'static Node) {
        let deadline = now() + seconds(60);
        while now() < deadline && serves(self.cluster, node, "1").await.is_err() {
            sleep(seconds(1)).await;
        }
    }

    pub(super) async fn remove_node(&mut self) -> bool {
        self.repair_and_wait().await;
        let nodes = self.cluster.nodes();
        let node = *chance::pick(&nodes).expect("a cluster has a node");
        let disks = nodes.iter().filter(|it| it.has_disk && it.name() != node.name()).count();
        if disks == 0 {
            return false;
        }
        if disks > 1 && percent(40) {
            self.retire(node, one_of([Action::Stop, Action::PowerCut])).await;
        } else {
            self.remove(node).await;
        }
        self.wait_until_healthy().await;
        true
    }

    async fn remove(&mut self, node: &'static Node) {
        self.cluster.end_healthy();
        node.is_in_cluster.set(false);
        let command = format!("TOMBOLO REMOVE {}", node.name());
        let via = self.cluster.any_node();
        log_step_of(&[via], &command);
        if let Err(error) = client::call(self.cluster, via, &command).await {
            fail(Promise::Voters, format!("{command}: {}", error.text()));
        }
        // The nodes save their membership in the background.
        sleep(seconds(3)).await;
        if node.has_disk {
            self.cluster.start(node);
            sleep(seconds(3)).await;
        }
        if node.machine.process().is_some() {
            fail(Promise::Voters, format!("{} was removed, and runs", node.name()));
        }
    }

    /// Adds as many nodes as there are, and stops the old ones together.
    pub(super) async fn move_cluster(&mut self) -> bool {
        self.repair_and_wait().await;
        let old = self.cluster.nodes();
        if old.len() != 3 {
            return false;
        }
        for _ in &old {
            self.start_new_node().await;
        }
        sleep(seconds(3)).await;
        end(Action::Stop, old.clone()).await;
        old.iter().for_each(|node| node.is_in_cluster.set(false));
        self.gone.extend(old);
        self.wait_until_healthy().await;
        true
    }

    /// Replaces machines as a scaling group does, which knows only whether a node is ready.
    pub(super) async fn replace_machines(&mut self) -> bool {
        self.repair_and_wait().await;
        let mut old = self.cluster.nodes();
        if old.len() >= MAX_NODES || self.voters.len() < 3 {
            return false;
        }
        old.truncate(one_of([1, 2, 3, 5]));
        let keeps_names = percent(35);
        for node in old {
            let how = one_of([Action::PowerCut, Action::PowerCut, Action::Stop]);
            if keeps_names {
                cover(Situation::NameReused);
                self.cluster.end_healthy();
                let down = swap_disk(node, how).await;
                self.repair(down).await;
                self.wait_until_ready(node).await;
                sleep(seconds(15)).await;
            } else {
                self.start_new_node().await;
                sleep(seconds(15)).await;
                self.retire(node, how).await;
                sleep(seconds(5)).await;
            }
        }
        self.wait_until_healthy().await;
        true
    }

    async fn retire(&mut self, node: &'static Node, how: Action) {
        self.cluster.end_healthy();
        end(how, vec![node]).await;
        log_step_of(&[node], "gone for good");
        node.is_in_cluster.set(false);
        self.gone.push(node);
    }

    /// Sends `TOMBOLO FORGET` for each node that is gone permanently. A node stays in the list if
    /// the command fails, for example because it does not count as down yet.
    pub(super) async fn forget_gone_nodes(&mut self) {
        for gone in std::mem::take(&mut self.gone) {
            let node = self.cluster.any_node();
            let command = format!("TOMBOLO FORGET {}", gone.name());
            match client::call(self.cluster, node, &command).await {
                Ok(_) => {
                    log_step_of(&[node], &command);
                    // The nodes save it in the background.
                    sleep(seconds(3)).await;
                }
                Err(_) => self.gone.push(gone),
            }
        }
    }
}
