//! A thread that tells the peers when this node is busy, and notices when the process was paused.
//!
//! # Busy nodes
//!
//! Suppose that node A applies a transaction of a million writes. That locks the table for seconds,
//! and often blocks the runtime's only thread. A then reads nothing and replies to no ping, so node
//! B would declare A down.
//!
//! A's tasks therefore call [`HeartbeatThread::note_tick`] regularly. When the ticks stop, this
//! thread sends `Busy` to all peers, which then extend their timeouts (rule "Slow peers"). A frozen
//! process sends nothing, because the thread is frozen too. After [`MAX_BUSY_TIME`] the thread
//! stops sending, because the node may hang.
//!
//! Invariant: the thread never takes the lock of the node or of a table.
//!
//! # Stalls
//!
//! If the thread itself wakes up much too late, the entire process has *stalled*, for example in a
//! suspended VM. The peers may have elected another leader meanwhile. So [`Mesh::has_stalled`]
//! returns true until they have replied to a ping, and the node does not act as a leader.
//!
//! # Pauses
//!
//! A shorter pause cannot cost the leadership, but the node may have missed writes
//! (rule "Slow peers").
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

use super::Mesh;
use super::link::Link;
use crate::clock::{millis, monotonic};
use crate::timeouts::{INPUT_DRAIN_MILLIS, MAX_BUSY_TIME, STALL_PING_INTERVAL};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tombolo_core::{Incarnation, LivenessTimeouts, Millis};
use tombolo_io::task;

/// The handle of the heartbeat thread. Dropping the handle ends the thread.
pub(crate) struct HeartbeatThread {
    /// Time of the last [`HeartbeatThread::note_tick`], by the monotonic clock.
    last_tick: Arc<AtomicU64>,
    mesh: Arc<Mesh>,
    timeouts: LivenessTimeouts,
    _alive: oneshot::Sender<Infallible>,
}

impl HeartbeatThread {
    /// Starts the thread.
    pub(crate) fn start(
        mesh: Arc<Mesh>,
        timeouts: LivenessTimeouts,
    ) -> io::Result<HeartbeatThread> {
        let last_tick = Arc::new(AtomicU64::new(monotonic().0));
        let (alive, mut ended) = oneshot::channel();
        mesh.awake_until.store(monotonic().plus(millis(timeouts.longest_stall())).0, Relaxed);
        let handle = HeartbeatThread {
            last_tick: Arc::clone(&last_tick),
            mesh: Arc::clone(&mesh),
            timeouts,
            _alive: alive,
        };
        task::spawn_thread("tombolo-pulse", move || {
            let mut peers = BTreeSet::new();
            while task::block_for(timeouts.busy_interval(), &mut ended).is_none() {
                let stalled = time_since(&last_tick);
                beat(&mesh, &timeouts, stalled);
                // The node's tasks have not run for so long that the node may hang. It no longer
                // tells its peers that it is merely busy, so they treat it as frozen. Stop
                // advancing `awake_until`, so that the node also stops acting as a leader.
                if stalled >= MAX_BUSY_TIME {
                    continue;
                }
                // Read the links before the clock. In the other order, the process could be
                // suspended between the two reads, and lose its links. `peers` would then lack the
                // very peers that it must wait for.
                let mut linked = std::mem::take(&mut *mesh.newly_linked.lock());
                linked.extend(mesh.links().iter().map(|link| link.peer().name.clone()));
                let now = monotonic();
                if mesh.has_stalled(now) {
                    peers.extend(linked);
                    wait_for_peers(&mesh, &timeouts, &last_tick, peers.clone());
                } else {
                    peers = linked;
                    mesh.awake_until.store(now.plus(millis(timeouts.longest_stall())).0, Relaxed);
                }
            }
        })?;
        Ok(handle)
    }

    /// Records that the node's tasks are running, and can take the node's lock.
    pub(crate) fn note_tick(&self) {
        let now = monotonic();
        self.last_tick.store(now.0, Relaxed);
        self.mesh.pauses.note_alive(now, self.timeouts.longest_pause());
    }
}

fn time_since(last_tick: &AtomicU64) -> Duration {
    Duration::from_millis(monotonic().since(Millis(last_tick.load(Relaxed))))
}

/// Runs after the process was suspended for long. Lets the node act as a leader again once each of
/// `peers` has replied to a ping, or after the node timeout.
///
/// A pong on an old link shows that the peer has not declared this node down. A pong on a new link
/// arrives after the peer's table configurations. The tables then know of the peer, and wait for
/// its leader lease.
fn wait_for_peers(
    mesh: &Mesh,
    timeouts: &LivenessTimeouts,
    last_tick: &AtomicU64,
    mut peers: BTreeSet<String>,
) {
    let woken = monotonic();
    tracing::warn!(
        "this process was paused, for example by a suspended VM; it does not act as leader until \
         its peers have replied"
    );
    let mut ends = woken;
    while !peers.is_empty() && ends.since(woken) < millis(timeouts.node_timeout) {
        for link in peers.iter().filter_map(|name| mesh.named(name)) {
            link.ping_data();
            mesh.flush_data(&link);
        }
        task::sleep(STALL_PING_INTERVAL);
        beat(mesh, timeouts, time_since(last_tick));
        ends = monotonic();
        let has_replied = |link: Arc<Link>| link.fresh_until() >= woken.0;
        peers.retain(|name| !mesh.named(name).is_some_and(has_replied));
    }
    mesh.awake_until.store(ends.plus(millis(timeouts.longest_stall())).0, Relaxed);
}

