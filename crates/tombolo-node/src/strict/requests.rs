//! The requester's side of strict tables: requests, whether this node can serve, and changes of the
//! *catalog*, the list of strict tables in the Raft log. To *publish* the catalog is to show its
//! tables to a node's users.
//!
//! # A request
//!
//! Suppose that a client of node B sends `INCR n`, and that A leads epoch 81. A *leader epoch* is a
//! span of the log in which one process executes all requests. B registers the caller, sends the
//! request to A once, and waits. One of these things happens:
//!
//! - B applies an entry that contains its reply, and returns the reply.
//! - The request wrote nothing, so A sends the reply in a message with a log index. B returns the
//!   reply once it has applied that index. A *barrier* is such a request without a call: after it,
//!   B's replica has every write that was committed before.
//! - B applies the beginning of another epoch. The request had no effect, and B sends it again.
//! - B installs a snapshot, or has no leader for too long. B cannot tell whether the request took
//!   effect, and returns [`WriteError::Uncertain`].
//!
//! # Availability
//!
//! A node has an *outage* when it has not kept up with a leader for longer than an election takes.
//! Its clients should then move to another node, but only if another node can serve them. So each
//! node that serves says so by a [`ServingAnnouncement`].
//!
//! A node that has not caught up with the log also cannot be sure which tables exist. It only has
//! *hints*: the table names and database numbers that its peers and its snapshot files mention (see
//! [`CatalogView`]). [`Strict`] compares the hints with the published catalog.
//!
//! # Changing the catalog
//!
//! A change creates, alters or drops a strict table, or removes a voter. It is sent to the leader
//! like any other request, and its result comes from applying the log. The requester then gives the
//! linked nodes a moment to publish the change. So a client that switches nodes usually finds its
//! table.
//!
//! ## Reserving a database number
//!
//! The log cannot reach a node that is cut off. Suppose that A assigns database 4 to the strict
//! table `locks`, while C is cut off and gets `SELECT 4`. C would create an eventual table, and its
//! clients would take locks that are not strict. So A first logs a [`Reservation`], and goes on
//! only when every node has confirmed it.
//!
//! ## Removing a voter
//!
//! [`Strict::retire`] logs that the node's ids in the Raft group are *retired*, removed for good,
//! and waits until the node no longer votes. It refuses if the remaining voters would have no
//! majority.

use super::catalog::{CatalogChange, CatalogView, ChangeError, ChangeResult, LoggedTable};
use super::state::{Strict, StrictMessage, encode, executed_reply};
use crate::error::{CatalogError, WriteError};
use crate::pubsub::Subscriber;
use crate::sequencer::Job;
use crate::table::RawTable;
use crate::timeouts::{
    CATALOG_PROPAGATION_TIMEOUT, RESERVATION_CONFIRM_TIMEOUT, SERVING_ANNOUNCEMENT_DELAY,
    STRICT_LEADER_CONTACT_WINDOW, STRICT_LEADER_POLL_INTERVAL, STRICT_OUTAGE_THRESHOLD,
    STRICT_TICK, VOTER_REMOVAL_TIMEOUT,
};
use crate::transport::link::Link;
use crate::transport::writer::FlowId;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{
    ConfigHistory, CreateTableError, FIRST_STRICT_GENERATION, Reply, RequestId, TableConfig,
    TableConfigMismatch, full_name,
};
use tombolo_data::Call;
use tombolo_io::random;
use tombolo_io::timer::{sleep, timeout};
use tombolo_raft::Stage;
use tombolo_status::StrictStatus;

/// The number of consecutive ticks without a leader before an outage is reported. Elapsed time
/// alone is not enough, because a node that was busy or suspended has not tried to reach a leader.
const OUTAGE_TICKS: u64 = 6;

/// Prefix of the private pub/sub topics by which nodes announce that they can serve the strict
/// tables. The node's name follows. See [`ServingAnnouncement`].
const SERVING_TOPICS: &str = "\0tombolo:strict ";

/// Where a request goes: to a table or the catalog, on the leader of `epoch`.
struct Destination<'t> {
    /// The link to the leader. `None` for this node.
    link: Option<Arc<Link>>,
    epoch: u64,
    /// The table of the request, or `None` for a change of the catalog, such as creating a table.
    table: Option<&'t RawTable>,
}

