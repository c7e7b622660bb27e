use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::{Entry, Mark, Millis, Original};
use tombolo_data::encoding::{Lifetime, PartKey, Role, Sum, Total};

/// Numbers that are close together, far apart, and at the ends of the range.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..3_u64, 0..70_000_u64, any::<u64>(), Just(u64::MAX), Just(1 << 63)]
}

/// Names that each type packs, and near misses.
fn name() -> impl Strategy<Value = Vec<u8>> {
    let numbers =
        |count| vec(number(), count).prop_map(|all| all.into_iter().flat_map(u64::to_be_bytes));
    prop_oneof![
        vec(any::<u8>(), 0..3),
        (any::<i64>(), 0..64_u32)
            .prop_map(|(number, bits)| (number >> bits).to_string().into_bytes()),
        Just(b"007".to_vec()),
        (vec(4..6_u8, 0..2), numbers(2..5))
            .prop_map(|(head, rest)| head.into_iter().chain(rest).collect()),
    ]
}

fn value() -> impl Strategy<Value = Option<Vec<u8>>> {
    let sum =
        (any::<i128>(), 0..128_u32, number(), number()).prop_map(|(whole, bits, part, version)| {
            let total = Total { exact: i128::into(whole >> bits), part: f64::from_bits(part) };
            let sum = Sum::default().increased(total, version.max(1), bits as u16);
            [sum, sum.reset(), sum.sealed(2)][bits as usize % 3].to_bytes().to_vec()
        });
    let lifetime = [number(), number(), number()].prop_map(|times| {
        let [version, deadline, floor] = times.map(Millis);
        Lifetime { version, deadline, floor }.to_bytes().to_vec()
    });
    proptest::option::of(prop_oneof![vec(any::<u8>(), 0..300), Just(vec![0]), sum, lifetime])
}

fn entry() -> impl Strategy<Value = Entry> {
    let numbers = proptest::array::uniform7(number());
    (numbers, any::<[bool; 5]>(), value()).prop_map(|([a, b, c, d, e, f, g], has, value)| Entry {
        dot: Dot { origin: Incarnation(a), seq: b },
        stamp: Stamp(c),
        mark: Mark {
            epoch: if has[0] { c as u8 } else { 0 },
            outcome: has[1],
            owner: has[2].then_some(Incarnation(d)),
            original: has[3].then_some(Original { stamp: Stamp(e), origin: Incarnation(f) }),
        },
        expires: has[4].then_some(Millis(g)),
        value: value.map(Into::into),
    })
}

/// Returns `page` after the record `part` has got `event`.
fn changed(page: &Record, part: PartKey<'_>, event: Option<&Entry>) -> Record {
    let address = Address::of(part);
    let mut new = event.map(|event| Row::new(&address, &event.as_ref()));
    let rows = new.as_mut_slice();
    if page.value().is_empty() && !rows.is_empty() {
        return Content::of_record(address.kind, rows).to_leaf();
    }
    let old = Page::of(address.kind, page);
    let found = old.find(address.spot);
    let mut splice = Splice::new();
    Change::new(&old, &address, &found, |_| ()).splice(rows, &mut splice);
    let mut changed = page.clone();
    changed.splice(&splice.edits(rows, 0));
    let version = event.map(Entry::as_ref);
    if let Some(overwrite) = found.ok().and_then(|row| row.overwrite(&address, version.as_ref()?)) {
        let mut overwritten = page.clone();
        overwrite.apply(overwritten.value_mut());
        let read = |page| (Record::value(page).len(), versions(&Page::of(address.kind, page)));
        assert_eq!(read(&overwritten), read(&changed));
        return overwritten;
    }
    changed
}

/// Returns the key and the version of each row.
fn versions(page: &Page<'_>) -> Vec<(Vec<u8>, Entry)> {
    let parts = page.all().map(|row| row.part(b""));
    parts.map(|part| (part.key().to_bytes(), part.entry().to_entry())).collect()
}

