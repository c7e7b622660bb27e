//! The tour: nine steps, each of which measures and checks what it reports.

mod crash;
mod heal;
mod ledger;
mod policies;
mod presence;
mod split;
mod stage;
mod story;
mod write;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;

use super::cluster::Cluster;
use super::interrupt::INTERRUPTED;
use crate::text::{Tone, measured, print_line, wants_colours};
use stage::Tour;
use story::Story;

type Step = fn(&mut Tour<'_>) -> Result<()>;

const STEPS: [(&str, Step); 9] = [
    ("write on one node, read on all", write::run),
    ("cut the cluster in two", split::cut),
    ("write, overwrite and delete on both sides", split::edit),
    ("heal", heal::run),
    ("kill a node and start it again", crash::run),
    ("the same split under four policies", policies::run),
    ("what the merges left to people", ledger::run),
    ("records that go with the node that wrote them", presence::run),
    ("compare all nodes", presence::compare),
];

/// Runs all steps on a healthy cluster. Succeeds only if every step does.
pub(super) fn play(cluster: &mut Cluster) -> ExitCode {
    let began = Instant::now();
    let mut tour = Tour { cluster, began, story: Story::default() };
    let colours = wants_colours();
    for (index, (title, step)) in STEPS.iter().enumerate() {
        let number = index + 1;
        print_line(format!("\n{}", Tone::Strong.paint(&format!("{number}. {title}"), colours)));
        let step_began = Instant::now();
        if let Err(error) = step(&mut tour) {
            let failed = format!("step {number} ({title}) did not hold: {error:#}");
            print_line(format!("   {}", Tone::Bad.paint(&failed, colours)));
            print_line(format!("   the logs are in {}", tour.cluster.folder().display()));
            // A signal also makes the step fail, but gets a different exit status.
            return if tour.cluster.is_interrupted() {
                ExitCode::from(INTERRUPTED)
            } else {
                ExitCode::FAILURE
            };
        }
        let held = Tone::Good.paint("held", colours);
        print_line(format!("   {held}, {} for the step", measured(step_began.elapsed())));
    }
    let held = format!("all {} steps held, {}", STEPS.len(), measured(began.elapsed()));
    print_line(format!("\n{}", Tone::Good.paint(&held, colours)));
    tour.cluster.end();
    ExitCode::SUCCESS
}
