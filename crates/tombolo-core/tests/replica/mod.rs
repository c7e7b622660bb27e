//! Replicas for the property tests: tables that write, apply ops, and sync in single steps.

pub mod history;
pub mod oracle;
pub mod responses;
pub mod setup;

use setup::Setup;
use std::collections::BTreeMap;
use tombolo_core::{
    BTreeStore, Change, Dot, Entry, Incarnation, LocalWrite, Millis, OpArrival, OpRef, Resolution,
    ResolvableKey, Store, SweepScope, Table, TableLimits, VersionVector, fingerprint_of,
};

/// The origins whose ops are passed around.
pub const ORIGINS: [Incarnation; 3] = [Incarnation(1), Incarnation(2), Incarnation(3)];

/// A time at which every clock agrees that all values with a TTL have expired.
const LATE: Millis = Millis(1_000_000);

/// One op, as it would be sent.
#[derive(Clone, Debug)]
pub struct Op {
    pub key: Vec<u8>,
    pub entry: Entry,
    pub replaces: Vec<Dot>,
}

impl Op {
    pub fn of(key: &[u8], written: &LocalWrite<'_>, value: Option<&[u8]>) -> Op {
        let entry = Entry {
            dot: written.dot,
            timestamp: written.timestamp,
            meta: written.meta,
            expires: written.expires,
            value: value.map(Into::into),
        };
        Op { key: key.into(), entry, replaces: written.replaces.to_vec() }
    }
}

/// The versions of each key.
pub type Contents = BTreeMap<Vec<u8>, Vec<Entry>>;

/// The state of a table that the property tests compare.
#[derive(Clone, PartialEq, Debug)]
pub struct Snapshot {
    pub entries: Contents,
    pub seen: VersionVector,
    pub fingerprint: u64,
    pub pending_removals: Vec<Dot>,
}

/// A table with the id of its process.
pub struct Replica {
    pub id: Incarnation,
    pub table: Table<BTreeStore>,
    pub config_version: u8,
    /// Every version that this replica has written or received as an op. Dropped ops are not
    /// included.
    pub received: Vec<Op>,
    setup: Setup,
    /// Number of ops of each origin that were delivered or dropped.
    passed: [usize; ORIGINS.len()],
}

impl Replica {
    /// Returns a table that all origins send their ops to, from the first op on.
    pub fn new(id: Incarnation, setup: &Setup) -> Replica {
        Replica::with_conflict_log(id, setup, TableLimits::default().conflict_log_bytes)
    }

    /// Does the same, with the given memory limit for the conflict log.
    pub fn with_conflict_log(id: Incarnation, setup: &Setup, conflict_log_bytes: usize) -> Replica {
        // One record in each chunk, so that a sync has as many steps as possible.
        let limits = TableLimits { chunk_bytes: 1, conflict_log_bytes, ..TableLimits::default() };
        let store = BTreeStore::default();
        let config = setup.config(0);
        let mut table = Table::new(id, store, limits, &config, setup.history(0));
        table.set_wall(Millis(1_000));
        let passed = [0; ORIGINS.len()];
        let received = Vec::new();
        let mut replica =
            Replica { id, table, config_version: 0, received, setup: setup.clone(), passed };
        ORIGINS.into_iter().for_each(|origin| replica.link(origin, 0));
        replica
    }

    /// Attaches a peer whose next op follows `seq`.
    pub fn link(&mut self, peer: Incarnation, seq: u64) {
        if peer != self.id {
            self.table.attach(peer);
            assert_eq!(self.table.on_attach(peer, seq), OpArrival::InOrder);
        }
    }

    /// Applies the table's alterations, before any write that was made after them.
    pub fn adopt(&mut self, config_version: u8) {
        if config_version > self.config_version {
            self.config_version = config_version;
            self.table
                .adopt(&self.setup.config(config_version), self.setup.history(config_version));
        }
    }

    pub fn write(&mut self, now: Millis, key: &[u8], change: Change<'_>) -> Option<Op> {
        let written = self.table.write(now, key, change)?;
        let value = change.value();
        let op = Op::of(key, &written, value);
        self.received.push(op.clone());
        Some(op)
    }

    /// Resolves the siblings of a key by the newest one, if they can be resolved.
    pub fn resolve(&mut self, now: Millis, key: &[u8], keep: bool) -> Option<Op> {
        let resolvable = ResolvableKey { key: key.into(), siblings: self.table.visible(key, now) };
        let newest = resolvable.siblings.last().filter(|_| resolvable.siblings.len() > 1)?;
        let value = newest.value.as_deref().filter(|_| keep);
        let resolved = match value {
            Some(value) => Resolution::Value { value, expires: newest.expires },
            None => Resolution::Delete,
        };
        let written = self.table.resolve(now, &resolvable, resolved)?;
        let op = Op::of(key, &written, value);
        self.received.push(op.clone());
        Some(op)
    }

    /// Overrides the other side's exclusive writes to a key with this replica's value.
    pub fn override_writes(&mut self, now: Millis, key: &[u8], exclusive: &[Dot]) -> Option<Op> {
        let (written, shown) = self.table.override_writes(now, key, exclusive)?;
        let op = Op::of(key, &written, shown.as_ref().and_then(|entry| entry.value.as_deref()));
        self.received.push(op.clone());
        Some(op)
    }

    pub fn apply_op(&mut self, op: &Op) -> OpArrival {
        self.adopt(op.entry.meta.config_version);
        let key = &op.key;
        let entry = op.entry.as_ref();
        let replaces = &op.replaces;
        let op = OpRef { key, entry, replaces, after: &[], request: None };
        self.table.apply_op(op.entry.dot.origin, &op)
    }

