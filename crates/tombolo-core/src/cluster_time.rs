//! Cluster time: the time that all nodes follow, even if the clock of one machine is wrong.
//!
//! Suppose that the wall clock of node C jumps ahead by a day. If C trusted that clock, it would
//! expire keys early, and its writes would win every conflict. So each node measures the wall
//! clocks of its peers, and follows the majority.
//!
//! A node's cluster time is its monotonic clock plus an offset, which it chooses like this:
//!
//! 1. Clocks *agree* if they are within `max_drift` of each other. If more than half of the known
//!    clocks agree, they are right. A node whose own clock is among them follows its own clock, and
//!    any other node follows their median.
//! 2. If that majority differs from the time in use, somebody has set the clocks, or a fault has
//!    moved them. While this node's or a linked node's clock still agrees with the time in use,
//!    that time continues for [`CLOCK_MAJORITY_DELAY`]. Otherwise the node measures all linked
//!    clocks once more, and switches if they still agree. So two machines that jump together do not
//!    move the third, but if all machines are set, the cluster follows in about a second. The
//!    second measurement shows that the clocks agree *at the same moment*: A's clock may have been
//!    corrected since the first measurement, just before B's clock made the same jump.
//! 3. Without a majority, the time in use continues. That is the case for two nodes of which one
//!    has jumped.
//! 4. A node that has joined and has no link also counts the times of the processes that refuse to
//!    link because their time differs. So a node that started alone with a wrong clock corrects its
//!    time as soon as two others agree, and does not keep them from joining.
//!
//! After a link is gone, the last measurement of the peer's clock still counts, until the peer is
//! removed from the membership list. So a node that is cut off keeps the right time even if its own
//! clock jumps. If that measurement showed a wrong clock, the node stores the cluster time in its
//! place, unless the measurement has confirmed a majority that the node may still follow. A node
//! that has never met another one follows its own clock.

use crate::id::Incarnation;
use crate::time::Millis;
use crate::timeouts::{CLOCK_MAJORITY_DELAY, CLOCK_REFUSAL_VALIDITY};
use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// The wall clock of a peer.
#[derive(Clone, Copy, Debug)]
struct PeerClock {
    /// Offset of the peer's wall clock from this node's monotonic clock, in milliseconds.
    ahead: i64,
    /// The monotonic time at which this node asked for the reading. The reading is not older.
    requested_at: Millis,
    linked: bool,
}

/// The *cluster time*, on which the majority of the nodes' wall clocks agree, with the measurements
/// from which it is derived. A node uses this time, so that one wrong clock does no harm.
#[derive(Debug)]
pub struct ClusterClock {
    /// Tolerated difference between two correct clocks, in milliseconds.
    max_drift: u64,
    /// Offset of the cluster time from the monotonic clock, in milliseconds.
    ahead: i64,
    /// Offset of this node's wall clock from the monotonic clock, in milliseconds.
    own: i64,
    peers: BTreeMap<Incarnation, PeerClock>,
    /// The processes that refused to link because their time differs from this node's, by address.
    /// For each: the offset of its time from this node's monotonic clock, and when it refused.
    refusals: BTreeMap<String, (i64, Millis)>,
    /// The time since which a majority of the clocks has disagreed with the cluster time.
    outvoted_since: Option<Millis>,
    /// The time since which this node's clock and all linked clocks have seemed to disagree with
    /// the cluster time. Only the readings that were requested later can confirm that.
    all_moved_since: Option<Millis>,
}

impl ClusterClock {
    /// Creates the clock of a node that knows no other node. Wall clock and cluster time both start
    /// equal to the monotonic clock.
    pub fn new(max_drift: u64) -> ClusterClock {
        ClusterClock {
            max_drift,
            ahead: 0,
            own: 0,
            peers: BTreeMap::new(),
            refusals: BTreeMap::new(),
            outvoted_since: None,
            all_moved_since: None,
        }
    }

    /// Returns the cluster time that corresponds to the reading `monotonic` of the monotonic clock.
    pub fn time(&self, monotonic: Millis) -> Millis {
        shifted(monotonic, self.ahead)
    }

