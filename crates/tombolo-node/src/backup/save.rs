//! Makes a backup while writers go on.
//!
//! A backup must show all its tables at one moment, but reading them can take minutes. So
//! [`Node::snapshot_tables`] begins a copy-on-write snapshot of each table. If a client then
//! overwrites `x` before the backup has read it, the old value stays in memory until it is saved.
//! [`Backup`] reads the snapshots in small steps, and encodes their keys as `format.rs` describes.
//!
//! [`TableExport`] reads the same kind of snapshot as the keys of a Redis database.

use super::format::{
    self, BackupHeader, DATABASE_NUMBERS, FUNCTION_TEXTS, saved_numbers, saved_text,
};
use crate::clock::{ClockOffset, now};
use crate::debug_as;
use crate::error::WriteError;
use crate::node::Node;
use crate::persistence::container::{ContainerKind, ContainerWriter};
use crate::table::{RawTable, snapshot_all};
use std::collections::VecDeque;
use tombolo_core::Millis;
use tombolo_data::Value;
use tombolo_data::saved::CollectionSaver;
use tombolo_store::{CowSnapshot, ExportLosses, ExportReader, ExportedValue};

/// The backup reads its tables in turns. This is the largest number of steps through one table's
/// snapshot in a turn. Each step yields a few keys.
const KEYS_PER_TURN: usize = 512;

/// A backup in progress, from [`Node::backup`]. Iterate over it to get the bytes of the backup
/// file, in chunks.
///
/// A chunk has a few hundred KiB, unless a single value is larger, and may be empty. The iterator
/// ends after an error. The time for one chunk does not depend on the size of a table or
/// collection. In an async task, yield to the runtime after each chunk.
///
/// The file has all keys as readers saw them when the backup started, at the same moment in all
/// tables. For a key in conflict, it has only the value that readers saw.
///
/// A backup does not block writes. Overwritten values stay in memory until they are saved. For each
/// table, they may take at most 64 MiB or a quarter of its size, and less under a tight memory
/// limit.
pub struct Backup {
    /// Divides the output into blocks with checksums. `None` once the file is complete, or after an
    /// error.
    writer: Option<ContainerWriter>,
    /// The tables that still have keys to save. They are read in turns, because a table keeps its
    /// overwritten values in memory until they are saved, and a table that had to wait would
    /// collect too many.
    sources: VecDeque<TableBackup>,
    out: Vec<u8>,
}

debug_as!(Backup, backup, unfinished: backup.sources.len());

