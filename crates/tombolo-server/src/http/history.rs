//! Figures of the last minutes, for the charts of the dashboard.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_node::status::TableStatus;
use tombolo_node::{Node, Status};
use tombolo_platform::task;

use super::view::{ClientsSample, Sample};
use crate::lock::lock;
use crate::resp::Activity;
use crate::resp::statistics::Histogram;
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
    pub(super) async fn record(
        self,
        node: Node,
        activity: Arc<Activity>,
        shutdown: CancellationToken,
    ) {
        let mut sampler = Sampler::default();
        loop {
            let began = Instant::now();
            let asked = node.clone();
            // Compute the status on a blocking thread, because this thread serves all clients.
            let status = task::spawn_blocking(move || asked.status());
            if let Ok(status) = status.await {
                self.add(sampler.take(&status, &activity));
            }
            let pause = SAMPLE_PAUSE.max(began.elapsed() * SAMPLE_SHARE);
            if shutdown.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }
}

/// A source of consecutive samples.
#[derive(Default)]
pub(super) struct Sampler {
    /// Durations of all commands at the last sample.
    durations: Option<Histogram>,
}

impl Sampler {
    pub(super) fn take(&mut self, status: &Status, activity: &Activity) -> Sample {
        Sample {
            at: millis(status.now),
            changes: status.tables.iter().map(changes).sum(),
            lag_ops: status.links.iter().map(|link| link.lag_ops).max().unwrap_or_default(),
            memory: status.memory.used,
            clients: self.clients(activity),
        }
    }

    fn clients(&mut self, activity: &Activity) -> Option<ClientsSample> {
        let server = activity.server()?;
        let (durations, _) = server.statistics.durations();
        let recent = self.durations.as_ref().map(|earlier| durations.since(earlier));
        self.durations = Some(durations);
        let counters = &server.counters;
        Some(ClientsSample {
            connected: server.registry.len() as u64,
            commands: counters.commands.load(Relaxed),
            reads: counters.hits.load(Relaxed) + counters.misses.load(Relaxed),
            errors: server.statistics.errors().values().sum(),
            // The percentile of no calls is 0.
            p99_micros: recent.map(|recent| recent.percentile(0.99)).filter(|it| *it > 0.0),
        })
    }
}

pub(super) fn changes(table: &TableStatus) -> u64 {
    table.seen.iter().map(|(_, count)| count).sum()
}
