//! Tests of the log: on real files with the writer thread, on a simulated faulty disk, and with the
//! storage suite of `openraft`.

use super::files::{LogDirectory, LogFiles};
use super::{Log, LogContents, LogMetadata, MAX_CACHE_WEIGHT, PendingBatch};
use crate::types::{Command, Entry, LogId, SnapshotMeta, TypeConfig, Vote};
use bytes::Bytes;
use futures_util::{FutureExt, Stream, TryStreamExt};
use openraft::storage::{
    EntryResponder, IOFlushed, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::log_id;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, Snapshot, StorageError, StoredMembership};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;
use tombolo_io::disk::{Drive, Operation};

fn entry(term: u64, index: u64, command: Bytes) -> Entry {
    let payload = EntryPayload::Normal(Command(command));
    Entry { log_id: log_id::<TypeConfig>(term, 1, index), payload }
}

async fn everything(log: &mut Log) -> (LogMetadata, Vec<Entry>) {
    let metadata = LogMetadata {
        vote: log.read_vote().await.unwrap(),
        committed: log.read_committed().await.unwrap(),
        purged: log.get_log_state().await.unwrap().last_purged_log_id,
    };
    (metadata, log.try_get_log_entries(..).await.unwrap())
}

fn size(dir: &Path) -> u64 {
    fs::read_dir(dir).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

/// Creates a log of 12 MB in 40 entries.
async fn large_log(dir: &Path) -> (Log, Vec<Entry>) {
    let mut log = Log::create(dir).unwrap();
    let entries: Vec<_> = (0..40).map(|i| entry(1, i, vec![i as u8; 300_000].into())).collect();
    for some in entries.chunks(4) {
        log.append(some.to_vec(), IOFlushed::noop()).await.unwrap();
        log.save_vote(&Vote::new(1, 1)).await.unwrap();
    }
    (log, entries)
}

#[tokio::test]
async fn old_entries_are_read_from_disk_in_batches_and_checked() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, entries) = large_log(dir.path()).await;
    assert!(log.state().unwrap().contents.cached <= MAX_CACHE_WEIGHT);
    assert!(log.try_get_log_entries(..).await.unwrap() == entries);
    assert!(log.limited_get_log_entries(1, 40).await.unwrap() == entries[1..4]);
    let huge = [entry(1, 40, vec![1; 5 << 20].into())];
    log.append(huge.clone(), IOFlushed::noop()).await.unwrap();
    assert!(log.limited_get_log_entries(40, 41).await.unwrap() == huge);

    let path = dir.path().join("log-00000001");
    let mut bytes = fs::read(&path).unwrap();
    bytes[1000] ^= 1;
    fs::write(&path, bytes).unwrap();
    let error = log.try_get_log_entries(..).await.unwrap_err();
    assert!(error.to_string().contains("log-00000001: the file is damaged"), "{error}");
}

#[tokio::test]
async fn a_purge_gives_the_disk_back_and_keeps_the_vote_and_other_files() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("snapshot"), "").unwrap();
    let (mut log, entries) = large_log(dir.path()).await;
    log.purge(entries[38].log_id).await.unwrap();
    log.save_committed(Some(entries[39].log_id)).await.unwrap();
    assert_eq!(log.bytes(), 300_512);
    let before = everything(&mut log).await;
    log.close().await;
    assert!(size(dir.path()) < 5 << 20);
    assert!(dir.path().join("snapshot").exists());
    assert!(everything(&mut Log::open(dir.path()).unwrap()).await == before);
}

