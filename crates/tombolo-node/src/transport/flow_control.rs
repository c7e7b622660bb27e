//! Flow control for the pieces of syncs that are on their way to a peer.
//!
//! All bytes that wait between two nodes, mostly in their sockets, delay the ops behind them. A
//! writer waits until the peer has taken in every piece that was sent before its op. So the peer
//! reports how much it has taken in, and the window allows only as much as it takes in within a few
//! milliseconds. The window is thus small on a short path, and reaches the path's capacity on a
//! long one. There, the delay that is allowed and the growth follow the round trip.
//!
//! A *thin* path cannot carry even the initial window in time. At 400 KB/s, 128 KiB delay every
//! other message by 0.3 s in each direction. The election of a leader takes about six round trips,
//! and would stop writers for seconds. There the window is therefore the measured rate, multiplied
//! by the round trip plus [`THIN_PATH_DELAY`]. The pieces shrink with the window.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::SyncWindow;

/// Initial size of the window, in bytes. It is also the smallest size, except on a thin path.
const LEAST: u64 = 128 * 1024;

/// Smallest size of the window on a thin path, in bytes.
const THIN_PATH_LEAST: u64 = 16 * 1024;

/// Extra delay that the pieces may cause on a thin path. On a long path it is half a round trip.
const THIN_PATH_DELAY: Duration = Duration::from_millis(50);

/// Number of pieces that fill a small window. With fewer, the path would often be idle.
const PIECES_PER_WINDOW: u64 = 4;

/// Bytes by which small responses may exceed the window together.
const SMALL_RESPONSE_RESERVE: u64 = LEAST;

/// Largest size of the window, in bytes.
const MOST: u64 = 8 * 1024 * 1024;

/// Extra delay, relative to the fastest piece, above which a piece counts as having been queued. On
/// a long path, whose delay varies more, it is a quarter of the round trip.
const DELAY: Duration = Duration::from_millis(2);

/// Time for which the fastest piece serves as the baseline. The path may become slower, so the
/// baseline is then measured again, once the window is at its smallest. With a larger one, the new
/// baseline would contain the window's own queue, and allow a longer one.
const REMEMBERED: Duration = Duration::from_secs(10);

/// The window grows by half of each piece that was not delayed. If the piece was as fast as any on
/// the link, that is repeated for each [`STEP`] of the round trip, up to [`STEPS`] times.
const STEP: Duration = Duration::from_millis(10);
const STEPS: u32 = 6;

/// Returns the bytes for which a piece of this `length` counts in the window, on both nodes.
///
/// A piece with one large value counts for less than its length. It is sent in fragments, so it
/// delays no other table, and it must leave room in the window for the syncs of those tables.
pub(crate) fn weight_of_piece(length: usize) -> u64 {
    (length as u64).min(LEAST / 2)
}

/// Window of the pieces on their way to one peer.
pub(crate) struct InFlight {
    flow: Mutex<Flow>,
}

struct Flow {
    /// Bytes that were sent, and that the peer has taken in, since the link came up.
    sent: u64,
    taken: u64,
    window: u64,
    /// The part of the bytes between `taken` and `sent` that does not count against the window.
    exempt: u64,
    /// The value of `sent` when the window was last full.
    full_at: u64,
    shrunk: Instant,
    /// Time that the fastest piece of all took.
    round_trip: Duration,
    /// Time that the fastest piece of a period took, and the start of that period.
    least: (Duration, Instant),
    /// Pieces that the peer has not taken in yet, oldest first.
    pieces: VecDeque<SentPiece>,
}

/// A piece that is on its way.
struct SentPiece {
    /// The value of [`Flow::sent`] after the piece.
    end: u64,
    /// Bytes that were on their way when the piece was sent, including the piece.
    in_flight: u64,
    sent_at: Instant,
}

impl Default for InFlight {
    fn default() -> InFlight {
        let least = (Duration::MAX, Instant::now());
        let flow = Flow {
            sent: 0,
            taken: 0,
            window: LEAST,
            exempt: 0,
            full_at: 0,
            shrunk: least.1,
            round_trip: Duration::MAX,
            least,
            pieces: VecDeque::new(),
        };
        InFlight { flow: Mutex::new(flow) }
    }
}

