//! The commands of Redis on a database. The oracle checks every step, beside the reads here.

use crate::scenario;

/// Plays `story` on two linked nodes, of which node 0 leads.
fn in_a_database(consistency: &str, story: &str) {
    let beginning = "start all \n wait 60 \n link all \n wait 60";
    scenario(2, &format!("database consistency={consistency} \n {beginning} \n {story} \n settle"));
}

#[test]
fn a_collection_expires_although_its_deadline_passes_while_its_proposal_is_forwarded() {
    in_a_database(
        "ordered",
        "propose 1 SADD k0 a ; PEXPIREAT k0 +10
         pass 15
         wait 100
         read 0 EXISTS k0 = 0",
    );
}

#[test]
fn a_transaction_in_an_altered_table_sees_its_increment_beside_an_expired_one() {
    in_a_database(
        "eventual",
        "alter 0 consistency=ordered \n wait 60
         send 0 HINCRBY k0 a 4 ; HPEXPIREAT k0 +3 FIELDS 1 a \n drain \n pass 10
         exec 0 HINCRBY k0 a 1 ; HINCRBY k0 a 1 \n drain
         read 0 HGET k0 a = 2",
    );
}

#[test]
fn a_counter_expires_with_a_string_that_was_set_beside_its_first_increment() {
    in_a_database(
        "eventual",
        "send 0 INCRBY k0 1
         send 1 SET k0 16 PXAT +100
         drain
         send 0 INCRBY k0 2
         wait 20
         read 1 GET k0 = 19
         wait 100
         read 1 EXISTS k0 = 0",
    );
}

#[test]
fn the_expiry_of_a_field_does_not_bring_back_its_value_in_an_expired_hash() {
    in_a_database(
        "ordered",
        "send 0 HSET k0 a 16 ; PEXPIREAT k0 +20
         wait 30
         send 0 HINCRBY k0 a 1
         send 0 HPEXPIREAT k0 +5000 FIELDS 1 a
         wait 20
         read 1 HGET k0 a = 1",
    );
}

#[test]
fn the_garbage_collection_does_not_spin_on_an_expired_field_of_an_expired_hash() {
    in_a_database(
        "ordered",
        "send 0 HSET k0 a 1 ; HPEXPIREAT k0 +120 FIELDS 1 a ; PEXPIREAT k0 +30
         wait 300
         read 1 EXISTS k0 = 0",
    );
}

#[test]
fn a_range_tombstone_does_not_hide_the_writes_of_an_open_transaction() {
    in_a_database(
        "ordered",
        "send 0 HSET k0 a 1 b 2
         send 0 DEL k0
         exec 0 HINCRBY k0 a 1 ; HINCRBY k0 a 2
         drain
         read 1 HGET k0 a = 3",
    );
}

#[test]
fn a_range_tombstone_takes_the_ttl_updates_of_its_elements_along() {
    in_a_database(
        "eventual",
        "send 0 HSET k0 a 1 b 2
         drain
         send 1 HPEXPIREAT k0 +90000 FIELDS 1 a
         send 0 DEL k0
         drain
         read 0 EXISTS k0 = 0
         read 1 EXISTS k0 = 0",
    );
}

#[test]
fn a_range_tombstone_leaves_the_older_sibling_that_it_has_not_seen() {
    in_a_database(
        "eventual",
        "send 1 HSET k0 a unseen
         pass 5
         send 0 HSET k0 a seen b seen
         deliver 0 1 ops 1
         send 0 DEL k0
         deliver 0 1 ops 1
         read 1 HGET k0 a = unseen
         send 1 HPEXPIREAT k0 +90000 FIELDS 1 a
         wait 200
         read 0 HGET k0 a = unseen",
    );
}

#[test]
fn a_new_element_does_not_bring_back_an_expiry_that_another_side_has_repeated() {
    let split = "cut 0 1 \n unlink 0 1 \n wait 40";
    scenario(
        3,
        &format!(
            "database consistency=ordered \n start all \n wait 60 \n link all \n wait 60
             send 0 HSET k0 a 1 ; PEXPIREAT k0 +90000 \n drain
             crash 2                # so that concurrent TTL records stay side by side
             {split}
             send 0 PERSIST k0 \n pass 5
             send 1 HSET k0 b 2
             heal 0 1 \n link 0 1 \n wait 100
             {split}
             send 0 HSET k0 c 3
             read 0 PEXPIRETIME k0 = -1
             settle"
        ),
    );
}

#[test]
fn a_proposal_is_refused_if_a_field_that_it_read_expires_while_it_is_forwarded() {
    in_a_database(
        "ordered",
        "send 0 HSET k0 a 1 b 2 ; HPEXPIREAT k0 +10 FIELDS 1 a
         drain
         propose 1 HGET k0 a ; SET k1 held
         pass 15
         drain
         read 0 EXISTS k1 = 0",
    );
}

/// One `EXEC` in ten runs without the table's lock.
#[test]
fn a_new_expiry_of_a_watched_key_aborts_a_transaction_that_is_running() {
    let round = "watch-key 0 k0 \n exec 0 SET k1 1 \n send 0 PEXPIREAT k0 +5000 \n wait 30 \n";
    in_a_database("ordered", &format!("no-faults \n send 0 SADD k0 a \n {}", round.repeat(60)));
}

const SPLIT: &str = "cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0";

