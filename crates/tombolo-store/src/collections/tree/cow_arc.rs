//! Copy-on-write ownership of a tree's inner nodes, with a cheap test for the only owner.
//!
//! A write passes several nodes, and must know for each whether a snapshot shares it.
//! [`Arc::make_mut`] needs an atomic read-modify-write for that, because a `Weak` could be upgraded
//! meanwhile. A [`CowArc`] never has a `Weak`, so reading the count is enough.

#![allow(unsafe_code, reason = "see above; `Arc` has no safe way to say that it has no `Weak`")]

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

/// An `Arc` whose value is copied by the first change after a clone.
///
/// Invariant: no `Weak` of the `Arc` exists. The field is private to this module, which never
/// creates one.
#[derive(Clone)]
pub(super) struct CowArc<T>(Arc<T>);

impl<T: Clone> CowArc<T> {
    pub(super) fn new(value: T) -> CowArc<T> {
        CowArc(Arc::new(value))
    }

    /// Does the same as [`Arc::make_mut`].
    #[inline(always)]
    pub(super) fn make_mut(&mut self) -> &mut T {
        if Arc::strong_count(&self.0) > 1 {
            self.unshare();
        }
        // The reads of all former owners must happen before the writes of this one.
        fence(Ordering::Acquire);
        // SAFETY: The strong count is 1 and there is no `Weak`, so this is the only reference. No
        // other can be made while `self` is borrowed exclusively. `as_ptr` keeps the permission to
        // write.
        unsafe { &mut *Arc::as_ptr(&self.0).cast_mut() }
    }

    #[cold]
    fn unshare(&mut self) {
        *self = CowArc::new(T::clone(self));
    }

    /// Does the same as [`Arc::unwrap_or_clone`].
    pub(super) fn into_inner(self) -> T {
        Arc::unwrap_or_clone(self.0)
    }
}

impl<T> Deref for CowArc<T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        &self.0
    }
}
