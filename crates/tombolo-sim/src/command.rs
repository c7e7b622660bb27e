//! The command `cargo xtask simulate`: plays many seeds on all cores, or one seed with its trace.
//!
//! A sweep plays seeds without a trace, which is faster. If seed 17 fails, the command plays it
//! again with a trace and prints the last lines. `--seed 17` prints the entire trace. A long sweep
//! also fails if some kind of fault never occurred, because it has then tested too little.

use crate::coverage::SITUATIONS;
use crate::fault::FAULTS;
use crate::run::{ScheduleResult, run_filtered};
use crate::violation::{Invariant, InvariantFilter};
use crate::world::Counts;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::panic::PanicHookInfo;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

/// Usage text of the command.
pub const USAGE: &str = "\
simulate [--seeds N] [--first SEED] [--every E] [--steps K] [--threads T] [--keep-going yes|no]
    plays N schedules (default 2000) from seed SEED (default: a random one) on, E seeds apart
    (default 1); stops at a violation unless told to keep going. The multiples of 4 have a
    database; 2, 18, 34 and so on have streams; 6, 38, 70 and so on have leases
simulate --seed S [--steps K]
    plays one schedule and prints everything that happened in it
Both take --only INVARIANT, such as NoLoss, to ignore violations of the other invariants.";

/// Default number of random steps in a schedule.
const DEFAULT_STEPS: usize = 600;

/// Number of trace lines that are printed for a violation.
const TRACE_LINES: usize = 60;

/// Number of seeds that are printed for each broken invariant.
const MAX_PRINTED_SEEDS: usize = 5;

/// Minimum number of schedules for which every kind of fault must have occurred at least once.
const MIN_SEEDS_FOR_COVERAGE: u64 = 1500;

struct Arguments {
    seeds: u64,
    first: u64,
    every: u64,
    one: Option<u64>,
    steps: usize,
    threads: usize,
    keep_going: bool,
    filter: InvariantFilter,
}

/// Combined results of all threads.
#[derive(Default)]
struct Totals {
    counts: Counts,
    /// The seeds that broke each invariant.
    broken: BTreeMap<Invariant, BTreeSet<u64>>,
}

