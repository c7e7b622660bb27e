//! Finds the subscriptions that match a topic, and bounds their cost.
//!
//! A node has one [`SubscriptionIndex`] for its own subscribers, and one for each peer. A topic is
//! looked up in a map, but each pattern must be matched against every published topic. So a client
//! could slow down all publishers in the cluster with many patterns like `*aaaaaaab`.
//!
//! Each subscription therefore has a [`weight`], which covers both its memory and its matching
//! work, and the total weight on a node is limited. A very long topic is refused if matching it
//! would exceed [`MAX_MATCH_WORK`].
//!
//! Throughout this module, the parameter `pattern` says whether `name` is a pattern or a topic.

use crate::scheduling::block_in_place;
use crate::timeouts::BLOCK_IN_PLACE_THRESHOLD;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use tombolo_core::glob;

/// Longest name of a topic or pattern that can be subscribed to.
const NAME_LIMIT: usize = 4 * 1024;

/// Upper limit on the total [`weight`] (the cost in memory and matching) of the subscriptions on
/// one node. It also protects the other nodes, which store the names too.
pub(super) const WEIGHT_LIMIT: usize = 64 << 20;

/// The fixed part of a subscription's [`weight`], which does not depend on its name. It is roughly
/// the bytes of bookkeeping for one subscription.
const OVERHEAD: usize = 256;

/// Length in bytes up to which a topic is always matched against all patterns.
const ALWAYS_MATCHED_LENGTH: usize = 128;

/// Largest number of byte comparisons for matching all patterns against one topic that is longer
/// than [`ALWAYS_MATCHED_LENGTH`]. This many comparisons take some tenths of a second.
const MAX_MATCH_WORK: usize = ALWAYS_MATCHED_LENGTH * 2 * WEIGHT_LIMIT / OVERHEAD;

/// Number of byte comparisons above which matching runs in `block_in_place`, so that it does not
/// delay other tasks.
const MAX_INLINE_MATCH_WORK: usize = 1 << 19;

/// Returns true if the pattern has no `[` and no backslash, so that every `*` is a wildcard.
fn is_plain(pattern: &[u8]) -> bool {
    !pattern.iter().any(|byte| matches!(byte, b'[' | b'\\'))
}

/// Returns the worst-case number of comparisons that matching `name` takes for each byte of a
/// topic. That is 0 if `name` is not a pattern.
fn steps(pattern: bool, name: &[u8]) -> usize {
    // The matcher backtracks only to the last `*`, so the longest part after a `*` sets the cost.
    let longest = || name.split(|byte| *byte == b'*').skip(1).map(<[u8]>::len).max();

    let after_first = || name.iter().position(|byte| *byte == b'*').map(|at| name.len() - at);
    match pattern {
        false => 0,
        true => 1 + if is_plain(name) { longest() } else { after_first() }.unwrap_or(0),
    }
}

/// Returns the cost of a subscription: its memory, and the work of matching its pattern.
pub(super) fn weight(pattern: bool, name: &[u8]) -> usize {
    // In a plain pattern (without `[` or a backslash), the text after a `*` cannot be compared
    // beyond the end of the topic. So for a topic of `ALWAYS_MATCHED_LENGTH` bytes, an attempt at
    // one position compares at most half of those bytes on average.
    let max_steps = if is_plain(name) { ALWAYS_MATCHED_LENGTH / 2 + 1 } else { usize::MAX };
    2 * name.len() + OVERHEAD * steps(pattern, name).clamp(1, max_steps)
}

/// Error of subscribing to a topic. Earlier subscriptions are unchanged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The topic or pattern is too long.
    #[error("the name of a topic has {0} bytes, and at most {NAME_LIMIT} are allowed")]
    TooLong(usize),
    /// The node has reached its limit on subscriptions, and no other subscriber has more than this
    /// one.
    #[error("this node has subscriptions to too many topics and patterns; unsubscribe from some")]
    TooMany,
}

pub(super) fn check_name(name: &[u8]) -> Result<(), SubscribeError> {
    if name.len() > NAME_LIMIT { Err(SubscribeError::TooLong(name.len())) } else { Ok(()) }
}

/// Locks an index for reading. The wait can be long, because a queued writer may itself be waiting
/// for a reader that matches patterns. A long wait moves to `block_in_place`.
pub(super) fn read<S>(
    index: &RwLock<SubscriptionIndex<S>>,
) -> RwLockReadGuard<'_, SubscriptionIndex<S>> {
    index.try_read_for(BLOCK_IN_PLACE_THRESHOLD).unwrap_or_else(|| block_in_place(|| index.read()))
}

/// Locks an index for writing. The wait can be long, because readers may be matching patterns. A
/// long wait moves to `block_in_place`.
pub(super) fn write<S>(
    index: &RwLock<SubscriptionIndex<S>>,
) -> RwLockWriteGuard<'_, SubscriptionIndex<S>> {
    index
        .try_write_for(BLOCK_IN_PLACE_THRESHOLD)
        .unwrap_or_else(|| block_in_place(|| index.write()))
}

/// A map from topics and patterns to values of type `S`. The values are inboxes for this node's
/// subscriptions, and subscriber counts for those of a peer.
///
/// Invariant: `weight` and `steps` are the sums over all names in the two maps.
pub(super) struct SubscriptionIndex<S> {
    topics: BTreeMap<Arc<[u8]>, S>,
    patterns: BTreeMap<Arc<[u8]>, S>,
    /// Sum of the weights of the names.
    pub(super) weight: usize,
    /// Sum of `steps()` over the patterns: the worst-case number of comparisons for each byte of a
    /// published topic.
    steps: usize,
}

