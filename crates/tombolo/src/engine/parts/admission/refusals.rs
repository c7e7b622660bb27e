//! Links that were refused, for the status and the log.

use parking_lot::Mutex;
use std::collections::VecDeque;
use tombolo_status::Refusal as RefusalStatus;

/// Milliseconds after which a repeated refusal is logged again.
const LOG_AGAIN: u64 = 30_000;

/// Maximum number of refusals logged within [`LOG_AGAIN`]. A stranger can give another name with
/// every connection, and must not fill the disk with the log.
const LOGGED: usize = 20;

/// Number of refusals that are kept for the status.
const KEPT: usize = 32;

/// The newest refusals.
#[derive(Default)]
pub(super) struct Refusals(Mutex<Newest>);

#[derive(Default)]
struct Newest {
    /// Each refusal with the time at which it was logged.
    refusals: VecDeque<(RefusalStatus, u64)>,
    /// The times of the last [`LOGGED`] log lines.
    lines: VecDeque<u64>,
}

/// Decision about the log line of a refusal.
#[derive(PartialEq, Eq, Debug)]
enum Line {
    Refusal,
    /// Log that there are too many refusals, and then stop logging them for a while.
    Many,
    Nothing,
}

impl Refusals {
    /// Returns the newest refusals, the latest last.
    pub(super) fn all(&self) -> Vec<RefusalStatus> {
        self.0.lock().refusals.iter().map(|(refusal, _)| refusal.clone()).collect()
    }

    /// Keeps a refusal for the status, and logs it unless it repeats a recent one, or there are too
    /// many.
    pub(super) fn add(&self, refusal: RefusalStatus) {
        let RefusalStatus { peer, reason, .. } = refusal.clone();
        match self.0.lock().add(refusal) {
            Line::Refusal => tracing::warn!(peer, "{reason}"),
            Line::Many => tracing::warn!(
                "{LOGGED} different connections were refused within {} s; for a while, further \
                 refusals appear only in the status, and not in the log",
                LOG_AGAIN / 1000
            ),
            Line::Nothing => {}
        }
    }
}

impl Newest {
    fn add(&mut self, refusal: RefusalStatus) -> Line {
        let at = crate::clock::millis_at(refusal.at).0;
        let repeated = self.refusals.iter().position(|(known, _)| is_same(known, &refusal));
        // Remove the earlier entry. The refusal is added again below, since the newest must come
        // last.
        let repeated = repeated.and_then(|index| self.refusals.remove(index));
        let (line, logged) = match repeated {
            Some((_, logged)) if at.saturating_sub(logged) < LOG_AGAIN => (Line::Nothing, logged),
            _ => (self.line(at), at),
        };
        self.refusals.push_back((refusal, logged));
        if self.refusals.len() > KEPT {
            self.refusals.pop_front();
        }
        line
    }

    /// Decides if a new refusal gets a line in the log.
    fn line(&mut self, at: u64) -> Line {
        self.lines.retain(|logged| at.saturating_sub(*logged) < LOG_AGAIN);
        if self.lines.len() > LOGGED {
            return Line::Nothing;
        }
        self.lines.push_back(at);
        if self.lines.len() > LOGGED { Line::Many } else { Line::Refusal }
    }
}

/// True if two refusals differ only in digits: ports, times and ages change with every attempt.
fn is_same(one: &RefusalStatus, other: &RefusalStatus) -> bool {
    let gist = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    gist(&one.peer) == gist(&other.peer) && gist(&one.reason) == gist(&other.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(at: u64, reason: &str) -> RefusalStatus {
        let peer = format!("10.0.0.1:{at}");
        RefusalStatus {
            at: crate::clock::moment(tombolo_core::Millis(at)),
            peer,
            reason: reason.to_owned(),
        }
    }

    #[test]
    fn a_repeated_refusal_is_logged_again_after_a_while() {
        let mut newest = Newest::default();
        assert_eq!(newest.add(refusal(1_000, "other secret")), Line::Refusal);
        assert_eq!(newest.add(refusal(2_000, "other secret")), Line::Nothing);
        assert_eq!(newest.add(refusal(2_000, "other cluster")), Line::Refusal);
        assert_eq!(newest.add(refusal(1_000 + LOG_AGAIN, "other secret")), Line::Refusal);
        assert_eq!(newest.refusals.len(), 2);
    }

    #[test]
    fn made_up_names_do_not_fill_the_log() {
        let mut newest = Newest::default();
        // Words, because digits do not make a difference.
        let name = |n: usize| "x".repeat(n);
        let lines: Vec<Line> = (0..300).map(|n| newest.add(refusal(1_000, &name(n)))).collect();
        assert!(lines[..LOGGED].iter().all(|line| *line == Line::Refusal));
        assert_eq!(lines[LOGGED], Line::Many);
        assert!(lines[LOGGED + 1..].iter().all(|line| *line == Line::Nothing));
        assert_eq!(newest.refusals.len(), KEPT);
        assert_eq!(newest.add(refusal(1_000 + LOG_AGAIN, "later")), Line::Refusal);
    }
}
