//! The commit of `tombolo-data` on this store, with a clock that the test sets.

use proptest::prelude::*;
use tombolo_core::{
    ConfigHistory, Consistency, Incarnation, Millis, OpRef, Resolution, Table, TableConfig,
    TableLimits,
};
use tombolo_data::time::moment;
use tombolo_data::{
    Call, Keyspace, MemoryPressure, NewId, Order, Outbox, ReadWriteSet, StreamId, TableRules,
    Transaction, TransactionError, Writer,
};
use tombolo_store::{ConcurrentStore, Reader, TableMemory};

const START: Millis = Millis(1_800_000_000_000);
const DEADLINE: Millis = Millis(START.0 + 10);

type WriteResult = Result<(), TransactionError>;

pub struct NoPeers;

impl Outbox for NoPeers {
    fn add(&mut self, _: &OpRef<'_>) {}

    fn send(&mut self, _: u64, _: bool) {}
}

pub struct Database {
    pub table: Table<ConcurrentStore>,
    pub reader: Reader,
    pub keyspace: Keyspace,
    outbox: NoPeers,
}

impl Database {
    pub fn new(config: &TableConfig) -> Database {
        let (store, reader) = TableMemory::open(tombolo_store::KeyOrder::Hashed, 0);
        let limits = TableLimits::default();
        let table = Table::new(Incarnation(1), store, limits, config, ConfigHistory::default());
        Database { table, reader, keyspace: Keyspace::new(TableRules::of(config)), outbox: NoPeers }
    }

    pub fn at(&mut self, now: Millis) -> Writer<'_, '_, ConcurrentStore> {
        let Database { table, reader: records, keyspace, outbox } = self;
        Writer {
            has_stalled: false,
            table,
            keyspace,
            records,
            neighbours: &(),
            outbox,
            now,
            pressure: MemoryPressure::None,
            memory_limit: usize::MAX,
        }
    }

