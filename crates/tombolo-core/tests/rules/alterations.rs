//! Alterations of a table: the order of versions across them, and the changes that watchers get.

use tombolo_core::{
    BTreeStore, Change, ConfigHistory, Entry, EntryRef, Incarnation, Millis, OpRef, Policy, Table,
    TableConfig, TableLimits,
};

const ME: Incarnation = Incarnation(1);
const PEER: Incarnation = Incarnation(2);
const NOW: Millis = Millis(1_000_000);

fn table(me: Incarnation) -> Table<BTreeStore> {
    let config = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    let store = BTreeStore::default();
    let limits = TableLimits::default();
    let mut table = Table::new(me, store, limits, &config, ConfigHistory::default());
    table.set_wall(NOW);
    table
}

fn put(table: &mut Table<BTreeStore>, value: &[u8]) -> Entry {
    let written = table.write(NOW, b"key", Change::Put { value, expires: None, owner: None });
    let written = written.expect("a value is always written");
    let dot = written.dot;
    let timestamp = written.timestamp;
    let meta = written.meta;
    EntryRef { dot, timestamp, meta, expires: None, value: Some(value) }.to_entry()
}

/// A watched table with two concurrent values of one key.
fn contested() -> (Table<BTreeStore>, u64) {
    let mut table = table(ME);
    table.attach(PEER);
    table.on_attach(PEER, 0);
    put(&mut table, b"ours");
    let theirs = put(&mut self::table(PEER), b"theirs");
    let entry = theirs.as_ref();
    table.apply_op(PEER, &OpRef { key: b"key", entry, replaces: &[], after: &[], request: None });
    assert_eq!(table.sibling_keys(), 1);
    let head = table.watch();
    (table, head)
}

fn alter(table: &mut Table<BTreeStore>) {
    let config = TableConfig { policy: Policy::Ignore, ..TableConfig::default() };
    table.adopt(&config, ConfigHistory::default());
}

fn count_changes(table: &Table<BTreeStore>, since: u64) -> usize {
    let changes = table.changes_since(since, usize::MAX).expect("they are kept");
    assert!(changes.iter().all(|change| change.contested && &*change.key == b"key"));
    changes.len()
}

#[test]
fn an_alteration_publishes_every_contested_key() {
    let (mut table, head) = contested();
    alter(&mut table);
    assert_eq!(count_changes(&table, head), 1);
}

#[test]
fn an_alteration_during_a_pause_publishes_too_and_so_does_its_end() {
    let (mut table, head) = contested();
    table.pause();
    alter(&mut table);
    assert_eq!(count_changes(&table, head), 1);
    table.unpause();
    assert_eq!(count_changes(&table, head), 2);
}

#[test]
fn another_policy_is_applied_to_what_the_last_one_left_unresolved() {
    let (mut table, _) = contested();
    let declared = TableConfig { policy: Policy::MergeOnly, ..TableConfig::default() };
    table.adopt(&declared, ConfigHistory::default());
    let conflict = table.resolvable(NOW, 9).pop().expect("both values are stable");
    assert!(table.alarm(&conflict, NOW, "somebody has to decide"));
    assert!(table.resolvable(NOW, 9).is_empty());
    table.adopt(&TableConfig { max_memory: Some(1 << 20), ..declared }, ConfigHistory::default());
    assert_eq!(table.alarms(), 1, "the policy is the same");
    alter(&mut table);
    assert_eq!(table.alarms(), 0);
    assert_eq!(table.resolvable(NOW, 9), [conflict]);
    assert!(table.conflict_log().iter().all(|conflict| conflict.settled.is_some()));
}

#[test]
fn a_write_after_an_alteration_wins_over_a_later_one_from_before_it() {
    let before = put(&mut table(PEER), b"before");
    let mut table = table(ME);
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    table.adopt(
        &TableConfig::last_writer_wins(),
        ConfigHistory::default().after(&newest).expect("the first"),
    );
    table.write(Millis(1), b"key", Change::Put { value: b"after", expires: None, owner: None });
    table.attach(PEER);
    table.on_attach(PEER, 0);
    let entry = before.as_ref();
    table.apply_op(PEER, &OpRef { key: b"key", entry, replaces: &[], after: &[], request: None });
    let values: Vec<_> = table.visible(b"key", NOW).into_iter().map(|it| it.value).collect();
    assert_eq!(values, [Some(b"after".as_slice().into())]);
}

/// The deleted value would have beaten the older write. That value is gone now, so the delete must
/// beat the older write in its place.
#[test]
fn a_delete_after_the_last_writer_has_ceased_to_win_removes_an_older_write_of_that_time() {
    let mut table = table(ME);
    table.adopt(&TableConfig::last_writer_wins(), ConfigHistory::default());
    let older = put(&mut self::table(PEER), b"older");
    table.write(NOW.plus(1), b"key", Change::Put { value: b"newer", expires: None, owner: None });
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    table.adopt(
        &newest,
        ConfigHistory::default().after(&TableConfig::last_writer_wins()).expect("the first"),
    );
    table.write(NOW.plus(2), b"key", Change::Delete);
    table.attach(PEER);
    table.on_attach(PEER, 0);
    let entry = older.as_ref();
    table.apply_op(PEER, &OpRef { key: b"key", entry, replaces: &[], after: &[], request: None });
    assert_eq!(table.visible(b"key", NOW), []);
}

#[test]
fn watchers_start_over_once_if_the_time_is_set_back() {
    let mut table = table(ME);
    let change = || Change::Put { value: b"v", expires: Some(NOW.plus(9)), owner: None };
    let earlier = Millis(NOW.0 - 30_000);
    let head = table.watch();
    table.write(earlier, b"key", change());
    table.set_wall(earlier);
    assert!(table.changes_since(head, 9).is_err());

    // A transaction writes at the time of its timestamp, which is still ahead.
    let head = table.watch();
    table.write(NOW, b"other", change());
    table.set_wall(earlier);
    assert_eq!(table.changes_since(head, 9).expect("they are kept").len(), 1);
}
