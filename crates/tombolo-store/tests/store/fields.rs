//! The keyspace notifications in the change feed when fields of a hash expire.

use crate::writes::Database;
use tombolo_core::{Change, ChangeKind, Consistency, Millis, TableConfig};
use tombolo_data::encoding::{CollectionType, Subkey};
use tombolo_data::time::moment;
use tombolo_data::{Announcement, Subject, Transaction, TransactionError};

const START: Millis = Millis(1_800_000_000_000);
const DEADLINE: Millis = Millis(START.0 + 10);

type Step = fn(&mut Transaction<'_>) -> Result<(), TransactionError>;

const EXPIRING: Step = |at| {
    let mut hash = at.hash_mut(b"k")?;
    hash.add(b"field", 1)?;
    hash.set_expiry(b"field", Some(moment(DEADLINE))).map(drop)
};

const LASTING: Step = |at| at.hash_mut(b"k")?.add(b"other", 1).map(drop);

/// Runs the steps `before`, and returns the notifications and other changes of the key `k` from the
/// deadline on. The step `next` runs while more expiries are due than one step of the feed reports.
fn feed_after(before: &[Step], next: Step) -> String {
    let mut database = Database::new(&TableConfig::database(Consistency::Eventual));
    database.table.watch();
    database.table.publish_expiries(START, Announcement::RECORD);
    let crowd = |at: &mut Transaction<'_>| {
        (0..2_000_u16).try_for_each(|key| at.put(&key.to_be_bytes(), b"", Some(moment(DEADLINE))))
    };
    database.write(START, crowd).unwrap();
    before.iter().for_each(|step| database.write(START, step).unwrap());
    let head = database.table.watch();
    database.write(DEADLINE, next).unwrap();
    while database.table.publish_expiries(DEADLINE, Announcement::RECORD) {}
    let mut announced = Vec::new();
    let changes = database.table.changes_since(head, usize::MAX).unwrap();
    for change in changes.iter().filter(|change| !change.is_announced) {
        if *change.key == *Announcement::RECORD && change.kind != ChangeKind::Insert {
            announced.extend(Announcement::all_in(&change.value).map(|it| it.name));
        } else if Subject::of(&change.key).key == b"k" {
            announced.push("change");
        }
    }
    announced.dedup();
    announced.join(" ")
}

#[test]
fn the_expiry_of_fields_is_announced_once_and_says_if_the_key_is_gone() {
    assert_eq!(feed_after(&[EXPIRING], |_| Ok(())), "hexpired del");
    assert_eq!(feed_after(&[EXPIRING, LASTING], |_| Ok(())), "hexpired");
    let delete: Step = |at| at.delete(b"k").map(drop);
    assert_eq!(feed_after(&[EXPIRING, LASTING], delete), "hexpired change");
}

#[test]
fn fields_expire_before_the_next_write_of_their_key() {
    assert_eq!(feed_after(&[EXPIRING], LASTING), "hexpired del change");
    assert_eq!(feed_after(&[EXPIRING], |at| at.put(b"k", b"", None)), "hexpired del change");
}

#[test]
fn fields_expire_before_a_transaction_that_names_their_key_without_writing_it() {
    let announce: Step = |at| {
        at.begin_announcing();
        at.announce(b'$', "set", b"k");
        Ok(())
    };
    assert_eq!(feed_after(&[EXPIRING], announce), "hexpired del set");
}

#[test]
fn fields_that_arrive_expired_are_not_announced_one_by_one() {
    let mut database = Database::new(&TableConfig::database(Consistency::Eventual));
    database.table.watch();
    database.table.publish_expiries(DEADLINE, Announcement::RECORD);
    let records = [b"a", b"b"].map(|it| Subkey::element(CollectionType::Hash, b"k", it).to_bytes());
    let late = Change::Put { value: b"", expires: Some(DEADLINE), owner: None };
    database.table.write_batch(DEADLINE, records.iter().map(|it| (&it[..], late)), |_, _, _| ());
    database.table.publish_expiries(DEADLINE, Announcement::RECORD);
    let changes = database.table.changes_since(0, usize::MAX).unwrap();
    assert_eq!(changes.iter().map(|it| it.key.to_vec()).collect::<Vec<_>>(), records);
}

#[test]
fn a_field_that_was_deleted_or_whose_hash_has_expired_does_not_expire() {
    let delete: Step = |at| at.delete(b"k").map(drop);
    let end: Step = |at| at.set_expiry(b"k", Some(moment(START.plus(5))));
    for step in [delete, end] {
        assert_eq!(feed_after(&[EXPIRING, step], |_| Ok(())), "");
    }
}