fn empty() -> Record {
    Record::leaf((Anchor::NONE.dot, Anchor::NONE.stamp), 0, |_| ())
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_page_returns_any_events_as_they_were_put(
        role in 0..8_usize,
        names in vec(name(), 1..30),
        steps in vec((any::<usize>(), 0..3_u64, proptest::option::weighted(0.8, entry())), 1..60),
    ) {
        let kind = Kind::from(Role::ALL[role]);
        let increments = Role::ALL[8..].iter().find(|it| Kind::from(**it) == kind);
        let mut model = std::collections::BTreeMap::new();
        let mut page = empty();
        for (name, sum, mut event) in steps {
            let repeats = (name >> 8) as u64 % 5;
            let name = &names[name % names.len()];
            let (role, name) = match increments.filter(|_| sum > 0) {
                Some(role) if sum == 1 => (*role, name.clone()),
                Some(role) => (*role, Sum::name(name, 1, Incarnation(2), 3).to_vec()),
                None => (Role::ALL[role], name.clone()),
            };
            let part = PartKey { role, key: b"", name: &name };
            page = changed(&page, part, event.as_ref());
            // Later versions that differ little take the way of overwrites.
            for step in 0..repeats {
                let Some(event) = &mut event else { break };
                event.dot.seq = event.dot.seq.wrapping_add(1);
                event.stamp.0 = event.stamp.0.wrapping_add(step << 16 | 1);
                event.mark.outcome ^= step == 3;
                page = changed(&page, part, Some(event));
            }
            match event {
                Some(event) => model.insert((role, name), event),
                None => model.remove(&(role, name)),
            };
            let page = Page::of(kind, &page);
            let parts = page.all().map(|row| row.part(b""));
            let mut found: Vec<_> =
                parts.map(|it| ((it.role(), it.key().name.to_vec()), it.entry().to_entry()))
                    .collect();
            found.sort_by(|one, other| one.0.cmp(&other.0));
            prop_assert_eq!(found, model.clone().into_iter().collect::<Vec<_>>());
            let spots: Vec<_> = page.members().map(|row| (row.order(), row.name())).collect();
            prop_assert!(spots.is_sorted_by(|one, other| one < other) && spots.len() == page.len());
            let written = |it: &&Entry| it.as_ref().original().stamp.0 >> 16 == 0;
            prop_assert_eq!(page.written_before(1), model.values().filter(written).count());
            for (rank, (order, name)) in spots.iter().enumerate() {
                prop_assert_eq!(page.rank_of(Spot { order: *order, name }), rank);
            }
        }
        // Splitting the page and merging the halves loses nothing either.
        let page = Page::of(kind, &page);
        if let Some(halves) = (page.len() > 0).then(|| Span::all(&page).halves()).flatten() {
            let leaves = halves.map(|half| Content::of_spans(half, None).to_leaf());
            let [first, second] = leaves.each_ref().map(|leaf| Page::of(kind, leaf));
            prop_assert_eq!([versions(&first), versions(&second)].concat(), versions(&page));
            let both = Content::of_spans(Span::all(&first), Some(Span::all(&second))).to_leaf();
            prop_assert_eq!(versions(&Page::of(kind, &both)), versions(&page));
        }
    }
}

/// Returns the size of a page with 100 records that one process has written in a row.
fn size_of_run(role: Role, record: impl Fn(u64) -> (Vec<u8>, Vec<u8>)) -> usize {
    let mut page = empty();
    for seq in 1_000_000..1_000_100 {
        let (name, value) = record(seq);
        let dot = Dot { origin: Incarnation(u64::MAX / 3), seq };
        let stamp = Stamp((1 << 56) + seq % 100);
        let event =
            Entry { dot, stamp, mark: Mark::default(), expires: None, value: Some(value.into()) };
        page = changed(&page, PartKey { role, key: b"", name: &name }, Some(&event));
    }
    page.value().len()
}

#[test]
fn versions_places_integers_and_sums_take_few_bytes() {
    use tombolo_data::encoding::Place;
    let writer = Incarnation(u64::MAX / 3);
    let element = |seq| (Place::pushed(None, writer, seq, true).to_vec(), vec![7; 16]);
    assert!(size_of_run(Role::Member(CollectionType::List), element) < 100 * 20);
    let integer = |seq: u64| ((seq * 1_999).to_string().into_bytes(), vec![0]);
    assert!(size_of_run(Role::Member(CollectionType::Set), integer) < 100 * 7);
    let count = |seq: u64| {
        let sum = Sum::default().increased(Total::from(5), seq, 3).to_bytes();
        (Sum::name(&seq.to_be_bytes(), seq % 100, writer, seq).to_vec(), sum.to_vec())
    };
    assert!(size_of_run(Role::Increments(CollectionType::Hash), count) < 100 * 17);
}

/// Returns the version of the write with the number `seq`, in a table with 100 writes in each ms.
fn version(seq: u64, value: &[u8]) -> Entry {
    let dot = Dot { origin: Incarnation(7), seq };
    let stamp = Stamp(((1 << 40) + seq / 100) << 16 | (seq % 100));
    Entry { dot, stamp, mark: Mark::default(), expires: None, value: Some(value.into()) }
}

#[test]
fn overwrites_at_a_steady_pace_rarely_change_the_frames() {
    let frames = |page: &Record| {
        let page = Page::of(Kind::Of(CollectionType::Hash), page);
        (page.bases, page.widths)
    };
    for (fields, pace) in [(1, 1), (1, 100_003), (4, 100_003)] {
        let mut page = empty();
        let mut rebuilds = 0;
        for write in 0..1_000_u64 {
            let name = [(write % fields) as u8];
            let part = PartKey::member(CollectionType::Hash, b"", &name);
            let before = frames(&page);
            page = changed(&page, part, Some(&version(1 + write * pace, b"value")));
            rebuilds += usize::from(frames(&page) != before);
        }
        assert!(rebuilds < 40, "{rebuilds} rebuilds of {fields} fields at the pace {pace}");
    }
}

#[test]
fn a_second_member_gives_an_overwritten_page_hints() {
    let mut page = empty();
    for (seq, name) in (1..).zip([b"a", b"a", b"b"]) {
        let part = PartKey::member(CollectionType::Hash, b"", name);
        page = changed(&page, part, Some(&version(seq, b"value")));
    }
    assert!(Page::of(Kind::Of(CollectionType::Hash), &page).has(HINT));
}
