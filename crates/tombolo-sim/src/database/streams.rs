//! Checks a database whose keys are streams.
//!
//! Each transaction is compared with a sequential model, as in `commits.rs`. But a node may differ
//! from a single Redis in some ways. For example, two sides of a partition must generate different
//! ids in the same millisecond, so `XADD` may skip sequence numbers. `Leeway` lists the ways,
//! and the model takes such choices from the node's reply.
//!
//! At the end, each consumer group is read until it is empty. It must deliver every entry that is
//! neither pending nor acknowledged, also those that a merge has inserted behind its position.

use super::commits::AttemptResult;
use super::executor::serve;
use super::protocol::{call, replies};
use crate::clients::ClientBatch;
use crate::coverage::Situation;
use crate::oracle::WriteLog;
use crate::reference::{
    Command, Leeway, Reply, Stream, StreamCommit, StreamEvent, StreamId, StreamObserver, Streams,
    ids_read,
};
use crate::violation::{Checked, Invariant};
use crate::world::World;
use tombolo_core::{Consistency, Dot, Millis, Roster};
use tombolo_data::{StreamRecord, Subject, TableRules, Transaction, TransactionContext};

/// The streams of a node before it commits.
pub(crate) struct StreamsBefore {
    pub(super) shown: Streams,
    pub(super) time: u64,
    /// True if the transaction ran in an earlier step, and only commits now.
    pub(super) has_run: bool,
}

fn command(line: &str) -> Command {
    line.split(' ').map(str::to_string).collect()
}

impl World {
    /// Reads all streams at `time`.
    pub(super) fn streams_at(&self, process: usize, time: u64) -> Streams {
        let stream = |key: &str| {
            let lines = [format!("XINFO STREAM {key} FULL COUNT 0"), format!("PEXPIRETIME {key}")];
            let read = self.read(process, time, &lines.map(|line| command(&line)));
            let exists = read[1] != Reply::Integer(-2);
            exists.then(|| (key.to_string(), Stream::of(&read[0], read[1].time())))
        };
        let keys = self.clients.workload.keys().filter(|_| self.config.streams);
        Streams { keys: keys.filter_map(stream).collect(), ..Streams::default() }
    }

    /// Reads all streams at `time`, and the pending entries whose group is missing.
    pub(super) fn streams_with_orphans(&self, process: usize, time: u64) -> Streams {
        let mut streams = self.streams_at(process, time);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for key in streams.keys.keys() {
            let reader = self.procs[process].node.tables().reader(self.database());
            let reader = reader.expect("the process has the database");
            let start = TransactionContext::read_only(
                TableRules::of(&self.config.tables[0]),
                Millis(time),
                0,
            );
            let stream = Transaction::new(&reader, start).stream(key.as_bytes()).expect("a stream");
            let groups = streams.orphans.entry(key.clone()).or_default();
            for (name, it) in stream.orphans() {
                let delivery = (text(it.consumer), it.deliveries as usize);
                let group = groups.entry(text(name)).or_default();
                group.pending.insert(StreamId(it.id.ms, it.id.seq), delivery);
            }
        }
        streams
    }

    pub(super) fn is_catching_up(&self, process: usize) -> bool {
        self.procs[process].with_table(self.database(), |t| t.is_catching_up()) == Some(true)
    }

    fn stream_observer(&self, process: usize) -> StreamObserver {
        let log = self.oracle.logs.get(&self.database());
        StreamObserver {
            knows: self.knowledge(process),
            is_catching_up: self.is_catching_up(process),
            latest: self.clients.latest,
            has_lost: log.is_some_and(|log| !log.lost.is_empty()),
        }
    }

