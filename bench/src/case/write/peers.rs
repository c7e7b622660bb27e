//! Mnesia and CETS under the same loads. The programs are in `bench/peers`.

use crate::erlang;
use crate::runner::Bench;
use crate::sample::{Metric, Sample, SampleBuilder};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// The peers of all cases of writes.
#[derive(Clone)]
pub struct Peers {
    pub mnesia: Arc<PeerProgram>,
    pub cets: Arc<PeerProgram>,
}

impl Peers {
    /// Creates the peers without any measurements.
    pub fn new() -> Peers {
        let mnesia = [
            "sync_dirty:1",
            "sync_dirty:64",
            "sync_dirty:3x64",
            "sync_dirty100:64",
            "dirty:64",
            "transaction:64",
        ];
        let cets = ["insert:64", "insert:3x64", "insert_many:64", "insert_new:64"];
        Peers {
            mnesia: Arc::new(PeerProgram::new("mnesia", &mnesia)),
            cets: Arc::new(PeerProgram::new("cets", &cets)),
        }
    }
}

/// A peer, with its results of the last round in which a case asked for them. Starting and filling
/// its nodes takes most of the time, so the first case of a round measures the loads of all cases.
pub struct PeerProgram {
    name: &'static str,
    /// The loads: kind of write and number of writers.
    loads: Vec<&'static str>,
    last: Mutex<Option<(usize, BTreeMap<String, f64>)>>,
}

impl PeerProgram {
    fn new(name: &'static str, loads: &[&'static str]) -> PeerProgram {
        PeerProgram { name, loads: loads.into(), last: Mutex::default() }
    }

    /// Returns the results of some loads, each as a subject of a case.
    pub fn samples(
        &self,
        bench: &Bench,
        row: &'static str,
        title: &str,
        loads: &[(&str, &str)],
    ) -> Result<Vec<Sample>> {
        let numbers = self.numbers(bench)?;
        let samples = loads.iter().map(|(load, subject)| {
            let item = format!("{}.{}", self.name, load.replace(':', "."));
            read(&numbers, row, title, &item, subject)
        });
        Ok(samples.collect::<Result<Vec<_>>>()?.concat())
    }

    fn numbers(&self, bench: &Bench) -> Result<BTreeMap<String, f64>> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        // Another case of this round has measured all loads already.
        if let Some((round, numbers)) = &*last
            && *round == bench.round
        {
            return Ok(numbers.clone());
        }
        bench.show(self.name);
        let numbers = erlang::run(&format!("peer_{}", self.name), &self.loads)?;
        *last = Some((bench.round, numbers.clone()));
        Ok(numbers)
    }
}

/// Reads the numbers `NAME.WAY.WRITERS.METRIC` of one load.
fn read(
    numbers: &BTreeMap<String, f64>,
    row: &'static str,
    title: &str,
    item: &str,
    subject: &str,
) -> Result<Vec<Sample>> {
    let value = |name: &str| {
        let name = format!("{item}.{name}");
        numbers.get(&name).copied().with_context(|| format!("no number {name} was reported"))
    };
    let measured = SampleBuilder::of(row, title, subject)
        .with(Metric::PerSecond, value("per_second")?)
        .with(Metric::P50, value("p50_us")?)
        .with(Metric::P99, value("p99_us")?)
        .with(Metric::P999, value("p999_us")?)
        .with(Metric::Max, value("max_us")?);
    Ok(measured.samples())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_measurement_serves_every_case_of_the_round() {
        let names = ["per_second", "p50_us", "p99_us", "p999_us", "max_us"];
        let number = |name| (format!("mnesia.sync_dirty.64.{name}"), 2.0);
        let numbers = BTreeMap::from(names.map(number));
        let mnesia = PeerProgram::new("mnesia", &[]);
        *mnesia.last.lock().unwrap() = Some((0, numbers));
        let bench = Bench::for_tests();
        let request = |load| mnesia.samples(&bench, "4", "64 writers", &[(load, "Mnesia")]);
        let samples = request("sync_dirty:64").unwrap();
        assert_eq!((samples.len(), samples[0].value), (5, 2.0));
        assert!(request("dirty:64").is_err(), "a missing number is an error");
    }
}
