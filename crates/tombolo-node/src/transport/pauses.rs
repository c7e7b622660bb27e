//! Detects that this process was paused, and may have missed writes (rule "Slow peers").
//!
//! Suppose that node C is suspended for two seconds. Node A's writers stop waiting for C, and
//! acknowledge a write of `x`. When C resumes, it must not serve the old `x`.
//!
//! A running node gives regular *signs of life*: its tasks tick, or the heartbeat thread tells the
//! peers that it is busy. If a sign is overdue, the node is *behind*. A task of the engine waits in
//! [`Pauses::woken`], fetches the missed writes, and then calls [`Pauses::note_caught_up`].
//!
//! Invariant: [`Pauses::is_behind`] is true from the first instant after a pause. It compares the
//! clock with a deadline, so it does not depend on any task having noticed the pause.

use crate::clock::millis;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_core::{Incarnation, Millis};

/// Time that a server needs to read all its client connections after the node has caught up. A
/// request that is read within this time may have been sent during the pause.
const INPUT_DRAIN_MILLIS: u64 = 250;

/// The pauses of this process. All times are those of the monotonic clock.
pub(crate) struct Pauses {
    /// The deadline for the next sign that the process is running. Once it has passed, the node is
    /// *behind*: it was paused, and may have missed writes. Each sign advances the deadline. It is
    /// 0 from the first sign after a pause until the node has caught up.
    current_until: AtomicU64,
    /// A client's request that the server read before this time may have waited in its socket
    /// through an earlier pause.
    old_before: AtomicU64,
    /// The longest pause in milliseconds after which the node need not catch up, because its peers'
    /// writers have still waited for it.
    longest_unnoticed: AtomicU64,
    state: Mutex<PauseState>,
    woken: Notify,
    caught_up: Notify,
}

#[derive(Default)]
struct PauseState {
    /// The time by which [`Pauses::note_alive`] must be called again. `None` before the first call.
    due: Option<Millis>,
    /// End of the latest pause, until the node has caught up.
    woken: Option<Millis>,
    /// The peers whose links have ended since the last call of [`Pauses::note_alive`] before the
    /// pause.
    lost: BTreeSet<Incarnation>,
    has_ended: bool,
}

impl Default for Pauses {
    fn default() -> Pauses {
        Pauses {
            current_until: AtomicU64::new(u64::MAX),
            old_before: AtomicU64::new(0),
            longest_unnoticed: AtomicU64::new(0),
            state: Mutex::default(),
            woken: Notify::new(),
            caught_up: Notify::new(),
        }
    }
}

impl Pauses {
    /// Returns true if the process has paused, and the node has not caught up since.
    #[inline]
    pub(crate) fn is_behind(&self, now: Millis) -> bool {
        now.0 > self.current_until.load(Acquire)
    }

    /// Returns true if a client's request, which the server read at the time `found`, may have
    /// waited through a pause of this process. The client may have timed out meanwhile.
    #[inline]
    pub(crate) fn may_have_delayed(&self, found: Millis, now: Millis) -> bool {
        self.is_behind(now) || found.0 < self.old_before.load(Acquire)
    }

    /// Returns the longest pause in milliseconds after which the node need not catch up before it
    /// serves clients.
    #[inline]
    pub(crate) fn longest_unnoticed(&self) -> u64 {
        self.longest_unnoticed.load(Acquire)
    }

    /// Records that the process is running. If the next call comes more than `longest` later, the
    /// process counts as having been paused.
    pub(super) fn note_alive(&self, now: Millis, longest: Duration) {
        let mut state = self.state.lock();
        if state.has_ended {
            return;
        }
        if state.due.is_some_and(|due| now > due) {
            state.woken = Some(now);
            self.woken.notify_one();
        }
        self.longest_unnoticed.store(millis(longest), Release);
        state.due = state.due.max(Some(now.plus(millis(longest))));
        self.publish(&mut state);
    }

