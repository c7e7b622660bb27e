//! The state of this node, as its host and its peers are told it.

use super::state::{Manager, failure_tolerance};
use crate::group::Leader;
use crate::host::Stage;
use crate::network::{Hello, MemberStatus, Message, NodeCondition};
use crate::replica::Replica;
use crate::rules::{self, BootstrapError};
use crate::status;
use crate::timeouts::{CATCH_UP_GRACE, TICK};
use crate::types::{LogId, Metrics};
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;
use tombolo_status::{StrictNode, StrictStatus};

/// A leader, with what it tells.
struct KnownLeader {
    leader: Leader,
    members: Vec<MemberStatus>,
    /// The index of its last applied entry.
    applied: u64,
}

impl Manager {
    /// Returns the leader that this node hears from.
    fn leader(&self, metrics: &Metrics) -> Option<KnownLeader> {
        if self.leads(metrics) {
            let tenure = Some([metrics.current_term ^ metrics.id, self.linked.1]);
            let listed =
                |StrictNode { name, votes, up, lag, .. }| MemberStatus { name, votes, up, lag };
            return Some(KnownLeader {
                leader: Leader { name: self.group.name.clone(), tenure },
                members: self.members(metrics).into_iter().map(listed).collect(),
                // A new leader knows what is committed only once an entry of its own is.
                applied: match metrics.last_applied {
                    Some(id) if id.leader_id.term == metrics.current_term => id.index,
                    _ => metrics.last_log_index.unwrap_or(0),
                },
            });
        }
        let peers = self.group.network.peers.lock();
        peers.iter().filter(|(_, peer)| peer.is_fresh()).find_map(|(name, peer)| {
            let is_leader =
                |hello: &&Hello| metrics.current_leader == Some(hello.node_state.member_id);
            let hello = peer.hello.as_ref().filter(is_leader)?;
            let leader = Leader { name: name.clone(), tenure: None };
            Some(KnownLeader {
                leader,
                members: hello.leads.clone()?,
                applied: hello.condition.applied,
            })
        })
    }

    /// Notes if this node keeps up with a leader that has applied the entry `theirs`. Under load it
    /// never has the latest one, so it must reach one that the leader had at an earlier look.
    fn follow(&mut self, metrics: &Metrics, theirs: u64) {
        let catch_up_index =
            self.catch_up_index.map_or(theirs, |catch_up_index| catch_up_index.min(theirs));
        // A large entry takes seconds to apply, on the leader too.
        let reached = match self.stage {
            Stage::Current => metrics.last_log_index,
            _ => metrics.last_applied.map(|id| id.index),
        };
        let has_reached = reached >= Some(catch_up_index);
        self.catch_up_index = Some(if has_reached { theirs } else { catch_up_index });
        if has_reached {
            *self.group.followed.lock() = Some(Instant::now());
            self.set_stage(Stage::Current);
        }
    }

    /// Makes a leader whose disk hangs fall silent, if the other voters can elect one of them.
    fn mute(&self, metrics: &Metrics, hangs: bool) {
        let is_replaceable = || failure_tolerance(metrics, &self.group.eligible_peers()).is_some();
        self.group.network.is_muted.store(hangs && is_replaceable(), Relaxed);
    }

    /// Tells the host and the peers the state of this node.
    pub(super) fn publish(&mut self, running: Option<(&Replica, &Metrics)>, last: Option<LogId>) {
        let metrics = running.map(|(_, metrics)| metrics);
        let hangs = running.is_some_and(|(replica, _)| replica.log.hangs());
        let known_leader = metrics.and_then(|metrics| self.leader(metrics)).filter(|_| !hangs);
        metrics.inspect(|metrics| self.mute(metrics, hangs));
        match metrics.zip(known_leader.as_ref()) {
            Some((metrics, known_leader)) => self.follow(metrics, known_leader.applied),
            None => self.catch_up_index = None,
        }
        let own = known_leader.as_ref().filter(|known_leader| known_leader.leader.tenure.is_some());
        self.send_hello(Hello {
            node_state: self.node_state.clone(),
            leads: own.map(|own| own.members.clone()),
            has_leader: known_leader.is_some(),
            last_entry: last.filter(|_| known_leader.is_none()),
            condition: NodeCondition {
                applied: own.map_or(0, |own| own.applied),
                ..self.condition()
            },
        });
        let status = self.status(running, known_leader.as_ref(), hangs);
        let before = self.group.status();
        if before.is_some() || !self.awaits_hellos() {
            let mut known = before.map(|before| before.alarms).unwrap_or_default();
            known.extend(self.fault.as_ref().map(|fault| fault.alarm.clone()));
            let new = status.alarms.iter().filter(|alarm| !known.contains(alarm));
            new.for_each(|alarm| tracing::error!("{alarm}"));
            self.group.status.send_replace(Some(status));
        }
        let leader = known_leader.map(|known_leader| known_leader.leader);
        if *self.group.leader.borrow() != leader {
            self.group.hurry();
            self.group.leader.send_replace(leader);
        }
    }

