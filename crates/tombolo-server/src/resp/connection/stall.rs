//! Time limit for clients that do not read their replies, or do not finish a request.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum number of bytes to transfer within the time limit. Otherwise a client could hold a large
/// buffer for ever by trickling single bytes.
const PROGRESS: usize = 64 * 1024;

/// Deadline of a transfer. It restarts whenever [`PROGRESS`] bytes have been transferred.
#[derive(Default)]
pub(crate) struct Stall {
    moved: usize,
    deadline: Option<Instant>,
}

impl Stall {
    pub(crate) fn moved(&mut self, bytes: usize) {
        self.moved += bytes;
        if self.moved >= PROGRESS {
            // Enough progress was made, so restart the time limit.
            *self = Stall::default();
        }
    }

    /// The time at which the transfer has failed, unless more bytes move.
    pub(crate) fn deadline(&mut self, limit: Duration) -> Instant {
        *self.deadline.get_or_insert_with(|| Instant::now() + limit)
    }
}

#[cfg(test)]
mod tests {
    use super::{PROGRESS, Stall};
    use std::time::Duration;

    #[test]
    fn only_progress_puts_the_deadline_off() {
        let limit = Duration::from_secs(60);
        let mut stall = Stall::default();
        let first = stall.deadline(limit);
        stall.moved(PROGRESS - 1);
        assert_eq!(stall.deadline(2 * limit), first);
        stall.moved(1);
        assert!(stall.deadline(2 * limit) > first);
    }
}
