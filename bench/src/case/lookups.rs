//! Lookups of random existing keys, compared with the bare concurrent map and with
//! ETS.

use super::Case;
use crate::erlang;
use crate::load::KEYS;
use crate::role::Child;
use crate::runner::Bench;
use crate::sample::{Metric, Sample, SampleBuilder};
use crate::target::{Peer, Rule, Target};
use anyhow::{Context, Result};
use std::collections::BTreeMap;

const MAP: &str = "1";
const ETS: &str = "2";

/// Our subjects, by their names in the report and in the output of the child process.
const OURS: [(&str, &str); 4] = [
    (READ, "set"),
    ("Tombolo, RawTable::read of an ordered_set", "ordered_set"),
    ("Tombolo, Table::get, decoded", "typed"),
    (PAPAYA, "papaya"),
];
const READ: &str = "Tombolo, RawTable::read";
const PAPAYA: &str = "papaya, pinned for each lookup";

/// Our subjects and the ETS tables that they are compared with.
const TABLES: [(&str, &str, &str); 2] =
    [("Tombolo set", "ETS set", "set"), ("Tombolo ordered_set", "ETS ordered_set", "ordered_set")];

/// Rows 1 and 2 of the targets.
pub struct Lookups;

/// Returns the loads: number of reading threads, and true if a writer overwrites records at full
/// speed.
fn loads() -> [(u64, bool); 4] {
    [(1, false), (2, false), (1, true), (2, true)]
}

fn load((threads, beside_writer): (u64, bool)) -> String {
    let threads = if threads == 1 { "1 thread".to_owned() } else { format!("{threads} threads") };
    if beside_writer { format!("{threads} beside a writer") } else { threads }
}

fn load_name(beside_writer: bool) -> &'static str {
    if beside_writer { "beside_writer" } else { "alone" }
}

impl Case for Lookups {
    fn name(&self) -> &'static str {
        "lookups"
    }

    fn group(&self) -> &'static str {
        "lookups"
    }

    fn targets(&self) -> Vec<Target> {
        let mut targets = Vec::new();
        for each in loads() {
            let mut target = |row, ours, peer, times| {
                targets.push(Target {
                    row,
                    what: "lookups/s",
                    metric: Metric::PerSecond,
                    load: load(each),
                    ours,
                    peer: Peer::Subject(peer),
                    rule: Rule::AtLeast(times),
                });
            };
            target(MAP, READ, PAPAYA, 0.9);
            TABLES.iter().for_each(|(ours, peer, _)| target(ETS, ours, peer, 5.0));
        }
        targets
    }

    fn round(&self, bench: &Bench) -> Result<Vec<Sample>> {
        bench.show("maps of this process");
        let numbers = [
            bench.records(KEYS),
            bench.warm_up().as_millis() as u64,
            bench.window().as_millis() as u64,
        ];
        let [records, warm_up, window] = numbers.map(|number| number.to_string());
        let found = Child::spawn(&["lookups", &records, &warm_up, &window])?.results()?;
        let mut samples = ours(&found)?;
        for (_, subject, kind) in TABLES {
            bench.show(subject);
            // With both ETS options on, a writer disturbs the readers least.
            let switches = ["read_concurrency", "write_concurrency"];
            let found = erlang::run("peer_ets", &[&["lookups", kind], &switches[..]].concat())?;
            samples.extend(peers(subject, kind, &found)?);
        }
        Ok(samples)
    }
}

fn ours(found: &BTreeMap<String, f64>) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for each in loads() {
        let (threads, beside_writer) = each;
        let of = |name: &str| {
            // The child process names its numbers in the same way.
            let key = format!("{name}.{}.{threads}", load_name(beside_writer));
            Ok::<_, anyhow::Error>((*found.get(&key).with_context(|| format!("no {key}"))?, key))
        };
        for (subject, name) in OURS {
            let (rate, key) = of(name)?;
            let measured = SampleBuilder::of(MAP, load(each), subject);
            samples.extend(measured.with(Metric::PerSecond, rate).samples());
            if let Some(written) = found.get(&format!("{key}.written")) {
                let writer = SampleBuilder::of(MAP, load(each), format!("{subject}: its writer"));
                samples.extend(writer.with(Metric::PerSecond, *written).samples());
            }
        }
        // The same numbers once more, in the row that compares them with ETS.
        for (subject, _, kind) in TABLES {
            let measured = SampleBuilder::of(ETS, load(each), subject);
            samples.extend(measured.with(Metric::PerSecond, of(kind)?.0).samples());
        }
    }
    Ok(samples)
}

fn peers(subject: &str, kind: &str, found: &BTreeMap<String, f64>) -> Result<Vec<Sample>> {
    let number = |name: String| found.get(&name).copied().with_context(|| format!("no {name}"));
    let mut samples = Vec::new();
    for each in loads() {
        let (threads, beside_writer) = each;
        let rate = number(format!("ets.{kind}.{}.{threads}", load_name(beside_writer)))?;
        let measured = SampleBuilder::of(ETS, load(each), subject);
        samples.extend(measured.with(Metric::PerSecond, rate).samples());
    }
    // This is the cost of the loop and of making the keys, for readers who want to subtract it.
    let bare = number(format!("ets.{kind}.bare_loop"))?;
    let measured = SampleBuilder::of(ETS, load((1, false)), format!("{subject}: the bare loop"));
    samples.extend(measured.with(Metric::PerSecond, bare).samples());
    Ok(samples)
}
