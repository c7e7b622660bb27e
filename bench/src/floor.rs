//! The floor: the round trip of one byte between two processes of this machine, over loopback TCP.
//!
//! No write that another process acknowledges can be faster. The floor differs between machines and
//! over time, so it is measured before every case.

use crate::histogram::Histogram;
use crate::role::Child;
use crate::sample::{Metric, Sample, SampleBuilder};
use anyhow::{Context, Result};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// Row of the floor's samples.
pub const ROW: &str = "floor";
/// Load of the floor's samples.
pub const LOAD: &str = "one byte there and back over TCP";

/// The round trip of one byte, measured just before a case.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Floor {
    /// Median in microseconds, on the CPUs that the system chose.
    pub p50: f64,
    /// 99th percentile in microseconds, on the CPUs that the system chose.
    pub p99: f64,
    /// Median in microseconds with both processes on one CPU, where no sleeping CPU must wake up.
    pub one_cpu: f64,
}

impl Floor {
    /// Measures the floor, which takes about twice `time`.
    pub fn measure(time: Duration) -> Result<Floor> {
        let free = ping_pong(time, false)?;
        let together = ping_pong(time, true)?;
        Ok(Floor { p50: free.0, p99: free.1, one_cpu: together.0 })
    }

    /// Returns the floor as samples of the report.
    pub fn samples(self) -> Vec<Sample> {
        let free = SampleBuilder::of(ROW, LOAD, "unpinned");
        let together = SampleBuilder::of(ROW, LOAD, "both on one CPU");
        let free = free.with(Metric::P50, self.p50).with(Metric::P99, self.p99);
        [free.samples(), together.with(Metric::P50, self.one_cpu).samples()].concat()
    }
}

/// Returns the median and the 99th percentile.
fn ping_pong(time: Duration, one_cpu: bool) -> Result<(f64, f64)> {
    let prefix: &[&str] = if one_cpu { &["taskset", "-c", "0"] } else { &[] };
    let mut pong = Child::spawn_with(prefix, &["pong"])?;
    let address = pong.ready()?;
    let millis = time.as_millis().to_string();
    let mut ping = Child::spawn_with(prefix, &["ping", &address, &millis])?;
    let results = ping.results()?;
    let get = |name| results.get(name).copied().with_context(|| format!("ping reported no {name}"));
    Ok((get("p50")?, get("p99")?))
}

/// Runs the process that returns every byte. It serves one connection and ends.
pub fn pong() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    crate::role::send_line(&format!("READY {}", listener.local_addr()?));
    let (mut stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    let mut byte = [0];
    while stream.read(&mut byte)? == 1 {
        stream.write_all(&byte)?;
    }
    Ok(())
}

/// Runs the process that sends bytes and measures.
pub fn ping(address: &str, time: Duration) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    let mut histogram = Histogram::default();
    // The first tenth of the time warms up the sockets and processors.
    let warm = Instant::now() + time / 10;
    let end = Instant::now() + time;
    let mut byte = [7];
    let mut before = Instant::now();
    while before < end {
        stream.write_all(&byte)?;
        stream.read_exact(&mut byte)?;
        let now = Instant::now();
        if now > warm {
            histogram.record((now - before).as_nanos() as u64);
        }
        before = now;
    }
    crate::role::result("p50", histogram.quantile(0.5));
    crate::role::result("p99", histogram.quantile(0.99));
    crate::role::end();
    Ok(())
}
