//! Checks that the rules hold in every state within small limits, and that every wrong variant is
//! refuted.

use tombolo_model::bounds::{Bounds, Rules, Variant};
use tombolo_model::search::explore;
use tombolo_model::{configurations, trace};

const THREADS: usize = 2;

fn assert_holds(bounds: &Bounds) {
    let outcome = explore(bounds, THREADS);
    if let Some(counterexample) = outcome.counterexample {
        panic!("{}:\n{}", bounds.name, trace::print(&counterexample, bounds));
    }
    assert!(outcome.states > 100, "{}: nothing was explored", bounds.name);
    println!("{}: {} states, {:.1} s", bounds.name, outcome.states, outcome.seconds);
}

#[test]
fn the_rules_hold_in_every_state() {
    for bounds in configurations::small() {
        assert_holds(&bounds);
    }
}

#[test]
fn each_wrong_variant_is_refuted() {
    for bounds in configurations::wrong() {
        let outcome = explore(&bounds, THREADS);
        let variant = bounds.rules.wrong;
        let counterexample = outcome.counterexample.unwrap_or_else(|| panic!("{variant:?} passed"));
        let steps = counterexample.actions.len();
        println!("{variant:?}, {steps} steps:\n{}", trace::print(&counterexample, &bounds));
    }
}

/// Checks the same configurations with the right rules. Otherwise a violation could come from the
/// configuration rather than from the wrong variant.
///
/// One configuration is left out: it has ten million states. The binary explores it as "first
/// contact".
#[test]
fn the_right_rules_hold_where_a_wrong_variant_is_refuted() {
    let is_large = |bounds: &Bounds| bounds.rules.has(Variant::ReportsWithoutMembership);
    for bounds in configurations::wrong().into_iter().filter(|bounds| !is_large(bounds)) {
        let rules = Rules { wrong: None, ..bounds.rules };
        assert_holds(&Bounds { rules, ..bounds });
    }
}

#[test]
fn a_trace_names_the_steps_and_the_violation() {
    let bounds = configurations::wrong()
        .into_iter()
        .find(|bounds| bounds.rules.has(Variant::NoPendingRemovals))
        .expect("it is one of the wrong variants");
    let counterexample = explore(&bounds, THREADS).counterexample.expect("it is caught");
    let text = trace::print(&counterexample, &bounds);
    assert!(text.contains(" key 0: "), "{text}");
    assert!(text.contains("=> A, zombie"), "{text}");
}

/// Checks that states are counted once, whichever thread finds them first.
#[test]
fn the_number_of_threads_changes_nothing() {
    let bounds = configurations::small()[0];
    let one = explore(&bounds, 1);
    let two = explore(&bounds, 2);
    assert_eq!((one.states, one.transitions, one.depth), (two.states, two.transitions, two.depth));
}