    pub fn write(
        &mut self,
        now: Millis,
        run: impl FnOnce(&mut Transaction<'_>) -> WriteResult,
    ) -> WriteResult {
        let mut writer = self.at(now);
        let mut transaction = writer.begin();
        run(&mut transaction)?;
        writer.commit(transaction.finish(), Order::Table).unwrap();
        Ok(())
    }

    /// Runs a transaction without the lock, and leaves its commit to the caller.
    fn read_write_set(
        &mut self,
        run: impl FnOnce(&mut Transaction<'_>) -> WriteResult,
    ) -> ReadWriteSet {
        let start = self.at(START).start();
        let mut transaction = Transaction::optimistic(&self.reader, start);
        run(&mut transaction).unwrap();
        transaction.finish()
    }

    fn commit_late(&mut self, read_write_set: ReadWriteSet) {
        self.at(DEADLINE).commit(read_write_set, Order::Table).unwrap();
    }

    fn propose_late(&mut self, read_write_set: ReadWriteSet) {
        let mut argument = Vec::new();
        let call = Call::of_proposal(read_write_set, &mut argument);
        let serve = |at: &mut Transaction<'_>| {
            call.run(at, call.built_in().unwrap()).unwrap();
            Ok(())
        };
        self.write(DEADLINE, serve).unwrap();
    }

    fn has_keys_after_the_deadline(&mut self) -> bool {
        self.at(DEADLINE.plus(1_000)).begin().keys() > 0
    }

    fn records(&self) -> Vec<(Vec<u8>, Vec<u8>, Option<Millis>)> {
        let mut all = Vec::new();
        self.reader.for_each(START, |key, entry| {
            all.push((key.to_vec(), entry.value.unwrap().to_vec(), entry.expires));
        });
        all.sort();
        all
    }
}

fn database() -> TableConfig {
    TableConfig::database(Consistency::Eventual)
}

const KEYS: [&[u8]; 6] = [b"string", b"counter", b"set", b"missing", b"expired", b"\xffT\xff?"];

fn filled(config: &TableConfig) -> Database {
    let mut database = Database::new(config);
    let fill = |at: &mut Transaction<'_>| {
        at.put(b"string", b"old", Some(moment(DEADLINE)))?;
        at.put(b"expired", b"old", Some(moment(START)))?;
        at.add(b"counter", 7)?;
        if at.takes_collections() {
            at.set_mut(b"set")?.insert(b"member")?;
        }
        Ok(())
    };
    database.write(START, fill).unwrap();
    database
}

proptest! {
    #[test]
    fn the_shortcut_for_strings_equals_a_transaction(
        writes in prop::collection::vec((0..KEYS.len(), any::<Option<[u8; 1]>>()), 0..5),
        expires in prop::option::of(Just(DEADLINE)),
        config in prop::sample::select(vec![
            database(),
            TableConfig::last_writer_wins(),
            TableConfig {
                ttl: Some(std::time::Duration::from_secs(1)),
                ..TableConfig::last_writer_wins()
            },
        ]),
    ) {
        let strings =
            writes.iter().map(|(key, value)| (KEYS[*key], value.as_ref().map(|it| &it[..])));
        let mut short = filled(&config);
        let put = short.at(START).put(strings.clone(), expires).map(|done| assert!(done.is_ok()));
        let mut long = filled(&config);
        let transacted = long.write(START, |at| {
            strings.clone().try_for_each(|(key, value)| match value {
                Some(value) => at.put(key, value, expires.map(moment)),
                None => at.delete(key).map(drop),
            })
        });
        prop_assert_eq!(put, transacted);
        prop_assert_eq!(short.records(), long.records());
    }
}

/// Writes a set and a counter that expire at the deadline.
fn expiring(at: &mut Transaction<'_>) -> WriteResult {
    extend(at, b"first")?;
    at.set_expiry(b"set", Some(moment(DEADLINE)))?;
    at.set_expiry(b"counter", Some(moment(DEADLINE)))
}

fn extend(at: &mut Transaction<'_>, member: &[u8]) -> WriteResult {
    at.set_mut(b"set")?.insert(member)?;
    at.add(b"counter", 1).map(drop)
}

#[test]
fn a_commit_after_the_deadline_revives_no_collection() {
    let mut database = Database::new(&database());
    database.write(START, expiring).unwrap();
    let read_write_set = database.read_write_set(|at| extend(at, b"late"));
    database.commit_late(read_write_set);
    assert!(!database.has_keys_after_the_deadline());
}

#[test]
fn a_proposal_that_reaches_the_leader_after_its_own_deadline_revives_no_collection() {
    let mut database = Database::new(&database());
    let read_write_set = database.read_write_set(expiring);
    database.propose_late(read_write_set);
    assert!(!database.has_keys_after_the_deadline());
}

#[test]
fn a_commit_whose_last_timestamps_pass_the_deadline_revives_no_collection() {
    let mut database = Database::new(&database());
    database.write(START, expiring).unwrap();
    // A millisecond has 65,536 timestamps.
    let many = |at: &mut Transaction<'_>| {
        let mut set = at.set_mut(b"set")?;
        (0..66_000_u32).try_for_each(|number| set.insert(&number.to_be_bytes()).map(drop))
    };
    database.write(Millis(DEADLINE.0 - 1), many).unwrap();
    assert!(!database.has_keys_after_the_deadline());
}

#[test]
fn a_late_commit_replaces_a_field_until_the_deadline() {
    // The larger hash is deleted by a range tombstone.
    for (fields, deletes) in [(1, false), (1, true), (TableLimits::default().step + 1, true)] {
        let write = |at: &mut Transaction<'_>, fields: usize, value: &[u8]| {
            for field in 0..fields {
                at.hash_mut(b"hash")?.insert(field.to_string().as_bytes(), value, None)?;
            }
            at.set_expiry(b"hash", Some(moment(DEADLINE)))
        };
        let mut database = Database::new(&database());
        database.write(START, |at| write(at, fields, b"old")).unwrap();
        let read_write_set = database.read_write_set(|at| {
            if deletes {
                at.delete(b"hash")?;
            }
            write(at, 1, b"new")
        });
        let early = database.at(START).start();
        database.commit_late(read_write_set);
        let value = {
            let mut at = Transaction::new(&database.reader, early);
            let mut hash = at.hash_mut(b"hash").unwrap();
            hash.get(b"0").unwrap().map(|field| field.value().to_vec())
        };
        assert_eq!(value, (fields == 1).then(|| b"new".to_vec()));
        let is_stored = database.records().iter().any(|(_, value, _)| value.ends_with(b"new"));
        assert_eq!(is_stored, value.is_some(), "no value is stored that the marker would hide");
        assert!(!database.has_keys_after_the_deadline());
    }
}

