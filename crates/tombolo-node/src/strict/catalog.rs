//! The state of the log beside the records: the tables and their numbers. And its changes, as data.

use crate::persistence::snapshot::message;
use crate::table::RawTable;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use tombolo_core::{ConfigHistory, Message, NewTable, TableConfig, TableId, split_name};

/// Number of retired seats that are remembered.
const RETIRED: usize = 1_024;

/// The strict tables. It is the same on all nodes after the same entry.
#[derive(Clone, Default)]
pub(super) struct Catalog {
    /// The tables, by their ids.
    pub(super) tables: BTreeMap<TableId, RawTable>,
    pub(super) facts: Facts,
}

/// The part of a catalog that is plain data.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Facts {
    /// Number of changes so far.
    pub(super) version: u64,
    /// The table of each number, by its id.
    pub(super) numbers: BTreeMap<u8, u64>,
    /// The numbers that are about to be given, by the tokens of their reservations.
    pub(super) reserved: BTreeMap<u64, u8>,
    /// The seats that the nodes have or had last, with their names. The group drops those of absent
    /// learners.
    pub(super) seats: BTreeMap<u64, String>,
    /// The seats of the nodes that were removed, the oldest first.
    pub(super) retired: VecDeque<u64>,
    /// Milliseconds by which the time of the tables is ahead of the cluster time.
    pub(super) offset: i64,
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
        seats: BTreeSet<u64>,
        after: Option<u64>,
    },
    Offset(i64),
    Seats(BTreeMap<u64, String>),
    /// Drops the table with this id, unless the log has written to it.
    DropUnwritten(u64),
}

/// The reason why a change has had no effect.
#[derive(Serialize, Deserialize)]
pub(super) enum Void {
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
pub(super) type Outcome = Result<u64, Void>;

/// A table as the log names it.
pub(super) struct Named {
    pub(super) full_name: String,
    pub(super) declaration: TableConfig,
    pub(super) epochs: ConfigHistory,
}

impl Named {
    pub(super) fn parse(frame: &[u8]) -> io::Result<Named> {
        let Message::Declare { name, config: declaration, history: epochs } = parse(frame)? else {
            return Err(malformed());
        };
        Ok(Named { full_name: name, declaration, epochs })
    }

    pub(super) fn into_frame(self) -> Vec<u8> {
        let Named { full_name, declaration, epochs } = self;
        frame(&Message::Declare { name: full_name, config: declaration, history: epochs })
    }

    pub(super) fn as_new(&self) -> NewTable<'_> {
        let Named { full_name, declaration, epochs } = self;
        let (name, generation) = split_name(full_name);
        NewTable {
            id: TableId::of(full_name),
            name,
            generation,
            config: declaration,
            history: epochs,
        }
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

impl Catalog {
    pub(super) fn named(&self, name: &str) -> Option<&RawTable> {
        self.tables.values().find(|table| table.name() == name)
    }

    pub(super) fn numbered(&self, number: u8) -> Option<&RawTable> {
        self.tables.get(&TableId(*self.facts.numbers.get(&number)?))
    }

    /// Makes a change, or says why it is void. `open` finds or creates a table, and declares it.
    pub(super) fn change(
        &mut self,
        change: Change,
        open: impl Fn(&Named) -> RawTable,
    ) -> io::Result<Outcome> {
        let done = match change {
            Change::Create { table, number, reservation } => {
                let named = Named::parse(&table)?;
                self.use_up(reservation).and_then(|()| self.create(&named, number, open))
            }
            Change::Number { table, number, reservation } => {
                self.use_up(reservation).and_then(|()| self.number(table, number))
            }
            Change::Alter(table) => {
                let named = Named::parse(&table)?;
                let known = self.tables.get(&named.as_new().id);
                let is_next =
                    |it: &&RawTable| it.epochs().past().len() + 1 == named.epochs.past().len();
                known.filter(is_next).map(|_| drop(open(&named))).ok_or(Void::Outdated)
            }
            Change::Drop(id) => self.remove(id),
            // All nodes have applied the same writes before this entry, so they decide alike.
            Change::DropUnwritten(id) => match self.tables.get(&TableId(id)) {
                Some(table) if table.was_written() => Err(Void::Taken(table.name().to_owned())),
                _ => self.remove(id),
            },
            Change::Reserve { token, number } => {
                self.facts.reserved.insert(token, number);
                Ok(())
            }
            Change::Release(token) => self.use_up(Some(token)),
            Change::Retire { seats, after } => self.retire(seats, after),
            Change::Seats(seats) => {
                self.facts.seats = seats;
                Ok(())
            }
            Change::Offset(offset) => {
                self.facts.offset = offset;
                self.tables.values().for_each(|table| table.set_clock_offset(offset));
                Ok(())
            }
        };
        self.facts.version += 1;
        Ok(done.map(|()| self.facts.version))
    }

    fn remove(&mut self, id: u64) -> Result<(), Void> {
        self.facts.numbers.retain(|_, table| *table != id);
        self.tables.remove(&TableId(id)).map(drop).ok_or(Void::Outdated)
    }

    fn retire(&mut self, mut seats: BTreeSet<u64>, after: Option<u64>) -> Result<(), Void> {
        let retired = &mut self.facts.retired;
        if retired.back().copied() != after {
            return Err(Void::Outdated);
        }
        seats.retain(|seat| !retired.contains(seat));
        retired.extend(seats);
        retired.drain(..retired.len().saturating_sub(RETIRED));
        Ok(())
    }

    fn use_up(&mut self, reservation: Option<u64>) -> Result<(), Void> {
        let is_lapsed =
            reservation.is_some_and(|token| self.facts.reserved.remove(&token).is_none());
        if is_lapsed { Err(Void::Outdated) } else { Ok(()) }
    }

    fn number(&mut self, table: u64, number: u8) -> Result<(), Void> {
        self.tables.get(&TableId(table)).ok_or(Void::Outdated)?;
        if let Some(owner) = self.numbered(number).filter(|it| it.id().0 != table) {
            return Err(Void::Taken(owner.name().to_owned()));
        }
        self.facts.numbers.insert(number, table);
        Ok(())
    }

    fn create(
        &mut self,
        named: &Named,
        number: Option<u8>,
        open: impl Fn(&Named) -> RawTable,
    ) -> Result<(), Void> {
        let NewTable { id, name, config: declaration, .. } = named.as_new();
        if let Some(owner) = number.and_then(|it| self.numbered(it)).filter(|it| it.name() != name)
        {
            return Err(Void::Taken(owner.name().to_owned()));
        }
        let id = match self.named(name) {
            Some(it)
                if it.declaration() == *declaration || it.epochs().contains_config(declaration) =>
            {
                it.id()
            }
            Some(other) => return Err(Void::Mismatch(frame(&other.declare()))),
            None if self.tables.len() >= tombolo_core::CreateTableError::MAX_TABLES => {
                return Err(Void::Full);
            }
            None => {
                self.insert(open(named));
                id
            }
        };
        self.facts.numbers.extend(number.map(|number| (number, id.0)));
        Ok(())
    }

    pub(super) fn insert(&mut self, table: RawTable) {
        table.set_clock_offset(self.facts.offset);
        self.tables.insert(table.id(), table);
    }
}
