//! The oracle: the simulator's own record of all writes, which the core never reads.
//!
//! A replica forgets a write once it is replaced, so the replica alone cannot show whether a
//! missing value was deleted or lost. The oracle forgets nothing. A [`WriteLog`] has every [`Op`]
//! of one table, with the dots that each op replaced. A [`ReplicaLog`] has the ops that one process
//! has applied. The invariants compare each replica with these two.

use foldhash::HashMap;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{
    ConfigHistory, Dot, Incarnation, Kind, Millis, OriginalWrite, OwnerDown, Rank, Recency,
    TableConfig, TableId, Timestamp, VersionVector, WriteMeta,
};
use tombolo_data::{Aspect, Subject};

/// Reason for a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// A client requested the write.
    Client,
    /// The policy resolved a conflict, and its resolution replaces the siblings.
    Resolution,
    /// The value of the side that has won a merge overrides a write of the losing side.
    Override,
    /// A TTL update is deleted, because its value was deleted concurrently.
    Overtaken,
    /// Garbage collection frees records that readers do not see any more.
    GarbageCollection,
}

/// A write or delete.
#[derive(Clone, Debug)]
pub struct Op {
    /// The unique id of the write.
    pub dot: Dot,
    /// The timestamp of the write, which orders concurrent writes.
    pub timestamp: Timestamp,
    /// Metadata of the write: its config version, its owner, the original write of a TTL update,
    /// and whether it is a resolution.
    pub meta: WriteMeta,
    /// The config version that the writer had. A TTL update may have an earlier one in `meta`.
    pub written_in: u8,
    /// The reason for the write.
    pub cause: Cause,
    /// The process that the record belongs to (rule "Hidden owners").
    pub owner: Incarnation,
    /// The key.
    pub key: Box<[u8]>,
    /// The value, or `None` for a delete.
    pub value: Option<Box<[u8]>>,
    /// Expiry time of the value.
    pub expires: Option<Millis>,
    /// The dots that the writer saw under the key, and replaced.
    pub replaces: Vec<Dot>,
    /// The versions of the key that the writer had applied, without those that were merely hidden
    /// there.
    pub knew: Vec<Dot>,
    /// True if the writer had bootstrapped alone and not met another process yet. Such a write may
    /// be older than a delete whose tombstone the cluster has dropped already.
    pub alone: bool,
    /// The running processes that some node did not wait for when it dropped this tombstone as
    /// stable: the node had not met them, or knew them to be superseded. Their older writes may win
    /// over the delete (rule "Last writer wins").
    pub unmet: BTreeSet<Incarnation>,
    /// False if the next write of the origin belongs to the same transaction.
    pub ends_transaction: bool,
    /// `seen` of the writer before the write, if it was the leader.
    pub leader_had: Option<VersionVector>,
    /// The peers that have acknowledged the op to its writer.
    pub acked_by: BTreeSet<Incarnation>,
}

impl Op {
    /// Tests if the op reclaims the dots in `replaces`: it frees expired records, which a
    /// concurrent TTL update may still bring back (rule "Expired collections").
    pub fn is_reclaim(&self) -> bool {
        self.value.is_none() && self.expires.is_some()
    }

    /// Returns the rank, which orders the versions of a key (rule "Last writer wins").
    pub fn rank(&self) -> Rank {
        let own = OriginalWrite { timestamp: self.timestamp, origin: self.dot.origin };
        Rank(
            self.meta.config_version,
            Recency(self.meta.original.unwrap_or(own), self.timestamp, self.dot),
        )
    }
}

/// The keys and transactions of a table that may arrive in pieces.
#[derive(Default, Debug)]
pub struct Exemptions {
    /// The keys that have been large on some process.
    pub large_keys: BTreeSet<Box<[u8]>>,
    /// The first dots of the transactions that some process could not have passed on entirely.
    pub transactions: BTreeSet<Dot>,
}

impl Exemptions {
    /// Adds the `other` exemptions.
    pub fn add(&mut self, mut other: Exemptions) {
        self.large_keys.append(&mut other.large_keys);
        self.transactions.append(&mut other.transactions);
    }
}

/// All writes of one table.
#[derive(Default, Debug)]
pub struct WriteLog {
    ops: Vec<Op>,
    index: HashMap<Dot, usize>,
    by_key: BTreeMap<Box<[u8]>, Vec<usize>>,
    replaced_by: BTreeMap<Dot, Vec<Dot>>,
    /// The ops that have reclaimed each dot. A reclaimed dot may return, and so does not count as
    /// replaced.
    reclaimed_by: BTreeMap<Dot, Vec<Dot>>,
    origins: BTreeSet<Incarnation>,
    /// The dot of each range tombstone, with the writes of its key that its writer had applied, as
    /// a version vector.
    range_tombstones: Vec<(Dot, VersionVector)>,
    /// All configs that any process ever had, by config version.
    configs: BTreeMap<u8, Vec<TableConfig>>,
    /// The writes that some process has stopped waiting for, because no running process had them.
    /// That process may show parts of their transactions (rule "Catching up").
    pub lost: VersionVector,
    /// The keys and transactions that a sync may bring in pieces.
    pub exemptions: Exemptions,
}

