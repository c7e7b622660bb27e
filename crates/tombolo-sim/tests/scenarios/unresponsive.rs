//! Elections while a peer is unresponsive, but still linked (rule "Requests to the leader").
//!
//! The unresponsive node keeps running, and finds its peers unresponsive in turn. So each scenario
//! also checks that this node does not become a second leader.

use crate::scenario;

const ORDERED: &str = "config policy=newest consistency=ordered
    start all
    link all
    wait 100
    claim 0 old a
    wait 100
";

/// The end of a scenario: the stalled links work again, and the nodes agree on one leader.
const RECOVER: &str = "wait 1100\none-leader\nsettle";

/// Returns the lines that stall the links between `node` and `peers` for a second.
fn stall(node: usize, peers: &[usize]) -> String {
    peers.iter().map(|peer| format!("stall {node} {peer} 1000\n")).collect()
}

/// Returns the lines which check that `leader` gives out a new lock, but not the old one, and that
/// `stalled` does not lead.
fn serves(leader: usize, stalled: usize) -> String {
    format!(
        "wait 200
        leads {leader}
        fails leads {stalled}
        claim {leader} new b
        claim {leader} old b
        wait 50
        expect {leader} new b
        expect {leader} old a
        "
    )
}

/// The two ways in which the leader ends. A node that has said goodbye first hands over.
const LEADER_ENDS: [&str; 2] = ["crash 0\n", "goodbye 0\nwait 100\nfails leads 0\ncrash 0\n"];

#[test]
fn the_next_leader_skips_an_unresponsive_follower() {
    for end in LEADER_ENDS {
        scenario(3, &format!("{ORDERED}{}{end}{}{RECOVER}", stall(2, &[0, 1]), serves(1, 2)));
    }
}

#[test]
fn a_majority_skips_the_node_that_would_lead_next() {
    for end in LEADER_ENDS {
        let stalls = stall(1, &[0, 2, 3, 4]);
        scenario(5, &format!("{ORDERED}{stalls}{end}{}{RECOVER}", serves(2, 1)));
    }
}

#[test]
fn a_returning_node_takes_over_without_an_unresponsive_follower() {
    let script = "stall 2 1 1000
        claim 1 missed a
        cut 0 2
        restart 0
        link 0 1
        wait 300
        ";
    scenario(3, &format!("{ORDERED}crash 0\nwait 200\n{script}{}{RECOVER}", serves(0, 2)));
}

#[test]
fn a_first_election_skips_the_lowest_name() {
    let script = "claim 0 lock a
        claim 2 lock b
        wait 200
        leads 1
        fails leads 0
        expect 2 lock b
        ";
    let start = "config policy=newest\nstart all\nlink all\nwait 100\n";
    scenario(3, &format!("{start}{}{script}wait 1100\nleads 0\nsettle", stall(0, &[1, 2])));
}

#[test]
fn an_unresponsive_leader_is_not_skipped() {
    let script = "wait 200\nleads 0\nfails leads 1\n";
    scenario(3, &format!("{ORDERED}{}{script}{RECOVER}", stall(0, &[1, 2])));
}

/// Node 1 finds the port of node 0 closed, but node 2 has gone on relaying for node 0.
#[test]
fn the_only_relay_to_a_running_leader_is_not_skipped() {
    for cut in ["cut 0 1", "reject 0 1"] {
        let script = "wait 400\nstall 1 2 1000\nwait 200\nleads 0\nfails leads 1\n";
        scenario(3, &format!("{ORDERED}{cut}\n{script}{RECOVER}"));
    }
}

/// Node 2 has reported a lock that has not reached node 1.
#[test]
fn the_only_copy_of_a_write_is_not_skipped() {
    let script = "delay 2 1 messages 1000
        delay 2 1 ops 1000
        overflow 0 1
        delay 0 1 messages 1000
        delay 0 1 ops 1000
        claim 0 lock a
        wait 100
        expect 1 lock -
        stall 1 2 1000
        crash 0
        wait 200
        fails leads 1
        wait 1100
        leads 1
        expect 1 lock a
        settle";
    scenario(3, &format!("{ORDERED}{script}"));
}
