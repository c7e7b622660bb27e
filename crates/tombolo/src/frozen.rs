//! Typed records, leases, profiles and hashes, on which all nodes and all files must agree.

use crate::codec::Codec;
use crate::mesh::profile::Profile;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tombolo_core::{ClientLease, LeaseId, fingerprint_of, part_of};
use tombolo_core::{Dot, EntryRef, Incarnation, Kind, Mark, Millis, NodeId, Stamp, TableId};
use tombolo_wire::hello::Secret;

include!("../frozen/check.rs");

#[derive(Serialize, Deserialize)]
enum Shape {
    Empty,
    Circle(u32),
    Box(i8, i8),
    Named { name: String },
}

#[derive(Serialize, Deserialize)]
struct Key {
    unsigned: (u8, u16, u32, u64, u128),
    signed: (i8, i16, i32, i64, i128),
    others: (bool, char, String, Option<u8>, Option<u8>, ()),
    shapes: Vec<Shape>,
}

#[test]
fn typed_keys_and_values_are_frozen() {
    let named = Shape::Named { name: "x".into() };
    let key = Key {
        unsigned: (1, 300, 70_000, 1 << 40, 5),
        signed: (-1, -300, 70_000, -(1 << 40), -5),
        others: (true, 'é', "a\0b".into(), None, Some(7), ()),
        shapes: vec![Shape::Empty, Shape::Circle(1), Shape::Box(-1, 1), named],
    };
    for kind in [Kind::Set, Kind::OrderedSet, Kind::Bag] {
        let codec = || Codec::new("t", kind);
        assert_frozen(&format!("typed-key-{kind}"), &codec().key::<Key, _>(&key).unwrap());
        assert_frozen(&format!("typed-text-{kind}"), &codec().key::<String, _>("k").unwrap());
        assert_frozen(&format!("typed-value-{kind}"), &codec().value::<Key, _>(&key).unwrap());
        let floats = BTreeMap::from([("pi".to_owned(), (3.25_f32, -0.1_f64))]);
        let encoded = codec().value::<BTreeMap<String, (f32, f64)>, _>(&floats).unwrap();
        assert_frozen(&format!("typed-floats-{kind}"), &encoded);
    }
}

#[test]
fn hashes_are_frozen() {
    let check = |name, hash: u64| assert_frozen(name, &hash.to_be_bytes());
    let key = b"a key of more than eight bytes";
    check("table-id", TableId::of("carts").0);
    check("incarnation", NodeId { name: "n1".into(), started: 1 }.incarnation().0);
    check("part-of-key", part_of(key, u32::MAX).into());
    check("secret", Secret::from("secret").stretched().derive("purpose"));
    let entry = EntryRef {
        dot: Dot { origin: Incarnation(1), seq: 2 },
        stamp: Stamp(3),
        mark: Mark { epoch: 0, outcome: false, owner: None, original: None },
        expires: Some(Millis(4)),
        value: Some(b"value"),
    };
    check("fingerprint", fingerprint_of(key, &entry).unwrap());
}

#[test]
fn the_records_of_a_lease_are_frozen() {
    let id = LeaseId::parse(b"5f0c19e2ab").unwrap();
    assert_frozen("lease-keys", id.records().as_flattened());
    assert_frozen("lease-owner", &id.owner().0.to_be_bytes());
    assert_frozen("lease-keeper", &id.keeper().0.to_be_bytes());
    let lease = ClientLease { span: 1, user: 2, until: Millis(3), witness: None };
    assert_frozen("lease-grant", lease.grant().as_flattened());
    assert_frozen("lease-term", &lease.term());
}

#[test]
fn the_profile_is_frozen() {
    // Two samples tell three flags apart.
    for is_new in [false, true] {
        let profile = Profile {
            is_new,
            zone: Some("east/a".into()),
            strict_numbers: vec![200],
            can_keep_log: true,
            functions: vec![Profile::number_of("mine")],
            has_data_dir: Some(true),
            lacks_expect: false,
        };
        assert_frozen(&format!("profile-{is_new}"), &profile.encode());
        assert_eq!(Profile::decode(&profile.encode()), profile);
    }
}
