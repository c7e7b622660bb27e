//! Following a running server: its snapshot, then its writes, until a signal ends the import.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};

use super::args::ImportArgs;
use super::deadlines::Deadlines;
use super::failover::FailoverWatch;
use super::feed::{self, Offsets, Step};
use super::link::{self, Snapshot};
use super::load;
use super::marks::Marks;
use super::replay::{NeedsSnapshot, Replay};
use super::source::Source;
use super::target::{BATCH, Target};
use crate::interrupt::Interrupt;
use crate::progress::{self, Line, say};
use crate::text::{bytes, grouped, measured};

/// Longest wait for a write, after which the other duties get their turn.
const TICK: Duration = Duration::from_millis(20);
/// Lag up to which the import is shown as being in step.
const IN_STEP: Duration = Duration::from_millis(250);
/// Time without progress after which the end waits no longer for a source that does not answer.
const STALL: Duration = Duration::from_secs(5);
/// Time between two looks at the state.
const SHOW_EVERY: Duration = Duration::from_secs(1);

const NOT_DONE: &str = "do not move the clients, and send CLIENT UNPAUSE if the source is paused";

type Snapshots = Receiver<anyhow::Result<Snapshot>>;

/// The reason why a stream of writes is followed no further.
enum End {
    /// A signal has asked for the end, and Tombolo has all writes before it.
    Finished,
    /// The source has sent another snapshot.
    Replaced(Snapshot),
}

/// Imports the source until a signal comes. Sets `has_written` before the first write.
pub(super) fn run(
    args: &ImportArgs,
    source: &mut Source,
    target: &mut Target,
    has_written: &mut bool,
) -> anyhow::Result<()> {
    source.check_rights()?;
    let failover = &mut FailoverWatch::start(source.another());
    let snapshots = link::start(&source.address);
    let mut snapshot = snapshots.recv()??;
    let mut interrupt = None;
    let mut flushes = args.flush;
    loop {
        let Snapshot { file, writes, offsets, .. } = snapshot;
        let marks = Marks::start(source.another());
        let survey = load::check(&file, args, target)?;
        if args.dry_run {
            return Ok(());
        }
        *has_written = true;
        let mut deadlines = Deadlines::default();
        load::write(&file, &survey, flushes, target, Some(&mut deadlines))?;
        drop(file);
        let signals = match interrupt.take() {
            Some(signals) => signals,
            // A hangup is left to `nohup`.
            None => Interrupt::listen(false).context("cannot listen to signals")?,
        };
        say("following the source's writes. Press Ctrl-C to finish: the import ends once Tombolo \
             has all earlier writes");
        let steps = feed::start(writes, survey.selected, &offsets);
        let start = offsets.applied.load(Relaxed);
        let replay = Replay::new(source, target, args.merge, deadlines, survey.left_out, start);
        let shown = Shown { line: Line::plain(), at: Instant::now(), standing: String::new() };
        let mut follower =
            Follower { replay, steps, held: None, offsets, marks, failover, writes: 0, shown };
        let end = follower.run(&snapshots, interrupt.insert(signals));
        let losses = follower.replay.losses.len();
        let count = grouped(follower.writes);
        // This gives up the stream of writes.
        drop(follower);
        snapshot = match end {
            Ok(End::Finished) if losses == 0 || args.skip_unsupported => {
                say(format!("done: Tombolo has the snapshot, and the {count} writes since"));
                return Ok(());
            }
            Ok(End::Finished) => {
                bail!("{losses} unsupported items were not imported, as listed above")
            }
            Ok(End::Replaced(_)) if args.merge => {
                bail!(
                    "the import missed writes that are no longer in the source's replication \
                     backlog; raise repl-backlog-size on the source"
                )
            }
            Ok(End::Replaced(next)) => next,
            Err(error) if error.is::<NeedsSnapshot>() && !args.merge => {
                say(error);
                snapshots.recv()??
            }
            Err(error) => return Err(error),
        };
        // Clients may have moved by now, and a restarted source may be empty.
        if snapshot.is_of_other_history {
            bail!("the source was restarted or replaced, and may have lost its data");
        }
        say("replication from the source cannot be resumed, so all data is copied again");
        flushes = true;
    }
}

struct Follower<'a> {
    replay: Replay<'a>,
    steps: Receiver<io::Result<Step>>,
    /// A step that did not fit into the last batch.
    held: Option<Step>,
    offsets: Arc<Offsets>,
    marks: Marks,
    failover: &'a mut FailoverWatch,
    /// The number of writes that were applied.
    writes: u64,
    shown: Shown,
}

/// The state, as the operator has last seen it.
struct Shown {
    line: Line,
    at: Instant,
    /// The first words of the state, such as `in step`.
    standing: String,
}