/// Adds an entry and a group to a stream.
fn fill_stream(at: &mut Transaction<'_>, ms: u64) -> WriteResult {
    let mut stream = at.stream_mut(b"stream")?;
    stream.add(NewId::At(ms), [&b"field"[..], b"value"].into_iter())?;
    stream.create_group(b"group", StreamId::default(), None).map(drop)
}

#[test]
fn a_late_commit_removes_from_a_stream_only_what_it_has_deleted() {
    for finish in [Database::commit_late, Database::propose_late] {
        for (entries, deletes) in
            [(1, false), (1, true), (TableLimits::default().step as u64, true)]
        {
            let mut database = Database::new(&database());
            database
                .write(START, |at| (1..=entries).try_for_each(|ms| fill_stream(at, ms)))
                .unwrap();
            let read_write_set = database.read_write_set(|at| {
                if deletes {
                    at.delete(b"stream")?;
                    fill_stream(at, 1)?;
                }
                fill_stream(at, 2)?;
                at.set_expiry(b"stream", Some(moment(DEADLINE)))
            });
            let early = database.at(START).start();
            finish(&mut database, read_write_set);
            let stream = Transaction::new(&database.reader, early).stream(b"stream").unwrap();
            let left = (stream.exists(), stream.len(), stream.entries_added());
            assert_eq!(left, if deletes { (false, 0, 0) } else { (true, 1, 1) });
            assert!(!database.has_keys_after_the_deadline());
        }
    }
}

/// Hands each op to a peer's table.
struct Peer(Database);

impl Outbox for Peer {
    fn add(&mut self, op: &OpRef<'_>) {
        self.0.table.apply_op(Incarnation(2), op);
    }

    fn send(&mut self, _: u64, _: bool) {}
}

/// Returns a database, and a peer that applies its ops.
fn with_peer() -> (Database, Peer) {
    let config = TableConfig::database(Consistency::Eventual);
    let mut peer = Peer(Database::new(&config));
    peer.0.table.attach(Incarnation(2));
    peer.0.table.on_attach(Incarnation(2), 0);
    let mut own = Database::new(&config);
    let (store, reader) = TableMemory::open(tombolo_store::KeyOrder::Hashed, 0);
    own.table = Table::new(
        Incarnation(2),
        store,
        TableLimits::default(),
        &config,
        ConfigHistory::default(),
    );
    own.reader = reader;
    (own, peer)
}

#[test]
fn the_newest_sibling_wins_although_an_older_one_has_a_later_config_version() {
    let (mut own, mut peer) = with_peer();
    let add = |at: &mut Transaction<'_>| at.set_mut(b"set")?.insert(b"a").map(drop);
    let before = TableConfig::database(Consistency::Eventual);
    let history = ConfigHistory::default().after(&before).unwrap();
    peer.0.table.adopt(&TableConfig { max_memory: Some(1 << 30), ..before }, history);
    peer.0.write(START, add).unwrap();
    let mut writer = Writer { outbox: &mut peer, ..own.at(DEADLINE) };
    let mut transaction = writer.begin();
    add(&mut transaction).unwrap();
    writer.commit(transaction.finish(), Order::Table).unwrap();

    let conflict = peer.0.table.resolvable(DEADLINE, 9).pop().unwrap();
    let newest = conflict.siblings.last().unwrap();
    assert_eq!(newest.timestamp.millis(), DEADLINE);
    peer.0.at(DEADLINE).resolve(&conflict, Resolution::Keep(newest));
    assert_eq!(peer.0.table.sibling_keys(), 0);
}

#[test]
fn a_node_that_never_gets_to_garbage_collection_does_not_fill_up_with_deleted_collections() {
    const ELEMENTS: usize = 1_000;
    let (mut own, mut peer) = with_peer();
    for pass in 0..20 {
        let mut writer = Writer { outbox: &mut peer, ..own.at(START) };
        let mut transaction = writer.begin();
        transaction.delete(b"set").unwrap();
        let mut set = transaction.set_mut(b"set").unwrap();
        (0..ELEMENTS).for_each(|at| _ = set.insert(format!("{pass} {at}").as_bytes()).unwrap());
        writer.commit(transaction.finish(), Order::Table).unwrap();
    }
    assert!((ELEMENTS..3 * ELEMENTS).contains(&peer.0.table.len()), "{}", peer.0.table.len());
}
