//! The catalog: the tables of this node with their configs, and the names that were dropped.
//!
//! The driver owns the tables themselves, each behind its lock. The catalog reaches them through
//! the trait [`TableHost`].
//!
//! # Dropped tables
//!
//! Suppose that node A drops `carts` while node C is cut off. When C returns, it still announces
//! `carts`, and A must not create the table again. So every node remembers how often each name was
//! dropped, and the higher count wins (rule "Dropped tables"). That count is the table's
//! *generation*, and is part of its id.
//!
//! Invariant: the id of each table in the catalog is that of its name's current generation.
//!
//! # Configs
//!
//! A node *announces* a table by sending a peer the table's name and config. A config is *in use*,
//! or *settled*, once the table has opened under it on some node. A config in use wins over one
//! that is not.
//!
//! Strict tables are not in the catalog, because the Raft log owns them. [`StrictNames`] only keeps
//! other tables from taking their names.

use crate::config::{ConfigHistory, OwnerDown, TableConfig};
use crate::error::{MAX_DROPPED_NAMES, TableConfigMismatch};
use crate::id::{FIRST_STRICT_GENERATION, Incarnation, TableId, full_name};
use crate::liveness::Liveness;
use crate::membership::MembershipList;
use crate::message::{Dropped, Message};
use crate::roster::Roster;
use crate::store::Store;
use crate::sync::MemoryUse;
use crate::table::Table;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Index;

/// The highest generation (number of drops of a table name) that a node accepts from a peer.
/// Without a limit, a bogus number could leave no higher number for the next drop.
const LAST_GENERATION: u32 = FIRST_STRICT_GENERATION - 1;

/// A table in the catalog. Only the [`Catalog`] changes these fields.
#[derive(Debug)]
pub(super) struct CatalogEntry {
    pub(super) name: String,
    generation: u32,

    pub(super) config: TableConfig,
    pub(super) history: ConfigHistory,
    pub(super) created: Millis,
    /// True if the table was created after this node had joined its cluster. The initial sync of
    /// such a table does not make the node unready.
    pub(super) is_late: bool,
    pub(super) writable: bool,
    /// A copy of [`Table::is_paused`]. Readiness checks read it for all tables several times a
    /// second, which would be expensive if they had to lock each table.
    pub(super) is_paused: bool,
    /// The linked peers whose config is incompatible: neither config can be altered into the other.
    pub(super) mismatches: BTreeMap<Incarnation, Mismatch>,
}

/// The incompatible config of a peer.
#[derive(Clone, Debug)]
pub(super) struct Mismatch {
    pub(super) theirs: TableConfig,
    /// True if the peer's config is *in use*: the table has opened under it on some node. Otherwise
    /// the peer is about to switch to this node's config.
    pub(super) is_in_use: bool,
}

impl CatalogEntry {
    /// Returns true for a zonal table that was created after this node had joined. Such a table
    /// opens once it is synced within its site, so that its first client does not wait for other
    /// sites. The records of other sites arrive later, like all their writes (rule "Sites").
    pub(super) fn opens_in_its_site(&self) -> bool {
        self.is_late && self.config.is_zonal()
    }

    /// The message that tells a peer the name and the config of this table.
    pub(super) fn config_message(&self) -> Message {
        Message::TableConfig {
            name: full_name(&self.name, self.generation),
            config: self.config.clone(),
            history: self.history.clone(),
        }
    }

    /// Builds the error which says that the node `peer` has the config `theirs` for this table.
    pub(super) fn mismatch(&self, peer: &str, theirs: &TableConfig) -> TableConfigMismatch {
        TableConfigMismatch {
            table: self.name.clone(),
            peer: peer.into(),
            ours: self.config.clone(),
            theirs: theirs.clone(),
        }
    }
}

