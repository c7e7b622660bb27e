//! Pages in syncs and snapshots: adopting a page equals adding its records one by one.

use crate::common::{NOW, Replace};
use proptest::prelude::*;
use std::collections::BTreeMap;
use tombolo_core::{
    Change, Incarnation, KeyCursor, Millis, OriginalWrite, PageChoice, TableLimits, WriteMeta,
};
use tombolo_core::{Chunk, MalformedPage, Message, TableId};
use tombolo_core::{
    ChunkPage, ConfigHistory, Consistency, Dot, Entry, FinishStep, ResponseStep, SyncGoal,
    WalkCursor,
};
use tombolo_core::{
    PageRecords, ReplayStep, Store, StoredPage, SyncBody, Table, TableConfig, Timestamp,
};
use tombolo_data::Collection;
use tombolo_data::encoding::CollectionType::{self, Counter, Hash, List, Set, SortedSet, Stream};
use tombolo_data::encoding::{CounterShard, CounterTotal, STREAM_ENTRY, Subkey, TtlRecord};
use tombolo_store::{
    ConcurrentStore, KeyOrder, Reader, SnapshotStream, TableMemory, visited_records,
};

const TYPES: [CollectionType; 6] = [Counter, Hash, SortedSet, Set, List, Stream];
const KEY: &[u8] = b"key";

/// The store builds no tree for a leaf with at most this many rows. It merges the rows instead.
const FEW_ROWS: u16 = 15;

/// The entries of a collection, by the encoded keys of their records.
type Entries = BTreeMap<Vec<u8>, Entry>;

/// Returns the encoded key and the value of the element `number`, which `writer` has written.
fn element(of: CollectionType, number: u64, writer: u64, random: u16) -> (Vec<u8>, Vec<u8>) {
    let numbers = |numbers: &[u64]| numbers.iter().flat_map(|it| it.to_be_bytes()).collect();
    let text = vec![b'v'; usize::from(random % 40)];
    let shard = || {
        CounterShard::default()
            .increased(CounterTotal::from(i64::from(random)), 1, 3)
            .to_bytes()
            .to_vec()
    };
    let digits = number.to_string().into_bytes();
    let (name, value): (Vec<u8>, Vec<u8>) = match of {
        Hash | SortedSet if random.is_multiple_of(7) => {
            let name = [digits, numbers(&[0, writer, 1])].concat();
            return (Subkey::increments(of, KEY, &name).to_bytes(), shard());
        }
        Counter => (numbers(&[0, writer, number]), shard()),
        List => (numbers(&[1 << 63, 1, number]), text),
        Stream => ([vec![STREAM_ENTRY], numbers(&[number, 1])].concat(), text),
        SortedSet => (digits, f64::from(random).to_be_bytes().to_vec()),
        Hash | Set => (digits, of.stored(0, if of == Set { &[] } else { &text }).to_vec()),
    };
    (Subkey::element(of, KEY, &name).to_bytes(), value)
}

/// Returns elements with these numbers. The random number beside each gives some of them another
/// writer, or other metadata.
fn elements(of: CollectionType, numbers: &[(u64, u16)]) -> Entries {
    let entries = numbers.iter().zip(1..).map(|(&(number, random), seq)| {
        let sometimes = |divisor: u16| random % divisor == 1;
        let origin = Incarnation(1 + u64::from(sometimes(5)));
        let timestamp = Timestamp((500 + u64::from(random % 3)) << 16 | seq);
        let meta = WriteMeta {
            owner: sometimes(11).then_some(Incarnation(3)),
            original: sometimes(13).then_some(OriginalWrite { timestamp, origin: Incarnation(4) }),
            config_version: sometimes(17).into(),
            is_resolution: sometimes(19),
        };
        let expires = (of == Hash && sometimes(23)).then_some(Millis(5_000));
        let (record, value) = element(of, number, origin.0, random);
        (
            record,
            Entry { dot: Dot { origin, seq }, timestamp, meta, expires, value: Some(value.into()) },
        )
    });
    entries.collect()
}

fn ttl_record(deadline: u64) -> (Vec<u8>, Entry) {
    let ttl_record = TtlRecord::default().updated(Millis(600), Some(Millis(deadline)));
    let dot = Dot { origin: Incarnation(5), seq: 1 };
    let value = Some(ttl_record.to_bytes()[..].into());
    let entry = Entry {
        dot,
        timestamp: Timestamp(600 << 16),
        meta: WriteMeta::default(),
        expires: None,
        value,
    };
    (Subkey::ttl(KEY).to_bytes(), entry)
}

