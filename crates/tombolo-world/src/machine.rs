//! A machine: its address, wall clock and disk, and the one process that it runs.
//!
//! The clock and the disk outlive the processes. [`Machine::kill`] is like `kill -9`: the peers see
//! their connections close. After [`Machine::cut_power`] they see nothing, and have to time out.

use crate::chance;
use crate::disk::Disk;
use crate::process::Process;
use crate::{network, now, queue_change};
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::sleep;
use tombolo_io::{Boxed, Output, Platform};

/// The time at which a run begins: in January 2027.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);

/// Interval at which the simulated kernel checks the timeouts of its sockets.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// A function that creates the main task of a process.
pub type Program = Box<dyn FnOnce(&'static Process) -> Boxed<()> + Send>;

/// A machine, which runs one process at a time.
pub struct Machine {
    /// The host name.
    pub name: String,
    /// The only address.
    pub ip: IpAddr,
    /// The only disk.
    pub disk: Disk,
    clock: Mutex<Clock>,
    process: Mutex<Option<&'static Process>>,
    /// The process that the kernel starts when it boots.
    pub(crate) next: Mutex<Option<(&'static Process, Program)>>,
}

/// The error of a wall clock.
#[derive(Clone, Copy, Default)]
pub struct Clock {
    /// Milliseconds by which it is ahead at the time `since`.
    pub ahead: i64,
    /// Milliseconds that it gains in 1,000 seconds.
    pub drift: i64,
    /// A time of the run.
    pub since: Duration,
}

/// A change that turmoil allows only between two steps.
pub(crate) enum SimChange {
    Add(&'static Machine),
    /// Drops all tasks of the machine, and starts its kernel again.
    Boot(&'static Machine, Option<(&'static Process, Program)>),
    Halt(&'static Machine),
    /// Sets the longest delay between two machines.
    Delay(&'static Machine, &'static Machine, Duration),
    /// Sets both the shortest and the longest delay between two machines.
    Distance(&'static Machine, &'static Machine, Duration),
}

impl Machine {
    pub(crate) fn new(name: &str, number: u8, flush: Duration) -> &'static Machine {
        Box::leak(Box::new(Machine {
            name: name.to_owned(),
            ip: IpAddr::from([10, 0, 0, number]),
            disk: Disk { flush, ..Disk::default() },
            clock: Mutex::default(),
            process: Mutex::default(),
            next: Mutex::default(),
        }))
    }

    /// Adds the machine `nNUMBER` to the network. A flush of its disk takes at least `flush`.
    pub async fn add(number: u8, flush: Duration) -> &'static Machine {
        let machine = Machine::new(&format!("n{number}"), number, flush);
        queue_change(SimChange::Add(machine)).await;
        network::set_power(machine.ip, true);
        machine
    }

    /// Returns the address of a port.
    pub fn port(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip, port)
    }

    /// Returns the time since 1970, by the clock of this machine.
    pub fn wall(&self) -> Duration {
        let Clock { ahead, drift, since } = *self.clock.lock();
        let error = ahead + drift * now().saturating_sub(since).as_millis() as i64 / 1_000_000;
        Duration::from_millis(((EPOCH + now()).as_millis() as i64 + error) as u64)
    }

    /// Replaces the error of the wall clock, which then jumps.
    pub fn set_clock(&self, clock: Clock) {
        *self.clock.lock() = clock;
    }

    /// Sets the longest time that a packet between this machine and another takes.
    pub fn set_delay(&'static self, other: &'static Machine, limit: Duration) {
        drop(queue_change(SimChange::Delay(self, other, limit)));
    }

    /// Makes every packet between this machine and another take `delay`, and up to `jitter` more.
    pub fn set_distance(&'static self, other: &'static Machine, delay: Duration, jitter: Duration) {
        drop(queue_change(SimChange::Distance(self, other, delay)));
        self.set_delay(other, delay + jitter);
    }

    /// Returns the process, unless it has ended.
    pub fn process(&self) -> Option<&'static Process> {
        self.process.lock().filter(|process| !process.has_ended())
    }

    /// Switches the machine on if it is off, and starts a process. No other may be running.
    pub fn start(&'static self, program: Program) {
        assert!(self.process().is_none(), "{} runs one process at a time", self.name);
        let process = *self.process.lock().insert(Process::new(self));
        network::set_power(self.ip, true);
        drop(queue_change(SimChange::Boot(self, Some((process, program)))));
    }

    /// Ends the process, as `kill -9` does. Its connections are closed, and its writes to files are
    /// kept.
    pub fn kill(&'static self) {
        self.process().inspect(|process| process.end());
        drop(queue_change(SimChange::Boot(self, None)));
    }

    /// Ends the process without closing its connections, and loses the writes that were not
    /// flushed.
    pub fn cut_power(&'static self) -> impl Future<Output = ()> {
        network::set_power(self.ip, false);
        self.kill();
        let halted = queue_change(SimChange::Halt(self));
        async move {
            halted.await;
            self.disk.drive.lock().cut_power(&mut chance::fork());
        }
    }

    /// The future that turmoil runs for this host. It starts again, with a new runtime, for each
    /// process.
    pub(crate) async fn kernel(&'static self) -> turmoil::Result {
        let next = self.next.lock().take();
        let Some((process, program)) = next else {
            return std::future::pending().await;
        };
        process.boot();
        tokio::spawn(process.adopt(Box::pin(async move {
            program(process).await;
            self.kill();
            Box::new(()) as Output
        })));
        maintain_sockets(process).await
    }
}

/// Does the kernel's work on the sockets of a process, and closes them at the end.
pub(crate) async fn maintain_sockets(process: &'static Process) -> turmoil::Result {
    struct Closing(&'static Process);

    impl Drop for Closing {
        fn drop(&mut self) {
            self.0.sockets.close_all();
        }
    }

    let _closing = Closing(process);
    loop {
        sleep(SWEEP_INTERVAL).await;
        process.sockets.sweep();
    }
}
