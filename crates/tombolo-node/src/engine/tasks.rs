//! Tasks that drive a node: ticks, syncs, upkeep and the watch on its memory.

use super::failure_detection::{self, LinkMonitor};
use super::{Engine, Orders, connections};
use crate::blocking::give_way;
use crate::clock::{steady, wall};
use crate::registry::maintenance::{Resting, Watch};
use crate::schedule;
use crate::transport::heartbeat::Pulse;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Event, ResponseProgress, TICK};
use tombolo_discovery::Discovery;
use tombolo_platform::net::Listener;

/// Interval of additional pings on the data lane while the program asks how old the data is.
const FRESH: Duration = Duration::from_millis(200);

/// Interval at which the node looks for the conflict functions of its tables.
const FUNCTION_CHECK: Duration = Duration::from_secs(1);

/// Time without another refusal after which the node's name counts as free. The peer that refused
/// it is gone then.
const REFUSAL_OVER: Duration = Duration::from_secs(6);

/// Time for which syncs are advanced without yielding. A step on a small table takes less time than
/// yielding does.
const SYNC_TURN: Duration = Duration::from_micros(100);

/// Interval between the starts of two rounds of upkeep.
const UPKEEP: Duration = Duration::from_millis(100);

/// Number of rounds of upkeep after which the store's cache of free blocks is emptied.
const CACHED_ROUNDS: u8 = 150;

/// Interval at which memory usage is measured.
const LOOK: Duration = Duration::from_millis(100);

/// The same while the node joins. A sync can then fill a small container between two usual looks.
const LOOK_WHILE_JOINING: Duration = Duration::from_millis(10);

/// Starts all tasks of a node. They end with it.
pub(crate) fn start(
    engine: &Arc<Engine>,
    listener: Listener,
    orders: Orders,
    pulse: Pulse,
    backends: Vec<Box<dyn Discovery>>,
) {
    let port = connections::Port::new(&engine.life, listener);
    spawn(engine, |engine| connections::accept_links(engine, port));
    spawn(engine, |engine| async move { engine.mesh().run_flusher().await });
    spawn(engine, |engine| async move { engine.mesh().run_watchdog(tokio::time::sleep).await });
    spawn(engine, |engine| connections::dial_addresses(engine, orders.addresses));
    spawn(engine, |engine| run_ticker(engine, pulse));
    spawn(engine, failure_detection::catch_up_after_pauses);
    spawn(engine, run_syncs);
    spawn(engine, run_upkeep);
    engine.spawn_vital(Arc::clone(engine.links.topics()).run());
    spawn(engine, watch_memory);
    spawn(engine, |engine| async move { engine.tables.report_uses().await });
    spawn(engine, |engine| async move { engine.tables.compact().await });
    let local = engine.admission.local();
    #[cfg(feature = "tls")]
    if let Some(certificate) = local.certificate.clone() {
        let running = engine.life.running();
        let mesh = Arc::clone(engine.mesh());
        // Only a handshake checks a certificate. So the peers must link again, if they still can.
        let relink = move || mesh.links().iter().for_each(|link| link.closed.cancel());
        engine.spawn_vital(async move { certificate.follow(running, relink).await });
    }
    let told = Arc::clone(engine);
    let report = move |event| told.handle(event);
    engine.discovery.start(&engine.life, &engine.callbacks, local, backends, report);
}

fn spawn<F: Future<Output = ()> + Send + 'static>(
    engine: &Arc<Engine>,
    task: impl FnOnce(Arc<Engine>) -> F,
) {
    engine.spawn_vital(task(Arc::clone(engine)));
}

/// Ticks the node machine, and measures the links for its failure detector.
async fn run_ticker(engine: Arc<Engine>, pulse: Pulse) {
    let rest = engine.links.timeouts().idle_tick();
    let mut last_fresh = Instant::now();
    let mut last_function_check = Instant::now();
    let mut monitor = LinkMonitor::new();
    loop {
        schedule::next(TICK, rest, busy(&engine, &monitor)).await;
        pulse.note_round();
        monitor.measure(&engine);
        if last_fresh.elapsed() >= FRESH {
            last_fresh = Instant::now();
            engine.membership.refresh_ages(&engine.links);
        }
        if last_function_check.elapsed() >= FUNCTION_CHECK {
            last_function_check = Instant::now();
            engine.check_functions();
        }
        engine.forget_name_refusal(REFUSAL_OVER);
        engine.membership.check_unsure(&engine.driver);
        let awaits_peers = {
            let mut node = engine.driver.lock();
            node.set_stalled(engine.mesh().has_stalled(steady()));
            // A reading from before a long wait for the lock would look like a jump of the clock.
            engine.handle_in(&mut node, Event::Tick { wall: wall() });
            node.awaits_peers(steady())
        };
        // Writers that have waited since the last tick set their timeouts only now.
        let awaited = engine.tables.nudge_awaited();
        monitor.probe(&engine, awaited, awaits_peers);
        engine.mesh().batching().tick();
        engine.mesh().schedule_flush();
    }
}

