//! Runs one schedule from its seed to its result.
//!
//! The seed's remainders choose the kind of schedule, so that `--every` can select one kind. For
//! example, the seeds 0, 4, 8 and so on all have a Redis database.

use crate::config::Config;
use crate::rng::Rng;
use crate::trace::Trace;
use crate::violation::{Invariant, InvariantFilter, Violation};
use crate::world::{Counts, World};

/// The remainders of the seeds that have sites, after a division by 13.
const IN_SITES: [u64; 3] = [0, 5, 8];

/// The remainders of the seeds that have leases, after a division by 32.
const WITH_LEASES: [u64; 2] = [6, 10];

/// A schedule that violated an invariant.
#[derive(Debug)]
pub struct Failure {
    /// The invariant that was violated, with details.
    pub violation: Violation,
    /// The events of the schedule, if tracing was on.
    pub trace: Trace,
}

/// Result of a schedule.
#[derive(Debug)]
pub struct ScheduleResult {
    /// The seed of the schedule.
    pub seed: u64,
    /// Statistics of the schedule.
    pub counts: Counts,
    /// The violation, if there was one.
    pub failure: Option<Failure>,
}

/// Plays the schedule of a seed. A panic counts as a violation. Every fourth seed has a database,
/// every sixteenth a database of streams, and two of 32 have leases. Three of thirteen have sites.
pub fn run_seed(seed: u64, steps: usize, traced: bool) -> ScheduleResult {
    run_filtered(seed, steps, traced, InvariantFilter::default())
}

/// Like [`run_seed`], but continues after the violations that `filter` ignores.
pub(crate) fn run_filtered(
    seed: u64,
    steps: usize,
    traced: bool,
    filter: InvariantFilter,
) -> ScheduleResult {
    let mut rng = Rng::new(seed);
    let draw = match seed % 16 {
        0 | 4 | 8 | 12 => Config::with_database,
        2 => Config::with_streams,
        _ if WITH_LEASES.contains(&(seed % 32)) => Config::with_leases,
        _ => Config::of,
    };
    let config = draw(&mut rng, steps);
    let config = if IN_SITES.contains(&(seed % 13)) { config.in_sites(&mut rng) } else { config };
    let mut world = World::new(config, rng, traced);
    world.filter = filter;
    run_in(world, seed)
}

/// Plays a schedule in a given world.
pub(crate) fn run_in(mut world: World, seed: u64) -> ScheduleResult {
    let traced = world.trace.is_wanted();
    world.trace.record(0, &[], || format!("seed {seed}"));
    // After a panic, the world is only read for its trace.
    let played = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        world.play().and_then(|()| world.settle())
    }));
    let played = played.unwrap_or_else(|panic| Err(of_panic(panic.as_ref())));
    world.counts.schedules = 1;
    // Dump the final state only for a failed schedule, because the dump is long.
    if traced && played.is_err() {
        world.trace_state();
    }
    let trace = std::mem::take(&mut world.trace);
    ScheduleResult {
        seed,
        counts: world.counts,
        failure: played.err().map(|violation| Failure { violation, trace }),
    }
}

fn of_panic(panic: &(dyn std::any::Any + Send)) -> Violation {
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
    Violation {
        invariant: Invariant::NoPanic,
        involved: Vec::new(),
        text: text.unwrap_or_else(|| "a panic without a message".to_string()),
    }
}
