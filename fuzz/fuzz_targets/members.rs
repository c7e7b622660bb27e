//! Messages and ops of a linked member, as a node and its open table take them in.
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
    let mut victim = Victim::new(*policy);
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes(*length)).min(after.len());
        let (frame, after) = after.split_at(length);
        victim.take_in(frame.to_vec());
        victim.go_on();
        rest = after;
    }
    victim.is_sound();
});

/// A node that shares a table with the member.
struct Victim {
    node: Node<Memory>,
    table: TableId,
    now: Millis,
}

impl Victim {
    fn new(policy: u8) -> Victim {
        let policy = match policy % 4 {
            0 => Policy::LastWriterWins,
            1 => Policy::Newest,
            2 => Policy::MergeOnly,
            _ => Policy::LargerSideWins,
        };
        let declaration = TableConfig { policy, ..TableConfig::default() };
        let node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
        let mut victim = Victim { node, table: TableId::of(TABLE), now: NOW };
        victim.handle(Event::Discovered { addresses: Vec::new(), complete: true });
        let (_, effects) = victim.node.create(NOW, TABLE, declaration.clone()).unwrap();
        victim.carry_out(effects);
        victim.write(b"a");
        victim.write(b"b");
        victim.handle(Event::Linked { peer: peer(), site: String::new(), nodes: Vec::new() });
        let epochs = ConfigHistory::default();
        victim.hear(Message::Declare { name: TABLE.into(), config: declaration, history: epochs });
        victim.hear(Message::Join(JoinState::Joined));
        victim.hear(Message::Attach { table: victim.table, seq: 0 });
        victim
    }

    fn handle(&mut self, event: Event) {
        let effects = self.node.handle(self.now, event);
        self.carry_out(effects);
    }

    fn hear(&mut self, message: Message) {
        self.handle(Event::Received { from: peer().incarnation(), message });
    }

    fn take_in(&mut self, mut frame: Vec<u8>) {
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
            Ok(Frame::Message(message)) => self.hear(message),
            _ => {}
        }
    }

    /// Does what the driver does between two messages.
    fn go_on(&mut self) {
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
                Effect::Adopt { table, config: declaration, history: epochs } => {
                    tables.with(table, |table| table.adopt(&declaration, epochs));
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
    fn is_sound(&self) {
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
