//! The runs of a stream, as its entries name them.
//!
//! A sync that breaks off may bring entries without the record of their run, and a delete amid a
//! sync may remove only that record. So the records of the runs do not lead to every entry.

use super::id::StreamId;
use super::stream::{RunId, Section};
use std::ops::RangeInclusive;

/// For each run that has entries, the ids between which they lie. A store keeps this while the
/// records of a stream change. Removals do not narrow the ids.
#[derive(Clone, Debug, Default)]
pub struct RunExtents(Vec<Extent>);

#[derive(Clone, Copy, Debug)]
struct Extent {
    run: RunId,
    entries: usize,
    first: StreamId,
    last: StreamId,
}

/// Returns the run of a record that is an entry.
fn run_of(name: &[u8], value: &[u8]) -> Option<RunId> {
    value.first_chunk().copied().filter(|_| Section::Entries.has(name))
}

impl RunExtents {
    /// Counts a record that the stream has gained.
    pub fn add(&mut self, name: &[u8], value: &[u8]) {
        let Some(run) = run_of(name, value) else { return };
        let id = StreamId::ending(name);
        let at = self.find(run).unwrap_or_else(|at| {
            self.0.insert(at, Extent { run, entries: 0, first: id, last: id });
            at
        });
        let extent = &mut self.0[at];
        extent.entries += 1;
        extent.first = extent.first.min(id);
        extent.last = extent.last.max(id);
    }

    /// Stops counting a record that the stream has lost.
    pub fn remove(&mut self, name: &[u8], value: &[u8]) {
        let Some(run) = run_of(name, value) else { return };
        let at = self.find(run).expect("a lost entry was counted");
        self.0[at].entries -= 1;
        if self.0[at].entries == 0 {
            self.0.remove(at);
        }
    }

    /// Returns ids that include those of all entries of `run`. `None` if it has no entries.
    pub(crate) fn of(&self, run: RunId) -> Option<RangeInclusive<StreamId>> {
        self.find(run).ok().map(|at| self.0[at].first..=self.0[at].last)
    }

    /// Returns the runs that have entries, each with the result of [`RunExtents::of`].
    pub(crate) fn iter(&self) -> impl Iterator<Item = (RunId, RangeInclusive<StreamId>)> {
        self.0.iter().map(|extent| (extent.run, extent.first..=extent.last))
    }

    fn find(&self, run: RunId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&run, |extent| extent.run)
    }
}
