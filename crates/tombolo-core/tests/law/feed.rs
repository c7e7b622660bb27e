//! The change feed: the kind of each change, and the error when changes are no longer kept.

use crate::replica::setup::Setup;
use crate::replica::{ORIGINS, Replica};
use tombolo_core::{Change, ChangeKind, Millis, SweepScope, TableLimits, TooOld};

const NOW: Millis = Millis(1_000);

const BRACKET: &[u8] = b"bracket";

fn put(value: &[u8]) -> Change<'_> {
    Change::Put { value, expires: None, owner: None }
}

/// Returns the kinds and values of the changes after the given number.
fn published(replica: &Replica, after: u64) -> Vec<(ChangeKind, Vec<u8>)> {
    let changes = replica.table.changes_since(after, usize::MAX).unwrap();
    let numbers = changes.iter().map(|change| change.number);
    assert!(numbers.eq(after + 1..=after + changes.len() as u64), "no number is left out");
    changes.iter().map(|change| (change.kind, change.value.to_vec())).collect()
}

#[test]
fn each_change_is_reported_with_the_right_kind() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    here.write(NOW, b"k", put(b"unwatched"));
    assert_eq!(here.table.changes_since(0, 1), Err(TooOld), "nobody watched");
    let head = here.table.watch();
    let before = there.write(NOW, b"k", put(b"theirs")).unwrap();
    here.write(NOW, b"new", put(b"1"));
    here.write(NOW, b"new", put(b"2"));
    here.write(NOW, b"new", Change::Delete);
    assert!(here.write(NOW, b"new", Change::Delete).is_none());
    here.apply_op(&before);
    here.write(NOW, b"k", put(b"both"));
    let expected: [(ChangeKind, &[u8]); 5] = [
        (ChangeKind::Insert, b"1"),
        (ChangeKind::Update, b"2"),
        (ChangeKind::Delete, b"2"),
        (ChangeKind::Conflict, b"theirs"),
        (ChangeKind::Update, b"both"),
    ];
    let published = published(&here, head);
    assert!(
        published.iter().map(|(kind, value)| (*kind, &value[..])).eq(expected),
        "{published:?}"
    );
    let conflict = &here.table.changes_since(head + 3, 1).unwrap()[0];
    assert!(conflict.contested, "what is shown is the policy's to say");
}

#[test]
fn equal_values_are_no_conflict() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    let head = here.table.watch();
    here.write(NOW, b"k", put(b"same"));
    here.apply_op(&there.write(NOW, b"k", put(b"same")).unwrap());
    let same = |kind| (kind, b"same".to_vec());
    assert_eq!(published(&here, head), [same(ChangeKind::Insert), same(ChangeKind::Update)]);
}

#[test]
fn records_are_published_when_their_owner_comes_and_goes() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::hiding()));
    here.apply_op(&there.write(NOW, b"k", put(b"theirs")).unwrap());
    here.write(NOW, b"mine", put(b"v"));
    here.table.set_owners(Some(ORIGINS.into()));
    let head = here.table.watch();
    for up in [&ORIGINS[..1], &ORIGINS] {
        here.table.set_owners(Some(up.iter().copied().collect()));
        assert!(here.table.has_visibility_changes());
        while here.table.publish_visibility_changes() {}
        assert!(!here.table.has_visibility_changes());
    }
    let theirs = |kind| (kind, b"theirs".to_vec());
    assert_eq!(published(&here, head), [theirs(ChangeKind::Hidden), theirs(ChangeKind::Shown)]);
}

#[test]
fn a_value_that_another_owner_has_too_is_not_shown_anew() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::hiding()));
    here.write(NOW, b"k", put(b"same"));
    here.apply_op(&there.write(NOW, b"k", put(b"same")).unwrap());
    here.table.set_owners(Some(ORIGINS.into()));
    let head = here.table.watch();
    here.table.set_owners(Some([ORIGINS[0]].into()));
    while here.table.publish_visibility_changes() {}
    assert_eq!(published(&here, head), [(ChangeKind::Update, b"same".to_vec())]);
}

#[test]
fn the_removal_of_a_record_that_was_published_as_hidden_is_no_change() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::hiding()));
    here.table.set_owners(Some([ORIGINS[0]].into()));
    for key in [b"alone", b"other"] {
        here.apply_op(&there.write(NOW, key, put(b"theirs")).unwrap());
    }
    here.write(NOW, b"other", put(b"mine"));
    let head = here.table.watch();
    for key in [b"alone", b"other"] {
        here.apply_op(&there.write(NOW, key, Change::Delete).unwrap());
    }
    assert_eq!(published(&here, head), []);
}

