//! The main loop of an import from a running server.
//!
//! [`run`] loads the source's snapshot, and then replays its writes in batches. If the replication
//! stream cannot be resumed, the source sends a new snapshot. The import then empties the cluster,
//! and starts over. With `--merge` it fails instead, because it must not delete other keys.
//!
//! Ctrl-C does not stop the import at once. Suppose that the source's replication offset is 5000 at
//! that moment. The import continues until Tombolo has the effect of every write up to 5000. So an
//! operator who has paused the source before Ctrl-C loses no write.
//!
//! The replication stream has no timestamps. To know its lag, the import polls the source for its
//! offset and its time ([`PositionTracker`]).
//!
//! # Detecting a failover of the source
//!
//! To finish a migration, the operator pauses the source with `CLIENT PAUSE`, and moves the clients
//! to Tombolo. If Sentinels watch the source, they take the pause for a failure, and promote a
//! replica. Clients then write to that replica, and the import never sees those writes. The paused
//! source does not know about the failover either.
//!
//! [`FailoverWatch`] therefore polls the source on a thread, and warns of each [`FailoverRisk`].
//! The import checks once more before it reports success.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context as _, bail};

use super::key::ExpiryIndex;
use super::replay::{NeedsFullSync, Replay};
use super::source::{self, FullSync, Offsets, Source, StreamPosition, StreamStep};
use super::target::{MAX_BATCH_BYTES, Target};
use super::{load, replies};
use crate::args::ImportArgs;
use crate::client::Reply;
use crate::interrupt::Interrupt;
use crate::terminal::{self, LiveLine, print_note};
use crate::text::{bytes, grouped, measured};
use crate::timeouts::{
    FAILOVER_CHECK_INTERVAL, FINISH_STALL_TIMEOUT, IN_SYNC_LAG, POSITION_POLL_INTERVAL,
    STATUS_LINE_INTERVAL, STEP_WAIT,
};

const DO_NOT_MOVE_CLIENTS: &str =
    "do not move the clients, and send CLIENT UNPAUSE if the source is paused";

type FullSyncs = Receiver<anyhow::Result<FullSync>>;

/// The reason why the import has stopped following a replication stream.
enum FollowEnd {
    /// The user pressed Ctrl-C, and Tombolo has all earlier writes.
    Finished,
    /// The source has sent another snapshot.
    Replaced(FullSync),
}

/// Imports the source until a signal comes. Sets `has_written` before the first write.
pub(super) fn run(
    args: &ImportArgs,
    source: &mut Source,
    target: &mut Target,
    has_written: &mut bool,
) -> anyhow::Result<()> {
    source.check_permissions()?;
    let failover = &mut FailoverWatch::start(source.new_connection());
    let syncs = source::start_replica(&source.address);
    let mut sync = syncs.recv()??;
    let mut interrupt = None;
    let mut flushes = args.flush;
    loop {
        let FullSync { file, writes, offsets, .. } = sync;
        let positions = PositionTracker::start(source.new_connection());
        let summary = load::check(&file, args, target)?;
        if args.dry_run {
            return Ok(());
        }
        *has_written = true;
        let mut expiries = ExpiryIndex::default();
        load::write(&file, &summary, flushes, target, Some(&mut expiries))?;
        drop(file);
        let signals = match interrupt.take() {
            Some(signals) => signals,
            // Do not handle SIGHUP, so that `nohup` works.
            None => Interrupt::listen(false).context("cannot listen to signals")?,
        };
        print_note(
            "following the source's writes. Press Ctrl-C to finish: the import ends once Tombolo \
             has all earlier writes",
        );
        let steps = source::start_parser(writes, summary.selected, &offsets);
        let start = offsets.applied.load(Relaxed);
        let replay = Replay::new(source, target, args.merge, expiries, summary.left_out, start);
        let status_line =
            StatusLine { line: LiveLine::plain(), at: Instant::now(), phase: String::new() };
        let mut follower = SourceFollower {
            replay,
            steps,
            deferred: None,
            offsets,
            positions,
            failover,
            writes: 0,
            status_line,
        };
        let end = follower.run(&syncs, interrupt.insert(signals));
        let unsupported_items = follower.replay.unsupported_items.len();
        let count = grouped(follower.writes);
        // This drops `offsets`, which tells the replica thread to abandon the stream.
        drop(follower);
        let Some(next) = next_sync(end, unsupported_items, &count, args, &syncs)? else {
            return Ok(());
        };
        sync = next;
        flushes = true;
    }
}

