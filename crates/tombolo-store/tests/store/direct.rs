//! Direct transactions: edits in place, their rollback, and what readers see meanwhile.

use crate::common::{NOW, Replace, run_concurrently};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tombolo_core::{
    ConfigHistory, Consistency, Entry, Incarnation, Millis, OpRef, Store, TableLimits,
};
use tombolo_core::{Dot, EntryRef, Table, TableConfig};
use tombolo_data::{Collection, Keyspace, MemoryPressure, Order, Outbox, Records, TableRules};
use tombolo_data::{End, Transaction, TransactionError, Writer};
use tombolo_store::{ConcurrentStore, Reader};

type WriteResult = Result<(), TransactionError>;

/// Numbers of fields that make a small hash and a large one.
const SMALL: usize = 2;
const LARGE: usize = 600;

/// A value that makes a hash large although it has few fields.
const LONG: [u8; 3_000] = [7; 3_000];

struct NoPeers;

impl Outbox for NoPeers {
    fn add(&mut self, _: &OpRef<'_>) {}

    fn send(&mut self, _: u64, _: bool) {}
}

struct Database {
    table: Table<ConcurrentStore>,
    keyspace: Keyspace,
    reader: Reader,
    /// The time of the last transaction. It advances, so that no HLC timestamp gets ahead of it.
    now: Millis,
}

/// All that a rollback has to restore.
#[derive(PartialEq, Debug)]
struct State {
    versions: Vec<(Vec<u8>, Entry)>,
    keys: usize,
    collections: usize,
    deadlines: usize,
    last_written: u64,
    fingerprint: u64,
}

impl Database {
    fn new() -> Database {
        let config = TableConfig::database(Consistency::Eventual);
        let (store, reader) = tombolo_store::TableMemory::open(tombolo_store::KeyOrder::Hashed, 0);
        let table = Table::new(
            Incarnation(1),
            store,
            TableLimits::default(),
            &config,
            ConfigHistory::default(),
        );
        Database { table, keyspace: Keyspace::new(TableRules::of(&config)), reader, now: NOW }
    }

    /// Returns a table with the string `text`, and with `fields` fields in `hash`.
    fn filled(fields: usize) -> Database {
        let mut database = Database::new();
        database.write(|at| {
            at.put(b"text", b"old", None)?;
            put_fields(at, b"hash", fields, b"old")
        });
        database
    }

    fn writer<'w>(&'w mut self, outbox: &'w mut NoPeers) -> Writer<'w, 'w, ConcurrentStore> {
        self.now = Millis(self.now.0 + 1);
        Writer {
            table: &mut self.table,
            keyspace: &mut self.keyspace,
            records: &self.reader,
            neighbours: &(),
            outbox,
            now: self.now,
            pressure: MemoryPressure::None,
            memory_limit: usize::MAX,
            has_stalled: false,
        }
    }

