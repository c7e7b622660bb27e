//! The catalog: all replicated state of the strict tables apart from their records.
//!
//! Every node computes the same [`Catalog`] by applying the same [`CatalogChange`]s in log order. A
//! change is validated only when it is applied, and only against the catalog. For example, nodes A
//! and B both request to create `locks`, with different configurations. Both changes are logged.
//! The first creates the table, and the second fails with [`ChangeError::Mismatch`] on every node.
//!
//! A *number* is a database number, by which a Redis client selects a table. A *member id*
//! identifies a node in the Raft group.
//!
//! # The catalog that users see
//!
//! To *publish* a catalog is to show its tables to users. The published catalog,
//! [`VisibleCatalog`], can differ from the catalog as of the last applied log entry.
//!
//! A restarted node replays old log entries. If users saw each step, a table could vanish and
//! reappear. So the node publishes the catalog from its files once, and publishes later changes
//! only when it has caught up with the log ([`Stage::Current`]).
//!
//! Until then, the log may have tables that the node does not know. Suppose that the strict table
//! `locks` was created while node B was down. B must not let a client create an eventual table
//! `locks`. So B collects *hints*: the names and database numbers that its peers announce, and the
//! names of its own snapshot files. B keeps them free until it has caught up.

use crate::persistence::snapshot::message;
use crate::table::RawTable;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use tokio::sync::watch;
use tombolo_core::{ConfigHistory, Message, NewTable, TableConfig, TableId, split_name};
use tombolo_raft::Stage;

/// The number of Raft member ids of removed nodes that the catalog remembers. Older ones are
/// discarded.
const MAX_RETIRED_IDS: usize = 1_024;

/// The strict tables and their metadata.
///
/// Invariant: the catalog is the same on all nodes after the same entry.
///
/// Invariant: every id in `data.numbers` is a key of `tables`, and no two tables have the same
/// name.
#[derive(Clone, Default)]
pub(super) struct Catalog {
    pub(super) tables: BTreeMap<TableId, RawTable>,
    pub(super) data: CatalogData,
}

/// The metadata of the catalog: everything except the tables themselves. A Raft snapshot stores
/// this struct directly.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct CatalogData {
    /// The number of changes that were applied, including those that failed.
    pub(super) version: u64,
    /// The id of the table that each database number selects.
    pub(super) numbers: BTreeMap<u8, u64>,
    /// The database numbers that are reserved for strict tables, but not assigned yet. The key is
    /// the random token that identifies the reservation.
    pub(super) reserved: BTreeMap<u64, u8>,
    /// The name of the node behind each current or last Raft member id. The Raft group drops a
    /// learner that is down, but an operator who then removes that node for good still needs its
    /// member id.
    pub(super) member_ids: BTreeMap<u64, String>,
    /// The member ids of the nodes that were removed from the cluster, the oldest first.
    pub(super) retired: VecDeque<u64>,
    /// Milliseconds by which the time of the strict tables is ahead of the cluster time. This
    /// offset cancels out jumps of the clocks; see `timeline.rs`.
    pub(super) offset: i64,
}

impl Catalog {
    pub(super) fn named(&self, name: &str) -> Option<&RawTable> {
        self.tables.values().find(|table| table.name() == name)
    }

    pub(super) fn numbered(&self, number: u8) -> Option<&RawTable> {
        self.tables.get(&TableId(*self.data.numbers.get(&number)?))
    }

