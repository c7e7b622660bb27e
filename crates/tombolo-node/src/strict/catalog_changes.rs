//! The asker's side of the changes of the catalog, and the removal of a voter.

use super::catalog::{Change, Named, Outcome, Void};
use super::state::{Message, Strict, answered, encode};
use crate::error::Unchanged;
use crate::table::RawTable;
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

/// Time in which every member must confirm a reservation.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(3);

/// Time for which the answer to any other change waits until the linked nodes show it.
const SHOWN_WITHIN: Duration = Duration::from_millis(500);

/// Time in which a removal must be logged, and the time in which it must take effect.
const RETIRED_WITHIN: Duration = Duration::from_secs(7);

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
        let release =
            async move { _ = strict.change(Change::Release(token), CONFIRMED_WITHIN).await };
        self.strict.engine.spawn(release);
    }
}

impl Strict {
    /// Has the log make a change. When this returns, this node shows it.
    pub(super) async fn change(
        self: &Arc<Self>,
        change: Change,
        patience: Duration,
    ) -> Result<Outcome, Unchanged> {
        let reply = self.ask_leader(None, Some(encode(&change).into()), patience).await?;
        let Reply::Executed(done) = reply else { unreachable!("only the log answers a change") };
        Ok(postcard::from_bytes(&done.payload.unwrap_or_default())
            .expect("this node has encoded it"))
    }

    /// Makes a change, and gives the linked nodes a moment to show it too.
    async fn change_for_all(
        self: &Arc<Self>,
        change: Change,
        patience: Duration,
    ) -> Result<Outcome, Unchanged> {
        let outcome = self.change(change, patience).await?;
        if let Ok(version) = outcome {
            self.lacking(version, SHOWN_WITHIN).await;
        }
        Ok(outcome)
    }

    /// Returns the members that have not confirmed within `span` that they show a version of the
    /// catalog. Members that have left, and programs without strict tables, are not asked.
    async fn lacking(&self, version: u64, span: Duration) -> Vec<String> {
        let began = Instant::now();
        let mut lacking = Vec::new();
        for name in self.staying().into_iter().filter(|name| !self.group.abstains(name)) {
            let mut has_confirmed = false;
            // A new reign ends all waits for replies.
            while !has_confirmed && let Some(link) = self.engine.mesh().named(&name) {
                let left = span.saturating_sub(began.elapsed());
                let Ok(Some(reply)) = timeout(left, self.ask_to_show(&link, version)).await else {
                    break;
                };
                has_confirmed = matches!(reply, Reply::Executed(_));
            }
            lacking.extend((!has_confirmed).then_some(name));
        }
        lacking
    }

    /// Returns the names of the other members that have not said goodbye.
    fn staying(&self) -> Vec<String> {
        let node = self.engine.driver().lock_for(None);
        let staying = node.nodes().others().filter(|known| !known.node.left);
        staying.map(|known| known.node.id.name.clone()).collect()
    }

    async fn ask_to_show(&self, link: &Link, version: u64) -> Option<Reply> {
        let id = self.next_id();
        let caller = self.sequencer.callers().join(id)?;
        link.send_strict(false, &[&encode(&Message::Await { number: id.number, version })]);
        self.engine.mesh().flush_data(link);
        Some(self.sequencer.callers().wait(caller, || {}).await?.0)
    }

    /// Answers a request once this node shows a version of the catalog. The answer follows the
    /// declarations of all tables that this node has created before.
    pub(super) fn answer_at(self: &Arc<Self>, version: u64, id: RequestId) {
        let strict = Arc::clone(self);
        self.engine.spawn(async move {
            let mut shown = strict.shown.subscribe();
            let shows_it = shown.wait_for(|shown| {
                let has_it = shown.catalog.as_ref().is_some_and(|it| it.facts.version >= version);
                has_it && shown.stage == Stage::Current
            });
            if timeout(CONFIRMED_WITHIN, shows_it).await.is_ok() {
                strict.send_reply(id, answered(&[]), 0);
            }
        });
    }

