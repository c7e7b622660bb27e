//! The asker's side of the changes of the catalog, and the removal of a voter.

use super::catalog::{Change, ChangeError, ChangeResult, LoggedTable};
use super::state::{Message, Strict, encode, executed_reply};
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
use tombolo_platform::random;
use tombolo_platform::timer::{sleep, timeout};
use tombolo_raft::Stage;

/// A number that no member gives to a table meanwhile; from
/// [`Admin::reserve`](crate::admin::Admin::reserve). It is free again when this is dropped.
pub struct Reservation {
    strict: Arc<Strict>,
    /// `None` once the log has used it up.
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
        // After an error the leader lets the reservation lapse.
        let release = async move {
            _ = strict.change(Change::Release(token), RESERVATION_CONFIRM_TIMEOUT).await
        };
        self.strict.engine().spawn(release);
    }
}

impl Strict {
    /// Has the log make a change. When this returns, this node shows it.
    pub(super) async fn change(
        self: &Arc<Self>,
        change: Change,
        leader_timeout: Duration,
    ) -> Result<ChangeResult, CatalogError> {
        let reply = self.send_and_wait(None, Some(encode(&change).into()), leader_timeout).await?;
        let Reply::Executed(done) = reply else { unreachable!("only the log answers a change") };
        Ok(postcard::from_bytes(&done.payload.unwrap_or_default())
            .expect("this node has encoded it"))
    }

    /// Makes a change, and gives the linked nodes a moment to show it too.
    async fn change_for_all(
        self: &Arc<Self>,
        change: Change,
        leader_timeout: Duration,
    ) -> Result<ChangeResult, CatalogError> {
        let result = self.change(change, leader_timeout).await?;
        if let Ok(version) = result {
            self.unconfirmed_nodes(version, CATALOG_PROPAGATION_TIMEOUT).await;
        }
        Ok(result)
    }

