//! Signs of life of a busy node, from a thread that takes no lock of the node or of a table.
//!
//! A large transaction holds its table's lock, and often the only thread of the runtime, for
//! seconds. The node then reads nothing and answers no ping. This thread notices that, and tells
//! the peers. It stops with the process, so a frozen node is silent.
//!
//! By its own late beat the thread also notices that the process has stood still. The node then
//! executes nothing as a leader until it knows whether the others have replaced it. A shorter
//! pause cannot cost the lead, but leaves the node behind: see [`crate::transport::pauses`].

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
use tombolo_platform::task;

/// Handle of the thread, which ends when the handle is dropped.
pub(crate) struct HeartbeatThread {
    /// Time of the last [`HeartbeatThread::note_tick`], by the steady clock.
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
                // A node that was busy for too long has told its peers nothing, like a frozen one.
                if stalled >= MAX_BUSY_TIME {
                    continue;
                }
                // The links are read before the clock, because a stall breaks them.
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

    /// Notes that the node's tasks run, and get the node's lock.
    pub(crate) fn note_tick(&self) {
        let now = monotonic();
        self.last_tick.store(now.0, Relaxed);
        self.mesh.pauses.note_alive(now, self.timeouts.longest_pause());
    }
}

fn time_since(last_tick: &AtomicU64) -> Duration {
    Duration::from_millis(monotonic().since(Millis(last_tick.load(Relaxed))))
}

/// Ends a stall once each of `peers` has answered a ping, or after the silence timeout.
///
/// An answer on an old link shows that the peer has not given this node up. One on a new link comes
/// after the peer's declarations, so the tables then wait for its lease.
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

/// Tells the peers if the node is busy. `stalled` is the time since its last round.
fn beat(mesh: &Mesh, timeouts: &LivenessTimeouts, stalled: Duration) {
    let links = mesh.links();
    // On a runtime with several threads the rounds go on while a link waits for a table.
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
        // With this interval the nodes' own threads do not beat during the test.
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
