//! The *story* of a run: the log that explains a failure.
//!
//! It has each step of the director, such as "n1: power cut", and the last warnings of the nodes.
//! [`fail`] adds it to the report and ends the process. With `--seed` the run is *verbose*, and
//! also prints every request and log line at once.

use crate::report::{Action, Failure, Promise, Report, Situation};
use parking_lot::Mutex;
use std::fmt::{self, Display, Write as _};
use std::sync::LazyLock;
use std::time::Duration;
use tombolo_world::now;
use tombolo_world::process::Process;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

/// Number of the nodes' last warnings that the story of a failure has.
const MAX_WARNINGS: usize = 12;

/// Fragments of the warnings that every node logs at its start. The story omits them.
const ROUTINE_WARNINGS: [&str; 2] = ["--insecure: whoever", "pass unencrypted"];

/// Fragments of the nodes' log lines, each with the situation that it proves for coverage.
const LOG_PATTERNS: [(&str, Situation); 11] = [
    ("the voters of the strict tables change", Situation::VotersChanged),
    ("installing the leader's snapshot", Situation::SnapshotInstalled),
    ("ends with an incomplete write", Situation::TornLogTail),
    ("restored from a snapshot", Situation::SnapshotLoaded),
    ("it does not act as leader until", Situation::StallNoticed),
    ("the master that Sentinel reports is", Situation::MasterChanged),
    ("does not vote", Situation::DiskAbandoned),
    ("can be used again", Situation::DiskUsableAgain),
    ("an operator has removed this node", Situation::NodeRemoved),
    ("a strict table has the same name", Situation::TableShadowed),
    ("was down, and is now forgotten", Situation::NodeForgotten),
];

#[derive(Default)]
struct Story {
    /// True if each line is printed at once, with the logs and the requests.
    is_verbose: bool,
    /// The lines, each with true if it is the director's.
    lines: Vec<(bool, String)>,
    report: Report,
}

static STORY: LazyLock<Mutex<Story>> = LazyLock::new(Mutex::default);

/// Begins to collect the logs of the nodes. `log` selects the logs that a verbose run prints, as
/// `--log` does.
pub fn begin(log: Option<Targets>) {
    STORY.lock().is_verbose = log.is_some();
    let usual = Targets::new().with_target("tombolo", LevelFilter::INFO);
    tracing_subscriber::registry().with(log.unwrap_or(usual)).with(LogCollector).init();
    std::panic::set_hook(Box::new(|panic| {
        let source = Process::running().map_or("the simulator", |process| &process.machine.name);
        fail(Promise::NoPanic, format!("{source} {panic}"));
    }));
}

/// Formats a time of the run.
pub fn at(time: Duration) -> String {
    format!("{:.3} s", time.as_secs_f64())
}

fn line(is_director: bool, text: impl Display) {
    let line = format!("{:>10}  {text}", at(now()));
    let mut story = STORY.lock();
    if story.is_verbose {
        println!("{line}");
    }
    story.lines.push((is_director, line));
}

/// Adds a step of the director to the story.
pub fn log_step(text: impl Display) {
    line(true, text);
}

/// Prints a detail if the run is verbose. It does not become part of the story.
pub fn log_detail(text: fmt::Arguments<'_>) {
    if STORY.lock().is_verbose {
        println!("{:>10}      {text}", at(now()));
    }
}

pub fn cover(situation: Situation) {
    *STORY.lock().report.situations.entry(situation).or_default() += 1;
}

pub fn count_action(action: Action) {
    *STORY.lock().report.actions.entry(action).or_default() += 1;
}

pub fn count_request() {
    STORY.lock().report.requests += 1;
}

/// Ends the run with a broken promise.
pub fn fail(promise: Promise, text: impl Display) -> ! {
    let text = text.to_string();
    let mut story = STORY.lock();
    let mut earlier = story.lines.iter().filter(|(is_director, _)| !is_director).count();
    story.lines.retain(|(is_director, _)| {
        earlier -= usize::from(!is_director);
        *is_director || earlier < MAX_WARNINGS
    });
    let lines = story.lines.drain(..).map(|(_, line)| line).collect();
    story.report.failure = Some(Failure { promise, text, story: lines });
    drop(story);
    end()
}

/// Ends the process. Its last line is the report.
pub fn end() -> ! {
    let report = &mut STORY.lock().report;
    report.seconds = now().as_secs();
    report.digest = tombolo_world::digest();
    println!("{}", serde_json::to_string(report).expect("a report is plain data"));
    std::process::exit(0)
}

struct LogCollector;

impl<S: Subscriber> Layer<S> for LogCollector {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let Some(process) = Process::running().filter(|it| !it.has_ended()) else { return };
        let mut text = format!("{}:", process.machine.name);
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        LOG_PATTERNS
            .iter()
            .filter(|(sign, _)| text.contains(sign))
            .for_each(|(_, situation)| cover(*situation));
        let is_routine = ROUTINE_WARNINGS.iter().any(|warning| text.contains(warning));
        match *event.metadata().level() {
            Level::ERROR | Level::WARN if !is_routine => line(false, format_args!("  {text}")),
            _ => log_detail(format_args!("{text}")),
        }
    }
}
