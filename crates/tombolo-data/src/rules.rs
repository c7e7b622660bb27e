//! The table settings that transactions obey, and the two conditions of a write that callers pass
//! in: where it must run ([`Order`]), and how scarce memory is ([`MemoryPressure`]).

use crate::error::StringsOnly;
use crate::time::ClockOffset;
use serde::{Deserialize, Serialize};
use tombolo_core::{Consistency, Evict, Kind, Millis, OwnerDown, Policy, TableConfig};

/// The settings of a table that transactions obey. Most come from its configuration.
#[derive(Clone, Copy, Debug)]
pub struct TableRules {
    /// True if the table can have collections and counters.
    pub has_collections: bool,
    /// The setting that rules out collections, if any.
    ///
    /// Invariant: `strings_only.is_none() == has_collections`.
    pub strings_only: Option<StringsOnly>,
    /// True if the table is a bag: each key has several objects.
    pub is_bag: bool,
    /// True if the table is a bag that stores a separate copy of a value for each owner that adds
    /// the value. Otherwise the last write of a value replaces all earlier ones.
    pub keeps_copies: bool,
    /// True if reads must check for siblings among which only the application's conflict function
    /// can choose (see [`Records::conflict`](crate::Records::conflict)). [`TableRules::of`] leaves
    /// this false. The caller sets it if the table has such a function, or has the policy
    /// `merge_only`, which leaves conflicts unresolved.
    pub has_function: bool,
    /// True if the table's conflict function can decide that a key is deleted.
    pub function_may_delete: bool,
    /// True if a leader executes every write: in all consistency modes but `eventual`.
    pub is_ordered: bool,
    /// True if each site has a leader of its own. Such a table is ordered too.
    pub is_zonal: bool,
    /// True if the writes come from the Raft log. Such a table counts as ordered too.
    pub is_strict: bool,
    /// The offset between the time in the table's records and the cluster time, which users see. It
    /// is 0 except in a strict table.
    pub clock_offset: ClockOffset,
    /// Time to live of values without an expiry of their own, in milliseconds.
    pub ttl: Option<u64>,
    /// The eviction policy.
    pub evict: Evict,
    /// Number of bytes that the records may take; `usize::MAX` without a limit.
    pub max_bytes: usize,
}

impl TableRules {
    /// Returns the rules of a table with this configuration.
    pub fn of(config: &TableConfig) -> TableRules {
        TableRules {
            has_collections: config.takes_collections(),
            strings_only: StringsOnly::of(config),
            is_bag: config.kind == Kind::Bag,
            keeps_copies: config.kind == Kind::Bag
                && config.owner_down == OwnerDown::Hide
                && config.policy != Policy::LastWriterWins,
            has_function: false,
            function_may_delete: matches!(config.policy, Policy::Resolve(_) | Policy::Lua(_)),
            is_ordered: config.consistency != Consistency::Eventual,
            is_zonal: config.is_zonal(),
            is_strict: config.is_strict(),
            clock_offset: ClockOffset::NONE,
            ttl: config.ttl_millis(),
            evict: config.evict,
            max_bytes: config.max_memory.map_or(usize::MAX, |bytes| bytes as usize),
        }
    }

    /// Returns true if only the leader may execute a write that asks for `order`.
    #[inline]
    pub fn needs_leader(self, order: Order) -> bool {
        order == Order::Leader || self.is_ordered
    }

    /// Returns the expiry of a value that is written at `now`: `own` if given, or else that of the
    /// table's default TTL.
    #[inline]
    pub(crate) fn expiry(self, own: Option<Millis>, now: Millis) -> Option<Millis> {
        own.or_else(|| self.ttl.map(|ttl| now.plus(ttl)))
    }
}

/// The node that must execute a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// The table's consistency mode decides: any node in an `eventual` table, and otherwise the
    /// leader.
    Table,
    /// The leader, in any table. For writes that only one client may win, such as a pop.
    Leader,
}

/// How close a node is to its memory limit. Later variants are worse, and compare as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum MemoryPressure {
    /// There is enough free memory.
    #[default]
    None,
    /// The limit is near. A write evicts keys if its table allows that, and succeeds in any case.
    High,
    /// The limit is reached. A write that needs memory succeeds only if it has evicted something.
    Full,
    /// The limit is exceeded by far. Every write that needs memory is refused.
    Over,
}
