//! The cost of operations by table size.

use super::Case;
use super::heal::DIFFERENCES;
use crate::pair::{HealResults, Node, equal, heal, until, until_equal};
use crate::runner::Bench;
use crate::sample::{Metric, Sample, SampleBuilder};
use crate::target::{Peer, Rule, Target};
use anyhow::Result;

/// Table sizes, with their names in comparisons. The largest takes a minute, so it runs only in the
/// first round.
const SIZES: [(u64, &str); 4] =
    [(10_000, "10 k"), (100_000, "100 k"), (1_000_000, "1 M"), (10_000_000, "10 M")];

/// Largest time for each record of a heal, in nanoseconds. It applies to a table of ten million
/// records, of which a thousand differ and the others are only scanned.
const HEAL_NANOS: f64 = 400.0;

/// Number of timed writes with acknowledgement, and of those without.
const ACKNOWLEDGED: u64 = 2_000;
const LOCAL: u64 = 20_000;

const INSERT: &str = "insert, acknowledged by 3 nodes";
const DELETE: &str = "delete, acknowledged by 3 nodes";
const LOCAL_INSERT: &str = "insert, until applied locally";
const LOCAL_DELETE: &str = "delete, until applied locally";
const START: &str = "sync that finds nothing";
const HEAL: &str = "heal of 1,000 differences";

/// Row 15 of the targets.
pub(super) struct Sizes;

impl Case for Sizes {
    fn name(&self) -> &'static str {
        "sizes"
    }

    fn group(&self) -> &'static str {
        "growth"
    }

    fn targets(&self) -> Vec<Target> {
        let flat = |what, metric, load: &str, times| Target {
            row: "15",
            what,
            metric,
            load: load.to_owned(),
            ours: "10 M",
            peer: Peer::Subject("10 k"),
            rule: Rule::AtMost(times),
        };
        vec![
            flat("insert is flat", Metric::P50, INSERT, 1.5),
            flat("insert is flat", Metric::P50, LOCAL_INSERT, 1.5),
            flat("bytes of a heal are flat", Metric::MegaBytes, HEAL, 1.5),
            // A thousand times as many records may take a thousand times as long.
            flat("time of a heal is linear at most", Metric::Millis, HEAL, 1_000.0),
            Target {
                peer: Peer::None,
                rule: Rule::AtMostAbsolute(HEAL_NANOS),
                ..flat("time of a heal for each record", Metric::NanosPerOp, HEAL, 1.0)
            },
        ]
    }

    fn round(&self, bench: &Bench) -> Result<Vec<Sample>> {
        let mut samples = Vec::new();
        let sizes = SIZES.iter().filter(|(size, _)| bench.round == 0 || *size < 10_000_000);
        for (size, name) in sizes {
            bench.show(&format!("{name} records"));
            samples.extend(measure(bench.records(*size), name)?);
        }
        Ok(samples)
    }
}

/// Adds each number twice: for the line over all sizes, and under the size's name for comparisons.
fn both(samples: &mut Vec<Sample>, size: u64, name: &str, what: &str, values: &[(Metric, f64)]) {
    let line = SampleBuilder::of("15", format!("{size} records"), what);
    let named = SampleBuilder::of("15", what, name);
    for measured in [line, named] {
        let with = |measured: SampleBuilder, (metric, value): &(Metric, f64)| {
            measured.with(*metric, *value)
        };
        samples.extend(values.iter().fold(measured, with).samples());
    }
}

fn measure(size: u64, name: &str) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    let mut nodes = equal(size)?;
    // The writes are those of a cluster of three.
    let mut third = Node::start("third", &[&nodes[0], &nodes[1]])?;
    until_equal(&mut nodes[0], &mut third)?;
    let mut writes = |what: &str, command: String| -> Result<()> {
        let took = nodes[0].request(&command)?;
        let values =
            [(Metric::P50, took.get("p50") / 1e3), (Metric::CpuNanosPerOp, took.get("cpu"))];
        both(&mut samples, size, name, what, &values);
        Ok(())
    };
    // Each delete removes what the insert before it added, so the table keeps its size.
    writes(INSERT, format!("insert {size} {ACKNOWLEDGED} all"))?;
    writes(DELETE, format!("delete {size} {ACKNOWLEDGED} all"))?;
    writes(LOCAL_INSERT, format!("insert {size} {LOCAL} local"))?;
    writes(LOCAL_DELETE, format!("delete {size} {LOCAL} local"))?;
    // The heal is measured between two nodes. Both must have noticed that the third is gone.
    drop(third);
    until(|| Ok(nodes[0].state()?.get("links") == 1.0 && nodes[1].state()?.get("links") == 1.0))?;
    let [one, other] = &mut nodes;
    until_equal(one, other)?;
    // Without differences, only the cost of starting a sync is left.
    for (what, differences) in [(START, 0), (HEAL, DIFFERENCES)] {
        let HealResults { millis, megabytes, cpu_nanos, .. } =
            heal(&mut nodes, size, differences, false)?;
        let values = [
            (Metric::Millis, millis),
            (Metric::MegaBytes, megabytes),
            (Metric::NanosPerOp, millis * 1e6 / size as f64),
            (Metric::CpuNanosPerOp, cpu_nanos),
        ];
        both(&mut samples, size, name, what, &values);
    }
    Ok(samples)
}
