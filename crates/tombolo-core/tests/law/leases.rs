//! Client leases in the table of the core: their events, the cost of one lease, and the exact
//! schedules in which a reclaimed lease comes back.

use super::config;
use crate::replica::responses::{RecordedResponses, exchange};
use crate::replica::setup::Setup;
use crate::replica::{ORIGINS, Replica};
use proptest::collection::vec;
use proptest::prelude::*;
use std::cell::Cell;
use std::collections::BTreeMap;
use tombolo_core::{
    BTreeStore, Budget, Change, ChangeKind, ClientLease, ConfigHistory, EntryRef, ForgottenNode,
    KeyCursor, LeaseId, LeasePhase, Millis, Store, SweepScope, SyncBody, SyncGoal, Table,
    TableLimits, WalkCursor,
};

const START: Millis = Millis(1_000);

/// The end of the first term of the leases.
const END: Millis = Millis(5_000);

/// A time at which a lease that ended at [`END`] is reclaimed.
const LATER: Millis = Millis(7_000);

const NEVER: Millis = Millis(1 << 40);

/// More keys than the write that ends a lease settles by itself.
const KEYS: usize = 40;

fn replica(number: usize) -> Replica {
    let mut replica = Replica::new(ORIGINS[number], &Setup::hiding());
    replica.table.set_owners(Some(ORIGINS.into()));
    replica
}

fn key(number: usize) -> Vec<u8> {
    format!("{number:06}").into_bytes()
}

fn grant<S: Store>(table: &mut Table<S>, now: Millis, id: LeaseId, until: Millis) {
    let grant = ClientLease { duration: 1, user: 0, until }.grant();
    let change =
        Change::Put { value: grant.as_flattened(), expires: None, owner: Some(id.keeper()) };
    table.write(now, &id.records()[0], change);
    renew(table, now, id, until);
}

fn renew<S: Store>(table: &mut Table<S>, now: Millis, id: LeaseId, until: Millis) {
    let term = ClientLease { duration: 1, user: 0, until }.term();
    let change = Change::Put { value: &term, expires: None, owner: Some(id.keeper()) };
    table.write(now, &id.records()[1], change);
}

fn revoke<S: Store>(table: &mut Table<S>, now: Millis, id: LeaseId) {
    id.records().iter().for_each(|record| _ = table.write(now, record, Change::Delete));
}

fn put(lease: Option<LeaseId>, expires: Option<Millis>) -> Change<'static> {
    Change::Put { value: b"v", expires, owner: lease.map(LeaseId::owner) }
}

/// Grants a lease until [`END`], and writes [`KEYS`] keys with it.
fn fill<S: Store>(table: &mut Table<S>, expires: Option<Millis>) -> LeaseId {
    let id = LeaseId::new(7);
    grant(table, START, id, END);
    (0..KEYS).for_each(|number| _ = table.write(START, &key(number), put(Some(id), expires)));
    id
}

/// Does all background work that is due at `time`.
fn clean<S: Store>(table: &mut Table<S>, time: Millis) {
    while table.gc(time, time, SweepScope::All) || table.free_leases(time, false) {}
}

fn shown(replica: &Replica) -> usize {
    replica.table.check_leases().unwrap();
    (0..KEYS).filter(|number| !replica.table.visible(&key(*number), LATER).is_empty()).count()
}

fn phase(replica: &Replica, id: LeaseId) -> Option<LeasePhase> {
    replica.table.lease(id).map(|lease| lease.phase)
}

/// The kinds of the changes after the number `head`, by key.
fn events<S: Store>(table: &Table<S>, head: u64) -> BTreeMap<Vec<u8>, Vec<ChangeKind>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for change in table.changes_since(head, usize::MAX).unwrap() {
        all.entry(change.key.to_vec()).or_default().push(change.kind);
    }
    all
}

fn for_all_keys(kinds: &[ChangeKind]) -> BTreeMap<Vec<u8>, Vec<ChangeKind>> {
    (0..KEYS).map(|number| (key(number), kinds.to_vec())).collect()
}