impl<S> Default for SubscriptionIndex<S> {
    fn default() -> SubscriptionIndex<S> {
        SubscriptionIndex {
            topics: BTreeMap::new(),
            patterns: BTreeMap::new(),
            weight: 0,
            steps: 0,
        }
    }
}

impl<S> SubscriptionIndex<S> {
    pub(super) fn all(&self, pattern: bool) -> &BTreeMap<Arc<[u8]>, S> {
        if pattern { &self.patterns } else { &self.topics }
    }

    /// Returns the topics or patterns that start with `prefix`. This is a range scan.
    pub(super) fn with_prefix<'a>(
        &'a self,
        pattern: bool,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a Arc<[u8]>, &'a S)> {
        let from = self.all(pattern).range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        from.take_while(move |(name, _)| name.starts_with(prefix))
    }

    fn all_mut(&mut self, pattern: bool) -> &mut BTreeMap<Arc<[u8]>, S> {
        if pattern { &mut self.patterns } else { &mut self.topics }
    }

    /// Returns the value for a name, and creates it if the name is new. Fails if the name is too
    /// long, or the index is full.
    pub(super) fn entry(&mut self, pattern: bool, name: &[u8]) -> Result<&mut S, SubscribeError>
    where
        S: Default,
    {
        check_name(name)?;
        if !self.all(pattern).contains_key(name) {
            // Allow twice `WEIGHT_LIMIT`. When a subscriber is disconnected to make space for
            // another, its subscriptions stay in the index until its `Subscriber` is dropped.
            if self.weight + weight(pattern, name) > 2 * WEIGHT_LIMIT {
                return Err(SubscribeError::TooMany);
            }
            self.weight += weight(pattern, name);
            self.steps += steps(pattern, name);
        }
        Ok(self.all_mut(pattern).entry(name.into()).or_default())
    }

    pub(super) fn get_mut(&mut self, pattern: bool, name: &[u8]) -> Option<&mut S> {
        self.all_mut(pattern).get_mut(name)
    }

    pub(super) fn remove(&mut self, pattern: bool, name: &[u8]) {
        if self.all_mut(pattern).remove(name).is_some() {
            self.weight -= weight(pattern, name);
            self.steps -= steps(pattern, name);
        }
    }

    /// Returns true if the patterns can be matched against `topic` without exceeding the limit on
    /// matching work.
    pub(super) fn can_match(&self, topic: &[u8]) -> bool {
        topic.len() <= ALWAYS_MATCHED_LENGTH || self.steps * topic.len() <= MAX_MATCH_WORK
    }

    /// Calls `found` with the value stored for `topic` itself, and with the value of each pattern
    /// that matches `topic`. The first argument of `found` is the pattern, if any. The patterns are
    /// skipped if matching them would [take too long](SubscriptionIndex::can_match).
    pub(super) fn find(&self, topic: &[u8], mut found: impl FnMut(Option<&Arc<[u8]>>, &S)) {
        if let Some(exact) = self.topics.get(topic) {
            found(None, exact);
        }
        // A topic that starts with a zero byte is private, and matches no pattern.
        if topic.first() == Some(&0) || !self.can_match(topic) {
            return;
        }
        let mut match_all = || {
            let matching =
                self.patterns.iter().filter(|(pattern, _)| glob::matches(pattern, topic));
            matching.for_each(|(pattern, value)| found(Some(pattern), value));
        };
        if self.steps * (topic.len() + 1) > MAX_INLINE_MATCH_WORK {
            block_in_place(match_all)
        } else {
            match_all()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(index: &SubscriptionIndex<u32>, topic: &[u8]) -> u32 {
        let mut sum = 0;
        index.find(topic, |_, value| sum += value);
        sum
    }

    #[test]
    fn a_topic_is_found_by_its_name_and_by_patterns() {
        let mut index = SubscriptionIndex::default();
        *index.entry(false, b"news.eu").unwrap() = 1;
        *index.entry(true, b"news.*").unwrap() = 10;
        *index.entry(true, b"*").unwrap() = 100;
        assert_eq!(found(&index, b"news.eu"), 111);
        assert_eq!(found(&index, b"news.us"), 110);
        assert_eq!(found(&index, b"weather"), 100);
        assert_eq!(found(&index, b"\0weather"), 0, "a private topic");
        index.remove(true, b"*");
        assert_eq!(found(&index, b"weather"), 0);
    }

    #[test]
    fn names_are_limited_and_removing_one_frees_its_weight() {
        let mut index = SubscriptionIndex::<u32>::default();
        let long = vec![b'n'; NAME_LIMIT + 1];
        assert_eq!(index.entry(false, &long), Err(SubscribeError::TooLong(NAME_LIMIT + 1)));
        let nearly = 2 * WEIGHT_LIMIT - weight(false, b"a");
        index.weight = nearly;
        assert!(index.entry(false, b"a").is_ok());
        assert_eq!(index.entry(false, b"b"), Err(SubscribeError::TooMany));
        assert!(index.entry(false, b"a").is_ok(), "it is known");
        index.remove(false, b"a");
        assert_eq!(index.weight, nearly);
    }
}
