//! The faults that the simulator injects, and how often each occurred.
//!
//! A fault that never occurs is not tested, so a long run fails if one of these counts is zero.

use crate::listed::listed;

listed! {
    /// A kind of fault.
    Fault;

    /// Every kind of fault.
    FAULTS;

    /// The network between two nodes was cut.
    Cut,
    /// The network from one node to another was cut. The other direction works.
    OneWayCut,
    /// A firewall cut two nodes apart with resets, so that each seems to the other to have ended.
    CutWithResets,
    /// A cut was repaired.
    Heal,
    /// One end of a link found the link broken while the other end still used it.
    HalfOpen,
    /// One queue of a link was blocked for a while.
    Delay,
    /// Writers stopped waiting for a linked peer, because it was unresponsive.
    UnresponsivePeer,
    /// A message overtook an older one that used another queue or link to the same node.
    Reorder,
    /// A process crashed, without a goodbye message.
    Crash,
    /// A node shut down cleanly.
    Leave,
    /// A node was restarted as a new process with empty memory.
    Restart,
    /// The op queue for a slow peer overflowed, and was dropped.
    QueueOverflow,
    /// A link was replaced while it was up.
    LinkReplaced,
    /// A link broke during a sync.
    BrokenSync,
    /// A clock jumped forward or back.
    ClockJump,
    /// A clock ran fast or slow.
    ClockDrift,
    /// Discovery returned nothing to a node for a long time.
    LateDiscovery,
    /// The failure detector declared a running process down.
    WrongSuspicion,
    /// A client's write ran between two locked steps of one tick.
    WriteDuringTick,
    /// A node was down for longer than `forget_after`, and was forgotten.
    NodeForgotten,
    /// A clock jumped by more than `max_drift`.
    WrongClock,
    /// A link broke for less time than the failure detector needs to notice.
    BriefLinkLoss,
    /// A process was started while an older one of its name still ran.
    DuplicateName,
    /// One node received everything late.
    SlowPeer,
    /// A table was paused.
    Pause,
    /// A bit of a packet was flipped in transit.
    FlippedBit,
    /// A dialled process accepted the connection, but never responded.
    HandshakeHangs,
}

/// Number of times that each kind of fault occurred.
#[derive(Clone, Copy, Default, Debug)]
pub struct FaultCounts([u64; FAULTS.len()]);

impl FaultCounts {
    /// Counts a fault.
    pub fn count(&mut self, fault: Fault) {
        // `FAULTS` lists all kinds, so each has an index.
        self.0[fault as usize] += 1;
    }

    /// Returns the number of faults of one kind.
    pub fn of(&self, fault: Fault) -> u64 {
        self.0[fault as usize]
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &FaultCounts) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine += theirs;
        }
    }

    /// Returns the kinds of fault that never occurred.
    pub fn missing(&self) -> Vec<Fault> {
        let never = FAULTS.iter().copied();
        never.filter(|fault| self.of(*fault) == 0).collect()
    }
}
