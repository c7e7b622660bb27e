//! The members of a hash, a set, a sorted set or a list, for reading.

use crate::encoding::CollectionType;
use crate::records::{Collection, Member};
use crate::time::moment;
use std::{fmt, ops::Range, sync::Arc, time::SystemTime};
use tombolo_core::Millis;

/// The members under a key, as they were when they were read. Later writes do not change them.
///
/// A missing key has no members. Finding a member by its name or its rank takes logarithmic time.
#[derive(Clone)]
pub struct Members {
    of: CollectionType,
    /// The collection, if it has members.
    pub(crate) found: Option<Arc<dyn Collection>>,
    now: Millis,
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Members").field("of", &self.of).field("len", &self.len()).finish()
    }
}

impl Members {
    pub(crate) fn new(of: CollectionType, found: Option<Arc<dyn Collection>>, now: Millis) -> Self {
        debug_assert!(found.as_ref().is_none_or(|found| found.of() == Some(of)));
        debug_assert_ne!(of, CollectionType::Counter, "readers see a counter as a string");
        Members { of, found, now }
    }

    /// The members of a missing key.
    pub fn none(of: CollectionType) -> Members {
        Members::new(of, None, Millis(0))
    }

    /// The type of the collection.
    pub fn of(&self) -> CollectionType {
        self.of
    }

    /// Number of members. As in Redis, fields whose own expiry has passed count until they are
    /// removed.
    pub fn len(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.count())
    }

    /// Returns true if the key is missing.
    pub fn is_empty(&self) -> bool {
        self.found.is_none()
    }

    /// The expiry of the whole collection.
    pub fn expires(&self) -> Option<SystemTime> {
        self.deadline().map(moment)
    }

    pub(crate) fn deadline(&self) -> Option<Millis> {
        // Members that were written after the deadline are a new collection, which has no expiry.
        self.found.as_ref()?.lifetime()?.expires().filter(|at| self.now < *at)
    }

    /// The member with this name, unless its own expiry has passed.
    pub fn get(&self, name: &[u8]) -> Option<Member<'_>> {
        self.found.as_ref()?.get(name).filter(|member| self.shows(*member))
    }

    /// Returns true unless the member's own expiry has passed, which only fields of hashes have.
    pub fn shows(&self, member: Member<'_>) -> bool {
        member.is_visible(self.now)
    }

    /// The rank of a member, from 0: by its score in a sorted set, by its place in a list.
    pub fn rank(&self, name: &[u8]) -> Option<usize> {
        self.found.as_ref()?.rank(name)
    }

    /// Number of members of a sorted set that sort before `score` and `name`.
    pub fn count_before(&self, score: f64, name: &[u8]) -> usize {
        self.found.as_ref().map_or(0, |found| found.count_before(score, name))
    }

    /// The members with these ranks. Like [`Members::len`], ranks count expired fields: see
    /// [`Members::shows`].
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = Member<'_>> {
        self.found.as_ref().map(|found| found.range(ranks)).into_iter().flatten()
    }

    /// The same members as [`Members::range`], from the last to the first.
    pub fn range_back(&self, ranks: Range<usize>) -> impl Iterator<Item = Member<'_>> {
        self.found.as_ref().map(|found| found.range_back(ranks)).into_iter().flatten()
    }

    /// All members in their order, without fields that have expired.
    pub fn iter(&self) -> impl Iterator<Item = Member<'_>> {
        self.range(0..self.len()).filter(|member| self.shows(*member))
    }

    /// The members of [`Members::iter`] in the order in which they were written last.
    pub fn by_age(&self) -> Vec<Member<'_>> {
        let mut all: Vec<Member<'_>> = self.iter().collect();
        all.sort_unstable_by_key(|member| (member.stamp, member.name()));
        all
    }

    /// Continues a scan at `cursor`, or starts one at 0. Passes about `count` members to `see`, and
    /// returns the next cursor, which is 0 at the end and valid on every node. Members that exist
    /// throughout a scan are passed once.
    pub fn scan(&self, cursor: u64, count: usize, mut see: impl FnMut(Member<'_>)) -> u64 {
        let Some(found) = &self.found else { return 0 };
        found.scan(cursor, count, &mut |member| {
            if self.shows(member) {
                see(member);
            }
        })
    }

    /// Approximate memory of the collection, in bytes. Takes time in proportion to its size.
    pub fn bytes(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.bytes())
    }
}
