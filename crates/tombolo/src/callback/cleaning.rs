//! Nodes that may not link again yet, because the program still cleans up after them.
//!
//! A hook that deletes the records of a node that went down must not hit records that the node
//! writes after its return. So no new link is made with a node while its `on_node_down` hooks run.
//! Nothing waits for such a node meanwhile, also no write that a hook makes. The time is bounded:
//! hooks of two nodes may wait for each other, or never return.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The nodes that went down and whose hooks have not all returned.
pub(crate) struct Cleaning {
    /// The number of hooks that are called for each node that goes down.
    hooks: usize,
    /// Longest time for which a node is held back.
    limit: Duration,
    open: Mutex<BTreeMap<String, Open>>,
}

/// Pending `on_node_down` hook calls for one node.
struct Open {
    /// The moment at which the node went down.
    since: Instant,
    /// The number of calls that have not ended.
    calls: usize,
}

impl Cleaning {
    pub(crate) fn new(hooks: usize, limit: Duration) -> Cleaning {
        let hooks = if limit.is_zero() { 0 } else { hooks };
        Cleaning { hooks, limit, open: Mutex::default() }
    }

    /// True if holding back is enabled: there are such hooks, and the time limit is not zero.
    pub(crate) fn is_wanted(&self) -> bool {
        self.hooks > 0
    }

    /// Records that a node went down and that its hooks are about to be called.
    pub(crate) fn begin(&self, node: &str) {
        if self.is_wanted() {
            let mut open = self.open.lock();
            // Hooks from an earlier time that the node went down may still run. Count those calls,
            // too.
            let calls = open.get(node).map_or(0, |open| open.calls) + self.hooks;
            open.insert(node.to_owned(), Open { since: Instant::now(), calls });
        }
    }

    /// Records that one of the node's hooks has returned.
    pub(crate) fn end(&self, node: &str) {
        let mut all = self.open.lock();
        // The entry is gone if the limit passed before the hook returned.
        if let Some(open) = all.get_mut(node) {
            open.calls = open.calls.saturating_sub(1);
            if open.calls == 0 {
                all.remove(node);
            }
        }
    }

    /// True if a node may not link yet. Once the time limit has passed, the node is let in.
    pub(crate) fn holds_back(&self, node: &str) -> bool {
        let mut all = self.open.lock();
        let Some(open) = all.get(node) else { return false };
        let over = open.since.elapsed() >= self.limit;
        if over {
            tracing::warn!(
                node,
                limit = ?self.limit,
                "the node is linked although an on_node_down hook has not returned"
            );
            // Remove the entry, so that the warning is logged only once.
            all.remove(node);
        }
        !over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_held_back_until_all_hooks_have_returned() {
        let cleaning = Cleaning::new(2, Duration::from_secs(3_600));
        cleaning.begin("a");
        cleaning.end("a");
        assert!(cleaning.holds_back("a") && !cleaning.holds_back("b"));
        // The node went down again before the hooks had returned, so both are called once more.
        cleaning.begin("a");
        (0..2).for_each(|_| cleaning.end("a"));
        assert!(cleaning.holds_back("a"));
        cleaning.end("a");
        assert!(!cleaning.holds_back("a"));
        cleaning.end("a");
    }

    #[test]
    fn a_hook_that_never_returns_holds_nobody_back_for_ever() {
        let cleaning = Cleaning::new(1, Duration::from_nanos(1));
        cleaning.begin("a");
        std::thread::sleep(Duration::from_millis(1));
        assert!(!cleaning.holds_back("a"));
        let never = Cleaning::new(1, Duration::ZERO);
        never.begin("a");
        assert!(!never.is_wanted() && !never.holds_back("a"));
    }
}