/// Tells all peers that this node is alive but will reply late (`Busy`), if that is the case.
/// `stalled` is the time since the node's tasks last showed that they run.
fn beat(mesh: &Mesh, timeouts: &LivenessTimeouts, stalled: Duration) {
    let links = mesh.links();
    // On a runtime with several threads, the node's periodic task keeps running while a link's
    // reader waits for a table, so `stalled` stays small. Therefore a reader that has been applying
    // data for long also makes the node count as busy.
    let applying = links.iter().filter(|link| link.is_applying());
    let applying_for = applying.map(|link| link.activity().data_silent_for(monotonic()));
    let longest = applying_for.map(Duration::from_millis).fold(stalled, Duration::max);
    let is_busy = (timeouts.busy_after()..MAX_BUSY_TIME).contains(&longest);
    if is_busy {
        mesh.pauses.note_alive(monotonic(), timeouts.longest_pause());
    }
    for link in links.iter() {
        if is_busy {
            mesh.extend_grace(link, timeouts.node_timeout);
            link.send_busy();
        }
        link.adjust_tcp_timeout(timeouts.tcp_timeout());
    }
}

/// Detects *pauses*, in which this entire process was suspended and may have missed writes, and
/// tracks whether the node has fetched those writes since. All times are those of the monotonic
/// clock.
pub(crate) struct Pauses {
    /// The deadline for the next sign that the process is running. Once it has passed, the node is
    /// *behind*: it was paused, and may have missed writes. Each sign advances the deadline. It is
    /// 0 from the first sign after a pause until the node has caught up.
    current_until: AtomicU64,
    /// A client's request that the server read before this time may have waited in its socket
    /// through an earlier pause.
    old_before: AtomicU64,
    /// The longest suspension of this process, in milliseconds, after which the node has missed no
    /// acknowledged write, because the writers on its peers have still waited for it.
    longest_unnoticed: AtomicU64,
    state: Mutex<PauseState>,
    woken: Notify,
    caught_up: Notify,
}

#[derive(Default)]
struct PauseState {
    /// The time by which [`Pauses::note_alive`] must be called again. `None` before the first call.
    due: Option<Millis>,
    /// The time at which the process last resumed from a suspension. `None` once the node has
    /// fetched the writes that it missed.
    woken: Option<Millis>,
    /// The peers whose links have ended during or after the suspension, or just before it: since
    /// the last call of [`Pauses::note_alive`] that preceded it.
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
    /// Returns true if the process was suspended, and the node has not yet fetched the writes that
    /// it may have missed.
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

    /// Returns the longest suspension of this process, in milliseconds, after which the node may
    /// serve clients at once, without first fetching missed writes.
    #[inline]
    pub(crate) fn longest_unnoticed(&self) -> u64 {
        self.longest_unnoticed.load(Acquire)
    }

    /// Records that the process is running. If the next call comes more than `longest` later, the
    /// process counts as having been paused.
    fn note_alive(&self, now: Millis, longest: Duration) {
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

    /// Copies the deadline for the next [`Pauses::note_alive`] from `state` to `current_until`,
    /// where it can be read without the lock. Stores 0 instead while the node has yet to fetch
    /// missed writes.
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

    /// Waits until the process has resumed from a suspension, so that the node has to fetch missed
    /// writes. Returns the time at which it last resumed. Only one task may wait.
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
        // If the next call of `note_alive` is overdue, the process was suspended again, and that
        // call has yet to record it.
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

    /// Returns a future that resolves the next time that the node has fetched the writes which it
    /// missed while it was suspended. It registers at this call, so a notification before its first
    /// poll is not missed.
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
    use crate::node::Node;
    use crate::protocol_tests::until;

    #[test]
    fn a_stall_does_not_end_at_once_because_it_has_broken_a_link() {
        let timeouts = LivenessTimeouts {
            ping_interval: STALL_PING_INTERVAL,
            node_timeout: 20 * STALL_PING_INTERVAL,
            ..LivenessTimeouts::default()
        };
        let woken = monotonic();
        wait_for_peers(&Mesh::default(), &timeouts, &woken.0.into(), ["lost".to_owned()].into());
        assert!(monotonic().since(woken) >= millis(timeouts.node_timeout));
    }

    #[tokio::test]
    async fn a_node_is_busy_during_a_long_step_but_not_for_ever() {
        // With this interval, the nodes' own heartbeat threads do nothing during the test.
        let rarely = Duration::from_secs(100);
        let node = |name| {
            let node = Node::builder().name(name).listen("127.0.0.1:0".parse().unwrap());
            node.ping_interval(rarely).node_timeout(4 * rarely)
        };
        let a = node("a").start().await.unwrap();
        let b = node("b").join([a.status().address]).start().await.unwrap();
        until("they are linked", || a.engine().mesh().named("b").is_some()).await;
        let mesh = a.engine().mesh();
        for stalled in [Duration::ZERO, MAX_BUSY_TIME] {
            beat(mesh, a.engine().links().timeouts(), stalled);
            assert!(!mesh.grace.is_active(), "after {stalled:?}");
        }
        beat(mesh, a.engine().links().timeouts(), rarely);
        until("the peer knows", || b.engine().mesh().grace.is_active()).await;
        let deadline = tokio::time::Instant::now();
        let wait = |deadline, limit| tokio::time::timeout(limit, mesh.overdue(deadline));
        assert!(wait(deadline, Duration::from_millis(100)).await.is_err(), "the wait goes on");
        assert!(wait(deadline - MAX_BUSY_TIME, rarely).await.is_ok(), "but not for ever");
    }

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
