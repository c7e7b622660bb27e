//! Exhaustive breadth-first search with several threads, layer by layer.
//!
//! Of each state only a 64-bit hash is kept, with the hash of its predecessor; complete states
//! exist only in the current layer. Two states with equal hashes would hide one of them. For 50
//! million states, the probability of any such collision is below one in ten thousand. Because of
//! the layers, the first violation found is one with the fewest steps.

use std::hash::BuildHasher;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use foldhash::HashMap;
use foldhash::fast::FixedState;

use crate::action::Action;
use crate::bounds::Bounds;
use crate::invariants::Violation;
use crate::state::State;

/// Result of an exploration.
#[derive(Debug)]
pub struct Outcome {
    /// Number of distinct states.
    pub states: usize,
    /// Number of transitions between the states.
    pub transitions: u64,
    /// Distance of the farthest state from the start, in steps.
    pub depth: usize,
    /// Duration of the search, in seconds.
    pub seconds: f64,
    /// The shortest path to a violation, if there is one. The search ends there.
    pub counterexample: Option<Counterexample>,
}

/// A path to a violated invariant.
#[derive(Debug)]
pub struct Counterexample {
    /// The steps from the start.
    pub actions: Vec<Action>,
    /// The invariant that the last step violated.
    pub violation: Violation,
}

/// Explores all states within the bounds, up to the first violation.
#[must_use]
pub fn explore(bounds: &Bounds, threads: usize) -> Outcome {
    let started = Instant::now();
    let start = State::start(bounds);
    let search = Search::new(bounds);
    // 0 marks the start, which has no predecessor.
    search.remember(fingerprint(&start), 0);
    let mut layer = vec![vec![start]];
    let mut depth = 0;
    let mut broken = None;
    while broken.is_none() {
        let (next, found) = search.expand(layer, threads);
        broken = found;
        if next.is_empty() {
            break;
        }
        layer = next;
        depth += 1;
    }
    Outcome {
        states: search
            .visited
            .iter()
            .map(|shard| shard.lock().expect("no thread failed").len())
            .sum(),
        transitions: search.transitions.load(Ordering::Relaxed),
        depth,
        seconds: started.elapsed().as_secs_f64(),
        counterexample: broken.map(|broken| search.retrace(&broken)),
    }
}

/// The step that violated an invariant.
struct FailedStep {
    from: u64,
    action: Action,
    violation: Violation,
}

/// Number of shards of the set of known states, enough that two threads rarely need the same shard.
const SHARDS: usize = 64;
/// Number of states that a thread takes at a time.
const BATCH: usize = 256;

/// The states at one distance from the start. Stored in batches, so that growing copies nothing
/// large.
type Layer = Vec<Vec<State>>;

fn add(layer: &mut Layer, state: State) {
    match layer.last_mut() {
        Some(batch) if batch.len() < BATCH => batch.push(state),
        _ => {
            let mut batch = Vec::with_capacity(BATCH);
            batch.push(state);
            layer.push(batch);
        }
    }
}

struct Search<'a> {
    bounds: &'a Bounds,
    /// Maps the hash of each known state to the hash of its predecessor.
    visited: Vec<Mutex<HashMap<u64, u64>>>,
    transitions: AtomicU64,
}

impl<'a> Search<'a> {
    fn new(bounds: &'a Bounds) -> Self {
        let visited = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { bounds, visited, transitions: AtomicU64::new(0) }
    }

    /// Records a state by its hash. Returns true if it is new.
    fn remember(&self, hash: u64, from: u64) -> bool {
        let mut shard = self.visited[hash as usize % SHARDS].lock().expect("no thread failed");
        let before = shard.len();
        shard.entry(hash).or_insert(from);
        shard.len() > before
    }

    fn expand(&self, layer: Layer, threads: usize) -> (Layer, Option<FailedStep>) {
        let layer = Mutex::new(layer);
        let work = || self.expand_batches(&layer);
        let parts: Vec<_> = thread::scope(|scope| {
            let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
            workers.into_iter().map(|worker| worker.join().expect("no thread failed")).collect()
        });
        let mut next = Layer::new();
        let mut broken = Vec::new();
        for (batches, found) in parts {
            next.extend(batches);
            broken.extend(found);
        }
        // All violations of one layer have the same number of steps, so any of them will do.
        (next, broken.into_iter().next())
    }

    /// Expands batches until none is left. Each is freed as soon as it is expanded, to save memory.
    fn expand_batches(&self, layer: &Mutex<Layer>) -> (Layer, Option<FailedStep>) {
        let mut next = Layer::new();
        let mut broken = None;
        loop {
            // The lock is held only to take a batch, not while its states are expanded.
            let batch = layer.lock().expect("no thread failed").pop();
            let Some(batch) = batch else { return (next, broken) };
            for state in &batch {
                let found = self.expand_state(state, &mut next);
                broken = broken.or(found);
            }
        }
    }

    fn expand_state(&self, state: &State, next: &mut Layer) -> Option<FailedStep> {
        let from = fingerprint(state);
        let actions = state.actions(self.bounds);
        // Update the counter once per state, because all threads contend for it.
        self.transitions.fetch_add(actions.len() as u64, Ordering::Relaxed);
        let mut broken = None;
        for action in actions {
            let after = state.after(action, self.bounds);
            // Check every step, even one that leads to a known state: the step itself may be
            // invalid.
            let mut checked = state.check_step(&after, &self.bounds.rules);
            if self.remember(fingerprint(&after), from) {
                checked = checked.and_then(|()| after.check(self.bounds));
                add(next, after);
            }
            if let (Err(violation), None) = (checked, &broken) {
                broken = Some(FailedStep { from, action, violation });
            }
        }
        broken
    }

    /// Reconstructs the steps to a violation. The hashes give the path back to the start; going
    /// forward, each step is found by trying all actions.
    fn retrace(&self, broken: &FailedStep) -> Counterexample {
        let mut way = vec![broken.from];
        while let Some(from) = self.before(way[way.len() - 1]) {
            way.push(from);
        }
        let mut state = State::start(self.bounds);
        let mut actions = Vec::new();
        // Skip the first hash, which belongs to the start state.
        for hash in way.into_iter().rev().skip(1) {
            let mut possible = state.actions(self.bounds).into_iter();
            let leads_on =
                |action: &Action| fingerprint(&state.after(*action, self.bounds)) == hash;
            let action = possible.find(leads_on).expect("a step led from one state to the next");
            state = state.after(action, self.bounds);
            actions.push(action);
        }
        actions.push(broken.action);
        Counterexample { actions, violation: broken.violation }
    }

    fn before(&self, hash: u64) -> Option<u64> {
        let shard = self.visited[hash as usize % SHARDS].lock().expect("no thread failed");
        shard.get(&hash).copied().filter(|from| *from != 0)
    }
}

/// Hashes a state with a fixed seed, so that every run prints the same trace.
fn fingerprint(state: &State) -> u64 {
    // The seed is the text `tombolo` in ASCII. Any other seed would do.
    FixedState::with_seed(0x746f_6d62_6f6c_6f00).hash_one(state)
}