impl WriteLog {
    /// Records the config that a process uses.
    pub fn note_config(&mut self, table_config: &TableConfig, history: &ConfigHistory) {
        // Keep every config: two sides may alter a table differently within one config version.
        let known = self.configs.entry(history.current()).or_default();
        if !known.contains(table_config) {
            known.push(table_config.clone());
        }
    }

    /// Tests if any process has had the table as a zonal one.
    pub fn was_zonal(&self) -> bool {
        self.configs.values().flatten().any(TableConfig::is_zonal)
    }

    /// Tests if any process has had the table as a zonal one in the config version of `op`.
    pub fn is_zonal(&self, op: &Op) -> bool {
        self.configs.get(&op.written_in).into_iter().flatten().any(TableConfig::is_zonal)
    }

    /// Tests if a newer version may remove a concurrent older one. That is so if some process had
    /// the policy last-writer-wins in a config version from `older` to `newer`.
    pub fn may_beat(&self, older: u8, newer: u8) -> bool {
        // Clamp the end, because a range that ends before it begins would panic.
        let mut known = self.configs.range(older..=newer.max(older)).flat_map(|(_, all)| all);
        known.any(|table_config| table_config.policy.is_last_writer_wins())
    }

    /// Tests if a newer version must remove a concurrent older one. That is so if all processes had
    /// the policy last-writer-wins in some config version from `older` to `newer`.
    pub fn must_beat(&self, older: u8, newer: u8) -> bool {
        let is_lww = |all: &Vec<TableConfig>| all.iter().all(|d| d.policy.is_last_writer_wins());
        self.configs.range(older..=newer.max(older)).any(|(_, all)| is_lww(all))
    }

    /// Tests if the table has had the policy last-writer-wins in all its config versions.
    pub fn is_always_lww(&self) -> bool {
        let mut all = self.configs.values().flatten();
        all.all(|table_config| table_config.policy.is_last_writer_wins())
    }

    /// Tests if the table ever hid the records of owners that are down.
    pub fn ever_hid(&self) -> bool {
        let mut all = self.configs.values().flatten();
        all.any(|table_config| table_config.owner_down == OwnerDown::Hide)
    }

    /// Tests if the table is a bag.
    pub fn is_bag(&self) -> bool {
        let mut all = self.configs.values().flatten();
        all.any(|table_config| table_config.kind == Kind::Bag)
    }

    /// Tests if the table was ever altered.
    pub fn was_altered(&self) -> bool {
        self.configs.keys().any(|config_version| *config_version > 0)
    }

    /// Records an op.
    pub fn add(&mut self, op: Op) {
        let at = self.ops.len();
        self.index.insert(op.dot, at);
        self.origins.insert(op.dot.origin);
        for dot in &op.replaces {
            let ends = if op.is_reclaim() { &mut self.reclaimed_by } else { &mut self.replaced_by };
            ends.entry(*dot).or_default().push(op.dot);
        }
        let same_key = self.by_key.entry(op.key.clone()).or_default();
        // Keep the ops of a key sorted by rank, because every check asks for a key's newest
        // versions.
        let position = same_key.partition_point(|other| self.ops[*other].rank() < op.rank());
        same_key.insert(position, at);
        self.ops.push(op);
    }

    /// Records that the op `range_tombstone` is a range tombstone, which deletes an entire
    /// collection. `has` tests if its writer had applied a write.
    pub fn note_range_tombstone(&mut self, range_tombstone: Dot, has: impl Fn(Dot) -> bool) {
        let key = Subject::of(&self.ops[self.index[&range_tombstone]].key).key;
        let of_key = self.ops.iter().filter(|op| Subject::of(&op.key).key == key && has(op.dot));
        // A TTL update contains its value. So a writer that has the update has seen the value, even
        // if the original write has not arrived.
        let saw = of_key.flat_map(|op| [op.dot, self.value_of(op)]);
        let saw = saw.map(|dot| (dot.origin, dot.seq)).collect();
        self.range_tombstones.push((range_tombstone, saw));
    }

    /// Tests if `op` is a range tombstone, or an element that a range tombstone covers.
    pub fn is_range_deleted(&self, op: &Op) -> bool {
        let Subject { key, aspect } = Subject::of(&op.key);
        self.range_tombstones.iter().any(|(range_tombstone, saw)| {
            let is_element = matches!(aspect, Aspect::Element(..) | Aspect::Increments(..))
                && Subject::of(&self.ops[self.index[range_tombstone]].key).key == key;
            *range_tombstone == op.dot || is_element && saw.covers(self.value_of(op))
        })
    }