impl Flow {
    fn in_flight(&self) -> u64 {
        self.sent.saturating_sub(self.taken)
    }

    /// One piece never fills the window, so that it leaves room for the sync of another table.
    fn is_full(&self) -> bool {
        self.pieces.len() > 1 && self.in_flight() >= self.window + self.exempt
    }

    /// Returns the extra delay above which a piece counts as having been queued.
    fn allowed_delay(&self) -> Duration {
        DELAY.max(self.round_trip / 4)
    }

    /// Notes that a piece `took` a time. Returns the baseline.
    fn measure(&mut self, took: Duration) -> Duration {
        self.round_trip = took.min(self.round_trip);
        if self.least.1.elapsed() > REMEMBERED && self.window <= LEAST {
            // As in BBR's ProbeRTT, the queue must drain, or it would become part of the baseline.
            if took.saturating_sub(self.least.0) > self.allowed_delay() {
                self.window = THIN_PATH_LEAST;
            }
            self.least = (took, Instant::now());
        }
        self.least.0 = took.min(self.least.0);
        self.least.0
    }

    /// Adapts the window to a report that covers `bytes` further bytes, up to the piece `newest`.
    fn adapt(&mut self, bytes: u64, newest: &SentPiece) {
        let took = newest.sent_at.elapsed();
        let baseline = self.measure(took);
        // The piece may be the one that has set the baseline, and then cannot show a queue.
        if newest.sent_at < self.least.1 {
            return;
        }
        if self.window <= LEAST {
            self.follow_rate(newest.in_flight, took, baseline);
        }
        let allowed = self.allowed_delay();
        let has_waited = took > baseline + allowed;
        // The pieces of the next round trip still show the old window.
        if has_waited && self.window > LEAST && self.shrunk.elapsed() >= baseline {
            // An oversized window delays writers, while a small one only slows the sync.
            self.window = (self.window / 8 * 7).max(LEAST);
            self.shrunk = Instant::now();
        }
        // Only a full window grows: otherwise the window was not the limit.
        if !has_waited && self.window >= LEAST && newest.end <= self.full_at {
            let most = if took <= self.round_trip + allowed { STEPS } else { 1 };
            let steps = (self.round_trip.div_duration_f32(STEP) as u32).clamp(1, most);
            self.window = (self.window + bytes / 2 * u64::from(steps)).min(MOST);
        }
    }

    /// Sizes a window of at most [`LEAST`] bytes, given that `in_flight` bytes `took` a time.
    fn follow_rate(&mut self, in_flight: u64, took: Duration, baseline: Duration) {
        let target = baseline + THIN_PATH_DELAY.max(self.round_trip / 2);
        let fitting = in_flight as f64 * target.div_duration_f64(took);
        let fitting = (fitting as u64).clamp(THIN_PATH_LEAST, LEAST);
        // A few bytes that were in time do not show that more bytes would be late.
        self.window =
            if took > target { fitting.min(self.window) } else { fitting.max(self.window) };
    }
}

impl InFlight {
    /// Returns which pieces may be sent, or `None` if not even a small response may send one.
    pub(crate) fn window(&self) -> Option<SyncWindow> {
        let flow = self.flow.lock();
        let chunk_bytes = (flow.window / PIECES_PER_WINDOW) as usize;
        let has_reserve = flow.in_flight() < flow.window + flow.exempt + SMALL_RESPONSE_RESERVE;
        has_reserve.then_some(SyncWindow { is_full: flow.is_full(), chunk_bytes })
    }

    /// Sets the number of syncs that have a long backlog in the send queue, usually one large value
    /// each. Those values leave the window to the other syncs, which take turns with them.
    /// Otherwise two values of 10 MB would stop the syncs of all other tables until they arrived.
    pub(crate) fn set_backlogged_syncs(&self, count: usize) {
        self.flow.lock().exempt = count as u64 * weight_of_piece(usize::MAX);
    }

    /// Notes that a piece of `bytes` bytes was sent.
    pub(crate) fn sent(&self, bytes: u64) {
        let mut flow = self.flow.lock();
        flow.sent += bytes;
        let end = flow.sent;
        let in_flight = flow.in_flight();
        flow.pieces.push_back(SentPiece { end, in_flight, sent_at: Instant::now() });
        if flow.is_full() {
            flow.full_at = end;
        }
    }

