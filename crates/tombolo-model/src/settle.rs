//! The final heal: links and syncs all nodes in a fixed order until nothing changes any more.

use crate::action::Action;
use crate::bounds::Bounds;
use crate::state::{MAX_NODES, PAIRS, RequesterState, State};

/// A final heal in progress, which takes the model's steps without the limits of the budget.
pub(crate) struct FinalHeal<'a, F> {
    state: State,
    bounds: &'a Bounds,
    watch: F,
}

/// Returns the state that the processes reach without further faults. Calls `watch` with every step
/// and the state before it.
pub(crate) fn settle(state: State, bounds: &Bounds, watch: impl FnMut(&State, Action)) -> State {
    let mut heal = FinalHeal { state, bounds, watch };
    heal.drain();
    heal.link_all();
    heal.drain();
    heal.sync_all();
    if bounds.rules.uses_stability() {
        heal.report_all();
        heal.sync_all();
    }
    heal.state
}

impl<F: FnMut(&State, Action)> FinalHeal<'_, F> {
    fn take(&mut self, action: Action) {
        (self.watch)(&self.state, action);
        self.state.apply(action, self.bounds);
    }

    fn link_all(&mut self) {
        for (pair, (one, other)) in PAIRS.into_iter().enumerate() {
            let up = |node_index: usize| self.state.nodes[node_index].process.is_some();
            if !self.state.linked[pair] && up(one) && up(other) {
                self.take(Action::Link { pair });
            }
        }
    }

    /// Syncs all pairs, in up to three rounds: a node may receive in one round what its peer needs
    /// in the next.
    fn sync_all(&mut self) {
        for _ in 0..3 {
            if self.state.differing().is_none() {
                return;
            }
            for (at, peer) in each_way() {
                if self.state.is_linked(at, peer) {
                    self.take(Action::RequestSync { at, peer });
                }
            }
            self.drain();
        }
    }

    /// Exchanges reports until all stable dots are known to be stable, and drops tombstones.
    fn report_all(&mut self) {
        for _ in 0..3 {
            for (from, to) in each_way() {
                if self.state.is_linked(from, to) {
                    self.take(Action::Report { from, to });
                }
            }
        }
        // Only tables in which the last writer wins have tombstones.
        for at in (0..MAX_NODES).filter(|_| self.bounds.rules.is_lww()) {
            for dot in self.state.droppable(at, &self.bounds.rules) {
                self.take(Action::DropTombstone { at, index: dot.index() as u8 });
            }
        }
    }

    fn drain(&mut self) {
        while let Some(action) = self.next() {
            self.take(action);
        }
    }

    /// The next step of a pending message or sync, if there is one.
    fn next(&self) -> Option<Action> {
        each_way().find_map(|(at, peer)| {
            let node = &self.state.nodes[at];
            if !self.state.queues[at][peer].is_empty() {
                return Some(Action::Deliver { from: at, to: peer });
            }
            if let RequesterState::Finishing(_) = node.syncs[peer] {
                return Some(Action::AdvanceSeen { at, from: peer });
            }
            node.scans[peer].map(|scan| match scan.keys_left {
                0 => Action::EndScan { at, requester: peer },
                keys => Action::Scan { at, requester: peer, key: keys.trailing_zeros() as u8 },
            })
        })
    }
}

fn each_way() -> impl Iterator<Item = (usize, usize)> {
    // Pairs of a node with itself are filtered out later, because they are never linked.
    (0..MAX_NODES).flat_map(|one| (0..MAX_NODES).map(move |other| (one, other)))
}
