//! The time by which the keys of strict tables expire. It does not follow jumps of the clocks.
//!
//! Suppose that the lock `job` has 30 s left, and NTP moves all clocks an hour ahead. If the tables
//! followed the clocks, `job` would be free at once, while its owner still works. So the tables use
//! the *cluster time*, the wall-clock time on which the nodes agree, plus an *offset*, which is
//! stored in the log.
//!
//! 1. When the cluster time jumps, each node goes on by its monotonic clock. Its own offset then
//!    differs from the logged offset, here by minus one hour.
//! 2. Each node sends its time and offset to the leader, in a [`TimeReport`].
//! 3. If a majority of the voters has the same new offset, the leader logs that offset. Otherwise
//!    only one node's clock has jumped, and that node soon returns to the logged offset.
//!
//! A monotonic clock can be wrong too, for example after a virtual machine was suspended. So the
//! leader also compares its own time with the reports, and logs no time that is far ahead of what a
//! majority of the voters has reported.
//!
//! All times here are in milliseconds. [`Timeline`] reads no clock itself.

use crate::timeouts::{
    CLOCK_RETURN_MILLIS, MAX_CLOCK_DIVERGENCE_MILLIS, MAX_TIME_REPORT_AGE_MILLIS,
    MIN_CLOCK_TOLERANCE_MILLIS,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Readings of a node's clocks, in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct ClockReadings {
    pub(super) monotonic: i64,
    pub(super) cluster: i64,
}

/// One node's time for the strict tables, as the node reports it to its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct TimeReport {
    pub(super) time: i64,
    /// Milliseconds by which `time` is ahead of the node's cluster time.
    pub(super) offset: i64,
}

/// One node's clock for the strict tables. On the leader, it also has the reports of the other
/// nodes.
///
/// Invariant: `last_entry_time` never decreases.
#[derive(Default)]
pub(super) struct Timeline {
    /// Milliseconds by which two times may differ, and still count as the same.
    tolerance: i64,
    /// Milliseconds by which this node's time is ahead of its monotonic clock.
    ahead: i64,
    /// The time of the latest entry, in any table.
    last_entry_time: i64,
    /// The monotonic time since which this node's offset has differed from the logged offset.
    diverged_since: Option<i64>,
    /// The latest report of each other node, by name.
    reports: BTreeMap<String, TimeReport>,
    /// The latest time that a majority of the voters has reached, counting this node as one of
    /// them. For example, with five voters it is the second latest time among the other four. It is
    /// 0 if too few have reported, and `None` if this node is the only voter.
    confirmed: Option<i64>,
    /// The earliest time among the reports of the other voters.
    earliest: Option<i64>,
    /// The monotonic time since which this node's time has been beyond [`Timeline::limit`].
    refuted_since: Option<i64>,
    /// The monotonic time at which this node noticed that its wall clock has jumped while the
    /// logged offset is large. See [`Timeline::is_offset_suspect`].
    clock_moved_since: Option<i64>,
}

impl Timeline {
    /// `max_drift` is the number of milliseconds by which the clocks of nodes may differ.
    pub(super) fn new(max_drift: u64) -> Timeline {
        let tolerance = max_drift.min(u32::MAX.into()) as i64;
        Timeline { tolerance: tolerance.max(MIN_CLOCK_TOLERANCE_MILLIS), ..Timeline::default() }
    }

