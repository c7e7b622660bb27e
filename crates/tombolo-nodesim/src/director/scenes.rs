//! Scenes with a single fault in a healthy cluster, whose promises do not hold under random faults.
//!
//! For example, writers must go on within a second when one follower is frozen. With several faults
//! at once, a longer wait could be legitimate.
//!
//! A function returns false or an error if its scene could not be played to the end.

use super::faults::{Fault, split};
use super::{Director, seconds};
use crate::client::{self, Client, Outcome, number, text};
use crate::cluster::Node;
use crate::report::{Action, Promise};
use crate::story::fail;
use crate::work::lock::check_absolute_expiry;
use std::fmt::Display;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

/// Largest number of network delays in a write that first has to probe an unresponsive follower.
const MAX_HOPS: u32 = 8;

impl Director {
    /// Ends all faults, and waits until writers wait for all nodes.
    pub(super) async fn repair_and_settle(&mut self) {
        self.repair_and_wait().await;
        sleep(self.cluster.healthy_since().unwrap_or_default().saturating_sub(now())).await;
    }

    pub(super) async fn client_of(
        &self,
        node: &'static Node,
        database: impl Display,
    ) -> Outcome<Client> {
        let mut client = Client::connect(self.cluster, node).await?;
        client.select(database).await.map(|()| client)
    }

    /// Freezes a node that does not lead the ordered database. Writers must go on within a second.
    /// When the node wakes, it must show their writes, and must not execute the commands of clients
    /// that have disconnected meanwhile.
    pub(super) async fn freeze_follower(&mut self) -> bool {
        self.repair_and_settle().await;
        let mut others = self.cluster.nodes();
        others.sort_by_key(|node| node.name());
        if others.len() < 2 {
            return false;
        }
        let follower = others.remove(chance::within(1..others.len() as u64) as usize);
        let other = chance::pick(others).expect("the leader is left");
        self.write_beside(follower, other).await.is_ok()
    }

    async fn write_beside(&mut self, follower: &'static Node, other: &'static Node) -> Outcome<()> {
        let [state, jobs] = ["state", "jobs"].map(|key| format!("{key}:{}", chance::any()));
        // A value of ballast can fill a simulated link for a second each way, with no node frozen.
        let no_ballast = self.cluster.ballast.lock().await;
        let mut writer = self.client_of(other, 2).await?;
        let mut reader = self.client_of(follower, 2).await?;
        let leavers = [self.client_of(follower, 2).await?, self.client_of(follower, 2).await?];
        writer.call(&format!("SET {state} first")).await?;
        self.inject_at(Action::Freeze, follower).await;
        let abandoned = [format!("SET {state} old"), format!("LPOP {jobs}")];
        for (mut leaver, command) in leavers.into_iter().zip(abandoned) {
            leaver.reply_timeout = chance::millis(1..100);
            let _ = leaver.call(&command).await;
        }
        let began = now();
        // Creating a table needs more round trips, because it waits for the configs of the peers.
        let creates = percent(30);
        if creates {
            writer.call(&format!("TOMBOLO CREATE beside{}", chance::any())).await?;
        }
        let set = writer.call(&format!("SET {state} second")).await;
        let plan = &self.cluster.plan;
        let ways = MAX_HOPS * (1 + u32::from(creates));
        if set.is_err() || now() - began > seconds(1) + ways * plan.delay.max(plan.tick) {
            let text = format!("{} replies {set:?} after {:?}", other.name(), now() - began);
            fail(Promise::FrozenFollowerHarmless, text);
        }
        drop(no_ballast);
        writer.call(&format!("RPUSH {jobs} job")).await?;
        sleep(chance::millis(0..one_of([500, 10_000]))).await;
        // Its link may have ended by now, so that this write does not wait in its socket.
        writer.call(&format!("SET {state} new")).await?;
        let get = format!("GET {state}");
        let read = spawn_local(async move { reader.call(&get).await });
        self.repair_and_wait().await;
        match read.await.expect("a panic ends the run") {
            Ok(shown) if text(&shown) == "new" => {}
            // The node may have disconnected its clients, so that they ask a Sentinel again.
            Err(error) if self.cluster.plan.has_sentinels && error.text() == "no reply" => {}
            shown => fail(
                Promise::FrozenFollowerHarmless,
                format!("{} wakes with {shown:?}", follower.name()),
            ),
        }
        let mut client = self.client_of(other, 2).await?;
        let value = client.call(&format!("GET {state}")).await?;
        let waiting = number(&client.call(&format!("LLEN {jobs}")).await?);
        if text(&value) != "new" || waiting != 1 {
            let text = format!("{} has left {value:?}, and {waiting} jobs", follower.name());
            fail(Promise::FrozenFollowerHarmless, text);
        }
        Ok(())
    }

