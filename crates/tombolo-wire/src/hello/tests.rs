//! Tests of the handshake: decisions, proofs and encoding.

use super::*;

fn identity(name: &str) -> Identity {
    Identity {
        protocol: PROTOCOL,
        speaks: PROTOCOLS,
        extensions: Vec::new(),
        clusters: vec!["prod".to_owned()],
        id: NodeId { name: name.to_owned(), started: 1_000_000 },
        address: format!("{name}:7381"),
        encrypts: false,
    }
}

fn hello() -> Hello {
    identity("a").hello(ConnectionKind::Data, 7, [1; 32], Millis(5_000))
}

fn welcome() -> Welcome {
    identity("b").welcome([2; 48], Millis(5_001))
}

fn check(theirs: &Hello) -> Result<(), Refusal> {
    check_hello(&identity("b"), theirs)
}

fn check_clock(clock: u64) -> Result<(), Refusal> {
    check_node(&identity("b"), &identity("a").id, Millis(clock), Millis(5_000), 1_000)
}

#[test]
fn a_node_of_the_same_cluster_with_a_good_clock_is_accepted() {
    assert_eq!(check(&hello()), Ok(()));
    assert_eq!(check_welcome(&identity("a"), &welcome()), Ok(()));
    assert_eq!(check_clock(4_000), Ok(()));
    assert_eq!(check_clock(6_000), Ok(()));
}

#[test]
fn another_protocol_or_cluster_is_refused_with_both_values() {
    let protocol = PROTOCOL + 1;
    let refusal = Refusal::Protocol { ours: PROTOCOL, theirs: protocol };
    assert_eq!(check(&Hello { protocol, ..hello() }), Err(refusal));

    let clusters = vec!["test".to_owned(), "dev".to_owned()];
    let refusal = Refusal::Cluster { ours: vec!["prod".to_owned()], theirs: clusters.clone() };
    assert_eq!(check(&Hello { clusters, ..hello() }), Err(refusal));
}

#[test]
fn a_release_links_only_if_it_speaks_the_protocol_version() {
    let next = Hello { speaks: PROTOCOL..=PROTOCOL + 1, extensions: vec![1, 2], ..hello() };
    assert_eq!(check(&next), Ok(()));
    for (speaks, theirs) in [(1..=2, 2), (PROTOCOL + 1..=PROTOCOL + 2, PROTOCOL + 1)] {
        let refusal = Refusal::Protocol { ours: PROTOCOL, theirs };
        assert_eq!(check(&Hello { speaks, ..hello() }), Err(refusal));
    }
}

#[test]
fn one_cluster_name_in_common_is_enough_and_the_dialer_prefers() {
    let names = |names: &str| names.split(' ').map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(check(&Hello { clusters: names("new prod"), ..hello() }), Ok(()));
    assert_eq!(common_cluster(&names("new old"), &names("old new")), Some("new"));
    assert_eq!(common_cluster(&names("old"), &names("new old")), Some("old"));
    assert_eq!(common_cluster(&names("old"), &names("new")), None);
}

#[test]
fn a_node_refuses_itself_but_not_another_process_of_its_name() {
    let mine = identity("b");
    let check = |id: &NodeId| check_node(&mine, id, Millis(5_000), Millis(5_000), 1_000);
    assert_eq!(check(&mine.id), Err(Refusal::OneSelf));
    assert_eq!(check(&NodeId { started: mine.id.started + 1, ..mine.id.clone() }), Ok(()));
}

#[test]
fn a_clock_with_too_large_a_drift_is_refused_in_both_directions() {
    for (clock, ahead) in [(3_999, false), (6_001, true)] {
        let refusal = Refusal::ClockDrift { millis: 1_001, ahead, max: 1_000 };
        assert_eq!(check_clock(clock), Err(refusal));
    }
}