struct TestStore {
    store: ConcurrentStore,
    reader: Reader,
}

impl TestStore {
    fn with(entries: &Entries) -> TestStore {
        let (mut store, reader) = TableMemory::open(KeyOrder::Hashed, 0);
        entries.iter().for_each(|(key, entry)| store.replace(key, &[], Some(entry.as_ref())));
        TestStore { store, reader }
    }

    /// Returns the pages that a walk offers, and the records that are in none of them.
    fn pages(&self) -> (Vec<ChunkPage>, Entries) {
        let mut pages = Vec::new();
        let mut others = Entries::new();
        let mut next = Some(WalkCursor::START);
        while let Some(from) = next {
            let offer = &mut |page: &dyn StoredPage| {
                pages.push(page.to_chunk_page());
                if pages.len() % 3 == 0 { PageChoice::SkipAndPause } else { PageChoice::Skip }
            };
            next = self.store.walk_pages(&from, offer, &mut |key, entry| {
                assert_eq!(others.insert(key.to_vec(), entry.to_entry()), None);
            });
        }
        (pages, others)
    }

    /// Adopts a page, or else adds its records one by one. Returns true if it was adopted.
    fn add_page(&mut self, page: &ChunkPage, records: &PageRecords) -> bool {
        let is_adopted = self.store.open_key(&page.key).adopt(page, records);
        if !is_adopted {
            self.add_records(records);
        }
        is_adopted
    }

    fn add_records(&mut self, records: &PageRecords) {
        records.iter().for_each(|(key, entry)| self.store.replace(key, &[], Some(entry)));
    }

    /// Checks that the core and readers find the same in both stores, and that all records can be
    /// removed from this one.
    fn assert_equal_and_empty_it(mut self, expected: &TestStore) {
        let entries = |it: &TestStore| {
            let mut all = Vec::new();
            it.store.walk_all(&mut |key, entry| all.push((key.to_vec(), entry.to_entry())));
            all.sort_by_key(|(key, entry)| (key.clone(), entry.dot));
            all
        };
        let view = |it: &TestStore, now| {
            let found = it.reader.collections().get(KEY, now)?;
            let elements = found.range(0..found.count());
            let elements: Vec<_> = elements.map(|it| [it.name(), it.value()].concat()).collect();
            Some((found.of(), found.fingerprint(), elements))
        };
        assert_eq!(entries(&self), entries(expected));
        assert_eq!(self.reader.collections().len(), expected.reader.collections().len());
        for now in [NOW, Millis(10_000)] {
            assert_eq!(view(&self, now), view(expected, now));
        }
        entries(expected).iter().for_each(|(key, _)| self.store.remove_all(key));
        assert!(self.reader.collections().is_empty() && self.reader.bytes() == 0);
    }
}

fn unpacked(page: &ChunkPage) -> PageRecords {
    let mut records = PageRecords::default();
    ConcurrentStore::unpack_page(page, &mut records).expect("a store reads its own pages");
    records
}