/// Decides what follows the end of a replication stream. Returns the full sync to start over with,
/// or `None` if the import is done. `unsupported_items` is the number of items that were not
/// imported, and `count` the number of replayed writes.
fn next_sync(
    end: anyhow::Result<FollowEnd>,
    unsupported_items: usize,
    count: &str,
    args: &ImportArgs,
    syncs: &FullSyncs,
) -> anyhow::Result<Option<FullSync>> {
    let sync = match end {
        Ok(FollowEnd::Finished) if unsupported_items == 0 || args.skip_unsupported => {
            print_note(format!("done: Tombolo has the snapshot, and the {count} writes since"));
            return Ok(None);
        }
        Ok(FollowEnd::Finished) => {
            bail!("{unsupported_items} unsupported items were not imported, as listed above")
        }
        Ok(FollowEnd::Replaced(_)) if args.merge => {
            bail!(
                "the import missed writes that are no longer in the source's replication \
                 backlog; raise repl-backlog-size on the source"
            )
        }
        Ok(FollowEnd::Replaced(next)) => next,
        Err(error) if error.is::<NeedsFullSync>() && !args.merge => {
            print_note(error);
            syncs.recv()??
        }
        Err(error) => return Err(error),
    };
    // Do not flush Tombolo for another server's data. Clients may have moved to Tombolo by now, and
    // a restarted source may be empty.
    if sync.has_new_replication_id {
        bail!("the source was restarted or replaced, and may have lost its data");
    }
    print_note("replication from the source cannot be resumed, so all data is copied again");
    Ok(Some(sync))
}

/// Applies one replication stream to the cluster, and reports the lag.
struct SourceFollower<'a> {
    replay: Replay<'a>,
    steps: Receiver<io::Result<StreamStep>>,
    /// A step that did not fit into the last batch.
    deferred: Option<StreamStep>,
    offsets: Arc<Offsets>,
    positions: PositionTracker,
    failover: &'a mut FailoverWatch,
    /// The number of writes that were applied.
    writes: u64,
    status_line: StatusLine,
}

/// The line that shows the state of the import, such as `in sync: lag 3 ms; 1,200 writes`.
struct StatusLine {
    line: LiveLine,
    at: Instant,
    /// The first words of the state, such as `in sync` or `behind`.
    phase: String,
}

impl StatusLine {
    /// Redraws the line on a terminal. A log gets a line only when the phase changes; scripts wait
    /// for those lines.
    fn update(&mut self, state: &str) {
        self.at = Instant::now();
        self.line.show(state);
        let phase = state.split([':', ';']).next().unwrap_or_default();
        if phase != self.phase && !terminal::is_shown() {
            print_note(state);
        }
        self.phase = phase.to_owned();
    }
}

