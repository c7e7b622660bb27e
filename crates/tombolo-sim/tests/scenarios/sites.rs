//! Zonal tables (rule "Sites"). The nodes 0 and 2 are one site, and 1 and 3 the other.

use crate::scenario;

fn in_two_sites(consistency: &str, story: &str) {
    let beginning = "sites 2 \n start all \n wait 60 \n link all \n wait 300";
    scenario(4, &format!("database consistency={consistency} \n {beginning} \n {story} \n settle"));
}

/// Returns the lines that apply `command` to the links from the first site to the second.
fn between(command: &str, rest: &str) -> String {
    ["0 1", "0 3", "2 1", "2 3"].map(|pair| format!("{command} {pair} {rest}\n")).concat()
}

#[test]
fn a_write_is_done_while_nothing_reaches_the_other_site() {
    let delays = between("delay", "ops 200");
    let story = "leads 0
        leads 1
        send 2 INCRBY k0 1
        send 3 INCRBY k0 10
        wait 30
        done 2
        acked 0
        read 2 GET k0 = 11
        read 3 GET k0 = 10
        wait 300
        read 3 GET k0 = 11";
    in_two_sites("zonal", &format!("{delays}{story}"));
}

/// No time passes, so no gossip can trigger a sync.
#[test]
fn a_write_crosses_only_to_the_leader_which_passes_it_on() {
    in_two_sites(
        "zonal",
        "send 0 SET k0 a
         deliver 0 3 ops 9
         read 3 EXISTS k0 = 0
         deliver 0 1 ops 9
         deliver 1 3 ops 9
         read 3 GET k0 = a",
    );
}

#[test]
fn a_follower_gets_the_difference_after_a_cut_from_its_leader() {
    let [cut, heal] = ["cut", "heal"].map(|command| between(command, ""));
    let story = format!(
        "{cut} wait 200
         send 0 SET k0 a
         wait 30
         {heal} link 0 3
         link 2 3
         drain
         read 3 EXISTS k0 = 0
         wait 600
         read 3 GET k0 = a"
    );
    in_two_sites("zonal", &story);
}

#[test]
fn a_follower_that_links_first_after_a_cut_gives_its_leader_time() {
    let story = format!(
        "delay 0 1 ops 100
         delay 0 1 messages 100
         delay 2 1 messages 100
         send 0 SET k0 a
         wait 30
         {} wait 200
         heal 0 3
         link 0 3
         wait 40
         read 3 EXISTS k0 = 0
         wait 600
         read 3 GET k0 = a",
        between("cut", "")
    );
    in_two_sites("zonal", &story);
}

#[test]
fn a_follower_fetches_what_its_leader_cannot_reach() {
    in_two_sites(
        "zonal",
        "cut 0 1
         cut 2 1
         wait 200
         send 0 SET k0 a
         wait 3000
         read 1 GET k0 = a",
    );
}

#[test]
fn exec_fails_only_for_a_remote_write_to_its_own_key() {
    in_two_sites(
        "zonal",
        "send 1 SET k3 warm
         wait 30
         watch-key 2 k0
         exec 2 SET k2 first
         send 1 SET k1 other
         deliver 1 0 ops 9
         wait 30
         read 2 GET k2 = first
         watch-key 2 k0
         exec 2 SET k2 second
         send 1 SET k0 own ; DEL k0
         deliver 1 0 ops 9
         wait 30
         read 2 GET k2 = first",
    );
}

#[test]
fn the_new_leader_of_a_site_has_the_last_writes_of_the_former_one() {
    in_two_sites(
        "ordered",
        "delay 0 1 ops 100
         delay 0 3 ops 100
         send 0 SET k0 a
         alter 1 consistency=zonal
         delay 0 1 messages 100
         wait 50
         fails leads 1
         wait 400
         leads 1
         read 1 GET k0 = a",
    );
}

#[test]
fn a_table_that_becomes_ordered_has_one_leader_at_once() {
    in_two_sites(
        "zonal",
        "leads 1
         alter 1 consistency=ordered
         fails leads 1
         wait 300
         leads 0
         one-leader",
    );
}