fn collections(max_elements: usize) -> impl Strategy<Value = Entries> {
    let max_elements = if cfg!(miri) { 40 } else { max_elements };
    let numbers = |limit| prop::collection::vec((0..4_000_u64, any::<u16>()), 1..limit);
    let deadline = prop::option::of(prop::sample::select(&[501, 900, 9_000][..]));
    let sizes = prop_oneof![numbers(20), numbers(max_elements)];
    (prop::sample::select(&TYPES[..]), sizes, deadline).prop_map(|(of, numbers, deadline)| {
        elements(of, &numbers).into_iter().chain(deadline.map(ttl_record)).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// The receiver has the elements outside of `sent`, and gets the pages in any order.
    #[test]
    fn adopting_pages_equals_adding_their_records(
        all in collections(1_500),
        sent in (0..100_usize, 0..200_usize),
        order in any::<u64>(),
    ) {
        let expected = TestStore::with(&all);
        let ranks = sent.0.saturating_sub(50) * all.len() / 100..sent.1 * all.len() / 100;
        let mut parts = [Entries::new(), Entries::new()];
        for (rank, (key, entry)) in all.into_iter().enumerate() {
            parts[usize::from(ranks.contains(&rank))].insert(key, entry);
        }
        let [mut kept, sent] = parts;
        let (mut pages, others) = TestStore::with(&sent).pages();
        kept.extend(others);
        let mut receiver = TestStore::with(&kept);
        pages.sort_by_key(|page| xxhash_rust::xxh3::xxh3_64_with_seed(&page.bytes, order));
        for page in &pages {
            receiver.add_page(page, &unpacked(page));
        }
        receiver.assert_equal_and_empty_it(&expected);
    }

    /// The exception is a leaf with [`FEW_ROWS`] that arrives before the receiver has a tree.
    #[test]
    fn an_empty_store_adopts_the_pages_of_a_key_without_a_ttl(mut all in collections(1_500)) {
        all.remove(&Subkey::ttl(KEY).to_bytes());
        let sender = TestStore::with(&all);
        let (pages, others) = sender.pages();
        prop_assert!(others.is_empty());
        let mut receiver = TestStore::with(&others);
        let mut has_tree = false;
        for page in &pages {
            let may_be_merged = !has_tree && !page.is_entire_key && page.records <= FEW_ROWS;
            let is_adopted = receiver.add_page(page, &unpacked(page));
            prop_assert!(is_adopted || may_be_merged);
            has_tree |= is_adopted;
        }
        receiver.assert_equal_and_empty_it(&sender);
    }

    #[test]
    fn a_damaged_page_is_refused_or_equals_its_records(
        all in collections(300),
        damages in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 0..3_u8), 60),
    ) {
        let (pages, _) = TestStore::with(&all).pages();
        let mut records = PageRecords::default();
        for (page, (at, byte, way)) in pages.iter().cycle().zip(damages) {
            let mut bytes = page.bytes.to_vec();
            let at = at.index(bytes.len());
            match way {
                0 => bytes[at] = byte,
                1 => bytes[at] ^= 1 << (byte % 8),
                _ => bytes.truncate(at),
            }
            let page = ChunkPage { bytes: bytes.into(), ..page.clone() };
            if ConcurrentStore::unpack_page(&page, &mut records).is_ok() {
                let mut receiver = TestStore::with(&Entries::new());
                let mut expected = TestStore::with(&Entries::new());
                receiver.add_page(&page, &records);
                expected.add_records(&records);
                receiver.assert_equal_and_empty_it(&expected);
            }
        }
    }
}

#[test]
fn a_page_with_a_sibling_in_its_range_is_not_offered() {
    let all = elements(List, &(0..2_000).map(|number| (number, 30)).collect::<Vec<_>>());
    let mut sender = TestStore::with(&all);
    let (key, entry) = all.iter().nth(1_000).unwrap();
    let sibling = Entry { dot: Dot { origin: Incarnation(9), seq: 1 }, ..entry.clone() };
    sender.store.replace(key, &[], Some(sibling.as_ref()));
    let mut in_pages = 0;
    let mut versions = 0;
    let mut next = Some(WalkCursor::START);
    while let Some(from) = next {
        let offer = &mut |page: &dyn StoredPage| {
            in_pages += usize::from(page.to_chunk_page().records);
            PageChoice::Skip
        };
        let count = &mut |found: &[u8], _: tombolo_core::EntryRef<'_>| {
            versions += usize::from(found == key);
        };
        next = sender.store.walk_pages(&from, offer, count);
    }
    assert_eq!(versions, 2);
    assert!((1_800..2_000).contains(&in_pages), "{in_pages}");
}

#[test]
fn a_chunk_is_refused_if_its_pages_unpack_to_far_more_than_any_node_sends() {
    let all = elements(Set, &(0..500).map(|number| (number, 30)).collect::<Vec<_>>());
    let page = ChunkPage { key: [7; 1_000].into(), ..TestStore::with(&all).pages().0.remove(0) };
    let check = |count| {
        let chunk = Chunk { pages: vec![page.clone(); count], ..Chunk::default() };
        let message = Message::Sync { table: TableId(1), session: 1, body: SyncBody::Chunk(chunk) };
        ConcurrentStore::check_pages(&message)
    };
    assert_eq!([check(1), check(100)], [Ok(()), Err(MalformedPage)]);
}

/// Number of elements of the large list in the tests of tables.
const LENGTH: u64 = 100_000;

fn table(me: u64) -> Table<ConcurrentStore> {
    let config = TableConfig::database(Consistency::Eventual);
    let store = ConcurrentStore::default();
    Table::new(Incarnation(me), store, TableLimits::default(), &config, ConfigHistory::default())
}

/// Returns a table with a large list, and with a thousand small hashes.
fn full_table() -> Table<ConcurrentStore> {
    let mut table = table(1);
    let put = |value| Change::Put { value, expires: None, owner: None };
    for number in 0..LENGTH {
        table.write(NOW, &element(List, number, 1, 0).0, put(b"element"));
    }
    for number in 0..5_000_u32 {
        let key = (number / 5).to_be_bytes();
        table.write(NOW, &Subkey::element(Hash, &key, &[number as u8]).to_bytes(), put(b"\0value"));
    }
    table
}

