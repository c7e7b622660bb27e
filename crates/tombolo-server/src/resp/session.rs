//! State of a connection between two commands: authentication, selected table, and latest writes.

use std::{
    mem::take,
    sync::{Arc, atomic::Ordering},
};

use tombolo::raw::RawTable;
use tombolo::{Acked, AtomicError, Kind, Receipt};

use super::{
    command::{Queue, TimedPause, Tracking, Watch},
    failure::Failure,
    listening::{Kind as Listens, Listening},
    login::Login,
    meter::Meter,
    monitors::Monitoring,
    registry::ClientInfo,
    shared::Shared,
    wanted::Wanted,
};

/// A table, or one fragment of it, that this connection has written to.
struct WrittenTable {
    table: RawTable,
    latest: Receipt,
    /// True if `latest` still has to be acknowledged before its reply is sent.
    awaited: bool,
    /// True for writes that were already awaited before the command ended. They have a separate
    /// entry, because a leader may have made them, and receipts of different processes are not
    /// comparable.
    settled: bool,
}

/// A selected table.
#[derive(Clone)]
pub(crate) struct Selected {
    pub(crate) table: RawTable,
    /// Number by which the table was selected. `None` if it was selected by its name.
    pub(crate) number: Option<u8>,
}

pub(crate) struct Session {
    pub(crate) shared: Arc<Shared>,
    pub(crate) client: Arc<ClientInfo>,
    pub(crate) table: RawTable,
    /// Database number by which the table was selected. `None` if it was selected by name.
    pub(crate) number: Option<u8>,
    /// Kind of the selected table. Cached, because every command checks it and no table can change
    /// it.
    pub(crate) kind: Kind,
    /// The user that the client has authenticated as.
    pub(crate) login: Login,
    /// Number of the latest command, for CLIENT LIST.
    pub(crate) command: u16,
    /// Pauses of tables that this connection began.
    pub(crate) pauses: Vec<TimedPause>,
    /// Channels that this connection listens to.
    pub(crate) listening: Listening,
    /// Tracking state, if the client has turned on CLIENT TRACKING.
    pub(crate) tracking: Option<Box<Tracking>>,
    pub(crate) meter: Meter,
    /// The commands queued since MULTI; `None` outside a transaction.
    pub(crate) queue: Option<Box<Queue>>,
    /// Keys that must not change before EXEC.
    pub(crate) watch: Vec<Watch>,
    /// True while a deferred command runs: one that waited for a pause to end, or one that EXEC
    /// executes.
    pub(crate) in_turn: bool,
    /// Commands of other clients that this client will be shown, if it has sent MONITOR.
    pub(crate) monitoring: Option<Box<Monitoring>>,
    /// Reply mode that the client chose with CLIENT REPLY.
    pub(crate) wanted: Wanted,
    written: Vec<WrittenTable>,
    /// Index in `written` of the fragment of the selected table that was written last.
    slot: Option<usize>,
    /// Latest write of the current command.
    fresh: Option<Receipt>,
    /// Latest writes of the current command to other fragments of the same table.
    others: Vec<Receipt>,
    /// Table of `fresh`, if it is not the selected one.
    elsewhere: Option<RawTable>,
    /// Index in `written` of the connection's latest write.
    latest: Option<usize>,
    /// True if there was a write since the last replies were sent.
    has_written: bool,
    /// Number of keys that reads have found in this batch. `misses` counts those not found.
    hits: u64,
    misses: u64,
}

impl Session {
    pub(crate) fn new(shared: Arc<Shared>, client: Arc<ClientInfo>) -> Session {
        let table = shared.default_table.clone();
        let login = Login::new(&shared, client.address);
        client.details().table = table.name().to_owned();
        Session {
            shared,
            client,
            kind: table.kind(),
            table,
            number: Some(0),
            login,
            command: u16::MAX,
            pauses: Vec::new(),
            listening: Listening::default(),
            tracking: None,
            meter: Meter::default(),
            queue: None,
            watch: Vec::new(),
            in_turn: false,
            monitoring: None,
            wanted: Wanted::default(),
            written: Vec::new(),
            slot: None,
            fresh: None,
            others: Vec::new(),
            elsewhere: None,
            latest: None,
            has_written: false,
            hits: 0,
            misses: 0,
        }
    }

    /// Counts a key that was looked up by a read, for INFO.
    pub(crate) fn looked_up(&mut self, found: bool) {
        self.hits += u64::from(found);
        self.misses += u64::from(!found);
    }

    /// Adds a batch to the counters of the server.
    pub(crate) fn count_batch(&mut self, commands: usize) {
        let counters = &self.shared.counters;
        counters.commands.fetch_add(commands as u64, Ordering::Relaxed);
        // Most writes look up nothing, and this test is cheaper than updating the shared counters.
        if self.hits + self.misses > 0 {
            counters.hits.fetch_add(take(&mut self.hits), Ordering::Relaxed);
            counters.misses.fetch_add(take(&mut self.misses), Ordering::Relaxed);
        }
    }

    /// Records the numbers of subscriptions for CLIENT LIST.
    pub(crate) fn note_subscriptions(&self) {
        let kinds = [Listens::Channel, Listens::Pattern, Listens::Shard];
        self.client.details().subscriptions = kinds.map(|kind| self.listening.count(kind));
    }

    pub(crate) fn selected(&self) -> Selected {
        Selected { table: self.table.clone(), number: self.number }
    }

