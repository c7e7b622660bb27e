//! The gaps that a mark passes in a run, and to which it goes back if they fill.

use super::read::Stream;
use crate::encoding::StreamId;
use crate::encoding::stream::{Gap, RunId};
use std::ops::RangeInclusive;

/// Number of gaps that a mark remembers: the first half of them, and the latest.
const MAX_GAPS: usize = 32;

/// Maximum number of entries that are searched to tell if a gap has filled. Entries of other runs
/// may lie in the gap, and every read of the group repeats the search.
const MAX_GAP_SEARCH: usize = 64;

/// Number of the last skipped entries among which gaps are noted. Creating or moving a group must
/// not take time in proportion to its stream.
const MAX_SKIPPED_SEARCH: usize = 256;

/// Notes that a run has no entry after the id `passed`, up to `last`. Returns the number of gaps
/// that were forgotten for this one.
pub(super) fn note_gap(gaps: &mut Vec<Gap>, passed: StreamId, last: StreamId) -> u64 {
    let Some(first) = passed.next().filter(|first| *first <= last) else { return 0 };
    let is_full = gaps.len() >= MAX_GAPS;
    if is_full {
        // The later gaps now stand for this one, too.
        let Gap { back_to, .. } = gaps.remove(MAX_GAPS / 2);
        gaps[MAX_GAPS / 2..].iter_mut().for_each(|gap| gap.back_to = back_to);
    }
    gaps.push(Gap { back_to: passed, first, last });
    is_full.into()
}

impl Stream {
    /// Returns the gaps of a mark that skips these ids of `run`, and the number of those that it
    /// may have lost.
    pub(super) fn gaps_in(&self, run: RunId, ids: RangeInclusive<StreamId>) -> (Vec<Gap>, u64) {
        let last = *ids.end();
        let unsearched = self.range_back(ids.clone()).nth(MAX_SKIPPED_SEARCH);
        let first = unsearched.map_or(*ids.start(), |it| it.id);
        let mut passed = first.previous().unwrap_or_default();
        let mut gaps = Vec::new();
        let mut lost = u64::from(unsearched.is_some());
        for entry in self.entries_around_run(run, first..=last).filter(|entry| entry.run == run) {
            lost += note_gap(&mut gaps, passed, entry.previous);
            passed = entry.id;
        }
        lost += note_gap(&mut gaps, passed, last);
        (gaps, lost)
    }

    /// Counts the gaps that have too many entries of other runs to be searched to their ends.
    pub(super) fn count_crowded_gaps(&self, run: RunId, gaps: &[Gap]) -> u64 {
        let is_crowded = |gap: &&Gap| {
            self.entries_around_run(run, gap.first..=gap.last).nth(MAX_GAP_SEARCH).is_some()
        };
        gaps.iter().filter(is_crowded).count() as u64
    }

    /// Returns true if an entry of `run` has arrived in `gap`.
    pub(super) fn is_filled(&self, run: RunId, gap: &Gap) -> bool {
        self.entries_around_run(run, gap.first..=gap.last)
            .take(MAX_GAP_SEARCH)
            .any(|entry| entry.run == run)
    }
}
