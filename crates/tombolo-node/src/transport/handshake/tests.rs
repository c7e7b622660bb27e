//! Tests of handshakes over real sockets. A relay can record all bytes that pass.

use super::*;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

type HandshakeResult = Result<AuthenticatedPeer, HandshakeError>;

fn clock() -> Millis {
    crate::clock::now()
}

fn local(name: &str) -> HandshakeConfig {
    HandshakeConfig {
        protocol: Arc::new(hello::PROTOCOL.into()),
        profile: Default::default(),
        speaks: hello::PROTOCOLS,
        id: NodeId { name: name.to_owned(), started: 7 },
        clusters: vec!["prod".to_owned()],
        address: format!("{name}.example:7381"),
        secrets: vec![Secret::none()],
        #[cfg(feature = "tls")]
        certificate: None,
        encrypts: false,
        max_drift: 1_000,
        clock,
    }
}

/// Returns the settings of a node that accepts the space-separated `secrets`.
fn with_secrets(name: &str, secrets: &str) -> HandshakeConfig {
    HandshakeConfig { secrets: secrets.split(' ').map(Secret::from).collect(), ..local(name) }
}

fn node_info(of: &HandshakeConfig) -> NodeInfo {
    let id = of.id.clone();
    let address = of.address.clone();
    NodeInfo { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 0 }
}

fn admit_all(
    local: &HandshakeConfig,
) -> impl FnOnce(&Hello) -> Result<Vec<NodeInfo>, Refusal> + use<> {
    let own_nodes = vec![node_info(local)];
    move |_| Ok(own_nodes)
}

/// Runs a handshake, and returns the results of both ends, the dialer's first.
async fn shake(
    dialer: &HandshakeConfig,
    acceptor: &HandshakeConfig,
) -> (HandshakeResult, HandshakeResult) {
    let (dialled, accepted) = connection().await;
    shake_on(dialled, accepted, dialer, acceptor, admit_all(acceptor)).await
}

/// Runs a handshake on an open connection. As in the node, both ends close it as soon as there is
/// no link.
async fn shake_on(
    mut dialled: TcpStream,
    mut accepted: TcpStream,
    dialer: &HandshakeConfig,
    acceptor: &HandshakeConfig,
    admit: impl FnOnce(&Hello) -> Result<Vec<NodeInfo>, Refusal>,
) -> (HandshakeResult, HandshakeResult) {
    let own_nodes = || Ok(vec![node_info(dialer)]);
    tokio::join!(
        async move {
            dial(HANDSHAKE_TIMEOUT, &mut dialled, dialer, ConnectionKind::Data, 5, own_nodes).await
        },
        async move { accept(HANDSHAKE_TIMEOUT, &mut accepted, acceptor, admit).await },
    )
}

fn refused_by_peer(outcome: HandshakeResult) -> Refusal {
    match outcome {
        Err(HandshakeError::RefusedByPeer { refusal, .. }) => refusal,
        other => panic!("expected to be refused: {other:?}"),
    }
}

fn refused(outcome: HandshakeResult) -> Refusal {
    match outcome {
        Err(HandshakeError::Refused { refusal, .. }) => refusal,
        other => panic!("expected to refuse: {other:?}"),
    }
}

/// Returns the result of an acceptor whose other side sends these bytes and closes.
async fn accept_after(bytes: &[u8]) -> HandshakeResult {
    let (mut outsider, mut accepted) = connection().await;
    outsider.write_all(bytes).await.unwrap();
    outsider.shutdown().await.unwrap();
    let local = local("b");
    accept(HANDSHAKE_TIMEOUT, &mut accepted, &local, |_| {
        panic!("an unauthenticated peer is admitted")
    })
    .await
}

fn hello_of(local: &HandshakeConfig) -> Hello {
    local.identity().hello(ConnectionKind::Data, 5, [1; 32], clock())
}

/// Encodes `message` as the first message of a side, which begins with the magic bytes.
fn opening(message: &Handshake) -> Vec<u8> {
    with_checksum(|bytes| hello::encode_opening(bytes, message))
}

/// Encodes `message` without the magic bytes, like each message of a side after its first.
fn later(message: &Handshake) -> Vec<u8> {
    with_checksum(|bytes| hello::encode_handshake(bytes, message))
}

