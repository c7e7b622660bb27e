//! Connects `openraft` to the state of the *host*, the node that runs the group, and stores
//! snapshots of that state. In Tombolo, the state is the strict tables.
//!
//! [`StateMachine`] passes committed commands to the host, and tracks the log position that the
//! host's state has reached. It also decides when a snapshot [is due](StateMachine::is_due). The
//! host's state lives in memory, so after a restart it is rebuilt from the snapshot and the log.
//!
//! A snapshot file is laid out as follows. A leader sends the same bytes to a follower that is too
//! far behind.
//!
//! ```text
//! version line | the host's state | SnapshotMeta | u64 end of the state | u64 checksum
//! ```
//!
//! Invariant: entries are applied once each and in order, and the saved snapshot is never replaced
//! by an older one.

use std::io::{self, BufReader, BufWriter, Cursor, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, StoredMembership};
use tokio::sync::Mutex;
use tombolo_io::disk::{NewFile, disk};
use tombolo_io::task::block_on;
use xxhash_rust::xxh3::Xxh3;

use crate::directory::{SNAPSHOT, blocking};
use crate::host::{Host, SnapshotWriter};
use crate::types::{Entry, LogId, SnapshotMeta, TypeConfig};

/// Size of a command from which it is applied on a thread that may block.
const LARGE_COMMAND_LEN: usize = 256 << 10;

/// Approximate number of bytes that a log entry takes besides its command.
const ENTRY_OVERHEAD: u64 = 512;

/// A busy group takes no snapshot until its log has grown by this many bytes, however small its
/// state is.
const MIN_GROWTH: u64 = 16 << 20;

/// Replaces [`MIN_GROWTH`] when a snapshot is cheap: in an idle group, and on a node without a
/// directory.
const MIN_IDLE_GROWTH: u64 = 256 << 10;

/// The log may normally grow in proportion to the last snapshot. But the state may have shrunk
/// since, for example by `FLUSHDB`. So a snapshot is also due once the log has grown to this
/// multiple of the state's current size.
const MAX_LOG_TO_STATE: u64 = 8;

/// The host's state machine, with its position in the log. Clones share the same state.
#[derive(Clone)]
pub(crate) struct StateMachine(Arc<StateMachineInner>);

struct StateMachineInner {
    host: Arc<dyn Host>,
    /// The directory of the member id. `None` if the log is in memory.
    dir: Option<PathBuf>,
    /// The last applied log entry and the Raft membership that the host's state reflects. Locked
    /// while the state changes. `None` after [`StateMachine::release`], because a new Raft instance
    /// may then be changing the host's state.
    position: Mutex<Option<SnapshotMeta>>,
    /// The log position of the saved snapshot. Locked while that snapshot is replaced.
    kept: Mutex<Option<LogId>>,
    /// Size of the entries that were applied since the last snapshot, in bytes.
    grown: AtomicU64,
    /// Size of the state in the last snapshot, in bytes.
    saved: AtomicU64,
}

impl StateMachine {
    /// Replaces the host's state by that of the snapshot in `dir`, or by the empty state if there
    /// is none. Blocks.
    pub(crate) fn open(host: &Arc<dyn Host>, dir: Option<PathBuf>) -> io::Result<StateMachine> {
        let found = dir.as_deref().map(Snapshot::open).transpose()?.flatten();
        let state_machine = StateMachine(Arc::new(StateMachineInner {
            host: Arc::clone(host),
            dir,
            position: Mutex::new(Some(SnapshotMeta::default())),
            kept: Mutex::default(),
            grown: 0.into(),
            saved: 0.into(),
        }));
        match found {
            Some((snapshot, meta)) => state_machine.install(snapshot, meta)?,
            None => host.install(None)?,
        }
        Ok(state_machine)
    }

    pub(crate) fn dir(&self) -> Option<&std::path::Path> {
        self.0.dir.as_deref()
    }

