//! The names that strict tables have, and the peers' declarations that have given way to them.

use crate::declaration::{ConfigHistory, TableConfig};
use crate::id::Incarnation;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// The latest declaration of each table, by its linked peer and its full name.
type PostponedConfigs = BTreeMap<(Incarnation, String), (TableConfig, ConfigHistory)>;

/// The node machine's knowledge of the log (rule 17).
#[derive(Default, Debug)]
pub(super) struct StrictNames {
    names: BTreeSet<String>,
    postponed: PostponedConfigs,
}

impl StrictNames {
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
    pub(super) fn postpone(
        &mut self,
        peer: Incarnation,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
    ) {
        self.postponed.insert((peer, name.into()), (config.clone(), history.clone()));
    }

    pub(super) fn take_postponed(&mut self) -> PostponedConfigs {
        core::mem::take(&mut self.postponed)
    }

    /// Forgets the declarations of a peer whose link is gone.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.postponed.retain(|(from, _), _| *from != peer);
    }
}
