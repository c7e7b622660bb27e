//! The node: members, links, declared tables, and which sync to start and when.
//!
//! Everything here is slow path. Ops and acknowledgements go straight between a link and its table.

mod alter;
mod attention;
mod clocks;
mod dial;
mod dropping;
mod event;
mod gone;
mod gossip;
mod hearsay;
mod hold;
mod join;
mod leader;
mod leadership;
mod leaving;
mod meeting;
mod pause;
mod reports;
mod requests;
mod restore;
mod steady;
mod sync;
mod tables;
mod view;

pub use dial::Met;
pub use event::{Effect, Event, Notice};
pub use hold::HoldError;
pub use join::{BeginRule, Unready};
pub use leaving::Unshared;
pub use sync::Answer;
pub use tables::{NewTable, Tables};
pub use view::{HeldView, LinkView, TableView};

use crate::id::{Incarnation, NodeId, TableId};
use crate::members::{DownCause, Member, MemberState, Members};
use crate::message::{JoinState, Message};
use crate::table::Table;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use attention::Attention;
use clocks::{Clocks, Probe};
use dial::Dials;
use gone::{itself, unheard};
use steady::Paths;
use tables::TableState;

/// Identity of a node, and its intervals and time limits in milliseconds.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This process.
    pub id: NodeId,
    /// The address where others can dial it.
    pub address: String,
    /// Interval of the reports of `seen` to the peers, if it changed.
    pub report_interval: u64,
    /// Time for which a peer may be known to have an event that this node lacks, before a sync
    /// although no gap was met. Tables that differ although they have seen the same are compared
    /// after five times that.
    pub sync_interval: u64,
    /// After how much silence an open sync is asked for again.
    pub ask_timeout: u64,
    /// Milliseconds for which a member may be down before it is forgotten.
    pub forget_after: u64,
    /// The first and the longest pause between two attempts to dial an address.
    pub redial: (u64, u64),
    /// The time in which a node that starts tries the addresses that it knows, before it is filled
    /// by the peers that are linked by then. A new table waits as long for the declaration of each
    /// linked peer.
    pub patience: u64,
    /// Longest time for which writers do not wait for a peer whose links keep breaking, after it
    /// has caught up. It ends early once a link has lasted as long.
    pub steady_after: u64,
    /// The conditions on which the node begins a cluster if it finds none.
    pub begin: BeginRule,
    /// Number of dots that a table may have removed ahead before it requests the missing ones.
    pub removed_ahead: usize,
    /// By how much right clocks may differ.
    pub max_drift: u64,
    /// The pause between two measurements of a peer's clock.
    pub clock_interval: u64,
}

impl Settings {
    /// The defaults for a node that `id` names and `address` reaches.
    pub fn new(id: NodeId, address: String) -> Settings {
        Settings {
            id,
            address,
            report_interval: 100,
            sync_interval: 1_000,
            ask_timeout: 5_000,
            forget_after: 3_600_000,
            redial: (100, 3_000),
            patience: 1_500,
            steady_after: 60_000,
            begin: BeginRule::default(),
            removed_ahead: 10_000,
            max_drift: 1_000,
            clock_interval: 1_000,
        }
    }
}

/// A link that is up.
#[derive(Debug)]
struct Link {
    peer: NodeId,
    since: Millis,
    /// The peer's progress in joining a cluster. It reports this after its declarations.
    join: Option<JoinState>,
    /// This node's way into its cluster, as the peer was told last.
    told_join: Option<JoinState>,
    told: gossip::Told,
    hearsay: hearsay::Hearsay,
    probe: Probe,
}

