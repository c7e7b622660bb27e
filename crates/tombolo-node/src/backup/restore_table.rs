//! Restores the keys of one table, and defines the results and errors of a restore.
//!
//! Suppose that the backup has `a = 1` and `b = 2`, and the table has `a = 1` and `c = 3`.
//! [`TableRestore`] skips `a`, because it is equal, and writes `b`. An *exact* restore, which
//! deletes the keys that the backup lacks, also remembers the hashes of `a` and `b`, and deletes
//! `c` at the end. So repeating a restore is safe and cheap.
//!
//! The backup stores keys in *pieces*: a string is one piece, and a large collection is many. The
//! pieces are written by ordinary transactions of limited size, so a large collection spans several
//! transactions.

use crate::acknowledgement::Ack;
use crate::clock::now;
use crate::error::WriteError;
use crate::node::CreateError;
use crate::persistence::container::Damage;
use crate::persistence::snapshot_file::invalid_content;
use crate::scheduling::yield_cpu;
use crate::table::RawTable;
use crate::timeouts::{RESTORE_CATCH_UP_TIMEOUT, RESTORE_WRITE_TIMEOUT};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::time::Duration;
use tombolo_core::{LeaseId, Policy};
use tombolo_data::Value;
use tombolo_data::saved::{CollectionSaver, Comparison, KeyState, Piece};
use tombolo_io::{current, timer};
use xxhash_rust::xxh3::xxh3_128;

/// The number of writes at which a transaction is committed. A transaction locks the table on every
/// node, so it must stay short.
const MAX_TRANSACTION_WRITES: usize = 1_024;

/// The number of bytes of backup data at which a transaction is committed, even if it has few
/// writes.
const MAX_TRANSACTION_BYTES: usize = 256 << 10;

/// What a restore does to the records of one table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RestoreMode {
    /// The restore writes nothing, and only counts the saved records. This is for tables whose
    /// records belong to client leases or processes, which a backup cannot bring back.
    SkipOwned,
    /// It writes the saved keys, and leaves other keys alone.
    Write,
    /// It writes the saved keys, and deletes all other keys.
    Exact,
}

/// The restore of one table.
pub(super) struct TableRestore {
    pub(super) report: RestoredTable,
    /// The policy that the table has after the restore.
    pub(super) policy: Policy,
    /// The backup's policy `lua(NAME@DIGEST)`, if the table's own policy is `lua(NAME)` without a
    /// digest. The table gets this policy at the end of the restore, if the Lua source is
    /// available.
    pub(super) completed_policy: Option<Policy>,
    /// `None` in a dry run, if a restore would create the table.
    pub(super) table: Option<RawTable>,
    dry_run: bool,
    mode: RestoreMode,
    /// Hashes of the keys that the backup has, if the others are to be deleted.
    saved: Option<HashSet<u128>>,
    /// The key whose parts (*pieces*) are still being read from the backup. The key is written only
    /// once all its parts are here, so that a file which ends early leaves no key half replaced.
    open: Option<PartialKey>,
    /// The encoded keys that the next transaction will write.
    unwritten: EncodedPieces,
    ack: Ack,
}

/// A large collection of which only some parts (*pieces*) have been read from the backup so far.
struct PartialKey {
    comparison: Comparison,
    pieces: Vec<EncodedPieces>,
    bytes: usize,
}

/// Saved keys, or parts of large keys, in the encoding of the backup, with the number of writes
/// that restoring them takes.
#[derive(Default)]
struct EncodedPieces {
    bytes: Vec<u8>,
    writes: usize,
}

impl TableRestore {
    pub(super) fn new(
        report: RestoredTable,
        policy: Policy,
        table: Option<RawTable>,
        dry_run: bool,
        mode: RestoreMode,
    ) -> TableRestore {
        TableRestore {
            report,
            policy,
            completed_policy: None,
            table,
            dry_run,
            mode,
            saved: (mode == RestoreMode::Exact).then(HashSet::new),
            open: None,
            unwritten: EncodedPieces::default(),
            ack: Ack::All,
        }
    }