    /// Notes that the peer has taken in `bytes` bytes since the link came up. Returns true if that
    /// makes room in a full window.
    pub(crate) fn taken(&self, bytes: u64) -> bool {
        let mut flow = self.flow.lock();
        let was_full = flow.is_full();
        let before = flow.in_flight();
        flow.taken = flow.taken.max(bytes);
        let covered = before - flow.in_flight();
        // One report may cover several pieces. The newest of them shows the present delay.
        let count = flow.pieces.partition_point(|piece| piece.end <= bytes);
        let newest = flow.pieces.drain(..count).next_back();
        if let Some(newest) = newest {
            flow.adapt(covered, &newest);
        }
        was_full && !flow.is_full()
    }
}

// MERGED: Limit on the bandwidth of syncs.

/// Time for which unused bandwidth adds up. Short pauses are made up for, long ones are not.
const BURST: Duration = Duration::from_millis(100);

/// Token bucket for `rate` bytes a second.
pub(crate) struct Throttle {
    rate: u64,
    room: Mutex<Room>,
}

struct Room {
    /// Bytes that may be sent now; negative after a piece that exceeded the budget.
    bytes: f64,
    at: Instant,
}

impl Throttle {
    pub(crate) fn new(rate: u64) -> Throttle {
        Throttle { rate, room: Mutex::new(Room { bytes: 0.0, at: Instant::now() }) }
    }

    /// Returns the time to wait before the next piece, or `None` if it may be sent now.
    pub(crate) fn wait(&self) -> Option<Duration> {
        let mut room = self.room.lock();
        // Treat a rate of 0 as 1, because a `Duration` cannot hold an infinite wait.
        let rate = self.rate.max(1) as f64;
        let gained = room.at.elapsed().as_secs_f64() * rate;
        room.at = Instant::now();
        room.bytes = (room.bytes + gained).min(BURST.as_secs_f64() * rate);
        (room.bytes < 0.0).then(|| Duration::from_secs_f64(-room.bytes / rate))
    }