#[test]
fn the_end_of_an_expired_value_is_published_as_its_delete() {
    for setup in [Setup::last_writer_wins(), Setup::siblings()] {
        let mut here = Replica::new(ORIGINS[0], &setup);
        let head = here.table.watch();
        let expires = Some(NOW.plus(1));
        here.write(NOW, b"k", Change::Put { value: b"v", expires, owner: None });
        here.age();
        let kinds = [ChangeKind::Insert, ChangeKind::Delete];
        assert_eq!(published(&here, head), kinds.map(|kind| (kind, b"v".to_vec())), "{setup:?}");
    }
}

#[test]
fn an_expiry_that_was_published_is_not_published_again_beside_the_next_value() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    let head = here.table.watch();
    here.table.publish_expiries(NOW, BRACKET);
    here.write(NOW, b"k", Change::Put { value: b"old", expires: Some(NOW.plus(1)), owner: None });
    here.table.publish_expiries(NOW.plus(2), BRACKET);
    // A writer that has swept the old value does not name it as replaced.
    here.apply_op(&there.write(NOW.plus(2), b"k", put(b"new")).unwrap());
    here.age();
    let kinds: Vec<_> = published(&here, head).into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [ChangeKind::Insert, ChangeKind::Delete, ChangeKind::Insert]);
}

#[test]
fn a_value_that_arrives_expired_is_published_between_its_transaction_and_the_next() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    let head = here.table.watch();
    here.table.publish_expiries(NOW.plus(2), BRACKET);
    let late = Change::Put { value: b"late", expires: Some(NOW.plus(1)), owner: None };
    let writes =
        [(BRACKET, put(b"1")), (b"k", late), (BRACKET, Change::Delete), (BRACKET, put(b"2"))];
    for (key, change) in writes {
        here.apply_op(&there.write(NOW, key, change).unwrap());
    }
    let values: Vec<_> = published(&here, head).into_iter().map(|(_, value)| value).collect();
    assert_eq!(values, ["1", "1", "late", "2"].map(str::as_bytes));
}

#[test]
fn an_expiry_precedes_the_next_write_of_its_key_however_many_others_wait() {
    let write = (&b"k"[..], put(b"new"));
    let enclosed = [(BRACKET, put(b"1")), write, (BRACKET, Change::Delete)];
    for (writes, expected) in [(&[write][..], "old new"), (&enclosed, "1 1 old new 1")] {
        let mut here = Replica::new(ORIGINS[0], &Setup::siblings());
        here.table.watch();
        here.table.publish_expiries(NOW, BRACKET);
        let short = |value| Change::Put { value, expires: Some(NOW.plus(1)), owner: None };
        (0..300_u32).for_each(|key| _ = here.write(NOW, &key.to_be_bytes(), short(b"other")));
        here.write(NOW, b"k", short(b"old"));
        let head = here.table.watch();
        writes.iter().for_each(|(key, change)| _ = here.write(NOW.plus(2), key, *change));
        while here.table.publish_expiries(NOW.plus(2), BRACKET) {}
        let values = published(&here, head).into_iter().map(|(_, value)| value);
        let values: Vec<_> = values.filter(|value| value != b"other").collect();
        assert_eq!(values.join(&b' '), expected.as_bytes());
    }
}

#[test]
fn siblings_with_one_deadline_expire_once() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    here.table.watch();
    here.table.publish_expiries(NOW, BRACKET);
    let short = Change::Put { value: b"old", expires: Some(NOW.plus(1)), owner: None };
    here.write(NOW, b"k", short);
    here.apply_op(&there.write(NOW, b"k", short).unwrap());
    let head = here.table.watch();
    here.table.publish_expiries(NOW.plus(2), BRACKET);
    here.write(NOW.plus(2), b"k", Change::Delete);
    assert_eq!(published(&here, head), [(ChangeKind::Delete, b"old".to_vec())]);
}

#[test]
fn a_cursor_outside_the_feed_is_an_error_and_not_an_empty_result() {
    let mut here = Replica::new(ORIGINS[0], &Setup::siblings());
    let head = here.table.watch();
    let large = vec![0; TableLimits::default().feed_bytes / 4];
    for _ in 0..8 {
        here.write(NOW, b"k", put(&large));
    }
    assert_eq!(here.table.changes_since(head, 1), Err(TooOld));
    assert_eq!(here.table.changes_since(head + 9, 1), Err(TooOld), "it was never given");
    assert_eq!(here.table.changes_since(head + 8, 1), Ok(Vec::new()));
    assert_eq!(published(&here, head + 6).len(), 2);
    // A change that exceeds the feed's limit is still kept, alone.
    here.write(NOW, b"k", put(&vec![0; 2 * TableLimits::default().feed_bytes]));
    assert_eq!(published(&here, head + 8).len(), 1);
    assert!(here.table.take_changed() && !here.table.take_changed());
}