    /// Returns the bytes that are buffered for a key whose last part has not been read from the
    /// backup yet.
    pub(super) fn partial_key_bytes(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.bytes)
    }

    /// Takes the table's next *piece*: a saved key, or one part of a large collection. After the
    /// last piece of a key, the key is written, unless the table already has the same value.
    pub(super) async fn take(
        &mut self,
        piece: &Piece<'_>,
        encoded: &[u8],
    ) -> Result<(), RestoreError> {
        // Skip the internal records of client leases. An earlier release could save one while the
        // table was being altered.
        if piece.key.starts_with(&LeaseId::RECORDS) {
            return Ok(());
        }
        if self.mode == RestoreMode::SkipOwned {
            self.report.owned += u64::from(piece.is_first);
            return Ok(());
        }
        let is_reserved = |table: &RawTable| table.read_transaction(|at| at.is_reserved(piece.key));
        if piece.is_first && self.table.as_ref().is_some_and(is_reserved) {
            return Err(RestoreError::ReservedKey { table: self.report.name.clone() });
        }
        let mut open = match self.open.take() {
            None if piece.is_first => {
                PartialKey { comparison: self.compare(piece), pieces: Vec::new(), bytes: 0 }
            }
            Some(open) if !piece.is_first => open,
            _ => return Err(invalid_content("the parts of a key are out of order").into()),
        };
        if !open.comparison.add(piece) {
            return Err(invalid_content("the parts of two keys are mixed up").into());
        }
        open.bytes += encoded.len();
        if !self.dry_run {
            open.pieces.push(EncodedPieces { bytes: encoded.to_vec(), writes: piece.writes() });
        }
        if !piece.is_last {
            self.open = Some(open);
            return Ok(());
        }
        let found = open.comparison.state();
        *match found {
            KeyState::Same => &mut self.report.same,
            KeyState::Missing => &mut self.report.added,
            KeyState::Different => &mut self.report.changed,
            KeyState::Expired => &mut self.report.expired,
        } += 1;
        if let Some(saved) = self.saved.as_mut().filter(|_| found != KeyState::Expired) {
            saved.insert(xxh3_128(piece.key));
        }
        if matches!(found, KeyState::Missing | KeyState::Different) {
            for pieces in open.pieces {
                self.write(pieces).await?;
            }
        }
        Ok(())
    }

    /// Waits until this node's replica of the table is up to date. The restore skips keys that
    /// already have their saved value. On an outdated replica, a key could still have that value
    /// although the cluster has replaced it, and would wrongly be skipped.
    pub(super) async fn caught_up(&self) -> Result<(), RestoreError> {
        let Some(table) = &self.table else { return Ok(()) };
        let begun = current().monotonic();
        while !table.is_dropped() && (!table.is_writable() || table.is_catching_up()) {
            if current().monotonic() - begun >= RESTORE_CATCH_UP_TIMEOUT {
                return Err(self.failure(WriteError::NotReady));
            }
            timer::sleep(Duration::from_millis(10)).await;
        }
        table.barrier(RESTORE_WRITE_TIMEOUT).await.map_err(|error| self.failure(error))
    }

    fn compare(&self, piece: &Piece<'_>) -> Comparison {
        let Some(table) = &self.table else {
            return Comparison::begin(piece, Value::Missing, now());
        };
        table.read_transaction(|at| {
            let now = tombolo_data::time::millis_at(at.now());
            at.value(piece.key, |current| Comparison::begin(piece, current, now))
        })
    }

    /// Keeps [`TableRestore::delete_others`] from deleting those of `keys` that belong to this
    /// table.
    pub(super) fn protect_keys(&mut self, keys: &[(String, Vec<u8>)]) {
        let Some(saved) = &mut self.saved else { return };
        let own = keys.iter().filter(|(table, _)| *table == self.report.name);
        saved.extend(own.map(|(_, key)| xxh3_128(key)));
    }

    /// In a restore with the option `exact`, deletes the table's keys that the backup lacks.
    /// Otherwise does nothing.
    pub(super) async fn delete_others(&mut self) -> Result<(), RestoreError> {
        let (Some(table), Some(mut known)) = (self.table.clone(), self.saved.take()) else {
            return Ok(());
        };
        let mut cursor = 0;
        loop {
            let (keys, next) = some_keys(&table, cursor);
            // A scan may show a key twice, and it must count once.
            for key in keys.into_iter().filter(|key| known.insert(xxh3_128(key))) {
                self.report.deleted += 1;
                let mut delete = EncodedPieces { bytes: Vec::new(), writes: 1 };
                CollectionSaver::begin(&key, Value::Missing, &mut delete.bytes);
                self.write(delete).await?;
            }
            cursor = next;
            if cursor == 0 {
                return self.flush().await;
            }
            yield_cpu().await;
        }
    }

    /// Adds encoded keys to the next transaction, and runs that transaction once it is full.
    async fn write(&mut self, pieces: EncodedPieces) -> Result<(), RestoreError> {
        if self.dry_run {
            return Ok(());
        }
        self.unwritten.bytes.extend(pieces.bytes);
        self.unwritten.writes += pieces.writes;
        if self.unwritten.writes >= MAX_TRANSACTION_WRITES
            || self.unwritten.bytes.len() >= MAX_TRANSACTION_BYTES
        {
            self.flush().await?;
        }
        Ok(())
    }

    /// Writes the buffered keys in one transaction.
    pub(super) async fn flush(&mut self) -> Result<(), RestoreError> {
        let EncodedPieces { bytes, .. } = std::mem::take(&mut self.unwritten);
        let Some(table) = self.table.as_ref().filter(|_| !bytes.is_empty()) else { return Ok(()) };
        match table.restore_pieces(&bytes, self.ack, RESTORE_WRITE_TIMEOUT).await {
            Ok(()) => {}
            // The restore waits for acknowledgements only to keep the send queues short. If a peer
            // is too slow, stop waiting. That peer gets the remaining writes by a sync, and the end
            // of the restore waits for that.
            Err(WriteError::Timeout(_)) => self.ack = Ack::Local,
            Err(error) => return Err(self.failure(error)),
        }
        Ok(())
    }

    /// The error for a key that is larger than the node's memory.
    pub(super) fn too_large(&self) -> RestoreError {
        self.failure(WriteError::MemoryFull)
    }

    fn failure(&self, error: WriteError) -> RestoreError {
        RestoreError::Write { table: self.report.name.clone(), error: Box::new(error) }
    }
}

