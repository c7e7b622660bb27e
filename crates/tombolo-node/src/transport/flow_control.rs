//! Keeps syncs from delaying other traffic on the data connection.
//!
//! A sync response is sent in *pieces*: its `Chunk` messages, and the final `End`. Suppose that
//! node A sends a table of 1 GB to node B as fast as TCP allows. Megabytes then wait in the
//! sockets. A client's write on A is queued behind them, and is not acknowledged until B has
//! processed all those pieces.
//!
//! So B reports how many bytes of pieces it has processed, and A limits the unprocessed bytes with
//! a [`PieceWindow`]. As in TCP Vegas, the window follows the delay. The *baseline* is the time
//! that the fastest recent piece took from its sending until B's report. A full window grows while
//! pieces take about as long as the baseline, and shrinks when they take longer. The window thus
//! stays small in a LAN, and reaches the bandwidth-delay product between distant sites.
//!
//! A *thin path* has too little bandwidth even for the initial window. At 400 KB/s, 128 KiB delay
//! every other message by 0.3 s in each direction. The election of a leader takes about six round
//! trips, and would stop writers for seconds. On such a path, the window is the measured rate
//! multiplied by the baseline plus [`THIN_PATH_DELAY`]. The pieces shrink with the window.
//!
//! Invariant: the window stays between [`MIN_WINDOW`] and [`MAX_WINDOW`], so a sync never stops.
//!
//! Independently of the window, a [`Throttle`] enforces the operator's bandwidth limit for syncs.

use crate::timeouts::{
    BASELINE_EXPIRY, MAX_BURST_TIME, MIN_ALLOWED_DELAY, ROUND_TRIP_PER_STEP, THIN_PATH_DELAY,
};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::SyncWindow;

/// The bytes of sync data that may be in flight on a new link. The window shrinks below this only
/// if the network path is too slow for it.
const INITIAL_WINDOW: u64 = 128 * 1024;

/// The smallest size of the *window*, the bytes of sync data that may be in flight. It is meant for
/// a very slow network path.
const MIN_WINDOW: u64 = 16 * 1024;

/// If only few bytes of sync data may be in flight (a small *window*), they are divided into this
/// many chunks. With fewer and larger chunks, the network path would often be idle.
const PIECES_PER_WINDOW: u64 = 4;

/// Bytes by which small sync responses together may exceed the limit on sync data in flight (the
/// *window*), so that they need not wait for a large sync.
const SMALL_RESPONSE_RESERVE: u64 = INITIAL_WINDOW;

/// The largest size of the *window*, the bytes of sync data that may be in flight.
const MAX_WINDOW: u64 = 8 * 1024 * 1024;

const MAX_GROWTH_STEPS: u32 = 6;

/// Returns the *weight* of a sync message of `length` bytes: the bytes that it occupies in the flow
/// control window. The sender and the receiver must count alike.
///
/// A chunk with one large value counts for less than its length. It is sent in fragments, so it
/// does not delay other tables, and it must not keep their syncs out of the window.
pub(crate) fn weight_of_piece(length: usize) -> u64 {
    (length as u64).min(INITIAL_WINDOW / 2)
}

/// The congestion window for sync responses on one link. It limits the bytes of *pieces* (`Chunk`
/// and `End` messages) that the peer has not processed yet. The syncs of all tables share it.
pub(crate) struct PieceWindow {
    state: Mutex<WindowState>,
}

struct WindowState {
    /// `sent` is the total of [`weight_of_piece`] for the pieces that this node has sent since the
    /// link came up. `processed` is the same for the pieces that the peer has processed.
    sent: u64,
    processed: u64,
    window: u64,
    /// The bytes in flight that do not count against the window. See
    /// [`PieceWindow::set_backlogged_syncs`].
    exempt: u64,
    /// The value of `sent` when the window was last full.
    full_at: u64,
    shrunk: Instant,
    /// The time that the fastest sync message ever took from its sending until the peer reported it
    /// as processed.
    round_trip: Duration,
    /// The shortest time that a sync message has recently taken from its sending until the peer
    /// reported it as processed, and the moment since which that minimum is taken. A slower message
    /// has probably waited in a queue. See [`BASELINE_EXPIRY`].
    baseline: (Duration, Instant),
    /// The pieces that the peer has not processed yet, oldest first.
    pieces: VecDeque<SentPiece>,
}

