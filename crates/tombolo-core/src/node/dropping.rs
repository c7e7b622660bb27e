//! Dropping tables for good (rule 14).

use super::{Effect, Node, Notice, Tables};
use crate::error::DropError;
use crate::id::{Incarnation, TableId};
use crate::message::{Dropped, Message};
use alloc::vec;
use alloc::vec::Vec;

/// Highest generation number that a node accepts from a peer. The limit keeps a bogus number from
/// exhausting the range.
const LAST_GENERATION: u32 = u32::MAX / 2;

impl<T: Tables> Node<T> {
    /// Drops a table with all its records, and announces the drop to the cluster. A table that is
    /// created later with the same name is a new, empty table.
    ///
    /// # Errors
    ///
    /// [`DropError`], if there is no such table or too many names were dropped.
    pub fn drop_table(&mut self, name: &str) -> Result<Vec<Effect>, DropError> {
        let id = self.id_of(name);
        if self.tables.get(&id).is_none_or(|known| known.name != name) {
            return Err(DropError::Unknown(name.into()));
        }
        if !self.dropped.contains_key(name) && self.dropped.len() >= DropError::MOST {
            return Err(DropError::TooMany(name.into()));
        }
        let generations = self.generation(name) + 1;
        self.learn_drop(None, Dropped { name: name.into(), generations });
        Ok(core::mem::take(&mut self.effects))
    }

    /// The dropped tables, to be saved for the next process of this node.
    pub fn dropped(&self) -> Vec<Dropped> {
        let dropped = self.dropped.iter();
        dropped.map(|(name, count)| Dropped { name: name.clone(), generations: *count }).collect()
    }

    /// Restores the drops that an earlier process of this node saved with its snapshots.
    pub fn restore_dropped(&mut self, dropped: Vec<Dropped>) -> Vec<Effect> {
        self.on_dropped(None, dropped);
        core::mem::take(&mut self.effects)
    }

    pub(super) fn on_dropped(&mut self, from: Option<Incarnation>, dropped: Vec<Dropped>) {
        for dropped in dropped {
            self.learn_drop(from, dropped);
        }
    }

    /// Removes the generations that were dropped, and passes the news on: not every node is linked
    /// with the one that dropped the table.
    pub(super) fn learn_drop(&mut self, from: Option<Incarnation>, dropped: Dropped) {
        let Dropped { name, generations } = &dropped;
        // Ignore known drops and implausibly high generations: the next drop must still have a
        // number.
        if *generations <= self.generation(name) || *generations > LAST_GENERATION {
            return;
        }
        if !self.dropped.contains_key(name) && self.dropped.len() >= DropError::MOST {
            return;
        }
        let home = self.id_of(name);
        self.dropped.insert(name.clone(), *generations);
        for to in self.links.keys().filter(|to| Some(**to) != from) {
            let message = Message::Dropped(vec![dropped.clone()]);
            self.effects.push(Effect::Send { to: *to, message });
        }
        if self.tables.contains_key(&home) {
            self.remove_table(home);
            self.effects.push(Effect::Notice(Notice::Dropped { table: name.clone() }));
        }
    }

    /// Removes a table with all its fragments and their running syncs, and ends their requests.
    pub(super) fn remove_table(&mut self, home: TableId) {
        for id in self.fragments(home).iter() {
            if let Some(state) = self.tables.remove(id) {
                state.requests.end(&mut self.effects);
            }
            self.answering.retain(|(_, table)| table != id);
            self.finishing.retain(|(_, table)| table != id);
            self.host.remove(*id);
        }
    }

    /// The generation of the table `name`: the number of times that the name was dropped.
    pub fn generation(&self, name: &str) -> u32 {
        self.dropped.get(name).copied().unwrap_or(0)
    }

    /// The id of the first fragment of the table that users call `name`, if there is one.
    pub fn id_of(&self, name: &str) -> TableId {
        TableId::of_fragment(name, self.generation(name), 0)
    }
}
