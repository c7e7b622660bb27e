//! Catching up after a pause of the process (rule 13).
//!
//! A peer makes its writers wait for this node again before it answers a ping, and the answer
//! follows its ops. So after the answer this node lacks only ops that a sync has to bring.

use crate::clock::{millis, steady};
use crate::engine::Engine;
use crate::mesh::link::Link;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tombolo_core::{Event, Incarnation, Millis};

/// Interval at which the peers are pinged, and their answers looked at.
const LOOK: Duration = Duration::from_millis(10);

/// Catches up after each pause, for as long as the node runs.
pub(super) async fn run(engine: Arc<Engine>) {
    let pauses = engine.mesh().pauses();
    loop {
        let woken = pauses.woken().await;
        engine.handle(Event::Woken);
        let missing = catch_up(&engine, woken).await;
        pauses.note_caught_up(woken, steady());
        if !pauses.is_behind(steady()) {
            let millis = steady().since(woken);
            tracing::info!(millis, missing, "this process has paused, and serves again");
        }
    }
}

/// Waits until the node is current with each peer that it was linked with, or has given up on the
/// peer. Returns the number of peers that were left when the time was over.
async fn catch_up(engine: &Engine, woken: Millis) -> usize {
    let mesh = engine.mesh();
    // The links come first, because one that ends in between is then among the lost ones.
    let mut peers: BTreeSet<Incarnation> = mesh.links().iter().map(|it| it.incarnation).collect();
    peers.extend(mesh.pauses().lost());
    loop {
        for link in peers.iter().filter_map(|peer| mesh.link(*peer)) {
            // Asked again and again, because a queue that overflows drops the answer.
            if !has_answered(&link, woken) {
                link.ask_fresh();
                mesh.flush_data(&link);
            }
            link.probe_silence();
        }
        let asked = steady();
        // Also without peers: the runtime learns meanwhile which clients have left.
        tokio::time::sleep(LOOK).await;
        peers.retain(|peer| is_awaited(engine, *peer, woken, asked));
        if peers.is_empty()
            || asked.since(woken) >= millis(engine.links.detector().longest_catch_up())
        {
            return peers.len();
        }
    }
}

fn has_answered(link: &Link, woken: Millis) -> bool {
    link.counters.fresh.load(Relaxed) >= woken.0
}

/// Returns true if `peer` may have writes that this node lacks, and is likely to send them.
fn is_awaited(engine: &Engine, peer: Incarnation, woken: Millis, asked: Millis) -> bool {
    let detector = engine.links.detector();
    let Some(link) = engine.mesh().link(peer) else {
        let may_return = asked.since(woken) < millis(detector.silence_timeout);
        return may_return && !engine.driver.lock().members().has_ended(peer);
    };
    let is_current = has_answered(&link, woken) && engine.driver.lock().is_current_with(peer);
    // A silent peer may be frozen itself, and must not hold up the clients of this node.
    !is_current && !link.is_silent(asked, detector)
}
