//! The file of a snapshot: the recorded sync (rule 4) of one table, in a container.

use super::container::{Content, Damage, Reader, Writer};
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use tombolo_core::{Declaration, Dropped, Epochs, Incarnation, Member, Message, SyncBody, TableId};
use tombolo_wire::{Frame, MAX_FRAME};

/// File name ending of snapshots.
pub(super) const ENDING: &str = ".snapshot";

/// File name ending of snapshots that are being written.
pub(super) const UNFINISHED: &str = ".snapshot.tmp";

/// The process that wrote a snapshot, and the time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) cluster: String,
    pub(super) node: String,
    /// Start time of the process, in microseconds since the Unix epoch.
    pub(super) started: u64,
    /// Time of writing, in milliseconds since the Unix epoch.
    pub(super) written: u64,
}

/// A piece of a snapshot. The variants are in the order of the file.
pub(super) enum Piece {
    Header(Header),
    Table {
        name: String,
        declaration: Declaration,
        epochs: Epochs,
    },
    Members(Vec<Member>),
    /// The list of dropped tables, which is the whole content of its own file.
    Dropped(Vec<Dropped>),
    /// A step of the sync: its beginning, any number of chunks, its end.
    Step(SyncBody),
}

/// Reason why a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unusable {
    #[error("it cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Damage(#[from] Damage),
    #[error("it is of the cluster {0:?}")]
    OtherCluster(String),
    #[error("its pieces are not in the order in which they were written")]
    Order,
    #[error("it is of the table {0:?}, whose snapshot has another name")]
    OtherTable(String),
    #[error("its table cannot be created: {0}")]
    Declaration(tombolo_core::DeclareError),
}

/// Returns the path of a table's snapshot. Characters that some file system refuses are replaced in
/// the name of the table. The number of the table keeps the paths distinct.
pub(super) fn path_of(dir: &Path, table: &str) -> PathBuf {
    let plain = |c: char| if c.is_ascii_alphanumeric() || "-_".contains(c) { c } else { '_' };
    let mut name: String = table.chars().take(40).map(plain).collect();
    // Writing to a string cannot fail.
    let _ = write!(name, "-{:016x}{ENDING}", TableId::of(table).0);
    dir.join(name)
}

/// Creates a file that only its owner can read, because it holds the cluster's data.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

/// Creates a directory that only its owner can enter, with those above it.
pub(super) fn create_private_dir(path: &Path) -> io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(path)
}

/// Guard that removes a temporary file when dropped. A file that was renamed is not affected.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // Half a snapshot is useless, and would keep its space on a disk that may be full.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// A snapshot that is being written. It has a temporary name until it is complete and on disk.
pub(super) struct Unfinished {
    path: PathBuf,
    temporary: Temporary,
    file: File,
    writer: Writer,
    out: Vec<u8>,
    written: u64,
}

impl Unfinished {
    pub(super) fn create(path: PathBuf, header: &Header) -> io::Result<Unfinished> {
        // The table's part of the name has no dot, so this replaces only the ending.
        let temporary = Temporary(path.with_extension("snapshot.tmp"));
        let file = create_private(&temporary.0)?;
        let mut out = Vec::new();
        let mut writer = Writer::new(Content::Snapshot, &mut out);
        let header = postcard::to_stdvec(header).map_err(io::Error::other)?;
        writer.raw().extend_from_slice(&header);
        // The header is not a message, so it has a block of its own.
        writer.end_block(&mut out);
        Ok(Unfinished { path, temporary, file, writer, out, written: 0 })
    }

    pub(super) fn push(&mut self, message: &Message) -> io::Result<()> {
        tombolo_wire::encode_message(self.writer.raw(), message);
        self.writer.settle(&mut self.out);
        // Write each finished block at once, so that at most one is held in memory.
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all(&self.out)?;
        self.written += self.out.len() as u64;
        self.out.clear();
        Ok(())
    }

    /// Completes the snapshot, which then replaces the previous one. Returns its size in bytes.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.writer.end(&mut self.out);
        self.file.write_all(&self.out)?;
        // The content must be on disk before the name is. Otherwise a power cut could leave an
        // empty file in the place of the previous snapshot.
        self.file.sync_all()?;
        drop(self.file);
        std::fs::rename(&self.temporary.0, &self.path)?;
        if let Some(dir) = self.path.parent() {
            // Sync the directory, or a power cut could bring back the previous file.
            File::open(dir)?.sync_all()?;
        }
        Ok(self.written + self.out.len() as u64)
    }
}

/// Content of a checked snapshot, without the records.
pub(super) struct Checked {
    pub(super) header: Header,
    pub(super) name: String,
    pub(super) declaration: Declaration,
    pub(super) epochs: Epochs,
    pub(super) members: Vec<Member>,
}

