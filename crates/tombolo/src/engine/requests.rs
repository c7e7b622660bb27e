//! Callers' side of the requests to leaders (rule 12). The node machine has the rules, the limits
//! and the timeouts, so a caller only waits for its answer.

use super::Engine;
use crate::clock::steady;
use crate::model::receipt::Ack;
use crate::shared::SharedTable;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{Asking, Reply, RequestId, TableId};
use tombolo_data::Call;

/// Milliseconds for which the withdrawal of a request waits for a leader.
const WITHDRAWAL_WAITS: u32 = 5_000;

/// Guard of a request without an answer. If its caller goes away, this node neither executes nor
/// repeats the request. Another leader is told to drop it, but may have begun it by then.
struct UnderWay<'a> {
    engine: &'a Arc<Engine>,
    table: TableId,
    id: RequestId,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.engine.callers.leave(self.id);
        self.engine.node.lock_for(None).give_up(self.table, self.id);
        self.engine.spawn(Arc::clone(self.engine).withdraw(self.table, self.id));
    }
}

impl Engine {
    /// Tells the leader to drop a request that may wait there. Nobody waits for the reply.
    async fn withdraw(self: Arc<Self>, table: TableId, id: RequestId) {
        let Some(table) = self.table(table) else { return };
        table.congestion().eased().await;
        let mut node = self.node.lock_for(Some(&table));
        // A request outlasts a broken link. But it may wait behind others, and those behind the one
        // to drop.
        let call = Call::withdrawal(id.number);
        let mut effects = node.send_aside(table.id, Arc::clone(&call));
        let asking =
            Asking { call, copies: Some(1), timeout: WITHDRAWAL_WAITS, after: table.written() };
        effects.extend(node.request(steady(), table.id, asking).1);
        self.carry_out(&node, effects);
        self.mesh.schedule_flush();
    }

    /// Has the leader of `table` execute an operation. When this returns, this node has the write
    /// that the reply names. [`Reply::Uncertain`] comes with the name of the leader, if it is
    /// known.
    ///
    /// `timeout` limits the wait for a leader, after which the reply is [`Reply::Again`], and the
    /// wait for acknowledgements. It does not limit the leader's work.
    pub(crate) async fn request(
        self: &Arc<Self>,
        table: &SharedTable,
        call: Arc<[u8]>,
        ack: Ack,
        timeout: Duration,
    ) -> (Reply, Option<String>) {
        let copies = match ack {
            Ack::All | Ack::Stable => None,
            // The leader's own copy is enough.
            Ack::Local => Some(1),
            Ack::Count(count) => Some(u32::try_from(count).unwrap_or(u32::MAX)),
        };
        let timeout = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let asking = Asking { call, copies, timeout, after: table.written() };
        let (id, answer, crowd) = {
            // A request that waited for its table with the turn would hold up those of all others.
            let _turn = loop {
                table.congestion().eased().await;
                let turn = self.asking.lock().await;
                if !table.congestion().is_there() {
                    break turn;
                }
            };
            let mut node = self.node.lock_for(Some(table));
            let (id, effects) = node.request(steady(), table.id, asking);
            let Some((answer, crowd)) = self.callers.join(id) else {
                node.give_up(table.id, id);
                return (Reply::Again, None);
            };
            self.carry_out(&node, effects);
            (id, answer, crowd)
        };
        self.mesh.batching.note(crowd);
        // Flush at once only if no other request would share the flush.
        if crowd == 1 {
            self.mesh.flush();
        }
        let under_way = UnderWay { engine: self, table: table.id, id };
        // Without an answer the node has ended.
        let Ok((reply, asked)) = answer.await else { return (Reply::Uncertain, None) };
        std::mem::forget(under_way);
        let name = asked.filter(|_| reply == Reply::Uncertain).and_then(|asked| {
            self.node.lock().members().find(asked).map(|known| known.member.id.name.clone())
        });
        (reply, name)
    }
}
