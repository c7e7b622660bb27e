//! Flow control for the pieces of syncs that are on their way to a peer.
//!
//! All bytes that wait between two nodes, mostly in their sockets, delay the ops behind them. A
//! writer waits until the peer has taken in every piece that was sent before its op. So the peer
//! reports how much it has taken in, and the window allows only as much as it takes in within a few
//! milliseconds. The window is thus small on a short path, and reaches the path's capacity on a
//! long one. There, the delay that is allowed and the growth follow the round trip.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Initial size of the window, in bytes. It is also the smallest size, except on a thin path.
const LEAST: u64 = 128 * 1024;

/// Size of the window on a thin path, in bytes: two ordinary pieces, so that the path stays busy.
///
/// At 400 KB/s, a window of [`LEAST`] bytes delays every other message by 0.4 s in each direction.
/// The election of a leader takes several round trips, and would stop writers for seconds.
const THIN_PATH_WINDOW: u64 = LEAST / 2;

/// Extra delay above which a path is too thin for a window of [`LEAST`] bytes.
const THIN_PATH_DELAY: Duration = Duration::from_millis(100);

/// Largest size of the window, in bytes.
const MOST: u64 = 8 * 1024 * 1024;

/// Extra delay, relative to the fastest piece, above which a piece counts as having been queued. On
/// a long path, whose delay varies more, it is a quarter of the round trip.
const DELAY: Duration = Duration::from_millis(2);

/// Time for which the fastest piece serves as the baseline. The path may become slower, so the
/// baseline is then measured again, once the window is at its smallest. With a larger one, the new
/// baseline would contain the window's own queue, and allow a longer one.
const REMEMBERED: Duration = Duration::from_secs(10);

/// Growth of the window, in bytes, for each piece that was not delayed. If the piece was as fast as
/// any on the link, it is repeated for each [`STEP`] of the round trip, up to [`STEPS`] times.
const GROWTH: u64 = 16 * 1024;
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
    /// The value of `sent` when the window was last full.
    full_at: u64,
    shrunk: Instant,
    /// Time that the fastest piece of all took.
    round_trip: Duration,
    /// Time that the fastest piece of a period took, and the start of that period.
    least: (Duration, Instant),
    /// Pieces that the peer has not taken in yet: the value of `sent` after each, and the time of
    /// sending.
    ends: VecDeque<(u64, Instant)>,
}

impl Default for InFlight {
    fn default() -> InFlight {
        let least = (Duration::MAX, Instant::now());
        let flow = Flow {
            sent: 0,
            taken: 0,
            window: LEAST,
            full_at: 0,
            shrunk: least.1,
            round_trip: Duration::MAX,
            least,
            ends: VecDeque::new(),
        };
        InFlight { flow: Mutex::new(flow) }
    }
}

impl Flow {
    /// One piece never fills the window, so that it leaves room for the sync of another table.
    fn is_full(&self) -> bool {
        self.ends.len() > 1 && self.sent.saturating_sub(self.taken) >= self.window
    }

    /// Notes that a piece `took` a time. Returns the baseline.
    fn measure(&mut self, took: Duration) -> Duration {
        let (least, since) = &mut self.least;
        if since.elapsed() > REMEMBERED && self.window <= LEAST {
            *least = took;
            *since = Instant::now();
        }
        *least = took.min(*least);
        self.round_trip = took.min(self.round_trip);
        *least
    }

    /// Adapts the window to the newest of some `pieces`, which ends at `end` and `took` a time.
    fn adapt(&mut self, pieces: u64, end: u64, took: Duration) {
        let baseline = self.measure(took);
        let allowed = DELAY.max(self.round_trip / 4);
        let has_waited = took > baseline + allowed;
        // The pieces of the next round trip still show the old window.
        if has_waited && self.shrunk.elapsed() >= baseline {
            // An oversized window delays writers, while a small one only slows the sync.
            if self.window > LEAST {
                self.window = (self.window / 8 * 7).max(LEAST);
            } else if took > baseline + THIN_PATH_DELAY.max(self.round_trip) {
                self.window = THIN_PATH_WINDOW;
            }
            self.shrunk = Instant::now();
        }
        // Only a full window grows: otherwise the window was not the limit.
        if !has_waited && end <= self.full_at {
            let most = if took <= self.round_trip + allowed { STEPS } else { 1 };
            let steps = (self.round_trip.div_duration_f32(STEP) as u32).clamp(1, most);
            self.window = (self.window + pieces * u64::from(steps) * GROWTH).min(MOST);
        }
    }
}

impl InFlight {
    /// Returns true if another piece may be sent.
    pub(crate) fn have_room(&self) -> bool {
        !self.flow.lock().is_full()
    }

    /// Notes that a piece of `bytes` bytes was sent.
    pub(crate) fn sent(&self, bytes: u64) {
        let mut flow = self.flow.lock();
        flow.sent += bytes;
        let end = flow.sent;
        flow.ends.push_back((end, Instant::now()));
        if flow.is_full() {
            flow.full_at = end;
        }
    }

    /// Notes that the peer has taken in `bytes` bytes since the link came up. Returns true if that
    /// makes room in a full window.
    pub(crate) fn taken(&self, bytes: u64) -> bool {
        let mut flow = self.flow.lock();
        let was_full = flow.is_full();
        flow.taken = flow.taken.max(bytes);
        // One report may cover several pieces. The newest of them shows the present delay.
        let pieces = flow.ends.partition_point(|(end, _)| *end <= bytes);
        let newest = flow.ends.drain(..pieces).next_back();
        if let Some((end, sent)) = newest {
            flow.adapt(pieces as u64, end, sent.elapsed());
        }
        was_full && !flow.is_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn a_window_that_makes_others_wait_shrinks_but_never_closes() {
        let pieces = InFlight::default();
        pieces.sent(1);
        pieces.taken(1);
        pieces.flow.lock().window = 2 * LEAST;
        for piece in 2..=7 {
            pieces.sent(1);
            std::thread::sleep(9 * DELAY);
            pieces.taken(piece);
        }
        pieces.sent(LEAST - 1);
        assert!(pieces.have_room());
        pieces.sent(1);
        assert!(!pieces.have_room());
    }
}