/// Requests, and whether this node can serve.
impl Strict {
    /// Has the leader execute `call`. When this returns a reply, this node has applied every entry
    /// that the reply depends on.
    ///
    /// If `call` is `None`, this is a read barrier: afterwards this node has every write that was
    /// committed before.
    ///
    /// `leader_timeout` limits the time in which this node has no leader, or does not keep up with
    /// its leader. It does not limit how long the leader works on the call.
    ///
    /// Fails with [`WriteError::Uncertain`] if the call may or may not have taken effect.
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
    async fn send_and_wait(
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
                // The table was dropped, so it no longer matters whether the request has written to
                // it.
                Reply::Uncertain if table.is_some_and(RawTable::is_dropped) => {
                    return Err(WriteError::TableDropped);
                }
                Reply::Uncertain if call.is_some() => {
                    let leader_name = leader_name.unwrap_or_else(|| "the leader".to_owned());
                    return Err(WriteError::Uncertain { leader: leader_name });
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
                // Try again: the leader lacks the table, or its epoch has ended. An uncertain
                // result gets here only for a read barrier, which is safe to repeat.
                Reply::Uncertain | Reply::Retry => sleep(STRICT_LEADER_POLL_INTERVAL / 100).await,
                reply => {
                    let mut applied = self.watch_applied_index();
                    // Wait until `index` is applied, or until the applied index goes back, as it
                    // does when the group is recovered.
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
        match self.engine().lifecycle().has_ended() {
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

    /// Returns the link to the process `leader`, or `Some(None)` if that is this process. Returns
    /// `None` if there is no link, or if Raft now follows another leader: a request to an old
    /// leader would probably end as uncertain.
    fn link_to_leader(&self, leader: u64) -> Option<Option<Arc<Link>>> {
        let raft_leader = self.group().leader();
        let raft_leader = raft_leader.borrow();
        let name = &raft_leader.as_ref()?.name;
        if leader == self.me().0 {
            return (*name == self.engine().me().name).then_some(None);
        }
        self.engine().mesh().named(name).filter(|link| link.incarnation().0 == leader).map(Some)
    }

    /// Sends a request to the leader whose epoch is the last one in this node's applied log.
    /// Returns `None` if nothing was sent, for example because that leader cannot be reached.
    ///
    /// Poll the returned future at once. It resolves to the reply and its log index. Dropping it
    /// later asks the leader to cancel the call.
    fn try_send<'s>(
        self: &'s Arc<Self>,
        table: Option<&'s RawTable>,
        call: Option<&Arc<[u8]>>,
    ) -> Option<impl Future<Output = Option<(Reply, u64)>> + use<'s>> {
        // A node may request a change of the catalog only once it has caught up with the log.
        let is_ready = table.is_some() || self.is_current() && self.applied_catalog().is_some();
        if !is_ready || !self.has_leader() {
            return None;
        }
        let id = self.next_id();
        // The borrow keeps a new epoch from beginning until the caller is registered. So the caller
        // is sure to learn when this epoch ends.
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
            let head = StrictMessage::Request { epoch: *epoch, table: table.0, number: id.number };
            link.send_strict_in_flow(FlowId::StrictRequests(table), &[&encode(&head), &call]);
        } else {
            let head = StrictMessage::Change { epoch: *epoch, number: id.number };
            link.send_strict(false, &[&encode(&head), &call]);
        }
        self.engine().mesh().schedule_flush();
    }

    /// Waits for `event`. Returns `None` if this node has no leader for `leader_timeout`, if it
    /// stops, or if the table is dropped.
    async fn wait_with_leader<T>(
        &self,
        table: Option<&RawTable>,
        leader_timeout: Duration,
        event: impl Future<Output = T>,
    ) -> Option<T> {
        let mut event = std::pin::pin!(event);
        let mut leader_seen_at = Instant::now();
        loop {
            if let Ok(happened) = timeout(STRICT_LEADER_POLL_INTERVAL, &mut event).await {
                return Some(happened);
            }
            if self.group().has_followed_within(2 * STRICT_LEADER_POLL_INTERVAL) {
                leader_seen_at = Instant::now();
            }
            if leader_seen_at.elapsed() >= leader_timeout || self.check_usable(table).is_err() {
                return None;
            }
        }
    }

    /// Returns the names of the nodes that currently say that they can serve the strict tables,
    /// among this node and its linked peers. See [`ServingAnnouncement`].
    pub(crate) fn serving_nodes(&self) -> Vec<String> {
        let topics =
            self.engine().links().topics().subscriber_counts_of_linked(SERVING_TOPICS.as_bytes());
        let names = topics.keys().map(|topic| &topic[SERVING_TOPICS.len()..]);
        names.map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    }

    /// Records whether this node keeps up with a leader. Call this once in each tick.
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

    /// Waits until this node has an *outage*: it has not kept up with a Raft leader for longer than
    /// an election takes. Returns the reason.
    pub(crate) async fn next_outage(&self) -> String {
        loop {
            let notified = self.outages().notified();
            match self.outage() {
                Some(why) => return why,
                None => notified.await,
            }
        }
    }

    /// Returns why this node cannot serve the strict tables, and what the operator can do.
    pub(super) fn unavailable(&self) -> String {
        let reason = self.group().status().and_then(|status| status.unavailable);
        reason.unwrap_or_else(|| "this node is catching up; try again".to_owned())
    }

    /// Returns the status of the Raft group, with an alarm for each *shadowed* table: a table that
    /// is not strict, and was renamed because a strict table has its name.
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

    /// Waits until the Raft group has finished loading its files, successfully or not, or until the
    /// node has stopped.
    pub(crate) async fn loaded(&self) {
        let mut visible = self.visible().subscribe();
        let loaded =
            async { drop(visible.wait_for(|visible| visible.stage() > Stage::Loading).await) };
        self.engine().lifecycle().unless_ended(loaded).await;
    }

    /// Returns a message for the user if the Raft log may have a strict table that this node has
    /// not applied yet. `only` restricts the check to the table of that name. With `None`, any
    /// table or database number counts.
    pub(crate) fn may_lack(&self, only: Option<&str>) -> Option<String> {
        let is_lacking = self.visible().borrow().lacks_hinted(only);
        is_lacking.then(|| {
            // Request a new Raft group in case there is none. If all nodes have lost the group's
            // files, this node could otherwise never catch up.
            self.group().want();
            self.unavailable()
        })
    }

    /// Waits while a peer or a snapshot file says that `name` is a strict table, but this node has
    /// not found that table in the log yet. Afterwards this node either has the table, or knows of
    /// no strict table with that name.
    pub(crate) async fn wait_until_known(
        &self,
        name: &str,
        leader_timeout: Duration,
    ) -> Result<(), CatalogError> {
        let mut visible = self.visible().subscribe();
        let is_known = |visible: &CatalogView| !visible.lacks_hinted(Some(name));
        let known = async {
            while timeout(STRICT_TICK, visible.wait_for(is_known)).await.is_err() {
                // Request a new Raft group in case there is none. If all nodes have lost the
                // group's files, this wait could otherwise never succeed.
                self.group().want();
            }
        };
        let known = self.engine().lifecycle().unless_ended(timeout(leader_timeout, known)).await;
        known
            .ok_or(CatalogError::Stopped)?
            .map_err(|_| CatalogError::NoMajority(self.unavailable()))
    }

    /// Returns the name of the strict table that has this database number, among the tables that
    /// users currently see.
    pub(crate) fn table_of_number(&self, number: u8) -> Option<String> {
        Some(self.visible().borrow().catalog()?.numbered(number)?.name().to_owned())
    }

    /// Returns true if a peer has announced that a strict table has this database number, and this
    /// node has not caught up with the log yet.
    pub(crate) fn is_number_hinted(&self, number: u8) -> bool {
        self.visible().borrow().hinted_numbers().contains(&number)
    }

    /// Returns why this node must not give the database `number` to a new table now, or `None` if
    /// it may. The number may be reserved, or this node may not know all tables of its cluster yet.
    pub(crate) fn why_number_unknown(&self, number: u8) -> Option<String> {
        let visible = self.visible().borrow();
        let is_current = visible.stage() == Stage::Current;
        if let Some(catalog) = visible.catalog().filter(|_| is_current) {
            let is_reserved = catalog.data.reserved.values().any(|reserved| *reserved == number);
            return is_reserved
                .then(|| format!("database {number} is being assigned to a strict table"));
        }
        let has_group = visible.stage() == Stage::Loading || visible.hinted_names().is_some();
        // Request a new Raft group in case there is none. If all nodes have lost the group's files,
        // this node could otherwise never catch up.
        visible.hinted_names().inspect(|_| self.group().want());
        drop(visible);
        let remedy = if !is_current && (has_group || self.group().is_bound()) {
            "start a majority of the voters, or wait for the network partition to heal"
        } else if self.engine().membership().may_miss_tables(self.engine().machine()) {
            "start a majority of the nodes, or wait for the network partition to heal. Only if \
             they are permanently gone, restart this node with --bootstrap"
        } else {
            return None;
        };
        Some(format!(
            "this node has started, and does not know the databases of its cluster yet; {remedy}"
        ))
    }

    /// Waits until the list of strict tables that users see has been updated. Returns the total
    /// number of updates so far, which the caller passes as `known` in its next call.
    pub(crate) async fn changed(&self, known: u64) -> u64 {
        let mut visible = self.visible().subscribe();
        visible
            .wait_for(|visible| visible.changes() != known)
            .await
            .map_or(known, |visible| visible.changes())
    }
}

/// Changes of the catalog.
impl Strict {
    /// Has the leader append a change of the catalog to the Raft log, and waits until this node has
    /// applied it.
    pub(super) async fn change(
        self: &Arc<Self>,
        change: CatalogChange,
        leader_timeout: Duration,
    ) -> Result<ChangeResult, CatalogError> {
        let reply = self.send_and_wait(None, Some(encode(&change).into()), leader_timeout).await?;
        let Reply::Executed(done) = reply else { unreachable!("only the log answers a change") };
        Ok(postcard::from_bytes(&done.payload.unwrap_or_default())
            .expect("this node has encoded it"))
    }

