//! A table and its peers: their ops, and their copies of its writes.

use super::SharedTable;
use crate::mesh::link::Link;
use crate::model::receipt::Receipt;
use std::sync::Arc;
use tombolo_core::{Arrival, Incarnation, Message, OpRef};

impl SharedTable {
    /// Takes in a batch of the peer `from`. Readers see all of it or nothing.
    pub(crate) fn take_in_batch(&self, from: Incarnation, ops: &[OpRef<'_>]) -> Arrival {
        let mut machine = self.machine.lock();
        machine.table_mut().set_wall(self.now());
        machine.table_mut().take_in_batch(from, ops)
    }

    /// Applies ops of the peer `from` under one hold of the lock. `feed` supplies them in their
    /// order. Returns [`Arrival::InOrder`] only if every op followed the one before it.
    pub(crate) fn take_in<E>(
        &self,
        from: Incarnation,
        feed: impl FnOnce(&mut dyn FnMut(&OpRef<'_>)) -> Result<(), E>,
    ) -> Result<Arrival, E> {
        let mut machine = self.machine.lock();
        machine.table_mut().set_wall(self.now());
        let mut arrival = Arrival::InOrder;
        feed(&mut |op| {
            if op.entry.mark.outcome {
                self.declared.judging().yield_to_peer();
            }
            match machine.table_mut().take_in(from, op) {
                Arrival::InOrder => {}
                other => arrival = other,
            }
        })?;
        Ok(arrival)
    }

    /// Sends this node's ops to `link` from now on. An attachment goes first, and says where they
    /// start.
    pub(crate) fn attach(&self, link: &Arc<Link>) {
        let mut machine = self.machine.lock();
        link.send(&Message::Attach { table: self.id(), seq: machine.attach(link) });
    }

    /// Resumes the ops on a link whose queue had overflowed and has been written. Tells the peer
    /// where the ops continue, and repeats the last acknowledgement.
    pub(crate) fn resume(&self, link: &Arc<Link>) {
        let mut machine = self.machine.lock();
        if machine.table().is_attached(link.incarnation) {
            // The ops in between were dropped with the queue. The peer sees the gap, and asks for a
            // sync.
            let seq = machine.table().last_written();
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
        self.machine.lock().table().stable(receipt.origin) >= receipt.seq
    }

    /// Returns the names of the linked peers that are known to have a write.
    pub(crate) fn acked_by(&self, receipt: Receipt) -> Arc<[String]> {
        let machine = self.machine.lock();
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
        let machine = self.machine.lock();
        let table = machine.table();
        let peers = table.contacts().map(|(peer, _)| peer);
        let mut awaited = peers.filter(|peer| table.is_awaited(*peer));
        awaited.all(|peer| table.peer_has(peer, receipt.dot()))
    }

    /// Returns true if some linked peer has not acknowledged all writes of this node.
    pub(crate) fn is_ahead(&self) -> bool {
        let machine = self.machine.lock();
        let written = machine.table().last_written();
        machine.table().contacts().any(|(_, contact)| contact.acked() < written)
    }

    /// Returns the names of the linked peers, each with true if the peer is known to have a write.
    pub(crate) fn copies(&self, receipt: Receipt) -> Vec<(String, bool)> {
        let machine = self.machine.lock();
        let table = machine.table();
        let has = |link: &Arc<Link>| table.peer_has(link.incarnation, receipt.dot());
        machine.peers().links().iter().map(|link| (link.peer.name.clone(), has(link))).collect()
    }
}
