//! A change of the expiry that meets a write or a delete of its value (rule "Expiry and clocks").

use crate::scenario;

/// Plays `story` under both policies that go by time. At its beginning three linked nodes have the
/// value `old` under the key `a`.
fn with_a_value(story: &str) {
    for policy in ["newest", "last_writer_wins"] {
        let beginning = "start all \n wait 60 \n link all \n wait 60 \n put 0 a old \n wait 60";
        scenario(3, &format!("config policy={policy} \n {beginning} \n {story}"));
    }
}

/// Plays `story` while node 1 is cut off, and expects `value` everywhere after the partition.
fn in_a_partition(story: &str, value: &str) {
    with_a_value(&format!(
        "cut 0 1 \n cut 2 1 \n unlink 0 1 \n unlink 2 1
         {story}
         wait 200
         settle
         expect 0 a {value}
         expect 1 a {value}"
    ));
}

#[test]
fn a_ttl_update_does_not_undo_a_write_that_is_on_its_way() {
    with_a_value("put 0 a new \n set-ttl 1 a 90000 \n drain \n expect 1 a new \n expect 2 a new");
}

#[test]
fn a_ttl_update_does_not_undo_a_delete_that_is_on_its_way() {
    with_a_value(
        "del 0 a
         set-ttl 1 a 90000
         set-ttl 1 a 95000
         deliver 0 1 ops 1
         expect 1 a -
         deliver 1 0 ops 1
         expect 0 a -
         settle
         expect 2 a -",
    );
}

#[test]
fn a_later_ttl_update_on_another_side_undoes_no_write() {
    in_a_partition("put 0 a new \n wait 20 \n set-ttl 1 a 90000", "new");
}

#[test]
fn a_later_ttl_update_on_another_side_undoes_no_delete() {
    in_a_partition("del 0 a \n wait 20 \n set-ttl 1 a 90000", "-");
}

#[test]
fn an_alteration_lifts_no_ttl_update_above_a_write() {
    for change in ["policy=newest evict=allkeys-lru", "policy=last_writer_wins evict=allkeys-lru"] {
        let altered = format!("wait 20 \n alter 1 {change} \n wait 20");
        in_a_partition(&format!("put 0 a new \n {altered} \n set-ttl 1 a 90000"), "new");
        in_a_partition(&format!("del 0 a \n {altered} \n set-ttl 1 a 90000"), "-");
        in_a_partition(&format!("put 0 a new \n {altered} \n retract 1 a"), "new");
        in_a_partition(&format!("set-ttl 0 a 90000 \n {altered} \n retract 1 a"), "-");
    }
}

#[test]
fn a_delete_overtakes_the_ttl_update_of_the_newer_sibling_whatever_their_config_versions() {
    let split = "cut 0 1 \n unlink 0 1";
    let story = format!(
        "config policy=newest \n start all \n wait 60 \n link all \n wait 60
         crash 2                # so that the siblings stay
         {split} \n alter 1 policy=newest evict=allkeys-lru \n wait 20
         put 1 a older \n wait 20 \n put 0 a newer
         heal 0 1 \n link 0 1 \n wait 100 \n expect 1 a newer
         {split} \n del 0 a \n set-ttl 1 a 90000
         heal 0 1 \n link 0 1 \n wait 100 \n expect 0 a - \n expect 1 a -"
    );
    scenario(3, &story);
}

/// The TTL updates are siblings, by the policy of their config version.
#[test]
fn the_resolution_of_two_ttl_updates_in_an_altered_table_undoes_no_write() {
    for (write, value) in [("put 1 a new", "new"), ("del 1 a", "-")] {
        with_a_value(&format!(
            "alter 0 policy=newest evict=allkeys-lru \n wait 60 \n put 0 a old \n wait 60
             alter 0 policy=last_writer_wins \n wait 60
             set-ttl 0 a 90000 \n set-ttl 1 a 80000 \n wait 20
             cut 0 1 \n cut 2 1 \n unlink 0 1 \n unlink 2 1
             {write} \n wait 200
             settle
             expect 0 a {value}"
        ));
    }
}

#[test]
fn a_delete_counts_against_ttl_updates_after_the_end_of_its_writer() {
    in_a_partition("del 0 a \n wait 20 \n crash 0 \n restart 0 \n set-ttl 1 a 90000", "-");
}