/// Two replicas with one lease. The first has renewed it, and the second has freed it.
fn renewed_and_freed() -> (Replica, Replica, LeaseId) {
    let [mut live, mut freed] = [0, 1].map(replica);
    let id = fill(&mut live.table, None);
    exchange(&mut freed, &mut live, SyncGoal::Merge);
    renew(&mut live.table, START, id, NEVER);
    [&mut live, &mut freed].into_iter().for_each(|it| clean(&mut it.table, LATER));
    assert_eq!((freed.table.len(), freed.table.last_written()), (0, 0));
    (live, freed, id)
}

#[test]
fn a_write_after_a_revocation_follows_the_end_of_the_old_value() {
    let mut table = replica(0).table;
    let id = fill(&mut table, None);
    let head = table.watch();
    revoke(&mut table, START, id);
    let last = key(KEYS - 1);
    table.write(START, &last, put(None, None));
    clean(&mut table, START);
    let mut expected = for_all_keys(&[ChangeKind::Hidden]);
    expected.insert(last, vec![ChangeKind::Hidden, ChangeKind::Insert]);
    assert_eq!(events(&table, head), expected);
    assert_eq!(table.len(), 1);
}

#[test]
fn a_value_with_an_expiry_ends_once_whether_it_or_its_lease_ends_first() {
    let cases = [(END.0 - 500, ChangeKind::Delete), (END.0 + 500, ChangeKind::Hidden)];
    for (expires, kind) in cases {
        let mut table = replica(0).table;
        fill(&mut table, Some(Millis(expires)));
        let head = table.watch();
        for time in (START.0..10_000).step_by(100).map(Millis) {
            while table.publish_expiries(time, b"bracket") {}
            clean(&mut table, time);
        }
        assert_eq!(events(&table, head), for_all_keys(&[kind]));
        assert!(table.is_empty());
    }
}

#[test]
fn a_lease_that_returns_before_its_keys_are_settled_reports_both_changes() {
    let mut table = replica(0).table;
    let id = fill(&mut table, None);
    let head = table.watch();
    // The first term is over when it is written, so the lease is shown and hidden at once.
    renew(&mut table, END, id, END);
    renew(&mut table, END, id, NEVER);
    assert!(table.has_visibility_changes());
    clean(&mut table, END);
    assert_eq!(events(&table, head), for_all_keys(&[ChangeKind::Hidden, ChangeKind::Shown]));
}

#[test]
fn a_clock_that_is_set_back_shows_a_lease_again_unless_its_grant_is_reclaimed() {
    for (time, keys) in [(END, KEYS), (LATER, 0)] {
        let mut here = replica(0);
        fill(&mut here.table, None);
        // A node that confirms nothing keeps the records waiting.
        here.table.set_nodes([ORIGINS[1]].into());
        clean(&mut here.table, time);
        assert_eq!((shown(&here), here.table.hidden()), (0, KEYS as u64));
        clean(&mut here.table, START);
        assert_eq!(shown(&here), keys);
    }
}

#[test]
fn a_second_node_that_goes_down_repeats_no_event() {
    let [mut here, mut second, mut third] = [0, 1, 2].map(replica);
    for number in 0..KEYS {
        let writer = if number % 2 == 0 { &mut second } else { &mut third };
        here.apply_op(&writer.write(START, &key(number), put(None, None)).unwrap());
    }
    let head = here.table.watch();
    here.table.set_owners(Some([ORIGINS[0], ORIGINS[1]].into()));
    (0..8).for_each(|_| assert!(here.table.publish_visibility_changes()));
    here.table.set_owners(Some([ORIGINS[0]].into()));
    while here.table.publish_visibility_changes() {}
    assert_eq!(events(&here.table, head), for_all_keys(&[ChangeKind::Hidden]));
}