    /// Returns true if a snapshot should be taken, so that the log can be purged.
    ///
    /// Usually that is when the log has grown by the size of the last snapshot. But each entry of
    /// the log takes memory in the log's index, and a client that deletes its data expects that
    /// memory to be freed. For example, after `FLUSHALL` of 1 GB the log could otherwise stay at 1
    /// GB for ever, with an index of 300 MB. So a snapshot is also due if the state is much smaller
    /// than the log.
    ///
    /// A node without a directory keeps its entire log in memory, and its snapshots are empty. So
    /// it takes them often.
    pub(crate) fn is_due(&self, is_idle: bool) -> bool {
        let grown = self.0.grown.load(Relaxed);
        if self.dir().is_none() {
            return grown > MIN_IDLE_GROWTH;
        }
        let min_growth = if is_idle { MIN_IDLE_GROWTH } else { MIN_GROWTH };
        grown > self.allowed_growth()
            || grown > min_growth && grown / MAX_LOG_TO_STATE > self.0.host.state_bytes()
    }

    /// Makes a snapshot due, however little the log has grown.
    pub(crate) fn make_due(&self) {
        self.0.grown.store(self.allowed_growth() + 1, Relaxed);
    }

    /// Returns the growth of the log, in bytes, beyond which a snapshot is always due.
    pub(crate) fn allowed_growth(&self) -> u64 {
        self.0.saved.load(Relaxed).max(MIN_GROWTH)
    }

    /// Returns true if no snapshot on disk has the state up to the entry `id`, so that purging the
    /// log up to `id` would lose data. Returns false on a node without a directory. Also returns
    /// false, without waiting, while the snapshot is being replaced, because a hanging disk must
    /// not block the caller.
    pub(crate) fn lacks_snapshot_of(&self, id: LogId) -> bool {
        self.dir().is_some() && self.0.kept.try_lock().is_ok_and(|kept| *kept < Some(id))
    }

    /// Detaches this state machine from the host, so that a new Raft instance can take over.
    /// Returns the log position that the host's state has reached. From now on, applying an entry
    /// or installing a snapshot fails.
    pub(crate) async fn release(&self) -> Option<SnapshotMeta> {
        self.0.position.lock().await.take()
    }

    fn install(&self, mut snapshot: Snapshot, meta: SnapshotMeta) -> io::Result<()> {
        let mut position = block_on(self.0.position.lock());
        let position = position.as_mut().ok_or_else(released)?;
        self.keep(&mut snapshot, &meta)?;
        self.0.host.install(Some(&mut snapshot.state()?.1 as &mut dyn Read))?;
        self.0.grown.store(0, Relaxed);
        meta.last_log_id.inspect(|id| self.0.host.applied(id.index));
        *position = meta;
        Ok(())
    }

    /// Saves a snapshot as the current one, unless a later one was installed while it was being
    /// written.
    fn keep(&self, snapshot: &mut Snapshot, meta: &SnapshotMeta) -> io::Result<()> {
        let mut kept = block_on(self.0.kept.lock());
        if meta.last_log_id >= *kept {
            snapshot.keep()?;
            *kept = meta.last_log_id;
            self.0.saved.store(snapshot.state()?.0, Relaxed);
        }
        Ok(())
    }

    async fn apply_one(&self, Entry { log_id, payload }: Entry) -> io::Result<()> {
        let mut position = self.0.position.lock().await;
        let position = position.as_mut().ok_or_else(released)?;
        let applied = position.last_log_id.map(|id| id.index);
        assert!(applied < Some(log_id.index), "entries are applied once, and in their order");
        match payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(command) => {
                self.0.grown.fetch_add(ENTRY_OVERHEAD + command.0.len() as u64, Relaxed);
                self.0.host.apply(&command.0)?;
            }
            EntryPayload::Membership(members) => {
                position.last_membership = StoredMembership::new(Some(log_id), members);
            }
        }
        position.last_log_id = Some(log_id);
        self.0.host.applied(log_id.index);
        Ok(())
    }

    async fn position(&self) -> SnapshotMeta {
        self.0.position.lock().await.clone().unwrap_or_default()
    }
}