fn with_checksum(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut bytes);
    let checksum = tombolo_wire::checksum(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

#[tokio::test]
async fn two_nodes_learn_of_each_other_on_both_connections_and_no_byte_is_lost() {
    for (secret, kind) in [
        ("", ConnectionKind::Data),
        ("hush", ConnectionKind::Control),
        ("hush", ConnectionKind::Data),
    ] {
        let [a, b] = ["a", "b"].map(|name| with_secrets(name, secret));
        let (mut dialled, mut accepted) = connection().await;
        let dialling = async {
            let own_nodes = || Ok(vec![node_info(&a)]);
            let peer = dial(HANDSHAKE_TIMEOUT, &mut dialled, &a, kind, 5, own_nodes).await.unwrap();
            dialled.write_all(b"to b").await.unwrap();
            peer
        };
        let accepting = async {
            let peer = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b)).await.unwrap();
            accepted.write_all(b"to a").await.unwrap();
            peer
        };
        let (of_b, of_a) = tokio::join!(dialling, accepting);
        for (peer, of) in [(of_a, &a), (of_b, &b)] {
            assert_eq!((peer.id, peer.address), (of.id.clone(), of.address.clone()));
            assert_eq!((peer.kind, peer.link, peer.nodes), (kind, 5, vec![node_info(of)]));
        }
        // The handshake has read no byte too many: those behind it are still in the stream.
        for (stream, expected) in [(&mut dialled, b"to a"), (&mut accepted, b"to b")] {
            let mut bytes = [0; 4];
            stream.read_exact(&mut bytes).await.unwrap();
            assert_eq!(&bytes, expected);
        }
    }
}

#[tokio::test]
async fn bytes_that_arrive_with_the_confirmation_stay_in_the_stream() {
    let [a, b] = ["a", "b"].map(local);
    let (mut dialled, mut accepted) = connection().await;
    let (exchange, key) = KeyExchange::begin();
    let hello = Hello { key, ..hello_of(&a) };
    let by_hand = async {
        let mut channel = HandshakeIo::on(&mut dialled, hello::PROTOCOLS);
        channel.send(&Handshake::Hello(hello.clone())).await.unwrap();
        let welcome = match channel.receive(MAX_HELLO_FRAME).await {
            Ok(Handshake::Welcome(welcome)) => welcome,
            other => panic!("{other:?}"),
        };
        channel.cipher = Some(exchange.end(&welcome.key).unwrap());
        let proofs = hello::prove(&a.secrets, Role::Dialer, &hello, &welcome);
        let mut bytes = channel.encoded(&Handshake::Prove { proofs }, 0);
        bytes.extend(channel.encoded(&Handshake::Confirm { nodes: vec![node_info(&a)] }, 0));
        bytes.extend_from_slice(b"the first op");
        channel.stream.write_all(&bytes).await.unwrap();
    };
    let accepting = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b));
    let ((), outcome) = tokio::join!(by_hand, accepting);
    assert_eq!(outcome.unwrap().id, a.id);
    let mut rest = [0; 12];
    accepted.read_exact(&mut rest).await.unwrap();
    assert_eq!(&rest, b"the first op");
}

#[tokio::test]
async fn other_secrets_are_refused_on_both_sides_and_show_nothing() {
    for (ours, theirs) in [("shibboleth", "sibboleth"), ("shibboleth", ""), ("", "shibboleth")] {
        let a = with_secrets("a", ours);
        let b = with_secrets("b", theirs);
        let (dialled, accepted, to_acceptor, to_dialer) = relayed(Duration::ZERO).await;
        let admit = |_: &Hello| -> Result<Vec<NodeInfo>, Refusal> { panic!("admitted") };
        let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit).await;
        let message = dialling.as_ref().unwrap_err().to_string();
        assert!(message.contains("node \"b\"") && message.contains("--secret"), "{message}");
        let message = accepting.as_ref().unwrap_err().to_string();
        assert!(message.contains("node \"a\"") && message.contains("--secret"), "{message}");
        assert_eq!(refused_by_peer(dialling), Refusal::Secret);
        assert_eq!(refused(accepting), Refusal::Secret);

        let to_acceptor = to_acceptor.lock().unwrap();
        let to_dialer = to_dialer.lock().unwrap();
        for secret in [ours, theirs].into_iter().filter(|secret| !secret.is_empty()) {
            assert!(!contains(&to_acceptor, secret.as_bytes()));
            assert!(!contains(&to_dialer, secret.as_bytes()));
        }
        // The acceptor has sent nothing that would let an attacker try out secrets: what follows
        // the welcome has the length of an encrypted refusal, and a proof is longer.
        let welcome = hello::split_opening(&to_dialer).unwrap().unwrap().1 + CHECKSUM_BYTES;
        let mut refusal = Vec::new();
        hello::encode_handshake(&mut refusal, &Handshake::Refuse(Refusal::Secret));
        let records = vec![0; 2 + refusal.len() + 16];
        assert_eq!(to_dialer[welcome..].len(), later(&Handshake::Sealed { records }).len());
    }
}