    /// Checks and records an attempt to execute `batch`, which has made the writes `dots`.
    pub(super) fn check_stream_attempt(
        &mut self,
        process: usize,
        batch: &ClientBatch,
        before: &StreamsBefore,
        result: AttemptResult<'_>,
        dots: &[Dot],
    ) -> Checked {
        let AttemptResult::Executed { output, .. } = result else { return Ok(()) };
        let found = batch.replies(output);
        let time = batch.proposed.as_ref().map_or(before.time, |(time, _)| *time);
        let after = self.time_of_next(process);
        let shown = self.streams_at(process, after);
        let observer = self.stream_observer(process);
        // The table may have been catching up when the transaction ran, and not now.
        let ran_earlier = (before.has_run || batch.proposed.is_some()) && !self.config.fault_free;
        let is_uncertain = observer.is_catching_up || ran_earlier;
        let is_one_redis = self.is_one_redis();
        let is_exact = |key: &str| {
            let history = &self.clients.stream_history;
            is_one_redis
                || !is_uncertain && history.is_serial(key, &observer.knows, observer.latest)
        };
        let is_claim = |command: &&Command| command[0].ends_with("CLAIM") && self.was_zonal();
        let run = |is_catching_up: bool, mut free_claims: u64, in_groups: bool| {
            let mut model = before.shown.clone();
            for (command, found) in batch.commands.iter().zip(&found) {
                let in_claims = free_claims & 1 == 1;
                free_claims >>= u8::from(is_claim(&command));
                let in_deliveries = !batch.commands.iter().flatten().all(|word| is_exact(word));
                let is_tagged = batch.proposed.is_some();
                let in_ids = !self.config.fault_free || self.was_zonal();
                let leeway = Leeway {
                    in_ids,
                    is_tagged,
                    in_deliveries,
                    in_claims,
                    in_groups,
                    is_catching_up,
                };
                let expected = model.run(time, command, leeway, found);
                if expected != *found {
                    let text = format!("{command:?} gave {found:?}, not {expected:?}");
                    return Err((Invariant::RedisReplies, text));
                }
            }
            let is_exact = batch.commands.iter().flatten().all(|word| is_exact(word));
            compare(&model, &shown, after, is_exact).map(|()| (model, is_catching_up))
        };
        let attempt = |catching_up: bool| {
            let with = |in_groups: bool| {
                // The reply of `XCLAIM` does not show whether it has kept a missing entry. So try
                // all combinations, with one bit for each claim.
                let choices = 1 << batch.commands.iter().filter(is_claim).count();
                let exact = run(catching_up, 0, in_groups);
                (1..choices)
                    .fold(exact, |ran, free| ran.or_else(|_| run(catching_up, free, in_groups)))
            };
            with(false).or_else(|_| with(self.was_zonal()))
        };
        let other = |wrong| {
            if is_uncertain { attempt(!observer.is_catching_up).or(Err(wrong)) } else { Err(wrong) }
        };
        let (model, was_catching_up) =
            attempt(observer.is_catching_up).or_else(other).map_err(|(rule, text)| {
                let text = format!("{:?} on {:?}: {text}", batch.commands, before.shown);
                self.broken(process, rule, text)
            })?;
        if dots.is_empty() {
            return Ok(());
        }
        let is_catching_up = was_catching_up || observer.is_catching_up;
        self.record_on_streams(
            process,
            time,
            StreamObserver { is_catching_up, ..observer },
            &model,
            dots,
        )
    }

    fn was_zonal(&self) -> bool {
        self.oracle.logs.get(&self.database()).is_some_and(WriteLog::was_zonal)
    }

    pub(super) fn is_one_redis(&self) -> bool {
        self.config.fault_free && self.config.tables[0].consistency == Consistency::Ordered
    }

    fn record_on_streams(
        &mut self,
        process: usize,
        time: u64,
        StreamObserver { knows, is_catching_up, latest, .. }: StreamObserver,
        model: &Streams,
        dots: &[Dot],
    ) -> Checked {
        let me = &self.procs[process];
        let is_linked = me.with_table(self.database(), |t| !t.lacks_nodes()) == Some(true);
        let peers = me.node.nodes().roster(&Roster::default()).may_run;
        let peers = peers.iter().map(|peer| self.by_incarnation[peer]).collect();
        let site = self.was_zonal().then(|| me.node_index % self.config.sites);
        let drops_run = dots.iter().map(|dot| self.op(*dot)).any(|op| {
            op.value.is_none() && Subject::of(&op.key).stream_record() == Some(StreamRecord::Run)
        });
        let compacts_runs =
            drops_run && model.events.iter().all(|(_, event)| *event != StreamEvent::Delete);
        let commit = StreamCommit {
            process,
            site,
            time,
            knew: knows,
            peers,
            is_catching_up,
            compacts_runs: compacts_runs && is_linked,
        };
        self.clients.writes.push(dots.to_vec());
        let recorded = self.clients.stream_history.record(commit, model, latest);
        for (is_seen, situation) in [
            (compacts_runs, Situation::RunsCompacted),
            (is_catching_up, Situation::StreamWrittenWhileCatchingUp),
        ] {
            if is_seen {
                self.cover(situation);
            }
        }
        recorded.map_err(|(rule, text)| self.broken(process, rule, text))
    }

