//! Heals at the memory limit (rule "Memory for a sync"). A value takes 1,000 bytes, and a node has
//! memory for two.

use crate::scenario;

/// Plays `before` on two nodes, then `during` a partition, then `after`. `$` stands for a value.
fn across_a_partition(table_config: &str, before: &str, during: &str, after: &str) {
    let script = format!(
        "database consistency=ordered {table_config}
         start all \n wait 60 \n link all \n wait 60
         limit 0 2300 \n limit 1 2300
         {before} \n wait 60
         cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
         {during}
         heal 0 1 \n link 0 1 \n wait 200
         {after} \n settle"
    );
    scenario(2, &script.replace('$', &"v".repeat(1_000)));
}

#[test]
fn a_node_removes_the_dead_records_first_and_keeps_its_own_writes() {
    across_a_partition(
        "",
        "send 0 SET k0 $ ; SET k1 $",
        "send 0 DEL k0 k1 ; SET k2 $ ; SET k3 $ \n send 1 SET k0 own",
        "records 1 3 \n read 0 GET k0 = own",
    );
}

#[test]
fn sides_that_do_not_fit_together_stay_apart_and_merge_when_they_do() {
    across_a_partition(
        "",
        "",
        "send 0 SET k0 $ ; SET k1 $ \n send 1 SET k2 $ ; SET k3 $",
        "read 0 EXISTS k0 k1 k2 k3 = 2 \n read 1 EXISTS k0 k1 = 0
         send 0 DEL k1 \n send 1 DEL k3 \n wait 3000
         read 0 EXISTS k0 k2 = 2 \n read 1 EXISTS k0 k2 = 2",
    );
}

#[test]
fn a_higher_limit_ends_the_block() {
    across_a_partition(
        "",
        "",
        "send 0 SET k0 $ ; SET k1 $ \n send 1 SET k2 $ ; SET k3 $",
        "limit 0 5000 \n wait 200 \n read 1 EXISTS k0 k1 = 0
         limit 1 5000 \n wait 200 \n records 0 4 \n records 1 4",
    );
}

#[test]
fn a_policy_that_finds_nothing_to_evict_keeps_the_sides_apart() {
    across_a_partition(
        "evict=volatile-lru",
        "",
        "send 0 SET k0 $ ; SET k1 $ \n send 1 SET k2 $ ; SET k3 $",
        "records 0 2 \n records 1 2",
    );
}

#[test]
fn a_sync_that_gets_only_what_was_evicted_is_not_repeated_for_ever() {
    let expiring = "PEXPIREAT k0 +90000";
    across_a_partition(
        "evict=volatile-lru",
        "",
        &format!("send 0 SET k0 a ; {expiring} ; SET k1 $ \n send 1 SET k2 $ ; SET k3 $"),
        "merge-blocked 1 0",
    );
}

/// Heals a cache whose responses stall after `frames` frames in both directions.
fn amid_the_merge_of_a_cache(during: &str, frames: usize, then: &str) {
    let script = format!(
        "database consistency=ordered evict=allkeys-lru
         start all \n wait 60 \n link all \n wait 60
         limit 0 2300 \n limit 1 2300
         cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
         {during}
         heal 0 1 \n link 0 1 \n sync-until 0 1 requested \n sync-until 1 0 requested
         deliver 0 1 messages 99 \n deliver 1 0 messages 99
         respond 0 1 {frames} \n respond 1 0 {frames}
         deliver 0 1 messages 99 \n deliver 1 0 messages 99 \n tick 0 \n tick 1
         {then}
         wait 400 \n limit 0 9000 \n limit 1 9000 \n wait 200
         merge-allowed 0 1 \n one-leader \n settle"
    );
    scenario(2, &script.replace('$', &"v".repeat(1_000)));
}

#[test]
fn both_sides_of_a_full_cache_keep_their_leaders_while_they_merge() {
    let during = "send 0 SET k0 $ ; SET k1 $ \n send 1 SET k2 $ ; SET k3 $";
    amid_the_merge_of_a_cache(during, 4, "leads 0 \n leads 1");
}

