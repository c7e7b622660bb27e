//! Subscriptions by topic and by pattern.

use crate::blocking::{PATIENCE, aside};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use tombolo_core::glob;

/// Longest name of a topic or pattern that can be subscribed to.
const NAME_LIMIT: usize = 4 * 1024;

/// Highest limit of the [weights](weight) of all subscriptions on one node. Every linked node keeps
/// their names, too.
pub(super) const WEIGHT_LIMIT: usize = 64 << 20;

/// Weight of a subscription beside its name, which is about its memory in bytes.
const OVERHEAD: usize = 256;

/// Length of a topic's name up to which all patterns that a node admits are matched against it.
const USUAL_NAME: usize = 128;

/// Number of comparisons for which one message may be matched: some tenths of a second.
const WORK: usize = USUAL_NAME * 2 * WEIGHT_LIMIT / OVERHEAD;

/// Number of comparisons beyond which matching is done aside.
const LITTLE_WORK: usize = 1 << 19;

/// False if a star may be in a class or after a backslash, where it has no special meaning.
fn is_plain(pattern: &[u8]) -> bool {
    !pattern.iter().any(|byte| matches!(byte, b'[' | b'\\'))
}

/// Returns the most comparisons that a name takes for each byte of a topic.
fn steps(pattern: bool, name: &[u8]) -> usize {
    // Only the part after a star is tried again at every byte.
    let longest = || name.split(|byte| *byte == b'*').skip(1).map(<[u8]>::len).max();

    let after_first = || name.iter().position(|byte| *byte == b'*').map(|at| name.len() - at);
    match pattern {
        false => 0,
        true => 1 + if is_plain(name) { longest() } else { after_first() }.unwrap_or(0),
    }
}

/// Returns the cost of a subscription: its memory, and the work of matching its pattern.
pub(super) fn weight(pattern: bool, name: &[u8]) -> usize {
    // In a usual name, a try of a plain pattern ends after half of the name on average.
    let most = if is_plain(name) { USUAL_NAME / 2 + 1 } else { usize::MAX };
    2 * name.len() + OVERHEAD * steps(pattern, name).clamp(1, most)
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

/// Locks an index for reading. A change may be waiting for a long reader.
pub(super) fn read<S>(index: &RwLock<Index<S>>) -> RwLockReadGuard<'_, Index<S>> {
    index.try_read_for(PATIENCE).unwrap_or_else(|| aside(|| index.read()))
}

/// Locks an index for a change. Readers may be matching patterns, which takes long.
pub(super) fn write<S>(index: &RwLock<Index<S>>) -> RwLockWriteGuard<'_, Index<S>> {
    index.try_write_for(PATIENCE).unwrap_or_else(|| aside(|| index.write()))
}

/// One value of the type `S` for each topic, and for each pattern.
pub(super) struct Index<S> {
    topics: BTreeMap<Arc<[u8]>, S>,
    patterns: BTreeMap<Arc<[u8]>, S>,
    /// Sum of the weights of the names.
    pub(super) weight: usize,
    /// Sum of the steps of the patterns.
    steps: usize,
}

impl<S> Default for Index<S> {
    fn default() -> Index<S> {
        Index { topics: BTreeMap::new(), patterns: BTreeMap::new(), weight: 0, steps: 0 }
    }
}

impl<S> Index<S> {
    pub(super) fn all(&self, pattern: bool) -> &BTreeMap<Arc<[u8]>, S> {
        if pattern { &self.patterns } else { &self.topics }
    }

    /// Returns the names that begin with `prefix`, without a look at the others.
    pub(super) fn beginning<'a>(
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

    /// Returns the value of a name, which is created if it is new.
    pub(super) fn entry(&mut self, pattern: bool, name: &[u8]) -> Result<&mut S, SubscribeError>
    where
        S: Default,
    {
        check_name(name)?;
        if !self.all(pattern).contains_key(name) {
            // Subscribers that were cut off keep their names for a moment.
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

    /// Returns true if the patterns can be matched against `topic` within the limit of work.
    pub(super) fn can_match(&self, topic: &[u8]) -> bool {
        topic.len() <= USUAL_NAME || self.steps * topic.len() <= WORK
    }

    /// Calls `found` with the value of the topic, and with those of all patterns that match it, if
    /// they [can be matched](Index::can_match).
    pub(super) fn find(&self, topic: &[u8], mut found: impl FnMut(Option<&Arc<[u8]>>, &S)) {
        if let Some(exact) = self.topics.get(topic) {
            found(None, exact);
        }
        // Patterns do not match private topics, which are for programs that know their names.
        if topic.first() == Some(&0) || !self.can_match(topic) {
            return;
        }
        let mut match_all = || {
            let matching =
                self.patterns.iter().filter(|(pattern, _)| glob::matches(pattern, topic));
            matching.for_each(|(pattern, value)| found(Some(pattern), value));
        };
        if self.steps * (topic.len() + 1) > LITTLE_WORK { aside(match_all) } else { match_all() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(index: &Index<u32>, topic: &[u8]) -> u32 {
        let mut sum = 0;
        index.find(topic, |_, value| sum += value);
        sum
    }

    #[test]
    fn a_topic_is_found_by_its_name_and_by_patterns() {
        let mut index = Index::default();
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
    fn names_are_limited_and_their_room_comes_back() {
        let mut index = Index::<u32>::default();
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
