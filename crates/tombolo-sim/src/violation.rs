//! The list of all invariants, and the result of checking one.
//!
//! Every check of the simulator reports a failure as a [`Violation`] of one [`Invariant`].
//! `docs/internals/reliability.md` explains the invariants.
//!
//! A check that can never fail proves nothing. So each invariant needs a mutant in
//! `xtask/mutants.toml`: a deliberate bug that the invariant must detect. A test of `xtask` reads
//! the list below, and fails if an invariant has no mutant.

use std::fmt;

/// Declares [`Invariant`] from the name and the title of each variant.
macro_rules! invariants {
    ($($name:ident = $title:literal,)+) => {
        /// A property that the simulator checks. `Debug` prints its name, and `Display` its title.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Invariant {
            $(#[doc = $title] $name,)+
        }

        impl Invariant {
            /// Returns the invariant with a name such as `NoLoss`.
            pub(crate) fn named(name: &str) -> Option<Invariant> {
                match name {
                    $(stringify!($name) => Some(Invariant::$name),)+
                    _ => None,
                }
            }
        }

        impl fmt::Display for Invariant {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(Invariant::$name => $title,)+
                })
            }
        }
    };
}

invariants! {
    // Replication: checked after every step, or at the event that they concern.
    NoZombie = "A, no zombie",
    NoLoss = "B, no loss",
    NewestVersionWins = "C, the newest version wins",
    PendingRemovalsComplete = "pending removals are complete",
    RemovedStaysRemoved = "a removed version stays removed",
    CausalTimestamps = "timestamps follow causality",
    NoWriteBeforeInitialSync = "no write before the initial sync",
    NoSecondCluster = "no cluster is bootstrapped beside another",
    NoEmptyTable = "no empty table is served",
    HonestAcks = "acknowledgements are honest",
    AckedByAll = "acknowledged by all",
    BlockedMergeIsolates = "a blocked merge isolates the sides",
    CausalSiblings = "causal siblings are no conflict",
    ResolutionsAreFinal = "resolutions are not resolved again",
    HiddenWhileDown = "hidden while down",
    WatcherHasTable = "a watcher has the table",
    NoPartialTransactions = "no partial transaction is shown",
    SmallKeysInOneStep = "a small key changes in one step",
    TtlUpdateDeleteHasCause = "a TTL update is deleted only with its value",
    CountersMatchStore = "the counters match the store",
    BoundedMemory = "bounded memory",
    SyncWithinMemoryLimit = "a sync stays within the memory limit",
    PausedTableUnchanged = "a paused table does not change",
    DroppedStaysDropped = "a dropped table stays dropped",
    IdleTablesNeedNoTick = "idle tables need no tick",
    SnapshotIsOneMoment = "a snapshot is one moment",
    BackupIsOneMoment = "a backup is one moment",
    RestoreMakesEqual = "a restore makes keys equal",

    // Leaders, requests and sites.
    OneLeader = "connected nodes have one leader",
    ExecutedOnce = "an atomic operation is done once",
    HonestReplies = "an atomic operation is done once or reported",
    OwnWrites = "a client reads its own writes",
    ReadsAreValidated = "the reads of a transaction are validated",
    NoSiteWaits = "no site waits for another",
    WriteCrossesOnce = "a write crosses once",
    SiteIsOneRedis = "a site is one Redis",

    // Replication: checked at the end, when all faults are healed.
    Convergence = "C, convergence",
    SameView = "the same view",
    SameMembership = "all nodes have the same membership",
    RunningNodesUp = "exactly the running nodes are up",
    PeersAwaitedAgain = "peers are waited for again",
    CatchingUpEnds = "catching up ends",
    RestartedStateExisted = "a restarted cluster has a state that existed",
    StoresAgree = "the stores agree",
    AckedWritesSurvive = "acknowledged writes survive",
    GoneWithOwner = "gone with its owner",
    ConflictLogComplete = "the conflict log is complete",
    DeletesLeaveNothing = "deletes leave nothing behind",
    RequestsGetReplies = "every request gets a reply",
    MessagesQuiesce = "every exchange of messages ends",

    // Databases, which are compared with a model of Redis.
    RedisReplies = "the replies of one Redis",
    RedisContent = "the content of one Redis",
    OneRedis = "one Redis",
    WritesStay = "what was written stays",
    RemovalsHold = "a removal removes what it saw",
    MergedValues = "a value follows from its writes",
    LatestExpiryCounts = "the latest expiry counts",
    ListOrder = "lists keep their order",
    LeaderOrdersWrites = "the leader orders every write",
    WatchAborts = "WATCH aborts exactly when it must",
    Evictions = "only eligible keys are evicted, and only under memory pressure",
    OnlyGrowthIsRefused = "only a write that needs memory is refused",
    ExtendedTtlSurvives = "a collection whose TTL one side extended survives",
    IdleNodeChangesNothing = "a node without clients changes nothing",
    NoGarbageLeft = "no garbage is left",
    ShardsAreCompacted = "counter shards are compacted",

    // Streams.
    NoEntryIsLost = "no entry or group is lost",
    UniqueIds = "ids do not collide",
    XreadSkipsNothing = "XREAD skips nothing",
    GroupDeliversAll = "a group delivers every entry",
    DeliveryOrder = "a leader delivers in order, and once",
    EntriesCountOnce = "each entry counts once",

    // Client leases. `IdleNodeChangesNothing` concerns them too.
    RenewedLeaseSurvives = "a lease that is renewed in time keeps its records",
    LeaseIsComplete = "a lease comes back with all its records",
    RevokedStaysRevoked = "a revoked lease stays revoked",
    EndedLeasesAreFreed = "ended leases are freed",

    // Any code.
    NoPanic = "no panic",

    // An expectation of a scripted scenario. Random schedules have no such expectations.
    Script = "the script",
}

/// A violated invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The invariant that does not hold.
    pub invariant: Invariant,
    /// Numbers of the nodes that are involved.
    pub involved: Vec<usize>,
    /// Description of the violation.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.text)
    }
}

/// Result of a check.
pub type Checked = Result<(), Violation>;

/// Chooses the violations that end a schedule. By default, all do.
///
/// One invariant can hide another. For example, a bug that loses writes violates `NoLoss` at once,
/// so the schedule never reaches the final check of `AckedWritesSurvive`. To show that the final
/// check detects the bug too, `--only AckedWritesSurvive` lets the schedule continue.
///
/// A few violations end the schedule regardless, because the simulator cannot continue after them.
/// Examples are a panic and an exchange of messages that never ends.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct InvariantFilter {
    pub(crate) only: Option<Invariant>,
}

impl InvariantFilter {
    /// Returns the result of a check, or `Ok` if its violation is to be ignored.
    pub(crate) fn apply(self, checked: Checked) -> Checked {
        match (checked, self.only) {
            (Err(violation), Some(only)) if violation.invariant != only => Ok(()),
            (checked, _) => checked,
        }
    }
}