#[test]
fn a_side_without_writes_executes_nothing_until_it_has_merged_and_stops_nobody() {
    let then = "finish 1 \n finish 1 \n finish 1 \n finish 1 \n leads 1 \n fails leads 0";
    amid_the_merge_of_a_cache("send 1 SET k2 $ ; SET k3 $", 4, then);
}

#[test]
fn concurrent_values_of_one_key_need_memory_side_by_side() {
    across_a_partition(
        "",
        "",
        "send 0 SET k0 $ ; SET k1 $ \n send 1 SET k0 $ ; SET k1 $",
        "merge-blocked 0 1 \n limit 0 5000 \n limit 1 5000 \n wait 200 \n merge-allowed 0 1",
    );
}

#[test]
fn the_ttl_records_of_deleted_collections_free_memory_too() {
    across_a_partition(
        "",
        "send 0 SADD k0 a ; PEXPIREAT k0 +9000 ; SADD k1 a ; PEXPIREAT k1 +9000",
        "limit 1 260 \n send 0 DEL k0 k1 \n wait 100
         low-memory 0 \n send 0 SADD k2 a \n send 0 SADD k2 b \n send 0 SADD k3 a b
         records 0 4",
        "merge-allowed 1 0 \n records 1 4",
    );
}

/// Node 1 adds elements before it notices the partition, and so does not repeat the TTL records.
#[test]
fn the_ttl_records_of_collections_that_stay_free_no_memory() {
    let each = |command: &str| ["k0", "k1", "k2"].map(|key| command.replace('K', key)).join(" ; ");
    let create = each("SADD K a ; PEXPIREAT K +9000");
    let empty = each("SREM K a");
    let add = each("SADD K b");
    let value = "v".repeat(200);
    let script = format!(
        "database consistency=eventual \n start all \n wait 60 \n link all \n wait 60
         send 0 {create} \n wait 60 \n cut 0 1 \n send 1 {add}
         unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
         send 0 {empty} \n wait 100 \n low-memory 0 \n send 0 SET k3 {value} \n records 0 1
         limit 1 425 \n heal 0 1 \n link 0 1 \n wait 200 \n merge-blocked 1 0
         limit 1 600 \n wait 200 \n merge-allowed 1 0 \n settle"
    );
    scenario(2, &script);
}

#[test]
fn collections_that_become_trees_in_a_merge_need_memory_for_that() {
    across_a_partition(
        "",
        "",
        "send 0 SADD k0 a ; SADD k1 a ; SADD k2 a \n send 1 RPUSH k0 a ; RPUSH k1 a ; RPUSH k2 a",
        "merge-blocked 0 1 \n limit 0 9000 \n limit 1 9000 \n wait 200 \n merge-allowed 0 1",
    );
}

#[test]
fn nodes_do_not_sync_from_each_other_while_the_only_open_copy_does_not_fit() {
    let script = "config policy=newest
         start all \n wait 60 \n link all \n wait 60 \n drop 0 \n wait 60
         cut 0 1 \n cut 0 2 \n unlink 0 1 \n unlink 0 2 \n down 0 1 \n down 0 2
         create 0 \n wait 1000 \n put 0 a $$$ \n wait 60
         limit 1 2300 \n limit 2 2300 \n cut 1 2 \n unlink 1 2
         heal 0 1 \n heal 0 2 \n link 0 1 \n link 0 2 \n wait 400
         heal 1 2 \n link 1 2 \n wait 400 \n closed 1 \n closed 2
         limit 1 9000 \n limit 2 9000 \n wait 400 \n open 1 \n records 2 1 \n settle";
    scenario(3, &script.replace('$', &"v".repeat(1_000)));
}

/// Plays `then` on a cache that is nearly full. It has three hashes, each with 16 counters of an
/// ended process. So many resets turn a hash into a tree, which is larger than the hash was.
fn with_counts_of_an_ended_process(garbage_budget: usize, then: &str) {
    let add = |at| format!("send 0 HINCRBY k{} f{} 1 \n", at / 16, at % 16);
    let counts: String = (0..48).map(add).collect();
    let script = format!(
        "database consistency=ordered evict=allkeys-lru \n garbage-budget {garbage_budget}
         start all \n wait 60 \n link all \n wait 60
         {counts} wait 60 \n crash 0 \n restart 0 \n link all \n wait 300
         low-memory 0 \n low-memory 1 \n {then} \n wait 200 \n settle"
    );
    scenario(2, &script);
}

