//! Checks that rule "Expired collections" keeps its promises within small limits, and that every
//! wrong variant is refuted.

use tombolo_model::reclaiming::{configurations, explore};

#[test]
fn reclaiming_keeps_its_promises_in_every_state() {
    for limits in configurations::SMALL {
        let outcome = explore(limits);
        assert_eq!(outcome.counterexample, None, "{limits:?}");
        assert!(outcome.states > 100, "{limits:?}: nothing was explored");
        println!("{limits:?}: {} states", outcome.states);
    }
}

#[test]
fn each_wrong_variant_of_reclaiming_is_refuted() {
    for limits in configurations::WRONG {
        let variants = limits.wrong;
        let found = explore(limits).counterexample.unwrap_or_else(|| panic!("{variants:?} passed"));
        println!("{variants:?}: {found:?}");
    }
}

#[test]
fn each_exemption_of_reclaiming_is_needed() {
    for limits in configurations::WITHOUT_AN_EXEMPTION {
        let exemption = limits.denied;
        let found = explore(limits)
            .counterexample
            .unwrap_or_else(|| panic!("{exemption:?} is never needed"));
        println!("{exemption:?}: {found:?}");
    }
}
