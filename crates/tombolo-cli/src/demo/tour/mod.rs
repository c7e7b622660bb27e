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
use story::Story;

type Step = fn(&mut Tour<'_>) -> Result<()>;

const STEPS: [(&str, Step); 10] = [
    ("write on one node, read on all", write::run),
    ("split the cluster with a network partition", split::cut),
    ("write, overwrite and delete on both sides", split::edit),
    ("heal", heal::run),
    ("kill a node and start it again", crash::run),
    ("the same partition under four conflict policies", policies::run),
    ("resolve a conflict by hand, and undo a merge", ledger::run),
    ("records that disappear with the node that wrote them", presence::run),
    ("in a partition, a session stays writable while a strict lock is refused", strict::run),
    ("compare all nodes", presence::compare),
];

/// Runs all steps on a healthy cluster. Succeeds only if every step does.
pub(super) fn play(cluster: &mut Cluster) -> ExitCode {
    let began = Instant::now();
    let mut tour = Tour { cluster, began, story: Story::default() };
    let colours = wants_colours();
    for (index, (title, step)) in STEPS.iter().enumerate() {
        let number = index + 1;
        Page::new(colours).gap().toned(Tone::Strong, format!("{number}. {title}")).print();
        let step_began = Instant::now();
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
        let took = format!(", {} for the step", measured(step_began.elapsed()));
        Page::new(colours).part(Tone::Plain, "   ").part(Tone::Good, "held").line(took).print();
    }
    let held = format!("all {} steps passed, {}", STEPS.len(), measured(began.elapsed()));
    Page::new(colours).gap().toned(Tone::Good, held).print();
    tour.cluster.end();
    ExitCode::SUCCESS
}
