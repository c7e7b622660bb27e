//! Time limit for clients that do not read their replies, or do not finish a request.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum number of bytes to transfer within the time limit. Otherwise a client could hold a large
/// buffer for ever by trickling single bytes.
const MIN_PROGRESS_BYTES: usize = 64 * 1024;

/// Deadline of a transfer. It restarts whenever [`MIN_PROGRESS_BYTES`] bytes have been transferred.
#[derive(Default)]
pub(crate) struct StallTimer {
    moved: usize,
    deadline: Option<Instant>,
}

impl StallTimer {
    pub(crate) fn moved(&mut self, bytes: usize) {
        self.moved += bytes;
        if self.moved >= MIN_PROGRESS_BYTES {
            // Enough progress was made, so restart the time limit.
            *self = StallTimer::default();
        }
    }

    /// The time at which the transfer has failed, unless more bytes move.
    pub(crate) fn deadline(&mut self, limit: Duration) -> Instant {
        *self.deadline.get_or_insert_with(|| Instant::now() + limit)
    }
}

#[cfg(test)]
mod tests {
    use super::{MIN_PROGRESS_BYTES, StallTimer};
    use std::time::Duration;

    #[test]
    fn only_progress_puts_the_deadline_off() {
        let limit = Duration::from_secs(60);
        let mut stall = StallTimer::default();
        let first = stall.deadline(limit);
        stall.moved(MIN_PROGRESS_BYTES - 1);
        assert_eq!(stall.deadline(2 * limit), first);
        stall.moved(1);
        assert!(stall.deadline(2 * limit) > first);
    }
}
