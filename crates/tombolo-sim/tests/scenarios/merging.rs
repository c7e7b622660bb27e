//! Leaders during a merge that takes long (rule "Choosing a leader").
//!
//! Node 0 has the lowest name, so it leads in the end. A scenario makes a merge long by blocking
//! the connection that carries the sync response, once that response has begun.

use crate::scenario;

/// Cuts node 0 off from the nodes 1 and 2.
const PARTITION: &str = "config policy=newest consistency=ordered
    start all
    link all
    wait 100
    cut 0 1
    cut 0 2
    wait 200
    leads 0
    leads 1
";

/// The end of a scenario: all merges finish, and node 0 leads alone.
const ONE_LEADER: &str = "wait 600
    heal 0 2
    wait 300
    one-leader
    leads 0
    settle";

/// Returns the lines that link `requester` and `responder` again, and delay the sync response.
fn slow_sync(requester: usize, responder: usize) -> String {
    format!(
        "heal {requester} {responder}
        link {requester} {responder}
        sync-until {requester} {responder} begun
        delay {responder} {requester} messages 500
        wait 100
        "
    )
}

#[test]
fn a_node_that_has_missed_writes_waits_alone() {
    let script = "leads 1
        fails leads 0
        claim 2 lock b
        wait 50
        expect 2 lock b
        ";
    let heal = slow_sync(0, 1);
    scenario(3, &format!("{PARTITION}claim 1 k v\nwait 50\n{heal}{script}{ONE_LEADER}"));
}

#[test]
fn sides_that_have_both_written_keep_their_leaders() {
    let writes = "claim 0 j v\nclaim 1 k v\nwait 50\n";
    for heal in [slow_sync(0, 1), slow_sync(1, 0)] {
        scenario(3, &format!("{PARTITION}{writes}{heal}leads 0\nleads 1\n{ONE_LEADER}"));
    }
}

#[test]
fn the_larger_side_waits_only_briefly_if_only_the_other_side_has_written() {
    let script = "claim 0 k v
        wait 50
        heal 1 0
        link 1 0
        sync-until 1 0 begun
        delay 0 1 messages 900
        wait 100
        fails leads 1
        wait 450
        leads 1
        expect 1 k -
        ";
    scenario(3, &format!("{PARTITION}{script}{ONE_LEADER}"));
}

/// Node 2 could not hand the replies of node 0 to its clients without the earlier writes of node 0.
#[test]
fn a_leader_stays_until_its_followers_have_the_writes_of_the_other_side() {
    let script = "claim 0 k v
        claim 1 j v
        wait 50
        delay 1 2 messages 500
        heal 0 1
        wait 300
        expect 1 k v
        expect 2 k -
        leads 1
        ";
    scenario(3, &format!("{PARTITION}{script}{ONE_LEADER}"));
}

#[test]
fn a_restarted_node_does_not_stop_the_leader_that_lacks_its_snapshot() {
    let script = "claim 0 k v
        wait 50
        reload 0
        heal 0 1
        link 0 1
        sync-until 1 0 begun
        delay 0 1 messages 500
        wait 100
        leads 1
        fails leads 0
        ";
    scenario(3, &format!("{PARTITION}{script}{ONE_LEADER}"));
}

/// Node 2 opens a new table, and has merged with one peer before the other peer has synced with
/// node 2. If the slow peer counted as another side, a new table could cost node 2 its majority.
#[test]
fn a_new_table_puts_no_peer_on_another_side() {
    for slow in [0, 1] {
        let script = format!(
            "separate-pieces
            config policy=newest consistency=ordered
            start all \n link all \n wait 100 \n drop 0 \n wait 100
            cut 0 2 \n cut 1 2 \n wait 200
            create 0 \n wait 100 \n put 0 k v \n wait 50
            heal 2 0 \n link 2 0 \n heal 2 1 \n link 2 1
            delay 2 {slow} pieces 900
            wait 200
            open 2
            other-side 2 0
            settle"
        );
        scenario(3, &script);
    }
}

#[test]
fn two_sides_that_have_written_do_not_count_each_other_during_their_merge() {
    let script = "claim 0 k v
        claim 1 j v
        wait 50
        delay 1 2 messages 500
        heal 0 1
        wait 300
        other-side 1 1
        ";
    scenario(3, &format!("{PARTITION}{script}{ONE_LEADER}\nother-side 1 0"));
}

/// The nodes 0 and 1 were cut off separately, and merge with each other first.
#[test]
fn two_nodes_that_have_missed_writes_do_not_end_each_others_wait() {
    let cuts = (0..2).flat_map(|a| (a + 1..5).map(move |b| format!("cut {a} {b}\n")));
    let start = "config policy=newest consistency=ordered\nstart all\nlink all\nwait 100\n";
    let mut script: String = [start.to_owned()].into_iter().chain(cuts).collect();
    script += "wait 200\nclaim 2 k v\nwait 50\n";
    for peer in [2, 3] {
        script += &format!("heal 0 {peer}\nlink 0 {peer}\nsync-until 0 {peer} begun\n");
        script += &format!("delay {peer} 0 messages 500\n");
    }
    script += "heal 0 1\nwait 100\nfails leads 0\nfails leads 1\nleads 2\nsettle";
    scenario(5, &script);
}

/// The oracle for unique ids checks the two entries, which are added in the same millisecond.
#[test]
fn two_sides_generate_different_stream_ids_while_they_merge() {
    crate::streams::on_two_nodes(&format!(
        "{}
        send 0 XADD k0 2-1 v a
        send 1 XADD k0 3-1 v b
        heal 0 1
        link 0 1
        sync-until 0 1 begun
        send 0 XADD k0 * v c
        send 1 XADD k0 * v d",
        crate::streams::SPLIT
    ));
}
