//! A table and its peers: their ops, and their copies of its writes.

use super::RawTable;
use crate::mesh::link::Link;
use crate::model::receipt::Receipt;
use std::sync::Arc;
use tombolo_core::{Arrival, Incarnation, Message, OpRef};
use tombolo_wire::DecodeError;

impl RawTable {
    /// Takes in the `ops` of a batch that came in `frame` from the peer `from`, and passes it on if
    /// that is due. Readers see all of it or nothing.
    pub(crate) fn take_in_batch(
        &self,
        (origin, from): (Incarnation, Incarnation),
        ops: &[OpRef<'_>],
        frame: &[u8],
    ) -> Arrival {
        let mut machine = self.state.machine.lock();
        self.set_clock(machine.table_mut());
        let (arrival, is_passed) = machine.take_in(from, ops, true);
        if is_passed {
            machine.pass_on((origin, from), &[frame]);
            self.mesh().schedule_flush();
        }
        arrival
    }

    /// Does the same for frames of single ops, under one hold of the lock. Returns
    /// [`Arrival::InOrder`] only if every op followed the one before it.
    pub(crate) fn take_in(
        &self,
        (origin, from): (Incarnation, Incarnation),
        frames: &[&[u8]],
    ) -> Result<Arrival, DecodeError> {
        let mut machine = self.state.machine.lock();
        self.set_clock(machine.table_mut());
        let mut worst = Arrival::InOrder;
        let mut passed = Vec::new();
        let mut replaces = Vec::new();
        for frame in frames {
            let (_, op) = tombolo_wire::decode_op(frame, origin, &mut replaces)?;
            if op.entry.mark.outcome {
                self.state.declared.judging().yield_to_peer();
            }
            let (arrival, is_passed) = machine.take_in(from, std::slice::from_ref(&op), false);
            passed.extend(is_passed.then_some(*frame));
            if arrival != Arrival::InOrder {
                worst = arrival;
            }
        }
        if !passed.is_empty() {
            machine.pass_on((origin, from), &passed);
            self.mesh().schedule_flush();
        }
        Ok(worst)
    }

    /// Sends this node's ops to `link` from now on. An attachment goes first, and says where they
    /// start.
    pub(crate) fn attach(&self, link: &Arc<Link>) {
        let mut machine = self.state.machine.lock();
        link.send(&Message::Attach { table: self.id(), seq: machine.attach(link) });
    }

    /// Resumes the ops on a link whose queue has dropped some of them. Tells the peer where the ops
    /// continue, and repeats the last acknowledgement.
    pub(crate) fn resume(&self, link: &Arc<Link>) {
        let mut machine = self.state.machine.lock();
        if machine.table().is_attached(link.incarnation) {
            // The ops in between were dropped with the queue. The peer sees the gap, and asks for a
            // sync.
            let seq = machine.table_mut().resume();
            link.send(&Message::Attach { table: self.id(), seq });
            if let Some(seq) = machine.table_mut().ack_for(link.incarnation) {
                link.send(&Message::Ack { table: self.id(), seq });
            }
        }
    }

    /// Takes in the acknowledgement by `peer` of this node's ops up to `seq`.
    pub(crate) fn on_ack(&self, peer: Incarnation, seq: u64) {
        self.with(|table| table.on_ack(peer, seq));
    }

    /// Returns true if every member is known to have a write (rule 6).
    pub(crate) fn is_stable(&self, receipt: Receipt) -> bool {
        self.state.machine.lock().table().stable(receipt.origin) >= receipt.seq
    }

    /// Returns the names of the linked peers that are known to have a write.
    pub(crate) fn acked_by(&self, receipt: Receipt) -> Arc<[String]> {
        let machine = self.state.machine.lock();
        let table = machine.table();
        if table.contacts().all(|(peer, _)| table.peer_has(peer, receipt.dot())) {
            return machine.peers().names();
        }
        // `copies` takes the same lock.
        drop(machine);
        let copies = self.copies(receipt).into_iter();
        copies.filter(|(_, has)| *has).map(|(name, _)| name).collect()
    }

    /// Returns true if every linked peer that writers wait for is known to have a write.
    pub(crate) fn all_have(&self, receipt: Receipt) -> bool {
        let machine = self.state.machine.lock();
        let table = machine.table();
        let peers = table.contacts().map(|(peer, _)| peer);
        let mut awaited = peers.filter(|peer| table.is_awaited(*peer));
        awaited.all(|peer| table.peer_has(peer, receipt.dot()))
    }

    /// Returns true if some linked peer has not acknowledged all writes of this node.
    pub(crate) fn is_ahead(&self) -> bool {
        let machine = self.state.machine.lock();
        let written = machine.table().last_written();
        machine.table().contacts().any(|(_, contact)| contact.acked() < written)
    }

    /// Returns the names of the linked peers, each with true if the peer is known to have a write.
    pub(crate) fn copies(&self, receipt: Receipt) -> Vec<(String, bool)> {
        let machine = self.state.machine.lock();
        let table = machine.table();
        let has = |link: &Arc<Link>| table.peer_has(link.incarnation, receipt.dot());
        machine.peers().links().iter().map(|link| (link.peer.name.clone(), has(link))).collect()
    }
}
