//! The background tasks of a node.
//!
//! [`start`] spawns all of them. This file implements four:
//!
//! - The ticker gives the node machine the time, and measures the links.
//! - The sync task produces and finishes sync responses in short steps.
//! - The garbage collector drops stable tombstones and expired values.
//! - The memory watcher measures the memory usage.
//!
//! Each task runs often while it has work, and rarely on an idle node; see [`next_run`]. A panic in
//! any task stops the node.

use super::failure_detection::{self, LinkMonitor};
use super::{DialRequests, Engine, connections};
use crate::clock::{monotonic, wall};
use crate::registry::{IdleTables, MemoryMonitor};
use crate::scheduling::TimeSlice;
use crate::timeouts::{
    CONFLICT_FUNCTION_POLL_INTERVAL, GC_INTERVAL, JOINING_MEMORY_POLL_INTERVAL,
    MEMORY_POLL_INTERVAL, NAME_REFUSAL_EXPIRY, STALENESS_PING_INTERVAL, SYNC_TIME_SLICE,
};
use crate::transport::heartbeat::HeartbeatThread;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Event, ResponseProgress, TICK};
use tombolo_io::discovery::Discovery;
use tombolo_io::net::Listener;

/// The number of garbage collection passes after which the store releases the free memory blocks
/// that it has cached for reuse.
const CLEAR_CACHE_EVERY: u8 = 150;

/// Starts all tasks of a node. They end with it.
pub(crate) fn start(
    engine: &Arc<Engine>,
    listener: Listener,
    dial_requests: DialRequests,
    heartbeat: HeartbeatThread,
    backends: Vec<Box<dyn Discovery>>,
) {
    let port = connections::PeerPort::new(&engine.lifecycle, listener);
    spawn(engine, |engine| connections::accept_links(engine, port));
    spawn(engine, |engine| async move { engine.mesh().run_flusher(tokio::time::sleep).await });
    spawn(engine, |engine| async move { engine.mesh().run_watchdog(tokio::time::sleep).await });
    spawn(engine, |engine| connections::dial_addresses(engine, dial_requests.addresses));
    spawn(engine, |engine| run_ticker(engine, heartbeat));
    spawn(engine, failure_detection::catch_up_after_pauses);
    spawn(engine, run_syncs);
    spawn(engine, run_garbage_collection);
    engine.spawn_vital(Arc::clone(engine.links.topics()).run());
    spawn(engine, watch_memory);
    spawn(engine, |engine| async move { engine.tables.report_uses().await });
    spawn(engine, |engine| async move { engine.tables.compact().await });
    let local = engine.admission.local();
    #[cfg(feature = "tls")]
    if let Some(certificate) = local.certificate.clone() {
        let running = engine.lifecycle.running();
        let mesh = Arc::clone(engine.mesh());
        // Only a handshake checks a certificate. So close all links, and let the peers whose
        // certificates are still valid link again.
        let relink = move || mesh.links().iter().for_each(|link| link.close());
        engine.spawn_vital(async move { certificate.watch_files(running, relink).await });
    }
    let receiver = Arc::clone(engine);
    let report = move |event| receiver.handle(event);
    engine.discovery.start(&engine.lifecycle, &engine.callbacks, local, backends, report);
}

fn spawn<F: Future<Output = ()> + Send + 'static>(
    engine: &Arc<Engine>,
    task: impl FnOnce(Arc<Engine>) -> F,
) {
    engine.spawn_vital(task(Arc::clone(engine)));
}

/// Waits for the next run of a periodic task. Once `work` resolves, that is the next multiple of
/// `period`. Without work, it is the next multiple of `idle_period`.
///
/// On an idle node, waking a thread costs more than the work itself. Tasks with the same period
/// wake at the same multiples, and so share one wake-up.
async fn next_run(period: Duration, idle_period: Duration, work: impl Future<Output = ()>) {
    tokio::select! {
        // If both are ready, prefer `work`, which waits for the next multiple of `period`. The idle
        // timer would start the run at once, and so delay the writes that have just arrived.
        biased;
        () = work => multiple_of(period).await,
        () = multiple_of(idle_period.max(period)) => {}
    }
}

/// Waits until the monotonic time is the next multiple of `period`.
async fn multiple_of(period: Duration) {
    let begun = tombolo_io::current().monotonic().as_nanos() % period.as_nanos();
    tokio::time::sleep(period - Duration::from_nanos(begun as u64)).await;
}