#[test]
fn a_reclaimed_lease_comes_back_in_one_step_however_often_the_sync_breaks() {
    for steps in 0.. {
        let (mut live, mut freed, _) = renewed_and_freed();
        let mut responses = RecordedResponses::default();
        responses.request_sync(&mut freed, &mut live);
        while responses.respond(&freed, &mut live) {}
        for _ in 0..steps {
            _ = responses.arrive(&mut freed, &live) || responses.finish(&mut freed, &live);
        }
        if freed.table.sync_activity(live.id).is_none() {
            assert_eq!(shown(&freed), KEYS);
            break;
        }
        freed.table.abandon(live.id);
        assert_eq!(shown(&freed), 0);
        exchange(&mut live, &mut freed, SyncGoal::Merge);
        exchange(&mut freed, &mut live, SyncGoal::Merge);
        assert_eq!((shown(&live), shown(&freed)), (KEYS, KEYS));
    }
}

#[test]
fn many_reclaimed_leases_come_back_in_short_steps_and_each_with_all_its_records() {
    const LEASES: usize = 500;
    let [mut live, mut freed] = [0, 1].map(replica);
    let ids: Vec<LeaseId> = (0..LEASES as u64).map(LeaseId::new).collect();
    for (number, id) in ids.iter().enumerate() {
        grant(&mut live.table, START, *id, END);
        for record in [number, LEASES + number] {
            live.table.write(START, &key(record), put(Some(*id), None));
        }
    }
    exchange(&mut freed, &mut live, SyncGoal::Merge);
    ids.iter().for_each(|id| renew(&mut live.table, START, *id, NEVER));
    clean(&mut freed.table, LATER);
    assert!(freed.table.is_empty());

    let mut responses = RecordedResponses::default();
    responses.request_sync(&mut freed, &mut live);
    while responses.respond(&freed, &mut live) {}
    let mut restored = 0;
    while responses.arrive(&mut freed, &live) || responses.finish(&mut freed, &live) {
        let mut leases = freed.table.leases(None, LEASES);
        leases.retain(|lease| lease.phase == LeasePhase::Live);
        assert!(leases.iter().all(|lease| lease.records == 2));
        assert!(leases.len() - restored <= 64, "one step went from {restored} to {}", leases.len());
        restored = leases.len();
    }
    assert_eq!(restored, LEASES);
    assert_eq!(freed.table.fingerprint(), live.table.fingerprint());
    freed.table.check_leases().unwrap();
}

#[test]
fn a_grant_is_not_restored_if_the_responder_frees_the_lease_meanwhile() {
    for steps in 0..2 * KEYS {
        let (mut live, mut freed, _) = renewed_and_freed();
        let mut responses = RecordedResponses::default();
        responses.request_sync(&mut freed, &mut live);
        let is_responding = (0..=steps).all(|_| responses.respond(&freed, &mut live));
        let is_complete = !is_responding || !live.table.is_responding(freed.id);
        clean(&mut live.table, NEVER.plus(2_000));
        responses.run(&mut freed, &mut live);
        assert_eq!(shown(&freed), if is_complete { KEYS } else { 0 }, "{steps}");
    }
}

/// Node C grants a lease, and crashes before a sync with it has ended. So `seen` of the two other
/// nodes never covers the grant. One of them renews the lease, and the other frees it.
#[test]
fn a_grant_beyond_a_gap_is_restored_unless_the_responder_frees_the_lease_meanwhile() {
    let free = |replica: &mut Replica, time| {
        let table = &mut replica.table;
        while table.gc(time, time, SweepScope::All) || table.free_leases(time, true) {}
        assert!(table.is_empty());
    };
    for steps in 0.. {
        let [mut live, mut freed, mut crashed] = [0, 1, 2].map(replica);
        let id = fill(&mut crashed.table, None);
        for requester in [&mut live, &mut freed] {
            let mut responses = RecordedResponses::default();
            responses.request_sync(requester, &mut crashed);
            while responses.respond(requester, &mut crashed)
                || responses.arrive(requester, &crashed)
            {}
            requester.table.abandon(crashed.id);
            assert_eq!(
                (requester.table.seen_of(crashed.id), phase(requester, id).is_some()),
                (0, true)
            );
        }
        renew(&mut live.table, START, id, NEVER);
        free(&mut freed, LATER);

        let mut responses = RecordedResponses::default();
        responses.request_sync(&mut freed, &mut live);
        (0..steps).for_each(|_| _ = responses.respond(&freed, &mut live));
        let is_complete = !live.table.is_responding(freed.id);
        free(&mut live, NEVER.plus(2_000));
        responses.run(&mut freed, &mut live);
        assert_eq!(shown(&freed), if is_complete { KEYS } else { 0 }, "{steps}");
        if is_complete {
            break;
        }
    }
}

