//! Tables whose merge is blocked after a network partition.

use crate::scenario;
use tombolo_sim::Rng;

/// Plays the partition of three nodes, in which the last is alone. Both sides write the keys a and
/// b.
fn split(policy: &str, expected: &str) {
    let story = format!(
        "config {policy}
         start all
         link all
         wait 60
         put 0 b old
         put 0 c gone
         wait 60
         cut 0 2
         cut 1 2
         wait 20
         put 0 a left
         put 2 a right
         put 2 alone right
         del 2 c
         drain
         heal 0 2
         heal 1 2
         {expected}
         settle"
    );
    scenario(3, &story);
}

#[test]
fn nothing_passes_between_sides_until_somebody_approves() {
    for policy in ["policy=ignore", "policy=newest merge=manual"] {
        split(
            policy,
            "wait 2000
             merge-blocked 0 2
             merge-blocked 2 1
             expect 0 a left
             expect 2 a right
             expect 1 alone -
             expect 0 c gone
             put 0 later one
             wait 100
             expect 1 later one
             expect 2 later -
             approve 2
             wait 400
             merge-allowed 0 2
             expect 0 alone right
             expect 2 later one
             expect 0 c -",
        );
    }
}

#[test]
fn both_sides_keep_their_leaders_until_an_approved_merge_has_ended() {
    split(
        "policy=newest merge=manual",
        "wait 2000
         claim 0 left mine
         claim 2 right mine
         wait 200
         leads 0
         leads 2
         approve 0
         leads 0
         leads 2
         wait 2000
         claim 2 both mine
         wait 500
         leads 0
         fails leads 2
         expect 0 both mine
         expect 2 both mine",
    );
}

#[test]
fn an_operator_chooses_a_side_and_the_other_is_in_the_conflict_log() {
    split(
        "policy=ignore",
        "wait 1000
         choose 0
         wait 600
         expect 2 a left
         expect 0 a left
         expect 2 alone -
         expect 2 c gone
         expect 0 b old
         expect 2 b old
         fails conflicts 0 0",
    );
}

#[test]
fn the_sides_count_as_separate_until_an_override_has_ended_or_given_way_to_a_merge() {
    for ending in ["", "approve 0"] {
        split(
            "policy=newest merge=manual",
            &format!(
                "wait 1000
                 choose 0 \n lacks-nodes 0 true
                 {ending}
                 wait 600 \n lacks-nodes 0 false"
            ),
        );
    }
}

#[test]
fn the_smaller_side_yields_and_the_conflict_log_lists_what_it_lost() {
    split(
        "policy=larger_side_wins",
        "wait 4000
         merge-allowed 0 2
         expect 0 a left
         expect 2 a left
         expect 1 alone -
         expect 2 alone -
         expect 0 c gone
         expect 2 c gone
         fails conflicts 0 0",
    );
}

/// Regression: the repeated choice sent a second attachment, which acknowledged writes that had
/// never been sent.
#[test]
fn a_choice_made_twice_acknowledges_nothing_that_did_not_pass() {
    split(
        "policy=ignore",
        "wait 1000
         delay 2 0 messages 500
         delay 0 2 messages 500
         choose 0
         put 0 d one
         put 0 e two
         waiting 0
         choose 0
         waiting 0
         wait 900
         acked 0
         expect 2 e two",
    );
}

/// The brief loss of one link is no partition, because the third node has connected both ends all
/// the time.
#[test]
fn a_lost_link_within_a_side_is_no_partition() {
    scenario(
        3,
        "config policy=ignore
         start all
         link all
         wait 60
         put 0 a one
         wait 20
         cut 0 1
         wait 20
         put 0 a two
         put 1 b three
         wait 60
         expect 1 a two
         heal 0 1
         wait 500
         merge-allowed 0 1
         merge-allowed 1 0
         expect 0 b three
         settle",
    );
}

