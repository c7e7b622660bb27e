//! Saves a node's tables to snapshot files, and loads them when the node restarts.
//!
//! Tables live in memory, so without snapshots a cluster whose nodes all stop would lose its data.
//! A snapshot is one table at one moment, stored as a sync response (rule "Syncs"). Suppose that
//! node A saves `rooms`, accepts ten more writes, and crashes. A's next process replays the file as
//! if a peer had sent it, and then gets the ten writes from its peers by an ordinary sync.
//!
//! [`SnapshotManager::run`] saves each changed table at every interval. A blocking thread writes
//! the file from a copy-on-write snapshot, while writers continue. At the start,
//! [`SnapshotManager::check`] verifies all files before [`SnapshotManager::load`] uses any.
//!
//! Invariant: a file replaces the previous snapshot only once it is complete and on disk.
//!
//! The records of a strict table are in the Raft log. Its snapshot has only its configuration and
//! the membership, and tells the next process that the name is taken.
//!
//! The manager keeps two more files:
//!
//! - `tables.dropped` lists the dropped tables (rule "Dropped tables"). Without it, a cluster that
//!   starts from its snapshots could bring a table back.
//! - `sites` has the site of each node. Without it, a node that starts while it is cut off could
//!   not count the majority of its site.
//!
//! # The format of a file
//!
//! A snapshot file is a container (see `container.rs`). Its first block has the [`SnapshotHeader`].
//! The other blocks have messages of the wire protocol, in this order:
//!
//! 1. `TableConfig`, with the table's name and configuration.
//! 2. `Membership`, with the nodes that the writer knew.
//! 3. A sync response (rule "Syncs"): one `Begin`, any number of `Chunk`s, and one `End`.
//!
//! The list of dropped tables uses the same container and header, with a single `Dropped` message.

use super::container::{ContainerKind, ContainerReader, ContainerWriter, Damage};
use crate::clock::{moment, monotonic, monotonic_system_time, now};
use crate::engine::Engine;
use crate::error::StartError;
use crate::table::RawTable;
use crate::table::backend::TableBackend;
use crate::timeouts::{
    DATA_DIR_LOCK_POLL_INTERVAL, DATA_DIR_LOCK_TIMEOUT, MAX_SNAPSHOT_INTERVAL,
    MIN_SNAPSHOT_INTERVAL,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tombolo_core::{
    ConfigHistory, CreateTableError, Dropped, Message, Millis, NodeInfo, ReplayStep, SyncBody,
    TableConfig, TableId, VersionVector, split_name,
};
use tombolo_io::disk::{self, DiskFile, Kind, NewFile, disk};
use tombolo_io::task;
use tombolo_status::{SnapshotStatus, TableSnapshot};
use tombolo_store::{ConcurrentStore, SnapshotStream};
use tombolo_wire::{Frame, MAX_FRAME};

/// Limits the memory for old versions, which are overwritten while a snapshot is being written and
/// must be kept until they are saved. The limit is this many bytes, plus twice the table's size. So
/// a snapshot survives even a write that replaces the entire table.
const MIN_COPY_BUDGET: usize = 64 << 20;

const TOO_SLOW: &str = "the table changes much faster than the disk can write it; use a faster \
                        disk";

/// The file with the sites. Each line has the name of a node, a tab, and the node's site.
const SITES_FILE: &str = "sites";

/// File name ending of snapshots.
const ENDING: &str = ".snapshot";

/// File name ending of snapshots that are being written.
const TEMP_ENDING: &str = ".snapshot.tmp";

/// Owns the snapshot files in a node's data directory.
pub(crate) struct SnapshotManager {
    dir: PathBuf,
    /// The interval between two snapshots of a table that changes.
    every: Duration,
    /// Lock on the directory, held while the node runs, so that no other process writes there.
    lock: Mutex<Option<Box<dyn DiskFile>>>,
    /// Locked for reading while snapshots are written, and for writing while the snapshots of
    /// dropped tables are removed.
    saving: RwLock<()>,
    /// The state of each table in its last snapshot. The inner mutex keeps two tasks from writing
    /// the table's file at once. Each table has its own mutex, so that a small table does not wait
    /// for a large one.
    saved: Mutex<BTreeMap<TableId, Arc<tokio::sync::Mutex<Option<SavedState>>>>>,
    /// The error of each table whose last snapshot has failed.
    errors: Mutex<BTreeMap<TableId, String>>,
    status: Mutex<SnapshotStatus>,
    /// The newest snapshot of each table, by the table's name and id. The name is the one that the
    /// table was created with, even if users now find it under another name.
    newest: Mutex<BTreeMap<(String, TableId), NewestSnapshot>>,
}

struct NewestSnapshot {
    path: PathBuf,
    summary: TableSnapshot,
    /// The total number of writes that the table had seen at the time of the snapshot.
    writes: u64,
}

/// State of a table at the time of its last snapshot. While the state is unchanged, no new snapshot
/// is needed.
#[derive(PartialEq, Eq)]
struct SavedState {
    seen: VersionVector,
    fingerprint: u64,
    config_version: u8,
    /// A hash of the nodes that were removed from the cluster (*forgotten*). A change needs a new
    /// snapshot, because a snapshot contains the list of nodes.
    forgotten: u64,
}

/// Whether to save a table that is catching up, and so may contain parts of transactions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CatchingUp {
    Skip,
    Save,
}

