//! Writes and reads one snapshot file.
//!
//! The file is a container (see `container.rs`). Its first block has the [`SnapshotHeader`]. The
//! other blocks have messages of the wire protocol, in this order:
//!
//! 1. `Declare`, with the table's name and configuration.
//! 2. `Membership`, with the nodes that the writer knew.
//! 3. A sync response (rule "Syncs"): one `Begin`, any number of `Chunk`s, and one `End`.
//!
//! The list of dropped tables uses the same container and header, with a single `Dropped` message.

use super::container::{ContainerKind, ContainerReader, ContainerWriter, Damage};
use crate::error::StartError;
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use tombolo_core::{ConfigHistory, Message, NodeInfo, SyncBody, TableConfig, TableId};
use tombolo_io::disk::{NewFile, disk};
use tombolo_store::ConcurrentStore;
use tombolo_wire::{Frame, MAX_FRAME};

/// File name ending of snapshots.
pub(super) const ENDING: &str = ".snapshot";

/// File name ending of snapshots that are being written.
pub(super) const TEMP_ENDING: &str = ".snapshot.tmp";

/// The process that wrote a snapshot, and the time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct SnapshotHeader {
    pub(super) cluster: String,
    pub(super) node: String,
    /// Start time of the process, in microseconds since the Unix epoch.
    pub(super) started: u64,
    /// Time of writing, in milliseconds since the Unix epoch.
    pub(super) written: u64,
}

/// Reason why a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotError {
    #[error("it cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Damage(#[from] Damage),
    #[error("it belongs to the cluster {0:?}")]
    OtherCluster(String),
    #[error("its parts are out of order")]
    Order,
    #[error("it contains the table {0:?}, whose snapshot has another file name")]
    OtherTable(String),
    #[error("its table cannot be created: {0}")]
    TableConfig(tombolo_core::CreateTableError),
}

impl SnapshotError {
    /// Returns the error with which the node refuses to start because of `file`, including the
    /// remedy.
    pub(super) fn at(&self, file: &Path) -> StartError {
        let remedy = match self {
            SnapshotError::Io(_) => "Check the owner of the file, and the disk",
            SnapshotError::Damage(Damage::Version { .. }) => "Start the release that wrote it",
            SnapshotError::OtherCluster(_) => {
                "Correct the name of the cluster, or give this node another data directory"
            }
            _ => {
                "Move the file out of the data directory, and start again. Its content must then \
                 come from the other nodes, or from a backup"
            }
        };
        StartError::Unreadable { file: file.to_owned(), reason: format!("{self}. {remedy}") }
    }
}

/// Returns the path of a table's snapshot. The file name has up to 40 characters of the table's
/// name, with `_` for any that a file system might refuse. The table's id keeps the paths distinct.
pub(super) fn path_of(dir: &Path, table: &str) -> PathBuf {
    let plain = |c: char| if c.is_ascii_alphanumeric() || "-_".contains(c) { c } else { '_' };
    let mut name: String = table.chars().take(40).map(plain).collect();
    // Writing to a string cannot fail.
    let _ = write!(name, "-{:016x}{ENDING}", TableId::of(table).0);
    dir.join(name)
}

/// A snapshot that is being written. It has a temporary name until it is complete and on disk.
pub(super) struct SnapshotWriter {
    new: NewFile,
    writer: ContainerWriter,
    out: Vec<u8>,
    written: u64,
}

impl SnapshotWriter {
    pub(super) fn create(path: PathBuf, header: &SnapshotHeader) -> io::Result<SnapshotWriter> {
        // The table's part of the name has no dot, so this replaces only the ending.
        let new = NewFile::create_as(path.with_extension("snapshot.tmp"), path)?;
        let mut out = Vec::new();
        let mut writer = ContainerWriter::new(ContainerKind::Snapshot, &mut out);
        let header = postcard::to_stdvec(header).map_err(io::Error::other)?;
        writer.raw().extend_from_slice(&header);
        // The header is not a message, so it has a block of its own.
        writer.end_block(&mut out);
        Ok(SnapshotWriter { new, writer, out, written: 0 })
    }

    pub(super) fn push(&mut self, message: &Message) -> io::Result<()> {
        tombolo_wire::encode_message(self.writer.raw(), message);
        self.writer.end_block_if_full(&mut self.out);
        // Write each finished block at once, so that at most one is held in memory.
        self.new.file().write_all(&self.out)?;
        self.written += self.out.len() as u64;
        self.out.clear();
        Ok(())
    }

