//! Requests on the leader: each is executed once (rule "Requests to the leader"), and its requester
//! owns the record (rule "Hidden owners").

use super::LEFT;
use crate::replica::responses::exchange;
use crate::replica::setup::Setup;
use crate::replica::{ORIGINS, Op, Replica};
use std::collections::BTreeSet;
use tombolo_core::{
    Change, Incarnation, LeaderRole, Millis, OpRef, Request, RequestId, RequestRef, ServeResult,
    SyncGoal,
};

const NOW: Millis = Millis(1_000);

fn put(value: &[u8]) -> Change<'_> {
    Change::Put { value, expires: None, owner: None }
}

/// The first request of `requester`.
fn request(requester: Incarnation) -> Request {
    let id = RequestId { origin: requester, number: 1 };
    Request {
        id,
        floor: 0,
        attempt: 1,
        is_lookup_only: false,
        after: 0,
        call: b"".as_slice().into(),
        copies: None,
        ack_timeout: 0,
    }
}

/// Lets a leader write `k` for `requester`. Returns the op, unless the leader knows that the
/// request was executed.
fn write_for(requester: Incarnation, leader: &mut Replica) -> Option<Op> {
    let request = request(requester);
    leader.table.set_role(LeaderRole { serves: true, ..LeaderRole::default() });
    if let Some(served) = leader.table.early_result(&request) {
        assert!(matches!(served, ServeResult::Executed { .. }), "{served:?}");
        return None;
    }
    let op = leader.write(
        NOW,
        b"k",
        Change::Put { value: b"v", expires: None, owner: Some(requester) },
    )?;
    leader.table.note_executed(op.entry.dot, &request, b"".as_slice().into());
    Some(op)
}

#[test]
fn the_next_leader_does_not_execute_again_what_it_applied() {
    let [mut leader, mut payload, _] = ORIGINS.map(|id| Replica::new(id, &Setup::siblings()));
    let requester = ORIGINS[2];
    let Op { key, entry, replaces } = write_for(requester, &mut leader).unwrap();
    let id = RequestId { origin: requester, number: 1 };
    let request = Some(RequestRef { id, floor: 0, payload: None, is_payload_lost: false });
    payload.table.apply_op(
        leader.id,
        &OpRef { key: &key, entry: entry.as_ref(), replaces: &replaces, after: &[], request },
    );
    let mut synced = Replica::new(LEFT, &Setup::siblings());
    exchange(&mut synced, &mut payload, SyncGoal::Merge);
    for next in [&mut payload, &mut synced] {
        assert!(write_for(requester, next).is_none());
    }
}

#[test]
fn a_record_belongs_to_the_process_that_requested_it_not_to_the_leader() {
    let [mut leader, requester, mut here] = ORIGINS.map(|id| Replica::new(id, &Setup::hiding()));
    here.apply_op(&leader.write(NOW, b"own", put(b"v")).unwrap());
    here.apply_op(&write_for(requester.id, &mut leader).unwrap());
    for (up, shown) in [(leader.id, [1, 0]), (requester.id, [0, 1])] {
        here.table.set_owners(Some(BTreeSet::from([here.id, up])));
        let counts = [&b"own"[..], b"k"].map(|key| here.table.visible(key, NOW).len());
        assert_eq!(counts, shown, "while only {up:?} is up");
    }
    // Newer processes supersede the two, one after the other.
    for (gone, left) in [(leader.id, vec![b"k".to_vec()]), (requester.id, vec![])] {
        here.table.supersede(gone);
        here.age();
        assert_eq!(here.values().into_keys().collect::<Vec<_>>(), left);
    }
}