#[test]
fn records_that_wait_for_an_absent_node_go_when_a_revocation_arrives() {
    for is_by_sync in [false, true] {
        let [mut revoking, mut waiting] = [0, 1].map(replica);
        let id = fill(&mut revoking.table, None);
        exchange(&mut waiting, &mut revoking, SyncGoal::Merge);
        waiting.link(revoking.id, revoking.table.last_written());
        waiting.table.set_nodes([ORIGINS[2]].into());
        waiting.table.set_absent_nodes(Some(END), Vec::new());
        clean(&mut waiting.table, LATER);
        assert_eq!(phase(&waiting, id), Some(LeasePhase::Waiting));

        let revocation = revoking.write(START, &id.records()[0], Change::Delete).unwrap();
        if is_by_sync {
            exchange(&mut waiting, &mut revoking, SyncGoal::Merge);
        } else {
            waiting.apply_op(&revocation);
        }
        clean(&mut waiting.table, LATER);
        assert!(!waiting.table.has_leases(), "by a sync: {is_by_sync}");
    }
}

#[test]
fn a_grant_is_not_restored_if_the_requester_frees_records_meanwhile() {
    let [mut live, mut freed] = [0, 1].map(replica);
    let id = fill(&mut live.table, None);
    exchange(&mut freed, &mut live, SyncGoal::Merge);
    renew(&mut live.table, START, id, NEVER);
    freed.table.set_nodes([ORIGINS[2]].into());
    clean(&mut freed.table, LATER);
    assert_eq!(phase(&freed, id), Some(LeasePhase::Freeing));
    let mut responses = RecordedResponses::default();
    responses.request_sync(&mut freed, &mut live);
    while freed.table.free_leases(LATER, true) {}
    responses.run(&mut freed, &mut live);
    assert_eq!(phase(&freed, id), Some(LeasePhase::Incomplete));
    assert!(freed.table.may_restore(), "the node asks again");
    exchange(&mut freed, &mut live, SyncGoal::Merge);
    assert_eq!(shown(&freed), KEYS);
}

#[test]
fn the_records_that_wait_for_a_forgotten_node_are_limited_in_number_and_time() {
    let mut table = replica(0).table;
    let id = fill(&mut table, None);
    let node = ForgottenNode {
        process: ORIGINS[1],
        since: END,
        confirmed: table.seen(),
        is_awaited: true,
    };
    for number in KEYS..40_000 {
        table.write(START, &key(number), put(Some(id), None));
    }
    table.set_absent_nodes(None, vec![node.clone()]);
    clean(&mut table, LATER);
    assert_eq!(table.len(), 32_768);
    assert_eq!(table.check_leases(), Ok(()));
    table.set_absent_nodes(None, vec![ForgottenNode { is_awaited: false, ..node }]);
    clean(&mut table, LATER);
    assert!(table.is_empty());
}

#[test]
fn a_renewal_that_is_late_on_an_unbroken_link_brings_the_lease_back() {
    let [mut live, mut freed] = [0, 1].map(replica);
    let id = fill(&mut live.table, None);
    exchange(&mut freed, &mut live, SyncGoal::Merge);
    let term = NEVER.0.to_be_bytes();
    let change = Change::Put { value: &term, expires: None, owner: Some(id.keeper()) };
    let renewal = live.write(START, &id.records()[1], change).unwrap();
    clean(&mut freed.table, LATER);
    freed.apply_op(&renewal);
    assert_eq!(phase(&freed, id), Some(LeasePhase::Incomplete));
    assert!(!freed.table.may_restore());
    freed.link(live.id, live.table.last_written());
    clean(&mut freed.table, LATER.plus(1_500));
    assert_eq!(phase(&freed, id), Some(LeasePhase::Incomplete), "the term awaits the sync");
    exchange(&mut freed, &mut live, SyncGoal::Merge);
    assert_eq!(shown(&freed), KEYS);
}

