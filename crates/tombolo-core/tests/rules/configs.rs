//! A node creates, alters and opens tables, with its own configs and those of a peer.

use crate::memory::{Memory, NOW, linked, me, peer};
use tombolo_core::{
    ConfigHistory, CreateTableError, Dropped, Effect, Event, JoinState, Kind, Merge, Message, Node,
    Notice, Policy, Settings, TableConfig, TableConfigError, TableId,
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
    let in_use = ConfigHistory::from_past(Vec::new(), true).unwrap();
    receives_config(&mut node, &sorted(), &in_use);
    let other = TableConfig::last_writer_wins();
    let effects = receives_config(&mut node, &other, &in_use);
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
    let in_use = ConfigHistory::from_past(Vec::new(), true).unwrap();
    let effects = receives_config(&mut node, &other, &in_use);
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
