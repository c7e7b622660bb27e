//! The frames of ops that a node sends to its peers, as the insider receives them.

use super::{Insider, pair};
use crate::node::Node;
use crate::table::RawTable;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tombolo_core::{
    Consistency, Dot, EntryRef, Epochs, Incarnation, Mark, Message, OpRef, Stamp, TableConfig,
    TableId,
};
use tombolo_data::Order;
use tombolo_data::encoding::{PartKey, Role};
use tombolo_store::ConcurrentStore;
use tombolo_wire::hello::Lane;
use tombolo_wire::{
    Frame, OpsBuffer, OpsEncoder, OpsFrame, PACKET_HEAD, decode_frame, decode_ops, encode_message,
};

type Writer<'w, 'r> = tombolo_data::Writer<'w, 'r, ConcurrentStore>;

/// Returns a frame of ops with its length. It announces `records` records, whatever `body` has.
pub(super) fn frame(table: TableId, records: u64, body: &[u8]) -> Vec<u8> {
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

/// An insider that is attached to a table of a node.
struct Listener {
    insider: Insider,
    table: RawTable,
    _nodes: [Node; 2],
}

impl Listener {
    async fn start() -> Listener {
        let nodes = pair().await;
        let declaration = TableConfig::database(Consistency::Eventual);
        let table = nodes[0].raw_table_with("t", declaration.clone()).await.unwrap();
        let mut insider = Insider::link(&nodes[0], "listener").await.unwrap();
        let declare =
            Message::Declare { name: "t".to_owned(), declaration, epochs: Epochs::default() };
        insider.send(Lane::Data, |out| encode_message(out, &declare)).await;
        let mut listener = Listener { insider, table, _nodes: nodes };
        while !matches!(
            decode_frame(&listener.next_frame().await).unwrap(),
            Frame::Message(Message::Attach { .. })
        ) {}
        listener
    }

    /// Reads the next packet of the data lane, and returns its first frame. Ops share their packet
    /// with no other frame.
    async fn next_frame(&mut self) -> Vec<u8> {
        let lanes = &mut self.insider.lanes;
        let ((stream, _), _) = lanes.iter_mut().find(|(_, it)| it.lane == Lane::Data).unwrap();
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
    let mut listener = Listener::start().await;
    listener.table.with_writer(|writer| hset_of_four(writer, b"h"));
    assert_eq!(listener.next_ops().await, FrameShape { ops: 1, transactions: vec![4] });
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commits_of_one_hold_share_a_frame_until_it_is_full() {
    let mut listener = Listener::start().await;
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
    let mut listener = Listener::start().await;
    let write = |writer: &mut Writer<'_, '_>| {
        hset_of_four(writer, b"h");
        panic!("the next command has a bug");
    };
    catch_unwind(AssertUnwindSafe(|| listener.table.with_writer(write))).unwrap_err();
    listener.table.with_writer(|writer| set(writer, b"x"));
    assert_eq!(listener.next_ops().await, FrameShape { ops: 1, transactions: vec![4] });
    assert_eq!(listener.next_ops().await, FrameShape { ops: 1, transactions: vec![1] });
}

/// `tombolo-wire` cannot use `PartKey`, and knows its shape by itself.
#[test]
fn all_records_of_a_key_share_an_op_whatever_their_role() {
    for key in [vec![], vec![b'k'; 254], vec![b'k'; 255]] {
        let name = |role| if role == Role::Lifetime { &b""[..] } else { b"name" };
        let parts = Role::ALL.map(|role| PartKey { role, key: &key, name: name(role) }.to_bytes());
        let keys: Vec<&[u8]> = parts.iter().chain([&key]).map(Vec::as_slice).collect();
        let mut encoder = OpsEncoder::new(TableId(1));
        for (seq, key) in (1..).zip(&keys) {
            let dot = Dot { origin: Incarnation(1), seq };
            let mark = Mark::default();
            let entry = EntryRef { dot, stamp: Stamp(seq), mark, expires: None, value: None };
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