/// The files of a data directory that have passed [`SnapshotManager::check`].
pub(crate) struct CheckedSnapshots {
    dropped: Vec<Dropped>,
    checked: Vec<(PathBuf, CheckedSnapshot)>,
}

impl CheckedSnapshots {
    pub(crate) fn is_empty(&self) -> bool {
        self.checked.is_empty()
    }

    /// Returns the names of the strict tables that have a snapshot.
    pub(crate) fn strict_names(&self) -> BTreeSet<String> {
        let names = self.checked.iter().filter_map(|(_, checked)| strict_name(checked));
        names.map(str::to_owned).collect()
    }

    /// Returns the start time of the newest process of `node` that wrote one of the snapshots, in
    /// microseconds since the Unix epoch.
    pub(crate) fn newest_start(&self, node: &str) -> Option<u64> {
        let headers = self.checked.iter().map(|(_, checked)| &checked.header);
        headers.filter(|header| header.node == node).map(|header| header.started).max()
    }
}

impl SnapshotManager {
    /// Locks the directory for this node.
    pub(crate) fn open(dir: PathBuf, every: Duration) -> io::Result<SnapshotManager> {
        disk::create_dir(&dir, 0o700)?;
        let lock = lock(&dir)?;
        let summary = SnapshotStatus { dir: dir.clone(), every, ..SnapshotStatus::default() };
        Ok(SnapshotManager {
            dir,
            every,
            lock: Mutex::new(Some(lock)),
            saving: RwLock::default(),
            saved: Mutex::default(),
            errors: Mutex::default(),
            status: Mutex::new(summary),
            newest: Mutex::default(),
        })
    }

    pub(crate) fn status(&self) -> SnapshotStatus {
        let mut summary = self.status.lock().clone();
        summary.error = self.errors.lock().values().next().cloned();
        for ((table, _), newest) in self.newest.lock().iter() {
            summary.tables.insert(table.clone(), newest.summary);
        }
        summary
    }

    /// Records the newest snapshot of a table, which has the writes that `seen` covers.
    fn note(&self, table: &RawTable, summary: TableSnapshot, seen: &VersionVector) {
        let path = path_of(&self.dir, &table.full_name());
        let newest = NewestSnapshot { path, summary, writes: writes_in(seen) };
        self.newest.lock().insert((table.original_name().to_owned(), table.id()), newest);
    }

