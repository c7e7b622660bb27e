//! The initial sync: an empty node joins a cluster while clients write.

use super::Case;
use crate::erlang::{CetsJoin, is_cets_available};
use crate::load::KEYS;
use crate::pair::{Node, State, equal, until_equal};
use crate::runner::Bench;
use crate::sample::{Metric, Sample, SampleBuilder};
use crate::target::{Peer, Rule, Target};
use anyhow::Result;

const ONE: &str = "1 M records from one node, written meanwhile";
const TWO: &str = "1 M records from two nodes, one of them written meanwhile";
const JOINING: &str = "the node that is filled";
const SOURCE: &str = "the node that is read";
const CETS: &str = "CETS, 2 x 1 M records";

/// Row 9 of the targets.
pub(super) struct InitialSync;

impl Case for InitialSync {
    fn name(&self) -> &'static str {
        "filling"
    }

    fn group(&self) -> &'static str {
        "joins"
    }

    fn targets(&self) -> Vec<Target> {
        let target = |what, metric, load: &str, ours, peer, rule| {
            let load = load.to_owned();
            Target { row: "9", what, metric, load, ours, peer, rule }
        };
        let elsewhere = Peer::Figure {
            value: 5_259.0,
            source: "CETS, 2 x 1 M records, measured on 2026-11-21 on another machine",
        };
        let cets = if is_cets_available() { Peer::Subject(CETS) } else { elsewhere };
        // The limit is a fifth of the table's size: enough for buffers, but not for a second copy.
        let memory = Rule::AtMostAbsolute(50.0);
        let third = Rule::AtMost(1.0 / 3.0);
        vec![
            target("time to fill a node", Metric::Millis, ONE, JOINING, cets.clone(), third),
            target("the same from two", Metric::Millis, TWO, JOINING, cets, third),
            target(
                "a writer's longest gap",
                Metric::LongestGap,
                ONE,
                SOURCE,
                Peer::None,
                Rule::AtMostAbsolute(10.0),
            ),
            target("memory beyond", Metric::ExtraMegaBytes, ONE, JOINING, Peer::None, memory),
            target("memory beyond", Metric::ExtraMegaBytes, ONE, SOURCE, Peer::None, memory),
            target(
                // A million records are about 151 MB. Two sources must not send them twice.
                "sent once",
                Metric::MegaBytes,
                TWO,
                JOINING,
                Peer::None,
                Rule::AtMostAbsolute(1.1 * 151.0),
            ),
        ]
    }

    fn round(&self, bench: &Bench) -> Result<Vec<Sample>> {
        let records = bench.records(KEYS);
        bench.show("one node fills another");
        let mut one = Node::start("one", &[])?;
        one.request(&format!("fill {records}"))?;
        let mut samples = measure_initial_sync(&mut one, None, ONE)?;
        // Ends the process, whose memory the next nodes need.
        drop(one);
        bench.show("two nodes fill a third");
        let [mut one, other] = equal(records)?;
        samples.extend(measure_initial_sync(&mut one, Some(&other), TWO)?);
        drop((one, other));
        bench.show("CETS");
        if let Some(join) = CetsJoin::measure("disjoint")? {
            let of = |load| SampleBuilder::of("9", load, CETS);
            samples.extend(join.of(of(ONE)).samples());
            samples.extend(join.of(of(TWO)).samples());
        }
        Ok(samples)
    }
}

/// Runs the initial sync of an empty node from `one`, and from `other` if given, while clients
/// write on `one`.
fn measure_initial_sync(one: &mut Node, other: Option<&Node>, load: &str) -> Result<Vec<Sample>> {
    // The peak counts only beyond what the node had before the sync.
    let at_rest = one.state()?.get("memory");
    one.request("write")?;
    let join: Vec<&Node> = std::iter::once(&*one).chain(other).collect();
    let mut new = Node::start("new", &join)?;
    new.until_synced()?;
    // Stop the writer only now, so that its longest stall covers the entire sync.
    let written = one.request("rest")?;
    until_equal(one, &mut new)?;
    let source: State = one.state()?;
    let filled: State = new.state()?;
    let joining = SampleBuilder::of("9", load, JOINING)
        // The start of the process does not count.
        .with(Metric::Millis, filled.get("synced") - filled.get("linked"))
        .with(Metric::MegaBytes, filled.get("bytes-in") / 1e6)
        .with(Metric::ExtraMegaBytes, filled.extra_memory(filled.get("memory")));
    let source = SampleBuilder::of("9", load, SOURCE)
        .with(Metric::LongestGap, written.get("gap"))
        .with(Metric::ExtraMegaBytes, source.extra_memory(at_rest));
    Ok([joining, source].into_iter().flat_map(SampleBuilder::samples).collect())
}
