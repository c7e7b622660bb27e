//! Receives the source's snapshot and writes, by posing as a Redis replica.
//!
//! A primary disconnects a replica whose output buffer grows too large. But the import cannot apply
//! writes while it loads the snapshot, which may take minutes. So two threads decouple receiving
//! from applying:
//!
//! 1. The replica thread ([`start_replica`]) sends `PSYNC`, and saves the snapshot to a temporary
//!    file. It appends all later bytes to a *spool*: a pipe through temporary files, whose writer
//!    never waits for its reader.
//! 2. The parser thread ([`start_parser`]) reads the spool, and produces a [`StreamStep`] for each
//!    command or transaction. It stays at most [`MAX_PARSED_AHEAD`] bytes ahead of the main loop.
//!
//! After a lost connection, the replica thread resumes at the last offset that it has received. If
//! the source's backlog no longer has that offset, the source sends a new [`FullSync`].

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use tombolo_redis::protocol::Command;

use super::source::SourceAddress;
use crate::client::{Client, Reply};
use crate::progress::print_note;
use crate::timeouts::{REPLICA_READ_TIMEOUT, REPLICA_RETRY_INTERVAL, SOURCE_REPLY_TIMEOUT};
use crate::transfer::{self, TransferError};

/// The spool starts a new file once the current one has this size. A file is freed when all of it
/// has been read.
const SEGMENT_BYTES: u64 = 16 << 20;

/// Maximum number of bytes that are parsed but not applied yet. It bounds the memory of the parsed
/// commands.
const MAX_PARSED_AHEAD: u64 = 8 << 20;

/// All data of the source at one offset, and the writes from there on.
pub(super) struct FullSync {
    pub(super) file: File,
    pub(super) writes: SpoolReader,
    /// The offsets of this stream. Once the receiver drops them, the replica thread requests a new
    /// snapshot.
    pub(super) offsets: Arc<Offsets>,
    /// True if the replication id differs from that of the previous snapshot, which means that the
    /// source was restarted or replaced.
    pub(super) has_new_replication_id: bool,
}

/// The stream of writes that is being received.
struct ReplicationStream {
    id: String,
    writes: SpoolWriter,
    offsets: Arc<Offsets>,
}

/// The state of the replica thread.
struct ReplicaLink {
    address: SourceAddress,
    full_syncs: Sender<anyhow::Result<FullSync>>,
    stream: Option<ReplicationStream>,
}

/// Starts the replica thread, which runs until the process ends. The channel gets the first
/// snapshot, and another one whenever the stream cannot be resumed. After an error, the channel
/// gets nothing more.
pub(super) fn start_replica(address: &SourceAddress) -> Receiver<anyhow::Result<FullSync>> {
    let (full_syncs, receiver) = channel();
    let mut link = ReplicaLink { address: address.clone(), full_syncs, stream: None };
    thread::spawn(move || {
        loop {
            let Err(error) = link.run() else { continue };
            if link.stream.is_none() || error.is::<TempFileError>() {
                // The send fails only if the process is ending.
                let _ = link.full_syncs.send(Err(error));
                return;
            }
            print_note(format!("the link to the source is down; retrying: {error:#}"));
            thread::sleep(REPLICA_RETRY_INTERVAL);
        }
    });
    receiver
}

impl ReplicaLink {
    fn run(&mut self) -> anyhow::Result<()> {
        let mut client = self.address.connect()?;
        // Old servers reply with an error, which is harmless. `activeExpire` is for KeyDB.
        client.call(&["REPLCONF", "capa", "eof", "capa", "psync2", "capa", "activeExpire"])?;
        // Otherwise Valkey writes an older format, and fails if a field has an expiry.
        client.call(&["REPLCONF", "version", "9.1.0"])?;
        let next = |it: &ReplicationStream| {
            [it.id.clone(), (it.offsets.received.load(Relaxed) + 1).to_string()]
        };
        let [id, offset] = self
            .stream
            .as_ref()
            .filter(|it| it.is_wanted())
            .map_or(["?".into(), "-1".into()], next);
        if self.stream.is_none() {
            print_note("waiting for the snapshot of the source");
        }
        let keys = transfer::expected_keys(&mut client)?;
        let reply = match client.call(&["PSYNC", &id, &offset])? {
            Reply::Simple(reply) => reply,
            refusal => bail!(
                "the source refuses replication: {}\nIf the source does not allow replicas, import \
                 its RDB file instead",
                refusal.error().unwrap_or_default()
            ),
        };
        let stream = match (&reply.split(' ').collect::<Vec<_>>()[..], &mut self.stream) {
            (["FULLRESYNC", id, offset, ..], _) => {
                self.full_resync(&mut client, id, offset.parse()?, keys)?
            }
            (["CONTINUE", new_id @ ..], Some(stream)) => {
                // After a failover, the stream continues under a new replication id.
                stream.id = new_id.first().map_or(id, |id| (*id).to_owned());
                print_note("the link to the source is up again, and no write was missed");
                stream
            }
            _ => bail!("the source replied to PSYNC with {reply}"),
        };
        stream.receive(&mut client)
    }

