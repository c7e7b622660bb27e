//! The state of the log beside the records: the tables and their numbers. And its changes, as data.

use crate::persistence::snapshot::message;
use crate::table::RawTable;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use tombolo_core::{ConfigHistory, Message, NewTable, TableConfig, TableId, split_name};

/// Number of retired seats that are remembered.
const MAX_RETIRED_IDS: usize = 1_024;

/// The strict tables. It is the same on all nodes after the same entry.
#[derive(Clone, Default)]
pub(super) struct Catalog {
    /// The tables, by their ids.
    pub(super) tables: BTreeMap<TableId, RawTable>,
    pub(super) data: CatalogData,
}

/// The part of a catalog that is plain data.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct CatalogData {
    /// Number of changes so far.
    pub(super) version: u64,
    /// The table of each number, by its id.
    pub(super) numbers: BTreeMap<u8, u64>,
    /// The numbers that are about to be given, by the tokens of their reservations.
    pub(super) reserved: BTreeMap<u64, u8>,
    /// The seats that the nodes have or had last, with their names. The group drops those of absent
    /// learners.
    pub(super) member_ids: BTreeMap<u64, String>,
    /// The seats of the nodes that were removed, the oldest first.
    pub(super) retired: VecDeque<u64>,
    /// Milliseconds by which the time of the tables is ahead of the cluster time.
    pub(super) offset: i64,
}

impl Catalog {
    pub(super) fn named(&self, name: &str) -> Option<&RawTable> {
        self.tables.values().find(|table| table.name() == name)
    }

    pub(super) fn numbered(&self, number: u8) -> Option<&RawTable> {
        self.tables.get(&TableId(*self.data.numbers.get(&number)?))
    }

    /// Makes a change, or says why it is void. `open` finds or creates a table, and declares it.
    pub(super) fn change(
        &mut self,
        change: Change,
        open: impl Fn(&LoggedTable) -> RawTable,
    ) -> io::Result<ChangeResult> {
        let applied = match change {
            Change::Create { table, number, reservation } => {
                let logged = LoggedTable::parse(&table)?;
                self.consume_reservation(reservation)
                    .and_then(|()| self.create(&logged, number, open))
            }
            Change::Number { table, number, reservation } => self
                .consume_reservation(reservation)
                .and_then(|()| self.assign_number(table, number)),
            Change::Alter(table) => {
                let logged = LoggedTable::parse(&table)?;
                let known = self.tables.get(&logged.as_new().id);
                let is_next = |it: &&RawTable| {
                    it.config_history().past().len() + 1 == logged.history.past().len()
                };
                known.filter(is_next).map(|_| drop(open(&logged))).ok_or(ChangeError::Outdated)
            }
            Change::Drop(id) => self.remove(id),
            // All nodes have applied the same writes before this entry, so they decide alike.
            Change::DropUnwritten(id) => match self.tables.get(&TableId(id)) {
                Some(table) if table.was_written() => {
                    Err(ChangeError::Taken(table.name().to_owned()))
                }
                _ => self.remove(id),
            },
            Change::Reserve { token, number } => {
                self.data.reserved.insert(token, number);
                Ok(())
            }
            Change::Release(token) => self.consume_reservation(Some(token)),
            Change::Retire { member_ids, after } => self.retire(member_ids, after),
            Change::MemberIds(member_ids) => {
                self.data.member_ids = member_ids;
                Ok(())
            }
            Change::Offset(offset) => {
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
            Some(other) => return Err(ChangeError::Mismatch(frame(&other.declare()))),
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

/// A change of the catalog. A table is given as the frame of its `Declare`.
#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    /// Creates a table unless one has its name, and gives that a number.
    Create {
        table: Vec<u8>,
        number: Option<u8>,
        reservation: Option<u64>,
    },
    /// Gives a number to the table with this id.
    Number {
        table: u64,
        number: u8,
        reservation: Option<u64>,
    },
    /// Gives a table its next epoch.
    Alter(Vec<u8>),
    Drop(u64),
    Reserve {
        token: u64,
        number: u8,
    },
    Release(u64),
    /// Retires seats, unless another than `after` was retired last. Two removals that are harmless
    /// each could take the last voters together.
    Retire {
        member_ids: BTreeSet<u64>,
        after: Option<u64>,
    },
    Offset(i64),
    MemberIds(BTreeMap<u64, String>),
    /// Drops the table with this id, unless the log has written to it.
    DropUnwritten(u64),
}

/// The reason why a change has had no effect.
#[derive(Serialize, Deserialize)]
pub(super) enum ChangeError {
    /// The table has this other declaration, as a frame.
    Mismatch(Vec<u8>),
    /// The number is that of the table with this name.
    Taken(String),
    /// There are too many tables.
    Full,
    /// The table, its epoch or the reservation is gone, or another removal has come first.
    Outdated,
}

/// The answer to a change: the version of the catalog that has it.
pub(super) type ChangeResult = Result<u64, ChangeError>;

/// A table as the log names it.
pub(super) struct LoggedTable {
    pub(super) full_name: String,
    pub(super) config: TableConfig,
    pub(super) history: ConfigHistory,
}

impl LoggedTable {
    pub(super) fn parse(frame: &[u8]) -> io::Result<LoggedTable> {
        let Message::Declare { name, config, history } = parse(frame)? else {
            return Err(malformed());
        };
        Ok(LoggedTable { full_name: name, config, history })
    }

    pub(super) fn into_frame(self) -> Vec<u8> {
        let LoggedTable { full_name, config, history } = self;
        frame(&Message::Declare { name: full_name, config, history })
    }

    pub(super) fn as_new(&self) -> NewTable<'_> {
        let LoggedTable { full_name, config, history } = self;
        let (name, generation) = split_name(full_name);
        NewTable { id: TableId::of(full_name), name, generation, config, history }
    }
}

pub(super) fn frame(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    tombolo_wire::encode_message(&mut bytes, message);
    bytes
}

pub(super) fn parse(frame: &[u8]) -> io::Result<Message> {
    Ok(message(frame).map_err(io::Error::other)?.ok_or_else(malformed)?.0)
}

pub(super) fn malformed() -> io::Error {
    io::Error::other("the log or its snapshot was written by another release")
}
