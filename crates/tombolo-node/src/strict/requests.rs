//! The caller's side of a request.

use super::state::{Message, Shown, Strict, encode};
use crate::error::{Unchanged, WriteError};
use crate::leader::Job;
use crate::pubsub::Subscriber;
use crate::table::RawTable;
use crate::transport::link::Link;
use crate::transport::send_queue::FlowId;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Reply, RequestId};
use tombolo_data::Call;
use tombolo_platform::timer::{sleep, timeout};
use tombolo_raft::Stage;
use tombolo_status::StrictStatus;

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
                Reply::Uncertain | Reply::Retry
                    if began.elapsed() >= patience && !self.is_led() =>
                {
                    return Err(self.no_majority());
                }
                Reply::Retry if began.elapsed() >= 2 * patience && index > 0 => {
                    let reason = "the leader has no strict table of this name; see its status";
                    return Err(WriteError::NoMajority(reason.to_owned()));
                }
                // The leader lacks the table, or the reign is over.
                Reply::Uncertain | Reply::Retry => sleep(LOOK / 100).await,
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
                self.send(&leader, self.next_id(), Call::cancellation(id.number, None));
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

// MERGED: The answers of a node about its strict tables: whether it serves them, and which there
// are.

/// Time without a leader from which a node does not serve. An election takes less.
const OUTAGE: Duration = Duration::from_millis(2_500);

/// Interval of the looks for a leader, and of the other duties.
pub(super) const TICK: Duration = Duration::from_millis(250);

/// Number of such looks that must have failed before an outage. A node that was busy or suspended
/// has not looked meanwhile.
const LOOKS: u64 = 6;

/// Prefix of the private topics by which nodes announce that they serve. The node's name follows.
const SERVING_TOPICS: &str = "\0tombolo:strict ";

/// Time for which a node serves before it announces that. After a new leader is elected, the other
/// nodes have this long to follow it, before their clients are sent to the fastest node.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(1);

/// Tells the linked nodes that this node serves the strict tables. The announcement is a
/// subscription, so it ends with the link or the process.
///
/// It also ends long before this node has an [outage](Strict::outage). So when all nodes lose their
/// leader together, the first one with an outage finds no announcement, and keeps its clients.
#[derive(Default)]
pub(super) struct ServingAnnouncement {
    serves_since: Option<Instant>,
    subscriber: Option<Subscriber>,
}

impl ServingAnnouncement {
    /// Begins or ends the announcement. Call this at least once in every [`TICK`].
    pub(super) fn update(&mut self, strict: &Strict) {
        if !strict.group.has_followed_within(2 * TICK) {
            *self = ServingAnnouncement::default();
            return;
        }
        if self.serves_since.get_or_insert_with(Instant::now).elapsed() < ANNOUNCE_AFTER {
            return;
        }
        if self.subscriber.as_ref().is_none_or(Subscriber::is_cut_off) {
            let mut subscriber = Subscriber::new(strict.engine.links().topics(), 0);
            let topic = format!("{SERVING_TOPICS}{}", strict.engine.me().name);
            // A node without memory for the subscription tries again at the next call.
            self.subscriber = subscriber.subscribe(topic).is_ok().then_some(subscriber);
        }
    }
}

impl Strict {
    /// Returns the names of the linked nodes, and of this one, that have a [`ServingAnnouncement`].
    pub(crate) fn serving_nodes(&self) -> Vec<String> {
        let topics = self.engine.links().topics().census_of_linked(SERVING_TOPICS.as_bytes());
        let names = topics.keys().map(|topic| &topic[SERVING_TOPICS.len()..]);
        names.map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    }

    pub(super) fn look_for_leader(&self) {
        let is_led = self.group.has_followed_within(2 * TICK);
        self.unled.store(if is_led { 0 } else { self.unled.load(Relaxed) + 1 }, Relaxed);
    }

    /// Returns true if the cluster has a strict table, as far as this node knows.
    pub(crate) fn has_tables(&self) -> bool {
        let shown = self.shown.borrow();
        shown.told.as_ref().is_some_and(|names| !names.is_empty())
            || shown.catalog.as_ref().is_some_and(|it| !it.tables.is_empty())
    }

    /// See [`RawTable::outage`](crate::RawTable::outage).
    pub(crate) fn outage(&self) -> Option<String> {
        let has_looked = || self.unled.load(Relaxed) >= LOOKS || !self.is_current();
        (!self.group.has_followed_within(OUTAGE) && has_looked()).then(|| self.unavailable())
    }