/// A node without data joins one side, and does not connect it to the other.
#[test]
fn a_fresh_node_does_not_connect_two_sides() {
    scenario(
        4,
        "config policy=ignore
         start 0 1 3
         link 0 1
         wait 60
         put 0 a left
         put 3 a right
         put 3 b right
         wait 20
         cut 0 3
         cut 1 3
         start 2
         link 2 0
         link 2 3
         wait 1500
         open 2
         expect 0 a left
         expect 0 b -
         expect 3 a right
         put 0 c one
         put 3 d two
         wait 100
         expect 3 c -
         expect 0 d -
         settle",
    );
}

#[test]
fn a_node_before_its_initial_sync_has_no_side_to_choose() {
    scenario(
        2,
        "config policy=ignore
         start 0
         wait 60
         put 0 a one
         start 1
         link 0 1
         deliver 0 1 messages 1
         merge-blocked 1 0
         fails choose 1
         wait 100
         expect 1 a one
         settle",
    );
}

/// Regression: an attachment was forgotten if it arrived before the peer was joined. After an
/// overflow, the dropped ops then counted as acknowledged.
#[test]
fn ops_dropped_before_a_peer_joined_are_not_acknowledged() {
    scenario(
        2,
        "config policy=larger_side_wins
         start 1
         wait 60
         start 0
         link 0 1
         deliver 1 0 messages 1
         deliver 0 1 messages 2
         delay 1 0 ops 1000
         put 1 a one
         overflow 1 0
         put 1 b two
         wait 100
         put 1 c three
         wait 1500
         expect 0 a one
         expect 0 b two
         acked 1
         settle",
    );
}

/// Regression: the value of the winning side replaced a write that was later than the side's clock,
/// and got a lower timestamp than it.
#[test]
fn an_override_is_newer_than_the_value_that_it_replaces() {
    scenario(
        2,
        "config policy=last_writer_wins merge=manual
         start all
         clock 1 20
         clock 0 -20
         wait 60
         put 0 a left
         put 1 a right
         link 0 1
         wait 1000
         choose 0
         deliver 0 1 messages 9
         respond 1 0 1
         put 1 a later          # while the response is being walked
         wait 300
         put 0 b one
         wait 100
         expect 1 b one
         settle",
    );
}

/// Regression: each new node took the other for its source, and so never reported to the cluster.
#[test]
fn new_nodes_that_met_under_another_config_sync_from_a_cluster_that_blocks_merges() {
    scenario(
        3,
        "config policy=newest merge=manual
         start 0 \n wait 60 \n put 0 a one \n wait 60
         config policy=newest
         start 1 2 \n link 1 2 \n drain
         link 0 1 \n link 0 2
         deliver 1 0 messages 9 \n deliver 2 0 messages 9
         deliver 0 1 control 9 \n deliver 0 2 control 9
         wait 300
         expect 1 a one \n expect 2 a one
         settle",
    );
}

/// All nodes start at once. Each gets the version vector of the next node first, and requests its
/// initial sync from that node.
#[test]
fn restored_copies_that_ask_each_other_in_a_ring_open() {
    for policy in ["policy=newest merge=manual", "policy=ignore", "policy=larger_side_wins"] {
        let story = format!(
            "config {policy}
             start all \n link all \n wait 60
             put 0 a kept \n wait 60
             reload 0 \n reload 1 \n reload 2
             wait 30 \n link all
             deliver 0 1 messages 2 \n deliver 1 2 messages 2 \n deliver 2 0 messages 2
             deliver 1 0 messages 2 \n deliver 2 1 messages 2 \n deliver 0 2 messages 2
             pass 10 \n tick 0 \n tick 1 \n tick 2
             deliver 1 0 control 9 \n deliver 2 1 control 9 \n deliver 0 2 control 9
             wait 2000
             open 0 \n open 1 \n open 2
             expect 2 a kept
             settle"
        );
        scenario(3, &story);
    }
}

