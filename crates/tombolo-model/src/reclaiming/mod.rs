//! A separate model of rule "Expired collections".
//!
//! Suppose that a set expires on node A, while node B has concurrently received `PERSIST`. A wants
//! to free the elements, but a delete would also remove them on B. So A *reclaims* them: it frees
//! them locally, and remembers their dots, so that a sync from B can restore them. A TTL record
//! *covers* a reclaimed element if it keeps that element alive.
//!
//! Two or three nodes store one collection, and share one clock. A sync is one step. Any node may
//! free expired records at any time, as if it had no garbage budget and had forgotten all other
//! nodes. Only the delete of another node's TTL record of an emptied collection waits for all
//! nodes.
//!
//! Not modelled are: forgetting reclaimed dots, clock drift, interrupted syncs, the resolution of
//! siblings, and the TTL record that the writer of a new element repeats during a partition.
//!
//! The promises to the user are listed in [`Violation`], and their exceptions in [`Exemption`].
//! From every state, all pairs sync until nothing changes, in two orders. The result is a state of
//! the search too, whatever the order.

pub mod configurations;
mod exemptions;
mod promises;
mod rule;
mod state;

use std::collections::VecDeque;
use std::hash::BuildHasher;

use foldhash::HashSet;
use foldhash::fast::FixedState;

pub use exemptions::Exemption;
pub use promises::Violation;
use state::State;
pub use state::Step;

/// A wrong variant of rule "Expired collections", which the search must refute.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Variant {
    /// Expired records are freed by a plain delete.
    FreeingDeletes,
    /// The TTL record of a persisted collection is deleted, although the collection has elements.
    PersistedTtlRecordDeleted,
    /// A TTL record covers an element regardless of the collection's creation time, even if the
    /// other node has seen the record.
    AnyTtlRecordCovers,
    /// A TTL record covers elements although it is dead on the other node.
    DeadTtlRecordCovers,
    /// A TTL record covers elements after its deadline.
    ExpiredTtlRecordCovers,
    /// An expired TTL record is reclaimed although it has siblings.
    SiblingTtlRecordsReclaimed,
    /// A TTL record inherits its creation time, even if its writer holds an older element.
    CreationTimeOnlyInherited,
    /// The reclaim of a dot that has not arrived is ignored.
    EarlyReclaimIgnored,
    /// Another node's TTL record of an emptied collection is deleted before the peers have
    /// confirmed.
    ConfirmationNotAwaited,
    /// Another node's TTL record of an emptied collection is deleted while a sync is offered.
    OfferNotAwaited,
    /// A node without reclaimed dots ignores the offer of a sync.
    OfferIgnored,
    /// A TTL record also inherits the creation times of the siblings that have lost.
    CreationTimeOfLoserInherited,
    /// A node without reclaimed dots deletes another node's TTL record at once.
    OnlyReclaimersAwait,
    /// A node does not request a second sync for the elements that it has refused.
    RefusalIsFinal,
    /// A node does not ask the others for elements that a sync has brought as reclaimed.
    AdoptionIsFinal,
    /// A chunk removes the siblings permanently that the responder has only reclaimed.
    ChunkKillsReclaimed,
    /// The winner among expired TTL records is deleted with the losers.
    WinnerDeleted,
    /// A node applies the reclaim of a TTL record, although it stores a concurrent one that would
    /// then win.
    WinnerGoesFirst,
}

/// The limits of one search.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Number of nodes, two or three.
    pub nodes: usize,
    /// Number of nodes that have clients.
    pub writers: usize,
    /// Number of element names.
    pub names: u8,
    /// Number of possible deadlines.
    pub ticks: u8,
    /// Number of client commands.
    pub commands: u8,
    /// Number of ops that garbage collection may write. `None` means syncs only, and garbage
    /// collection without a limit.
    pub gc_ops: Option<u8>,
    /// The steps that lead to the first state.
    pub prelude: &'static [Step],
    /// The wrong variants that are active.
    pub wrong: &'static [Variant],
    /// An exemption that does not count, so that the search finds its trace.
    pub denied: Option<Exemption>,
}

impl Limits {
    fn allows(&self, exemption: Exemption) -> bool {
        self.denied != Some(exemption)
    }
}

/// Result of a search.
#[derive(Debug)]
pub struct Outcome {
    /// Number of distinct states.
    pub states: usize,
    /// The shortest path to a state from which syncs lead to a violation. The search ends there.
    pub counterexample: Option<(Vec<Step>, Violation)>,
}

/// Explores all states within the limits, breadth first. It remembers states by a 64-bit hash.
#[must_use]
pub fn explore(limits: &Limits) -> Outcome {
    let orders = promises::orders(limits.nodes);
    let start =
        limits.prelude.iter().fold(State::default(), |state, step| state.after(*step, limits));
    let mut visited = HashSet::default();
    // For each state but the first: the index of its predecessor, and the step from there.
    let mut ways: Vec<(Option<usize>, Step)> = Vec::new();
    let mut queue = VecDeque::from([(start, None)]);
    while let Some((state, way)) = queue.pop_front() {
        if let Err(violation) = orders.iter().try_for_each(|pairs| state.check(pairs, limits)) {
            let back = std::iter::successors(way, |way: &usize| ways[*way].0);
            let mut steps: Vec<Step> = back.map(|way| ways[way].1).collect();
            steps.extend(limits.prelude.iter().rev());
            steps.reverse();
            return Outcome { states: visited.len(), counterexample: Some((steps, violation)) };
        }
        for step in state.steps(limits) {
            let next = state.after(step, limits);
            if visited.insert(FixedState::default().hash_one(&next)) {
                queue.push_back((next, Some(ways.len())));
                ways.push((way, step));
            }
        }
    }
    Outcome { states: visited.len(), counterexample: None }
}
