//! A table and its peers: their ops, and their copies of its writes.

use super::RawTable;
use super::parts::machine::Machine;
use crate::mesh::link::Link;
use crate::model::receipt::Receipt;
use std::sync::Arc;
use tombolo_core::{Arrival, Incarnation, Message, OpRef};

impl RawTable {
    /// Number of a peer's records that are applied under one hold of the lock. Only a single
    /// transaction may have more.
    pub(crate) const RECORDS_PER_HOLD: usize = 64;

    /// Applies `transactions` of `origin` that the peer `from` has sent, and passes them on if that
    /// is due. Readers see all of a transaction or nothing. Returns [`Arrival::InOrder`] only if
    /// every transaction followed the one before it.
    ///
    /// All of that happens under one hold of the lock, so the caller passes at most
    /// [`Self::RECORDS_PER_HOLD`] records, or one transaction.
    pub(crate) fn take_in(
        &self,
        (origin, from): (Incarnation, Incarnation),
        transactions: &[&[OpRef<'_>]],
    ) -> Arrival {
        // Load the records into the CPU cache first, all at once and without the lock. This makes
        // the time under the lock a third shorter. More records would displace each other.
        let records = transactions.iter().copied().flatten();
        self.records().touch(records.take(Self::RECORDS_PER_HOLD).map(|record| record.key));
        let mut writes = 0;
        let mut bytes = 0;
        for record in transactions.iter().filter(|records| records.len() > 1).copied().flatten() {
            writes += 1;
            bytes += record.key.len() + record.entry.value.map_or(0, <[u8]>::len);
        }
        self.hold(writes, bytes, || {
            // Within the hold, or the node machine would wait for these steps with its lock held.
            if writes > 0 && !self.records().collections().is_empty() {
                let make_room = |done: usize| {
                    self.peek(|table| {
                        table.make_room_for_ops(from, Self::RECORDS_PER_HOLD.min(writes - done))
                    })
                };
                _ = (0..writes).step_by(Self::RECORDS_PER_HOLD).all(make_room);
            }
            self.lock_and_apply((origin, from), transactions)
        })
    }

    fn lock_and_apply(
        &self,
        (origin, from): (Incarnation, Incarnation),
        transactions: &[&[OpRef<'_>]],
    ) -> Arrival {
        let mut machine = self.state.machine.lock();
        self.set_clock(machine.table_mut());
        let mut worst = Arrival::InOrder;
        let mut passed = Vec::new();
        for records in transactions {
            // The resolution of a conflict is a commit of its own.
            if records[0].entry.mark.outcome {
                self.state.declared.judging().yield_to_peer();
            }
            let (arrival, is_passed) = machine.take_in((origin, from), records);
            passed.extend(is_passed.then_some(*records));
            if arrival != Arrival::InOrder {
                worst = arrival;
            }
        }
        if !passed.is_empty() {
            machine.pass_on((origin, from), &passed);
            self.mesh().schedule_flush();
        }
        worst
    }

    /// Sends this node's ops to `link` from now on. An attachment goes first, and says where they
    /// start.
    pub(crate) fn attach(&self, link: &Arc<Link>) {
        let mut machine = self.state.machine.lock();
        link.send(&Message::Attach { table: self.id(), seq: machine.attach(link) });
        self.acks().forget_confirmed();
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

    /// Does [`RawTable::acked_by`] for a write whose wait has just ended. Of the writers that one
    /// acknowledgement has released, only the first takes the table's lock.
    #[inline]
    pub(super) fn just_acked_by(&self, receipt: Receipt) -> Arc<[String]> {
        if receipt.origin != self.me() {
            return self.acked_by(receipt);
        }
        let acks = self.acks();
        if let Some(names) = acks.confirmed_by(receipt.seq) {
            return names;
        }
        let last = self.receipt(acks.acked());
        if last.seq > receipt.seq {
            let machine = self.state.machine.lock();
            if let Some(names) = all_peers_if_they_have(&machine, last) {
                acks.confirm(last.seq, Arc::clone(&names));
                return names;
            }
        }
        self.acked_by(receipt)
    }

    /// Returns the names of the linked peers that are known to have a write.
    pub(crate) fn acked_by(&self, receipt: Receipt) -> Arc<[String]> {
        if let Some(names) = all_peers_if_they_have(&self.state.machine.lock(), receipt) {
            return names;
        }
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

/// Returns the names of all linked peers, if each is known to have a write.
fn all_peers_if_they_have(machine: &Machine, receipt: Receipt) -> Option<Arc<[String]>> {
    let table = machine.table();
    let all_have = table.contacts().all(|(peer, _)| table.peer_has(peer, receipt.dot()));
    all_have.then(|| machine.peers().names())
}
