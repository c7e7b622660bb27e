//! Parameters of a *configuration*, which is one exhaustive search.
//!
//! The number of states grows exponentially, so each search is bounded. For example, a
//! configuration may have three nodes, one key, three writes and one broken link. [`Bounds`] has
//! all parameters. Among them, [`Budget`] limits each kind of event, and [`Rules`] selects the
//! family of tables and optionally a deliberately wrong [`Variant`] of the rules.

use crate::action::Action;

/// Family of the replicated table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Family {
    /// Concurrent writes stay side by side as siblings, and a delete leaves no tombstone.
    #[default]
    Sibling,
    /// Each key holds one version, the latest. A delete is kept as a tombstone
    /// (rule "Last writer wins").
    LastWriterWins,
}

/// A deliberately wrong variant of a rule. Each variant once seemed right, and the search must
/// refute it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Variant {
    /// A sync response claims the responder's `seen` at its end instead of at its beginning.
    SeenReadAtTheEnd,
    /// A sync response omits the entries that are newer than the `seen` at its beginning.
    NothingNewerThanBegin,
    /// A sync response does not contain the pending removals.
    ResponseWithoutPendingRemovals,
    /// The responder names the dead dots among the requester's live dots, instead of sending its
    /// own live dots.
    DeadFromRequestersList,
    /// The requester's `seen` advances when the response begins, not when it ends.
    SeenMovesFirst,
    /// If the end of a sync is applied in steps, the removals are not computed again before `seen`
    /// advances.
    RemovalsWorkedOutOnce,
    /// A sync response does not contain the responder's clock. The first version of the rule had
    /// this mistake.
    BeginWithoutClock,
    /// The requester also removes the tombstones that the responder lacks. The first version of the
    /// rule had this mistake.
    TombstonesRemoved,
    /// A dot that is replaced before it arrives is not remembered as a pending removal.
    NoPendingRemovals,
    /// A dot is stable once the linked peers, rather than all nodes, have seen it.
    LinkedPeersOnly,
    /// A reported version vector counts for stability at once, even if the receiver's own `seen`
    /// does not cover it.
    ReportCountsAtOnce,
    /// A report that contains less than a pending one is discarded as outdated.
    WaitingReportHidesOthers,
    /// A report does not name the nodes that its sender knows.
    ReportsWithoutMembership,
    /// A new process with a peer writes before its initial sync.
    FreshProcessWrites,
    /// Siblings are resolved before they are stable.
    ResolvedBeforeStable,
    /// Siblings are resolved once the linked peers, rather than all nodes, have seen them.
    ResolvedByLinkedPeers,
    /// The entries of a superseded incarnation are removed, but accepted when they arrive later.
    SupersededPutAgain,
}

/// The variant of the rules that a configuration runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    /// Family of the table.
    pub family: Family,
    /// True if stable siblings may be resolved (rule "Siblings").
    pub resolves: bool,
    /// True if entries whose origin is not linked are hidden (rule "Hidden owners").
    pub hide: bool,
    /// True if the end of a sync is applied in two steps: first the removals, and then `seen`.
    pub done_in_steps: bool,
    /// The wrong variant to refute, if there is one.
    pub wrong: Option<Variant>,
}

impl Rules {
    /// True if this wrong variant is active.
    #[must_use]
    pub fn has(&self, variant: Variant) -> bool {
        self.wrong == Some(variant)
    }

    /// True if the last writer wins.
    #[must_use]
    pub fn is_lww(&self) -> bool {
        self.family == Family::LastWriterWins
    }

    /// True if stability has any effect, on tombstones or on siblings. Otherwise reports can be
    /// left out.
    #[must_use]
    pub fn uses_stability(&self) -> bool {
        self.is_lww() || self.resolves
    }
}

/// Number of events of each kind that may still happen. The budget is part of the state, and
/// decreases with each event.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Budget {
    /// Number of writes, deletes and resolutions together.
    pub operations: u8,
    /// Number of deletes among the operations.
    pub deletes: u8,
    /// Number of links that may break.
    pub breaks: u8,
    /// Number of links that may come up.
    pub links: u8,
    /// Number of send queue overflows.
    pub drops: u8,
    /// Number of syncs that may be interrupted while the link stays up.
    pub cuts: u8,
    /// Number of syncs that nodes may start spontaneously.
    pub sync_requests: u8,
    /// Number of processes that may crash.
    pub crashes: u8,
    /// Number of crashed nodes that may restart.
    pub restarts: u8,
}

impl Budget {
    /// An unlimited budget, for the prelude of an exploration.
    pub(crate) const UNLIMITED: Self = Self {
        // No prelude and no final heal takes this many steps.
        operations: u8::MAX,
        deletes: u8::MAX,
        breaks: u8::MAX,
        links: u8::MAX,
        drops: u8::MAX,
        cuts: u8::MAX,
        sync_requests: u8::MAX,
        crashes: u8::MAX,
        restarts: u8::MAX,
    };
}

/// One configuration, which is explored exhaustively.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bounds {
    /// Name of the configuration.
    pub name: &'static str,
    /// Variant of the rules.
    pub rules: Rules,
    /// Number of nodes: two or three.
    pub nodes: usize,
    /// Number of keys: one or two.
    pub keys: usize,
    /// Limits on the number of events of each kind.
    pub budget: Budget,
    /// Pairs of nodes without a link at the beginning: A and B, A and C, B and C.
    pub unlinked: [bool; 3],
    /// True if nodes only know their linked peers at the beginning.
    pub knows_only_peers: bool,
    /// Fixed steps before the exploration, which let the search start in a state beyond its own
    /// budget.
    pub prelude: &'static [Action],
    /// True if a writer's clock may run ahead of all others, so that a later write can lose.
    pub fast_clocks: bool,
    /// True if a process without a peer may write before its initial sync (the exception to
    /// rule "Last writer wins").
    pub alone: bool,
    /// True if the nodes make their first writes in a fixed order. This saves states: in sibling
    /// tables all nodes are alike, so that every run is a renaming of an ordered one. In tables
    /// with timestamps the order leaves out some runs, because the origin decides between equal
    /// timestamps.
    pub writers_in_order: bool,
}

impl Bounds {
    /// Describes all limits of the configuration in one line.
    #[must_use]
    pub fn summary(&self) -> String {
        let budget = &self.budget;
        let mut words = vec![format!("{} nodes, {} key(s)", self.nodes, self.keys)];
        let counts = [
            (budget.operations, "operations"),
            (budget.deletes, "of them deletes"),
            (budget.breaks, "breaks"),
            (budget.links, "links"),
            (budget.drops, "dropped queues"),
            (budget.cuts, "cut syncs"),
            (budget.sync_requests, "syncs started"),
            (budget.crashes, "crashes"),
            (budget.restarts, "restarts"),
        ];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        words.extend(counts.map(|(count, what)| format!("{count} {what}")));
        let flags = [
            (!self.prelude.is_empty(), "behind a prelude"),
            (self.unlinked.contains(&true), "some parted"),
            (self.knows_only_peers, "nodes know only their peers"),
            (self.fast_clocks, "any clocks"),
            (self.alone, "writes alone"),
            (self.rules.done_in_steps, "end of a sync in steps"),
            (self.writers_in_order, "writers in order"),
        ];
        let flags = flags.iter().filter(|(set, _)| *set);
        words.extend(flags.map(|(_, what)| (*what).to_owned()));
        words.join(", ")
    }
}