#[tokio::test]
async fn a_new_log_is_small_and_private_and_its_thread_ends_with_the_last_handle() {
    let dir = tempfile::tempdir().unwrap();
    assert!(Log::open(dir.path()).is_err());
    let stopped = Log::create(dir.path()).unwrap().0.stopped.clone();
    stopped.cancelled().await;
    assert!(size(dir.path()) < 70_000);
    #[cfg(unix)]
    for file in fs::read_dir(dir.path()).unwrap() {
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(file.unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}

#[tokio::test]
async fn an_idle_log_saves_the_committed_id_and_vouches_for_its_last_entry() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::create(dir.path()).unwrap();
    let only = entry(1, 0, Bytes::from_static(b"needle"));
    log.append([only.clone()], IOFlushed::noop()).await.unwrap();
    // A copy of the files is the state after a crash.
    let crashed = |change: fn(&mut [u8])| {
        let copy = tempfile::tempdir().unwrap();
        fs::copy(dir.path().join("log"), copy.path().join("log")).unwrap();
        let mut bytes = fs::read(dir.path().join("log-00000000")).unwrap();
        change(&mut bytes);
        fs::write(copy.path().join("log-00000000"), bytes).unwrap();
        let disk = tombolo_io::disk::disk();
        super::LogFiles::open(super::LogDirectory { disk, path: copy.path().to_owned() })
    };
    let damage = |bytes: &mut [u8]| {
        if let Some(at) = bytes.windows(6).position(|window| window == b"needle") {
            bytes[at] = 0;
        }
    };
    until(|| crashed(damage).is_err()).await;
    log.save_committed(Some(only.log_id)).await.unwrap();
    until(|| crashed(|_| {}).is_ok_and(|(_, contents)| contents.metadata.committed.is_some()))
        .await;
}

async fn until(condition: impl Fn() -> bool) {
    for _ in 0..3000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("the condition did not come true in a minute");
}

// ---- The log on a faulty disk -------------------------------------------------------------------
//
// The tests do the work of the writer thread themselves, so that a seed always gives the same run.

type Model = (LogMetadata, Vec<Entry>);
type Flushed = Pin<Box<dyn Future<Output = io::Result<()>>>>;

/// A simulated drive on which one *step*, a change or a flush, fails. Later steps succeed, as they
/// may on a real disk.
#[derive(Clone, Default)]
struct FaultyDisk {
    drive: Drive,
    /// Number of changes and flushes so far.
    steps: Arc<AtomicU64>,
    failing_step: Arc<AtomicU64>,
}

impl FaultyDisk {
    fn dir(&self) -> LogDirectory {
        let fake = self.clone();
        let disk = self.drive.mount(move |_, operation| {
            let is_step = !matches!(operation, Operation::Read);
            let failing_step = fake.failing_step.load(Relaxed);
            if is_step && fake.steps.fetch_add(1, Relaxed) + 1 == failing_step {
                return Err(io::ErrorKind::StorageFull.into());
            }
            Ok(())
        });
        LogDirectory { disk, path: "/".into() }
    }

    fn steps(&self) -> u64 {
        self.steps.load(Relaxed)
    }

    /// Makes the step fail that is `ahead` steps from now, and returns its number.
    fn fail_in(&self, ahead: u64) -> u64 {
        self.failing_step.store(self.steps() + ahead, Relaxed);
        self.steps() + ahead
    }
}

/// One run of a process, from opening the log to a crash.
struct Run {
    log: Log,
    files: LogFiles,
    /// The expected contents of the log after each operation of this run. After a crash, the log
    /// must equal one of the states from index `durable` on.
    history: Vec<Model>,
    /// Operations that wait for a flush, with their positions in the history.
    pending: Vec<(usize, Flushed)>,
    durable: usize,
    /// The batch that the writer has taken and not written yet.
    pending_batch: Option<PendingBatch>,
}

impl Run {
    async fn new(disk: &FaultyDisk, files: LogFiles, contents: LogContents) -> Run {
        let mut log = Log::new(Some(disk.dir()), contents);
        let history = vec![everything(&mut log).await];
        Run { log, files, history, pending: Vec::new(), durable: 0, pending_batch: None }
    }

    async fn operate(&mut self, rng: &mut StdRng, noise: &Bytes) {
        let (mut metadata, mut entries) = self.history.last().unwrap().clone();
        let last = entries.last().map(|entry| entry.log_id).or(metadata.purged);
        let term = metadata.vote.map_or(0, |vote| vote.leader_id.term);
        let next = last.map_or(0, |last| last.index + 1);
        let kept = rng.random_range(0..=entries.len());
        let any = entries[..kept].last().map(|entry| entry.log_id).or(metadata.purged);
        let mut log = self.log.clone();
        let mut flushed: Flushed = Box::pin(std::future::pending());
        match rng.random_range(0..12) {
            0 => {
                let vote = *metadata.vote.insert(Vote::new(term + 1, 1));
                flushed = Box::pin(async move { log.save_vote(&vote).await });
            }
            1 => {
                entries.truncate(kept);
                flushed = Box::pin(async move { log.truncate_after(any).await });
            }
            2 => {
                metadata.committed = any;
                log.save_committed(any).await.unwrap();
            }
            3 => {
                let beyond = log_id::<TypeConfig>(term, 1, next + 2);
                let purged = any.filter(|_| rng.random_bool(0.8)).unwrap_or(beyond);
                entries.retain(|entry| entry.log_id.index > purged.index);
                metadata.purged = Some(purged);
                log.purge(purged).await.unwrap();
            }
            _ => {
                let old = entries.len();
                for index in next..next + rng.random_range(1..4) {
                    let max = if rng.random_bool(0.2) { noise.len() } else { 600 };
                    let end = rng.random_range(0..max);
                    entries.push(entry(term, index, noise.slice(end / 2..end)));
                }
                let (sender, receiver) = TypeConfig::oneshot();
                log.append(entries[old..].to_vec(), IOFlushed::signal(sender)).await.unwrap();
                flushed = Box::pin(receiver.map(Result::unwrap));
            }
        }
        assert!((&mut flushed).now_or_never().is_none(), "reported before a flush");
        self.pending.push((self.history.len(), flushed));
        self.history.push((metadata, entries));
    }

    /// Lets the writer take a batch, or write the one that it took.
    fn advance(&mut self) -> io::Result<()> {
        let shared = &self.log.0.shared;
        let Some(pending_batch) = self.pending_batch.take() else {
            self.pending_batch = Some(shared.state.lock().pending_batch());
            return Ok(());
        };
        let result = shared.write(&mut self.files, pending_batch);
        self.pending.retain_mut(|(position, flushed)| {
            let report = flushed.now_or_never();
            if let Some(Ok(())) = report {
                self.durable = *position;
            }
            report.is_none()
        });
        result
    }

    async fn play(&mut self, rng: &mut StdRng, noise: &Bytes) -> io::Result<()> {
        for _ in 0..rng.random_range(0..80) {
            if rng.random() {
                self.operate(rng, noise).await;
            } else {
                self.advance()?;
            }
        }
        assert!(everything(&mut self.log).await == *self.history.last().unwrap());
        if rng.random() { self.files.write_head() } else { Ok(()) }
    }
}

async fn simulate(seed: u64, noise: &Bytes) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let disk = FaultyDisk::default();
    LogFiles::create(disk.dir()).unwrap();
    let mut possible = vec![Model::default()];
    for _ in 0..8 {
        if rng.random_bool(0.7) {
            disk.drive.cut_power(rng);
        }
        let failing_step = disk.fail_in(rng.random_range(1..60));
        let (files, contents) = match LogFiles::open(disk.dir()) {
            Ok(opened) => opened,
            Err(error) if error.kind() == io::ErrorKind::StorageFull => continue,
            Err(error) => panic!("seed {seed}: {error}"),
        };
        let mut run = Run::new(&disk, files, contents).await;
        assert!(possible.contains(&run.history[0]), "seed {seed}: something is lost or invented");
        match run.play(rng, noise).await {
            Ok(()) => assert!(disk.steps() < failing_step, "seed {seed}: error ignored"),
            // After the failed step, one more write is allowed: it erases the header of the frame
            // that could not be flushed.
            Err(_) => assert!(disk.steps() - failing_step <= 1, "seed {seed}: retried"),
        }
        possible = run.history.split_off(run.durable);
    }
}

