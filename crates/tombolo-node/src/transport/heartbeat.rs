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
//! A shorter pause cannot cost the leadership, but the node may have missed writes: see
//! [`crate::transport::pauses`].

use super::Mesh;
use super::link::Link;
use crate::clock::{millis, monotonic};
use crate::timeouts::{MAX_BUSY_TIME, STALL_PING_INTERVAL};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::oneshot;
use tombolo_core::{LivenessTimeouts, Millis};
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
                // After so long, the node no longer says that it is busy, and its peers treat it as
                // frozen. Stop advancing `awake_until`, so that the node also stops acting as a
                // leader.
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

/// Sends `Busy` to all peers if the node is busy. `stalled` is the time since its last tick.
fn beat(mesh: &Mesh, timeouts: &LivenessTimeouts, stalled: Duration) {
    let links = mesh.links();
    // On a runtime with several threads, the ticks continue while a link's reader waits for a
    // table. So a reader that has been applying data for long also makes the node busy.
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
}