/// Two writes that add to the same key, for several types.
const ADDITIONS: [[&str; 2]; 4] = [
    ["INCRBY k0 1", "INCRBY k0 2"],
    ["SADD k0 a", "SADD k0 b"],
    ["HSET k0 a 1", "HSET k0 b 2"],
    ["RPUSH k0 a", "RPUSH k0 b"],
];

/// Otherwise a rate limiter goes on counting in the other site after its deadline, and then never
/// expires.
#[test]
fn a_new_element_that_overtakes_a_sync_takes_the_expiry_of_its_key_along() {
    let gaps = [["overflow 0 1", "resume 0 1"], ["unlink 0 1", "link 0 1"]];
    // In an eventual table, the other additions wait for a leader, and so for the sync.
    for (consistency, additions) in [("zonal", &ADDITIONS[..]), ("eventual", &ADDITIONS[1..3])] {
        for ([first, second], [begin, end]) in additions.iter().zip(gaps.iter().cycle()) {
            let story = format!(
                "database consistency={consistency}
                 sites 2
                 start all
                 wait 60
                 link all
                 wait 300
                 send 0 SET k1 warm ; DEL k1
                 drain
                 {begin}
                 send 0 {first}
                 send 0 PEXPIREAT k0 +50
                 {end}
                 deliver 1 0 messages 9
                 deliver 0 1 messages 9
                 deliver 1 0 messages 9
                 send 0 {second}
                 deliver 0 1 messages 9
                 deliver 0 1 ops 9
                 read 1 EXISTS k0 = 1
                 pass 60
                 read 1 EXISTS k0 = 0
                 settle"
            );
            scenario(2, &story);
        }
    }
}

#[test]
fn a_new_element_takes_the_expiry_of_its_key_to_the_new_leader_of_a_site() {
    in_two_sites(
        "zonal",
        "send 0 SET k1 warm
         drain
         send 0 INCRBY k0 1 ; PEXPIREAT k0 +50
         unlink 3 1
         tick 3
         deliver 3 0 messages 9
         send 0 INCRBY k0 2
         deliver 0 3 ops 9
         read 3 EXISTS k0 = 1
         pass 60
         read 3 EXISTS k0 = 0",
    );
}

#[test]
fn a_new_element_takes_the_expiry_of_its_key_to_a_site_that_lacks_it() {
    for [first, second] in ADDITIONS {
        let story = format!(
            "database consistency=zonal
             sites 3
             start all
             wait 60
             link all
             wait 300
             send 0 {first} ; PEXPIREAT k0 +50
             deliver 0 1 ops 9
             send 1 {second}
             deliver 1 2 ops 9
             read 2 EXISTS k0 = 1
             pass 60
             read 2 EXISTS k0 = 0
             settle"
        );
        scenario(3, &story);
    }
}

/// The leader receives a sync while the request of a follower is on its way.
#[test]
fn exec_fails_only_for_its_own_key_also_after_a_sync() {
    for (remote_write, expected) in [("SET k1 other", 1), ("SET k0 own", 0)] {
        let story = format!(
            "overflow 1 0
             send 1 {remote_write}
             watch-key 2 k0
             exec 2 SET k2 done
             resume 1 0
             deliver 1 0 messages 9
             deliver 0 1 messages 9
             respond 1 0 99
             deliver 1 0 messages 99
             finish 0
             read 0 EXISTS k0 k1 = 1
             send 1 DEL k0
             deliver 1 0 ops 9
             wait 30
             read 2 EXISTS k2 = {expected}"
        );
        in_two_sites("zonal", &story);
    }
}

#[test]
fn a_write_of_the_leader_waits_for_the_remote_write_that_a_pause_has_dropped() {
    scenario(
        3,
        "database consistency=zonal
         sites 2
         one-step 100000
         start all
         wait 60
         link all
         wait 300
         send 0 SET k3 warm
         drain
         pause 2
         send 1 SET k0 dropped
         deliver 1 0 ops 9
         deliver 0 2 ops 9
         unpause 2
         send 0 SET k1 waits
         deliver 0 2 ops 9
         read 2 EXISTS k0 k1 = 0
         wait 100
         read 2 EXISTS k0 k1 = 2
         settle",
    );
}