impl Node {
    /// Starts a [backup](crate::backup) of all tables, or only of the table `only`. The cluster
    /// accepts writes during the backup. The call first waits for running transactions on these
    /// tables.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn backup(&self, only: Option<&str>) -> Result<Backup, BackupError> {
        self.wait_until_table_known(only).await.map_err(BackupError::TablesUnknown)?;
        let strict =
            self.raw_tables().into_iter().find(|table| table.backend().has_logged_catalog());
        if let Some(table) = strict.filter(|_| only.is_none()) {
            // Catching up with the Raft log may reveal further strict tables, so do that before
            // listing them.
            self.confirm(&table).await?;
        }
        let mut tables = self.raw_tables();
        tables.retain(|table| only.is_none_or(|only| table.name() == only));
        let snapshots = self.snapshot_tables(&tables).await?;
        let source = |(number, snapshot)| TableBackup { number, snapshot, saving: None };
        let sources = (0..).zip(snapshots).map(source).collect();
        let header = BackupHeader {
            cluster: self.engine().admission().local().cluster().to_owned(),
            node: self.name().to_owned(),
            at: now().0,
            has_all_tables: only.is_none(),
        };
        let mut out = Vec::new();
        let mut writer = ContainerWriter::new(ContainerKind::Backup, &mut out);
        writer.raw().extend(postcard::to_vec(&header).expect("a vector takes any size"));
        // A backup of one table also includes the records of system tables that it depends on: its
        // database numbers, and the source of its Lua conflict function.
        let mut extras = Vec::new();
        for table in &tables {
            let config = table.config();
            format::write_table(writer.raw(), table.name(), &config);
            writer.end_block_if_full(&mut out);
            if only.is_some() {
                extras.extend(saved_numbers(self, table.name()).map(|it| (DATABASE_NUMBERS, it)));
                let text = saved_text(self, &config.policy);
                extras.extend(text.map(|(texts, piece)| (FUNCTION_TEXTS, (texts, vec![piece]))));
            }
        }
        for (name, (config, _)) in &extras {
            format::write_table(writer.raw(), name, config);
        }
        for (number, (_, (_, pieces))) in (tables.len() as u32..).zip(extras) {
            for piece in pieces {
                format::begin_piece(writer.raw(), number);
                writer.raw().extend(piece);
                writer.end_block_if_full(&mut out);
            }
        }
        Ok(Backup { writer: Some(writer), sources, out })
    }

    /// Begins a copy-on-write snapshot of each of `tables`, all at the same moment, and returns
    /// them in the same order. The call waits until no transaction has locked one of the tables.
    ///
    /// The snapshots have every write to a strict table that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`BackupError::NotReady`], [`BackupError::CatchingUp`] and [`BackupError::Unconfirmed`].
    ///
    /// # Panics
    ///
    /// If a table is given twice.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn snapshot_tables(
        &self,
        tables: &[RawTable],
    ) -> Result<Vec<TableSnapshotReader>, BackupError> {
        let names: std::collections::HashSet<&str> = tables.iter().map(RawTable::name).collect();
        assert_eq!(names.len(), tables.len(), "a table is given twice");
        if let Some(table) = tables.iter().find(|table| !table.is_writable()) {
            return Err(BackupError::NotReady { table: table.name().to_owned() });
        }
        for table in tables {
            self.confirm(table).await?;
        }
        let (snapshots, now) = snapshot_all(tables)
            .map_err(|table| BackupError::CatchingUp { table: table.name().to_owned() })?;
        let begun = |(table, snapshot): (&RawTable, CowSnapshot)| {
            let at = if table.backend().uses_log_time() { table.now() } else { now };
            TableSnapshotReader {
                name: table.name().to_owned(),
                snapshot,
                at,
                offset: table.clock_offset(),
            }
        };
        Ok(tables.iter().zip(snapshots).map(begun).collect())
    }

    /// Waits until this node has every acknowledged write of a strict table.
    pub(super) async fn confirm(&self, table: &RawTable) -> Result<(), BackupError> {
        table.barrier(self.ack.1).await.map_err(|error| BackupError::Unconfirmed {
            table: table.name().to_owned(),
            error: Box::new(error),
        })
    }
}

impl Iterator for Backup {
    type Item = Result<Vec<u8>, BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut writer = self.writer.take()?;
        let Some(mut source) = self.sources.pop_front() else {
            writer.end(&mut self.out);
            return Some(Ok(std::mem::take(&mut self.out)));
        };
        match source.save(&mut writer, &mut self.out) {
            Ok(has_more) => self.sources.extend(has_more.then_some(source)),
            Err(error) => {
                self.sources.clear();
                return Some(Err(error));
            }
        }
        self.writer = Some(writer);
        Some(Ok(std::mem::take(&mut self.out)))
    }
}

/// A table that is being saved.
struct TableBackup {
    /// The number of the table in the file.
    number: u32,
    snapshot: TableSnapshotReader,
    /// The unsaved rest of the current key, if that is a collection too large to be saved in one
    /// step.
    saving: Option<CollectionSaver>,
}

impl TableBackup {
    /// Saves some keys, or the next part of a large collection. Returns false at the end of the
    /// table.
    fn save(
        &mut self,
        writer: &mut ContainerWriter,
        out: &mut Vec<u8>,
    ) -> Result<bool, BackupError> {
        let TableBackup { number, snapshot, saving } = self;
        if let Some(rest) = saving.take() {
            format::begin_piece(writer.raw(), *number);
            *saving = rest.save_next(writer.raw());
            writer.end_block_if_full(out);
            return Ok(true);
        }
        for _ in 0..KEYS_PER_TURN {
            let has_more = snapshot.step(|key, value| {
                format::begin_piece(writer.raw(), *number);
                *saving = CollectionSaver::begin(key, value, writer.raw());
                writer.end_block_if_full(out);
            })?;
            if !has_more {
                return Ok(false);
            }
            if saving.is_some() || !out.is_empty() {
                break;
            }
        }
        Ok(true)
    }
}

