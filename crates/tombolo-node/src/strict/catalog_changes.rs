//! Requests changes of the catalog: creates, alters and drops strict tables, and removes voters.
//!
//! The *catalog* is the list of strict tables in the Raft log. A change is sent to the leader like
//! any other request, and its result comes from applying the log. The requester then gives the
//! linked nodes a moment to *publish* the change, that is, to show it to their users. So a client
//! that switches nodes usually finds its table.
//!
//! # Reserving a database number
//!
//! The log cannot reach a node that is cut off. Suppose that A assigns database 4 to the strict
//! table `locks`, while C is cut off and gets `SELECT 4`. C would create an eventual table, and its
//! clients would take locks that are not strict. So A first logs a [`Reservation`], and goes on
//! only when every node has confirmed it.
//!
//! # Removing a voter
//!
//! [`Strict::retire`] logs that the node's ids in the Raft group are *retired*, removed for good,
//! and waits until the node no longer votes. It refuses if the remaining voters would have no
//! majority.

use super::catalog::{CatalogChange, ChangeError, ChangeResult, LoggedTable};
use super::state::{Strict, StrictMessage, encode, executed_reply};
use crate::error::CatalogError;
use crate::table::RawTable;
use crate::timeouts::{
    CATALOG_PROPAGATION_TIMEOUT, RESERVATION_CONFIRM_TIMEOUT, VOTER_REMOVAL_TIMEOUT,
};
use crate::transport::link::Link;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{
    ConfigHistory, CreateTableError, FIRST_STRICT_GENERATION, Reply, RequestId, TableConfig,
    TableConfigMismatch, full_name,
};
use tombolo_io::random;
use tombolo_io::timer::{sleep, timeout};
use tombolo_raft::Stage;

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

fn number_taken(by: &str) -> CatalogError {
    CatalogError::Refused(format!(
        "the database number is already used by the table {by}: choose another number, or run \
         `tombolo drop {by}` if nobody needs its keys"
    ))
}
