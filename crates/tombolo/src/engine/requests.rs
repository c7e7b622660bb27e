//! Callers' side of the requests to leaders (rule 12). The node machine has the rules, the limits
//! and the timeouts, so a caller only waits for its answer.

use super::Engine;
use crate::clock::steady;
use crate::model::receipt::Ack;
use crate::table::RawTable;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{Asking, Reply, RequestId, TableId};
use tombolo_data::Call;

/// Milliseconds for which the withdrawal of a request waits for a leader.
const WITHDRAWAL_WAITS: u32 = 5_000;

impl Engine {
    /// Gives up a request whose caller has gone away: this node neither executes nor repeats it.
    /// Another leader is told to drop it, but may have begun it by then.
    fn give_up(self: &Arc<Self>, table: TableId, id: RequestId) {
        self.driver.lock_for(None).give_up(table, id);
        self.spawn(Arc::clone(self).withdraw(table, id));
    }

    /// Tells the leader to drop a request that may wait there. Nobody waits for the reply.
    async fn withdraw(self: Arc<Self>, table: TableId, id: RequestId) {
        let Some(table) = self.table(table) else { return };
        table.congestion().eased().await;
        let mut node = self.driver.lock_for(Some(&table));
        // A request outlasts a broken link. But it may wait behind others, and those behind the one
        // to drop.
        let call = Call::withdrawal(id.number);
        let mut effects = node.send_aside(table.id(), Arc::clone(&call));
        let asking = Asking {
            call,
            copies: Some(1),
            timeout: WITHDRAWAL_WAITS,
            after: table.acks().written(),
        };
        effects.extend(node.request(steady(), table.id(), asking).1);
        self.carry_out(&node, effects);
        self.mesh().schedule_flush();
    }

    /// Has the leader of `table` execute an operation. When this returns, this node has the write
    /// that the reply names. [`Reply::Uncertain`] comes with the name of the leader, if it is
    /// known.
    ///
    /// `timeout` limits the wait for a leader, after which the reply is [`Reply::Again`], and the
    /// wait for acknowledgements. It does not limit the leader's work.
    pub(crate) async fn request(
        self: &Arc<Self>,
        table: &RawTable,
        call: Arc<[u8]>,
        ack: Ack,
        timeout: Duration,
    ) -> (Reply, Option<String>) {
        assert!(!table.is_strict(), "the requests of a strict table go through the log");
        let copies = match ack {
            Ack::All | Ack::Stable => None,
            // The leader's own copy is enough.
            Ack::Local => Some(1),
            Ack::Count(count) => Some(u32::try_from(count).unwrap_or(u32::MAX)),
        };
        let timeout = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let asking = Asking { call, copies, timeout, after: table.acks().written() };
        let callers = self.sequencer.callers();
        let (id, caller) = {
            let _turn = self.driver.turn(table).await;
            let mut node = self.driver.lock_for(Some(table));
            let (id, effects) = node.request(steady(), table.id(), asking);
            let Some(caller) = callers.join(id) else {
                node.give_up(table.id(), id);
                return (Reply::Again, None);
            };
            self.carry_out(&node, effects);
            (id, caller)
        };
        self.mesh().batching().note(caller.crowd);
        // Flush at once only if no other request would share the flush.
        if caller.crowd == 1 {
            self.mesh().flush();
        }
        let answer = callers.wait(caller, || self.give_up(table.id(), id)).await;
        // Without an answer the node has ended.
        let Some((reply, asked)) = answer else { return (Reply::Uncertain, None) };
        let name = asked.filter(|_| reply == Reply::Uncertain).and_then(|asked| {
            self.driver.lock().members().find(asked).map(|known| known.member.id.name.clone())
        });
        (reply, name)
    }
}
