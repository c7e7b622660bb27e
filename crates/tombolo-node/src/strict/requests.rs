//! The caller's side of a request.

use super::state::{Message, Strict, encode};
use super::visible_catalog::CatalogView;
use crate::error::{CatalogError, WriteError};
use crate::leader::Job;
use crate::pubsub::Subscriber;
use crate::table::RawTable;
use crate::timeouts::{
    SERVING_ANNOUNCEMENT_DELAY, STRICT_LEADER_CONTACT_WINDOW, STRICT_LEADER_POLL_INTERVAL,
    STRICT_OUTAGE_THRESHOLD, STRICT_TICK,
};
use crate::transport::link::Link;
use crate::transport::send_queue::FlowId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Reply, RequestId};
use tombolo_data::Call;
use tombolo_platform::timer::{sleep, timeout};
use tombolo_raft::Stage;
use tombolo_status::StrictStatus;

/// Number of such looks that must have failed before an outage. A node that was busy or suspended
/// has not looked meanwhile.
const OUTAGE_TICKS: u64 = 6;

/// Prefix of the private topics by which nodes announce that they serve. The node's name follows.
const SERVING_TOPICS: &str = "\0tombolo:strict ";

// MERGED: The answers of a node about its strict tables: whether it serves them, and which there
// are.

