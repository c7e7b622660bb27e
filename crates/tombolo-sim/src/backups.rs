//! Makes backups while clients write, and checks that they can be restored.
//!
//! A backup saves one key at a time from a copy-on-write snapshot, with other steps in between. The
//! finished backup must equal what readers saw at its start. Restoring it over the present content
//! must then give each key its saved value again.

use crate::tables::SimWriter;
use crate::violation::{Invariant, Violation};
use crate::world::World;
use std::collections::BTreeMap;
use std::fmt;
use tombolo_core::{Millis, TableId};
use tombolo_data::saved::{self, CollectionSaver};
use tombolo_data::time::{ClockOffset, millis_at};
use tombolo_data::{Transaction, Value};
use tombolo_store::{CowSnapshot, SnapshotUnit};

/// The encoded pieces of each key.
type SavedKeys = BTreeMap<Vec<u8>, Vec<u8>>;

/// A backup that is being made.
pub(crate) struct Backup {
    snapshot: CowSnapshot,
    at: Millis,
    /// The keys that were read from the snapshot so far, each with its encoded pieces.
    saved: Vec<(Vec<u8>, Vec<u8>)>,
    /// The keys that readers saw when the backup began.
    shown: SavedKeys,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("at", &self.at).finish_non_exhaustive()
    }
}

impl World {
    /// Saves the next key of a database's backup, or starts a backup if none is in progress. After
    /// the last key, checks the backup and its restore.
    pub(crate) fn back_up(&mut self, process: usize, id: TableId) {
        let tables = self.procs[process].node.tables();
        let Some(mut backup) = self.disks.backups.remove(&(process, id)) else {
            let begun = tables.write(id, begin).map(|(backup, _)| ((process, id), backup));
            return self.disks.backups.extend(begun);
        };
        if let Some(next_key) = backup.snapshot.next() {
            let Backup { snapshot, at, saved, .. } = &mut backup;
            let next_key = next_key.expect("the capture has no limit");
            snapshot.for_each_value(next_key, *at, ClockOffset::NONE, |key, value| {
                saved.push((key.into(), pieces(key, value)))
            });
            self.disks.backups.insert((process, id), backup);
            return;
        }
        backup.saved.sort();
        let shown = Vec::from_iter(backup.shown);
        let broken = if backup.saved == shown {
            let wrong = tables.write(id, |writer| restore(&mut writer.begin(), &shown));
            wrong.and_then(|(wrong, _)| wrong).map(|text| (Invariant::RestoreMakesEqual, text))
        } else {
            let text = format!("the backup is {:?}, and the table was {shown:?}", backup.saved);
            Some((Invariant::BackupIsOneMoment, text))
        };
        if let Some((invariant, text)) = broken {
            let involved = vec![self.procs[process].node_index];
            self.violation.get_or_insert(Violation { invariant, involved, text });
        }
    }
}

fn begin(writer: &mut SimWriter<'_>) -> Backup {
    let mut transaction = writer.begin();
    let mut keys: Vec<Vec<u8>> = Vec::new();
    transaction.for_each_key(|key| keys.push(key.into()));
    let mut read = |key: Vec<u8>| (key.clone(), transaction.value(&key, |it| pieces(&key, it)));
    let shown = keys.into_iter().map(&mut read).collect();
    let snapshot = writer.table.store_mut().production.cow_snapshot(SnapshotUnit::Keys, usize::MAX);
    Backup { snapshot, at: millis_at(transaction.now()), saved: Vec::new(), shown }
}

fn pieces(key: &[u8], value: Value<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = CollectionSaver::begin(key, value, &mut bytes);
    while let Some(saving) = rest {
        rest = saving.save_next(&mut bytes);
    }
    bytes
}

/// Restores `keys` over the present content, in a transaction that is never committed. Returns a
/// description of the first key that then differs from its backup, if any.
fn restore(transaction: &mut Transaction<'_>, keys: &[(Vec<u8>, Vec<u8>)]) -> Option<String> {
    let now = millis_at(transaction.now());
    keys.iter().find_map(|(key, saved)| {
        saved::restore(transaction, saved).expect("a transaction without a limit takes any key");
        let (piece, _) = saved::Piece::decode(saved).expect("it was encoded above");
        let (found, restored) = transaction.value(key, |value| {
            let mut comparison = saved::Comparison::begin(&piece, value.clone(), now);
            comparison.add(&piece);
            (comparison.state(), pieces(key, value))
        });
        let is_gone = found == saved::KeyState::Expired && restored == pieces(key, Value::Missing);
        let is_right = found == saved::KeyState::Same || is_gone;
        (!is_right)
            .then(|| format!("{piece:?} is restored as {:?}", saved::Piece::decode(&restored)))
    })
}