#[test]
fn a_remote_write_does_not_overtake_a_write_of_the_leader_that_waits() {
    scenario(
        6,
        "database consistency=zonal
         sites 3
         one-step 100000
         start all
         wait 60
         link all
         wait 300
         send 0 SET k3 warm
         drain
         overflow 0 3
         send 1 SET k0 dropped
         deliver 1 0 ops 9
         resume 0 3
         send 0 SET k1 waits
         send 2 SET k2 later
         deliver 2 0 ops 9
         deliver 0 3 messages 9
         deliver 0 3 ops 9
         read 3 EXISTS k1 k2 = 0
         wait 100
         read 3 EXISTS k0 k1 k2 = 3
         settle",
    );
}

#[test]
fn a_write_of_the_leader_waits_for_a_remote_write_that_was_dropped_on_the_way() {
    scenario(
        4,
        "database consistency=zonal
         sites 2
         one-step 100000
         start all
         wait 60
         link all
         wait 300
         send 0 SET k2 warm
         drain
         overflow 0 2
         send 1 SET k0 a
         deliver 1 0 ops 9
         resume 0 2
         send 0 COPY k0 k1
         deliver 0 2 messages 9
         deliver 0 2 ops 9
         read 2 EXISTS k1 = 0
         wait 100
         read 2 EXISTS k0 k1 = 2
         settle",
    );
}

#[test]
fn a_claim_ends_the_delivery_of_a_trimmed_entry_if_its_site_has_surely_had_it() {
    for (id, site) in [("*", 1), ("1-1", 0)] {
        let story = format!(
            "streams consistency=zonal \n sites 2 \n start all \n wait 60 \n link all \n wait 300
             send 0 XGROUP CREATE k0 g 0 MKSTREAM ; XADD k0 {id} v a
             send 0 XREADGROUP GROUP g c COUNT 9 STREAMS k0 > ; XTRIM k0 MAXLEN 0 \n wait 300
             send {site} XAUTOCLAIM k0 g c 0 0 COUNT 1000 \n wait 300
             read 0 XPENDING k0 g 0 9999999 9 =
             settle"
        );
        scenario(2, &story);
    }
}

/// Plays `story` in three sites, while nothing of node 0 reaches node 2. The stream `k0` has the
/// group `h`.
fn with_a_slow_site(story: &str) {
    let story = format!(
        "streams consistency=zonal \n sites 3 \n start all \n wait 60 \n link all \n wait 300
         send 0 XGROUP CREATE k0 h 0 MKSTREAM
         send 1 XADD k1 * v y \n send 2 XADD k1 * v z \n wait 1500
         send 1 XADD k1 * v w \n wait 1500 \n delay 0 2 ops 400 \n delay 0 2 messages 400
         {story} \n wait 900
         settle"
    );
    scenario(3, &story);
}

#[test]
fn a_new_group_keeps_a_delivery_of_a_group_that_a_third_site_has_yet_to_send() {
    with_a_slow_site(
        "send 0 XGROUP CREATE k0 g 0 ; XADD k0 * v a ; XADD k0 * v b
         deliver 0 1 ops 99 \n send 1 XREADGROUP GROUP g c COUNT 1 STREAMS k0 >
         deliver 1 2 ops 99 \n caught-up 2 \n send 2 XGROUP CREATE k0 g 0
         send 1 XREADGROUP GROUP g c COUNT 1 STREAMS k0 >",
    );
}

#[test]
fn a_new_group_keeps_such_a_delivery_after_the_table_has_stopped_being_zonal() {
    with_a_slow_site(
        "send 0 XGROUP CREATE k0 g 0 ; XADD k0 * v a ; XADD k0 * v b
         deliver 0 1 ops 99 \n send 1 XREADGROUP GROUP g c COUNT 1 STREAMS k0 >
         deliver 1 2 ops 99 \n caught-up 2
         cut 0 2 \n unlink 0 2 \n cut 1 2 \n unlink 1 2
         alter 2 consistency=ordered \n wait 300 \n leads 2 \n send 2 XGROUP CREATE k0 g 0
         records 2 10 # with the pending entry and its consumer",
    );
}

