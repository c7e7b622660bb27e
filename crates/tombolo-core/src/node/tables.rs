//! Declared tables: how they appear on every node, and when they begin to accept writes.

use super::hold::Held;
use super::leadership::Leadership;
use super::requests::Requests;
use super::{Effect, Node, Notice};
use crate::clock::VersionVector;
use crate::declaration::{Declaration, DeclarationError, Epochs, OwnerDown};
use crate::error::{DeclarationMismatch, DeclareError};
use crate::fragment;
use crate::id::{Incarnation, TableId};
use crate::lease::Duty;
use crate::message::{Dropped, Message};
use crate::store::Store;
use crate::sync::Aim;
use crate::table::Table;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// Number of tables, fragments included, up to which this node creates the tables of its peers.
const MOST_TABLES: usize = 32_768;

/// The tables, each behind its lock, as the driver gives them to the node machine.
pub trait Tables {
    /// The store of the tables' records.
    type Store: Store;

    /// Creates an empty table, or a fragment of one. Fragment 0 is created last.
    fn create(&mut self, new: NewTable<'_>);

    /// Removes a table that was dropped, or that never opened.
    fn remove(&mut self, id: TableId);

    /// Returns the tables for which [`Table::take_stirred`] was true since the last call. The host
    /// must call that method after every step on a table.
    fn take_stirred(&mut self) -> Vec<TableId>;

    /// Runs a short step on a table that was created.
    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<Self::Store>) -> R) -> R;
}

/// The description of a table or fragment to create.
#[derive(Clone, Copy, Debug)]
pub struct NewTable<'a> {
    /// The id of the table or fragment on the wire.
    pub id: TableId,
    /// The name of the table, the same for all its fragments.
    pub name: &'a str,
    /// Number of tables of this name that were dropped before this one.
    pub generation: u32,
    /// The number of the fragment; an ordinary table has only fragment 0.
    pub fragment: u16,
    /// The declaration of the table.
    pub declaration: &'a Declaration,
    /// The earlier declarations of the table.
    pub epochs: &'a Epochs,
}

/// A table, or a fragment of one, as the node knows it. The fragments of a table are always
/// declared equally here, and are altered and opened together.
#[derive(Debug)]
pub(super) struct TableState {
    /// The name of the table, the same for all its fragments.
    pub(super) name: String,
    generation: u32,
    /// The number of the fragment.
    pub(super) fragment: u16,
    /// The ids of all fragments of the table, its own included.
    pub(super) fragments: Arc<[TableId]>,
    pub(super) declaration: Declaration,
    pub(super) epochs: Epochs,
    pub(super) created: Millis,
    /// The linked peers that replicate the table, each with true once a sync with the peer has
    /// completed.
    pub(super) peers: BTreeMap<Incarnation, bool>,
    /// The linked peers whose declaration cannot be altered into this one, nor this one into
    /// theirs.
    pub(super) mismatches: BTreeMap<Incarnation, Declaration>,
    /// The linked peers whose table is kept apart from ours.
    pub(super) held: BTreeMap<Incarnation, Held>,
    pub(super) writable: bool,
    /// The peers that are still sending their part of an empty table's first filling.
    pub(super) parts: BTreeSet<Incarnation>,
    /// True once the first filling has begun, or the table was restored from a snapshot.
    pub(super) filled: bool,
    /// True if a sync was ever completed.
    pub(super) synced: bool,
    /// The peers whose copy was open when their current sync response began.
    pub(super) open_at_begin: BTreeSet<Incarnation>,
    /// True if the table was synced with an open copy. It then has the content of the whole
    /// cluster.
    pub(super) filled_by_open: bool,
    /// The peers that were sent our whole `seen`, at the start of a sync response or because they
    /// are held, each with the last fingerprint sent.
    pub(super) told: BTreeMap<Incarnation, u64>,
    /// The `seen` and the fingerprint of other members, as last relayed to each peer.
    pub(super) reported: BTreeMap<(Incarnation, Incarnation), (VersionVector, u64)>,
    /// The peers that have seen the same writes and yet have another fingerprint. For each, the
    /// time at which this was noticed, and the number of values that had expired by then.
    pub(super) differs: BTreeMap<Incarnation, (Millis, u64)>,
    /// The leadership of the table.
    pub(super) leadership: Leadership,
    /// The duty that the table was given last.
    pub(super) duty: Duty,
    /// The requests of this node to the table's leader.
    pub(super) requests: Requests,
}