impl SourceFollower<'_> {
    fn run(&mut self, syncs: &FullSyncs, interrupt: &Interrupt) -> anyhow::Result<FollowEnd> {
        while !interrupt.is_set() {
            if let Ok(next) = syncs.try_recv() {
                return next.map(FollowEnd::Replaced);
            }
            self.advance()?;
        }
        // Use a new connection. After a failover, the old one may still lead to the former primary.
        let position = self.replay.source.new_connection().position();
        let goal = position.map_or(self.end(), |position| position.offset.max(self.end()));
        print_note(
            "finishing: waiting for the last writes. Press Ctrl-C again to exit without them",
        );
        let mut last_progress = Instant::now();
        while self.replay.complete_offset() < goal {
            if let Ok(next) = syncs.try_recv() {
                return next.map(FollowEnd::Replaced);
            }
            let before = self.replay.offset;
            self.advance()?;
            if self.replay.offset > before || self.positions.is_responding {
                last_progress = Instant::now();
            } else if last_progress.elapsed() > FINISH_STALL_TIMEOUT {
                bail!(
                    "the source cannot be reached, and its last writes are missing: {}",
                    self.state()
                );
            }
        }
        // Check twice, because a Sentinel that gets no reply reconnects from time to time, and one
        // check could miss it.
        self.failover.check().context(DO_NOT_MOVE_CLIENTS)?;
        self.warn_of_writers();
        self.failover.check().context(DO_NOT_MOVE_CLIENTS)?;
        Ok(FollowEnd::Finished)
    }

    /// Warns if clients still write to the source.
    fn warn_of_writers(&mut self) {
        thread::sleep(10 * STEP_WAIT);
        let later = self.deferred.take().into_iter().chain(self.steps.try_iter().flatten());
        let mut writes = later.flat_map(|step| step.writes);
        // Ignore deletes, because the source sends them for expired keys even without any client.
        let expiry_commands = ["del", "unlink", "hdel"].map(str::as_bytes);
        if writes
            .any(|(_, it)| !expiry_commands.contains(&&it.args().at(0).to_ascii_lowercase()[..]))
        {
            print_note(
                "warning: clients still write to the source, and those writes are not imported",
            );
        }
    }

    /// The greatest offset that the source is known to have.
    fn end(&self) -> u64 {
        self.offsets.received.load(Relaxed).max(self.positions.end().unwrap_or(0))
    }

    /// Runs one iteration of the main loop: fetches some stale keys, replays a batch of writes, and
    /// replaces the stale keys whose fetched values are due.
    fn advance(&mut self) -> anyhow::Result<()> {
        self.positions.advance(self.replay.offset);
        self.replay.time = self.positions.time;
        let warning = if self.failover.is_safe() { "" } else { "; see the last warning" };
        if self.status_line.at.elapsed() >= STATUS_LINE_INTERVAL {
            let state = self.state() + warning;
            self.status_line.update(&state);
        }
        if self.positions.is_responding
            && let Err(error) = self.replay.fetch()
        {
            print_note(format!("cannot fetch keys from the source; retrying: {error}"));
            self.positions.is_responding = false;
        }
        let steps = self.batch().context("the source's stream of writes cannot be read")?;
        self.writes += steps.iter().map(|step| step.writes.len() as u64).sum::<u64>();
        self.replay.apply(steps)?;
        self.replay.repair()?;
        self.offsets.applied.store(self.replay.offset, Relaxed);
        self.offsets.acknowledged.store(self.replay.complete_offset(), Relaxed);
        Ok(())
    }

    /// Takes the steps that have arrived, as far as they fit into a batch.
    fn batch(&mut self) -> io::Result<Vec<StreamStep>> {
        let mut steps = Vec::new();
        let mut end = self.replay.offset;
        while end < self.replay.next_repair_offset() {
            let wait = if steps.is_empty() { STEP_WAIT } else { Duration::ZERO };
            let next = self.deferred.take().map(Ok).or_else(|| self.steps.recv_timeout(wait).ok());
            let Some(step) = next.transpose()? else { break };
            if step.end - self.replay.offset > MAX_BATCH_BYTES as u64 && !steps.is_empty() {
                self.deferred = Some(step);
                break;
            }
            end = step.end;
            steps.push(step);
        }
        Ok(steps)
    }

    fn state(&self) -> String {
        let writes = grouped(self.writes);
        let stale = match self.replay.stale_count() {
            0 => String::new(),
            count => format!(", {} keys to fetch again", grouped(count as u64)),
        };
        let lag = self.positions.lag();
        if !self.positions.is_responding {
            format!("no reply from the source; {writes} writes{stale}")
        } else if lag <= IN_SYNC_LAG {
            format!("in sync: lag {} ms; {writes} writes{stale}", lag.as_millis())
        } else {
            let missing = bytes(self.end().saturating_sub(self.replay.offset));
            format!("behind: lag {}, {missing}; {writes} writes{stale}", measured(lag))
        }
    }
}

