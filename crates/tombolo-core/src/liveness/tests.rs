//! Tests of failure detection. An `Observer` is one node. A test gives it links, link failures and
//! the reports of other nodes, and checks which state it assigns to each peer.

use super::*;
use NodeState::{Down, Left, Up};
use PeerState::{Connected, Ended, Indirect, Suspect, Unreachable, Unresponsive};
use alloc::format;

fn id(name: &str) -> NodeId {
    NodeId { name: name.into(), started: 1 }
}

fn process(name: &str) -> Incarnation {
    id(name).incarnation()
}

/// Node `a`, with the default timeouts.
struct Observer {
    liveness: Liveness,
    nodes: BTreeMap<String, NodeInfo>,
    now: Millis,
    changes: Vec<StateChange>,
}

impl Observer {
    fn linked_to(peers: &[&str]) -> Observer {
        let damping = FlapDamping { redial: 100, stable_after: 60_000 };
        let liveness = Liveness::new(process("a"), LivenessTimeouts::default(), damping, Millis(0));
        let mut a =
            Observer { liveness, nodes: BTreeMap::new(), now: Millis(0), changes: Vec::new() };
        peers.iter().for_each(|peer| a.link(peer));
        a.changes.clear();
        a
    }

    fn update(&mut self) {
        self.changes.extend(self.liveness.update(self.nodes.values(), self.now));
    }

    fn node(&mut self, name: &str) -> &mut NodeInfo {
        self.nodes
            .entry(name.into())
            .or_insert_with(|| NodeInfo::with_address(id(name), String::new()))
    }

    fn link(&mut self, name: &str) {
        self.node(name);
        self.liveness.link_up(&id(name), self.now);
        self.update();
    }

    /// The peer closes the link.
    fn unlink(&mut self, name: &str) {
        self.liveness.link_down(process(name), true, self.now);
        self.update();
    }

    fn time_out(&mut self, name: &str) {
        let silent = LinkSample { silent_for: 3_000, heartbeat_age: 2_000, ..Default::default() };
        assert_eq!(self.sample(name, silent), Some(LinkFailure::TimedOut { millis: 3_000 }));
        self.liveness.link_down(process(name), false, self.now);
        self.update();
    }

    fn sample(&mut self, name: &str, sample: LinkSample) -> Option<LinkFailure> {
        self.liveness.link_sampled(process(name), &sample, self.now)
    }

    fn learns_links_of(&mut self, name: &str, links: &[&str]) {
        links.iter().for_each(|other| _ = self.node(other));
        self.node(name).linked_to = links.iter().map(|other| process(other)).collect();
        self.update();
    }

    fn dial(&mut self, name: &str, evidence: Evidence) {
        self.liveness.dialled(process(name), evidence);
        self.wait(0);
    }

    fn wait(&mut self, millis: u64) {
        self.now = self.now.plus(millis);
        self.changes.extend(self.liveness.advance(self.now));
    }

    /// Breaks the link for 100 ms.
    fn flap(&mut self, name: &str) {
        self.unlink(name);
        self.wait(100);
        self.link(name);
    }

    fn state(&self, name: &str) -> PeerState {
        self.liveness.state(process(name))
    }

    /// Returns the states that were reported since the last call.
    fn reported(&mut self) -> Vec<Option<NodeState>> {
        self.changes.drain(..).map(|change| change.after).collect()
    }
}

fn probe(age: u64) -> LinkSample {
    LinkSample { probe_age: age, ..LinkSample::default() }
}

#[test]
fn a_peer_is_unresponsive_while_only_its_data_connection_is_stalled() {
    let mut a = Observer::linked_to(&["b"]);
    for (data_stalled_for, state) in [(900, Connected), (1_000, Unresponsive), (0, Connected)] {
        assert_eq!(a.sample("b", LinkSample { data_stalled_for, ..probe(0) }), None);
        assert_eq!(a.state("b"), state);
    }
}

