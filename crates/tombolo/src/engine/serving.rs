//! Execution of atomic operations for other nodes, and the replies to them (rule 12).

use crate::engine::Engine;
use crate::model::receipt::{Ack, AckTimeout, Receipt};
use crate::shared::SharedTable;
use crate::shared::acknowledged::acknowledged;
use crate::shared::unanswered::Carried;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{
    AtomicMessage, Done, Event, Incarnation, Message, Reply, Request, RequestId, Served, TableId,
};

impl Engine {
    /// Answers a request once enough nodes have acknowledged its write.
    pub(super) fn answer_served(
        self: &Arc<Self>,
        table: &Arc<SharedTable>,
        asker: Incarnation,
        request: &Request,
        served: Served,
    ) {
        let Request { id, attempt, copies, patience, .. } = *request;
        let (receipt, told, lost) = match served {
            Served::Reply(reply) => return self.reply(table.id, asker, (id, attempt), reply),
            Served::Stale => return,
            Served::Done { dot, told, lost } => {
                let fragment = table.fragment;
                (Receipt { origin: dot.origin, fragment, seq: dot.seq }, told, lost)
            }
        };
        // An earlier attempt of the same request is being answered already. Its reply serves the
        // caller too.
        if !self.serving.lock().insert(id) {
            return;
        }
        self.mesh.schedule_flush();
        let until = Instant::now() + Duration::from_millis(patience.into());
        let carried = Carried { asker, id, attempt, receipt, told, lost, until };
        if copies.is_some_and(|copies| copies <= 1) {
            return self.answer(table, &carried, self.besides(id.origin, &[]), &[]);
        }
        let engine = Arc::clone(self);
        let table = Arc::clone(table);
        // Requests that wait for every peer share one task, because one acknowledgement covers
        // many. All others get a task of their own.
        let wants_all = copies.is_none() && receipt.origin == table.me;
        let apart = if wants_all {
            match table.unanswered.push(carried) {
                Ok(crowd) => {
                    self.mesh.batching.note(crowd);
                    if crowd == 1 {
                        self.runtime.spawn(async move { engine.answer_all(&table).await });
                    }
                    return;
                }
                Err(carried) => carried,
            }
        } else {
            carried
        };
        let ack = copies.map_or(Ack::All, |copies| Ack::Count(copies as usize));
        self.runtime.spawn(async move { engine.answer_one(&table, apart, ack).await });
    }

    /// Answers the requests to a table as their writes are acknowledged. Ends when none is left.
    async fn answer_all(self: &Arc<Self>, table: &SharedTable) {
        while let Some((receipt, until)) = table.unanswered.first() {
            let left = until.saturating_duration_since(Instant::now());
            let acked = acknowledged(table, receipt, Ack::All, left).await;
            // After a timeout only the first request is due, and sequence number 0 matches no
            // other.
            let reach = if acked.is_ok() { table.acked() } else { 0 };
            let (served, were_all) = table.unanswered.take(reach);
            let (by, missing) = match (acked, served.last()) {
                // Acknowledgements are cumulative: a peer that has the last write has the earlier
                // ones too.
                (Ok(_), Some(last)) => (table.acked_by(last.receipt), Vec::new()),
                (Ok(acked), None) => (acked.by, Vec::new()),
                (Err(AckTimeout { by, missing, .. }), _) => (by.into(), missing),
            };
            // Consecutive requests mostly come from one node, so they share one list of names.
            for some in served.chunk_by(|one, next| one.id.origin == next.id.origin) {
                let by = self.besides(some[0].id.origin, &by);
                for carried in some {
                    self.answer(table, carried, Arc::clone(&by), &missing);
                }
            }
            if were_all {
                return;
            }
        }
    }

    async fn answer_one(self: &Arc<Self>, table: &SharedTable, carried: Carried, ack: Ack) {
        let left = carried.until.saturating_duration_since(Instant::now());
        match acknowledged(table, carried.receipt, ack, left).await {
            Ok(acked) => {
                self.answer(table, &carried, self.besides(carried.id.origin, &acked.by), &[]);
            }
            Err(AckTimeout { by, missing, .. }) => {
                self.answer(table, &carried, self.besides(carried.id.origin, &by), &missing);
            }
        }
    }

    /// Returns the names of the nodes that have a write, without the node `asker`. `by` are the
    /// peers that acknowledged it; this node has it too.
    fn besides(&self, asker: Incarnation, by: &[String]) -> Arc<[String]> {
        let link = self.mesh.link(asker);
        // Leave out the asker, because its result lists only the other nodes that have the write.
        let others = by.iter().filter(|name| link.as_ref().is_none_or(|l| l.peer.name != **name));
        let is_ours = asker == self.me.incarnation();
        others.chain((!is_ours).then_some(&self.me.name)).cloned().collect()
    }

    fn answer(
        self: &Arc<Self>,
        table: &SharedTable,
        carried: &Carried,
        by: Arc<[String]>,
        missing: &[String],
    ) {
        let Carried { asker, id, attempt, receipt, ref told, lost, .. } = *carried;
        self.serving.lock().remove(&id);
        let dot = Some(receipt.dot());
        let told = told.clone();
        let done = Done { dot, told, lost, by, missing: missing.to_vec() };
        self.reply(table.id, asker, (id, attempt), Reply::Done(done));
    }

    pub(super) fn reply(
        self: &Arc<Self>,
        table: TableId,
        asker: Incarnation,
        (id, attempt): (RequestId, u32),
        reply: Reply,
    ) {
        if asker == self.me.incarnation() {
            // Use another task, because the caller may hold the node's lock, which `handle` takes.
            let engine = Arc::clone(self);
            let event = Event::Answered { table, id, attempt, reply };
            self.runtime.spawn(async move { engine.handle(event) });
        } else if let Some(link) = self.mesh.link(asker) {
            let body = AtomicMessage::Reply { id, attempt, reply };
            link.send(&Message::Atomic { table, body });
            // Replies come in groups, because one acknowledgement covers many writes: they share a
            // flush.
            self.mesh.schedule_flush();
        }
    }
}
