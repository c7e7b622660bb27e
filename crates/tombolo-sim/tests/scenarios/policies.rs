//! Results of concurrent writes under each policy.

use crate::scenario;

/// Plays a conflict: two nodes write a key during a partition, and then merge.
fn conflict(policy: &str, expected: &str) {
    let story = format!(
        "config policy={policy}
         start all
         wait 60
         put 0 a 9older
         wait 10
         put 1 a 1newer
         link 0 1
         link 0 2
         link 1 2
         wait 400
         {expected}
         settle"
    );
    scenario(3, &story);
}

#[test]
fn newest_shows_and_keeps_the_value_that_was_written_last() {
    conflict(
        "newest",
        "expect 2 a 1newer
         siblings 2 a 1newer
         resolutions a 1
         conflicts 0 1",
    );
}

#[test]
fn last_version_shows_and_keeps_the_value_with_the_greatest_field() {
    conflict(
        "last_version(/version)",
        "expect 2 a 9older
         siblings 0 a 9older
         resolutions a 1",
    );
}

#[test]
fn merge_only_keeps_all_and_raises_the_alarm_everywhere() {
    conflict(
        "merge_only",
        "expect 2 a 1newer
         siblings 2 a 1newer 9older
         resolutions a 0
         alarms 0 1
         alarms 1 1
         alarms 2 1
         put 2 a settled
         wait 20
         alarms 0 0
         siblings 1 a settled",
    );
}

#[test]
fn a_resolver_that_deletes_leaves_nothing() {
    conflict("resolve(deletes)", "expect 0 a -\nexpect 2 a -\nresolutions a 1\nconflicts 0 1");
}

#[test]
fn a_resolver_that_keeps_both_writes_nothing_and_raises_no_alarm() {
    conflict("resolve(keeps)", "siblings 2 a 1newer 9older\nresolutions a 0\nalarms 0 0");
}

#[test]
fn equal_values_are_no_conflict() {
    scenario(
        2,
        "config policy=merge_only
         start all
         wait 60
         put 0 a same
         wait 10
         put 1 a same
         link 0 1
         wait 300
         expect 0 a same
         alarms 0 0
         conflicts 0 0
         resolutions a 1           # one takes the place of the two
         settle",
    );
}

#[test]
fn a_write_that_a_delete_had_not_seen_survives_it() {
    scenario(
        2,
        "config policy=newest
         start all
         link 0 1
         wait 60
         put 0 a one
         wait 20
         cut 0 1
         wait 20
         put 0 a two
         wait 10
         del 1 a                # later, and it saw `one` only
         heal 0 1
         wait 400
         expect 0 a two
         expect 1 a two
         settle",
    );
}

/// A value that was deleted and written anew is no conflict, although a node that lacks the delete
/// holds both (rule "Siblings").
#[test]
fn a_value_written_after_a_delete_is_no_sibling_of_what_was_deleted() {
    scenario(
        4,
        "config policy=merge_only
         start all
         link all
         wait 60
         put 3 a old
         wait 60
         delay 1 0 ops 400
         delay 1 0 messages 400
         delay 1 3 ops 400
         delay 1 3 messages 400
         del 1 a
         drain
         put 2 a new            # has seen the delete
         drain
         siblings 0 a new old   # has not
         wait 200
         alarms 0 0
         resolutions a 0
         wait 400
         siblings 0 a new
         alarms 0 0
         conflicts 0 0
         settle",
    );
}

#[test]
fn leaders_that_dispute_each_other_stop_writing() {
    scenario(
        4,
        "config policy=resolve(merges)
         start all
         wait 60
         put 2 a 000000001
         put 3 a 000000002
         cut 0 1                # both believe that they lead
         link 0 2
         link 0 3
         link 1 2
         link 1 3
         link 2 3
         wait 60
         delay 0 2 ops 100
         delay 0 3 ops 100
         delay 1 2 ops 100
         delay 1 3 ops 100
         wait 600
         resolutions a 2
         expect 0 a 000000001000000002
         expect 3 a 000000001000000002
         heal 0 1
         wait 400
         resolutions a 2
         settle",
    );
}

#[test]
fn a_table_is_altered_while_all_write() {
    scenario(
        3,
        "start all
         link all
         wait 60
         put 0 a one
         wait 20
         cut 0 2
         cut 1 2
         wait 20
         put 0 a two
         wait 10
         put 2 a three
         alter 0 policy=merge_only
         drain
         put 1 b left           # has heard of it
         put 2 b right          # has not: it comes before
         heal 0 2
         heal 1 2
         wait 600
         expect 0 a three       # written before: the newest wins
         siblings 2 a three
         siblings 0 b left
         cut 0 2
         cut 1 2
         wait 20
         put 0 c left
         put 2 c right
         heal 0 2
         heal 1 2
         wait 600
         siblings 1 c left right
         alarms 1 1
         put 2 c one
         wait 20
         siblings 0 c one
         settle",
    );
}