#[tokio::test]
async fn one_secret_in_common_links_and_both_sides_know_whether_it_is_an_old_one() {
    let cases = [
        ("new old", "old", true, false),
        ("old", "new old", false, true),
        ("new old", "new old", false, false),
        ("new", "new old", false, false),
        ("old new", "new", true, false),
    ];
    for (dialer, acceptor, old_here, old_there) in cases {
        let a = with_secrets("a", dialer);
        let b = with_secrets("b", acceptor);
        let (dialling, accepting) = shake(&a, &b).await;
        assert_eq!(dialling.unwrap().outdated.secret, old_here, "{dialer:?} to {acceptor:?}");
        assert_eq!(accepting.unwrap().outdated.secret, old_there, "{dialer:?} to {acceptor:?}");
    }
}

#[tokio::test]
async fn one_cluster_name_in_common_links_and_both_sides_know_whether_it_is_an_old_one() {
    let renamed =
        HandshakeConfig { clusters: vec!["shop".to_owned(), "prod".to_owned()], ..local("a") };
    for (dialer, acceptor) in [(&renamed, &local("b")), (&local("b"), &renamed)] {
        let (dialling, accepting) = shake(dialer, acceptor).await;
        for (local, peer) in [(dialer, dialling.unwrap()), (acceptor, accepting.unwrap())] {
            assert_eq!(peer.outdated.cluster_name, local.clusters.len() == 2);
        }
    }
}

/// The acceptor does not know the secret, and sends the dialer's own proof back to it.
#[tokio::test]
async fn an_acceptor_that_cannot_authenticate_is_refused_and_gets_no_node_list() {
    let a = with_secrets("a", "shibboleth");
    let b = with_secrets("b", "guess");
    let (mut dialled, mut accepted) = connection().await;
    let by_hand = async move {
        let mut channel = HandshakeIo::on(&mut accepted, hello::PROTOCOLS);
        let hello = match channel.receive(MAX_HELLO_FRAME).await {
            Ok(Handshake::Hello(hello)) => hello,
            other => panic!("{other:?}"),
        };
        let (cipher, key) = noise::respond(&hello.key).unwrap();
        let welcome = b.identity().welcome(key, clock());
        channel.send(&Handshake::Welcome(welcome)).await.unwrap();
        channel.cipher = Some(cipher);
        let proofs = channel.receive(MAX_HELLO_FRAME).await.unwrap();
        channel.send(&proofs).await.unwrap();
        match channel.receive(MAX_NODE_LIST_FRAME).await {
            Err(HandshakeError::RefusedByPeer { refusal, .. }) => refusal,
            other => panic!("{other:?}"),
        }
    };
    let own_nodes = || Ok(vec![node_info(&a)]);
    let dialling = dial(HANDSHAKE_TIMEOUT, &mut dialled, &a, ConnectionKind::Data, 5, own_nodes);
    let (sent_refusal, outcome) = tokio::join!(by_hand, dialling);
    assert_eq!((sent_refusal, refused(outcome)), (Refusal::Secret, Refusal::Secret));
}

