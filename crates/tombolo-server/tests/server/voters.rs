//! The voters of the strict tables, as a cluster grows, shrinks and has its machines replaced.
//!
//! The nodes choose their voters by themselves. Each test changes the cluster, for example by
//! adding four nodes and then removing the first ones. It checks which nodes vote afterwards, and
//! that the strict database still has its data. A minority must never recover without an operator.

use std::time::Duration;

use tombolo_io::task::{block_on, sleep};
use tombolo_node::{Node, StopReason};
use tombolo_world::disk::Health;
use tombolo_world::process::Process;
use tombolo_world::{apply, simulated};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::until;

/// Starts a cluster, and increments a counter in its strict database 7 to 1.
fn counting(nodes: &str) -> Fleet {
    let fleet = Fleet::new(nodes);
    let first = fleet.servers().next().unwrap();
    first.connect().ask("tombolo create ids consistency strict index 7", "+OK|");
    assert_eq!(next_id(&fleet, first.node.name()), 1);
    fleet
}

fn next_id(fleet: &Fleet, name: &str) -> u64 {
    let mut client = fleet.database(name, 7);
    retry_until_ok(&mut client, "get id");
    client.call("incr id").as_u64().unwrap()
}

#[apply(simulated)]
fn a_cluster_grows_from_one_node_to_seven_and_is_removed_down_to_another() {
    let mut fleet = counting("n1");
    fleet.start("n2 n3 n4 n5 n6 n7");
    fleet.until_voters("n7", "n1 n2 n3 n4 n5 n6 n7");
    until("three may fail", || fleet.group("n7").survives == Some(3));
    for (removed, voters) in (1..).zip([5, 5, 3, 3, 2, 1]) {
        let name = format!("n{removed}");
        retry_until_ok(&mut fleet["n7"].connect(), &format!("tombolo remove {name}"));
        fleet.stop(&name);
        until("the voters follow", || fleet.group("n7").voters().count() == voters);
        assert_eq!(next_id(&fleet, "n7"), removed + 1);
    }
    assert_eq!(fleet["n7"].node.status().nodes.len(), 1);
}

#[apply(simulated)]
fn the_old_nodes_may_stop_at_once_when_as_many_new_ones_have_joined() {
    let mut fleet = counting("n1 n2 n3");
    fleet.start("n4 n5 n6");
    fleet.until_healthy();
    until("all are members", || fleet.group("n4").nodes.len() == 6);
    fleet.stop("n1 n2 n3");
    assert_eq!(next_id(&fleet, "n5"), 2);
}

#[apply(simulated)]
fn machines_that_are_replaced_one_by_one_pass_on_their_votes() {
    let mut fleet = counting("n1 n2 n3");
    for old in 1..=6 {
        let new = format!("n{}", old + 3);
        fleet.start(&new);
        sleep(Duration::from_secs(10));
        fleet.stop(&format!("n{old}"));
        assert_eq!(next_id(&fleet, &new), old + 1);
    }
    fleet.until_voters("n9", "n7 n8 n9");
}

#[apply(simulated)]
fn a_voter_that_is_forgotten_right_after_its_stop_loses_its_vote() {
    let mut fleet = counting("n1 n2 n3");
    fleet.until_voters("n1", "n1 n2 n3");
    fleet.stop("n3");
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo forget n3");
    fleet.until_voters("n1", "n1 n2");
}

#[apply(simulated)]
fn of_two_nodes_each_may_lose_its_disk_in_turn() {
    let mut fleet = counting("n1 n2");
    for (id, name) in (2..).zip(["n1", "n2", "n1"]) {
        fleet.until_voters(name, "n1 n2");
        fleet.stop(name);
        fleet.wipe(name);
        fleet.start(name);
        assert_eq!(next_id(&fleet, name), id);
    }
}

#[apply(simulated)]
fn any_majority_starts_the_cluster_again_after_a_clean_stop_of_all() {
    let mut fleet = counting("n1 n2 n3 n4 n5");
    for (id, majority) in (2..).zip(["n1 n2 n3", "n3 n4 n5", "n1 n3 n5"]) {
        fleet.until_voters("n3", "n1 n2 n3 n4 n5");
        fleet.stop("n1 n2 n3 n4 n5");
        fleet.start(majority);
        assert_eq!(next_id(&fleet, "n3"), id);
        let others = ["n1", "n2", "n4", "n5"].into_iter().filter(|it| !majority.contains(it));
        others.for_each(|name| fleet.start(name));
        fleet.until_healthy();
    }
}

