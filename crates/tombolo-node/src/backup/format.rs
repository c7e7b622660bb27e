//! The content of a backup file. The file is a *container* (`persistence::container`), which
//! divides this content into *blocks* with checksums.
//!
//! A [`BackupHeader`] comes first, then the name and configuration of each table, and then the
//! keys. A key is saved as one or more *pieces*: a string is one piece, and a large collection is
//! many. The pieces of different tables alternate, so each begins with the number of its table.
//! Within a table, the pieces of one key follow each other. No piece spans two blocks.

use crate::debug_as;
use crate::persistence::container::{ContainerKind, ContainerReader, Damage};
use crate::persistence::snapshot_file::invalid_content;
use serde::{Deserialize, Serialize};
use tombolo_core::TableConfig;
use tombolo_data::saved::Piece;

/// The first byte of each item in a backup: `TABLE` for a table's name and configuration, and
/// `PIECE` for a key or a part of a large key.
const TABLE: u8 = 1;
const PIECE: u8 = 2;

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
