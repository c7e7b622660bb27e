//! Peers that are slow to answer, or whose links keep breaking.

use crate::engine::Engine;
use crate::mesh::link::Link;
use tombolo_status::PathStatus;

/// Response time in milliseconds at which a peer counts as slow.
const SLOW: u64 = 1_000;

/// Returns the peers whose links keep breaking, and the linked peers that answer slowly.
pub(crate) fn path_statuses(engine: &Engine) -> Vec<PathStatus> {
    let doubted = engine.driver().lock().liveness().flapping_members();
    let broken = doubted.into_iter().map(|(peer, breaks)| {
        let cause = engine.membership().downs().cause(&peer).unwrap_or_default();
        let problem = format!(
            "the link broke {breaks} times, most recently because: {cause}. Writes do not wait \
             for {peer} until it has caught up"
        );
        PathStatus { peer, problem }
    });
    let mut paths: Vec<PathStatus> = broken.collect();
    for link in engine.mesh().links().iter() {
        let problem = slowness(link);
        paths.extend(problem.map(|problem| PathStatus { peer: link.peer.name.clone(), problem }));
    }
    paths
}

/// Describes the slowness of a peer. `None` if it answers in time.
fn slowness(link: &Link) -> Option<String> {
    // A peer that hangs sends no answer to measure. So the time without one counts as well.
    let took = link.slowest.took().max(link.unanswered_millis());
    (took >= SLOW).then(|| {
        format!(
            "replies took up to {}.{} s in the last minute, and writes wait for these replies \
             (except writes to zonal tables in other sites); check the CPU of {} and the network",
            took / 1_000,
            took % 1_000 / 100,
            link.peer.name,
        )
    })
}
