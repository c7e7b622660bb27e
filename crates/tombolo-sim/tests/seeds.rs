//! A few random schedules in every test run, which is not optimised. `cargo xtask simulate` plays
//! thousands.

use tombolo_sim::run_seed;

#[test]
fn the_invariants_hold_in_the_first_schedules() {
    for seed in 1..40 {
        if let Some(failure) = run_seed(seed, 600, false).failure {
            panic!("seed {seed}: {}", failure.violation);
        }
    }
}

#[test]
fn a_seed_plays_the_same_schedule_twice() {
    let played = |_| format!("{:?}", run_seed(7, 600, false).counts);
    assert_eq!(played(1), played(2));
}

/// Each of these needs a rare case of the rules that an oracle once lacked.
#[test]
fn the_oracles_allow_what_the_rules_do() {
    let rare = [
        (300_008_875, "an outcome keeps a write, and deletes only outcomes"),
        (300_011_285, "a sibling expires just before the time of a renewal"),
        (300_023_676, "a delay alone makes a table catch up"),
        (57_368_874_185_756, "a key expires while a script runs, and makes room for its commit"),
    ];
    for (seed, case) in rare {
        let failure = run_seed(seed, 600, false).failure;
        assert!(failure.is_none(), "{case}: {failure:?}");
    }
}
