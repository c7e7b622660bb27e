//! Failures to accept connections of clients.

use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// Pause after a failure, because the next attempt would fail at once.
const PAUSE: Duration = Duration::from_millis(100);

/// Time after which a lasting failure is logged again.
const LOG_AGAIN: Duration = Duration::from_secs(30);

/// Accept failures of one listener. The usual cause is a lack of file descriptors, which ends when
/// other connections close.
pub(crate) struct Failures {
    /// Protocol of the listener, for the log.
    protocol: &'static str,
    /// Time at which a failure was last logged.
    logged: Option<Instant>,
}

impl Failures {
    pub(crate) fn new(protocol: &'static str) -> Failures {
        Failures { protocol, logged: None }
    }

    /// Logs the failure, unless another one was logged lately. Then waits until a new attempt makes
    /// sense.
    pub(crate) async fn pause(&mut self, error: &io::Error) {
        if self.is_worth_a_line(Instant::now()) {
            tracing::warn!(
                "cannot accept connections of {} clients: {error}. If that lasts, raise the limit \
                 of open files (ulimit -Hn)",
                self.protocol
            );
        }
        tokio::time::sleep(PAUSE).await;
    }

    fn is_worth_a_line(&mut self, now: Instant) -> bool {
        let is_due = self.logged.is_none_or(|logged| now.duration_since(logged) >= LOG_AGAIN);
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
        let mut failures = Failures::new("HTTP");
        let start = Instant::now();
        let mut logged = |after| failures.is_worth_a_line(start + after);
        assert!(logged(Duration::ZERO));
        assert!(!logged(PAUSE) && !logged(LOG_AGAIN - PAUSE));
        assert!(logged(LOG_AGAIN));
        assert!(!logged(LOG_AGAIN + PAUSE));
    }
}
