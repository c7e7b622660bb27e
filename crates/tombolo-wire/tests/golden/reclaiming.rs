//! The sync frames that concern reclaimed records and memory. To *reclaim* a record is to free it
//! locally after its expiry, without deleting it for other nodes. See rule "Expired collections"
//! and rule "Memory for a sync".

use super::{OTHER, SENDER, check, sync};
use tombolo_core::{Chunk, DotSet, Dots, Incarnation, LiveSet, SyncBody, SyncEnd, SyncRequest};

/// A set of one small number, without that number.
const SET: &str = "0100000000000000 00000000 3a300000 01000000 0000 0000 10000000";

fn dots(origin: Incarnation, seq: u64) -> Dots {
    Dots::from([(origin, DotSet::from_iter([seq]))])
}

#[test]
fn sync_steps_with_reclaimed_dots() {
    let reclaimed = format!("01 5200000000000000 {SET} 0700");
    check(
        sync(SyncBody::Request(SyncRequest {
            reclaimed: dots(OTHER, 7),
            ..SyncRequest::default()
        })),
        &format!("37000000 05 a100000000000000 02 01 {reclaimed} 00 00 00 00 01"),
    );
    check(
        sync(SyncBody::Chunk(Chunk { reclaimed: dots(OTHER, 7), ..Chunk::default() })),
        &format!("36000000 05 a100000000000000 02 03 {reclaimed} 00 00 00 00"),
    );
    let live = vec![LiveSet { origin: SENDER, live: DotSet::from_iter([5]) }];
    let end = SyncEnd {
        live,
        pending_removals: dots(SENDER, 6),
        reclaimed: dots(OTHER, 7),
        ..SyncEnd::default()
    };
    check(
        sync(SyncBody::End(end)),
        &format!(
            "80000000 05 a100000000000000 02 04 01 5100000000000000 {SET} 0500 \
             01 5100000000000000 {SET} 0600 {reclaimed}"
        ),
    );
}

#[test]
fn sync_chunk_with_pending_removals() {
    check(
        sync(SyncBody::Chunk(Chunk { pending_removals: dots(OTHER, 7), ..Chunk::default() })),
        &format!(
            "38000000 05 a100000000000000 02 0b 00 00 00 00 00 00 01 5200000000000000 {SET} 0700"
        ),
    );
}

#[test]
fn sync_done_with_lease_notes() {
    let node = tombolo_core::ForgottenNode {
        process: SENDER,
        since: tombolo_core::Millis(3),
        confirmed: tombolo_core::VersionVector::default(),
        is_awaited: true,
    };
    let loss = (tombolo_core::LeaseId::new(5), tombolo_core::Dot { origin: OTHER, seq: 7 });
    let leases = tombolo_core::LeaseNotes { losses: vec![loss], forgotten: vec![node] };
    check(
        sync(SyncBody::End(SyncEnd { leases, ..SyncEnd::default() })),
        "33000000 05 a100000000000000 02 09 00 00 00 01 0500000000e0a51e 5200000000000000 07 \
         01 5100000000000000 0300000000000000 00 01",
    );
}

#[test]
fn sync_cancel() {
    check(sync(SyncBody::Cancel), "0b000000 05 a100000000000000 02 08");
}

#[test]
fn sync_offer_and_full() {
    check(sync(SyncBody::Offer), "0b000000 05 a100000000000000 02 06");
    check(
        sync(SyncBody::OutOfMemory { missing: 0x0102 }),
        "13000000 05 a100000000000000 02 07 0201000000000000",
    );
}
