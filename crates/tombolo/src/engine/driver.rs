//! Tasks that drive a node: ticks, timers of the membership protocol, syncs and upkeep.

use crate::clock::{after_epoch, now, steady, wall};
use crate::engine::Engine;
use crate::engine::rounds::{self, Turn, give_way};
use crate::mesh::pulse::Pulse;
use crate::mesh::throttle::Throttle;
use crate::model::error::StopReason;
use crate::swim::Token;
use crate::swim::detector::TICK;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedReceiver;
use tombolo_core::{Answer, Event};
use tombolo_wire::hello::Refusal;

/// Interval of additional pings on the data lane while the program asks how old the data is.
const FRESH: Duration = Duration::from_millis(200);

/// Time after which a link is given up whose data lane has bytes to send and writes none. The
/// control lane may still work: a firewall may have dropped the state of one connection only.
const STALL: Duration = Duration::from_secs(10);

/// Time without another refusal after which the node's name counts as free. The peer that refused
/// it is gone then.
const REFUSAL_OVER: Duration = Duration::from_secs(6);

/// Ticks the node machine, and gives up links that are silent.
pub(crate) async fn run_ticker(engine: Arc<Engine>, pulse: Pulse) {
    let rest = engine.detector.rest();
    let mut last = Instant::now();
    let mut last_fresh = last;
    loop {
        rounds::next(TICK, rest, busy(&engine)).await;
        pulse.note_round();
        let paused = last.elapsed();
        last = Instant::now();
        watch_links(&engine, paused);
        engine.abandon_overdue_jobs(paused);
        if last_fresh.elapsed() >= FRESH {
            last_fresh = last;
            engine.refresh_ages();
        }
        engine.forget_name_refusal(REFUSAL_OVER);
        engine.check_blank();
        // A reading from before a long wait for the lock would look like a jump of the clock.
        engine.handle_in(&mut engine.node.lock(), Event::Tick { wall: wall() });
        // Writers that have waited since the last tick set their timeouts only now.
        let awaited = engine.registry.tables(&engine.lists.awaited.take());
        awaited.iter().for_each(|table| table.nudge());
        engine.mesh.batching.tick();
        engine.mesh.schedule_flush();
    }
}

/// Waits until there is something to do in a tick.
async fn busy(engine: &Engine) {
    tokio::select! {
        () = engine.lists.stirred.filled() => {}
        () = engine.lists.awaited.filled() => {}
        () = engine.roused.notified() => {}
    }
}

/// Gives up links on which nothing arrives, or whose peer takes no bytes. `paused` is the time
/// since the last call. If it is long, this process was suspended or busy and read nothing, so it
/// is not counted as the peers' silence.
fn watch_links(engine: &Arc<Engine>, paused: Duration) {
    let detector = &engine.detector;
    for link in engine.mesh.links().iter() {
        if paused > detector.ping_interval {
            link.discount_suspension(paused.as_millis() as u64);
            engine.handle(Event::Arriving { from: link.incarnation });
        }
        // In a large cluster at rest, a healthy peer is silent until its turn comes.
        let silent = link.silent_millis();
        if Duration::from_millis(silent) >= detector.silence_timeout
            && Duration::from_millis(link.overdue_millis()) >= detector.answer_timeout()
        {
            engine.link_down(link, &format!("nothing was heard for {silent} ms"));
        }
        let stalled = link.data.stalled();
        if link.excuse.holds() {
            continue;
        }
        if link.data_silence() >= STALL + detector.silence_timeout
            && Duration::from_millis(link.unanswered_millis()) >= STALL
        {
            engine.link_down(link, "the data lane brings nothing that can be read");
        }
        if stalled >= STALL {
            engine.link_down(link, "the data lane takes nothing");
        }
    }
}

