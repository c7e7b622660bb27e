//! Backups: the visible records of tables in a file, which a restore applies as new writes.
//!
//! A backup has no dots and no stamps, so it can be restored into any cluster at any time. It uses
//! the container of snapshots. The content is a header, and for each table its declaration and its
//! records.

pub use crate::snapshot::Damage;

use crate::clock::now;
use crate::model::atomic::AtomicError;
use crate::model::debug_as;
use crate::model::receipt::Ack;
use crate::node::{CreateError, Node};
use crate::snapshot::{Content, Reader, Writer, content, message};
use crate::table::RawTable;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::Millis;
use tombolo_core::{Declaration, Epochs, Message};
use tombolo_data::Transaction;
use tombolo_data::stored::{Found, Saved};

/// Tags that precede a table and a record.
const TABLE: u8 = 1;
const RECORD: u8 = 2;

/// Largest number of records in a piece of a backup.
const RECORDS: usize = 512;

/// Size in bytes at which a piece of a backup ends.
const PIECE: usize = 64 << 10;

/// Time limit for each wait for acknowledgements during a restore. A slower peer gets the records
/// by a sync.
const WAIT: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct Header {
    cluster: String,
    node: String,
    /// Time of the backup, in milliseconds since the Unix epoch.
    at: u64,
}

/// A backup that is being made. Its pieces, one after the other, are the file.
///
/// Each record is saved as a reader sees it at the moment when the scan reaches it. Hidden and
/// expired records are left out, and siblings are saved as the value that the policy shows. The
/// time for a piece does not depend on the size of the table, and writers do not wait.
pub struct Backup {
    writer: Option<Writer>,
    tables: VecDeque<RawTable>,
    cursor: u64,
    declared: bool,
    out: Vec<u8>,
}

debug_as!(Backup, backup, tables: backup.tables);

impl Backup {
    /// Returns the next piece of the file, or `None` after the last. A piece has at most 512
    /// records, and about 100 KiB unless a single record is larger. It may be empty.
    ///
    /// In an async task, yield after each piece, so that other tasks of the thread can run.
    pub fn next_piece(&mut self) -> Option<Vec<u8>> {
        let writer = self.writer.as_mut()?;
        let Some(table) = self.tables.front() else {
            if let Some(writer) = self.writer.take() {
                writer.end(&mut self.out);
            }
            return Some(std::mem::take(&mut self.out));
        };
        if !self.declared {
            writer.raw().push(TABLE);
            // Save no epochs: a table that a restore creates has never been altered.
            let declaration = table.declaration();
            let epochs = Epochs::default();
            let name = table.name().to_owned();
            let declare = Message::Declare { name, declaration, epochs };
            tombolo_wire::encode_message(writer.raw(), &declare);
            self.declared = true;
        }
        let out = &mut self.out;
        let mut records = 0;
        let mut bytes = 0;
        self.cursor = table.scan_while(self.cursor, |part, stored, entry| {
            // Save a number with its increments folded in. Restoring them separately would change
            // the number.
            part.fold(stored, entry, |record, entry| {
                if let Some(saved) = table.look(|at| Saved::of(at, record, entry)) {
                    write_record(writer.raw(), &saved);
                    writer.settle(out);
                }
            });
            records += 1;
            bytes += stored.len() + entry.value.map_or(0, <[u8]>::len);
            let is_full = records >= RECORDS || bytes >= PIECE;
            if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        // The scan of a table ends with the cursor 0.
        if self.cursor == 0 {
            self.tables.pop_front();
            self.declared = false;
        }
        Some(std::mem::take(&mut self.out))
    }
}

/// Appends a record. The key of a bag's record includes the identity of its object, so that a
/// restore replaces the same object.
fn write_record(out: &mut Vec<u8>, &Saved { record: key, value, expires, deadline }: &Saved<'_>) {
    out.push(RECORD);
    // 0 stands for no expiry: a record that expired in 1970 is not saved.
    out.extend_from_slice(&expires.unwrap_or_default().0.to_le_bytes());
    out.extend_from_slice(&deadline.unwrap_or_default().0.to_le_bytes());
    out.extend_from_slice(&(key.len() as u32).to_le_bytes());
    out.extend_from_slice(&(value.len() as u32).to_le_bytes());
    out.extend_from_slice(key);
    out.extend_from_slice(value);
}

/// Decodes the record after a tag. Returns it with the remaining bytes.
fn read_record(bytes: &[u8]) -> Option<(Saved<'_>, &[u8])> {
    let (expires, rest) = bytes.split_first_chunk()?;
    let (deadline, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_first_chunk()?;
    let (value, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key) as usize)?;
    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value) as usize)?;
    let time = |bytes: &[u8; 8]| Some(u64::from_le_bytes(*bytes)).filter(|at| *at > 0).map(Millis);
    Some((Saved { record: key, value, expires: time(expires), deadline: time(deadline) }, rest))
}