#[test]
fn a_write_after_an_expiry_outlasts_an_older_one_from_a_side_that_has_altered_the_table() {
    for (older, newer, read) in [
        ("HSET k0 a 1", "HSET k0 a 2", "HGET k0 a = 2"),
        ("SADD k0 a", "SADD k0 a", "SCARD k0 = 1"),
        ("ZADD k0 1 a", "ZADD k0 2 a", "ZCARD k0 = 1"),
        ("SET k0 1", "SET k0 2", "GET k0 = 2"),
    ] {
        let story = format!(
            "{SPLIT} \n alter 1 consistency=ordered \n wait 200
             send 0 {older} ; PEXPIREAT k0 +50 \n wait 10
             send 1 {older} \n wait 60
             send 0 {newer}
             heal 0 1 \n link 0 1 \n drain \n read 0 {read}
             wait 400 \n read 0 {read} \n read 1 {read}"
        );
        in_a_database("eventual", &story);
    }
}

#[test]
fn a_string_with_a_new_ttl_hides_the_collection_that_followed_its_expiry_on_the_other_side() {
    let story = format!(
        "send 0 SET k0 old PXAT +50 \n drain \n {SPLIT}
         send 1 PERSIST k0
         wait 60
         send 0 SADD k0 new
         heal 0 1 \n link 0 1 \n drain
         read 0 GET k0 = old
         send 0 DEL k0"
    );
    in_a_database("eventual", &story);
}

#[test]
fn an_expired_field_begins_anew_although_it_has_met_a_concurrent_increment() {
    for (others, write) in [("", "HSET"), ("", "HINCRBY"), ("b 16", "HINCRBY")] {
        let story = format!(
            "{SPLIT}
             send 0 HINCRBY k0 a 1
             pass 5
             send 1 HSET k0 a 16 {others} ; HPEXPIREAT k0 +20 FIELDS 1 a
             heal 0 1 \n link 0 1 \n drain
             pass 25
             send 0 {write} k0 a 2
             wait 100
             read 1 HGET k0 a = 2"
        );
        in_a_database("eventual", &story);
    }
}

#[test]
fn an_expired_increment_stays_away_when_it_meets_a_reset_from_before_or_after_the_deadline() {
    for reset_after in [10, 80] {
        let story = format!(
            "send 0 ZINCRBY k0 1 a \n drain \n {SPLIT}
             send 0 ZINCRBY k0 2 a ; PEXPIREAT k0 +50
             pass {reset_after}
             send 1 ZADD k0 16 a ; DEL k0
             pass 50
             heal 0 1 \n link 0 1 \n drain
             read 0 EXISTS k0 = 0
             wait 200
             read 0 EXISTS k0 = 0"
        );
        in_a_database("eventual", &story);
    }
}

#[test]
fn a_new_expiry_of_a_field_keeps_the_increments_that_a_concurrent_reset_has_not_seen() {
    for form in ["send", "propose"] {
        let story = format!(
            "send 0 HINCRBY k0 a 1 \n drain \n {SPLIT}
             send 0 HINCRBY k0 a 2
             pass 10
             send 1 HDEL k0 a
             heal 0 1 \n link 0 1 \n drain
             read 0 HGET k0 a = 2
             {form} 0 HPEXPIREAT k0 +5000 FIELDS 1 a
             wait 200
             read 1 HGET k0 a = 2"
        );
        in_a_database("eventual", &story);
    }
}

#[test]
fn an_increment_with_a_new_ttl_ends_with_its_hash_although_a_later_reset_lies_beside_it() {
    let story = "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60
         send 0 HINCRBY k0 a 1 \n drain
         cut 0 1 \n unlink 0 1 \n cut 0 2 \n unlink 0 2 \n cut 1 2 \n unlink 1 2
         send 0 HINCRBY k0 a 2
         send 2 PEXPIREAT k0 +50
         pass 80
         send 1 HDEL k0 a
         heal 0 1 \n link 0 1 \n drain
         send 0 HPEXPIREAT k0 +5000 FIELDS 1 a
         heal 0 2 \n heal 1 2 \n link all \n wait 200
         read 0 EXISTS k0 = 0
         settle";
    scenario(3, story);
}

/// A TTL update keeps only the latest reset. It replaces the other reset, but must not take over
/// that reset's time.
#[test]
fn an_increment_with_a_new_ttl_ends_with_its_hash_although_it_replaces_a_later_reset() {
    let story = "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60
         send 0 HINCRBY k0 a 1 \n drain
         cut 0 1 \n unlink 0 1 \n cut 0 2 \n unlink 0 2 \n cut 1 2 \n unlink 1 2
         cut 0 3 \n unlink 0 3 \n cut 1 3 \n unlink 1 3 \n cut 2 3 \n unlink 2 3
         send 0 HINCRBY k0 a 2
         send 3 PEXPIREAT k0 +50
         pass 80
         send 1 HDEL k0 a
         send 2 HDEL k0 a
         heal 0 1 \n link 0 1 \n heal 0 2 \n link 0 2 \n heal 1 2 \n link 1 2 \n drain
         send 0 HPEXPIREAT k0 +5000 FIELDS 1 a
         read 0 HGET k0 a = 2
         heal 0 3 \n heal 1 3 \n heal 2 3 \n link all \n wait 200
         read 0 EXISTS k0 = 0
         settle";
    scenario(4, story);
}