#[apply(simulated)]
fn with_three_zones_the_loss_of_the_largest_leaves_a_majority() {
    let mut fleet = counting("n1@a n2@a n3@a");
    until("the status warns", || fleet.group("n1").warnings.len() == 1);
    fleet.start("n4@b n5@c");
    until("three zones vote", || {
        let group = fleet.group("n4");
        group.warnings.is_empty() && group.voters().filter_map(|it| it.zone.as_ref()).count() == 3
    });
    // The status shows the change of the voters a moment before its last step is committed.
    sleep(Duration::from_secs(1));
    fleet.isolate("n1 n2 n3");
    assert_eq!(next_id(&fleet, "n5"), 2);
}

#[apply(simulated)]
fn a_removal_that_would_leave_no_majority_is_refused() {
    let mut fleet = counting("n1 n2 n3");
    fleet.until_voters("n1", "n1 n2 n3");
    fleet.stop("n3");
    assert_eq!(next_id(&fleet, "n1"), 2);
    let mut operator = fleet["n1"].connect();
    operator.refused("tombolo remove n2", &["no majority", "nothing was done"]);
    operator.refused("tombolo remove n1", &["send the request to another node"]);
    assert_eq!(next_id(&fleet, "n2"), 3);
    operator.ask("tombolo remove n3", ":1|");
    fleet.until_voters("n2", "n1 n2");
    // n3 has not learned of its removal, so it starts again, and must then stop.
    fleet.start("n3");
    assert!(matches!(block_on(fleet["n3"].node.stopped()), StopReason::Removed));
}

#[apply(simulated)]
fn a_node_that_is_removed_long_after_its_stop_leaves_when_it_returns() {
    let mut fleet = counting("n1 n2 n3 n4");
    until("all are members", || fleet.group("n1").nodes.len() == 4);
    fleet.stop("n3");
    sleep(Duration::from_secs(65));
    assert_eq!(fleet.group("n1").nodes.len(), 3);
    for name in ["n2", "n4"] {
        fleet.stop(name);
        fleet.start(name);
        next_id(&fleet, name);
    }
    fleet["n1"].connect().ask("tombolo create locks consistency strict index 8", "+OK|");
    fleet["n1"].connect().ask("tombolo remove n3", ":1|");
    fleet.start("n3");
    assert!(matches!(block_on(fleet["n3"].node.stopped()), StopReason::Removed));
}

#[apply(simulated)]
fn the_end_of_a_node_ends_its_blocked_commands() {
    let fleet = counting("n1 n2 n3");
    let mut worker = fleet["n3"].connect();
    worker.send("blpop jobs 0\r\n");
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo remove n3");
    assert!(worker.reply().get("error").is_some());
}

#[apply(simulated)]
fn of_two_nodes_that_remove_each_other_one_stays() {
    let mut fleet = counting("n1 n2");
    fleet.until_voters("n2", "n1 n2");
    let mut operators = ["n1", "n2"].map(|name| fleet[name].connect());
    operators[0].send("tombolo remove n2\r\n");
    operators[1].send("tombolo remove n1\r\n");
    sleep(Duration::from_secs(20));
    let voters = |name| fleet.group(name).voters().map(|it| it.name.clone()).collect::<Vec<_>>();
    let [stays, goes] = if voters("n1") == ["n1"] { ["n1", "n2"] } else { ["n2", "n1"] };
    fleet.stop(goes);
    fleet.start("n3");
    fleet.until_voters("n3", &format!("{stays} n3"));
    assert_eq!(next_id(&fleet, stays), 2);
}

#[apply(simulated)]
fn nodes_that_are_stopped_count_for_the_bootstrap_until_they_are_forgotten() {
    let mut fleet = Fleet::new("n1 n2 n3");
    fleet.stop("n2 n3");
    let create = "tombolo create ids consistency strict";
    let mut operator = fleet["n1"].connect();
    operator.refused(create, &["TRYAGAIN", "majority of the 3 nodes", "start the other nodes"]);
    for name in ["n2", "n3"] {
        retry_until_ok(&mut operator, &format!("tombolo forget {name}"));
    }
    retry_until_ok(&mut operator, create);
}