#[tokio::test]
async fn all_that_was_reported_as_flushed_survives_faults_and_nothing_is_invented() {
    let mut noise = vec![0; 8 << 20];
    StdRng::seed_from_u64(0).fill_bytes(&mut noise);
    let noise = Bytes::from(noise);
    for seed in 0..300 {
        // A few seeds have entries that overflow the cache.
        let len = if seed % 50 == 0 { noise.len() } else { 40_000 };
        tokio::task::unconstrained(simulate(seed, &noise.slice(..len))).await;
    }
}

async fn fresh(disk: &FaultyDisk) -> Run {
    Run::new(disk, LogFiles::create(disk.dir()).unwrap(), LogContents::default()).await
}

#[tokio::test]
async fn after_a_failed_write_or_flush_every_pending_and_later_operation_fails() {
    for step in [1, 2] {
        let disk = FaultyDisk::default();
        let mut run = fresh(&disk).await;
        let vote = Vote::new(1, 1);
        let mut logs = [run.log.clone(), run.log.clone()];
        let mut votes = logs.each_mut().map(|log| Box::pin(log.save_vote(&vote)));
        assert!((&mut votes[0]).now_or_never().is_none());
        run.advance().unwrap();
        assert!((&mut votes[1]).now_or_never().is_none());
        disk.fail_in(step);
        run.advance().unwrap_err();
        for vote in votes {
            let error = vote.now_or_never().unwrap().unwrap_err();
            assert!(error.to_string().contains("log-00000000"), "{error}");
        }
        run.log.append([], IOFlushed::noop()).await.unwrap_err();
        run.log.save_committed(None).await.unwrap_err();
        run.log.read_vote().await.unwrap_err();
    }
}

