//! The two connections to the server that is imported: one as a client, and one as a replica.
//!
//! The snapshot and the writes arrive on the replica's connection. A [`Source`] is the ordinary
//! client connection for everything else: it identifies the server, reads its replication offset,
//! and dumps single keys. All its commands only read, so they can be sent again after a lost
//! connection.
//!
//! # Posing as a replica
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
use std::time::Instant;

use anyhow::{Context as _, anyhow, bail};
use tombolo_io::tls::ClientTls;
use tombolo_redis::protocol::{Args, Command};

use super::key::{Dump, Key};
use super::replies::{self, accepted};
use crate::args::ImportArgs;
use crate::client::{Batch, Client, Reply};
use crate::terminal::print_note;
use crate::timeouts::{
    PARSER_POLL_INTERVAL, REPLICA_READ_TIMEOUT, REPLICA_RETRY_INTERVAL, SOURCE_CONNECT_TIMEOUT,
    SOURCE_REPLY_TIMEOUT,
};
use crate::transfer::{self, TransferError};
use crate::usage_error::UsageError;

/// The address of the source, with all that is needed to log in.
#[derive(Clone)]
pub(super) struct SourceAddress {
    pub(super) host_port: String,
    /// The arguments of `AUTH`. Without any, the import does not log in.
    login: Vec<Vec<u8>>,
    client_tls: Option<ClientTls>,
}

impl SourceAddress {
    /// Returns `None` if the source is a file.
    pub(super) fn of(args: &ImportArgs) -> Result<Option<SourceAddress>, UsageError> {
        let Some((scheme, rest)) = args.source.split_once("://") else { return Ok(None) };
        let client_tls = match scheme {
            "redis" | "valkey" if args.source_ca.is_none() && args.source_cert.is_none() => None,
            "rediss" | "valkeys" => {
                let identity = args.source_cert.as_deref().zip(args.source_key.as_deref());
                let client_tls = ClientTls::of_replica(args.source_ca.as_deref(), identity);
                Some(client_tls.map_err(|error| UsageError(error.to_string()))?)
            }
            _ => {
                return Err(UsageError(
                    "the source URL must start with redis://, or with rediss:// for TLS".into(),
                ));
            }
        };
        let (login, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (host, path) = location.split_once('/').unwrap_or((location, ""));
        if !path.is_empty() {
            return Err(UsageError(format!("all databases are imported: leave out /{path}")));
        }
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
        let host_port = if has_port { host.to_owned() } else { format!("{host}:6379") };
        let variable = || std::env::var("REDISCLI_AUTH").ok().filter(|it| !it.is_empty());
        let arguments = match (login.split_once(':'), variable()) {
            (Some((user, password)), _) => vec![percent_decoded(user), percent_decoded(password)],
            (None, Some(password)) => vec![percent_decoded(login), password.into_bytes()],
            // As in redis-cli, a single word is the password.
            (None, None) => vec![percent_decoded(login)],
        };
        let login = arguments.into_iter().filter(|word| !word.is_empty()).collect();
        Ok(Some(SourceAddress { host_port, login, client_tls }))
    }

    /// Connects and logs in.
    pub(super) fn connect(&self) -> anyhow::Result<Client> {
        let mut client = Client::connect_with(
            &self.host_port,
            SOURCE_CONNECT_TIMEOUT,
            self.client_tls.as_ref(),
        )?;
        let auth = [&b"AUTH"[..]].into_iter().chain(self.login.iter().map(Vec::as_slice));
        let greeting = if self.login.is_empty() { Batch::of(["PING"]) } else { Batch::of(auth) };
        accepted(client.exchange(&greeting)?)?;
        client.set_timeout(SOURCE_REPLY_TIMEOUT)?;
        Ok(client)
    }
}

/// Returns advice for the operator after the first request to the source has failed.
fn connection_advice(error: &anyhow::Error, uses_tls: bool) -> &'static str {
    use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};

    // Error replies, and the errors of `rustls`, are recognised by their text.
    let cause = error.to_string();
    let has = |part: &str| cause.contains(part);
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    let was_closed = matches!(kind, Some(BrokenPipe | ConnectionReset | UnexpectedEof));
    if has("NOAUTH") {
        "Set the environment variable REDISCLI_AUTH to the password of the source"
    } else if has("WRONGPASS") || has("invalid password") {
        "Correct the user name or the password, in the URL or in the variable REDISCLI_AUTH"
    } else if has("without any password") || has("no password is set") {
        "The source has no password. Remove it from the URL or from the variable REDISCLI_AUTH"
    } else if has("NOPERM") {
        "Give the import's user the ACL permission that the error names"
    } else if has("UnknownIssuer") || has("BadSignature") {
        "Give the certificate of the source's CA with --source-ca FILE"
    } else if has("invalid peer certificate") {
        "Replace the certificate of the source"
    } else if has("has no TLS") {
        "Write redis:// instead of rediss://"
    } else if has("fatal alert") || was_closed && uses_tls {
        "Give a client certificate that the source accepts with --source-cert and --source-key"
    } else if was_closed {
        "If the source uses TLS, write rediss:// instead of redis://"
    } else if kind.is_some() {
        "Check that the source is running and reachable at this address"
    } else {
        "Run the import again once the source answers the command INFO"
    }
}

