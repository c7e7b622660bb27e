//! The wait of `XREADGROUP … BLOCK … CLAIM` for a pending entry to become idle.
//!
//! Such a consumer gets new entries in its turn, like any other (`pop`). But an entry that another
//! consumer has not acknowledged becomes idle without any write, so somebody needs a timer. If each
//! of 300 consumers had one, all 300 would ask the leader for the same entry.
//!
//! So the consumers of a group also wait in a second queue on their node, sorted by their minimum
//! idle time. Only the first one looks at the pending entries, and sleeps until the oldest becomes
//! idle. It looks again when the stream changes, for example after `XACK` or `XNACK`. When it
//! leaves the queue, the next consumer takes over. The leader decides between the nodes.
//!
//! Invariant: no consumer of a node can claim an entry earlier than the first one in the queue.
//!
//! The first consumer may be stuck, for example while it does not read its published messages. So
//! the others look every few seconds, and claim an entry that has been idle for a second too long.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};
use tombolo_node::{KeyWatch, RawTable};
use tombolo_redis::protocol::Args;
use tombolo_redis::spec::ClaimWait;

use crate::time::unix_millis;

/// Longest sleep before the cluster time is read again, because that may jump.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// The pause after a look at the pending entries, as a multiple of the time that the look took. It
/// bounds the cost of a busy group with very many pending entries.
const PAUSE_FACTOR: u32 = 10;

/// The shortest time between two looks of a consumer that is not the first in the queue.
const MIN_STANDBY_INTERVAL: Duration = Duration::from_secs(2);

/// The time between those looks, as a multiple of the time that a look takes.
const STANDBY_FACTOR: u32 = 10_000;

/// A consumer's place in the queue for idle entries.
pub(super) struct ClaimTimer {
    claim: ClaimWait,
    watch: KeyWatch,
    /// True if an attempt has just failed, although this node considers an entry idle.
    has_tried: bool,
    /// The time between two looks while another consumer is the first in the queue.
    standby_interval: Duration,
}

impl ClaimTimer {
    /// Creates the timer of a consumer of `group`. `watch` must watch the streams of the command.
    pub(super) fn new(claim: ClaimWait, group: &[u8], watch: KeyWatch) -> ClaimTimer {
        let watch = watch.in_idle_line(group, claim.min_idle);
        ClaimTimer { claim, watch, has_tried: false, standby_interval: MIN_STANDBY_INTERVAL }
    }

    /// Waits until the command `args` should try to claim an entry. A dropped call misses nothing.
    pub(super) async fn due(&mut self, table: &RawTable, args: Args<'_>) {
        loop {
            // The watch of a stopped node never waits, and the caller has to notice that.
            yield_now().await;
            if !self.watch.is_first() {
                if timeout(self.standby_interval, self.watch.arrival()).await.is_err()
                    && self.is_overdue(table, args)
                {
                    return;
                }
                continue;
            }
            let began = Instant::now();
            let idle_at = table.look(|at| (self.claim.next_idle)(at, args)).unwrap_or(u64::MAX);
            let pause = (PAUSE_FACTOR * began.elapsed()).min(MAX_SLEEP);
            if idle_at > unix_millis() {
                self.has_tried = false;
                tokio::select! {
                    biased;
                    () = sleep_until_cluster_time(idle_at) => {}
                    () = async { sleep(pause).await; self.watch.arrival().await } => {}
                }
            } else if self.has_tried {
                // The leader's clock is behind, or the claim of another node is on its way here.
                self.has_tried = false;
                self.watch.next_attempt(true).await;
            } else {
                self.has_tried = true;
                return;
            }
        }
    }

    /// Returns true if an entry has been idle for so long that the first consumer must be stuck.
    fn is_overdue(&mut self, table: &RawTable, args: Args<'_>) -> bool {
        let began = Instant::now();
        let idle_at = table.look(|at| (self.claim.next_idle)(at, args));
        self.standby_interval = (STANDBY_FACTOR * began.elapsed()).max(MIN_STANDBY_INTERVAL);
        let grace = MAX_SLEEP.as_millis() as u64;
        idle_at.is_some_and(|at| at.saturating_add(grace) < unix_millis())
    }
}

async fn sleep_until_cluster_time(millis: u64) {
    while let left @ 1.. = millis.saturating_sub(unix_millis()) {
        sleep(Duration::from_millis(left).min(MAX_SLEEP)).await;
    }
}
