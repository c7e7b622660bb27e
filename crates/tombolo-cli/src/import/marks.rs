//! The times at which the source was at the offsets of its stream of writes.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use super::source::{Source, StreamPosition};

/// Time between two questions to the source.
const POSITION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The answers of the source, which is asked until this is dropped.
pub(super) struct PositionTracker {
    replies: Receiver<Option<(StreamPosition, Instant)>>,
    /// The marks beyond the applied offset, each with the moment of its arrival.
    ahead: VecDeque<(StreamPosition, Instant)>,
    /// The source's time before all writes that are not yet applied, or 0.
    pub(super) time: u64,
    /// True unless the last question has failed.
    pub(super) is_responding: bool,
}

impl PositionTracker {
    pub(super) fn start(mut source: Source) -> PositionTracker {
        let (sender, replies) = channel();
        thread::spawn(move || {
            while sender
                .send(source.position().ok().map(|position| (position, Instant::now())))
                .is_ok()
            {
                thread::sleep(POSITION_POLL_INTERVAL);
            }
        });
        PositionTracker { replies, ahead: VecDeque::new(), time: 0, is_responding: true }
    }

    /// Takes in new answers, and passes the marks up to `applied`.
    pub(super) fn advance(&mut self, applied: u64) {
        for reply in self.replies.try_iter() {
            self.is_responding = reply.is_some();
            self.ahead.extend(reply);
        }
        while let Some((position, _)) =
            self.ahead.front().filter(|(position, _)| position.offset <= applied)
        {
            self.time = position.time;
            self.ahead.pop_front();
        }
    }

    /// The greatest offset that the source has named, unless it is applied.
    pub(super) fn end(&self) -> Option<u64> {
        self.ahead.back().map(|(position, _)| position.offset)
    }

    /// The least age of the oldest write that is not yet applied.
    pub(super) fn lag(&self) -> Duration {
        self.ahead.front().map(|(_, at)| at.elapsed()).unwrap_or_default()
    }
}