#[test]
fn a_write_evicts_one_hash_of_counts_and_not_all() {
    with_counts_of_an_ended_process(2 << 20, "send 0 SET k3 a \n drain \n read 0 DBSIZE = 3");
}

#[test]
fn resets_beyond_the_budget_go_before_the_next_key() {
    let writes = "send 0 SET k3 a \n drain \n send 0 SET k3 aa \n drain";
    with_counts_of_an_ended_process(100, &format!("{writes} \n read 0 DBSIZE = 3"));
}

#[test]
fn evicted_counts_beyond_the_budget_do_not_wait_for_the_site_that_has_counted() {
    let add = |at| format!("send 1 HINCRBY k{} f{} 1 \n", at / 16, at % 16);
    let counts: String = (0..48).map(add).collect();
    let script = format!(
        "database consistency=zonal evict=allkeys-lru \n sites 2 \n garbage-budget 100
         start all \n wait 60 \n link all \n wait 60 \n {counts} wait 200
         low-memory 0 \n send 0 SET k3 a \n send 0 SET k3 aa
         read 0 DBSIZE = 3 \n wait 200 \n settle"
    );
    scenario(2, &script);
}

#[test]
fn an_evicted_count_begins_anew_with_an_increment_that_was_on_its_way() {
    for pause in (0..=40).step_by(10) {
        let delay = pause + 5;
        let script = format!(
            "database consistency=zonal evict=allkeys-lru \n sites 2
             start all \n wait 60 \n link all \n wait 300
             send 0 INCRBY k0 10 \n send 1 INCRBY k0 100 \n wait 60
             delay 1 0 ops {delay} \n send 1 INCRBY k0 1
             low-memory 0 \n send 0 SET k1 a \n wait {pause} \n send 0 SET k1 aa \n wait 300
             read 0 GET k0 = 1 \n read 1 GET k0 = 1 \n settle"
        );
        scenario(2, &script);
    }
}

/// Plays `during` a network partition of a store whose nodes have the session `k0`, which `create`
/// writes. Then plays `after` the heal.
fn with_a_session(create: &str, during: &str, after: &str) {
    for consistency in ["ordered", "eventual"] {
        let script = format!(
            "database consistency={consistency} evict=volatile-lru
             start all \n wait 60 \n link all \n wait 60
             send 0 {create} ; PEXPIREAT k0 +90000 \n wait 60
             cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
             {during}
             heal 0 1 \n link 0 1 \n wait 200
             {after} \n settle"
        );
        scenario(2, &script);
    }
}

const SESSIONS: [&str; 7] = [
    "HSET k0 a 1 b 2",
    "HSET k0 a 1 ; HINCRBY k0 b 2",
    "SADD k0 a b",
    "ZADD k0 1 a 2 b",
    "RPUSH k0 a b",
    "INCRBY k0 5",
    "SET k0 a",
];

/// Makes `node` evict the session.
fn evict_on(node: usize) -> String {
    format!("low-memory {node} \n send {node} SET k1 a \n read {node} EXISTS k0 = 0")
}

#[test]
fn a_session_that_one_side_evicts_survives_if_the_other_side_extends_it() {
    for create in SESSIONS {
        for (full, other) in [(0, 1), (1, 0)] {
            let during = format!("{} \n send {other} PEXPIREAT k0 +95000", evict_on(full));
            with_a_session(create, &during, "read 0 EXISTS k0 = 1 \n read 1 EXISTS k0 = 1");
        }
    }
}

#[test]
fn an_evicted_session_is_complete_if_the_other_side_writes_to_it() {
    let during = format!("{} \n send 1 HSET k0 c 3", evict_on(0));
    with_a_session(SESSIONS[0], &during, "read 0 HLEN k0 = 3 \n read 1 HLEN k0 = 3");
}