/// Result of a restore, or of its dry run, for one table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoredTable {
    /// Name of the table.
    pub name: String,
    /// True if the table did not exist and was created.
    pub created: bool,
    /// Records that the table lacked.
    pub added: u64,
    /// Records that the table held with another value or expiry.
    pub changed: u64,
    /// Records that the table already held with the same value and expiry.
    pub same: u64,
    /// Records left out because they expired after the backup was made.
    pub expired: u64,
    /// Reason why the table was skipped: it is declared differently here.
    pub refused: Option<String>,
}

/// Error that ended a restore. The records before the error were restored, unless it was a dry run.
/// The restore can be repeated: it finds these records unchanged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup cannot be read.
    #[error("the backup cannot be used: {0}")]
    Damage(#[from] Damage),
    /// A table cannot be created.
    #[error("table {table:?} cannot be created: {error}")]
    Create {
        /// Name of the table.
        table: String,
        /// Reason why the table could not be created.
        error: CreateError,
    },
    /// A table cannot be written.
    #[error("table {table:?} cannot be written: {error}")]
    Write {
        /// Name of the table.
        table: String,
        /// Reason why the write failed.
        error: Box<AtomicError>,
    },
}

/// A restore of a backup.
///
/// Records that are missing here, or differ, are written as new writes, which reach every node.
/// Nothing is deleted. If a record was written after the backup, the value of the backup replaces
/// the newer one.
pub struct Restore {
    node: Node,
    only: Option<String>,
    dry_run: bool,
    reader: Reader,
    begun: bool,
    report: Vec<RestoredTable>,
    /// Table of the next records. `None` if they are skipped, or if a dry run finds no such table.
    table: Option<RawTable>,
    wanted: bool,
}

debug_as!(Restore, restore, only: restore.only, dry_run: restore.dry_run);

impl Restore {
    /// Restores the next bytes of the file, any number of them. Waits from time to time until the
    /// peers have acknowledged the writes.
    ///
    /// # Errors
    ///
    /// [`RestoreError`]. Do not call `feed` again after an error.
    pub async fn feed(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        self.reader.push(bytes);
        while let Some(block) = self.reader.next()? {
            self.take_in(&block).await?;
        }
        Ok(())
    }

    /// Ends the restore after the last bytes. Returns the result for each table.
    ///
    /// # Errors
    ///
    /// [`RestoreError::Damage`] if the file was cut off.
    pub fn finish(self) -> Result<Vec<RestoredTable>, RestoreError> {
        self.reader.end()?;
        Ok(self.report)
    }

    async fn take_in(&mut self, block: &[u8]) -> Result<(), RestoreError> {
        let mut rest = block;
        // The file begins with its header.
        if !self.begun {
            let (_, after) = postcard::take_from_bytes::<Header>(rest).map_err(content)?;
            self.begun = true;
            rest = after;
        }
        let mut records = Vec::new();
        while let Some((tag, after)) = rest.split_first() {
            rest = match *tag {
                TABLE => match message(after)? {
                    Some((Message::Declare { name, declaration, .. }, after)) => {
                        self.restore(&std::mem::take(&mut records)).await?;
                        self.begin(name, declaration).await?;
                        after
                    }
                    _ => return Err(content("a table has no declaration").into()),
                },
                RECORD => {
                    // Records never span two blocks. So a damaged block harms no other.
                    let cut = || content("a record does not end with its block");
                    let (record, after) = read_record(after).ok_or_else(cut)?;
                    records.push(record);
                    after
                }
                _ => return Err(content("something is neither a table nor a record").into()),
            };
        }
        self.restore(&records).await
    }

    async fn begin(&mut self, name: String, declaration: Declaration) -> Result<(), RestoreError> {
        self.wanted = self.only.as_ref().is_none_or(|only| *only == name);
        self.table = None;
        if !self.wanted {
            return Ok(());
        }
        let mut report = RestoredTable { name: name.clone(), ..RestoredTable::default() };
        self.table = self.node.raw_table(&name);
        let known = self.table.as_ref().map(RawTable::declaration);
        match known {
            Some(known) if known != declaration => {
                let text = format!("it is {known} here, and {declaration} in the backup");
                report.refused = Some(text);
                self.wanted = false;
                self.table = None;
            }
            Some(_) => {}
            None => {
                report.created = true;
                if !self.dry_run {
                    let created = self.node.create_table(&name, declaration).await;
                    let failed = |error| RestoreError::Create { table: name, error };
                    self.table = Some(created.map_err(failed)?);
                }
            }
        }
        self.report.push(report);
        Ok(())
    }

