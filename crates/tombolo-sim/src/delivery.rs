//! Delivers frames, and drives the steps of syncs, ticks and garbage collection.
//!
//! Production code does these things in loops on several threads. Here each is a function that does
//! one small step, so that the schedule can put a write or a fault between any two. For example,
//! node A sends one key of a sync response, a client deletes that key, and A then sends the next
//! key.
//!
//! Frames are really encoded and decoded, so the wire format is tested too.

use crate::coverage::Situation;
use crate::driver::table_to_block;
use crate::fault::Fault;
use crate::invariant::{blocked_merge, check_idle_tick, sync_memory};
use crate::network::{Channel, FrameClass};
use crate::oracle::Cause;
use crate::process::Process;
use crate::tables::PlannedWrite;
use crate::world::World;
use std::rc::Rc;
use tombolo_core::{
    Dot, Event, Incarnation, LinkSample, Message, OpArrival, OpRef, ResponseProgress, TableHost,
    TableId,
};
use tombolo_wire::{Frame, OpsBuffer, OpsEncoder, decode_frame, decode_ops, frames, split_packet};

/// Effect of one delivered frame.
enum Delivered {
    Op(TableId),
    Message,
}

impl World {
    /// Delivers the next frame of a channel. If it has ops, up to `limit` consecutive frames of ops
    /// are delivered, followed by one acknowledgement.
    pub fn deliver(&mut self, channel: Channel, limit: usize) {
        let mut acks: Vec<TableId> = Vec::new();
        for _ in 0..limit {
            let Some(bytes) = self.take(channel) else { break };
            if self.config.flipped_bits && !self.in_end_phase && self.rng.chance(1) {
                self.flip_a_bit(channel, &bytes);
                break;
            }
            self.set_unresponsive(channel.to, channel.from, false);
            let blocked = blocked_merge::before(self, channel.to, channel.from);
            let memory = sync_memory::before(self, channel.to);
            let to = &mut self.procs[channel.to];
            to.used_before_frame = to.node.tables().memory().map_or(0, |memory| memory.used);
            let delivered = self.arrive(channel, &bytes);
            let checked = blocked_merge::after(self, channel.to, channel.from, &blocked);
            let checked =
                checked.and_then(|()| sync_memory::after(self, channel.to, channel.from, memory));
            if let Err(violation) = checked {
                self.violation.get_or_insert(violation);
            }
            match delivered {
                Delivered::Op(table) if !acks.contains(&table) => acks.push(table),
                Delivered::Op(_) => {}
                // Only consecutive ops are applied together, as by a read task in production.
                Delivered::Message => break,
            }
        }
        let from = self.procs[channel.from].incarnation;
        // One cumulative acknowledgement for each table, however many ops came.
        for table in acks {
            self.acknowledge(channel.to, table, from);
        }
    }

    /// Tells `process` that `peer` has become unresponsive, or responds again. Does nothing if the
    /// state is unchanged.
    pub(crate) fn set_unresponsive(&mut self, process: usize, peer: usize, is_unresponsive: bool) {
        let Some(link) = self.network.link_mut(process, peer) else { return };
        let side = link.side(process);
        if std::mem::replace(&mut link.skips[side], is_unresponsive) != is_unresponsive {
            let probe_age = if is_unresponsive { u64::MAX } else { 0 };
            let sample = LinkSample { probe_age, ..LinkSample::default() };
            self.event(process, Event::LinksSampled(vec![(self.procs[peer].incarnation, sample)]));
        }
    }

    fn take(&mut self, channel: Channel) -> Option<Rc<[u8]>> {
        if self.network.waits_for_message(channel) {
            return None;
        }
        self.network.up(channel.to, channel.from)?;
        let packet = self.network.queue_mut(channel)?.packets.pop_front()?;
        if self.network.overtaken(channel.to, packet.order) {
            self.counts.faults.count(Fault::Reorder);
        }
        self.counts.frames += 1;
        self.dirty.insert(channel.to);
        Some(packet.bytes)
    }

