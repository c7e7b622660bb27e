//! Nodes beside an insider: a peer that knows the secret, and sends what no node sends.
//! The insider also shows which frames a node sends to its peers.

mod ops;

use crate::mesh::handshake::{HandshakeError, Local, Peer};
use crate::mesh::security::{self, Connection};
use crate::model::receipt::Ack;
use crate::node::Node;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tombolo_core::{
    Dot, EntryRef, Epochs, Mark, Member, Message, NodeId, OpRef, Stamp, TableConfig, TableId,
};
use tombolo_status::ClusterState;
use tombolo_wire::hello::{Hello, Lane, Refusal, Secret};
use tombolo_wire::{OpsEncoder, PACKET_HEAD, encode_message};

pub(crate) async fn until(what: &str, holds: impl Fn() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < Duration::from_secs(30), "not in 30 s: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Starts two nodes that are linked.
pub(crate) async fn pair() -> [Node; 2] {
    let start = |name: &str| Node::builder().name(name).listen("127.0.0.1:0".parse().unwrap());
    let a = start("a").start().await.unwrap();
    let b = start("b").join([a.status().address]).start().await.unwrap();
    until("the nodes are whole", || b.status().cluster_state == ClusterState::Healthy).await;
    [a, b]
}

/// The lanes of the insider's link, which it writes to itself.
struct Insider {
    id: NodeId,
    lanes: Vec<(Connection, Peer)>,
}

/// Settings of an insider for its handshakes.
fn local(id: &NodeId) -> Local {
    Local {
        level: std::sync::Arc::new(tombolo_wire::hello::OLDEST_PROTOCOL.into()),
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

impl Insider {
    async fn link(node: &Node, name: &str) -> Result<Insider, HandshakeError> {
        let id = NodeId { name: name.to_owned(), started: crate::clock::unix_micros() };
        Insider::link_as(node, id, &[]).await
    }

    /// Links with `node` as the process `id`, and tells it of `members`.
    async fn link_as(
        node: &Node,
        id: NodeId,
        members: &[Member],
    ) -> Result<Insider, HandshakeError> {
        let mut lanes = Vec::new();
        for lane in Lane::ALL {
            let stream = TcpStream::connect(node.status().address).await.unwrap();
            let confirm = || Ok(members.to_vec());
            lanes.push(security::dial(stream.into(), &local(&id), lane, 7, confirm).await?);
        }
        until("it is linked", || node.status().links.iter().any(|link| link.peer == id.name)).await;
        Ok(Insider { id, lanes })
    }

    async fn send(&mut self, lane: Lane, write: impl FnOnce(&mut Vec<u8>)) {
        let mut packet = Vec::new();
        tombolo_wire::packet(&mut packet, write);
        let of = |(_, peer): &&mut (Connection, Peer)| peer.lane == lane;
        let ((stream, _), _) = self.lanes.iter_mut().find(of).unwrap();
        stream.write_all(&packet).await.unwrap();
    }
}

fn member(id: NodeId) -> Member {
    Member {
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
        message(Message::Members((0..count).map(|number| member(id(number))).collect()))
    };
    let nonsense = [
        ("longer", Lane::Data, vec![200, 0, 0, 0, 9]),
        ("unknown", Lane::Control, vec![1, 0, 0, 0, 200]),
        ("crowd", Lane::Control, made_up(100_000, 1)),
        ("late", Lane::Control, made_up(1, u64::MAX)),
        ("later", Lane::Control, made_up(1, u64::MAX / 2)),
        ("far", Lane::Data, message(Message::Attach { table: TableId::of("t"), seq: u64::MAX })),
        // A frame of ops whose only record continues an op that has not begun.
        ("ops", Lane::Data, ops::frame(TableId::of("t"), 1, &[0])),
        (
            "names",
            Lane::Data,
            message(Message::Declare {
                name: "t\u{1}1\u{1}1".to_owned(),
                declaration: TableConfig::last_writer_wins(),
                epochs: Epochs::default(),
            }),
        ),
        ("topics", Lane::Topics, message(Message::Ack { table: TableId::of("t"), seq: 1 })),
    ];
    let insiders = nonsense.len();
    for (name, lane, frame) in nonsense {
        let mut insider = Insider::link(&a, name).await.unwrap();
        insider.send(lane, |out| out.extend_from_slice(&frame)).await;
        let named = || {
            let refusals = a.status().refusals;
            refusals.iter().any(|it| it.peer == name && it.reason.starts_with("blocked for"))
        };
        until(name, named).await;
        let again = Insider::link(&a, name).await.err();
        let refusal = again.as_ref().and_then(HandshakeError::refusal);
        assert_eq!(refusal, Some(&Refusal::Barred), "{name}");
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
    // The lower incarnation decides between two links, so the peer is the higher one.
    let now = crate::clock::unix_micros();
    let ids = (0..).map(|number| NodeId { name: "peer".to_owned(), started: now - number });
    let id = ids.into_iter().find(|id| id.incarnation() > a.engine().me().incarnation()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let peer = Member { address, ..member(id.clone()) };
    let friend = NodeId { name: "friend".to_owned(), started: now };
    let _friend = Insider::link_as(&a, friend, &[peer]).await.unwrap();

    // The node dials the peer, which links by itself before the last lane is there.
    let admit = |_: &Hello| Ok(Vec::new());
    let mut lanes = Vec::new();
    for _ in 1..Lane::ALL.len() {
        let (stream, _) = listener.accept().await.unwrap();
        lanes.push(security::accept(stream.into(), &local(&id), admit).await.unwrap());
    }
    let (last, _) = listener.accept().await.unwrap();
    let _linked = Insider::link_as(&a, id.clone(), &[]).await.unwrap();
    let refused = security::accept(last.into(), &local(&id), admit).await.err();
    let refusal = refused.as_ref().and_then(HandshakeError::refusal);
    assert_eq!(refusal, Some(&Refusal::AlreadyLinked));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insider_cannot_take_the_names_of_living_nodes() {
    let [a, b] = pair().await;
    let mut insider = Insider::link(&a, "insider").await.unwrap();
    let tomorrow = crate::clock::unix_micros() + 86_400_000_000;
    let rivals = ["a", "b"].map(|name| NodeId { name: name.to_owned(), started: tomorrow });
    // It speaks for itself, and for b.
    let peers = [insider.id.clone(), a.engine().mesh().named("b").unwrap().peer.clone()];
    let mut told: Vec<Member> = rivals.iter().cloned().map(member).collect();
    told.extend(peers.map(|id| Member {
        linked_to: rivals.iter().map(NodeId::incarnation).collect(),
        links_version: 1_000,
        ..member(id)
    }));
    insider.send(Lane::Control, |out| encode_message(out, &Message::Members(told))).await;
    // A lane keeps its order. So if a node refuses this frame, it has applied the members before
    // it.
    insider.send(Lane::Control, |out| out.extend_from_slice(&[1, 0, 0, 0, 200])).await;
    until("it is cut off", || !a.status().refusals.is_empty()).await;
    for (node, other) in [(&a, "b"), (&b, "a")] {
        let status = node.status();
        assert!(status.links.iter().any(|link| link.peer == other), "{other} is linked");
        let known = status.nodes.iter().find(|member| member.name == other).unwrap();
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
    let mut insider = Insider::link(&a, "insider").await.unwrap();
    let id = TableId::of("t");
    let key = b"key";
    let entry = EntryRef {
        dot: Dot { origin: insider.id.incarnation(), seq: 1 },
        stamp: Stamp(u64::MAX),
        mark: Mark::default(),
        expires: None,
        value: Some(b"future"),
    };
    let op = OpRef { key, entry, replaces: &[], after: &[], request: None };
    let declare = Message::Declare {
        name: "t".to_owned(),
        declaration: TableConfig::last_writer_wins(),
        epochs: Epochs::default(),
    };
    let write = |out: &mut Vec<u8>| {
        encode_message(out, &declare);
        encode_message(out, &Message::Attach { table: id, seq: 0 });
        let mut ops = OpsEncoder::new(id);
        ops.add(&op);
        out.extend_from_slice(&ops.finish()[PACKET_HEAD..]);
    };
    insider.send(Lane::Data, write).await;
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
async fn a_peer_that_invents_members_in_small_frames_is_cut_off_and_they_are_forgotten() {
    let [a, _b] = pair().await;
    let mut insider = Insider::link(&a, "liar").await.unwrap();
    let invented = |number| member(NodeId { name: format!("nobody-{number}"), started: 1 });
    let frames = |out: &mut Vec<u8>| {
        for first in (0..6_500).step_by(500) {
            encode_message(out, &Message::Members((first..first + 500).map(invented).collect()));
        }
    };
    insider.send(Lane::Control, frames).await;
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
    let mut insider = Insider::link(&a, "liar").await.unwrap();
    let late = NodeId { name: "c".to_owned(), started: tombolo_core::LATEST_START };
    let marker = NodeId { name: "marker".to_owned(), started: 1 };
    let rumour = Message::Members(vec![member(late), member(marker)]);
    insider.send(Lane::Control, |out| encode_message(out, &rumour)).await;
    until("the rumour is there", || a.status().nodes.iter().any(|it| it.name == "marker")).await;
    Insider::link(&a, "c").await.unwrap();
}