/// One node of the cluster.
pub struct Node<T> {
    settings: Settings,
    host: T,
    members: Members,
    links: BTreeMap<Incarnation, Link>,
    tables: BTreeMap<TableId, TableState>,
    attention: Attention,
    /// A table that keeps the node from joining, to look at that one first.
    lacking: Option<TableId>,
    /// By name of a table that was ever dropped: the number of drops (rule 14).
    dropped: BTreeMap<String, u32>,
    /// Answers and ends of syncs under way, with those that are to be worked on next in front.
    answering: BTreeSet<(Incarnation, TableId)>,
    finishing: BTreeSet<(Incarnation, TableId)>,
    dials: Dials,
    paths: Paths,
    meetings: Vec<meeting::Meeting>,
    clocks: Clocks,
    /// Every address that was known at the start was tried, or the time for that is over.
    started: bool,
    /// The node has every table of its cluster, or has begun the cluster.
    joined: bool,
    /// True if peers refuse this process because its name is in use. It must take no writes then:
    /// they would be lost when it stops.
    name_taken: bool,
    born: Millis,
    /// Time of the loss of the last link. `None` if there is a link, or never was one.
    apart_since: Option<Millis>,
    last_report: Millis,
    /// True if every table is held apart from islands that come back, to see first what a join
    /// would change.
    rehearsing: bool,
    /// The last known state of each member, to notice changes.
    states: BTreeMap<NodeId, MemberState>,
    /// The members that the tables were last told to wait for.
    awaited: BTreeSet<Incarnation>,
    last_request: u64,
    /// True if this node leads before those that are not preferred.
    is_preferred: bool,
    effects: Vec<Effect>,
}

impl<T: Tables> Node<T> {
    /// A node that knows nobody yet.
    pub fn new(settings: Settings, host: T, now: Millis) -> Node<T> {
        let members = Members::new(settings.id.clone(), settings.address.clone(), now);
        Node {
            dials: Dials::new(settings.id.clone(), settings.address.clone(), settings.redial),
            paths: Paths::new(settings.redial.0, settings.steady_after),
            meetings: Vec::new(),
            members,
            clocks: Clocks::new(settings.max_drift, now),
            settings,
            host,
            links: BTreeMap::new(),
            tables: BTreeMap::new(),
            attention: Attention::default(),
            lacking: None,
            dropped: BTreeMap::new(),
            answering: BTreeSet::new(),
            finishing: BTreeSet::new(),
            started: false,
            joined: false,
            name_taken: false,
            born: now,
            apart_since: None,
            last_report: now,
            rehearsing: false,
            states: BTreeMap::new(),
            awaited: BTreeSet::new(),
            last_request: 0,
            is_preferred: false,
            effects: Vec::new(),
        }
    }

    /// The only way in: takes an event, returns what must happen outside, in this order.
    pub fn handle(&mut self, now: Millis, event: Event) -> Vec<Effect> {
        let is_routine = event.is_request_or_reply();
        if let Some(table) = event.table().filter(|_| !is_routine) {
            self.wake(table);
        }
        match event {
            Event::Linked { peer, members } => self.on_linked(now, peer, &members),
            Event::Unlinked { peer, closed } => self.on_unlinked(now, &peer, closed),
            Event::Received { from, message } => self.on_message(now, from, message),
            Event::Gap { from, table } => self.ask(now, from, table),
            Event::Heard { id, address, up } => self.on_heard(now, id, address, up),
            Event::Discovered { addresses, complete } => {
                self.dials.discovered(addresses, complete, now);
            }
            Event::Dialled { address, met } => {
                self.on_probed(now, &address, &met);
                let linked = match &met {
                    Met::Node(peer) => self.links.contains_key(&peer.incarnation()),
                    _ => false,
                };
                self.dials.ended(&address, met, linked, now);
            }
            Event::Arriving { from } => self.hear_syncs(now, from),
            Event::Resumed { peer } => self.ask_again(now, peer, None),
            Event::Answered { table, id, attempt, reply } => {
                self.on_reply(now, table, (id, attempt), reply);
            }
            Event::NameTaken { taken } => self.name_taken = taken,
            Event::TimeRefused { address, ahead } => {
                self.clocks.time.refused(ahead);
                // A process that has joined takes the other's time into account. Otherwise a
                // process that began a cluster alone, with a wrong clock, would keep the others
                // from joining.
                if self.joined {
                    self.clocks.time.count(&address, ahead, now);
                }
            }
            Event::Tick { wall } => self.on_tick(now, wall),
        }
        // Requests and replies come in thousands, and nothing else follows from them.
        if !is_routine {
            // In this order, because each step may make the next one possible.
            self.dial(now);
            self.drive_join(now);
            let concerned = self.take_concerned();
            self.fill_tables(now, &concerned);
            self.open_tables(now, &concerned);
            self.drive_leadership(now, &concerned);
        }
        core::mem::take(&mut self.effects)
    }

    /// The tables.
    pub fn tables(&self) -> &T {
        &self.host
    }

    /// The members of the cluster.
    pub fn members(&self) -> &Members {
        &self.members
    }