#[test]
fn two_sides_alter_a_table_differently_and_agree_when_they_meet() {
    scenario(
        2,
        "start all
         link 0 1
         wait 60
         put 0 a one
         wait 20
         cut 0 1
         wait 20
         alter 0 policy=newest
         alter 1 policy=merge_only
         put 0 a left
         put 1 a right
         heal 0 1
         wait 600
         put 0 b both
         wait 20
         expect 1 b both
         settle",
    );
}

/// Regression: a merge discarded two values, and a client had seen one of them. The conflict log
/// then listed neither.
#[test]
fn the_conflict_log_keeps_what_nobody_had_seen_although_somebody_had_seen_another() {
    scenario(
        4,
        "config policy=merge_only
         start all
         clock 2 20
         wait 60
         put 0 a one
         put 1 a two
         link 3 0
         link 3 1
         link 0 1
         wait 200
         siblings 3 a one two
         alter 2 policy=last_writer_wins
         put 2 a three
         delay 3 2 messages 300
         link 3 2
         link 0 2
         link 1 2
         wait 600
         expect 0 a three
         expect 3 a three
         settle",
    );
}

/// Two applications create a table at the same moment. All nodes end up with the same
/// configuration.
#[test]
fn of_two_configs_at_one_moment_one_holds_everywhere() {
    scenario(
        3,
        "config policy=newest
         start 0
         config policy=last_writer_wins
         start 1
         config policy=merge_only
         start 2
         link all
         wait 200
         put 0 a one
         wait 20
         expect 1 a one
         expect 2 a one
         acked 0
         settle",
    );
}

/// A table that is in use keeps its configuration when a node with another configuration starts.
#[test]
fn a_table_in_use_is_not_altered_by_a_node_that_configures_it_otherwise() {
    for policy in ["newest", "merge_only", "last_writer_wins"] {
        let story = format!(
            "config policy=resolve(keeps)
             start 0 1
             link 0 1
             wait 60
             put 0 a one
             put 1 b two
             wait 20
             config policy={policy}
             start 2
             link 0 2
             link 1 2
             wait 200
             has-config 0 policy=resolve(keeps)
             has-config 2 policy=resolve(keeps)
             expect 2 a one
             settle"
        );
        scenario(3, &story);
    }
}

/// Two sides have created one table with different configurations, and both use it.
#[test]
fn sides_that_configured_a_table_differently_agree_when_they_meet() {
    scenario(
        2,
        "config policy=newest
         start 0
         config policy=merge_only
         start 1
         wait 100
         put 0 a one
         put 1 b two
         link 0 1
         wait 200
         expect 0 b two
         expect 1 a one
         put 0 c three
         wait 20
         acked 0
         settle",
    );
}

/// An alteration on one side is sent to the other side and back, so that neither waits for a peer
/// that ignores its ops.
#[test]
fn after_an_alteration_on_either_side_all_nodes_have_one_table() {
    for side in [0, 1] {
        let story = format!(
            "config policy=newest
             start 0
             config policy=merge_only
             start 1
             wait 100
             link 0 1
             drain
             alter {side} policy=last_writer_wins
             drain
             has-config 0 policy=last_writer_wins
             has-config 1 policy=last_writer_wins
             put 0 a one
             put 1 b two
             wait 60
             acked 0
             acked 1
             expect 0 b two
             expect 1 a one
             settle"
        );
        scenario(2, &story);
    }
}

#[test]
fn an_altered_policy_decides_what_waited_for_somebody() {
    scenario(
        2,
        "config policy=merge_only
         start all
         wait 60
         put 0 a one
         wait 10
         put 1 a two
         link 0 1
         wait 300
         alarms 0 1
         alter 0 policy=newest
         wait 300
         alarms 0 0
         alarms 1 0
         siblings 0 a two
         siblings 1 a two
         settle",
    );
}

#[test]
fn an_object_that_two_nodes_added_is_hidden_only_with_both() {
    scenario(
        3,
        "config kind=bag policy=newest owner_down=hide
         start all
         link all
         wait 60
         put 1 a x
         wait 20
         put 2 a x
         put 2 a x
         wait 60
         siblings 0 a x x
         crash 2
         wait 60
         down 0 2
         expect 0 a x
         del 0 a
         expect 0 a -
         settle",
    );
}
