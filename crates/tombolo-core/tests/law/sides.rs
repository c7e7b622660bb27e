//! The preview of a merge, and overriding the other side of a partition.

use super::{LEFT, RIGHT, Turn, config, turns};
use crate::replica::history::{History, history};
use crate::replica::responses::exchange;
use crate::replica::setup::{Setup, plain};
use crate::replica::{Contents, Op, Replica};
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Change, Entry, Incarnation, Millis, Preview, SyncGoal};

/// A time at which no value of a history has expired.
const NOW: Millis = Millis(1_000);

/// The changes that only one side makes: a key with its value, or a delete.
type Actions = Vec<(u8, u8, bool)>;

fn actions() -> impl Strategy<Value = Actions> {
    vec((0u8..6, 0u8..4, proptest::bool::weighted(0.3)), 0..8)
}

/// Returns a replica that has got some ops with all their dependencies, and has then written alone.
fn replica_with_own_writes(
    history: &History,
    id: Incarnation,
    turns: &[Turn],
    actions: &Actions,
) -> Replica {
    let mut replica = Replica::new(id, &history.setup);
    turns.iter().for_each(|(origin, _)| replica.deliver_in_turn(&history.ops, *origin));
    for (key, value, delete) in actions {
        let change = match delete {
            true => Change::Delete,
            false => Change::Put { value: &[*value], expires: None, owner: None },
        };
        replica.write(NOW, &history.setup.key(*key, *value), change);
    }
    replica
}

/// Counts the changes of a merge from the values of the keys before and after it. That is exact if
/// the policy keeps all concurrent values.
fn actual_changes(before: &Contents, after: &Contents) -> Preview {
    let mut real = Preview::default();
    let keys: BTreeSet<&Vec<u8>> = before.keys().chain(after.keys()).collect();
    for key in keys {
        let (Some(had), Some(has)) = (before.get(key), after.get(key)) else {
            let counted = if before.contains_key(key) { &mut real.deletes } else { &mut real.adds };
            *counted += 1;
            continue;
        };
        let added = has.iter().filter(|entry| !had.contains(entry)).count();
        let stayed = has.len() - added;
        let differ = has.iter().any(|entry| entry.value != has[0].value);
        real.updates += u64::from(added > 0 && stayed == 0);
        real.conflicts += u64::from(added > 0 && stayed > 0 && differ);
    }
    real
}

fn counts(preview: &Preview) -> [u64; 4] {
    [preview.adds, preview.updates, preview.deletes, preview.conflicts]
}

/// Previews a merge, and then runs it. Returns the preview, and the values before and after.
fn preview_and_merge(left: &mut Replica, right: &mut Replica) -> (Preview, Contents, Contents) {
    let before = (left.snapshot(), left.table.conflict_log().noted());
    let previewed =
        exchange(left, right, SyncGoal::Preview).preview.expect("the sync yields a preview");
    let after = (left.snapshot(), left.table.conflict_log().noted());
    assert_eq!(after, before, "a preview changes nothing");
    let values = left.values();
    exchange(left, right, SyncGoal::Merge);
    (previewed, values, left.values())
}

/// The value that a reader sees of each key.
fn shown(replica: &Replica) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let keys = replica.values().into_keys();
    let shown = keys.filter_map(|key| {
        let newest = replica.table.visible(&key, NOW).pop()?;
        Some((key, newest.value?.to_vec()))
    });
    shown.collect()
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_preview_is_what_a_merge_then_does(
        history in history(prop_oneof![Just(Setup::siblings()), Just(Setup::bag())]),
        turns in [turns(), turns()],
        actions in [actions(), actions()],
    ) {
        let mut left = replica_with_own_writes(&history, LEFT, &turns[0], &actions[0]);
        let mut right = replica_with_own_writes(&history, RIGHT, &turns[1], &actions[1]);
        let (previewed, before, after) = preview_and_merge(&mut left, &mut right);
        prop_assert_eq!(counts(&previewed), counts(&actual_changes(&before, &after)));
        let added = after.keys().filter(|key| !before.contains_key(*key));
        let added: BTreeSet<&[u8]> = added.map(|key| &**key).collect();
        prop_assert_eq!(previewed.added.iter().map(|key| &**key).collect::<BTreeSet<_>>(), added);
        let went = before.keys().filter(|key| !after.contains_key(*key));
        let went: BTreeSet<&[u8]> = went.map(|key| &**key).collect();
        prop_assert_eq!(previewed.deleted.iter().map(|key| &**key).collect::<BTreeSet<_>>(), went);
    }

    /// Under last writer wins, a conflict may end either way.
    #[test]
    fn a_preview_bounds_what_a_merge_then_does_where_the_last_writer_wins(
        history in history(Just(Setup::last_writer_wins())),
        turns in [turns(), turns()],
        actions in [actions(), actions()],
    ) {
        let mut left = replica_with_own_writes(&history, LEFT, &turns[0], &actions[0]);
        let mut right = replica_with_own_writes(&history, RIGHT, &turns[1], &actions[1]);
        let (previewed, before, after) = preview_and_merge(&mut left, &mut right);
        let real = actual_changes(&before, &after);
        prop_assert!(previewed.adds <= real.adds);
        prop_assert!(previewed.deletes <= real.deletes);
        prop_assert!(previewed.updates <= real.updates);
        let other = |key: &Vec<u8>, was: &Vec<Entry>| {
            after.get(key).is_some_and(|is| is[0].value != was[0].value)
        };
        let changed = before.iter().filter(|(key, was)| other(key, was)).count() as u64;
        let all = counts(&previewed).iter().sum::<u64>();
        prop_assert!(real.adds + real.deletes + changed <= all);
    }

    #[test]
    fn choosing_one_side_undoes_the_writes_of_the_other(
        history in history(plain().prop_filter("choosing a side hides nobody", |s| !s.hides)),
        turns in [turns(), turns()],
        actions in [actions(), actions()],
    ) {
        let mut left = replica_with_own_writes(&history, LEFT, &turns[0], &actions[0]);
        let mut right = replica_with_own_writes(&history, RIGHT, &turns[1], &actions[1]);
        left.adopt(right.config_version);
        right.adopt(left.config_version);
        let before = shown(&left);
        right.link(LEFT, left.table.last_written());
        let seen = left.table.seen();
        let received = exchange(&mut left, &mut right, SyncGoal::Override).exclusive;
        prop_assert_eq!(left.table.seen(), seen, "an override sync marks no dot as seen");
        let ops: Vec<Op> = received
            .iter()
            .filter_map(|exclusive| left.override_writes(NOW, &exclusive.key, &exclusive.writes))
            .collect();
        prop_assert_eq!(shown(&left), before.clone());
        for op in &ops {
            prop_assert!(op.entry.meta.is_resolution);
            right.apply_op(op);
        }
        exchange(&mut left, &mut right, SyncGoal::Merge);
        exchange(&mut right, &mut left, SyncGoal::Merge);
        prop_assert_eq!(shown(&left), before.clone());
        prop_assert_eq!(shown(&right), before);
        prop_assert_eq!(left.values(), right.values());
    }
}