    /// Returns the members that have not confirmed within `span` that they show a version of the
    /// catalog. Members that have left, and programs without strict tables, are not asked.
    async fn unconfirmed_nodes(&self, version: u64, span: Duration) -> Vec<String> {
        let began = Instant::now();
        let mut unconfirmed = Vec::new();
        for name in self.remaining_nodes().into_iter().filter(|name| !self.group().abstains(name)) {
            let mut has_confirmed = false;
            // A new reign ends all waits for replies.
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

    /// Returns the names of the other members that have not said goodbye.
    fn remaining_nodes(&self) -> Vec<String> {
        let node = self.engine().driver().lock_for(None);
        let staying = node.nodes().others().filter(|known| !known.node.left);
        staying.map(|known| known.node.id.name.clone()).collect()
    }

    async fn request_confirmation(&self, link: &Link, version: u64) -> Option<Reply> {
        let id = self.next_id();
        let caller = self.requests().callers().join(id)?;
        link.send_strict(false, &[&encode(&Message::Await { number: id.number, version })]);
        self.engine().mesh().flush_data(link);
        Some(self.requests().callers().wait(caller, || {}).await?.0)
    }

    /// Answers a request once this node shows a version of the catalog. The answer follows the
    /// declarations of all tables that this node has created before.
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
        // A node that has shut down cleanly is not behind a network partition.
        if let Some(name) = self.uninformed_stopped_nodes().first() {
            let advice = format!(
                "start it, or run `tombolo forget {name}` if it will never return. If a forgotten \
                 node does return, deleted keys may reappear"
            );
            return refusal(name, "has shut down", &advice);
        }
        let token = random();
        let reservation = Reservation { strict: Arc::clone(self), token: Some(token) };
        let version = match self.change(Change::Reserve { token, number }, leader_timeout).await {
            Ok(result) => {
                result.unwrap_or_else(|_| unreachable!("a number is reserved at any time"))
            }
            // A reservation alone changes nothing that lasts.
            Err(CatalogError::Uncertain(_)) => {
                return Err(CatalogError::NoMajority(self.unavailable()));
            }
            Err(other) => return Err(other),
        };
        let mut unconfirmed = self.unconfirmed_nodes(version, RESERVATION_CONFIRM_TIMEOUT).await;
        // A member may have said goodbye meanwhile.
        unconfirmed.extend(self.uninformed_stopped_nodes());
        match unconfirmed.first() {
            Some(name) => refusal(name, "is down", "try again when it is back"),
            None => Ok(reservation),
        }
    }

    /// Returns the members that have said goodbye, and could serve another table under a number
    /// when they return. They may have a dropped one, or a disk that does not know of the group.
    fn uninformed_stopped_nodes(&self) -> Vec<String> {
        let node = self.engine().driver().lock_for(None);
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

    /// Creates a table unless it exists, and gives it a number.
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
        // A count could repeat after a recovery.
        let full_name = full_name(name, random() as u32 | FIRST_STRICT_GENERATION);
        let logged =
            LoggedTable { full_name, config: config.clone(), history: ConfigHistory::default() };
        let reservation = reserved.as_ref().and_then(|reserved| reserved.token);
        let create = Change::Create { table: logged.into_frame(), number, reservation };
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

    /// Gives a table a number, unless it is dropped.
    pub(crate) async fn give_number(
        self: &Arc<Self>,
        table: &RawTable,
        (number, mut reserved): (u8, Option<Reservation>),
        leader_timeout: Duration,
    ) -> Result<(), CatalogError> {
        let reservation = reserved.as_ref().and_then(|reserved| reserved.token);
        let change = Change::Number { table: table.id().0, number, reservation };
        let result = self.change_for_all(change, leader_timeout).await?;
        reserved.iter_mut().for_each(|reserved| reserved.token = None);
        result.map(drop).map_err(|error| match error {
            ChangeError::Taken(by) => number_taken(&by),
            _ => CatalogError::NoMajority("the table has changed meanwhile; try again".into()),
        })
    }

    /// Gives a table its next epoch. Returns false if another change has come first.
    pub(crate) async fn alter(
        self: &Arc<Self>,
        table: &RawTable,
        config: TableConfig,
        history: ConfigHistory,
        leader_timeout: Duration,
    ) -> Result<bool, CatalogError> {
        let logged = LoggedTable { full_name: table.full_name(), config, history };
        Ok(self.change_for_all(Change::Alter(logged.into_frame()), leader_timeout).await?.is_ok())
    }

    /// Drops a table. Returns false if it was dropped before.
    pub(crate) async fn drop_table(
        self: &Arc<Self>,
        table: &RawTable,
        leader_timeout: Duration,
    ) -> Result<bool, CatalogError> {
        Ok(self.change_for_all(Change::Drop(table.id().0), leader_timeout).await?.is_ok())
    }

    /// Drops a table, unless it has had a write.
    pub(crate) async fn drop_unwritten(
        self: &Arc<Self>,
        table: &RawTable,
        leader_timeout: Duration,
    ) -> Result<(), CatalogError> {
        self.change_for_all(Change::DropUnwritten(table.id().0), leader_timeout).await.map(drop)
    }

    /// Returns the seats of a node in the group, or else the one that it had last.
    fn member_ids_of(&self, name: &str) -> BTreeSet<u64> {
        let present = self.group().seats_of(name);
        let Some(catalog) = self.applied_catalog().filter(|_| present.is_empty()) else {
            return present;
        };
        // A seat that the group still has may be in use under another name.
        let in_use = self.group().seats();
        let logged =
            catalog.data.member_ids.iter().filter(|(member_id, _)| !in_use.contains_key(member_id));
        logged.filter(|(_, known)| *known == name).map(|(member_id, _)| *member_id).collect()
    }

    /// Takes the vote of a node for good. Returns false if it has no seat.
    pub(crate) async fn retire(self: &Arc<Self>, name: &str) -> Result<bool, CatalogError> {
        let member_ids = self.member_ids_of(name);
        let is_bootstrapped = self.group().status().is_some_and(|status| status.bootstrapped);
        if (is_bootstrapped || self.has_tables()) && !self.is_current() {
            return Err(CatalogError::NoMajority(self.unavailable()));
        }
        if member_ids.is_empty() || !is_bootstrapped {
            return Ok(false);
        }
        // Each further attempt follows the removal of another node.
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

    /// Logs seats as retired, if the voters can spare them beside those that are retired already.
    async fn try_retire(
        self: &Arc<Self>,
        name: &str,
        member_ids: &BTreeSet<u64>,
    ) -> Result<ChangeResult, CatalogError> {
        let catalog = self.applied_catalog().unwrap_or_default();
        let retired = &catalog.data.retired;
        if !self.group().can_spare(&member_ids.iter().chain(retired).copied().collect()) {
            return Err(CatalogError::Refused(format!(
                "nothing was done: without {name}, the voters of the strict tables would have no \
                 majority. If voters are down, bring them back first; otherwise start another \
                 node with a data directory"
            )));
        }
        let retire =
            Change::Retire { member_ids: member_ids.clone(), after: retired.back().copied() };
        self.change(retire, VOTER_REMOVAL_TIMEOUT).await
    }

    /// Tells a linked node that it was removed. Fails only in a build without strict tables.
    pub(crate) fn notify_removed(&self, link: &Link) -> Result<(), CatalogError> {
        link.send_strict(true, &[&encode(&Message::Removed)]);
        Ok(())
    }

    /// Takes the vote of an absent node, until it returns. Returns false if it has no seat.
    pub(crate) fn dismiss(&self, name: &str) -> bool {
        self.group().dismiss(name);
        !self.group().seats_of(name).is_empty()
    }
}

fn number_taken(by: &str) -> CatalogError {
    CatalogError::Refused(format!(
        "the database number is already used by the table {by}: choose another number, or run \
         `tombolo drop {by}` if nobody needs its keys"
    ))
}
