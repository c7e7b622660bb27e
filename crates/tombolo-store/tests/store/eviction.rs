//! The eviction of `tombolo-data` on this store. The tests control the clock and the memory
//! pressure.

use crate::writes::NoPeers;
use std::ops::Range;
use tombolo_core::{
    ConfigHistory, Consistency, Evict, Incarnation, Millis, Table, TableConfig, TableId,
    TableLimits,
};
use tombolo_data::{
    End, Keyspace, MemoryPressure, NeighbourTables, Order, Refusal, TableRules, Transaction,
    TransactionContext, TransactionError, Writer,
};
use tombolo_store::{ConcurrentStore, Reader, TableMemory};

const VALUE: &[u8] = &[7; 100];

/// Bytes of a string with [`VALUE`] and a key of [`key`].
const RECORD: u64 = 36 + 5 + 100;

type WriteResult = Result<(), TransactionError>;

struct Cache {
    table: Table<ConcurrentStore>,
    reader: Reader,
    keyspace: Keyspace,
    now: Millis,
}

impl NeighbourTables for Cache {
    fn for_each(&self, visit: &mut dyn FnMut(TableId, Evict, &dyn tombolo_data::Records)) {
        visit(TableId(1), self.keyspace.rules().evict, &self.reader);
    }
}

fn key(kind: u8, number: u32) -> Vec<u8> {
    [&[kind][..], &number.to_be_bytes()].concat()
}

impl Cache {
    fn new(evict: Evict, max_memory: Option<u64>) -> Cache {
        let config =
            TableConfig { evict, max_memory, ..TableConfig::database(Consistency::Eventual) };
        let (store, reader) = TableMemory::open(tombolo_store::KeyOrder::Hashed, 0);
        reader.set_tracks_usage(evict.goes_by_use());
        let limits = TableLimits::default();
        let table = Table::new(Incarnation(1), store, limits, &config, ConfigHistory::default());
        let keyspace = Keyspace::new(TableRules::of(&config));
        Cache { table, reader, keyspace, now: Millis(1_800_000_000_000) }
    }

    /// Advances the clock by a millisecond, and calls `step`.
    fn with<R>(
        &mut self,
        pressure: MemoryPressure,
        neighbours: &dyn NeighbourTables,
        step: impl FnOnce(&mut Writer<'_, '_, ConcurrentStore>) -> R,
    ) -> R {
        self.now = self.now.plus(1);
        let Cache { table, reader: records, keyspace, now } = self;
        let outbox = &mut NoPeers;
        let memory_limit = usize::MAX;
        step(&mut Writer {
            has_stalled: false,
            table,
            keyspace,
            records,
            neighbours,
            outbox,
            now: *now,
            pressure,
            memory_limit,
        })
    }

