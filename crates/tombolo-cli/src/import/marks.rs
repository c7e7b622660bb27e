//! The times at which the source was at the offsets of its stream of writes.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use super::source::{Mark, Source};

/// Time between two questions to the source.
const INTERVAL: Duration = Duration::from_millis(100);

/// The answers of the source, which is asked until this is dropped.
pub(super) struct Marks {
    answers: Receiver<Option<(Mark, Instant)>>,
    /// The marks beyond the applied offset, each with the moment of its arrival.
    ahead: VecDeque<(Mark, Instant)>,
    /// The source's time before all writes that are not yet applied, or 0.
    pub(super) time: u64,
    /// True unless the last question has failed.
    pub(super) is_answered: bool,
}

impl Marks {
    pub(super) fn start(mut source: Source) -> Marks {
        let (sender, answers) = channel();
        thread::spawn(move || {
            while sender.send(source.mark().ok().map(|mark| (mark, Instant::now()))).is_ok() {
                thread::sleep(INTERVAL);
            }
        });
        Marks { answers, ahead: VecDeque::new(), time: 0, is_answered: true }
    }

    /// Takes in new answers, and passes the marks up to `applied`.
    pub(super) fn advance(&mut self, applied: u64) {
        for answer in self.answers.try_iter() {
            self.is_answered = answer.is_some();
            self.ahead.extend(answer);
        }
        while let Some((mark, _)) = self.ahead.front().filter(|(mark, _)| mark.offset <= applied) {
            self.time = mark.time;
            self.ahead.pop_front();
        }
    }

    /// The greatest offset that the source has named, unless it is applied.
    pub(super) fn end(&self) -> Option<u64> {
        self.ahead.back().map(|(mark, _)| mark.offset)
    }

    /// The least age of the oldest write that is not yet applied.
    pub(super) fn lag(&self) -> Duration {
        self.ahead.front().map(|(_, at)| at.elapsed()).unwrap_or_default()
    }
}
