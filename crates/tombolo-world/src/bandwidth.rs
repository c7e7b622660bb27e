//! Links of limited bandwidth.
//!
//! Turmoil delivers any number of bytes in one step. That hides every bug in which a small message
//! waits for a large transfer. For example, node A sends node B a sync of 4 MB, and then an
//! acknowledgement on the same connection. At 500 KB/s the acknowledgement is 8 s late.
//!
//! [`limit`] puts a *bottleneck* into each direction between two groups of machines. All TCP
//! connections between the groups share it. A byte that a process writes passes three stages:
//!
//! 1. It waits in the socket's buffer. When the buffer is full, the writer blocks.
//! 2. It waits in the router's queue, which is first in, first out. The connections that have bytes
//!    to send take turns to fill the queue, one segment each. That is the fair share which TCP's
//!    congestion control approximates. The queue drops nothing: it admits no segment while full.
//! 3. It travels for [`Capacity::delay`].
//!
//! So a message on an idle connection waits for the router's queue only, and a message behind a
//! transfer waits for the socket's buffer too.
//!
//! Turmoil still carries the bytes. This module only counts them, and tells the receiving socket
//! how many it may hand to its process. Opening and closing a connection take no bandwidth.

use crate::network;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

/// Bytes in one TCP segment on Ethernet.
const SEGMENT_BYTES: usize = 1_448;

/// Smallest buffer of a connection through a bottleneck.
const MIN_BUFFER_BYTES: usize = 64 << 10;

static BOTTLENECKS: Mutex<Vec<Bottleneck>> = Mutex::new(Vec::new());

/// The properties of one direction of a link.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// The rate that all connections share.
    pub bytes_per_second: u64,
    /// Time that a segment travels after it has left the router.
    pub delay: Duration,
    /// Size of the router's queue, as the time that the router needs to send all of it.
    pub queue: Duration,
}

impl Capacity {
    /// Returns the bytes that one connection buffers. Linux tunes a send buffer to about twice the
    /// congestion window, which is what the path and its queue contain.
    fn buffer_bytes(&self) -> usize {
        let window = self.bytes_per_second as f64 * (2 * self.delay + self.queue).as_secs_f64();
        MIN_BUFFER_BYTES.max(2 * window as usize)
    }

    fn time_to_send(&self, bytes: usize) -> Duration {
        Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.bytes_per_second)
    }
}

/// Limits the bandwidth between two groups of machines, in each direction separately. It applies to
/// the connections that are opened from now on. Of several limits of one path, the newest counts.
pub fn limit(one: &[IpAddr], other: &[IpAddr], capacity: Capacity) {
    let directions = [(one, other), (other, one)];
    BOTTLENECKS.lock().extend(directions.map(|(from, to)| Bottleneck::new(from, to, capacity)));
}

/// Forgets the bottlenecks of an earlier run.
pub(crate) fn clear() {
    BOTTLENECKS.lock().clear();
}

/// Moves the bytes of all bottlenecks on. Call this after each step.
pub(crate) fn advance(now: Duration) {
    BOTTLENECKS.lock().iter_mut().for_each(|bottleneck| bottleneck.advance(now));
}

/// Registers one direction of a new connection. Returns `None` if its bandwidth is unlimited.
pub(crate) fn open_flow(from: IpAddr, to: IpAddr) -> Option<Arc<Flow>> {
    let mut bottlenecks = BOTTLENECKS.lock();
    let found = bottlenecks.iter_mut().rfind(|it| it.from.contains(&from) && it.to.contains(&to));
    found.map(|bottleneck| bottleneck.open_flow(from, to))
}

/// One direction of a connection through a bottleneck.
pub(crate) struct Flow {
    from: IpAddr,
    to: IpAddr,
    /// The most bytes that may be written and not read yet.
    pub(crate) buffer_bytes: usize,
    state: Mutex<FlowState>,
}

#[derive(Default)]
struct FlowState {
    /// Bytes that are written, and not in the router's queue yet.
    unsent: usize,
    /// The value of `unsent` from which on the socket takes no bytes (`TCP_NOTSENT_LOWAT`).
    max_unsent: Option<usize>,
    writer: Option<Waker>,
    /// Bytes that have passed the bottleneck, and are not read yet.
    arrived: usize,
    reader: Option<Waker>,
}

impl Flow {
    pub(crate) fn limit_unsent(&self, bytes: usize) {
        self.state.lock().max_unsent = Some(bytes);
    }

    /// Returns the number of bytes that the limit of unsent bytes lets the sender write.
    pub(crate) fn writable(&self) -> usize {
        let state = self.state.lock();
        state.max_unsent.map_or(usize::MAX, |limit| limit.saturating_sub(state.unsent))
    }

