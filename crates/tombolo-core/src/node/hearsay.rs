//! Reports of peers about members, and the limits of what a node believes.

use super::context::Context;
use super::dial::Dials;
use super::event::Notice;
use super::host::Tables;
use crate::id::Incarnation;
use crate::members::{Member, Members, latest_believed_start};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

/// Number of different members that one link may report beyond a full member list. An honest peer
/// stays far below: its own list has the same limit as this node's.
const FLOOD: usize = 4_096;

/// The members that this node has heard of, by link.
#[derive(Default, Debug)]
pub(super) struct Hearsay(BTreeMap<Incarnation, Heard>);

#[derive(Default, Debug)]
struct Heard {
    /// Names of the members that the link reported first, at most [`FLOOD`].
    introduced: BTreeSet<String>,
    /// Reported members that were turned down since the member list became full.
    turned_down: BTreeSet<Incarnation>,
}

impl Hearsay {
    /// Takes in what the process `from` reports about itself and about other members. Returns true
    /// if the members have changed.
    pub(super) fn learn(
        &mut self,
        cx: &mut Context<impl Tables>,
        dials: &mut Dials,
        now: Millis,
        from: Incarnation,
        members: &[Member],
    ) -> bool {
        // A start time in the far future would supersede all later processes of its name.
        let latest = latest_believed_start(cx.clocks.time().time(now));
        let mut changed = false;
        for member in members.iter().filter(|member| member.id.started <= latest) {
            let is_new = cx.members.named(&member.id.name).is_none();
            changed |= match member.id.incarnation() == from {
                true => cx.members.learn(member),
                false => cx.members.learn_from_others(member),
            };
            // Nobody is expected at the address of a former member.
            match cx.members.named(&member.id.name) {
                Some(known) => dials.member(&known.member, now),
                None => dials.forget(&member.id),
            }
            if is_new && cx.links.get(from).is_some() {
                self.0.entry(from).or_default().note(&cx.members, member);
            }
        }
        changed |= self.end_flood(cx, from);
        if let Some(by) = cx.members.superseded_by() {
            cx.effects.notify(Notice::Superseded { by: by.clone() });
        }
        changed
    }

    /// Reports a peer that floods this node with members, and forgets those that it introduced.
    /// Returns true if there was a flood.
    fn end_flood(&mut self, cx: &mut Context<impl Tables>, from: Incarnation) -> bool {
        let heard = self.0.get_mut(&from).filter(|heard| heard.turned_down.len() > FLOOD);
        let Some((heard, link)) = heard.zip(cx.links.get(from)) else { return false };
        let peer = link.peer.clone();
        for name in core::mem::take(heard).introduced {
            // This fails for a member that is up, which therefore is no invention.
            let _ = cx.forget_member(&name);
        }
        cx.effects.notify(Notice::Flood { peer });
        true
    }

    /// Forgets what `peer` has reported, because its link is gone or new.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }
}

impl Heard {
    /// Notes the report of a process whose name was unknown.
    fn note(&mut self, members: &Members, member: &Member) {
        if members.named(&member.id.name).is_some() {
            if self.introduced.len() < FLOOD {
                self.introduced.insert(member.id.name.clone());
            }
        } else if !members.is_full() {
            self.turned_down.clear();
        } else if !member.left && !member.is_forgotten() {
            self.turned_down.insert(member.id.incarnation());
        }
    }
}