#[test]
fn the_later_of_two_ttl_updates_counts() {
    in_a_partition("set-ttl 0 a 50 \n wait 20 \n set-ttl 1 a 90000", "old");
}

#[test]
fn a_ttl_update_keeps_a_value_that_has_expired_on_the_other_side() {
    with_a_value(
        "put 0 a short 100
         drain
         cut 0 1 \n cut 2 1 \n unlink 0 1 \n unlink 2 1
         set-ttl 1 a 90000
         wait 400
         expect 0 a -
         settle
         expect 0 a short",
    );
}

#[test]
fn a_delete_keeps_the_ttl_update_of_a_value_that_it_has_not_seen() {
    in_a_partition("del 0 a \n wait 20 \n put 1 a new \n set-ttl 1 a 90000", "new");
}

#[test]
fn a_delete_keeps_the_ttl_update_of_another_value_with_the_same_timestamp() {
    scenario(
        2,
        "config policy=newest
         start all
         wait 60
         put 0 a one
         put 1 a other
         del 0 a
         set-ttl 1 a 90000
         link 0 1
         settle
         expect 0 a other",
    );
}

#[test]
fn the_ttl_update_of_a_chosen_side_stays() {
    scenario(
        2,
        "config policy=newest merge=manual
         start all \n wait 60 \n link all \n wait 60 \n put 0 a old \n wait 60
         cut 0 1 \n unlink 0 1
         del 0 a
         set-ttl 1 a 90000
         heal 0 1 \n link 0 1 \n wait 400
         choose 1
         settle
         expect 0 a old",
    );
}

#[test]
fn a_clean_up_does_not_undo_an_earlier_write_that_it_has_not_seen() {
    in_a_partition("put 1 a new \n wait 20 \n retract 0 a \n expect 0 a -", "new");
}

#[test]
fn a_clean_up_outlasts_the_value_and_its_earlier_ttl_updates() {
    in_a_partition("set-ttl 1 a 90000 \n wait 20 \n retract 0 a", "-");
}

#[test]
fn a_ttl_update_outlasts_the_delete_of_a_sibling_that_had_expired() {
    scenario(
        2,
        "config policy=newest \n start all \n wait 60 \n link all \n wait 60
         put 0 a kept
         pass 5
         put 1 a brief 10
         deliver 1 0 ops 1
         del 1 a
         pass 15
         set-ttl 0 a 90000
         settle
         expect 1 a kept",
    );
}

/// Node 1 gives its increment an expiry, and node 0 keeps the field alive by a later one. The
/// oracle compares each reply with the content after it.
#[test]
fn a_write_keeps_the_expired_increment_that_its_field_still_counted() {
    for write in ["send 0 HINCRBY k0 a 8", "propose 0 HINCRBY k0 a 8"] {
        let story = format!(
            "database consistency=ordered \n start all \n wait 60 \n link all \n wait 60
             cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
             send 1 HINCRBY k0 a 4 ; HPEXPIREAT k0 +200 FIELDS 1 a \n wait 10
             send 0 HINCRBY k0 a 2
             heal 0 1 \n link 0 1 \n wait 180 \n pass 15
             read 0 HGET k0 a = 6
             {write} \n wait 200
             read 1 HGET k0 a = 14
             settle"
        );
        scenario(2, &story);
    }
}

#[test]
fn a_lasting_set_or_a_new_expiry_ends_the_expiry_of_the_increments() {
    let writes = [
        "SET k0 1073741824",
        "DEL k0 ; SET k0 1073741824",
        "SET k0 2 PXAT +900 ; SET k0 1073741824",
        "SET k0 1073741824 PXAT +900 ; PERSIST k0",
        "SET k0 1073741824 PXAT +900 ; PEXPIREAT k0 +900000",
    ];
    for write in writes {
        let story = format!(
            "database consistency=ordered \n start all \n wait 60 \n link all \n wait 60
             cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
             send 0 SET k0 1 PXAT +200 ; INCRBY k0 4 ; {write}
             send 1 INCRBY k0 8
             heal 0 1 \n link 0 1 \n wait 300
             read 0 GET k0 = 1073741832
             settle"
        );
        scenario(2, &story);
    }
}
