//! The cases in which rule 18 breaks a promise. Each excuses only the members that it concerns.

use std::ops::{Index, IndexMut};

use super::Limits;
use super::rule::Dots;

/// A case in which rule 18 breaks a promise.
///
/// Only the first is intended. The model frees without waiting for stability, so the code meets
/// most others only if it does not wait either: for lack of memory, or for a forgotten member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Excuse {
    /// A key that is written anew after its expiry outranks an earlier renewal that its writer has
    /// not seen (`docs/types.md`). The members of the expired collection may be lost.
    WrittenAnew,
    /// A node deletes an emptied lifetime while a peer keeps its members, and no sync is due. The
    /// node refused the members for a lifetime that the same sync then removed. They may be lost.
    SyncNotDue,
    /// A node deletes a lifetime that arrived before its members, and has never held them. Those
    /// members may be lost. The table is whole meanwhile, because only the ops of a leader follow
    /// the writes of other origins (rule 16).
    MembersInTransit,
    /// A chunk kills a sibling that the answerer has only reclaimed. That sibling may be lost.
    SiblingKilled,
    /// A node frees a lifetime without having heard of a member. That member may never expire. An
    /// `EXPIRE` or `PERSIST` that sees it counts as a renewal of the old collection.
    MemberMissed,
    /// The same, if the node deletes expired siblings. Its return then brings the member back on
    /// the nodes that have hidden it.
    SiblingsDeleted,
    /// A lifetime goes while it hides an older sibling of a shown member. That sibling may show
    /// once the newer one is deleted.
    SiblingHidden,
    /// A lifetime is reclaimed by a node that lacks a lesser one. The lesser one counts then, and
    /// an idle node or a later lifetime may bring the expired members back.
    LoserOutlives,
    /// A node refuses a lifetime that was reclaimed ahead, and so shows its expired members. An
    /// `EXPIRE` or `PERSIST` there counts as a concurrent renewal.
    LifetimeRefused,
}

/// The members for which each excuse applies.
#[derive(Clone, Copy, Hash, Default)]
pub struct Excused([Dots; Excuse::LifetimeRefused as usize + 1]);

impl Excused {
    /// Returns the members for which one of the `excuses` applies, and is allowed.
    pub fn any_of(&self, excuses: &[Excuse], limits: &Limits) -> Dots {
        let allowed = excuses.iter().filter(|excuse| limits.allows(**excuse));
        allowed.fold(0, |dots, excuse| dots | self[*excuse])
    }
}

impl Index<Excuse> for Excused {
    type Output = Dots;

    fn index(&self, excuse: Excuse) -> &Dots {
        &self.0[excuse as usize]
    }
}

impl IndexMut<Excuse> for Excused {
    fn index_mut(&mut self, excuse: Excuse) -> &mut Dots {
        &mut self.0[excuse as usize]
    }
}
