//! Heals that change small keys. The invariant `SmallKeysInOneStep` checks every step.

use crate::scenario;

/// Plays `before` on two nodes, then `during` a partition, heals it, and plays `after`. `$` stands
/// for a value of 1,000 bytes.
fn across_a_partition(before: &str, during: &str, after: &str) {
    let script = format!(
        "database consistency=ordered \n garbage-budget 0
         start all \n wait 60 \n link all \n wait 60
         {before} \n wait 60
         cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
         {during}
         heal 0 1 \n link 0 1
         {after} \n settle"
    );
    scenario(2, &script.replace('$', &"v".repeat(1_000)));
}

#[test]
fn new_and_deleted_fields_of_a_hash_arrive_together() {
    across_a_partition(
        "send 0 HSET k0 a 1 b 1 c 1",
        "exec 0 HDEL k0 a b ; HSET k0 d 2 e 2 \n send 1 HSET k0 own 3",
        "sync-until 1 0 receiving \n read 1 HLEN k0 = 4 \n read 1 HEXISTS k0 a = 0",
    );
}

#[test]
fn a_key_that_has_only_lost_fields_loses_them_together() {
    for delete in ["HDEL k0 a b c", "DEL k0"] {
        across_a_partition("send 0 HSET k0 a 1 b 1 c 1 d 1", &format!("send 0 {delete}"), "");
    }
}

#[test]
fn a_string_is_not_added_to_the_increments_that_it_has_replaced() {
    across_a_partition(
        "send 0 INCRBY k0 5",
        "send 0 SET k0 10",
        "sync-until 1 0 receiving \n read 1 GET k0 = 10",
    );
}

#[test]
fn a_new_collection_does_not_show_beside_one_that_has_expired_on_the_responder() {
    across_a_partition(
        "send 0 SADD k0 a b",
        "send 0 PEXPIREAT k0 +20 \n wait 200 \n low-memory 0 \n send 0 SET k1 a ; DEL k1
         records 0 0 \n send 0 SADD k0 c",
        "sync-until 1 0 receiving \n read 1 SMEMBERS k0 = c",
    );
}

#[test]
fn a_new_collection_does_not_get_the_ttl_of_a_deleted_one() {
    across_a_partition(
        "send 0 SADD k0 a ; PEXPIREAT k0 +9000",
        "send 0 DEL k0 \n wait 100 \n low-memory 0 \n send 0 SET k1 a ; DEL k1
         records 0 0 \n send 0 SADD k0 c",
        "sync-until 1 0 receiving \n read 1 SMEMBERS k0 = c \n read 1 PEXPIRETIME k0 = -1",
    );
}

/// Node 1 has to prune `k1`. It must leave the deleted field of `k0` until the new field arrives,
/// and still count that field as freed.
#[test]
fn pruning_takes_no_field_from_a_small_key_that_gets_new_ones() {
    across_a_partition(
        "send 0 HSET k0 a $ ; SET k1 $",
        "limit 1 2300 \n exec 0 HDEL k0 a ; HSET k0 b $ \n send 0 DEL k1 ; SET k2 $",
        "wait 200 \n merge-allowed 1 0 \n read 1 HKEYS k0 = b",
    );
}

/// Node 2 gets the transaction of node 1, but never the field `a` that the transaction deletes.
#[test]
fn a_field_that_the_responder_has_never_had_goes_when_its_replacement_arrives() {
    scenario(
        3,
        "database consistency=zonal \n sites 3 \n start all \n wait 60 \n link all \n wait 300
         cut 0 2 \n unlink 0 2 \n send 0 HSET k0 a 1 \n deliver 0 1 ops 9
         cut 0 1 \n unlink 0 1 \n exec 1 HDEL k0 a ; HSET k0 b 2 \n deliver 1 2 ops 9
         cut 1 2 \n unlink 1 2 \n read 2 HKEYS k0 = b
         heal 0 2 \n link 0 2 \n sync-until 0 2 requested
         deliver 0 2 messages 99 \n respond 2 0 99 \n deliver 2 0 messages 99
         read 0 HKEYS k0 = b
         settle",
    );
}
