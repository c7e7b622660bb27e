//! Accepting connections of clients: their backlog, and failures.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::task::coop::has_budget_remaining;
use tokio::time::Instant;
use tombolo_platform::current;

/// Pause after a failure, because the next attempt would fail at once.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Time after which a lasting failure is logged again.
const ACCEPT_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The connections that wait at a port. After a pause of the process there may be thousands, and
/// the last is as old as the first.
#[derive(Default)]
pub(crate) struct AcceptBacklog {
    /// The steady time since which the backlog has not been empty.
    nonempty_since: Option<Duration>,
}

impl AcceptBacklog {
    /// Waits for `accept`. Also returns the steady time at which the backlog was found.
    pub(crate) async fn take<T>(&mut self, accept: impl Future<Output = T>) -> (T, Duration) {
        let mut accept = pin!(accept);
        poll_fn(|context| {
            let polled = accept.as_mut().poll(context);
            // A task that has used up its turn is also told to wait.
            if polled.is_pending() && has_budget_remaining() {
                self.nonempty_since = None;
            }
            polled.map(|accepted| {
                (accepted, *self.nonempty_since.get_or_insert_with(|| current().steady()))
            })
        })
        .await
    }
}

/// Accept failures of one listener. The usual cause is a lack of file descriptors, which ends when
/// other connections close.
pub(crate) struct AcceptFailures {
    /// Protocol of the listener, for the log.
    protocol: &'static str,
    /// Time at which a failure was last logged.
    logged: Option<Instant>,
}

impl AcceptFailures {
    pub(crate) fn new(protocol: &'static str) -> AcceptFailures {
        AcceptFailures { protocol, logged: None }
    }

    /// Logs the failure, unless another one was logged lately. Then waits until a new attempt makes
    /// sense.
    pub(crate) async fn pause(&mut self, error: &io::Error) {
        if self.is_worth_a_line(Instant::now()) {
            tracing::warn!(
                "cannot accept connections of {} clients: {error}. If this continues, raise the \
                 limit of open files (ulimit -Hn)",
                self.protocol
            );
        }
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }

    fn is_worth_a_line(&mut self, now: Instant) -> bool {
        let is_due =
            self.logged.is_none_or(|logged| now.duration_since(logged) >= ACCEPT_LOG_INTERVAL);
        if is_due {
            self.logged = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_failure_is_logged_now_and_then() {
        let mut failures = AcceptFailures::new("HTTP");
        let start = Instant::now();
        let mut logged = |after| failures.is_worth_a_line(start + after);
        assert!(logged(Duration::ZERO));
        assert!(!logged(ACCEPT_RETRY_DELAY) && !logged(ACCEPT_LOG_INTERVAL - ACCEPT_RETRY_DELAY));
        assert!(logged(ACCEPT_LOG_INTERVAL));
        assert!(!logged(ACCEPT_LOG_INTERVAL + ACCEPT_RETRY_DELAY));
    }
}