#[tokio::test]
async fn a_proof_that_went_over_the_wire_is_of_no_use_on_another_connection() {
    let [a, b] = ["a", "b"].map(|name| with_secrets(name, "hush"));
    let (dialled, accepted, to_acceptor, _) = relayed(Duration::ZERO).await;
    let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit_all(&b)).await;
    assert!(dialling.is_ok() && accepting.is_ok());
    let replayed = to_acceptor.lock().unwrap().clone();
    let (mut outsider, mut accepted) = connection().await;
    outsider.write_all(&replayed).await.unwrap();
    outsider.shutdown().await.unwrap();
    // The acceptor has a new key on each connection.
    let outcome = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b)).await;
    assert_eq!(refused(outcome), Refusal::Damaged);
}

#[tokio::test]
async fn a_man_in_the_middle_cannot_relay_the_proofs() {
    let [a, b] = ["a", "b"].map(|name| with_secrets(name, "hush"));
    let (mut dialled, mut near) = connection().await;
    let (mut far, mut accepted) = connection().await;
    let between = async move {
        let mut near = HandshakeIo::on(&mut near, hello::PROTOCOLS);
        let mut far = HandshakeIo::on(&mut far, hello::PROTOCOLS);
        let Ok(Handshake::Hello(hello)) = near.receive(MAX_HELLO_FRAME).await else { panic!() };
        let (exchange, key) = KeyExchange::begin();
        far.send(&Handshake::Hello(Hello { key, ..hello.clone() })).await.unwrap();
        let Ok(Handshake::Welcome(welcome)) = far.receive(MAX_HELLO_FRAME).await else { panic!() };
        far.cipher = Some(exchange.end(&welcome.key).unwrap());
        let (cipher, key) = noise::respond(&hello.key).unwrap();
        near.send(&Handshake::Welcome(Welcome { key, ..welcome })).await.unwrap();
        near.cipher = Some(cipher);
        let proofs = near.receive(MAX_HELLO_FRAME).await.unwrap();
        far.send(&proofs).await.unwrap();
        refused_by_peer(far.receive(MAX_HELLO_FRAME).await.map(|received| panic!("{received:?}")))
    };
    let dialling =
        dial(HANDSHAKE_TIMEOUT, &mut dialled, &a, ConnectionKind::Data, 5, || Ok(Vec::new()));
    let admit = |_: &Hello| -> Result<Vec<NodeInfo>, Refusal> { panic!("admitted") };
    let accepting = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit);
    let (sent_refusal, dialling, accepting) = tokio::join!(between, dialling, accepting);
    assert_eq!((sent_refusal, refused(accepting)), (Refusal::Secret, Refusal::Secret));
    assert!(dialling.is_err());
}

#[tokio::test]
async fn a_link_is_encrypted_if_one_side_wants_it() {
    for (dialer, acceptor) in [(false, false), (true, false), (false, true)] {
        let a = HandshakeConfig { encrypts: dialer, ..with_secrets("a", "hush") };
        let b = HandshakeConfig { encrypts: acceptor, ..with_secrets("b", "hush") };
        let (dialling, accepting) = shake(&a, &b).await;
        for peer in [dialling.unwrap(), accepting.unwrap()] {
            assert_eq!(peer.cipher.is_some(), dialer || acceptor);
        }
    }
}

#[tokio::test]
async fn another_cluster_is_refused_on_both_sides_with_both_names() {
    let a = local("a");
    let b = HandshakeConfig { clusters: vec!["test".to_owned()], ..local("b") };
    let (dialling, accepting) = shake(&a, &b).await;
    let refusal = Refusal::Cluster { ours: b.clusters.clone(), theirs: a.clusters.clone() };
    assert_eq!(refused_by_peer(dialling), refusal);
    assert_eq!(refused(accepting), refusal);
}

#[tokio::test]
async fn a_node_that_dials_itself_detects_that_on_both_ends() {
    let (dialling, accepting) = shake(&local("a"), &local("a")).await;
    assert_eq!(refused(dialling), Refusal::OneSelf);
    assert_eq!(refused(accepting), Refusal::OneSelf);
}

#[tokio::test]
async fn another_protocol_version_is_refused_whatever_its_hello_looks_like() {
    let protocol = hello::PROTOCOL + 1;
    let mut bytes = opening(&Handshake::Hello(Hello { protocol, ..hello_of(&local("a")) }));
    // Corrupt everything after the version number, as if a later version had another layout.
    let cluster = hello::MAGIC.len() + LENGTH_BYTES + 3;
    bytes[cluster..].fill(0xff);
    let expected = Refusal::Protocol { ours: hello::PROTOCOL, theirs: protocol };
    assert_eq!(refused(accept_after(&bytes).await), expected);
}

