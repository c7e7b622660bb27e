//! The term of a lock or a lease, as its holder knows it.

use crate::model::error::WriteError;
use crate::table::RawTable;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tombolo_platform::timer::{sleep, timeout_at};

/// Pause after a renewal that has failed.
const PAUSE: Duration = Duration::from_millis(50);

/// A term that is renewed after each third, until this is dropped.
pub(crate) struct Term {
    /// The end of the term. The sender is dropped when a renewal has failed for good.
    until: watch::Receiver<Instant>,
    renewing: AbortHandle,
}

impl Term {
    /// Returns the nearest length that a term can have: 100 ms to a year.
    pub(crate) fn allowed(length: Duration) -> Duration {
        length.clamp(Duration::from_millis(100), Duration::from_secs(365 * 24 * 3_600))
    }

    /// Keeps a term that was `asked` for at that time. `renew` returns false if it has ended.
    pub(crate) fn keep<F>(
        table: &RawTable,
        asked: Instant,
        length: Duration,
        mut renew: impl FnMut() -> F + Send + 'static,
    ) -> Term
    where
        F: Future<Output = Result<bool, WriteError>> + Send,
    {
        let (renewed, until) = watch::channel(asked + length);
        let renewing = table.engine().runtime().spawn(async move {
            loop {
                let end = *renewed.borrow();
                let next = timeout_at(end, async {
                    sleep(end.saturating_duration_since(Instant::now() + length * 2 / 3)).await;
                    loop {
                        let asked = Instant::now();
                        match renew().await {
                            Ok(is_held) => return is_held.then_some(asked + length),
                            Err(WriteError::Stopped | WriteError::TableDropped) => return None,
                            Err(_) => sleep(PAUSE).await,
                        }
                    }
                });
                let Ok(Some(end)) = next.await else { return };
                renewed.send_replace(end);
            }
        });
        Term { until, renewing: renewing.abort_handle() }
    }

    pub(crate) fn lasts(&self) -> bool {
        self.until.has_changed().is_ok() && Instant::now() < *self.until.borrow()
    }

    pub(crate) async fn ended(&self) {
        let mut until = self.until.clone();
        loop {
            let end = *until.borrow_and_update();
            if !matches!(timeout_at(end, until.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    pub(crate) fn stop_renewing(&self) {
        self.renewing.abort();
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        self.stop_renewing();
    }
}
