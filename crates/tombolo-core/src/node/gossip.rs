//! Gossip about members: each peer is sent the entries that changed since its last update.
//!
//! An entry also lists the links of its member. When `n` nodes start at once, each of these lists
//! changes `n` times. If every node passed every change on to every peer, that would be `n⁴`
//! entries. So changes of links are collected for a while, and are passed on only to peers that
//! cannot get them from the member itself.

use super::context::Context;
use super::host::TableHost;
use crate::id::Incarnation;
use crate::members::NodeInfo;
use crate::message::Message;
use crate::time::Millis;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Changes of links are batched for one more report interval per this many peers.
const PEERS_PER_INTERVAL: u64 = 8;

/// The member entries that were sent, by link.
#[derive(Default, Debug)]
pub(super) struct Gossip(BTreeMap<Incarnation, SentEntries>);

/// The member entries that were sent to one peer.
#[derive(Default, Debug)]
struct SentEntries {
    entries: BTreeMap<Incarnation, EntryVersion>,
    /// The members at the last comparison, without their links.
    summary: ListSummary,
    /// Version of the member list at the last comparison.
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

    /// Returns the entries to send now, and notes them as sent. `learns_directly` returns true if the peer
    /// learns a process's links directly from that process.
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
    pub(super) fn linked(&mut self, peer: Incarnation) {
        self.0.insert(peer, SentEntries::default());
    }

    pub(super) fn unlinked(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }

    /// Sends every peer the member entries that it has not received yet.
    pub(super) fn announce(&mut self, cx: &mut Context<impl TableHost>) {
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
