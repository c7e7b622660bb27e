//! Tables that are created, restored, altered and dropped, here or by a peer.

use super::Node;
use crate::declaration::{ConfigHistory, TableConfig, TableConfigError};
use crate::error::{AdminError, CreateTableError, TableConfigMismatch};
use crate::id::{Incarnation, TableId};
use crate::members::NodeInfo;
use crate::message::{Dropped, Message};
use crate::node::agreement::{Agreement, agree};
use crate::node::catalog::{CatalogEntry, Mismatch};
use crate::node::event::{Effect, Notice};
use crate::node::host::TableHost;
use crate::table_name::split_name;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

/// Number of tables up to which this node creates the tables of its peers.
const MAX_PEER_TABLES: usize = 32_768;

impl<T: TableHost> Node<T> {
    /// Declares a table on this node, and so in the cluster. An existing table stays as it is if
    /// its declaration, or one that it had before it was altered, is the same.
    pub fn create(
        &mut self,
        now: Millis,
        name: &str,
        config: TableConfig,
    ) -> Result<(TableId, Vec<Effect>), CreateTableError> {
        config.check()?;
        let id = self.id_of(name);
        if let Some(known) = self.cx.catalog.get(id) {
            let agrees = known.config == config || known.history.contains_config(&config);
            // The id is a hash, so two names may have the same.
            if known.name != name || !agrees {
                return Err(self.refuse(id, config));
            }
            return Ok((id, Vec::new()));
        }
        // This limit applies only to local declarations. Peers' tables have a higher one, because
        // all nodes need the same tables.
        if self.cx.catalog.len() >= CreateTableError::MAX_TABLES {
            return Err(CreateTableError::TooMany(name.into()));
        }
        self.add_table(now, name, &config, &ConfigHistory::default());
        let concerned = self.cx.active_tables.take_concerned();
        self.open_tables(now, &concerned);
        Ok((id, self.cx.effects.take()))
    }

    /// The error for a caller whose declaration differs from that of the table `id`.
    fn refuse(&self, id: TableId, ours: TableConfig) -> CreateTableError {
        let known = &self.cx.catalog[id];
        CreateTableError::Mismatch(Box::new(TableConfigMismatch {
            table: known.name.clone(),
            peer: self.cx.settings.id.name.clone(),
            ours,
            theirs: known.config.clone(),
        }))
    }

    /// Creates a table as an earlier process had it. Its snapshot must be [replayed] before the
    /// node handles any event. The table syncs only the difference from each peer, and opens for
    /// writes after the first sync, or when no peer is found (rule 1).
    ///
    /// `nodes` are the members that the earlier process knew, itself included. They are treated
    /// like a peer's gossip: processes that have been replaced since are superseded, and stability
    /// waits for the others.
    ///
    /// [replayed]: crate::Table::replay
    pub fn restore(
        &mut self,
        now: Millis,
        name: &str,
        config: TableConfig,
        history: ConfigHistory,
        nodes: &[NodeInfo],
    ) -> Result<(TableId, Vec<Effect>), CreateTableError> {
        let (base, generation) = split_name(name);
        config.check()?;
        if generation < self.generation(base) {
            return Err(CreateTableError::Dropped(base.into()));
        }
        self.learn_drop(None, &Dropped { name: base.into(), generations: generation });
        let id = self.id_of(base);
        // A declaration that was never in use gives way, as it does to that of a peer.
        let is_unused =
            |known: &CatalogEntry| !known.config.can_become(&config) && !known.history.is_settled();
        if self.cx.catalog.get(id).is_some_and(is_unused) {
            self.remove_table(id);
        }
        // The table may exist already, perhaps with an older declaration.
        if let Some(known) = self.cx.catalog.get(id) {
            if !known.config.can_become(&config) {
                return Err(self.refuse(id, config));
            }
            if history.wins_over(&config, &known.history, &known.config) {
                self.cx.adopt(id, &config, &history);
            }
            return Ok((id, self.cx.effects.take()));
        }
        // Learn the members first: a table that hides refuses records of superseded processes.
        self.learn_nodes(now, nodes);
        self.add_table(now, base, &config, &history);
        self.cx.catalog.settle(id);
        self.replication.on_restored(id);
        if config.is_zonal() {
            self.cx.join.on_zonal_snapshot();
        }
        Ok((id, self.cx.effects.take()))
    }

    /// Takes in the members that an earlier process knew, as [`Node::restore`] does.
    pub fn restore_nodes(&mut self, now: Millis, nodes: &[NodeInfo]) -> Vec<Effect> {
        self.learn_nodes(now, nodes);
        self.cx.effects.take()
    }

    /// Notes that all files are read, before the first event. The time in which the node looks for
    /// its peers begins now.
    pub fn begin_search(&mut self, now: Millis) {
        self.cx.join.begin_search(now);
    }

    fn learn_nodes(&mut self, now: Millis, nodes: &[NodeInfo]) {
        let Node { cx, replication, membership, .. } = self;
        membership.learn(cx, replication, now, Incarnation::NOBODY, nodes);
    }

