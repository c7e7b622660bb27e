//! The caller's side of a request.

use super::state::{Message, Strict, encode};
use crate::mesh::link::Link;
use crate::mesh::send_queue::FlowId;
use crate::model::error::WriteError;
use crate::sequencer::Job;
use crate::table::RawTable;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Reply, RequestId};
use tombolo_data::Call;
use tombolo_platform::timer::{sleep, timeout};

/// Interval at which a waiting caller checks that its node still has a leader.
const LOOK: Duration = Duration::from_millis(100);

/// Time within which a node must have kept up with a leader to count as led.
const KEPT_UP: Duration = Duration::from_secs(1);

/// A table on the leader of a reign, or its catalog.
struct Destination<'t> {
    /// The link to the leader. `None` for this node.
    link: Option<Arc<Link>>,
    reign: u64,
    /// `None` for the catalog.
    table: Option<&'t RawTable>,
}

impl Strict {
    /// Has the leader execute a call, or with `None` pass a barrier. When this returns, this node
    /// has applied all that the reply depends on. `patience` limits the time in which this node
    /// has no leader, or does not keep up with it. It does not limit the leader's work.
    pub(crate) async fn request(
        self: &Arc<Self>,
        table: &RawTable,
        call: Option<Arc<[u8]>>,
        patience: Duration,
    ) -> Result<Reply, WriteError> {
        assert!(table.is_strict(), "the requests of other tables need leases");
        assert!(call.as_ref().is_none_or(|it| !it.is_empty()), "an empty call would be a barrier");
        self.ask_leader(Some(table), call, patience).await
    }

    /// Does the same as [`Strict::request`]. Without a table, the call is a change of the catalog.
    pub(super) async fn ask_leader(
        self: &Arc<Self>,
        table: Option<&RawTable>,
        call: Option<Arc<[u8]>>,
        patience: Duration,
    ) -> Result<Reply, WriteError> {
        let began = Instant::now();
        loop {
            let replied = loop {
                self.check(table)?;
                let mut reigns = self.reign.subscribe();
                let mut leaders = self.group.leader();
                let mut shown = self.shown.subscribe();
                if let Some(sent) = self.ask(table, call.as_ref()) {
                    break sent;
                }
                if began.elapsed() >= patience {
                    return Err(self.no_majority());
                }
                self.group.want();
                tokio::select! {
                    _ = reigns.changed() => {}
                    _ = leaders.changed() => {}
                    _ = shown.changed() => {}
                    () = sleep(LOOK) => {}
                }
            };
            let asked = self.group.leader().borrow().as_ref().map(|leader| leader.name.clone());
            let replied = self.while_led(table, patience, replied).await;
            let (reply, index) = replied.flatten().unwrap_or((Reply::Uncertain, 0));
            match reply {
                // All that the request may have written is gone with its table.
                Reply::Uncertain if table.is_some_and(RawTable::is_withdrawn) => {
                    return Err(WriteError::TableDropped);
                }
                Reply::Uncertain if call.is_some() => {
                    let asked = asked.unwrap_or_else(|| "the leader".to_owned());
                    return Err(WriteError::Uncertain { asked });
                }
                Reply::Uncertain | Reply::Again
                    if began.elapsed() >= patience && !self.is_led() =>
                {
                    return Err(self.no_majority());
                }
                Reply::Again if began.elapsed() >= 2 * patience && index > 0 => {
                    let reason = "the leader has no strict table of this name; see its status";
                    return Err(WriteError::NoMajority(reason.to_owned()));
                }
                // The leader lacks the table, or the reign is over.
                Reply::Uncertain | Reply::Again => sleep(LOOK / 100).await,
                reply => {
                    let mut applied = self.applied.subscribe();
                    // A recovered group counts anew.
                    let before = *applied.borrow();
                    let moved = applied.wait_for(|applied| !(before..index).contains(applied));
                    let _ = self.while_led(table, patience, moved).await;
                    let has_applied = *self.applied.borrow() >= index;
                    return if has_applied { Ok(reply) } else { Err(self.no_majority()) };
                }
            }
        }
    }