    /// This node's wall clock, assuming that nobody has set the clock since the last reading.
    pub fn wall(&self, monotonic: Millis) -> Millis {
        shifted(monotonic, self.own)
    }

    /// Offset of the cluster time from the monotonic clock, in milliseconds.
    pub fn ahead(&self) -> i64 {
        self.ahead
    }

    /// True if this node is about to follow a jump of all clocks, and needs a new reading of the
    /// clock of `peer` for that.
    pub(crate) fn needs_confirmation(&self, peer: Incarnation) -> bool {
        let reading = self.peers.get(&peer);
        self.all_moved_since.zip(reading).is_some_and(|(since, it)| it.requested_at <= since)
    }

    /// Records that this node's wall clock shows `wall`, and chooses the cluster time again.
    pub fn tick(&mut self, monotonic: Millis, wall: Millis) {
        self.own = offset_between(wall, monotonic);
        self.choose(monotonic);
    }

    /// Forgets the clocks of processes that are neither linked nor among `nodes`.
    pub fn retain_nodes(&mut self, nodes: &BTreeSet<Incarnation>) {
        self.peers.retain(|peer, reading| reading.linked || nodes.contains(peer));
    }

    /// Records a measurement of the clock of `peer`: the request left at `sent_at`, the peer's wall
    /// clock showed `wall`, and the reply arrived at `monotonic`. The error may be half of the
    /// round trip, so a slow measurement is dropped.
    pub fn measured(
        &mut self,
        peer: Incarnation,
        sent_at: Millis,
        monotonic: Millis,
        wall: Millis,
    ) {
        let round_trip = monotonic.since(sent_at);
        if 2 * round_trip <= self.max_drift {
            // The peer read its clock during the round trip. The midpoint is off by at most half of
            // the round trip.
            let ahead = offset_between(wall, sent_at.plus(round_trip / 2));
            self.peers.insert(peer, PeerClock { ahead, requested_at: sent_at, linked: true });
            self.choose(monotonic);
        }
    }

    /// Handles a node that refused to link because its time is `ahead` milliseconds ahead of this
    /// node's.
    ///
    /// If this node has no link, and its wall clock agrees with the other node, the cluster time
    /// here is wrong. That happens after a machine was suspended: its monotonic clock stood still,
    /// so all earlier measurements are off by that span. Returns true if the time was corrected.
    pub fn refused(&mut self, ahead: i64) -> bool {
        let is_wrong = !self.is_linked() && self.own_error().abs_diff(ahead) <= self.max_drift;
        if is_wrong {
            // The readings are relative to a monotonic clock that stood still, and would outvote
            // this node's wall clock.
            self.peers.clear();
            self.refusals.clear();
            self.ahead = self.own;
        }
        is_wrong
    }

    /// Counts the time of the process at the address `by` among the clocks whose majority decides
    /// the cluster time. That process has refused to link because its time is `ahead` milliseconds
    /// ahead of this node's.
    pub fn count_refusal(&mut self, by: &str, ahead: i64, monotonic: Millis) {
        self.refusals.retain(|_, (_, at)| monotonic.since(*at) < CLOCK_REFUSAL_VALIDITY);
        // `ahead` is relative to the cluster time, but all clocks are stored relative to the
        // monotonic clock.
        self.refusals.insert(by.to_owned(), (self.ahead.saturating_add(ahead), monotonic));
        self.choose(monotonic);
    }

    fn is_linked(&self) -> bool {
        self.peers.values().any(|reading| reading.linked)
    }

    /// Records that a link to `peer` is up. The handshake has found that both nodes have the same
    /// time. The handshake counts as a measurement until there is a better one, so that a jump of
    /// the peer's clock is noticed from the start.
    pub fn linked(&mut self, peer: Incarnation) {
        let agreed = PeerClock { ahead: self.ahead, requested_at: Millis(0), linked: true };
        self.peers.entry(peer).or_insert(agreed).linked = true;
    }

