//! The command line: plays many seeds on all cores, or one seed with its complete log.
//!
//! Each seed gets a child process, because the simulated world uses global state, and a failure
//! ends the process. The child prints its report as JSON on its last line.

use crate::plan::{RunKind, Scene};
use crate::report::{Action, Failure, Promise, Report, Situation};
use crate::{director, story};
use clap::{Parser, ValueEnum as _};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;
use tracing_subscriber::filter::Targets;

/// Number of seeds from which a run must have covered every action and every situation.
const MIN_SEEDS_FOR_COVERAGE: u64 = 500;

/// Real time for which the simulated time may stand still.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Stack of the one thread, on which all nodes run.
const STACK_BYTES: usize = 64 << 20;

/// Runs entire nodes in a deterministic simulation.
#[derive(Parser)]
#[command(name = "cargo xtask simulate --nodes")]
struct Arguments {
    /// Number of seeds to play.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// The first seed. Default: a random one.
    #[arg(long)]
    first: Option<u64>,
    /// Distance between two seeds.
    #[arg(long, default_value_t = 1)]
    every: u64,
    /// Number of seeds that are played at a time. Default: the number of processors.
    #[arg(long)]
    threads: Option<usize>,
    /// Goes on after a failure.
    #[arg(long, default_value = "no", value_parser = ["yes", "no"])]
    keep_going: String,
    /// Plays this seed alone, and prints its requests and the logs of its nodes.
    #[arg(long)]
    seed: Option<u64>,
    /// The logs that `--seed` prints, such as `tombolo=debug,openraft=info`. `bytes=trace` shows
    /// all that the nodes send and write.
    #[arg(long, default_value = "tombolo=info")]
    log: String,
    /// Plays this scene in every seed.
    #[arg(long)]
    scene: Option<Scene>,
    /// Plays each scene without the cause of its waits, for example with wide links.
    #[arg(long)]
    control: bool,
    /// Plays the seed in this process, whose last line is then the report.
    #[arg(long, hide = true)]
    play: Option<u64>,
}

impl Arguments {
    /// Returns the flags that change what a seed does.
    fn scene_flags(&self) -> Vec<String> {
        let scene = self.scene.and_then(|scene| scene.to_possible_value());
        let scene = scene.map(|scene| format!("--scene={}", scene.get_name()));
        scene.into_iter().chain(self.control.then(|| "--control".to_owned())).collect()
    }
}

