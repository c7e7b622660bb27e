//! Wall clocks that are wrong at the start, jump while the nodes run, or are corrected.

use crate::scenario;

#[test]
fn a_clock_that_jumps_ends_no_record_and_holds_up_no_writer() {
    for jump in ["5000", "-5000"] {
        let script = format!(
            "start all
             link all
             wait 100
             put 0 session here 1000
             wait 40
             wrong-clock 2 {jump}
             wait 100
             finds-clock-wrong 0 2
             finds-clock-wrong 1 2
             finds-clock-wrong 2 2
             fails finds-clock-wrong 2 0
             expect 0 session here
             expect 2 session here
             put 0 a one
             put 2 b two 500
             wait 20
             acked 0
             acked 2
             expect 1 b two
             put 1 a newer
             wait 20
             expect 2 a newer
             wrong-clock 2 0
             wait 100
             fails finds-clock-wrong 0 2
             put 2 a newest
             wait 20
             acked 2
             expect 0 a newest
             wait 1000
             expect 0 session -
             settle"
        );
        scenario(3, &script);
    }
}

#[test]
fn a_node_that_is_cut_off_keeps_the_time_when_its_clock_jumps() {
    scenario(
        3,
        "start all
         link all
         wait 100
         put 0 session here 2000
         put 0 a old
         wait 40
         cut 0 2
         cut 1 2
         wait 40
         wrong-clock 2 5000
         wait 40
         put 2 a faulty         # would win over all that is written for five seconds
         wait 40
         put 0 a later
         expect 2 session here
         heal 0 2
         heal 1 2
         wait 200
         expect 2 a later
         expect 0 session here
         settle",
    );
}

#[test]
fn a_node_that_starts_with_a_wrong_clock_is_refused_until_it_is_set_right() {
    scenario(
        2,
        "start 0
         wait 60
         put 0 session here 3000
         wrong-clock 1 5000
         start 1
         dial 1 0
         wait 200
         links 1 0
         wrong-clock 1 0
         wait 20
         dial 1 0
         wait 200
         links 1 1
         expect 1 session here
         settle",
    );
}

#[test]
fn a_lone_node_with_a_wrong_clock_keeps_others_out_only_until_they_outnumber_it() {
    scenario(
        3,
        "wrong-clock 2 5000
         start 2
         wait 60
         put 2 a faulty
         start 0
         dial 2 0
         wait 100
         links 2 0
         start 1
         dial 2 0
         dial 2 1
         wait 100
         finds-clock-wrong 2 2
         dial 2 0
         dial 2 1
         wait 200
         links 2 2
         expect 0 a faulty
         expect 1 a faulty
         settle",
    );
}

#[test]
fn clocks_that_are_all_set_are_followed() {
    scenario(
        3,
        "start all
         link all
         wait 100
         put 0 short here 2000
         put 0 long here 9000
         wrong-clock 0 5000
         wait 20
         wrong-clock 1 5000
         wait 20
         wrong-clock 2 5000
         wait 100
         fails finds-clock-wrong 0 1
         expect 0 short -
         expect 1 long here
         put 1 a one
         wait 20
         wrong-clock 0 0
         wrong-clock 1 0
         wrong-clock 2 0
         wait 100
         put 2 a two            # timestamps go on growing
         wait 20
         acked 2
         expect 0 a two
         settle",
    );
}

#[test]
fn a_clock_that_jumps_finds_no_majority_with_the_earlier_error_of_a_lost_peer() {
    scenario(
        2,
        "start all
         link all
         wait 60
         put 0 a kept 1000
         wrong-clock 1 2000
         wait 100
         cut 0 1
         unlink 0 1
         wrong-clock 1 0
         wrong-clock 0 2000
         wait 100
         expect 0 a kept",
    );
}