    fn on_linked(&mut self, now: Millis, peer: NodeId, members: &[Member]) {
        let incarnation = peer.incarnation();
        self.begin_meeting(now, &peer, members);
        self.learn(now, incarnation, members);
        self.members.linked(&itself(&peer, members), now);
        self.members_changed();
        self.dials.linked(&peer);
        self.doubt_path(&peer, now);
        let link = Link {
            peer,
            since: now,
            join: None,
            told_join: None,
            told: gossip::Told::default(),
            hearsay: hearsay::Hearsay::default(),
            probe: Probe::new(now),
        };
        self.links.insert(incarnation, link);
        if !self.dropped.is_empty() {
            let message = Message::Dropped(self.dropped());
            self.effects.push(Effect::Send { to: incarnation, message });
        }
        // `drive_join` sends `Join` after these declarations. So the peer knows when it has heard
        // of all tables.
        for state in self.tables.values() {
            self.effects.push(Effect::Send { to: incarnation, message: state.declare() });
        }
        self.clocks.time.linked(incarnation);
        self.ask_clock(now, incarnation);
    }

    fn on_unlinked(&mut self, now: Millis, peer: &NodeId, closed: bool) {
        let incarnation = peer.incarnation();
        if self.links.remove(&incarnation).is_none() {
            return;
        }
        // A table without peers may open once the node has been without a link for long enough.
        self.apart_since = Some(now);
        self.clocks.time.unlinked(incarnation);
        if self.members.unlinked(peer, closed, now)
            && let Some(successor) = self.members.named(&peer.name)
        {
            self.dials.member(&successor.member, now);
            self.members_changed();
        }
        self.states_changed();
        self.dials.unlinked(peer, now);
        self.paths.unlinked(peer, now);
        self.wake_all();
        // Another leader may answer the requests that the peer took with it.
        self.ask_again(now, incarnation, None);
        self.answering.retain(|(to, _)| *to != incarnation);
        self.finishing.retain(|(from, _)| *from != incarnation);
        for (id, state) in &mut self.tables {
            state.unlinked(incarnation);
            self.host.with(*id, |table| table.detach(incarnation));
        }
    }

    fn on_message(&mut self, now: Millis, from: Incarnation, message: Message) {
        // The link may have ended while the message was in a queue.
        if !self.links.contains_key(&from) {
            return;
        }
        match message {
            Message::Declare { name, declaration, epochs } => {
                self.on_declare(now, from, name, declaration, epochs);
            }
            Message::Dropped(dropped) => self.on_dropped(Some(from), dropped),
            Message::Attach { table, seq } => self.on_attach(now, from, table, seq),
            Message::Ack { table, seq } => self.with_table(table, |t| t.on_ack(from, seq)),
            Message::Sync { table, session, body } => {
                self.on_sync(now, from, table, session, body);
            }
            Message::Report { table, about, seen, fingerprint } => {
                // No link will bring these events, so only a sync with the peer that reported them
                // can.
                if self.with_table(table, |t| t.on_report(about, &seen, fingerprint, now)) {
                    self.ask(now, from, table);
                }
                // Reports that are passed on say nothing of the peer itself.
                if about == from {
                    self.on_standing(now, from, table);
                }
            }
            Message::Apart { table, members, lowest, rehearsal } => {
                self.on_apart(now, from, table, (members, lowest), rehearsal);
            }
            Message::Atomic { table, body } => self.on_atomic(now, from, table, body),
            Message::Join(state) => {
                if let Some(link) = self.links.get_mut(&from) {
                    link.join = Some(state);
                }
                self.meet_joining(from, state);
                // From now on tables may be filled from the peer, or need not wait for it.
                self.wake_all();
            }
            Message::Members(members) => self.learn(now, from, &members),
            Message::AskClock { asked } => self.on_ask_clock(now, from, asked),
            Message::Clock { asked, wall } => self.on_clock(now, from, asked, wall),
            // The membership protocol runs beside the core.
            Message::Swim(_) => {}
        }
    }

    fn on_heard(&mut self, now: Millis, id: NodeId, address: String, up: bool) {
        // The membership protocol may hear of a process before any peer tells of it.
        if !self.members.knows(&id) {
            self.learn(now, Incarnation::NOBODY, &[unheard(id.clone(), address)]);
        }
        self.members.heard(&id, up, now);
        self.states_changed();
    }

