//! Time in which late answers are expected, because a node is busy.

use crate::clock::{millis, steady};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;
use tombolo_platform::timer::sleep_until;

/// Longest time for which a node counts as busy with one step, and by which a timeout is extended.
/// A node that needs longer may hang, and is treated as frozen.
pub(crate) const LONGEST: Duration = Duration::from_secs(120);

/// The end of the time in which lateness is excused, by the steady clock.
#[derive(Default)]
pub(crate) struct Excuse(AtomicU64);

impl Excuse {
    /// Makes the excuse hold for at least `span` from now.
    pub(crate) fn extend(&self, span: Duration) {
        self.0.fetch_max(steady().plus(millis(span)).0, Relaxed);
    }

    pub(crate) fn holds(&self) -> bool {
        !self.left().is_zero()
    }

    fn left(&self) -> Duration {
        Duration::from_millis(self.0.load(Relaxed).saturating_sub(steady().0))
    }

    /// Waits until `deadline`, and then while the excuse holds, for at most [`LONGEST`].
    pub(crate) async fn outlast(&self, deadline: Instant) {
        sleep_until(deadline).await;
        while self.holds() && deadline.elapsed() < LONGEST {
            sleep_until((Instant::now() + self.left()).min(deadline + LONGEST)).await;
        }
    }
}
