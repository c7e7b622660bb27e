//! Tests of real nodes against an *insider*: a fake peer that passes the handshake, and then sends
//! hand-made frames. The insider can break the protocol, and can show which frames a node sends.

use crate::acknowledgement::Ack;
use crate::node::Node;
use crate::table::RawTable;
use crate::transport::handshake::{AuthenticatedPeer, HandshakeConfig, HandshakeError};
use crate::transport::security::{self, Connection};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tombolo_core::{
    ConfigHistory, Consistency, Dot, EntryRef, Incarnation, Message, NodeId, NodeInfo, OpRef,
    TableConfig, TableId, Timestamp, WriteMeta,
};
use tombolo_data::Order;
use tombolo_data::encoding::{RecordRole, Subkey};
use tombolo_status::ClusterState;
use tombolo_store::ConcurrentStore;
use tombolo_wire::hello::{ConnectionKind, Hello, Refusal, Secret};
use tombolo_wire::{
    Frame, OpsBuffer, OpsEncoder, OpsFrame, PACKET_HEAD, decode_frame, decode_ops, encode_message,
};

pub(crate) async fn until(what: &str, is_met: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_met() {
        assert!(start.elapsed() < Duration::from_secs(30), "not in 30 s: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Starts two nodes that are linked.
pub(crate) async fn pair() -> [Node; 2] {
    let start = |name: &str| Node::builder().name(name).listen("127.0.0.1:0".parse().unwrap());
    let a = start("a").start().await.unwrap();
    let b = start("b").join([a.status().address]).start().await.unwrap();
    until("the cluster is healthy", || b.status().cluster_state == ClusterState::Healthy).await;
    [a, b]
}

/// A fake peer. A test reads and writes the connections of its link directly.
struct FakePeer {
    id: NodeId,
    connections: Vec<(Connection, AuthenticatedPeer)>,
}

/// Returns the handshake settings of a fake peer with the identity `id`.
fn local(id: &NodeId) -> HandshakeConfig {
    HandshakeConfig {
        protocol: std::sync::Arc::new(tombolo_wire::hello::OLDEST_PROTOCOL.into()),
        profile: Default::default(),
        speaks: tombolo_wire::hello::PROTOCOLS,
        id: id.clone(),
        clusters: vec!["tombolo".to_owned()],
        address: "127.0.0.1:1".to_owned(),
        secrets: vec![Secret::none()],
        #[cfg(feature = "tls")]
        certificate: None,
        encrypts: false,
        max_drift: 1_000,
        clock: crate::clock::now,
    }
}

impl FakePeer {
    async fn link(node: &Node, name: &str) -> Result<FakePeer, HandshakeError> {
        let id = NodeId { name: name.to_owned(), started: crate::clock::unix_micros() };
        FakePeer::link_as(node, id, &[]).await
    }

    /// Links a fake peer with `node`. The fake peer claims the identity `id`, and announces `nodes`
    /// as members of the cluster.
    async fn link_as(
        node: &Node,
        id: NodeId,
        nodes: &[NodeInfo],
    ) -> Result<FakePeer, HandshakeError> {
        let mut connections = Vec::new();
        for kind in ConnectionKind::ALL {
            let stream = TcpStream::connect(node.status().address).await.unwrap();
            let confirm = || Ok(nodes.to_vec());
            connections.push(security::dial(stream.into(), &local(&id), kind, 7, confirm).await?);
        }
        until("it is linked", || node.status().links.iter().any(|link| link.peer == id.name)).await;
        Ok(FakePeer { id, connections })
    }

    async fn send(&mut self, kind: ConnectionKind, write: impl FnOnce(&mut Vec<u8>)) {
        let mut packet = Vec::new();
        tombolo_wire::packet(&mut packet, write);
        let of = |(_, peer): &&mut (Connection, AuthenticatedPeer)| peer.kind == kind;
        let ((stream, _), _) = self.connections.iter_mut().find(of).unwrap();
        stream.write_all(&packet).await.unwrap();
    }
}

fn node_info(id: NodeId) -> NodeInfo {
    NodeInfo {
        address: "127.0.0.1:1".to_owned(),
        id,
        left: false,
        forgotten: 0,
        linked_to: Vec::new(),
        links_version: 0,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_sends_nonsense_is_cut_off_and_named() {
    let [a, _b] = pair().await;
    let table = a.raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let message = |message: Message| {
        let mut frame = Vec::new();
        encode_message(&mut frame, &message);
        frame
    };
    let made_up = |count: usize, started| {
        let id = |number| NodeId { name: format!("nobody-{number}"), started };
        message(Message::Membership((0..count).map(|number| node_info(id(number))).collect()))
    };
    let nonsense = [
        ("longer", ConnectionKind::Data, vec![200, 0, 0, 0, 9]),
        ("unknown", ConnectionKind::Control, vec![1, 0, 0, 0, 200]),
        ("crowd", ConnectionKind::Control, made_up(100_000, 1)),
        ("late", ConnectionKind::Control, made_up(1, u64::MAX)),
        ("later", ConnectionKind::Control, made_up(1, u64::MAX / 2)),
        (
            "far",
            ConnectionKind::Data,
            message(Message::Attach { table: TableId::of("t"), seq: u64::MAX }),
        ),
        // A frame of ops whose only record continues an op that has not begun.
        ("ops", ConnectionKind::Data, frame(TableId::of("t"), 1, &[0])),
        (
            "names",
            ConnectionKind::Data,
            message(Message::TableConfig {
                name: "t\u{1}1\u{1}1".to_owned(),
                config: TableConfig::last_writer_wins(),
                history: ConfigHistory::default(),
            }),
        ),
        (
            "topics",
            ConnectionKind::Topics,
            message(Message::Ack { table: TableId::of("t"), seq: 1 }),
        ),
    ];
    let insiders = nonsense.len();
    for (name, kind, frame) in nonsense {
        let mut fake = FakePeer::link(&a, name).await.unwrap();
        fake.send(kind, |out| out.extend_from_slice(&frame)).await;
        let named = || {
            let refusals = a.status().refusals;
            refusals.iter().any(|it| it.peer == name && it.reason.starts_with("blocked for"))
        };
        until(name, named).await;
        let again = FakePeer::link(&a, name).await.err();
        let refusal = again.as_ref().and_then(HandshakeError::refusal);
        assert_eq!(refusal, Some(&Refusal::Banned), "{name}");
        assert!(a.status().links.iter().all(|link| link.peer == "b"), "{name}");
    }
    assert_eq!(a.status().nodes.len(), 2 + insiders, "nobody was made up");
    let receipt = table.insert(b"key", b"value", None).unwrap();
    let acked = table.acknowledged(receipt, Ack::All, Duration::from_secs(10)).await.unwrap();
    assert_eq!(*acked.by, ["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_does_not_replace_a_link_that_came_up_while_it_dialled() {
    let a = Node::builder().name("a").listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
    // If two nodes dial each other at once, the one with the lower incarnation decides which link
    // stays. Give the peer the higher incarnation, so that the node under test decides.
    let now = crate::clock::unix_micros();
    let ids = (0..).map(|number| NodeId { name: "peer".to_owned(), started: now - number });
    let id = ids.into_iter().find(|id| id.incarnation() > a.engine().me().incarnation()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let peer = NodeInfo { address, ..node_info(id.clone()) };
    let friend = NodeId { name: "friend".to_owned(), started: now };
    let _friend = FakePeer::link_as(&a, friend, &[peer]).await.unwrap();

    // The node dials the peer. The peer sets up a link of its own before the node's last connection
    // is complete.
    let admit = |_: &Hello| Ok(Vec::new());
    let mut connections = Vec::new();
    for _ in 1..ConnectionKind::ALL.len() {
        let (stream, _) = listener.accept().await.unwrap();
        connections.push(security::accept(stream.into(), &local(&id), admit).await.unwrap());
    }
    let (last, _) = listener.accept().await.unwrap();
    let _linked = FakePeer::link_as(&a, id.clone(), &[]).await.unwrap();
    let refused = security::accept(last.into(), &local(&id), admit).await.err();
    let refusal = refused.as_ref().and_then(HandshakeError::refusal);
    assert_eq!(refusal, Some(&Refusal::AlreadyLinked));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malicious_peer_cannot_take_the_names_of_running_nodes() {
    let [a, b] = pair().await;
    let mut fake = FakePeer::link(&a, "insider").await.unwrap();
    let tomorrow = crate::clock::unix_micros() + 86_400_000_000;
    let rivals = ["a", "b"].map(|name| NodeId { name: name.to_owned(), started: tomorrow });
    // The fake peer invents newer processes (`rivals`) with the names `a` and `b`. It claims that
    // both it and the real `b` are linked with them.
    let peers = [fake.id.clone(), a.engine().mesh().named("b").unwrap().peer().clone()];
    let mut gossip: Vec<NodeInfo> = rivals.iter().cloned().map(node_info).collect();
    gossip.extend(peers.map(|id| NodeInfo {
        linked_to: rivals.iter().map(NodeId::incarnation).collect(),
        links_version: 1_000,
        ..node_info(id)
    }));
    fake.send(ConnectionKind::Control, |out| encode_message(out, &Message::Membership(gossip)))
        .await;
    // A connection keeps its order. So once the node has refused this invalid frame, it has also
    // handled the gossip before it.
    fake.send(ConnectionKind::Control, |out| out.extend_from_slice(&[1, 0, 0, 0, 200])).await;
    until("it is cut off", || !a.status().refusals.is_empty()).await;
    for (node, other) in [(&a, "b"), (&b, "a")] {
        let status = node.status();
        assert!(status.links.iter().any(|link| link.peer == other), "{other} is linked");
        let known = status.nodes.iter().find(|node| node.name == other).unwrap();
        assert!(
            crate::clock::millis_at(known.started).0 < tomorrow / 1_000,
            "{other} is who it was"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_from_the_far_future_are_replaced_by_later_writes() {
    let [a, b] = pair().await;
    let table = a.raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    until("both have the table", || b.raw_table("t").is_some()).await;
    let mut fake = FakePeer::link(&a, "insider").await.unwrap();
    let id = TableId::of("t");
    let key = b"key";
    let entry = EntryRef {
        dot: Dot { origin: fake.id.incarnation(), seq: 1 },
        timestamp: Timestamp(u64::MAX),
        meta: WriteMeta::default(),
        expires: None,
        value: Some(b"future"),
    };
    let op = OpRef { key, entry, replaces: &[], after: &[], request: None };
    let config_message = Message::TableConfig {
        name: "t".to_owned(),
        config: TableConfig::last_writer_wins(),
        history: ConfigHistory::default(),
    };
    let write = |out: &mut Vec<u8>| {
        encode_message(out, &config_message);
        encode_message(out, &Message::Attach { table: id, seq: 0 });
        let mut ops = OpsEncoder::new(id);
        ops.add(&op);
        out.extend_from_slice(&ops.finish()[PACKET_HEAD..]);
    };
    fake.send(ConnectionKind::Data, write).await;
    until("the record came", || table.get(key).is_some()).await;
    for (node, value) in [(&a, b"one"), (&b, b"two"), (&a, b"now")] {
        node.raw_table("t").unwrap().insert(key, value, None).unwrap();
        for reader in [&a, &b] {
            let reader = reader.raw_table("t").unwrap();
            let reads = || reader.get(key).is_some_and(|read| *read == *value);
            until("a later write is read", reads).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_invents_nodes_in_small_frames_is_cut_off_and_they_are_forgotten() {
    let [a, _b] = pair().await;
    let mut fake = FakePeer::link(&a, "liar").await.unwrap();
    let invented = |number| node_info(NodeId { name: format!("nobody-{number}"), started: 1 });
    let frames = |out: &mut Vec<u8>| {
        for first in (0..6_500).step_by(500) {
            encode_message(out, &Message::Membership((first..first + 500).map(invented).collect()));
        }
    };
    fake.send(ConnectionKind::Control, frames).await;
    let is_named = || a.status().refusals.iter().any(|it| it.peer == "liar");
    until("it is named", is_named).await;
    until("it is cut off", || a.status().links.iter().all(|link| link.peer == "b")).await;
    let is_invented = |name: &str| name.starts_with("nobody-");
    until("they are forgotten", || !a.status().nodes.iter().any(|it| is_invented(&it.name))).await;
    assert!(a.status().refusals.iter().all(|it| it.peer != "b"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rumour_of_the_latest_possible_start_bars_no_name() {
    let [a, _b] = pair().await;
    let mut fake = FakePeer::link(&a, "liar").await.unwrap();
    let late = NodeId { name: "c".to_owned(), started: tombolo_core::LATEST_START };
    let marker = NodeId { name: "marker".to_owned(), started: 1 };
    let rumour = Message::Membership(vec![node_info(late), node_info(marker)]);
    fake.send(ConnectionKind::Control, |out| encode_message(out, &rumour)).await;
    until("the rumour is there", || a.status().nodes.iter().any(|it| it.name == "marker")).await;
    FakePeer::link(&a, "c").await.unwrap();
}

// Tests of the frames of ops that a node sends, as a fake peer receives them

type Writer<'w, 'r> = tombolo_data::Writer<'w, 'r, ConcurrentStore>;

/// Returns a frame of ops with its length prefix. The header claims `records` records, whatever
/// `body` contains.
fn frame(table: TableId, records: u64, body: &[u8]) -> Vec<u8> {
    let header = [table.0, records, 1].map(u64::to_le_bytes).concat();
    let length = (1 + header.len() + body.len()) as u32;
    [&length.to_le_bytes()[..], &[1], &header, body].concat()
}

/// What a frame of ops contains.
#[derive(PartialEq, Debug)]
struct FrameShape {
    ops: usize,
    /// The number of records in each group that a receiver applies at once.
    transactions: Vec<usize>,
}

/// A fake peer that has declared a table to a real node, so that the node sends it the table's ops.
struct AttachedPeer {
    fake: FakePeer,
    table: RawTable,
    _nodes: [Node; 2],
}

impl AttachedPeer {
    async fn start() -> AttachedPeer {
        let nodes = pair().await;
        let config = TableConfig::database(Consistency::Eventual);
        let table = nodes[0].raw_table_with("t", config.clone()).await.unwrap();
        let mut fake = FakePeer::link(&nodes[0], "listener").await.unwrap();
        let config_message = Message::TableConfig {
            name: "t".to_owned(),
            config,
            history: ConfigHistory::default(),
        };
        fake.send(ConnectionKind::Data, |out| encode_message(out, &config_message)).await;
        let mut listener = AttachedPeer { fake, table, _nodes: nodes };
        while !matches!(
            decode_frame(&listener.next_frame().await).unwrap(),
            Frame::Message(Message::Attach { .. })
        ) {}
        listener
    }

    /// Reads the next packet of the data connection, and returns its first frame. Ops share their
    /// packet with no other frame.
    async fn next_frame(&mut self) -> Vec<u8> {
        let connections = &mut self.fake.connections;
        let ((stream, _), _) =
            connections.iter_mut().find(|(_, it)| it.kind == ConnectionKind::Data).unwrap();
        let mut packet = vec![0; PACKET_HEAD];
        let read = async {
            stream.read_exact(&mut packet).await.unwrap();
            packet.resize(tombolo_wire::packet_size(&packet).unwrap().unwrap(), 0);
            stream.read_exact(&mut packet[PACKET_HEAD..]).await.unwrap();
        };
        tokio::time::timeout(Duration::from_secs(30), read).await.expect("a packet arrives");
        let mut frames = Vec::new();
        tombolo_wire::frames(&packet[PACKET_HEAD..], |frame| frames.push(frame)).unwrap();
        frames[0].to_vec()
    }

    async fn next_ops(&mut self) -> FrameShape {
        loop {
            let frame = self.next_frame().await;
            let Some(ops) = OpsFrame::parse(&frame).unwrap() else { continue };
            let mut buffer = OpsBuffer::default();
            let decoded = decode_ops(&[ops], self.table.me(), usize::MAX, &mut buffer).unwrap();
            let transactions = decoded.transactions().map(<[_]>::len).collect();
            return FrameShape { ops: decoded.count_ops(), transactions };
        }
    }
}

fn set(writer: &mut Writer<'_, '_>, key: &[u8]) {
    let mut transaction = writer.begin();
    transaction.put(key, b"value", None).unwrap();
    writer.commit(transaction.finish(), Order::Table).unwrap();
}

fn hset_of_four(writer: &mut Writer<'_, '_>, key: &[u8]) {
    let mut transaction = writer.begin();
    for field in [b"a", b"b", b"c", b"d"] {
        transaction.hash_mut(key).unwrap().insert(field, b"value", None).unwrap();
    }
    writer.commit(transaction.finish(), Order::Table).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_hset_of_four_fields_is_one_op() {
    let mut listener = AttachedPeer::start().await;
    listener.table.with_writer(|writer| hset_of_four(writer, b"h"));
    assert_eq!(listener.next_ops().await, FrameShape { ops: 1, transactions: vec![4] });
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commits_under_one_lock_share_a_frame_until_it_is_full() {
    let mut listener = AttachedPeer::start().await;
    listener.table.with_writer(|writer| {
        set(writer, b"x");
        hset_of_four(writer, b"h");
        set(writer, b"x");
        set(writer, b"x");
    });
    assert_eq!(listener.next_ops().await, FrameShape { ops: 4, transactions: vec![1, 4, 1, 1] });
    listener.table.with_writer(|writer| (0..300).for_each(|_| set(writer, b"x")));
    for ops in [256, 44] {
        assert_eq!(listener.next_ops().await, FrameShape { ops, transactions: vec![1; ops] });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_that_panics_queues_its_commits_before_it_releases_the_lock() {
    let mut listener = AttachedPeer::start().await;
    let write = |writer: &mut Writer<'_, '_>| {
        hset_of_four(writer, b"h");
        panic!("the next command has a bug");
    };
    catch_unwind(AssertUnwindSafe(|| listener.table.with_writer(write))).unwrap_err();
    listener.table.with_writer(|writer| set(writer, b"x"));
    assert_eq!(listener.next_ops().await, FrameShape { ops: 1, transactions: vec![4] });
    assert_eq!(listener.next_ops().await, FrameShape { ops: 1, transactions: vec![1] });
}

/// `Subkey` is the layout of the stored keys of a collection's records. `tombolo-wire` needs that
/// layout to group the records of one key into one op, but cannot depend on `Subkey`, and so
/// duplicates it. This test checks that the two agree.
#[test]
fn all_records_of_a_key_share_an_op_whatever_their_role() {
    for key in [vec![], vec![b'k'; 254], vec![b'k'; 255]] {
        let name = |role| if role == RecordRole::Ttl { &b""[..] } else { b"name" };
        let parts =
            RecordRole::ALL.map(|role| Subkey { role, key: &key, name: name(role) }.to_bytes());
        let keys: Vec<&[u8]> = parts.iter().chain([&key]).map(Vec::as_slice).collect();
        let mut encoder = OpsEncoder::new(TableId(1));
        for (seq, key) in (1..).zip(&keys) {
            let dot = Dot { origin: Incarnation(1), seq };
            let meta = WriteMeta::default();
            let entry =
                EntryRef { dot, timestamp: Timestamp(seq), meta, expires: None, value: None };
            encoder.add(&OpRef { key, entry, replaces: &[], after: &[], request: None });
        }
        let packet = encoder.finish();
        let ops = OpsFrame::parse(&packet[PACKET_HEAD + 4..]).unwrap().unwrap();
        let mut buffer = OpsBuffer::default();
        let decoded = decode_ops(&[ops], Incarnation(1), usize::MAX, &mut buffer).unwrap();
        assert_eq!(decoded.count_ops(), 1);
        assert!(decoded.records().iter().map(|record| record.key).eq(keys));
    }
}
