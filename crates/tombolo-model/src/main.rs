//! Explores every configuration exhaustively and prints the result, then checks that each wrong
//! variant of the rules is refuted. The argument `traces` also prints the steps that refute each
//! variant. Any other argument selects the configurations whose names contain it. Those of
//! rule "Expired collections" are all named `reclaiming`.

use std::process::ExitCode;
use std::thread;

use tombolo_model::bounds::Bounds;
use tombolo_model::search::{Outcome, explore};
use tombolo_model::{configurations, reclaiming, trace};

fn main() -> ExitCode {
    let threads = thread::available_parallelism().map_or(1, usize::from).min(2);
    let (traces, words): (Vec<String>, Vec<String>) =
        std::env::args().skip(1).partition(|argument| argument == "traces");
    let with_traces = !traces.is_empty();
    let is_wanted = |bounds: &Bounds| words.iter().all(|word| bounds.name.contains(word.as_str()));
    let mut holds = true;
    for bounds in configurations::large().into_iter().filter(is_wanted) {
        let outcome = explore(&bounds, threads);
        println!("{}", line(&bounds, &outcome));
        if let Some(counterexample) = &outcome.counterexample {
            println!("{}", trace::print(counterexample, &bounds));
            holds = false;
        }
    }
    for bounds in configurations::wrong().into_iter().filter(is_wanted) {
        let outcome = explore(&bounds, threads);
        println!("{}", line(&bounds, &outcome));
        match &outcome.counterexample {
            Some(counterexample) if with_traces => {
                println!("{}", trace::print(counterexample, &bounds));
            }
            Some(_) => {}
            // A wrong variant that is not refuted shows that the search has a blind spot.
            None => holds = false,
        }
    }
    if words.iter().all(|word| "reclaiming".contains(word.as_str())) {
        holds &= reclaiming_holds(with_traces);
    }
    if holds { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns true if rule "Expired collections" keeps its promises, and each of its wrong variants is
/// refuted.
fn reclaiming_holds(with_traces: bool) -> bool {
    let mut holds = true;
    for limits in [reclaiming::configurations::LARGE, reclaiming::configurations::WRONG].concat() {
        let outcome = reclaiming::explore(&limits);
        let violation = outcome.counterexample.as_ref().map(|(_, violation)| violation);
        println!("reclaiming {limits:?}\n    states {}, violation: {violation:?}", outcome.states);
        let is_right = limits.wrong.is_empty();
        holds &= violation.is_none() == is_right;
        if let Some((steps, _)) = outcome.counterexample.filter(|_| with_traces || is_right) {
            println!("    {steps:?}");
        }
    }
    holds
}

fn line(bounds: &Bounds, outcome: &Outcome) -> String {
    let wrong = bounds.rules.wrong.map(|variant| format!(" {variant:?}"));
    let found = match &outcome.counterexample {
        None => "violations: 0".to_owned(),
        Some(counterexample) => format!("violated after {} steps", counterexample.actions.len()),
    };
    format!(
        "{}{}\n    {}\n    states {}, transitions {}, depth {}, {:.1} s, {found}",
        bounds.name,
        wrong.unwrap_or_default(),
        bounds.summary(),
        outcome.states,
        outcome.transitions,
        outcome.depth,
        outcome.seconds
    )
}
