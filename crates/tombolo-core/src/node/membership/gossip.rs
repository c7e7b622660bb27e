//! Sends and receives gossip about the membership.
//!
//! # Sending
//!
//! Each peer is sent the entries of the membership list that have changed since its last update. An
//! entry also lists the links of its node. When `n` nodes start at once, each of these lists
//! changes `n` times. If every node passed every change on to every peer, that would be `n⁴`
//! entries. So [`Gossip`] batches the changes of links, and sends them only to peers that cannot
//! get them from the node itself. For example, A does not tell B about C's links while B is linked
//! with C.
//!
//! # Receiving
//!
//! A faulty peer could invent any number of nodes, or a start time that supersedes every real
//! process. [`FloodGuard`] ignores such start times, and reports a peer that floods this node.

use crate::id::Incarnation;
use crate::membership::{MembershipList, NodeInfo, latest_accepted_start};
use crate::message::Message;
use crate::node::bootstrap::dial::Dials;
use crate::node::catalog::TableHost;
use crate::node::context::Context;
use crate::node::event::Notice;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// The interval for batching changes of links grows by one report interval for each group of this
/// many peers.
const PEERS_PER_INTERVAL: u64 = 8;

/// The number of different unknown nodes that one link may report after the membership list is
/// full, before that counts as a flood. An honest peer stays far below this number, because its own
/// list has the same size limit.
const MAX_REJECTED_NODES: usize = 4_096;

/// For each link, the entries that were sent on it.
#[derive(Default, Debug)]
pub(crate) struct Gossip(BTreeMap<Incarnation, SentEntries>);

/// The entries of the membership list that were sent to one peer.
#[derive(Default, Debug)]
struct SentEntries {
    entries: BTreeMap<Incarnation, EntryVersion>,
    /// The membership list at the last comparison, without the lists of links.
    summary: ListSummary,
    /// The version of the membership list at the last comparison.
    version: u64,
    /// True if changes of links were deferred at the last comparison.
    lacks_links: bool,
    /// The time until which changes of links are deferred.
    quiet_until: Millis,
}

/// Each known process, with `left` and `forgotten` of its entry.
type ListSummary = Vec<(Incarnation, bool, u32)>;

/// The fields by which two entries of one process can be compared.
#[derive(Clone, Copy, Debug)]
struct EntryVersion {
    left: bool,
    forgotten: u32,
    links_version: u64,
}

impl SentEntries {
    fn is_due(&self, version: u64, now: Millis) -> bool {
        self.version != version || self.lacks_links && now >= self.quiet_until
    }

    /// Returns the entries to send now, and records them as sent. `learns_directly` returns true if
    /// the peer gets a process's list of links from that process itself.
    fn take_news(
        &mut self,
        all: &[(Incarnation, NodeInfo)],
        learns_directly: impl Fn(Incarnation) -> bool,
        now: Millis,
    ) -> Vec<NodeInfo> {
        self.lacks_links = false;
        let mut news = Vec::new();
        for (process, node) in all {
            let NodeInfo { left, forgotten, links_version, .. } = *node;
            let sent = self.entries.get(process);
            if let Some(sent) = sent.filter(|it| it.left == left && it.forgotten == forgotten) {
                if sent.links_version == links_version {
                    continue;
                }
                self.lacks_links |= now < self.quiet_until;
                if self.lacks_links || learns_directly(*process) {
                    continue;
                }
            }
            self.entries.insert(*process, EntryVersion { left, forgotten, links_version });
            news.push(node.clone());
        }
        if self.entries.len() > all.len() {
            self.entries.retain(|sent, _| all.iter().any(|(process, _)| process == sent));
        }
        news
    }
}

impl Gossip {
    pub(crate) fn linked(&mut self, peer: Incarnation) {
        self.0.insert(peer, SentEntries::default());
    }

    pub(crate) fn unlinked(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }

    /// Sends every peer the entries of the membership list that it has not received yet.
    pub(crate) fn announce(&mut self, cx: &mut Context<impl TableHost>) {
        // Operator commands carry no time. The time of the last round of reports is recent enough.
        let now = cx.active_tables.last_round();
        let version = cx.nodes.version();
        if !self.0.values().any(|sent| sent.is_due(version, now)) {
            return;
        }
        let me = cx.me();
        let pause = self.0.len() as u64 / PEERS_PER_INTERVAL * cx.settings.report_interval;
        let nodes = cx.nodes.to_gossip().into_iter();
        let all: Vec<_> = nodes.map(|node| (node.id.incarnation(), node)).collect();
        let summary: ListSummary =
            all.iter().map(|(id, it)| (*id, it.left, it.forgotten)).collect();
        for (to, sent) in self.0.iter_mut().filter(|(_, sent)| sent.is_due(version, now)) {
            sent.version = version;
            // Only links have changed, and they would be deferred. This test is much faster than a
            // comparison of each entry.
            if now < sent.quiet_until && sent.summary == summary {
                sent.lacks_links = true;
                continue;
            }
            sent.summary.clone_from(&summary);
            let peer = all.iter().find(|(process, _)| process == to);
            let linked = peer.map_or(&[][..], |(_, node)| &node.linked_to);
            let learns_directly =
                |process| process == *to || process != me && linked.contains(&process);
            let news = sent.take_news(&all, learns_directly, now);
            if news.is_empty() {
                continue;
            }
            if now >= sent.quiet_until {
                sent.quiet_until = now.plus(pause);
            }
            cx.effects.send(*to, Message::Membership(news));
        }
    }
}

/// For each link, the unknown nodes that it has reported.
#[derive(Default, Debug)]
pub(crate) struct FloodGuard(BTreeMap<Incarnation, ReportedNames>);

#[derive(Default, Debug)]
struct ReportedNames {
    /// The names that this node first learned from the link, at most [`MAX_REJECTED_NODES`].
    introduced: BTreeSet<String>,
    /// The reported nodes that were rejected since the membership list became full.
    rejected: BTreeSet<Incarnation>,
}

impl FloodGuard {
    /// Applies the gossip of the process `from`, about itself and about other nodes. Returns true
    /// if the membership list has changed.
    pub(crate) fn learn(
        &mut self,
        cx: &mut Context<impl TableHost>,
        dials: &mut Dials,
        now: Millis,
        from: Incarnation,
        nodes: &[NodeInfo],
    ) -> bool {
        // A start time in the far future would supersede all later processes of its name.
        let latest = latest_accepted_start(cx.clocks.time().time(now));
        let mut changed = false;
        for node in nodes.iter().filter(|node| node.id.started <= latest) {
            let is_new = cx.nodes.named(&node.id.name).is_none();
            changed |= match node.id.incarnation() == from {
                true => cx.nodes.learn(node),
                false => cx.nodes.learn_from_others(node),
            };
            // Nobody is expected at the address of a former node.
            match cx.nodes.named(&node.id.name) {
                Some(entry) => dials.add_node(&entry.node, now),
                None => dials.forget(&node.id),
            }
            if is_new && cx.links.get(from).is_some() {
                self.0.entry(from).or_default().note(&cx.nodes, node);
            }
        }
        changed |= self.end_flood(cx, from);
        if let Some(by) = cx.nodes.superseded_by() {
            cx.effects.notify(Notice::Superseded { by: by.clone() });
        }
        changed
    }

    /// Reports a peer that has flooded this node with gossip, and forgets the nodes that it has
    /// introduced. Returns true if there was a flood.
    fn end_flood(&mut self, cx: &mut Context<impl TableHost>, from: Incarnation) -> bool {
        let reported =
            self.0.get_mut(&from).filter(|reported| reported.rejected.len() > MAX_REJECTED_NODES);
        let Some((reported, link)) = reported.zip(cx.links.get(from)) else { return false };
        let peer = link.peer.clone();
        for name in core::mem::take(reported).introduced {
            // Forgetting fails for a node that is up. Such a node is real, and must stay.
            let _ = cx.forget_node(&name);
        }
        cx.effects.notify(Notice::Flood { peer });
        true
    }

    /// Forgets what `peer` has reported, because its link is gone or new.
    pub(crate) fn forget(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }
}

impl ReportedNames {
    /// Notes the report of a process whose name was unknown.
    fn note(&mut self, nodes: &MembershipList, node: &NodeInfo) {
        if nodes.named(&node.id.name).is_some() {
            if self.introduced.len() < MAX_REJECTED_NODES {
                self.introduced.insert(node.id.name.clone());
            }
        } else if !nodes.is_full() {
            self.rejected.clear();
        } else if !node.left && !node.is_forgotten() {
            self.rejected.insert(node.id.incarnation());
        }
    }
}