/// Returns a story in which nodes 0 and 1 make `writes` while they are cut off. The others write
/// nothing, and are in random sides. Then the links come back in a random order, with delayed
/// frames.
fn split_with_bystanders(rng: &mut Rng, nodes: usize, policy: &str, writes: &str) -> String {
    let sides: Vec<_> = (0..nodes).map(|it| if it < 2 { it } else { rng.below(5) }).collect();
    let pairs = (0..nodes).flat_map(|a| (0..a).map(move |b| (a, b)));
    let mut cuts: Vec<_> = pairs.filter(|(a, b)| sides[*a] != sides[*b]).collect();
    let mut story = format!(
        "one-step {} \n config {policy}
         start all \n link all \n wait 100 \n put 0 gone old \n wait 60 \n",
        rng.below(2) << 20,
    );
    story.extend(cuts.iter().map(|(a, b)| format!("cut {a} {b} \n unlink {a} {b} \n")));
    story += &format!("{writes} \n wait 40 \n");
    let pauses = 20 * rng.below(4);
    while !cuts.is_empty() {
        let (a, b) = cuts.swap_remove(rng.below(cuts.len()));
        story += &format!("heal {a} {b} \n link {a} {b} \n");
        for (from, to) in [(a, b), (b, a)] {
            story += &format!("delay {from} {to} control {} \n", 10 * rng.below(2));
        }
        if rng.chance(pauses) {
            story += "wait 10 \n";
        }
    }
    story
}

#[test]
fn nodes_without_writes_connect_no_sides() {
    for seed in 0..60 {
        let rng = &mut Rng::new(seed);
        let nodes = 3 + rng.below(4);
        let policy = if rng.chance(50) { "policy=ignore" } else { "policy=newest merge=manual" };
        let writes = "put 0 left one \n put 1 right two \n del 1 gone";
        let mut story = split_with_bystanders(rng, nodes, policy, writes);
        story += &format!(
            "wait 300 \n merge-blocked 0 1 \n merge-blocked 1 0
             expect 0 right - \n expect 0 gone old \n expect 1 left -
             approve {} \n wait 300 \n",
            rng.below(nodes),
        );
        for node in 0..nodes {
            story += &format!("expect {node} left one \n expect {node} right two \n");
            story
                .extend((0..node).map(|it| {
                    format!("merge-allowed {it} {node} \n merge-allowed {node} {it} \n")
                }));
        }
        scenario(nodes, &(story + "settle"));
    }
}

/// One side wins entirely, whichever it is.
#[test]
fn nodes_without_writes_do_not_mix_sides_that_are_to_yield() {
    for seed in 0..30 {
        let rng = &mut Rng::new(seed);
        let nodes = 3 + rng.below(3);
        let writes = "put 0 a left \n put 0 l left \n put 1 a right \n put 1 r right";
        let story =
            split_with_bystanders(rng, nodes, "policy=larger_side_wins", writes) + "settle \n";
        let left = format!("{story} expect 1 a left \n expect 1 l left \n expect 1 r -");
        let right = format!("{story} expect 0 a right \n expect 0 r right \n expect 0 l -");
        tombolo_sim::play(nodes, &left).unwrap_or_else(|_| scenario(nodes, &right));
    }
}

/// Nodes 2, 3 and 4 form one side without writes. Node 4 hears of both other sides only through
/// gossip.
#[test]
fn nodes_without_writes_that_join_different_sides_part_until_an_approval() {
    let writes: String =
        (0..30).map(|it| format!("put 0 l v{it} \n put 1 r v{it} \n wait 10 \n")).collect();
    let story = format!(
        "config policy=ignore \n start all \n link all \n wait 100
         cut 0 1 \n cut 0 2 \n cut 0 3 \n cut 0 4 \n cut 1 2 \n cut 1 3 \n cut 1 4 \n wait 40
         put 0 left one \n put 1 right two
         heal 0 2 \n heal 1 3 \n link 0 2 \n link 1 3
         {writes}
         merge-blocked 2 3 \n merge-blocked 3 2
         expect 2 left one \n expect 2 right - \n expect 3 right two \n expect 3 left -
         approve 2
         {writes}
         merge-allowed 2 3 \n expect 0 right two \n expect 1 left one
         settle"
    );
    scenario(5, &story);
}

