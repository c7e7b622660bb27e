//! Subscriptions by topic and by pattern.

use std::collections::HashMap;
use std::sync::Arc;
use tombolo_core::glob;

/// Longest name of a topic or pattern that can be subscribed to.
const NAME_LIMIT: usize = 4 * 1024;

/// Limit of the bytes of all names on one node. Every linked node keeps them, too.
const NAMES_LIMIT: usize = 64 << 20;

/// Bookkeeping overhead of each subscribed name, in bytes.
const OVERHEAD: usize = 64;

/// Error of subscribing to a topic. Earlier subscriptions are unchanged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The topic or pattern is too long.
    #[error("the name of a topic has {0} bytes, and at most {NAME_LIMIT} are allowed")]
    TooLong(usize),
    /// The node has too many topics with subscribers.
    #[error("this node listens to too many topics; unsubscribe from some, or use another node")]
    TooMany,
}

/// One value of the type `S` for each topic, and for each pattern.
pub(super) struct Index<S> {
    topics: HashMap<Arc<[u8]>, S>,
    patterns: HashMap<Arc<[u8]>, S>,
    bytes: usize,
}

impl<S> Default for Index<S> {
    fn default() -> Index<S> {
        Index { topics: HashMap::new(), patterns: HashMap::new(), bytes: 0 }
    }
}

impl<S> Index<S> {
    pub(super) fn all(&self, pattern: bool) -> &HashMap<Arc<[u8]>, S> {
        if pattern { &self.patterns } else { &self.topics }
    }

    fn all_mut(&mut self, pattern: bool) -> &mut HashMap<Arc<[u8]>, S> {
        if pattern { &mut self.patterns } else { &mut self.topics }
    }

    /// Returns the value of a name, which is created if it is new.
    pub(super) fn entry(&mut self, pattern: bool, name: &[u8]) -> Result<&mut S, SubscribeError>
    where
        S: Default,
    {
        if name.len() > NAME_LIMIT {
            return Err(SubscribeError::TooLong(name.len()));
        }
        if !self.all(pattern).contains_key(name) {
            if self.bytes > NAMES_LIMIT {
                return Err(SubscribeError::TooMany);
            }
            self.bytes += name.len() + OVERHEAD;
        }
        Ok(self.all_mut(pattern).entry(name.into()).or_default())
    }

    pub(super) fn get_mut(&mut self, pattern: bool, name: &[u8]) -> Option<&mut S> {
        self.all_mut(pattern).get_mut(name)
    }

    pub(super) fn remove(&mut self, pattern: bool, name: &[u8]) {
        if self.all_mut(pattern).remove(name).is_some() {
            self.bytes -= name.len() + OVERHEAD;
        }
    }

    /// Calls `found` with the value of the topic, and with those of all patterns that match it.
    pub(super) fn find(&self, topic: &[u8], mut found: impl FnMut(Option<&Arc<[u8]>>, &S)) {
        if let Some(exact) = self.topics.get(topic) {
            found(None, exact);
        }
        // Patterns do not match private topics, which are for programs that know their names.
        if topic.first() == Some(&0) {
            return;
        }
        for (pattern, value) in &self.patterns {
            if glob::matches(pattern, topic) {
                found(Some(pattern), value);
            }
        }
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
        index.bytes = NAMES_LIMIT;
        assert!(index.entry(false, b"a").is_ok());
        assert_eq!(index.entry(false, b"b"), Err(SubscribeError::TooMany));
        assert!(index.entry(false, b"a").is_ok(), "it is known");
        index.remove(false, b"a");
        assert_eq!(index.bytes, NAMES_LIMIT);
    }
}