/// The tables of this node, and the host that owns their content.
pub(super) struct Catalog<T> {
    host: T,
    tables: BTreeMap<TableId, CatalogEntry>,
    /// The number of drops of each name that was ever dropped.
    dropped: BTreeMap<String, u32>,
    /// The other nodes that a write must reach to become stable, as last passed to the tables.
    awaited: BTreeSet<Incarnation>,
    /// The nodes that report a link to a node that has left, as the tables know them.
    linked_to_leaving: BTreeSet<Incarnation>,
    roster: Arc<Roster>,
    /// The highest session number of any sync that a removed table has requested. A table that
    /// never opened can be created again with the same id, while responses to its syncs are still
    /// in flight. So new tables number their syncs from here, and ignore those responses.
    last_removed_session: u64,
}

impl<T> Index<TableId> for Catalog<T> {
    type Output = CatalogEntry;

    fn index(&self, id: TableId) -> &CatalogEntry {
        &self.tables[&id]
    }
}

impl<T: TableHost> Catalog<T> {
    pub(super) fn new(host: T) -> Catalog<T> {
        Catalog {
            host,
            tables: BTreeMap::new(),
            dropped: BTreeMap::new(),
            awaited: BTreeSet::new(),
            linked_to_leaving: BTreeSet::new(),
            roster: Arc::default(),
            last_removed_session: 0,
        }
    }

    pub(super) fn host(&self) -> &T {
        &self.host
    }