    /// Returns this node's time, given the logged `offset`.
    ///
    /// Normally that is the cluster time plus `offset`. In two cases the node ignores this sum, and
    /// lets its time advance with its monotonic clock:
    /// - The sum has jumped. The node ignores it for up to [`MAX_CLOCK_DIVERGENCE_MILLIS`].
    /// - The sum is behind the time of the log's last entry. The node ignores it until it has
    ///   caught up.
    pub(super) fn read(&mut self, now: ClockReadings, offset: i64) -> TimeReport {
        let agreed = now.cluster + offset;
        let own = now.monotonic + self.ahead;
        let is_over = self
            .diverged_since
            .is_some_and(|since| now.monotonic - since >= MAX_CLOCK_DIVERGENCE_MILLIS);
        let time = if agreed + self.tolerance < self.last_entry_time {
            own.max(self.last_entry_time)
        } else if (own - agreed).abs() <= self.tolerance || is_over {
            agreed
        } else {
            own
        };
        self.diverged_since =
            (time != agreed).then(|| self.diverged_since.unwrap_or(now.monotonic));
        self.ahead = time - now.monotonic;
        TimeReport { time, offset: time - now.cluster }
    }

    /// Sets this node's time when the node has caught up with the log.
    ///
    /// A positive `offset` makes up for clocks that jumped back. The clocks may have been corrected
    /// while no node ran, and the offset would then expire keys early. So a positive offset is used
    /// only if the cluster time is still behind the log's last entry. Keys, such as locks, may then
    /// expire late, but never early.
    pub(super) fn resume(&mut self, now: ClockReadings, offset: i64) {
        let may_be_back = now.cluster + self.tolerance >= self.last_entry_time;
        self.reset(now, if may_be_back { offset.min(0) } else { offset });
        self.clock_moved_since = None;
    }

    /// Sets this node's time to the cluster time plus `offset`, even if that is a jump.
    fn reset(&mut self, now: ClockReadings, offset: i64) {
        self.ahead = now.cluster + offset - now.monotonic;
    }

    /// Lets this node keep its own offset for another [`MAX_CLOCK_DIVERGENCE_MILLIS`], instead of
    /// returning to the logged offset. Call this while there is no leader that could log this
    /// node's offset.
    pub(super) fn keep_own_offset(&mut self) {
        self.diverged_since = None;
    }

    /// Records the time of an applied entry.
    pub(super) fn note_entry(&mut self, time: i64) {
        self.last_entry_time = self.last_entry_time.max(time);
    }

    /// Returns the latest time that the leader may put into a log entry: slightly more than a
    /// majority of the voters has reported.
    pub(super) fn limit(&self) -> i64 {
        self.confirmed.map_or(i64::MAX, |time| {
            time.saturating_add(self.tolerance + MAX_TIME_REPORT_AGE_MILLIS)
        })
    }

    /// Returns true if the leader may use `time`: it is neither far ahead of a majority of the
    /// voters, nor far behind all other voters.
    pub(super) fn allows(&self, time: i64) -> bool {
        time <= self.limit()
            && self
                .earliest
                .is_none_or(|it| it <= time + self.tolerance + MAX_TIME_REPORT_AGE_MILLIS)
    }

    /// Returns true if the logged `offset` may be about to change, so that the leader should
    /// execute no requests for now.
    ///
    /// For example, all clocks jumped a day ahead, and the offset is minus one day. Now this
    /// machine's wall clock jumps back. The other clocks may have done the same, and the old offset
    /// would then shift a client's `EXPIREAT` by a day. The suspicion lasts for
    /// [`CLOCK_RETURN_MILLIS`].
    pub(super) fn is_offset_suspect(
        &mut self,
        offset: i64,
        monotonic: i64,
        wall: impl Fn() -> i64,
    ) -> bool {
        let is_large = offset.abs() > 2 * self.tolerance;
        let has_moved =
            is_large && (wall() + offset - monotonic - self.ahead).abs() > self.tolerance;
        self.clock_moved_since = has_moved.then(|| self.clock_moved_since.unwrap_or(monotonic));
        self.clock_moved_since.is_some_and(|since| monotonic - since < CLOCK_RETURN_MILLIS)
    }

    /// Stores the latest report of the node `name`.
    pub(super) fn add_report(&mut self, name: &str, report: TimeReport) {
        self.reports.insert(name.to_owned(), report);
    }