/// Writes four frames of one sector each, with an entry in each of the first three.
async fn small_log(disk: &FaultyDisk) -> Run {
    let mut run = fresh(disk).await;
    for index in 0..4 {
        let entries = (index < 3).then(|| entry(1, index, vec![7; 300].into()));
        run.log.append(entries, IOFlushed::noop()).await.unwrap();
        run.advance().and_then(|()| run.advance()).unwrap();
    }
    run
}

fn assert_refused(disk: &FaultyDisk, name: &Path) {
    let steps = disk.steps();
    let error = LogFiles::open(disk.dir()).err().expect("the damage is noticed");
    assert!(error.to_string().starts_with(&format!("{}: ", name.display())), "{error}");
    assert_eq!(disk.steps(), steps, "a damaged log was changed");
}

#[tokio::test]
async fn every_flipped_byte_before_the_last_frame_is_noticed_and_after_a_clean_stop_in_it_too() {
    let disk = FaultyDisk::default();
    let run = small_log(&disk).await;
    let flip_each = |name, range: std::ops::Range<usize>| {
        let name = Path::new(name);
        for at in range {
            disk.drive.damage(name, |bytes| bytes[at] ^= 1 << (at % 8));
            assert_refused(&disk, name);
            disk.drive.damage(name, |bytes| bytes[at] ^= 1 << (at % 8));
        }
    };
    flip_each("/log-00000000", 0..3 * 512);
    run.files.write_head().unwrap();
    flip_each("/log-00000000", 3 * 512..4 * 512);
    let len = disk.drive.damage(Path::new("/log"), |bytes| bytes.len());
    flip_each("/log", 0..len);
    LogFiles::open(disk.dir()).unwrap();
}