    /// Applies a change. `open` finds or creates the local table, and sets its configuration.
    ///
    /// The outer error means that the change is malformed. The inner error means that the change
    /// was rejected, for example because the name is taken, and left the tables as they were.
    pub(super) fn change(
        &mut self,
        change: CatalogChange,
        open: impl Fn(&LoggedTable) -> RawTable,
    ) -> io::Result<ChangeResult> {
        let applied = match change {
            CatalogChange::Create { table, number, reservation } => {
                let logged = LoggedTable::parse(&table)?;
                self.consume_reservation(reservation)
                    .and_then(|()| self.create(&logged, number, open))
            }
            CatalogChange::Number { table, number, reservation } => self
                .consume_reservation(reservation)
                .and_then(|()| self.assign_number(table, number)),
            CatalogChange::Alter(table) => {
                let logged = LoggedTable::parse(&table)?;
                let known = self.tables.get(&logged.as_new().id);
                let is_next = |it: &&RawTable| {
                    it.config_history().past().len() + 1 == logged.history.past().len()
                };
                known.filter(is_next).map(|_| drop(open(&logged))).ok_or(ChangeError::Outdated)
            }
            CatalogChange::Drop(id) => self.remove(id),
            // All nodes have applied the same writes before this entry, so they decide alike.
            CatalogChange::DropUnwritten(id) => match self.tables.get(&TableId(id)) {
                Some(table) if table.was_written() => {
                    Err(ChangeError::Taken(table.name().to_owned()))
                }
                _ => self.remove(id),
            },
            CatalogChange::Reserve { token, number } => {
                self.data.reserved.insert(token, number);
                Ok(())
            }
            CatalogChange::Release(token) => self.consume_reservation(Some(token)),
            CatalogChange::Retire { member_ids, after } => self.retire(member_ids, after),
            CatalogChange::MemberIds(member_ids) => {
                self.data.member_ids = member_ids;
                Ok(())
            }
            CatalogChange::Offset(offset) => {
                self.data.offset = offset;
                self.tables.values().for_each(|table| table.set_clock_offset(offset));
                Ok(())
            }
        };
        self.data.version += 1;
        Ok(applied.map(|()| self.data.version))
    }

    fn remove(&mut self, id: u64) -> Result<(), ChangeError> {
        self.data.numbers.retain(|_, table| *table != id);
        self.tables.remove(&TableId(id)).map(drop).ok_or(ChangeError::Outdated)
    }

    fn retire(
        &mut self,
        mut member_ids: BTreeSet<u64>,
        after: Option<u64>,
    ) -> Result<(), ChangeError> {
        let retired = &mut self.data.retired;
        if retired.back().copied() != after {
            return Err(ChangeError::Outdated);
        }
        member_ids.retain(|member_id| !retired.contains(member_id));
        retired.extend(member_ids);
        retired.drain(..retired.len().saturating_sub(MAX_RETIRED_IDS));
        Ok(())
    }

    /// Ends the reservation of a database number that has this token, if a token is given. Fails if
    /// the reservation has already ended.
    fn consume_reservation(&mut self, reservation: Option<u64>) -> Result<(), ChangeError> {
        let has_expired =
            reservation.is_some_and(|token| self.data.reserved.remove(&token).is_none());
        if has_expired { Err(ChangeError::Outdated) } else { Ok(()) }
    }

    fn assign_number(&mut self, table: u64, number: u8) -> Result<(), ChangeError> {
        self.tables.get(&TableId(table)).ok_or(ChangeError::Outdated)?;
        if let Some(owner) = self.numbered(number).filter(|it| it.id().0 != table) {
            return Err(ChangeError::Taken(owner.name().to_owned()));
        }
        self.data.numbers.insert(number, table);
        Ok(())
    }

    fn create(
        &mut self,
        logged: &LoggedTable,
        number: Option<u8>,
        open: impl Fn(&LoggedTable) -> RawTable,
    ) -> Result<(), ChangeError> {
        let NewTable { id, name, config, .. } = logged.as_new();
        if let Some(owner) = number.and_then(|it| self.numbered(it)).filter(|it| it.name() != name)
        {
            return Err(ChangeError::Taken(owner.name().to_owned()));
        }
        let id = match self.named(name) {
            Some(it) if it.config() == *config || it.config_history().contains_config(config) => {
                it.id()
            }
            Some(other) => return Err(ChangeError::Mismatch(frame(&other.config_message()))),
            None if self.tables.len() >= tombolo_core::CreateTableError::MAX_TABLES => {
                return Err(ChangeError::Full);
            }
            None => {
                self.insert(open(logged));
                id
            }
        };
        self.data.numbers.extend(number.map(|number| (number, id.0)));
        Ok(())
    }

    pub(super) fn insert(&mut self, table: RawTable) {
        table.set_clock_offset(self.data.offset);
        self.tables.insert(table.id(), table);
    }
}