    /// See [`Admin::reserve`](crate::admin::Admin::reserve).
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        number: u8,
        patience: Duration,
    ) -> Result<Reservation, Unchanged> {
        let refusal = |name: &str, state: &str, advice: &str| {
            Err(Unchanged::NoMajority(format!(
                "{name} {state}, and could give its clients another table as database {number}; \
                 {advice}"
            )))
        };
        let is_down = |name: &&String| self.engine.mesh().named(name).is_none();
        if let Some(name) = self.staying().iter().find(is_down) {
            return refusal(name, "is down", "try again when it is back");
        }
        // A node that has shut down cleanly is not behind a network partition.
        if let Some(name) = self.left_uninformed().first() {
            let advice = format!(
                "start it, or run `tombolo forget {name}` if it will never return. If a forgotten \
                 node does return, deleted keys may reappear"
            );
            return refusal(name, "has shut down", &advice);
        }
        let token = random();
        let reservation = Reservation { strict: Arc::clone(self), token: Some(token) };
        let version = match self.change(Change::Reserve { token, number }, patience).await {
            Ok(outcome) => {
                outcome.unwrap_or_else(|_| unreachable!("a number is reserved at any time"))
            }
            // A reservation alone changes nothing that lasts.
            Err(Unchanged::Uncertain(_)) => return Err(Unchanged::NoMajority(self.unavailable())),
            Err(other) => return Err(other),
        };
        let mut lacking = self.lacking(version, CONFIRMED_WITHIN).await;
        // A member may have said goodbye meanwhile.
        lacking.extend(self.left_uninformed());
        match lacking.first() {
            Some(name) => refusal(name, "is down", "try again when it is back"),
            None => Ok(reservation),
        }
    }

    /// Returns the members that have said goodbye, and could serve another table under a number
    /// when they return. They may have a dropped one, or a disk that does not know of the group.
    fn left_uninformed(&self) -> Vec<String> {
        let node = self.engine.driver().lock_for(None);
        let has_dropped = !node.dropped().is_empty();
        let left = node.nodes().others().filter(|known| known.node.left);
        let mut names: Vec<_> = left.map(|known| known.node.id.name.clone()).collect();
        drop(node);
        let has_no_seat = |name: &str| {
            self.engine.membership().can_keep_log(name) && self.seats_of(name).is_empty()
        };
        names.retain(|name| has_dropped || has_no_seat(name));
        names
    }

    /// Creates a table unless it exists, and gives it a number.
    pub(crate) async fn create(
        self: &Arc<Self>,
        name: &str,
        declaration: &TableConfig,
        number: Option<(u8, Option<Reservation>)>,
        patience: Duration,
    ) -> Result<(), Unchanged> {
        let mismatch = |theirs: TableConfig| {
            let peer = self.engine.me().name.clone();
            let found =
                TableConfigMismatch { table: name.into(), peer, ours: declaration.clone(), theirs };
            Unchanged::Declared(CreateTableError::Mismatch(Box::new(found)))
        };
        if let Some(other) = self.engine.tables().named(name).filter(|table| !table.is_strict()) {
            return Err(mismatch(other.declaration()));
        }
        let (number, mut reserved) = number.map_or((None, None), |(it, held)| (Some(it), held));
        // A count could repeat after a recovery.
        let full_name = full_name(name, random() as u32 | FIRST_STRICT_GENERATION);
        let named =
            Named { full_name, declaration: declaration.clone(), epochs: ConfigHistory::default() };
        let reservation = reserved.as_ref().and_then(|reserved| reserved.token);
        let create = Change::Create { table: named.into_frame(), number, reservation };
        let outcome = self.change_for_all(create, patience).await?;
        reserved.iter_mut().for_each(|reserved| reserved.token = None);
        outcome.map(drop).map_err(|void| match void {
            Void::Mismatch(frame) => {
                mismatch(Named::parse(&frame).expect("this node has encoded it").declaration)
            }
            Void::Taken(by) => taken(&by),
            Void::Full => Unchanged::Declared(CreateTableError::TooMany(name.to_owned())),
            Void::Outdated => Unchanged::NoMajority(
                "the reservation of the database number has expired; try again".into(),
            ),
        })
    }

    /// Gives a table a number, unless it is dropped.
    pub(crate) async fn give_number(
        self: &Arc<Self>,
        table: &RawTable,
        (number, mut reserved): (u8, Option<Reservation>),
        patience: Duration,
    ) -> Result<(), Unchanged> {
        let reservation = reserved.as_ref().and_then(|reserved| reserved.token);
        let change = Change::Number { table: table.id().0, number, reservation };
        let outcome = self.change_for_all(change, patience).await?;
        reserved.iter_mut().for_each(|reserved| reserved.token = None);
        outcome.map(drop).map_err(|void| match void {
            Void::Taken(by) => taken(&by),
            _ => Unchanged::NoMajority("the table has changed meanwhile; try again".into()),
        })
    }

    /// Gives a table its next epoch. Returns false if another change has come first.
    pub(crate) async fn alter(
        self: &Arc<Self>,
        table: &RawTable,
        declaration: TableConfig,
        epochs: ConfigHistory,
        patience: Duration,
    ) -> Result<bool, Unchanged> {
        let named = Named { full_name: table.full_name(), declaration, epochs };
        Ok(self.change_for_all(Change::Alter(named.into_frame()), patience).await?.is_ok())
    }

    /// Drops a table. Returns false if it was dropped before.
    pub(crate) async fn drop_table(
        self: &Arc<Self>,
        table: &RawTable,
        patience: Duration,
    ) -> Result<bool, Unchanged> {
        Ok(self.change_for_all(Change::Drop(table.id().0), patience).await?.is_ok())
    }

    /// Drops a table, unless it has had a write.
    pub(crate) async fn drop_unwritten(
        self: &Arc<Self>,
        table: &RawTable,
        patience: Duration,
    ) -> Result<(), Unchanged> {
        self.change_for_all(Change::DropUnwritten(table.id().0), patience).await.map(drop)
    }

    /// Returns the seats of a node in the group, or else the one that it had last.
    fn seats_of(&self, name: &str) -> BTreeSet<u64> {
        let present = self.group.seats_of(name);
        let Some(catalog) = self.catalog.load_full().filter(|_| present.is_empty()) else {
            return present;
        };
        // A seat that the group still has may be in use under another name.
        let in_use = self.group.seats();
        let logged = catalog.facts.seats.iter().filter(|(seat, _)| !in_use.contains_key(seat));
        logged.filter(|(_, known)| *known == name).map(|(seat, _)| *seat).collect()
    }

    /// Takes the vote of a node for good. Returns false if it has no seat.
    pub(crate) async fn retire(self: &Arc<Self>, name: &str) -> Result<bool, Unchanged> {
        let seats = self.seats_of(name);
        let is_founded = self.group.status().is_some_and(|status| status.bootstrapped);
        if (is_founded || self.has_tables()) && !self.is_current() {
            return Err(Unchanged::NoMajority(self.unavailable()));
        }
        if seats.is_empty() || !is_founded {
            return Ok(false);
        }
        // Each further attempt follows the removal of another node.
        while self.try_retire(name, &seats).await?.is_err() {}
        let began = Instant::now();
        while seats.iter().any(|seat| self.group.votes(*seat)) {
            if began.elapsed() >= RETIRED_WITHIN {
                return Err(Unchanged::Refused(format!(
                    "{name} leaves once it is no longer a voter, and that change needs a majority \
                     of the other voters; start them, and remove {name} again"
                )));
            }
            sleep(SHOWN_WITHIN / 50).await;
        }
        Ok(true)
    }

    /// Logs seats as retired, if the voters can spare them beside those that are retired already.
    async fn try_retire(
        self: &Arc<Self>,
        name: &str,
        seats: &BTreeSet<u64>,
    ) -> Result<Outcome, Unchanged> {
        let catalog = self.catalog.load_full().unwrap_or_default();
        let retired = &catalog.facts.retired;
        if !self.group.can_spare(&seats.iter().chain(retired).copied().collect()) {
            return Err(Unchanged::Refused(format!(
                "nothing was done: without {name}, the voters of the strict tables would have no \
                 majority. If voters are down, bring them back first; otherwise start another \
                 node with a data directory"
            )));
        }
        let retire = Change::Retire { seats: seats.clone(), after: retired.back().copied() };
        self.change(retire, RETIRED_WITHIN).await
    }

    /// Tells a linked node that it was removed. Fails only in a build without strict tables.
    pub(crate) fn send_away(&self, link: &Link) -> Result<(), Unchanged> {
        link.send_strict(true, &[&encode(&Message::Removed)]);
        Ok(())
    }

    /// Takes the vote of an absent node, until it returns. Returns false if it has no seat.
    pub(crate) fn dismiss(&self, name: &str) -> bool {
        self.group.dismiss(name);
        !self.group.seats_of(name).is_empty()
    }
}

fn taken(by: &str) -> Unchanged {
    Unchanged::Refused(format!(
        "the database number is already used by the table {by}: choose another number, or run \
         `tombolo drop {by}` if nobody needs its keys"
    ))
}