#[tokio::test]
async fn a_node_without_checksums_is_refused_for_its_version() {
    let mut bytes = Vec::new();
    hello::encode_opening(
        &mut bytes,
        &Handshake::Hello(Hello { protocol: 3, ..hello_of(&local("a")) }),
    );
    let refusal = Refusal::Protocol { ours: hello::OLDEST_PROTOCOL, theirs: 3 };
    assert_eq!(refused(accept_after(&bytes).await), refusal);

    // In the other direction, the refusal by a node without checksums is understood.
    let (mut dialled, mut accepted) = connection().await;
    let mut bytes = Vec::new();
    hello::encode_opening(&mut bytes, &Handshake::Refuse(refusal.clone()));
    accepted.write_all(&bytes).await.unwrap();
    let outcome =
        dial(HANDSHAKE_TIMEOUT, &mut dialled, &local("a"), ConnectionKind::Data, 5, || {
            Ok(Vec::new())
        })
        .await;
    assert_eq!(refused_by_peer(outcome), refusal);
}

#[tokio::test]
async fn a_hello_that_was_changed_on_its_way_is_refused_as_such() {
    let right = opening(&Handshake::Hello(hello_of(&local("a"))));
    // The magic bytes, the length, the kind and the version are checked before the checksum.
    for byte in hello::MAGIC.len() + LENGTH_BYTES + 3..right.len() {
        let mut changed = right.clone();
        changed[byte] ^= 1 << (byte % 8);
        assert_eq!(refused(accept_after(&changed).await), Refusal::Damaged, "byte {byte}");
    }
    for byte in 0..hello::MAGIC.len() + LENGTH_BYTES + 3 {
        let mut changed = right.clone();
        changed[byte] ^= 1;
        assert!(accept_after(&changed).await.is_err(), "byte {byte}");
    }
}

#[tokio::test]
async fn a_peer_refused_by_admit_receives_the_reason() {
    let [a, b] = ["a", "b"].map(local);
    let taken = Refusal::NameTaken {
        name: "a".to_owned(),
        started: 3,
        address: "c:1".to_owned(),
        last_seen_millis_ago: 12,
    };
    for refusal in [taken, Refusal::Cut, Refusal::Superseded { name: "a".to_owned(), by: 8 }] {
        let (dialled, accepted) = connection().await;
        let admit = |hello: &Hello| {
            assert_eq!(hello.id.name, "a");
            Err(refusal.clone())
        };
        let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit).await;
        let proved = matches!(dialling, Err(HandshakeError::RefusedByPeer { proved: true, .. }));
        assert!(proved, "a node may act on this refusal");
        assert_eq!(refused_by_peer(dialling), refusal);
        assert_eq!(refused(accepting), refusal);
    }
}

#[tokio::test]
async fn other_protocols_are_refused_at_their_first_wrong_byte() {
    let outsiders: [&[u8]; 6] = [
        b"GET / HTTP/1.1\r\nHost: b\r\n\r\n",
        b"*1\r\n$4\r\nPING\r\n",
        b"PING\r\n",
        b"\x16\x03\x01\x02\x00",
        b"TMB!",
        &[0x5a; 300_000],
    ];
    for bytes in outsiders {
        // A client that keeps sending does not delay the acceptor either.
        let (mut outsider, mut accepted) = connection().await;
        let sender = tokio::spawn(async move {
            while outsider.write_all(bytes).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let b = local("b");
        let outcome = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b)).await;
        assert_eq!(refused(outcome), Refusal::NotTombolo);
        drop(accepted);
        sender.await.unwrap();
    }
}

