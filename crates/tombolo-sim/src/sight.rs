//! Coverage: situations that random schedules must sometimes reach, or they would test too little.

use crate::listed::listed;

listed! {
    /// A situation that a schedule reached.
    Sight;

    /// Every situation that is counted for coverage.
    SIGHTS;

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
    /// The outcome of a conflict replaced its siblings.
    Outcome,
    /// A conflict needed a decision by an operator.
    Alarm,
    /// A value that another island had written alone was replaced.
    Override,
    /// A client changed only the expiry of a value.
    Renewal,
    /// A renewal was deleted, because its value was deleted concurrently.
    Overtaken,
    /// An op of another site was passed on.
    FarOpPassedOn,
    /// A table was altered from ordered to zonal, or back.
    Rescope,
    /// A table was altered.
    Alter,
    /// Two islands altered a table in different ways.
    AlteredApart,
    /// The merge of two islands was held.
    Hold,
    /// Two islands merged after their merge had been held.
    Rejoin,
    /// An operator approved a merge.
    Approve,
    /// An operator chose a side.
    Choose,
    /// A node found its own clock wrong, or that of a peer.
    WrongClock,
    /// A node was refused because its time was wrong.
    TimeRefused,
    /// A table was filled from several peers at once.
    FillInParts,
    /// A link was lost while the peer was filling a table.
    FillCut,
    /// A record was hidden because its owner was down.
    Hidden,
    /// A record was removed because a newer process replaced its owner.
    Banished,
    /// A merge was recorded in a ledger.
    Noted,
    /// More than eight nodes ran at once.
    Crowd,
    /// Two processes with the same node name ran at once.
    Twins,
    /// A client sent an atomic operation.
    Request,
    /// A leader executed an atomic operation.
    Served,
    /// A leader executed a call of the procedure.
    Called,
    /// A call ran again, because a key that it had read was written meanwhile.
    CalledAgain,
    /// A client got the reply to its atomic operation.
    Answered,
    /// Several keys were written as a batch.
    Batch,
    /// An op waited for a write that it follows.
    OpWaits,
    /// A table stopped catching up without writes that no running process had.
    Lost,
    /// An op arrived at a paused table.
    HeldBack,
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
    /// A program declared a table differently from the existing declaration on its node.
    DeclaredOtherwise,
    /// A declaration lost against another that was made independently.
    Overruled,
    /// A table was dropped.
    Drop,
    /// A node learned that a table was dropped.
    DropHeard,
    /// A table was created again after a drop.
    Anew,
    /// A client wrote a key of the database that had concurrent writes.
    Merged,
    /// A client increased a number that had concurrent writes.
    AddedUp,
    /// A collection outgrew its page.
    LargeCollection,
    /// A collection was deleted by a clear marker.
    Cleared,
    /// A direct transaction committed writes.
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
    /// A leader made the writes of a program's transaction.
    Proposal,
    /// `EXEC` ran, because its watched key was unchanged.
    WatchHeld,
    /// `EXEC` did not run, because its watched key had changed.
    WatchAborted,
    /// A key was evicted.
    Evicted,
    /// A write was refused for lack of memory.
    MemoryFull,
    /// The upkeep of collections wrote something.
    Cleaned,
    /// The upkeep reclaimed a record of an expired collection.
    Reclaimed,
    /// A node took back a record that it had reclaimed.
    Restored,
    /// A node without clients was away while the keys expired.
    IdleAbsence,
    /// A table was held apart, because the merged one would not fit.
    NoRoomToMerge,
    /// A node evicted keys to make room for a sync.
    EvictionForSync,
    /// The upkeep folded the sums of ended processes.
    Folded,
    /// The upkeep dropped members, because their key had another type.
    TypeLost,
    /// A node that was catching up wrote to a stream.
    StreamWithHoles,
    /// A writer folded the runs of a stream that had no entries left.
    RunsFolded,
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
pub struct SightCounts {
    times: [u64; SIGHTS.len()],
    schedules: [u64; SIGHTS.len()],
}

impl Default for SightCounts {
    fn default() -> Self {
        SightCounts { times: [0; SIGHTS.len()], schedules: [0; SIGHTS.len()] }
    }
}

impl SightCounts {
    /// Counts a situation.
    pub fn count(&mut self, sight: Sight) {
        self.times[sight as usize] += 1;
        self.schedules[sight as usize] = 1;
    }

    /// Returns the number of times that a situation occurred, and the number of schedules.
    pub fn of(&self, sight: Sight) -> (u64, u64) {
        (self.times[sight as usize], self.schedules[sight as usize])
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &SightCounts) {
        for at in 0..SIGHTS.len() {
            self.times[at] += other.times[at];
            self.schedules[at] += other.schedules[at];
        }
    }

    /// Returns the situations that never occurred.
    pub fn missing(&self) -> Vec<Sight> {
        SIGHTS.iter().copied().filter(|sight| self.of(*sight).0 == 0).collect()
    }
}
