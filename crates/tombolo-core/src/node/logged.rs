//! The names that strict tables have, and the peers' declarations that have given way to them.

use crate::declaration::{Epochs, TableConfig};
use crate::id::Incarnation;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// The latest declaration of each table, by its linked peer and its full name.
type SetAside = BTreeMap<(Incarnation, String), (TableConfig, Epochs)>;

/// The node machine's knowledge of the log (rule 17).
#[derive(Default, Debug)]
pub(super) struct Logged {
    names: BTreeSet<String>,
    set_aside: SetAside,
}

impl Logged {
    pub(super) fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Replaces the names, and returns the new ones.
    pub(super) fn set_names(&mut self, names: BTreeSet<String>) -> Vec<String> {
        let new = names.difference(&self.names).cloned().collect();
        self.names = names;
        new
    }

    /// Keeps a declaration until the names change. A peer sends it only once on a link.
    pub(super) fn set_aside(
        &mut self,
        peer: Incarnation,
        name: &str,
        declaration: &TableConfig,
        epochs: &Epochs,
    ) {
        self.set_aside.insert((peer, name.into()), (declaration.clone(), epochs.clone()));
    }

    pub(super) fn take_set_aside(&mut self) -> SetAside {
        core::mem::take(&mut self.set_aside)
    }

    /// Forgets the declarations of a peer whose link is gone.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.set_aside.retain(|(from, _), _| *from != peer);
    }
}
