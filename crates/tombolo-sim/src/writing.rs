//! Makes local writes, sends their ops, and records them in the oracle.
//!
//! Every write goes through the production [`tombolo_data::Writer`], whether a client, a conflict
//! policy or garbage collection makes it. So `with_writer` is the one place at which the oracle
//! learns of new ops.

use crate::coverage::Situation;
use crate::invariant::{check_write, is_hidden};
use crate::network::{Channel, FrameClass};
use crate::oracle::{Cause, Op, ReplicaLog};
use crate::tables::{PlannedWrite, RecordedWrite, SentPacket, SimWriter};
use crate::world::World;
use std::collections::BTreeSet;
use std::rc::Rc;
use tombolo_core::{Dot, Incarnation, Millis, TableId, VersionVector};
use tombolo_data::time::{millis_at, moment};
use tombolo_data::{Aspect, Order, Subject};

/// Largest number of writes in a batch.
const MAX_BATCH_WRITES: usize = 4;

impl World {
    /// Calls `work` with the writer of a table, as a thread that has the table's lock. Returns the
    /// result of `work`, and the dots of each packet that was sent. `requester` is the expected
    /// owner of the new values, if that is not the writer itself.
    pub(crate) fn with_writer<R>(
        &mut self,
        process: usize,
        table: TableId,
        (cause, requester): (Cause, Option<Incarnation>),
        work: impl FnOnce(&mut SimWriter<'_>) -> R,
    ) -> Option<(R, Vec<Vec<Dot>>)> {
        self.refresh_time(process);
        let (result, packets) = self.procs[process].node.tables().write(table, work)?;
        let send = |sent: SentPacket| self.send_ops(process, sent, cause, requester);
        let dots: Vec<Vec<Dot>> = packets.into_iter().map(send).collect();
        Some((result, dots))
    }

    /// Calls `work` as a client of `process`, if the table is open there. Returns true if something
    /// was written.
    fn as_client(
        &mut self,
        process: usize,
        table: TableId,
        owner: Option<Incarnation>,
        work: impl FnOnce(&mut SimWriter<'_>),
    ) -> bool {
        if !self.procs[process].writable.contains(&table) {
            return false;
        }
        let done = self.with_writer(process, table, (Cause::Client, owner), work);
        let wrote = done.is_some_and(|((), packets)| !packets.is_empty());
        if wrote {
            self.cover_table(process, table);
        }
        wrote
    }

    /// Makes a plain write as a client of `process`. Returns true if something was written.
    pub fn write(&mut self, process: usize, wanted: &PlannedWrite) -> bool {
        self.as_client(process, wanted.table, None, |writer| wanted.put(writer))
    }

    /// Writes random keys of one table in a transaction, as a client of `process`.
    pub(crate) fn random_batch(&mut self, process: usize) -> bool {
        let mut wanted: Vec<PlannedWrite> =
            (0..MAX_BATCH_WRITES).map(|_| self.draw_write(process)).collect();
        let table = wanted[0].table;
        wanted.retain(|wanted| wanted.table == table);
        self.as_client(process, table, None, |writer| {
            let mut transaction = writer.begin();
            for PlannedWrite { key, value, expires, .. } in &wanted {
                let done = match value {
                    Some(value) => transaction.put(key, value, expires.map(moment)),
                    None => transaction.delete_stored(key).map(drop),
                };
                done.expect("the write is small");
            }
            // A real node would wait for a paused table, or forward the write to the leader.
            let _ = writer.commit(transaction.finish(), Order::Table);
        })
    }

    /// Gives the newest value of `key` another expiry, as a client of `process`. Returns false if
    /// the key has no value, or if the table accepts no writes.
    pub(crate) fn update_ttl(
        &mut self,
        process: usize,
        table: TableId,
        key: &[u8],
        expires: Option<Millis>,
    ) -> bool {
        self.refresh_time(process);
        // A sibling may expire between the process's time and that of its next transaction.
        let begun = self.procs[process].node.tables().write(table, |writer| writer.begin().now());
        let Some(now) = begun.map(|(now, _)| millis_at(now)) else { return false };
        let shown = self.procs[process].with_table(table, |t| t.visible(key, now).pop()).flatten();
        let Some(shown) = shown else { return false };
        let wrote = self.as_client(process, table, Some(shown.as_ref().owner()), |writer| {
            let mut transaction = writer.begin();
            transaction.set_expiry(key, expires.map(moment)).expect("the write is small");
            let _ = writer.commit(transaction.finish(), Order::Table);
        });
        if wrote {
            self.cover(Situation::TtlUpdated);
        }
        wrote
    }

    /// Deletes `key` as a node's own clean-up does, which must not undo concurrent writes. Returns
    /// true if something was written.
    pub(crate) fn retract(&mut self, process: usize, table: TableId, key: &[u8]) -> bool {
        self.as_client(process, table, None, |writer| {
            let mut transaction = writer.begin();
            transaction.protect(|_| false);
            transaction.delete_stored(key).expect("the write is small");
            let _ = writer.commit(transaction.finish(), Order::Table);
        })
    }

    /// In all open tables of `process`, deletes the TTL updates whose values a client has deleted
    /// concurrently (rule "Expiry and clocks").
    pub(crate) fn delete_overtaken(&mut self, process: usize) {
        for table in self.procs[process].writable.clone() {
            let tables = self.procs[process].node.tables();
            let done = tables.write(table, |writer| writer.delete_overtaken());
            for sent in done.into_iter().flat_map(|(_, packets)| packets) {
                self.cover(Situation::TtlUpdateDeleted);
                self.send_ops(process, sent, Cause::Overtaken, None);
            }
        }
    }

    /// Queues a packet of ops for every peer that carries the table, and records the ops. Returns
    /// their dots.
    pub(crate) fn send_ops(
        &mut self,
        process: usize,
        SentPacket { table, packet, ops, is_batch, leader_had }: SentPacket,
        cause: Cause,
        requester: Option<Incarnation>,
    ) -> Vec<Dot> {
        let dots: Vec<Dot> = ops.iter().map(|done| done.dot).collect();
        if is_batch && dots.len() > 1 {
            self.cover(Situation::Batch);
        }
        let mut linked = Vec::new();
        let mut receivers = Vec::new();
        for (_, peer) in self.fan_out_of(process, table) {
            let to = self.procs[peer].incarnation;
            if self.procs[process].with_table(table, |t| t.is_awaited(to)) == Some(true) {
                linked.extend(self.network.up(process, peer).map(|link| (peer, link)));
            }
            let is_sent = self.procs[process].with_table(table, |t| t.sends_to(to)) == Some(true);
            if is_sent && !self.is_suspended(process, peer) {
                receivers.push(peer);
                let channel = Channel { from: process, to: peer, class: FrameClass::Ops };
                self.network.push(channel, Rc::clone(&packet));
            }
        }
        if let Err(violation) = self.check_crossing(process, table, &receivers, &linked) {
            self.violation.get_or_insert(violation);
        }
        for done in ops {
            let ends = !is_batch || dots.last() == Some(&done.dot);
            let done = RecordedWrite { cause, requester, ..done };
            self.note_written(process, done, (ends, leader_had.clone()), linked.clone());
        }
        if self.config.database {
            self.note_reclaimed(process, &dots);
        }
        if self.config.database && cause != Cause::Client {
            self.note_freed(&dots);
        }
        if self.config.database && cause == Cause::Overtaken {
            self.note_overtaken(&dots);
        }
        dots
    }

    /// Records an op that was sent on the links `linked`.
    fn note_written(
        &mut self,
        process: usize,
        done: RecordedWrite,
        (ends_transaction, leader_had): (bool, Option<VersionVector>),
        linked: Vec<(usize, u64)>,
    ) {
        self.dirty.insert(process);
        self.counts.ops += 1;
        let me = self.procs[process].node_index;
        self.trace.record(self.now, &[me], || format!("writes {done:?}"));
        let replica_log: &mut ReplicaLog =
            self.procs[process].replica_logs.entry(done.table).or_default();
        replica_log.applied.insert(done.dot);
        // A process that knows no other node may drop a tombstone in the step that writes it, so
        // record the dot here.
        replica_log.live.insert(done.dot, done.value.is_some());
        replica_log.waiting.push((done.dot.seq, linked));
        let alone = replica_log.opened_alone && !replica_log.synced;
        let config_version = self.procs[process].node.tables().config_version(done.table);
        let op = Op {
            dot: done.dot,
            timestamp: done.timestamp,
            meta: done.meta,
            written_in: config_version.expect("the writer has the table"),
            cause: done.cause,
            owner: done.owner(),
            knew: self.knew(process, done.table, &done.key, done.dot),
            key: done.key,
            value: done.value,
            expires: done.expires,
            replaces: done.replaces,
            alone,
            unmet: BTreeSet::new(),
            ends_transaction,
            leader_had,
            acked_by: BTreeSet::new(),
        };
        // Check before adding the op to the log, because the op is compared with all other ops of
        // its key.
        if let Err(violation) = check_write(self, process, done.table, &op) {
            self.violation.get_or_insert(violation);
        }
        if self.config.leases {
            self.leases.note(&op);
        }
        let is_range_tombstone =
            self.config.database && Subject::of(&op.key).aspect == Aspect::RangeTombstone;
        let log = self.oracle.logs.entry(done.table).or_default();
        log.add(op);
        if is_range_tombstone {
            let me = &self.procs[process];
            let is_live =
                |dot| me.with_table(done.table, |t| t.origins().is_live(dot)) == Some(true);
            let was_live = |dot| me.replica_logs[&done.table].live.contains_key(&dot);
            log.note_range_tombstone(done.dot, |dot| {
                let is_earlier = dot.origin != done.dot.origin || dot.seq < done.dot.seq;
                is_earlier && (me.has(done.table, dot) || is_live(dot) || was_live(dot))
            });
            self.cover(Situation::RangeTombstoneWritten);
        }
    }

    /// Returns the versions of a key that a process has applied, without those that are merely
    /// hidden there.
    fn knew(&self, process: usize, table: TableId, key: &[u8], own: Dot) -> Vec<Dot> {
        let Some(log) = self.oracle.logs.get(&table) else { return Vec::new() };
        let known = log.newest_first(key).map(|op| op.dot);
        let known = known.filter(|dot| *dot != own && self.procs[process].has(table, *dot));
        known.filter(|dot| !is_hidden(&self.procs[process], table, key, *dot)).collect()
    }
}
