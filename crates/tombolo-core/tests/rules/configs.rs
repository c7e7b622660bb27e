//! A node creates, alters and opens tables, with its own configs and those of a peer.

use crate::memory::{Memory, NOW, linked, me, peer};
use crate::peers::{messages_to, session};
use std::collections::BTreeSet;
use tombolo_core::{
    Change, ConfigHistory, CreateTableError, Dropped, Effect, Event, JoinState, Kind, Merge,
    Message, Node, NodeId, Notice, Policy, Settings, TableConfig, TableConfigError, TableHost,
    TableId,
};

fn receives_config(
    node: &mut Node<Memory>,
    config: &TableConfig,
    history: &ConfigHistory,
) -> Vec<Effect> {
    let name = "t".to_owned();
    let config = config.clone();
    let history = history.clone();
    let message = Message::TableConfig { name, config, history };
    node.handle(NOW, Event::Received { from: peer().incarnation(), message })
}

fn sorted() -> TableConfig {
    TableConfig { kind: Kind::OrderedSet, ..TableConfig::last_writer_wins() }
}

/// The tables that are declared to the peer.
fn declared_tables(effects: &[Effect]) -> Vec<String> {
    let names = effects.iter().filter_map(|effect| match effect {
        Effect::Send { message: Message::TableConfig { name, .. }, .. } => Some(name.clone()),
        _ => None,
    });
    names.collect()
}

fn attached(effects: &[Effect]) -> Vec<TableId> {
    let attached = effects.iter().filter_map(|effect| match effect {
        Effect::Attach { table, .. } => Some(*table),
        _ => None,
    });
    attached.collect()
}

fn notices(effects: &[Effect]) -> Vec<&Notice> {
    let notices = effects.iter().filter_map(|effect| match effect {
        Effect::Notice(notice) => Some(notice),
        _ => None,
    });
    notices.collect()
}

#[test]
fn a_node_creates_the_table_that_a_peer_declares() {
    let mut node = linked();
    let effects = receives_config(&mut node, &sorted(), &ConfigHistory::default());
    assert_eq!(node.tables().made, ["t"]);
    assert_eq!(declared_tables(&effects), ["t"]);
    assert!(matches!(notices(&effects)[..], [Notice::Adopted { table, .. }] if table == "t"));
    assert_eq!(attached(&effects), [TableId::of("t")]);
    let view = node.table_view(TableId::of("t")).unwrap();
    assert_eq!((view.config, view.missing.len()), (sorted(), 1));
}

#[test]
fn the_alteration_of_a_peer_is_adopted() {
    let mut node = linked();
    receives_config(&mut node, &sorted(), &ConfigHistory::default());
    let altered = TableConfig { policy: Policy::Newest, ..sorted() };
    let history = ConfigHistory::default().after(&sorted()).unwrap();
    let effects = receives_config(&mut node, &altered, &history);
    let adopted = effects.iter().filter(|effect| matches!(effect, Effect::Adopt { .. }));
    assert_eq!(adopted.count(), 1);
    assert!(
        node.table_views().iter().all(|view| view.config == altered && view.config_version == 1)
    );
    assert!(matches!(
        notices(&effects)[..],
        [Notice::Altered { table, .. }] if *table == TableId::of("t")
    ));
    let effects = node.alter(NOW, "t", TableConfig { merge: Merge::Manual, ..altered }).unwrap();
    assert_eq!(declared_tables(&effects), ["t"]);
}

#[test]
fn another_kind_is_a_mismatch() {
    let mut node = linked();
    receives_config(&mut node, &sorted(), &in_use());
    let other = TableConfig::last_writer_wins();
    let effects = receives_config(&mut node, &other, &in_use());
    let [Notice::Mismatch(mismatch)] = notices(&effects)[..] else { panic!("{effects:?}") };
    assert_eq!((&mismatch.ours, &mismatch.theirs), (&sorted(), &other));
    assert_eq!(attached(&effects), []);
    assert!(node.table_views().iter().all(|view| {
        view.mismatches == [(peer().incarnation(), other.clone())] && view.missing.is_empty()
    }));
    assert!(matches!(node.create(NOW, "t", other), Err(CreateTableError::Mismatch(_))));
}