#[test]
fn the_example_of_the_overview() {
    let mut a = Observer::linked_to(&["b", "c"]);
    a.learns_links_of("b", &["c"]);
    a.sample("c", probe(700));
    assert_eq!(a.state("c"), Unresponsive);
    assert_eq!(a.liveness.skipped_by_writers(), [process("c")].into());
    a.wait(3_000);
    a.time_out("c");
    a.wait(7_000);
    assert_eq!(a.state("c"), Indirect);
    assert!(a.liveness.paths().any(|path| path == ["a", "b", "c"].map(process)));
    a.learns_links_of("b", &[]);
    a.wait(2_399);
    assert_eq!((a.state("c"), a.reported()), (Suspect, vec![]));
    a.wait(1);
    assert_eq!((a.state("c"), a.reported()), (Unreachable, vec![Some(Down)]));
    assert!(!a.liveness.has_ended(process("c")));
    a.link("c");
    assert_eq!((a.state("c"), a.reported()), (Connected, vec![Some(Up)]));
}

#[test]
fn a_link_that_comes_back_in_time_is_not_reported() {
    let mut a = Observer::linked_to(&["b"]);
    a.unlink("b");
    a.wait(2_399);
    a.link("b");
    a.wait(10_000);
    assert_eq!(a.reported(), []);
}

#[test]
fn the_silence_before_a_timeout_counts_towards_the_suspicion() {
    let mut a = Observer::linked_to(&["b", "c"]);
    a.learns_links_of("b", &["c"]);
    a.time_out("c");
    a.wait(900);
    a.learns_links_of("b", &[]);
    a.wait(1_249);
    assert_eq!(a.state("c"), Suspect);
    a.wait(1);
    assert_eq!(a.state("c"), Unreachable);
}

#[test]
fn pauses_of_this_process_extend_the_suspicion_but_do_not_restart_it() {
    let mut a = Observer::linked_to(&["b"]);
    a.unlink("b");
    for paused in [60_000, 700] {
        a.wait(1_000);
        a.now = a.now.plus(paused);
        a.liveness.resumed(paused, a.now);
    }
    a.wait(399);
    assert_eq!(a.state("b"), Suspect);
    a.wait(1);
    assert_eq!(a.state("b"), Unreachable);
}

#[test]
fn a_pause_does_not_extend_a_suspicion_that_began_after_it() {
    let mut a = Observer::linked_to(&["b"]);
    a.now = a.now.plus(60_000);
    a.unlink("b");
    a.liveness.resumed(60_000, a.now);
    a.wait(2_399);
    assert_eq!(a.state("b"), Suspect);
    a.wait(1);
    assert_eq!(a.state("b"), Unreachable);
}

#[test]
fn half_of_the_nodes_are_a_majority_only_with_the_lowest_name() {
    let mut a = Observer::linked_to(&["b", "c", "d"]);
    a.unlink("b");
    assert!(a.liveness.is_linked_with_majority("z"));
    a.unlink("c");
    assert!(a.liveness.is_linked_with_majority("a") && !a.liveness.is_linked_with_majority("z"));
    a.node("b").left = true;
    a.update();
    assert!(a.liveness.is_linked_with_majority("z"));
    a.unlink("d");
    assert!(!a.liveness.is_linked_with_majority("a"));
}

#[test]
fn unreachable_nodes_do_not_keep_each_other_up() {
    let mut a = Observer::linked_to(&["b"]);
    a.learns_links_of("b", &["c"]);
    a.learns_links_of("c", &["b", "d"]);
    a.learns_links_of("d", &["c"]);
    assert!(a.liveness.paths().any(|path| path == ["a", "b", "c", "d"].map(process)));
    assert!(a.liveness.take_paths_changed() && !a.liveness.take_paths_changed());
    a.unlink("b");
    assert!(a.liveness.take_paths_changed() && a.liveness.paths().next().is_none());
    a.wait(2_400);
    assert_eq!(a.liveness.up(), [process("a")].into());
}

#[test]
fn a_closed_port_ends_a_peer_only_if_no_other_node_is_linked_with_it() {
    let mut a = Observer::linked_to(&["b", "c"]);
    a.learns_links_of("b", &["c"]);
    a.unlink("c");
    a.dial("c", Evidence::Refused);
    assert_eq!(a.state("c"), Indirect);
    a.learns_links_of("b", &[]);
    assert_eq!((a.state("c"), a.reported()), (Ended, vec![Some(Down)]));
    assert!(a.liveness.has_surely_ended(&id("c")));
    a.dial("c", Evidence::Answered);
    assert_eq!((a.state("c"), a.reported()), (Unreachable, vec![]));
}

#[test]
fn a_closed_port_after_a_timeout_may_be_a_firewall() {
    let mut a = Observer::linked_to(&["b"]);
    a.time_out("b");
    a.dial("b", Evidence::Refused);
    assert!(a.liveness.has_ended(process("b")) && !a.liveness.has_surely_ended(&id("b")));
}