    /// Freezes the leader of the ordered database while a `SET NX` is on its way. When the leader
    /// wakes, it must not grant that key, which another client has got meanwhile.
    pub(super) async fn freeze_leader(&mut self) -> Outcome<()> {
        self.repair_and_settle().await;
        let mut nodes = self.cluster.nodes();
        nodes.sort_by_key(|node| node.name());
        let [leader, other, _, ..] = nodes[..] else { return Ok(()) };
        let key = format!("seat:{}", chance::any());
        let mut client = self.client_of(other, 2).await?;
        self.inject_at(Action::Freeze, leader).await;
        let _ = client.call(&format!("SET {key} early NX")).await;
        let late = client.call(&format!("SET {key} late NX")).await?;
        self.repair_and_wait().await;
        let holder = self.client_of(leader, 2).await?.call(&format!("GET {key}")).await?;
        if text(&late) == "OK" && text(&holder) == "early" {
            fail(Promise::OneLockHolder, format!("{} has given {key} away again", leader.name()));
        }
        Ok(())
    }

    /// Cuts off a node of a cluster that has no strict table yet. It must not create one.
    pub(super) async fn create_strict_alone(&mut self) {
        let node = self.cluster.any_node();
        sleep(seconds(5)).await;
        self.inject_at(Action::Isolate, node).await;
        sleep(seconds(6)).await;
        if client::call(self.cluster, node, "TOMBOLO CREATE lone CONSISTENCY strict").await.is_ok()
        {
            fail(Promise::OneOrder, format!("{} has created a strict table alone", node.name()));
        }
        self.repair_all().await;
    }

    /// Stops all nodes, and starts those without a disk and a single voter, whose disk is slow. The
    /// voter must know of its strict table from its first reply on, and the other nodes must not
    /// claim that the table does not exist.
    pub(super) async fn restart_one_voter(&mut self) {
        self.repair_and_settle().await;
        let (mut others, mut first): (Vec<_>, Vec<_>) =
            self.cluster.nodes().into_iter().partition(|node| node.has_disk);
        let voter = others.remove(0);
        // Without `expect`, a node without a disk may bootstrap a cluster of its own, so it is not
        // checked.
        let learner = first.first().copied().filter(|_| self.cluster.plan.expects);
        first.push(voter);
        self.inject_at(Action::StopAll, voter).await;
        self.faults = vec![Fault::Down(others)];
        if first.len() > 2 && percent(50) {
            // This node can then hear of the table only from peers that knew of none when they
            // linked with it.
            self.faults.extend(split(&[first[1]], &[voter]));
        }
        self.inject_at(Action::SlowDisk, voter).await;
        self.repair(Fault::Down(first)).await;
        let name = &self.cluster.live_databases()[0].name;
        let deadline = now() + seconds(30);
        while let Err(error) = self.client_of(voter, name).await
            && now() < deadline
        {
            if error.text().contains("there is no table") {
                fail(Promise::TablesStay, format!("{} starts with {error:?}", voter.name()));
            }
            sleep(Duration::from_millis(20)).await;
        }
        let slow = self.faults.pop().expect("the slow disk is the latest fault");
        self.repair(slow).await;
        self.check_during_faults().await;
        if let Some(learner) = learner
            && let Err(error) = self.client_of(learner, name).await
            && error.text().contains("there is no table")
        {
            fail(Promise::TablesStay, format!("{} replies {error:?}", learner.name()));
        }
    }

    /// Lets all clocks jump and come back, perhaps while no node runs. A key that got a TTL
    /// meanwhile must not expire early, and an absolute expiry must be right from the first moment
    /// on.
    pub(super) async fn jump_clocks_and_back(&mut self) -> bool {
        self.repair_and_settle().await;
        let node = self.cluster.any_node();
        let is_checked = self.cluster.keeps_strict_time();
        self.inject_at(Action::ClockJumpAll, node).await;
        sleep(chance::millis(0..one_of([2_000, 15_000]))).await;
        let lease = async { self.client_of(node, 1).await?.call("SET held 1 EX 50").await };
        let was_set = lease.await.is_ok();
        let set_at = now();
        if percent(40) {
            self.inject_at(one_of([Action::KillAll, Action::StopAll]), node).await;
            // The clocks are repaired first.
            self.faults.reverse();
        }
        self.repair_all().await;
        sleep(Duration::from_millis(one_of([0, 0, 300, 1_000]))).await;
        while now() < set_at + seconds(40) {
            match self.find_time_error(node, was_set).await {
                Ok(Some(text)) if is_checked => fail(Promise::OneLockHolder, text),
                Ok(_) => return true,
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        }
        false
    }

    async fn find_time_error(&self, node: &'static Node, was_set: bool) -> Outcome<Option<String>> {
        let mut client = self.client_of(node, 1).await?;
        let absolute = check_absolute_expiry(&mut client).await?;
        let is_lost = was_set && number(&client.call("EXISTS held").await?) == 0;
        Ok(absolute.or(is_lost.then(|| format!("{} has ended a lease early", node.name()))))
    }
}