impl Shown {
    /// Redraws the state on a terminal. A log only gets a new standing, which scripts wait for.
    fn update(&mut self, state: &str) {
        self.at = Instant::now();
        self.line.show(state);
        let standing = state.split([':', ';']).next().unwrap_or_default();
        if standing != self.standing && !progress::is_shown() {
            say(state);
        }
        self.standing = standing.to_owned();
    }
}

impl Follower<'_> {
    fn run(&mut self, snapshots: &Snapshots, interrupt: &Interrupt) -> anyhow::Result<End> {
        while !interrupt.is_set() {
            if let Ok(next) = snapshots.try_recv() {
                return next.map(End::Replaced);
            }
            self.turn()?;
        }
        // An old connection may lead to a server that has since passed the address on.
        let mark = self.replay.source.another().mark();
        let goal = mark.map_or(self.end(), |mark| mark.offset.max(self.end()));
        say("finishing: waiting for the last writes. Press Ctrl-C again to exit without them");
        let mut moved = Instant::now();
        while self.replay.complete() < goal {
            if let Ok(next) = snapshots.try_recv() {
                return next.map(End::Replaced);
            }
            let before = self.replay.offset;
            self.turn()?;
            if self.replay.offset > before || self.marks.is_answered {
                moved = Instant::now();
            } else if moved.elapsed() > STALL {
                bail!(
                    "the source cannot be reached, and its last writes are missing: {}",
                    self.state()
                );
            }
        }
        // Two looks, because a Sentinel that hears nothing connects again from time to time.
        self.failover.check().context(NOT_DONE)?;
        self.look_for_writers();
        self.failover.check().context(NOT_DONE)?;
        Ok(End::Finished)
    }

    /// Warns if clients still write to the source.
    fn look_for_writers(&mut self) {
        thread::sleep(10 * TICK);
        let later = self.held.take().into_iter().chain(self.steps.try_iter().flatten());
        let mut writes = later.flat_map(|step| step.writes);
        // The source deletes expired keys by itself.
        let own = ["del", "unlink", "hdel"].map(str::as_bytes);
        if writes.any(|(_, it)| !own.contains(&&it.args().at(0).to_ascii_lowercase()[..])) {
            say("warning: clients still write to the source, and those writes are not imported");
        }
    }

    /// The greatest offset that the source is known to have.
    fn end(&self) -> u64 {
        self.offsets.received.load(Relaxed).max(self.marks.end().unwrap_or(0))
    }

    /// Applies a batch of writes, and takes a step in the repair of stale keys.
    fn turn(&mut self) -> anyhow::Result<()> {
        self.marks.advance(self.replay.offset);
        self.replay.time = self.marks.time;
        let danger = if self.failover.is_safe() { "" } else { "; see the last warning" };
        if self.shown.at.elapsed() >= SHOW_EVERY {
            let state = self.state() + danger;
            self.shown.update(&state);
        }
        if self.marks.is_answered
            && let Err(error) = self.replay.fetch()
        {
            say(format!("cannot fetch keys from the source; retrying: {error}"));
            self.marks.is_answered = false;
        }
        let steps = self.batch().context("the source's stream of writes cannot be read")?;
        self.writes += steps.iter().map(|step| step.writes.len() as u64).sum::<u64>();
        self.replay.apply(steps)?;
        self.replay.repair()?;
        self.offsets.applied.store(self.replay.offset, Relaxed);
        self.offsets.acknowledged.store(self.replay.complete(), Relaxed);
        Ok(())
    }

    /// Takes the steps that have arrived, as far as they fit into a batch.
    fn batch(&mut self) -> io::Result<Vec<Step>> {
        let mut steps = Vec::new();
        let mut end = self.replay.offset;
        while end < self.replay.stop() {
            let wait = if steps.is_empty() { TICK } else { Duration::ZERO };
            let next = self.held.take().map(Ok).or_else(|| self.steps.recv_timeout(wait).ok());
            let Some(step) = next.transpose()? else { break };
            if step.end - self.replay.offset > BATCH as u64 && !steps.is_empty() {
                self.held = Some(step);
                break;
            }
            end = step.end;
            steps.push(step);
        }
        Ok(steps)
    }

    fn state(&self) -> String {
        let writes = grouped(self.writes);
        let stale = match self.replay.stale() {
            0 => String::new(),
            count => format!(", {} keys to fetch again", grouped(count as u64)),
        };
        let lag = self.marks.lag();
        if !self.marks.is_answered {
            format!("no reply from the source; {writes} writes{stale}")
        } else if lag <= IN_STEP {
            format!("in sync: lag {} ms; {writes} writes{stale}", lag.as_millis())
        } else {
            let missing = bytes(self.end().saturating_sub(self.replay.offset));
            format!("behind: lag {}, {missing}; {writes} writes{stale}", measured(lag))
        }
    }
}
