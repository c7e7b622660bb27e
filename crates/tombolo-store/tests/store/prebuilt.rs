//! Transactions that build their pages before the commit must have the same effect as transactions
//! whose changes are replayed.

use crate::writes::Database;
use tombolo_core::{
    BatchKind, ConfigHistory, Consistency, Entry, Incarnation, Millis, TableLimits, WriteMeta,
};
use tombolo_core::{OpRef, PrebuiltPages, Store, Table, TableConfig};
use tombolo_data::encoding::Subkey;
use tombolo_data::time::moment;
use tombolo_data::{CollectionType, NewRows, Order, Outbox, ReadWriteSet, Records as _, StreamId};
use tombolo_data::{Transaction, TransactionError, Writer};
use tombolo_store::TableMemory;

use CollectionType::{Hash, List, Set, SortedSet, Stream};

const NOW: Millis = Millis(1_800_000_000_000);
const ME: Incarnation = Incarnation(1);
const KEY: &[u8] = b"key";
const TYPES: [CollectionType; 5] = [List, Stream, Hash, Set, SortedSet];

type WriteResult = Result<(), TransactionError>;

fn config() -> TableConfig {
    TableConfig::database(Consistency::Eventual)
}

/// Another node, which applies the ops of `ME`.
struct Peer(Database);

impl Peer {
    fn new() -> Peer {
        let mut peer = Database::new(&config());
        let (store, reader) = TableMemory::open(tombolo_store::KeyOrder::Hashed, 0);
        let limits = TableLimits::default();
        peer.table = Table::new(Incarnation(2), store, limits, &config(), ConfigHistory::default());
        peer.reader = reader;
        peer.table.attach(ME);
        peer.table.on_attach(ME, 0);
        Peer(peer)
    }
}

impl Outbox for Peer {
    fn add(&mut self, op: &OpRef<'_>) {
        self.0.table.apply_op(ME, op);
    }

    fn send(&mut self, _: u64, _: bool) {}
}

/// Adds the elements with these numbers to `KEY`, as `RESTORE` does.
fn load(
    at: &mut Transaction<'_>,
    of: CollectionType,
    numbers: std::ops::Range<u64>,
) -> WriteResult {
    // A few values are longer than a page.
    let text = |number: u64| format!("{number}").repeat(if number % 997 == 5 { 1_500 } else { 1 });
    let last = StreamId { ms: numbers.end, seq: 1 };
    let mut elements = numbers.map(|number| (number, text(number).into_bytes()));
    match of {
        List => {
            let mut list = at.list_appender(KEY)?;
            elements.try_for_each(|(_, text)| list.push(&text))
        }
        Stream => {
            let mut stream = at.stream_mut(KEY)?;
            elements.try_for_each(|(number, text)| {
                stream.append(StreamId { ms: number + 1, seq: 1 }, [b"f", &text[..]].into_iter())
            })?;
            stream.set_last_id(last, None, None)
        }
        Hash => {
            let mut hash = at.hash_mut(KEY)?;
            elements.try_for_each(|(number, text)| hash.append(&number.to_le_bytes(), &text, None))
        }
        Set => {
            let mut set = at.set_mut(KEY)?;
            elements.try_for_each(|(_, text)| set.append(&text))
        }
        _ => {
            let mut set = at.sorted_set_mut(KEY)?;
            elements.try_for_each(|(number, text)| set.set(&text, (number * 7_919 % 1_009) as f64))
        }
    }
}

