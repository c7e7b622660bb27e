//! Duplicate node names, records with owners, and initial syncs.

use crate::scenario;

#[test]
fn of_two_processes_of_one_name_the_older_stops_when_it_hears_of_the_newer() {
    scenario(
        3,
        "start all
         link all
         wait 60
         put 2 a one
         wait 20
         cut 0 2
         cut 1 2
         wait 20
         put 2 b lost           # nobody else has it
         twin 2
         link 0 1
         wait 60
         heal 0 2
         heal 1 2
         link 0 2
         wait 200
         open 2
         expect 2 a one
         expect 0 a one
         settle",
    );
}

#[test]
fn the_same_name_comes_back_with_an_empty_memory_and_continues() {
    scenario(
        2,
        "config policy=newest
         start all
         link 0 1
         wait 60
         put 1 a one
         put 1 b two
         wait 20
         crash 1
         wait 10
         del 0 a
         restart 1
         link 0 1
         wait 80
         expect 1 a -
         expect 1 b two
         put 1 b three
         wait 20
         siblings 0 b three
         settle",
    );
}

#[test]
fn records_of_a_node_that_is_down_are_hidden_and_come_back_with_it() {
    scenario(
        3,
        "config policy=newest owner_down=hide
         start all
         link all
         wait 60
         put 2 a mine
         put 0 b other
         wait 20
         cut 0 2
         wait 100
         expect 0 a mine        # a link that is down is no node that is down
         cut 1 2
         down 0 2
         expect 0 a -
         hidden 0 1
         down 1 2
         expect 1 a -
         heal 1 2
         wait 100
         expect 0 a mine        # node 1 reaches the owner
         hidden 0 0
         heal 0 2
         wait 300
         expect 0 a mine
         expect 1 a mine
         settle",
    );
}

/// The leader executes an atomic operation for the requesting node, which owns the record.
#[test]
fn a_record_that_a_leader_wrote_for_a_node_belongs_to_that_node() {
    scenario(
        3,
        "config policy=newest owner_down=hide
         start all
         link all
         wait 60
         claim 2 a mine
         claim 0 b ours
         wait 60
         leads 0
         crash 0
         wait 20
         down 1 0
         down 2 0
         expect 1 a mine        # its owner lives, the leader that wrote it is gone
         expect 2 a mine
         expect 1 b -
         hidden 2 1
         restart 0
         link 0 1
         link 0 2
         wait 300
         expect 0 a mine        # nor does it go with the earlier process of the leader
         expect 2 a mine
         expect 1 b -
         crash 2
         wait 20
         down 0 2
         down 1 2
         expect 0 a -
         settle",
    );
}

#[test]
fn records_go_with_their_owner_when_a_newer_process_takes_its_name() {
    scenario(
        3,
        "config policy=newest owner_down=hide
         start all
         link all
         wait 60
         put 2 a mine
         put 2 b mine
         put 0 b ours
         wait 20
         crash 2
         wait 20
         restart 2
         link 0 2
         wait 300
         expect 0 a -
         expect 1 a -           # heard of it from node 0
         expect 2 a -
         expect 1 b ours
         settle",
    );
}

/// A node that starts has an old config of the table. It must drop the decisions about owners that
/// it made by that config when it learns of the alteration.
#[test]
fn a_table_that_was_altered_not_to_hide_keeps_the_records_of_earlier_processes() {
    scenario(
        2,
        "config policy=newest owner_down=hide
         start all
         link 0 1
         wait 60
         alter 0 policy=newest owner_down=keep
         drain
         put 1 a mine
         wait 20
         crash 1
         wait 20
         restart 1
         link 0 1
         wait 200
         expect 1 a mine
         expect 0 a mine
         settle",
    );
}

#[test]
fn a_delete_outlasts_its_owner_after_the_table_was_altered_to_hide() {
    scenario(
        3,
        "config policy=last_writer_wins
         start all \n link all \n wait 60
         put 0 a first \n drain
         cut 0 1 \n cut 0 2 \n unlink 0 1 \n unlink 0 2
         put 0 a older \n wait 20
         del 1 a \n wait 20
         alter 2 policy=newest owner_down=hide \n wait 20
         crash 1 \n wait 20 \n restart 1 \n link 1 2 \n wait 300
         heal 0 1 \n heal 0 2 \n link 0 1 \n wait 300 \n link 0 2 \n wait 300
         expect 0 a -
         settle",
    );
}

#[test]
fn a_write_does_not_replace_what_is_hidden() {
    scenario(
        2,
        "config policy=newest owner_down=hide
         start all
         link 0 1
         wait 60
         put 1 a mine
         wait 20
         cut 0 1
         wait 20
         down 0 1
         put 0 a ours
         heal 0 1
         wait 300
         siblings 0 a mine ours
         resolutions a 0
         alarms 0 0
         settle",
    );
}

/// Regression: a local write kept a hidden record. Every other node removed the record, because it
/// was older and from a config version in which the last writer won.
#[test]
fn a_newer_write_replaces_a_hidden_value_from_a_last_writer_wins_config_version() {
    scenario(
        2,
        "start all
         link 0 1
         wait 60
         put 1 a mine
         wait 20
         alter 0 policy=newest owner_down=hide
         drain
         cut 0 1
         wait 20
         down 0 1
         expect 0 a -
         put 0 a ours
         siblings 0 a ours
         heal 0 1
         wait 300
         siblings 0 a ours
         siblings 1 a ours
         settle",
    );
}

#[test]
fn a_table_that_syncs_from_three_peers_survives_the_end_of_one() {
    let mut story = "start 0 1 2\nlink all\nwait 60\n".to_string();
    for key in 0..9 {
        story += &format!("put {} k{key} v{key}\n", key % 3);
    }
    story += "wait 30\nstart 3\nlink 3 0\nlink 3 1\nlink 3 2\n\
              deliver 0 3 messages 1\ndeliver 1 3 messages 1\ndeliver 2 3 messages 1\n\
              tick 3\n\
              deliver 3 0 messages 3\ndeliver 3 1 messages 3\ndeliver 3 2 messages 3\n\
              respond 0 3 3\nrespond 1 3 3\nrespond 2 3 3\ncrash 1\nwait 300\nopen 3\n";
    for key in 0..9 {
        story += &format!("expect 3 k{key} v{key}\n");
    }
    scenario(4, &(story + "settle"));
}

#[test]
fn fast_and_slow_nodes_end_with_the_same() {
    let mut story =
        "config policy=last_version(/version)\nstart all\nlink all\nwait 60\n".to_string();
    for round in 0..10 {
        story += &format!(
            "delay 0 1 ops {}\ndelay 1 2 messages {}\ndelay 2 0 control {}\n\
             put 0 a {}zero\nput 1 a {}one\nput 2 a {}two\nwait 20\n",
            40 + 7 * round,
            90 - 5 * round,
            30,
            round % 4,
            (round + 1) % 4,
            (round + 2) % 4
        );
    }
    scenario(3, &(story + "wait 300\nsettle"));
}
