//! The state of the node, for status reports.

use super::tables::TableState;
use super::{Node, Tables};
use crate::declaration::Declaration;
use crate::id::{Incarnation, NodeId, TableId};
use crate::sync::Preview;
use crate::time::Millis;
use alloc::string::String;
use alloc::vec::Vec;

/// A link that is up.
#[derive(Clone, Debug)]
pub struct LinkView {
    /// The peer.
    pub peer: NodeId,
    /// The time at which the link came up.
    pub since: Millis,
}

/// The node machine's view of a table. The table itself reports on its content.
#[derive(Clone, Debug)]
pub struct TableView {
    /// The id of the table or fragment.
    pub id: TableId,
    /// The name of the table, the same for all its fragments.
    pub name: String,
    /// Number of the fragment, from 0. A table without fragments is fragment 0.
    pub fragment: u16,
    /// The declaration of the table here.
    pub declaration: Declaration,
    /// True if the table accepts writes.
    pub writable: bool,
    /// The linked peers with which the table is not synced yet. Empty if the table is complete.
    pub missing: Vec<Incarnation>,
    /// The linked peers that declare the table differently, with their declarations.
    pub mismatches: Vec<(Incarnation, Declaration)>,
    /// The linked peers that the table is held apart from.
    pub held: Vec<HeldView>,
    /// Number of alterations of the table.
    pub epoch: u8,
    /// The linked peers that also have the table.
    pub carried_by: Vec<Incarnation>,
    /// True while the table is paused.
    pub paused: bool,
}

/// A peer that a table is kept apart from.
#[derive(Clone, Debug)]
pub struct HeldView {
    /// The peer.
    pub peer: Incarnation,
    /// The time at which the hold began.
    pub since: Millis,
    /// True if the two nodes are known to be in different islands.
    pub apart: bool,
    /// The last preview of a join here, with its time.
    pub preview: Option<(Preview, Millis)>,
}

impl<T: Tables> Node<T> {
    /// The links that are up.
    pub fn link_views(&self) -> Vec<LinkView> {
        let links = self.links.values();
        links.map(|link| LinkView { peer: link.peer.clone(), since: link.since }).collect()
    }

    /// The views of all tables, one for each fragment.
    pub fn table_views(&self) -> Vec<TableView> {
        self.tables.iter().map(|(id, state)| self.view(*id, state)).collect()
    }

    /// The fragments of the table called `name`; none if there is no such table.
    pub fn views_of(&self, name: &str) -> Vec<TableView> {
        let fragments = self.fragments(self.id_of(name));
        let view = |id: &TableId| Some(self.view(*id, self.tables.get(id)?));
        fragments.iter().filter_map(view).collect()
    }

    fn view(&self, id: TableId, state: &TableState) -> TableView {
        TableView {
            id,
            name: state.name.clone(),
            fragment: state.fragment,
            declaration: state.declaration.clone(),
            writable: state.writable,
            missing: state.missing(self.links.keys().copied()).collect(),
            mismatches: state.mismatches.clone().into_iter().collect(),
            held: state.held.iter().map(|(peer, held)| held.view(*peer)).collect(),
            epoch: state.epochs.current(),
            carried_by: state.peers.keys().chain(state.held.keys()).copied().collect(),
            paused: self.is_paused(id),
        }
    }

    /// Returns true if a table is held apart from that of a peer.
    pub fn is_apart_from(&self, table: TableId, peer: Incarnation) -> bool {
        self.tables.get(&table).is_some_and(|state| state.held.contains_key(&peer))
    }

    /// The linked peers with which a table is not synced, for any reason. All linked peers if there
    /// is no such table.
    pub fn apart_from(&self, table: TableId) -> Vec<Incarnation> {
        let peers = self.tables.get(&table).map(|state| &state.peers);
        let synced = |peer: &&Incarnation| peers.and_then(|peers| peers.get(*peer)) == Some(&true);
        self.links.keys().filter(|peer| !synced(peer)).copied().collect()
    }

    /// Name of the node that writes outcomes, as far as this node knows.
    pub fn leader_name(&self) -> &str {
        &self.leader().name
    }

    /// True once the node has joined, or has tried all its initial addresses for long enough.
    pub fn has_started(&self) -> bool {
        self.joined || self.started
    }
}
