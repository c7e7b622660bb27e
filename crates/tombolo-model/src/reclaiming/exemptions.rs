//! The known exceptions to the promises of rule "Expired collections".
//!
//! Each exception is an [`Exemption`], which applies only to the elements that it concerns. A
//! search with one exemption denied must find a violation, which proves that the exemption is
//! needed.

use std::ops::{Index, IndexMut};

use super::Limits;
use super::rule::Dots;

/// A case in which rule "Expired collections" breaks a promise.
///
/// Only the first loses an element, and a string is lost in the same way. In the others an element
/// outlives an expiry that did not reach it in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exemption {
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

/// The elements for which each exemption applies.
#[derive(Clone, Copy, Hash, Default)]
pub struct ExemptElements([Dots; Exemption::TtlRecordRefused as usize + 1]);

impl ExemptElements {
    /// Returns the elements for which one of the `exemptions` applies, and is allowed.
    pub fn any_of(&self, exemptions: &[Exemption], limits: &Limits) -> Dots {
        let allowed = exemptions.iter().filter(|exemption| limits.allows(**exemption));
        allowed.fold(0, |dots, exemption| dots | self[*exemption])
    }
}

impl Index<Exemption> for ExemptElements {
    type Output = Dots;

    fn index(&self, exemption: Exemption) -> &Dots {
        &self.0[exemption as usize]
    }
}

impl IndexMut<Exemption> for ExemptElements {
    fn index_mut(&mut self, exemption: Exemption) -> &mut Dots {
        &mut self.0[exemption as usize]
    }
}
