//! A few random schedules in every test run, which is not optimised. `cargo xtask simulate` plays
//! thousands.

use tombolo_sim::run_seed;

fn passes(seed: u64) {
    if let Some(failure) = run_seed(seed, 600, false).failure {
        panic!("seed {seed}: {}", failure.violation);
    }
}

#[test]
fn the_invariants_hold_in_the_first_schedules() {
    (1..40).for_each(passes);
}

#[test]
fn a_seed_plays_the_same_schedule_twice() {
    let played = |_| format!("{:?}", run_seed(7, 600, false).counts);
    assert_eq!(played(1), played(2));
}

/// Each of these seeds reaches a rare case that the rules allow, and that an oracle once reported
/// as a violation.
#[test]
fn the_oracles_allow_what_the_rules_do() {
    let rare = [
        (300_008_875, "a resolution keeps a write, and deletes only resolutions"),
        (7_700_022_961, "no writer waits for a rival that its node has parted from"),
        (300_011_285, "a sibling expires just before the time of a TTL update"),
        (391_089_385_842, "ops advance `seen` during the initial sync of an empty node"),
        (
            391_089_386_503,
            "an expired value is a tombstone here, and a pending removal at the responder",
        ),
        (300_023_676, "a delay alone makes a table catch up"),
        (290_742_790_340_892, "a sync brings the total of a compaction before its deletes"),
        (57_368_874_185_756, "a key expires while a script runs, and frees memory for its commit"),
        (
            97_477_519_443_796,
            "a node that bootstrapped alone frees an expiry, and then meets the others",
        ),
        (116_390_280_989_362, "a node that is catching up creates a group, and deletes its stream"),
        (2_326_631_114_338, "such a node renames the stream, and another copies it"),
        (188_264_575_306_019, "a table begins to hide, and two values go with their owners"),
        (155_349_627_487_071, "a drop that only its own disk knows of survives a crash"),
        (
            155_349_627_484_989,
            "a peer opens a table after the link came up, responds, and drops it",
        ),
        (106_142_084_673_327, "a requester drops its table and crashes before its request arrives"),
        (
            77_089_395_435_340,
            "a range tombstone outlives elements that were lost with their process",
        ),
        (77_089_395_444_336, "an element comes and goes in a list that has an equal one"),
        (65_301_952_823_324, "a node leaves with increments that only its snapshot has"),
        (65_301_952_804_016, "a list is shortened just before it expires, and then watched"),
        (51_720_043_883_372, "a full cache restores a TTL record, and reclaims it to free memory"),
        (158_338_516_458_646, "a value goes with its owner before it meets an older one"),
        (43_147_352_412, "an increment takes over an expiry that its transaction then changes"),
        (43_147_367_944, "the older of two elements has a later config version, and has expired"),
        (260_708_965_048_020, "the same, and the newer element is kept alive"),
        (203_696_996_850_832, "one element turns a collection into a tree, beyond the limit"),
        (110_677_691_751_620, "a lone node knows no clock of a peer, and keeps an expired value"),
        (233_502_066_331_116, "a paused table notices the absence of a node late"),
        (24_998_693_944_612, "the last two processes tell each other that they are superseded"),
        (52_118_860_790_752, "the lead of a shortened TTL ties it with a later command"),
        (50_507_958_349_032, "a full node reclaims a TTL record while an element is in flight"),
        (7_315_142, "one tick stores a lease that has timed out, and frees it for memory"),
        (7_340_102, "a sync brings a new grant before a record that was freed without it"),
        (7_340_838, "the same, and the term of that lease is running"),
        (7_411_366, "a sync brings a record of a revoked lease that the node has forgotten"),
    ];
    for (seed, case) in rare {
        let failure = run_seed(seed, 600, false).failure;
        assert!(failure.is_none(), "{case}: {failure:?}");
    }
}

/// A sync brings an updated TTL record after the elements that it hides, and nobody reads the key.
#[test]
fn the_garbage_collection_finds_the_elements_of_an_earlier_collection() {
    passes(102_744_985_883_048);
}

/// One peer has dropped a range tombstone, while another still sends its elements.
#[test]
fn a_sync_keeps_a_range_tombstone_until_seen_covers_its_elements() {
    passes(332_807_801_440_936);
}

/// A full node gets new elements first, and then a smaller value that makes up for them.
#[test]
fn a_sync_needs_memory_for_its_peak() {
    passes(211_013_831_130_146);
}

/// A watcher scans a table with an expired value. Then the lone node's clock is set back.
#[test]
fn a_watcher_gets_a_value_that_is_visible_again() {
    passes(80_250_308_077_306);
}