    fn check(&self, table: Option<&RawTable>) -> Result<(), WriteError> {
        match self.engine.life().has_ended() {
            true => Err(WriteError::Stopped),
            false if table.is_some_and(RawTable::is_withdrawn) => Err(WriteError::TableDropped),
            false => Ok(()),
        }
    }

    fn is_led(&self) -> bool {
        self.group.has_followed_within(KEPT_UP)
    }

    fn no_majority(&self) -> WriteError {
        WriteError::NoMajority(self.unavailable())
    }

    /// Returns the link to the leader of a reign, `None` inside for this node. It must be the
    /// leader that this node hears from: a request to any other would likely end as uncertain.
    fn way_to(&self, leader: u64) -> Option<Option<Arc<Link>>> {
        let heard = self.group.leader();
        let heard = heard.borrow();
        let name = &heard.as_ref()?.name;
        if leader == self.me().0 {
            return (*name == self.engine.me().name).then_some(None);
        }
        self.engine.mesh().named(name).filter(|link| link.incarnation.0 == leader).map(Some)
    }

    /// Sends a request to the leader of the present reign, if that can be reached. Returns the wait
    /// for the reply, which must be polled at once.
    fn ask<'s>(
        self: &'s Arc<Self>,
        table: Option<&'s RawTable>,
        call: Option<&Arc<[u8]>>,
    ) -> Option<impl Future<Output = Option<(Reply, u64)>> + use<'s>> {
        // The catalog is changed only by a node that shows it.
        let is_ready = table.is_some() || self.is_current() && self.catalog.load().is_some();
        if !is_ready || !self.is_led() {
            return None;
        }
        let id = self.next_id();
        // No reign begins before the caller has joined, so it hears of the end of this one.
        let reign = self.reign.borrow();
        let leader = Destination { link: self.way_to(reign.leader)?, reign: reign.id, table };
        let caller = self.sequencer.callers().join(id)?;
        drop(reign);
        self.send(&leader, id, call.cloned().unwrap_or_default());
        let is_queued = call.zip(table).is_some();
        Some(self.sequencer.callers().wait(caller, move || {
            if is_queued {
                self.send(&leader, self.next_id(), Call::withdrawal(id.number, None));
            }
        }))
    }

    pub(super) fn next_id(&self) -> RequestId {
        RequestId { origin: self.me(), number: self.requests.fetch_add(1, Relaxed) }
    }

    fn send(self: &Arc<Self>, to: &Destination<'_>, id: RequestId, call: Arc<[u8]>) {
        let Destination { link, reign, table } = to;
        let table = table.map(RawTable::id);
        let Some(link) = link else {
            return match table {
                Some(table) => self.take_in(table, Job { id, term: *reign, call, ticket: () }),
                None => _ = self.propose_change(id, *reign, &call),
            };
        };
        if let Some(table) = table {
            let head = Message::Request { reign: *reign, table: table.0, number: id.number };
            link.send_strict_in_flow(FlowId::StrictRequests(table), &[&encode(&head), &call]);
        } else {
            let head = Message::Change { reign: *reign, number: id.number };
            link.send_strict(false, &[&encode(&head), &call]);
        }
        self.engine.mesh().schedule_flush();
    }

    /// Waits for `event`, unless this node is without a leader for `patience`, or ends.
    async fn while_led<T>(
        &self,
        table: Option<&RawTable>,
        patience: Duration,
        event: impl Future<Output = T>,
    ) -> Option<T> {
        let mut event = std::pin::pin!(event);
        let mut led = Instant::now();
        loop {
            if let Ok(happened) = timeout(LOOK, &mut event).await {
                return Some(happened);
            }
            if self.group.has_followed_within(2 * LOOK) {
                led = Instant::now();
            }
            if led.elapsed() >= patience || self.check(table).is_err() {
                return None;
            }
        }
    }
}