    /// Sets the names of the strict tables, which their log owns (rule 17). A table of such a name
    /// that was never in use is removed, and is not taken from a peer. One that was in use stays,
    /// and is replicated as before.
    pub fn set_strict_names(&mut self, now: Millis, names: BTreeSet<String>) -> Vec<Effect> {
        for name in self.logged.set_names(names) {
            let Some(id) = self.cx.catalog.find(&name) else { continue };
            if !self.cx.catalog[id].history.is_settled() {
                self.remove_table(id);
                continue;
            }
            // The peers may have set it aside, before it was in use.
            self.cx.declare_to_all(id);
        }
        for ((from, name), (config, history)) in self.logged.take_postponed() {
            self.on_declare(now, from, &name, &config, &history);
        }
        self.cx.effects.take()
    }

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
        now: Millis,
        name: &str,
        config: TableConfig,
    ) -> Result<Vec<Effect>, AdminError> {
        let id = self.cx.catalog.find(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
        let known = &self.cx.catalog[id];
        known.config.check_alteration(name, &config)?;
        if known.config != config {
            let history = known.history.after(&known.config);
            let history = history.ok_or_else(|| AdminError::TooOften(name.into()))?;
            self.cx.adopt(id, &config, &history);
            // The leader of a site must not go on as that of an ordered table, even until a tick.
            self.leaders.drive(&mut self.cx, &self.replication, now, &[id]);
        }
        Ok(self.cx.effects.take())
    }

    /// Drops a table with all its records, and announces the drop to the cluster. A table that is
    /// created later with the same name is a new, empty table.
    ///
    /// # Errors
    ///
    /// [`AdminError`], if there is no such table or too many names were dropped.
    pub fn drop_table(&mut self, name: &str) -> Result<Vec<Effect>, AdminError> {
        self.cx.catalog.find(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
        if !self.cx.catalog.can_remember_drop(name) {
            return Err(AdminError::TooMany(name.into()));
        }
        let generations = self.generation(name) + 1;
        self.learn_drop(None, &Dropped { name: name.into(), generations });
        Ok(self.cx.effects.take())
    }

    /// Restores the drops that an earlier process of this node saved with its snapshots.
    pub fn restore_dropped(&mut self, dropped: Vec<Dropped>) -> Vec<Effect> {
        dropped.iter().for_each(|dropped| self.learn_drop(None, dropped));
        self.cx.effects.take()
    }

    /// Removes the generations that were dropped, and passes the news on: not every node is linked
    /// with the one that dropped the table.
    pub(super) fn learn_drop(&mut self, from: Option<Incarnation>, dropped: &Dropped) {
        let Some(id) = self.cx.catalog.note_drop(dropped) else { return };
        for to in self.cx.links.peers().filter(|to| Some(*to) != from) {
            self.cx.effects.send(to, Message::Dropped(alloc::vec![dropped.clone()]));
        }
        if self.cx.catalog.has(id) {
            self.remove_table(id);
            self.cx.effects.notify(Notice::Dropped { table: dropped.name.clone() });
        }
    }

    fn add_table(
        &mut self,
        now: Millis,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
    ) {
        assert!(!config.is_strict(), "strict tables belong to the Raft log");
        let id = self.cx.add_table(now, name, config, history);
        self.replication.add(id);
        self.leaders.add(id);
    }

    fn remove_table(&mut self, id: TableId) {
        self.leaders.remove(id, &mut self.cx.effects);
        self.blocked_merges.remove(id);
        self.replication.remove(id);
        self.cx.active_tables.remove(id);
        self.cx.catalog.remove(id);
    }

    pub(super) fn on_declare(
        &mut self,
        now: Millis,
        from: Incarnation,
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
    ) {
        let (base, generation) = split_name(name);
        if let Err(error) = config.check() {
            return self.refuse_peer(from, base, error);
        }
        // Only the Raft log creates strict tables, so a correct peer never declares one.
        if config.is_strict() {
            return;
        }
        // The peer has not learned yet that the table was dropped.
        if generation < self.generation(base) {
            return;
        }
        self.learn_drop(None, &Dropped { name: base.into(), generations: generation });
        let id = self.id_of(base);
        let is_new = !self.cx.catalog.has(id);
        if is_new && self.logged.has(base) && !history.is_settled() {
            // The strict table may have been dropped already, further on in the log.
            return self.logged.postpone(from, name, config, history);
        }
        // Ids are hashes, so a hostile peer can choose a name that has the id of a strict table.
        if is_new && self.cx.catalog.host().is_taken(id) {
            return;
        }
        if is_new && self.cx.catalog.len() >= MAX_PEER_TABLES {
            return self.refuse_peer(
                from,
                base,
                TableConfigError::TooManyTables { most: MAX_PEER_TABLES },
            );
        }
        if is_new {
            self.add_table(now, base, config, history);
            let peer = self.cx.links.name(from).into();
            self.cx.effects.notify(Notice::Adopted { table: base.into(), peer });
        }
        match agree(&mut self.cx, from, base, config, history) {
            Agreement::Reached => {}
            Agreement::Replace => {
                self.remove_table(id);
                self.add_table(now, base, config, history);
            }
            Agreement::Mismatch => {
                let found = Mismatch { theirs: config.clone(), lasts: history.is_settled() };
                return self.on_mismatch(from, id, &found);
            }
        }
        // The ids differ if the generation was too high to be accepted.
        if id == TableId::of(name) && !self.shares(from, id) {
            self.cx.catalog.set_mismatch(id, from, None);
            self.merge_control(now).meet(from, id);
        }
    }

    fn refuse_peer(&mut self, from: Incarnation, table: &str, error: TableConfigError) {
        let peer = self.cx.links.name(from).into();
        self.cx.effects.notify(Notice::Refused { table: table.into(), peer, error });
    }

    /// Handles a peer whose declaration is incompatible with ours: the table is not replicated
    /// between the two nodes, and no write here waits for the peer.
    fn on_mismatch(&mut self, from: Incarnation, id: TableId, found: &Mismatch) {
        if self.shares(from, id) {
            self.part_from(from, id);
        }
        self.cx.catalog.set_mismatch(id, from, Some(found));
        // Report only a declaration that is in use: an unused one is soon replaced by ours.
        if found.lasts {
            let mismatch = self.cx.catalog[id].mismatch(self.cx.links.name(from), &found.theirs);
            self.cx.effects.notify(Notice::Mismatch(mismatch));
        }
    }
}
