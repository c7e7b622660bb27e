//! Applies committed log entries and Raft snapshots to the strict tables.
//!
//! The Raft group calls [`Strict::apply`] for each entry, on the leader and the followers alike. An
//! entry does one of three things:
//! - It begins a *leader epoch*, a span of the log in which one process executes all requests.
//! - It writes one *batch*, the results of several requests, to a table.
//! - It changes the *catalog*, the list of strict tables.
//!
//! The last two kinds are ignored if their epoch has ended. If an entry has the reply to a request
//! of this node, applying it wakes the caller.
//!
//! To *publish* the catalog is to show its tables to users. While a node replays old entries, it
//! does not publish each change, and relies on *hints* about the tables that it may lack. See
//! `visible_catalog.rs`.
//!
//! # Snapshots
//!
//! A Raft snapshot is a sequence of blocks, each preceded by its length. The first block has the
//! leader epoch and the catalog, with the configurations of all tables. Then the tables follow in
//! the same order. Each has one block with its log position, and the blocks of a sync response with
//! its records.

use super::catalog::{Catalog, CatalogChange, CatalogData, LoggedTable, frame, malformed, parse};
use super::epochs::LeaderEpoch;
use super::state::{LogCommand, Strict, clocks, encode, executed_reply};
use crate::registry::RegistryHost;
use crate::table::RawTable;
use crate::table::backend::TableBackend;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;
use tombolo_core::{
    ChunkKey, Dot, ExecutedReply, Incarnation, Message, Node, Reply, RequestId, SyncBody, TableId,
};
use tombolo_data::{LogEntry, LogPosition};
use tombolo_raft::{SnapshotWriter, Stage};
use tombolo_store::{ConcurrentStore, SnapshotStream};

/// The list of strict tables as a Raft snapshot stores it: the metadata, and each table's name and
/// configuration as an encoded `Declare` message.
type SavedCatalog<'a> = (CatalogData, Vec<&'a [u8]>);

impl Strict {
    /// Applies a committed entry. Fails only if the entry is malformed, or if this node's state
    /// differs from the leader's.
    pub(super) fn apply(&self, command: &[u8]) -> io::Result<()> {
        let (command, rest) = postcard::take_from_bytes(command).or(Err(malformed()))?;
        let is_present = |epoch: u64| epoch == self.epochs().applied().id;
        match command {
            LogCommand::Begin(epoch) => {
                if self.applied_catalog().is_none() {
                    self.replace_catalog(CatalogData::default(), &[])?;
                    self.publish_if_current();
                }
                self.begin_epoch(epoch, &Reply::Retry);
                Ok(())
            }
            LogCommand::Batch { epoch, table } if is_present(epoch) => {
                self.table(TableId(table)).map_or(Ok(()), |table| self.apply_batch(&table, rest))
            }
            LogCommand::Change { epoch, request } if is_present(epoch) => {
                self.apply_change(postcard::from_bytes(rest).or(Err(malformed()))?, request)
            }
            LogCommand::Batch { .. } | LogCommand::Change { .. } => Ok(()),
        }
    }

    /// Makes `epoch` the current leader epoch of this node. All requests that still wait were sent
    /// in the previous epoch, and their callers get `reply`.
    pub(super) fn begin_epoch(&self, epoch: LeaderEpoch, reply: &Reply) {
        self.epochs().begin(epoch, || self.requests().callers().reply_to_all(reply, 0));
    }

    /// Applies the writes of a batch, and then passes the logged replies to this node's callers.
    fn apply_batch(&self, table: &RawTable, entry: &[u8]) -> io::Result<()> {
        assert!(table.is_strict(), "the log writes to no table that merges");
        let me = self.me();
        let mut own = Vec::new();
        let collect_reply = |id: RequestId, payload: &[u8], seq| {
            if id.origin == me {
                let dot = Some(Dot { origin: Incarnation::LOG, seq });
                own.push((
                    id.number,
                    ExecutedReply {
                        dot,
                        payload: Some(payload.into()),
                        ..ExecutedReply::default()
                    },
                ));
            }
        };
        let applied = LogEntry::parse(entry)
            .and_then(|parsed| table.apply(parsed, entry.len(), collect_reply));
        self.timeline().note_entry(table.now().0 as i64);
        own.into_iter()
            .for_each(|(number, done)| self.reply_to_caller(number, Reply::Executed(done), 0));
        // Ignore an error in a table that was dropped. Its records are gone, so the error does not
        // mean that this node's state differs from the leader's.
        applied.or_else(|error| table.is_dropped().then_some(()).ok_or(io::Error::other(error)))
    }