    /// Returns the dot of the write that created the value of `op`. For a TTL update, that is the
    /// original write.
    fn value_of(&self, op: &Op) -> Dot {
        let Some(OriginalWrite { timestamp, origin }) = op.meta.original else {
            return op.dot;
        };
        let mut all = self.newest_first(&op.key);
        all.find(|it| it.timestamp == timestamp && it.dot.origin == origin)
            .map_or(op.dot, |it| it.dot)
    }

    /// Returns the op with the given dot.
    pub fn find(&self, dot: Dot) -> Option<&Op> {
        self.index.get(&dot).map(|at| &self.ops[*at])
    }

    /// Records that `peer` has acknowledged `dot` to its writer.
    pub fn note_acked(&mut self, dot: Dot, peer: Incarnation) {
        if let Some(at) = self.index.get(&dot) {
            self.ops[*at].acked_by.insert(peer);
        }
    }

    /// Records that a node dropped the tombstone `dot` without waiting for `unmet`.
    pub fn dropped(&mut self, dot: Dot, unmet: impl IntoIterator<Item = Incarnation>) {
        if let Some(at) = self.index.get(&dot) {
            self.ops[*at].unmet.extend(unmet);
        }
    }

    /// Tests if some node has reclaimed `dot`.
    pub fn was_reclaimed(&self, dot: Dot) -> bool {
        self.reclaimed_by.contains_key(&dot)
    }

    /// Returns the ops that have reclaimed `dot`.
    pub fn reclaimers(&self, dot: Dot) -> &[Dot] {
        self.reclaimed_by.get(&dot).map_or(&[], Vec::as_slice)
    }

    /// Returns the ops whose writers saw and replaced `dot`.
    pub fn replacers(&self, dot: Dot) -> &[Dot] {
        self.replaced_by.get(&dot).map_or(&[], Vec::as_slice)
    }

    /// Returns the replaced dots that `seen` does not cover, each with the ops that replaced it.
    pub fn replaced_beyond(&self, seen: &VersionVector) -> impl Iterator<Item = (Dot, &[Dot])> {
        self.origins.iter().flat_map(|origin| {
            // Dots are ordered by their origin, so the dots of one origin are one range of the map.
            let first = Dot { origin: *origin, seq: seen.seq_of(*origin) + 1 };
            let last = Dot { origin: *origin, seq: u64::MAX };
            self.replaced_by.range(first..=last).map(|(dot, by)| (*dot, by.as_slice()))
        })
    }

    /// Returns all keys that were ever written.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.by_key.keys().map(AsRef::as_ref)
    }

    /// Returns the ops of a key in descending rank (rule "Last writer wins").
    pub fn newest_first(&self, key: &[u8]) -> impl Iterator<Item = &Op> {
        let ops = self.by_key.get(key).map_or(&[][..], Vec::as_slice);
        ops.iter().rev().map(|at| &self.ops[*at])
    }

    /// Returns all ops.
    pub fn iter(&self) -> impl Iterator<Item = &Op> {
        self.ops.iter()
    }
}

/// The simulator's own record of one table on one process, independent of the core.
#[derive(Default, Debug)]
pub struct ReplicaLog {
    /// The ops that the process applied, its own included, also those beyond a gap.
    pub applied: BTreeSet<Dot>,
    /// The ops that have arrived and wait for earlier writes, each with the peer that sent it.
    pub early: Vec<(Incarnation, Dot)>,
    /// The dots that were live at the last check, each with true for a value and false for a
    /// tombstone.
    pub live: BTreeMap<Dot, bool>,
    /// The dots that were live once and have been removed.
    pub gone: BTreeSet<Dot>,
    /// The process's own writes that not all peers have acknowledged. Each has its sequence number,
    /// and the awaited links as pairs of peer and link number.
    pub waiting: Vec<(u64, Vec<(usize, u64)>)>,
    /// For each peer, the sequence number up to which the peer was verified to have this process's
    /// writes.
    pub acked_up_to: BTreeMap<Incarnation, u64>,
    /// The time since which each op of a peer has waited for earlier writes. The dot `None` stands
    /// for a complete sync response that waits (rule "Catching up").
    pub waits_since: BTreeMap<(Incarnation, Option<Dot>), u64>,
    /// True from the moment that such a wait reaches its limit, until the table has caught up.
    pub has_waited_out: bool,
    /// True after the first complete sync.
    pub synced: bool,
    /// True after a complete sync with a peer whose copy was open.
    pub synced_open: bool,
    /// True if the table was opened while no linked peer had it.
    pub opened_alone: bool,
}

/// All writes of all tables, and the latest time that any clock showed.
#[derive(Default, Debug)]
pub struct Oracle {
    /// The writes of each table.
    pub logs: BTreeMap<TableId, WriteLog>,
    /// Latest time that any clock showed. No record that expires later may have expired anywhere.
    pub latest: Millis,
}

impl Oracle {
    /// Returns true if a record with this expiry may have expired.
    pub fn may_be_over(&self, expires: Option<Millis>) -> bool {
        expires.is_some_and(|at| at <= self.latest)
    }
}