    fn on_tick(&mut self, now: Millis, wall: Millis) {
        self.judge_members(now);
        self.trust_paths(now);
        self.end_meetings(now);
        // Before the probes: a write is a reason to probe every peer.
        self.wake_stirred();
        self.tend_clocks(now, wall);
        // Before the reports, which may be about members that a peer has not heard of.
        self.tell_members();
        let awake = self.attend();
        self.care_for_syncs(now, &awake);
        self.care_for_holds(now, &awake);
        if now.since(self.last_report) >= self.settings.report_interval {
            self.last_report = now;
            self.report(&awake);
            self.judge_siblings(&awake);
            self.let_rest(&awake);
        }
    }

    /// Stability waits for other members from now on.
    fn members_changed(&mut self) {
        self.wake_all();
        let awaited = self.members.awaited();
        self.clocks.time.keep(&awaited);
        // While many nodes link, most news concern only their links, which no table depends on.
        if awaited != self.awaited {
            for (id, state) in &mut self.tables {
                state.forget_reports(&awaited);
                self.host.with(*id, |table| table.set_members(awaited.clone()));
            }
            self.awaited = awaited;
        }
        self.states_changed();
    }

    /// Some member may be up or down that was not before: tables that hide show others' records.
    fn states_changed(&mut self) {
        let all = self.members.others();
        let states: BTreeMap<NodeId, MemberState> =
            all.map(|known| (known.member.id.clone(), known.state)).collect();
        // Walking the records of owners costs time, so do it only after a change.
        if states == self.states {
            return;
        }
        // A leader notes which members have ended.
        self.wake_all();
        for (node, state) in &states {
            let before = self.states.get(node);
            if before == Some(state) {
                continue;
            }
            let node = node.clone();
            let notice = match state {
                MemberState::Up => Notice::Up { node },
                // The node was never up here, so there is no loss to report.
                _ if before != Some(&MemberState::Up) => continue,
                MemberState::Left => Notice::Down { node, cause: DownCause::Left },
                MemberState::Down => Notice::Down { node, cause: DownCause::Silent },
            };
            self.effects.push(Effect::Notice(notice));
        }
        let before = core::mem::replace(&mut self.states, states);
        for (node, state) in before {
            if self.states.contains_key(&node) {
                continue;
            }
            if state == MemberState::Up {
                // No newer process has taken the node's place: other nodes gave it up and forgot it
                // before this node did.
                let succeeded = self.members.successor(&node).is_some();
                let cause = if succeeded { DownCause::Superseded } else { DownCause::Silent };
                let notice = Notice::Down { node: node.clone(), cause };
                self.effects.push(Effect::Notice(notice));
            }
            if self.members.named(&node.name).is_none() {
                self.note_forgotten(node);
            }
        }
        for id in self.tables.keys().copied().collect::<Vec<_>>() {
            self.show_owners(id);
        }
    }

    /// The node that writes outcomes: the lowest id among this node and the linked ones that have
    /// joined.
    fn leader(&self) -> &NodeId {
        // A node that has not joined writes no outcomes, so it must not be the leader.
        let joined = self.links.values().filter(|link| link.join == Some(JoinState::Joined));
        let linked = joined.map(|link| &link.peer).filter(|peer| self.stays(peer));
        linked.min().map_or(&self.settings.id, |lowest| lowest.min(&self.settings.id))
    }

    /// Returns true if a linked peer has not said goodbye.
    fn stays(&self, peer: &NodeId) -> bool {
        let known = self.members.named(&peer.name).filter(|known| known.member.id == *peer);
        known.is_none_or(|known| known.state != MemberState::Left)
    }

    fn dial(&mut self, now: Millis) {
        for address in self.dials.due(now) {
            self.effects.push(Effect::Dial { address });
        }
        let waited = now.since(self.born) >= self.settings.patience;
        // Try all addresses before the tables are filled: several peers can then send a part each.
        if !self.started && !self.name_taken && (waited || self.dials.all_tried()) {
            self.started = true;
            self.wake_all();
        }
    }

    /// Runs a step on the table `id`, if this node has it. A peer may declare a table differently,
    /// and then uses another id.
    fn with_table<R: Default>(
        &self,
        id: TableId,
        step: impl FnOnce(&mut Table<T::Store>) -> R,
    ) -> R {
        if self.tables.contains_key(&id) { self.host.with(id, step) } else { R::default() }
    }
}
