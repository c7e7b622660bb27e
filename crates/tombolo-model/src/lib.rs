//! An exhaustive model of Tombolo's replication rules.
//!
//! The simulator runs the real core through random faults. This crate is a second opinion that
//! shares no code with the core: it was written from the text of the rules alone, and explores
//! **every** order of events within small limits. So a misreading of the rules in the core is not
//! repeated here, and a gap in the rules shows as a trace of a few steps.
//!
//! The rule "Expired collections" has a small model of its own, [`reclaiming`]. The rest of this
//! page is not about it.
//!
//! # Scope
//!
//! A configuration has two or three nodes, one or two keys, and up to four operations. Each link
//! has a queue in both directions. Each process has:
//!
//! - `seen`, its version vector;
//! - the *live* dots, which are the versions that it stores;
//! - the *pending removals*, which are dots that were replaced before they
//!   arrived;
//! - the ops that it has applied beyond a gap: one interval per link, dropped with the link.
//!
//! Any step may happen between any two others: a write, the arrival of a message, one key of a
//! sync, its end, its completion, an interrupted sync, an overflow of a queue, a link that breaks
//! or returns, a crash, a restart with empty memory as a new incarnation, a *report* (gossip of a
//! version vector), a dropped tombstone, and a conflict resolved by any node that considers itself
//! the leader. In tables where the last writer wins, a clock may run ahead of all others.
//!
//! # Invariants
//!
//! In every state, for each process and all writes that it ever acknowledged:
//!
//! - **A**, no zombie: it stores no value that one of these writes has replaced.
//! - **B**, no loss: it stores each of these values, unless the value was replaced or deleted.
//! - Under last-writer-wins, it stores no value that is older than a version that it has applied.
//! - With hidden owners, it stores no entry of a superseded incarnation.
//!
//! In every step: removed dots stay removed, `seen` never shrinks, and no siblings are resolved
//! where the writer of one had seen the other.
//!
//! **C**, convergence: in each state without pending messages, everything is linked and synced in a
//! fixed order, after which all processes must be equal. This covers the other states, too:
//! delivering their messages uses up no budget, so that the resulting state is explored as well.
//!
//! The model does **not** check that readers never see an old value beside its successor during a
//! sync, because that does not hold exactly. A value stays until the end of the sync if the
//! responder has not seen it, or if it arrives from a third node after the chunk.
//!
//! # Not modelled
//!
//! - Expiry, atomic operations, checksums that shorten a sync, forgotten nodes, two running
//!   processes of one name.
//! - A link that is up at one end and down at the other. An overflow followed by a break has the
//!   same effect.
//! - Delayed reports. A delayed report allows no state that a prompt one does not; see `report` in
//!   `rules.rs`.
//! - Acknowledgements as messages. Everything that a process ever applied counts as acknowledged.
//! - Time. The model says nothing about how soon anything happens.
//!
//! # Why not an existing model checker
//!
//! `stateright` brings the dependencies of its web explorer, and allocates a state per step. The
//! part needed here is a breadth-first search that remembers parents by hash: one short file,
//! spread over two threads, without new dependencies.
//!
//! # Wrong variants
//!
//! A checker that finds nothing proves little unless it can find something. [`bounds::Variant`]
//! lists wrong variants of the rules that once seemed right, two of them from the original text.
//! The tests require that each variant is refuted, and
//! `cargo run --release -p tombolo-model traces` prints how.

pub mod action;
mod actions;
pub mod bounds;
pub mod configurations;
pub mod dots;
pub mod invariants;
pub mod reclaiming;
mod rules;
pub mod search;
mod settle;
pub mod state;
mod sync;
pub mod trace;