/// Runs a transaction without the lock. Returns its read and write set, and the number of rows in
/// its pages.
fn read_write_set(
    database: &mut Database,
    run: impl FnOnce(&mut Transaction<'_>) -> WriteResult,
) -> (ReadWriteSet, usize) {
    let start = database.at(NOW).start();
    let mut transaction = Transaction::optimistic(&database.reader, start);
    run(&mut transaction).unwrap();
    let rows = transaction.build_pages(ME);
    (transaction.finish(), rows)
}

/// Runs and commits a transaction. Returns the number of rows in its pages.
fn write(database: &mut Database, run: impl FnOnce(&mut Transaction<'_>) -> WriteResult) -> usize {
    let (read_write_set, rows) = read_write_set(database, run);
    database.at(NOW).commit(read_write_set, Order::Table).unwrap();
    rows
}

/// The records, the names of the elements by rank, and the fingerprints and counts of a table.
type TableState = (Vec<(Vec<u8>, Entry)>, Vec<Vec<u8>>, [u64; 4]);

fn state(database: &Database) -> TableState {
    let mut records = Vec::new();
    database.table.store().walk_all(&mut |key, entry| records.push((key.into(), entry.to_entry())));
    let found = database.reader.collection(KEY, NOW).unwrap();
    let by_rank = found.range(0..found.count()).map(|element| element.name().to_vec()).collect();
    let Database { table, .. } = database;
    let live = table.origins().live_count(ME);
    (records, by_rank, [table.fingerprint(), found.fingerprint(), table.seen_of(ME), live])
}

fn count(at: &mut Transaction<'_>, of: CollectionType) -> usize {
    at.elements(KEY, of).unwrap().len()
}

#[test]
fn pages_give_the_same_table_as_a_replay_and_as_the_ops_do() {
    for of in TYPES {
        let [mut paged, mut replayed] = [(); 2].map(|()| Database::new(&config()));
        // A table with watchers refuses all pages.
        replayed.table.watch();
        let mut peer = Peer::new();
        // The second transaction continues a list, but meets the elements of a hash, and even
        // overwrites some of them.
        let second = if of == Stream { 9_000..12_000 } else { 8_900..12_000 };
        for numbers in [0..9_000, second] {
            let (read_write_set, rows) =
                read_write_set(&mut paged, |at| load(at, of, numbers.clone()));
            assert!(rows + 1 >= numbers.clone().count(), "{of:?}: {rows} rows");
            Writer { outbox: &mut peer, ..paged.at(NOW) }
                .commit(read_write_set, Order::Table)
                .unwrap();
            write(&mut replayed, |at| load(at, of, numbers));
            assert!(state(&paged) == state(&replayed), "{of:?}");
            assert!(state(&paged) == state(&peer.0), "{of:?}");
            assert_eq!(paged.table.last_timestamp(), replayed.table.last_timestamp());
        }
        // The range tombstone must cover the dots of the pages.
        write(&mut paged, |at| at.delete(KEY).map(drop));
        while paged.table.free_cleared() {}
        assert!(!paged.at(NOW).begin().exists(KEY), "{of:?}");
        assert_eq!(paged.table.origins().live_count(ME), 1, "{of:?}: only the tombstone is left");
    }
}

/// Offers the table pages with the elements `numbers` of a list, which were built for `meta`.
/// Returns the number of records that it has adopted.
fn offer(
    database: &mut Database,
    numbers: std::ops::Range<u32>,
    meta: WriteMeta,
    owner: u64,
) -> usize {
    let names: Vec<_> = numbers.map(u32::to_be_bytes).collect();
    let records: Vec<_> =
        names.iter().map(|it| Subkey::element(List, KEY, it).to_bytes()).collect();
    let elements = &mut names.iter().map(|name| (&name[..], &b"value"[..]));
    let pages =
        database.reader.build_pages(NewRows { key: KEY, of: List, origin: ME, meta, elements });
    let built = PrebuiltPages { origin: ME, meta, pages };
    let records = records.iter().map(|record| (&record[..], &b"value"[..]));
    let mut ops = 0;
    database.table.begin_batch(BatchKind::Long);
    let written = database.table.write_pages(NOW, built, Incarnation(owner), records, |_| ops += 1);
    database.table.commit(|_| ());
    assert_eq!(ops, written);
    written
}

#[test]
fn pages_are_adopted_until_one_meets_a_stored_element_or_has_the_wrong_metadata() {
    let mut database = Database::new(&config());
    let own = WriteMeta::default();
    let forwarded = WriteMeta { owner: Some(Incarnation(7)), ..own };
    assert_eq!(offer(&mut database, 10_000..20_000, own, 1), 10_000);
    assert_eq!(offer(&mut database, 20_000..30_000, own, 7), 0);
    assert_eq!(offer(&mut database, 20_000..30_000, WriteMeta { config_version: 1, ..own }, 1), 0);
    assert_eq!(offer(&mut database, 20_000..30_000, forwarded, 7), 10_000);
    let before_the_overlap = offer(&mut database, 0..11_000, own, 1);
    assert!((9_000..=10_000).contains(&before_the_overlap), "{before_the_overlap}");
    assert_eq!(count(&mut database.at(NOW).begin(), List), 20_000 + before_the_overlap);
}

#[test]
fn a_transaction_reads_and_rolls_back_the_elements_that_wait_for_their_pages() {
    for of in [List, Hash] {
        let mut database = Database::new(&config());
        let rows = write(&mut database, |at| {
            load(at, of, 0..3_000)?;
            assert_eq!(at.keys(), 1);
            load(at, of, 3_000..6_000)?;
            assert_eq!(count(at, of), 6_000);
            load(at, of, 6_000..9_000)?;
            let failing = |at: &mut Transaction<'_>| -> WriteResult {
                load(at, of, 9_000..12_000)?;
                Err(TransactionError::Halted)
            };
            at.attempt(failing).unwrap_err();
            Ok(())
        });
        assert_eq!(rows, 0);
        assert_eq!(count(&mut database.at(NOW).begin(), of), 9_000);
    }
}

#[test]
fn the_last_value_of_a_repeated_field_counts() {
    let mut database = Database::new(&config());
    let rows = write(&mut database, |at| {
        let mut hash = at.hash_mut(KEY)?;
        hash.append(b"twice", b"first", None)?;
        (0..6_000_u32).try_for_each(|number| hash.append(&number.to_le_bytes(), b"", None))?;
        hash.append(b"twice", b"second", None)
    });
    assert!(rows >= 3_000);
    let found = database.reader.collection(KEY, NOW).unwrap();
    assert_eq!(found.count(), 6_001);
    assert_eq!(found.get(b"twice").unwrap().value(), b"second");
}

#[test]
fn pages_that_are_committed_after_the_deadline_do_not_bring_the_key_back() {
    let mut database = Database::new(&config());
    let deadline = NOW.plus(10);
    write(&mut database, |at| {
        load(at, List, 0..10)?;
        at.set_expiry(KEY, Some(moment(deadline)))
    });
    let (read_write_set, rows) = read_write_set(&mut database, |at| load(at, List, 10..3_000));
    assert_eq!(rows, 2_990);
    database.at(deadline).commit(read_write_set, Order::Table).unwrap();
    assert!(!database.at(deadline.plus(1_000)).begin().exists(KEY));
}

#[test]
fn pages_count_for_the_memory_limit() {
    let mut database = Database::new(&TableConfig { max_memory: Some(64 << 10), ..config() });
    let (read_write_set, rows) = read_write_set(&mut database, |at| load(at, List, 0..9_000));
    assert_eq!(rows, 9_000);
    let refusal = database.at(NOW).commit(read_write_set, Order::Table);
    assert_eq!(refusal, Err(tombolo_data::Refusal::MemoryFull));
    assert!(database.table.is_empty());
}
