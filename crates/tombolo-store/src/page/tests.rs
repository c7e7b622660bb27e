//! Tests of the page encoding: a page returns the versions that were put into it, and typical rows
//! take few bytes.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::{Dot, Entry, Incarnation, Millis, OriginalWrite, Timestamp, WriteMeta};
use tombolo_data::encoding::{CounterShard, CounterTotal, RecordRole, Subkey, TtlRecord};

/// Numbers that are close together, far apart, and at the ends of the range.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..3_u64, 0..70_000_u64, any::<u64>(), Just(u64::MAX), Just(1 << 63)]
}

/// Generates names that some collection type stores in a short form, such as integers, and names
/// that almost qualify.
fn name() -> impl Strategy<Value = Vec<u8>> {
    let numbers =
        |count| vec(number(), count).prop_map(|all| all.into_iter().flat_map(u64::to_be_bytes));
    prop_oneof![
        vec(any::<u8>(), 0..3),
        vec(any::<u8>(), 60..66),
        (any::<i64>(), 0..64_u32)
            .prop_map(|(number, bits)| (number >> bits).to_string().into_bytes()),
        Just(b"007".to_vec()),
        (vec(4..6_u8, 0..2), numbers(2..5))
            .prop_map(|(head, rest)| head.into_iter().chain(rest).collect()),
    ]
}

fn value() -> impl Strategy<Value = Option<Vec<u8>>> {
    let shard = (any::<i128>(), 0..128_u32, number(), number()).prop_map(
        |(integer, bits, subkey, version)| {
            let total =
                CounterTotal { exact: i128::into(integer >> bits), float: f64::from_bits(subkey) };
            let shard = CounterShard::default().increased(total, version.max(1), bits as u16);
            [shard, shard.reset(), shard.frozen(2)][bits as usize % 3].to_bytes().to_vec()
        },
    );
    let ttl_record = [number(), number(), number()].prop_map(|times| {
        let [version, deadline, floor] = times.map(Millis);
        TtlRecord { version, deadline, floor }.to_bytes().to_vec()
    });
    let score = number().prop_map(|bits| bits.to_le_bytes().to_vec());
    let bytes = prop_oneof![vec(any::<u8>(), 0..2), vec(any::<u8>(), 0..300)];
    proptest::option::of(prop_oneof![bytes, Just(vec![0]), score, shard, ttl_record])
}

fn entry() -> impl Strategy<Value = Entry> {
    let numbers = proptest::array::uniform7(number());
    (numbers, any::<[bool; 5]>(), value()).prop_map(|([a, b, c, d, e, f, g], has, value)| Entry {
        dot: Dot { origin: Incarnation(a), seq: b },
        timestamp: Timestamp(c),
        meta: WriteMeta {
            config_version: if has[0] { c as u8 } else { 0 },
            is_resolution: has[1],
            owner: has[2].then_some(Incarnation(d)),
            original: has[3]
                .then_some(OriginalWrite { timestamp: Timestamp(e), origin: Incarnation(f) }),
        },
        expires: has[4].then_some(Millis(g)),
        value: value.map(Into::into),
    })
}

/// Gives the record `subkey` in `page` these versions, unless the page would exceed `limit`.
fn change(page: &mut Record, subkey: Subkey<'_>, versions: &[Entry], limit: usize) -> bool {
    let address = RecordAddress::of(subkey);
    let versions: Vec<_> = versions.iter().map(Entry::as_ref).collect();
    let change = RecordChange::new(&address, &versions);
    if page.value().is_empty() && !versions.is_empty() {
        *page = change.to_leaf();
        return true;
    }
    let placement = PagePlacement {
        bytes: 0..page.value().len(),
        limit,
        is_leaf: true,
        owns_anchor: true,
        step: Record::LEAF_STEP,
        step_at_ends: Record::MAX_STEP,
    };
    edit(page, &placement, &change, None).is_ok()
}

/// Returns the key and the version of each row.
fn stored_versions(page: &Page<'_>) -> Vec<(Vec<u8>, Entry)> {
    let parts = page.all().map(|row| row.record(b""));
    parts.map(|record| (record.key().to_bytes(), record.entry().to_entry())).collect()
}