    /// Delivers the next op of an origin. Returns false if there is none.
    pub fn deliver(&mut self, ops: &[Vec<Op>], origin: usize) -> bool {
        let Some(op) = ops[origin].get(self.passed[origin]) else { return false };
        self.passed[origin] += 1;
        self.apply_op(op);
        self.received.push(op.clone());
        true
    }

    /// Delivers the next op of an origin, if this replica has everything that its writer had seen.
    pub fn deliver_in_turn(&mut self, ops: &[Vec<Op>], origin: usize) {
        let next = ops[origin].get(self.passed[origin]);
        let seen = self.table.seen();
        if next.is_some_and(|op| op.replaces.iter().all(|dot| seen.covers(*dot))) {
            self.deliver(ops, origin);
        }
    }

    /// Drops the next op of an origin, as a full queue would, and lets the origin attach again.
    pub fn drop_next(&mut self, ops: &[Vec<Op>], origin: usize) {
        if let Some(op) = ops[origin].get(self.passed[origin]) {
            self.passed[origin] += 1;
            self.table.on_attach(ORIGINS[origin], op.entry.dot.seq);
        }
    }

    /// Delivers all remaining ops of the origins.
    pub fn deliver_all(&mut self, ops: &[Vec<Op>]) {
        for origin in 0..ORIGINS.len() {
            while self.deliver(ops, origin) {}
        }
    }

    /// Sweeps at a time when all values with a TTL have expired. That also removes the records of
    /// superseded owners.
    pub fn age(&mut self) {
        while self.table.sweep(LATE, SweepScope::All) {}
        self.check_counts();
    }

    pub fn snapshot(&self) -> Snapshot {
        let mut entries = Contents::new();
        let store = self.table.store();
        store.walk_all(&mut |key, entry| {
            entries.entry(key.to_vec()).or_default().push(entry.to_entry());
        });
        // The order in which siblings arrived does not matter.
        entries.values_mut().for_each(|stored| stored.sort_by_key(|entry| entry.dot));
        Snapshot {
            entries,
            seen: self.table.seen(),
            fingerprint: self.table.fingerprint(),
            pending_removals: Dot::each(&self.table.origins().pending_removals()).collect(),
        }
    }

    /// The values of each key, without tombstones.
    pub fn values(&self) -> Contents {
        let mut entries = self.snapshot().entries;
        entries.values_mut().for_each(|stored| stored.retain(|entry| entry.value.is_some()));
        entries.retain(|_, stored| !stored.is_empty());
        entries
    }

    /// Checks that no version is live which a write or delete of this replica, or one that it has
    /// applied, has replaced. Under `last_writer_wins`, no key may have an older version than such
    /// a write, even if that was a delete whose tombstone is gone.
    pub fn check_nothing_older_shown(&self) {
        let entries = self.snapshot().entries;
        for stored in entries.values().flatten() {
            let by = self.received.iter().find(|op| op.replaces.contains(&stored.dot));
            assert!(by.is_none(), "{stored:?} was replaced by {by:?}");
        }
        if self.setup.is_last_writer_wins() {
            let newest = oracle::winners(&self.received);
            for (key, stored) in entries {
                let received = newest.get(&key).into_iter().flatten().next();
                let rank = |entry: &Entry| entry.as_ref().rank();
                let older = received.is_some_and(|received| rank(&stored[0]) < rank(received));
                assert!(!older, "{:?} is older than {received:?}", stored[0]);
            }
        }
    }

    /// Checks that the counters of the table agree with a walk over its store.
    pub fn check_counts(&self) {
        let Snapshot { entries, fingerprint, seen, pending_removals } = self.snapshot();
        let all: Vec<&Entry> = entries.values().flatten().collect();
        let one_each = all.len() == entries.len() || !self.setup.is_last_writer_wins();
        assert!(one_each, "a key of an LWW table holds one event: {entries:?}");
        let deletes: Vec<&Entry> =
            all.iter().copied().filter(|entry| entry.value.is_none()).collect();
        let until =
            |config_version: u8| &self.setup.last_writer_wins[..=usize::from(config_version)];
        let remembered = |delete: &&Entry| until(delete.meta.config_version).contains(&true);
        assert!(deletes.iter().all(remembered), "only LWW remembers deletes: {deletes:?}");
        let stored =
            |stored: &Vec<Entry>| stored.iter().filter(|entry| entry.value.is_some()).count();
        let stored: Vec<usize> = entries.values().map(stored).filter(|count| *count > 0).collect();
        assert_eq!(self.table.len(), stored.len());
        assert_eq!(self.table.is_empty(), stored.is_empty());
        assert_eq!(self.table.sibling_keys(), stored.iter().filter(|count| **count > 1).count());
        assert_eq!(self.table.tombstones(), deletes.len());
        let sum = entries.iter().fold(0u64, |sum, (key, stored)| {
            let prints = stored.iter().filter_map(|entry| fingerprint_of(key, &entry.as_ref()));
            prints.fold(sum, u64::wrapping_add)
        });
        assert_eq!(fingerprint, sum);
        let origins = self.table.origins();
        for origin in origins.iter() {
            let counted: Vec<u64> = origins.live(origin).unwrap_or_default().iter().collect();
            let of_origin = all.iter().filter(|entry| entry.dot.origin == origin);
            let mut walked: Vec<u64> = of_origin.map(|entry| entry.dot.seq).collect();
            walked.sort_unstable();
            assert_eq!(counted, walked, "the live dots of {origin:?}");
        }
        assert_eq!(pending_removals.len(), origins.pending_removals_len());
        assert!(pending_removals.iter().all(|dot| !seen.covers(*dot)), "covered dots need no note");
    }
}