/// One message of a sync response (a *piece*) that the peer has not processed yet.
struct SentPiece {
    /// The value of [`WindowState::sent`] after the piece.
    end: u64,
    /// The unprocessed bytes at the time when the piece was sent, including the piece.
    in_flight: u64,
    sent_at: Instant,
}

impl Default for PieceWindow {
    fn default() -> PieceWindow {
        let baseline = (Duration::MAX, Instant::now());
        let state = WindowState {
            sent: 0,
            processed: 0,
            window: INITIAL_WINDOW,
            exempt: 0,
            full_at: 0,
            shrunk: baseline.1,
            round_trip: Duration::MAX,
            baseline,
            pieces: VecDeque::new(),
        };
        PieceWindow { state: Mutex::new(state) }
    }
}

impl PieceWindow {
    /// Returns whether the limit on sync data in flight (the *window*) is reached, and the size for
    /// the next message of a sync response. Returns `None` if even [`SMALL_RESPONSE_RESERVE`] is
    /// used up, so that no such message may be sent.
    pub(crate) fn window(&self) -> Option<SyncWindow> {
        let state = self.state.lock();
        let chunk_bytes = (state.window / PIECES_PER_WINDOW) as usize;
        let has_reserve = state.in_flight() < state.window + state.exempt + SMALL_RESPONSE_RESERVE;
        has_reserve.then_some(SyncWindow { is_full: state.is_full(), chunk_bytes })
    }

    /// Sets the number of syncs that have a long backlog in the send queue, usually because of one
    /// large value each. The window is enlarged by one piece for each of these syncs. Otherwise two
    /// values of 10 MB would fill the window, and stop the syncs of all other tables until both had
    /// arrived.
    pub(crate) fn set_backlogged_syncs(&self, count: usize) {
        self.state.lock().exempt = count as u64 * weight_of_piece(usize::MAX);
    }

    /// Records that a piece of a sync response was sent. `bytes` is its [`weight_of_piece`].
    pub(crate) fn note_sent(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.sent += bytes;
        let end = state.sent;
        let in_flight = state.in_flight();
        state.pieces.push_back(SentPiece { end, in_flight, sent_at: Instant::now() });
        if state.is_full() {
            state.full_at = end;
        }
    }

    /// Records the peer's report that it has processed `bytes` in total. Returns true if the window
    /// was full, and is now open again.
    pub(crate) fn note_processed(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        let was_full = state.is_full();
        let before = state.in_flight();
        state.processed = state.processed.max(bytes);
        let covered = before - state.in_flight();
        // One report may cover several pieces. The newest of them shows the present delay.
        let count = state.pieces.partition_point(|piece| piece.end <= bytes);
        let newest = state.pieces.drain(..count).next_back();
        if let Some(newest) = newest {
            state.adapt(covered, &newest);
        }
        was_full && !state.is_full()
    }
}

impl WindowState {
    fn in_flight(&self) -> u64 {
        self.sent.saturating_sub(self.processed)
    }

    /// Returns true if the limit on sync data in flight is reached. A single message never reaches
    /// it, so that the sync of another table can always start.
    fn is_full(&self) -> bool {
        self.pieces.len() > 1 && self.in_flight() >= self.window + self.exempt
    }

    /// Returns by how much a sync message may be slower than the fastest recent one. A slower
    /// message is assumed to have waited in a queue on the network path.
    fn allowed_delay(&self) -> Duration {
        MIN_ALLOWED_DELAY.max(self.round_trip / 4)
    }

    /// Records that a sync message `took` this long from its sending until the peer reported it as
    /// processed. Returns the *baseline*, which is the shortest such time of late.
    fn measure(&mut self, took: Duration) -> Duration {
        self.round_trip = took.min(self.round_trip);
        if self.baseline.1.elapsed() > BASELINE_EXPIRY && self.window <= INITIAL_WINDOW {
            // The baseline, the shortest recent delay, is about to be measured anew. If this
            // message has waited in a queue, shrink the window to drain the queue, as BBR's
            // ProbeRTT does. Otherwise the wait would become part of the new baseline.
            if took.saturating_sub(self.baseline.0) > self.allowed_delay() {
                self.window = MIN_WINDOW;
            }
            self.baseline = (took, Instant::now());
        }
        self.baseline.0 = took.min(self.baseline.0);
        self.baseline.0
    }