    pub(crate) fn wake_on_sending(&self, writer: &Waker) {
        self.state.lock().writer = Some(writer.clone());
    }

    pub(crate) fn note_written(&self, bytes: usize) {
        self.state.lock().unsent += bytes;
    }

    pub(crate) fn note_read(&self, bytes: usize) {
        self.state.lock().arrived -= bytes;
    }

    /// Returns the number of bytes that the receiver may read.
    pub(crate) fn arrived(&self) -> usize {
        self.state.lock().arrived
    }

    pub(crate) fn wake_on_arrival(&self, reader: &Waker) {
        self.state.lock().reader = Some(reader.clone());
    }

    /// Takes the next segment out of the socket's buffer, and returns its size. Returns 0 if there
    /// is nothing to send, or if the path is cut.
    fn take_segment(&self) -> usize {
        let mut state = self.state.lock();
        if state.unsent == 0 || network::between(self.from, self.to).is_some() {
            return 0;
        }
        let bytes = state.unsent.min(SEGMENT_BYTES);
        state.unsent -= bytes;
        state.writer.take().into_iter().for_each(Waker::wake);
        bytes
    }

    fn deliver(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.arrived += bytes;
        state.reader.take().into_iter().for_each(Waker::wake);
    }
}

/// One direction of a link.
struct Bottleneck {
    from: Vec<IpAddr>,
    to: Vec<IpAddr>,
    capacity: Capacity,
    /// The connections, in the order of their turns.
    flows: VecDeque<Weak<Flow>>,
    /// The time at which the router will have sent all that is in its queue.
    busy_until: Duration,
    /// The segments that are queued or travelling. Invariant: they are sorted by `arrives`.
    segments: VecDeque<Segment>,
}

struct Segment {
    flow: Arc<Flow>,
    bytes: usize,
    arrives: Duration,
}

impl Bottleneck {
    fn new(from: &[IpAddr], to: &[IpAddr], capacity: Capacity) -> Bottleneck {
        Bottleneck {
            from: from.to_vec(),
            to: to.to_vec(),
            capacity,
            flows: VecDeque::new(),
            busy_until: Duration::ZERO,
            segments: VecDeque::new(),
        }
    }

    fn open_flow(&mut self, from: IpAddr, to: IpAddr) -> Arc<Flow> {
        let buffer_bytes = self.capacity.buffer_bytes();
        let flow = Arc::new(Flow { from, to, buffer_bytes, state: Mutex::default() });
        self.flows.push_back(Arc::downgrade(&flow));
        flow
    }

    fn advance(&mut self, now: Duration) {
        self.flows.retain(|flow| flow.strong_count() > 0);
        self.busy_until = self.busy_until.max(now);
        while self.busy_until < now + self.capacity.queue
            && let Some((flow, bytes)) = self.next_segment()
        {
            self.busy_until += self.capacity.time_to_send(bytes);
            let arrives = self.busy_until + self.capacity.delay;
            self.segments.push_back(Segment { flow, bytes, arrives });
        }
        let due = self.segments.partition_point(|segment| segment.arrives <= now);
        self.segments.drain(..due).for_each(|segment| segment.flow.deliver(segment.bytes));
    }

    /// Takes a segment from the next connection that has one.
    fn next_segment(&mut self) -> Option<(Arc<Flow>, usize)> {
        (0..self.flows.len()).find_map(|_| {
            self.flows.rotate_left(1);
            let flow = self.flows.back()?.upgrade()?;
            let bytes = flow.take_segment();
            (bytes > 0).then_some((flow, bytes))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_rate_and_a_small_message_waits_only_for_the_queue() {
        let [from, to] = [1, 2].map(|number| IpAddr::from([10, 9, 9, number]));
        let [delay, queue] = [20, 50].map(Duration::from_millis);
        let capacity = Capacity { bytes_per_second: 100_000, delay, queue };
        let mut bottleneck = Bottleneck::new(&[from], &[to], capacity);
        let [first, second, small] = [(); 3].map(|()| bottleneck.open_flow(from, to));
        let mut run = |millis: std::ops::Range<u64>| {
            millis.for_each(|now| bottleneck.advance(Duration::from_millis(now)));
        };
        first.note_written(1_000_000);
        second.note_written(1_000_000);
        run(0..2_020);
        for flow in [&first, &second] {
            assert!(flow.arrived().abs_diff(100_000) <= 2 * SEGMENT_BYTES, "{}", flow.arrived());
        }
        small.note_written(10);
        run(2_020..2_080);
        assert_eq!(small.arrived(), 0);
        run(2_080..2_150);
        assert_eq!(small.arrived(), 10);
    }
}
