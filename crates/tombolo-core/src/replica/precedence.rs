//! The rules by which one event of a key removes another (rule 7).

use crate::declaration::{ConfigHistory, TableConfig};
use crate::entry::EntryRef;

/// The order of events, with the epochs in which the last writer wins.
#[derive(Debug)]
pub(super) struct Precedence {
    history: ConfigHistory,
    /// True if the last writer wins in the current epoch.
    last_writer_wins: bool,
}

impl Precedence {
    pub(super) fn new(config: &TableConfig, history: ConfigHistory) -> Precedence {
        Precedence { history, last_writer_wins: config.policy.is_last_writer_wins() }
    }

    /// The epoch that events written now belong to.
    #[inline]
    pub(super) fn config_version(&self) -> u8 {
        self.history.current()
    }

    /// Returns true if the last writer wins in the current epoch.
    #[inline]
    pub(super) fn last_writer_wins(&self) -> bool {
        self.last_writer_wins
    }

    /// Returns true if `one` removes `other`.
    pub(super) fn beats(&self, one: &EntryRef<'_>, other: &EntryRef<'_>) -> bool {
        // A higher rank alone removes nothing: siblings stay side by side (rule 8).
        one.wins_over(other)
            && self.last_writer_won(other.meta.config_version, one.meta.config_version)
    }

    /// Returns true if an event written now removes the events of `config_version`, even those that its
    /// writer has not seen.
    pub(super) fn removes_unseen(&self, config_version: u8) -> bool {
        self.last_writer_won(config_version, self.history.current())
    }

    /// Returns true if events of `config_version` remove older events.
    pub(super) fn removes_older(&self, config_version: u8) -> bool {
        self.last_writer_won(0, config_version)
    }

    /// Returns the event if a replica must store it. A delete is stored only where it must remove
    /// older events that arrive later.
    pub(super) fn to_keep<'a>(&self, version: EntryRef<'a>) -> Option<EntryRef<'a>> {
        let keeps = version.value.is_some() || self.removes_older(version.meta.config_version);
        keeps.then_some(version)
    }

    fn last_writer_won(&self, first: u8, last: u8) -> bool {
        self.history.last_writer_won(first, last, self.last_writer_wins)
    }
}