    /// Like [`Strict::change`], but then waits briefly until the linked nodes show the change to
    /// their users too.
    async fn change_for_all(
        self: &Arc<Self>,
        change: CatalogChange,
        leader_timeout: Duration,
    ) -> Result<ChangeResult, CatalogError> {
        let result = self.change(change, leader_timeout).await?;
        if let Ok(version) = result {
            self.unconfirmed_nodes(version, CATALOG_PROPAGATION_TIMEOUT).await;
        }
        Ok(result)
    }

    /// Asks the other nodes to confirm that their users see at least `version` of the catalog.
    /// Returns the nodes that have not confirmed that within `span`. Nodes that have shut down, and
    /// applications that were built without strict tables, are left out.
    async fn unconfirmed_nodes(&self, version: u64, span: Duration) -> Vec<String> {
        let began = Instant::now();
        let mut unconfirmed = Vec::new();
        for name in self.remaining_nodes().into_iter().filter(|name| !self.group().abstains(name)) {
            let mut has_confirmed = false;
            // A new leader epoch ends all waits with `Reply::Retry`, so repeat the request then.
            while !has_confirmed && let Some(link) = self.engine().mesh().named(&name) {
                let left = span.saturating_sub(began.elapsed());
                let Ok(Some(reply)) =
                    timeout(left, self.request_confirmation(&link, version)).await
                else {
                    break;
                };
                has_confirmed = matches!(reply, Reply::Executed(_));
            }
            unconfirmed.extend((!has_confirmed).then_some(name));
        }
        unconfirmed
    }