    pub(super) fn retain_reports(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.reports.retain(|name, _| is_kept(name));
    }

    /// Returns the reports of the other voters, whose names are `others`, and the number of other
    /// voters that this node needs for a majority.
    fn reports_of(&self, others: &[String]) -> (Vec<TimeReport>, usize) {
        let reports = others.iter().filter_map(|name| self.reports.get(name).copied());
        (reports.collect(), others.len().div_ceil(2))
    }

    /// Recomputes the times that the leader may use from the reports of the voters `others`.
    pub(super) fn update_limits(&mut self, others: &[String]) {
        let (mut reports, needed) = self.reports_of(others);
        reports.sort_by_key(|report| std::cmp::Reverse(report.time));
        self.earliest = reports.last().map(|report| report.time);
        self.confirmed =
            needed.checked_sub(1).map(|at| reports.get(at).map_or(0, |report| report.time));
    }

    /// Corrects this node's time if it is far ahead of or behind the times that the voters have
    /// reported. Call this after each report of a voter.
    ///
    /// A time that is too far ahead is corrected only after [`MAX_TIME_REPORT_AGE_MILLIS`], because
    /// a single report may have been delayed.
    pub(super) fn yield_to_voters(&mut self, now: ClockReadings, offset: i64) {
        let own = now.monotonic + self.ahead;
        let is_beyond = own > self.limit();
        // This node is behind the voters. They may be wrong themselves, so jump ahead only if the
        // cluster time agrees with them.
        if !is_beyond && !self.allows(own) && self.allows(now.cluster + offset) {
            return self.reset(now, offset);
        }
        let confirmed = self.confirmed.filter(|time| is_beyond && *time > 0);
        self.refuted_since = confirmed.map(|_| self.refuted_since.unwrap_or(now.monotonic));
        if let Some((time, since)) = confirmed.zip(self.refuted_since)
            && now.monotonic - since >= MAX_TIME_REPORT_AGE_MILLIS
        {
            self.ahead = time - now.monotonic;
            self.refuted_since = None;
        }
    }