    /// Locks a table of the catalog, and runs a short step on it.
    pub(super) fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<T::Store>) -> R) -> R {
        self.host.with(id, step)
    }

    pub(super) fn take_dirty(&mut self) -> Vec<TableId> {
        self.host.take_dirty()
    }

    pub(super) fn get(&self, id: TableId) -> Option<&CatalogEntry> {
        self.tables.get(&id)
    }

    pub(super) fn has(&self, id: TableId) -> bool {
        self.tables.contains_key(&id)
    }

    /// The id of the table `name`, whether or not the table exists. The id changes each time that
    /// the name is dropped.
    pub(super) fn id_of(&self, name: &str) -> TableId {
        TableId::of_generation(name, self.generation(name))
    }

    /// The id of the table `name`, if it exists.
    pub(super) fn find(&self, name: &str) -> Option<TableId> {
        // The id is a hash, so two names may have the same id.
        Some(self.id_of(name)).filter(|id| self.get(*id).is_some_and(|entry| entry.name == name))
    }

    /// Number of tables.
    pub(super) fn len(&self) -> usize {
        self.tables.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (TableId, &CatalogEntry)> {
        self.tables.iter().map(|(id, entry)| (*id, entry))
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = TableId> + '_ {
        self.tables.keys().copied()
    }

    /// The ids from `first` on, and then those before it.
    pub(super) fn ids_from(&self, first: TableId) -> impl Iterator<Item = TableId> + '_ {
        self.tables.range(first..).chain(self.tables.range(..first)).map(|(id, _)| *id)
    }

    /// Creates a table, and returns its id.
    pub(super) fn add(
        &mut self,
        now: Millis,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
        is_late: bool,
    ) -> TableId {
        let generation = self.generation(name);
        let id = self.id_of(name);
        self.host.create(NewTable { id, name, generation, config, history });
        self.host.with(id, |table| {
            table.set_nodes(self.awaited.clone());
            table.set_linked_to_leaving(&self.linked_to_leaving);
            table.set_roster(Arc::clone(&self.roster));
            table.skip_sessions(self.last_removed_session);
        });
        let entry = CatalogEntry {
            name: name.into(),
            generation,
            config: config.clone(),
            history: history.clone(),
            created: now,
            is_late,
            writable: false,
            is_paused: false,
            mismatches: BTreeMap::new(),
        };
        self.tables.insert(id, entry);
        id
    }

    /// Pauses or resumes a table.
    pub(super) fn set_paused(&mut self, id: TableId, pause: bool) {
        let is_paused = self.with(id, |table| {
            if pause {
                table.pause()
            } else {
                table.unpause()
            }
            table.is_paused()
        });
        self.of(id).is_paused = is_paused;
    }

    /// Removes a table.
    pub(super) fn remove(&mut self, id: TableId) {
        let last_session = self.with(id, |table| table.last_session());
        self.last_removed_session = self.last_removed_session.max(last_session);
        self.tables.remove(&id);
        self.host.remove(id);
    }

    fn of(&mut self, id: TableId) -> &mut CatalogEntry {
        self.tables.get_mut(&id).expect("the table exists")
    }

    /// Gives a table a new config.
    pub(super) fn alter(&mut self, id: TableId, config: &TableConfig, history: &ConfigHistory) {
        let entry = self.of(id);
        entry.config.clone_from(config);
        entry.history.clone_from(history);
    }

    /// Records that the table has opened under its config, here or on another node. Such a config
    /// wins over one that was never used.
    pub(super) fn settle(&mut self, id: TableId) {
        self.of(id).history.settle();
    }

    /// Records that the table's config is in use, if this replica has seen a write: the table must
    /// then have opened on some node. Call this before removing a table because it is unused. The
    /// peers may have this replica's report, and rely on its `seen` never shrinking.
    ///
    /// Returns true if the config was not known to be in use before.
    pub(super) fn settle_if_written(&mut self, id: TableId) -> bool {
        let settles = !self[id].history.is_settled() && self.with(id, |it| !it.seen().is_empty());
        if settles {
            self.settle(id);
        }
        settles
    }

    /// Opens a table: it accepts writes from now on.
    pub(super) fn open(&mut self, id: TableId) {
        let entry = self.of(id);
        assert!(!entry.writable, "a table opens once");
        entry.writable = true;
        entry.history.settle();
        self.with(id, |table| table.open());
    }

    /// Records the incompatible config of `peer`. `None` clears the mismatch.
    pub(super) fn set_mismatch(
        &mut self,
        id: TableId,
        peer: Incarnation,
        theirs: Option<&Mismatch>,
    ) {
        let mismatches = &mut self.of(id).mismatches;
        match theirs {
            Some(theirs) => mismatches.insert(peer, theirs.clone()),
            None => mismatches.remove(&peer),
        };
    }

    /// Tells all tables which other nodes a write must reach to become stable. Returns true if they
    /// have changed.
    pub(super) fn set_nodes(&mut self, awaited: &BTreeSet<Incarnation>) -> bool {
        // While many nodes link, most gossip only changes their lists of links, which no table
        // depends on.
        if *awaited == self.awaited {
            return false;
        }
        self.awaited.clone_from(awaited);
        self.ids().for_each(|id| self.with(id, |table| table.set_nodes(awaited.clone())));
        true
    }

    /// Tells all tables which other nodes still report a link to a node that has left.
    pub(super) fn set_linked_to_leaving(&mut self, nodes: BTreeSet<Incarnation>) {
        if nodes != self.linked_to_leaving {
            self.ids().for_each(|id| self.with(id, |table| table.set_linked_to_leaving(&nodes)));
            self.linked_to_leaving = nodes;
        }
    }

    /// Gives the tables the [`Roster`], if it has changed. The roster says which processes may
    /// still be running, which a table must know to compact counter shards.
    pub(super) fn update_roster(&mut self, nodes: &MembershipList) {
        let roster = nodes.roster(&self.roster);
        if roster != *self.roster {
            self.roster = Arc::new(roster);
            self.ids().for_each(|id| self.with(id, |it| it.set_roster(Arc::clone(&self.roster))));
        }
    }

    /// If the table has `owner_down=hide`, tells it which processes are up, and which were replaced
    /// by a newer process of the same name. The table hides the records of owners that are not up.
    pub(super) fn show_owners(&self, id: TableId, nodes: &MembershipList, liveness: &Liveness) {
        let hides = self[id].config.owner_down == OwnerDown::Hide;
        let up = hides.then(|| liveness.up());
        self.with(id, |table| {
            table.set_owners(up);
            if hides {
                nodes.superseded().iter().for_each(|owner| table.supersede(*owner));
            }
        });
    }

    /// The generation of the table `name`: the number of times that the name was dropped.
    pub(super) fn generation(&self, name: &str) -> u32 {
        self.dropped.get(name).copied().unwrap_or(0)
    }

    pub(super) fn dropped(&self) -> Vec<Dropped> {
        let dropped = self.dropped.iter();
        dropped.map(|(name, count)| Dropped { name: name.clone(), generations: *count }).collect()
    }

    /// Returns true if a drop of `name` can be remembered. The number of dropped names is limited.
    pub(super) fn can_remember_drop(&self, name: &str) -> bool {
        self.dropped.contains_key(name) || self.dropped.len() < MAX_DROPPED_NAMES
    }

    /// Remembers a drop. Returns the id that the table had before the drop, or `None` if the drop
    /// is ignored.
    pub(super) fn note_drop(&mut self, Dropped { name, generations }: &Dropped) -> Option<TableId> {
        // Ignore known drops. Also ignore an implausibly high count of drops, which would leave no
        // higher number for the next drop.
        let is_new = *generations > self.generation(name) && *generations <= LAST_GENERATION;
        if !is_new || !self.can_remember_drop(name) {
            return None;
        }
        let id = self.id_of(name);
        self.dropped.insert(name.clone(), *generations);
        Some(id)
    }
}

