//! Keeps the expiries of a table deferred after a pause, until that table has its missed writes.
//!
//! After a pause, clients wait for at most 15 s, and not for the zonal writes of other sites. But a
//! table may lack renewals for longer. Suppose that `worker:1` has a TTL of 5 s, and is renewed in
//! the site `us`. Node B in the site `eu` wakes from a pause of 10 s, and serves its clients while
//! the sync from `us` is still running. B must not announce `worker:1` as expired.
//!
//! So before the node serves again, [`MissedWrites::find`] marks the tables that lack writes. Each
//! of those tables [defers its expiries](tombolo_core::Table::defer_expiries) until it has caught
//! up with every responsive peer, whatever the other tables do.
//!
//! The deferral ends earlier if memory is full, because expired keys are not freed meanwhile.

use crate::clock::{millis, steady};
use crate::engine::Engine;
use crate::mesh::link::Link;
use crate::table::RawTable;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tombolo_core::{Incarnation, Millis, PeerState, TableId, VersionVector};
use tombolo_data::Pressure;

/// Interval at which the tables are compared with their peers.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Longest deferral. A link that is too thin for the writes of a table never lets it catch up.
const MAX_DEFERRAL: Duration = Duration::from_secs(600);

/// The peers whose writes one table lacks.
type MissingPeers = BTreeMap<Incarnation, MissingPeer>;

#[derive(Clone, Default)]
struct MissingPeer {
    /// For a peer in another site: its report, which the table has to reach.
    report: Option<VersionVector>,
    /// The time until which a peer that has answered is awaited in any state. So a link that
    /// stalls for a moment during a long sync does not end the deferral.
    awaited_until: Millis,
}

/// The tables that still lack writes which their peers made during a pause of this process.
pub(super) struct MissedWrites {
    /// The end of the pause, by the steady clock.
    woken: Millis,
    tables: BTreeMap<TableId, MissingPeers>,
}

impl MissedWrites {
    /// Marks the tables that lack writes of `peers`, and removes the marks of all other tables.
    pub(super) fn find(
        engine: &Engine,
        peers: &BTreeSet<Incarnation>,
        woken: Millis,
    ) -> MissedWrites {
        let missing: MissingPeers =
            peers.iter().map(|peer| (*peer, MissingPeer::default())).collect();
        let tables = engine.tables.all().into_iter().filter(|table| !table.is_strict());
        let tables = tables.map(|table| (table.id(), missing.clone())).collect();
        let mut missed = MissedWrites { woken, tables };
        missed.update_marks(engine);
        missed
    }

    /// Removes the mark of each table when the table has caught up. Returns when no mark is left.
    pub(super) async fn wait(mut self, engine: &Engine) {
        while !self.tables.is_empty() {
            // The ping is repeated, because a queue that overflows drops the answer.
            for link in engine.mesh().links().iter().filter(|it| !has_answered(it, self.woken)) {
                link.ask_fresh();
                engine.mesh().flush_data(link);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            // After a further pause the peers' answers prove nothing. The next `find` decides.
            if !engine.mesh().pauses().is_behind(steady()) {
                self.update_marks(engine);
            }
        }
    }

    fn update_marks(&mut self, engine: &Engine) {
        let woken = self.woken;
        let is_overdue = steady().since(woken) >= millis(MAX_DEFERRAL);
        self.tables.retain(|id, peers| {
            let Some(table) = engine.table(*id) else { return false };
            let defers = !is_overdue && lacks_writes(engine, *id, peers, woken) && may_wait(&table);
            table.set_lacks_missed_writes(defers);
            defers
        });
    }
}

/// Removes the `peers` that the table has caught up with. Returns true if another one is awaited.
fn lacks_writes(engine: &Engine, id: TableId, peers: &mut MissingPeers, woken: Millis) -> bool {
    let now = steady();
    let mut is_any_awaited = false;
    peers.retain(|peer, missing| {
        let is_fresh = has_answered_since(engine, *peer, woken);
        if is_fresh && engine.driver.lock().has_writes_of(id, *peer, &mut missing.report) {
            return false;
        }
        let is_responsive = is_awaited(engine, *peer, woken, now, false);
        if is_fresh && is_responsive {
            missing.awaited_until = now.plus(millis(engine.links.timeouts().node_timeout));
        }
        is_any_awaited |= is_responsive || now < missing.awaited_until;
        true
    });
    is_any_awaited
}

/// Returns false if a longer deferral would keep memory from clients.
fn may_wait(table: &RawTable) -> bool {
    table.pressure() < Pressure::Full
}

/// Returns true if the peer has answered a ping that was sent on the data lane after `woken`.
pub(super) fn has_answered(link: &Link, woken: Millis) -> bool {
    link.counters.fresh.load(Relaxed) >= woken.0
}

/// Returns the same for the present link of `peer`, and false if there is none.
pub(super) fn has_answered_since(engine: &Engine, peer: Incarnation, woken: Millis) -> bool {
    engine.mesh().link(peer).is_some_and(|link| has_answered(&link, woken))
}

/// Returns true if `peer` may have writes that this node lacks, and is likely to send them.
/// `is_current` is true if the writes that have come over its present link are complete.
pub(super) fn is_awaited(
    engine: &Engine,
    peer: Incarnation,
    woken: Millis,
    asked: Millis,
    is_current: bool,
) -> bool {
    let link = engine.mesh().link(peer);
    let node = engine.driver.lock();
    match node.liveness().state(peer) {
        PeerState::Connected => !is_current,
        // A link that is about to be replaced belongs to a peer that answers again.
        PeerState::Unresponsive if link.is_none_or(|link| link.closed.is_cancelled()) => true,
        // The peer may be suspended itself, and must not hold up the clients of this node.
        PeerState::Unresponsive => false,
        _ if node.liveness().has_ended(peer) => false,
        _ => asked.since(woken) < millis(engine.links.timeouts().node_timeout),
    }
}
