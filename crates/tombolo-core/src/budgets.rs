//! Limits on the state that a table keeps for absent nodes.
//!
//! Suppose that node C is down while node A deletes a million keys. A keeps a tombstone for each,
//! so that an old write of C cannot bring a key back. That memory must be bounded, so each kind of
//! such state has a [`Budget`]. Beyond it, A drops items that C may still need. [`Overruns`] counts
//! those items, so that operators learn that the next merge may be inexact.

/// A kind of state that a table keeps for an absent node, up to a limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Budget {
    /// The garbage of expired and deleted keys that an absent node may still have, and the records
    /// of timed-out leases that the node lacks.
    Garbage,
    /// The dots of freed records that a forgotten node may still need: expired elements and leases
    /// that it may have extended (rule "Expired collections"), and its own hidden records.
    Reclaimed,
    /// The tombstones of a `last_writer_wins` table (rule "Last writer wins").
    Tombstones,
    /// The recent deletes that are remembered so that a concurrent TTL update cannot undo them
    /// (rule "Expiry and clocks").
    Deletes,
    /// The range tombstones, each of which deletes a large collection (rule "Range tombstones").
    RangeTombstones,
    /// The gaps in a stream for which a consumer group may still have to deliver entries.
    Gaps,
}

impl Budget {
    /// All budgets.
    pub const ALL: [Budget; 6] = [
        Budget::Garbage,
        Budget::Reclaimed,
        Budget::Tombstones,
        Budget::Deletes,
        Budget::RangeTombstones,
        Budget::Gaps,
    ];

    /// The name in the status and the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Budget::Garbage => "garbage",
            Budget::Reclaimed => "reclaimed",
            Budget::Tombstones => "tombstones",
            Budget::Deletes => "deletes",
            Budget::RangeTombstones => "markers",
            Budget::Gaps => "gaps",
        }
    }

    /// Describes, for operators, what can go wrong in a merge once this budget is exceeded.
    pub fn risk(self) -> &'static str {
        match self {
            Budget::Garbage => {
                "deleted increments may reappear, keys whose TTL was extended may lack elements, \
                 and leases may end"
            }
            Budget::Reclaimed => {
                "keys whose TTL a forgotten node has extended may lose elements, and that node's \
                 leases and own records may end"
            }
            Budget::Tombstones => "deleted keys may reappear with an older value",
            Budget::Deletes => "deleted keys may reappear if their TTL was extended",
            Budget::RangeTombstones => "elements of deleted collections may reappear",
            Budget::Gaps => {
                "a consumer group may not deliver stream entries that arrive with the merge"
            }
        }
    }
}

/// For each budget, the number of items that were dropped although another node could need them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Overruns([u64; Budget::ALL.len()]);

impl Overruns {
    /// Returns the number of items that were dropped for `budget`.
    pub fn of(self, budget: Budget) -> u64 {
        self.0[budget as usize]
    }

    /// Adds `items` to the count of `budget`.
    pub fn add(&mut self, budget: Budget, items: u64) {
        self.0[budget as usize] += items;
    }
}