    pub(crate) fn select(&mut self, Selected { table, number }: Selected) {
        self.number = number;
        self.client.details().table = table.name().to_owned();
        // The cached slot belongs to the previously selected table.
        self.slot = None;
        self.kind = table.kind();
        if let Some(tracking) = &mut self.tracking {
            tracking.follow(&table);
        }
        self.table = table;
    }

    /// Handles a selected table that is not open. If it was dropped and recreated, selects the new
    /// table of that name.
    pub(crate) fn open_again(&mut self) -> Result<(), Failure> {
        if self.table.is_withdrawn() {
            let table = self.shared.node.raw_table(self.table.name());
            let table = table.ok_or_else(|| self.dropped())?;
            self.select(Selected { table, number: self.number });
        }
        if self.table.is_writable() { Ok(()) } else { Err(Failure::Loading) }
    }

    /// Returns the error for a command on the selected table after it was dropped.
    pub(crate) fn dropped(&self) -> Failure {
        Failure::Other(format!("ERR the table {} was dropped; SELECT another", self.table.name()))
    }

    /// Records a write to the selected table, if there was one. Its reply is held back until the
    /// write is acknowledged.
    pub(crate) fn wrote(&mut self, written: impl Into<Option<Receipt>>) {
        let Some(receipt) = written.into() else { return };
        // Acknowledgements are cumulative, so the latest write to each fragment is enough.
        if let Some(before) = self.fresh.replace(receipt)
            && before.fragment() != receipt.fragment()
        {
            self.others.retain(|other| other.fragment() != receipt.fragment());
            self.others.push(before);
        }
    }

    /// Records a write to any table.
    pub(crate) fn wrote_to(&mut self, table: RawTable, receipt: Receipt) {
        self.elsewhere = (table.name() != self.table.name()).then_some(table);
        self.wrote(receipt);
    }

    /// Records the write of an operation that the leader of the selected table has answered.
    pub(crate) fn leader_answered<T>(&mut self, answer: &Result<(Acked, T), AtomicError>) {
        let receipt = match answer {
            Ok((acked, _)) => acked.receipt,
            Err(AtomicError::Timeout(lacking)) => lacking.receipt,
            Err(_) => None,
        };
        if let Some(receipt) = receipt {
            self.settled(self.table.clone(), receipt);
        }
    }

    /// Records a write whose acknowledgements were waited for already.
    pub(crate) fn settled(&mut self, table: RawTable, receipt: Receipt) {
        let slot = self.place_for(table, receipt, true);
        self.written[slot].latest = receipt;
        self.latest = Some(slot);
        self.has_written = true;
    }

    /// Takes the current command's latest write, with the index of its table in `written`. After
    /// writes to several fragments, each call returns the write to another fragment.
    pub(crate) fn take_written(&mut self) -> Option<(usize, Receipt)> {
        let (receipt, elsewhere) = match self.others.pop() {
            Some(other) => (other, None),
            None => (self.fresh.take()?, self.elsewhere.take()),
        };
        let slot = match elsewhere {
            Some(table) => self.place_for(table, receipt, false),
            None => {
                // Most writes go to the same fragment as the previous one, so try the cached slot
                // first.
                let is_place =
                    |slot: &usize| self.written[*slot].latest.fragment() == receipt.fragment();
                let known = self.slot.filter(is_place);
                let slot =
                    known.unwrap_or_else(|| self.place_for(self.table.clone(), receipt, false));
                *self.slot.insert(slot)
            }
        };
        self.written[slot].latest = receipt;
        self.written[slot].awaited = true;
        self.latest = Some(slot);
        self.has_written = true;
        Some((slot, receipt))
    }

    /// Index in `written` of a table's fragment. Adds the fragment if it is new.
    fn place_for(&mut self, table: RawTable, latest: Receipt, settled: bool) -> usize {
        let known = self.written.iter().position(|written| {
            written.table.name() == table.name()
                && written.latest.fragment() == latest.fragment()
                && written.settled == settled
        });
        let Some(slot) = known else {
            self.written.push(WrittenTable { table, latest, awaited: !settled, settled });
            return self.written.len() - 1;
        };
        // Replace the handle: the table may have been dropped and recreated, and the old one gets
        // no acknowledgements.
        self.written[slot].table = table;
        slot
    }

    /// Returns true if the connection has written since the last call.
    pub(crate) fn take_has_written(&mut self) -> bool {
        take(&mut self.has_written)
    }

    /// The latest write of this connection, with its table.
    pub(crate) fn latest_write(&self) -> Option<(&RawTable, Receipt)> {
        let written = &self.written[self.latest?];
        Some((&written.table, written.latest))
    }

    pub(crate) fn written_table(&self, slot: usize) -> &RawTable {
        &self.written[slot].table
    }

    /// The next table or fragment with a write that must be acknowledged. Returns each one once.
    pub(crate) fn next_awaited(&mut self) -> Option<(&RawTable, Receipt)> {
        let written = self.written.iter_mut().find(|written| written.awaited)?;
        written.awaited = false;
        Some((&written.table, written.latest))
    }

    /// The latest write to each table and fragment that this connection has written to.
    pub(crate) fn latest_writes(&self) -> impl Iterator<Item = (&RawTable, Receipt)> {
        self.written.iter().map(|written| (&written.table, written.latest))
    }
}
