//! Coverage: situations that random schedules must sometimes reach.
//!
//! An invariant about conflicts passes trivially if no schedule has a conflict. So the simulator
//! counts interesting situations, and a long run fails if one of them never occurred.

use crate::listed::listed;

listed! {
    /// A situation that a schedule reached.
    Situation;

    /// Every situation that is counted for coverage.
    SITUATIONS;

    /// A table with the policy `last_writer_wins` was written.
    LastWriterWins,
    /// A table with the policy `newest` was written.
    Newest,
    /// A table with the policy `merge_only` was written.
    MergeOnly,
    /// A table with the policy `last_version` was written.
    LastVersion,
    /// A table with the policy `last_modified` was written.
    LastModified,
    /// A table with a conflict function was written.
    Resolve,
    /// A table with the policy `ignore` was written.
    Ignore,
    /// A table with the policy `larger_side_wins` was written.
    LargerSideWins,
    /// A bag was written.
    Bag,
    /// A table with `owner_down=hide` was written.
    Hide,
    /// The resolution of a conflict replaced its siblings.
    ConflictResolved,
    /// A conflict needed a decision by an operator.
    ConflictUnresolved,
    /// A write of the side that lost a merge was overridden.
    SideOverridden,
    /// A client changed only the expiry of a value.
    TtlUpdated,
    /// A TTL update was deleted, because its value was deleted concurrently.
    TtlUpdateDeleted,
    /// An op of another site was passed on.
    RemoteOpRelayed,
    /// A table was altered from ordered to zonal, or back.
    ZonalToggled,
    /// A table was altered.
    TableAltered,
    /// Two sides altered a table in different ways.
    AlteredOnBothSides,
    /// The merge of two sides was blocked.
    MergeBlocked,
    /// Two sides merged after their merge had been blocked.
    MergeUnblocked,
    /// An operator approved a merge.
    MergeApproved,
    /// An operator chose a side.
    SideChosen,
    /// A node found its own clock wrong, or that of a peer.
    WrongClock,
    /// A node was refused because its time was wrong.
    TimeRefused,
    /// The initial sync of a table used several peers at once.
    ParallelInitialSync,
    /// A link was lost during the initial sync of a table.
    InitialSyncCut,
    /// A record was hidden because its owner was down.
    RecordHidden,
    /// A record was removed because a newer process replaced its owner.
    RemovedWithOwner,
    /// A merge was recorded in a conflict log.
    ConflictLogged,
    /// More than eight nodes ran at once.
    LargeCluster,
    /// Two processes with the same node name ran at once.
    DuplicateNames,
    /// A client sent an atomic operation.
    RequestSent,
    /// A leader executed an atomic operation.
    RequestExecuted,
    /// A leader executed a call of the procedure.
    CallExecuted,
    /// A call ran again, because a key that it had read was written meanwhile.
    CallRetried,
    /// A client got the reply to its atomic operation.
    ReplyReceived,
    /// Several keys were written as a batch.
    Batch,
    /// An op waited for a write that it follows.
    OpWaits,
    /// A table stopped catching up, because no running process had the missing writes.
    WritesLost,
    /// An op arrived at a paused table.
    OpAtPausedTable,
    /// A watcher resumed at its old position, several changes behind.
    WatchLagged,
    /// A watcher had to start over, because the feed had dropped its changes or its process had
    /// ended.
    WatchReset,
    /// A process started from a snapshot on the disk of its node.
    FromSnapshot,
    /// A process that could not reach its cluster restarted its site from its snapshots.
    SiteRestart,
    /// All processes ended at once.
    AllStopped,
    /// All processes ended at once, and no client wrote until the cluster had settled again.
    Blackout,
    /// An application tried to create a table that its node had with another configuration.
    ConfigMismatch,
    /// A table configuration lost against another that was created concurrently.
    ConfigOverruled,
    /// A table was dropped.
    TableDropped,
    /// A node learned that a table was dropped.
    DropLearned,
    /// A table was created again after a drop.
    TableRecreated,
    /// A client wrote a key of the database that had concurrent writes.
    ForkedKeyWritten,
    /// A client increased a number that had concurrent writes.
    ForkedCounterIncreased,
    /// A collection outgrew its page.
    LargeCollection,
    /// A collection was deleted by a range tombstone.
    RangeTombstoneWritten,
    /// A direct transaction, which edits the store in place, committed writes.
    DirectCommit,
    /// A direct transaction committed writes to several keys.
    DirectCommitOfSeveralKeys,
    /// Writes of a direct transaction were rolled back.
    DirectRollback,
    /// A sync or a snapshot brought a page, and the store adopted it.
    PageAdopted,
    /// A sync or a snapshot brought a page that the store could not adopt.
    PageMergedByRecord,
    /// A direct transaction ran again as a staged one.
    DirectRestart,
    /// A Lua script was executed.
    Script,
    /// A leader committed the transaction of a Rust application.
    Proposal,
    /// `EXEC` ran, because its watched key was unchanged.
    WatchPassed,
    /// `EXEC` did not run, because its watched key had changed.
    WatchAborted,
    /// A key was evicted.
    Evicted,
    /// A write was refused for lack of memory.
    MemoryFull,
    /// Garbage collection wrote an op.
    GarbageCollected,
    /// Garbage collection reclaimed a record of an expired collection.
    Reclaimed,
    /// A node got back a record that it had reclaimed.
    ReclaimedRestored,
    /// A node without clients was away while the keys expired.
    IdleAbsence,
    /// A merge was blocked, because the merged table would not fit into memory.
    MergeBlockedByMemory,
    /// A node evicted keys to free memory for a sync.
    EvictionForSync,
    /// Garbage collection compacted the counter shards of ended processes.
    ShardsCompacted,
    /// Garbage collection deleted elements, because their type had lost a conflict.
    TypeLost,
    /// A node that was catching up wrote to a stream.
    StreamWrittenWhileCatchingUp,
    /// A writer compacted those runs of a stream that had no entries left.
    RunsCompacted,
    /// At the end, a group delivered an entry below one that it had delivered before.
    DeliveredLate,
    /// A node got back a lease that it had freed.
    LeaseRestored,
    /// A lease was granted and abandoned while a node was dead.
    LeaseBesideDeadNode,
    /// A node without clients returned, while the other nodes showed the records of leases.
    IdleAbsenceWithLeases,
}

/// Number of times that each situation occurred, and number of schedules in which it did.
#[derive(Clone, Copy, Debug)]
pub struct SituationCounts {
    times: [u64; SITUATIONS.len()],
    schedules: [u64; SITUATIONS.len()],
}

impl Default for SituationCounts {
    fn default() -> Self {
        SituationCounts { times: [0; SITUATIONS.len()], schedules: [0; SITUATIONS.len()] }
    }
}

impl SituationCounts {
    /// Counts a situation.
    pub fn count(&mut self, situation: Situation) {
        self.times[situation as usize] += 1;
        self.schedules[situation as usize] = 1;
    }

    /// Returns the number of times that a situation occurred, and the number of schedules.
    pub fn of(&self, situation: Situation) -> (u64, u64) {
        (self.times[situation as usize], self.schedules[situation as usize])
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &SituationCounts) {
        for at in 0..SITUATIONS.len() {
            self.times[at] += other.times[at];
            self.schedules[at] += other.schedules[at];
        }
    }

    /// Returns the situations that never occurred.
    pub fn missing(&self) -> Vec<Situation> {
        SITUATIONS.iter().copied().filter(|situation| self.of(*situation).0 == 0).collect()
    }
}
