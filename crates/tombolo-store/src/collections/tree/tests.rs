use super::*;
use crate::collections::rows::Rows;
use proptest::prelude::*;
use std::collections::BTreeMap;

type Model = BTreeMap<(u64, Vec<u8>), Vec<u8>>;

/// Number of random changes in one case. The few that Miri has time for fill several leaves.
const STEPS: std::ops::Range<usize> = if cfg!(miri) { 40..50 } else { 1..3_000 };

fn put(tree: &mut Tree, order: u64, name: &[u8], value: Option<&[u8]>) {
    let sort_key = SortKey { order, name };
    match value {
        Some(value) => tree.insert(sort_key, None, value),
        None => tree.remove(sort_key),
    };
}

/// Compares a tree with an ordered map of the same entries.
fn compare(tree: &Tree, model: &Model) {
    let rows = Rows::in_tree(PageKind::Index, tree);
    let read =
        |row: RowRef<'_>| ((row.order(), row.name().to_vec()), row.value().unwrap().to_vec());
    let expected: Vec<_> = model.clone().into_iter().collect();
    let len = expected.len();
    assert_eq!(tree.len(), len);
    assert_eq!(tree.bytes(), tree.clone().into_leaves().map(|leaf| size(&leaf)).sum());
    for (start, end) in [(0, len), (len / 3, len / 2), (len / 2, len + 5), (3, 2)] {
        let part = expected.get(start..end.min(len)).unwrap_or_default();
        assert!(rows.range(start..end, read).eq(part.iter().cloned()));
        assert!(rows.range_back(start..end, read).eq(part.iter().rev().cloned()));
    }
    for (rank, entry @ ((order, name), _)) in expected.iter().enumerate() {
        let sort_key = SortKey { order: *order, name };
        assert_eq!((rows.rank(sort_key), rows.get(sort_key, read).as_ref()), (rank, Some(entry)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_tree_behaves_like_an_ordered_map_with_ranks(
        steps in prop::collection::vec((0..30_u64, 0..60_u8, 0..5_u32, 0..13_usize), STEPS),
    ) {
        let mut tree = Tree::default();
        let mut model = Model::new();
        let mut kept = Vec::new();
        for (step, (order, name, action, bits)) in steps.into_iter().enumerate() {
            let value = (action < 3 || step < 1_000).then(|| vec![name; 1 << bits >> 1]);
            put(&mut tree, order, &[name], value.as_deref());
            match value {
                Some(value) => model.insert((order, vec![name]), value),
                None => model.remove(&(order, vec![name])),
            };
            kept.extend((step % 700 == 0).then(|| (tree.clone(), model.clone())));
        }
        // Clones stay as they were.
        kept.iter().for_each(|(tree, model)| compare(tree, model));
        for share in [2, 2, 2, 1] {
            compare(&tree, &model);
            for ((order, name), _) in model.clone().into_iter().step_by(share) {
                put(&mut tree, order, &name, None);
                model.remove(&(order, name));
            }
        }
        prop_assert!(tree.is_empty() && tree.bytes() == 0);
    }
}

#[test]
fn leaves_are_well_filled_in_any_order_of_arrival() {
    const COUNT: u64 = 20_000;
    let orders: [fn(u64) -> u64; 4] =
        [|it| it, |it| COUNT - it, |it| it ^ 255, |it| it * 7_919 % COUNT];
    for order in orders {
        let mut tree = Tree::default();
        (0..COUNT).for_each(|it| put(&mut tree, 0, &order(it).to_be_bytes(), Some(&[0; 12])));
        // An entry has 20 bytes of data, and 4 more for its row's header and its offset in the
        // directory.
        assert!(tree.bytes() < 28 * COUNT as usize, "{}", tree.bytes());
        let gone = (0..COUNT).map(order).filter(|it| it % 10 > 0);
        gone.for_each(|it| put(&mut tree, 0, &it.to_be_bytes(), None));
        assert!(tree.bytes() < 33 * tree.len(), "{} for {}", tree.bytes(), tree.len());
    }
}
