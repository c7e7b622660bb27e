//! Rule 12: what a leader executes for the process that asks. Rule 10: the owner is the asker.

use super::LEFT;
use crate::replica::answers::exchange;
use crate::replica::setup::Setup;
use crate::replica::{ORIGINS, Op, Replica};
use std::collections::BTreeSet;
use tombolo_core::{
    Aim, Change, Duty, Incarnation, Millis, OpRef, Request, RequestId, RequestRef, Served,
};

const NOW: Millis = Millis(1_000);

fn put(value: &[u8]) -> Change<'_> {
    Change::Put { value, expires: None, owner: None }
}

/// The first request of `asker`.
fn request(asker: Incarnation) -> Request {
    let id = RequestId { origin: asker, number: 1 };
    Request {
        id,
        floor: 0,
        attempt: 1,
        is_recall: false,
        after: 0,
        call: b"".as_slice().into(),
        copies: None,
        patience: 0,
    }
}

/// Has a leader write `k` for `asker`. Returns the op, unless the leader knows that this was done.
fn write_for(asker: Incarnation, leader: &mut Replica) -> Option<Op> {
    let request = request(asker);
    leader.table.set_duty(Duty { serves: true, ..Duty::default() });
    if let Some(served) = leader.table.early_result(&request) {
        assert!(matches!(served, Served::Done { .. }), "{served:?}");
        return None;
    }
    let op =
        leader.write(NOW, b"k", Change::Put { value: b"v", expires: None, owner: Some(asker) })?;
    leader.table.note_executed(op.entry.dot, &request, b"".as_slice().into());
    Some(op)
}

#[test]
fn the_next_leader_does_not_execute_again_what_it_took_in() {
    let [mut leader, mut told, _] = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    let asker = ORIGINS[2];
    let Op { key, entry, replaces } = write_for(asker, &mut leader).unwrap();
    let id = RequestId { origin: asker, number: 1 };
    let request = Some(RequestRef { id, floor: 0, told: None, lost: false });
    told.table.take_in(
        leader.id,
        &OpRef { key: &key, entry: entry.as_ref(), replaces: &replaces, after: &[], request },
    );
    let mut synced = Replica::new(LEFT, &Setup::siblings());
    exchange(&mut synced, &mut told, Aim::Join);
    for next in [&mut told, &mut synced] {
        assert!(write_for(asker, next).is_none());
    }
}

#[test]
fn a_record_belongs_to_the_process_that_asked_for_it_not_to_the_leader() {
    let [mut leader, asker, mut here] = ORIGINS.map(|id| Replica::new(id, &Setup::hiding()));
    here.take_in(&leader.write(NOW, b"own", put(b"v")).unwrap());
    here.take_in(&write_for(asker.id, &mut leader).unwrap());
    for (up, shown) in [(leader.id, [1, 0]), (asker.id, [0, 1])] {
        here.table.set_owners(Some(BTreeSet::from([here.id, up])));
        let counts = [&b"own"[..], b"k"].map(|key| here.table.visible(key, NOW).len());
        assert_eq!(counts, shown, "while only {up:?} is up");
    }
    // Newer processes take their places, one after the other.
    for (gone, left) in [(leader.id, vec![b"k".to_vec()]), (asker.id, vec![])] {
        here.table.supersede(gone);
        here.age();
        assert_eq!(here.values().into_keys().collect::<Vec<_>>(), left);
    }
}
