//! A network partition heals between two nodes whose tables differ in a few records.

use super::Case;
use crate::erlang::{CetsJoin, is_cets_available};
use crate::load::KEYS;
use crate::pair::{equal, heal};
use crate::runner::Bench;
use crate::sample::{Metric, Sample, SampleBuilder};
use crate::target::{Peer, Rule, Target};
use anyhow::Result;

/// Number of different records. Each side has written half of them.
pub(super) const DIFFERENCES: u64 = 1_000;

const QUIET: &str = "1 M records, 1,000 differ";
const WRITING: &str = "1 M records, 1,000 differ, a writer on each side";
const CETS: &str = "CETS with handle_conflict, written meanwhile";
const SOURCE: &str = "CETS with handle_conflict, measured on 2026-11-21 on another machine";

/// Row 8 of the targets.
pub(super) struct Heal;

impl Case for Heal {
    fn name(&self) -> &'static str {
        "heal"
    }

    fn group(&self) -> &'static str {
        "joins"
    }

    fn targets(&self) -> Vec<Target> {
        let target = |what, metric, load: &str, peer, rule| Target {
            row: "8",
            what,
            metric,
            load: load.to_owned(),
            ours: "Tombolo",
            peer,
            rule,
        };
        let elsewhere = |value| Peer::Figure { value, source: SOURCE };
        let cets = |value| if is_cets_available() { Peer::Subject(CETS) } else { elsewhere(value) };
        let gap = Rule::AtMostAbsolute(10.0);
        vec![
            target("bytes of a heal", Metric::MegaBytes, QUIET, cets(129.0), Rule::AtMost(0.01)),
            target("time of a heal", Metric::Millis, QUIET, cets(3_386.0), Rule::AtMost(0.1)),
            target("the same", Metric::Millis, WRITING, cets(3_386.0), Rule::AtMost(0.1)),
            target("a writer's longest gap", Metric::LongestGap, WRITING, Peer::None, gap),
        ]
    }

    fn round(&self, bench: &Bench) -> Result<Vec<Sample>> {
        let records = bench.records(KEYS);
        bench.show("two nodes with the same records");
        // The same nodes serve both heals: each leaves equal tables behind.
        let mut nodes = equal(records)?;
        bench.show("a heal");
        let alone = heal(&mut nodes, records, DIFFERENCES, false)?;
        bench.show("a heal beside writers");
        let beside_writers = heal(&mut nodes, records, DIFFERENCES, true)?;
        let of = |load| SampleBuilder::of("8", load, "Tombolo");
        let quiet =
            of(QUIET).with(Metric::MegaBytes, alone.megabytes).with(Metric::Millis, alone.millis);
        let local = SampleBuilder::of("8", WRITING, "Tombolo, until applied on its own node");
        let local = local.with(Metric::LongestGap, beside_writers.applied);
        let writing = of(WRITING)
            .with(Metric::LongestGap, beside_writers.gap)
            .with(Metric::Millis, beside_writers.millis);
        // Idle nodes would still take memory from CETS.
        drop(nodes);
        let mut all = vec![quiet, writing, local];
        bench.show("CETS");
        if let Some(join) = CetsJoin::measure("healed")? {
            all.extend([QUIET, WRITING].map(|load| join.of(SampleBuilder::of("8", load, CETS))));
        }
        Ok(all.into_iter().flat_map(SampleBuilder::samples).collect())
    }
}