    /// Returns the names of the other nodes, except those that have shut down cleanly.
    fn remaining_nodes(&self) -> Vec<String> {
        let node = self.engine().machine().lock_for(None);
        let staying = node.nodes().others().filter(|known| !known.node.left);
        staying.map(|known| known.node.id.name.clone()).collect()
    }

    async fn request_confirmation(&self, link: &Link, version: u64) -> Option<Reply> {
        let id = self.next_id();
        let caller = self.requests().callers().join(id)?;
        link.send_strict(false, &[&encode(&StrictMessage::Await { number: id.number, version })]);
        self.engine().mesh().flush_data(link);
        Some(self.requests().callers().wait(caller, || {}).await?.0)
    }

    /// Replies to a peer's request `id` once this node's users see at least `version` of the
    /// catalog.
    ///
    /// On the link, the reply follows the configurations of all tables that this node has created
    /// before. So a peer that is reserving a database number learns of any table here that already
    /// has the number.
    pub(super) fn reply_when_visible(self: &Arc<Self>, version: u64, id: RequestId) {
        let strict = Arc::clone(self);
        self.engine().spawn(async move {
            let mut visible = strict.visible().subscribe();
            let shows_it = visible.wait_for(|visible| {
                let has_it = visible.catalog().is_some_and(|it| it.data.version >= version);
                has_it && visible.stage() == Stage::Current
            });
            if timeout(RESERVATION_CONFIRM_TIMEOUT, shows_it).await.is_ok() {
                strict.send_reply(id, executed_reply(&[]), 0);
            }
        });
    }

