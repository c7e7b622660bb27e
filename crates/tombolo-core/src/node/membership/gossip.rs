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
//! A faulty peer could invent any number of nodes. It could also invent a process with a start time
//! in the far future, which would *supersede* (replace) every real process of that name.
//! [`FloodGuard`] ignores such start times, and reports a peer that floods this node with names.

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

/// Gossip about the nodes' links is sent in batches. The pause between two batches grows by one
/// report interval for each group of this many peers.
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
    /// The membership list, without the nodes' lists of links, when this node last checked what to
    /// send to the peer.
    summary: ListSummary,
    /// The version of the membership list when this node last checked what to send to the peer.
    version: u64,
    /// True if some node's list of links has changed, and is held back until `quiet_until`.
    lacks_links: bool,
    /// The time until which changed lists of links are held back, so that they are sent in one
    /// batch.
    quiet_until: Millis,
}

/// Each known process, with the fields `left` and `forgotten` of its [`NodeInfo`].
type ListSummary = Vec<(Incarnation, bool, u32)>;

/// The fields of a [`NodeInfo`] that show whether it has changed since it was sent.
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
        // This is also called for operator commands, which do not pass the current time. The time
        // at which reports were last sent is recent enough.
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
            // Shortcut: only lists of links have changed, and those are held back until
            // `quiet_until` anyway. This test is much faster than a comparison of each entry.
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

/// Protects the membership list from a peer that invents nodes. It tracks, for each link, the
/// unknown nodes that the peer has gossiped.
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
        // Ignore start times in the far future. The latest process of a name replaces the others,
        // so such an entry would shut out every real process of that name.
        let latest = latest_accepted_start(cx.clocks.time().time(now));
        let mut changed = false;
        for node in nodes.iter().filter(|node| node.id.started <= latest) {
            let is_new = cx.nodes.named(&node.id.name).is_none();
            changed |= match node.id.incarnation() == from {
                true => cx.nodes.learn(node),
                false => cx.nodes.learn_from_others(node),
            };
            // A name that is not in the list belongs to a node that has left or was forgotten.
            // Nobody is expected at its address, so dial that address less often.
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

    /// Checks whether the peer `from` has gossiped far more nodes than the membership list can
    /// take. If so, notifies the driver, forgets the nodes that were first learned from that peer,
    /// and returns true.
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
