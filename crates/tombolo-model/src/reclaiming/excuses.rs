//! The known exceptions to the promises of rule "Expired collections".
//!
//! Each exception is an [`Excuse`], which exempts only the elements that it concerns. A search with
//! one excuse denied must find a violation, which proves that the excuse is needed.

use std::ops::{Index, IndexMut};

use super::Limits;
use super::rule::Dots;

/// A case in which rule "Expired collections" breaks a promise.
///
/// Only the first loses an element, and a string is lost in the same way. In the others an element
/// outlives an expiry that did not reach it in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Excuse {
    /// A key that is created again after its expiry wins over an earlier TTL update that its writer
    /// has not seen (`docs/reference/data-types.md`). The elements of the expired collection may be
    /// lost.
    WrittenAnew,
    /// A node frees a TTL record without having heard of an element. That element may never expire.
    /// An `EXPIRE` or `PERSIST` that sees it counts as a TTL update of the old collection.
    ElementMissed,
    /// A TTL record is freed while it hides an older sibling of a visible element. That sibling may
    /// become visible once the newer one is deleted.
    SiblingHidden,
    /// A TTL record is reclaimed before it meets a concurrent one that it would have beaten. The
    /// other record then applies. An `EXPIRE` or `PERSIST` that follows counts as a concurrent TTL
    /// update.
    LoserOutlives,
    /// A node refuses a TTL record whose reclaim has arrived first, and so shows its expired
    /// elements. An `EXPIRE` or `PERSIST` there counts as a concurrent TTL update too.
    TtlRecordRefused,
}

/// The elements for which each excuse applies.
#[derive(Clone, Copy, Hash, Default)]
pub struct Excused([Dots; Excuse::TtlRecordRefused as usize + 1]);

impl Excused {
    /// Returns the elements for which one of the `excuses` applies, and is allowed.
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