    /// Records that the link to `peer` is gone.
    pub fn unlinked(&mut self, peer: Incarnation) {
        let Some(reading) = self.peers.get_mut(&peer) else { return };
        reading.linked = false;
        // The peer's clock may be right if its reading has confirmed a majority that disagrees with
        // the cluster time. An earlier reading may be from a clock that has been corrected since.
        let since = self.all_moved_since.or(self.outvoted_since);
        if since.is_none_or(|since| reading.requested_at <= since) {
            self.replace_wrong_readings_of(|it| it == peer);
        }
    }

    /// Replaces the wrong readings of the `chosen` peers by the cluster time, if those peers have
    /// no link. This node would not notice when such a clock is corrected, and the outdated reading
    /// could form a majority with another clock that jumps much later.
    fn replace_wrong_readings_of(&mut self, chosen: impl Fn(Incarnation) -> bool) {
        for (_, reading) in self.peers.iter_mut().filter(|(peer, it)| !it.linked && chosen(**peer))
        {
            if reading.ahead.abs_diff(self.ahead) > self.max_drift {
                reading.ahead = self.ahead;
            }
        }
    }

    /// True if the clock of any other node is known.
    pub fn is_compared(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Offset of this node's wall clock from the cluster time, in milliseconds.
    pub fn own_error(&self) -> i64 {
        self.own.saturating_sub(self.ahead)
    }

    /// Offset of each linked peer's wall clock from the cluster time, in milliseconds.
    pub fn errors(&self) -> impl Iterator<Item = (Incarnation, i64)> + '_ {
        let linked = self.peers.iter().filter(|(_, reading)| reading.linked);
        linked.map(|(peer, reading)| (*peer, reading.ahead.saturating_sub(self.ahead)))
    }

    /// True if a clock that is off by `error` milliseconds exceeds the tolerated drift.
    pub fn is_wrong(&self, error: i64) -> bool {
        error.unsigned_abs() > self.max_drift
    }

    fn choose(&mut self, monotonic: Millis) {
        // A node without measured peers follows its own clock. Otherwise two nodes that have never
        // met, and refuse each other, would keep two wrong times after their clocks were corrected.
        let Some(middle) = self.majority(monotonic).or(self.peers.is_empty().then_some(self.own))
        else {
            // No majority of the clocks agrees, so the cluster time continues. The delay before a
            // large jump (`CLOCK_MAJORITY_DELAY`) starts again with the next majority.
            return self.cancel_jump();
        };
        let own = self.own.abs_diff(middle) <= self.max_drift;
        // This node's clock is read exactly, a peer's clock only to within half of a round trip.
        let chosen = if own { self.own } else { middle };
        let off = chosen.abs_diff(self.ahead);
        if off <= 2 * self.max_drift {
            self.cancel_jump();
        } else if !self.may_jump(monotonic) {
            return;
        }
        self.outvoted_since = None;
        self.all_moved_since = None;
        // Ignore measurement noise, so that the time does not jitter. Two local readings may differ
        // by a millisecond, and a peer's clock is measured less exactly.
        let noise = if own { 1 } else { self.max_drift / 4 };
        if off > noise {
            self.ahead = chosen;
        }
    }

    /// Returns the median of the largest group of clocks that are within `max_drift` of each other,
    /// or `None` if that group is not a majority of the known clocks.
    fn majority(&self, monotonic: Millis) -> Option<i64> {
        let mut clocks: Vec<i64> = self.peers.values().map(|reading| reading.ahead).collect();
        clocks.push(self.own);
        // Count the times of processes that refused to link only if this node has no link at all.
        // New processes with wrong clocks must not outvote the measured clocks of peers.
        if !self.is_linked() {
            let fresh = self
                .refusals
                .values()
                .filter(|(_, at)| monotonic.since(*at) < CLOCK_REFUSAL_VALIDITY);
            // A stored refusal must not confirm this node's own clock. The clock may have jumped
            // since, and happen to match a process that was wrong and is gone. If that process
            // still runs, its next refusal corrects the time (see `ClusterClock::refused`).
            let differs = |ahead: &i64| ahead.abs_diff(self.own) > self.max_drift;
            clocks.extend(fresh.map(|(ahead, _)| *ahead).filter(differs));
        }
        clocks.sort_unstable();
        // The clocks are sorted, so those that agree with a clock follow it directly.
        let agreeing = |from: usize| {
            let within = |clock: &i64| clock.abs_diff(clocks[from]) <= self.max_drift;
            clocks[from..].partition_point(within)
        };
        let (count, from) = (0..clocks.len()).map(|from| (agreeing(from), from)).max()?;
        (2 * count > clocks.len()).then(|| clocks[from + count / 2])
    }

