//! Backups: the visible records of tables in a file, which a restore applies as new writes.
//!
//! A backup has no dots and no stamps, so it can be restored into any cluster at any time. It uses
//! the container of snapshots. The content is a header, and for each table its declaration and its
//! records.

pub use crate::snapshot::Damage;

use crate::clock::{cluster_time, millis_at, moment, now};
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Ack;
use crate::model::record::{RawRecord, record};
use crate::node::{CreateError, Node};
use crate::snapshot::{Content, Reader, Writer, content, message};
use crate::table::RawTable;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::time::{Duration, SystemTime};
use tombolo_core::Millis;
use tombolo_core::{Change as CoreChange, Declaration, EntryRef, Epochs, Kind, Message};
use tombolo_data::encoding::Lifetime;
use tombolo_data::encoding::{PartKey, Role};
use tombolo_wire::MAX_RECORD;

/// Tags that precede a table and a record.
const TABLE: u8 = 1;
const RECORD: u8 = 2;

/// Largest number of records in a piece of a backup.
const RECORDS: usize = 512;

/// Size in bytes at which a piece of a backup ends.
const PIECE: usize = 64 << 10;

/// Bytes of records after which a restore waits for the acknowledgements of the peers.
const WINDOW: usize = 2 << 20;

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
        self.cursor = table.scan_while(self.cursor, |stored, found| {
            // Save a number with its increments folded in. Restoring them separately would change
            // the number.
            table.part(stored).copied(stored, found, |key, RawRecord { value, expires }| {
                if let Some(ends) = end_of_collection(table, key) {
                    write_record(writer.raw(), &Saved { key, value, expires, ends });
                    writer.settle(out);
                }
            });
            records += 1;
            bytes += stored.len() + found.value.len();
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

/// Parses the key of a record that belongs to a collection.
fn part_key<'k>(table: &RawTable, key: &'k [u8]) -> Option<PartKey<'k>> {
    PartKey::parse(key).filter(|_| table.declaration().kind != Kind::Bag)
}

/// Returns the deadline to save with a record. `None` for records that are not saved: lifetimes,
/// and members that have expired.
fn end_of_collection(table: &RawTable, key: &[u8]) -> Option<Millis> {
    let Some(part) = part_key(table, key) else { return Some(Lifetime::NEVER) };
    let records = &table.part(key).records;
    let lifetime = records.get(&PartKey::lifetime(part.key).to_bytes(), now);
    let lifetime = lifetime.and_then(|found| lifetime_in(&found.entry())).unwrap_or_default();
    let written = records.get(key, now)?.entry().stamp.millis();
    (part.role != Role::Lifetime && written >= lifetime.cutoff(now())).then_some(lifetime.deadline)
}

fn lifetime_in(entry: &EntryRef<'_>) -> Option<Lifetime> {
    Lifetime::parse(record(entry)?.value)
}

/// Appends a record. The key of a bag's record includes the identity of its object, so that a
/// restore replaces the same object.
fn write_record(out: &mut Vec<u8>, &Saved { key, value, expires, ends }: &Saved<'_>) {
    out.push(RECORD);
    // 0 stands for no expiry: a record that expired in 1970 is not saved.
    out.extend_from_slice(&expires.map_or(0, |at| millis_at(at).0).to_le_bytes());
    out.extend_from_slice(&ends.0.to_le_bytes());
    out.extend_from_slice(&(key.len() as u32).to_le_bytes());
    out.extend_from_slice(&(value.len() as u32).to_le_bytes());
    out.extend_from_slice(key);
    out.extend_from_slice(value);
}

/// A record in a backup.
struct Saved<'a> {
    key: &'a [u8],
    value: &'a [u8],
    expires: Option<SystemTime>,
    /// Deadline of the collection that the record is a member of. Each member carries it, because
    /// the records of a collection lie anywhere in the file.
    ends: Millis,
}