/// Two nodes create a table at the same time with different configs, and only one config can win.
#[test]
fn a_table_that_was_never_in_use_gives_way_to_one_of_another_shape() {
    let mut node = linked();
    node.create(NOW, "t", sorted()).unwrap();
    let other = TableConfig::last_writer_wins();
    let effects = receives_config(&mut node, &other, &in_use());
    assert!(matches!(notices(&effects)[..], [Notice::Overruled(_)]));
    assert_eq!((declared_tables(&effects).len(), attached(&effects)), (1, vec![TableId::of("t")]));
    let views = node.table_views();
    assert!(views.len() == 1 && views.iter().all(|view| view.config == other));
    assert!(matches!(node.create(NOW, "t", sorted()), Err(CreateTableError::Mismatch(_))));
}

#[test]
fn an_invalid_config_is_refused() {
    let mut node = linked();
    let invalid = TableConfig { max_memory: Some(0), ..sorted() };
    let effects = receives_config(&mut node, &invalid, &ConfigHistory::default());
    let error = TableConfigError::NoMemory;
    assert_eq!(
        node.create(NOW, "t", invalid).unwrap_err(),
        CreateTableError::Invalid(error.clone())
    );
    assert_eq!(
        notices(&effects),
        [&Notice::Refused { table: "t".into(), peer: "peer".into(), error }]
    );
    assert!(node.tables().made.is_empty());
}

#[test]
fn a_new_peer_learns_of_dropped_tables_first() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
    node.drop_table("t").unwrap();
    node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
    let effects =
        node.handle(NOW, Event::Linked { peer: peer(), site: String::new(), nodes: Vec::new() });
    let dropped = Message::Dropped(vec![Dropped { name: "t".into(), generations: 1 }]);
    let position = |wanted: &dyn Fn(&Message) -> bool| {
        let sent =
            |effect: &Effect| matches!(effect, Effect::Send { message, .. } if wanted(message));
        effects.iter().position(sent).expect("it is sent")
    };
    let declared = position(&|message| matches!(message, Message::TableConfig { .. }));
    assert!(position(&|message| *message == dropped) < declared);
}

#[test]
fn a_peer_cannot_declare_tables_without_end() {
    let mut node = linked();
    let mut refused = 0;
    for number in 0..32_768 + 8 {
        let name = format!("t{number}");
        let config = TableConfig::last_writer_wins();
        let message = Message::TableConfig { name, config, history: ConfigHistory::default() };
        let effects = node.handle(NOW, Event::Received { from: peer().incarnation(), message });
        let is_refusal = |notice: &&&Notice| matches!(notice, Notice::Refused { .. });
        refused += notices(&effects).iter().filter(is_refusal).count();
    }
    assert_eq!((node.tables().made.len(), refused), (32_768, 8));
}

/// If the table opened before the peer has adopted its config, the first write would not wait for
/// that peer.
#[test]
fn a_table_stays_closed_while_the_config_of_a_peer_gives_way() {
    let opens = |in_use| {
        let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
        node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
        node.handle(NOW, Event::Linked { peer: peer(), site: String::new(), nodes: Vec::new() });
        let message = Message::Join(JoinState::Joined);
        node.handle(NOW, Event::Received { from: peer().incarnation(), message });
        let used = ConfigHistory::from_past(Vec::new(), true).unwrap();
        node.restore(NOW, "t", sorted(), used, &[]).unwrap();
        let history = ConfigHistory::from_past(Vec::new(), in_use).unwrap();
        receives_config(&mut node, &TableConfig::last_writer_wins(), &history);
        node.table_views().iter().all(|view| view.writable)
    };
    assert!(opens(true) && !opens(false));
}

fn strict_names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(ToString::to_string).collect()
}

