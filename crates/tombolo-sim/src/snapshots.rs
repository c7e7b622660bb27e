//! Writes snapshots to the simulated disks, and starts processes from them.
//!
//! A snapshot is written in many steps while clients keep writing. It must still equal the table at
//! the moment at which it started (`SnapshotIsOneMoment`). A restarted node usually loads its
//! newest snapshot, but sometimes an older one, an unfinished one, or none.

use crate::coverage::Situation;
use crate::disk::{OpenSnapshot, Snapshot, TableState};
use crate::tables::SimTable;
use crate::violation::{Invariant, Violation};
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::{ChunkKey, CreateTableError, Dropped, Message, ReplayStep, SyncBody, TableId};
use tombolo_wire::{Frame, MAX_FRAME};

/// Number of snapshots that are kept for each table of a node. The older ones stand for a disk that
/// was restored from a backup.
const KEPT_SNAPSHOTS: usize = 4;

impl World {
    /// Writes a few steps of a random table's snapshot, or begins one.
    pub(crate) fn random_snapshot_step(&mut self, process: usize) {
        let ids = self.procs[process].node.tables().ids();
        let Some(id) = self.rng.pick(&ids) else { return };
        // Write only a few steps at a time, so that client writes interleave with the snapshot.
        for _ in 0..1 + self.rng.below(12) {
            self.record(process, id);
        }
        if self.config.database {
            (0..3).for_each(|_| self.back_up(process, id));
        }
    }

    /// Writes the list of dropped tables to the node's disk.
    pub(crate) fn record_dropped(&mut self, process: usize) {
        let me = &self.procs[process];
        self.disks.dropped.insert(me.node_index, me.node.dropped());
    }

    /// Writes one step of a snapshot.
    fn record(&mut self, process: usize, id: TableId) {
        // A disk belongs to the node, and outlives its processes.
        let key = (self.procs[process].node_index, id);
        // A snapshot that an earlier process began stays incomplete, and this process starts a new
        // one.
        let open = self.disks.open.get(&key).is_some_and(|open| open.process == process);
        let message = self.procs[process].node.config_message(id);
        let Some(Message::TableConfig { name, config: table_config, history }) = message else {
            return;
        };
        if !open {
            if self.procs[process].with_table(id, |t| t.is_consistent()) != Some(true) {
                return;
            }
            let nodes = self.procs[process].node.nodes().to_gossip();
            let begin = |t: &mut SimTable| {
                (tombolo_store::SnapshotStream::begin(t, usize::MAX), state_of(t))
            };
            let Some((rest, state)) = self.procs[process].with_table(id, begin) else { return };
            let snapshot = Snapshot { name, table_config, history, nodes, frames: Vec::new() };
            self.disks.open.insert(key, OpenSnapshot { process, snapshot, rest, state });
            return;
        }
        let Some(recording) = self.disks.open.get_mut(&key) else { return };
        let body = recording.rest.next().expect("it is open").expect("it has no limit");
        let done = matches!(body, SyncBody::End(_));
        recording.snapshot.frames.push(encode(id, body));
        if done {
            self.recorded(key);
        }
    }

    /// Completes a snapshot, and checks that it equals its table at its beginning.
    fn recorded(&mut self, key: (usize, TableId)) {
        let Some(OpenSnapshot { snapshot, state, .. }) = self.disks.open.remove(&key) else {
            return;
        };
        let saved = saved(&snapshot);
        if saved != state {
            let text = format!("the snapshot is {saved:?}, and the table was {state:?}");
            let invariant = Invariant::SnapshotIsOneMoment;
            self.violation.get_or_insert(Violation { invariant, involved: vec![key.0], text });
        }
        self.trace.record(self.now, &[key.0], || format!("has a snapshot of {}", snapshot.name));
        let kept = self.disks.complete.entry(key).or_default();
        kept.push(snapshot);
        if kept.len() > KEPT_SNAPSHOTS {
            kept.remove(0);
        }
    }