/// Grants a lease that never ends, and delivers the ops of its grant and its term to `receivers`.
fn send_grant(granter: &mut Replica, now: Millis, id: LeaseId, receivers: &mut [&mut Replica]) {
    let lease = ClientLease { duration: 1, user: 0, until: NEVER };
    let grant = lease.grant();
    let term = lease.term();
    for (record, value) in id.records().iter().zip([grant.as_flattened(), &term[..]]) {
        let change = Change::Put { value, expires: None, owner: Some(id.keeper()) };
        let op = granter.write(now, record, change).unwrap();
        receivers.iter_mut().for_each(|receiver| _ = receiver.apply_op(&op));
    }
}

#[test]
fn a_grant_that_arrives_after_some_of_its_records_were_freed_shows_all_records_or_none() {
    for (time, phase_before) in [(LATER, Some(LeasePhase::Freed)), (LATER.plus(5_000), None)] {
        let [mut granter, mut writer, mut late] = [0, 1, 2].map(replica);
        let id = LeaseId::new(7);
        send_grant(&mut granter, START, id, &mut [&mut writer]);
        let write = |number| writer.write(START, &key(number), put(Some(id), None)).unwrap();
        let records: Vec<_> = (0..KEYS).map(write).collect();
        let (freed, kept) = records.split_at(KEYS / 2);
        freed.iter().for_each(|op| _ = late.apply_op(op));
        [LATER, time].into_iter().for_each(|time| clean(&mut late.table, time));
        assert_eq!(phase(&late, id), phase_before);

        let head = late.table.watch();
        kept.iter().chain(&granter.received).for_each(|op| _ = late.apply_op(op));
        assert_eq!(shown(&late), 0);
        assert_eq!(events(&late.table, head), BTreeMap::new());

        let punctual = LeaseId::new(8);
        send_grant(&mut granter, time, punctual, &mut [&mut writer, &mut late]);
        assert_eq!(phase(&late, punctual), Some(LeasePhase::Live));

        exchange(&mut writer, &mut late, SyncGoal::Merge);
        exchange(&mut late, &mut writer, SyncGoal::Merge);
        assert_eq!((shown(&writer), shown(&late)), (KEYS, KEYS));
    }
}

#[test]
fn a_sync_that_brings_a_grant_shows_no_lease_whose_records_were_freed_since_the_request() {
    let [mut granter, mut writer, mut late] = [0, 1, 2].map(replica);
    let id = LeaseId::new(7);
    send_grant(&mut granter, START, id, &mut [&mut writer]);
    for number in 0..KEYS {
        let op = writer.write(START, &key(number), put(Some(id), None)).unwrap();
        late.apply_op(&op);
    }
    late.table.set_nodes([ORIGINS[0]].into());
    clean(&mut late.table, LATER);
    assert_eq!(phase(&late, id), Some(LeasePhase::Freeing));
    let mut responses = RecordedResponses::default();
    responses.request_sync(&mut late, &mut writer);
    while late.table.free_leases(LATER, true) {}
    assert_eq!(phase(&late, id), Some(LeasePhase::Freed));

    responses.run(&mut late, &mut writer);
    assert_eq!(phase(&late, id), Some(LeasePhase::Incomplete));
    exchange(&mut late, &mut writer, SyncGoal::Merge);
    assert_eq!(shown(&late), KEYS);
}

