//! The content of a backup file. The file is a *container* (`persistence::container`), which
//! divides this content into *blocks* with checksums.
//!
//! A [`BackupHeader`] comes first, then the name and configuration of each table, and then the
//! keys. A key is saved as one or more *pieces*: a string is one piece, and a large collection is
//! many. The pieces of different tables alternate, so each begins with the number of its table.
//! Within a table, the pieces of one key follow each other. No piece spans two blocks.
//!
//! A single table may depend on records of two system tables, which are saved and restored with it.
//!
//! # Database numbers
//!
//! Most Redis clients select a table by a number. If `rooms` were restored without its number 4,
//! `SELECT 4` would give them an empty table with other settings. The servers keep the numbers in
//! the table [`DATABASE_NUMBERS`], which a backup of all tables saves like any other.
//!
//! A backup of one table has only that table's records of [`DATABASE_NUMBERS`]. A restore of one
//! table does not write these records, because another table may have the number by now. It reports
//! them in [`RestoredTable::numbers`](crate::backup::RestoredTable::numbers), and the server then
//! assigns the numbers that are free.
//!
//! # Lua conflict functions
//!
//! A table's policy `lua(union@0271…)` names its function `union`, and identifies the Lua library
//! that defines it only by a digest of the library's source code, its *text*. The servers keep each
//! such text in the table [`FUNCTION_TEXTS`], under that digest. A table that is restored without
//! its text cannot resolve conflicts. Three rules prevent that:
//!
//! 1. A backup of one table also has the text that the table names, as a second table with one key.
//! 2. A restore of one table also restores the text that the table names.
//! 3. A restore never deletes a text, not even an *exact* restore, which otherwise deletes the keys
//!    that the backup lacks. A table that is newer than the backup may need the text. An unused
//!    text does no harm, because the text of a digest never changes.
//!
//! A configuration file can define a table with `lua(union)` before any library is loaded. That
//! policy names no text yet, so a restore completes it with the digest from the backup.

use crate::debug_as;
use crate::node::Node;
use crate::persistence::container::{ContainerKind, ContainerReader, Damage};
use crate::persistence::snapshot::invalid_content;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tombolo_core::{Policy, TableConfig};
use tombolo_data::saved::{CollectionSaver, Piece};
use tombolo_wire::BackupTable;

/// The first byte of each item in a backup: `TABLE` for a table's name and configuration, and
/// `PIECE` for a key or a part of a large key.
const TABLE: u8 = 1;
const PIECE: u8 = 2;

/// Name of the table of the assigned database numbers. Its keys are decimal numbers, and its values
/// are table names.
pub const DATABASE_NUMBERS: &str = "tombolo:databases";

/// Name of the system table that stores the source code of the Lua libraries that conflict policies
/// use. Each key is the digest of a library's source, as in the policy `lua(NAME@DIGEST)`.
pub const FUNCTION_TEXTS: &str = "tombolo:policies";

#[derive(Serialize, Deserialize)]
pub(super) struct BackupHeader {
    pub(super) cluster: String,
    pub(super) node: String,
    /// Time of the backup, in milliseconds since the Unix epoch.
    pub(super) at: u64,
    /// True if the backup has every table of its node.
    pub(super) has_all_tables: bool,
}

/// An item of a backup after its header.
pub(super) enum BackupItem<'a> {
    /// A table. Tables are numbered in their order, from 0.
    Table(tombolo_wire::BackupTable),
    /// A *piece*, which is a saved key or one part of a large collection. Contains the number of
    /// its table, the decoded piece, and its encoded bytes.
    Piece(usize, Piece<'a>, &'a [u8]),
}

/// Appends the name and configuration of a table.
pub(super) fn write_table(out: &mut Vec<u8>, name: &str, config: &TableConfig) {
    out.push(TABLE);
    tombolo_wire::encode_backup_config(out, name, config);
}

/// Appends the tag and the table number that precede a *piece*: a saved key, or one part of a large
/// collection.
pub(super) fn begin_piece(out: &mut Vec<u8>, table: u32) {
    out.push(PIECE);
    out.extend_from_slice(&table.to_le_bytes());
}

/// Decodes the first item in `bytes`. Returns it with the remaining bytes.
pub(super) fn read(bytes: &[u8]) -> Result<(BackupItem<'_>, &[u8]), Damage> {
    match bytes.split_first() {
        Some((&TABLE, rest)) => read_table(rest),
        Some((&PIECE, rest)) => {
            read_piece(rest).ok_or_else(|| invalid_content("a key is malformed"))
        }
        _ => Err(invalid_content("it contains an item that is neither a table nor a key")),
    }
}

fn read_table(bytes: &[u8]) -> Result<(BackupItem<'_>, &[u8]), Damage> {
    let frame =
        tombolo_wire::split_frame(bytes, tombolo_wire::MAX_FRAME).map_err(invalid_content)?;
    let (frame, length) = frame.ok_or_else(|| invalid_content("a table has no configuration"))?;
    let table = tombolo_wire::decode_backup_config(frame).map_err(invalid_content)?;
    Ok((BackupItem::Table(table), &bytes[length..]))
}

fn read_piece(bytes: &[u8]) -> Option<(BackupItem<'_>, &[u8])> {
    let (table, bytes) = bytes.split_first_chunk()?;
    let (piece, rest) = Piece::decode(bytes)?;
    let encoded = &bytes[..bytes.len() - rest.len()];
    Some((BackupItem::Piece(u32::from_le_bytes(*table) as usize, piece, encoded), rest))
}

/// Counts the records of a backup while its bytes are transferred, for example to show progress.
/// Each string and each element of a collection is one record.
pub struct BackupRecordCounter {
    reader: ContainerReader,
    has_header: bool,
}

