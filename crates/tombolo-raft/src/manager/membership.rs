//! Changes the group's members and voters, and hands over the leadership.
//!
//! Only the leader changes the membership, one step at a time. On each tick, `Manager::next_change`
//! picks the first of these that applies:
//!
//! 1. Finish a joint configuration that an earlier leader has left.
//! 2. Add a linked node of this group as a learner.
//! 3. Change the voters to those that [`voters::wanted`] chooses.
//! 4. Remove a learner that is gone.
//!
//! A node that shuts down cleanly calls [`Group::hand_over`] first. For example, voter n1 announces
//! in its *hello*, the status message that nodes exchange, that it is leaving, and the leader gives
//! its vote to the learner n4. If n1 is the leader, it then requests that another voter takes over,
//! so clients need not wait for an election timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::BoxFuture;
use openraft::{ChangeMembers, ServerState};
use tokio::time::{Instant, sleep, timeout};
use tombolo_io::task;

use super::{Manager, lag};
use crate::group::{Group, Leader};
use crate::network::NodeCondition;
use crate::replica::Replica;
use crate::timeouts::{
    CATCH_UP_GRACE, FAST_TICK, LEADER_TRANSFER_TIMEOUT, LEARNER_REMOVAL_TIMEOUT,
    PRESENCE_STABLE_AFTER, SUCCESSOR_TIMEOUT,
};
use crate::types::{MemberId, Metrics};
use crate::voters::{self, Fitness, Member};

/// Maximum number of entries that a learner may lack when it becomes a voter.
const MAX_VOTER_CANDIDATE_LAG: u64 = 256;

impl Group {
    /// Prepares this node's shutdown. Gives its vote to a learner, if there is one, and then its
    /// leadership to another voter. Returns when that is done or is impossible, after 5 s at most.
    pub fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.is_leaving.store(true, Relaxed);
            let Some(replica) = self.replica() else { return };
            self.tick_faster();
            let succession = async {
                while self.awaits_successor(&replica) {
                    sleep(FAST_TICK).await;
                }
            };
            let _ = timeout(SUCCESSOR_TIMEOUT, succession).await;
            replica.raft.runtime_config().elect(false);
            let mut leader = self.leader();
            let is_other = |it: &Option<Leader>| it.as_ref().is_some_and(|it| it.tenure.is_none());
            let transfer = async {
                if self.transfer(&replica).await {
                    drop(leader.wait_for(is_other).await);
                }
            };
            // After the timeout, the others elect a leader as they do after a crash.
            let _ = timeout(LEADER_TRANSFER_TIMEOUT, transfer).await;
        })
    }

    /// Returns true if this node should delay its shutdown for a change of the voters. That is the
    /// case while a change is not committed yet, or while this node still votes and a learner could
    /// take its vote. A node that has lost contact with the leader does not wait.
    fn awaits_successor(&self, replica: &Replica) -> bool {
        let metrics = replica.metrics();
        let members = metrics.membership_config;
        // Wait for the change to be committed. The nodes that stay may lack its entry, and would
        // then still need the former voters.
        let is_uncommitted = metrics.committed_membership_config.log_id() != members.log_id();
        let voters: BTreeSet<MemberId> = members.voter_ids().collect();
        let is_changing = members.membership().get_joint_config().len() > 1;
        let eligible = self.eligible_peers();
        let has_successor = !eligible.is_subset(&voters) && 2 * eligible.len() > voters.len();
        self.has_followed_within(CATCH_UP_GRACE)
            && (is_uncommitted
                || voters.contains(&replica.member_id) && (is_changing || has_successor))
    }

    /// If this node is the leader, requests that the best other voter takes over: preferably one
    /// that is able to vote, and then the one with the longest log. Returns true if the request was
    /// made.
    async fn transfer(&self, replica: &Replica) -> bool {
        let metrics = replica.metrics();
        let eligible = self.eligible_peers();
        let linked: BTreeSet<MemberId> = {
            let peers = self.network.peers.lock();
            peers.values().filter_map(|it| Some(it.hello.as_ref()?.node_state.member_id)).collect()
        };
        let matched = |member_id: &MemberId| {
            metrics.replication.as_ref().and_then(|all| *all.get(member_id)?)
        };
        let voters =
            metrics.membership_config.voter_ids().filter(|member_id| linked.contains(member_id));
        let best =
            voters.max_by_key(|member_id| (eligible.contains(member_id), matched(member_id)));
        let Some(successor) = best.filter(|_| metrics.state == ServerState::Leader) else {
            return false;
        };
        self.tick_faster();
        replica.raft.trigger().transfer_leader(successor).await.is_ok()
    }
}

impl Manager {
    /// If this node is the leader and no change is under way, begins the next change of the
    /// membership. If nothing is left to change but the leader is no longer a voter, it transfers
    /// the leadership to a voter.
    pub(super) fn change_members(&mut self, replica: &Arc<Replica>, metrics: &Metrics) {
        self.update_presence(metrics);
        if !self.leads(metrics) || self.changing.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let replica = Arc::clone(replica);
        if let Some(change) = self.next_change(metrics) {
            self.group.tick_faster();
            // Ignore an error: a later tick decides again.
            let change = async move { _ = replica.raft.change_membership(change, true).await };
            self.changing = Some(task::spawn(change));
        } else if metrics
            .membership_config
            .voter_ids()
            .all(|member_id| member_id != replica.member_id)
        {
            let group = Arc::clone(&self.group);
            self.changing = Some(task::spawn(async move {
                group.transfer(&replica).await;
                sleep(LEADER_TRANSFER_TIMEOUT).await;
            }));
        }
    }

