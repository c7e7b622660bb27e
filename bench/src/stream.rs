//! The stream of a table's writes between nodes. It uses the real core, store and codec, with links
//! in memory.

use crate::load::{key, value};
use std::time::{SystemTime, UNIX_EPOCH};
use tombolo_core::{
    Change, ConfigHistory, EntryRef, Incarnation, Message, Millis, OpArrival, OpRef, Table,
    TableConfig, TableId, TableLimits,
};
use tombolo_store::{ConcurrentStore, KeyOrder, Reader, TableMemory};
use tombolo_wire::{Frame, MAX_FRAME, OpsBuffer, OpsEncoder, OpsFrame, PACKET_HEAD};

/// Largest number of ops that a link applies while it holds a table's lock.
pub const BATCH: usize = 64;

const TABLE: TableId = TableId(7);

/// A node's copy of the table.
pub struct TableCopy {
    table: Table<ConcurrentStore>,
    reader: Reader,
    encoder: OpsEncoder,
}

impl TableCopy {
    /// Creates the empty copy of the process `me`.
    pub fn new(me: Incarnation) -> TableCopy {
        let (store, reader) = TableMemory::open(KeyOrder::Hashed, 1);
        let config = TableConfig::last_writer_wins();
        let limits = TableLimits::default();
        let table = Table::new(me, store, limits, &config, ConfigHistory::default());
        TableCopy { table, reader, encoder: OpsEncoder::new(TABLE) }
    }

    /// Returns the process of this copy.
    pub fn me(&self) -> Incarnation {
        self.table.me()
    }

    /// Links two copies, so that each gets the ops of the other.
    pub fn link(&mut self, other: &mut TableCopy) {
        let one = self.me();
        let two = other.me();
        // Each side tells the other where its ops begin.
        let first = self.table.attach(two);
        let second = other.table.attach(one);
        self.table.on_attach(two, second);
        other.table.on_attach(one, first);
    }

    /// Writes a key, and appends the encoded op for the peers.
    pub fn write(&mut self, number: u64, salt: u64, out: &mut Vec<u8>) {
        let key = key(number);
        let value = value(number ^ salt << 48);
        let change = Change::Put { value: &value, expires: None, owner: None };
        let written = self.table.write(now(), &key, change).expect("a put is always written");
        let dot = written.dot;
        let timestamp = written.timestamp;
        let meta = written.meta;
        let entry = EntryRef { dot, timestamp, meta, expires: None, value: Some(&value) };
        let op = OpRef { key: &key, entry, replaces: written.replaces, after: &[], request: None };
        self.encoder.add(&op);
        out.extend_from_slice(&self.encoder.finish()[PACKET_HEAD..]);
    }

    /// Applies the ops of `from` in the same way as a link, and appends the acknowledgement.
    pub fn apply_ops(&mut self, from: Incarnation, ops: &[u8], out: &mut Vec<u8>) {
        decoded(ops, from, |records| {
            // As in a node's read task, the records of a whole batch are fetched first.
            self.reader.prefetch_keys(records.iter().map(|record| record.key));
            self.table.set_wall(now());
            for record in records {
                // Links in memory lose nothing, so there is never a gap.
                assert_eq!(self.table.apply_op(from, record), OpArrival::InOrder);
            }
        });
        // One acknowledgement for the whole batch.
        let seq = self.table.ack_for(from).expect("the two are linked");
        tombolo_wire::encode_message(out, &Message::Ack { table: TABLE, seq });
    }

    /// Applies acknowledgements of `from`.
    pub fn on_acks(&mut self, from: Incarnation, acks: &[u8]) {
        for frame in frames(acks) {
            match tombolo_wire::decode_frame(frame) {
                Ok(Frame::Message(Message::Ack { seq, .. })) => self.table.on_ack(from, seq),
                other => panic!("an acknowledgement was encoded: {other:?}"),
            }
        }
    }

    /// Tests if every peer has acknowledged all writes of this copy.
    pub fn is_acknowledged(&self) -> bool {
        self.table.acked_by_all() == self.table.last_written()
    }
}

/// Reads the clock. Like the node, callers do so once for each batch.
fn now() -> Millis {
    Millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

/// Splits bytes into frames.
fn frames(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let (frame, length) = tombolo_wire::split_frame(rest, MAX_FRAME).ok()??;
        rest = &rest[length..];
        Some(frame)
    })
}

/// Decodes frames of ops of `from`, and calls `see` with all their records.
pub fn decoded(ops: &[u8], from: Incarnation, see: impl FnOnce(&[OpRef<'_>])) {
    let parse = |frame| OpsFrame::parse(frame).ok().flatten().expect("ops were encoded");
    let parsed: Vec<OpsFrame<'_>> = frames(ops).map(parse).collect();
    let mut buffer = OpsBuffer::default();
    let decoded = tombolo_wire::decode_ops(&parsed, from, usize::MAX, &mut buffer);
    see(decoded.expect("the ops are valid").records());
}