#[test]
fn closed_ports_of_a_majority_that_was_lost_at_once_may_be_a_firewall() {
    let mut a = Observer::linked_to(&["b", "c", "d", "e"]);
    let beyond = ["c", "d", "e"];
    a.learns_links_of("b", &beyond);
    for peer in beyond {
        a.unlink(peer);
        a.dial(peer, Evidence::Refused);
    }
    a.learns_links_of("b", &[]);
    let surely_ended = |a: &Observer| beyond.map(|it| a.liveness.has_surely_ended(&id(it)));
    assert_eq!(beyond.map(|peer| a.state(peer)), [Ended; 3]);
    assert_eq!(surely_ended(&a), [false; 3]);
    a.link("f");
    assert_eq!(surely_ended(&a), [false; 3]);
    a.link("g");
    assert_eq!(surely_ended(&a), [true; 3], "the new nodes have made a majority");
}

#[test]
fn peers_that_are_killed_one_after_the_other_have_surely_ended() {
    for (is_first_loss_reported, has_surely_ended) in [(true, true), (false, false)] {
        let mut a = Observer::linked_to(&["b", "c"]);
        a.learns_links_of("c", &["b"]);
        a.unlink("b");
        if is_first_loss_reported {
            a.learns_links_of("c", &[]);
        }
        a.unlink("c");
        for peer in ["b", "c"] {
            a.dial(peer, Evidence::Refused);
            assert_eq!(a.liveness.has_surely_ended(&id(peer)), has_surely_ended, "{peer}");
        }
    }
}

#[test]
fn a_goodbye_is_reported_once_and_never_as_down() {
    let mut a = Observer::linked_to(&["b"]);
    a.node("b").left = true;
    a.update();
    assert!(a.state("b") == Connected && a.liveness.has_ended(process("b")));
    a.unlink("b");
    a.wait(10_000);
    assert_eq!((a.state("b"), a.reported()), (Ended, vec![Some(Left)]));
}

#[test]
fn a_process_goes_before_its_successor_comes() {
    let mut a = Observer::linked_to(&["b"]);
    a.unlink("b");
    let successor = NodeId { started: 2, ..id("b") };
    a.node("b").id = successor.clone();
    a.liveness.link_up(&successor, a.now);
    a.update();
    assert_eq!((a.state("b"), a.reported()), (Ended, vec![None, Some(Up)]));
}

#[test]
fn a_slow_link_gives_a_probe_more_time() {
    let mut a = Observer::linked_to(&["b"]);
    a.sample("b", LinkSample { round_trip_allowance: 600, ..probe(1_229) });
    assert_eq!(a.state("b"), Connected);
    a.sample("b", LinkSample { round_trip_allowance: 600, ..probe(1_230) });
    assert_eq!(a.state("b"), Unresponsive);
    assert_eq!((a.sample("b", probe(0)), a.state("b")), (None, Connected));
}

#[test]
fn a_peer_that_lost_ops_while_unresponsive_gets_a_new_link() {
    let mut a = Observer::linked_to(&["b"]);
    let sample = |age, queue_overflows| LinkSample { queue_overflows, ..probe(age) };
    a.sample("b", sample(700, 1));
    assert_eq!(a.sample("b", sample(0, 1)), None, "that overflow came earlier");
    a.sample("b", sample(700, 1));
    assert_eq!(a.sample("b", sample(0, 2)), Some(LinkFailure::QueueOverflowed));
    assert_eq!(a.state("b"), Unresponsive);
}

#[test]
fn a_peer_gets_a_new_link_only_if_its_skipped_backlog_drains_slowly() {
    let too_long = Some(LinkFailure::BacklogTooLong);
    for (skipped_bytes, sent, failure) in
        [(5_000_000, 1_000_000, too_long), (5_000_000, 3_000_000, None), (100_000, 0, None)]
    {
        let mut a = Observer::linked_to(&["b"]);
        a.sample("b", probe(700));
        let answered = LinkSample { skipped_bytes, data_bytes_sent: 9_000_000, ..probe(0) };
        assert_eq!(a.sample("b", answered), None);
        let later = LinkSample { data_bytes_sent: 9_000_000 + sent, ..probe(0) };
        assert_eq!(a.sample("b", later), None, "the trial is not over");
        a.wait(500);
        assert_eq!(a.sample("b", later), failure);
    }
}