/// A node has an expired element only beyond a gap, and the leader's sync with that node waits.
#[test]
fn an_expired_element_from_a_broken_sync_stays_hidden() {
    passes(1_964);
}

/// Two nodes bootstrap alone, each while its clock is wrong, and refuse each other's time.
#[test]
fn two_lone_nodes_link_once_their_clocks_are_corrected() {
    passes(17_641_571_172_395);
}

/// A sync from the other side has broken off, and a new node has adopted the writes that it had
/// brought.
#[test]
fn a_side_with_a_part_of_the_other_one_still_yields() {
    passes(7_700_000_249);
}

/// The source of a new node crashes, and the other side has only its earlier writes.
#[test]
fn a_new_node_whose_source_has_ended_does_not_wait_for_a_blocked_peer() {
    passes(110_677_691_741_595);
}

/// The merge with a follower is blocked for a moment, just when the leader syncs with it for its
/// leader lease.
#[test]
fn the_sync_of_a_rival_is_repeated_later() {
    passes(7_700_046_650);
}

/// A merge is blocked for lack of memory, and unblocked again, while older ops are still queued on
/// the link.
#[test]
fn an_op_that_an_attachment_has_overtaken_counts_as_seen() {
    passes(80_250_308_077_168);
}

/// The peer trims a stream between two size estimates of a node that is far above its limit.
#[test]
fn a_merge_stays_checked_while_pruning_makes_progress() {
    passes(190_443_044_426_146);
}

/// A third peer brings a TTL record, after the size estimate has measured its successor.
#[test]
fn pruning_keeps_a_record_that_arrives_during_the_size_estimate() {
    passes(110_677_691_745_208);
}

/// One site shortens an expiry within its millisecond, while another adds an element.
#[test]
fn a_repeated_ttl_record_does_not_undo_its_successor() {
    passes(155_446_587_985_208);
}

/// A tree turns into a page during a size estimate, and the next merge would make it a tree again.
#[test]
fn a_merge_stays_checked_if_memory_was_freed_during_its_size_estimate() {
    passes(155_446_587_992_204);
}

/// An expiry hides a counter shard and its reset, while another site extends that counter shard.
#[test]
fn a_hidden_reset_stays_until_it_is_stable() {
    passes(204_089_527_252_460);
}

/// An element gets an expiry in an altered table, beside a write of the earlier config version.
#[test]
fn a_ttl_update_stays_in_the_config_version_of_its_value() {
    passes(204_089_527_253_456);
}

/// A field gets an expiry while its newer sibling is covered by a range tombstone, but not freed
/// yet.
#[test]
fn a_ttl_update_does_not_copy_a_cleared_value() {
    passes(78_815_008_690_296);
}

/// The counter shard of an ended process has a reset beside it, and waits to be compacted.
#[test]
fn a_freeze_includes_the_reset_beside_its_counter_shard() {
    passes(173_105_453_244_352);
}

/// A site claims a pending entry that a third site has not sent it yet.
#[test]
fn a_claim_keeps_a_delivery_that_has_overtaken_its_entry() {
    passes(290_742_790_350_706);
}

/// A node that is catching up creates a group, and a third side's group of that name wins.
#[test]
fn a_new_group_keeps_a_delivery_that_has_overtaken_its_group() {
    passes(12_453_476_619_490);
}

/// The requester has a TTL record without elements. The leader has elements, and is past the
/// deadline.
#[test]
fn a_proposal_revives_no_expired_elements() {
    passes(45_732_806_592_178);
}

/// A proposal replaces an element. Its deadline lies between the leader's clock and its timestamps.
#[test]
fn a_late_commit_leaves_no_value_that_it_replaced() {
    passes(24_998_693_949_368);
}

/// A proposal is computed while all nodes are linked, and committed during a partition.
#[test]
fn a_proposal_compacts_no_run() {
    passes(158_338_516_450_338);
}

/// A field is set beside an expired counter shard, which was written after the alteration.
#[test]
fn a_transaction_reads_its_own_writes_in_an_altered_table() {
    passes(80_250_308_079_552);
}

/// A full node evicts counters for a sync, and all their shards belong to other processes.
#[test]
fn the_resets_of_an_eviction_are_not_charged_to_the_chunk() {
    passes(60_002_386_872_280);
}

/// The last key that a full node evicts for a sync is deleted by a range tombstone.
#[test]
fn an_eviction_frees_as_much_as_its_range_tombstone_takes() {
    passes(114_502_157_384_904);
}

/// An expired stream has a consumer whose write follows one that was lost with its process.
#[test]
fn garbage_that_never_becomes_stable_holds_up_no_others() {
    passes(62_916_036_948_114);
}

/// A full node needs the memory of an obsolete range tombstone for a TTL record that arrives before
/// the tombstone is freed.
#[test]
fn a_sync_may_take_the_memory_that_its_end_frees() {
    passes(14_508_358_000_944);
}

