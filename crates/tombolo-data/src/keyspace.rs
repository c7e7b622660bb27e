//! The state that the rules of the data types keep for one table.

use crate::eviction::{Evictor, Victim};
use crate::folding::ShardCompactor;
use crate::recent::RecentArrivals;
use crate::rules::TableRules;
use crate::staged::Staged;
use crate::table_writer::WriteBuffers;
use crate::upkeep::GarbageCollector;
use tombolo_core::{Millis, TableId};

/// The state that the rules of the data types keep for one table on one node. It lives under the
/// table's lock, and none of it is replicated.
pub struct Keyspace {
    pub(crate) rules: TableRules,
    pub(crate) announces_maintenance: bool,
    /// The last number that this process has used for a sum or a place.
    pub(crate) unique: u64,
    /// In a strict table, the time of the last entry.
    pub(crate) time: Millis,
    /// Counts the transactions. It seeds their random numbers.
    pub(crate) transactions: u64,
    pub(crate) buffers: WriteBuffers,
    /// The memory of the last staged transaction, for the next one.
    pub(crate) reusable: Option<Box<Staged>>,
    pub(crate) recent: RecentArrivals,
    pub(crate) evictor: Evictor,
    pub(crate) evicted: u64,
    pub(crate) compactor: ShardCompactor,
    pub(crate) collector: GarbageCollector,
    /// The keys for the next [`GcProgress::conflicts`](crate::GcProgress::conflicts).
    pub(crate) conflicts: Vec<Box<[u8]>>,
}

impl Keyspace {
    /// Makes this node [announce](crate::Announcement) each eviction as such, and the removal of
    /// what readers do not see as nothing. Or stops that.
    pub fn announce_maintenance(&mut self, announces: bool) {
        self.announces_maintenance = announces;
    }

    /// Creates the state of an empty table.
    pub fn new(rules: TableRules) -> Keyspace {
        Keyspace {
            rules,
            announces_maintenance: false,
            unique: 0,
            time: Millis(0),
            transactions: 0,
            buffers: WriteBuffers::default(),
            reusable: None,
            recent: RecentArrivals::default(),
            evictor: Evictor::default(),
            evicted: 0,
            compactor: ShardCompactor::default(),
            collector: GarbageCollector::default(),
            conflicts: Vec::new(),
        }
    }

    /// Makes the random numbers of transactions differ from those in other tables.
    pub fn seeded(self, seed: u64) -> Keyspace {
        Keyspace { transactions: seed >> 1, ..self }
    }

    /// The rules of the table.
    #[inline]
    pub fn rules(&self) -> TableRules {
        self.rules
    }

    /// Applies the rules of an altered declaration, or with another clock offset.
    pub fn set_rules(&mut self, rules: TableRules) {
        self.rules = rules;
        // The candidates were chosen by the old policy.
        self.evictor = Evictor::default();
    }

    /// Returns the keys of other tables that must make room for the writes since the last call.
    /// Pass them to [`Writer::evict_victims`](crate::Writer::evict_victims) of their tables.
    #[inline]
    pub fn take_displaced(&mut self) -> Vec<(TableId, Victim)> {
        std::mem::take(&mut self.evictor.displaced)
    }

    /// Returns the number of keys that were evicted since the last call.
    #[inline]
    pub fn take_evicted(&mut self) -> u64 {
        std::mem::take(&mut self.evicted)
    }
}
