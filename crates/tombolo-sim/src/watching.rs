//! Plays the watchers.
//!
//! A watcher notes its position in the change feed, scans the table, and then follows the feed. It
//! starts over if its node has restarted, or if the feed has dropped changes that it had not read.
//! Watchers have their own random generator, so that a schedule is the same without them.

use crate::coverage::Situation;
use crate::invariant::{check_watcher, shown_by};
use crate::violation::Checked;
use crate::watcher::{KeyFilter, Watcher};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::Store;
use tombolo_core::{ChangeKind, Kind, TableId, WalkCursor};

/// Number of watchers in a schedule.
const WATCHERS: usize = 5;

/// Largest number of steps in which a watcher reads a table.
const MAX_SCAN_STEPS: u32 = 4;

/// Number of pending changes at which a watcher counts as lagging.
const LAGGING_CHANGES: usize = 4;

impl World {
    /// Takes a step of a random watcher, or starts one.
    pub(crate) fn random_watcher_step(&mut self) {
        if !self.watch_rng.chance(20) {
            return;
        }
        if self.starts_watchers && self.watchers.len() < WATCHERS && self.watch_rng.chance(20) {
            let watcher = self.random_watcher();
            return self.watchers.push(watcher);
        }
        if self.watchers.is_empty() {
            return;
        }
        // Some watchers are slow, so that many changes are pending when they continue.
        let at = self.watch_rng.below(self.watchers.len());
        if at.is_multiple_of(2) || self.watch_rng.chance(10) {
            let limit = [1, 2, 5, usize::MAX][self.watch_rng.below(4)];
            let has_read_all = self.pull(at, limit);
            // Only a watcher that has read all changes must agree with the table.
            if has_read_all && let Err(violation) = check_watcher(self, &self.watchers[at], false) {
                self.violation.get_or_insert(violation);
            }
        }
    }

    /// Lets every watcher read all pending changes.
    pub(crate) fn pull_all(&mut self) {
        for at in 0..self.watchers.len() {
            // Repeat, because a watcher may have to restart its scan if too many changes arrived
            // meanwhile.
            for _ in 0..2 * MAX_SCAN_STEPS + 4 {
                self.pull(at, usize::MAX);
            }
        }
    }

    /// Starts a watcher of all keys of a node's first table.
    pub(crate) fn watch(&mut self, node_index: usize) {
        let table = TableId::of(&World::table_name(0));
        self.watchers.push(Watcher {
            node_index,
            table,
            keys: KeyFilter::All,
            cursor: None,
            unread: None,
            map: BTreeMap::new(),
        });
        self.pull_all();
    }

    /// Checks that the watchers of a node have read all changes, and have the visible table.
    pub(crate) fn check_watchers_of(&mut self, node_index: usize) -> Checked {
        self.pull_all();
        let mut watching = self.watchers.iter().filter(|watcher| watcher.node_index == node_index);
        watching.try_for_each(|watcher| check_watcher(self, watcher, false))
    }

    fn random_watcher(&mut self) -> Watcher {
        let letter = b'a' + self.watch_rng.below(self.config.keys) as u8;
        let bag = self.config.tables.iter().any(|d| d.kind == Kind::Bag);
        let keys = match self.watch_rng.below(6) {
            // In a bag, the key in the store also contains the object.
            0 if bag => KeyFilter::Key([letter, b'1'].into()),
            0 => KeyFilter::Key([letter].into()),
            1 => KeyFilter::Prefix([letter].into()),
            2 => KeyFilter::Range([letter].into(), [letter + 2].into()),
            _ => KeyFilter::All,
        };
        let number = self.watch_rng.below(self.config.tables.len());
        Watcher {
            node_index: self.watch_rng.below(self.config.nodes),
            table: TableId::of(&World::table_name(number)),
            keys,
            cursor: None,
            unread: None,
            map: BTreeMap::new(),
        }
    }

    /// Takes one step of a watcher: it starts, reads a part of the table, or takes some changes.
    /// Returns true if it has read all changes so far.
    fn pull(&mut self, at: usize, limit: usize) -> bool {
        let mut watcher = self.watchers[at].clone();
        let Some(process) = self.current[watcher.node_index] else { return false };
        let has_read_all = match watcher.cursor {
            // Each process numbers its own changes, so a restart invalidates the watcher's
            // position.
            Some((incarnation, _)) if incarnation != self.procs[process].incarnation => {
                self.cover(Situation::WatchReset);
                watcher.begin(self, process)
            }
            None => watcher.begin(self, process),
            Some(_) if watcher.unread.is_some() => watcher.read(self, process),
            Some((_, number)) => watcher.follow(self, process, number, limit),
        };
        self.watchers[at] = watcher;
        has_read_all
    }
}

impl Watcher {
    fn begin(&mut self, world: &World, process: usize) -> bool {
        self.map.clear();
        let me = &world.procs[process];
        // Take the feed position before scanning the table. Concurrent changes are then seen twice,
        // and none is missed.
        let head = me.with_table(self.table, |t| t.watch());
        self.cursor = head.map(|head| (me.incarnation, head));
        self.unread = head.map(|_| WalkCursor::START);
        false
    }

    fn read(&mut self, world: &World, process: usize) -> bool {
        let mut keys: BTreeSet<Box<[u8]>> = BTreeSet::new();
        world.procs[process].with_table(self.table, |t| {
            self.unread = t.store().walk(&self.unread.take().unwrap_or_default(), &mut |key, _| {
                keys.insert(key.into());
            });
        });
        // The scan visits every entry of a key. The watcher keeps only the value that readers see.
        for key in keys.into_iter().filter(|key| self.keys.has(key)) {
            if let Some(value) = shown_by(world, process, self.table, &key) {
                self.map.insert(key, value);
            }
        }
        false
    }

    fn follow(&mut self, world: &mut World, process: usize, number: u64, limit: usize) -> bool {
        let changes =
            world.procs[process].with_table(self.table, |t| t.changes_since(number, limit));
        // The feed is bounded, and has dropped changes that this watcher had not read.
        let Some(Ok(changes)) = changes else {
            world.cover(Situation::WatchReset);
            return self.begin(world, process);
        };
        if changes.len() >= LAGGING_CHANGES {
            world.cover(Situation::WatchLagged);
        }
        for change in changes.iter().filter(|change| self.keys.has(&change.key)) {
            let shown = match change.kind {
                ChangeKind::Delete | ChangeKind::Hidden => None,
                // With siblings, the policy decides what readers see.
                _ if change.contested => shown_by(world, process, self.table, &change.key),
                _ => Some(change.value.to_vec()),
            };
            match shown {
                Some(value) => self.map.insert(change.key[..].into(), value),
                None => self.map.remove(&change.key[..]),
            };
        }
        let last = changes.last().map_or(number, |change| change.number);
        self.cursor = Some((world.procs[process].incarnation, last));
        // Fewer changes than requested means that the watcher has caught up.
        changes.len() < limit
    }
}
