//! A node may have thousands of idle tables and dozens of peers. Its ticks visit none of the
//! tables, and it sends its peers few messages.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use tombolo_core::{
    BTreeStore, BootstrapRule, Change, CreateTableError, Effect, Event, Incarnation, Message,
    Millis, NewTable, Node, NodeId, Settings, Table, TableConfig, TableHost, TableId, TableLimits,
};

/// Tables that count the steps that the node takes on them.
#[derive(Default)]
struct Counted {
    tables: RefCell<BTreeMap<TableId, Table<BTreeStore>>>,
    steps: Cell<usize>,
}

impl TableHost for Counted {
    type Store = BTreeStore;

    fn create(&mut self, new: NewTable<'_>) {
        let limits = TableLimits::default();
        let store = BTreeStore::default();
        let history = new.history.clone();
        let table = Table::new(me().incarnation(), store, limits, new.config, history);
        self.tables.get_mut().insert(new.id, table);
    }

    fn remove(&mut self, id: TableId) {
        self.tables.get_mut().remove(&id);
    }

    fn take_dirty(&mut self) -> Vec<TableId> {
        let tables = self.tables.get_mut().iter_mut();
        tables.filter_map(|(id, table)| table.take_dirty().then_some(*id)).collect()
    }

    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<BTreeStore>) -> R) -> R {
        self.steps.set(self.steps.get() + 1);
        step(self.tables.borrow_mut().get_mut(&id).expect("the node made the table"))
    }
}

fn me() -> NodeId {
    NodeId { name: "me".into(), started: 1 }
}

/// A node that has bootstrapped a cluster.
fn bootstrapped() -> Node<Counted> {
    let bootstrap = BootstrapRule { at_once: true, ..BootstrapRule::default() };
    let settings = Settings { bootstrap, ..Settings::new(me(), "me:1".into()) };
    let mut node = Node::new(settings, Counted::default(), Millis(0));
    node.handle(Millis(0), Event::Discovered { addresses: Vec::new(), complete: true });
    node
}

/// Lets a second pass. Returns the number of steps that the node took on tables.
fn second(node: &mut Node<Counted>, from: u64) -> usize {
    let before = node.tables().steps.get();
    for now in (from..from + 1_000).step_by(50).map(Millis) {
        node.handle(now, Event::Tick { wall: now });
    }
    node.tables().steps.get() - before
}

#[test]
fn ticks_visit_only_tables_that_something_happened_to() {
    let mut node = bootstrapped();
    for number in 0..1_000 {
        let declared =
            node.create(Millis(0), &format!("t{number}"), TableConfig::last_writer_wins());
        declared.expect("the limit of tables is not reached");
    }
    second(&mut node, 0);
    assert_eq!(second(&mut node, 1_000), 0);
    let written = TableId::of("t7");
    let change = Change::Put { value: b"v", expires: None, owner: None };
    node.tables().with(written, |table| table.write(Millis(2_000), b"k", change).is_some());
    assert!((1..100).contains(&second(&mut node, 2_000)));
    assert_eq!(second(&mut node, 3_000), 0);
}

/// A busy node gets this event all the time. If the event visited every table that is syncing, it
/// would keep the node busy for good.
#[test]
fn a_sign_of_life_from_a_busy_peer_visits_no_table() {
    let mut node = linked_to(1);
    let now = Millis(10_000);
    for number in 0..1_000 {
        let created = node.create(now, &format!("t{number}"), TableConfig::last_writer_wins());
        created.expect("the limit of tables is not reached");
    }
    node.handle(now, Event::Tick { wall: now });
    let before = node.tables().steps.get();
    node.handle(now, Event::Arriving { from: id("n0").incarnation() });
    assert_eq!(node.tables().steps.get() - before, 0);
}

#[test]
fn the_number_of_tables_is_limited() {
    let mut node = bootstrapped();
    for number in 0..CreateTableError::MAX_TABLES {
        let declared =
            node.create(Millis(0), &format!("t{number}"), TableConfig::last_writer_wins());
        declared.expect("the limit of tables is not reached");
    }
    let refused = node.create(Millis(0), "one more", TableConfig::last_writer_wins());
    assert_eq!(refused.map(drop), Err(CreateTableError::TooMany("one more".into())));
    assert!(node.create(Millis(0), "t0", TableConfig::last_writer_wins()).is_ok(), "it is there");
}

fn id(name: &str) -> NodeId {
    NodeId { name: name.into(), started: 1 }
}