/// An error that prevents or ends a backup.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A table has not finished syncing on this node, so the backup would silently lack data. Wait,
    /// or back up another node.
    #[error(
        "the node is not ready: table {table:?} is still syncing; wait, or back up from another \
         node"
    )]
    NotReady {
        /// Name of the table.
        table: String,
    },
    /// The node has just started, and may not know all tables of its cluster yet. The message says
    /// why.
    #[error("no backup was made, because it could miss tables: {0}")]
    TablesUnknown(String),
    /// A table is [catching up](Node::catching_up) on this node, so it may contain part of a
    /// transaction. Wait, or back up another node.
    #[error("table {table:?} is catching up on this node; wait, or back up from another node")]
    CatchingUp {
        /// Name of the table.
        table: String,
    },
    /// This node cannot confirm that it has all acknowledged writes of a strict table, for example
    /// because it cannot reach a majority.
    #[error(
        "the strict table {table:?} cannot be backed up: {error}; other tables can be backed up \
         one by one"
    )]
    Unconfirmed {
        /// Name of the table.
        table: String,
        /// Why the confirmation failed.
        error: Box<WriteError>,
    },
    /// The backup was cancelled, because the table changed faster than the backup was read. The
    /// overwritten values, which the node must keep until they are saved, took too much memory.
    #[error(
        "the backup was cancelled, because table {table:?} changed faster than the backup was \
         read; retry over a faster connection, or when there are fewer writes"
    )]
    TooSlow {
        /// Name of the table.
        table: String,
    },
}

/// A copy-on-write snapshot of a table's keys, from [`Node::snapshot_tables`].
///
/// Writers do not wait for it. The values that they replace stay in memory until they are read,
/// within the limits of a [`Backup`].
pub struct TableSnapshotReader {
    name: String,
    snapshot: CowSnapshot,
    /// The table's time when the snapshot began. Keys that had expired by then are left out.
    at: Millis,
    offset: ClockOffset,
}

debug_as!(TableSnapshotReader, snapshot, table: snapshot.name);

impl TableSnapshotReader {
    /// Passes the next few keys to `visit`, in no particular order. A step may pass no key. Returns
    /// false at the end of the table.
    ///
    /// # Errors
    ///
    /// [`BackupError::TooSlow`], if the replaced values have taken too much memory.
    pub fn step(&mut self, visit: impl FnMut(&[u8], Value<'_>)) -> Result<bool, BackupError> {
        let Some(batch) = self.snapshot.next() else { return Ok(false) };
        let batch = batch.map_err(|_| BackupError::TooSlow { table: self.name.clone() })?;
        self.snapshot.for_each_value(batch, self.at, self.offset, visit);
        Ok(true)
    }

    /// Reads the table as the keys of a Redis database instead. Call this before any step.
    pub fn into_export(self) -> TableExport {
        TableExport { name: self.name, reader: self.snapshot.into_export(self.at, self.offset) }
    }
}

/// The keys of a table at one moment, as Redis can store them; from
/// [`TableSnapshotReader::into_export`].
///
/// Redis has neither bags nor leases. So a key of a bag, which has several values, becomes a set. A
/// record that belongs to a client lease gets the lease's current end as its expiry time.
pub struct TableExport {
    name: String,
    reader: ExportReader,
}

debug_as!(TableExport, export, table: export.name);

impl TableExport {
    /// Returns the name of the table.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Passes the next few keys to `visit`, each with its value and expiry time. A step may pass no
    /// key. Returns false at the end of the table.
    ///
    /// For a bag, one step sorts all its values, so call this on a thread that may block.
    ///
    /// # Errors
    ///
    /// [`BackupError::TooSlow`], if the replaced values have taken too much memory.
    pub fn step(
        &mut self,
        visit: impl FnMut(&[u8], ExportedValue<'_>, Option<std::time::SystemTime>),
    ) -> Result<bool, BackupError> {
        self.reader.step(visit).map_err(|_| BackupError::TooSlow { table: self.name.clone() })
    }

    /// Returns what the export has lost so far, because Redis cannot represent it.
    pub fn losses(&self) -> ExportLosses {
        self.reader.losses()
    }
}
