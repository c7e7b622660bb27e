//! Altering a table while the cluster runs.

use super::{Effect, Node, Notice, Tables};
use crate::declaration::{Declaration, Epochs};
use crate::error::AlterError;
use crate::id::TableId;
use alloc::vec::Vec;

impl<T: Tables> Node<T> {
    /// Alters a table on this node, and announces the change to the cluster. A node's writes belong
    /// to the new epoch once the node has learned of the alteration. Earlier events follow the old
    /// rules, wherever and whenever they arrive. Islands that alter one table differently agree
    /// when they meet.
    ///
    /// # Errors
    ///
    /// If there is no such table, or the alteration is not allowed.
    pub fn alter(
        &mut self,
        name: &str,
        declaration: Declaration,
    ) -> Result<Vec<Effect>, AlterError> {
        let id = self.id_of(name);
        let known = self.tables.get(&id).filter(|known| known.name == name);
        let Some(known) = known else { return Err(AlterError::Unknown(name.into())) };
        declaration.check()?;
        let ours = known.declaration.kind;
        let wanted = declaration.kind;
        if ours != wanted {
            return Err(AlterError::Kind { table: name.into(), ours, wanted });
        }
        let ours = known.declaration.fragments;
        let wanted = declaration.fragments;
        if ours != wanted {
            return Err(AlterError::Fragments { table: name.into(), ours, wanted });
        }
        if known.declaration.policy.per() != declaration.policy.per() {
            return Err(AlterError::Per(name.into()));
        }
        if known.declaration != declaration {
            let epochs = known.epochs.after(&known.declaration);
            let epochs = epochs.ok_or_else(|| AlterError::TooOften(name.into()))?;
            self.adopt(id, &declaration, &epochs);
        }
        Ok(core::mem::take(&mut self.effects))
    }

    /// Gives a table a new declaration, in all its fragments. Every peer is informed before the
    /// first write of the new epoch. That includes the peer that sent the declaration, which must
    /// learn that both nodes now agree.
    pub(super) fn adopt(&mut self, id: TableId, declaration: &Declaration, epochs: &Epochs) {
        self.wake(id);
        for table in self.fragments(id).iter().copied() {
            let Some(state) = self.tables.get_mut(&table) else { continue };
            state.declaration.clone_from(declaration);
            state.epochs.clone_from(epochs);
            for to in self.links.keys() {
                self.effects.push(Effect::Send { to: *to, message: state.declare() });
            }
            let first = state.fragment == 0;
            let declaration = declaration.clone();
            let epochs = epochs.clone();
            let altered = Notice::Altered { table, declaration: declaration.clone() };
            // Adopt after sending the declaration: a peer must know an epoch before it gets an op
            // of that epoch.
            self.effects.push(Effect::Adopt { table, declaration, epochs });
            if first {
                self.effects.push(Effect::Notice(altered));
            }
            self.show_owners(table);
        }
    }
}
