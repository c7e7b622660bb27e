//! Hashes and derived keys, which every node computes for itself.
//!
//! Frames carry only the results. For example, two nodes that computed fingerprints differently
//! would understand each other's reports, but would never find their tables equal.

use super::assert_frozen;
use std::time::Duration;
use tombolo_core::{
    BTreeStore, Change, ClientLease, ConfigHistory, Consistency, Dot, Encoding, EntryRef, Evict,
    Incarnation, Kind, LeaseId, Merge, Message, Millis, NodeId, OwnerDown, Policy, Table,
    TableConfig, TableId, TableLimits, Timestamp, WriteMeta, fingerprint_of, full_name, part_of,
};

const KEY: &[u8] = b"a key of more than eight bytes";

#[test]
fn ids_and_fingerprints_are_frozen() {
    let check = |name, hash: u64| assert_frozen(name, &hash.to_be_bytes());
    check("table-id", TableId::of("carts").0);
    check("table-id-after-drops", TableId::of_generation("carts", 2).0);
    assert_frozen("table-name-after-drops", full_name("carts", 2).as_bytes());
    check("incarnation", NodeId { name: "n1".into(), started: 1 }.incarnation().0);
    check("part-of-key", part_of(KEY, u32::MAX).into());
    let entry = EntryRef {
        dot: Dot { origin: Incarnation(1), seq: 2 },
        timestamp: Timestamp(3),
        meta: WriteMeta::default(),
        expires: None,
        value: Some(b"value"),
    };
    check("fingerprint", fingerprint_of(KEY, &entry).unwrap());
    let expiring = EntryRef { expires: Some(Millis(4)), ..entry };
    check("fingerprint-with-expiry", fingerprint_of(KEY, &expiring).unwrap());
}

#[test]
fn the_digest_of_origins_is_frozen() {
    let config = TableConfig::last_writer_wins();
    let history = ConfigHistory::default();
    let store = BTreeStore::default();
    let mut table = Table::new(Incarnation(1), store, TableLimits::default(), &config, history);
    for key in [KEY, b"another key"] {
        let change = Change::Put { value: b"value", expires: None, owner: None };
        assert!(table.write(Millis(2), key, change).is_some());
    }
    assert_frozen("table-fingerprint", &table.fingerprint().to_be_bytes());
    let digest = table.origins().digest(|_| false);
    let part = digest.iter().position(|checksum| *checksum != 0).unwrap();
    assert_frozen(
        "origin-digest",
        [part as u64, digest[part]].map(u64::to_be_bytes).as_flattened(),
    );
}

/// The hash of an earlier configuration covers its text, so a renamed keyword would change it.
#[test]
fn the_hashes_of_earlier_table_configs_are_frozen() {
    let with_everything = TableConfig {
        kind: Kind::Bag,
        policy: Policy::LargerSideWins,
        owner_down: OwnerDown::Hide,
        merge: Merge::Manual,
        ttl: Some(Duration::from_millis(300)),
        consistency: Consistency::Ordered,
        max_memory: Some(300),
        evict: Evict::VolatileTtl,
        encoding: Encoding::Typed,
    };
    let history = ConfigHistory::default().after(&TableConfig::last_writer_wins()).unwrap();
    let history = history.after(&with_everything).unwrap();
    let config = TableConfig::last_writer_wins();
    let mut out = Vec::new();
    let message = Message::TableConfig { name: "carts".into(), config, history };
    tombolo_wire::encode_message(&mut out, &message);
    assert_frozen("config-history", &out);
}

#[test]
fn the_records_of_a_client_lease_are_frozen() {
    let id = LeaseId::parse(b"5f0c19e2ab").unwrap();
    assert_frozen("lease-keys", id.records().as_flattened());
    assert_frozen("lease-owner", &id.owner().0.to_be_bytes());
    assert_frozen("lease-keeper", &id.keeper().0.to_be_bytes());
    let lease = ClientLease { duration: 1, user: 2, until: Millis(3) };
    assert_frozen("lease-grant", lease.grant().as_flattened());
    assert_frozen("lease-term", &lease.term());
}