    /// Completes the snapshot, which then replaces the previous one. Returns its size in bytes.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.writer.end(&mut self.out);
        self.new.file().write_all(&self.out)?;
        self.new.keep()?;
        Ok(self.written + self.out.len() as u64)
    }
}

/// Content of a checked snapshot, without the records.
pub(super) struct CheckedSnapshot {
    pub(super) header: SnapshotHeader,
    pub(super) name: String,
    pub(super) config: TableConfig,
    pub(super) history: ConfigHistory,
    pub(super) nodes: Vec<NodeInfo>,
}

/// The message that must come next in a snapshot.
#[derive(Clone, Copy, Debug)]
enum ExpectedMessage {
    Table,
    Nodes,
    Begin,
    Walk,
    End,
}

/// Verifies a snapshot from beginning to end, without loading its records.
pub(super) fn check(path: &Path, clusters: &[String]) -> Result<CheckedSnapshot, SnapshotError> {
    let mut table = None;
    let mut nodes = Vec::new();
    let mut stage = ExpectedMessage::Table;
    let header = for_each_message(path, clusters, &mut |message| {
        ConcurrentStore::check_pages(&message).map_err(invalid_content)?;
        stage = match (stage, message) {
            (ExpectedMessage::Table, Message::Declare { name, config, history }) => {
                // A copy of a snapshot under another file name would load the table a second time.
                if path.file_name() != path_of(path, &name).file_name() {
                    return Err(SnapshotError::OtherTable(name));
                }
                table = Some((name, config, history));
                ExpectedMessage::Nodes
            }
            (ExpectedMessage::Nodes, Message::Membership(known)) => {
                nodes = known;
                ExpectedMessage::Begin
            }
            (ExpectedMessage::Begin, Message::Sync { body: SyncBody::Begin(_), .. })
            | (ExpectedMessage::Walk, Message::Sync { body: SyncBody::Chunk(_), .. }) => {
                ExpectedMessage::Walk
            }
            (ExpectedMessage::Walk, Message::Sync { body: SyncBody::End(_), .. }) => {
                ExpectedMessage::End
            }
            _ => Err(invalid_content(format!(
                "it has an unexpected message in place of its {stage:?}"
            )))?,
        };
        Ok(())
    })?;
    // Check that the file had the `End` of the sync response. Valid checksums do not prove that.
    let (ExpectedMessage::End, Some((name, config, history))) = (stage, table) else {
        return Err(invalid_content("its end marker is missing").into());
    };
    Ok(CheckedSnapshot { header, name, config, history, nodes })
}

/// Passes every message of a file to `visit`, and returns the header. Fails if the file belongs to
/// none of `clusters`. An error may follow after any message, for example if the file is truncated.
pub(super) fn for_each_message(
    path: &Path,
    clusters: &[String],
    visit: &mut dyn FnMut(Message) -> Result<(), SnapshotError>,
) -> Result<SnapshotHeader, SnapshotError> {
    let mut file = disk().open(path)?;
    let mut reader = ContainerReader::new(ContainerKind::Snapshot);
    let mut piece = vec![0; 64 << 10];
    let mut next_block = || loop {
        if let Some(block) = reader.next()? {
            return Ok::<_, SnapshotError>(Some(block));
        }
        match file.read(&mut piece)? {
            0 => return Ok(reader.end().map(|()| None)?),
            count => reader.push(&piece[..count]),
        }
    };
    let header = next_block()?.unwrap_or_default();
    let header: SnapshotHeader = postcard::from_bytes(&header).map_err(invalid_content)?;
    if !clusters.contains(&header.cluster) {
        return Err(SnapshotError::OtherCluster(header.cluster));
    }
    while let Some(block) = next_block()? {
        let mut rest = &block[..];
        while let Some((message, after)) = message(rest)? {
            visit(message)?;
            rest = after;
        }
    }
    Ok(header)
}

/// Decodes the first message in a block. Returns it with the remaining bytes.
pub(crate) fn message(bytes: &[u8]) -> Result<Option<(Message, &[u8])>, Damage> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let cut = || Damage::Content("a message extends beyond its block".to_owned());
    let (frame, length) =
        tombolo_wire::split_frame(bytes, MAX_FRAME).map_err(invalid_content)?.ok_or_else(cut)?;
    match tombolo_wire::decode_frame(frame) {
        Ok(Frame::Message(message)) => Ok(Some((message, &bytes[length..]))),
        Ok(_) => Err(Damage::Content("a frame does not contain a valid message".to_owned())),
        Err(error) => Err(invalid_content(error)),
    }
}

/// Returns the error for content that is invalid although its checksums are right.
pub(crate) fn invalid_content(error: impl ToString) -> Damage {
    Damage::Content(error.to_string())
}