pub fn run() -> ExitCode {
    let arguments = Arguments::parse();
    let log = match arguments.log.parse::<Targets>() {
        Ok(log) => log,
        Err(error) => {
            eprintln!("--log: {error}");
            return ExitCode::from(2);
        }
    };
    let is_good = match (arguments.play, arguments.seed) {
        (Some(seed), replayed) => play(&arguments, seed, replayed.map(|_| log)),
        (None, Some(seed)) => replay(&arguments, seed),
        (None, None) => sweep(&arguments),
    };
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn play(arguments: &Arguments, seed: u64, log: Option<Targets>) -> ! {
    let kind = arguments.scene.map_or(RunKind::of_seed(seed), RunKind::Scene);
    let is_control = arguments.control;
    // Use a new thread, which has not drawn the random keys for its hash maps yet.
    let run = move || {
        tombolo_world::chance::seed(seed);
        // Seed the randomness of the hash maps, of Tokio and of the handshakes.
        mad_turmoil::rand::set_rng(tombolo_world::chance::fork());
        story::begin(log);
        let _clocks = mad_turmoil::time::SimClocksGuard::init();
        director::play(kind, is_control)
    };
    thread::Builder::new().stack_size(STACK_BYTES).spawn(run).expect("a thread can be started");
    loop {
        let before = tombolo_world::now();
        thread::sleep(STALL_TIMEOUT);
        if tombolo_world::now() == before {
            story::fail(Promise::RunEnds, "a task spins, or waits for a lock for ever");
        }
    }
}

/// Plays a seed in a process of its own. With `log`, passes on what that prints.
fn report_of(arguments: &Arguments, seed: u64, log: Option<&str>) -> Report {
    let seed = seed.to_string();
    let mut command = Command::new(std::env::current_exe().expect("the program has a path"));
    command.args(["--play", &seed]).args(arguments.scene_flags()).stdout(Stdio::piped());
    command.args(log.into_iter().flat_map(|log| ["--seed", &seed, "--log", log]));
    let mut child = command.spawn().expect("the program can be run");
    let mut report = None;
    for line in BufReader::new(child.stdout.take().expect("it is piped")).lines() {
        let line = line.expect("the output is text");
        match serde_json::from_str(&line) {
            Ok(read) => report = Some(read),
            Err(_) => println!("{line}"),
        }
    }
    let status = child.wait().expect("the process was started");
    report.unwrap_or_else(|| {
        let text = format!("the process has ended with {status}");
        let failure = Failure { promise: Promise::NoPanic, text, story: Vec::new() };
        Report { failure: Some(failure), ..Report::default() }
    })
}

fn replay(arguments: &Arguments, seed: u64) -> bool {
    let report = report_of(arguments, seed, Some(&arguments.log));
    println!("digest of all bytes: {:016x}", report.digest);
    match &report.failure {
        Some(failure) => show(arguments, seed, failure),
        None => println!("0 violations"),
    }
    report.failure.is_none()
}

fn show(arguments: &Arguments, seed: u64, failure: &Failure) {
    println!("\nthe story of seed {seed}:");
    failure.story.iter().for_each(|line| println!("{line}"));
    println!("VIOLATION of \"{}\": {}", failure.promise.text(), failure.text);
    let flags = [vec![format!("--seed {seed}")], arguments.scene_flags()].concat();
    println!("replay: cargo xtask simulate --nodes {}", flags.join(" "));
}

/// The totals of many seeds.
#[derive(Default)]
struct Totals {
    seeds: u64,
    report: Report,
    failed: BTreeMap<u64, Failure>,
}

fn sweep(arguments: &Arguments) -> bool {
    // Start at a random seed, because only new seeds find new bugs. With 48 bits, two runs
    // practically never overlap.
    let first = arguments.first.unwrap_or_else(|| rand::random::<u64>() >> 16);
    let Arguments { seeds, every, .. } = *arguments;
    println!("playing --nodes --first {first} --seeds {seeds} --every {every}");
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicU64::new(0);
    let stops = AtomicBool::new(false);
    let totals = Mutex::new(Totals::default());
    let work = || {
        while let index = next.fetch_add(1, Relaxed)
            && index < seeds
            && !stops.load(Relaxed)
        {
            let seed = first.wrapping_add(index.wrapping_mul(every));
            let report = report_of(arguments, seed, None);
            let mut totals = totals.lock();
            totals.add(seed, report);
            stops.store(!totals.failed.is_empty() && arguments.keep_going == "no", Relaxed);
        }
    };
    thread::scope(|scope| {
        (0..arguments.threads.unwrap_or(threads).max(1)).for_each(|_| _ = scope.spawn(work));
    });
    totals.into_inner().conclude(arguments)
}

impl Totals {
    fn add(&mut self, seed: u64, report: Report) {
        self.seeds += 1;
        self.report.seconds += report.seconds;
        self.report.requests += report.requests;
        // The sum does not depend on the order in which the seeds end.
        self.report.digest = self.report.digest.wrapping_add(report.digest);
        report.actions.iter().for_each(|(it, n)| *self.report.actions.entry(*it).or_default() += n);
        report
            .situations
            .iter()
            .for_each(|(it, n)| *self.report.situations.entry(*it).or_default() += n);
        let Some(failure) = report.failure else { return };
        // A long run may be ended before its summary. `cargo xtask mutants` parses this line.
        let Failure { promise, text, .. } = &failure;
        println!("seed {seed} fails: {promise:?}: {}: {text:.200}", promise.text());
        self.failed.insert(seed, failure);
    }

    /// Prints the summary. Returns true if the run has passed.
    fn conclude(self, arguments: &Arguments) -> bool {
        let Report { seconds, requests, digest, actions, situations, .. } = &self.report;
        println!("{} seeds, {seconds} simulated seconds, {requests} requests", self.seeds);
        println!("digest of all bytes: {digest:016x}");
        let mut missing = counts("done", Action::ALL, actions);
        missing.extend(counts("seen", Situation::ALL, situations));
        if let Some((seed, failure)) = self.failed.first_key_value() {
            show(arguments, *seed, failure);
            println!("{} violations", self.failed.len());
            return false;
        }
        // A run proves nothing about an event that never happened.
        if self.seeds >= MIN_SEEDS_FOR_COVERAGE && arguments.scene.is_none() && !missing.is_empty()
        {
            println!("FAILED: this never happened: {}", missing.join(", "));
            return false;
        }
        println!("0 violations");
        true
    }
}

/// Prints how often each event has happened. Returns those that never have.
fn counts<T: Ord + Debug>(title: &str, all: &[T], counts: &BTreeMap<T, u64>) -> Vec<String> {
    let each = all.iter().map(|it| format!("{it:?} {}", counts.get(it).unwrap_or(&0)));
    println!("{title}: {}", each.collect::<Vec<_>>().join(", "));
    all.iter().filter(|it| !counts.contains_key(it)).map(|it| format!("{it:?}")).collect()
}
