//! Gossip about members: each peer is sent the entries that changed since its last update.
//!
//! An entry also lists the links of its member. When `n` nodes start at once, each of these lists
//! changes `n` times. If every node passed every change on to every peer, that would be `n⁴`
//! entries. So changes of links are collected for a while, and are passed on only to peers that
//! cannot get them from the member itself.

use super::context::Context;
use super::host::Tables;
use crate::id::Incarnation;
use crate::members::Member;
use crate::message::Message;
use crate::time::Millis;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Changes of links are batched for one more report interval per this many peers.
const PEERS_PER_INTERVAL: u64 = 8;

/// The member entries that were sent, by link.
#[derive(Default, Debug)]
pub(super) struct Gossip(BTreeMap<Incarnation, Told>);

/// The member entries that were sent to one peer.
#[derive(Default, Debug)]
struct Told {
    entries: BTreeMap<Incarnation, Entry>,
    /// The members at the last comparison, without their links.
    roster: Roster,
    /// Version of the member list at the last comparison.
    version: u64,
    /// True if changes of links were deferred at the last comparison.
    lacks_links: bool,
    /// The time until which changes of links are deferred.
    quiet_until: Millis,
}

/// Each known process, with `left` and `forgotten` of its entry.
type Roster = Vec<(Incarnation, bool, u32)>;

/// The fields by which two entries of one process can be compared.
#[derive(Clone, Copy, Debug)]
struct Entry {
    left: bool,
    forgotten: u32,
    links_version: u64,
}

impl Told {
    fn is_due(&self, version: u64, now: Millis) -> bool {
        self.version != version || self.lacks_links && now >= self.quiet_until
    }

    /// Returns the entries to send now, and notes them as sent. `hears` returns true if the peer
    /// learns a process's links directly from that process.
    fn take_news(
        &mut self,
        all: &[(Incarnation, Member)],
        hears: impl Fn(Incarnation) -> bool,
        now: Millis,
    ) -> Vec<Member> {
        self.lacks_links = false;
        let mut news = Vec::new();
        for (process, member) in all {
            let Member { left, forgotten, links_version, .. } = *member;
            let told = self.entries.get(process);
            if let Some(told) = told.filter(|it| it.left == left && it.forgotten == forgotten) {
                if told.links_version == links_version {
                    continue;
                }
                self.lacks_links |= now < self.quiet_until;
                if self.lacks_links || hears(*process) {
                    continue;
                }
            }
            self.entries.insert(*process, Entry { left, forgotten, links_version });
            news.push(member.clone());
        }
        if self.entries.len() > all.len() {
            self.entries.retain(|told, _| all.iter().any(|(process, _)| process == told));
        }
        news
    }
}

impl Gossip {
    pub(super) fn linked(&mut self, peer: Incarnation) {
        self.0.insert(peer, Told::default());
    }

    pub(super) fn unlinked(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }

    /// Sends every peer the member entries that it has not received yet.
    pub(super) fn tell(&mut self, cx: &mut Context<impl Tables>) {
        // Operator commands carry no time. The time of the last round of reports is recent enough.
        let now = cx.attention.last_round();
        let version = cx.members.version();
        if !self.0.values().any(|told| told.is_due(version, now)) {
            return;
        }
        let me = cx.me();
        let pause = self.0.len() as u64 / PEERS_PER_INTERVAL * cx.settings.report_interval;
        let members = cx.members.to_tell().into_iter();
        let all: Vec<_> = members.map(|member| (member.id.incarnation(), member)).collect();
        let roster: Roster = all.iter().map(|(id, it)| (*id, it.left, it.forgotten)).collect();
        for (to, told) in self.0.iter_mut().filter(|(_, told)| told.is_due(version, now)) {
            told.version = version;
            // Only links have changed, and they would be deferred. This test is much faster than a
            // comparison of each entry.
            if now < told.quiet_until && told.roster == roster {
                told.lacks_links = true;
                continue;
            }
            told.roster.clone_from(&roster);
            let peer = all.iter().find(|(process, _)| process == to);
            let linked = peer.map_or(&[][..], |(_, member)| &member.linked_to);
            let hears = |process| process == *to || process != me && linked.contains(&process);
            let news = told.take_news(&all, hears, now);
            if news.is_empty() {
                continue;
            }
            if now >= told.quiet_until {
                told.quiet_until = now.plus(pause);
            }
            cx.effects.send(*to, Message::Members(news));
        }
    }
}