#[tokio::test]
async fn a_refusal_arrives_though_more_was_sent_than_was_read() {
    let (mut outsider, mut accepted) = connection().await;
    let by_hand = async move {
        outsider.write_all(&[b'x'; 100_000]).await.unwrap();
        let mut reply = Vec::new();
        outsider.read_to_end(&mut reply).await.unwrap();
        // If the acceptor had closed with bytes unread, the connection would be reset by now. On a
        // slower network the refusal might have been lost.
        tokio::time::sleep(Duration::from_millis(50)).await;
        outsider.write_all(b"more").await.unwrap();
        reply
    };
    let accepting = async move {
        let b = local("b");
        accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b)).await
    };
    let (reply, outcome) = tokio::join!(by_hand, accepting);
    assert_eq!(refused(outcome), Refusal::NotTombolo);
    assert_eq!(reply, opening(&Handshake::Refuse(Refusal::NotTombolo)));
}

#[tokio::test]
async fn half_a_hello_is_a_broken_connection() {
    let complete = opening(&Handshake::Hello(hello_of(&local("a"))));
    for end in [0, 2, 4, 6, 8, 9, complete.len() - 1] {
        match accept_after(&complete[..end]).await {
            Err(HandshakeError::Io(error)) => {
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "after {end} bytes");
            }
            other => panic!("after {end} bytes: {other:?}"),
        }
    }
}

#[tokio::test]
async fn an_unresponsive_or_slow_peer_is_dropped_at_the_timeout() {
    let limit = Duration::from_millis(100);
    let b = local("b");
    let complete = opening(&Handshake::Hello(hello_of(&local("a"))));
    for sent in [0, 4, 20, complete.len()] {
        let (mut outsider, mut accepted) = connection().await;
        outsider.write_all(&complete[..sent]).await.unwrap();
        let outcome = accept(limit, &mut accepted, &b, admit_all(&b)).await;
        assert!(matches!(outcome, Err(HandshakeError::Timeout)), "{sent} bytes: {outcome:?}");
    }
}

#[tokio::test]
async fn frames_over_the_limit_and_frames_out_of_order_are_refused() {
    let mut oversized = hello::MAGIC.to_vec();
    oversized.extend_from_slice(&(MAX_HELLO_FRAME as u32 + 1).to_le_bytes());
    let limit = MAX_HELLO_FRAME as u64;
    let length = limit + 1;
    assert_eq!(refused(accept_after(&oversized).await), Refusal::TooLarge { length, limit });

    let nodes = vec![node_info(&local("a"))];
    let refusal = refused(accept_after(&opening(&Handshake::Confirm { nodes })).await);
    let what = "received a confirmation instead of a hello".to_owned();
    assert_eq!(refusal, Refusal::Garbled { what });
}

#[tokio::test]
async fn a_node_list_that_exceeds_a_frame_is_truncated_but_keeps_the_sender() {
    let [a, b] = ["a", "b"].map(local);
    let mut many = vec![node_info(&b)];
    for number in 0..300 {
        let linked_to = (0..600).map(tombolo_core::Incarnation).collect();
        many.push(NodeInfo { linked_to, ..node_info(&local(&format!("n{number}"))) });
    }
    let (dialled, accepted) = connection().await;
    let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, |_| Ok(many.clone())).await;
    assert!(accepting.is_ok(), "{accepting:?}");
    let received = dialling.unwrap().nodes;
    assert!(received.len() > 100 && received.len() < many.len());
    assert_eq!(received[0], many[0]);
}

/// A relay that forwards small reads, and stops for good at the first read of a full packet.
async fn without_large_packets(from: TcpStream, to: TcpStream) {
    let (from_a, into_a) = from.into_split();
    let (from_b, into_b) = to.into_split();
    let pass = async |mut from: OwnedReadHalf, mut into: OwnedWriteHalf| {
        let mut buffer = [0; 1_400];
        loop {
            let length = from.read(&mut buffer).await.unwrap();
            if length == 0 || length == buffer.len() {
                return std::future::pending().await;
            }
            into.write_all(&buffer[..length]).await.unwrap();
        }
    };
    tokio::join!(pass(from_a, into_b), pass(from_b, into_a));
}

#[tokio::test]
async fn a_path_that_swallows_large_packets_makes_no_link_and_is_named() {
    let [a, b] = ["a", "b"].map(local);
    let (mut dialled, near) = connection().await;
    let (far, mut accepted) = connection().await;
    let relay = tokio::spawn(without_large_packets(near, far));
    let accepting = tokio::spawn(async move {
        let admit = |_: &Hello| -> Result<Vec<NodeInfo>, Refusal> { panic!("admitted") };
        accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit).await
    });
    let limit = Duration::from_secs(3);
    let dialling = dial(limit, &mut dialled, &a, ConnectionKind::Data, 5, || Ok(Vec::new())).await;
    assert!(matches!(dialling, Err(HandshakeError::LargePackets)), "{dialling:?}");
    relay.abort();
    assert!(accepting.await.unwrap().is_err());
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

