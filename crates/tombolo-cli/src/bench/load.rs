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
pub(super) struct Load<'a> {
    args: &'a BenchArgs,
    value: String,
    is_over: AtomicBool,
    done: AtomicU64,
}

/// Request latencies of one client.
pub(super) struct Times {
    pub(super) reads: Histogram<u64>,
    pub(super) writes: Histogram<u64>,
}

impl Load<'_> {
    pub(super) fn new(args: &BenchArgs) -> Load<'_> {
        let value = "x".repeat(args.size as usize);
        Load { args, value, is_over: AtomicBool::new(false), done: AtomicU64::new(0) }
    }

    pub(super) fn done(&self) -> u64 {
        self.done.load(Relaxed)
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over.load(Relaxed)
    }

    pub(super) fn stop(&self) {
        self.is_over.store(true, Relaxed);
    }

    /// Sends requests over one connection until the load is over. An error ends the load.
    pub(super) fn run(&self) -> io::Result<Times> {
        self.requests().inspect_err(|_| self.stop())
    }

    fn requests(&self) -> io::Result<Times> {
        let BenchArgs { node, table, keys, pipeline, .. } = self.args;
        let mut connection = Client::connect(&dialled(&node.resp), PATIENCE)?;
        if let Some((user, password)) = credentials() {
            accepted(connection.call(&["AUTH", user, &password])?)?;
        }
        accepted(connection.call(&["SELECT", table])?)?;
        let mut times = Times { reads: histogram(), writes: histogram() };
        while !self.is_over() {
            let reads = rand::random_ratio(self.args.reads.into(), 100);
            let first = rand::random_range(0..*keys);
            let key = |at: u16| format!("tombolo-bench:{}", first.wrapping_add(at.into()) % keys);
            let request = |at| match reads {
                true => vec!["GET".to_owned(), key(at)],
                false => {
                    let words = ["SET", &key(at), &self.value, "EX", LASTS];
                    words.map(str::to_owned).to_vec()
                }
            };
            let requests: Vec<Vec<String>> = (0..*pipeline).map(request).collect();
            let began = Instant::now();
            connection.pipeline(&requests)?.into_iter().try_for_each(accepted)?;
            let micros = began.elapsed().as_micros() as u64;
            let measured = if reads { &mut times.reads } else { &mut times.writes };
            // Saturating loses nothing: a request times out long before the histogram's limit.
            measured.saturating_record_n(micros, u64::from(*pipeline));
            self.done.fetch_add(u64::from(*pipeline), Relaxed);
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