/// Polls the source for its [`StreamPosition`] on a thread, until the tracker is dropped.
struct PositionTracker {
    replies: Receiver<Option<(StreamPosition, Instant)>>,
    /// The positions beyond the applied offset, each with the time of its arrival.
    ahead: VecDeque<(StreamPosition, Instant)>,
    /// A time on the source's clock that precedes all writes that are not applied yet, in Unix
    /// milliseconds. It is 0 while no such time is known.
    time: u64,
    /// True unless the last poll has failed.
    is_responding: bool,
}

impl PositionTracker {
    fn start(mut source: Source) -> PositionTracker {
        let (sender, replies) = channel();
        thread::spawn(move || {
            while sender
                .send(source.position().ok().map(|position| (position, Instant::now())))
                .is_ok()
            {
                thread::sleep(POSITION_POLL_INTERVAL);
            }
        });
        PositionTracker { replies, ahead: VecDeque::new(), time: 0, is_responding: true }
    }

    /// Receives the new positions, and drops those up to the offset `applied`.
    fn advance(&mut self, applied: u64) {
        for reply in self.replies.try_iter() {
            self.is_responding = reply.is_some();
            self.ahead.extend(reply);
        }
        while let Some((position, _)) =
            self.ahead.front().filter(|(position, _)| position.offset <= applied)
        {
            self.time = position.time;
            self.ahead.pop_front();
        }
    }

    /// Returns the highest offset that the source has reported, or `None` if that offset is
    /// applied.
    fn end(&self) -> Option<u64> {
        self.ahead.back().map(|(position, _)| position.offset)
    }

    /// Returns a lower bound for the age of the oldest write that is not applied yet.
    fn lag(&self) -> Duration {
        self.ahead.front().map(|(_, at)| at.elapsed()).unwrap_or_default()
    }
}

// Detecting a failover of the source.

/// The command that counts Sentinels: each Sentinel subscribes to this channel to discover the
/// others.
const COUNT_SENTINELS: [&str; 3] = ["PUBSUB", "NUMSUB", "__sentinel__:hello"];

/// A reason why the operator must not move the clients to Tombolo now.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
enum FailoverRisk {
    #[error(
        "Sentinels watch the source. Stop all of them before CLIENT PAUSE: they would treat the \
         pause as a failure and promote a replica, whose writes would be lost"
    )]
    Sentinels,
    #[error(
        "Sentinels may watch the source, and must be stopped before CLIENT PAUSE. The import's \
         user needs the ACL permission +pubsub|numsub to tell them from other subscribers: {0}"
    )]
    UnknownSubscribers(String),
    #[error(
        "the source is not the primary, but a replica of {0}. Pausing the source would not stop \
         the writes. Make the source the primary, or import from {0}"
    )]
    Replica(String),
    #[error(
        "the replica {0} has become a primary, and its writes are not imported. If clients write \
         to it, import from {0}. Otherwise stop it, or make it a replica again"
    )]
    Promoted(String),
    #[error("the source does not reply, so another server may be the primary by now: {0}")]
    Unresponsive(String),
}

type CheckResult = Result<(), FailoverRisk>;

/// The handle of a thread that prints a warning for each new risk. Dropping the handle ends the
/// thread.
struct FailoverWatch {
    requests: Sender<Sender<CheckResult>>,
    changes: Receiver<CheckResult>,
    is_safe: bool,
}

impl FailoverWatch {
    /// Starts the thread, and waits for its first check, so that a warning appears before anything
    /// is written.
    fn start(source: Source) -> FailoverWatch {
        let probe = FailoverProbe { source, replicas: BTreeSet::new() };
        let (requests, received_requests) = channel();
        let (changed, changes) = channel();
        thread::spawn(move || probe.watch(&received_requests, &changed));
        let mut watch = FailoverWatch { requests, changes, is_safe: false };
        watch.is_safe = watch.check().is_ok();
        watch
    }