#[test]
fn a_lost_record_is_known_after_a_restart_and_on_the_other_side() {
    for is_lost in [true, false] {
        let [mut live, mut full, mut restarted] = [0, 1, 2].map(replica);
        let id = fill(&mut live.table, None);
        exchange(&mut full, &mut live, SyncGoal::Merge);
        full.table.write(START, &key(KEYS), put(Some(id), None));
        if !is_lost {
            exchange(&mut live, &mut full, SyncGoal::Merge);
        }
        renew(&mut live.table, START, id, NEVER);
        full.table.set_nodes([live.id].into());
        full.table.set_absent_nodes(Some(END), Vec::new());
        while full.table.gc(LATER, LATER, SweepScope::All) || full.table.free_leases(LATER, true) {}
        assert!(full.table.is_empty());
        let (opening, closing) = full.table.record();
        opening.into_iter().chain([closing]).for_each(|it| _ = restarted.table.replay(LATER, it));
        exchange(&mut live, &mut restarted, SyncGoal::Merge);
        exchange(&mut restarted, &mut live, SyncGoal::Merge);
        for table in [&mut live.table, &mut restarted.table] {
            clean(table, LATER.plus(10_000));
            assert_eq!(table.take_lease_with_lost_record(), is_lost.then_some(id));
        }
    }
}

/// Frees all leases that have ended by [`LATER`], as a node does under memory pressure.
fn free_under_pressure<S: Store>(table: &mut Table<S>) {
    while table.gc(LATER, LATER, SweepScope::All) || table.free_leases(LATER, true) {}
    assert!(table.is_empty());
}

/// Returns the number of loss notes in a snapshot of the table.
fn count_notes<S: Store>(table: &Table<S>) -> usize {
    let (_, SyncBody::End(end)) = table.record() else { panic!("a snapshot ends with Done") };
    end.leases.losses.len()
}

#[test]
fn loss_notes_outlast_the_grace_period_only_if_an_absent_node_may_know_the_lease() {
    let before_grant = Millis(1);
    // In the second case, another partition is noticed only after the records were freed.
    for (absent_since, notes) in [(before_grant, 0), (END, KEYS)] {
        let mut table = replica(0).table;
        fill(&mut table, None);
        table.set_nodes([ORIGINS[1], ORIGINS[2]].into());
        table.set_absent_nodes(Some(before_grant), Vec::new());
        free_under_pressure(&mut table);
        assert_eq!(count_notes(&table), KEYS);
        table.set_absent_nodes(Some(absent_since), Vec::new());
        clean(&mut table, LATER.plus(10_000));
        assert_eq!(count_notes(&table), notes);
        table.set_absent_nodes(None, Vec::new());
        assert_eq!(table.needs_lease_gc(), notes > 0);
    }
}

#[test]
fn records_that_become_stable_just_before_they_are_freed_raise_no_alarm() {
    let mut table = replica(0).table;
    fill(&mut table, None);
    table.set_nodes([ORIGINS[1]].into());
    table.set_absent_nodes(Some(END), Vec::new());
    // As after a heal, all writes are stable before the table learns that nobody is absent.
    table.set_nodes([].into());
    clean(&mut table, LATER);
    assert_eq!(table.len(), 0);
    assert_eq!(table.overruns(), Default::default());
    assert_eq!(count_notes(&table), 0);
}

#[test]
fn a_lease_gets_one_loss_note_beyond_the_limit_and_ends_if_it_returns() {
    let [mut live, mut full] = [0, 1].map(replica);
    let id = fill(&mut live.table, None);
    exchange(&mut full, &mut live, SyncGoal::Merge);
    // This lease ends first, and its records use up the loss notes that can name a record.
    let large = LeaseId::new(8);
    grant(&mut full.table, START, large, START.plus(100));
    (100..40_000).for_each(|it| _ = full.table.write(START, &key(it), put(Some(large), None)));
    full.table.write(START, &key(KEYS), put(Some(id), None));
    renew(&mut live.table, START, id, NEVER);
    full.table.set_nodes([live.id].into());
    full.table.set_absent_nodes(Some(END), Vec::new());
    let early = Millis(3_000);
    while full.table.gc(early, early, SweepScope::All) || full.table.free_leases(early, true) {}
    assert_eq!(count_notes(&full.table), 32_768 + 1);
    free_under_pressure(&mut full.table);
    assert_eq!(count_notes(&full.table), 32_768 + 2);
    exchange(&mut live, &mut full, SyncGoal::Merge);
    clean(&mut live.table, LATER.plus(10_000));
    assert_eq!(live.table.take_lease_with_lost_record(), Some(id));
}