    fn write(&mut self, run: impl FnOnce(&mut Transaction<'_>) -> WriteResult) {
        self.with(MemoryPressure::None, &(), |writer| {
            let mut transaction = writer.begin();
            run(&mut transaction).unwrap();
            writer.commit(transaction.finish(), Order::Table).unwrap();
        });
    }

    fn fill(&mut self, kind: u8, numbers: Range<u32>) {
        numbers.for_each(|number| self.write(|at| at.put(&key(kind, number), VALUE, None)));
    }

    /// Writes a string while the node's memory is full, and evicts what it displaces.
    fn put_beside(&mut self, other: &mut Cache, key: &[u8]) -> Result<(), Refusal> {
        let string = [(key, Some(VALUE))].into_iter();
        let put =
            self.with(MemoryPressure::Full, other, |writer| writer.put(string, None).unwrap());
        let victims: Vec<_> = self.keyspace.take_displaced().into_iter().map(|it| it.1).collect();
        other.with(MemoryPressure::Full, &(), |writer| writer.evict_victims(&victims));
        put.map(drop)
    }

    /// Reads keys as a client does. Returns the number of those that exist.
    fn read(&self, kind: u8, numbers: Range<u32>) -> usize {
        let start = TransactionContext::read_only(self.keyspace.rules(), self.now, 0);
        let mut transaction = Transaction::new(&self.reader, start);
        numbers.filter(|number| transaction.exists(&key(kind, *number))).count()
    }

    /// Writes 100 keys of the kind `h`, of all types and of both forms in memory.
    fn fill_hot(&mut self) {
        for number in 0..100 {
            let key = key(b'h', number);
            self.write(|at| match number % 5 {
                0 => at.put(&key, VALUE, None),
                1 => at.set_mut(&key)?.insert(VALUE).map(drop),
                2 => at.list_mut(&key)?.push(End::Right, [VALUE].into_iter()).map(drop),
                3 => at.hash_mut(&key)?.insert(b"large", &[7; 2_100], None).map(drop),
                _ => at.add(&key, 1).map(drop),
            });
        }
    }
}

impl Cache {
    /// Puts a string as a command does. Returns true if the transaction has stayed direct.
    fn transact(&mut self, key: &[u8]) -> Result<bool, Refusal> {
        let put = |at: &mut Transaction<'_>| at.put(key, VALUE, None).map(|()| at.is_direct());
        let done =
            self.with(MemoryPressure::None, &(), |writer| writer.transact(Order::Table, put));
        done.unwrap().map(|(is_direct, _)| is_direct)
    }
}

#[test]
fn a_table_with_a_limit_edits_in_place_until_it_is_full_and_never_exceeds_the_limit() {
    let limit = 100 * RECORD;
    let mut cache = Cache::new(Evict::NoEviction, Some(limit));
    let results: Vec<_> = (0..200).map(|it| cache.transact(&key(b'c', it))).collect();
    assert!(results[..90].iter().all(|result| *result == Ok(true)));
    assert_eq!(results[199], Err(Refusal::MemoryFull));
    assert!(cache.reader.bytes() as u64 <= limit);
}

#[test]
fn a_value_that_gets_its_ttl_in_the_same_transaction_needs_its_memory_only_once() {
    let mut cache = Cache::new(Evict::NoEviction, Some(1 << 20));
    cache.write(|at| {
        at.put(b"k", &vec![7; 600_000], None)?;
        at.set_expiry(b"k", Some(at.now() + std::time::Duration::from_secs(60)))
    });
    assert!(cache.reader.bytes() > 600_000);
}

#[test]
fn lru_evicts_the_keys_that_were_written_first() {
    let mut cache = Cache::new(Evict::AllKeysLru, Some(2_000 * RECORD));
    cache.fill(b'c', 0..6_000);
    assert_eq!(cache.read(b'c', 0..3_000), 0);
    assert_eq!(cache.read(b'c', 5_000..6_000), 1_000);
}

#[test]
fn keys_of_every_type_that_are_read_on_another_node_survive_a_flood() {
    for evict in [Evict::AllKeysLru, Evict::AllKeysLfu] {
        for is_reported in [true, false] {
            let mut leader = Cache::new(evict, Some(2_000 * RECORD));
            let mut follower = Cache::new(evict, None);
            leader.fill_hot();
            follower.fill_hot();
            for turn in 0..12 {
                follower.read(b'h', 0..100);
                if is_reported {
                    leader.reader.add_uses(&follower.reader.take_uses());
                }
                leader.fill(b'c', turn * 500..(turn + 1) * 500);
            }
            assert_eq!(leader.read(b'h', 0..100), if is_reported { 100 } else { 0 }, "{evict}");
        }
    }
}

#[test]
fn lfu_keeps_popular_keys_through_a_flood_and_forgets_them_with_time() {
    let mut cache = Cache::new(Evict::AllKeysLfu, Some(1_000 * RECORD));
    let mut follower = Cache::new(Evict::AllKeysLfu, None);
    for each in [&mut cache, &mut follower] {
        each.fill(b'h', 0..100);
    }
    (0..200).for_each(|_| _ = follower.read(b'h', 0..100));
    cache.reader.add_uses(&follower.reader.take_uses());
    for turn in 0..50 {
        cache.fill(b'c', turn * 100..(turn + 1) * 100);
        cache.read(b'c', turn * 100..(turn + 1) * 100);
    }
    assert_eq!(cache.read(b'h', 0..100), 100);
    for minute in 0..16 {
        cache.now = cache.now.plus(60_000);
        cache.fill(b'd', minute * 500..(minute + 1) * 500);
    }
    assert_eq!(cache.read(b'h', 0..100), 0);
}

#[test]
fn a_key_that_is_read_after_it_was_chosen_stays() {
    let mut cache = Cache::new(Evict::AllKeysLru, Some(40 * RECORD));
    cache.fill(b'c', 0..41);
    assert_eq!(cache.read(b'c', 0..10), 9);
    cache.fill(b'c', 41..50);
    assert_eq!(cache.read(b'c', 0..10), 9);
}

#[test]
fn a_walk_over_the_keys_is_no_use_of_them() {
    let mut cache = Cache::new(Evict::AllKeysLru, None);
    cache.fill_hot();
    cache.reader.take_uses();
    let start = TransactionContext::read_only(cache.keyspace.rules(), cache.now, 0);
    Transaction::new(&cache.reader, start).for_each_key(|_| {});
    assert_eq!(cache.reader.take_uses(), []);
}

#[test]
fn a_list_of_uses_is_bounded_and_empty_under_other_policies() {
    for (evict, expected) in [(Evict::AllKeysLru, 8_000..8_193), (Evict::AllKeysRandom, 0..1)] {
        let mut cache = Cache::new(evict, None);
        cache.fill_hot();
        cache.fill(b'c', 0..20_000);
        cache.read(b'h', 0..100);
        cache.read(b'c', 0..20_000);
        let uses = cache.reader.take_uses().len();
        assert!(expected.contains(&uses), "{uses}");
        assert_eq!(cache.reader.take_uses(), []);
    }
}

#[test]
fn a_write_displaces_the_old_keys_of_another_table() {
    for evict in [Evict::AllKeysLru, Evict::NoEviction] {
        let mut old = Cache::new(Evict::AllKeysLru, None);
        old.fill(b'c', 0..4_000);
        let mut new = Cache { now: old.now, ..Cache::new(evict, None) };
        (0..500).for_each(|number| new.put_beside(&mut old, &key(b'n', number)).unwrap());
        assert_eq!(new.read(b'n', 0..500), 500);
        let left = old.read(b'c', 0..4_000);
        assert!((2_000..=3_000).contains(&left), "{left}");
    }
}

#[test]
fn a_flood_of_one_table_keeps_the_keys_that_are_read_in_another() {
    let mut small = Cache::new(Evict::AllKeysLru, None);
    small.fill_hot();
    small.fill(b'c', 0..100);
    let mut flooded = Cache { now: small.now, ..Cache::new(Evict::AllKeysLru, None) };
    flooded.fill(b'n', 0..4_000);
    for number in 4_000..5_500 {
        if number % 100 == 0 {
            small.read(b'h', 0..100);
        }
        flooded.put_beside(&mut small, &key(b'n', number)).unwrap();
    }
    assert_eq!([small.read(b'h', 0..100), small.read(b'c', 0..100)], [100, 0]);
}

#[test]
fn the_limit_of_a_table_costs_other_tables_nothing() {
    let mut other = Cache::new(Evict::AllKeysLru, None);
    other.fill(b'c', 0..100);
    let mut full = Cache::new(Evict::NoEviction, Some(10 * RECORD));
    full.fill(b'c', 0..10);
    assert_eq!(full.put_beside(&mut other, &key(b'c', 10)), Err(Refusal::MemoryFull));
    assert_eq!(other.read(b'c', 0..100), 100);
}

#[test]
fn a_table_of_huge_collections_evicts_the_unused_one() {
    let mut cache = Cache::new(Evict::AllKeysLru, Some(600 << 10));
    for number in 0..6 {
        cache.write(|at| {
            let key = key(b's', number);
            let mut set = at.set_mut(&key)?;
            (0..15_000_u32).try_for_each(|name| set.insert(&name.to_be_bytes()).map(drop))
        });
        assert_eq!(cache.read(b's', 0..1), 1);
    }
    assert_eq!([cache.read(b's', 1..2), cache.read(b's', 5..6)], [0, 1]);
}
