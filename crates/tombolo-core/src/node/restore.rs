//! Restoring tables from snapshots after a restart.

use super::tables::TableState;
use super::{Effect, Node, Tables};
use crate::declaration::{Declaration, DeclarationError, Epochs};
use crate::error::{DeclarationMismatch, DeclareError};
use crate::fragment;
use crate::id::{Incarnation, TableId};
use crate::members::Member;
use crate::message::{Dropped, Message};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::vec::Vec;

impl<T: Tables> Node<T> {
    /// Creates a table as an earlier process had it. Its snapshot must be [replayed] before the
    /// node handles any event. The table syncs only the difference from each peer, and opens for
    /// writes after the first sync, or when no peer is found (rule 1).
    ///
    /// `members` are the members that the earlier process knew, itself included. They are treated
    /// like a peer's gossip: processes that have been replaced since are superseded, and stability
    /// waits for the others.
    ///
    /// [replayed]: crate::Table::replay
    pub fn restore(
        &mut self,
        now: Millis,
        name: &str,
        declaration: Declaration,
        epochs: Epochs,
        members: &[Member],
    ) -> Result<(TableId, Vec<Effect>), DeclareError> {
        declaration.check()?;
        let (base, generation, fragment) = fragment::split(name);
        if fragment >= declaration.fragments {
            let of = declaration.fragments;
            return Err(DeclarationError::NoFragment { fragment, of }.into());
        }
        if generation < self.generation(base) {
            return Err(DeclareError::Dropped(base.into()));
        }
        self.learn_drop(None, Dropped { name: base.into(), generations: generation });
        let id = TableId::of(name);
        if let Some(known) = self.tables.get(&id) {
            // The snapshot of another fragment already created the whole table, perhaps with an
            // older declaration.
            if known.declaration.can_become(&declaration) {
                if epochs.outlasts(&declaration, &known.epochs, &known.declaration) {
                    self.adopt(self.id_of(base), &declaration, &epochs);
                }
                return Ok((id, core::mem::take(&mut self.effects)));
            }
            let mismatch = DeclarationMismatch {
                table: known.name.clone(),
                peer: self.settings.id.name.clone(),
                ours: declaration,
                theirs: known.declaration.clone(),
            };
            return Err(DeclareError::Mismatch(Box::new(mismatch)));
        }
        // Learn the members first: a table that hides refuses records of superseded processes.
        self.learn(now, Incarnation::NOBODY, members);
        self.add_table(now, base, &declaration, &epochs);
        for id in self.fragments(id).iter() {
            if let Some(state) = self.tables.get_mut(id) {
                // The snapshot replaces the first filling.
                state.filled = true;
                state.epochs.settle();
            }
        }
        Ok((id, core::mem::take(&mut self.effects)))
    }

    /// The `Declare` message of a table, with its current and earlier declarations.
    pub fn declared(&self, id: TableId) -> Option<Message> {
        self.tables.get(&id).map(TableState::declare)
    }
}