    /// Loads the tables of a new process from the disk of its node. Usually that is the last
    /// snapshot of each table. With `damaged_disks` it may be an older one, the beginning of an
    /// incomplete one, or none.
    pub(crate) fn start_from_disk(&mut self, process: usize, dropped: Vec<Dropped>) {
        let node_index = self.procs[process].node_index;
        // Restore the drops first, so that no dropped table is loaded.
        let effects = self.procs[process].node.restore_dropped(dropped);
        self.carry_out(process, effects);
        let keys = self.disks.complete.keys().chain(self.disks.open.keys());
        let keys: BTreeSet<(usize, TableId)> =
            keys.filter(|key| key.0 == node_index).copied().collect();
        for key in keys {
            let cut = self.disks.open.remove(&key).map(|open| open.snapshot);
            let kept = self.disks.complete.get(&key).cloned().unwrap_or_default();
            // Usually pick the newest snapshot. Sometimes the disk was lost, or has an older or
            // unfinished file.
            let chosen = match self.rng.below(20) {
                _ if !self.config.damaged_disks => kept.last().cloned(),
                0..2 => None,
                2..4 => cut,
                4..7 => {
                    self.rng.pick(&(0..kept.len()).collect::<Vec<_>>()).map(|at| kept[at].clone())
                }
                _ => kept.last().cloned(),
            };
            if let Some(snapshot) = chosen {
                self.restore(process, key.1, snapshot);
            }
        }
    }

    fn restore(&mut self, process: usize, id: TableId, snapshot: Snapshot) {
        self.refresh_time(process);
        let now = self.monotonic();
        let node_index = self.procs[process].node_index;
        if let Some(blackout) = &mut self.disks.blackout {
            blackout.states.entry(id).or_default().push(saved(&snapshot));
        }
        let Snapshot { name, table_config, history, nodes, frames } = snapshot;
        let is_zonal = table_config.is_zonal();
        let node = &mut self.procs[process].node;
        let restored = node.restore(now, &name, table_config, history, &nodes);
        if let Err(CreateTableError::Dropped(_)) = restored {
            return;
        }
        let (_, effects) = restored.expect("the snapshot has a valid table config");
        self.procs[process].has_restored = true;
        self.procs[process].has_zonal_snapshot |= is_zonal;
        self.carry_out(process, effects);
        let mut came = ReplayStep::More;
        for frame in frames {
            let body = decode(&frame);
            came = self.procs[process]
                .with_table(id, |t| t.replay(now, body))
                .expect("it was made above");
            if came == ReplayStep::Refused {
                break;
            }
        }
        // After an incomplete replay the entries stay, but `seen` does not advance (rule "Syncs").
        self.procs[process].with_table(id, |t| t.drop_replay());
        // No reader has seen the steps of the replay.
        self.procs[process].with_table(id, |t| t.store_mut().take_steps());
        self.trace.record(self.now, &[node_index], || {
            format!("starts from a snapshot of {name}: {came:?}")
        });
        if matches!(came, ReplayStep::Complete(report) if report.brought > 0) {
            self.cover(Situation::FromSnapshot);
        }
    }
}

/// Returns the state of a table, by the reference store.
fn state_of(table: &SimTable) -> TableState {
    let mut entries = Vec::new();
    table.store().each(&mut |key, entry| entries.push((key.into(), entry.to_entry())));
    entries.sort_by_key(|(_, entry)| entry.dot);
    TableState { seen: table.seen(), pending_removals: table.origins().pending_removals(), entries }
}

/// Returns the state that a snapshot holds.
fn saved(snapshot: &Snapshot) -> TableState {
    let mut state = TableState::default();
    for frame in &snapshot.frames {
        match decode(frame) {
            SyncBody::Begin(begin) => state.seen = begin.seen.into_iter().collect(),
            SyncBody::Chunk(chunk) => {
                let chunk = chunk.without_pages::<tombolo_store::ConcurrentStore>();
                for ChunkKey { key, entries, .. } in chunk.expect("it is intact").into_owned().keys
                {
                    state.entries.extend(entries.into_iter().map(|entry| (key.clone(), entry)));
                }
            }
            SyncBody::End(end) => state.pending_removals = end.pending_removals,
            other => panic!("a snapshot has {other:?}"),
        }
    }
    state.entries.sort_by_key(|(_, entry)| entry.dot);
    state
}

fn encode(table: TableId, body: SyncBody) -> Vec<u8> {
    let mut bytes = Vec::new();
    tombolo_wire::encode_message(&mut bytes, &Message::Sync { table, session: 0, body });
    bytes
}

fn decode(bytes: &[u8]) -> SyncBody {
    let frame = tombolo_wire::split_frame(bytes, MAX_FRAME);
    let (frame, _) = frame.ok().flatten().expect("it was encoded as one frame");
    match tombolo_wire::decode_frame(frame) {
        Ok(Frame::Message(Message::Sync { body, .. })) => body,
        other => panic!("what was encoded reads {other:?}"),
    }
}