    /// Checks the source and its replicas now, and waits for the result.
    fn check(&self) -> CheckResult {
        let (reply_sender, reply) = channel();
        self.requests.send(reply_sender).expect("the thread runs until this handle is dropped");
        reply.recv().expect("each request gets a reply")
    }

    /// Returns true if the latest check has found no risk. Does not block.
    fn is_safe(&mut self) -> bool {
        if let Some(result) = self.changes.try_iter().last() {
            self.is_safe = result.is_ok();
        }
        self.is_safe
    }
}

/// The state of the thread that checks the source and its replicas.
struct FailoverProbe {
    source: Source,
    /// Addresses of the servers that are or were replicas of the source, and may still run.
    replicas: BTreeSet<String>,
}

impl FailoverProbe {
    fn watch(
        mut self,
        received_requests: &Receiver<Sender<CheckResult>>,
        changed: &Sender<CheckResult>,
    ) {
        let mut last_reported = Ok(());
        loop {
            let requester = match received_requests.recv_timeout(FAILOVER_CHECK_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                requester => requester.ok(),
            };
            let result = self.check_source();
            if result != last_reported {
                match &result {
                    Ok(()) => print_note(
                        "safe to move the clients: the source is the primary, and no \
                                   Sentinel was detected",
                    ),
                    Err(risk) => print_note(format!("warning: {risk}")),
                }
                last_reported = result.clone();
                // The send fails only if the import is ending.
                let _ = changed.send(result.clone());
            }
            if let Some(requester) = requester {
                let _ = requester.send(result);
            }
        }
    }

    fn check_source(&mut self) -> CheckResult {
        let unresponsive = |error: anyhow::Error| FailoverRisk::Unresponsive(error.to_string());
        let info = self.source.call(&["INFO", "replication"]).map_err(unresponsive)?;
        if let Some(primary) = replies::primary(&info) {
            // Reconnect, because the source's address may by now lead to the new primary.
            self.source = self.source.new_connection();
            return Err(FailoverRisk::Replica(primary));
        }
        self.check_replicas(&info)?;
        // Every Sentinel subscribes to a channel. Without any channel, skip `PUBSUB`, so that the
        // import's user does not need the permission for it.
        let stats = self.source.call(&["INFO", "stats"]).map_err(unresponsive)?;
        if replies::field(&stats, "pubsub_channels") == Some("0") {
            return Ok(());
        }
        let unknown = |error: anyhow::Error| FailoverRisk::UnknownSubscribers(error.to_string());
        match self.source.call(&COUNT_SENTINELS).map_err(unknown)?.elements() {
            [_, Reply::Integer(0)] => Ok(()),
            _ => Err(FailoverRisk::Sentinels),
        }
    }

    /// Checks whether a replica that has disconnected from the source has become a primary.
    fn check_replicas(&mut self, of_source: &Reply) -> CheckResult {
        let present: BTreeSet<String> = replies::replicas(of_source).collect();
        let gone = &self.replicas - &present;
        self.replicas.extend(present);
        // A promoted replica may have taken over the source's address. Both then report the same
        // replication id, and are the same server.
        let is_another_primary = |info: &Reply| {
            let [own, other] = [of_source, info].map(|it| replies::field(it, "master_replid"));
            replies::field(info, "role") == Some("master") && own != other
        };
        for replica in gone {
            match self.source.connection_to(&replica).call(&["INFO", "replication"]) {
                Ok(info) if is_another_primary(&info) => {
                    return Err(FailoverRisk::Promoted(replica));
                }
                Ok(_) => {}
                Err(error) => {
                    print_note(format!(
                        "warning: the replica {replica} has disconnected from the source, and \
                         cannot be reached. Make sure that it has not become the primary: {error}"
                    ));
                    self.replicas.remove(&replica);
                }
            }
        }
        Ok(())
    }
}
