//! Changes of the members and the voters, and the handing over of the lead.

use super::state::{Manager, PATIENCE, TICK, lag};
use crate::group::{Group, Leader};
use crate::network::Condition;
use crate::replica::Replica;
use crate::types::{Metrics, Seat};
use crate::voters::{self, Fitness, Member};
use futures_util::future::BoxFuture;
use openraft::{ChangeMembers, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tombolo_platform::task;

/// Time after which an absent voter is replaced, and a present learner counts as steady.
const SETTLED: Duration = Duration::from_secs(10);

/// Time after which an absent learner is removed.
const ABSENCE: Duration = Duration::from_secs(60);

/// Time for which a leaving voter waits for a learner to take its place.
const SUCCESSION: Duration = Duration::from_secs(4);

/// Number of entries that a learner may lack when it becomes a voter.
const CAUGHT_UP: u64 = 256;

impl Group {
    /// Gives this node's vote to a learner if there is one, and then its lead to another voter.
    /// Returns when that is done or cannot be, after 5 s at most.
    pub fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.is_leaving.store(true, Relaxed);
            let Some(replica) = self.replica() else { return };
            self.hurry();
            let succession = async {
                while self.awaits_successor(&replica) {
                    sleep(TICK / 20).await;
                }
            };
            let _ = timeout(SUCCESSION, succession).await;
            replica.raft.runtime_config().elect(false);
            let mut leader = self.leader();
            let is_other = |it: &Option<Leader>| it.as_ref().is_some_and(|it| it.tenure.is_none());
            let transfer = async {
                if self.transfer(&replica).await {
                    drop(leader.wait_for(is_other).await);
                }
            };
            // After the timeout the others elect a leader as they do after a crash.
            let _ = timeout(PATIENCE, transfer).await;
        })
    }

    /// Returns true if the other voters still need this node for a change that can be made.
    fn awaits_successor(&self, replica: &Replica) -> bool {
        let metrics = replica.metrics();
        let members = metrics.membership_config;
        // The nodes that stay may lack this entry, and would then still need the former voters.
        let is_uncommitted = metrics.committed_membership_config.log_id() != members.log_id();
        let voters: BTreeSet<Seat> = members.voter_ids().collect();
        let is_changing = members.membership().get_joint_config().len() > 1;
        let able = self.able_peers();
        let has_successor = !able.is_subset(&voters) && 2 * able.len() > voters.len();
        self.has_followed_within(2 * PATIENCE)
            && (is_uncommitted || voters.contains(&replica.seat) && (is_changing || has_successor))
    }

    /// Asks the best voter to lead, if this node does. Returns true if it has asked.
    async fn transfer(&self, replica: &Replica) -> bool {
        let metrics = replica.metrics();
        let able = self.able_peers();
        let linked: BTreeSet<Seat> = {
            let peers = self.network.peers.lock();
            peers.values().filter_map(|it| Some(it.hello.as_ref()?.standing.seat)).collect()
        };
        let matched = |seat: &Seat| metrics.replication.as_ref().and_then(|all| *all.get(seat)?);
        let voters = metrics.membership_config.voter_ids().filter(|seat| linked.contains(seat));
        let best = voters.max_by_key(|seat| (able.contains(seat), matched(seat)));
        let Some(successor) = best.filter(|_| metrics.state == ServerState::Leader) else {
            return false;
        };
        self.hurry();
        replica.raft.trigger().transfer_leader(successor).await.is_ok()
    }
}

impl Manager {
    /// Begins the next change of the members, if this node leads and none is under way.
    pub(super) fn change_members(&mut self, replica: &Arc<Replica>, metrics: &Metrics) {
        self.note_presence(metrics);
        if !self.leads(metrics) || self.changing.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let replica = Arc::clone(replica);
        if let Some(change) = self.next_change(metrics) {
            self.group.hurry();
            // After an error a later tick decides anew.
            let change = async move { _ = replica.raft.change_membership(change, true).await };
            self.changing = Some(task::spawn(change));
        } else if metrics.membership_config.voter_ids().all(|seat| seat != replica.seat) {
            let group = Arc::clone(&self.group);
            self.changing = Some(task::spawn(async move {
                group.transfer(&replica).await;
                sleep(PATIENCE).await;
            }));
        }
    }

    /// Returns the nodes of this node's group, by their seats.
    fn seated(&self) -> BTreeMap<Seat, &String> {
        let own = self.present.iter().filter(|(_, node)| node.charter == self.standing.charter);
        own.map(|(name, node)| (node.seat, name)).collect()
    }