/// Waits until there is something to do in a tick.
async fn busy(engine: &Engine, monitor: &LinkMonitor) {
    if monitor.needs_tick() || engine.links.topics().has_waiters() {
        return;
    }
    tokio::select! {
        () = engine.tables.stirred() => {}
        () = engine.tables.awaited() => {}
        () = engine.links.topics().wait_began() => {}
        () = engine.driver.needs_tick() => {}
    }
}

/// Advances the syncs under way in short steps, while the links have room for more pieces.
async fn run_syncs(engine: Arc<Engine>) {
    loop {
        tokio::select! {
            () = engine.driver.has_syncs() => {}
            () = engine.mesh().room_noted() => {}
        }
        let mut turn = Instant::now();
        while advance_syncs(&engine) {
            match engine.links.pause_of_syncs() {
                Some(wait) => tokio::time::sleep(wait).await,
                None if turn.elapsed() < SYNC_TURN => continue,
                None => give_way().await,
            }
            turn = Instant::now();
        }
    }
}

/// Does one step of the syncs for every peer. Returns false if nothing is left to do, or no link
/// has room.
fn advance_syncs(engine: &Arc<Engine>) -> bool {
    let mut busy = false;
    {
        let mut node = engine.driver.lock();
        // Ends of syncs to this node (step 4d of rule 4) need no room on a link.
        if let Some(effects) = node.finish_sync_step(steady()) {
            engine.carry_out(&node, effects);
            busy = true;
        }
    }
    let asking = engine.driver.lock().requesting_peers();
    for link in engine.mesh().links().iter() {
        // Each table whose ops were dropped tells the peer with which op it continues.
        if link.data.has_resumed() {
            link.data.announce_gaps(|table| {
                engine.table(table).inspect(|table| table.resume(link));
                engine.handle(Event::Resumed { peer: link.incarnation, table });
            });
            engine.mesh().flush_data(link);
        }
        if !asking.contains(&link.incarnation) {
            continue;
        }
        let Some(window) = engine.links.make_room_for_piece(link) else { continue };
        let mut node = engine.driver.lock();
        // Links and sync responses change together under this lock. Without the check, a piece for
        // a peer's new link could go to the link that it replaced.
        if !engine.mesh().has(link) {
            continue;
        }
        let has_room = |table| link.data.has_room_for_piece(table);
        match node.respond_step_within(link.incarnation, window, has_room) {
            ResponseProgress::Idle => continue,
            ResponseProgress::Walked => busy = true,
            ResponseProgress::Send(message) => {
                engine.links.send_piece(link, &message);
                busy = true;
            }
        }
        drop(node);
        engine.mesh().flush_data(link);
    }
    busy
}

/// Drops stable tombstones and ends expired values.
async fn run_upkeep(engine: Arc<Engine>) {
    let rest = engine.links.timeouts().idle_tick();
    let mut resting = Resting::default();
    for round in (1..=CACHED_ROUNDS).cycle() {
        if round == CACHED_ROUNDS {
            tombolo_store::clear_cache();
        }
        schedule::next(UPKEEP, rest, engine.tables.unkept()).await;
        let may_sweep = engine.driver.lock().may_sweep(steady());
        engine.tables.keep_up(&engine.life, &mut resting, may_sweep).await;
    }
}

/// Measures the memory, and stops a joining node that has too little.
async fn watch_memory(engine: Arc<Engine>) {
    let rest = engine.links.timeouts().idle_tick();
    let mut watch = Watch::default();
    let mut is_joining = true;
    loop {
        let look = if is_joining { LOOK_WHILE_JOINING } else { LOOK };
        // Measure often only while tables change, because they are what makes memory grow.
        schedule::next(look, rest, engine.tables.unkept()).await;
        is_joining = is_joining && !engine.driver.has_joined();
        engine.links.measure_memory(&engine.tables);
        let is_limited = engine.tables.watch_memory(&engine.life, &mut watch, is_joining);
        if is_limited && is_joining {
            engine.gives_up();
        }
    }
}
