//! The cases in which rule 18 breaks a promise. Each excuses only the members that it concerns.

use std::ops::{Index, IndexMut};

use super::Limits;
use super::rule::Dots;

/// A case in which rule 18 breaks a promise.
///
/// Only the first loses a member, and a string is lost in the same way. In the others a member
/// outlives an expiry that did not reach it in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Excuse {
    /// A key that is written anew after its expiry outranks an earlier renewal that its writer has
    /// not seen (`docs/reference/data-types.md`). The members of the expired collection may be
    /// lost.
    WrittenAnew,
    /// A node frees a lifetime without having heard of a member. That member may never expire. An
    /// `EXPIRE` or `PERSIST` that sees it counts as a renewal of the old collection.
    MemberMissed,
    /// A lifetime goes while it hides an older sibling of a shown member. That sibling may show
    /// once the newer one is deleted.
    SiblingHidden,
    /// A lifetime is reclaimed before it meets a lesser one, which counts then. An `EXPIRE` or
    /// `PERSIST` that follows counts as a concurrent renewal.
    LoserOutlives,
    /// A node refuses a lifetime that was reclaimed ahead, and so shows its expired members. An
    /// `EXPIRE` or `PERSIST` there counts as a concurrent renewal too.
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