/// A change of the catalog, as it is logged. A table is given as an encoded [`LoggedTable`], or by
/// its id.
#[derive(Serialize, Deserialize)]
pub(super) enum CatalogChange {
    /// Creates a table unless one has its name, and assigns the database `number` to the new or
    /// existing table. `reservation` is the token of an earlier `Reserve`, which ends here.
    Create {
        table: Vec<u8>,
        number: Option<u8>,
        reservation: Option<u64>,
    },
    /// Assigns a database number to the table with this id.
    Number {
        table: u64,
        number: u8,
        reservation: Option<u64>,
    },
    /// Sets a table's configuration. Fails unless the new configuration directly follows the
    /// current one, for example if another `Alter` came first.
    Alter(Vec<u8>),
    Drop(u64),
    /// Reserves a database number, so that no node gives it to a table that is not strict. The
    /// random `token` identifies the reservation.
    Reserve {
        token: u64,
        number: u8,
    },
    /// Ends the reservation with this token.
    Release(u64),
    /// Removes these Raft member ids from the group for good. Fails unless `after` is the id that
    /// was removed last. That detects a concurrent removal: two removals that are each harmless
    /// could together remove too many voters.
    Retire {
        member_ids: BTreeSet<u64>,
        after: Option<u64>,
    },
    /// Sets [`CatalogData::offset`].
    Offset(i64),
    /// Sets [`CatalogData::member_ids`].
    MemberIds(BTreeMap<u64, String>),
    /// Drops the table with this id, unless the table has ever had a write.
    DropUnwritten(u64),
}

/// The reason why a change has had no effect.
#[derive(Serialize, Deserialize)]
pub(super) enum ChangeError {
    /// The table exists with another configuration. Contains its encoded [`LoggedTable`].
    Mismatch(Vec<u8>),
    /// The database number belongs to the table with this name.
    Taken(String),
    /// There are too many tables.
    Full,
    /// The catalog has changed since the request was made: the table was dropped or altered, the
    /// reservation of the database number has expired, or another node was removed first.
    Outdated,
}

/// The result of a change: the version of the catalog that first includes it.
pub(super) type ChangeResult = Result<u64, ChangeError>;

/// A table's name and configuration, as the log stores them: encoded as a `TableConfig` message.
pub(super) struct LoggedTable {
    pub(super) full_name: String,
    pub(super) config: TableConfig,
    pub(super) history: ConfigHistory,
}

impl LoggedTable {
    pub(super) fn parse(frame: &[u8]) -> io::Result<LoggedTable> {
        let Message::TableConfig { name, config, history } = parse(frame)? else {
            return Err(malformed());
        };
        Ok(LoggedTable { full_name: name, config, history })
    }

    pub(super) fn into_frame(self) -> Vec<u8> {
        let LoggedTable { full_name, config, history } = self;
        frame(&Message::TableConfig { name: full_name, config, history })
    }

    pub(super) fn as_new(&self) -> NewTable<'_> {
        let LoggedTable { full_name, config, history } = self;
        let (name, generation) = split_name(full_name);
        NewTable { id: TableId::of(full_name), name, generation, config, history }
    }
}

/// Encodes a message as a frame of the wire protocol.
pub(super) fn frame(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    tombolo_wire::encode_message(&mut bytes, message);
    bytes
}

/// Reverses [`frame`].
pub(super) fn parse(frame: &[u8]) -> io::Result<Message> {
    Ok(message(frame).map_err(io::Error::other)?.ok_or_else(malformed)?.0)
}

pub(super) fn malformed() -> io::Error {
    io::Error::other("the log or its snapshot was written by another release")
}

/// The list of strict tables that users see, and the *hints*: names and database numbers of strict
/// tables that this node may not have applied yet. Tasks can wait for changes of either.
///
/// Once the Raft group runs, every change is made under the lock of the node machine.
#[derive(Default)]
pub(super) struct VisibleCatalog(watch::Sender<CatalogView>);

impl VisibleCatalog {
    /// Returns the current view. Changes wait while the result is alive.
    pub(super) fn borrow(&self) -> watch::Ref<'_, CatalogView> {
        self.0.borrow()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<CatalogView> {
        self.0.subscribe()
    }

    /// Shows users `catalog`.
    pub(super) fn publish(&self, catalog: Arc<Catalog>) {
        self.modify(|view| {
            view.catalog = Some(catalog);
            view.changes += 1;
        });
    }

    /// Records that these `names` may belong to strict tables, because this node has snapshot files
    /// of such tables. Call this before the Raft group runs.
    pub(super) fn set_hints_from_files(&self, names: BTreeSet<String>) {
        self.modify(|view| view.hinted_names = Some(names));
    }