    /// Downloads the snapshot after `+FULLRESYNC`, and passes it to the main loop.
    fn full_resync(
        &mut self,
        client: &mut Client,
        id: &str,
        offset: u64,
        keys: Option<u64>,
    ) -> anyhow::Result<&mut ReplicationStream> {
        let file = download(client, keys).context("the snapshot of the source has not arrived")?;
        let (writer, writes) = spool();
        let offsets = Arc::new(Offsets::default());
        offsets.received.store(offset, Relaxed);
        offsets.applied.store(offset, Relaxed);
        let has_new_replication_id = self.stream.as_ref().is_some_and(|it| it.id != id);
        let full_sync = FullSync { file, writes, offsets: offsets.clone(), has_new_replication_id };
        self.full_syncs.send(Ok(full_sync)).map_err(|_| anyhow!("the import has ended"))?;
        Ok(self.stream.insert(ReplicationStream { id: id.to_owned(), writes: writer, offsets }))
    }
}

fn download(client: &mut Client, keys: Option<u64>) -> anyhow::Result<File> {
    let mut file = tempfile::tempfile().map_err(TempFileError)?;
    match transfer::receive(client.snapshot()?, &mut file, keys) {
        Ok(()) => Ok(file),
        Err(TransferError::Input(error)) => Err(error.into()),
        Err(TransferError::Output(error)) => Err(TempFileError(error).into()),
    }
}

impl ReplicationStream {
    /// Returns false once the main loop has dropped its reference to `offsets`, which is how it
    /// abandons this stream.
    fn is_wanted(&self) -> bool {
        Arc::strong_count(&self.offsets) > 1
    }

    /// Appends the source's writes to the spool, and acknowledges the offset that Tombolo has
    /// reached. Returns `Ok` once the main loop has abandoned this stream.
    fn receive(&mut self, client: &mut Client) -> anyhow::Result<()> {
        client.set_timeout(REPLICA_READ_TIMEOUT)?;
        let mut buffer = vec![0; 1 << 16];
        let mut last_received = Instant::now();
        let mut last_ack: Option<(u64, Instant)> = None;
        while self.is_wanted() {
            let offset = self.offsets.acknowledged.load(Relaxed);
            // After a diskless sync, the source sends no writes until it gets an acknowledgement,
            // and it may miss the first one. So repeat that one sooner.
            let pause =
                if offset == 0 { 10 * REPLICA_READ_TIMEOUT } else { REPLICA_RETRY_INTERVAL };
            if last_ack.is_none_or(|(last, at)| last != offset || at.elapsed() >= pause) {
                client.send(&["REPLCONF", "ACK", &offset.to_string()])?;
                last_ack = Some((offset, Instant::now()));
            }
            match client.read(&mut buffer) {
                Ok(0) => bail!("the source has closed the connection"),
                Ok(count) => {
                    self.offsets.received.fetch_add(count as u64, Relaxed);
                    self.writes.write(&buffer[..count])?;
                    last_received = Instant::now();
                }
                Err(error)
                    if is_timeout(&error) && last_received.elapsed() < SOURCE_REPLY_TIMEOUT => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::Interrupted)
}

/// A temporary file cannot be written.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot write a temporary file in {folder}: {0}. Set the variable TMPDIR to a directory with \
     enough space for the data of the source",
    folder = std::env::temp_dir().display()
)]
pub(super) struct TempFileError(pub(super) io::Error);

/// A range of a file.
#[derive(Clone)]
struct FileRange {
    file: Arc<File>,
    start: u64,
    end: u64,
}

struct SpoolWriter {
    ranges: Sender<FileRange>,
    last: Option<FileRange>,
}

/// Reads what was written. The input ends when the writer is dropped.
pub(super) struct SpoolReader {
    ranges: Receiver<FileRange>,
    current: Option<FileRange>,
}

fn spool() -> (SpoolWriter, SpoolReader) {
    let (sender, receiver) = channel();
    (SpoolWriter { ranges: sender, last: None }, SpoolReader { ranges: receiver, current: None })
}