    /// Runs a transaction, which must stay direct.
    fn try_write(
        &mut self,
        mut run: impl FnMut(&mut Transaction<'_>) -> WriteResult,
    ) -> WriteResult {
        let done = self.writer(&mut NoPeers).transact(Order::Table, |at| {
            let done = run(at);
            assert!(at.is_direct());
            done
        });
        done.map(|committed| assert!(committed.is_ok()))
    }

    fn write(&mut self, run: impl FnMut(&mut Transaction<'_>) -> WriteResult) {
        self.try_write(run).unwrap();
    }

    fn state(&self) -> State {
        let mut versions = Vec::new();
        self.table.store().walk_all(&mut |key, it| versions.push((key.to_vec(), it.to_entry())));
        versions.sort_by(|one, other| one.0.cmp(&other.0));
        State {
            versions,
            keys: self.reader.keys(),
            collections: self.reader.collections().len(),
            deadlines: self.reader.due(None, Millis(u64::MAX), 10).len(),
            last_written: self.table.last_written(),
            fingerprint: self.table.fingerprint(),
        }
    }
}

fn put_fields(at: &mut Transaction<'_>, key: &[u8], count: usize, value: &[u8]) -> WriteResult {
    let mut hash = at.hash_mut(key)?;
    (0..count).try_for_each(|name| hash.insert(&name.to_be_bytes(), value, None).map(drop))
}

fn remove_fields(at: &mut Transaction<'_>, key: &[u8], count: usize) -> WriteResult {
    let mut hash = at.hash_mut(key)?;
    (0..count).try_for_each(|name| hash.remove(&name.to_be_bytes()).map(drop))
}

fn values(hash: &dyn Collection) -> Vec<Vec<u8>> {
    hash.range(0..hash.count()).map(|field| field.value().to_vec()).collect()
}

fn stored_values(reader: &Reader, key: &[u8]) -> Vec<Vec<u8>> {
    reader.collection(key, NOW).map_or_else(Vec::new, |hash| values(&*hash))
}

/// Changes, creates and deletes keys of a [filled](Database::filled) table.
fn change_all(at: &mut Transaction<'_>, fields: usize) -> WriteResult {
    put_fields(at, b"hash", fields + 1, b"newer")?;
    at.set_expiry(b"hash", Some(at.now() + std::time::Duration::from_secs(60)))?;
    remove_fields(at, b"hash", fields)?;
    at.delete(b"text")?;
    put_fields(at, b"text", 1, &LONG)?;
    at.put(b"other", b"new", None)
}

fn check_rollback(fields: usize) {
    let mut database = Database::filled(fields);
    let before = database.state();
    let fail = |at: &mut Transaction<'_>| {
        change_all(at, fields).unwrap();
        Err(TransactionError::WrongType)
    };
    assert!(database.try_write(fail).is_err());
    assert_eq!(database.state(), before);

    database.write(|at| {
        at.put(b"first", b"", None)?;
        assert!(at.attempt(fail).is_err());
        at.delete(b"first").map(drop)
    });
    let after = database.state();
    assert_eq!(after.versions.iter().filter(|it| it.0 != b"first").count(), before.versions.len());
    assert!(before.versions.iter().all(|version| after.versions.contains(version)));
    assert_eq!((after.keys, after.last_written), (before.keys, before.last_written + 2));

    // The pages of a large hash may have split, so only an empty table has exact bytes.
    database.write(|at| {
        remove_fields(at, b"hash", fields)?;
        at.delete(b"text").map(drop)
    });
    assert_eq!((database.reader.keys(), database.reader.bytes()), (0, 0));
}

/// Undoes writes to a hash, one of which makes it large. The range tombstone that would delete the
/// hash must not name them.
fn check_tombstone_range_after_rollback(fields: usize) {
    let mut database = Database::new();
    database.write(|at| put_fields(at, b"hash", fields, &[1; 64]));
    let undone = database.try_write(|at| {
        at.put(b"text", b"new", None)?;
        put_fields(at, b"hash", 2, b"new")?;
        put_fields(at, b"hash", 1, &LONG)?;
        Err(TransactionError::Halted)
    });
    assert!(undone.is_err());
    let hash = database.reader.collection(b"hash", NOW).unwrap();
    let covered = hash.tally().expect("the hash is large").range();
    let last: Vec<u64> = covered.dots().map(|dot| dot.seq).collect();
    assert_eq!(last, [database.table.last_written()]);
}

#[test]
fn a_rollback_restores_the_tombstone_range_of_a_collection() {
    // The first hash is small, but has too many bytes to become small again.
    check_tombstone_range_after_rollback(20);
    check_tombstone_range_after_rollback(LARGE);
}

/// Seeks a missing field after edits that keep the length of its page, undoes these edits, and then
/// writes the field without another seek.
fn check_cursor_after_rollback(fields: usize) {
    let mut database = Database::filled(fields);
    let mut expected = Database::filled(fields);
    for number in fields..fields + 40 {
        let name = number.to_be_bytes();
        let add = |at: &mut Transaction<'_>| at.hash_mut(b"hash")?.add(&name, 1).map(drop);
        expected.write(add);
        database.write(|at| {
            let undone: WriteResult = at.attempt(|at| {
                let mut hash = at.hash_mut(b"hash")?;
                assert!(hash.remove(&(number % fields).to_be_bytes())?);
                assert!(hash.insert(&(!number).to_be_bytes(), b"new", None)?);
                assert!(!hash.remove(&name)?);
                Err(TransactionError::WrongType)
            });
            assert!(undone.is_err());
            add(at)
        });
        let hash = database.reader.collection(b"hash", NOW).unwrap();
        assert_eq!(hash.get(&name).unwrap().value(), b"1");
        assert_eq!(values(&*hash), stored_values(&expected.reader, b"hash"));
    }
}

#[test]
fn an_edit_after_a_rollback_does_not_use_the_position_of_an_earlier_seek() {
    check_cursor_after_rollback(20);
    check_cursor_after_rollback(LARGE);
}

#[test]
fn a_rollback_makes_a_hash_with_siblings_small_again() {
    let mut database = Database::filled(3);
    let (record, own) = database.state().versions.into_iter().find(|it| it.0 != b"text").unwrap();
    let foreign = EntryRef { dot: Dot { origin: Incarnation(2), seq: 1 }, ..own.as_ref() };
    database.table.store_mut().replace(&record, &[], Some(foreign));
    let before = database.state();
    let bytes = database.reader.bytes();
    let failed = database.try_write(|at| {
        at.hash_mut(b"hash")?.insert(b"large", &[0; 4_096], None)?;
        Err(TransactionError::WrongType)
    });
    assert!(failed.is_err());
    assert_eq!(database.state(), before);
    assert!(database.reader.bytes() < 2 * bytes, "{} after {bytes}", database.reader.bytes());
}

#[test]
fn an_edit_after_a_seek_keeps_the_versions_of_other_nodes() {
    let mut database = Database::filled(20);
    let (record, own) = database.state().versions.into_iter().find(|it| it.0 != b"text").unwrap();
    let own = own.as_ref();
    let foreign = EntryRef { dot: Dot { origin: Incarnation(2), seq: 1 }, ..own };
    database.table.store_mut().replace(&record, &[own.dot], Some(foreign));
    for number in 20..LARGE {
        let name = number.to_be_bytes();
        database.write(|at| at.hash_mut(b"hash")?.insert(&name, b"new", None).map(drop));
    }
    assert!(database.state().versions.contains(&(record, foreign.to_entry())));
    assert_eq!(stored_values(&database.reader, b"hash").len(), LARGE);
}

#[test]
fn pushes_and_pops_in_place_keep_the_order_of_a_list() {
    let mut database = Database::new();
    let mut model = VecDeque::new();
    for step in 0..1_500_usize {
        let end = if step % 7 < 3 { End::Left } else { End::Right };
        // The list grows to several pages, and then becomes empty.
        if (step % 4 == 0) == (step < 700) {
            let expected = if end == End::Left { model.pop_front() } else { model.pop_back() };
            let mut popped = None;
            database.write(|at| {
                at.list_mut(b"list")?.pop(end, 1, |value| popped = Some(value.to_vec())).map(drop)
            });
            assert_eq!(popped, expected);
            continue;
        }
        let value = step.to_be_bytes().repeat(1 + step % 5);
        database.write(|at| {
            let mut list = at.list_mut(b"list")?;
            assert_eq!(list.push(end, [&value[..]].into_iter())?, model.len() + 1);
            assert_eq!(list.count()?, model.len() + 1);
            Ok(())
        });
        if end == End::Left { model.push_front(value) } else { model.push_back(value) }
    }
    assert_eq!(model, stored_values(&database.reader, b"list"));
}

#[test]
fn a_size_estimate_does_not_wait_for_its_own_transaction() {
    let mut database = Database::filled(LARGE);
    let mut outbox = NoPeers;
    let done = database.writer(&mut outbox).transact(Order::Table, |at| {
        put_fields(at, b"hash", 1, b"new")?;
        Ok::<_, TransactionError>(at.has_collection_records(b"hash"))
    });
    assert!(done.unwrap().unwrap().0);
}

fn check_snapshot(fields: usize) {
    let mut database = Database::filled(fields);
    let snapshot = database.reader.collection(b"hash", NOW).unwrap();
    database.write(|at| put_fields(at, b"hash", fields, b"new"));
    assert_eq!(values(&*snapshot), vec![b"old"; fields]);
    assert_eq!(stored_values(&database.reader, b"hash"), vec![b"new"; fields]);
}

fn check_panic(fields: usize) {
    let mut database = Database::filled(fields);
    let before = database.state();
    let panics = |at: &mut Transaction<'_>| -> WriteResult {
        change_all(at, fields).unwrap();
        std::panic::panic_any(fields)
    };
    let payload = catch_unwind(AssertUnwindSafe(|| database.write(panics))).unwrap_err();
    assert_eq!(payload.downcast_ref(), Some(&fields));
    assert_eq!(stored_values(&database.reader, b"hash"), vec![b"old"; fields]);
    assert_eq!(database.state(), before);
    database.write(|at| change_all(at, fields));
}

