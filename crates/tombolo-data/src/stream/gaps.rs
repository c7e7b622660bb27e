//! The gaps that a mark passes in a run, and to which it goes back if they fill.

use super::read::Stream;
use crate::encoding::StreamId;
use crate::encoding::stream::{Gap, RunId};
use std::ops::RangeInclusive;

/// Number of gaps that a mark remembers: the first half of them, and the latest.
const GAPS: usize = 32;

/// Maximum number of entries that are searched to tell if a gap has filled. Entries of other runs
/// may lie in the gap, and every read of the group repeats the search.
const SEARCHED: usize = 64;

/// Number of the last skipped entries among which gaps are noted. Creating or moving a group must
/// not take time in proportion to its stream.
const SKIPPED: usize = 256;

/// Notes that a run has no entry after the id `passed`, up to `last`.
pub(super) fn note_gap(gaps: &mut Vec<Gap>, passed: StreamId, last: StreamId) {
    let Some(first) = passed.next().filter(|first| *first <= last) else { return };
    if gaps.len() >= GAPS {
        // The later gaps now stand for this one, too.
        let Gap { back_to, .. } = gaps.remove(GAPS / 2);
        gaps[GAPS / 2..].iter_mut().for_each(|gap| gap.back_to = back_to);
    }
    gaps.push(Gap { back_to: passed, first, last });
}

impl Stream {
    /// Returns the gaps of a mark that skips these ids of `run`.
    pub(super) fn gaps_in(&self, run: RunId, ids: RangeInclusive<StreamId>) -> Vec<Gap> {
        let last = *ids.end();
        let first = self.range_back(ids.clone()).nth(SKIPPED).map_or(*ids.start(), |it| it.id);
        let mut passed = first.previous().unwrap_or_default();
        let mut gaps = Vec::new();
        for entry in self.along(run, first..=last).filter(|entry| entry.run == run) {
            note_gap(&mut gaps, passed, entry.previous);
            passed = entry.id;
        }
        note_gap(&mut gaps, passed, last);
        gaps
    }

    /// Returns true if an entry of `run` has arrived in `gap`.
    pub(super) fn fills(&self, run: RunId, gap: &Gap) -> bool {
        self.along(run, gap.first..=gap.last).take(SEARCHED).any(|entry| entry.run == run)
    }
}
