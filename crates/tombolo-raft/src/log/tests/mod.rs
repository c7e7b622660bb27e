//! Tests of the log. Those in this file use real files and the writer thread.

mod faults;
mod suite;

use super::Log;
use super::contents::{LogMetadata, MAX_CACHE_WEIGHT};
use crate::types::{Command, Entry, TypeConfig, Vote};
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::testing::log_id;
use std::fs;
use std::path::Path;
use std::time::Duration;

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
        let disk = tombolo_platform::disk::disk();
        super::Files::open(super::LogDirectory { disk, path: copy.path().to_owned() })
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
