//! Shared rendering of the metrics. The endpoint is public, so its cost must not grow with the
//! number of clients.

use axum::body::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// The most recently rendered metrics text.
#[derive(Default)]
pub(super) struct MetricsCache(Mutex<Option<RenderedMetrics>>);

struct RenderedMetrics {
    text: Bytes,
    began: Instant,
    ended: Instant,
}

impl MetricsCache {
    /// Returns metrics that were rendered after this call began. Concurrent calls share one
    /// rendering.
    pub(super) async fn text(&self, make: impl FnOnce() -> String) -> Bytes {
        let requested = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some(rendered) = &*latest {
            // Another call rendered the metrics while this call waited for the lock.
            if rendered.began > requested {
                return rendered.text.clone();
            }
            // Pause for three times the last rendering time, so that other work gets 75% of the
            // thread.
            let rested = rendered.ended + (rendered.ended - rendered.began) * 3;
            if rested > requested {
                sleep_until(rested).await;
            }
        }
        let began = Instant::now();
        let text = Bytes::from(make());
        *latest = Some(RenderedMetrics { text: text.clone(), began, ended: Instant::now() });
        text
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::MetricsCache;

    #[tokio::test]
    async fn calls_that_wait_together_share_a_text_and_later_ones_get_a_new_one() {
        let metrics_cache = MetricsCache::default();
        // Holding the lock stands for a text that is being made.
        let making = metrics_cache.0.lock().await;
        let over = async {
            tokio::time::sleep(Duration::from_millis(2)).await;
            drop(making);
        };
        let text = |text: &'static str| metrics_cache.text(|| text.to_owned());
        let (one, other, ()) = tokio::join!(text("one"), text("other"), over);
        assert_eq!(one, other);
        assert_eq!(text("later").await, "later");
    }
}