#[test]
fn a_link_fails_only_if_the_peer_had_to_reply() {
    let mut a = Observer::linked_to(&["b"]);
    let idle = LinkSample { silent_for: 20_000, data_silent_for: 20_000, ..Default::default() };
    assert_eq!(a.sample("b", idle), None);
    let stuck = LinkSample { silent_for: 0, data_ping_age: 10_000, ..idle };
    assert_eq!(a.sample("b", stuck), Some(LinkFailure::DataConnectionTimeout));
    let blocked = LinkSample { data_blocked_for: 10_000, ..LinkSample::default() };
    assert_eq!(a.sample("b", blocked), Some(LinkFailure::DataConnectionBlocked));
    for sample in [stuck, blocked] {
        assert_eq!(a.sample("b", LinkSample { is_busy: true, ..sample }), None);
    }
}

#[test]
fn the_penalty_for_flapping_doubles_until_a_link_lasts() {
    let mut a = Observer::linked_to(&["b", "c"]);
    a.flap("b");
    assert!(a.liveness.flapping().is_empty(), "it broke once");
    for penalty in [2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000] {
        a.flap("b");
        assert_eq!(a.liveness.skipped_by_writers(), [process("b")].into());
        assert!(!a.liveness.end_flapping(a.now.plus(penalty - 1), |_| true));
        assert!(!a.liveness.end_flapping(a.now.plus(penalty), |_| false));
        assert!(a.liveness.end_flapping(a.now.plus(penalty), |_| true));
    }
    a.wait(60_000);
    a.flap("b");
    assert!(a.liveness.flapping().is_empty(), "the last link was stable");
}

#[test]
fn writers_wait_for_a_flapping_peer_that_was_unresponsive_when_its_link_ended() {
    let mut a = Observer::linked_to(&["b"]);
    for (probe_age, skipped) in [(0, 0), (700, 0), (0, 1)] {
        a.sample("b", probe(probe_age));
        a.flap("b");
        assert_eq!(a.liveness.skipped_by_writers().len(), skipped);
    }
}

#[test]
fn the_penalty_is_waived_until_the_awaited_peers_make_a_majority() {
    let mut a = Observer::linked_to(&["b", "c", "d", "e"]);
    for peer in ["b", "c", "d", "e"].repeat(2) {
        a.flap(peer);
    }
    assert_eq!(a.liveness.awaited().count(), 0);
    for (peer, is_waived) in [("b", true), ("c", true), ("d", false)] {
        assert_eq!(a.liveness.end_flapping(a.now, |it| it == process(peer)), is_waived, "{peer}");
    }
    a.sample("b", probe(700));
    assert_eq!(a.liveness.awaited().collect::<Vec<_>>(), [&id("c")]);
}

#[test]
fn the_penalty_is_waived_until_the_awaited_peers_make_a_majority_of_the_site() {
    let mut a = Observer::linked_to(&["b", "c", "d", "e", "f", "g", "h"]);
    for peer in ["b", "c"] {
        a.liveness.note_in_site(process(peer));
    }
    for peer in ["b", "c", "d"].repeat(2) {
        a.flap(peer);
    }
    for (peer, is_waived) in [("d", false), ("b", true), ("c", false)] {
        assert_eq!(a.liveness.end_flapping(a.now, |it| it == process(peer)), is_waived, "{peer}");
    }
}

#[test]
fn a_link_that_another_one_replaces_did_not_break() {
    let mut a = Observer::linked_to(&["b"]);
    for _ in 0..3 {
        a.unlink("b");
        a.link("b");
    }
    assert!(a.liveness.flapping().is_empty());
}

#[test]
fn a_node_is_due_to_be_forgotten_once_it_has_been_down_for_long() {
    let mut a = Observer::linked_to(&["b", "c"]);
    a.unlink("b");
    a.wait(2_400);
    assert!(a.liveness.due_to_forget(50, a.now.plus(49)).is_empty());
    assert_eq!(a.liveness.due_to_forget(50, a.now.plus(50)), ["b"]);
}

#[test]
fn only_the_latest_nodes_that_left_stay_listed() {
    let mut a = Observer::linked_to(&[]);
    for number in 0..MAX_LEFT_LISTED + 2 {
        a.node(&format!("pod-{number}")).left = true;
        a.update();
        a.wait(1);
    }
    assert_eq!(a.liveness.due_to_forget(1_000_000, a.now), ["pod-0", "pod-1"]);
}
