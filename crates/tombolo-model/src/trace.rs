//! Printing of counterexamples.

use std::fmt::Write as _;

use crate::action::Action;
use crate::bounds::Bounds;
use crate::search::Counterexample;
use crate::settle::settle;
use crate::state::{MAX_NODES, State};

/// Prints the steps one by one, each with the changes it made, and the violated invariant.
#[must_use]
pub fn print(counterexample: &Counterexample, bounds: &Bounds) -> String {
    let mut trace = Trace { text: String::new(), steps: 0, bounds };
    let mut state = State::empty(bounds);
    for action in bounds.prelude.iter().copied() {
        let next = state.after(action, bounds);
        trace.step(&state, action, &next);
        state = next;
    }
    // Continue from the state after the prelude, but with the budget of the exploration.
    state = State::start(bounds);
    let mut broken_before_heal = false;
    for action in counterexample.actions.iter().copied() {
        let next = state.after(action, bounds);
        trace.step(&state, action, &next);
        broken_before_heal = state.check_step(&next, &bounds.rules).is_err();
        state = next;
    }
    broken_before_heal |= state.check_nodes(&bounds.rules).is_err();
    // If no step broke an invariant, the violation appears only in the final heal.
    if !broken_before_heal {
        let _ = writeln!(trace.text, "     nothing more happens, everything links and syncs:");
        state = settle(state, bounds, |state, action| {
            trace.step(state, action, &state.after(action, bounds));
        });
    }
    trace.on_the_way(&state);
    let _ = writeln!(trace.text, "  => {}", state.explain(counterexample.violation));
    trace.text
}

struct Trace<'a> {
    text: String,
    steps: usize,
    bounds: &'a Bounds,
}

impl Trace<'_> {
    fn step(&mut self, state: &State, action: Action, next: &State) {
        self.steps += 1;
        let text = state.describe(action, self.bounds);
        let _ = writeln!(self.text, "{:>3}. {text}", self.steps);
        for node_index in 0..MAX_NODES {
            let line = replica(next, node_index, self.bounds);
            // A step changes one or two replicas, and only these are printed.
            if line != replica(state, node_index, self.bounds) {
                let _ = writeln!(self.text, "       {line}");
            }
        }
    }

    fn on_the_way(&mut self, state: &State) {
        for (from, queues) in state.queues.iter().enumerate() {
            for (to, queue) in queues.iter().enumerate().filter(|(_, queue)| !queue.is_empty()) {
                let from = state.name(from);
                let to = state.name(to);
                let messages: Vec<String> = queue.iter().map(ToString::to_string).collect();
                let messages = messages.join("; ");
                let _ = writeln!(self.text, "     on its way from {from} to {to}: {messages}");
            }
        }
    }
}

fn replica(state: &State, node_index: usize, bounds: &Bounds) -> String {
    let node = &state.nodes[node_index];
    let mut line = format!("{}: seen {} | live {}", state.name(node_index), node.seen, node.live);
    if !node.applied.is_empty() {
        let _ = write!(line, " | applied {}", node.applied);
    }
    if !node.pending_removals.is_empty() {
        let _ = write!(line, " | pending removals {}", node.pending_removals);
    }
    if bounds.rules.uses_stability() {
        let _ = write!(line, " | stable {}", state.stable(node_index, &bounds.rules));
    }
    line
}
