//! The rules by which one event of a key removes another (rule 7).

use crate::declaration::{Epochs, TableConfig};
use crate::entry::EntryRef;

/// The order of events, with the epochs in which the last writer wins.
#[derive(Debug)]
pub(super) struct Precedence {
    epochs: Epochs,
    /// True if the last writer wins in the current epoch.
    last_writer_wins: bool,
}

impl Precedence {
    pub(super) fn new(declaration: &TableConfig, epochs: Epochs) -> Precedence {
        Precedence { epochs, last_writer_wins: declaration.policy.is_last_writer_wins() }
    }

    /// The epoch that events written now belong to.
    #[inline]
    pub(super) fn epoch(&self) -> u8 {
        self.epochs.current()
    }

    /// Returns true if the last writer wins in the current epoch.
    #[inline]
    pub(super) fn last_writer_wins(&self) -> bool {
        self.last_writer_wins
    }

    /// Returns true if `one` removes `other`.
    pub(super) fn beats(&self, one: &EntryRef<'_>, other: &EntryRef<'_>) -> bool {
        // A higher rank alone removes nothing: siblings stay side by side (rule 8).
        one.wins_over(other) && self.last_writer_won(other.mark.epoch, one.mark.epoch)
    }

    /// Returns true if an event written now removes the events of `epoch`, even those that its
    /// writer has not seen.
    pub(super) fn removes_unseen(&self, epoch: u8) -> bool {
        self.last_writer_won(epoch, self.epochs.current())
    }

    /// Returns true if events of `epoch` remove older events.
    pub(super) fn removes_older(&self, epoch: u8) -> bool {
        self.last_writer_won(0, epoch)
    }

    /// Returns the event if a replica must store it. A delete is stored only where it must remove
    /// older events that arrive later.
    pub(super) fn to_keep<'a>(&self, event: EntryRef<'a>) -> Option<EntryRef<'a>> {
        let keeps = event.value.is_some() || self.removes_older(event.mark.epoch);
        keeps.then_some(event)
    }

    fn last_writer_won(&self, first: u8, last: u8) -> bool {
        self.epochs.last_writer_won(first, last, self.last_writer_wins)
    }
}