    /// Adds the names and database numbers of the strict tables that a peer knows. Returns true if
    /// one of them is new. Call this only while this node has not caught up with the log.
    pub(super) fn add_peer_hints(&self, names: Vec<String>, numbers: Vec<u8>) -> bool {
        let mut is_new = false;
        self.modify(|view| {
            is_new = view.hinted_names.is_none()
                || names.iter().any(|name| !view.names_from_peers.contains(name))
                || numbers.iter().any(|number| !view.hinted_numbers.contains(number));
            view.hinted_names.get_or_insert_default().extend(names.iter().cloned());
            view.names_from_peers.extend(names);
            view.hinted_numbers.extend(numbers);
        });
        is_new
    }

    /// Records how far this node has caught up. At [`Stage::Current`], discards all hints and
    /// returns the hinted names.
    pub(super) fn set_stage(&self, stage: Stage) -> Option<BTreeSet<String>> {
        let mut discarded = None;
        self.modify(|view| {
            view.stage = stage;
            if stage == Stage::Current {
                discarded = view.hinted_names.take();
                view.names_from_peers.clear();
                view.hinted_numbers.clear();
            }
        });
        discarded
    }

    fn modify(&self, change: impl FnOnce(&mut CatalogView)) {
        self.0.send_modify(|view| {
            change(view);
            view.assert_invariants();
        });
    }
}

/// The state of a [`VisibleCatalog`] at one moment.
///
/// Invariant: `hinted_names` is `None` while `stage` is [`Stage::Current`].
///
/// Invariant: `names_from_peers` is a subset of `hinted_names`, and `hinted_numbers` is empty while
/// `hinted_names` is `None`.
#[derive(Default)]
pub(super) struct CatalogView {
    catalog: Option<Arc<Catalog>>,
    changes: u64,
    stage: Stage,
    hinted_names: Option<BTreeSet<String>>,
    names_from_peers: BTreeSet<String>,
    hinted_numbers: BTreeSet<u8>,
}

impl CatalogView {
    /// Returns the list of strict tables that users see, or `None` before the node has loaded one.
    pub(super) fn catalog(&self) -> Option<&Catalog> {
        self.catalog.as_deref()
    }

    /// Returns how often the list of strict tables that users see has been updated.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the names that may belong to strict tables, according to this node's snapshot files
    /// and its peers. An empty set means that a peer knows of a Raft group, but of no table.
    pub(super) fn hinted_names(&self) -> Option<&BTreeSet<String>> {
        self.hinted_names.as_ref()
    }

    /// Returns the names of the strict tables that peers have announced. Only these names are
    /// passed on to other peers, and not those from snapshot files, because such a file may be left
    /// over from a Raft group that no longer exists.
    pub(super) fn names_from_peers(&self) -> &BTreeSet<String> {
        &self.names_from_peers
    }

    /// Returns the database numbers that peers have announced.
    pub(super) fn hinted_numbers(&self) -> &BTreeSet<u8> {
        &self.hinted_numbers
    }

    /// Returns true if a peer or a snapshot file has named a strict table that users cannot see on
    /// this node yet. `only` restricts the check to the table of that name. With `None`, a missing
    /// database number counts too.
    pub(super) fn lacks_hinted(&self, only: Option<&str>) -> bool {
        let has_name = |name| self.catalog.as_ref().is_some_and(|it| it.named(name).is_some());
        let has_number =
            |number| self.catalog.iter().any(|it| it.data.numbers.contains_key(number));
        let mut hinted = self.hinted_names.iter().flatten().map(String::as_str);
        hinted.any(|name| only.is_none_or(|only| only == name) && !has_name(name))
            // A table of the published catalog may have got its number in a later entry.
            || only.is_none() && !self.hinted_numbers.iter().all(has_number)
    }

    fn assert_invariants(&self) {
        match &self.hinted_names {
            Some(names) => {
                debug_assert!(self.stage != Stage::Current, "a current node needs no hints");
                debug_assert!(self.names_from_peers.is_subset(names));
            }
            None => {
                debug_assert!(self.names_from_peers.is_empty() && self.hinted_numbers.is_empty());
            }
        }
    }
}
