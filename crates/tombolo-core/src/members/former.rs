//! Former members: processes that said goodbye, or were forgotten.

use super::Member;
use crate::id::{Incarnation, NodeId};
use alloc::collections::BTreeMap;
use alloc::string::String;

/// Number of the most recent former members that are sent to peers. An older former member is sent
/// again if a node gossips stale information about it.
const TOLD: usize = 64;

/// Number of former members that are remembered. Stale gossip about an older one makes it a member
/// that is down, until it is forgotten again.
const REMEMBERED: usize = 10_000;

/// The former members, by name.
#[derive(Default, Debug)]
pub(super) struct Former {
    ends: BTreeMap<String, End>,
    /// The names in the order of their last announcement to peers, keyed by [`End::told`].
    order: BTreeMap<u64, String>,
    /// The highest number in `order` so far.
    told: u64,
}

/// The record of how the newest process of a name stopped being a member.
#[derive(Clone, Copy, Debug)]
struct End {
    started: u64,
    left: bool,
    forgotten: u32,
    /// The position of this entry in the order of announcements.
    told: u64,
}

impl Former {
    /// Returns true if there is no former member.
    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Number of former members.
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// The former members that did not say goodbye.
    pub(super) fn forgotten(&self) -> impl Iterator<Item = Incarnation> {
        let forgotten = self.ends.iter().filter(|(_, end)| !end.left);
        forgotten
            .map(|(name, end)| NodeId { name: name.clone(), started: end.started }.incarnation())
    }

    /// The newest process of that name, if it is a former member.
    pub(super) fn find(&self, name: &str) -> Option<NodeId> {
        let end = self.ends.get(name)?;
        Some(NodeId { name: name.into(), started: end.started })
    }

    /// Adds a process that said goodbye or was forgotten.
    pub(super) fn add(&mut self, member: &Member) {
        let end = End {
            started: member.id.started,
            left: member.left,
            forgotten: member.forgotten,
            told: 0,
        };
        self.remove(&member.id.name);
        self.ends.insert(member.id.name.clone(), end);
        self.tell_again(&member.id.name);
        if self.order.len() > REMEMBERED
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.ends.remove(&oldest);
        }
    }

    /// Removes the entry of a name.
    pub(super) fn remove(&mut self, name: &str) {
        if let Some(end) = self.ends.remove(name) {
            self.order.remove(&end.told);
        }
    }

    /// Moves a name to the most recent position, so that it is announced to peers again.
    fn tell_again(&mut self, name: &str) {
        let Some(end) = self.ends.get_mut(name) else { return };
        self.order.remove(&end.told);
        self.told += 1;
        end.told = self.told;
        self.order.insert(end.told, name.into());
    }

    /// Compares what a node reported about a former process with the entry here. Both must be about
    /// the same process.
    pub(super) fn judge(&mut self, told: &Member) -> Judged {
        let Some(end) = self.ends.get_mut(&told.id.name) else { return Judged::Returned };
        // A goodbye is final, whatever the `forgotten` count says.
        if end.left || told.left {
            let outdated = !told.left || told.forgotten > end.forgotten;
            end.left = true;
            end.forgotten = end.forgotten.max(told.forgotten);
            if outdated {
                self.tell_again(&told.id.name);
            }
            return if outdated { Judged::Outdated } else { Judged::Former };
        }
        // The sender does not know the newer count yet, so the entry is announced again.
        if told.forgotten < end.forgotten {
            self.tell_again(&told.id.name);
            return Judged::Outdated;
        }
        end.forgotten = told.forgotten;
        if told.is_forgotten() { Judged::Former } else { Judged::Returned }
    }

    /// Forgets a process that has said goodbye. Returns false if this name has no such process.
    pub(super) fn forget(&mut self, name: &str) -> bool {
        let end = self.ends.get_mut(name).filter(|end| end.left && end.forgotten.is_multiple_of(2));
        let Some(end) = end else { return false };
        end.forgotten += 1;
        self.tell_again(name);
        true
    }

    /// Removes a forgotten process that has proved to be alive. Returns its new `forgotten` count.
    pub(super) fn revive(&mut self, id: &NodeId) -> Option<u32> {
        let end = self.ends.get(&id.name).filter(|end| end.started == id.started && !end.left)?;
        let returned = end.forgotten.saturating_add(1);
        self.remove(&id.name);
        Some(returned)
    }

    /// The most recent former members, as sent to other nodes.
    pub(super) fn to_tell(&self) -> impl Iterator<Item = Member> + '_ {
        let newest = self.order.values().rev().take(TOLD);
        newest.filter_map(|name| {
            let End { started, left, forgotten, .. } = *self.ends.get(name)?;
            let id = NodeId { name: name.clone(), started };
            // The address is empty, so that no node dials a former member because of this entry.
            Some(Member { left, forgotten, ..Member::unheard(id, String::new()) })
        })
    }
}

/// The result of comparing a node's report with the entry of a former member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Judged {
    /// The report confirms that the process is a former member.
    Former,
    /// The reporting node has not learned yet that the process is no longer a member, or this node
    /// had not learned that it was forgotten after its goodbye.
    Outdated,
    /// The process has refuted being forgotten, and is a member again.
    Returned,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_from_before_a_goodbye_does_not_take_it_back() {
        let member = Member::unheard(NodeId { name: "a".into(), started: 1 }, String::new());
        let mut former = Former::default();
        former.add(&Member { left: true, ..member.clone() });
        assert_eq!(former.judge(&member), Judged::Outdated);
    }
}