#[test]
fn a_new_node_with_a_part_of_one_side_neither_opens_nor_joins_another() {
    for way_out in [
        "heal 0 2 \n wait 500 \n expect 2 b left \n expect 2 c -",
        "approve 2 \n wait 500 \n expect 2 c right",
        "crash 0 \n down 2 0 \n forget 2 0 \n wait 2000",
    ] {
        let story = format!(
            "config policy=ignore
             cut 0 1 \n cut 1 2 \n start 0 1 \n wait 60
             put 0 a left \n put 0 b left \n put 1 c right
             start 2 \n link 0 2
             sync-until 2 0 receiving
             cut 0 2 \n unlink 0 2 \n heal 1 2 \n link 1 2
             wait 500
             closed 2 \n expect 1 a - \n expect 1 b -
             {way_out}
             open 2
             settle"
        );
        scenario(3, &story);
    }
}

/// Node 2 does not save which side it has taken. It meets the other side first when it is back.
#[test]
fn a_node_that_restarts_while_it_takes_a_side_connects_no_sides() {
    for moment in ["", "sync-until 2 0 receiving", "wait 100"] {
        for restart in ["reload 2", "crash 2 \n restart 2"] {
            let story = format!(
                "config policy=ignore \n start all \n link all \n wait 100
                 put 0 old one \n wait 60
                 cut 0 1 \n cut 0 2 \n cut 1 2 \n unlink 0 1 \n unlink 0 2 \n unlink 1 2 \n wait 40
                 put 0 a left \n put 0 b left \n put 1 c right
                 heal 0 2 \n link 0 2 \n {moment}
                 cut 0 2 \n {restart} \n heal 1 2 \n link 1 2 \n wait 500
                 heal 0 2 \n heal 0 1 \n wait 1000
                 open 2 \n merge-blocked 0 1 \n expect 1 a - \n expect 1 b - \n expect 0 c -
                 settle"
            );
            scenario(3, &story);
        }
    }
}

/// Node 2 wins for its side, and joins node 0 before node 3 does, whose client keeps writing.
#[test]
fn a_losing_side_does_not_count_the_winner_and_reverse_the_decision() {
    let writes: String = (0..30).map(|it| format!("put 3 k{it} right \n wait 10 \n")).collect();
    let kept: String = (0..30).map(|it| format!("expect 0 k{it} right \n")).collect();
    for pause in (0..200).step_by(40) {
        let story = format!(
            "config policy=larger_side_wins \n start all \n link all \n wait 100
             cut 0 2 \n cut 0 3 \n cut 1 2 \n cut 1 3 \n wait 40
             put 0 a left \n put 0 l left \n put 3 a right \n put 3 r right \n wait 40
             heal 0 2 \n link 0 2 \n heal 0 3 \n link 0 3
             heal 1 2 \n link 1 2 \n heal 1 3 \n link 1 3
             wait {pause}
             {writes}
             settle
             expect 0 a right \n expect 0 r right \n expect 0 l -
             {kept}"
        );
        scenario(4, &story);
    }
}

/// The middle node gets the writes of both ends only through its neighbours, and each neighbour
/// lags.
#[test]
fn a_chain_of_nodes_whose_ends_keep_writing_is_one_side() {
    let writes: String =
        (0..40).map(|it| format!("put 0 l v{it} \n put 4 r v{it} \n wait 10 \n")).collect();
    let story = format!(
        "config policy=ignore \n start all \n link all \n wait 100
         cut 0 2 \n cut 0 3 \n cut 0 4 \n cut 1 3 \n cut 1 4 \n cut 2 4 \n wait 40
         {writes}
         put 0 left one \n put 4 right two
         {writes}
         expect 4 left one \n expect 0 right two
         settle"
    );
    scenario(5, &story);
}
