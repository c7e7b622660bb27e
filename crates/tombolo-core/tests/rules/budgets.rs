//! The alarm for deletes that exceed their budget.

use tombolo_core::{
    BTreeStore, Budget, Change, ConfigHistory, Incarnation, Millis, Policy, SweepScope, Table,
    TableConfig, TableLimits,
};

const PEER: Incarnation = Incarnation(2);
const NOW: Millis = Millis(1_000_000);

fn delete(table: &mut Table<BTreeStore>, count: usize) {
    for _ in 0..count {
        table.write(NOW, b"k", Change::Put { value: b"v", expires: None, owner: None });
        table.write(NOW, b"k", Change::Delete);
    }
}

fn overrun_at(table: &mut Table<BTreeStore>, now: Millis) -> u64 {
    while table.gc(now, NOW, SweepScope::All) {}
    table.overruns().of(Budget::Deletes)
}

#[test]
fn a_burst_of_deletes_raises_an_alarm_only_if_a_node_does_not_confirm_it() {
    let config = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    let store = BTreeStore::default();
    let mut table = Table::new(
        Incarnation(1),
        store,
        TableLimits::default(),
        &config,
        ConfigHistory::default(),
    );
    table.set_nodes([PEER].into());
    table.attach(PEER);
    table.on_attach(PEER, 0);

    delete(&mut table, 200_001);
    assert_eq!(overrun_at(&mut table, NOW), 0);
    assert_eq!(overrun_at(&mut table, NOW.plus(11_000)), 100_000);

    delete(&mut table, 100_000);
    assert_eq!(overrun_at(&mut table, NOW.plus(11_000)), 100_000);
    table.on_report(PEER, &table.seen(), None, NOW.plus(12_000));
    assert_eq!(overrun_at(&mut table, NOW.plus(30_000)), 100_000);

    // The peer is back from a partition, and its writes have yet to be merged.
    table.detach(PEER);
    table.attach(PEER);
    table.on_attach(PEER, 5);
    delete(&mut table, 200_001);
    assert!(overrun_at(&mut table, NOW.plus(30_000)) > 100_000);
}