    /// Grows or shrinks the window after the receiver has reported that it has processed `bytes`
    /// further bytes. `newest` is the last of the processed pieces, and its delay decides the
    /// direction.
    fn adapt(&mut self, bytes: u64, newest: &SentPiece) {
        let took = newest.sent_at.elapsed();
        let baseline = self.measure(took);
        // Ignore a message that was sent before the baseline, the shortest recent delay, was last
        // reset. That message may have set the baseline itself, so comparing the two would never
        // show a queue.
        if newest.sent_at < self.baseline.1 {
            return;
        }
        if self.window <= INITIAL_WINDOW {
            self.follow_rate(newest.in_flight, took, baseline);
        }
        let allowed = self.allowed_delay();
        let has_waited = took > baseline + allowed;
        // Shrink at most once in a round trip, because the pieces in flight still show the delay of
        // the old window.
        if has_waited && self.window > INITIAL_WINDOW && self.shrunk.elapsed() >= baseline {
            // An oversized window delays writers, while a small one only slows the sync.
            self.window = (self.window / 8 * 7).max(INITIAL_WINDOW);
            self.shrunk = Instant::now();
        }
        // Grow the window only if it was full. Otherwise it has not limited the sync, and nothing
        // shows that the path can carry more.
        if !has_waited && self.window >= INITIAL_WINDOW && newest.end <= self.full_at {
            let max_steps = if took <= self.round_trip + allowed { MAX_GROWTH_STEPS } else { 1 };
            let steps =
                (self.round_trip.div_duration_f32(ROUND_TRIP_PER_STEP) as u32).clamp(1, max_steps);
            self.window = (self.window + bytes / 2 * u64::from(steps)).min(MAX_WINDOW);
        }
    }

    /// Sizes the window for a slow network path, from the observation that `in_flight` bytes `took`
    /// this long. The window becomes what the path carries in the `baseline`, the shortest recent
    /// delay, plus the allowed delay, but at most [`INITIAL_WINDOW`].
    fn follow_rate(&mut self, in_flight: u64, took: Duration, baseline: Duration) {
        let target = baseline + THIN_PATH_DELAY.max(self.round_trip / 2);
        let fitting = in_flight as f64 * target.div_duration_f64(took);
        let fitting = (fitting as u64).clamp(MIN_WINDOW, INITIAL_WINDOW);
        // Only a late piece shrinks the window. If few bytes were in flight and arrived in time,
        // the estimate is small, but nothing shows that more bytes would be late.
        self.window =
            if took > target { fitting.min(self.window) } else { fitting.max(self.window) };
    }
}

/// A token bucket that limits the syncs to all peers together to `rate` bytes a second.
pub(crate) struct Throttle {
    rate: u64,
    tokens: Mutex<TokenBucket>,
}

struct TokenBucket {
    /// Bytes that may be sent now; negative after a piece that exceeded the budget.
    bytes: f64,
    at: Instant,
}

impl Throttle {
    pub(crate) fn new(rate: u64) -> Throttle {
        Throttle { rate, tokens: Mutex::new(TokenBucket { bytes: 0.0, at: Instant::now() }) }
    }

    /// Returns the time to wait before the next piece, or `None` if it may be sent now.
    pub(crate) fn wait(&self) -> Option<Duration> {
        let mut tokens = self.tokens.lock();
        // Treat a rate of 0 as 1, because a `Duration` cannot hold an infinite wait.
        let rate = self.rate.max(1) as f64;
        let gained = tokens.at.elapsed().as_secs_f64() * rate;
        tokens.at = Instant::now();
        tokens.bytes = (tokens.bytes + gained).min(MAX_BURST_TIME.as_secs_f64() * rate);
        (tokens.bytes < 0.0).then(|| Duration::from_secs_f64(-tokens.bytes / rate))
    }