    /// Writes snapshots of the changed tables at every interval, until the node stops.
    pub(crate) async fn run(self: Arc<Self>, engine: Arc<Engine>) {
        // Use an interval, and not a sleep in the `select!`. A sleep would restart whenever another
        // branch runs, and might never finish.
        let every = self.every.clamp(MIN_SNAPSHOT_INTERVAL, MAX_SNAPSHOT_INTERVAL);
        let mut next = interval_at(Instant::now() + every, every);
        next.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = next.tick() => self.save(&engine).await,
                // Save at once: the configuration of a strict table must be as durable as its
                // records.
                () = engine.tables().strict_table_created() => {
                    _ = self.save_if(&engine, CatchingUp::Skip, is_config_only).await;
                }
                // Save at once, or a crash would undo a change of a table's configuration, or bring
                // back a node that was removed from the cluster.
                names = engine.tables().to_save() => {
                    let is_named = move |table: &RawTable| names.contains(table.name());
                    _ = self.save_if(&engine, CatchingUp::Skip, is_named).await;
                }
                () = engine.tables().dropped() => self.note_dropped(&engine).await,
            }
        }
    }

    /// Writes the last snapshots after the node has stopped, and releases the directory.
    pub(crate) async fn finish(self: &Arc<Self>, engine: &Arc<Engine>) {
        self.save(engine).await;
        // A table may have been dropped while the last snapshots were written.
        if !engine.machine().lock().dropped().is_empty() {
            self.note_dropped(engine).await;
        }
        // Release the lock last, so that the next process reads only complete snapshots.
        *self.lock.lock() = None;
    }

    /// Writes snapshots of the changed tables.
    pub(crate) async fn save(self: &Arc<Self>, engine: &Arc<Engine>) {
        // The status and the log have the error.
        let _ = self.save_if(engine, CatchingUp::Skip, |_| true).await;
    }

    /// Writes snapshots of the changed tables that `is_selected` accepts. If one fails, the others
    /// are still written, and the last error is returned.
    pub(crate) async fn save_if(
        self: &Arc<Self>,
        engine: &Arc<Engine>,
        catching_up: CatchingUp,
        is_selected: impl Fn(&RawTable) -> bool + Send + 'static,
    ) -> io::Result<()> {
        let manager = Arc::clone(self);
        let running = Arc::clone(engine);
        let saved = engine
            .runtime()
            .spawn_blocking(move || manager.save_changed(&running, catching_up, is_selected));
        saved.await.inspect_err(|_| tracing::error!("the task that writes snapshots panicked"))?
    }

    fn save_changed(
        &self,
        engine: &Engine,
        catching_up: CatchingUp,
        is_selected: impl Fn(&RawTable) -> bool,
    ) -> io::Result<()> {
        let _saving = task::block_on(self.saving.read());
        let mut failed = None;
        // If the directory is not writable, the snapshots below fail too, and report the error.
        let _ = engine.upgrade().replace_missing_file();
        self.save_sites(engine);
        // Skip tables in their initial sync: they may have fewer records than their last snapshot.
        let is_due =
            |table: &RawTable| is_selected(table) && (table.is_writable() || is_config_only(table));
        let began = monotonic_system_time();
        let tables = engine.tables().all();
        let takes_all = tables.iter().all(|table| {
            is_due(table) && (is_config_only(table) || table.peek_core(|it| it.is_consistent()))
        });
        for table in tables.into_iter().filter(is_due) {
            failed = self.save_one(engine, &table, catching_up).err().or(failed);
        }
        if takes_all && failed.is_none() {
            self.status.lock().saved_until = Some(began);
        }
        failed.map(io::Error::other).map_or(Ok(()), Err)
    }

    /// Writes the snapshot of one table if it is due, and records the result in the status and the
    /// log.
    fn save_one(
        &self,
        engine: &Engine,
        table: &RawTable,
        catching_up: CatchingUp,
    ) -> Result<(), String> {
        let slot = Arc::clone(self.saved.lock().entry(table.id()).or_default());
        let mut saved = task::block_on(slot.lock());
        let written = save_table(engine, table, &self.dir, saved.as_ref(), catching_up)
            .map_err(|error| format!("table {:?}: {error}", table.name()));
        self.note_error(table.id(), written.as_ref().err());
        if let Some((state, bytes)) = written? {
            self.note(table, TableSnapshot { at: moment(now()), bytes }, &state.seen);
            *saved = Some(state);
        }
        Ok(())
    }

    fn note_error(&self, table: TableId, error: Option<&String>) {
        let mut errors = self.errors.lock();
        let Some(error) = error else {
            if errors.remove(&table).is_some() && errors.is_empty() {
                tracing::info!("writing snapshots works again");
            }
            return;
        };
        // A full disk fails for every table, at every interval. Only the first failure is logged.
        if errors.is_empty() {
            let text = "cannot write a snapshot; the node keeps running, and the previous \
                        snapshot is kept";
            tracing::error!(dir = %self.dir.display(), error, "{text}");
        }
        errors.insert(table, error.clone());
    }

    /// Verifies every snapshot from beginning to end, and that it belongs to one of `clusters`.
    /// Changes no file.
    pub(crate) fn check(&self, clusters: &[String]) -> Result<CheckedSnapshots, StartError> {
        let mut checked = Vec::new();
        for path in files_ending_with(&self.dir, ENDING).map_err(|error| self.failed(error))? {
            let found = check(&path, clusters).map_err(|error| error.at(&path))?;
            checked.push((path, found));
        }
        let list = dropped_list_path(&self.dir);
        let dropped = read_dropped_list(&list, clusters).map_err(|error| error.at(&list))?;
        Ok(CheckedSnapshots { dropped, checked })
    }

    /// Creates the tables, and loads each from its snapshot. Only if all are loaded, removes
    /// unfinished snapshots and those of dropped tables.
    pub(crate) fn load(
        &self,
        engine: &Arc<Engine>,
        found: CheckedSnapshots,
    ) -> Result<(), StartError> {
        let mut useless =
            files_ending_with(&self.dir, TEMP_ENDING).map_err(|error| self.failed(error))?;
        {
            let mut node = engine.machine().lock();
            // Restore the list of dropped tables first, so that the snapshots of these tables are
            // refused below.
            let effects = node.restore_dropped(found.dropped);
            engine.carry_out(&node, effects);
        }
        for (path, checked) in found.checked {
            let at = checked.header.written;
            // The size is only shown in the status.
            let bytes = if let Some(Kind::File(bytes)) = disk().kind(&path) { bytes } else { 0 };
            if let Some(name) = strict_name(&checked) {
                let mut node = engine.machine().lock();
                let effects = node.restore_nodes(monotonic(), &checked.nodes);
                engine.carry_out(&node, effects);
                let snapshot = TableSnapshot { at: moment(Millis(at)), bytes };
                let key = (name.to_owned(), TableId::of(&checked.name));
                self.newest
                    .lock()
                    .insert(key, NewestSnapshot { path, summary: snapshot, writes: 0 });
                continue;
            }
            match load(engine, &path, checked) {
                Ok((table, records)) => {
                    let age = now().0.saturating_sub(at) / 1_000;
                    tracing::info!(table = table.name(), records, age, "restored from a snapshot");
                    let seen = table.peek_core(|table| table.seen());
                    self.note(&table, TableSnapshot { at: moment(Millis(at)), bytes }, &seen);
                }
                Err(SnapshotError::TableConfig(CreateTableError::Dropped(table))) => {
                    tracing::info!(
                        table,
                        "skipping the snapshot, because the table was dropped after it was written"
                    );
                    useless.push(path);
                }
                Err(error) => return Err(error.at(&path)),
            }
        }
        self.load_sites(engine);
        engine.upgrade().keep_protocol_in(self.dir.clone());
        useless
            .iter()
            .try_for_each(|path| disk().remove_file(path))
            .map_err(|error| self.failed(error))
    }

    fn failed(&self, error: io::Error) -> StartError {
        StartError::Snapshots { dir: self.dir.clone(), error }
    }

    /// Writes the list of dropped tables, and then removes their snapshots.
    fn save_dropped(&self, engine: &Engine) -> io::Result<()> {
        let _saving = task::block_on(self.saving.write());
        self.errors.lock().retain(|id, _| engine.table(*id).is_some());
        let dropped = engine.machine().lock().dropped();
        let mut file = SnapshotWriter::create(dropped_list_path(&self.dir), &header(engine))?;
        file.push(&Message::Dropped(dropped))?;
        file.finish()?;
        // The list is on disk by now, so a start after a crash here skips these snapshots.
        let is_gone = |(_, id): &(String, TableId)| engine.table(*id).is_none();
        let gone: Vec<_> = self.newest.lock().keys().filter(|key| is_gone(key)).cloned().collect();
        for key in gone {
            let Some(NewestSnapshot { path, .. }) = self.newest.lock().remove(&key) else {
                continue;
            };
            match disk().remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.saved.lock().retain(|id, _| engine.table(*id).is_some());
        Ok(())
    }

    /// Runs [`SnapshotManager::save_dropped`] on a blocking thread, and logs its error.
    async fn note_dropped(self: &Arc<Self>, engine: &Arc<Engine>) {
        let manager = Arc::clone(self);
        let running = Arc::clone(engine);
        let saved = engine.runtime().spawn_blocking(move || manager.save_dropped(&running));
        if let Ok(Err(error)) = saved.await {
            let text = "cannot save the list of dropped tables; a dropped table may reappear if \
                        all nodes restart";
            tracing::error!(%error, "{text}");
        }
    }

    /// Writes [`SITES_FILE`] if the sites have changed. A cluster without zones needs no such file.
    fn save_sites(&self, engine: &Engine) {
        let sites = engine.membership().sites();
        let text: String = sites.iter().map(|(name, site)| format!("{name}\t{site}\n")).collect();
        let path = self.dir.join(SITES_FILE);
        let is_current = match disk::read_to_string(&path) {
            Ok(saved) => saved == text,
            Err(_) => sites.values().all(String::is_empty),
        };
        if !is_current && let Err(error) = disk::save(&path, text.as_bytes()) {
            tracing::warn!(%error, "cannot save the sites of the nodes in the data directory");
        }
    }

    /// Reads [`SITES_FILE`]. Errors are ignored, because each handshake also tells the site of its
    /// peer.
    fn load_sites(&self, engine: &Engine) {
        let text = disk::read_to_string(self.dir.join(SITES_FILE)).unwrap_or_default();
        engine.membership().restore_sites(text.lines().filter_map(|line| line.split_once('\t')));
    }
}