/// Checks a snapshot from beginning to end. Nothing of it is used yet.
pub(super) fn check(path: &Path, clusters: &[String]) -> Result<Checked, Unusable> {
    let mut header = None;
    let mut table = None;
    let mut members = None;
    walk(path, &mut |piece| {
        match piece {
            Piece::Header(of) if !clusters.contains(&of.cluster) => {
                return Err(Unusable::OtherCluster(of.cluster));
            }
            Piece::Header(of) => header = Some(of),
            // A copy of a snapshot under another name would fill the table a second time.
            Piece::Table { name, .. } if path.file_name() != path_of(path, &name).file_name() => {
                return Err(Unusable::OtherTable(name));
            }
            Piece::Table { name, declaration, epochs } => {
                table = Some((name, declaration, epochs));
            }
            Piece::Members(known) => members = Some(known),
            Piece::Dropped(_) => return Err(Unusable::Order),
            Piece::Step(_) => {}
        }
        Ok(())
    })?;
    match (header, table, members) {
        (Some(header), Some((name, declaration, epochs)), Some(members)) => {
            Ok(Checked { header, name, declaration, epochs, members })
        }
        _ => Err(Damage::Content("it holds no table".to_owned()).into()),
    }
}

/// Passes every piece of a snapshot to `see`. An error may follow after any piece, for example if
/// the file was cut off.
pub(super) fn walk(
    path: &Path,
    see: &mut dyn FnMut(Piece) -> Result<(), Unusable>,
) -> Result<(), Unusable> {
    let mut file = File::open(path)?;
    let mut reader = Reader::new(Content::Snapshot);
    let mut piece = vec![0; 64 << 10];
    let mut stage = Stage::Header;
    loop {
        let count = file.read(&mut piece)?;
        if count == 0 {
            break;
        }
        reader.push(&piece[..count]);
        while let Some(block) = reader.next()? {
            let mut rest = &block[..];
            // The file begins with its header, which is not a message.
            if stage == Stage::Header {
                let (header, after) = postcard::take_from_bytes(rest).map_err(content)?;
                see(Piece::Header(header))?;
                stage = Stage::Table;
                rest = after;
            }
            while let Some((message, after)) = message(rest)? {
                let (piece, next) = stage.follow(message)?;
                see(piece)?;
                stage = next;
                rest = after;
            }
        }
    }
    reader.end()?;
    // Valid checksums do not prove that the sync is complete, so check that its last piece was
    // read.
    if stage == Stage::End {
        return Ok(());
    }
    Err(Damage::Content("its sync has no end".to_owned()).into())
}

/// The piece that must come next in a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Header,
    Table,
    Members,
    Begin,
    Walk,
    End,
}

impl Stage {
    fn follow(self, message: Message) -> Result<(Piece, Stage), Damage> {
        Ok(match (self, message) {
            (Stage::Table, Message::Declare { name, declaration, epochs }) => {
                (Piece::Table { name, declaration, epochs }, Stage::Members)
            }
            (Stage::Table, Message::Dropped(dropped)) => (Piece::Dropped(dropped), Stage::End),
            (Stage::Members, Message::Members(members)) => (Piece::Members(members), Stage::Begin),
            (Stage::Begin, Message::Sync { body: body @ SyncBody::Begin(_), .. }) => {
                (Piece::Step(body), Stage::Walk)
            }
            (Stage::Walk, Message::Sync { body: body @ SyncBody::Chunk(_), .. }) => {
                (Piece::Step(body), Stage::Walk)
            }
            (Stage::Walk, Message::Sync { body: body @ SyncBody::Done { .. }, .. }) => {
                (Piece::Step(body), Stage::End)
            }
            (stage, _) => {
                let text = format!("another message stands where its {stage:?} should");
                return Err(Damage::Content(text));
            }
        })
    }
}

/// Decodes the first message in a block. Returns it with the remaining bytes.
pub(crate) fn message(bytes: &[u8]) -> Result<Option<(Message, &[u8])>, Damage> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let cut = || Damage::Content("a message does not end with its block".to_owned());
    let (frame, length) =
        tombolo_wire::split(bytes, MAX_FRAME).map_err(content)?.ok_or_else(cut)?;
    // Only ops are decoded relative to their sender, and a snapshot has none.
    match tombolo_wire::decode_frame(frame, Incarnation::NOBODY, &mut Vec::new()) {
        Ok(Frame::Message(message)) => Ok(Some((message, &bytes[length..]))),
        Ok(_) => Err(Damage::Content("a frame is no message".to_owned())),
        Err(error) => Err(content(error)),
    }
}

pub(crate) fn content(error: impl ToString) -> Damage {
    Damage::Content(error.to_string())
}