#[test]
fn a_proof_is_only_valid_for_its_secret_role_and_connection() {
    let secret = Secret::from("shibboleth");
    let good = proof(&secret, Role::Acceptor, &hello(), &welcome());
    let check = |secret: &Secret, role, proof: Proof| {
        verify_proofs(std::slice::from_ref(secret), role, &hello(), &welcome(), &[proof])
    };
    assert_eq!(check(&secret, Role::Acceptor, good), Ok(0));
    assert_eq!(check(&secret, Role::Dialer, good), Err(Refusal::Secret));
    for other in [Secret::from("sibboleth"), Secret::none()] {
        assert_eq!(check(&other, Role::Acceptor, good), Err(Refusal::Secret));
    }
    for bit in 0..256 {
        let mut flipped = good;
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(check(&secret, Role::Acceptor, flipped), Err(Refusal::Secret));
    }
}

#[test]
fn one_secret_in_common_is_enough_and_the_prover_prefers() {
    let secrets = |secrets: &str| secrets.split(' ').map(Secret::from).collect::<Vec<_>>();
    let found = |dialer: &str, acceptor: &str| {
        let proofs = prove(&secrets(dialer), Role::Dialer, &hello(), &welcome());
        verify_proofs(&secrets(acceptor), Role::Dialer, &hello(), &welcome(), &proofs)
    };
    assert_eq!(found("new old", "old new"), Ok(1));
    assert_eq!(found("new old", "old"), Ok(0));
    assert_eq!(found("old", "new old"), Ok(1));
    assert_eq!(found("new", "old"), Err(Refusal::Secret));
    assert_eq!(
        verify_proofs(&secrets("a"), Role::Dialer, &hello(), &welcome(), &[]),
        Err(Refusal::Secret)
    );
}

#[test]
fn a_derived_number_depends_on_secret_and_purpose() {
    let derived = Secret::from("shibboleth").derive("one");
    assert_eq!(derived, Secret::from("shibboleth").derive("one"));
    assert_ne!(derived, Secret::from("shibboleth").derive("other"));
    assert_ne!(derived, Secret::none().derive("one"));
}

#[test]
fn a_proof_covers_every_field_of_both_sides() {
    let secret = Secret::from("shibboleth");
    let right = proof(&secret, Role::Acceptor, &hello(), &welcome());
    let hellos: [fn(&mut Hello); 13] = [
        |hello| hello.protocol += 1,
        |hello| hello.speaks = 1..=99,
        |hello| hello.extensions.push(0),
        |hello| hello.clusters[0].push('x'),
        |hello| hello.clusters.push("x".to_owned()),
        |hello| hello.id.name.push('x'),
        |hello| hello.id.started += 1,
        |hello| hello.address.push('x'),
        |hello| hello.connection = ConnectionKind::Control,
        |hello| hello.link += 1,
        |hello| hello.key[0] ^= 1,
        |hello| hello.encrypts = true,
        |hello| hello.clock.0 += 1,
    ];
    for change in hellos {
        let mut changed = hello();
        change(&mut changed);
        assert_ne!(proof(&secret, Role::Acceptor, &changed, &welcome()), right, "{changed:?}");
    }
    let welcomes: [fn(&mut Welcome); 11] = [
        |welcome| welcome.protocol += 1,
        |welcome| welcome.speaks = 1..=99,
        |welcome| welcome.extensions.push(0),
        |welcome| welcome.clusters[0].push('x'),
        |welcome| welcome.clusters.push("x".to_owned()),
        |welcome| welcome.id.name.push('x'),
        |welcome| welcome.id.started += 1,
        |welcome| welcome.address.push('x'),
        |welcome| welcome.key[0] ^= 1,
        |welcome| welcome.encrypts = true,
        |welcome| welcome.clock.0 += 1,
    ];
    for change in welcomes {
        let mut changed = welcome();
        change(&mut changed);
        assert_ne!(proof(&secret, Role::Acceptor, &hello(), &changed), right, "{changed:?}");
    }
}

#[test]
fn a_proof_is_a_plain_hmac() {
    // Detects a change of the covered bytes, which would keep two releases with the same protocol
    // version from linking. The expected value was computed with Python's `hmac` module from the
    // layout in docs/internals/protocol.md, for a handshake that names version 7.
    let hello = Hello { protocol: 7, speaks: 7..=8, ..hello() };
    let welcome = Welcome { protocol: 7, speaks: 7..=8, ..welcome() };
    let proof = proof(&Secret::from("shibboleth"), Role::Dialer, &hello, &welcome);
    let hex: String = proof.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "3aadf38656ebdfa911cbf3792ad5980329aaa98a413307689b3588f194002a78");
}

