//! Silent peers, for which no writer waits (rule 13).

use crate::clock::{millis, steady};
use crate::engine::Engine;
use crate::mesh::link::Link;
use crate::swim::detector::TICK;
use crate::table::RawTable;
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_core::{Event, Millis, TableId};

/// The ticker's watch on the peers that writers wait for.
#[derive(Default)]
pub(super) struct Watch {
    /// Tables whose writers may be waiting.
    tables: BTreeMap<TableId, RawTable>,
    /// Time of the previous look. The node has read its links since.
    looked: Option<Millis>,
}

impl Watch {
    /// Returns true while writes are not acknowledged, so that the next look must come soon.
    pub(super) fn is_needed(&self) -> bool {
        !self.tables.is_empty()
    }

    /// Probes the peers while writers wait, and reports the silent ones. `awaited` are the tables
    /// in which a writer has begun to wait since the previous look. `is_opening` is true if a new
    /// table waits for the peers.
    pub(super) fn look(&mut self, engine: &Arc<Engine>, awaited: Vec<RawTable>, is_opening: bool) {
        self.tables.extend(awaited.into_iter().map(|table| (table.id(), table)));
        self.tables.retain(|id, table| {
            table.acks().acked() < table.acks().written() && engine.table(*id).is_some()
        });
        let now = steady();
        let looked = self.looked.replace(now).unwrap_or(now);
        let is_awaited = self.is_needed() || is_opening;
        for link in engine.mesh().links().iter() {
            // A peer that misses an ordinary ping is probed too, so that no later writer waits.
            if is_awaited || link.overdue_millis() >= millis(TICK) {
                link.probe_silence();
            }
            engine.judge_silence(link, looked);
        }
    }
}

impl Engine {
    /// Tells the node machine if a peer has fallen silent by the time `then`, or is heard again.
    pub(super) fn judge_silence(self: &Arc<Self>, link: &Arc<Link>, then: Millis) {
        // Held to the end, so that no ping is answered between the verdict and its effect.
        let mut reported = link.silence.reported.lock();
        let is_silent = || link.is_silent(then, self.links.detector());
        if reported.is_some() == is_silent() {
            return;
        }
        let overflows = link.data.tally().overflows;
        if reported.is_some_and(|before| before < overflows) {
            // On this link writers would wait for the sync that fills the gap. On a new one they
            // wait only for their own ops.
            return link.closed.cancel();
        }
        let mut node = self.driver.lock();
        // The wait for the lock may have been long. The event must not concern a newer link.
        let is_silent = is_silent();
        if reported.is_some() == is_silent || !self.mesh().has(link) {
            return;
        }
        *reported = is_silent.then_some(overflows);
        self.handle_in(&mut node, Event::Silent { peer: link.incarnation, is_silent });
        drop(node);
        let peer = &link.peer.name;
        if is_silent {
            tracing::warn!(peer, "the peer is silent; writers do not wait for it");
        } else {
            tracing::info!(peer, "the peer is heard again; writers wait for it");
        }
    }
}