#[test]
fn trimming_keeps_undelivered_changes_and_the_newest_small_ones() {
    let mut here = Replica::new(ORIGINS[0], &Setup::siblings());
    let head = here.table.watch();
    here.write(NOW, b"large", put(&vec![0; 1 << 20]));
    here.write(NOW, b"small", put(b"v"));
    here.table.trim_changes(head);
    assert_eq!(published(&here, head).len(), 2, "neither change was delivered");
    here.table.trim_changes(head + 2);
    assert_eq!(here.table.changes_since(head, 1), Err(TooOld));
    assert_eq!(published(&here, head + 1).len(), 1);
}

fn expiring(value: &[u8], millis: u64) -> Change<'_> {
    Change::Put { value, expires: Some(NOW.plus(millis)), owner: None }
}

/// Lets a replica wake from a pause at the time `now`, before it has read its links.
fn wake(replica: &mut Replica, now: Millis) {
    replica.table.defer_expiries(true);
    replica.table.publish_expiries(now, BRACKET);
    while replica.table.sweep(now, SweepScope::All) {}
}

fn end_deferral(replica: &mut Replica, now: Millis) {
    replica.table.defer_expiries(false);
    while replica.table.publish_expiries(now, BRACKET) {}
    while replica.table.sweep(now, SweepScope::All) {}
}

#[test]
fn after_a_pause_only_the_values_that_were_not_renewed_in_time_expire() {
    use ChangeKind::{Delete, Insert, Update};
    for setup in [Setup::last_writer_wins(), Setup::siblings()] {
        let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &setup));
        here.table.watch();
        here.table.publish_expiries(NOW, BRACKET);
        for key in ["renewed", "rewritten", "abandoned"].map(str::as_bytes) {
            here.apply_op(&there.write(NOW, key, expiring(key, 100)).unwrap());
        }
        let head = here.table.watch();
        let woken = NOW.plus(9_000);
        wake(&mut here, woken);
        here.apply_op(&there.write(NOW.plus(90), b"renewed", expiring(b"1", 200)).unwrap());
        here.apply_op(&there.write(NOW.plus(150), b"rewritten", put(b"new")).unwrap());
        here.apply_op(&there.write(NOW.plus(190), b"renewed", expiring(b"2", 99_000)).unwrap());
        end_deferral(&mut here, woken);
        let expected = [
            (Update, "1"),
            (Delete, "rewritten"),
            (Insert, "new"),
            (Update, "2"),
            (Delete, "abandoned"),
        ];
        assert_eq!(
            published(&here, head),
            expected.map(|(kind, it)| (kind, it.into())),
            "{setup:?}"
        );
    }
}

#[test]
fn after_a_pause_a_write_that_overtakes_a_renewal_proves_no_expiry() {
    let [mut here, mut there, _] = ORIGINS.map(|id| Replica::new(id, &Setup::last_writer_wins()));
    here.table.watch();
    here.table.publish_expiries(NOW, BRACKET);
    here.apply_op(&there.write(NOW, b"k", expiring(b"old", 100)).unwrap());
    let head = here.table.watch();
    wake(&mut here, NOW.plus(300));
    there.write(NOW.plus(90), b"k", expiring(b"missed", 200));
    here.apply_op(&there.write(NOW.plus(190), b"k", expiring(b"new", 9_000)).unwrap());
    end_deferral(&mut here, NOW.plus(300));
    assert_eq!(published(&here, head), [(ChangeKind::Update, b"new".to_vec())]);
}

#[test]
fn a_backlog_keeps_large_values_and_one_large_step_but_has_a_limit() {
    let mut here = Replica::new(ORIGINS[0], &Setup::siblings());
    let limit = TableLimits::default().feed_bytes;
    let head = here.table.watch();
    let reader = here.table.add_backlog_reader(head, |change| change.value = Default::default());
    let unread = |here: &mut Replica, read| {
        here.table.changes_with_backlog(reader, read, usize::MAX).map(|changes| changes.len())
    };
    // The backlog drops values, so their size does not count towards its limit.
    let large = vec![0; limit];
    for _ in 0..20 {
        here.write(NOW, b"k", put(&large));
        here.table.take_changed();
    }
    assert_eq!(here.table.changes_since(head, 1), Err(TooOld), "other watchers need values");
    assert_eq!(unread(&mut here, head), Ok(20));
    // Keys count towards the limit, except those of the largest step.
    (0..20).for_each(|_| _ = here.write(NOW, &large, put(b"v")));
    here.table.take_changed();
    here.write(NOW, b"k", put(b"v"));
    assert_eq!(unread(&mut here, head), Ok(41));
    assert_eq!(unread(&mut here, head + 41), Ok(0));
    assert_eq!(unread(&mut here, head), Err(TooOld), "what was read is freed");
    for _ in 0..20 {
        here.write(NOW, &large, put(b"v"));
        here.table.take_changed();
    }
    assert_eq!(unread(&mut here, head + 41), Err(TooOld));
}
