//! Tables that are dropped (rule "Dropped tables").

use crate::scenario;

#[test]
fn a_dropped_table_does_not_come_back_with_a_node_that_was_away() {
    scenario(
        3,
        "start all
         link all
         wait 60
         put 0 a old
         wait 60
         cut 0 2
         cut 1 2
         wait 20
         drop 0
         drain
         gone 1
         put 2 b away
         heal 0 2
         heal 1 2
         wait 2000
         gone 0
         gone 2
         create 1
         wait 2000
         expect 2 a -
         expect 0 b -
         put 2 b new
         wait 100
         expect 0 b new
         settle",
    );
}

#[test]
fn a_drop_reaches_nodes_that_only_a_third_one_links() {
    scenario(
        3,
        "start all
         link 0 1
         link 1 2
         wait 2000
         put 0 a old
         wait 200
         drop 0
         drain
         gone 2
         settle",
    );
}

#[test]
fn a_node_syncs_from_a_peer_that_drops_the_table_after_its_response() {
    scenario(
        2,
        "start 0
         wait 200
         put 0 a old
         start 1
         link 0 1
         sync-until 1 0 ended
         drop 0
         delay 0 1 messages 100 \n delay 0 1 control 100
         drain
         open 1
         expect 1 a old
         settle
         gone 1",
    );
}