    /// Updates `current_until` from `state`.
    fn publish(&self, state: &mut PauseState) {
        let until = state.due.filter(|_| state.woken.is_none());
        self.current_until.store(until.map_or(0, |until| until.0), Release);
        if until.is_some() {
            state.lost.clear();
        }
    }

    /// Records that the link to `peer` has ended. A pause may be the cause.
    pub(super) fn note_lost(&self, peer: Incarnation) {
        self.state.lock().lost.insert(peer);
    }

    /// Returns the peers whose links have ended since just before the pause.
    pub(crate) fn lost(&self) -> BTreeSet<Incarnation> {
        self.state.lock().lost.clone()
    }

    /// Waits until the node has to catch up, and returns the end of the latest pause. Only one task
    /// may wait.
    pub(crate) async fn woken(&self) -> Millis {
        loop {
            if let Some(woken) = self.state.lock().woken {
                return woken;
            }
            self.woken.notified().await;
        }
    }

    /// Records that the node has fetched the writes that it missed in the pause that ended at
    /// `woken`. If there was a further pause meanwhile, [`Pauses::is_behind`] stays true.
    pub(crate) fn note_caught_up(&self, woken: Millis, now: Millis) {
        let mut state = self.state.lock();
        // An overdue sign of life means a further pause, which `note_alive` has yet to record.
        if state.woken != Some(woken) || state.due.is_none_or(|due| now > due) {
            return;
        }
        state.woken = None;
        // Store `old_before` before `current_until`. Otherwise `may_have_delayed` could see neither
        // condition, and take an old request for a new one.
        self.old_before.store(now.plus(INPUT_DRAIN_MILLIS).0, Release);
        self.publish(&mut state);
        drop(state);
        self.caught_up.notify_waiters();
    }

    /// Returns a future that resolves the next time that the node catches up. It registers at this
    /// call, so a notification before its first poll is not missed.
    pub(crate) fn caught_up(&self) -> impl Future<Output = ()> {
        self.caught_up.notified()
    }

    /// Call this when the node stops. Wakes all waiters, and makes [`Pauses::is_behind`] false for
    /// good. Otherwise a stopped node would look paused, and could never catch up.
    pub(super) fn end(&self) {
        *self.state.lock() = PauseState { has_ended: true, ..PauseState::default() };
        self.current_until.store(u64::MAX, Release);
        self.caught_up.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_millis(600);

    /// Returns the state after signs of life at these times.
    fn after(signs: &[u64]) -> Pauses {
        let pauses = Pauses::default();
        signs.iter().for_each(|at| pauses.note_alive(Millis(*at), LONGEST));
        pauses
    }

    #[test]
    fn a_node_is_behind_even_before_its_first_sign_after_a_pause() {
        let pauses = after(&[1_000, 1_600]);
        assert!(!pauses.is_behind(Millis(2_200)));
        assert!(pauses.is_behind(Millis(2_201)));
        pauses.end();
        assert!(!pauses.is_behind(Millis(9_000)));
    }

    #[test]
    fn a_second_pause_while_catching_up_needs_its_own_catch_up() {
        let pauses = after(&[1_000, 2_000, 3_000]);
        pauses.note_caught_up(Millis(2_000), Millis(3_001));
        assert!(pauses.is_behind(Millis(3_001)));
        pauses.note_caught_up(Millis(3_000), Millis(3_002));
        assert!(!pauses.is_behind(Millis(3_002)));
    }

    #[test]
    fn only_input_found_soon_after_a_pause_may_be_delayed() {
        let pauses = after(&[1_000, 2_000]);
        pauses.note_caught_up(Millis(2_000), Millis(2_000));
        let now = Millis(2_000 + INPUT_DRAIN_MILLIS);
        assert!(pauses.may_have_delayed(Millis(900), now));
        assert!(pauses.may_have_delayed(Millis(2_001), now));
        assert!(!pauses.may_have_delayed(now, now));
    }
}
