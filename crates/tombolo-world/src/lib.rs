//! A simulated world of machines, processes, disks and a network, built on the crate `turmoil`.
//!
//! Tombolo gets its time, tasks, sockets and files through `tombolo-io`. A
//! [`process::Process`] implements that platform, so unchanged nodes can run here. Everything runs
//! on one real thread, in simulated time, and a seed decides every choice. For example, a test can
//! cut the power of a machine, wait a simulated minute in no real time, and restart it from what
//! its disk had flushed.
//!
//! `tombolo-nodesim` calls [`run`] with many machines. A [`simulated!`] test has one. This crate
//! knows nothing about nodes.
//!
//! The state is global, so a real process can have only one run at a time.

pub mod bandwidth;
pub mod chance;
pub mod disk;
pub mod machine;
pub mod network;
pub mod process;
mod socket;
pub mod testing;
mod thread;

pub use macro_rules_attribute::apply;

use machine::{Machine, SimChange};
use parking_lot::Mutex;
use process::Process;
use std::fmt::Debug;
use std::hash::Hash;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::Xxh3Default;

/// Milliseconds since the beginning of the run, as of the last step.
static NOW: AtomicU64 = AtomicU64::new(0);

static PENDING_CHANGES: Mutex<Vec<(SimChange, oneshot::Sender<()>)>> = Mutex::new(Vec::new());

static DIGEST: Mutex<Xxh3Default> = Mutex::new(Xxh3Default::new());

/// A task that stays on its thread.
pub type LocalTask = Pin<Box<dyn Future<Output = ()>>>;

/// Queues a change that turmoil allows only between two steps. The change is made after this step,
/// even if the returned future is dropped.
fn queue_change(change: SimChange) -> impl Future<Output = ()> {
    let (sender, done) = oneshot::channel();
    PENDING_CHANGES.lock().push((change, sender));
    async { _ = done.await }
}

/// Returns the time since the beginning of the run.
pub fn now() -> Duration {
    Duration::from_millis(NOW.load(Relaxed))
}

/// Adds bytes that go to a socket or a disk to the digest of the run.
fn add_to_digest(destination: impl Hash + Debug, bytes: &[u8]) {
    tracing::trace!(target: "bytes", "{destination:?} {}", bytes.escape_ascii());
    (NOW.load(Relaxed), destination, bytes).hash(&mut *DIGEST.lock());
}

/// Returns a hash of all bytes that were sent or written, with their times and places.
pub fn digest() -> u64 {
    DIGEST.lock().digest()
}

/// Runs `director` on a machine that never fails, until it returns. `tick` is the length of a step,
/// and `delay` the longest time that a packet takes. [`chance`] must have its seed. A process can
/// have one run at a time.
pub fn run(tick: Duration, delay: Duration, director: impl FnOnce(&'static Process) -> LocalTask) {
    NOW.store(0, Relaxed);
    bandwidth::clear();
    network::clear();
    socket::clear();
    let outside = Process::new(Machine::new("client", 250, Duration::ZERO));
    // Tasks that belong to no other process are those of the director.
    tombolo_io::enter(outside, || step_through(tick, delay, outside, director(outside)));
}

fn step_through(tick: Duration, delay: Duration, outside: &'static Process, director: LocalTask) {
    let mut sim = turmoil::Builder::new()
        .rng_seed(chance::any())
        .simulation_duration(Duration::MAX)
        .tick_duration(tick)
        .max_message_latency(delay)
        .enable_random_order()
        .ephemeral_ports(30_000..=u16::MAX)
        // Turmoil counts segments. The sockets count bytes instead.
        .tcp_capacity(1 << 24)
        .build();
    sim.client(outside.machine.ip, async move {
        outside.boot();
        network::set_power(outside.machine.ip, true);
        tokio::task::spawn_local(machine::maintain_sockets(outside));
        director.await;
        Ok(())
    });
    while !sim.step().expect("no host fails") {
        NOW.store(sim.elapsed().as_millis() as u64, Relaxed);
        bandwidth::advance(now());
        let changes = std::mem::take(&mut *PENDING_CHANGES.lock());
        for (change, _done) in changes {
            match change {
                SimChange::Add(machine) => sim.host(machine.ip, move || machine.kernel()),
                SimChange::Boot(machine, next) => {
                    *machine.next.lock() = next;
                    sim.bounce(machine.ip);
                }
                SimChange::Halt(machine) => sim.crash(machine.ip),
                SimChange::Distance(one, other, delay) => {
                    sim.set_link_latency(one.ip, other.ip, delay)
                }
                SimChange::Delay(one, other, limit) => {
                    sim.set_link_max_message_latency(one.ip, other.ip, limit);
                }
            }
        }
    }
    // The nodes are still running, and only their own hosts could drop them.
    std::mem::forget(sim);
}