/// Continues a scan of a table's keys. Returns some of them, and the next cursor.
fn some_keys(table: &RawTable, cursor: u64) -> (Vec<Box<[u8]>>, u64) {
    let mut keys = Vec::new();
    let next = match table.takes_collections() {
        true => table.read_transaction(|at| {
            keys.clear();
            at.scan(cursor, MAX_TRANSACTION_WRITES, |key| keys.push(key.into()))
        }),
        false => table.scan(cursor, MAX_TRANSACTION_WRITES, |key, _| keys.push(key.into())),
    };
    (keys, next)
}

/// Result of a restore, or of its dry run.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The result for each table in the backup, followed by the tables that are not in the backup,
    /// and that the option `exact` has therefore emptied.
    pub tables: Vec<RestoredTable>,
    /// The names of the nodes that were down. They get the data when they return. All other nodes
    /// already have it.
    pub down: Vec<String>,
}

/// The result of a restore or dry run for one table. In the counts, a collection is one key, and
/// each value of a bag is one key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoredTable {
    /// Name of the table.
    pub name: String,
    /// True if the table did not exist and was created.
    pub created: bool,
    /// The number of keys that did not exist, and were added.
    pub added: u64,
    /// The number of keys that were overwritten, because their type, value or expiry differed from
    /// the backup.
    pub changed: u64,
    /// The number of keys that already had the same type, value and expiry as in the backup.
    pub same: u64,
    /// The number of keys that were skipped, because they have expired since the backup was made.
    pub expired: u64,
    /// The number of keys that were deleted because they are not in the backup. Only a restore with
    /// the option `exact` deletes keys.
    pub deleted: u64,
    /// The number of records that were skipped, because they belonged to a lease or a node: see
    /// [`RestoreOptions::adopt_owned`](crate::backup::RestoreOptions::adopt_owned).
    #[serde(default)]
    pub owned: u64,
    /// The database numbers (as in `SELECT 4`) that the table had in the backup. Set only if a
    /// single table is restored. The server assigns them when it restores a backup, but
    /// [`Node::restore`](crate::Node::restore) does not.
    #[serde(default)]
    pub numbers: Vec<u8>,
    /// Set if the table was skipped, because it exists with an incompatible configuration. Contains
    /// the reason.
    pub refused: Option<String>,
    /// Set if the table's conflict policy differs from the one in the backup. The message names
    /// both. The table keeps its own policy.
    pub kept_policy: Option<String>,
    /// Set if the cluster still lacks the table's conflict function. The message says how to add
    /// it.
    pub missing_function: Option<String>,
    /// True if the missing function is a Lua function, which you have to load. A Rust function
    /// comes with its application, which may start after the restore.
    #[serde(default)]
    pub lacks_lua_text: bool,
}

