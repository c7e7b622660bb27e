//! The alterations of a table, and its earlier declarations.

use super::TableConfig;
use crate::id::mix;
use alloc::string::ToString;
use alloc::vec::Vec;

/// The history of a table's declaration, epoch by epoch.
///
/// Every event carries the epoch it was written in, and the rules of that epoch judge it: so all
/// nodes switch at the same place in the history, although they hear of an alteration at different
/// times.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfigHistory {
    past: Vec<PastConfig>,
    /// True once a program has been told that this declaration is in effect.
    settled: bool,
}

/// An earlier declaration of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PastConfig {
    /// A hash of the declaration.
    pub config: u64,
    /// True if the policy of that declaration was `last_writer_wins`.
    pub last_writer_wins: bool,
}

impl ConfigHistory {
    /// Maximum number of alterations of one table.
    pub const MAX_ALTERATIONS: usize = 255;

    /// Builds the history from earlier declarations, oldest first. Returns `None` if there are too
    /// many. For `settled`, see [`ConfigHistory::is_settled`].
    pub fn from_past(past: Vec<PastConfig>, settled: bool) -> Option<ConfigHistory> {
        (past.len() <= ConfigHistory::MAX_ALTERATIONS).then_some(ConfigHistory { past, settled })
    }

    /// True if the table has been open for writes under this declaration on some node. A
    /// declaration that was never in use loses against one that was.
    pub fn is_settled(&self) -> bool {
        self.settled
    }

    /// Marks the declaration as in use.
    pub(crate) fn settle(&mut self) {
        self.settled = true;
    }

    /// The earlier declarations, oldest first.
    pub fn past(&self) -> &[PastConfig] {
        &self.past
    }

    /// The number of the current epoch.
    #[inline]
    pub fn current(&self) -> u8 {
        // `from_past` accepts at most 255 declarations, so the number fits.
        self.past.len() as u8
    }

    /// The history after the declaration `old` is altered; `None` if the limit of alterations is
    /// reached.
    pub fn after(&self, old: &TableConfig) -> Option<ConfigHistory> {
        let mut past = self.past.clone();
        past.push(PastConfig {
            config: hash_of(old),
            last_writer_wins: old.policy.is_last_writer_wins(),
        });
        // The new declaration is settled at once, because the program that alters the table gets a
        // confirmation and will rely on it.
        ConfigHistory::from_past(past, true)
    }

    /// Returns true if the table had this declaration in an earlier epoch.
    pub fn contains_config(&self, config: &TableConfig) -> bool {
        let hash = hash_of(config);
        self.past.iter().any(|past| past.config == hash)
    }

    /// Returns true if the last writer won in any epoch from `first` to `last`. `now` gives the
    /// answer for the current epoch. Epochs that this node does not know yet count as keeping
    /// siblings.
    ///
    /// If the last writer won in one of these epochs, an event removes the older events of the
    /// range. That holds also if the event's own epoch keeps siblings: the write that it replaced
    /// would have removed them, and is no longer there to do so.
    pub fn last_writer_won(&self, first: u8, last: u8, now: bool) -> bool {
        (usize::from(first)..=usize::from(last)).any(|config_version| {
            match self.past.get(config_version) {
                Some(past) => past.last_writer_wins,
                None => config_version == self.past.len() && now,
            }
        })
    }

    /// Returns true if the declaration `mine` wins over `theirs`. A declaration in use beats one
    /// that was never used. Then the number of alterations decides. Then a time to live beats none,
    /// and a longer one a shorter. Last comes a hash. So all nodes pick the same one.
    pub fn wins_over(
        &self,
        mine: &TableConfig,
        other: &ConfigHistory,
        theirs: &TableConfig,
    ) -> bool {
        let rank = |history: &ConfigHistory, config: &TableConfig| {
            (history.settled, history.past.len(), config.ttl, hash_of(config))
        };
        rank(self, mine) > rank(other, theirs)
    }
}

/// A hash of the text of a declaration, the same on every node.
fn hash_of(config: &TableConfig) -> u64 {
    let text = config.to_string();
    text.bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::declaration::Policy;

    fn declared(policy: Policy) -> TableConfig {
        TableConfig { policy, ..TableConfig::default() }
    }

    #[test]
    fn of_two_configs_one_wins_everywhere() {
        let lww = declared(Policy::LastWriterWins);
        let newest = declared(Policy::Newest);
        let fresh = ConfigHistory::default();
        let one = fresh.wins_over(&lww, &fresh, &newest);
        assert_ne!(one, fresh.wins_over(&newest, &fresh, &lww));
        assert!(!fresh.wins_over(&lww, &fresh, &lww));
        let mut used = ConfigHistory::default();
        used.settle();
        for (mine, theirs) in [(&lww, &newest), (&newest, &lww)] {
            assert!(used.wins_over(mine, &fresh, theirs) && !fresh.wins_over(theirs, &used, mine));
            let altered = used.after(theirs).unwrap();
            assert!(altered.wins_over(mine, &used, theirs), "altered later");
        }
    }

    #[test]
    fn a_time_to_live_beats_none_and_every_shorter_one() {
        let fresh = ConfigHistory::default();
        let lasting = |ttl| TableConfig { ttl, ..TableConfig::last_writer_wins() };
        let mut shorter = lasting(None);
        for seconds in 1..20 {
            let longer = lasting(Some(core::time::Duration::from_secs(seconds)));
            assert!(fresh.wins_over(&longer, &fresh, &shorter));
            shorter = longer;
        }
    }

    #[test]
    fn a_config_version_in_between_counts() {
        let once = ConfigHistory::default().after(&declared(Policy::Newest)).unwrap();
        let twice = once.after(&declared(Policy::LastWriterWins)).unwrap();
        assert!(twice.last_writer_won(0, 2, false) && twice.last_writer_won(1, 1, false));
        assert!(!twice.last_writer_won(0, 0, false) && !twice.last_writer_won(2, 2, false));
        assert!(!twice.last_writer_won(3, 3, true), "not heard of yet");
    }
}
