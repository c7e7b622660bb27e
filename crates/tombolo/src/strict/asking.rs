//! The caller's side of a request.

use super::state::{Job, Message, Strict, encode};
use crate::mesh::link::Link;
use crate::model::error::WriteError;
use crate::shared::SharedTable;
use crate::timer::{sleep, timeout};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tombolo_core::{Reply, RequestId};
use tombolo_data::Call;

/// Interval at which a waiting caller checks that its node still has a leader.
const LOOK: Duration = Duration::from_millis(100);

/// Removes a caller that goes away, and withdraws its call.
struct Waiting<'s> {
    strict: &'s Strict,
    number: u64,
    /// The place of the call, if another node has it.
    sent: Option<Destination>,
}

/// A table on the leader of a reign.
struct Destination {
    link: Arc<Link>,
    reign: u64,
    table: u64,
}

impl Destination {
    fn send(&self, strict: &Strict, number: u64, call: &[u8]) {
        let head = Message::Request { reign: self.reign, table: self.table, number };
        self.link.send_strict(false, &[&encode(&head), call]);
        strict.engine.mesh.schedule_flush();
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let is_unanswered = self.strict.callers.lock().remove(&self.number).is_some();
        if let Some(leader) = self.sent.as_ref().filter(|_| is_unanswered) {
            let number = self.strict.requests.fetch_add(1, Relaxed);
            leader.send(self.strict, number, &Call::withdrawal(self.number));
        }
    }
}

impl Strict {
    /// Has the leader execute a call, or with `None` pass a barrier. When this returns, this node
    /// has applied all that the reply depends on. `patience` limits the time without a leader; it
    /// does not limit the leader's work.
    pub(crate) async fn request(
        self: &Arc<Self>,
        table: &SharedTable,
        call: Option<Arc<[u8]>>,
        patience: Duration,
    ) -> Result<Reply, WriteError> {
        let began = Instant::now();
        loop {
            let (waiting, mut replied) = loop {
                self.check(table)?;
                let mut reigns = self.reign.subscribe();
                let mut leaders = self.group.leader();
                if let Some(sent) = self.send(table, call.as_ref()) {
                    break sent;
                }
                if began.elapsed() >= patience {
                    return Err(self.no_majority());
                }
                self.group.want();
                tokio::select! {
                    _ = reigns.changed() => {}
                    _ = leaders.changed() => {}
                    () = sleep(LOOK) => {}
                }
            };
            let asked = self.group.leader().borrow().as_ref().map(|leader| leader.name.clone());
            let (reply, index) = match self.while_led(table, patience, &mut replied).await {
                Some(Ok(replied)) => replied,
                Some(Err(_)) | None => (Reply::Uncertain, 0),
            };
            drop(waiting);
            match reply {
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

    fn check(&self, table: &SharedTable) -> Result<(), WriteError> {
        match self.engine.running.is_cancelled() {
            true => Err(WriteError::Stopped),
            false if table.is_withdrawn() => Err(WriteError::Withdrawn),
            false => Ok(()),
        }
    }

    fn is_led(&self) -> bool {
        self.group.leader().borrow().is_some()
    }

    fn no_majority(&self) -> WriteError {
        let reason = self.status().and_then(|status| status.unavailable);
        WriteError::NoMajority(
            reason.unwrap_or_else(|| "this node is catching up; try again".into()),
        )
    }

    /// Returns the link to the leader of a reign, `None` inside for this node. It must be the
    /// leader that this node hears from: a request to any other would likely end as uncertain.
    fn way_to(&self, leader: u64) -> Option<Option<Arc<Link>>> {
        let heard = self.group.leader();
        let heard = heard.borrow();
        let name = &heard.as_ref()?.name;
        if leader == self.me().0 {
            return (*name == self.engine.me.name).then_some(None);
        }
        self.engine.mesh.named(name).filter(|link| link.incarnation.0 == leader).map(Some)
    }

    /// Sends a request to the leader of the present reign, if that can be reached.
    fn send(
        self: &Arc<Self>,
        table: &SharedTable,
        call: Option<&Arc<[u8]>>,
    ) -> Option<(Waiting<'_>, oneshot::Receiver<(Reply, u64)>)> {
        let number = self.requests.fetch_add(1, Relaxed);
        let (caller, replied) = oneshot::channel();
        let mut callers = self.callers.lock();
        let reign = *self.reign.borrow();
        let way = self.way_to(reign.leader)?;
        callers.insert(number, caller);
        drop(callers);
        let call = call.cloned().unwrap_or_default();
        let sent = match way {
            Some(link) => {
                let leader = Destination { link, reign: reign.id, table: table.id.0 };
                leader.send(self, number, &call);
                (!call.is_empty()).then_some(leader)
            }
            None => {
                let id = RequestId { origin: self.me(), number };
                self.enqueue(table.id, Job { id, reign: reign.id, call, _memory: None });
                None
            }
        };
        Some((Waiting { strict: self, number, sent }, replied))
    }

    /// Waits for `event`, unless this node is without a leader for `patience`, or ends.
    async fn while_led<T>(
        &self,
        table: &SharedTable,
        patience: Duration,
        event: impl Future<Output = T>,
    ) -> Option<T> {
        let mut event = std::pin::pin!(event);
        let mut led = Instant::now();
        loop {
            if let Ok(happened) = timeout(LOOK, &mut event).await {
                return Some(happened);
            }
            if self.is_led() {
                led = Instant::now();
            }
            if led.elapsed() >= patience || self.check(table).is_err() {
                return None;
            }
        }
    }
}