/// Frees `leases` leases of one unstable record each, under memory pressure while a node has been
/// absent since `absent_since`.
fn free_many_leases(leases: usize, absent_since: Millis) -> Table<BTreeStore> {
    let mut table = replica(0).table;
    for number in 0..leases {
        let id = LeaseId::new(number as u64 + 1);
        grant(&mut table, START, id, END);
        table.write(START, &key(number), put(Some(id), None));
    }
    table.set_nodes([ORIGINS[1]].into());
    table.set_absent_nodes(Some(absent_since), Vec::new());
    free_under_pressure(&mut table);
    table
}

#[test]
fn loss_notes_are_limited_however_many_leases_end() {
    assert_eq!(count_notes(&free_many_leases(165_000, END)), 163_840);
}

#[test]
fn each_record_beyond_the_limit_of_loss_notes_raises_the_alarm() {
    // The absent node cannot know the leases, so a record that gets a note is no overrun.
    let before_grants = Millis(1);
    let table = free_many_leases(163_840 + 3, before_grants);
    assert_eq!(count_notes(&table), 163_840);
    assert_eq!(table.overruns().of(Budget::Garbage), 3);
}

#[test]
fn a_revocation_wins_over_a_restore() {
    let (mut live, mut freed, id) = renewed_and_freed();
    let mut third = replica(2);
    exchange(&mut third, &mut live, SyncGoal::Merge);
    revoke(&mut third.table, LATER, id);
    let mut responses = RecordedResponses::default();
    responses.request_sync(&mut freed, &mut live);
    while responses.respond(&freed, &mut live) {}
    while responses.arrive(&mut freed, &live) {}
    exchange(&mut freed, &mut third, SyncGoal::Merge);
    responses.run(&mut freed, &mut live);
    assert_eq!(shown(&freed), 0);
    exchange(&mut live, &mut freed, SyncGoal::Merge);
    assert_eq!(shown(&live), 0);
}

/// A store that counts the keys that are looked up or changed, and allows no walk.
#[derive(Default)]
struct CountingStore {
    inner: BTreeStore,
    visits: Cell<usize>,
}

impl Store for CountingStore {
    fn entries(&self, key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.visits.set(self.visits.get() + 1);
        self.inner.entries(key, visit);
    }

    fn open_key<'s>(&'s mut self, key: &'s [u8]) -> impl KeyCursor + 's {
        self.visits.set(self.visits.get() + 1);
        self.inner.open_key(key)
    }

