//! Benchmarks that compare Tombolo with other stores on one machine, and check performance targets.
//!
//! In this crate, a *peer* is usually such a store: ETS, Mnesia, CETS or Redis. A *subject* is
//! anything that is measured, Tombolo included. A *load* is a workload, such as "64 writers on one
//! node". The targets are numbered, and a target's number is its *row* in the report.
//!
//! A [`case::Case`] is one comparison. The [`runner`] plays several rounds, and all cases in each
//! of them. The speed of a machine drifts, so numbers that are compared must be measured within
//! seconds of each other. A round returns [`sample::Sample`]s. A [`target::Target`] compares their
//! medians over all rounds, and [`report`] writes the results. Child processes (nodes, load
//! generators) run this same binary in a [`role`].

pub mod allocations;
pub mod case;
pub mod cluster;
pub mod command;
pub mod erlang;
pub mod floor;
pub mod histogram;
pub mod load;
pub mod machine;
pub mod pair;
pub mod report;
pub mod role;
pub mod runner;
pub mod sample;
pub mod servers;
pub mod stream;
pub mod syscalls;
pub mod target;
pub mod usage;

/// The programs in `docs/`, as doctests. They are here because this crate is not published,
/// and so may read the repository's docs.
#[cfg(doctest)]
mod book {
    #[doc = include_str!("../../README.md")]
    struct Readme;
    #[doc = include_str!("../../crates/tombolo/README.md")]
    struct ReadmeOfTheCrate;
    #[doc = include_str!("../../docs/tutorials/getting-started.md")]
    struct GettingStarted;
    #[doc = include_str!("../../docs/tutorials/rust-service.md")]
    struct Tutorial;
    #[doc = include_str!("../../docs/how-to/conflict-functions.md")]
    struct ConflictFunctions;
    #[doc = include_str!("../../docs/how-to/from/cets.md")]
    struct Cets;
    #[doc = include_str!("../../docs/how-to/from/groot.md")]
    struct Groot;
    #[doc = include_str!("../../docs/how-to/from/hazelcast.md")]
    struct Hazelcast;
    #[doc = include_str!("../../docs/how-to/from/lbm_kv.md")]
    struct LbmKv;
    #[doc = include_str!("../../docs/how-to/from/mnesplit.md")]
    struct Mnesplit;
    #[doc = include_str!("../../docs/how-to/from/pekko.md")]
    struct Pekko;
}