fn released() -> io::Error {
    io::Error::other("the replica has stopped")
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = PendingSnapshot;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogId>, StoredMembershipOf<TypeConfig>)> {
        let position = self.position().await;
        Ok((position.last_log_id, position.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.next().await.transpose()? {
            if matches!(&entry.payload, EntryPayload::Normal(it) if it.0.len() >= LARGE_COMMAND_LEN)
            {
                let state_machine = self.clone();
                blocking(move || block_on(state_machine.apply_one(entry))).await?;
            } else {
                self.apply_one(entry).await?;
                // Yield now and then, so that replaying a long log does not starve the thread's
                // links.
                tokio::task::coop::consume_budget().await;
            }
            responder.into_iter().for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> PendingSnapshot {
        self.0.grown.store(0, Relaxed);
        // A node without a directory never leads, so nobody would read its snapshot.
        let write_state = Mutex::new(self.dir().map(|_| self.0.host.begin_snapshot()));
        PendingSnapshot { state_machine: self.clone(), meta: self.position().await, write_state }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Snapshot,
    ) -> io::Result<()> {
        let state_machine = self.clone();
        let meta = meta.clone();
        tracing::info!("installing the leader's snapshot of the strict tables");
        blocking(move || state_machine.install(snapshot, meta)).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, Snapshot>>> {
        let Some(dir) = self.0.dir.clone() else { return Ok(None) };
        let found = blocking(move || Snapshot::open(&dir)).await?;
        Ok(found.map(|(snapshot, meta)| SnapshotOf::<TypeConfig, _> { meta, snapshot }))
    }
}

/// A snapshot that has begun, and whose state is not written yet.
pub(crate) struct PendingSnapshot {
    state_machine: StateMachine,
    meta: SnapshotMeta,
    write_state: Mutex<Option<SnapshotWriter>>,
}

impl RaftSnapshotBuilder<TypeConfig> for PendingSnapshot {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, Snapshot>> {
        let state_machine = self.state_machine.clone();
        let meta = self.meta.clone();
        let write_state = self.write_state.get_mut().take();
        blocking(move || {
            let mut snapshot = Snapshot::create(state_machine.dir())?;
            if let Some(write_state) = write_state {
                snapshot.write_content(&meta, write_state)?;
                state_machine.keep(&mut snapshot, &meta)?;
            }
            Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot })
        })
        .await
    }
}

// ---- Snapshot files -----------------------------------------------------------------------------

/// Number of bytes at the end of a snapshot: the offset at which the state ends, and the checksum
/// of all bytes before the checksum.
const TRAILER: u64 = 16;

/// Offset of the state.
const START: u64 = SNAPSHOT.len() as u64;

/// The storage of a snapshot: a file, or memory on a node without a directory.
trait SnapshotStorage: Read + Write + Seek + Send + Sync {}

impl<T: Read + Write + Seek + Send + Sync> SnapshotStorage for T {}

/// The bytes of a snapshot.
pub(crate) struct Snapshot {
    bytes: Box<dyn SnapshotStorage>,
    /// The temporary file, until [`Snapshot::keep`] gives it its final name.
    temporary: Option<NewFile>,
}

/// Hashes and counts what is written through it.
struct HashingWriter<W>(W, Xxh3, u64);

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.0.write(bytes)?;
        self.1.update(&bytes[..count]);
        self.2 += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Snapshot {
    /// Begins an empty snapshot: in `dir`, or in memory.
    pub(crate) fn create(dir: Option<&Path>) -> io::Result<Snapshot> {
        let temporary = dir.map(|dir| NewFile::create(&dir.join("snapshot"))).transpose()?;
        let bytes: Box<dyn SnapshotStorage> = match &temporary {
            Some(new) => Box::new(new.reopen()?),
            None => Box::new(Cursor::new(Vec::new())),
        };
        Ok(Snapshot { bytes, temporary })
    }

    /// Opens the snapshot in `dir`, if there is one, and verifies its checksum.
    pub(crate) fn open(dir: &Path) -> io::Result<Option<(Snapshot, SnapshotMeta)>> {
        let mut snapshot = match disk().open(&dir.join("snapshot")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => Snapshot { bytes: Box::new(file?), temporary: None },
        };
        let meta = snapshot.check()?;
        Ok(Some((snapshot, meta)))
    }

    /// Writes the content of an empty snapshot. Returns the length of the state in bytes.
    pub(crate) fn write_content(
        &mut self,
        meta: &SnapshotMeta,
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<u64> {
        let mut out = HashingWriter(BufWriter::new(&mut self.bytes), Xxh3::new(), 0);
        out.write_all(SNAPSHOT)?;
        state(&mut out)?;
        let length = out.2;
        out.write_all(&postcard::to_vec(meta).map_err(io::Error::other)?)?;
        out.write_all(&length.to_le_bytes())?;
        out.write_all(&out.1.digest().to_le_bytes())?;
        out.flush().map(|()| length - START)
    }

    /// Appends a chunk of the leader's snapshot.
    pub(crate) fn append(&mut self, piece: &[u8]) -> io::Result<()> {
        self.bytes.write_all(piece)
    }

    /// Reads at most `max` bytes from `offset` on.
    pub(crate) fn piece(&mut self, offset: u64, max: u64) -> io::Result<Vec<u8>> {
        let mut piece = Vec::new();
        self.bytes.seek(SeekFrom::Start(offset))?;
        (&mut self.bytes).take(max).read_to_end(&mut piece)?;
        Ok(piece)
    }

    /// Returns the end of the state, the offset of the trailer, and the checksum.
    fn trailer(&mut self) -> io::Result<(u64, u64, u64)> {
        let end = self.bytes.seek(SeekFrom::End(0))?.checked_sub(TRAILER).ok_or_else(damaged)?;
        let trailer = self.piece(end, TRAILER)?;
        let ([length, checksum], []) = trailer.as_chunks() else { return Err(damaged()) };
        Ok((u64::from_le_bytes(*length), end, u64::from_le_bytes(*checksum)))
    }

    /// Verifies the checksum, and returns the snapshot's log position and membership.
    pub(crate) fn check(&mut self) -> io::Result<SnapshotMeta> {
        let (length, end, checksum) = self.trailer()?;
        let mut hashed = HashingWriter(io::sink(), Xxh3::new(), 0);
        self.bytes.rewind()?;
        io::copy(&mut (&mut self.bytes).take(end + TRAILER / 2), &mut hashed)?;
        if hashed.1.digest() != checksum || self.piece(0, START)? != SNAPSHOT {
            return Err(damaged());
        }
        postcard::from_bytes(&self.piece(length, end.saturating_sub(length))?).or(Err(damaged()))
    }

    /// Returns the length of the host's state, and its bytes.
    pub(crate) fn state(&mut self) -> io::Result<(u64, impl Read)> {
        let length = self.trailer()?.0.saturating_sub(START);
        self.bytes.seek(SeekFrom::Start(START))?;
        Ok((length, BufReader::new((&mut self.bytes).take(length))))
    }

    /// Durably replaces the directory's snapshot by this one. Does nothing for a snapshot that is
    /// in memory or saved already.
    pub(crate) fn keep(&mut self) -> io::Result<()> {
        self.temporary.take().map_or(Ok(()), NewFile::keep)
    }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the snapshot is damaged")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_changed_or_missing_byte_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let mut snapshot = Snapshot::create(Some(dir.path())).unwrap();
        snapshot.write_content(&SnapshotMeta::default(), |out| out.write_all(b"state")).unwrap();
        snapshot.keep().unwrap();
        let (mut read, _) = Snapshot::open(dir.path()).unwrap().unwrap();
        assert_eq!(io::read_to_string(read.state().unwrap().1).unwrap(), "state");
        let path = dir.path().join("snapshot");
        let intact = std::fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut changed = intact.clone();
            changed[at] ^= 1;
            for bytes in [&changed, &intact[..at]] {
                std::fs::write(&path, bytes).unwrap();
                assert!(Snapshot::open(dir.path()).is_err(), "{at}");
            }
        }
    }
}