impl TableState {
    fn new(
        (name, generation): (String, u32),
        (fragment, fragments): (u16, Arc<[TableId]>),
        declaration: Declaration,
        epochs: Epochs,
        now: Millis,
    ) -> TableState {
        TableState {
            requests: Requests::new(fragments[usize::from(fragment)]),
            duty: Duty::default(),
            name,
            generation,
            fragment,
            fragments,
            declaration,
            epochs,
            created: now,
            peers: BTreeMap::new(),
            mismatches: BTreeMap::new(),
            held: BTreeMap::new(),
            writable: false,
            parts: BTreeSet::new(),
            filled: false,
            synced: false,
            open_at_begin: BTreeSet::new(),
            filled_by_open: false,
            told: BTreeMap::new(),
            reported: BTreeMap::new(),
            differs: BTreeMap::new(),
            leadership: Leadership::default(),
        }
    }

    /// The message that declares this table to a peer.
    pub(super) fn declare(&self) -> Message {
        Message::Declare {
            name: fragment::full_name(&self.name, self.generation, self.fragment),
            declaration: self.declaration.clone(),
            epochs: self.epochs.clone(),
        }
    }

    /// Returns true if the table has peers, but has neither completed a sync nor opened yet.
    pub(super) fn is_filling(&self) -> bool {
        !self.synced && !self.writable && !self.peers.is_empty()
    }

    /// Notes that a peer's sync response has begun.
    pub(super) fn on_begin(&mut self, peer: Incarnation) {
        if self.leadership.is_ready(peer) {
            self.open_at_begin.insert(peer);
        }
    }

    pub(super) fn unlinked(&mut self, peer: Incarnation) {
        self.parts.remove(&peer);
        self.open_at_begin.remove(&peer);
        self.held.remove(&peer);
        self.peers.remove(&peer);
        self.mismatches.remove(&peer);
        self.told.remove(&peer);
        self.reported.retain(|(to, _), _| *to != peer);
        self.differs.remove(&peer);
        self.leadership.unlinked(peer);
    }

    /// Returns true if the table is not replicated with a linked peer, because of a mismatch or a
    /// hold.
    pub(super) fn is_apart_from(&self, peer: Incarnation) -> bool {
        self.mismatches.contains_key(&peer) || self.held.get(&peer).is_some_and(Held::is_apart)
    }

    /// The linked peers with which the table still has to be synced, including peers whose hold is
    /// still undecided.
    pub(super) fn missing<'a>(
        &'a self,
        linked: impl Iterator<Item = Incarnation> + 'a,
    ) -> impl Iterator<Item = Incarnation> + 'a {
        linked.filter(|peer| !self.is_apart_from(*peer) && self.peers.get(peer) != Some(&true))
    }
}

impl<T: Tables> Node<T> {
    /// Declares a table on this node, and so in the cluster. An existing table stays as it is if
    /// its declaration, or one that it had before it was altered, is the same.
    pub fn create(
        &mut self,
        now: Millis,
        name: &str,
        declaration: Declaration,
    ) -> Result<(TableId, Vec<Effect>), DeclareError> {
        declaration.check()?;
        let id = self.id_of(name);
        if let Some(known) = self.tables.get(&id) {
            let agrees = known.declaration == declaration || known.epochs.knew(&declaration);
            // The id is a hash, so two names may have the same.
            if known.name != name || !agrees {
                let theirs = known.declaration.clone();
                let mismatch = DeclarationMismatch {
                    table: known.name.clone(),
                    peer: self.settings.id.name.clone(),
                    ours: declaration,
                    theirs,
                };
                return Err(DeclareError::Mismatch(Box::new(mismatch)));
            }
            return Ok((id, core::mem::take(&mut self.effects)));
        }
        // This limit applies only to local declarations. Peers' tables have a higher one, because
        // all nodes need the same tables.
        if self.tables.len() + usize::from(declaration.fragments) > DeclareError::MOST {
            return Err(DeclareError::TooMany(name.into()));
        }
        self.add_table(now, name, &declaration, &Epochs::default());
        let concerned = self.take_concerned();
        self.open_tables(now, &concerned);
        Ok((id, core::mem::take(&mut self.effects)))
    }