    fn walk(&self, _: &WalkCursor, _: &mut dyn FnMut(&[u8], EntryRef<'_>)) -> Option<WalkCursor> {
        panic!("no work for a lease walks the table");
    }
}

/// A watched table with `leases` leases of `keys` keys each, whose terms end at `until`.
fn counting_table(leases: usize, keys: usize, until: Millis) -> Table<CountingStore> {
    let config = Setup::hiding().config(0);
    let store = CountingStore::default();
    let mut table =
        Table::new(ORIGINS[0], store, TableLimits::default(), &config, ConfigHistory::default());
    table.set_owners(Some(ORIGINS.into()));
    for lease in 0..leases {
        let id = LeaseId::new(100 + lease as u64);
        grant(&mut table, START, id, until);
        for number in lease * keys..(lease + 1) * keys {
            table.write(START, &key(KEYS + number), put(Some(id), None));
        }
    }
    table.watch();
    table.store().visits.set(0);
    table
}

#[test]
fn the_work_for_one_lease_does_not_grow_with_the_other_leases() {
    let visits = |leases| {
        let mut table = counting_table(leases, 1, NEVER);
        clean(&mut table, START);
        assert_eq!(table.store().visits.get(), 0, "an idle round visits nothing");
        let id = fill(&mut table, None);
        revoke(&mut table, START, id);
        clean(&mut table, START);
        fill(&mut table, None);
        clean(&mut table, LATER);
        assert_eq!(table.len(), 3 * leases);
        table.store().visits.get()
    };
    assert_eq!(visits(10), visits(2_000));
}

#[test]
fn each_step_is_bounded_when_all_leases_time_out() {
    for (leases, keys) in [(10_000, 1), (2, 5_000)] {
        let mut table = counting_table(leases, keys, END);
        let head = table.watch();
        while table.gc(LATER, LATER, SweepScope::All) || table.free_leases(LATER, false) {
            assert!(table.store().visits.take() <= 16 * TableLimits::default().step);
        }
        let events = events(&table, head);
        assert_eq!(events.len(), leases * keys);
        assert!(events.values().all(|kinds| *kinds == [ChangeKind::Hidden]));
        clean(&mut table, LATER.plus(5_000));
        assert!(table.is_empty() && !table.needs_lease_gc());
    }
}

/// One step of a random history: the replica, the kind of the step, a lease and a key.
type Step = (usize, u8, u64, usize);

/// Does `step` at `now`. Leases are granted in the order of their ids.
fn play(pair: &mut [Replica; 2], now: Millis, granted: &mut u64, step: Step) {
    let (number, kind, lease, first_key) = step;
    let [one, two] = pair;
    let (here, there) = if number == 0 { (one, two) } else { (two, one) };
    let table = &mut here.table;
    let id = LeaseId::new(granted.saturating_sub(lease));
    let is_live = table.lease(id).is_some_and(|it| it.phase == LeasePhase::Live);
    match kind {
        0 => {
            *granted += 1;
            grant(table, now, LeaseId::new(*granted), now.plus(2_000));
        }
        1 | 2 if is_live => renew(table, now, id, now.plus(2_000)),
        3 if is_live => revoke(table, now, id),
        4 | 5 if is_live => {
            (first_key..KEYS).for_each(|at| _ = table.write(now, &key(at), put(Some(id), None)));
        }
        6 => _ = table.write(now, &key(first_key), put(None, None)),
        7 => _ = table.write(now, &key(first_key), Change::Delete),
        8 | 9 => _ = table.gc(now, now, SweepScope::All),
        10 => _ = table.free_leases(now, lease == 0),
        11 => _ = exchange(here, there, SyncGoal::Merge),
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..config() })]

    #[test]
    fn the_index_follows_the_records_and_each_end_is_reported_once(
        steps in vec((0..2_usize, 0..12_u8, 0..2_u64, 0..KEYS), 0..120),
    ) {
        let mut pair = [0, 1].map(replica);
        let heads = pair.each_mut().map(|it| it.table.watch());
        let mut granted = 0;
        let mut now = START;
        for step in steps {
            now = now.plus(150);
            pair.iter_mut().for_each(|it| it.table.set_wall(now));
            play(&mut pair, now, &mut granted, step);
            pair.iter().for_each(|it| it.table.check_leases().unwrap());
        }
        for (replica, head) in pair.iter_mut().zip(heads) {
            clean(&mut replica.table, now);
            replica.table.check_leases().unwrap();
            let events = events(&replica.table, head);
            let is_end = |it: &ChangeKind| matches!(it, ChangeKind::Hidden | ChangeKind::Delete);
            for key in (0..KEYS).map(key) {
                let kinds = events.get(&key).map_or(&[][..], Vec::as_slice);
                let is_watched = kinds.last().is_some_and(|kind| !is_end(kind));
                prop_assert_eq!(is_watched, !replica.table.visible(&key, now).is_empty());
                prop_assert!(!kinds.windows(2).any(|two| two.iter().all(is_end)), "{:?}", kinds);
            }
        }
    }
}