#[test]
fn a_stretched_secret_is_the_same_key_everywhere() {
    // The expected value was computed with the reference implementation of Argon2, as described in
    // docs/internals/protocol.md.
    let key = Secret::from("shibboleth").stretched();
    assert_eq!(key.derive("one"), 0xe329_7d4c_01cb_37b1);
    assert_ne!(key, Secret::from("sibboleth").stretched());
    assert!(!Secret::none().stretched().is_some(), "no secret stays none");
}

#[test]
fn a_secret_does_not_appear_in_debug_output() {
    let secret = Secret::from("shibboleth");
    assert_eq!(format!("{secret:?}"), "Secret(withheld)");
    assert_eq!(format!("{:?}", Secret::none()), "Secret(none)");
    assert!(secret.is_some() && !Secret::from(String::new()).is_some());
}

#[test]
fn another_protocol_is_refused_at_its_first_wrong_byte() {
    for foreign in ["G", "GET / HTTP/1.1\r\n", "*1\r\n", "T\r", "TMBX"] {
        assert_eq!(split_opening(foreign.as_bytes()), Err(Refusal::NotTombolo), "{foreign:?}");
    }
    let mut opening = Vec::new();
    encode_opening(&mut opening, &Handshake::Hello(hello()));
    for end in 0..opening.len() {
        assert_eq!(split_opening(&opening[..end]), Ok(None), "of {end} bytes");
    }
    let (frame, consumed) = split_opening(&opening).unwrap().unwrap();
    assert_eq!(consumed, opening.len());
    assert_eq!(decode_handshake(frame, &PROTOCOLS), Ok(Handshake::Hello(hello())));
}

#[test]
fn an_opening_above_the_limit_is_refused_by_its_length() {
    let mut opening = MAGIC.to_vec();
    opening.extend_from_slice(&u32::MAX.to_le_bytes());
    let refusal =
        Refusal::TooLarge { length: u64::from(u32::MAX), limit: crate::MAX_HELLO_FRAME as u64 };
    assert_eq!(split_opening(&opening), Err(refusal));
}

#[test]
fn a_hello_of_another_version_is_refused_for_its_version_first() {
    let mut opening = Vec::new();
    let protocol = 0x0102;
    encode_opening(&mut opening, &Handshake::Hello(Hello { protocol, ..hello() }));
    let frame = split_opening(&opening).unwrap().unwrap().0;
    let refusal = Refusal::Protocol { ours: PROTOCOL, theirs: 0x0102 };
    assert_eq!(decode_handshake(frame, &PROTOCOLS), Err(refusal.clone()));
    assert_eq!(decode_handshake(&frame[..3], &PROTOCOLS), Err(refusal));
}

#[test]
fn a_name_that_could_write_to_a_terminal_is_refused() {
    let id = NodeId { name: "\x1b[2Jn2".to_owned(), started: 1 };
    let mut opening = Vec::new();
    encode_opening(&mut opening, &Handshake::Hello(Hello { id, ..hello() }));
    let frame = split_opening(&opening).unwrap().unwrap().0;
    let what = "cannot read a frame (hello): name: it has control characters";
    assert_eq!(
        decode_handshake(frame, &PROTOCOLS),
        Err(Refusal::Garbled { what: what.to_owned() })
    );
}

#[test]
fn an_invalid_hello_is_refused_with_the_name_of_the_field() {
    let clusters = vec!["x".repeat(MAX_NAME + 1)];
    let mut opening = Vec::new();
    encode_opening(&mut opening, &Handshake::Hello(Hello { clusters, ..hello() }));
    let frame = split_opening(&opening).unwrap().unwrap().0;
    let what = "cannot read a frame (hello): clusters: it has 513 bytes, more than the 512 allowed";
    assert_eq!(
        decode_handshake(frame, &PROTOCOLS),
        Err(Refusal::Garbled { what: what.to_owned() })
    );
}