/// Returns true if the snapshot of `table` has only its configuration and no records. That applies
/// to a strict table, whose records are in the Raft log.
fn is_config_only(table: &RawTable) -> bool {
    table.backend().has_durable_writes()
}

fn writes_in(seen: &VersionVector) -> u64 {
    seen.iter().fold(0, |total, (_, writes)| total.saturating_add(writes))
}

/// Returns the number of writes to `table` that its newest snapshot lacks. Without a snapshot,
/// those are all writes.
pub(crate) fn unsaved_writes(manager: Option<&SnapshotManager>, table: &RawTable) -> u64 {
    let key = (table.original_name().to_owned(), table.id());
    let saved = manager.and_then(|manager| Some(manager.newest.lock().get(&key)?.writes));
    writes_in(&table.peek_core(|table| table.seen())).saturating_sub(saved.unwrap_or(0))
}

/// Writes a snapshot of a table, unless its state still equals `before`. Returns the saved state
/// and the file's size in bytes, or `None` if nothing was written. The table is locked only while
/// the snapshot begins.
fn save_table(
    engine: &Engine,
    table: &RawTable,
    dir: &Path,
    before: Option<&SavedState>,
    catching_up: CatchingUp,
) -> io::Result<Option<(SavedState, u64)>> {
    loop {
        // The table was dropped after it was listed.
        let Some((config_message, nodes)) = config_and_nodes(engine, table) else {
            return Ok(None);
        };
        let Message::TableConfig { name, config, history } = &config_message else {
            return Ok(None);
        };
        let config_version = history.current();
        let gone = nodes.iter().filter(|node| node.is_forgotten());
        let forgotten = gone.fold(0, |all, node| all ^ node.id.incarnation().0);
        // Read the state under the same lock that begins the snapshot. Otherwise a change between
        // the two could count as saved.
        let (state, stream) = table.peek_core(|core| {
            // The log has the records of a strict table, so its snapshot is that of an empty one.
            if is_config_only(table) {
                let state = SavedState {
                    seen: VersionVector::default(),
                    fingerprint: 0,
                    config_version,
                    forgotten,
                };
                let is_due = before != Some(&state);
                return (state, is_due.then(SnapshotStream::empty));
            }
            let state = SavedState {
                seen: core.seen(),
                fingerprint: core.fingerprint(),
                config_version,
                forgotten,
            };
            // A table that is catching up may contain parts of transactions, so it keeps its
            // previous snapshot. It is saved anyway in three cases:
            // - The caller asks for that.
            // - The table is zonal, and so may be catching up for as long as another site is down.
            // - The node is stopping, and may have the only copy of its latest writes.
            let saved = before.map_or(0, |before| before.seen.seq_of(table.me()));
            let must = catching_up == CatchingUp::Save
                || config.is_zonal()
                || engine.lifecycle().has_ended() && core.last_written() > saved;
            let is_due = before != Some(&state) && (core.is_consistent() || must);
            let copy_budget = MIN_COPY_BUDGET + 2 * core.store().bytes();
            (state, is_due.then(|| SnapshotStream::begin(core, copy_budget)))
        });
        let Some(stream) = stream else { return Ok(None) };
        // Start again if the table's configuration has changed meanwhile. Otherwise the records
        // could refer to a version of the configuration that the file does not contain.
        if config_and_nodes(engine, table).is_none_or(|(again, _)| again != config_message) {
            continue;
        }
        let mut file = SnapshotWriter::create(path_of(dir, name), &header(engine))?;
        file.push(&config_message)?;
        file.push(&Message::Membership(nodes))?;
        for body in stream {
            let body = body.map_err(|_| io::Error::other(TOO_SLOW))?;
            file.push(&Message::Sync { table: table.id(), session: 0, body })?;
        }
        return file.finish().map(|bytes| Some((state, bytes)));
    }
}