/// Decodes the percent signs in a part of a URL.
fn percent_decoded(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => bytes.extend([byte].into_iter().chain(part[2..].bytes())),
            None => bytes.extend("%".bytes().chain(part.bytes())),
        }
    }
    bytes
}

/// A replication offset of the source, with the source's time at that offset.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamPosition {
    pub(super) offset: u64,
    /// The source's clock, in Unix milliseconds. All writes after `offset` were executed at this
    /// time or later.
    pub(super) time: u64,
}

/// A connection to the source, which reconnects after an error.
pub(super) struct Source {
    pub(super) address: SourceAddress,
    client: Option<Client>,
    /// The product and its version.
    pub(super) name: String,
    /// True for a node of Redis Cluster, where all keys of a transaction must be in one hash slot.
    pub(super) is_shard: bool,
    /// True if the server has PEXPIRETIME, as since Redis 7.
    has_pexpiretime: bool,
}

impl Source {
    pub(super) fn open(address: &SourceAddress) -> anyhow::Result<Source> {
        let mut source = Source {
            address: address.clone(),
            client: None,
            name: String::new(),
            is_shard: false,
            has_pexpiretime: false,
        };
        let info = source.call(&["INFO"]).map_err(|error| {
            let advice = connection_advice(&error, address.client_tls.is_some());
            UsageError(format!("cannot use the source {}: {error}\n{advice}", address.host_port))
        })?;
        if replies::field(&info, "sentinel_masters").is_some() {
            bail!(UsageError(format!(
                "{} is a Sentinel. Import the primary, whose address is in its INFO",
                address.host_port
            )));
        }
        let version = replies::field(&info, "redis_version").unwrap_or_default();
        source.name = match replies::field(&info, "valkey_version") {
            Some(version) => format!("Valkey {version}"),
            None if replies::field(&info, "mvcc_depth").is_some() => format!("KeyDB {version}"),
            None => format!("Redis {version}"),
        };
        source.is_shard = replies::field(&info, "cluster_enabled") == Some("1");
        let refusal = source.call(&["PEXPIRETIME", ""]).err();
        source.has_pexpiretime =
            !refusal.is_some_and(|it| it.to_string().contains("unknown command"));
        Ok(source)
    }

    /// Returns another handle for the same server, which opens its own connection on first use.
    pub(super) fn new_connection(&self) -> Source {
        Source { address: self.address.clone(), client: None, name: self.name.clone(), ..*self }
    }

    /// Makes a connection to another server that has the same users, such as a replica.
    pub(super) fn connection_to(&self, host_port: &str) -> Source {
        let address = SourceAddress { host_port: host_port.to_owned(), ..self.address.clone() };
        Source { address, ..self.new_connection() }
    }

    /// Returns the replies, which may be errors.
    fn exchange(&mut self, batch: &Batch) -> anyhow::Result<Vec<Reply>> {
        // The server may have closed a connection that was idle. All commands here only read.
        if let Some(replies) = self.client.as_mut().and_then(|it| it.exchange(batch).ok()) {
            return Ok(replies);
        }
        self.client = None;
        let mut client = self.address.connect()?;
        let replies = client.exchange(batch)?;
        self.client = Some(client);
        Ok(replies)
    }

    pub(super) fn call(&mut self, arguments: &[&str]) -> anyhow::Result<Reply> {
        Ok(accepted(self.exchange(&Batch::of(arguments))?)?.remove(0))
    }

