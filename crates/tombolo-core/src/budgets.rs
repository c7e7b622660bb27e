//! The budgets that bound what a table remembers for other nodes, and the losses beyond them.

/// A kind of state that a table keeps for an absent node, as far as it fits a budget.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Budget {
    /// The garbage of expired and deleted keys that an absent member may have, and the records of
    /// timed-out leases that it lacks.
    Garbage,
    /// The dots of expired members and leases that a forgotten node may have renewed (rule 18),
    /// and of the hidden records that it owns.
    Reclaimed,
    /// The tombstones of a table whose last writer wins (rule 7).
    Tombstones,
    /// The deletes that renewals are checked against (rule 9).
    Deletes,
    /// The clear markers of large collections (rule 15).
    RangeTombstones,
    /// The gaps in a stream that a consumer group has yet to go back to.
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

    /// The fault that a merge may have once the budget is exceeded.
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

/// For each budget, the number of items that were given up while another node could need them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Overruns([u64; Budget::ALL.len()]);

impl Overruns {
    /// The number of items that `budget` has given up.
    pub fn of(self, budget: Budget) -> u64 {
        self.0[budget as usize]
    }

    /// Counts `items` more for `budget`.
    pub fn add(&mut self, budget: Budget, items: u64) {
        self.0[budget as usize] += items;
    }
}