/// An error that ended a restore. Some keys may already have been restored, unless it was a dry
/// run. It is safe to repeat the restore.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup file cannot be read. Each key is either completely restored or unchanged, and no
    /// key was deleted.
    #[error("the backup cannot be used: {0}; use an intact backup that this release can read")]
    Damage(#[from] Damage),
    /// The node has just started, and may not know all tables of its cluster yet. The message says
    /// why. No key was deleted.
    #[error("nothing was restored, because this node may not know all tables yet: {0}")]
    TablesUnknown(String),
    /// A table cannot be created.
    #[error("table {table:?} cannot be created: {error}")]
    Create {
        /// Name of the table.
        table: String,
        /// Reason why the table could not be created.
        error: CreateError,
    },
    /// A write to a table failed. One large collection may contain only some of its elements from
    /// the backup.
    #[error("table {table:?} is restored only in part: {error}; then run the restore again")]
    Write {
        /// Name of the table.
        table: String,
        /// Reason why the write failed.
        error: Box<WriteError>,
    },
    /// The backup has a key that starts with the bytes `FF 54 FF`, and the target table reserves
    /// such keys for collections. Change the table's policy to `last_writer_wins`, which reserves
    /// no keys, and repeat the restore.
    ///
    /// A backup can have such keys if its table had a policy other than `newest`. It can also have
    /// them if it comes from release 0.3.0 or earlier, and its table was divided into fragments, a
    /// feature that no longer exists.
    #[error(
        "table {table:?} is restored only in part: a key begins with the bytes FF 54 FF, which the \
         policy newest reserves for collections. Run `tombolo alter {table} --policy \
         last_writer_wins`, and then run the restore again"
    )]
    ReservedKey {
        /// Name of the table.
        table: String,
    },
    /// An earlier call of [`feed`](crate::backup::Restore::feed) failed or was cancelled. No key
    /// was deleted. One large collection may contain only some of its elements from the backup.
    #[error("the restore was interrupted, and is done only in part; run it again")]
    Interrupted,
    /// All keys were restored on this node, but a connected node cannot receive them. The table's
    /// merge with that node is blocked: after a network partition, the two keep separate data until
    /// an operator decides.
    #[error(
        "everything was restored on this node, but {node} does not get table {table:?} while \
         their merge is blocked; `tombolo preview` shows why. Unblock the merge, and run the \
         restore again"
    )]
    MergeBlocked {
        /// Name of the table.
        table: String,
        /// Name of the linked node.
        node: String,
    },
    /// Everything is restored on this node, but nodes that were up have not confirmed it in time.
    #[error(
        "everything was written, but {} did not confirm it in time; keep this node running, and \
         run the restore again to wait for that",
        nodes.join(", ")
    )]
    Late {
        /// Names of these nodes.
        nodes: Vec<String>,
    },
}
