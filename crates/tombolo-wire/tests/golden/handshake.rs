//! The frames of the handshake.

use super::{NODE, assert_bytes, hex, node};
use tombolo_core::{Incarnation, Millis};
use tombolo_wire::hello::{
    ConnectionKind, Handshake, Hello, OLDEST_PROTOCOL, PROTOCOLS, Refusal, Welcome,
    decode_handshake, encode_handshake, encode_opening, split_opening,
};
use tombolo_wire::{
    Frame, MAX_FRAME, Release, Releases, decode_frame, encode_releases, split_frame,
};

#[track_caller]
fn check_handshake(message: Handshake, golden: &str) {
    let mut out = Vec::new();
    encode_handshake(&mut out, &message);
    assert_bytes(&out, golden);
    let frame = split_frame(&out, MAX_FRAME).unwrap().unwrap().0;
    assert_eq!(decode_handshake(frame, &PROTOCOLS), Ok(message));
}

#[test]
fn hello_after_the_magic_bytes() {
    let hello = Handshake::Hello(Hello {
        protocol: OLDEST_PROTOCOL,
        speaks: 16..=18,
        clusters: vec!["prod".to_owned(), "old".to_owned()],
        id: node().id,
        address: "h:1".to_owned(),
        connection: ConnectionKind::Control,
        link: 7,
        key: [0xee; 32],
        encrypts: true,
        clock: Millis(0x0304),
        extensions: vec![0xab],
    });
    let mut out = Vec::new();
    encode_opening(&mut out, &hello);
    let key = "ee".repeat(32);
    assert_bytes(
        &out,
        &format!(
            "544d424c 54000000 20 1100 1000 1200 02 04 70726f64 03 6f6c64 02 6e31 \
             0201000000000000 03 683a31 02 0700000000000000 {key} 01 0403000000000000 01 ab"
        ),
    );
    let frame = split_opening(&out).unwrap().unwrap().0;
    assert_eq!(decode_handshake(frame, &PROTOCOLS), Ok(hello));
}

#[test]
fn a_hello_with_the_layout_of_another_version_is_refused_for_its_version() {
    let frame = hex("20 0100 04 70726f64 02 6e31 0201000000000000 03 683a31 02 0700000000000000 \
         eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee 0403000000000000");
    let refusal = Refusal::Protocol { ours: OLDEST_PROTOCOL, theirs: 1 };
    assert_eq!(decode_handshake(&frame, &PROTOCOLS), Err(refusal));
}

#[test]
fn welcome() {
    let welcome = Handshake::Welcome(Welcome {
        protocol: OLDEST_PROTOCOL,
        speaks: 16..=18,
        clusters: vec!["prod".to_owned(), "old".to_owned()],
        id: node().id,
        address: "h:1".to_owned(),
        key: [0xee; 48],
        encrypts: true,
        clock: Millis(0x0304),
        extensions: vec![0xab],
    });
    let key = "ee".repeat(48);
    check_handshake(
        welcome,
        &format!(
            "5b000000 21 1100 1000 1200 02 04 70726f64 03 6f6c64 02 6e31 0201000000000000 \
             03 683a31 {key} 01 0403000000000000 01 ab"
        ),
    );
}

#[test]
fn prove_accepted_confirm_and_sealed() {
    let proof = "cc".repeat(32);
    let nodes = vec![node()];
    let proofs = vec![[0xcc; 32], [0xdd; 32]];
    let other = "dd".repeat(32);
    check_handshake(Handshake::Prove { proofs }, &format!("42000000 22 02 {proof} {other}"));
    check_handshake(
        Handshake::Accepted { nodes: nodes.clone() },
        &format!("1c000000 23 01 {NODE}"),
    );
    check_handshake(Handshake::Confirm { nodes }, &format!("1c000000 25 01 {NODE}"));
    check_handshake(Handshake::Sealed { records: vec![0xab; 3] }, "04000000 26 ababab");
}

#[test]
fn every_refusal() {
    let taken = Refusal::NameTaken {
        name: "n1".to_owned(),
        started: 1,
        address: "h:1".to_owned(),
        last_seen_millis_ago: 2,
    };
    let cluster = Refusal::Cluster { ours: vec!["a".to_owned()], theirs: vec!["b".to_owned()] };
    let cases = [
        (Refusal::NotTombolo, "02000000 24 01"),
        (Refusal::Protocol { ours: 1, theirs: 2 }, "06000000 24 02 0100 0200"),
        (cluster, "08000000 24 03 01 01 61 01 01 62"),
        (Refusal::Secret, "02000000 24 04"),
        (Refusal::Certificate, "02000000 24 0f"),
        (taken, "19000000 24 05 02 6e31 0100000000000000 03 683a31 0200000000000000"),
        (
            Refusal::Superseded { name: "n1".to_owned(), by: 3 },
            "0d000000 24 06 02 6e31 0300000000000000",
        ),
        (
            Refusal::ClockDrift { millis: 1, ahead: true, max: 2 },
            "13000000 24 07 0100000000000000 01 0200000000000000",
        ),
        (Refusal::OneSelf, "02000000 24 08"),
        (Refusal::Cut, "02000000 24 09"),
        (Refusal::Banned, "02000000 24 10"),
        (Refusal::AlreadyLinked, "02000000 24 0a"),
        (
            Refusal::TooLarge { length: 1, limit: 2 },
            "12000000 24 0b 0100000000000000 0200000000000000",
        ),
        (Refusal::Damaged, "02000000 24 0d"),
        (Refusal::Garbled { what: "x".to_owned() }, "04000000 24 0c 01 78"),
    ];
    for (refusal, golden) in cases {
        check_handshake(Handshake::Refuse(refusal), golden);
    }
}

#[test]
fn the_protocol_version_and_the_releases() {
    let release = Release { name: "1.0".to_owned(), lowest: 15, highest: 16 };
    let releases = Releases { protocol: 15, processes: vec![(Incarnation(7), release)] };
    let mut out = Vec::new();
    encode_releases(&mut out, &releases);
    assert_bytes(&out, "14000000 1d 0f00 01 0700000000000000 03 312e30 0f00 1000");
    assert_eq!(decode_frame(&out[4..]), Ok(Frame::Releases(releases)));
}
