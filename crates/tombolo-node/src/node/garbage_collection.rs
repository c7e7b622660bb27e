//! The task that frees the elements of collections that readers no longer see.
//!
//! For example, `DEL` of a large hash writes only one range tombstone, and the hash's elements stay
//! in memory (rule "Range tombstones"). The elements of an expired collection stay too
//! (rule "Expired collections"). `tombolo-data` decides what can be freed. This task schedules that
//! work in short steps, so that writers get the table's lock in between.

use crate::engine::Engine;
use crate::scheduling::TimeSlice;
use crate::strict::Strict;
use crate::table::RawTable;
use crate::table::backend::TableBackend;
use crate::timeouts::COLLECTION_GC_INTERVAL;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// Collects the garbage of the tables that have collections, until the node stops. After each step,
/// a table with more garbage goes to the end of the queue, so that it does not delay the others.
pub(crate) async fn run(engine: Arc<Engine>, strict: Arc<Strict>) {
    loop {
        engine.tables().collection_gc_due().await;
        tokio::time::sleep(COLLECTION_GC_INTERVAL).await;
        let mut busy = VecDeque::from(engine.tables().take_collection_gc_due());
        let mut turn = TimeSlice::new(Duration::ZERO);
        while let Some(table) = busy.pop_front() {
            let step = table.collection_gc_step();
            for key in &step.conflicts {
                tracing::warn!(
                    table = table.name(),
                    key = %String::from_utf8_lossy(key),
                    "two sides of a network partition wrote different types to one key; the \
                     conflict log has the elements that were discarded"
                );
            }
            if step.needs_leader {
                collect_on_leader(&engine, &strict, &table);
            }
            if step.has_more {
                busy.push_back(table);
            }
            turn.yield_if_over().await;
        }
    }
}

/// Makes sure that the table's leader does the part of the garbage collection that only a leader
/// may do.
fn collect_on_leader(engine: &Arc<Engine>, strict: &Arc<Strict>, table: &RawTable) {
    match table.backend() {
        TableBackend::Raft => strict.request_garbage_collection(table),
        // An `eventual` table has no leader until one is needed. `collect_leases` starts the
        // election.
        TableBackend::Merging => {
            let Ok(()) = engine
                .command(|node, now| Ok::<_, Infallible>(node.collect_leases(now, table.id())));
        }
    }
}
