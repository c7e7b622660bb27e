//! Simulates a second table on a node, whose writes under memory pressure evict keys of the
//! database.

use crate::store::SimStore;
use crate::tables::SimWriter;
use tombolo_core::{ConfigHistory, Evict, OpRef, Table, TableConfig, TableId};
use tombolo_data::{
    Keyspace, NeighbourTables, Outbox, Records, Refusal, TableRules, Victim, Writer,
};

/// The database, as the other table sees it.
struct Database<'a>(Evict, &'a dyn Records);

impl NeighbourTables for Database<'_> {
    fn for_each(&self, see: &mut dyn FnMut(TableId, Evict, &dyn Records)) {
        see(TableId(0), self.0, self.1);
    }
}

/// The outbox of a table that no peer has.
struct NoPeers;

impl Outbox for NoPeers {
    fn add(&mut self, _: &OpRef<'_>) {}

    fn send(&mut self, _: u64, _: bool) {}
}

/// Writes to a new table that is under the same memory pressure as `database`. Returns the keys of
/// `database` that this write chooses for eviction.
pub(super) fn displace(database: &SimWriter<'_>) -> Vec<Victim> {
    let table_config = TableConfig::last_writer_wins();
    let (store, reader) = SimStore::open(true);
    let limits = database.table.limits().to_owned();
    let mut table =
        Table::new(database.table.me(), store, limits, &table_config, ConfigHistory::default());
    let mut keyspace = Keyspace::new(TableRules::of(&table_config));
    let mut other = Writer {
        table: &mut table,
        keyspace: &mut keyspace,
        records: &reader,
        neighbours: &Database(database.keyspace.rules().evict, database.records),
        outbox: &mut NoPeers,
        now: database.now,
        pressure: database.pressure,
        memory_limit: database.memory_limit,
        has_stalled: false,
    };
    let put = other.put([(&b"key"[..], Some(&b"value"[..]))].into_iter(), None);
    assert!(matches!(put, Ok(Ok(_) | Err(Refusal::MemoryFull))), "{put:?}");
    keyspace.take_displaced().into_iter().map(|(_, victim)| victim).collect()
}