/// Node 0 delivers the entry, and crashes. Node 1 then leads, and trims the entry.
#[test]
fn a_claim_drops_a_trimmed_entry_in_an_altered_table_that_has_never_been_zonal() {
    scenario(
        2,
        "streams consistency=eventual \n start all \n wait 60 \n link all \n wait 300
         send 0 XGROUP CREATE k0 g 0 MKSTREAM ; XADD k0 1-1 v a \n wait 300
         send 0 XREADGROUP GROUP g c COUNT 9 STREAMS k0 > \n wait 60 \n leads 0
         alter 0 consistency=ordered \n wait 300 \n crash 0 \n wait 300 \n leads 1
         send 1 XTRIM k0 MAXLEN 0 ; XAUTOCLAIM k0 g c 0 0 COUNT 1000 \n wait 60
         read 1 XPENDING k0 g 0 9999999 9 =
         settle",
    );
}

#[test]
fn a_claim_keeps_the_delivery_of_a_given_id_that_lies_between_those_of_its_site() {
    with_a_slow_site(
        "send 2 XADD k0 1-1 v a ; XADD k0 3-1 v c \n send 0 XADD k0 2-1 v b
         deliver 0 1 ops 99 \n send 1 XREADGROUP GROUP h c COUNT 1 STREAMS k0 >
         deliver 1 2 ops 99 \n caught-up 2 \n send 2 XAUTOCLAIM k0 h c 0 0 COUNT 1000",
    );
}

/// The settings that keep a node from bootstrapping a cluster while the other site is cut off.
const BOOTSTRAP_OBSTACLES: [&str; 3] = ["expected 4", "proxied", "expected 4 \n proxied"];

#[test]
fn a_site_that_restarts_in_a_partition_serves_and_keeps_the_deletes_of_the_other_site() {
    let cut = between("cut", "");
    for obstacle in BOOTSTRAP_OBSTACLES {
        let story = format!(
            "send 0 SET k0 a ; SET k1 b ; INCRBY k2 1 \n wait 100
             {obstacle} \n {cut} reload 0 \n reload 2
             send 1 DEL k1 ; INCRBY k2 10
             wait 20 \n closed 0 \n closed 2
             wait 300
             read 2 GET k1 = b
             send 2 DEL k0 ; INCRBY k2 100 \n wait 100
             settle
             read 0 EXISTS k1 = 0 \n read 1 EXISTS k0 = 0 \n read 3 GET k2 = 111"
        );
        in_two_sites("zonal", &story);
    }
}

#[test]
fn an_empty_node_waits_for_a_node_of_its_site_that_has_snapshots() {
    let cut = between("cut", "");
    for obstacle in BOOTSTRAP_OBSTACLES {
        let story = format!(
            "send 0 SET k0 a \n wait 100
             {obstacle} \n {cut} cut 0 2 \n crash 0 \n restart 0 \n dial 0 1
             wait 300 \n closed 0
             reload 2 \n heal 0 2 \n link 0 2
             wait 300
             read 0 GET k0 = a"
        );
        in_two_sites("zonal", &story);
    }
}

#[test]
fn a_site_without_a_zonal_table_waits_for_the_expected_nodes() {
    let cut = between("cut", "");
    let story =
        format!("expected 4 \n {cut} reload 0 \n reload 2 \n wait 300 \n closed 0 \n closed 2");
    in_two_sites("ordered", &story);
}

#[test]
fn a_cluster_without_sites_waits_for_the_expected_nodes_despite_a_zonal_table() {
    scenario(
        2,
        "config consistency=zonal \n start all \n wait 60 \n link all \n wait 300
         expected 2 \n cut 0 1 \n reload 0 \n wait 300 \n closed 0 \n settle",
    );
}
