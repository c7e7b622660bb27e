//! Upkeep of collections: the rules of `tombolo-data` free what readers do not see any more.

use crate::engine::Engine;
use crate::schedule::Turn;
use crate::strict::Strict;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// Time between two rounds.
const ROUND: Duration = Duration::from_secs(1);

/// Cleans the tables that have collections, in short steps, until the node ends. A table with more
/// to do goes to the end of the queue, so that it does not hold up the others.
pub(crate) async fn run(engine: Arc<Engine>, strict: Arc<Strict>) {
    loop {
        engine.tables().collected().await;
        tokio::time::sleep(ROUND).await;
        let mut busy = VecDeque::from(engine.tables().take_collected());
        let mut turn = Turn::new(Duration::ZERO);
        while let Some(table) = busy.pop_front() {
            let step = table.clean();
            for key in &step.conflicts {
                tracing::warn!(
                    table = table.name(),
                    key = %String::from_utf8_lossy(key),
                    "two sides of a network partition wrote different types to one key; the \
                     conflict log has the elements that were discarded"
                );
            }
            if step.needs_leader && table.is_strict() {
                strict.want_upkeep(&table);
            } else if step.needs_leader {
                // An `eventual` table has no leader before somebody needs one.
                let Ok(()) = engine
                    .command(|node, now| Ok::<_, Infallible>(node.collect_leases(now, table.id())));
            }
            if step.has_more {
                busy.push_back(table);
            }
            turn.pass().await;
        }
    }
}
