//! Figures of the last minutes, for the charts of the dashboard.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;
use tombolo::status::TableStatus;
use tombolo::{Node, Status};

use super::view::Sample;
use crate::lock::lock;
use crate::time::millis;

/// Interval between samples of the history. `SAMPLES` of them cover ten minutes.
const SAMPLE_PAUSE: Duration = Duration::from_secs(5);
const SAMPLES: usize = 120;
/// Ratio of the pause to the time of a sample, which is taken even without a viewer.
const SAMPLE_SHARE: u32 = 1_000;

/// Samples of the last minutes, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct History(Arc<Mutex<VecDeque<Sample>>>);

impl History {
    pub(super) fn samples(&self) -> Vec<Sample> {
        lock(&self.0).iter().copied().collect()
    }

    fn add(&self, sample: Sample) {
        let mut samples = lock(&self.0);
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// Takes samples until `shutdown`.
    pub(super) async fn record(self, node: Node, shutdown: CancellationToken) {
        loop {
            let began = Instant::now();
            let asked = node.clone();
            // Compute the status on a blocking thread, because this thread serves all clients.
            let status = tokio::task::spawn_blocking(move || asked.status());
            if let Ok(status) = status.await {
                self.add(sample(&status));
            }
            let pause = SAMPLE_PAUSE.max(began.elapsed() * SAMPLE_SHARE);
            if shutdown.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }
}

pub(super) fn sample(status: &Status) -> Sample {
    Sample {
        at: millis(status.now),
        changes: status.tables.iter().map(changes).sum(),
        lag_ops: status.links.iter().map(|link| link.lag_ops).max().unwrap_or_default(),
        age_ms: status.freshness.reachable().map(|age| age.as_millis() as u64),
    }
}

pub(super) fn changes(table: &TableStatus) -> u64 {
    table.seen.iter().map(|(_, count)| count).sum()
}