debug_as!(BackupRecordCounter, counter, held: counter.reader.buffered_bytes());

impl Default for BackupRecordCounter {
    fn default() -> BackupRecordCounter {
        BackupRecordCounter {
            reader: ContainerReader::new(ContainerKind::Backup),
            has_header: false,
        }
    }
}

impl BackupRecordCounter {
    /// Takes the next bytes of the file. The file consists of blocks, and only complete blocks are
    /// read. Returns the number of records in the blocks that these bytes complete.
    ///
    /// # Errors
    ///
    /// If the bytes are damaged, or are not a backup that this release can read.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<u64, Damage> {
        self.reader.push(bytes);
        let mut records = 0;
        while let Some(block) = self.reader.next()? {
            let mut rest = &block[..];
            if !std::mem::replace(&mut self.has_header, true) {
                rest = postcard::take_from_bytes::<BackupHeader>(rest).map_err(invalid_content)?.1;
            }
            while !rest.is_empty() {
                let (item, after) = read(rest)?;
                rest = after;
                if let BackupItem::Piece(_, piece, _) = item {
                    records += piece.records() as u64;
                }
            }
        }
        Ok(records)
    }
}

/// Returns what a backup of the single table `table` must include for its Redis database numbers:
/// the configuration of [`DATABASE_NUMBERS`], and each of its records that names `table`, encoded
/// as in a backup. `None` if the table has no number.
pub(super) fn saved_numbers(node: &Node, table: &str) -> Option<(TableConfig, Vec<Vec<u8>>)> {
    let numbers = node.raw_table(DATABASE_NUMBERS).filter(|_| table != DATABASE_NUMBERS)?;
    let mut keys = Vec::new();
    numbers.for_each(|key, record| {
        if record.value == table.as_bytes() {
            keys.push(key.to_vec());
        }
    });
    let save = |key: &Vec<u8>| {
        numbers.read_transaction(|at| {
            at.value(key, |name| {
                let mut piece = Vec::new();
                CollectionSaver::begin(key, name, &mut piece);
                piece
            })
        })
    };
    (!keys.is_empty()).then(|| (numbers.config(), keys.iter().map(save).collect()))
}

/// Returns the number and the table's name from a saved record of [`DATABASE_NUMBERS`].
pub(super) fn parse_number<'a>(piece: &Piece<'a>) -> Option<(u8, &'a [u8])> {
    Some((str::from_utf8(piece.key).ok()?.parse().ok()?, piece.string()?))
}

/// Returns what a backup must include for a Lua `policy`: the configuration of [`FUNCTION_TEXTS`],
/// and its record with the source of the policy's library, encoded as in a backup. `None` if the
/// policy names no library by its digest, or if this node lacks that source.
pub(super) fn saved_text(node: &Node, policy: &Policy) -> Option<(TableConfig, Vec<u8>)> {
    let digest = policy.lua_digest()?.as_bytes();
    let texts = node.raw_table(FUNCTION_TEXTS)?;
    let piece = texts.read_transaction(|at| {
        at.value(digest, |text| {
            let mut piece = Vec::new();
            let exists = !text.is_missing();
            CollectionSaver::begin(digest, text, &mut piece);
            exists.then_some(piece)
        })
    })?;
    Some((texts.config(), piece))
}

/// Returns true if the backup's policy `saved` is `lua(NAME@DIGEST)`, and the table's current
/// policy `known` is the same `lua(NAME)` without a digest. The restore can then add the digest.
pub(super) fn completes(saved: &Policy, known: &Policy) -> bool {
    let (Policy::Lua(saved), Policy::Lua(known)) = (saved, known) else { return false };
    saved.split_once('@').is_some_and(|(name, _)| name == known)
}

/// Tracks which *texts* (sources of Lua libraries) the conflict policies of the restored tables
/// need, and which of them the backup contains.
#[derive(Default)]
pub(super) struct RestoredTexts {
    /// The backup's table [`FUNCTION_TEXTS`] and its position in the backup, until the restore
    /// opens that table. It is opened only after all other tables are known, because their policies
    /// decide which Lua sources are needed.
    pub(super) unopened: Option<(usize, BackupTable)>,
    /// The digests of the Lua libraries that the policies of the restored tables name.
    needed: BTreeSet<Vec<u8>>,
    /// The digests among `needed` for which the backup has the library's source.
    found: BTreeSet<Vec<u8>>,
}

impl RestoredTexts {
    /// Notes that a restored table has this policy, in the backup or in the cluster. If the policy
    /// names a Lua library, the restore needs that library's source.
    pub(super) fn note_policy(&mut self, policy: &Policy) {
        self.needed.extend(policy.lua_digest().map(|digest| digest.as_bytes().to_vec()));
    }

    /// Returns true if the policy of some restored table names a Lua library.
    pub(super) fn needs_any(&self) -> bool {
        !self.needed.is_empty()
    }

    /// Notes that the backup has the source of the Lua library with this `digest`. Returns true if
    /// the policy of a restored table names that library.
    pub(super) fn note_text(&mut self, digest: &[u8]) -> bool {
        let is_needed = self.needed.contains(digest);
        if is_needed {
            self.found.insert(digest.to_vec());
        }
        is_needed
    }

    /// Returns true if the backup or the node has the source of the Lua library that `policy`
    /// names.
    pub(super) fn has_text(&self, node: &Node, policy: &Policy) -> bool {
        let is_found = |digest: &str| self.found.contains(digest.as_bytes());
        policy.lua_digest().is_some_and(is_found) || saved_text(node, policy).is_some()
    }
}