    /// Notes that `bytes` bytes were sent.
    pub(crate) fn spend(&self, bytes: usize) {
        self.room.lock().bytes -= bytes as f64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl InFlight {
        fn have_room(&self) -> bool {
            self.window().is_some_and(|window| !window.is_full)
        }
    }

    /// Sends a sync over a path for a minute. Returns the longest time that a piece has waited for
    /// the path after the first two seconds, and the share of the time in which the path was busy.
    async fn long_sync(bytes_per_second: u64, round_trip: Duration) -> (Duration, f64) {
        let pieces = InFlight::default();
        let began = Instant::now();
        let mut arrivals = VecDeque::new();
        let mut free_at = began;
        let mut sent = 0;
        let mut longest_wait = Duration::ZERO;
        // Most responses begin with a tiny piece.
        let mut largest_piece = 20;
        while began.elapsed() < Duration::from_secs(60) {
            while let Some(window) = pieces.window().filter(|window| !window.is_full) {
                let bytes = window.chunk_bytes.min(largest_piece) as u64;
                largest_piece = 32 * 1024;
                pieces.sent(bytes);
                sent += bytes;
                if began.elapsed() > Duration::from_secs(2) {
                    longest_wait = longest_wait.max(free_at - Instant::now());
                }
                let transmission = Duration::from_micros(bytes * 1_000_000 / bytes_per_second);
                free_at = free_at.max(Instant::now()) + transmission;
                arrivals.push_back((free_at + round_trip, sent));
            }
            let (arrives, taken) = arrivals.pop_front().unwrap();
            tokio::time::advance(arrives - Instant::now()).await;
            pieces.taken(taken);
        }
        (longest_wait, sent as f64 / (60 * bytes_per_second) as f64)
    }

    #[tokio::test(start_paused = true)]
    async fn a_sync_fills_a_thin_path_and_keeps_its_queue_short() {
        for bytes_per_second in [200_000, 400_000, 800_000] {
            for round_trip in [2, 40, 100].map(Duration::from_millis) {
                let (wait, usage) = long_sync(bytes_per_second, round_trip).await;
                let path = format!("{bytes_per_second} B/s, {round_trip:?}: {wait:?}, {usage}");
                assert!(wait < 3 * THIN_PATH_DELAY && usage > 0.9, "{path}");
            }
        }
    }

    #[test]
    fn small_responses_may_exceed_the_window_but_not_without_bound() {
        let pieces = InFlight::default();
        (0..2).for_each(|_| pieces.sent(LEAST / 2));
        assert!(pieces.window().is_some_and(|window| window.is_full));
        pieces.sent(SMALL_RESPONSE_RESERVE);
        assert_eq!(pieces.window(), None);
    }

    #[test]
    fn acknowledged_bytes_free_the_window_and_prompt_ones_enlarge_it() {
        let pieces = InFlight::default();
        for _ in 0..4 {
            assert!(pieces.have_room());
            pieces.sent(LEAST / 4);
        }
        assert!(!pieces.have_room());
        assert!(!pieces.taken(0));
        assert!(pieces.taken(LEAST / 2));
        pieces.sent(LEAST / 2);
        assert!(pieces.have_room(), "the window has grown");
        assert!(!pieces.taken(u64::MAX), "there was room before");
        assert!(pieces.have_room());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_path_with_jitter_is_filled_within_a_few_round_trips() {
        let pieces = InFlight::default();
        let piece = LEAST / 4;
        let mut sent = 0;
        for jitter in [0, 9, 4, 10] {
            let taken = sent;
            while pieces.have_room() {
                pieces.sent(piece);
                sent += 1;
            }
            tokio::time::advance(Duration::from_millis(80 + jitter)).await;
            (taken + 1..=sent).for_each(|count| _ = pieces.taken(count * piece));
        }
        assert_eq!(pieces.flow.lock().window, MOST);
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_before_a_thin_path_does_not_grow_in_a_long_sync() {
        // Milliseconds of the round trip and of a piece's transmission, and the largest window.
        for (round_trip, each, most) in [(1, 3, 4), (100, 26, 8), (100, 260, 4)] {
            let pieces = InFlight::default();
            let mut arrivals = VecDeque::new();
            let mut now = 0;
            let mut free_at = 0;
            let mut taken = 0;
            while now < 120_000 {
                while pieces.have_room() {
                    pieces.sent(LEAST / 4);
                    free_at = free_at.max(now) + each;
                    arrivals.push_back(free_at + round_trip);
                }
                let next = arrivals.pop_front().unwrap();
                tokio::time::advance(Duration::from_millis(next - now)).await;
                now = next;
                taken += LEAST / 4;
                pieces.taken(taken);
                assert!(pieces.flow.lock().window <= most * LEAST, "{each} ms, at {now} ms");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_thin_path_carries_two_pieces_at_a_time() {
        let pieces = InFlight::default();
        pieces.sent(1);
        pieces.taken(1);
        pieces.sent(1);
        tokio::time::advance(2 * THIN_PATH_DELAY).await;
        pieces.taken(2);
        pieces.sent(weight_of_piece(usize::MAX));
        assert!(pieces.have_room(), "one large value leaves room for other tables");
        pieces.sent(1);
        assert!(!pieces.have_room());
    }

    #[tokio::test(start_paused = true)]
    async fn a_window_that_makes_others_wait_shrinks_but_never_closes() {
        let pieces = InFlight::default();
        pieces.sent(1);
        pieces.taken(1);
        pieces.flow.lock().window = 2 * LEAST;
        for piece in 2..=7 {
            pieces.sent(1);
            tokio::time::advance(9 * DELAY).await;
            pieces.taken(piece);
        }
        pieces.sent(LEAST - 1);
        assert!(pieces.have_room());
        pieces.sent(1);
        assert!(!pieces.have_room());
    }

    #[test]
    fn a_large_piece_is_waited_for_in_proportion() {
        let throttle = Throttle::new(1_000_000);
        assert_eq!(throttle.wait(), None);
        throttle.spend(2_000_000);
        let wait = throttle.wait().expect("two seconds' worth was sent");
        assert!(wait > Duration::from_secs(1) && wait <= Duration::from_secs(2));
    }
}
