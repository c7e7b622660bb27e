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