fn in_use() -> ConfigHistory {
    ConfigHistory::from_past(Vec::new(), true).unwrap()
}

fn receives_withdrawal(node: &mut Node<Memory>) -> Vec<Effect> {
    let message = Message::Withdrawn { table: TableId::of("t") };
    node.handle(NOW, Event::Received { from: peer().incarnation(), message })
}

#[test]
fn peers_learn_that_a_strict_table_has_replaced_an_unopened_table() {
    let mut node = linked();
    receives_config(&mut node, &sorted(), &ConfigHistory::default());
    let effects = node.set_strict_names(NOW, strict_names(&["t"]));
    assert_eq!(messages_to(effects, &peer()), [Message::Withdrawn { table: TableId::of("t") }]);
    assert!(node.table_views().is_empty());
}

/// The peer may already have a report of that write, so the replica must not become empty again.
#[test]
fn an_unopened_table_that_has_seen_a_write_is_not_replaced() {
    let with_write = || {
        let mut node = linked();
        receives_config(&mut node, &sorted(), &ConfigHistory::default());
        let put = Change::Put { value: b"v", expires: None, owner: None };
        node.tables().with(TableId::of("t"), |table| {
            table.open();
            assert!(table.write(NOW, b"k", put).is_some());
        });
        node
    };
    let mut node = with_write();
    node.set_strict_names(NOW, strict_names(&["t"]));
    assert_eq!(node.table_views().len(), 1);
    let mut node = with_write();
    let effects = receives_config(&mut node, &TableConfig::last_writer_wins(), &in_use());
    assert_eq!(node.table_views()[0].config, sorted());
    assert_eq!(declared_tables(&effects), ["t"], "the peer learns that this config is in use");
}

#[test]
fn replication_starts_anew_with_a_peer_that_has_withdrawn_its_table() {
    let mut node = linked();
    receives_config(&mut node, &sorted(), &in_use());
    assert!(node.is_peer_in_initial_sync(peer().incarnation()));
    assert_eq!(declared_tables(&receives_withdrawal(&mut node)), ["t"]);
    assert!(!node.is_peer_in_initial_sync(peer().incarnation()));
    assert_eq!(attached(&receives_config(&mut node, &sorted(), &in_use())), [TableId::of("t")]);
}

#[test]
fn a_withdrawn_table_does_not_return_when_the_strict_table_is_dropped() {
    let mut node = linked();
    node.set_strict_names(NOW, strict_names(&["t"]));
    receives_config(&mut node, &sorted(), &ConfigHistory::default());
    receives_withdrawal(&mut node);
    node.set_strict_names(NOW, strict_names(&[]));
    assert!(node.table_views().is_empty());
}

#[test]
fn a_shadowed_table_is_also_replicated_with_peers_that_announced_it_before_it_opened() {
    let mut node = linked();
    let other = NodeId { name: "other".into(), started: 1 };
    node.handle(NOW, Event::Linked { peer: other.clone(), site: String::new(), nodes: Vec::new() });
    node.set_strict_names(NOW, strict_names(&["t"]));
    receives_config(&mut node, &sorted(), &ConfigHistory::default());
    let message = Message::TableConfig { name: "t".into(), config: sorted(), history: in_use() };
    let effects = node.handle(NOW, Event::Received { from: other.incarnation(), message });
    assert_eq!(attached(&effects), [TableId::of("t"); 2]);
}

/// The end of an old response must not complete a new sync that has received no records.
#[test]
fn a_table_that_is_created_again_does_not_reuse_the_numbers_of_its_syncs() {
    let session = |effects| session(effects, &peer()).expect("the node requests its initial sync");
    let mut node = linked();
    node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    let message = Message::Join(JoinState::Joined);
    node.handle(NOW, Event::Received { from: peer().incarnation(), message });
    let first = session(receives_config(&mut node, &sorted(), &ConfigHistory::default()));
    node.set_strict_names(NOW, strict_names(&["t"]));
    assert!(session(receives_config(&mut node, &sorted(), &in_use())) > first);
}