/// Checks that readers never see part of a transaction. Each transaction writes its number to all
/// fields of two hashes, and to a string between them.
fn check_readers(fields: usize) {
    let mut database = Database::new();
    let reader = database.reader.clone();
    let mut write = |pass: u64| {
        let put = |at: &mut Transaction<'_>, value: u64| {
            put_fields(at, b"first", fields, &value.to_be_bytes())?;
            at.put(b"text", &value.to_be_bytes(), None)?;
            put_fields(at, b"last", fields, &value.to_be_bytes())
        };
        database.write(|at| put(at, pass));
        let undone = database.try_write(|at| put(at, u64::MAX).and(Err(TransactionError::Halted)));
        assert!(undone.is_err());
    };
    write(0);
    let mut latest = 0;
    run_concurrently(write, || {
        for key in [&b"first"[..], b"last", b"text", b"first", b"text", b"last"] {
            let text = crate::common::read(&reader, key);
            let all = text.map_or_else(|| stored_values(&reader, key), |text| vec![text; fields]);
            assert_eq!(all, vec![all[0].clone(); fields]);
            let pass = u64::from_be_bytes(all[0][..].try_into().unwrap());
            assert!((latest..u64::MAX).contains(&pass), "{pass} after {latest}");
            latest = pass;
        }
    });
}

