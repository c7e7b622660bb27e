//! Requests while some links are cut (rule "Requests to the leader").

use crate::scenario;
use std::fmt::Write;

const ORDERED: &str = "config policy=newest consistency=ordered
    start all
    link all
    wait 100
    leads 0
";

/// Returns the lines that leave only `links` between `nodes` nodes. Then each node must write, and
/// read its write at once.
fn shape(nodes: usize, links: &[(usize, usize)], round: usize) -> String {
    let mut script = String::new();
    for (a, b) in (0..nodes).flat_map(|a| (a + 1..nodes).map(move |b| (a, b))) {
        let word = if links.contains(&(a, b)) { "heal" } else { "cut" };
        writeln!(script, "{word} {a} {b}").unwrap();
    }
    script += "wait 100\none-leader\n";
    for node in 0..nodes {
        let key = format!("k{round}-{node}");
        writeln!(script, "claim {node} {key} v\nwait 50\ndone {node}\nexpect {node} {key} v")
            .unwrap();
    }
    script
}

#[test]
fn every_node_writes_whatever_the_shape_of_the_network() {
    let line = [(0, 1), (1, 2), (2, 3), (3, 4)];
    let ring = [(0, 1), (1, 2), (2, 3), (3, 4), (0, 4)];
    let star = [(0, 4), (1, 4), (2, 4), (3, 4)];
    let leader_at_the_edge = [(0, 1), (1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)];
    let two_sides = [(0, 3), (1, 4), (2, 4)];
    // One shape follows the other, so that links also come back, and count as flapping.
    let shapes: [&[_]; 6] = [&line, &ring, &star, &leader_at_the_edge, &two_sides, &line];
    let shapes = shapes.iter().enumerate().map(|(round, links)| shape(5, links, round));
    scenario(5, &format!("{ORDERED}{}settle", shapes.collect::<String>()));
}

#[test]
fn one_cut_link_gives_no_second_holder_of_a_lock() {
    let script = "cut-one-way 0 1
        wait 100
        fails leads 1
        claim 0 lock a
        claim 1 lock b
        wait 100
        done 1
        expect 1 lock a
        settle
        siblings 1 lock a";
    scenario(3, &format!("{ORDERED}{script}"));
}

/// No time passes, so no gossip can trigger a sync.
#[test]
fn a_relayed_node_gets_the_leaders_ops_without_a_sync() {
    let script = "claim 0 a 1
        drain
        expect 3 a 1
        claim 3 b 2
        drain
        done 3";
    scenario(4, &format!("{ORDERED}{}{script}", shape(4, &[(0, 1), (1, 2), (2, 3)], 0)));
}

#[test]
fn a_request_that_a_relay_drops_is_repeated() {
    let script = "overflow 1 0
        claim 2 a 1
        deliver 2 1 ops 1
        wait 1100
        done 2";
    scenario(3, &format!("{ORDERED}{}{script}", shape(3, &[(0, 1), (1, 2)], 0)));
}

#[test]
fn a_node_that_is_denied_a_lock_sees_its_holder() {
    let script = "claim 1 warm 1
        drain
        overflow 0 1
        claim 0 lock a
        resume 0 1
        claim 1 lock b
        deliver 0 1 messages 9
        deliver 1 0 ops 1
        deliver 0 1 ops 1
        fails done 1
        wait 100
        done 1
        expect 1 lock a";
    scenario(2, &format!("{ORDERED}{script}"));
}

#[test]
fn a_request_survives_the_loss_of_its_link_if_a_peer_reaches_the_leader() {
    let script = "claim 2 warm 1
        drain
        claim 2 a 1
        deliver 2 0 ops 1
        cut 0 2
        wait 300
        done 2
        expect 2 a 1";
    scenario(3, &format!("{ORDERED}{script}"));
}

#[test]
fn a_request_to_a_leader_that_is_cut_off_is_not_executed_by_the_next() {
    let script = "claim 2 warm 1
        drain
        claim 2 a 1
        deliver 2 0 ops 1
        cut 0 1
        cut 0 2
        wait 1200
        uncertain 2
        expect 1 a -
        settle
        siblings 1 a 1";
    scenario(3, &format!("{ORDERED}{script}"));
}

/// The leader ends, and only a node that is cut off has its write.
#[test]
fn a_request_is_not_repeated_while_an_absent_node_may_have_its_write() {
    let script = "claim 2 warm 1
        drain
        cut 1 3
        cut 2 3
        wait 100
        claim 2 a 1
        deliver 2 0 ops 1
        deliver 0 3 ops 1
        overflow 0 1
        overflow 0 2
        crash 0
        wait 300
        uncertain 2
        settle
        siblings 2 a 1";
    scenario(4, &format!("{ORDERED}{script}"));
}

/// To the others, the leader has closed its links and its port refuses connections.
#[test]
fn a_request_to_a_leader_behind_a_firewall_that_resets_is_not_executed_by_the_next() {
    let script = "claim 2 warm 1
        drain
        claim 2 a 1
        deliver 2 0 ops 1
        reject 0 1
        reject 0 2
        wait 300
        uncertain 2
        expect 1 a -
        settle
        siblings 1 a 1";
    scenario(3, &format!("{ORDERED}{script}"));
}

#[test]
fn only_a_request_that_was_sent_and_whose_write_nobody_has_is_uncertain() {
    let script = "claim 1 warm 1
        claim 2 warm 1
        drain
        claim 1 a 1
        deliver 1 0 ops 1
        deliver 0 2 ops 1
        claim 2 b 1
        crash 0
        wait 5
        claim 3 c 1
        wait 300
        done 1
        uncertain 2
        done 3";
    scenario(4, &format!("{ORDERED}{script}"));
}

#[test]
fn a_leader_that_says_goodbye_is_released_when_it_has_replied() {
    let script = "claim 2 warm 1
        drain
        delay 2 0 ops 200
        claim 2 a 1
        goodbye 0
        wait 100
        leads 1
        fails released 0
        wait 200
        released 0
        crash 0
        wait 100
        done 2";
    scenario(3, &format!("{ORDERED}{script}"));
}

#[test]
fn a_relay_that_lacks_what_its_ops_follow_is_not_asked_without_end() {
    let script = "pause 1
        overflow 1 2
        claim 0 a 1
        deliver 0 1 ops 1
        resume 1 2
        claim 0 b 2
        drain
        expect 2 b -
        unpause 1
        settle
        expect 2 b 2";
    scenario(3, &format!("one-step 10000 \n {ORDERED}{}{script}", shape(3, &[(0, 1), (1, 2)], 0)));
}

/// Node 2 follows node 0 through node 1. The leader lease of node 1 is older than that route.
#[test]
fn a_leader_has_the_writes_of_a_peer_that_comes_through_its_child() {
    for frames in 1..6 {
        let script = format!(
            "claim 0 b y \n drain
             cut 0 2 \n cut 1 2 \n unlink 0 2 \n unlink 1 2 \n wait 100
             claim 2 a x \n drain \n done 2
             heal 0 2 \n heal 1 2
             delay 1 0 messages 30 \n link 1 2 \n drain
             link 0 2 \n deliver 0 2 messages {frames} \n delay 0 2 messages 30 \n drain
             claim 0 a y \n drain
             settle
             siblings 0 a x"
        );
        scenario(3, &format!("{ORDERED}{script}"));
    }
}
