//! The wait of a command for the clients that came before it.

use std::time::Duration;

use tokio::time::sleep;
use tombolo_redis::Yields;

use crate::resp::session::Session;

/// The first and the longest pause between two attempts.
const MIN_WAITER_BACKOFF: Duration = Duration::from_millis(1);
const MAX_WAITER_BACKOFF: Duration = Duration::from_millis(16);

/// Time after which a command passes the waiting clients. A line that is served all the time would
/// otherwise keep it for ever.
const MAX_WAIT_BEHIND_WAITERS: Duration = Duration::from_secs(2);

/// The time that a command has waited so far.
#[derive(Default)]
pub(crate) struct WaiterBackoff(Duration);

impl WaiterBackoff {
    /// Waits until the next attempt is due.
    pub(crate) async fn wait(&mut self, session: &mut Session) {
        let pause = (self.0 / 4).clamp(MIN_WAITER_BACKOFF, MAX_WAITER_BACKOFF);
        sleep(pause).await;
        self.0 += pause;
        if self.0 >= MAX_WAIT_BEHIND_WAITERS {
            session.yields = Yields::ToMoves;
        }
        session.meter.restart();
    }
}