    /// See [`Admin::reserve`](crate::admin::Admin::reserve).
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        number: u8,
        leader_timeout: Duration,
    ) -> Result<Reservation, CatalogError> {
        let refusal = |name: &str, state: &str, advice: &str| {
            Err(CatalogError::NoMajority(format!(
                "{name} {state}, and could give its clients another table as database {number}; \
                 {advice}"
            )))
        };
        let is_down = |name: &&String| self.engine().mesh().named(name).is_none();
        if let Some(name) = self.remaining_nodes().iter().find(is_down) {
            return refusal(name, "is down", "try again when it is back");
        }
        // A node that has shut down cleanly is not running behind a network partition. It matters
        // only if it could misuse the number when it returns.
        if let Some(name) = self.uninformed_stopped_nodes().first() {
            let advice = format!(
                "start it, or run `tombolo forget {name}` if it will never return. If a forgotten \
                 node does return, deleted keys may reappear"
            );
            return refusal(name, "has shut down", &advice);
        }
        let token = random();
        let reservation = Reservation { strict: Arc::clone(self), token: Some(token) };
        let version =
            match self.change(CatalogChange::Reserve { token, number }, leader_timeout).await {
                Ok(result) => {
                    result.unwrap_or_else(|_| unreachable!("a number is reserved at any time"))
                }
                // A reservation expires by itself, so an uncertain one can be reported as a plain
                // failure.
                Err(CatalogError::Uncertain(_)) => {
                    return Err(CatalogError::NoMajority(self.unavailable()));
                }
                Err(other) => return Err(other),
            };
        let mut unconfirmed = self.unconfirmed_nodes(version, RESERVATION_CONFIRM_TIMEOUT).await;
        // A node may have shut down meanwhile.
        unconfirmed.extend(self.uninformed_stopped_nodes());
        match unconfirmed.first() {
            Some(name) => refusal(name, "is down", "try again when it is back"),
            None => Ok(reservation),
        }
    }

    /// Returns the nodes that have shut down, and could serve the wrong table under a reserved
    /// database number when they return. There are two reasons:
    /// - A table was dropped, and the node may still have that table.
    /// - The node has a data directory, but was never in the Raft group. So it would not know that
    ///   it must catch up with the log first.
    fn uninformed_stopped_nodes(&self) -> Vec<String> {
        let node = self.engine().machine().lock_for(None);
        let has_dropped = !node.dropped().is_empty();
        let left = node.nodes().others().filter(|known| known.node.left);
        let mut names: Vec<_> = left.map(|known| known.node.id.name.clone()).collect();
        drop(node);
        let has_no_member_id = |name: &str| {
            self.engine().membership().can_keep_log(name) && self.member_ids_of(name).is_empty()
        };
        names.retain(|name| has_dropped || has_no_member_id(name));
        names
    }