    /// Returns true if the node may now follow a majority that is far from the cluster time. That
    /// jump is delayed while this node's or a linked peer's clock may show the old time, because a
    /// fault may have moved the other clocks (step 2 of the module overview).
    fn may_jump(&mut self, monotonic: Millis) -> bool {
        let outvoted_since = *self.outvoted_since.get_or_insert(monotonic);
        let has_moved = |clock: i64| clock.abs_diff(self.ahead) > self.max_drift;
        let mut linked = self.peers.values().filter(|reading| reading.linked);
        let all_moved = has_moved(self.own) && linked.clone().all(|it| has_moved(it.ahead));
        self.all_moved_since = all_moved.then(|| self.all_moved_since.unwrap_or(monotonic));
        // A node without links has no peers to stay in step with.
        !self.is_linked()
            || monotonic.since(outvoted_since) >= CLOCK_MAJORITY_DELAY
            || self.all_moved_since.is_some_and(|since| linked.all(|it| it.requested_at > since))
    }

    /// Ends the wait for a large jump, because no majority supports that jump any more.
    fn cancel_jump(&mut self) {
        self.all_moved_since = None;
        if self.outvoted_since.take().is_some() {
            self.replace_wrong_readings_of(|_| true);
        }
    }
}

/// Milliseconds by which `one` is ahead of `other`.
fn offset_between(one: Millis, other: Millis) -> i64 {
    let span = i64::try_from(one.0.abs_diff(other.0)).unwrap_or(i64::MAX);
    if one < other { -span } else { span }
}