    /// Returns the number of further voters that may fail. `None` if too few work.
    fn survives(&self, metrics: &Metrics, hangs: bool) -> Option<u32> {
        let mut eligible = self.group.eligible_peers();
        eligible.extend((!hangs).then_some(self.node_state.member_id));
        failure_tolerance(metrics, &eligible).map(|failure_tolerance| failure_tolerance as u32)
    }

    /// Assembles the status, and notes a lasting reason against founding a group.
    fn status(
        &self,
        running: Option<(&Replica, &Metrics)>,
        known_leader: Option<&KnownLeader>,
        hangs: bool,
    ) -> StrictStatus {
        let metrics = running.map(|(_, metrics)| metrics);
        let mut members = metrics.map(|metrics| self.members(metrics)).unwrap_or_default();
        for (member, listed) in
            members.iter_mut().zip(known_leader.iter().flat_map(|it| &it.members))
        {
            member.lag = listed.lag.filter(|_| listed.name == member.name);
        }
        let bootstrap_error =
            rules::initial_voters(&self.present, self.surroundings.expected).err();
        let bootstrap_error = bootstrap_error.filter(|_| self.node_state.cluster_id.is_none());
        let lasts =
            bootstrap_error.as_ref().filter(|it| matches!(it, BootstrapError::Disks { .. }));
        *self.group.refusal.lock() = lasts.map(ToString::to_string);
        let peers = self.present.iter().filter(|(name, _)| **name != self.group.name);
        let alarms = peers.filter_map(|(name, node)| status::of_peer(name, node, &self.node_state));
        let fault = self.fault.as_ref().map(|fault| fault.alarm.clone());
        let fault = hangs.then(|| status::HANGING.to_owned()).or(fault);
        let unavailable =
            match known_leader {
                Some(_) => (!self.group.has_followed_within(CATCH_UP_GRACE))
                    .then(|| status::BEHIND.to_owned()),
                None => (fault.clone().or_else(|| bootstrap_error.map(|it| it.to_string())))
                    .or_else(|| {
                        self.node_state.cluster_id.as_ref()?;
                        let present = self.present.values().map(|node| node.member_id).collect();
                        let has_majority =
                            metrics.is_some_and(|it| failure_tolerance(it, &present).is_some());
                        Some(status::without_leader(&members, &self.present, has_majority))
                    }),
            };
        StrictStatus {
            bootstrapped: self.node_state.cluster_id.is_some(),
            leader: known_leader.map(|known_leader| known_leader.leader.name.clone()),
            unavailable,
            survives: metrics.and_then(|metrics| self.survives(metrics, hangs)),
            warnings: status::critical_zone(&members).into_iter().collect(),
            nodes: members,
            applied: metrics.and_then(|it| it.last_applied).map_or(0, |id| id.index),
            log_bytes: running.map_or(0, |(replica, _)| replica.log.bytes()),
            recoveries: self
                .node_state
                .cluster_id
                .as_ref()
                .map_or(0, |cluster_id| cluster_id.recoveries),
            alarms: fault.into_iter().chain(alarms).collect(),
            ..StrictStatus::default()
        }
    }

    /// Sends a hello to the peers that lack it.
    fn send_hello(&mut self, hello: Hello) {
        let (before, links, at) = &self.last_hello;
        // A leader's figures change all the time, and go out with each tick.
        let lasting = |hello: &Hello| Hello {
            leads: hello.leads.as_ref().map(|_| Vec::new()),
            condition: NodeCondition { applied: 0, ..hello.condition.clone() },
            ..hello.clone()
        };
        let is_news = lasting(&hello) != lasting(before);
        let is_for_all = is_news || hello.leads.is_some() && at.elapsed() >= TICK;
        let message = Message::Hello(Box::new(hello.clone()));
        for (name, link) in &self.surroundings.links {
            if is_for_all || links.get(name) != Some(link) {
                self.group.network.send(name, &message);
            }
        }
        self.last_hello =
            (hello, self.surroundings.links.clone(), if is_for_all { Instant::now() } else { *at });
    }
}