    /// Tries the commands that fetch stale keys, and fails if the user lacks an ACL permission for
    /// them. Otherwise the import would fail only after it has loaded the snapshot.
    pub(super) fn check_permissions(&mut self) -> anyhow::Result<()> {
        let mut batch = self.reads(&[Key::new(0, b"")]);
        batch.push(["COMMAND", "GETKEYS", "GET", "key"]);
        let replies = self.exchange(&batch.into_transaction())?;
        // A shard of Redis Cluster may redirect the test key, which says nothing about permissions.
        let is_refusal =
            |it: &&str| !["MOVED", "ASK", "EXECABORT"].iter().any(|w| it.starts_with(w));
        if let Some(error) = replies.iter().filter_map(Reply::error).find(is_refusal) {
            bail!(UsageError(format!(
                "the source replied: {error}\nThe import needs the ACL permissions +@read +info \
                 +time +multi +exec +select +command +psync +replconf +ping +function|list \
                 +pubsub|numsub ~*"
            )));
        }
        Ok(())
    }

    /// Returns the source's current replication offset and time.
    pub(super) fn position(&mut self) -> anyhow::Result<StreamPosition> {
        let batch = self.reads(&[]);
        position_of(&accepted(self.exchange(&batch)?)?)
    }

    /// Builds three commands for each key, which read its dump and its expiry. Two more follow,
    /// which read the [`StreamPosition`].
    fn reads(&self, keys: &[Key]) -> Batch {
        let mut batch = Batch::default();
        let expiry: &[u8] = if self.has_pexpiretime { b"PEXPIRETIME" } else { b"PTTL" };
        for key in keys {
            batch.push(["SELECT", &key.database.to_string()]);
            batch.push([&b"DUMP"[..], &key.name]);
            batch.push([expiry, &key.name]);
        }
        batch.push(["TIME"]);
        batch.push(["INFO", "replication"]);
        batch
    }

    fn dumps_of(&self, replies: &[Reply]) -> anyhow::Result<(Vec<Option<Dump>>, StreamPosition)> {
        let position = position_of(replies)?;
        let base = if self.has_pexpiretime { 0 } else { position.time };
        let dumps =
            replies.as_chunks().0.iter().map(|[_, dump, expiry]| replies::dump(dump, expiry, base));
        Ok((dumps.collect(), position))
    }

    /// Reads the values of keys, one after the other.
    pub(super) fn dumps(&mut self, keys: &[Key]) -> anyhow::Result<Vec<Option<Dump>>> {
        let batch = self.reads(keys);
        let replies = accepted(self.exchange(&batch)?)?;
        Ok(self.dumps_of(&replies)?.0)
    }

    /// Reads the values of `keys` and the replication offset in one transaction, so that the values
    /// are those at exactly that offset.
    pub(super) fn dumps_at(
        &mut self,
        keys: &[Key],
    ) -> anyhow::Result<(Vec<Option<Dump>>, StreamPosition)> {
        let batch = self.reads(keys).into_transaction();
        let replies = accepted(self.exchange(&batch)?)?;
        self.dumps_of(replies.last().map_or(&[], Reply::elements))
    }

    /// Returns a page of the keys of a database, and the next cursor.
    pub(super) fn scan(
        &mut self,
        database: u64,
        cursor: &str,
    ) -> anyhow::Result<(Vec<Key>, Option<String>)> {
        let mut batch = Batch::of(["SELECT", &database.to_string()]);
        batch.push(["SCAN", cursor, "COUNT", "256"]);
        replies::page(&accepted(self.exchange(&batch)?)?[1], database)
    }

    /// Gets the keys of a command that Tombolo does not know from the source, with `COMMAND
    /// GETKEYS`.
    pub(super) fn keys_of(&mut self, args: Args<'_>) -> anyhow::Result<Vec<Vec<u8>>> {
        let arguments = [&b"COMMAND"[..], b"GETKEYS"].into_iter().chain(args.from(0));
        let replies = accepted(self.exchange(&Batch::of(arguments))?)?;
        let names = replies[0].elements().iter().map(|name| name.bytes().map(<[u8]>::to_vec));
        let names = names.collect::<Option<Vec<_>>>().filter(|names| !names.is_empty());
        names.context("it names no key")
    }
}

fn position_of(replies: &[Reply]) -> anyhow::Result<StreamPosition> {
    let [time, info] = replies.last_chunk().ok_or_else(|| anyhow!("replies are missing"))?;
    Ok(StreamPosition {
        offset: replies::number(info, "master_repl_offset")?,
        time: replies::millis(time)?,
    })
}

// Posing as a replica.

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
                thread::sleep(PARSER_POLL_INTERVAL);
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
