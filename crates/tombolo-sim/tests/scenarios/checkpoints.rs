//! Syncs that are interrupted at each of their steps, in several ways.

use crate::scenario;

/// The steps at which a sync is interrupted (`tombolo_core::SyncStage`).
const STEPS: [&str; 5] = ["requested", "begun", "receiving", "ended", "removing"];

/// Plays the return of a node up to a step of its sync, and then the interruption `end`.
fn broken_off(at: &str, end: &str) {
    let script = format!(
        "config policy=newest
         start 0 1 2
         link all
         wait 60
         put 0 a old
         put 0 b gone
         put 0 c gone
         put 0 d gone
         wait 60
         cut 0 2
         cut 1 2
         wait 60
         put 1 a new
         put 1 e more
         put 0 f more
         del 0 b
         del 0 c
         del 1 d
         put 2 g exclusive
         wait 100
         heal 0 2
         link 2 0
         sync-until 2 0 {at}
         {end}
         wait 200
         settle
         expect 0 a new
         expect 0 b -
         expect 0 c -
         expect 0 e more
         expect 0 g exclusive"
    );
    scenario(3, &script);
}

#[test]
fn the_link_breaks_at_each_step() {
    STEPS.iter().for_each(|step| broken_off(step, "unlink 2 0"));
}

#[test]
fn one_end_finds_the_link_broken_at_each_step() {
    STEPS.iter().for_each(|step| broken_off(step, "close-end 0 2"));
    STEPS.iter().for_each(|step| broken_off(step, "close-end 2 0"));
}

#[test]
fn a_new_link_takes_the_place_of_the_old_at_each_step() {
    STEPS.iter().for_each(|step| broken_off(step, "link 2 0"));
}

#[test]
fn the_responder_dies_at_each_step() {
    // Node 1 also has all writes that node 0 had acknowledged.
    let end = "crash 0\n heal 1 2\n link 1 2\n wait 100\n restart 0\n link 0 1\n link 0 2";
    STEPS.iter().for_each(|step| broken_off(step, end));
}

#[test]
fn a_write_comes_between_at_each_step() {
    let end = "put 2 a concurrent\n put 0 a new";
    STEPS.iter().for_each(|step| broken_off(step, &format!("{end}\n drain\n put 1 a new")));
}

#[test]
fn the_requester_pauses_at_each_step() {
    let end = "pause 2\n put 0 a new\n wait 100\n unpause 2";
    STEPS.iter().for_each(|step| broken_off(step, end));
}

#[test]
fn the_requester_dies_at_each_step() {
    for step in STEPS {
        let script = format!(
            "config policy=newest
             start 0 1 2
             link all
             wait 60
             put 0 a one
             put 0 b gone
             put 0 c gone
             put 0 d gone
             wait 60
             cut 0 2
             cut 1 2
             wait 60
             del 0 b
             del 0 c
             del 1 d
             put 1 a two
             wait 100
             heal 0 2
             link 2 0
             sync-until 2 0 {step}
             crash 2
             heal 1 2
             restart 2
             link 2 0
             link 2 1
             wait 200
             settle
             expect 2 a two
             expect 2 d -"
        );
        scenario(3, &script);
    }
}