    fn apply_change(&self, change: CatalogChange, (origin, number): (u64, u64)) -> io::Result<()> {
        let mut node = self.engine().machine().lock();
        let mut catalog = Arc::unwrap_or_clone(self.applied_catalog().ok_or_else(malformed)?);
        let altered = match &change {
            CatalogChange::Alter(table) => Some(LoggedTable::parse(table)?.as_new().id),
            _ => None,
        };
        let result = catalog.change(change, |named| node.tables().open_strict(named.as_new()))?;
        self.set_applied_catalog(Some(catalog));
        if self.is_current() {
            self.publish(&mut node);
            let altered = altered.filter(|_| result.is_ok()).and_then(|id| self.table(id));
            altered.inspect(|table| self.engine().notify_altered(&node, table));
        }
        drop(node);
        if origin == self.me().0 {
            self.reply_to_caller(number, executed_reply(&encode(&result)), 0);
        }
        Ok(())
    }

    /// Replaces the list of strict tables, for example from a Raft snapshot. Each of `tables` is an
    /// encoded [`LoggedTable`]. A table that this node already has keeps its records. Returns the
    /// tables in the order of `tables`.
    pub(super) fn replace_catalog(
        &self,
        data: CatalogData,
        tables: &[&[u8]],
    ) -> io::Result<Vec<RawTable>> {
        let node = self.engine().machine().lock();
        let mut catalog = Catalog { data, ..Catalog::default() };
        let mut opened = Vec::new();
        for frame in tables {
            let table = node.tables().open_strict(LoggedTable::parse(frame)?.as_new());
            catalog.insert(table.clone());
            opened.push(table);
        }
        self.set_applied_catalog(Some(catalog));
        Ok(opened)
    }

    pub(super) fn publish_if_current(&self) {
        let mut node = self.engine().machine().lock();
        if self.is_current() {
            self.publish(&mut node);
        }
    }

    /// Makes the strict tables that exist as of the last applied entry available to users, and
    /// drops all other strict tables.
    fn publish(&self, node: &mut Node<RegistryHost>) {
        let Some(catalog) = self.applied_catalog() else { return };
        self.engine().publish_strict_tables(node, &catalog.tables.values().collect::<Vec<_>>());
        self.visible().publish(catalog);
    }

    /// Records how far this node has caught up with the Raft log. Shows the strict tables to users
    /// once when the node's own files are loaded, and again when the node has caught up with a
    /// leader.
    pub(super) fn set_stage(&self, stage: Stage) {
        let mut node = self.engine().machine().lock();
        let is_first = self.visible().borrow().catalog().is_none();
        let is_published = stage == Stage::Current || stage == Stage::Loaded && is_first;
        if is_published {
            self.publish(&mut node);
        }
        if stage == Stage::Current {
            // Set the clock of the strict tables only now, because the cluster time of a new
            // process can jump when it first compares its clock with its peers.
            self.timeline().resume(clocks(), self.offset());
        }
        let hinted = self.visible().set_stage(stage);
        // Send the names of the strict tables to the peers that linked before this node knew them.
        if is_published && is_first {
            self.send_hints_to_all();
        }
        let catalog = self.applied_catalog().unwrap_or_default();
        // If a snapshot file or a peer has named a table that the log lacks, that table was dropped
        // while this node was down. Have its snapshot file removed.
        if hinted.is_some_and(|names| names.iter().any(|name| catalog.named(name).is_none())) {
            self.engine().tables().note_dropped();
        }
        self.reserve_strict_names(&mut node);
    }

    /// Handles a peer's *hints*: the names and database numbers of the strict tables that the peer
    /// knows. Until this node has caught up with the log, it gives them to no other table.
    pub(super) fn receive_hints(&self, names: Vec<String>, numbers: Vec<u8>) {
        let mut node = self.engine().machine().lock();
        if !self.is_current() {
            if self.visible().add_peer_hints(names, numbers) {
                // Pass the hints on, because a peer may have no link with their sender.
                self.send_hints_to_all();
            }
            self.reserve_strict_names(&mut node);
        }
    }

    fn send_hints_to_all(&self) {
        self.engine().mesh().links().iter().for_each(|link| self.send_hints(link));
    }

    /// Keeps tables that are not strict from using the name of a strict table. That includes names
    /// that this node knows only from its peers or its snapshot files so far.
    pub(super) fn reserve_strict_names(&self, node: &mut Node<RegistryHost>) {
        let mut names = self.visible_names();
        names.extend(self.visible().borrow().hinted_names().into_iter().flatten().cloned());
        self.engine().reserve_strict_names(node, names);
    }

    pub(super) fn visible_names(&self) -> BTreeSet<String> {
        let visible = self.visible().borrow();
        let tables = visible.catalog().into_iter().flat_map(|catalog| catalog.tables.values());
        tables.map(|table| table.name().to_owned()).collect()
    }

