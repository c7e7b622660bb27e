//! Reports of peers about members, and the limits of what a node believes.

use super::{Effect, Node, Notice, Tables};
use crate::id::Incarnation;
use crate::members::{Member, latest_believed_start};
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::string::String;

/// Number of different members that one link may report beyond a full member list. An honest peer
/// stays far below: its own list has the same limit as this node's.
const FLOOD: usize = 4_096;

/// The members that this node has heard of through one link.
#[derive(Default, Debug)]
pub(super) struct Hearsay {
    /// Names of the members that the link reported first, at most [`FLOOD`].
    introduced: BTreeSet<String>,
    /// Reported members that were turned down since the member list became full.
    turned_down: BTreeSet<Incarnation>,
}

impl<T: Tables> Node<T> {
    /// Takes in what the process `from` reports about itself and about other members.
    pub(super) fn learn(&mut self, now: Millis, from: Incarnation, members: &[Member]) {
        // A start time in the far future would supersede all later processes of its name.
        let latest = latest_believed_start(self.clock().time(now));
        let mut changed = false;
        for member in members.iter().filter(|member| member.id.started <= latest) {
            let is_new = self.members.named(&member.id.name).is_none();
            changed |= match member.id.incarnation() == from {
                true => self.members.learn(member, now),
                false => self.members.learn_from_others(member, now),
            };
            // Nobody is expected at the address of a former member.
            match self.members.named(&member.id.name) {
                Some(known) => self.dials.member(&known.member, now),
                None => self.dials.forget(&member.id),
            }
            if is_new {
                self.note_hearsay(from, member);
            }
        }
        changed |= self.end_flood(from);
        if let Some(by) = self.members.superseded_by() {
            self.effects.push(Effect::Notice(Notice::Superseded { by: by.clone() }));
        }
        if changed {
            self.members_changed();
        }
    }

    /// Notes that `from` reported a process whose name was unknown.
    fn note_hearsay(&mut self, from: Incarnation, member: &Member) {
        let Some(link) = self.links.get_mut(&from) else { return };
        let Hearsay { introduced, turned_down } = &mut link.hearsay;
        if self.members.named(&member.id.name).is_some() {
            if introduced.len() < FLOOD {
                introduced.insert(member.id.name.clone());
            }
        } else if !self.members.is_full() {
            turned_down.clear();
        } else if !member.left && !member.is_forgotten() {
            turned_down.insert(member.id.incarnation());
        }
    }

    /// Reports a peer that floods this node with members, and forgets those that it introduced.
    /// Returns true if there was a flood.
    fn end_flood(&mut self, from: Incarnation) -> bool {
        let floods = |link: &&mut super::Link| link.hearsay.turned_down.len() > FLOOD;
        let Some(link) = self.links.get_mut(&from).filter(floods) else { return false };
        for name in core::mem::take(&mut link.hearsay).introduced {
            // This fails for a member that is up, which therefore is no invention.
            let _ = self.members.forget(&name);
        }
        self.effects.push(Effect::Notice(Notice::Flood { peer: link.peer.clone() }));
        true
    }
}