    /// Creates a table with all its fragments, and declares them to every peer.
    pub(super) fn add_table(
        &mut self,
        now: Millis,
        name: &str,
        declaration: &Declaration,
        epochs: &Epochs,
    ) {
        let generation = self.generation(name);
        let ids = |fragment| TableId::of_fragment(name, generation, fragment);
        let fragments: Arc<[TableId]> = (0..declaration.fragments).map(ids).collect();
        // Created in reverse order, so that fragment 0 exists only when all others do.
        for (fragment, id) in (0..declaration.fragments).zip(fragments.iter().copied()).rev() {
            self.host.create(NewTable { id, name, generation, fragment, declaration, epochs });
            let awaited = self.awaited.clone();
            let doubted = self.paths.doubted();
            self.host.with(id, |table| {
                table.set_members(awaited);
                table.set_doubted(doubted);
            });
            let place = (fragment, Arc::clone(&fragments));
            let declaration = declaration.clone();
            let epochs = epochs.clone();
            let name = (name.into(), generation);
            let state = TableState::new(name, place, declaration, epochs, now);
            for to in self.links.keys() {
                self.effects.push(Effect::Send { to: *to, message: state.declare() });
            }
            self.tables.insert(id, state);
            self.show_owners(id);
        }
        fragments.first().into_iter().for_each(|id| self.wake(*id));
    }

    /// All fragments of a table, this one included.
    pub(super) fn fragments(&self, id: TableId) -> Arc<[TableId]> {
        self.tables.get(&id).map_or_else(|| Arc::from([]), |state| Arc::clone(&state.fragments))
    }

    /// Tells a table with `owner_down=hide` which owners are up, and which are superseded.
    pub(super) fn show_owners(&self, id: TableId) {
        let Some(state) = self.tables.get(&id) else { return };
        let hides = state.declaration.owner_down == OwnerDown::Hide;
        let up = hides.then(|| self.members.up());
        let superseded = self.members.superseded();
        self.host.with(id, |table| {
            table.set_owners(up);
            if hides {
                superseded.iter().for_each(|owner| table.supersede(*owner));
            }
        });
    }

    pub(super) fn on_declare(
        &mut self,
        now: Millis,
        from: Incarnation,
        name: String,
        declaration: Declaration,
        epochs: Epochs,
    ) {
        let (base, generation, fragment) = fragment::split(&name);
        let peer = self.links.get(&from).map_or_else(String::new, |link| link.peer.name.clone());
        // A peer of another version may name a fragment that the declaration excludes.
        let exists = fragment < declaration.fragments;
        let error = DeclarationError::NoFragment { fragment, of: declaration.fragments };
        if let Err(error) = declaration.check().and(if exists { Ok(()) } else { Err(error) }) {
            let refused = Notice::Refused { table: base.into(), peer, error };
            self.effects.push(Effect::Notice(refused));
            return;
        }
        if generation < self.generation(base) {
            // The peer has not learned yet that the table was dropped.
            return;
        }
        self.learn_drop(None, Dropped { name: base.into(), generations: generation });
        let home = self.id_of(base);
        if !self.tables.contains_key(&home) {
            if self.tables.len() + usize::from(declaration.fragments) > MOST_TABLES {
                let error = DeclarationError::NoRoom { most: MOST_TABLES };
                let refused = Notice::Refused { table: base.into(), peer, error };
                self.effects.push(Effect::Notice(refused));
                return;
            }
            self.add_table(now, base, &declaration, &epochs);
            let adopted = Notice::Adopted { table: base.into(), peer: peer.clone() };
            self.effects.push(Effect::Notice(adopted));
        }
        if !self.agree(now, from, home, base, &declaration, &epochs) {
            self.on_mismatch(from, home, peer, declaration, &epochs, fragment == 0);
            return;
        }
        let id = TableId::of(&name);
        let Some(state) = self.tables.get_mut(&id) else { return };
        state.mismatches.remove(&from);
        if !state.peers.contains_key(&from) && !state.held.contains_key(&from) {
            self.meet(now, from, id);
        }
    }

