//! The tour: ten steps, each of which measures and checks what it reports.

mod crash;
mod heal;
mod ledger;
mod policies;
mod presence;
mod split;
mod stage;
mod story;
mod strict;
mod write;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;

use super::cluster::Cluster;
use crate::interrupt::INTERRUPTED;
use crate::terminal::{Page, Tone, print_line, wants_colours};
use crate::text::measured;
use stage::Tour;
use story::History;

type Step = fn(&mut Tour<'_>) -> Result<()>;

const STEPS: [(&str, Step); 10] = [
    ("write on one node, read on all", write::write_and_read),
    ("split the cluster with a network partition", split::cut_links),
    ("write, overwrite and delete on both sides", split::write_on_both_sides),
    ("heal", heal::heal_partition),
    ("kill a node and start it again", crash::crash_and_restart),
    ("the same partition under four conflict policies", policies::compare_policies),
    ("resolve a conflict by hand, and undo a merge", ledger::resolve_and_undo),
    ("records that disappear with the node that wrote them", presence::hide_records),
    (
        "in a partition, a session stays writable while a strict lock is refused",
        strict::refuse_strict_lock,
    ),
    ("compare all nodes", presence::verify_all),
];

/// Runs all steps on a healthy cluster. Succeeds only if every step does.
pub(super) fn play(cluster: &mut Cluster) -> ExitCode {
    let started = Instant::now();
    let mut tour = Tour { cluster, started, history: History::default() };
    let colours = wants_colours();
    for (index, (title, step)) in STEPS.iter().enumerate() {
        let number = index + 1;
        Page::new(colours).gap().toned(Tone::Strong, format!("{number}. {title}")).print();
        let step_started = Instant::now();
        if let Err(error) = step(&mut tour) {
            let failed = format!("step {number} ({title}) failed: {error:#}");
            let mut page = Page::new(colours);
            failed
                .lines()
                .fold(&mut page, |page, line| page.toned(Tone::Bad, format!("   {line}")))
                .print();
            print_line(format!("   the logs are in {}", tour.cluster.folder().display()));
            // A signal also makes the step fail, but gets a different exit status.
            return if tour.cluster.is_interrupted() {
                ExitCode::from(INTERRUPTED)
            } else {
                ExitCode::FAILURE
            };
        }
        let took = format!(", {} for the step", measured(step_started.elapsed()));
        Page::new(colours).part(Tone::Plain, "   ").part(Tone::Good, "held").line(took).print();
    }
    let passed = format!("all {} steps passed, {}", STEPS.len(), measured(started.elapsed()));
    Page::new(colours).gap().toned(Tone::Good, passed).print();
    tour.cluster.end();
    ExitCode::SUCCESS
}
