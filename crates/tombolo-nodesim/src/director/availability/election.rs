//! Tables elect a leader while an idle node is frozen.
//!
//! A new table has no leader yet, and an eventual table has none before its first atomic operation.
//! Suppose that n3 is frozen, and a client of n2 then sends the first `INCR`. That command needs
//! only n2 and the future leader n1, so it must not wait until the links to n3 time out.
//! The same holds if n1 ends or returns, so that a table elects another leader.

use super::super::seconds;
use super::{EVENTUAL, ORDERED, SceneRun, ZONAL, any_of, must_call, probe_writes};
use crate::report::{Action, Situation};
use crate::story::cover;
use crate::work::probes::{Probes, check_wait};
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

impl SceneRun {
    pub(super) async fn first_election(&mut self) {
        let cluster = self.director.cluster;
        self.create_tables(&[ORDERED]).await;
        // `create_tables` would send an atomic operation to this table.
        self.create_table("unused", EVENTUAL.1).await;
        sleep(chance::millis(2_000..8_000)).await;
        let mut healthy = cluster.nodes();
        let follower = healthy.remove(chance::within(0..healthy.len() as u64) as usize);
        if !self.is_control {
            self.director.inject_at(Action::Freeze, follower).await;
        }
        sleep(chance::millis(0..one_of([10, 1_000]))).await;
        let node = any_of(&healthy);
        let began = now();
        let table = if percent(40) {
            self.create_through(node, "fresh", one_of([ORDERED, EVENTUAL, ZONAL]).1).await;
            "fresh"
        } else {
            "unused"
        };
        must_call(&mut self.client(node, table).await, "INCR count").await;
        check_wait(began, || format!("the first INCR in {table} on {}", node.name()));
        let mut probes = Probes::new(cluster);
        healthy.iter().for_each(|node| probes.start(node, table, &["INCR count"]));
        // The follower wakes before or after its links have timed out.
        sleep(one_of([seconds(0), seconds(1), seconds(5)])).await;
        self.heal().await;
        probes.stop().await;
        cover(Situation::ElectionChecked);
    }

    pub(super) async fn leader_changes(&mut self) {
        let cluster = self.director.cluster;
        let tables = self.create_tables(&[ORDERED, one_of([EVENTUAL, ZONAL])]).await;
        let mut healthy = cluster.nodes();
        let leader = healthy.remove(0);
        let action = one_of([Action::Stop, Action::Kill]);
        let returns = percent(40);
        // If the leader is killed, the last of three nodes is no majority without the second one.
        // If the leader returns, the second node leads until then.
        let needs_second = returns || action == Action::Kill && healthy.len() == 2;
        let candidates = u64::from(needs_second)..healthy.len() as u64;
        let follower = healthy.remove(chance::within(candidates) as usize);
        if returns {
            self.director.inject_at(action, leader).await;
        }
        sleep(chance::millis(3_000..8_000)).await;
        let mut probes = Probes::new(cluster);
        probe_writes(&mut probes, &healthy, &tables);
        sleep(chance::millis(500..1_500)).await;
        let outage = self.director.faults.pop();
        if !self.is_control {
            self.director.inject_at(Action::Freeze, follower).await;
        }
        sleep(chance::millis(0..one_of([10, 1_000]))).await;
        if let Some(outage) = outage {
            self.director.repair(outage).await;
        } else {
            self.director.inject_at(action, leader).await;
        }
        // The follower wakes before or after its links have timed out.
        sleep(one_of([seconds(1), seconds(2), seconds(5)])).await;
        self.heal().await;
        probes.stop().await;
        cover(Situation::ElectionChecked);
    }
}