/// Syncs `requester` with `responder`, and lets `change` alter each message on its way.
fn sync(
    requester: &mut Table<ConcurrentStore>,
    responder: &mut Table<ConcurrentStore>,
    mut change: impl FnMut(&mut SyncBody),
) -> FinishStep {
    let peer = responder.me();
    let (session, SyncBody::Request(request)) =
        requester.request_sync(peer, SyncGoal::Merge, Vec::new(), NOW)
    else {
        unreachable!("a sync begins with a request")
    };
    let mut next = Some(responder.begin_response(requester.me(), session, request));
    while next.is_some() || responder.is_responding(requester.me()) {
        next.iter_mut().for_each(&mut change);
        match next.take() {
            Some(SyncBody::Begin(begin)) => requester.on_begin(peer, session, &begin, NOW),
            Some(SyncBody::Chunk(chunk)) => _ = requester.on_chunk(peer, session, &chunk, NOW),
            Some(SyncBody::End(end)) => requester.on_end(peer, session, end, NOW),
            _ => {}
        }
        if let ResponseStep::Send(_, body) = responder.response_step(requester.me()) {
            next = Some(body);
        }
    }
    let steps = std::iter::repeat_with(|| requester.finish_step(peer));
    { steps }.find(|step| *step != FinishStep::Walked).expect("the steps are endless")
}

#[test]
fn an_initial_sync_moves_pages_and_no_single_records() {
    let mut responder = full_table();
    let mut requester = table(2);
    let mut single_records = 0;
    let before = visited_records();
    let finished = sync(&mut requester, &mut responder, |body| {
        if let SyncBody::Chunk(chunk) = body {
            single_records += chunk.keys.len();
        }
    });
    assert!(matches!(finished, FinishStep::Complete(report) if report.brought == LENGTH + 5_000));
    assert_eq!(single_records, 0);
    assert!(
        visited_records() - before < LENGTH as usize / 4,
        "{} visits",
        visited_records() - before
    );
    assert_eq!(requester.fingerprint(), responder.fingerprint());
    assert_eq!(requester.store().bytes(), responder.store().bytes());
}

#[test]
fn a_snapshot_has_pages_and_restores_the_same_table() {
    let mut recorded = full_table();
    let mut restored = table(2);
    let mut last = ReplayStep::More;
    for body in SnapshotStream::begin(&mut recorded, usize::MAX).map(Result::unwrap) {
        assert!(!matches!(&body, SyncBody::Chunk(chunk) if !chunk.keys.is_empty()));
        last = restored.replay(NOW, body);
    }
    assert!(matches!(last, ReplayStep::Complete(_)));
    assert_eq!(restored.fingerprint(), recorded.fingerprint());
    assert_eq!(restored.seen(), recorded.seen());
}

#[test]
fn a_malformed_page_ends_its_sync_without_a_claim_and_the_next_sync_completes() {
    let mut responder = full_table();
    let mut requester = table(2);
    let mut chunks = 0;
    let finished = sync(&mut requester, &mut responder, |body| {
        let SyncBody::Chunk(chunk) = body else { return };
        chunks += 1;
        chunk.pages[0].records += u16::from(chunks == 20);
    });
    assert_eq!(finished, FinishStep::Nothing);
    assert_eq!(requester.seen().seq_of(responder.me()), 0);
    assert!(matches!(sync(&mut requester, &mut responder, |_| ()), FinishStep::Complete(_)));
    assert_eq!(requester.fingerprint(), responder.fingerprint());
}

#[test]
fn an_element_that_was_deleted_during_a_sync_does_not_return_with_its_page() {
    let mut responder = full_table();
    let mut requester = table(2);
    let (record, _) = element(List, 500, 1, 0);
    // A third node has had the element, and its delete overtakes the sync.
    let mut deleter = table(3);
    sync(&mut deleter, &mut responder, |_| ());
    let delete = deleter.write(NOW, &record, Change::Delete).expect("the element exists");
    requester.attach(Incarnation(3));
    requester.on_attach(Incarnation(3), 0);
    requester.apply_op(Incarnation(3), &delete.op(&record, None, None));
    sync(&mut requester, &mut responder, |_| ());
    requester.store().entries(&record, &mut |entry| panic!("{entry:?} has returned"));
    assert_eq!(requester.fingerprint(), deleter.fingerprint());
}