// Nodes whose clocks differ

/// A node whose clock is ahead.
fn fast(local: HandshakeConfig) -> HandshakeConfig {
    HandshakeConfig { clock: || clock().plus(3_000), ..local }
}

#[tokio::test]
async fn clocks_too_far_apart_are_refused_whichever_side_dials() {
    let good = local("a");
    let fast = fast(local("b"));
    for (dialer, acceptor) in [(&good, &fast), (&fast, &good)] {
        let (dialling, accepting) = shake(dialer, acceptor).await;
        for (node, outcome) in [(dialer, dialling), (acceptor, accepting)] {
            // The refusal describes the clock of the refused side.
            let (refusal, refused) = match outcome {
                Err(HandshakeError::Refused { refusal, .. }) => (refusal, "the peer"),
                Err(HandshakeError::RefusedByPeer { refusal, proved: true, .. }) => {
                    (refusal, "this node")
                }
                other => panic!("{other:?}"),
            };
            let Refusal::ClockDrift { millis, ahead, max: 1_000 } = refusal else { panic!() };
            assert!((2_500..=3_000).contains(&millis), "{millis} ms");
            assert_eq!(ahead, (node.id == good.id) == (refused == "the peer"));
        }
    }
}

#[tokio::test]
async fn the_clock_of_an_unauthenticated_peer_is_not_checked() {
    let node = with_secrets("a", "hush");
    let outsider = fast(with_secrets("b", "guess"));
    for (dialer, acceptor) in [(&node, &outsider), (&outsider, &node)] {
        let (dialling, accepting) = shake(dialer, acceptor).await;
        for outcome in [dialling, accepting] {
            assert_eq!(outcome.unwrap_err().refusal(), Some(&Refusal::Secret));
        }
    }
}

#[tokio::test]
async fn a_delayed_handshake_is_no_reason_for_a_refusal() {
    let strict = |name| HandshakeConfig { max_drift: 50, ..local(name) };
    // A slow connection can hide a clock difference that is larger than allowed. A later, faster
    // handshake detects that difference.
    for clock in [clock, || clock().plus(100), || Millis(clock().0 - 100)] {
        let a = strict("a");
        let b = HandshakeConfig { clock, ..strict("b") };
        let (dialled, accepted, ..) = relayed(Duration::from_millis(150)).await;
        let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit_all(&b)).await;
        assert!(accepting.is_ok(), "{accepting:?}");
        assert!(dialling.is_ok(), "{dialling:?}");
    }
}

// Connections for the tests

/// Bytes that a relay has passed on in one direction.
type Bytes = Arc<Mutex<Vec<u8>>>;

/// Two ends of a connection.
async fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (dialled, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
    (dialled.unwrap(), accepted.unwrap().0)
}

/// Returns two ends of a connection through a relay, and the bytes that it records in each
/// direction. The relay delays them.
async fn relayed(delay: Duration) -> (TcpStream, TcpStream, Bytes, Bytes) {
    let (dialled, relay_in) = connection().await;
    let (relay_out, accepted) = connection().await;
    let to_acceptor = Bytes::default();
    let to_dialer = Bytes::default();
    let (from_dialer, into_dialer) = relay_in.into_split();
    let (from_acceptor, into_acceptor) = relay_out.into_split();
    for (mut from, mut into, written) in [
        (from_dialer, into_acceptor, Arc::clone(&to_acceptor)),
        (from_acceptor, into_dialer, Arc::clone(&to_dialer)),
    ] {
        tokio::spawn(async move {
            let mut buffer = vec![0; 4096];
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                written.lock().unwrap().extend_from_slice(&buffer[..length]);
                tokio::time::sleep(delay).await;
                if into.write_all(&buffer[..length]).await.is_err() {
                    break;
                }
            }
        });
    }
    (dialled, accepted, to_acceptor, to_dialer)
}