/// Returns the header of a file that is written now.
fn header(engine: &Engine) -> SnapshotHeader {
    SnapshotHeader {
        cluster: engine.admission().local().cluster().to_owned(),
        node: engine.me().name.clone(),
        started: engine.me().started,
        written: now().0,
    }
}

/// Returns a table's configuration as a `TableConfig` message, and the membership. `None` if the
/// table was dropped.
fn config_and_nodes(
    engine: &Engine,
    table: &RawTable,
) -> Option<(Message, Vec<tombolo_core::NodeInfo>)> {
    let node = engine.machine().lock();
    // The node machine does not know the configuration of a strict table, so take it from the
    // table.
    let is_named = engine.tables().named(table.name()).is_some_and(|it| it.id() == table.id());
    let logged = || (is_named && !table.is_dropped()).then(|| table.config_message());
    Some((node.config_message(table.id()).or_else(logged)?, node.nodes().to_gossip()))
}

/// Locks the directory. Waits a while for the previous process to end.
fn lock(dir: &Path) -> io::Result<Box<dyn DiskFile>> {
    let mut file = disk().create(&dir.join("lock"))?;
    let since = Instant::now();
    loop {
        // The system releases the lock of a process that ends, even if it is killed.
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if since.elapsed() < DATA_DIR_LOCK_TIMEOUT => {
                task::sleep(DATA_DIR_LOCK_POLL_INTERVAL);
            }
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other(
                    "another running node uses it; give each node its own data directory",
                ));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Returns the files in `dir` whose names end with `ending`, sorted.
fn files_ending_with(dir: &Path, ending: &str) -> io::Result<Vec<PathBuf>> {
    let mut found = disk().list(dir)?;
    found.retain(|path| path.to_string_lossy().ends_with(ending));
    Ok(found)
}

/// Returns the name of a snapshot's table if the table is strict. Only the Raft log may create such
/// a table.
fn strict_name(checked: &CheckedSnapshot) -> Option<&str> {
    TableBackend::of(&checked.config).has_logged_catalog().then(|| split_name(&checked.name).0)
}

/// Creates a table, and replays its snapshot. Returns the table and the number of loaded records.
fn load(
    engine: &Arc<Engine>,
    path: &Path,
    checked: CheckedSnapshot,
) -> Result<(RawTable, u64), SnapshotError> {
    let CheckedSnapshot { name, config, history, nodes, header } = checked;
    let id = {
        let mut node = engine.machine().lock();
        let restored = node.restore(monotonic(), &name, config, history, &nodes);
        let (id, effects) = restored.map_err(SnapshotError::TableConfig)?;
        engine.carry_out(&node, effects);
        id
    };
    let Some(table) = engine.table(id) else {
        return Err(io::Error::other("the table could not be created").into());
    };
    let mut complete = None;
    let walked = for_each_message(path, &[header.cluster], &mut |message| {
        // The node has stopped for lack of memory, so skip the remaining messages. Do not return an
        // error, which would report an intact snapshot as damaged.
        if engine.stop_if_out_of_memory() {
            return Ok(());
        }
        if let Message::Sync { body, .. } = message {
            match table.with_core(|core| core.replay(monotonic(), body)) {
                ReplayStep::More => {}
                ReplayStep::Complete(report) => complete = Some(report.brought),
                ReplayStep::Refused => return Err(SnapshotError::Order),
            }
        }
        Ok(())
    });
    table.with_core(|core| core.drop_replay());
    walked.map(|_| (table, complete.unwrap_or_default()))
}

fn dropped_list_path(dir: &Path) -> PathBuf {
    dir.join("tables.dropped")
}

/// Reads the list of dropped tables. It is empty if no table was ever dropped.
fn read_dropped_list(file: &Path, clusters: &[String]) -> Result<Vec<Dropped>, SnapshotError> {
    let mut found = Vec::new();
    let walked = for_each_message(file, clusters, &mut |message| {
        let Message::Dropped(dropped) = message else { return Err(SnapshotError::Order) };
        found = dropped;
        Ok(())
    });
    match walked {
        // No table was ever dropped.
        Err(SnapshotError::Io(error)) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        walked => walked.map(|_| found),
    }
}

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
fn path_of(dir: &Path, table: &str) -> PathBuf {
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
        let header = postcard::to_vec(header).map_err(io::Error::other)?;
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
            (ExpectedMessage::Table, Message::TableConfig { name, config, history }) => {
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
fn for_each_message(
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