    /// Returns the offset that the leader should log in place of `logged`: its `own` offset, if a
    /// majority of the voters shares it. An offset close to 0 is rounded to 0.
    pub(super) fn agreed_offset(
        &self,
        own: TimeReport,
        logged: i64,
        others: &[String],
    ) -> Option<i64> {
        let is_own = |offset: i64| (offset - own.offset).abs() <= self.tolerance;
        let (reports, needed) = self.reports_of(others);
        let agreeing = reports.iter().filter(|report| is_own(report.offset)).count();
        let offset = if is_own(0) { 0 } else { own.offset };
        (!is_own(logged) && agreeing >= needed).then_some(offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;
    const START: i64 = 1_000 * DAY;

    /// Returns the clocks after `passed` milliseconds, and after a `jump` of the cluster time.
    fn clocks(passed: i64, jump: i64) -> ClockReadings {
        ClockReadings { monotonic: START + passed, cluster: START + passed + jump }
    }

    fn others() -> [String; 2] {
        ["b", "c"].map(str::to_owned)
    }

    #[test]
    fn a_jump_of_all_clocks_becomes_the_offset_and_moves_no_time() {
        for jump in [DAY, -DAY] {
            let mut leader = Timeline::new(0);
            let own = leader.read(clocks(100, jump), 0);
            assert_eq!(own, TimeReport { time: START + 100, offset: -jump });
            assert_eq!(leader.agreed_offset(own, 0, &others()), None);
            leader.add_report("b", own);
            assert_eq!(leader.agreed_offset(own, 0, &others()), Some(-jump));
            assert_eq!(
                leader.read(clocks(MAX_CLOCK_DIVERGENCE_MILLIS * 2, jump), -jump).time,
                START + MAX_CLOCK_DIVERGENCE_MILLIS * 2
            );
            let back = leader.read(clocks(MAX_CLOCK_DIVERGENCE_MILLIS * 3, 7), -jump);
            leader.add_report("c", back);
            assert_eq!(back.time, START + MAX_CLOCK_DIVERGENCE_MILLIS * 3);
            assert_eq!(leader.agreed_offset(back, -jump, &others()), Some(0));
        }
    }

    #[test]
    fn a_leader_whose_monotonic_clock_jumps_is_limited_and_takes_the_time_of_the_voters() {
        let mut leader = Timeline::new(0);
        for passed in [0, 500, 1_000] {
            assert!(leader.read(clocks(DAY + passed, 0), 0).time > START + DAY - 1);
            leader.add_report("b", TimeReport { time: START + passed, offset: 0 });
            leader.update_limits(&others());
            assert_eq!(
                leader.limit(),
                START + passed + MIN_CLOCK_TOLERANCE_MILLIS + MAX_TIME_REPORT_AGE_MILLIS
            );
            leader.yield_to_voters(clocks(DAY + passed, 0), 0);
        }
        assert_eq!(leader.read(clocks(DAY + 1_100, -DAY), 0).time, START + 1_100);
    }

    #[test]
    fn a_leader_whose_monotonic_clock_stood_still_uses_no_time_until_it_follows_the_voters() {
        let mut leader = Timeline::new(0);
        let woken = clocks(0, 60_000);
        let own = leader.read(woken, 0).time;
        leader.add_report("b", TimeReport { time: START + 60_000, offset: 0 });
        leader.update_limits(&others());
        assert!(!leader.allows(own));
        leader.yield_to_voters(woken, 0);
        assert_eq!(leader.read(woken, 0).time, START + 60_000);
    }

    #[test]
    fn a_clock_that_comes_back_alone_is_waited_for_once() {
        let mut leader = Timeline::new(0);
        let mut is_offset_suspect = |passed, jump| {
            leader.read(clocks(passed, DAY), -DAY);
            leader.is_offset_suspect(-DAY, START + passed, || START + passed + jump)
        };
        assert!(!is_offset_suspect(0, DAY));
        assert!(is_offset_suspect(100, 0) && is_offset_suspect(CLOCK_RETURN_MILLIS, 0));
        assert!(
            !is_offset_suspect(100 + CLOCK_RETURN_MILLIS, 0)
                && !is_offset_suspect(MAX_CLOCK_DIVERGENCE_MILLIS, 0)
        );
    }

    #[test]
    fn a_new_process_skips_no_time_and_suspects_the_offset_if_the_clocks_are_back() {
        for (offset, jump) in [(DAY, 0), (DAY, -DAY), (-DAY, 0), (-DAY, DAY)] {
            let mut node = Timeline::new(0);
            node.note_entry(START);
            node.resume(clocks(5_000, jump), offset);
            let time = node.read(clocks(5_000, jump), offset).time;
            assert!((START..=START + 5_000).contains(&time), "{offset}, {jump}");
            assert_eq!(
                node.is_offset_suspect(offset, START + 5_000, || START + 5_000 + jump),
                jump == 0
            );
        }
    }

    #[test]
    fn a_node_discards_an_offset_that_nobody_logs() {
        let mut node = Timeline::new(0);
        assert_eq!(node.read(clocks(0, DAY), 0).offset, -DAY);
        assert_eq!(node.read(clocks(MAX_CLOCK_DIVERGENCE_MILLIS, DAY), 0).offset, 0);
    }

    #[test]
    fn a_log_that_is_ahead_goes_on_at_full_speed() {
        let mut node = Timeline::new(0);
        node.note_entry(START + DAY);
        for passed in [0, MAX_CLOCK_DIVERGENCE_MILLIS, 5 * MAX_CLOCK_DIVERGENCE_MILLIS] {
            assert_eq!(node.read(clocks(passed, 0), 0).time, START + DAY + passed);
        }
    }
}
