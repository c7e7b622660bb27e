//! Tables as they were at one moment, read while writers go on.

use crate::clock::ClockOffset;
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::node::Node;
use crate::table::RawTable;
use crate::table::capture::capture_all;
use tombolo_core::Millis;
use tombolo_data::Value;
use tombolo_store::Capture;
#[cfg(feature = "raw")]
use tombolo_store::{ExportLosses, ExportReader, ExportedValue};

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

/// The keys of a table at one moment; from [`Node::capture`].
///
/// Writers do not wait. The values that they replace stay in memory until they are read, within the
/// limits of a [`Backup`](super::Backup).
pub struct TableCapture {
    name: String,
    capture: Capture,
    /// The time of the table when the capture began.
    at: Millis,
    offset: ClockOffset,
}

debug_as!(TableCapture, capture, table: capture.name);

impl TableCapture {
    /// Passes the next few keys to `see`, or none, in no order. Returns false at the end.
    ///
    /// # Errors
    ///
    /// [`BackupError::TooSlow`].
    pub fn step(&mut self, see: impl FnMut(&[u8], Value<'_>)) -> Result<bool, BackupError> {
        let Some(captured) = self.capture.next() else { return Ok(false) };
        let captured = captured.map_err(|_| BackupError::TooSlow { table: self.name.clone() })?;
        self.capture.show(captured, self.at, self.offset, see);
        Ok(true)
    }

    /// Reads the table as the keys of a Redis database instead. Call this before any step.
    #[cfg(feature = "raw")]
    pub fn into_export(self) -> TableExport {
        TableExport { name: self.name, reader: self.capture.into_export(self.at, self.offset) }
    }
}

/// The keys of a table at one moment, as Redis can store them; from [`TableCapture::into_export`].
///
/// Each key of a bag is a set, and a record with a lease expires at the end of the lease's term.
#[cfg(feature = "raw")]
pub struct TableExport {
    name: String,
    reader: ExportReader,
}

#[cfg(feature = "raw")]
debug_as!(TableExport, export, table: export.name);

#[cfg(feature = "raw")]
impl TableExport {
    /// Returns the name of the table.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Passes the next few keys to `see`, or none, each with its value and expiry. Returns false at
    /// the end. One step of a bag sorts all its objects, so call this on a thread that may block.
    ///
    /// # Errors
    ///
    /// [`BackupError::TooSlow`].
    pub fn step(
        &mut self,
        see: impl FnMut(&[u8], ExportedValue<'_>, Option<std::time::SystemTime>),
    ) -> Result<bool, BackupError> {
        self.reader.step(see).map_err(|_| BackupError::TooSlow { table: self.name.clone() })
    }

    /// Returns what the keys so far do not express.
    pub fn losses(&self) -> ExportLosses {
        self.reader.losses()
    }
}

impl Node {
    /// Begins a capture of each of `tables`, in their order and all at one moment. The
    /// call waits until no transaction holds one of the tables.
    ///
    /// The captures have every write to a strict table that was acknowledged before the call.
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
    /// A dropped call changes nothing.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) async fn capture(
        &self,
        tables: &[RawTable],
    ) -> Result<Vec<TableCapture>, BackupError> {
        let names: std::collections::HashSet<&str> = tables.iter().map(RawTable::name).collect();
        assert_eq!(names.len(), tables.len(), "a table is given twice");
        if let Some(table) = tables.iter().find(|table| !table.is_writable()) {
            return Err(BackupError::NotReady { table: table.name().to_owned() });
        }
        for table in tables {
            self.confirm(table).await?;
        }
        let (captures, now) = capture_all(tables)
            .map_err(|table| BackupError::CatchingUp { table: table.name().to_owned() })?;
        let begun = |(table, capture): (&RawTable, Capture)| {
            let at = if table.is_strict() { table.now() } else { now };
            TableCapture {
                name: table.name().to_owned(),
                capture,
                at,
                offset: table.clock_offset(),
            }
        };
        Ok(tables.iter().zip(captures).map(begun).collect())
    }

    /// Waits until this node has every acknowledged write of a strict table.
    pub(super) async fn confirm(&self, table: &RawTable) -> Result<(), BackupError> {
        table.barrier(self.ack.1).await.map_err(|error| BackupError::Unconfirmed {
            table: table.name().to_owned(),
            error: Box::new(error),
        })
    }
}