/// Decodes the record after a tag. Returns it with the remaining bytes.
fn read_record(bytes: &[u8]) -> Option<(Saved<'_>, &[u8])> {
    let (expires, rest) = bytes.split_first_chunk()?;
    let (ends, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_first_chunk()?;
    let (value, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key) as usize)?;
    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value) as usize)?;
    let expires = Some(u64::from_le_bytes(*expires)).filter(|at| *at > 0).map(Millis).map(moment);
    Some((Saved { key, value, expires, ends: Millis(u64::from_le_bytes(*ends)) }, rest))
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
        error: WriteError,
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
    unsent: usize,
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
        while let Some((tag, after)) = rest.split_first() {
            rest = match *tag {
                TABLE => match message(after)? {
                    Some((Message::Declare { name, declaration, .. }, after)) => {
                        self.begin(name, declaration).await?;
                        after
                    }
                    _ => return Err(content("a table has no declaration").into()),
                },
                RECORD => {
                    // Records never span two blocks. So a damaged block harms no other.
                    let cut = || content("a record does not end with its block");
                    let (record, after) = read_record(after).ok_or_else(cut)?;
                    self.restore(&record).await?;
                    after
                }
                _ => return Err(content("something is neither a table nor a record").into()),
            };
        }
        Ok(())
    }

    async fn begin(&mut self, name: String, declaration: Declaration) -> Result<(), RestoreError> {
        // First wait for the acknowledgements of the previous table's last records.
        self.settle().await;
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

    async fn restore(&mut self, saved: &Saved<'_>) -> Result<(), RestoreError> {
        if !self.wanted {
            return Ok(());
        }
        let Some(report) = self.report.last_mut() else {
            return Err(content("a record is of no table").into());
        };
        if saved.expires.is_some_and(|at| at <= cluster_time()) || saved.ends <= now() {
            report.expired += 1;
            return Ok(());
        }
        let done = match &self.table {
            Some(table) => merge(table, saved, self.dry_run)
                .map_err(|error| RestoreError::Write { table: table.name().to_owned(), error })?,
            // Only a dry run has no table here: a restore would create it.
            None => Merged::Added,
        };
        match done {
            Merged::Same => report.same += 1,
            Merged::Added => report.added += 1,
            Merged::Changed => report.changed += 1,
        }
        if done != Merged::Same {
            // Allow 64 bytes for the other fields of an op.
            self.unsent += saved.key.len() + saved.value.len() + 64;
        }
        if self.unsent >= WINDOW {
            self.settle().await;
        }
        Ok(())
    }

    /// Waits until the peers have the writes, so that no send queue overflows.
    async fn settle(&mut self) {
        self.unsent = 0;
        let Some(table) = self.table.as_ref().filter(|_| !self.dry_run) else { return };
        for part in table.parts() {
            part.mesh.schedule_flush();
            let receipt = part.receipt(part.written());
            // A peer that is too slow gets the rest by a sync.
            let _ = table.acknowledged(receipt, Ack::All, WAIT).await;
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Merged {
    Same,
    Added,
    Changed,
}

/// Writes a record unless the table has it with the same value and expiry.
fn merge(table: &RawTable, saved: &Saved<'_>, dry_run: bool) -> Result<Merged, WriteError> {
    let size = saved.key.len() + saved.value.len();
    if !dry_run {
        table.check(size)?;
    } else if size > MAX_RECORD {
        return Err(WriteError::TooLarge { size, limit: MAX_RECORD });
    }
    let part = table.part(saved.key);
    if let Some(member) = part_key(table, saved.key).filter(|_| !dry_run) {
        let key = PartKey::lifetime(member.key).to_bytes();
        let old = part.records.get(&key, now).and_then(|found| lifetime_in(&found.entry()));
        let old = old.unwrap_or_default();
        if old.deadline != saved.ends {
            let value = &old.renewed(now(), Some(saved.ends)).to_bytes();
            let put = CoreChange::Put { value, expires: None, owner: None };
            part.decide(&key, |_| (Some(put), ()))?;
        }
    }
    let has_ttl = table.declaration().ttl.is_some();
    let (_, done) = part.decide(saved.key, |entry| {
        let there = entry.as_ref().and_then(record);
        let done = match there {
            None => Merged::Added,
            Some(there) => {
                // A record without an expiry of its own gets the table's TTL.
                let expires = there.expires == saved.expires || saved.expires.is_none() && has_ttl;
                let same = there.value == saved.value && expires;
                if same { Merged::Same } else { Merged::Changed }
            }
        };
        let expires = saved.expires.map(millis_at);
        let put = CoreChange::Put { value: saved.value, expires, owner: None };
        ((done != Merged::Same && !dry_run).then_some(put), done)
    })?;
    Ok(done)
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
            unsent: 0,
        }
    }
}