/// Returns the messages among the effects, with their receivers.
fn sent(effects: Vec<Effect>) -> Vec<(Incarnation, Message)> {
    let message = |effect| match effect {
        Effect::Send { to, message } => Some((to, message)),
        _ => None,
    };
    effects.into_iter().filter_map(message).collect()
}

#[test]
fn a_node_rests_while_no_peer_is_missing_and_no_table_is_awake() {
    let mut node = bootstrapped();
    let peer = id("n1");
    second(&mut node, 0);
    assert!(node.is_at_rest());
    node.handle(
        Millis(1_000),
        Event::Linked { peer: peer.clone(), site: String::new(), nodes: Vec::new() },
    );
    node.create(Millis(1_000), "t", TableConfig::last_writer_wins())
        .expect("the limit of tables is not reached");
    assert!(!node.is_at_rest(), "the table is filled first");
    let declared = Message::Join(tombolo_core::JoinState::Searching);
    node.handle(Millis(1_000), Event::Received { from: peer.incarnation(), message: declared });
    second(&mut node, 2_000);
    second(&mut node, 3_000);
    assert!(node.is_at_rest());
    node.handle(Millis(4_000), Event::Unlinked { peer, closed: true });
    assert!(!node.is_at_rest(), "the peer may come back, or be down");
}

/// Returns a node with links to `count` peers, which have replied to their first probes.
fn linked_to(count: usize) -> Node<Counted> {
    let mut node = bootstrapped();
    for number in 0..count {
        let peer = id(&format!("n{number}"));
        let from = peer.incarnation();
        node.handle(Millis(0), Event::Linked { peer, site: String::new(), nodes: Vec::new() });
        let message = Message::ClockReply { sent_at: Millis(0), wall: Millis(0) };
        node.handle(Millis(0), Event::Received { from, message });
    }
    node
}

/// Ticks through `span`, and returns the peers that are probed, in order. `clock` gives a peer's
/// reply for the true time, or `None` if the peer does not reply.
fn probed(
    node: &mut Node<Counted>,
    span: Range<u64>,
    clock: impl Fn(Incarnation, Millis) -> Option<Millis>,
) -> Vec<Incarnation> {
    let mut probed = Vec::new();
    for now in span.step_by(50).map(Millis) {
        for (from, message) in sent(node.handle(now, Event::Tick { wall: now })) {
            let Message::ClockRequest { sent_at } = message else { continue };
            probed.push(from);
            if let Some(wall) = clock(from, now) {
                node.handle(
                    now,
                    Event::Received { from, message: Message::ClockReply { sent_at, wall } },
                );
            }
        }
    }
    probed
}

fn distinct(peers: Vec<Incarnation>) -> usize {
    BTreeSet::from_iter(peers).len()
}

#[test]
fn an_idle_node_with_few_peers_probes_each_of_them_once_a_second() {
    let mut node = linked_to(8);
    assert_eq!(probed(&mut node, 1_000..11_000, |_, now| Some(now)).len(), 8 * 10);
}

#[test]
fn an_idle_node_probes_as_often_with_80_peers_as_with_12_and_all_get_their_turn() {
    for count in [12, 80] {
        let probed = probed(&mut linked_to(count), 1_000..21_000, |_, now| Some(now));
        assert_eq!(probed.len(), 4 * 20);
        assert_eq!(distinct(probed), count);
    }
}

#[test]
fn a_node_probes_all_of_its_many_peers_as_soon_as_a_table_is_awake() {
    let mut node = linked_to(80);
    node.create(Millis(1_000), "t", TableConfig::last_writer_wins())
        .expect("the limit of tables is not reached");
    assert_eq!(distinct(probed(&mut node, 1_000..1_050, |_, now| Some(now))), 80);
}

#[test]
fn one_late_reply_makes_a_node_probe_all_of_its_many_peers_until_it_comes() {
    let mut node = linked_to(80);
    let silent = probed(&mut node, 1_000..1_050, |_, _| None)[0];
    let others = probed(&mut node, 1_050..2_050, |peer, now| (peer != silent).then_some(now));
    assert_eq!(distinct(others), 80);
    probed(&mut node, 2_050..4_000, |_, now| Some(now));
    assert_eq!(probed(&mut node, 4_000..5_000, |_, now| Some(now)).len(), 4);
}

#[test]
fn one_wrong_clock_makes_a_node_measure_all_of_its_many_peers() {
    let mut node = linked_to(80);
    let all_set = probed(&mut node, 1_000..3_000, |_, now| Some(now.plus(60_000)));
    assert_eq!(distinct(all_set), 80);
}

