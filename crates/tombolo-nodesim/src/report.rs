//! The promises that a run checks, the actions and situations that it counts, and its report.
//!
//! A [`Promise`] is an oracle: a run fails as soon as one is broken. An [`Action`] is something
//! that the director does, such as a power cut. A [`Situation`] is a rare state that the run has
//! reached, such as a node that is out of memory. Actions and situations are counted over all
//! seeds, to show that the oracles were put to the test.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Declares an enum with the list `ALL` of its variants.
macro_rules! listed {
    ($(#[$doc:meta])* $name:ident { $($(#[$each:meta])* $variant:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
        pub enum $name { $($(#[$each])* $variant,)* }

        impl $name {
            pub const ALL: &[$name] = &[$($name::$variant,)*];
        }
    };
}

/// A promise to users.
///
/// Each promise needs a mutant in `xtask/mutants.toml`: a deliberate bug that breaks it. A
/// test of `xtask` reads this enum, and fails if a promise has no mutant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Promise {
    OneOrder,
    OneLockHolder,
    JobsOnce,
    AtMostOnce,
    OwnWrites,
    NoMessageLost,
    MatchesRedis,
    NothingLost,
    DeletesStay,
    IdleNode,
    TablesStay,
    Convergence,
    BoundedTime,
    NoNeedlessWait,
    MajorityServes,
    SidesServe,
    FrozenFollowerHarmless,
    FailureDetection,
    LocalSpeed,
    SiteOrder,
    CrossesOnce,
    SiteLag,
    StrictAcrossSites,
    Voters,
    Sentinel,
    DiskAlarm,
    Expiry,
    Leases,
    LeaseOwnerOnly,
    NoTaskLeak,
    NoPanic,
    RunEnds,
}

impl Promise {
    pub fn text(self) -> &'static str {
        match self {
            Promise::OneOrder => "a database has one order",
            Promise::AtMostOnce => "a request is executed at most once, and a refused one never",
            Promise::OwnWrites => "a connection reads its own writes",
            Promise::NoMessageLost => "a listener gets every message, or loses its connection",
            Promise::MatchesRedis => {
                "a healthy cluster has the events, waiter order and sums of one Redis"
            }
            Promise::SidesServe => "every side of a partition serves the tables that merge",
            Promise::FrozenFollowerHarmless => "a frozen follower harms nobody",
            Promise::FailureDetection => "a node is up exactly while a path of links leads to it",
            Promise::LocalSpeed => "no site waits for another",
            Promise::SiteOrder => "a site is one Redis",
            Promise::CrossesOnce => "bytes reach another site once",
            Promise::SiteLag => "the status shows the lag of each site",
            Promise::StrictAcrossSites => "strict tables need no tuning for distance",
            Promise::OneLockHolder => "a lock has one holder",
            Promise::JobsOnce => "each job goes to one worker",
            Promise::NothingLost => "an acknowledged write stays",
            Promise::DeletesStay => "an acknowledged delete stays",
            Promise::IdleNode => "a node that no client wrote to changes nothing",
            Promise::TablesStay => {
                "an acknowledged create, alter or drop stays, and a refused one is void"
            }
            Promise::Convergence => "all nodes converge",
            Promise::BoundedTime => "every request ends in bounded time",
            Promise::NoNeedlessWait => "no client waits 2 s for what its command does not need",
            Promise::MajorityServes => "a healthy majority serves",
            Promise::Voters => "the voters follow the nodes",
            Promise::Sentinel => "the Sentinels name a node that serves",
            Promise::DiskAlarm => "a voter whose disk fails raises an alarm",
            Promise::Expiry => "a key expires",
            Promise::Leases => "a record is shown for as long as its lease lasts",
            Promise::LeaseOwnerOnly => "a lease serves only the user that has taken it",
            Promise::NoTaskLeak => "an idle node leaks no tasks",
            Promise::NoPanic => "nothing panics",
            Promise::RunEnds => "the run ends",
        }
    }
}

listed! {
    /// A fault that the director injects, or an administrative task that it carries out.
    Action {
        Isolate,
        Split,
        CutLinks,
        OneWayCut,
        SlowLink,
        Reset,
        Kill,
        KillAll,
        PowerCut,
        PowerCutAll,
        Stop,
        StopAll,
        Freeze,
        FreezeFollower,
        DetectFault,
        Failovers,
        IdleAbsence,
        SlowDisk,
        FailingDisk,
        FullDisk,
        HangingDisk,
        ClockJump,
        ClockJumpAll,
        ClocksReturn,
        ClockDrift,
        FullMemory,
        LoseDisk,
        FlipBit,
        AddNode,
        RemoveNode,
        ReplaceMachines,
        MoveCluster,
        ChangeTables,
        ChangeMergingTable,
        Restore,
    }
}

listed! {
    /// A rare situation that a run of many seeds must reach at least once, or it has tested too
    /// little.
    Situation {
        Uncertain,
        Refused,
        OutOfMemory,
        WatchFailed,
        LongScript,
        LockTaken,
        WaiterWoken,
        ProbedMajority,
        StrictCreated,
        StrictAltered,
        StrictDropped,
        ReadElsewhere,
        SubscriberCutOff,
        Invalidated,
        EventsChecked,
        WaiterOrderChecked,
        FloatSumChecked,
        LeaseChecked,
        CartChecked,
        OtherUserRefused,
        NodeEventReceived,
        OutageChecked,
        RelayChecked,
        DraftOutdated,
        DraftsMerged,
        CreateRepeated,
        VotersChanged,
        SnapshotInstalled,
        TornLogTail,
        SnapshotLoaded,
        StallNoticed,
        MasterChanged,
        DiskAbandoned,
        DiskUsableAgain,
        TableShadowed,
        NodeRemoved,
        NameReused,
        AbsenceChecked,
        RenewedLeaseChecked,
        NodeForgotten,
        SiteCutOff,
        TwoSitesCut,
        SiteSlowed,
        SiteNodeResynced,
        SiteKilled,
        ZonalToggled,
        NodeCaughtUp,
        SidesMerged,
        SiteRestarted,
        EmptySiteWaited,
        BurstCrossed,
        SubscriptionsChecked,
        ElectionChecked,
    }
}

/// The result of one seed.
#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    /// Simulated seconds.
    pub seconds: u64,
    pub requests: u64,
    /// Hash of all bytes on all sockets and disks.
    pub digest: u64,
    pub actions: BTreeMap<Action, u64>,
    pub situations: BTreeMap<Situation, u64>,
    pub failure: Option<Failure>,
}

#[derive(Serialize, Deserialize)]
pub struct Failure {
    pub promise: Promise,
    pub text: String,
    /// The director's steps, and the last warnings of the nodes.
    pub story: Vec<String>,
}