    pub(crate) async fn next_outage(&self) -> String {
        loop {
            let failing = self.failing.notified();
            match self.outage() {
                Some(why) => return why,
                None => failing.await,
            }
        }
    }

    /// Returns the reason, with its remedy, for a node that does not serve.
    pub(super) fn unavailable(&self) -> String {
        let reason = self.group.status().and_then(|status| status.unavailable);
        reason.unwrap_or_else(|| "this node is catching up; try again".to_owned())
    }

    pub(crate) fn status(&self) -> Option<StrictStatus> {
        let mut status = self.group.status()?;
        status.clock_offset_ms = self.offset();
        let mut shadowed = self.engine.tables().all_named();
        shadowed.retain(|table| table.name() != table.declared_name());
        shadowed.sort_by_key(|table| table.id());
        let is_current = self.is_current();
        status.alarms.extend(shadowed.iter().map(|table| {
            let [now, name] = [table.name(), table.declared_name()];
            if !is_current {
                return format!(
                    "the table {name} is renamed to {now}, because a strict table may have the \
                     same name; do not drop it, and bring back a majority of the voters"
                );
            }
            format!(
                "a node that did not know the strict table {name} has created another table of \
                 that name, which is now called {now}; copy the keys that you need, and run \
                 `tombolo drop {now}`"
            )
        }));
        Some(status)
    }

    /// Waits until the files of the log have been read or given up, or the node has ended.
    pub(crate) async fn loaded(&self) {
        let mut shown = self.shown.subscribe();
        let loaded = async { drop(shown.wait_for(|shown| shown.stage > Stage::Loading).await) };
        self.engine.life().unless_ended(loaded).await;
    }

    /// See [`Node::may_lack`](crate::Node::may_lack).
    pub(crate) fn may_lack(&self, only: Option<&str>) -> Option<String> {
        let is_awaited = self.shown.borrow().awaits(only);
        is_awaited.then(|| {
            // The files of the group may be lost on all nodes.
            self.group.want();
            self.unavailable()
        })
    }

    /// Waits until this node knows if a strict table has a name that its tables lack.
    pub(crate) async fn look_up(&self, name: &str, patience: Duration) -> Result<(), Unchanged> {
        let mut shown = self.shown.subscribe();
        let is_known = |shown: &Shown| !shown.awaits(Some(name));
        let known = async {
            while timeout(TICK, shown.wait_for(is_known)).await.is_err() {
                // The files of the group may be lost on all nodes.
                self.group.want();
            }
        };
        let known = self.engine.life().unless_ended(timeout(patience, known)).await;
        known.ok_or(Unchanged::Stopped)?.map_err(|_| Unchanged::NoMajority(self.unavailable()))
    }

    pub(crate) fn table_of_number(&self, number: u8) -> Option<String> {
        Some(self.shown.borrow().catalog.as_ref()?.numbered(number)?.name().to_owned())
    }

    /// See [`Admin::is_told_strict`](crate::admin::Admin::is_told_strict).
    pub(crate) fn is_told(&self, number: u8) -> bool {
        self.shown.borrow().told_numbers.contains(&number)
    }

    /// See [`Admin::doubt_about`](crate::admin::Admin::doubt_about).
    pub(crate) fn doubt_about(&self, number: u8) -> Option<String> {
        let shown = self.shown.borrow();
        let is_current = shown.stage == Stage::Current;
        if let Some(catalog) = shown.catalog.as_ref().filter(|_| is_current) {
            let is_reserved = catalog.facts.reserved.values().any(|reserved| *reserved == number);
            return is_reserved
                .then(|| format!("database {number} is being assigned to a strict table"));
        }
        let has_group = shown.stage == Stage::Loading || shown.told.is_some();
        // The files of the group may be lost on all nodes.
        shown.told.as_ref().inspect(|_| self.group.want());
        drop(shown);
        let remedy = if !is_current && (has_group || self.group.is_bound()) {
            "start a majority of the voters, or wait for the network partition to heal"
        } else if self.engine.membership().check_unsure(self.engine.driver()) {
            "start a majority of the nodes, or wait for the network partition to heal. Only if \
             they are permanently gone, restart this node with --bootstrap"
        } else {
            return None;
        };
        Some(format!(
            "this node has started, and does not know the databases of its cluster yet; {remedy}"
        ))
    }

    /// See [`Admin::strict_tables_changed`](crate::admin::Admin::strict_tables_changed).
    pub(crate) async fn changed(&self, known: u64) -> u64 {
        let mut shown = self.shown.subscribe();
        shown.wait_for(|shown| shown.changes != known).await.map_or(known, |shown| shown.changes)
    }
}