#[tokio::test]
async fn a_missing_or_shortened_file_is_noticed() {
    let disk = FaultyDisk::default();
    let mut run = small_log(&disk).await;
    for index in 3..5 {
        let large = entry(1, index, vec![7; 100_000].into());
        run.log.append([large], IOFlushed::noop()).await.unwrap();
        run.advance().and_then(|()| run.advance()).unwrap();
    }
    let names = disk.drive.files();
    assert_eq!(names.len(), 4);
    for name in &names {
        disk.dir().disk.rename(name, Path::new("/away")).unwrap();
        assert_refused(&disk, name);
        disk.dir().disk.rename(Path::new("/away"), name).unwrap();
        let last = disk.drive.damage(name, Vec::pop);
        assert_refused(&disk, name);
        disk.drive.damage(name, |bytes| bytes.extend(last));
    }
}

#[tokio::test]
async fn an_entry_that_is_replaced_during_its_write_does_not_come_back_from_disk() {
    let mut run = fresh(&FaultyDisk::default()).await;
    run.log.append([entry(1, 0, Bytes::new())], IOFlushed::noop()).await.unwrap();
    run.advance().unwrap();
    assert!(run.log.truncate_after(None).now_or_never().is_none());
    let beyond_the_cache = [entry(2, 0, vec![7; 5 << 20].into())];
    run.log.append(beyond_the_cache.clone(), IOFlushed::noop()).await.unwrap();
    run.advance().unwrap();
    assert!(everything(&mut run.log).await.1 == beyond_the_cache);
}

#[tokio::test]
async fn a_power_cut_takes_back_nothing_that_the_log_had_when_it_was_opened() {
    for seed in 0..100 {
        let disk = FaultyDisk::default();
        let mut run = fresh(&disk).await;
        disk.fail_in(1 + seed % 10);
        let in_a_new_segment = entry(1, 0, vec![7; 70_000].into());
        run.log.append([in_a_new_segment], IOFlushed::noop()).await.unwrap();
        // The process ends at the failing step, if it gets that far.
        let _ = run.advance().and_then(|()| run.advance());
        disk.fail_in(0);
        let last = || LogFiles::open(disk.dir()).unwrap().1.last();
        let opened = last();
        disk.drive.cut_power(&mut StdRng::seed_from_u64(seed));
        assert_eq!(last(), opened, "seed {seed}");
    }
}

// ---- The storage suite of `openraft` ------------------------------------------------------------

/// A state machine without data.
#[derive(Clone, Default)]
struct EmptyStateMachine {
    applied: SnapshotMeta,
    snapshot: Arc<Mutex<Option<SnapshotMeta>>>,
}

impl RaftSnapshotBuilder<TypeConfig> for EmptyStateMachine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, ()>> {
        *self.snapshot.lock() = Some(self.applied.clone());
        Ok(Snapshot { meta: self.applied.clone(), snapshot: () })
    }
}

impl RaftStateMachine<TypeConfig> for EmptyStateMachine {
    type SnapshotData = ();
    type SnapshotBuilder = EmptyStateMachine;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogId>, StoredMembershipOf<TypeConfig>)> {
        Ok((self.applied.last_log_id, self.applied.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied.last_log_id = Some(entry.log_id);
            if let EntryPayload::Membership(members) = entry.payload {
                self.applied.last_membership = StoredMembership::new(Some(entry.log_id), members);
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> EmptyStateMachine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, (): ()) -> io::Result<()> {
        self.applied = meta.clone();
        self.build_snapshot().await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, ()>>> {
        Ok(self.snapshot.lock().clone().map(|meta| Snapshot { meta, snapshot: () }))
    }
}

struct OnDisk;

impl StoreBuilder<TypeConfig, Log, EmptyStateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, Log, EmptyStateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::create(dir.path()).unwrap();
        Ok((dir, log, EmptyStateMachine::default()))
    }
}

#[tokio::test]
async fn the_log_passes_the_storage_suite_of_openraft() {
    Suite::test_all(OnDisk).await.unwrap();
}
