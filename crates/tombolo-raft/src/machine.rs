//! The host's state machine, as `openraft` sees it.

use crate::directory::blocking;
use crate::host::{Capture, Host};
use crate::snapshot::Snapshot;
use crate::types::{Entry, LogId, SnapshotMeta, TypeConfig};
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, StoredMembership};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::Mutex;
use tombolo_platform::task::block_on;

/// Size of a command from which it is applied on a thread that may block.
const MIN_BLOCKING_COMMAND_BYTES: usize = 256 << 10;

/// Bytes of the log that an entry takes beside its command, or about that.
const ENTRY_OVERHEAD: u64 = 512;

/// Bytes of entries that call for a snapshot, however small the state is.
const MIN_GROWTH: u64 = 16 << 20;

/// The same when a snapshot costs next to nothing, or has no writes to compete with.
const MIN_IDLE_GROWTH: u64 = 256 << 10;

/// Factor by which the log may exceed the size of the state before it is worth a snapshot, even if
/// the last snapshot was larger.
const MAX_LOG_TO_STATE: u64 = 8;

/// The host, and the place of its state in the log. Clones share them.
#[derive(Clone)]
pub(crate) struct StateMachine(Arc<StateMachineInner>);

struct StateMachineInner {
    host: Arc<dyn Host>,
    /// The directory of the seat. `None` if the log is in memory.
    dir: Option<PathBuf>,
    /// The place of the host's state. Locked while the state changes, and `None` once another
    /// machine has the host.
    position: Mutex<Option<SnapshotMeta>>,
    /// The place of the snapshot that is kept. Locked while that is replaced.
    kept: Mutex<Option<LogId>>,
    /// Bytes of the entries since the last snapshot, and of that snapshot.
    grown: AtomicU64,
    saved: AtomicU64,
}

impl StateMachine {
    /// Gives the host the state of the snapshot in `dir`, or the empty one. It blocks.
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
    /// the log takes memory, which a client expects back when it deletes its data. For example,
    /// after `FLUSHALL` of 1 GB the log could otherwise stay at 1 GB for ever, with an index of 300
    /// MB. So a snapshot is also due if the state is much smaller than the log.
    ///
    /// A node without a directory has whole entries in memory, and its snapshots are empty. It
    /// takes them often.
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

    pub(crate) fn allowed_growth(&self) -> u64 {
        self.0.saved.load(Relaxed).max(MIN_GROWTH)
    }

    /// Returns true if a restart would lack the state up to `id`, because no snapshot on disk has
    /// it. Returns false while the snapshot is replaced, because a disk that hangs must not hold up
    /// the caller.
    pub(crate) fn lacks_snapshot_of(&self, id: LogId) -> bool {
        self.dir().is_some() && self.0.kept.try_lock().is_ok_and(|kept| *kept < Some(id))
    }

    /// Ends the changes of the host's state, and returns its place.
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

    /// Keeps a snapshot, unless a later one was installed while it was written.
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
            if matches!(&entry.payload, EntryPayload::Normal(it) if it.0.len() >= MIN_BLOCKING_COMMAND_BYTES)
            {
                let state_machine = self.clone();
                blocking(move || block_on(state_machine.apply_one(entry))).await?;
            } else {
                self.apply_one(entry).await?;
                // A long log must not keep the thread from its links.
                tokio::task::coop::consume_budget().await;
            }
            responder.into_iter().for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> PendingSnapshot {
        self.0.grown.store(0, Relaxed);
        // A node without a directory never leads, so nobody would read its snapshot.
        let capture = Mutex::new(self.dir().map(|_| self.0.host.capture()));
        PendingSnapshot { state_machine: self.clone(), meta: self.position().await, capture }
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

/// A snapshot that has begun.
pub(crate) struct PendingSnapshot {
    state_machine: StateMachine,
    meta: SnapshotMeta,
    capture: Mutex<Option<Capture>>,
}

impl RaftSnapshotBuilder<TypeConfig> for PendingSnapshot {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, Snapshot>> {
        let state_machine = self.state_machine.clone();
        let meta = self.meta.clone();
        let capture = self.capture.get_mut().take();
        blocking(move || {
            let mut snapshot = Snapshot::create(state_machine.dir())?;
            if let Some(capture) = capture {
                snapshot.fill(&meta, capture)?;
                state_machine.keep(&mut snapshot, &meta)?;
            }
            Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot })
        })
        .await
    }
}