/// The driver's tables, each behind its own lock. The [`Node`](super::Node) reaches them through
/// this trait.
pub trait TableHost {
    /// The store of the tables' records.
    type Store: Store;

    /// Creates an empty table.
    fn create(&mut self, new: NewTable<'_>);

    /// Removes a table that was dropped, or that never opened.
    fn remove(&mut self, id: TableId);

    /// Returns true if a table that the `Node` does not manage, such as a strict table, has this
    /// id.
    fn is_taken(&self, _: TableId) -> bool {
        false
    }

    /// Returns the memory of the node as it is now. `None` if it has no limit.
    fn memory(&self) -> Option<MemoryUse> {
        None
    }

    /// Returns the bytes that the eviction policy of a table can free at most.
    fn evictable(&self, _: TableId) -> u64 {
        0
    }

    /// Returns the tables that have changed since the last call. To find them, the host must call
    /// [`Table::take_dirty`] after every step on a table.
    fn take_dirty(&mut self) -> Vec<TableId>;

    /// Locks the table `id`, which must exist, and runs the short function `step` on it.
    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<Self::Store>) -> R) -> R;
}

/// The description of a table to create.
#[derive(Clone, Copy, Debug)]
pub struct NewTable<'a> {
    /// The id of the table on the wire.
    pub id: TableId,
    /// The name of the table.
    pub name: &'a str,
    /// Number of tables of this name that were dropped before this one.
    pub generation: u32,
    /// The config of the table.
    pub config: &'a TableConfig,
    /// The earlier configs of the table.
    pub history: &'a ConfigHistory,
}

/// The configs that peers have sent under the name of a strict table, keyed by the peer and the
/// table's id. Each comes with the table's full name. Only the latest config of each is kept.
type PostponedConfigs = BTreeMap<(Incarnation, TableId), (String, TableConfig, ConfigHistory)>;

/// The names of the strict tables, which ordinary tables must not take (rule "Strict tables").
///
/// If a peer announces an ordinary table with such a name, its config is *postponed*: it is kept
/// here, in case the strict table is dropped later, or the ordinary table opens on some node.
#[derive(Default, Debug)]
pub(super) struct StrictNames {
    names: BTreeSet<String>,
    postponed: PostponedConfigs,
}

impl StrictNames {
    pub(super) fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Replaces the names, and returns those that were added.
    pub(super) fn set_names(&mut self, names: BTreeSet<String>) -> Vec<String> {
        let new = names.difference(&self.names).cloned().collect();
        self.names = names;
        new
    }

    /// Stores the config of a peer's ordinary table whose name belongs to a strict table here. The
    /// config is needed if the strict table is dropped later, because the peer sends it only once
    /// on a link.
    pub(super) fn postpone(
        &mut self,
        peer: Incarnation,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
    ) {
        let announced = (name.into(), config.clone(), history.clone());
        self.postponed.insert((peer, TableId::of(name)), announced);
    }

    /// Forgets a postponed config that the peer has replaced or withdrawn.
    pub(super) fn forget_config(&mut self, peer: Incarnation, table: TableId) {
        self.postponed.remove(&(peer, table));
    }

    pub(super) fn take_postponed(&mut self) -> PostponedConfigs {
        core::mem::take(&mut self.postponed)
    }

    /// Forgets the configs of a peer whose link is gone.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.postponed.retain(|(from, _), _| *from != peer);
    }
}
