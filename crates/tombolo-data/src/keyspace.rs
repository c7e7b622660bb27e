//! The state that the rules of the data types keep for one table.

use crate::direct::Buffers;
use crate::eviction::{Evictor, Victim};
use crate::folding::Folder;
use crate::recent::Recent;
use crate::rules::Rules;
use crate::subject::Subject;
use crate::upkeep::Cleaner;
use tombolo_core::{Millis, TableId};

/// The state that the rules of the data types keep for one table on one node. It lives under the
/// table's lock, and none of it is replicated.
pub struct Keyspace {
    pub(crate) rules: Rules,
    pub(crate) announces_upkeep: bool,
    /// The last number that this process has used for a sum or a place.
    pub(crate) unique: u64,
    /// In a strict table, the time of the last entry.
    pub(crate) time: Millis,
    /// Counts the transactions. It seeds their random numbers.
    pub(crate) transactions: u64,
    pub(crate) buffers: Buffers,
    pub(crate) recent: Recent,
    pub(crate) evictor: Evictor,
    pub(crate) evicted: u64,
    pub(crate) folder: Folder,
    pub(crate) cleaner: Cleaner,
    /// The keys for the next [`Upkeep::conflicts`](crate::Upkeep::conflicts).
    pub(crate) conflicts: Vec<Box<[u8]>>,
}

impl Keyspace {
    /// Makes this node [announce](crate::Announcement) each eviction as such, and the removal of
    /// what readers do not see as nothing. Or stops that.
    pub fn announce_upkeep(&mut self, announces: bool) {
        self.announces_upkeep = announces;
    }

    /// Creates the state of an empty table.
    pub fn new(rules: Rules) -> Keyspace {
        Keyspace {
            rules,
            announces_upkeep: false,
            unique: 0,
            time: Millis(0),
            transactions: 0,
            buffers: Buffers::default(),
            recent: Recent::default(),
            evictor: Evictor::default(),
            evicted: 0,
            folder: Folder::default(),
            cleaner: Cleaner::default(),
            conflicts: Vec::new(),
        }
    }

    /// Makes the random numbers of transactions differ from those in other tables.
    pub fn seeded(self, seed: u64) -> Keyspace {
        Keyspace { transactions: seed >> 1, ..self }
    }

    /// Notes that this node's write `seq` has given `record` this value, for `WATCH` on other
    /// nodes.
    #[inline(always)]
    pub(crate) fn note_write(&mut self, record: &[u8], value: Option<&[u8]>, seq: u64) {
        if self.rules.is_ordered
            && let Some(key) = value.and_then(|value| Subject::arrival(record, value))
        {
            self.recent.note(key, seq);
        }
    }

    /// The rules of the table.
    #[inline]
    pub fn rules(&self) -> Rules {
        self.rules
    }

    /// Applies the rules of an altered declaration, or with another clock offset.
    pub fn adopt(&mut self, rules: Rules) {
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