    /// Begins a copy-on-write snapshot of all strict tables. The returned function writes the
    /// snapshot, while further entries are applied.
    pub(super) fn snapshot(&self) -> SnapshotWriter {
        let begin = |table: RawTable| {
            // The snapshot keeps a copy of each record that is overwritten meanwhile. These copies
            // need no memory limit, because they cannot exceed the table's present size.
            let (position, records) = table.with_writer(|writer| {
                (writer.position(), SnapshotStream::begin(writer.table, usize::MAX))
            });
            (frame(&table.declare()), position, records)
        };
        let tables: Vec<_> = self.tables().into_iter().map(begin).collect();
        let configs: Vec<&[u8]> = tables.iter().map(|(config, ..)| &config[..]).collect();
        let catalog = self.applied_catalog();
        let head =
            encode(&(*self.epochs().applied(), catalog.as_ref().map(|it| (&it.data, configs))));
        Box::new(move |out| {
            write_block(out, &head)?;
            for (_, position, records) in tables {
                write_block(out, &encode(&position))?;
                for body in records {
                    let body = body.or(Err(io::ErrorKind::OutOfMemory))?;
                    write_block(
                        out,
                        &frame(&Message::Sync { table: TableId(0), session: 0, body }),
                    )?;
                }
            }
            Ok(())
        })
    }

    /// Replaces the state by a Raft snapshot, or by the empty state if `snapshot` is `None`.
    pub(super) fn install(&self, snapshot: Option<&mut dyn Read>) -> io::Result<()> {
        // Send no request until the new state is complete. The waiting callers cannot learn their
        // results, because the snapshot skips the entries that have their replies.
        self.begin_epoch(LeaderEpoch::default(), &Reply::Uncertain);
        self.set_applied_index(0);
        let before = self.engine().tables().of_backend(TableBackend::Raft);
        let mut installed = BTreeSet::new();
        let mut epoch = LeaderEpoch::default();
        if let Some(from) = snapshot {
            let tables;
            (epoch, tables) = self.install_catalog(from)?;
            for table in tables {
                install_table(&table, from)?;
                self.timeline().note_entry(table.now().0 as i64);
                installed.insert(table.id());
            }
        } else {
            self.set_applied_catalog(None);
        }
        // Tables that the snapshot lacks are emptied, not dropped: later entries may create them
        // again.
        for table in before.iter().filter(|table| !installed.contains(&table.id())) {
            let nothing = table.begin_install();
            table.end_install(&nothing, LogPosition::default());
        }
        self.publish_if_current();
        self.begin_epoch(epoch, &Reply::Uncertain);
        Ok(())
    }

    /// Reads the first block of a snapshot. Returns its leader epoch, and the tables whose records
    /// follow.
    fn install_catalog(&self, from: &mut dyn Read) -> io::Result<(LeaderEpoch, Vec<RawTable>)> {
        let block = read_block(from)?;
        let (epoch, catalog): (LeaderEpoch, Option<SavedCatalog<'_>>) =
            postcard::from_bytes(&block).or(Err(malformed()))?;
        let Some((data, configs)) = catalog else {
            self.set_applied_catalog(None);
            return Ok((epoch, Vec::new()));
        };
        Ok((epoch, self.replace_catalog(data, &configs)?))
    }
}

/// Reads one table's log position and records from a snapshot, and installs them in `table`.
fn install_table(table: &RawTable, from: &mut dyn Read) -> io::Result<()> {
    let position = postcard::from_bytes(&read_block(from)?).or(Err(malformed()))?;
    let mut installed = table.begin_install();
    loop {
        let message = parse(&read_block(from)?)?;
        ConcurrentStore::check_pages(&message).or(Err(malformed()))?;
        let Message::Sync { body, .. } = message else {
            return Err(malformed());
        };
        match body {
            SyncBody::End(_) => break,
            SyncBody::Chunk(chunk) => {
                let chunk = chunk.without_pages::<ConcurrentStore>().or(Err(malformed()))?;
                table.peek_core(|core| {
                    for ChunkKey { key, entries, .. } in &chunk.keys {
                        entries
                            .iter()
                            .for_each(|it| core.install(&mut installed, key, it.as_ref()));
                    }
                });
            }
            _ => {}
        }
    }
    table.end_install(&installed, position);
    Ok(())
}

fn write_block(out: &mut dyn Write, block: &[u8]) -> io::Result<()> {
    out.write_all(&(block.len() as u64).to_le_bytes())?;
    out.write_all(block)
}

fn read_block(from: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let mut block = Vec::new();
    from.take(u64::from_le_bytes(length)).read_to_end(&mut block)?;
    Ok(block)
}