fn empty() -> Record {
    Record::leaf(Anchor::NONE, &[])
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_page_returns_any_versions_as_they_were_put(
        role in 0..8_usize,
        names in vec(name(), 1..30),
        steps in vec((any::<usize>(), 0..3_u64, vec(entry(), 0..3)), 1..60),
    ) {
        let kind = PageKind::from(RecordRole::ALL[role]);
        let increments = RecordRole::ALL[8..].iter().find(|it| PageKind::from(**it) == kind);
        let mut model = std::collections::BTreeMap::new();
        let mut page = empty();
        for (name, shard, mut versions) in steps {
            let repeats = (name >> 8) as u64 % 5;
            let name = &names[name % names.len()];
            let (role, name) = match increments.filter(|_| shard > 0) {
                Some(role) if shard == 1 => (*role, name.clone()),
                Some(role) => (*role, CounterShard::name(name, 1, Incarnation(2), 3).to_vec()),
                None => (RecordRole::ALL[role], name.clone()),
            };
            let subkey = Subkey { role, key: b"", name: &name };
            let before = page.value().to_vec();
            if !change(&mut page, subkey, &versions, 4_000) {
                prop_assert_eq!(page.value(), before);
                continue;
            }
            // Later versions that differ little take the short forms.
            for step in 0..repeats {
                let Some(version) = versions.first_mut() else { break };
                version.dot.seq = version.dot.seq.wrapping_add(1);
                version.timestamp.0 = version.timestamp.0.wrapping_add(step << 16 | 1);
                version.meta.is_resolution ^= step == 3;
                prop_assert!(change(&mut page, subkey, &versions, usize::MAX));
            }
            model.insert(subkey.to_bytes(), versions);
            let page = Page::of(kind, &page);
            let mut found = stored_versions(&page);
            found.sort_by(|one, other| one.0.cmp(&other.0));
            let expected = model.iter().flat_map(|(key, all)| all.iter().map(move |it| (key, it)));
            prop_assert!(found.iter().map(|(key, it)| (key, it)).eq(expected), "{:?}", found);
            for row in page.all() {
                let record = row.record(b"");
                let value = row.value().as_deref().map(Vec::from);
                prop_assert_eq!(value, record.entry().value.map(Vec::from));
                prop_assert_eq!(row.expires(), record.entry().expires);
                prop_assert_eq!(row.written(), record.entry().original().timestamp.millis());
            }
            let sort_keys: Vec<_> = page.elements().map(|row| (row.order(), row.name())).collect();
            let is_sorted = sort_keys.is_sorted_by(|one, other| one < other);
            prop_assert!(is_sorted && sort_keys.len() == page.len());
            for (rank, (order, name)) in sort_keys.iter().enumerate() {
                let sort_key = SortKey { order: *order, name };
                prop_assert_eq!((page.rank(sort_key), page.find(sort_key, true)), (rank, Ok(rank)));
            }
        }
        // Splitting the page and merging the halves loses nothing either.
        let page = Page::of(kind, &page);
        if page.len() > 1 {
            let cut = page.middle().min(page.len() - 1);
            let leaves = [0..cut, cut..page.len()].map(|ranks| PageBuilder::part_of(&page, ranks));
            let halves = leaves.each_ref().map(|leaf| Page::of(kind, leaf));
            let rejoined = halves.each_ref().map(stored_versions).concat();
            prop_assert_eq!(rejoined, stored_versions(&page));
            let mut both = PageBuilder::like(&halves[1]);
            halves.iter().for_each(|half| both.extend(half, 0..half.len()));
            let merged = both.into_leaf();
            prop_assert_eq!(stored_versions(&Page::of(kind, &merged)), stored_versions(&page));
        }
    }
}

/// Returns the size of a page with 100 records that one process has written in a row.
fn size_of_run(role: RecordRole, record: impl Fn(u64) -> (Vec<u8>, Vec<u8>)) -> usize {
    let mut page = empty();
    for seq in 1_000_000..1_000_100 {
        let (name, value) = record(seq);
        let dot = Dot { origin: Incarnation(u64::MAX / 3), seq };
        let timestamp = Timestamp((1 << 56) + seq % 100);
        let version = Entry {
            dot,
            timestamp,
            meta: WriteMeta::default(),
            expires: None,
            value: Some(value.into()),
        };
        change(&mut page, Subkey { role, key: b"", name: &name }, &[version], usize::MAX);
    }
    page.value().len()
}

#[test]
fn stored_versions_positions_integers_and_shards_take_few_bytes() {
    use tombolo_data::encoding::ListPosition;
    let writer = Incarnation(u64::MAX / 3);
    let element = |seq| (ListPosition::pushed(None, writer, seq, true).to_vec(), vec![7; 16]);
    assert!(size_of_run(RecordRole::Element(CollectionType::List), element) < 100 * 22);
    let integer = |seq: u64| ((seq * 1_999).to_string().into_bytes(), vec![0]);
    assert!(size_of_run(RecordRole::Element(CollectionType::Set), integer) < 100 * 10);
    let count = |seq: u64| {
        let shard = CounterShard::default().increased(CounterTotal::from(5), seq, 3).to_bytes();
        (CounterShard::name(&seq.to_be_bytes(), seq % 100, writer, seq).to_vec(), shard.to_vec())
    };
    assert!(size_of_run(RecordRole::Increments(CollectionType::Hash), count) < 100 * 21);
}

/// Returns the version of the write with the number `seq`, in a table with 100 writes in each ms.
fn version(seq: u64, value: &[u8]) -> Entry {
    let dot = Dot { origin: Incarnation(7), seq };
    let timestamp = Timestamp(((1 << 40) + seq / 100) << 16 | (seq % 100));
    Entry { dot, timestamp, meta: WriteMeta::default(), expires: None, value: Some(value.into()) }
}

#[test]
fn overwrites_rarely_move_the_page_and_a_single_row_stays_short() {
    for (fields, pace) in [(1, 1), (1, 100_003), (4, 100_003)] {
        let mut page = empty();
        let mut moves = 0;
        for write in 0..1_000_u64 {
            let name = [(write % fields) as u8];
            let subkey = Subkey::element(CollectionType::Hash, b"", &name);
            let before = page.value().as_ptr();
            change(&mut page, subkey, &[version(1 + write * pace, b"value")], usize::MAX);
            moves += usize::from(page.value().as_ptr() != before);
        }
        assert!(moves < 3, "{moves} moves of {fields} fields at the pace {pace}");
        // Only the distance of the timestamp grows, not that of the dot.
        assert!(fields > 1 || page.value().len() < 17);
    }
}

#[test]
fn a_page_forgets_the_processes_that_no_row_names() {
    let mut page = empty();
    for process in 0..200 {
        let name = [process as u8 % 2];
        let mut new = version(process, b"value");
        new.dot.origin = Incarnation(process);
        change(&mut page, Subkey::element(CollectionType::Hash, b"", &name), &[new], usize::MAX);
        assert!(page.value().len() < 100, "{} bytes", page.value().len());
    }
}