#[test]
fn an_evicted_session_that_nobody_extends_stays_evicted() {
    for create in SESSIONS {
        with_a_session(create, &evict_on(0), "records 0 1 \n records 1 1");
    }
}

#[test]
fn an_evicted_session_does_not_return_without_the_fields_that_only_its_side_had() {
    let during = format!("send 0 HSET k0 a 3 \n {} \n send 1 PEXPIREAT k0 +95000", evict_on(0));
    with_a_session(SESSIONS[0], &during, "read 0 EXISTS k0 = 0 \n read 1 EXISTS k0 = 0");
}

#[test]
fn evicted_sessions_that_the_peer_still_has_do_not_block_the_merge() {
    across_a_partition(
        "evict=volatile-lru",
        "send 0 HSET k0 a $ ; PEXPIREAT k0 +90000",
        "low-memory 0 \n send 0 SET k1 $ \n read 0 EXISTS k0 = 0 \n limit 0 1500 \n limit 1 1500",
        "merge-allowed 0 1 \n records 1 1",
    );
}

/// Node 1 has memory for the new key only after it has removed the deleted one.
#[test]
fn a_merge_whose_result_fits_evicts_nothing() {
    let script = "database consistency=ordered evict=allkeys-lru
         start all \n wait 60 \n link all \n wait 60
         send 0 SET k0 $ ; SET k1 $ \n wait 60
         cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
         send 0 DEL k0 ; SET k2 $ ; SET k3 a \n send 1 SET k1 $
         limit 1 2200 \n heal 0 1 \n link 0 1 \n wait 200
         read 1 EXISTS k1 k2 k3 = 3 \n settle";
    scenario(2, &script.replace('$', &"v".repeat(1_000)));
}

/// Regression: node 1 has only one small key of its own, and refused to evict any collection of the
/// response.
#[test]
fn a_merge_evicts_collections_that_it_has_brought() {
    let value = "v".repeat(500);
    let hashes = ["k0", "k1", "k2"].map(|key| format!("HSET {key} a {value}")).join(" ; ");
    across_a_partition(
        "evict=allkeys-lru",
        "",
        &format!("send 0 {hashes} \n send 1 SET k3 a \n limit 1 1140"),
        "merge-allowed 0 1 \n merge-allowed 1 0",
    );
}

/// Node 1 still has the evicted set, and sends it. Node 0 creates the key again after its request.
#[test]
fn an_evicted_element_does_not_return_into_a_key_that_is_created_during_the_heal() {
    for consistency in ["ordered", "eventual"] {
        let script = format!(
            "database consistency={consistency} evict=volatile-lru
             start all \n wait 60 \n link all \n wait 60
             send 0 SADD k0 a ; PEXPIREAT k0 +90000 \n wait 60
             cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
             {} \n send 1 SET k2 a
             heal 0 1 \n link 0 1 \n sync-until 0 1 requested
             send 0 SADD k0 b ; PEXPIREAT k0 +90000 \n wait 400
             read 0 SMEMBERS k0 = b \n read 1 SMEMBERS k0 = b \n settle",
            evict_on(0)
        );
        scenario(2, &script);
    }
}

/// The nodes share one record among many, but that record takes most of the memory.
#[test]
fn a_merge_evicts_nothing_if_the_peer_has_deleted_a_few_large_records() {
    let elements = Vec::from_iter((0..20).map(|number| number.to_string())).join(" ");
    let script = format!(
        "database consistency=ordered evict=volatile-lru
         start all \n wait 60 \n link all \n wait 60
         send 0 SET k0 $ \n wait 60
         cut 0 1 \n unlink 0 1 \n down 0 1 \n down 1 0 \n wait 60
         send 0 DEL k0 ; SET k1 $ \n send 1 SADD k2 {elements} ; PEXPIREAT k2 +90000
         limit 1 30000 \n heal 0 1 \n link 0 1 \n wait 200
         read 1 EXISTS k1 k2 = 2 \n settle"
    );
    scenario(2, &script.replace('$', &"v".repeat(20_000)));
}