/// Without its dead TTL record a collection would be a page again, but not with its new element.
#[test]
fn a_size_estimate_does_not_count_the_ttl_record_of_a_growing_collection_as_freed() {
    passes(1_316_525_668_172);
}

/// The peer has reclaimed the elements of a stream whose TTL this side has extended.
#[test]
fn a_size_estimate_does_not_count_elements_that_are_alive_here_as_freed() {
    passes(23_021_890_066_882);
}

/// One claim of a pipeline ends the delivery of a missing entry, and the next keeps another site's.
#[test]
fn each_claim_decides_whether_a_missing_entry_may_arrive() {
    passes(1_316_525_678_642);
}

/// One site sets a field, while another writes the field's counter shard again without its expiry.
#[test]
fn a_reset_ends_the_increments_that_a_concurrent_ttl_update_repeats() {
    passes(1_316_525_733_944);
}

#[test]
fn the_faults_of_zonal_tables_stay_fixed() {
    for (seed, case) in [
        (1_302_444, "the leaders of two sites freeze the same counter shards"),
        (1_305_070, "a table opens before its initial sync has begun"),
        (1_305_824, "the older of two writes has a later config version"),
    ] {
        let failure = run_seed(seed, 600, false).failure;
        assert!(failure.is_none(), "{case}: {failure:?}");
    }
}

/// An element is reclaimed before the scan of a sync response reaches it, and replaced after the
/// scan has passed.
#[test]
fn a_response_names_an_element_that_was_reclaimed_only_for_a_while() {
    passes(15_209_223_201_128);
}

/// A node gets a grant while it lags behind, and renews that lease after its link has broken.
#[test]
fn a_node_that_confirms_no_writes_may_know_a_new_lease() {
    passes(2_822);
}

/// One site deletes a counter of a second site, whose increments have not reached the third.
#[test]
fn a_reset_stays_until_every_node_has_the_increments_that_it_cancels() {
    passes(65_904_650_761_456);
}

/// A node extends the TTL of a peer's value just before a partition, and then comes under memory
/// pressure.
#[test]
fn a_hidden_value_that_its_owner_lacks_is_not_reclaimed() {
    passes(7_046_406);
}

/// A node grants a lease and crashes, and one of its earlier writes has reached nobody.
#[test]
fn a_lease_comes_back_although_its_grant_stays_beyond_a_gap() {
    passes(7_350_150);
}

/// A node has reclaimed a grant when the revocation arrives, and a record waits for a dead node.
#[test]
fn a_late_revocation_frees_the_records_that_wait() {
    passes(7_368_646);
}

/// Two nodes adopt writes that are then lost, and catch up from a peer that lacks those writes.
#[test]
fn a_peer_is_no_rival_for_lacking_lost_writes() {
    passes(7_423_974);
}

/// A link is replaced, and the peer with the only open copy is unresponsive before it has said so.
#[test]
fn a_new_table_does_not_skip_a_peer_whose_copy_is_older_than_the_link() {
    passes(9_205_193);
}

/// A node blocks its merge with a peer. When an op of that peer arrives, the node has records to
/// free that a range tombstone covers.
#[test]
fn an_ignored_op_frees_no_cleared_records() {
    passes(11_014_724);
}

/// A node gets a renewal for a lease that it has freed, and a peer that missed the renewal syncs.
#[test]
fn a_running_term_without_its_grant_is_not_reclaimed() {
    passes(11_030_950);
}

/// A leader applies the ops of another site while its follower is cut off. It loses its link to
/// that site, and then the follower returns.
#[test]
fn a_returning_follower_waits_for_the_ops_of_a_site_that_is_gone() {
    passes(12_002_232);
}

/// A direct transaction enlarges a small hash with a hidden field, and has to run again. The table
/// has memory for the write, but not for a large collection.
#[test]
fn a_rollback_leaves_no_memory_that_refuses_the_second_run() {
    passes(13_006_228);
}

/// A table becomes zonal, and a peer's route to the leader in another site is withdrawn late.
#[test]
fn a_node_syncs_once_with_a_former_leader_in_another_site() {
    passes(14_019_356);
}

/// A site has a pending entry without its stream entry. The table becomes `ordered` while the site
/// that has the entry is cut off, and `XAUTOCLAIM` follows.
#[test]
fn a_pending_entry_waits_for_its_entry_after_the_table_stops_being_zonal() {
    passes(20_037_282);
}

/// Another leader's increment of a field arrives while a long `HSET` of that field runs. The field
/// has a text, so readers see no change.
#[test]
fn a_hidden_increment_invalidates_the_reads_of_a_transaction() {
    passes(20_063_596);
}