/// Gives the membership protocol its timers back, in the order in which they are due.
pub(crate) async fn run_swim_timers(
    engine: Arc<Engine>,
    mut timers: UnboundedReceiver<(Instant, Token)>,
) {
    // Several timers may be due at one instant. The number tells them apart.
    let mut waiting: BTreeMap<(Instant, u64), Token> = BTreeMap::new();
    let mut count = 0;
    loop {
        let next = waiting.keys().next().map(|(due, _)| *due);
        let due = async {
            match next {
                Some(due) => tokio::time::sleep_until(due.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            timer = timers.recv() => {
                let Some((due, token)) = timer else { return };
                count += 1;
                waiting.insert((due, count), token);
            }
            () = due => {
                let Some(((due, number), token)) = waiting.pop_first() else { continue };
                let suspect = token.suspect().and_then(|name| engine.mesh.named(name));
                // A busy peer objects to the suspicion as soon as it reads again.
                if suspect.is_some_and(|link| link.excuse.holds()) {
                    waiting.insert((Instant::now() + engine.detector.beat(), number), token);
                } else {
                    engine.with_swim(|swim| swim.timer(token, due.elapsed()));
                }
            }
        }
    }
}

/// Time for which syncs are advanced without yielding. A step on a small table takes less time than
/// yielding does.
const SYNC_TURN: Duration = Duration::from_micros(100);

/// Advances the syncs under way in short steps, while the links have room for more pieces.
pub(crate) async fn run_syncs(engine: Arc<Engine>) {
    loop {
        tokio::select! {
            () = engine.pump.notified() => {}
            () = engine.mesh.room.notified() => {}
        }
        let mut turn = Instant::now();
        while advance_syncs(&engine) {
            match engine.throttle.as_ref().and_then(Throttle::wait) {
                Some(wait) => tokio::time::sleep(wait).await,
                None if turn.elapsed() < SYNC_TURN => continue,
                None => give_way().await,
            }
            turn = Instant::now();
        }
    }
}

/// Interval between the starts of two rounds of upkeep.
const UPKEEP: Duration = Duration::from_millis(100);

/// Least time for which the upkeep task works on tables before it yields.
const TURN: Duration = Duration::from_micros(500);

/// Number of rounds of upkeep in which each table at rest is looked at once.
const REST: usize = 100;

/// Drops stable tombstones and ends expired values, in short steps. A table with more to do goes to
/// the end of the queue, so that it does not hold up the others.
pub(crate) async fn run_upkeep(engine: Arc<Engine>) {
    let rest = engine.detector.rest();
    let mut resting = Vec::new();
    let mut share = 0;
    loop {
        rounds::next(UPKEEP, rest, engine.lists.unkept.filled()).await;
        let may_sweep = engine.node.lock().may_sweep(steady());
        engine.wipe_dropped();
        let unkept = engine.registry.tables(&engine.lists.unkept.take());
        // The memory of atomic operations grows old although nothing happens to the table.
        if resting.is_empty() {
            resting = engine.registry.all();
            share = resting.len().div_ceil(REST);
        }
        let in_turn = resting.drain(resting.len().saturating_sub(share)..);
        let mut busy: VecDeque<_> = unkept.into_iter().chain(in_turn).collect();
        let mut turn = Turn::new(TURN);
        while let Some(table) = busy.pop_front() {
            if table.upkeep(may_sweep) {
                busy.push_back(table);
            }
            turn.pass().await;
        }
    }
}

/// Does one step of the syncs for every peer. Returns false if nothing is left to do, or no link
/// has room.
fn advance_syncs(engine: &Arc<Engine>) -> bool {
    let mut busy = false;
    {
        let mut node = engine.node.lock();
        // Ends of syncs to this node (step 4d of rule 4) need no room on a link.
        if let Some(effects) = node.finish_some(steady()) {
            engine.carry_out(&node, effects);
            busy = true;
        }
    }
    let asking = engine.node.lock().asking_peers();
    for link in engine.mesh.links().iter() {
        // The queue had overflowed, and its rest has been written. Now each table tells the peer
        // with which op it continues (rule 13).
        if link.resumes.swap(false, AcqRel) {
            engine.registry.all().iter().for_each(|table| table.resume(link));
            engine.handle(Event::Resumed { peer: link.incarnation });
            engine.mesh.flush_data(link);
        }
        if !asking.contains(&link.incarnation) {
            continue;
        }
        // The queue may only be full because no flush has come yet.
        if !link.data.has_room() {
            engine.mesh.flush_data(link);
            if !link.data.has_room() {
                continue;
            }
        }
        // More pieces would fill the sockets, and delay the ops behind them.
        if !link.in_flight.have_room() {
            continue;
        }
        let mut node = engine.node.lock();
        // Links and sync responses change together under this lock. Without the check, a piece for
        // a peer's new link could go to the link that it replaced.
        if !engine.mesh.has(link) {
            continue;
        }
        match node.answer_some(link.incarnation) {
            Answer::Idle => continue,
            Answer::Walked => busy = true,
            Answer::Send(message) => {
                let sent = link.send_piece(&message);
                if let Some(throttle) = &engine.throttle {
                    throttle.spend(sent);
                }
                busy = true;
            }
        }
        drop(node);
        engine.mesh.flush_data(link);
    }
    busy
}

impl Engine {
    /// Notes that the node is not blank any more, once it is synced with a majority.
    pub(crate) fn check_blank(&self) {
        if self.is_blank.load(Relaxed) && 2 * (1 + self.mesh.links().len()) > self.expected.least {
            let views = self.node.lock().table_views();
            self.is_blank.fetch_and(views.iter().any(|view| !view.missing.is_empty()), Relaxed);
        }
    }

    /// Frees the records of dropped tables. Programs and connections may hold such tables for long.
    fn wipe_dropped(&self) {
        let dropped = self.registry.take_dropped();
        if dropped.is_empty() {
            return;
        }
        // Freeing a large table would hold up the other tasks of this thread.
        self.runtime.spawn_blocking(move || {
            for table in dropped {
                let mut next = Some(0);
                while let Some(from) = next {
                    next = table.peek(|machine| machine.wipe(from));
                }
                table.running.cancel();
            }
        });
    }

    /// Handles a refusal by a peer. The node stops if its name stays taken for too long, or if a
    /// newer process of its name is known.
    pub(crate) fn on_refused(self: &Arc<Self>, refusal: &Refusal) {
        match refusal {
            Refusal::NameTaken { .. } => {
                self.handle(Event::NameTaken { taken: true });
                let mut since = self.name_refused.lock();
                let (first, last) = since.get_or_insert_with(|| (Instant::now(), Instant::now()));
                *last = Instant::now();
                // The process that has the name may be dead, with links that its peers have not
                // given up yet.
                if first.elapsed() >= self.detector.name_patience() {
                    self.stop(StopReason::NameTaken(refusal.to_string()));
                }
            }
            Refusal::Superseded { by, .. } => {
                // The version counts the changes of this node's links. A node without any has just
                // started. So the process that seems newer is an earlier one, and its clock was
                // ahead.
                let was_linked = self.node.lock().members().me().member.links_version > 0;
                // A start time in the future cannot be that of a real successor: it is left from an
                // earlier process whose clock was ahead.
                let is_in_future = *by / 1_000 > now().0 + self.local.max_drift;
                self.stop(match by.checked_add(1) {
                    // The process can start again as a later one, unless that start time would
                    // overflow.
                    Some(_) if !was_linked || is_in_future => {
                        StopReason::Outranked { started: after_epoch(Duration::from_micros(*by)) }
                    }
                    _ => StopReason::Superseded { by: refusal.to_string() },
                });
            }
            _ => {}
        }
    }
}
