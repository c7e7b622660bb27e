//! Writes through the Rust API on three nodes, compared with Mnesia and CETS.

mod loads;
mod peers;

use crate::case::Case;
use crate::cluster::{Cluster, Load, LoadResults};
use crate::erlang::is_cets_available;
use crate::role::Embedding;
use crate::runner::Bench;
use crate::sample::{Metric, Sample, SampleBuilder};
use crate::syscalls::Calls;
use crate::target::Target;
use anyhow::Result;
use peers::Peers;

pub use loads::all;

/// The subject of the targets, in the default set-up: the application runs on two threads, and the
/// node on a thread of its own.
const OURS: &str = "Tombolo";
/// A variant in which the application and the node share one thread.
const SHARED: &str = "Tombolo, on the application's runtime";
/// A variant of the first subject, with a table of bytes.
const RAW: &str = "Tombolo, table of bytes";

/// One load on three nodes, with the corresponding loads of the peers.
pub struct WriteCase {
    name: &'static str,
    row: &'static str,
    /// Name of the load in the report.
    title: &'static str,
    load: Load,
    /// The load on a table of bytes, if that is measured.
    raw: Option<Load>,
    /// Mnesia's loads, with the names of their subjects in the report.
    mnesia: &'static [(&'static str, &'static str)],
    /// Loads of CETS, with the names of their subjects in the report.
    cets: &'static [(&'static str, &'static str)],
    /// The peers, which all cases share.
    peers: Peers,
    targets: fn() -> Vec<Target>,
}

impl Case for WriteCase {
    fn name(&self) -> &'static str {
        self.name
    }

    fn group(&self) -> &'static str {
        "writes"
    }

    fn targets(&self) -> Vec<Target> {
        (self.targets)()
    }

    fn round(&self, bench: &Bench) -> Result<Vec<Sample>> {
        // One cluster serves both loads, because starting and filling it takes longest.
        let mut cluster = Cluster::start(bench, Embedding::Own)?;
        let mut samples = self.measure(bench, &mut cluster, &self.load, OURS)?;
        if let Some(load) = &self.raw {
            samples.extend(self.measure(bench, &mut cluster, load, RAW)?);
        }
        // Two clusters at once would compete for the processors.
        drop(cluster);
        let mut cluster = Cluster::start(bench, Embedding::Shared)?;
        samples.extend(self.measure(bench, &mut cluster, &self.load, SHARED)?);
        drop(cluster);
        let row = self.row;
        let title = self.title;
        let peers = &self.peers;
        samples.extend(peers.mnesia.samples(bench, row, title, self.mnesia)?);
        if is_cets_available() && !self.cets.is_empty() {
            samples.extend(peers.cets.samples(bench, row, title, self.cets)?);
        }
        Ok(samples)
    }
}

impl WriteCase {
    fn measure(
        &self,
        bench: &Bench,
        cluster: &mut Cluster,
        load: &Load,
        subject: &str,
    ) -> Result<Vec<Sample>> {
        let results = cluster.load(bench, load)?;
        // Counts do not vary with the machine's speed, so one round is enough.
        let calls = if bench.round == 0 { cluster.count_calls(bench, load)? } else { None };
        Ok(self.samples(bench, subject, &results, calls))
    }

    fn samples(
        &self,
        bench: &Bench,
        subject: &str,
        results: &LoadResults,
        calls: Option<Calls>,
    ) -> Vec<Sample> {
        let mut measured = SampleBuilder::of(self.row, self.title, subject)
            .with(Metric::PerSecond, results.per_second)
            .with(Metric::P50, results.p50)
            .with(Metric::P99, results.p99)
            .with(Metric::P999, results.p999)
            .with(Metric::Max, results.max)
            .with(Metric::Floors, results.p50 / bench.floor.p50)
            .with(Metric::CpuNanosPerOp, results.cpu_nanos)
            .with(Metric::AllocationsPerOp, results.allocations)
            .with(Metric::InvoluntarySwitchesPerOp, results.switches);
        if let Some(calls) = calls {
            measured = measured
                .with(Metric::SendsPerOp, calls.sends)
                .with(Metric::ReceivesPerOp, calls.receives)
                .with(Metric::SystemCallsPerOp, calls.all);
        }
        measured.samples()
    }
}