/// A transaction replaces a record of a third site. The responder has the transaction, but knows
/// the replaced record only as a pending removal.
#[test]
fn a_small_key_loses_a_pending_removal_in_the_step_that_brings_its_replacement() {
    passes(21_014_898);
}

/// A node requests a sync, and then frees a record whose grant it has never had. The response
/// brings the grant, but not the record.
#[test]
fn a_late_grant_from_a_sync_waits_for_the_records_of_its_lease() {
    passes(20_081_546);
}

/// A reset arrives after the last increment of its shard, and a node stays down. The two siblings
/// never become stable, and the total needs both.
#[test]
fn a_reset_beside_a_later_increment_is_no_garbage() {
    passes(17_040_972);
}

/// A process with a wrong clock refuses a node, and ends. Later the clock of that node jumps by
/// about as much.
#[test]
fn two_clocks_that_are_wrong_one_after_the_other_form_no_majority() {
    passes(23_002_567);
}

/// A node repeats the TTL record of another node's update, and then evicts the key.
#[test]
fn an_eviction_ends_a_ttl_update_that_it_has_seen_as_a_repetition() {
    passes(23_045_056);
}

/// A type conflict has made a collection of five elements large on the responder of a sync.
#[test]
fn a_leaf_with_a_few_rows_takes_no_more_memory_than_its_estimate() {
    passes(24_146_508);
}

/// Only one node has the last increment of a crashed process, beyond a gap. The restarted process
/// leads, and must not free the reset of that counter shard.
#[test]
fn a_reset_outlasts_an_increment_that_no_report_names() {
    passes(24_507_192);
}

/// A sync brings a lease that has timed out, and a write frees the lease in the same step.
#[test]
fn a_write_may_free_a_lease_in_the_step_in_which_a_sync_has_brought_it() {
    passes(24_709_418);
}

/// A tick finds a node down, and a write under memory pressure frees that node's hidden records
/// before the tick ends.
#[test]
fn a_write_may_free_hidden_records_in_the_step_in_which_their_owner_goes_down() {
    passes(25_303_398);
}

/// An operator has chosen the leader's side. The leader applies ops of the other side's leader
/// while it is still overriding that side, and a third node gets the leader's next op first.
#[test]
fn a_leader_names_the_ops_that_it_has_applied_while_overriding_another_side() {
    passes(25_320_235);
}

/// Two nodes repeat a TTL record, and a resolution keeps one of the two equal versions. An eviction
/// deletes that version, after its node has seen the other.
#[test]
fn an_eviction_ends_the_equal_ttl_updates_that_its_node_has_seen() {
    passes(25_409_044);
}

/// The node is over its limit even without a range tombstone that the sync removes at its end.
#[test]
fn a_node_over_its_limit_may_use_the_memory_of_a_dropped_range_tombstone() {
    passes(24_712_004);
}

/// A node frees a lease, gets one of its records back, and frees that record without the grant. It
/// then takes the grant of another lease for a late one, and reclaims it on arrival.
#[test]
fn a_record_of_a_forgotten_lease_makes_older_grants_count_as_late() {
    passes(24_722_662);
}

/// A long call increments a key before its deadline, and is committed after a client has begun to
/// watch the expired key.
#[test]
fn a_late_commit_does_not_change_an_expired_key_under_watch() {
    passes(24_800_964);
}

/// During a partition, one side overwrites all elements of an old sorted set, and then gives the
/// set its first TTL. The other side sets a longer TTL, and so needs the expired elements.
#[test]
fn a_key_keeps_its_age_when_all_its_elements_are_overwritten() {
    passes(25_468_536);
}

/// A sync replaces a tombstone by a value, on a node that is over its limit. The value takes the
/// memory of the tombstone, so the simulator must count that memory.
#[test]
fn a_value_may_take_the_memory_of_a_tombstone() {
    passes(25_484_301);
}

/// A dead node knows a set whose elements were all overwritten before it got its first TTL. So the
/// garbage of that set may stay beyond the budget.
#[test]
fn the_garbage_of_an_overwritten_key_may_wait_for_a_node_that_knows_the_key() {
    passes(25_621_656);
}

/// A node is cut off, and renews a lease. A third node forwards an old report of that node, which
/// so seems to be back for a moment. The records that are kept for it must stay.
#[test]
fn an_old_report_of_an_absent_node_frees_no_record_of_its_lease() {
    passes(25_634_438);
}

/// One of two clocks is corrected, and then the other clock makes the same jump. The nodes must not
/// take the outdated reading and the new one for a majority.
#[test]
fn a_corrected_clock_forms_no_majority_with_a_clock_that_jumps_next() {
    passes(25_803_722);
}