    /// Creates a strict table unless it exists, and assigns it a database number if one is given.
    pub(crate) async fn create(
        self: &Arc<Self>,
        name: &str,
        config: &TableConfig,
        number: Option<(u8, Option<Reservation>)>,
        leader_timeout: Duration,
    ) -> Result<(), CatalogError> {
        let mismatch = |theirs: TableConfig| {
            let peer = self.engine().me().name.clone();
            let found =
                TableConfigMismatch { table: name.into(), peer, ours: config.clone(), theirs };
            CatalogError::CreateTable(CreateTableError::Mismatch(Box::new(found)))
        };
        if let Some(other) = self.engine().tables().named(name).filter(|table| !table.is_strict()) {
            return Err(mismatch(other.config()));
        }
        let (number, mut reserved) =
            number.map_or((None, None), |(it, reservation)| (Some(it), reservation));
        // The *generation* distinguishes this table from earlier, dropped tables of the same name.
        // It is random, because a counter could repeat after a recovery of the Raft group has lost
        // entries.
        let full_name = full_name(name, random() as u32 | FIRST_STRICT_GENERATION);
        let logged =
            LoggedTable { full_name, config: config.clone(), history: ConfigHistory::default() };
        let reservation = reserved.as_ref().and_then(|reserved| reserved.token);
        let create = CatalogChange::Create { table: logged.into_frame(), number, reservation };
        let result = self.change_for_all(create, leader_timeout).await?;
        reserved.iter_mut().for_each(|reserved| reserved.token = None);
        result.map(drop).map_err(|error| match error {
            ChangeError::Mismatch(frame) => {
                mismatch(LoggedTable::parse(&frame).expect("this node has encoded it").config)
            }
            ChangeError::Taken(by) => number_taken(&by),
            ChangeError::Full => {
                CatalogError::CreateTable(CreateTableError::TooMany(name.to_owned()))
            }
            ChangeError::Outdated => CatalogError::NoMajority(
                "the reservation of the database number has expired; try again".into(),
            ),
        })
    }

    /// Assigns a database number to a table. Fails if another table has the number, or if the table
    /// was dropped.
    pub(crate) async fn give_number(
        self: &Arc<Self>,
        table: &RawTable,
        (number, mut reserved): (u8, Option<Reservation>),
        leader_timeout: Duration,
    ) -> Result<(), CatalogError> {
        let reservation = reserved.as_ref().and_then(|reserved| reserved.token);
        let change = CatalogChange::Number { table: table.id().0, number, reservation };
        let result = self.change_for_all(change, leader_timeout).await?;
        reserved.iter_mut().for_each(|reserved| reserved.token = None);
        result.map(drop).map_err(|error| match error {
            ChangeError::Taken(by) => number_taken(&by),
            _ => CatalogError::NoMajority("the table has changed meanwhile; try again".into()),
        })
    }

    /// Sets a table's next configuration. Returns false if the table was altered or dropped
    /// meanwhile.
    pub(crate) async fn alter(
        self: &Arc<Self>,
        table: &RawTable,
        config: TableConfig,
        history: ConfigHistory,
        leader_timeout: Duration,
    ) -> Result<bool, CatalogError> {
        let logged = LoggedTable { full_name: table.full_name(), config, history };
        Ok(self
            .change_for_all(CatalogChange::Alter(logged.into_frame()), leader_timeout)
            .await?
            .is_ok())
    }

    /// Drops a table. Returns false if it was dropped before.
    pub(crate) async fn drop_table(
        self: &Arc<Self>,
        table: &RawTable,
        leader_timeout: Duration,
    ) -> Result<bool, CatalogError> {
        Ok(self.change_for_all(CatalogChange::Drop(table.id().0), leader_timeout).await?.is_ok())
    }

    /// Drops a table, unless it has had a write.
    pub(crate) async fn drop_unwritten(
        self: &Arc<Self>,
        table: &RawTable,
        leader_timeout: Duration,
    ) -> Result<(), CatalogError> {
        self.change_for_all(CatalogChange::DropUnwritten(table.id().0), leader_timeout)
            .await
            .map(drop)
    }

    /// Returns the ids under which the node `name` is a member of the Raft group. If the group has
    /// dropped the node, returns its last id according to the catalog.
    fn member_ids_of(&self, name: &str) -> BTreeSet<u64> {
        let present = self.group().member_ids_of(name);
        let Some(catalog) = self.applied_catalog().filter(|_| present.is_empty()) else {
            return present;
        };
        // Skip the catalog's ids that are still in the group: a node with another name may be using
        // them.
        let in_use = self.group().members_by_id();
        let logged =
            catalog.data.member_ids.iter().filter(|(member_id, _)| !in_use.contains_key(member_id));
        logged.filter(|(_, known)| *known == name).map(|(member_id, _)| *member_id).collect()
    }

