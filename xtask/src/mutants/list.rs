//! The list of mutants.

mod captures;
mod catching_up;
mod data;
mod healing;
mod nodes;
mod records;
mod sites;
mod streams;
mod tables;

pub(super) use nodes::PLANTED;

/// A fault outside of the core, which the simulator of whole nodes must catch.
pub(super) struct Planted {
    pub(super) name: &'static str,
    /// The seed at which the search begins, best one that has caught the fault. A seed keeps its
    /// plan when the code changes, so it is likely to do so again.
    pub(super) first: u64,
    /// File to change, below `crates`.
    pub(super) file: &'static str,
    /// The text to replace, which must occur exactly once, inside a function.
    pub(super) right: &'static str,
    /// The replacement.
    pub(super) wrong: &'static str,
}

/// A change of the core or of the data types that breaks one rule.
pub(super) struct Mutant {
    /// Description of the change, with the number of the rule.
    pub(super) name: &'static str,
    /// Number of seeds within which the simulator must catch the mutant. 0 if a scenario or a test
    /// of the core has to catch it, because random schedules show the mistake too seldom, or never.
    pub(super) seeds: u64,
    /// File to change, in the source of the core. That of a mutant whose name begins with `data:`
    /// or `store:` is in the source of that crate; `stream:` is like `data:`.
    pub(super) file: &'static str,
    /// The text to replace, which must occur exactly once, inside a function.
    pub(super) right: &'static str,
    /// The replacement.
    pub(super) wrong: &'static str,
}

/// Every mutant. The numbers are those of the rules in `docs/replication.md`.
pub(super) fn mutants() -> impl Iterator<Item = &'static Mutant> {
    records::MUTANTS
        .iter()
        .chain(tables::MUTANTS)
        .chain(data::MUTANTS)
        .chain(streams::MUTANTS)
        .chain(captures::MUTANTS)
        .chain(catching_up::MUTANTS)
        .chain(healing::MUTANTS)
        .chain(sites::MUTANTS)
}
