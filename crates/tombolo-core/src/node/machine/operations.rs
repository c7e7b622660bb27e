//! The calls of programs and operators that change no declaration.

use super::Node;
use crate::atomic::{NewRequest, RequestId};
use crate::error::AdminError;
use crate::id::TableId;
use crate::node::event::Effect;
use crate::node::host::TableHost;
use crate::time::Millis;
use alloc::sync::Arc;
use alloc::vec::Vec;

impl<T: TableHost> Node<T> {
    /// Asks the leader of `table` to execute an operation. [`Effect::Replied`] follows once,
    /// unless [`Node::cancel_request`] is called. By then this node has the write that the reply names.
    pub fn request(
        &mut self,
        now: Millis,
        table: TableId,
        new_request: NewRequest,
    ) -> (RequestId, Vec<Effect>) {
        let id = self.leaders.request(&mut self.cx, &self.replication, now, table, new_request);
        (id, self.cx.effects.take())
    }

    /// Drops a request that no caller waits for any more. The request may have been executed, or
    /// may still be.
    pub fn cancel_request(&mut self, table: TableId, id: RequestId) {
        self.leaders.cancel_request(table, id);
    }

    /// Replaces the call of an unanswered request, for all further attempts. An earlier attempt may
    /// still be executed, so the caller must accept the reply to either call.
    pub fn rewrite_request(
        &mut self,
        table: TableId,
        id: RequestId,
        rewrite: impl FnOnce(&[u8]) -> Arc<[u8]>,
    ) {
        self.leaders.rewrite_request(table, id, rewrite);
    }

    /// Sends the leader of `table` a call that writes nothing, ahead of the requests that wait
    /// here. It is sent once, or not at all if there is no leader, and gets no answer.
    pub fn send_unqueued(&mut self, table: TableId, call: Arc<[u8]>) -> Vec<Effect> {
        self.leaders.send_unqueued(&mut self.cx, table, call);
        self.cx.effects.take()
    }

    /// Makes the nodes choose a leader of `table`. Without this call, they do so for an `eventual`
    /// table only at its first request.
    pub fn collect_leases(&mut self, now: Millis, table: TableId) -> Vec<Effect> {
        if self.cx.catalog.has(table) {
            self.leaders.want(&mut self.cx, &self.replication, now, table);
        }
        self.cx.effects.take()
    }

    /// Dials the lost peers until they are linked, whatever
    /// [`Settings::reconnect`](crate::Settings::reconnect) says.
    pub fn reconnect(&mut self, now: Millis) -> Vec<Effect> {
        self.membership.reconnect(&mut self.cx, now);
        self.cx.effects.take()
    }

    /// Makes this node lead before all nodes that have not called this, whatever their names.
    pub fn prefer_as_leader(&mut self, now: Millis) -> Vec<Effect> {
        self.leaders.prefer();
        self.lead_anew(now)
    }

    /// Makes this node lead `table` only while no other can, or ends that.
    pub fn set_overdue(&mut self, now: Millis, table: TableId, is_overdue: bool) -> Vec<Effect> {
        self.leaders.set_overdue(table, is_overdue);
        self.lead_anew(now)
    }

    /// Makes this node lead only while no other can, or ends that. The next event applies it.
    ///
    /// After a long pause the driver executes no request until all former peers have answered. If
    /// one of them has died, that takes a silence timeout, for which another node should lead.
    pub fn set_stalled(&mut self, is_stalled: bool) {
        if self.leaders.set_stalled(is_stalled) {
            self.cx.wake_all();
        }
    }

    /// Updates the leadership of all tables, and returns the effects. After a merge, the leader of
    /// one island must not lead both, even briefly, before it holds the leases of the other.
    fn lead_anew(&mut self, now: Millis) -> Vec<Effect> {
        self.cx.wake_all();
        let concerned = self.cx.active_tables.take_concerned();
        self.leaders.drive(&mut self.cx, &self.replication, now, &concerned);
        self.cx.effects.take()
    }

    /// Applies an operator's approval: the table merges with every peer that it is held apart from.
    pub fn approve(&mut self, now: Millis, name: &str) -> Result<Vec<Effect>, AdminError> {
        self.merge_control(now).approve(name)?;
        Ok(self.lead_anew(now))
    }

    /// Applies an operator's choice of this node's side. The content of this island replaces that
    /// of every peer from which the table is held apart.
    pub fn choose(&mut self, now: Millis, name: &str) -> Result<Vec<Effect>, AdminError> {
        self.merge_control(now).choose(name)?;
        Ok(self.cx.effects.take())
    }

    /// Starts or ends a rehearsal. During a rehearsal, every table is held apart from islands that
    /// return, whatever its declaration, so that operators can see what a join would do.
    /// Afterwards, tables with `merge=auto` join.
    pub fn rehearse(&mut self, now: Millis, on: bool) -> Vec<Effect> {
        self.merge_control(now).rehearse(on);
        self.lead_anew(now)
    }

    /// Pauses a table on this node ([`Table::pause`](crate::Table::pause)). No peer counts as
    /// synced any more.
    pub fn pause(&mut self, id: TableId) {
        if self.cx.catalog.has(id) {
            self.replication.pause(&self.cx, id);
            self.cx.wake(id);
        }
    }

    /// Resumes a paused table, and requests a sync from every peer that carries the table.
    pub fn unpause(&mut self, now: Millis, id: TableId) -> Vec<Effect> {
        if self.cx.catalog.has(id) {
            self.replication.unpause(&mut self.cx, now, id, self.leaders.open_copies(id));
            self.cx.wake(id);
        }
        self.cx.effects.take()
    }

    /// Forgets a member that is down, on all nodes.
    ///
    /// # Errors
    ///
    /// [`AdminError`]: the member is unknown, is this node, or is up.
    pub fn forget(&mut self, name: &str) -> Result<Vec<Effect>, AdminError> {
        let was_node = self.cx.nodes.knows_name(name);
        match self.membership.forget(&mut self.cx, &mut self.replication, name) {
            // A node that waits for its cluster may be waiting for a former member.
            Err(AdminError::UnknownNode { .. }) if was_node && self.cx.join.is_pending() => {}
            forgotten => forgotten?,
        }
        self.cx.join.stop_expecting(name);
        Ok(self.cx.effects.take())
    }

    /// Returns true if this node executes the requests of any table.
    pub fn leads_any_table(&self) -> bool {
        self.leaders.serves_any()
    }

    /// Announces that this node leaves: the peers stop waiting for it, and do not count it as down.
    pub fn leave(&mut self) -> Vec<Effect> {
        self.membership.leave(&mut self.cx);
        self.cx.effects.take()
    }

    /// Returns true if this node has said goodbye, and no request of a peer depends on it any more.
    pub fn is_released(&self) -> bool {
        self.cx.links.have_released()
    }

    /// Wakes all tables. Returns those that were at rest. The simulator checks that a tick then
    /// finds nothing to do for them.
    pub fn wake_resting(&mut self) -> Vec<TableId> {
        self.cx.wake_dirty();
        let awake = self.cx.active_tables.awake();
        let resting = self.cx.catalog.ids().filter(|id| !awake.contains(id)).collect();
        self.cx.wake_all();
        resting
    }
}