    /// Records that `bytes` bytes were sent.
    pub(crate) fn spend(&self, bytes: usize) {
        self.tokens.lock().bytes -= bytes as f64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl PieceWindow {
        fn is_open(&self) -> bool {
            self.window().is_some_and(|window| !window.is_full)
        }
    }

    /// Sends a sync over a path for a minute. Returns the longest time that a piece has waited for
    /// the path after the first two seconds, and the share of the time in which the path was busy.
    async fn long_sync(bytes_per_second: u64, round_trip: Duration) -> (Duration, f64) {
        let pieces = PieceWindow::default();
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
                pieces.note_sent(bytes);
                sent += bytes;
                if began.elapsed() > Duration::from_secs(2) {
                    longest_wait = longest_wait.max(free_at - Instant::now());
                }
                let transmission = Duration::from_micros(bytes * 1_000_000 / bytes_per_second);
                free_at = free_at.max(Instant::now()) + transmission;
                arrivals.push_back((free_at + round_trip, sent));
            }
            let (arrives, processed) = arrivals.pop_front().unwrap();
            tokio::time::advance(arrives - Instant::now()).await;
            pieces.note_processed(processed);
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
        let pieces = PieceWindow::default();
        (0..2).for_each(|_| pieces.note_sent(INITIAL_WINDOW / 2));
        assert!(pieces.window().is_some_and(|window| window.is_full));
        pieces.note_sent(SMALL_RESPONSE_RESERVE);
        assert_eq!(pieces.window(), None);
    }

    #[test]
    fn acknowledged_bytes_free_the_window_and_prompt_ones_enlarge_it() {
        let pieces = PieceWindow::default();
        for _ in 0..4 {
            assert!(pieces.is_open());
            pieces.note_sent(INITIAL_WINDOW / 4);
        }
        assert!(!pieces.is_open());
        assert!(!pieces.note_processed(0));
        assert!(pieces.note_processed(INITIAL_WINDOW / 2));
        pieces.note_sent(INITIAL_WINDOW / 2);
        assert!(pieces.is_open(), "the window has grown");
        assert!(!pieces.note_processed(u64::MAX), "the window was open before");
        assert!(pieces.is_open());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_path_with_jitter_is_filled_within_a_few_round_trips() {
        let pieces = PieceWindow::default();
        let piece = INITIAL_WINDOW / 4;
        let mut sent = 0;
        for jitter in [0, 9, 4, 10] {
            let processed = sent;
            while pieces.is_open() {
                pieces.note_sent(piece);
                sent += 1;
            }
            tokio::time::advance(Duration::from_millis(80 + jitter)).await;
            (processed + 1..=sent).for_each(|count| _ = pieces.note_processed(count * piece));
        }
        assert_eq!(pieces.state.lock().window, MAX_WINDOW);
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_before_a_thin_path_does_not_grow_in_a_long_sync() {
        // Each case has the round trip and a piece's transmission time in milliseconds, and the
        // largest allowed window as a multiple of the initial one.
        for (round_trip, each, max_windows) in [(1, 3, 4), (100, 26, 8), (100, 260, 4)] {
            let pieces = PieceWindow::default();
            let mut arrivals = VecDeque::new();
            let mut now = 0;
            let mut free_at = 0;
            let mut processed = 0;
            while now < 120_000 {
                while pieces.is_open() {
                    pieces.note_sent(INITIAL_WINDOW / 4);
                    free_at = free_at.max(now) + each;
                    arrivals.push_back(free_at + round_trip);
                }
                let next = arrivals.pop_front().unwrap();
                tokio::time::advance(Duration::from_millis(next - now)).await;
                now = next;
                processed += INITIAL_WINDOW / 4;
                pieces.note_processed(processed);
                assert!(
                    pieces.state.lock().window <= max_windows * INITIAL_WINDOW,
                    "{each} ms, at {now} ms"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_thin_path_carries_two_pieces_at_a_time() {
        let pieces = PieceWindow::default();
        pieces.note_sent(1);
        pieces.note_processed(1);
        pieces.note_sent(1);
        tokio::time::advance(2 * THIN_PATH_DELAY).await;
        pieces.note_processed(2);
        pieces.note_sent(weight_of_piece(usize::MAX));
        assert!(pieces.is_open(), "one large value does not block other tables");
        pieces.note_sent(1);
        assert!(!pieces.is_open());
    }

    #[tokio::test(start_paused = true)]
    async fn a_window_that_makes_others_wait_shrinks_but_never_closes() {
        let pieces = PieceWindow::default();
        pieces.note_sent(1);
        pieces.note_processed(1);
        pieces.state.lock().window = 2 * INITIAL_WINDOW;
        for piece in 2..=7 {
            pieces.note_sent(1);
            tokio::time::advance(9 * MIN_ALLOWED_DELAY).await;
            pieces.note_processed(piece);
        }
        pieces.note_sent(INITIAL_WINDOW - 1);
        assert!(pieces.is_open());
        pieces.note_sent(1);
        assert!(!pieces.is_open());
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
