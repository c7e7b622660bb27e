//! Peers with wrong clocks.

use crate::memory::{Memory, NOW, linked, me, peer};
use crate::peers::messages_to;
use tombolo_core::{
    Change, ConfigHistory, Dot, Effect, EntryRef, Event, Message, Millis, Node, NodeInfo, Notice,
    OpRef, Settings, TableConfig, TableHost, Timestamp, WriteMeta,
};

#[test]
fn the_most_wrong_clock_of_all_is_named_once() {
    let mut node = linked();
    let mut now = NOW;
    let mut named = 0;
    for _ in 0..5 {
        let message = Message::ClockReply { sent_at: now, wall: Millis(u64::MAX) };
        node.handle(now, Event::Received { from: peer().incarnation(), message });
        now = now.plus(1_000);
        let effects = node.handle(now, Event::Tick { wall: now });
        let is_clock = |effect: &&Effect| matches!(effect, Effect::Notice(Notice::Clock { .. }));
        named += effects.iter().filter(is_clock).count();
    }
    assert_eq!(named, 1);
}

#[test]
fn a_node_that_was_stopped_last_removes_only_its_own_values_until_it_has_met_another() {
    let said_goodbye = NodeInfo {
        id: peer(),
        address: String::new(),
        left: true,
        forgotten: 0,
        linked_to: Vec::new(),
        links_version: 1,
    };
    let settings = Settings::new(me(), "me:1".into());
    let forget_after = settings.forget_after;
    let mut node = Node::new(settings, Memory::default(), NOW);
    let config = TableConfig::last_writer_wins();
    let history = ConfigHistory::default();
    let (table, _) = node.restore(NOW, "t", config, history, &[said_goodbye]).unwrap();
    let expires = Some(NOW.plus(1));
    node.tables().with(table, |table| {
        let other = peer().incarnation();
        let entry = EntryRef {
            dot: Dot { origin: other, seq: 1 },
            timestamp: Timestamp::default(),
            meta: WriteMeta::default(),
            expires,
            value: Some(b"v"),
        };
        table.attach(other);
        table.apply_op(
            other,
            &OpRef { key: b"theirs", entry, replaces: &[], after: &[], request: None },
        );
        let ours = Change::Put { value: b"v", expires, owner: None };
        assert!(table.write(NOW, b"ours", ours).is_some());
    });
    let left_at = |now: Millis| {
        node.tables().with(table, |table| {
            while table.sweep(now, node.may_sweep(now)) {}
            table.len()
        })
    };
    assert_eq!(left_at(NOW.plus(60_000)), 1, "this machine's clock may be ahead");
    assert_eq!(left_at(NOW.plus(forget_after)), 0, "nobody came back");
}

/// Returns a node as a snapshot lists it.
fn saved_node(id: tombolo_core::NodeId) -> NodeInfo {
    let address = "peer:1".into();
    NodeInfo { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 1 }
}

/// Removing the records of a superseded owner needs no clock, so it happens even while the node may
/// remove no expired value (rule "Hidden owners").
#[test]
fn records_go_with_their_owner_although_no_clock_is_known() {
    use tombolo_core::{NodeId, OwnerDown, Policy, SweepScope};
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    let hiding = TableConfig {
        policy: Policy::Newest,
        owner_down: OwnerDown::Hide,
        ..TableConfig::last_writer_wins()
    };
    let (table, _) = node.create(NOW, "t", hiding).unwrap();
    let change = Change::Put { value: b"v", expires: None, owner: Some(peer().incarnation()) };
    node.tables().with(table, |table| table.write(NOW, b"k", change).is_some());
    for (started, records) in [(peer().started, 1), (peer().started + 1, 0)] {
        node.restore_nodes(NOW, &[saved_node(NodeId { started, ..peer() })]);
        assert!(matches!(node.may_sweep(NOW), SweepScope::Nothing));
        node.tables().with(table, |table| {
            while table.gc(NOW, NOW, SweepScope::Nothing) {}
            assert_eq!(table.len(), records);
        });
    }
}

/// The node may have started from a snapshot, on a machine whose clock is wrong
/// (rule "Expiry and clocks").
#[test]
fn a_node_that_knows_nodes_and_none_of_their_clocks_removes_no_expired_value() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    let (table, _) = node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
    let change = Change::Put { value: b"v", expires: Some(NOW), owner: None };
    node.tables().with(table, |table| table.write(NOW, b"k", change).is_some());
    let values_left = |node: &Node<Memory>| {
        let late = NOW.plus(10_000);
        let may_sweep = node.may_sweep(late);
        node.tables().with(table, |table| {
            while table.gc(late, late, may_sweep) {}
            table.len()
        })
    };
    node.restore_nodes(NOW, &[saved_node(peer())]);
    assert_eq!(values_left(&node), 1);
    node.handle(NOW, Event::Linked { peer: peer(), site: String::new(), nodes: Vec::new() });
    assert_eq!(values_left(&node), 0);
}

#[test]
fn timestamps_return_to_the_present_after_a_wrong_clock_unless_they_decide_about_deletes() {
    use tombolo_core::{
        BTreeStore, Change, ConfigHistory, Policy, Table, TableConfig, TableLimits,
    };
    let right = Millis(1_000_000);
    let wrong = right.plus(86_400_000);
    for (policy, expected) in [(Policy::Newest, right), (Policy::LastWriterWins, wrong)] {
        let config = TableConfig { policy, ..TableConfig::default() };
        let me = tombolo_core::Incarnation(1);
        let store = BTreeStore::default();
        let mut table =
            Table::new(me, store, TableLimits::default(), &config, ConfigHistory::default());
        let put = |value| Change::Put { value, expires: None, owner: None };
        table.write(wrong, b"k", put(b"early"));
        assert_eq!(table.write(right, b"k", put(b"late")).unwrap().timestamp.millis(), expected);
        assert_eq!(table.visible(b"k", right).len(), 1);
    }
}

#[test]
fn a_probe_gets_the_present_time_of_a_clock_that_was_corrected_since_the_last_tick() {
    let mut node = linked();
    node.handle(NOW, Event::Tick { wall: NOW.plus(60_000) });
    let message = Message::ClockRequest { sent_at: NOW };
    let probe = Event::Received { from: peer().incarnation(), message };
    node.read_wall_for(NOW, &probe, || NOW);
    let reply = Message::ClockReply { sent_at: NOW, wall: NOW };
    assert_eq!(messages_to(node.handle(NOW, probe), &peer()), [reply]);
}

#[test]
fn a_node_asks_again_at_once_before_it_follows_a_jump_of_all_clocks() {
    let mut node = linked();
    let jumped = |now: Millis| now.plus(60_000);
    let receives_time = |node: &mut Node<Memory>, now| {
        let message = Message::ClockReply { sent_at: now, wall: jumped(now) };
        node.handle(now, Event::Received { from: peer().incarnation(), message });
    };
    receives_time(&mut node, NOW);
    node.handle(NOW, Event::Tick { wall: jumped(NOW) });
    receives_time(&mut node, NOW);
    assert_eq!(node.clock().ahead(), 0, "this reading may be from before the own clock's jump");
    let now = NOW.plus(10);
    let effects = node.handle(now, Event::Tick { wall: jumped(now) });
    assert!(messages_to(effects, &peer()).contains(&Message::ClockRequest { sent_at: now }));
    receives_time(&mut node, now);
    assert_eq!(node.clock().ahead(), 60_000);
}