    /// Flips a bit of a packet in transit. The receiver detects the corruption, and closes the
    /// link.
    fn flip_a_bit(&mut self, channel: Channel, bytes: &[u8]) {
        let mut flipped = bytes.to_vec();
        let bit = self.rng.below(8 * bytes.len());
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(split_packet(&flipped).is_err(), "a flipped bit was not found");
        self.fault(
            Fault::FlippedBit,
            &[self.procs[channel.to].node_index, self.procs[channel.from].node_index],
        );
        // A sync over the next link recovers the lost ops.
        self.close_end(channel.to, channel.from);
    }

    fn arrive(&mut self, channel: Channel, bytes: &[u8]) -> Delivered {
        let from = self.procs[channel.from].incarnation;
        let (packet, used) = split_packet(bytes).expect("a valid packet").expect("all its bytes");
        assert_eq!(used, bytes.len(), "one packet at a time");
        let mut found = Vec::new();
        frames(packet, |frame| found.push(frame)).expect("frames of ours");
        let [body] = found[..] else { panic!("one frame a packet") };
        match decode_frame(body).expect("a frame of ours") {
            Frame::Ops(ops) => {
                let mut buffer = OpsBuffer::default();
                let decoded = decode_ops(&[ops], from, usize::MAX, &mut buffer);
                for records in decoded.expect("ops of ours").transactions() {
                    self.arrive_ops(channel, ops.table(), records);
                }
                Delivered::Op(ops.table())
            }
            Frame::Message(message) => {
                let involved =
                    [self.procs[channel.to].node_index, self.procs[channel.from].node_index];
                self.trace.record(self.now, &involved, || format!("gets {message:?}"));
                if matches!(message, Message::Sync { .. }) {
                    self.clients.synced_at.insert(channel.to, self.clients.history.len());
                }
                let blocked = table_to_block(&message);
                self.event(channel.to, Event::Received { from, message });
                blocked
                    .into_iter()
                    .for_each(|table| self.detach_if_blocked(channel.to, table, channel.from));
                Delivered::Message
            }
            // The connection layer handles these frames itself. The core never sees them.
            Frame::Ping { .. }
            | Frame::Pong { .. }
            | Frame::Busy
            | Frame::Releases(_)
            | Frame::Memory { .. }
            | Frame::Functions(_)
            | Frame::Strict(_)
            | Frame::SyncProcessed { .. }
            | Frame::KeyUsage { .. }
            | Frame::DumpRequest(_)
            | Frame::DumpPart(_)
            | Frame::Published { .. }
            | Frame::Subscribers(_) => Delivered::Message,
        }
    }