/// The tests that are short enough for Miri.
mod small {
    use super::*;

    #[test]
    fn a_rollback_restores_versions_totals_and_dots() {
        check_rollback(SMALL);
    }

    #[test]
    fn an_earlier_snapshot_does_not_change() {
        check_snapshot(SMALL);
    }

    #[test]
    fn a_panic_releases_the_keys() {
        check_panic(SMALL);
    }

    #[test]
    fn readers_never_see_part_of_a_transaction() {
        check_readers(SMALL);
    }

    #[test]
    fn an_unshared_key_is_edited_without_a_new_record() {
        let mut database = Database::filled(SMALL);
        // A copy is allocated while the old record exists, so it has another address.
        let address = |it: &Database| it.reader.collection(b"hash", NOW).unwrap().key().as_ptr();
        let before = address(&database);
        database.write(|at| put_fields(at, b"hash", 1, b"new"));
        assert_eq!(address(&database), before);
        assert_eq!(stored_values(&database.reader, b"hash"), [b"new", b"old"]);

        let _shared = database.reader.collection(b"hash", NOW);
        database.write(|at| put_fields(at, b"hash", 1, b"end"));
        assert_ne!(address(&database), before);
    }
}

#[test]
fn a_rollback_restores_a_large_hash() {
    check_rollback(LARGE);
}

#[test]
fn an_earlier_snapshot_of_a_large_hash_does_not_change() {
    check_snapshot(LARGE);
}

#[test]
fn a_panic_releases_a_large_hash() {
    check_panic(LARGE);
}

#[test]
fn readers_never_see_part_of_a_transaction_on_large_hashes() {
    check_readers(LARGE);
}

#[test]
fn a_key_that_changes_between_a_string_and_a_large_hash_is_never_missing() {
    let mut database = Database::new();
    let reader = database.reader.clone();
    let mut write = |_| {
        database.write(|at| at.delete(b"key").and_then(|_| put_fields(at, b"key", 1, &LONG)));
        database.write(|at| at.put(b"key", b"text", None));
    };
    write(0);
    run_concurrently(write, || {
        reader.key(b"key", NOW, &mut |string, hash| {
            assert_ne!(string.is_some(), hash.is_some_and(|hash| hash.count() > 0));
        });
    });
}

#[test]
fn counters_take_only_a_few_bytes_more_after_further_increments() {
    const COUNTERS: u32 = 1_000;
    let mut database = Database::new();
    let [first, _, third] = [(); 3].map(|()| {
        for number in 0..COUNTERS {
            database.write(|at| at.add(&number.to_be_bytes(), 1).map(drop));
        }
        Records::bytes(&database.reader)
    });
    // The version and the timestamp of a counter shard are distances from its first ones.
    assert!(third <= first + 5 * COUNTERS as usize, "{first} bytes have become {third}");
}

#[test]
fn a_string_that_a_transaction_moves_to_another_key_is_never_seen_under_both() {
    let mut database = Database::new();
    let reader = database.reader.clone();
    let key = |pass: u64| [b"key", &pass.to_be_bytes()[..]].concat();
    let mut write = |pass: u64| {
        database.write(|at| {
            at.put(b"last", &pass.to_be_bytes(), None)?;
            at.put(&key(pass + 1), b"", None)?;
            at.delete(&key(pass)).map(drop)
        });
    };
    write(0);
    run_concurrently(write, || {
        let last = crate::common::read(&reader, b"last").unwrap();
        let last = u64::from_be_bytes(last.try_into().unwrap());
        assert_eq!(crate::common::read(&reader, &key(last)), None);
    });
}