impl SpoolWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), TempFileError> {
        let (file, start) = match self.last.take().filter(|last| last.end < SEGMENT_BYTES) {
            Some(last) => (last.file, last.end),
            None => (Arc::new(tempfile::tempfile().map_err(TempFileError)?), 0),
        };
        file.write_all_at(bytes, start).map_err(TempFileError)?;
        let range = self.last.insert(FileRange { file, start, end: start + bytes.len() as u64 });
        // The send fails only if the reader was dropped, and then the bytes are not needed.
        let _ = self.ranges.send(range.clone());
        Ok(())
    }
}

impl Read for SpoolReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let rest = self.current.take().filter(|range| range.start < range.end);
        let Some(range) = rest.or_else(|| self.ranges.recv().ok()) else { return Ok(0) };
        let count = buffer.len().min((range.end - range.start) as usize);
        range.file.read_exact_at(&mut buffer[..count], range.start)?;
        self.current = Some(FileRange { start: range.start + count as u64, ..range });
        Ok(count)
    }
}

/// Replication offsets, in bytes, which the threads of an import share.
#[derive(Default)]
pub(super) struct Offsets {
    pub(super) received: AtomicU64,
    pub(super) applied: AtomicU64,
    /// The offset up to which Tombolo has the effect of every write, which is sent in
    /// `REPLCONF ACK`. It trails `applied` while keys are stale.
    pub(super) acknowledged: AtomicU64,
}

/// One command or one transaction of the source.
pub(super) struct StreamStep {
    /// The writes, each with its database. The list is empty for a `PING` or a `SELECT`.
    pub(super) writes: Vec<(u64, Command)>,
    /// The offset after the last byte of the step.
    pub(super) end: u64,
}

/// Starts the parser thread. `input` must start at the offset `offsets.applied`, with `database`
/// selected.
pub(super) fn start_parser(
    input: impl Read + Send + 'static,
    database: u64,
    offsets: &Arc<Offsets>,
) -> Receiver<io::Result<StreamStep>> {
    let (sender, receiver) = channel();
    let start = offsets.applied.load(Relaxed);
    let offsets = Arc::downgrade(offsets);
    thread::spawn(move || {
        // `take` only counts the bytes: the current offset is `u64::MAX` minus the remaining limit.
        let mut input = BufReader::with_capacity(1 << 16, input).take(u64::MAX - start);
        let mut parser = StepParser { database, writes: Vec::new(), is_in_transaction: false };
        loop {
            let writes = match parser.step(&mut input) {
                // Another snapshot has replaced this stream.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return,
                writes => writes,
            };
            let end = u64::MAX - input.limit();
            if sender.send(writes.map(|writes| StreamStep { writes, end })).is_err() {
                return;
            }
            while is_far_ahead(end, &offsets) {
                thread::sleep(Duration::from_millis(5));
            }
        }
    });
    receiver
}

fn is_far_ahead(offset: u64, offsets: &Weak<Offsets>) -> bool {
    offsets.upgrade().is_some_and(|it| offset > it.applied.load(Relaxed) + MAX_PARSED_AHEAD)
}

struct StepParser {
    database: u64,
    writes: Vec<(u64, Command)>,
    is_in_transaction: bool,
}

impl StepParser {
    fn step(&mut self, input: &mut impl BufRead) -> io::Result<Vec<(u64, Command)>> {
        loop {
            self.command(input)?;
            if !self.is_in_transaction {
                return Ok(std::mem::take(&mut self.writes));
            }
        }
    }

    fn command(&mut self, input: &mut impl BufRead) -> io::Result<()> {
        let reply = Reply::read(input)?;
        let command: Command = reply.elements().iter().filter_map(Reply::bytes).collect();
        let args = command.args();
        let wrong = || io::Error::other(format!("{:.80} is not a command", format!("{reply:?}")));
        let number = |at| str::from_utf8(args.get(at)?).ok()?.parse().ok();
        match &args.get(0).ok_or_else(wrong)?.to_ascii_lowercase()[..] {
            b"select" => self.database = number(1).ok_or_else(wrong)?,
            b"multi" => self.is_in_transaction = true,
            b"exec" => self.is_in_transaction = false,
            b"ping" | b"replconf" | b"cluster" => {}
            // An active replica of KeyDB wraps each write in `RREPLAY`, and wraps it again when it
            // forwards the write.
            b"rreplay" => {
                self.database = number(3).unwrap_or(self.database);
                let mut inner = args.get(2).ok_or_else(wrong)?;
                while !inner.is_empty() {
                    self.command(&mut inner).map_err(|_| wrong())?;
                }
            }
            _ => self.writes.push((self.database, command)),
        }
        Ok(())
    }
}