    fn note_presence(&mut self, metrics: &Metrics) {
        let seated = self.seated();
        let members = &metrics.membership_config;
        let now = |seat: &Seat| {
            let is_here = seated.contains_key(seat);
            let known = self.presence.get(seat).copied().filter(|(was, _)| *was == is_here);
            (*seat, known.unwrap_or((is_here, Instant::now())))
        };
        self.presence = members.nodes().map(|(seat, _)| now(seat)).collect();
        // The link with a member that has said goodbye lasts a moment longer.
        let is_absent_member = |name: &String, since: &mut Instant| {
            (!self.present.contains_key(name) || since.elapsed() < SETTLED)
                && members.nodes().any(|(_, known)| known == name)
        };
        self.group.dismissed.lock().retain(is_absent_member);
    }

    /// Returns the conditions of this node and the linked ones, by their names.
    fn conditions(&self) -> BTreeMap<String, Condition> {
        let own = (self.group.name.clone(), self.condition());
        let peers = self.group.network.peers.lock();
        let hellos = peers.iter().filter_map(|(name, peer)| Some((name, peer.hello.as_ref()?)));
        hellos.map(|(name, it)| (name.clone(), it.condition.clone())).chain([own]).collect()
    }

    pub(super) fn condition(&self) -> Condition {
        let hangs = self.group.replica().is_some_and(|replica| replica.log.hangs());
        Condition {
            wants_successor: hangs || self.group.is_leaving.load(Relaxed),
            dismissed: self.group.dismissed.lock().keys().cloned().collect(),
            applied: 0,
            has_zone: self.group.network.has_zone,
        }
    }

    fn next_change(&self, metrics: &Metrics) -> Option<ChangeMembers<Seat, String>> {
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let voters = configs.last().cloned().unwrap_or_default();
        // An earlier leader may have ended in the middle of a change.
        if configs.len() > 1 {
            return Some(ChangeMembers::ReplaceAllVoters(voters));
        }
        let seated = self.seated();
        if let Some((seat, name)) = seated.iter().find(|it| membership.get_node(it.0).is_none()) {
            return Some(ChangeMembers::AddNodes([(*seat, (*name).clone())].into()));
        }
        let conditions = self.conditions();
        let name_of = |seat: &Seat| seated.get(seat).copied().or(membership.get_node(seat));
        let member = |(seat, name): (&Seat, &String)| {
            let name = name_of(seat).unwrap_or(name);
            let votes = voters.contains(seat);
            let is_behind = !votes && lag(metrics, *seat).is_none_or(|lag| lag > CAUGHT_UP);
            let fitness = self.fitness(*seat, name, is_behind, &conditions);
            (*seat, Member { votes, fitness, zone: self.around.zones.get(name).cloned() })
        };
        let members: voters::Members = membership.nodes().map(member).collect();
        let wanted = voters::wanted(&members, self.around.is_whole);
        if wanted != voters {
            let names: BTreeSet<_> = wanted.iter().filter_map(name_of).collect();
            tracing::info!(?names, "the voters of the strict tables change");
            return Some(ChangeMembers::ReplaceAllVoters(wanted));
        }
        let is_over = |(seat, name): &(&Seat, &String)| {
            let (is_here, since) = self.presence[seat];
            let is_replaced = self.present.contains_key(*name);
            let is_dismissed = members[seat].fitness == Fitness::Dismissed;
            !is_here
                && !members[seat].votes
                && (is_replaced || is_dismissed || since.elapsed() >= ABSENCE)
        };
        membership.nodes().find(is_over).map(|(seat, _)| ChangeMembers::RemoveNodes([*seat].into()))
    }

    fn fitness(
        &self,
        seat: Seat,
        name: &str,
        is_behind: bool,
        conditions: &BTreeMap<String, Condition>,
    ) -> Fitness {
        let (is_here, since) = self.presence[&seat];
        let is_settled = since.elapsed() >= SETTLED;
        let is_dismissed = !is_here && conditions.values().any(|it| it.dismissed.contains(name));
        if is_dismissed || self.around.retired.contains(&seat) {
            return Fitness::Dismissed;
        }
        let node = self.present.get(name);
        if !is_here {
            // A node of this name with another seat has lost its files.
            let is_gone = is_settled || node.is_some() || self.around.ended.contains(name);
            return if is_gone { Fitness::Unfit } else { Fitness::Missed };
        }
        let wants_successor = conditions.get(name).is_some_and(|it| it.wants_successor);
        if is_behind || wants_successor || node.is_none_or(|node| !node.can_vote) {
            return Fitness::Unfit;
        }
        if is_settled { Fitness::Steady } else { Fitness::Fit }
    }
}