    /// Compares a peer's declaration of a table with ours. The winning declaration is adopted here,
    /// or will be adopted by the peer. Returns false if the two are incompatible.
    fn agree(
        &mut self,
        now: Millis,
        from: Incarnation,
        home: TableId,
        name: &str,
        declaration: &Declaration,
        epochs: &Epochs,
    ) -> bool {
        // Two names may have the same hash.
        let Some(known) = self.tables.get(&home).filter(|known| known.name == name) else {
            return false;
        };
        let fits = known.declaration.can_become(declaration);
        if !epochs.outlasts(declaration, &known.epochs, &known.declaration) {
            let may_give_way = fits || !epochs.is_settled();
            if known.epochs.is_settled() && known.declaration != *declaration && may_give_way {
                // Declare again: the peer may have received our declaration before it was in use,
                // and so believe that its own declaration wins.
                self.effects.push(Effect::Send { to: from, message: known.declare() });
            }
            return fits;
        }
        // The table was in use here, and its records do not fit the peer's declaration.
        if !fits && known.epochs.is_settled() {
            return false;
        }
        if known.declaration == *declaration && known.epochs.past() == epochs.past() {
            // The declarations are equal. The only new fact is that the declaration is in use.
            for id in self.fragments(home).iter() {
                self.tables.get_mut(id).into_iter().for_each(|state| state.epochs.settle());
            }
            return true;
        }
        if !epochs.knew(&known.declaration) {
            let peer =
                self.links.get(&from).map_or_else(String::new, |link| link.peer.name.clone());
            let mismatch = DeclarationMismatch {
                table: name.into(),
                peer,
                ours: known.declaration.clone(),
                theirs: declaration.clone(),
            };
            self.effects.push(Effect::Notice(Notice::Overruled(mismatch)));
        }
        if fits {
            self.adopt(home, declaration, epochs);
        } else {
            self.replace(now, home, name, declaration, epochs);
        }
        true
    }

    /// Replaces a table that is declared here but was never in use, because the cluster declares it
    /// as another kind.
    fn replace(
        &mut self,
        now: Millis,
        home: TableId,
        name: &str,
        declaration: &Declaration,
        epochs: &Epochs,
    ) {
        // Nothing is lost: no fragment of the table was ever open for writes.
        self.remove_table(home);
        self.add_table(now, name, declaration, epochs);
    }

    /// Handles a peer whose declaration is incompatible with ours: no fragment is replicated
    /// between the two nodes, and no write here waits for the peer.
    fn on_mismatch(
        &mut self,
        from: Incarnation,
        home: TableId,
        peer: String,
        theirs: Declaration,
        epochs: &Epochs,
        tell: bool,
    ) {
        for id in self.fragments(home).iter() {
            let Some(state) = self.tables.get_mut(id) else { continue };
            if state.peers.contains_key(&from) || state.held.contains_key(&from) {
                state.unlinked(from);
                self.host.with(*id, |table| table.detach(from));
            }
            state.mismatches.insert(from, theirs.clone());
            // Report only a declaration that is in use: an unused one is soon replaced by ours.
            if tell && epochs.is_settled() && *id == home {
                let table = state.name.clone();
                let ours = state.declaration.clone();
                let mismatch =
                    DeclarationMismatch { table, peer: peer.clone(), ours, theirs: theirs.clone() };
                self.effects.push(Effect::Notice(Notice::Mismatch(mismatch)));
            }
        }
    }

    /// Fills empty tables: from one peer, or from several at once, a part of the keys from each.
    /// Afterwards the table syncs with one peer after the other, so that hardly any record is sent
    /// twice.
    pub(super) fn fill_tables(&mut self, now: Millis, concerned: &[TableId]) {
        if !self.started {
            return;
        }
        let concerned = concerned.iter().filter_map(|id| Some((id, self.tables.get(id)?)));
        let empty = concerned.filter(|(id, state)| {
            let done = state.synced || state.filled || state.writable;
            let fed = state.peers.keys().any(|peer| self.feeds(*peer));
            let early = self.is_silent(state, now) || self.is_early(state, now);
            !done && !self.is_paused(**id) && fed && !early
        });
        for id in empty.map(|(id, _)| *id).collect::<Vec<_>>() {
            let peers = self.sources(id);
            let state = self.tables.get_mut(&id).expect("it was there above");
            state.filled = true;
            // With a single peer, one ordinary sync brings all records and also advances `seen`.
            if peers.len() == 1 {
                self.ask_first(now, id);
                continue;
            }
            state.parts = peers.iter().copied().collect();
            let of = peers.len() as u32;
            for (index, peer) in (0..).zip(peers) {
                self.ask_for(now, peer, id, Aim::Fill { index, of });
            }
        }
    }

    /// Asks one peer for the rest of a first filling, unless a sync is under way already.
    pub(super) fn ask_first(&mut self, now: Millis, id: TableId) {
        let Some(state) = self.tables.get(&id).filter(|state| state.parts.is_empty()) else {
            return;
        };
        let asked = |peer: &Incarnation| self.host.with(id, |table| table.asking(*peer).is_some());
        if !state.peers.keys().any(asked)
            && let Some(peer) = self.sources(id).first()
        {
            self.ask(now, *peer, id);
        }
    }