    /// Returns the names of this node and of the linked nodes that belong to the same Raft group,
    /// by member id.
    fn linked_members(&self) -> BTreeMap<MemberId, &String> {
        let own =
            self.present.iter().filter(|(_, node)| node.cluster_id == self.node_state.cluster_id);
        own.map(|(name, node)| (node.member_id, name)).collect()
    }

    /// Records whether each member is linked, and since when. Also drops the dismissals that have
    /// ended. A *dismissal* is an operator's request to take away the vote of a node that is down.
    fn update_presence(&mut self, metrics: &Metrics) {
        let linked_members = self.linked_members();
        let members = &metrics.membership_config;
        let now = |member_id: &MemberId| {
            let is_here = linked_members.contains_key(member_id);
            let known = self.presence.get(member_id).copied().filter(|(was, _)| *was == is_here);
            (*member_id, known.unwrap_or((is_here, Instant::now())))
        };
        self.presence = members.nodes().map(|(member_id, _)| now(member_id)).collect();
        // A dismissal ends when the dismissed node is linked again. But the link with a node that
        // has just left lasts a moment longer, so a recent dismissal stays even if the node is
        // linked.
        let is_absent_member = |name: &String, since: &mut Instant| {
            (!self.present.contains_key(name) || since.elapsed() < PRESENCE_STABLE_AFTER)
                && members.nodes().any(|(_, known)| known == name)
        };
        self.group.dismissed.lock().retain(is_absent_member);
    }

    /// Returns the [`NodeCondition`] of this node and of each linked node, by name. It says, for
    /// example, whether the node wants to give up its vote.
    fn conditions(&self) -> BTreeMap<String, NodeCondition> {
        let own = (self.group.name.clone(), self.condition());
        let peers = self.group.network.peers.lock();
        let hellos = peers.iter().filter_map(|(name, peer)| Some((name, peer.hello.as_ref()?)));
        hellos.map(|(name, it)| (name.clone(), it.condition.clone())).chain([own]).collect()
    }

    pub(super) fn condition(&self) -> NodeCondition {
        let hangs = self.group.replica().is_some_and(|replica| replica.log.hangs());
        NodeCondition {
            wants_successor: hangs || self.group.is_leaving.load(Relaxed),
            dismissed: self.group.dismissed.lock().keys().cloned().collect(),
            applied: 0,
            has_zone: self.group.network.has_zone,
        }
    }

    fn next_change(&self, metrics: &Metrics) -> Option<ChangeMembers<MemberId, String>> {
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let voters = configs.last().cloned().unwrap_or_default();
        // An earlier leader may have failed in the middle of a change, and left a joint
        // configuration.
        if configs.len() > 1 {
            return Some(ChangeMembers::ReplaceAllVoters(voters));
        }
        let linked_members = self.linked_members();
        if let Some((member_id, name)) =
            linked_members.iter().find(|it| membership.get_node(it.0).is_none())
        {
            return Some(ChangeMembers::AddNodes([(*member_id, (*name).clone())].into()));
        }
        let conditions = self.conditions();
        let name_of = |member_id: &MemberId| {
            linked_members.get(member_id).copied().or(membership.get_node(member_id))
        };
        let member = |(member_id, name): (&MemberId, &String)| {
            let name = name_of(member_id).unwrap_or(name);
            let votes = voters.contains(member_id);
            let is_behind =
                !votes && lag(metrics, *member_id).is_none_or(|lag| lag > MAX_VOTER_CANDIDATE_LAG);
            let fitness = self.fitness(*member_id, name, is_behind, &conditions);
            (
                *member_id,
                Member { votes, fitness, zone: self.cluster_view.zones.get(name).cloned() },
            )
        };
        let members: voters::Members = membership.nodes().map(member).collect();
        let wanted = voters::wanted(&members, self.cluster_view.is_fully_linked);
        if wanted != voters {
            let names: BTreeSet<_> = wanted.iter().filter_map(name_of).collect();
            tracing::info!(?names, "the voters of the strict tables change");
            return Some(ChangeMembers::ReplaceAllVoters(wanted));
        }
        let is_over = |(member_id, name): &(&MemberId, &String)| {
            let (is_here, since) = self.presence[member_id];
            let is_replaced = self.present.contains_key(*name);
            let is_dismissed = members[member_id].fitness == Fitness::Dismissed;
            !is_here
                && !members[member_id].votes
                && (is_replaced || is_dismissed || since.elapsed() >= LEARNER_REMOVAL_TIMEOUT)
        };
        membership
            .nodes()
            .find(is_over)
            .map(|(member_id, _)| ChangeMembers::RemoveNodes([*member_id].into()))
    }

    /// Rates a member as a voter. `is_behind` is true for a learner that lacks too many entries.
    fn fitness(
        &self,
        member_id: MemberId,
        name: &str,
        is_behind: bool,
        conditions: &BTreeMap<String, NodeCondition>,
    ) -> Fitness {
        let (is_here, since) = self.presence[&member_id];
        let is_settled = since.elapsed() >= PRESENCE_STABLE_AFTER;
        let is_dismissed = !is_here && conditions.values().any(|it| it.dismissed.contains(name));
        if is_dismissed || self.cluster_view.retired.contains(&member_id) {
            return Fitness::Dismissed;
        }
        let node = self.present.get(name);
        if !is_here {
            // If a node of this name is linked with another member id, it has lost its files, so
            // the old id will not return.
            let is_gone = is_settled || node.is_some() || self.cluster_view.ended.contains(name);
            return if is_gone { Fitness::Unfit } else { Fitness::BrieflyAbsent };
        }
        let wants_successor = conditions.get(name).is_some_and(|it| it.wants_successor);
        if is_behind || wants_successor || node.is_none_or(|node| !node.can_vote) {
            return Fitness::Unfit;
        }
        if is_settled { Fitness::Stable } else { Fitness::Fit }
    }
}