/// Runs the command with the arguments after its name.
pub fn run(arguments: &[String]) -> ExitCode {
    let arguments = match parse(arguments) {
        Ok(arguments) => arguments,
        Err(wrong) => {
            eprintln!("{wrong}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match arguments.one {
        Some(seed) => replay(&arguments, seed),
        None => sweep(&arguments),
    }
}

fn parse(arguments: &[String]) -> Result<Arguments, String> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut parsed = Arguments {
        seeds: 2000,
        // Start at a random seed, because only new seeds find new bugs. With 48 bits, two runs
        // practically never overlap.
        first: RandomState::new().hash_one(()) >> 16,
        every: 1,
        one: None,
        steps: DEFAULT_STEPS,
        threads: cores,
        keep_going: false,
        filter: InvariantFilter::default(),
    };
    let mut rest = arguments.iter();
    while let Some(flag) = rest.next() {
        let value = rest.next().ok_or_else(|| format!("{flag} needs a value"))?;
        let number = || value.parse().map_err(|_| format!("{flag} takes a number, not {value:?}"));
        match flag.as_str() {
            "--seeds" => parsed.seeds = number()?,
            "--first" => parsed.first = number()?,
            "--every" => parsed.every = number()?.max(1),
            "--seed" => parsed.one = Some(number()?),
            "--steps" => parsed.steps = number()? as usize,
            "--threads" => parsed.threads = (number()? as usize).max(1),
            "--only" => {
                let unknown =
                    || format!("{value} is not an invariant; src/violation.rs lists them");
                parsed.filter.only = Some(Invariant::named(value).ok_or_else(unknown)?);
            }
            "--keep-going" if value == "yes" => parsed.keep_going = true,
            "--keep-going" if value == "no" => parsed.keep_going = false,
            "--keep-going" => return Err(format!("--keep-going is yes or no, not {value:?}")),
            _ => return Err(format!("{flag} is no flag of simulate")),
        }
    }
    Ok(parsed)
}

fn sweep(arguments: &Arguments) -> ExitCode {
    let Arguments { first, seeds, every, steps, .. } = arguments;
    println!("playing --first {first} --seeds {seeds} --every {every} --steps {steps}");
    let begun = Instant::now();
    // Threads take single seeds, because schedules differ much in length.
    let next = AtomicU64::new(arguments.first);
    let end = arguments.first.saturating_add(arguments.seeds.saturating_mul(arguments.every));
    let stop = AtomicBool::new(false);
    let found: Mutex<Totals> = Mutex::default();
    // A panic of the core is reported below as a violation. The default hook would print it, too.
    std::panic::set_hook(Box::new(report_abort));
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(arguments.every, Ordering::Relaxed);
                    if seed >= end {
                        break;
                    }
                    CURRENT_SEED.set(seed);
                    let result = run_filtered(seed, arguments.steps, false, arguments.filter);
                    let mut found = found.lock().expect("no holder panics");
                    found.note(&result);
                    if result.failure.is_some() && !arguments.keep_going {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let _ = std::panic::take_hook();
    let Totals { counts, broken } = found.into_inner().expect("no holder panics");
    report(&counts, begun, arguments.threads);
    for (invariant, seeds) in &broken {
        let shown: Vec<String> =
            seeds.iter().take(MAX_PRINTED_SEEDS).map(ToString::to_string).collect();
        let times = seeds.len();
        let first = shown.join(", ");
        println!("broken by {times} schedules, first by the seeds {first}: {invariant}");
    }
    // Show the lowest failing seed, so that repeated runs tend to show the same failure.
    if let Some(first) = broken.values().filter_map(BTreeSet::first).min() {
        show_failure(arguments, *first, TRACE_LINES);
        return ExitCode::FAILURE;
    }
    // A run proves nothing about a fault that never occurred. Short runs are exempt, because they
    // may miss rare faults.
    let is_enough = counts.schedules >= MIN_SEEDS_FOR_COVERAGE && arguments.every == 1;
    let missing = counts.faults.missing();
    if is_enough && !missing.is_empty() {
        println!("FAILED: these faults never fired: {missing:?}");
        return ExitCode::FAILURE;
    }
    let unseen = counts.situations.missing();
    if is_enough && !unseen.is_empty() {
        println!("FAILED: this was never seen: {unseen:?}");
        return ExitCode::FAILURE;
    }
    println!("0 violations");
    ExitCode::SUCCESS
}

impl Totals {
    fn note(&mut self, result: &ScheduleResult) {
        self.counts.add(&result.counts);
        if let Some(failure) = &result.failure {
            let invariant = failure.violation.invariant;
            print_failure(result.seed, invariant);
            self.broken.entry(invariant).or_default().insert(result.seed);
        }
    }
}

thread_local! {
    /// The seed that this thread is playing.
    static CURRENT_SEED: Cell<u64> = const { Cell::new(0) };
}

/// Prints a failure at once, because a long run may be ended before its report. `cargo xtask
/// mutants` parses this line.
fn print_failure(seed: u64, invariant: Invariant) {
    println!("seed {seed} fails: {invariant:?}: {invariant}");
}

/// Names the seed if a panic is about to abort the process, so that no report will follow. That
/// happens if a destructor, such as the rollback of a transaction, panics during another panic.
fn report_abort(panic: &PanicHookInfo<'_>) {
    if panic.payload_as_str().is_some_and(|text| text.starts_with("panic in a destructor")) {
        print_failure(CURRENT_SEED.get(), Invariant::NoPanic);
    }
}

fn report(counts: &Counts, begun: Instant, threads: usize) {
    let seconds = begun.elapsed().as_secs_f64();
    println!(
        "{} schedules, {} steps, {} operations, {} frames, {} syncs, {} tombstones dropped on the \
         way, {} times copies that differed, in {seconds:.1} s ({:.0} schedules/s on {threads} \
         threads)",
        counts.schedules,
        counts.steps,
        counts.ops,
        counts.frames,
        counts.syncs,
        counts.dropped,
        counts.differing,
        counts.schedules as f64 / seconds,
    );
    // Print the counts, because a fault that hardly ever occurs is hardly tested.
    let kinds = FAULTS.iter().map(|fault| format!("{fault:?} {}", counts.faults.of(*fault)));
    println!("faults: {}", kinds.collect::<Vec<_>>().join(", "));
    let kinds = SITUATIONS.iter().map(|situation| {
        let (times, schedules) = counts.situations.of(*situation);
        format!("{situation:?} {times} in {schedules}")
    });
    println!("seen, and in how many schedules: {}", kinds.collect::<Vec<_>>().join(", "));
}

/// Plays a failed schedule again, this time with a trace, and prints the end of the trace.
fn show_failure(arguments: &Arguments, seed: u64, limit: usize) {
    // Trace only on replay, because tracing takes longer than the schedule itself.
    let Some(failure) = run_filtered(seed, arguments.steps, true, arguments.filter).failure else {
        println!("VIOLATION with seed {seed}, and none when it is played again: not repeatable");
        return;
    };
    // After a run of many seeds, show only the nodes involved: other events would hide the cause.
    let concerned: &[usize] = if limit == usize::MAX { &[] } else { &failure.violation.involved };
    for line in failure.trace.last(concerned, limit) {
        println!("{}", failure.trace.readable(&line.to_string()));
    }
    let steps = arguments.steps;
    println!("VIOLATION of {}", failure.trace.readable(&failure.violation.to_string()));
    let only = arguments.filter.only.map_or(String::new(), |only| format!(" --only {only:?}"));
    println!("replay: cargo xtask simulate --seed {seed} --steps {steps}{only}");
}

fn replay(arguments: &Arguments, seed: u64) -> ExitCode {
    let begun = Instant::now();
    let result = run_filtered(seed, arguments.steps, true, arguments.filter);
    if result.failure.is_some() {
        show_failure(arguments, seed, usize::MAX);
        return ExitCode::FAILURE;
    }
    report(&result.counts, begun, 1);
    println!("0 violations");
    ExitCode::SUCCESS
}