/// Sends `Event::Tick` to the node machine, and measures the links for its failure detector.
async fn run_ticker(engine: Arc<Engine>, heartbeat: HeartbeatThread) {
    let idle_period = engine.links.timeouts().idle_tick();
    let mut last_fresh = Instant::now();
    let mut last_function_check = Instant::now();
    let mut monitor = LinkMonitor::new();
    loop {
        next_run(TICK, idle_period, has_tick_work(&engine, &monitor)).await;
        heartbeat.note_tick();
        monitor.measure(&engine);
        if last_fresh.elapsed() >= STALENESS_PING_INTERVAL {
            last_fresh = Instant::now();
            engine.membership.refresh_ages(&engine.links);
        }
        if last_function_check.elapsed() >= CONFLICT_FUNCTION_POLL_INTERVAL {
            last_function_check = Instant::now();
            engine.check_functions();
        }
        engine.forget_name_refusal(NAME_REFUSAL_EXPIRY);
        engine.membership.may_miss_tables(&engine.machine);
        let awaits_peers = {
            let mut node = engine.machine.lock();
            node.set_stalled(engine.mesh().has_stalled(monotonic()));
            // Read the wall clock under the lock. A reading from before a long wait would look like
            // a jump of the clock.
            engine.handle_in(&mut node, Event::Tick { wall: wall() });
            node.awaits_peers(monotonic())
        };
        // A writer that waits for acknowledgements sets no timer for its timeout at first, so that
        // a quickly acknowledged write needs none. Make those that have waited since the last tick
        // set their timers now.
        let awaited = engine.tables.request_ack_timers();
        monitor.probe(&engine, awaited, awaits_peers);
        engine.mesh().batching().tick();
        engine.mesh().schedule_flush();
    }
}

/// Waits until there is something to do in a tick.
async fn has_tick_work(engine: &Engine, monitor: &LinkMonitor) {
    if monitor.needs_tick() || engine.links.topics().has_waiters() {
        return;
    }
    tokio::select! {
        () = engine.tables.dirty() => {}
        () = engine.tables.awaiting_acks() => {}
        () = engine.links.topics().wait_began() => {}
        () = engine.machine.needs_tick() => {}
    }
}

/// Produces the responses to the peers' sync requests in short steps, as fast as the links can take
/// them. Also finishes the syncs that this node has requested.
async fn run_syncs(engine: Arc<Engine>) {
    loop {
        tokio::select! {
            () = engine.machine.has_syncs() => {}
            () = engine.mesh().sync_capacity_noted() => {}
        }
        let mut turn = TimeSlice::new(SYNC_TIME_SLICE);
        while advance_syncs(&engine) {
            match engine.links.pause_of_syncs() {
                Some(wait) => tokio::time::sleep(wait).await,
                None => turn.yield_if_over().await,
            }
        }
    }
}

/// Does one step of the syncs with every peer. Returns false if nothing is left to do, or if no
/// link has room for another chunk of a response.
fn advance_syncs(engine: &Arc<Engine>) -> bool {
    let mut busy = false;
    {
        let mut node = engine.machine.lock();
        // First advance the syncs whose responses this node has fully received. That sends no
        // chunks, so it needs no room on the links (rule "Syncs").
        if let Some(effects) = node.finish_sync_step(monotonic()) {
            engine.carry_out(&node, effects);
            busy = true;
        }
    }
    let requesters = engine.machine.lock().requesting_peers();
    for link in engine.mesh().links().iter() {
        // The link's send queue had overflowed and dropped ops, and now accepts ops again. Each
        // affected table tells the peer with which op it continues, so that the peer sees the gap
        // and requests a sync.
        if link.data().has_resumed() {
            link.data().announce_gaps(|table| {
                engine.table(table).inspect(|table| table.resume(link));
                engine.handle(Event::Resumed { peer: link.incarnation(), table });
            });
            engine.mesh().flush_data(link);
        }
        if !requesters.contains(&link.incarnation()) {
            continue;
        }
        let Some(window) = engine.links.sync_window(link) else { continue };
        let mut node = engine.machine.lock();
        // Check under the node's lock that the link is still up. The peer may have linked again
        // meanwhile, and a chunk of the response for the new link must not go to the old link.
        if !engine.mesh().has(link) {
            continue;
        }
        let can_queue = |table| link.data().can_queue_piece(table);
        match node.respond_step_within(link.incarnation(), window, can_queue) {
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

/// Drops stable tombstones, and frees expired values.
async fn run_garbage_collection(engine: Arc<Engine>) {
    let idle_period = engine.links.timeouts().idle_tick();
    let mut idle = IdleTables::default();
    for pass in (1..=CLEAR_CACHE_EVERY).cycle() {
        if pass == CLEAR_CACHE_EVERY {
            tombolo_store::clear_cache();
        }
        next_run(GC_INTERVAL, idle_period, engine.tables.gc_due()).await;
        let may_sweep = engine.machine.lock().may_sweep(monotonic());
        engine.tables.collect_garbage(&engine.lifecycle, &mut idle, may_sweep).await;
    }
}

/// Measures the memory, and stops a joining node that has too little.
async fn watch_memory(engine: Arc<Engine>) {
    let idle_period = engine.links.timeouts().idle_tick();
    let mut watch = MemoryMonitor::default();
    let mut is_joining = true;
    loop {
        let interval = if is_joining { JOINING_MEMORY_POLL_INTERVAL } else { MEMORY_POLL_INTERVAL };
        // Measure often only while tables change, because they are what makes memory grow.
        next_run(interval, idle_period, engine.tables.gc_due()).await;
        is_joining = is_joining && !engine.machine.has_joined();
        engine.links.measure_memory(&engine.tables);
        let is_limited = engine.tables.watch_memory(&engine.lifecycle, &mut watch, is_joining);
        if is_limited && is_joining {
            engine.stop_if_out_of_memory();
        }
    }
}