#[test]
fn a_tick_visits_some_of_many_tables_and_all_get_their_turn() {
    let steps_of_a_tick = |tables: usize| {
        let mut node = bootstrapped();
        for number in 0..tables {
            node.create(Millis(0), &format!("t{number}"), TableConfig::last_writer_wins()).unwrap();
        }
        node.tables().steps.take();
        node.handle(Millis(100), Event::Tick { wall: Millis(100) });
        let steps = node.tables().steps.take();
        second(&mut node, 200);
        assert!(node.is_at_rest());
        steps
    };
    assert_eq!(steps_of_a_tick(4_000), steps_of_a_tick(1_000));
}

#[test]
fn the_links_of_a_node_are_passed_on_only_to_peers_without_a_link_to_it() {
    let mut node = bootstrapped();
    let mut now = Millis(0);
    for name in ["x", "y"] {
        node.handle(now, Event::Linked { peer: id(name), site: String::new(), nodes: Vec::new() });
    }
    // Returns the entries that the node gossips after `name` has reported its links.
    let mut gossips = |name: &str, links: &[&str]| -> Vec<String> {
        now = now.plus(100);
        let info = tombolo_core::NodeInfo {
            id: id(name),
            address: String::new(),
            left: false,
            forgotten: 0,
            linked_to: links.iter().map(|name| id(name).incarnation()).collect(),
            links_version: now.0,
        };
        let message = Message::Membership(vec![info]);
        node.handle(now, Event::Received { from: id(name).incarnation(), message });
        let messages = sent(node.handle(now, Event::Tick { wall: now })).into_iter();
        let nodes = messages.flat_map(|(_, message)| match message {
            Message::Membership(nodes) => nodes,
            _ => Vec::new(),
        });
        nodes.map(|info| info.id.name).collect()
    };
    gossips("x", &["y"]);
    assert!(gossips("y", &["x"]).is_empty());
    assert_eq!(gossips("x", &[]), ["y"], "x has not heard of the links of y from this node");
}

#[test]
fn a_new_table_that_waits_for_an_unresponsive_peer_leaves_the_node_ready() {
    let mut node = bootstrapped();
    node.handle(
        Millis(0),
        Event::Linked { peer: id("n1"), site: String::new(), nodes: Vec::new() },
    );
    node.create(Millis(0), "t", TableConfig::last_writer_wins()).unwrap();
    assert_eq!(node.unready(Millis(1)), []);
}

#[test]
fn the_only_peer_is_trusted_as_soon_as_it_has_caught_up() {
    let mut node = bootstrapped();
    let linked = || Event::Linked { peer: id("n1"), site: String::new(), nodes: Vec::new() };
    node.handle(Millis(0), linked());
    for broken in [Millis(5_000), Millis(10_000)] {
        node.handle(broken, Event::Unlinked { peer: id("n1"), closed: false });
        node.handle(broken.plus(200), linked());
    }
    assert_eq!(node.liveness().flapping_nodes().len(), 1);
    node.handle(Millis(10_250), Event::Tick { wall: Millis(10_250) });
    assert_eq!(node.liveness().flapping_nodes(), []);
}

/// Lets the peer `n0` report nodes. Returns true if the node reports that gossip as a flood.
fn report(node: &mut Node<Counted>, ids: impl Iterator<Item = NodeId>) -> bool {
    let info = |id| tombolo_core::NodeInfo {
        id,
        address: String::new(),
        left: false,
        forgotten: 0,
        linked_to: Vec::new(),
        links_version: 0,
    };
    let message = Message::Membership(ids.map(info).collect());
    let effects = node.handle(Millis(0), Event::Received { from: id("n0").incarnation(), message });
    effects.iter().any(|it| matches!(it, Effect::Notice(tombolo_core::Notice::Flood { .. })))
}

#[test]
fn a_start_time_in_the_future_is_rejected() {
    let mut node = linked_to(1);
    let ids = [tombolo_core::LATEST_START, 7].map(|started| NodeId { name: "b".into(), started });
    report(&mut node, ids.into_iter());
    assert_eq!(node.nodes().named("b").map(|known| known.node.id.started), Some(7));
}

#[test]
fn a_flood_of_nodes_is_forgotten_but_repeating_a_full_list_is_no_flood() {
    let mut node = linked_to(1);
    let invented = |numbers: Range<u32>| numbers.map(|number| id(&format!("x{number}")));
    for _ in 0..4 {
        assert!(!report(&mut node, invented(0..4_000)));
    }
    assert!(report(&mut node, invented(4_000..8_000)));
    assert_eq!(node.nodes().others().count(), 1);
}