/// Starts two voters. Returns them with the names of the leader and the follower.
fn pair() -> (Fleet, [&'static str; 2]) {
    let fleet = counting("n1 n2");
    ["n1", "n2"].iter().for_each(|name| fleet.until_voters(name, "n1 n2"));
    sleep(Duration::from_secs(2));
    let leads = fleet.leader("n1") == "n1";
    (fleet, if leads { ["n1", "n2"] } else { ["n2", "n1"] })
}

/// Cuts a leader's link to a peer as soon as the leader logs that it has chosen new voters, before
/// it sends the Raft entry with that change.
struct CutAtChange(Node, &'static str);

impl<S: tracing::Subscriber> Layer<S> for CutAtChange {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        if format!("{event:?}").contains("the voters of the strict tables change") {
            self.0.admin().cut(self.1).unwrap();
        }
    }
}

/// Waits until the leader of two voters has changed their number, and the follower has missed that.
fn miss_change(fleet: &Fleet, [leader, follower]: [&'static str; 2]) {
    let cut = CutAtChange(fleet[leader].node.clone(), follower);
    let _listening = tracing::subscriber::set_default(tracing_subscriber::registry().with(cut));
    until("the voters change", || fleet.group(leader).voters().count() != 2);
    assert_eq!(fleet.group(follower).voters().count(), 2);
}

#[apply(simulated)]
fn a_voter_that_has_missed_the_promotion_of_a_third_does_not_recover_without_it() {
    let (mut fleet, [leader, follower]) = pair();
    fleet.start("n3");
    miss_change(&fleet, [leader, follower]);
    fleet.stop(follower);
    assert_eq!(next_id(&fleet, leader), 2);
    fleet.stop(&format!("n3 {leader}"));
    fleet.wipe(leader);
    fleet.start("n1 n2");
    sleep(Duration::from_secs(10));
    fleet.start("n3");
    assert_eq!(next_id(&fleet, follower), 3);
}

#[apply(simulated)]
fn a_removed_voter_does_not_recover_by_itself() {
    let (mut fleet, [leader, follower]) = pair();
    let mut operator = fleet[leader].connect();
    operator.send(format!("tombolo remove {follower}\r\n"));
    miss_change(&fleet, [leader, follower]);
    assert_eq!(next_id(&fleet, leader), 2);
    assert_no_recovery_without(&mut fleet, leader);
}

/// The follower cannot rule out that the leader has committed the removal, and has continued alone.
#[apply(simulated)]
fn a_voter_that_has_only_logged_its_removal_does_not_recover_by_itself() {
    let (mut fleet, [leader, follower]) = pair();
    let set_disks = |health| *Process::running().unwrap().machine.disk.health.lock() = health;
    let mut operator = fleet[leader].connect();
    set_disks(Health::Hanging);
    operator.send(format!("tombolo remove {follower}\r\n"));
    sleep(Duration::from_millis(200));
    fleet[leader].node.admin().cut(follower).unwrap();
    set_disks(Health::Healthy);
    assert_no_recovery_without(&mut fleet, leader);
}

/// Replaces the leader's disk, and checks that the group then waits for an operator.
fn assert_no_recovery_without(fleet: &mut Fleet, leader: &str) {
    fleet.stop(leader);
    fleet.wipe(leader);
    fleet.start(leader);
    sleep(Duration::from_secs(10));
    fleet[leader].connect().refused("select ids", &["TRYAGAIN", "see the status of a voter"]);
    let follower = if leader == "n1" { "n2" } else { "n1" };
    let reason = fleet.group(follower).unavailable.unwrap();
    assert!(reason.contains("tombolo recover"), "{reason}");
}

#[apply(simulated)]
fn no_advice_in_a_partition_names_forget_or_recover() {
    let fleet = counting("n1 n2 n3");
    fleet.until_voters("n3", "n1 n2 n3");
    fleet.isolate("n3");
    until("n3 has no majority of the voters", || {
        fleet.group("n3").unavailable.is_some_and(|why| why.contains("1 of 3 voters"))
    });
    let mut texts: Vec<String> =
        fleet.servers().map(|server| format!("{:?}", server.node.status())).collect();
    texts.push(fleet["n3"].node.lacks_majority().unwrap());
    for name in ["n1", "n3"] {
        let reply = fleet[name].connect().call("tombolo create more consistency strict index 7");
        texts.push(reply["error"].as_str().unwrap().to_owned());
    }
    for text in texts {
        assert!(!text.contains("tombolo forget") && !text.contains("tombolo recover"), "{text}");
    }
}

#[apply(simulated)]
fn a_removed_leader_stays_until_the_other_voter_knows_that_it_is_alone() {
    let (fleet, [leader, follower]) = pair();
    let mut operator = fleet[follower].connect();
    operator.send(format!("tombolo remove {leader}\r\n"));
    miss_change(&fleet, [leader, follower]);
    sleep(Duration::from_secs(10));
    fleet[leader].node.admin().heal();
    assert!(matches!(block_on(fleet[leader].node.stopped()), StopReason::Removed));
    assert_eq!(next_id(&fleet, follower), 2);
}

#[apply(simulated)]
fn a_leader_that_is_stopped_waits_until_its_change_of_the_voters_is_committed() {
    let (fleet, [leader, follower]) = pair();
    let mut operator = fleet[follower].connect();
    operator.send(format!("tombolo remove {leader}\r\n"));
    miss_change(&fleet, [leader, follower]);
    let node = &fleet[leader].node;
    let heal = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        node.admin().heal();
    };
    block_on(async { tokio::join!(node.leave(), heal) });
    assert_eq!(next_id(&fleet, follower), 2);
}
