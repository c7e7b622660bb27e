//! The files of the log. The entries are in *segments*, files of a fixed size that are filled in
//! order. A segment contains *frames*, and each frame is one batch of changes that was written and
//! flushed together. The *head*, the file `log`, lists the segments.
//!
//! The format must tell two cases apart. A power cut may leave the last write incomplete. That
//! *torn end* was never acknowledged, so the node drops it and starts normally. But if a flushed
//! frame is damaged, the node has lost entries or a vote that others rely on, and must stop voting.
//!
//! ```text
//! log           "tombolo log 2\n", Head, u64 checksum of both
//! log-00000000  frames, then zeros up to the size that the head names
//! frame         u64 frame length, u64 checksum of the body, u64 checksum of the header, body
//! body          LogMetadata, end index, number of entries, entries, zeros to a multiple of 512
//! ```
//!
//! A `u64` is little-endian, the other fields are postcard, and checksums are XXH3. The head is
//! replaced by a rename when a segment is added or deleted, and when the log is closed.
//!
//! A frame is written only after the one before it was flushed. So a bad frame is a torn end if
//! nothing follows it, and damage if the head or a later frame says that it was complete.

use super::{Batch, EntryLocation, EntrySource, LogContents, SECTOR};
use crate::directory::LOG;
use crate::types::Entry;
use postcard::{DeserializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::io::{self, Read, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tombolo_io::disk::{Disk, DiskFile};
use tombolo_io::random;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const HEAD: &str = "log";
const NEW_HEAD: &str = "log.new";
const HEADER: usize = 24;
const MIN_SEGMENT: u64 = 64 << 10;
/// Maximum size of a *segment*, one file of the log, unless a single batch is larger. A new segment
/// is first filled with zeros, and appends wait meanwhile, so segments are kept small.
const MAX_SEGMENT: u64 = 4 << 20;

/// The content of the *head*, the file `log`. It lists the *segments*, the files that contain the
/// entries.
#[derive(Serialize, Deserialize)]
struct SegmentList {
    /// A random seed for the checksums of frame headers. Clients do not know the seed, so they
    /// cannot store a value that would be mistaken for a valid header.
    salt: u64,
    /// Oldest first, and never empty on disk.
    segments: Vec<Segment>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Segment {
    number: u64,
    size: u64,
    /// The offset at which the flushed data in this segment ends. The file `log`, which stores this
    /// value, is not rewritten for each flush. So on disk, the last segment may have more flushed
    /// data than the stored value says.
    used: u64,
}

/// The writing side of the files. It must not be used after an error.
pub(super) struct LogFiles {
    dir: LogDirectory,
    head: SegmentList,
    /// The last segment.
    file: Box<dyn DiskFile>,
}

impl LogFiles {
    pub(super) fn create(dir: LogDirectory) -> io::Result<LogFiles> {
        let first = Segment { number: 0, size: MIN_SEGMENT, used: 0 };
        let file = create_segment(&dir, first, &[])?;
        let head = SegmentList { salt: random(), segments: vec![first] };
        let files = LogFiles { dir, head, file };
        files.write_head()?;
        Ok(files)
    }

    /// Reads and checks all files, and returns the log's contents. No file is changed unless all
    /// are intact.
    pub(super) fn open(dir: LogDirectory) -> io::Result<(LogFiles, LogContents)> {
        let read = |path: &Path| read_at(&mut *dir.disk.open(path)?, 0, u64::MAX);
        let mut head = dir.on(HEAD, |path| read_head(&read(path)?))?;
        let mut contents = LogContents::default();
        for segment in &mut head.segments {
            segment.used = dir.on(&name(segment.number), |path| {
                replay(head.salt, *segment, &read(path)?, &mut contents)
            })?;
        }
        let last = name(head.last().number);
        let mut file = dir.on(&last, |path| dir.disk.open_to_write(path))?;
        // A process that was killed may have left its last writes in the page cache. Flush them, so
        // that a later power cut cannot lose entries that this node has just read.
        dir.on(&last, |_| file.sync().and_then(|()| dir.sync()))?;
        let files = LogFiles { dir, head, file };
        files.remove_unlisted()?;
        Ok((files, contents))
    }

    /// Makes a batch durable, and returns the locations of its entries.
    pub(super) fn write(&mut self, batch: &Batch) -> io::Result<Vec<EntryLocation>> {
        let (mut frame, mut locations) = encode(batch)?;
        let len = frame.len() as u64;
        let mut segment = self.head.last();
        let is_new = segment.used + len > segment.size;
        if is_new {
            let total: u64 = self.head.segments.iter().map(|segment| segment.size).sum();
            // A large frame gets a segment of exactly its own size, so no zeros have to be written
            // behind it.
            let size = if len > MAX_SEGMENT / 2 { len } else { total.min(MAX_SEGMENT).max(len) };
            segment = Segment { number: segment.number + 1, size, used: 0 };
        }
        assert!(len.is_multiple_of(SECTOR), "a frame fills its last sector");
        assert!(segment.used + len <= segment.size, "a frame fits into its segment");
        let checksum = xxh3_64(&frame[HEADER..]);
        let header = header(self.head.salt, segment.number, segment.used, len, checksum);
        frame[..HEADER].copy_from_slice(&header);
        if is_new {
            self.file = create_segment(&self.dir, segment, &frame)?;
        } else {
            let file = &mut *self.file;
            let flushed = write_at(file, segment.used, &frame).and_then(|()| file.sync());
            if flushed.is_err() {
                // The write has failed, but the page cache may still have the frame. Erase its
                // header, so that the next `open` does not mistake the frame for a durable one.
                let _ = write_at(file, segment.used, &[0; HEADER]);
            }
            flushed.or_else(|error| self.dir.on(&name(segment.number), |_| Err(error)))?;
            self.head.segments.pop();
        }
        for location in &mut locations {
            location.segment = segment.number;
            location.at += segment.used;
        }
        segment.used += len;
        self.head.segments.push(segment);
        if is_new {
            self.write_head()?;
        }
        Ok(locations)
    }

    /// Deletes the segment files with numbers below `oldest`, whose entries have all been purged.
    /// With `None`, deletes all segments but the last.
    pub(super) fn release(&mut self, oldest: Option<u64>) -> io::Result<()> {
        let oldest = oldest.unwrap_or(self.head.last().number);
        let is_listed = self.head.segments.iter().any(|segment| segment.number == oldest);
        assert!(is_listed, "no segment is deleted while an entry needs it");
        if self.head.segments[0].number == oldest {
            return Ok(());
        }
        self.head.segments.retain(|segment| segment.number >= oldest);
        self.write_head()?;
        self.remove_unlisted()
    }

    /// Atomically replaces the *head*, the file `log` that lists the segments. The head records how
    /// far each segment has been flushed. So if any of that data is lost later, `open` reports
    /// damage, and does not mistake it for an interrupted write.
    pub(super) fn write_head(&self) -> io::Result<()> {
        self.dir.on(HEAD, |path| {
            let mut bytes = postcard::serialize_with_flavor(&self.head, LOG.to_vec())
                .map_err(io::Error::other)?;
            bytes.extend(xxh3_64(&bytes).to_le_bytes());
            let new = path.with_file_name(NEW_HEAD);
            let mut file = self.dir.disk.create(&new)?;
            file.write_all(&bytes)?;
            file.sync()?;
            self.dir.disk.rename(&new, path)?;
            self.dir.sync()
        })
    }

    fn remove_unlisted(&self) -> io::Result<()> {
        let listed = self.head.segments[0].number..=self.head.last().number;
        for path in self.dir.on("", |_| self.dir.disk.list(&self.dir.path))? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let number = name.strip_prefix("log-").and_then(|number| number.parse().ok());
            if number.is_some_and(|number: u64| !listed.contains(&number)) {
                self.dir.on(&name, |path| self.dir.disk.remove_file(path))?;
            }
        }
        Ok(())
    }
}

impl SegmentList {
    fn last(&self) -> Segment {
        *self.segments.last().expect("a log has a segment")
    }
}

/// Returns the entries for `found`, and reads those that are not cached from their files. Blocks.
pub(super) fn fetch(dir: &LogDirectory, found: Vec<EntrySource>) -> io::Result<Vec<Entry>> {
    let mut open: Option<(u64, Box<dyn DiskFile>)> = None;
    let mut read = |path: &Path, location: EntryLocation| {
        let file = match &mut open {
            Some((segment, file)) if *segment == location.segment => file,
            other => &mut other.insert((location.segment, dir.disk.open(path)?)).1,
        };
        let bytes = read_at(&mut **file, location.at, location.len)?;
        if xxh3_64(&bytes) != location.checksum {
            return Err(damaged(format!("the entry at byte {} has a wrong checksum", location.at)));
        }
        postcard::from_bytes(&bytes).map_err(damaged)
    };
    let entries = found.into_iter().map(|found| match found {
        EntrySource::Cached(entry) => Ok(entry),
        EntrySource::Stored(location) => {
            dir.on(&name(location.segment), |path| read(path, location))
        }
    });
    entries.collect()
}

fn name(segment: u64) -> String {
    format!("log-{segment:08}")
}

fn damaged(damage: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file is damaged: {damage}"))
}

/// Creates the file of a segment at its full size: `frame`, and then zeros. Later writes then
/// change neither the file's size nor its allocated blocks, which makes their flushes cheaper.
fn create_segment(
    dir: &LogDirectory,
    segment: Segment,
    frame: &[u8],
) -> io::Result<Box<dyn DiskFile>> {
    static ZEROS: [u8; MIN_SEGMENT as usize] = [0; MIN_SEGMENT as usize];
    dir.on(&name(segment.number), |path| {
        let mut file = dir.disk.create(path)?;
        file.write_all(frame)?;
        for at in (frame.len() as u64..segment.size).step_by(ZEROS.len()) {
            file.write_all(&ZEROS[..MIN_SEGMENT.min(segment.size - at) as usize])?;
        }
        file.sync()?;
        dir.sync()?;
        Ok(file)
    })
}

fn read_head(bytes: &[u8]) -> io::Result<SegmentList> {
    let (body, _) = bytes
        .split_last_chunk()
        .filter(|(body, checksum)| xxh3_64(body).to_le_bytes() == **checksum)
        .ok_or_else(|| damaged("it has a wrong checksum"))?;
    let head = body.strip_prefix(LOG).ok_or_else(|| damaged("it has an unknown format"))?;
    postcard::from_bytes(head).map_err(damaged)
}

/// Builds the header of a *frame*, one batch on disk. `checksum` is that of the frame's body. The
/// header's own checksum also covers the log's `salt`, the segment number and the offset `at`, so
/// the header is valid only at this position of this log.
fn header(salt: u64, segment: u64, at: u64, len: u64, checksum: u64) -> [u8; HEADER] {
    let covered = [segment, at, len, checksum].map(u64::to_le_bytes);
    let own = xxh3_64_with_seed(covered.as_flattened(), salt);
    let words = [len, checksum, own].map(u64::to_le_bytes);
    words.as_flattened().try_into().expect("three words")
}

/// Encodes a batch as a *frame*, the form in which it is written to disk. The frame's header is
/// left as zeros. Also returns the location of each entry, relative to the start of the frame.
fn encode(batch: &Batch) -> io::Result<(Vec<u8>, Vec<EntryLocation>)> {
    let mut frame = Vec::with_capacity(4096);
    frame.resize(HEADER, 0);
    postcard::to_extend(&(&batch.metadata, batch.end, batch.entries.len()), &mut frame)
        .map_err(io::Error::other)?;
    let mut locations = Vec::with_capacity(batch.entries.len());
    for entry in &batch.entries {
        let at = frame.len();
        postcard::to_extend(entry, &mut frame).map_err(io::Error::other)?;
        locations.push(location(0, at as u64, &frame[at..]));
    }
    frame.resize(frame.len().next_multiple_of(SECTOR as usize), 0);
    Ok((frame, locations))
}

/// Decodes the body of a frame that ends at the byte `frame_end` of `segment`.
fn decode(
    segment: u64,
    frame_end: u64,
    body: &[u8],
) -> Result<(Batch, Vec<EntryLocation>), DeserializerError<UnexpectedEnd, Infallible>> {
    let ((metadata, end, count), mut rest) = postcard::take_from_bytes::<(_, _, usize)>(body)?;
    let mut batch = Batch { metadata, end, entries: Vec::new(), oldest: None };
    let mut locations = Vec::new();
    for _ in 0..count {
        let (entry, after) = postcard::take_from_bytes(rest)?;
        let at = frame_end - rest.len() as u64;
        locations.push(location(segment, at, &rest[..rest.len() - after.len()]));
        batch.entries.push(entry);
        rest = after;
    }
    Ok((batch, locations))
}

fn location(segment: u64, at: u64, entry: &[u8]) -> EntryLocation {
    EntryLocation { segment, at, len: entry.len() as u64, checksum: xxh3_64(entry) }
}

/// Reads the frames (written batches) in the `bytes` of one segment file, and applies them to
/// `contents`. Returns the offset after the last valid frame. Fails if a frame that was flushed is
/// damaged.
fn replay(
    salt: u64,
    segment: Segment,
    bytes: &[u8],
    contents: &mut LogContents,
) -> io::Result<u64> {
    if bytes.len() as u64 != segment.size {
        return Err(damaged(format!("it has {} bytes instead of {}", bytes.len(), segment.size)));
    }
    let header_at = |at: u64| {
        let found = bytes.get(at as usize..at as usize + HEADER)?;
        let (words, _) = found.as_chunks();
        let len = u64::from_le_bytes(words[0]);
        let checksum = u64::from_le_bytes(words[1]);
        (header(salt, segment.number, at, len, checksum) == found).then_some((len, checksum))
    };
    let mut at = 0;
    while let Some((len, checksum)) = header_at(at)
        && let Some(body) = bytes.get(at as usize + HEADER..(at + len) as usize)
        && xxh3_64(body) == checksum
    {
        at += len;
        let (batch, locations) = decode(segment.number, at, body).map_err(damaged)?;
        contents.replay(&batch, &locations);
    }
    let mut later = (at + SECTOR..segment.size).step_by(SECTOR as usize);
    if at < segment.used || later.any(|at| header_at(at).is_some()) {
        return Err(damaged(format!("the flushed frame at byte {at} has a wrong checksum")));
    }
    if header_at(at).is_some() {
        tracing::info!(
            "the Raft log of the strict tables ends with an incomplete write, which is normal \
             after a crash; discarding that write"
        );
    }
    Ok(at)
}

// ---- File access --------------------------------------------------------------------------------

#[derive(Clone)]
pub(super) struct LogDirectory {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) path: PathBuf,
}

impl LogDirectory {
    /// Runs `work` with the path of the file `name`, and adds that path to its error.
    pub(super) fn on<T>(
        &self,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let path = self.path.join(name);
        work(&path).map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
    }

    /// Flushes the directory, which makes new and renamed files durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.path)
    }
}

/// Reads `len` bytes, or fewer at the end of the file.
pub(super) fn read_at(file: &mut dyn DiskFile, at: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(len.min(file.seek(SeekFrom::End(0))?) as usize);
    file.seek(SeekFrom::Start(at))?;
    Read::take(file, len).read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub(super) fn write_at(file: &mut dyn DiskFile, at: u64, bytes: &[u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(at))?;
    file.write_all(bytes)
}