    /// Restores records of the present table: in one transaction for each fragment.
    async fn restore(&mut self, records: &[Saved<'_>]) -> Result<(), RestoreError> {
        if !self.wanted || records.is_empty() {
            return Ok(());
        }
        let Some(report) = self.report.last_mut() else {
            return Err(content("a record is of no table").into());
        };
        let found = match &self.table {
            // Only a dry run has no table here: a restore would create it.
            None => records.iter().map(|saved| saved.in_new_table(now())).collect(),
            Some(table) if self.dry_run => {
                let compare =
                    |saved: &Saved<'_>| table.part(saved.record).look(|at| saved.compare(at));
                records.iter().map(compare).collect()
            }
            Some(table) => write(table, records)
                .await
                .map_err(Box::new)
                .map_err(|error| RestoreError::Write { table: table.name().to_owned(), error })?,
        };
        for found in found {
            *match found {
                Found::Same => &mut report.same,
                Found::Missing => &mut report.added,
                Found::Different => &mut report.changed,
                Found::Expired => &mut report.expired,
            } += 1;
        }
        Ok(())
    }
}

/// Writes the records that a table lacks, and returns the state in which each was found.
async fn write(table: &RawTable, records: &[Saved<'_>]) -> Result<Vec<Found>, AtomicError> {
    let mut all = Vec::new();
    for part in table.parts() {
        let own = records.iter().filter(|saved| Arc::ptr_eq(table.part(saved.record), part));
        let restore = |at: &mut Transaction<'_>| {
            own.clone().map(|saved| Ok(saved.restore(at)?)).collect::<Result<Vec<_>, AtomicError>>()
        };
        let (acked, found) = table.write_with(part, Ack::Local, WAIT, restore).await?;
        all.extend(found);
        // Wait, so that no send queue overflows. A peer that is too slow gets the rest by a sync.
        if let Some(receipt) = acked.receipt {
            let _ = table.acknowledged(receipt, Ack::All, WAIT).await;
        }
    }
    Ok(all)
}

impl Node {
    /// Begins a backup of all tables, or only of the table `only`. The cluster can be written
    /// meanwhile.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().name("a").listen("127.0.0.1:0".parse()?);
    /// # let node = node.start().await?;
    /// let online = node.table::<String, u32>("online").await?;
    /// online.insert("ada", &3).await?;
    /// let mut backup = node.backup(None);
    /// let mut file = Vec::new();
    /// while let Some(piece) = backup.next_piece() {
    ///     file.extend_from_slice(&piece);
    /// }
    ///
    /// online.delete("ada").await?;
    /// let mut restore = node.restore(None, false);
    /// restore.feed(&file).await?;
    /// assert_eq!(restore.finish()?[0].added, 1);
    /// assert_eq!(online.get("ada")?, Some(3));
    /// # Ok(())
    /// # }
    /// ```
    pub fn backup(&self, only: Option<&str>) -> Backup {
        let mut out = Vec::new();
        let mut writer = Writer::new(Content::Backup, &mut out);
        let header = Header {
            cluster: self.engine().local.cluster().to_owned(),
            node: self.name().to_owned(),
            at: now().0,
        };
        // Writing plain fields to memory does not fail.
        if let Ok(header) = postcard::to_stdvec(&header) {
            writer.raw().extend_from_slice(&header);
        }
        let wanted = |table: &RawTable| only.is_none_or(|only| table.name() == only);
        let tables = self.raw_tables().into_iter().filter(wanted).collect();
        Backup { writer: Some(writer), tables, cursor: 0, declared: false, out }
    }

    /// Begins a restore of all tables in a backup, or only of the table `only`. A dry run writes
    /// nothing, and reports what a restore would do.
    pub fn restore(&self, only: Option<&str>, dry_run: bool) -> Restore {
        Restore {
            node: self.clone(),
            only: only.map(str::to_owned),
            dry_run,
            reader: Reader::new(Content::Backup),
            begun: false,
            report: Vec::new(),
            table: None,
            wanted: false,
        }
    }
}