    /// Relays a transaction to the `children` of its receiver in the leader's tree.
    fn pass_on(
        &mut self,
        channel: Channel,
        children: &[Incarnation],
        table: TableId,
        ops: &[OpRef<'_>],
    ) {
        for child in children {
            let onward = Channel { from: channel.to, to: self.by_incarnation[child], ..channel };
            if !self.is_suspended(onward.from, onward.to) {
                let mut relayed = OpsEncoder::relaying(table);
                ops.iter().for_each(|op| relayed.add(op));
                relayed.end_commit(true);
                self.network.push(onward, relayed.finish().into());
            }
        }
    }

    /// Applies the records of one transaction.
    fn arrive_ops(&mut self, channel: Channel, table: TableId, ops: &[OpRef<'_>]) {
        let from = self.procs[channel.from].incarnation;
        let involved = [self.procs[channel.to].node_index, self.procs[channel.from].node_index];
        self.trace.record(self.now, &involved, || format!("gets {ops:?}"));
        // Tables use the last time that was set, so set the time before each arrival.
        self.refresh_time(channel.to);
        let origin = ops[0].entry.dot.origin;
        let taken = self.procs[channel.to].node.tables().write(table, |writer| {
            let attached = writer.table.is_attached(from);
            let arrival = match ops {
                [op] => writer.table.apply_op(from, op),
                ops => writer.table.apply_batch(from, ops),
            };
            (attached, arrival, writer.table.relays(origin, from, arrival).to_vec())
        });
        let Some(((attached, arrival, children), _)) = taken else { return };
        if !children.is_empty()
            && self.are_in_different_sites(channel.to, self.by_incarnation[&origin])
        {
            self.cover(Situation::RemoteOpRelayed);
        }
        self.pass_on(channel, &children, table, ops);
        if arrival == OpArrival::Paused {
            self.cover(Situation::OpAtPausedTable);
        } else if attached {
            let replica_log = self.procs[channel.to].replica_logs.entry(table).or_default();
            replica_log.early.extend(ops.iter().map(|op| (from, op.entry.dot)));
            self.note_applied(channel.to);
        }
        // After a gap, the node requests a sync from the peer (rule "Applying ops").
        if arrival == OpArrival::Gap {
            self.event(channel.to, Event::Gap { from, table });
        }
    }

    /// Updates the oracle for ops that had arrived early and no longer wait. Each was either
    /// applied, or dropped with its link.
    pub(crate) fn note_applied(&mut self, process: usize) {
        let Process { node, replica_logs, .. } = &mut self.procs[process];
        let mut waits = false;
        for (id, replica_log) in
            replica_logs.iter_mut().filter(|(_, replica_log)| !replica_log.early.is_empty())
        {
            node.tables().with_table(*id, |t| {
                let waiting: Vec<_> = t.waiting_ops().collect();
                let over = replica_log.early.extract_if(.., |op| !waiting.contains(op));
                let applied = over.filter(|(from, _)| t.is_attached(*from));
                replica_log.applied.extend(applied.map(|(_, dot)| dot));
                waits |= !waiting.is_empty();
            });
        }
        if waits {
            self.cover(Situation::OpWaits);
        }
    }

    fn acknowledge(&mut self, process: usize, table: TableId, to: Incarnation) {
        let seq = self.procs[process].with_table(table, |t| t.ack_for(to)).flatten();
        if let Some(seq) = seq {
            self.send(process, to, &Message::Ack { table, seq });
        }
    }

    /// Makes `process` take one step of its sync responses to `to`.
    pub fn respond_step(&mut self, process: usize, to: usize) {
        let incarnation = self.procs[to].incarnation;
        // One step at a time, so that writes and faults can come between the steps.
        let progress = self.procs[process].node.respond_step(incarnation);
        if let ResponseProgress::Send(message) = progress {
            self.send(process, incarnation, &message);
        }
        self.dirty.insert(process);
    }

    /// Sends a timer tick to a node. `between` is a client's write, with the number of the node's
    /// steps after which it runs. This simulates another thread that gets the table's lock during
    /// the tick.
    pub fn tick(&mut self, process: usize, between: Option<(usize, PlannedWrite)>) {
        self.refresh_time(process);
        let monotonic = self.monotonic();
        let between = between.filter(|(_, w)| self.procs[process].writable.contains(&w.table));
        // Check idle tables only at some ticks: the check wakes them, so they would hardly ever be
        // idle. Skip it with an interleaved write, which legitimately wakes its table.
        let checks = between.is_none() && self.now.is_multiple_of(4);
        let idle = if checks { self.procs[process].node.wake_sleeping() } else { Vec::new() };
        if let Some((steps, wanted)) = between {
            self.procs[process].node.tables().plan(steps, wanted);
        }
        // A forgotten node is detected by a drop in the number of awaited nodes.
        let awaited = self.procs[process].node.nodes().awaited().len();
        let wall = self.wall(process);
        let effects = self.procs[process].node.handle(monotonic, Event::Tick { wall });
        if let Err(violation) = check_idle_tick(self.procs[process].node_index, &idle, &effects) {
            self.violation.get_or_insert(violation);
        }
        if self.procs[process].node.nodes().awaited().len() < awaited {
            self.fault(Fault::NodeForgotten, &[self.procs[process].node_index]);
        }
        for sent in self.procs[process].node.tables().take_done() {
            self.fault(Fault::WriteDuringTick, &[self.procs[process].node_index]);
            self.send_ops(process, sent, Cause::Client, None);
        }
        self.carry_out(process, effects);
    }

    /// Runs one step of a sync's final phase. Returns false if no sync is in that phase.
    pub fn finish(&mut self, process: usize) -> bool {
        self.refresh_time(process);
        let now = self.monotonic();
        let effects = self.procs[process].node.finish_sync_step(now);
        let worked = effects.is_some();
        self.carry_out(process, effects.unwrap_or_default());
        worked
    }

    /// Runs up to `steps` steps of garbage collection on each table. `usize::MAX` finishes the
    /// work.
    pub fn collect_garbage(&mut self, process: usize, steps: usize) {
        let now = self.monotonic();
        let time = self.refresh_time(process);
        let node = &self.procs[process].node;
        let tables = node.tables();
        let may_sweep = node.may_sweep(now);
        for id in tables.ids() {
            let step = || tables.with_table(id, |table| table.gc(now, time, may_sweep));
            (0..steps).take_while(|_| step() == Some(true)).for_each(drop);
        }
        if self.config.database {
            self.collect_database_garbage(process, steps);
        }
        if self.config.leases {
            self.free_ended_leases(process, steps);
        }
        self.dirty.insert(process);
    }

    /// Makes the queue from `process` to the slow `peer` overflow. Ops that the network has not
    /// taken yet are dropped, except the first `kept`. No more ops are sent until the queue is
    /// empty.
    pub fn overflow(&mut self, process: usize, peer: usize, kept: usize) {
        let channel = Channel { from: process, to: peer, class: FrameClass::Ops };
        let Some(queue) = self.network.queue_mut(channel) else { return };
        queue.packets.truncate(kept);
        if let Some(link) = self.network.link_mut(process, peer) {
            let side = link.side(process);
            link.suspended[side] = true;
        }
        self.fault(
            Fault::QueueOverflow,
            &[self.procs[process].node_index, self.procs[peer].node_index],
        );
    }

    /// Returns the links whose queue has overflowed and is empty again, from sender to receiver.
    pub fn drained(&self) -> Vec<(usize, usize)> {
        let mut drained = Vec::new();
        for link in self.network.links() {
            for side in 0..2 {
                let queues = &link.queues[side];
                let is_empty = |class: FrameClass| queues[class as usize].packets.is_empty();
                let empty = is_empty(FrameClass::Messages) && is_empty(FrameClass::Ops);
                if link.up[side] && link.suspended[side] && empty {
                    drained.push((link.ends[side], link.ends[1 - side]));
                }
            }
        }
        drained
    }

    /// Sends ops to `peer` again, beginning with the next write. A sync brings the dropped ones.
    pub fn resume(&mut self, process: usize, peer: usize) {
        if let Some(link) = self.network.link_mut(process, peer) {
            let side = link.side(process);
            link.suspended[side] = false;
        }
        let to = self.procs[peer].incarnation;
        let attached = self.procs[process].fan_out.iter().filter(|(_, at)| *at == peer);
        let tables: Vec<TableId> = attached.map(|(table, _)| *table).collect();
        for table in tables.iter().copied() {
            // `Attach` announces where the ops resume, so that the peer notices the gap
            // (rule "Slow peers").
            let seq = self.procs[process].with_table(table, |t| t.resume()).unwrap_or(0);
            self.send(process, to, &Message::Attach { table, seq });
            self.acknowledge(process, table, to);
        }
        for table in tables {
            // Writers stop waiting for a merging peer whose queue has overflowed
            // (rule "Requests to the leader").
            let me = &mut self.procs[process];
            if me.node.is_merging_with(table, to)
                && let Some(replica_log) = me.replica_logs.get_mut(&table)
            {
                for (_, links) in &mut replica_log.waiting {
                    links.retain(|(awaited, _)| *awaited != peer);
                }
            }
            self.event(process, Event::Resumed { peer: to, table });
        }
    }

    /// Tests if a process has applied an op, even if its value was replaced since.
    pub fn knows(&self, process: usize, table: TableId, dot: Dot) -> bool {
        self.procs[process].has(table, dot)
    }
}
