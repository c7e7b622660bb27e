//! Feeds arbitrary messages and ops from a linked peer to a node with an open table.
//!
//! The input is a sequence of frames, each after its length. The node must not panic, and its own
//! writes must still work afterwards.
#![no_main]

#[allow(dead_code, reason = "tests use the rest")]
#[path = "../../crates/tombolo-core/tests/rules/memory.rs"]
mod memory;

use libfuzzer_sys::fuzz_target;
use memory::{Memory, NOW, me, peer};
use tombolo_core::{
    Change, ConfigHistory, Effect, Event, JoinState, Message, Millis, Node, Policy, Request,
    ResponseProgress, Settings, TableConfig, TableHost, TableId,
};
use tombolo_wire::{Frame, OpsBuffer, decode_frame, decode_ops};

const TABLE: &str = "t";
/// Frames that begin with the table that they are about.
const ABOUT_A_TABLE: [u8; 8] = [1, 3, 4, 5, 6, 11, 13, 24];

// The first byte chooses the policy. Before each frame, the input has its length.
fuzz_target!(|input: &[u8]| {
    let Some((policy, mut rest)) = input.split_first() else { return };
    let mut target = TargetNode::new(*policy);
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes(*length)).min(after.len());
        let (frame, after) = after.split_at(length);
        target.apply_frame(frame.to_vec());
        target.run_background_work();
        rest = after;
    }
    target.check_own_write();
});

/// A node that shares a table with the simulated peer.
struct TargetNode {
    node: Node<Memory>,
    table: TableId,
    now: Millis,
}

impl TargetNode {
    fn new(policy: u8) -> TargetNode {
        let policy = match policy % 4 {
            0 => Policy::LastWriterWins,
            1 => Policy::Newest,
            2 => Policy::MergeOnly,
            _ => Policy::LargerSideWins,
        };
        let config = TableConfig { policy, ..TableConfig::default() };
        let node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
        let mut target = TargetNode { node, table: TableId::of(TABLE), now: NOW };
        target.handle(Event::Discovered { addresses: Vec::new(), complete: true });
        let (_, effects) = target.node.create(NOW, TABLE, config.clone()).unwrap();
        target.carry_out(effects);
        target.write(b"a");
        target.write(b"b");
        target.handle(Event::Linked { peer: peer(), site: String::new(), nodes: Vec::new() });
        let history = ConfigHistory::default();
        target.receive(Message::TableConfig { name: TABLE.into(), config, history });
        target.receive(Message::Join(JoinState::Joined));
        target.receive(Message::Attach { table: target.table, seq: 0 });
        target
    }

    fn handle(&mut self, event: Event) {
        let effects = self.node.handle(self.now, event);
        self.carry_out(effects);
    }

    fn receive(&mut self, message: Message) {
        self.handle(Event::Received { from: peer().incarnation(), message });
    }

    fn apply_frame(&mut self, mut frame: Vec<u8>) {
        let at = match frame.first() {
            Some(kind) if ABOUT_A_TABLE.contains(kind) => 1,
            _ => frame.len(),
        };
        // Random bytes never find the hash that is a table's id. So 0 stands for it.
        if let Some(id @ [0, 0, 0, 0, 0, 0, 0, 0]) = frame.get_mut(at..at + 8) {
            id.copy_from_slice(&self.table.0.to_le_bytes());
        }
        let from = peer().incarnation();
        let tables = self.node.tables();
        let knows = |id| tables.tables.borrow().contains_key(&id);
        match decode_frame(&frame) {
            // A node ignores writes that claim to be its own.
            Ok(Frame::Ops(ops)) if ops.relayed_for() == Some(me().incarnation()) => {}
            Ok(Frame::Ops(ops)) if knows(ops.table()) => {
                let mut buffer = OpsBuffer::default();
                let Ok(decoded) = decode_ops(&[ops], from, usize::MAX, &mut buffer) else { return };
                for records in decoded.transactions() {
                    tables.with(ops.table(), |table| match records {
                        [record] => table.apply_op(from, record),
                        _ => table.apply_batch(from, records),
                    });
                }
            }
            Ok(Frame::Message(message)) => self.receive(message),
            _ => {}
        }
    }

    /// Does what the driver does between two messages.
    fn run_background_work(&mut self) {
        self.now = self.now.plus(100);
        self.handle(Event::Tick { wall: self.now });
        while self.node.respond_step(peer().incarnation()) != ResponseProgress::Idle {}
        while let Some(effects) = self.node.finish_sync_step(self.now) {
            self.carry_out(effects);
        }
        let may_sweep = self.node.may_sweep(self.now);
        for table in self.node.tables().tables.borrow_mut().values_mut() {
            while table.gc(self.now, self.now, may_sweep) {}
        }
    }

    /// Carries out the effects that change tables, as the driver does.
    fn carry_out(&self, effects: Vec<Effect>) {
        let tables = self.node.tables();
        for effect in effects {
            match effect {
                Effect::Attach { table, to } => {
                    tables.with(table, |table| table.attach(to));
                }
                Effect::Adopt { table, config, history } => {
                    tables.with(table, |table| table.adopt(&config, history));
                }
                Effect::Override { table, exclusive } => tables.with(table, |table| {
                    for found in exclusive {
                        table.override_writes(self.now, &found.key, &found.writes);
                    }
                }),
                Effect::Serve { table, request, .. } => self.serve(table, &request),
                _ => {}
            }
        }
    }

    fn serve(&self, table: TableId, request: &Request) {
        self.node.tables().with(table, |table| {
            if table.early_result(request).is_some() {
                return;
            }
            let put = Change::Put { value: b"", expires: None, owner: Some(request.id.origin) };
            let written = table.write(self.now, &request.call, put).map(|written| written.dot);
            table.note_executed(written.expect("a put writes"), request, request.call.clone());
        });
    }

    fn write(&self, key: &[u8]) {
        let put = Change::Put { value: key, expires: None, owner: None };
        self.node.tables().with(self.table, |table| {
            table.write(self.now, key, put).expect("a value is always written");
        });
    }

    /// Checks that the node's own writes still count, if it still has its table.
    fn check_own_write(&self) {
        let tables = self.node.tables();
        if !tables.tables.borrow().contains_key(&self.table) {
            return;
        }
        self.write(b"own");
        tables.with(self.table, |table| {
            let shown = table.visible(b"own", self.now).pop();
            assert_eq!(shown.and_then(|entry| entry.value).as_deref(), Some(&b"own"[..]));
        });
    }
}