    /// Checks what a process shows at `time`, and what `XREAD` returns there.
    pub(super) fn check_streams(&self, process: usize, time: u64) -> Checked {
        let shown = self.streams_at(process, time);
        let observer = self.stream_observer(process);
        let history = &self.clients.stream_history;
        let broken = |(rule, text)| self.broken(process, rule, format!("at {time} {text}"));
        history.check(&observer, &shown).map_err(broken)?;
        for (key, stream) in &shown.keys {
            let middle = stream.after(StreamId::MIN).nth(stream.entries.len() / 2);
            for from in [StreamId::MIN].into_iter().chain(middle) {
                let read =
                    self.read(process, time, &[command(&format!("XREAD STREAMS {key} {from}"))]);
                history
                    .check_read(&observer, key, stream, from, &ids_read(&read[0]))
                    .map_err(broken)?;
            }
        }
        Ok(())
    }

    /// Checks that the `alive` processes show the same streams, and that each group delivers what
    /// is left.
    pub(super) fn check_streams_at_end(&mut self, alive: &[usize]) -> Checked {
        let time = self.clients.latest;
        let first = self.streams_at(alive[0], time).keys;
        for process in alive.iter().copied() {
            let shown = self.streams_at(process, time).keys;
            if shown != first {
                let text = format!("shows {shown:?}, and another node {first:?}");
                return Err(self.broken(process, Invariant::SameView, text));
            }
            self.filter.apply(self.check_streams(process, time))?;
        }
        let forked = self.clients.stream_history.forked().map(str::to_string);
        if let Some(key) = forked.filter(|_| self.is_one_redis()) {
            let text = format!("a writer of {key} lacked an earlier write");
            return Err(self.broken(0, Invariant::LeaderOrdersWrites, text));
        }
        alive.iter().try_for_each(|process| self.check_drained(*process))
    }

    /// Reads every group to its end, in a transaction that is never committed.
    fn check_drained(&mut self, process: usize) -> Checked {
        let time = self.time_of_next(process);
        let observer = self.stream_observer(process);
        for (key, stream) in &self.streams_at(process, time).keys {
            let counted = self.clients.stream_history.check_count(&observer, key, stream);
            counted.map_err(|(rule, text)| self.broken(process, rule, text))?;
            for (name, group) in &stream.groups {
                let read =
                    command(&format!("XREADGROUP GROUP {name} last COUNT 3 STREAMS {key} >"));
                let reads = call(&vec![read; stream.entries.len() / 3 + 2], true);
                let tables = self.procs[process].node.tables();
                let output =
                    tables.write(self.database(), |writer| serve(&mut writer.begin(), &reads));
                let (output, _) = output.expect("the process has the database");
                let ids: Vec<StreamId> = replies(&output).iter().flat_map(ids_read).collect();
                if !ids.is_sorted_by(|one, two| one < two) {
                    let text = format!("{name} of {key} delivers {ids:?}");
                    return Err(self.broken(process, Invariant::DeliveryOrder, text));
                }
                if ids.first().is_some_and(|first| *first < group.last) {
                    self.cover(Situation::DeliveredLate);
                }
                let drained =
                    self.clients.stream_history.check_drained(&observer, key, stream, name, &ids);
                drained.map_err(|(rule, text)| self.broken(process, rule, text))?;
            }
        }
        Ok(())
    }
}

/// Compares the streams that a transaction has changed with those that its node shows at `time`.
fn compare(
    model: &Streams,
    shown: &Streams,
    time: u64,
    is_exact: bool,
) -> Result<(), (Invariant, String)> {
    for (key, _) in &model.events {
        let view = |streams: &Streams| {
            let stream = streams.keys.get(key).filter(|it| it.expires.is_none_or(|at| time < at));
            stream.map(|it| if is_exact { it.clone() } else { it.without_numbers() })
        };
        if view(model) != view(shown) {
            let text = format!("left {key} {:?}, not {:?}", view(shown), view(model));
            return Err((Invariant::RedisContent, text));
        }
    }
    Ok(())
}
