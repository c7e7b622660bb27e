//! Flap damping: writers stop waiting for a peer whose links keep breaking.
//!
//! Suppose that the network between nodes A and B passes small packets and drops large ones. The
//! link comes up, breaks at the first large record, and comes up again. B is `Connected` most of
//! the time, so A's writers would wait for B again and again, each time until the link breaks.
//!
//! From the second break on, B is therefore *flapping*. Writers skip B until a penalty has passed
//! and B has caught up. The penalty doubles with each break. A link that lasts for
//! [`FlapDamping::stable_after`] resets the count.
//!
//! There is one exception. If B was `Unresponsive` when its last link ended, as after a pause of
//! its process, writers do wait for B. They would skip B within a second if it paused again, and
//! B's clients expect to see all writes.

use crate::time::Millis;

/// The times of flap damping, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlapDamping {
    /// The shortest pause between two dials. The first penalty is 20 times as long.
    pub(crate) redial: u64,
    /// The longest penalty. A link that lasts this long resets the count of breaks.
    pub(crate) stable_after: u64,
}

impl FlapDamping {
    /// Returns the penalty after `breaks` breaks: by default 2 s, 4 s, 8 s, up to a minute.
    fn penalty(self, breaks: u32) -> u64 {
        let doublings = breaks.saturating_sub(2).min(16);
        ((20 * self.redial) << doublings).min(self.stable_after)
    }
}

/// The breaks of the links to one process. A restarted node begins with an empty history, because
/// its old links may have ended with a crash.
#[derive(Default, Debug)]
pub(super) struct LinkHistory {
    linked_at: Millis,
    /// The time at which the last link ended. `None` while a link is up, and before the first one.
    lost_at: Option<Millis>,
    /// Number of links that broke and were followed by another.
    breaks: u32,
    /// Set while the peer is flapping: the earliest time at which that may end.
    penalty_end: Option<Millis>,
    /// True if the peer was `Unresponsive` when its last link ended.
    was_unresponsive: bool,
}

impl LinkHistory {
    pub(super) fn link_up(&mut self, damping: FlapDamping, now: Millis) {
        // A link that another one replaces at once does not count as broken.
        let broke = self.lost_at.take().is_some_and(|lost| 2 * now.since(lost) >= damping.redial);
        self.linked_at = now;
        self.breaks = self.breaks.saturating_add(u32::from(broke));
        // A single break is tolerated, because most links work once they are up again.
        if broke && self.breaks >= 2 {
            self.penalty_end = Some(now.plus(damping.penalty(self.breaks)));
        }
    }

    pub(super) fn link_down(&mut self, damping: FlapDamping, was_unresponsive: bool, now: Millis) {
        self.was_unresponsive = was_unresponsive;
        self.lost_at = Some(now);
        if now.since(self.linked_at) >= damping.stable_after {
            self.reset_breaks();
        }
    }

    pub(super) fn reset_breaks(&mut self) {
        self.breaks = 0;
    }

    pub(super) fn end_penalty(&mut self) {
        self.penalty_end = None;
    }

    pub(super) fn penalty_end(&self) -> Option<Millis> {
        self.penalty_end
    }

    pub(super) fn breaks(&self) -> u32 {
        self.breaks
    }

    pub(super) fn is_flapping(&self) -> bool {
        self.penalty_end.is_some()
    }

    pub(super) fn is_skipped_by_writers(&self) -> bool {
        self.is_flapping() && !self.was_unresponsive
    }
}