/// The moment that lies `by` milliseconds after `at`, or before it.
fn shifted(at: Millis, by: i64) -> Millis {
    Millis(at.0.saturating_add_signed(by))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const DRIFT: u64 = 1_000;

    /// One node's clock, with the wall clocks that the node measures. The test can set each clock.
    struct TestClocks {
        clock: ClusterClock,
        monotonic: Millis,
        own: i64,
        peers: BTreeMap<Incarnation, i64>,
    }

    impl TestClocks {
        fn new(peers: u64) -> TestClocks {
            let peers = (1..=peers).map(|peer| (Incarnation(peer), 0)).collect();
            let monotonic = Millis(1_000 * HOUR);
            let mut bench =
                TestClocks { clock: ClusterClock::new(DRIFT), monotonic, own: 0, peers };
            bench.pass(DRIFT);
            bench
        }

        /// Lets `span` milliseconds pass, and measures each clock once a second.
        fn pass(&mut self, span: u64) {
            for _ in 0..span.div_ceil(1_000) {
                self.monotonic = self.monotonic.plus(1_000);
                self.clock.tick(self.monotonic, shifted(self.monotonic, self.own));
                for (peer, ahead) in &self.peers {
                    let sent_at = Millis(self.monotonic.0 - 20);
                    let wall = shifted(self.monotonic, *ahead - 10);
                    self.clock.measured(*peer, sent_at, self.monotonic, wall);
                }
            }
        }

        fn ahead(&self) -> i64 {
            self.clock.ahead()
        }
    }

    #[test]
    fn one_clock_that_jumps_moves_nobody_and_is_named() {
        for jump in [3_000, -3_000, HOUR as i64, -(HOUR as i64), 240 * HOUR as i64] {
            for peers in [1, 2, 4] {
                let mut mine = TestClocks::new(peers);
                mine.own = jump;
                mine.pass(2 * HOUR);
                assert!(mine.ahead().abs() <= 250, "the node whose clock jumped");
                assert!(mine.clock.is_wrong(mine.clock.own_error()));
                assert!(mine.clock.errors().all(|(_, error)| !mine.clock.is_wrong(error)));

                let mut healthy = TestClocks::new(peers);
                healthy.peers.insert(Incarnation(1), jump);
                healthy.pass(2 * HOUR);
                assert!(healthy.ahead().abs() <= 250, "a node beside it");
                let wrong = healthy.clock.errors().filter(|(_, off)| healthy.clock.is_wrong(*off));
                assert_eq!(wrong.map(|(peer, _)| peer).collect::<Vec<_>>(), [Incarnation(1)]);
            }
        }
    }

    #[test]
    fn two_of_three_that_jump_together_are_not_followed_for_a_while() {
        let mut bench = TestClocks::new(2);
        bench.peers.values_mut().for_each(|ahead| *ahead = HOUR as i64);
        bench.pass(CLOCK_MAJORITY_DELAY - 10_000);
        assert_eq!(bench.ahead(), 0);
        bench.pass(20_000);
        assert_eq!(bench.ahead(), HOUR as i64);
    }

    #[test]
    fn the_delay_begins_anew_with_each_majority() {
        let mut bench = TestClocks::new(2);
        bench.peers.values_mut().for_each(|ahead| *ahead = HOUR as i64);
        bench.pass(10_000);
        bench.peers.insert(Incarnation(1), 2 * HOUR as i64);
        bench.pass(CLOCK_MAJORITY_DELAY);
        bench.peers.insert(Incarnation(1), HOUR as i64);
        bench.pass(10_000);
        assert_eq!(bench.ahead(), 0);
    }

    #[test]
    fn all_that_are_set_one_after_the_other_are_followed_at_once() {
        let mut bench = TestClocks::new(2);
        bench.peers.insert(Incarnation(1), -5_000_000);
        bench.pass(3_000);
        bench.own = -5_000_000;
        bench.pass(3_000);
        assert_eq!(bench.ahead(), 0, "one of three keeps to it");
        bench.peers.insert(Incarnation(2), -5_000_000);
        bench.pass(1_000);
        assert_eq!(bench.ahead(), 0, "the clocks must be measured once more");
        bench.pass(1_000);
        assert_eq!(bench.ahead(), -5_000_000);
    }

    #[test]
    fn corrected_clocks_form_no_majority_with_a_clock_that_makes_the_same_jump_next() {
        let cases = [(1, 1), (2, 1), (2, 2)].into_iter().flat_map(|it| [(it, false), (it, true)]);
        for ((peers, wrong), loses_links) in cases {
            let mut bench = TestClocks::new(peers);
            bench.peers.values_mut().take(wrong).for_each(|ahead| *ahead = HOUR as i64);
            bench.pass(5_000);
            // The peers' clocks are corrected, and this node's clock jumps before the next probes.
            bench.peers.values_mut().for_each(|ahead| *ahead = 0);
            bench.own = HOUR as i64;
            bench.clock.tick(bench.monotonic, bench.monotonic.plus(HOUR));
            assert_eq!(bench.ahead(), 0);
            if loses_links {
                core::mem::take(&mut bench.peers).keys().for_each(|it| bench.clock.unlinked(*it));
            }
            bench.pass(2 * CLOCK_MAJORITY_DELAY);
            assert_eq!(bench.ahead(), 0);
        }
    }

    #[test]
    fn the_reading_of_an_absent_peer_does_not_outlast_its_majority() {
        let mut bench = TestClocks::new(2);
        bench.peers.values_mut().for_each(|ahead| *ahead = HOUR as i64);
        bench.pass(5_000);
        bench.peers = [(Incarnation(2), 0)].into();
        bench.clock.unlinked(Incarnation(1));
        bench.pass(5_000);
        bench.clock.unlinked(Incarnation(2));
        bench.clock.tick(bench.monotonic, bench.monotonic.plus(HOUR));
        assert_eq!(bench.ahead(), 0);
    }

    #[test]
    fn a_node_that_is_cut_off_goes_by_what_it_measured_last() {
        let mut bench = TestClocks::new(2);
        bench.peers.keys().for_each(|peer| bench.clock.unlinked(*peer));
        let later = bench.monotonic.plus(HOUR);
        bench.clock.tick(later, later.plus(HOUR));
        assert_eq!(bench.ahead(), 0);
        // Once the other nodes are forgotten, only the node's own clock is left.
        bench.clock.retain_nodes(&BTreeSet::new());
        bench.clock.tick(later, later.plus(HOUR));
        assert_eq!(bench.ahead(), HOUR as i64);
    }

    #[test]
    fn a_machine_that_was_suspended_finds_back() {
        let mut bench = TestClocks::new(2);
        bench.peers.keys().for_each(|peer| bench.clock.unlinked(*peer));
        // Its monotonic clock stood still for an hour, so that all other clocks moved on.
        let resumed = bench.monotonic.plus(HOUR);
        bench.clock.tick(bench.monotonic, resumed);
        assert_eq!(bench.ahead(), 0);
        bench.clock.refused(-5_000);
        assert_eq!(bench.ahead(), 0, "the other's time is not what the wall clock shows");
        bench.clock.refused(HOUR as i64);
        bench.clock.tick(bench.monotonic, resumed);
        assert_eq!(bench.ahead(), HOUR as i64);
    }

    #[test]
    fn a_node_that_began_with_a_wrong_clock_gives_way_to_two_others() {
        let mut bench = TestClocks::new(0);
        bench.own = HOUR as i64;
        bench.pass(1_000);
        assert_eq!(bench.ahead(), HOUR as i64, "it knows no other clock");
        bench.clock.count_refusal("a:1", -(HOUR as i64), bench.monotonic);
        assert_eq!(bench.ahead(), HOUR as i64, "one against one");
        bench.clock.count_refusal("b:1", -(HOUR as i64), bench.monotonic);
        assert_eq!(bench.ahead(), 0);
        assert!(bench.clock.is_wrong(bench.clock.own_error()));
    }

    #[test]
    fn a_lone_node_follows_its_corrected_clock_although_another_refuses_it() {
        let mut bench = TestClocks::new(0);
        bench.own = HOUR as i64;
        bench.pass(1_000);
        bench.clock.count_refusal("a:1", -2 * HOUR as i64, bench.monotonic);
        bench.own = 0;
        bench.pass(1_000);
        assert_eq!(bench.ahead(), 0);
    }

    #[test]
    fn a_survivor_does_not_follow_new_processes_with_wrong_clocks() {
        let mut bench = TestClocks::new(2);
        bench.peers.keys().for_each(|peer| bench.clock.unlinked(*peer));
        for address in ["a:1", "b:1", "a:1"] {
            bench.clock.count_refusal(address, HOUR as i64, bench.monotonic);
        }
        assert_eq!(bench.ahead(), 0);
    }

    #[test]
    fn an_old_refusal_does_not_confirm_a_later_jump_of_the_own_clock() {
        let mut bench = TestClocks::new(1);
        bench.peers.keys().for_each(|peer| bench.clock.unlinked(*peer));
        bench.clock.count_refusal("a:1", HOUR as i64, bench.monotonic);
        bench.clock.tick(bench.monotonic, bench.monotonic.plus(HOUR));
        assert_eq!(bench.ahead(), 0);
        assert!(bench.clock.refused(HOUR as i64), "a new refusal counts");
    }

    #[test]
    fn a_slow_clock_reply_is_ignored() {
        let mut bench = TestClocks::new(1);
        let late = bench.monotonic.plus(DRIFT + 1);
        bench.clock.measured(Incarnation(1), bench.monotonic, late, bench.monotonic);
        assert!(bench.clock.errors().all(|(_, error)| error == 0));
    }
}