    /// Removes a node from the Raft group for good, and waits until it no longer votes. Returns
    /// false if the node has no member id.
    pub(crate) async fn retire(self: &Arc<Self>, name: &str) -> Result<bool, CatalogError> {
        let member_ids = self.member_ids_of(name);
        let is_bootstrapped = self.group().status().is_some_and(|status| status.bootstrapped);
        if (is_bootstrapped || self.has_tables()) && !self.is_current() {
            return Err(CatalogError::NoMajority(self.unavailable()));
        }
        if member_ids.is_empty() || !is_bootstrapped {
            return Ok(false);
        }
        // An attempt fails only if another node was removed meanwhile, so this loop ends.
        while self.try_retire(name, &member_ids).await?.is_err() {}
        let began = Instant::now();
        while member_ids.iter().any(|member_id| self.group().votes(*member_id)) {
            if began.elapsed() >= VOTER_REMOVAL_TIMEOUT {
                return Err(CatalogError::Refused(format!(
                    "{name} leaves once it is no longer a voter, and that change needs a majority \
                     of the other voters; start them, and remove {name} again"
                )));
            }
            sleep(CATALOG_PROPAGATION_TIMEOUT / 50).await;
        }
        Ok(true)
    }

    /// Appends an entry that removes `member_ids` from the Raft group for good. Refuses if the
    /// voters would have no majority without these members and those that were removed earlier.
    async fn try_retire(
        self: &Arc<Self>,
        name: &str,
        member_ids: &BTreeSet<u64>,
    ) -> Result<ChangeResult, CatalogError> {
        let catalog = self.applied_catalog().unwrap_or_default();
        let retired = &catalog.data.retired;
        if !self.group().has_majority_without(&member_ids.iter().chain(retired).copied().collect())
        {
            return Err(CatalogError::Refused(format!(
                "nothing was done: without {name}, the voters of the strict tables would have no \
                 majority. If voters are down, bring them back first; otherwise start another \
                 node with a data directory"
            )));
        }
        let retire = CatalogChange::Retire {
            member_ids: member_ids.clone(),
            after: retired.back().copied(),
        };
        self.change(retire, VOTER_REMOVAL_TIMEOUT).await
    }

    /// Tells a linked node that it was removed. Fails only in a build without strict tables.
    pub(crate) fn notify_removed(&self, link: &Link) -> Result<(), CatalogError> {
        link.send_strict(true, &[&encode(&StrictMessage::Removed)]);
        Ok(())
    }

    /// Takes away the vote of a node that is down, until it returns. Returns false if the node has
    /// no member id.
    pub(crate) fn dismiss(&self, name: &str) -> bool {
        self.group().dismiss(name);
        !self.group().member_ids_of(name).is_empty()
    }
}

/// Tells the linked nodes that this node can serve the strict tables. The announcement is a pub/sub
/// subscription to a private topic, so it ends with the link or the process.
///
/// A node with an [outage](Strict::outage) normally sends its clients away only if another node has
/// an announcement. A node that loses its leader ends its announcement long before it reports an
/// outage. So if all nodes lose their leader together, they keep their clients.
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

/// A database number that no node assigns to another table while this value exists. Dropping it
/// releases the number. Get one from [`Admin::reserve`](crate::admin::Admin::reserve).
pub struct Reservation {
    strict: Arc<Strict>,
    /// The random id of the reservation in the Raft log. `None` once the number has been assigned,
    /// which ends the reservation.
    token: Option<u64>,
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").finish_non_exhaustive()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let Some(token) = self.token else { return };
        let strict = Arc::clone(&self.strict);
        // If the release fails, the leader ends the reservation after a timeout.
        let release = async move {
            _ = strict.change(CatalogChange::Release(token), RESERVATION_CONFIRM_TIMEOUT).await
        };
        self.strict.engine().spawn(release);
    }
}

fn number_taken(by: &str) -> CatalogError {
    CatalogError::Refused(format!(
        "the database number is already used by the table {by}: choose another number, or run \
         `tombolo drop {by}` if nobody needs its keys"
    ))
}