    /// The peers that may fill a table: those whose copy is open, or all if no copy is open.
    fn sources(&self, id: TableId) -> Vec<Incarnation> {
        let Some(state) = self.tables.get(&id) else { return Vec::new() };
        let feeding = state.peers.keys().copied().filter(|peer| self.feeds(*peer));
        let (open, closed): (Vec<_>, Vec<_>) =
            feeding.partition(|peer| state.leadership.is_ready(*peer));
        // A single sync with an open copy is enough, because it has the content of the whole
        // cluster.
        if open.is_empty() { closed } else { open }
    }

    /// True if some peers have announced an open copy, and others may still do so. Without waiting
    /// for the others, a new node would be filled by one peer alone, which takes longer.
    fn is_early(&self, state: &TableState, now: Millis) -> bool {
        if self.joined {
            return false;
        }
        let feeding = state.peers.keys().filter(|peer| self.feeds(**peer));
        let (open, closed): (Vec<_>, Vec<_>) =
            feeding.partition(|peer| state.leadership.is_ready(**peer));
        let is_new = |link: &super::Link| now.since(link.since) < self.settings.patience;
        !open.is_empty() && closed.into_iter().any(|peer| self.links.get(peer).is_some_and(is_new))
    }

    /// True if some linked peer has not declared the table yet, and may still do so.
    pub(super) fn is_silent(&self, state: &TableState, now: Millis) -> bool {
        self.links.iter().any(|(peer, link)| {
            // While a hold is undecided, the peer may turn out to be the one that fills this table.
            let known = state.peers.contains_key(peer)
                || state.mismatches.contains_key(peer)
                || state
                    .held
                    .get(peer)
                    .is_some_and(|held| held.is_apart() || !state.peers.is_empty());
            // A peer sends its join state after all its declarations, so until then it may have the
            // table. A peer that sends nothing at all loses its link.
            let since = link.since.max(state.created);
            link.join.is_none() || !known && now.since(since) < self.settings.patience
        })
    }

    pub(super) fn on_attach(&mut self, now: Millis, from: Incarnation, id: TableId, seq: u64) {
        use crate::table::Arrival;
        // An `Attach` message implies that the peer no longer holds its table apart from ours.
        self.on_join(now, from, id);
        // The peer also attaches after dropping a full queue, which may have held replies to this
        // node's requests.
        self.ask_again(now, from, Some(id));
        let gap = self
            .tables
            .contains_key(&id)
            .then(|| self.host.with(id, |table| table.on_attach(from, seq)));
        if gap == Some(Arrival::Gap) {
            self.ask(now, from, id);
        }
    }

    /// Opens the filled tables of a node that has joined (rule 1). Each peer first gets the time to
    /// say if it has the table.
    pub(super) fn open_tables(&mut self, now: Millis, concerned: &[TableId]) {
        if !self.joined {
            return;
        }
        let concerned = concerned.iter().filter_map(|id| self.tables.get(id));
        let closed = concerned.filter(|state| state.fragment == 0 && !state.writable);
        let ready = closed.filter(|first| {
            let mut fragments = first.fragments.iter().filter_map(|id| self.tables.get(id));
            fragments.all(|state| self.may_open(state, now))
        });
        let ready: Vec<Arc<[TableId]>> = ready.map(|first| Arc::clone(&first.fragments)).collect();
        // Opened in reverse order, so that fragment 0 is writable only when all others are.
        for id in ready.iter().flat_map(|fragments| fragments.iter().rev()) {
            if let Some(state) = self.tables.get_mut(id) {
                state.writable = true;
                state.epochs.settle();
                self.effects.push(Effect::Writable { table: *id });
            }
        }
    }

    /// True if a table has the content of the whole cluster: it was synced with an open copy, or
    /// with every peer that may fill it. When nodes begin a cluster together, none has an open
    /// copy, and each may have records that the others lack.
    fn is_filled(&self, state: &TableState) -> bool {
        let mut sources = state.peers.iter().filter(|(peer, _)| self.feeds(**peer)).peekable();
        state.filled_by_open || sources.peek().is_some() && sources.all(|(_, synced)| *synced)
    }

    pub(super) fn may_open(&self, state: &TableState, now: Millis) -> bool {
        let silent = self.is_silent(state, now);
        // No peer can fill the table: no peer was ever linked, all linked peers declare the table
        // differently, or the link broke during the first sync and no peer came back.
        let nobody = state.peers.is_empty()
            && (!self.links.is_empty()
                || self.apart_since.is_none_or(|since| now.since(since) >= self.settings.patience));
        !silent && (self.is_filled(state) || nobody)
    }
}
