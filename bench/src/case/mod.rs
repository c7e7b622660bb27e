//! The cases. Each compares Tombolo with other stores under some loads.

mod apply;
mod daemon;
mod growth;
mod heal;
mod initial_sync;
mod lookups;
mod memory;
mod replicated;
mod sizes;
mod write;

use crate::runner::Bench;
use crate::sample::Sample;
use crate::target::Target;
use anyhow::Result;

/// A comparison: subjects, loads and targets.
pub trait Case {
    /// Name of the case on the command line.
    fn name(&self) -> &'static str;

    /// Name of the section in the report.
    fn group(&self) -> &'static str;

    /// Targets of the case.
    fn targets(&self) -> Vec<Target>;

    /// Measures each subject once, one after the other.
    ///
    /// # Errors
    ///
    /// Returns an error if something cannot be measured or gives a wrong result. The case has then
    /// failed.
    fn round(&self, bench: &Bench) -> Result<Vec<Sample>>;
}

/// Returns all cases in the order in which they run.
pub fn all() -> Vec<Box<dyn Case>> {
    let lookups: [Box<dyn Case>; 2] = [Box::new(lookups::Lookups), Box::new(memory::Memory)];
    let joins: [Box<dyn Case>; 5] = [
        Box::new(heal::Heal),
        Box::new(initial_sync::InitialSync),
        Box::new(growth::Growth),
        Box::new(apply::Apply),
        Box::new(sizes::Sizes),
    ];
    let daemons: [Box<dyn Case>; 2] = [Box::new(daemon::Daemon), Box::new(replicated::Replicated)];
    lookups.into_iter().chain(write::all()).chain(joins).chain(daemons).collect()
}