/// A table on the leader of a reign, or its catalog.
struct Destination<'t> {
    /// The link to the leader. `None` for this node.
    link: Option<Arc<Link>>,
    epoch: u64,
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
        leader_timeout: Duration,
    ) -> Result<Reply, WriteError> {
        assert!(table.is_strict(), "the requests of other tables need leases");
        assert!(call.as_ref().is_none_or(|it| !it.is_empty()), "an empty call would be a barrier");
        self.send_and_wait(Some(table), call, leader_timeout).await
    }

    /// Does the same as [`Strict::request`]. Without a table, the call is a change of the catalog.
    pub(super) async fn send_and_wait(
        self: &Arc<Self>,
        table: Option<&RawTable>,
        call: Option<Arc<[u8]>>,
        leader_timeout: Duration,
    ) -> Result<Reply, WriteError> {
        let began = Instant::now();
        loop {
            let replied = loop {
                self.check_usable(table)?;
                let mut epochs = self.epochs().watch_applied();
                let mut leaders = self.group().leader();
                let mut visible = self.visible().subscribe();
                if let Some(sent) = self.try_send(table, call.as_ref()) {
                    break sent;
                }
                if began.elapsed() >= leader_timeout {
                    return Err(self.no_majority());
                }
                self.group().want();
                tokio::select! {
                    _ = epochs.changed() => {}
                    _ = leaders.changed() => {}
                    _ = visible.changed() => {}
                    () = sleep(STRICT_LEADER_POLL_INTERVAL) => {}
                }
            };
            let leader_name =
                self.group().leader().borrow().as_ref().map(|leader| leader.name.clone());
            let replied = self.wait_with_leader(table, leader_timeout, replied).await;
            let (reply, index) = replied.flatten().unwrap_or((Reply::Uncertain, 0));
            match reply {
                // All that the request may have written is gone with its table.
                Reply::Uncertain if table.is_some_and(RawTable::is_dropped) => {
                    return Err(WriteError::TableDropped);
                }
                Reply::Uncertain if call.is_some() => {
                    let leader_name = leader_name.unwrap_or_else(|| "the leader".to_owned());
                    return Err(WriteError::Uncertain { asked: leader_name });
                }
                Reply::Uncertain | Reply::Retry
                    if began.elapsed() >= leader_timeout && !self.has_leader() =>
                {
                    return Err(self.no_majority());
                }
                Reply::Retry if began.elapsed() >= 2 * leader_timeout && index > 0 => {
                    let reason = "the leader has no strict table of this name; see its status";
                    return Err(WriteError::NoMajority(reason.to_owned()));
                }
                // The leader lacks the table, or the reign is over.
                Reply::Uncertain | Reply::Retry => sleep(STRICT_LEADER_POLL_INTERVAL / 100).await,
                reply => {
                    let mut applied = self.watch_applied_index();
                    // A recovered group counts anew.
                    let before = *applied.borrow();
                    let moved = applied.wait_for(|applied| !(before..index).contains(applied));
                    let _ = self.wait_with_leader(table, leader_timeout, moved).await;
                    let has_applied = self.applied_index() >= index;
                    return if has_applied { Ok(reply) } else { Err(self.no_majority()) };
                }
            }
        }
    }

    fn check_usable(&self, table: Option<&RawTable>) -> Result<(), WriteError> {
        match self.engine().life().has_ended() {
            true => Err(WriteError::Stopped),
            false if table.is_some_and(RawTable::is_dropped) => Err(WriteError::TableDropped),
            false => Ok(()),
        }
    }

    fn has_leader(&self) -> bool {
        self.group().has_followed_within(STRICT_LEADER_CONTACT_WINDOW)
    }

    fn no_majority(&self) -> WriteError {
        WriteError::NoMajority(self.unavailable())
    }

    /// Returns the link to the leader of a reign, `None` inside for this node. It must be the
    /// leader that this node hears from: a request to any other would likely end as uncertain.
    fn link_to_leader(&self, leader: u64) -> Option<Option<Arc<Link>>> {
        let raft_leader = self.group().leader();
        let raft_leader = raft_leader.borrow();
        let name = &raft_leader.as_ref()?.name;
        if leader == self.me().0 {
            return (*name == self.engine().me().name).then_some(None);
        }
        self.engine().mesh().named(name).filter(|link| link.incarnation().0 == leader).map(Some)
    }

    /// Sends a request to the leader of the present reign, if that can be reached. Returns the wait
    /// for the reply, which must be polled at once.
    fn try_send<'s>(
        self: &'s Arc<Self>,
        table: Option<&'s RawTable>,
        call: Option<&Arc<[u8]>>,
    ) -> Option<impl Future<Output = Option<(Reply, u64)>> + use<'s>> {
        // The catalog is changed only by a node that shows it.
        let is_ready = table.is_some() || self.is_current() && self.applied_catalog().is_some();
        if !is_ready || !self.has_leader() {
            return None;
        }
        let id = self.next_id();
        // No reign begins before the caller has joined, so it hears of the end of this one.
        let epoch = self.epochs().applied();
        let leader =
            Destination { link: self.link_to_leader(epoch.leader)?, epoch: epoch.id, table };
        let caller = self.requests().callers().join(id)?;
        drop(epoch);
        self.send(&leader, id, call.cloned().unwrap_or_default());
        let is_queued = call.zip(table).is_some();
        Some(self.requests().callers().wait(caller, move || {
            if is_queued {
                self.send(&leader, self.next_id(), Call::cancellation(id.number, None));
            }
        }))
    }

    fn send(self: &Arc<Self>, to: &Destination<'_>, id: RequestId, call: Arc<[u8]>) {
        let Destination { link, epoch, table } = to;
        let table = table.map(RawTable::id);
        let Some(link) = link else {
            return match table {
                Some(table) => {
                    self.accept_request(table, Job { id, term: *epoch, call, ticket: () })
                }
                None => _ = self.propose_change(id, *epoch, &call),
            };
        };
        if let Some(table) = table {
            let head = Message::Request { epoch: *epoch, table: table.0, number: id.number };
            link.send_strict_in_flow(FlowId::StrictRequests(table), &[&encode(&head), &call]);
        } else {
            let head = Message::Change { epoch: *epoch, number: id.number };
            link.send_strict(false, &[&encode(&head), &call]);
        }
        self.engine().mesh().schedule_flush();
    }

    /// Waits for `event`, unless this node is without a leader for `patience`, or ends.
    async fn wait_with_leader<T>(
        &self,
        table: Option<&RawTable>,
        leader_timeout: Duration,
        event: impl Future<Output = T>,
    ) -> Option<T> {
        let mut event = std::pin::pin!(event);
        let mut last_led = Instant::now();
        loop {
            if let Ok(happened) = timeout(STRICT_LEADER_POLL_INTERVAL, &mut event).await {
                return Some(happened);
            }
            if self.group().has_followed_within(2 * STRICT_LEADER_POLL_INTERVAL) {
                last_led = Instant::now();
            }
            if last_led.elapsed() >= leader_timeout || self.check_usable(table).is_err() {
                return None;
            }
        }
    }

    /// Returns the names of the linked nodes, and of this one, that have a [`ServingAnnouncement`].
    pub(crate) fn serving_nodes(&self) -> Vec<String> {
        let topics =
            self.engine().links().topics().subscriber_counts_of_linked(SERVING_TOPICS.as_bytes());
        let names = topics.keys().map(|topic| &topic[SERVING_TOPICS.len()..]);
        names.map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    }

    pub(super) fn check_for_leader(&self) {
        let has_leader = self.group().has_followed_within(2 * STRICT_TICK);
        self.outages().tick(has_leader);
    }

    /// Returns true if the cluster has a strict table, as far as this node knows.
    pub(crate) fn has_tables(&self) -> bool {
        let visible = self.visible().borrow();
        visible.hinted_names().is_some_and(|names| !names.is_empty())
            || visible.catalog().is_some_and(|it| !it.tables.is_empty())
    }

    /// See [`RawTable::outage`](crate::RawTable::outage).
    pub(crate) fn outage(&self) -> Option<String> {
        let has_checked =
            || self.outages().leaderless_ticks() >= OUTAGE_TICKS || !self.is_current();
        (!self.group().has_followed_within(STRICT_OUTAGE_THRESHOLD) && has_checked())
            .then(|| self.unavailable())
    }

    pub(crate) async fn next_outage(&self) -> String {
        loop {
            let notified = self.outages().notified();
            match self.outage() {
                Some(why) => return why,
                None => notified.await,
            }
        }
    }

    /// Returns the reason, with its remedy, for a node that does not serve.
    pub(super) fn unavailable(&self) -> String {
        let reason = self.group().status().and_then(|status| status.unavailable);
        reason.unwrap_or_else(|| "this node is catching up; try again".to_owned())
    }

    pub(crate) fn status(&self) -> Option<StrictStatus> {
        let mut status = self.group().status()?;
        status.clock_offset_ms = self.offset();
        let mut shadowed = self.engine().tables().all_named();
        shadowed.retain(|table| table.name() != table.original_name());
        shadowed.sort_by_key(|table| table.id());
        let is_current = self.is_current();
        status.alarms.extend(shadowed.iter().map(|table| {
            let [now, name] = [table.name(), table.original_name()];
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
        let mut visible = self.visible().subscribe();
        let loaded =
            async { drop(visible.wait_for(|visible| visible.stage() > Stage::Loading).await) };
        self.engine().life().unless_ended(loaded).await;
    }

    /// See [`Node::may_lack`](crate::Node::may_lack).
    pub(crate) fn may_lack(&self, only: Option<&str>) -> Option<String> {
        let is_lacking = self.visible().borrow().lacks_hinted(only);
        is_lacking.then(|| {
            // The files of the group may be lost on all nodes.
            self.group().want();
            self.unavailable()
        })
    }

    /// Waits until this node knows if a strict table has a name that its tables lack.
    pub(crate) async fn wait_until_known(
        &self,
        name: &str,
        leader_timeout: Duration,
    ) -> Result<(), CatalogError> {
        let mut visible = self.visible().subscribe();
        let is_known = |visible: &CatalogView| !visible.lacks_hinted(Some(name));
        let known = async {
            while timeout(STRICT_TICK, visible.wait_for(is_known)).await.is_err() {
                // The files of the group may be lost on all nodes.
                self.group().want();
            }
        };
        let known = self.engine().life().unless_ended(timeout(leader_timeout, known)).await;
        known
            .ok_or(CatalogError::Stopped)?
            .map_err(|_| CatalogError::NoMajority(self.unavailable()))
    }

    pub(crate) fn table_of_number(&self, number: u8) -> Option<String> {
        Some(self.visible().borrow().catalog()?.numbered(number)?.name().to_owned())
    }

    /// See [`Admin::is_reported_strict`](crate::admin::Admin::is_reported_strict).
    pub(crate) fn is_number_hinted(&self, number: u8) -> bool {
        self.visible().borrow().hinted_numbers().contains(&number)
    }

    /// See [`Admin::may_be_strict`](crate::admin::Admin::may_be_strict).
    pub(crate) fn why_number_unknown(&self, number: u8) -> Option<String> {
        let visible = self.visible().borrow();
        let is_current = visible.stage() == Stage::Current;
        if let Some(catalog) = visible.catalog().filter(|_| is_current) {
            let is_reserved = catalog.data.reserved.values().any(|reserved| *reserved == number);
            return is_reserved
                .then(|| format!("database {number} is being assigned to a strict table"));
        }
        let has_group = visible.stage() == Stage::Loading || visible.hinted_names().is_some();
        // The files of the group may be lost on all nodes.
        visible.hinted_names().inspect(|_| self.group().want());
        drop(visible);
        let remedy = if !is_current && (has_group || self.group().is_bound()) {
            "start a majority of the voters, or wait for the network partition to heal"
        } else if self.engine().membership().may_miss_tables(self.engine().driver()) {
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
        let mut visible = self.visible().subscribe();
        visible
            .wait_for(|visible| visible.changes() != known)
            .await
            .map_or(known, |visible| visible.changes())
    }
}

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
    /// Begins or ends the announcement. Call this at least once in every [`STRICT_TICK`].
    pub(super) fn update(&mut self, strict: &Strict) {
        if !strict.group().has_followed_within(2 * STRICT_TICK) {
            *self = ServingAnnouncement::default();
            return;
        }
        if self.serves_since.get_or_insert_with(Instant::now).elapsed() < SERVING_ANNOUNCEMENT_DELAY
        {
            return;
        }
        if self.subscriber.as_ref().is_none_or(Subscriber::is_cut_off) {
            let mut subscriber = Subscriber::new(strict.engine().links().topics(), 0);
            let topic = format!("{SERVING_TOPICS}{}", strict.engine().me().name);
            // A node without memory for the subscription tries again at the next call.
            self.subscriber = subscriber.subscribe(topic).is_ok().then_some(subscriber);
        }
    }
}
