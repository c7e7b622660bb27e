use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::histogram;
use crate::args::BenchArgs;
use crate::client::{Client, Reply, credentials, dialled};

const PATIENCE: Duration = Duration::from_secs(10);

/// Time to live of the benchmark's records, in seconds.
const LASTS: &str = "60";

/// The load that all clients make together.
pub(super) struct Load {
    address: String,
    table: String,
    keys: u64,
    value: String,
    pipeline: usize,
    /// Share of the reads in per cent.
    reads: u64,
    is_over: AtomicBool,
    has_failed: AtomicBool,
    done: AtomicU64,
}

/// Request latencies of one client.
pub(super) struct Times {
    pub(super) reads: Histogram<u64>,
    pub(super) writes: Histogram<u64>,
}

impl Load {
    pub(super) fn new(args: &BenchArgs) -> Load {
        Load {
            address: dialled(&args.resp),
            table: args.table.clone(),
            keys: args.keys,
            value: "x".repeat(args.size as usize),
            pipeline: args.pipeline.into(),
            reads: args.reads.into(),
            is_over: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            done: AtomicU64::new(0),
        }
    }

    pub(super) fn done(&self) -> u64 {
        self.done.load(Relaxed)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Relaxed)
    }

    pub(super) fn stop(&self) {
        self.is_over.store(true, Relaxed);
    }

    /// Sends requests over one connection until the load is over.
    pub(super) fn run(&self, client: u16) -> io::Result<Times> {
        let ended = self.requests(client);
        if ended.is_err() {
            self.has_failed.store(true, Relaxed);
        }
        ended
    }

    fn requests(&self, client: u16) -> io::Result<Times> {
        let mut connection = Client::connect(&self.address, PATIENCE)?;
        if let Some((user, password)) = credentials() {
            accepted(connection.call(&["AUTH", user, &password])?)?;
        }
        accepted(connection.call(&["SELECT", &self.table])?)?;
        let mut times = Times { reads: histogram(), writes: histogram() };
        // Seed each client differently, or all would request the same keys.
        let mut dice = u64::from(client);
        while !self.is_over.load(Relaxed) {
            // A cheap generator is enough to spread keys (the constants are Knuth's).
            dice = dice
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            // The low bits of such a generator repeat soon, so the high ones are used.
            let reads = (dice >> 33) % 100 < self.reads;
            let key =
                |at: usize| format!("tombolo-bench:{}", ((dice >> 20) + at as u64) % self.keys);
            let request = |at| match reads {
                true => vec!["GET".to_owned(), key(at)],
                false => {
                    let words = ["SET", &key(at), &self.value, "EX", LASTS];
                    words.map(str::to_owned).to_vec()
                }
            };
            let requests: Vec<Vec<String>> = (0..self.pipeline).map(request).collect();
            let began = Instant::now();
            connection.pipeline(&requests)?.into_iter().try_for_each(accepted)?;
            let micros = began.elapsed().as_micros() as u64;
            let measured = if reads { &mut times.reads } else { &mut times.writes };
            // Saturating loses nothing: a request times out long before the histogram's limit.
            measured.saturating_record_n(micros, self.pipeline as u64);
            self.done.fetch_add(self.pipeline as u64, Relaxed);
        }
        Ok(times)
    }
}

fn accepted(reply: Reply) -> io::Result<()> {
    match reply {
        Reply::Error(error) => Err(io::Error::other(error)),
        _ => Ok(()),
    }
}
