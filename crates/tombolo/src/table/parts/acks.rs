//! The writes of this node to one table, their acknowledgements, and those who wait for them.

use super::unanswered::Unanswered;
use super::waiters::Waiters;
use crate::mesh::delegation::Delegation;
use crate::table::lists::Entrance;
use arc_swap::ArcSwap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::task::Waker;

/// The progress of this node's writes. The numbers change only under the table's lock.
pub(crate) struct Acks {
    /// Sequence number of this node's last write.
    written: AtomicU64,
    /// Sequence number up to which every peer that writers wait for has acknowledged.
    acked: AtomicU64,
    /// Writers that wait until every peer has a write of this node.
    for_all: Waiters,
    /// Writers that wait for anything else, such as a number of copies. They check again after
    /// every acknowledgement.
    for_some: Waiters,
    /// A sequence number, and the sorted names of all peers at a moment when each had that write.
    /// The writers of one acknowledgement all return these names, and need no lock for them.
    ///
    /// Invariant: `confirmed` changes under the table's lock, and is reset when the peers change.
    confirmed: ArcSwap<(u64, Arc<[String]>)>,
    unanswered: Unanswered,
    /// Handle for the list of tables with waiting writers.
    awaited: Entrance,
}

impl Acks {
    pub(in crate::table) fn new(awaited: Entrance) -> Acks {
        Acks {
            written: 0.into(),
            acked: 0.into(),
            for_all: Waiters::default(),
            for_some: Waiters::default(),
            confirmed: ArcSwap::default(),
            unanswered: Unanswered::default(),
            awaited,
        }
    }

    /// Returns the sequence number of this node's last write.
    #[inline]
    pub(crate) fn written(&self) -> u64 {
        self.written.load(Acquire)
    }

    /// Returns the sequence number up to which every peer that writers wait for has acknowledged.
    #[inline]
    pub(crate) fn acked(&self) -> u64 {
        self.acked.load(Acquire)
    }

    /// Returns the requests that this node executed for others and has not answered.
    pub(crate) fn unanswered(&self) -> &Unanswered {
        &self.unanswered
    }

    /// Notes a write. `is_acked` is true if it waits for no peer.
    #[inline]
    pub(in crate::table) fn wrote(&self, seq: u64, is_acked: bool) {
        debug_assert!(seq > self.written(), "sequence numbers grow");
        self.written.store(seq, Release);
        if is_acked {
            self.acked.store(seq, Release);
        }
    }

    /// Notes how far all peers have acknowledged. Returns true if that has changed.
    pub(in crate::table) fn note_acked(&self, acked: u64) -> bool {
        debug_assert!(acked <= self.written(), "only a write can be acknowledged");
        self.acked.swap(acked, AcqRel) != acked
    }

    /// Notes that all linked peers, which have these `names`, have the writes up to `seq`.
    pub(in crate::table) fn confirm(&self, seq: u64, names: Arc<[String]>) {
        self.confirmed.store(Arc::new((seq, names)));
    }

    /// Undoes [`Acks::confirm`], because a peer was attached or detached.
    pub(in crate::table) fn forget_confirmed(&self) {
        self.confirmed.store(Arc::default());
    }

    /// Returns the names of the last [`Acks::confirm`], if that has covered the write `seq`.
    #[inline]
    pub(in crate::table) fn confirmed_by(&self, seq: u64) -> Option<Arc<[String]>> {
        let (confirmed, names) = &**self.confirmed.load();
        (seq <= *confirmed).then(|| Arc::clone(names))
    }

    /// Wakes the writers whose wait a step may have ended. The caller holds no lock.
    pub(in crate::table) fn release(&self, has_moved: bool, delegation: &Delegation) {
        if has_moved {
            self.for_all.release(self.acked(), delegation);
        }
        // Any step may have recorded one more copy of a write.
        self.for_some.release_all();
    }

    /// Wakes all waiting writers after the end of the node.
    pub(crate) fn release_all(&self) {
        self.for_all.release_all();
        self.for_some.release_all();
    }

    /// Returns true if the writer of `seq` is alone: no earlier op is in flight, and no other
    /// writer was released with it.
    #[inline]
    pub(in crate::table) fn is_alone(&self, seq: u64) -> bool {
        self.acked() + 1 >= seq && !self.for_all.is_crowd()
    }

    /// Registers the writer of `seq`, and returns the number of writers that wait like it.
    /// `is_for_all` is true if [`Acks::acked`] alone ends its wait, and `is_timed` if it has set a
    /// timer.
    #[inline]
    pub(in crate::table) fn register(
        &self,
        seq: u64,
        is_for_all: bool,
        waker: &Waker,
        is_timed: bool,
    ) -> usize {
        let waiters = if is_for_all { &self.for_all } else { &self.for_some };
        let crowd = waiters.register(seq, waker, is_timed);
        self.awaited.enter();
        crowd
    }

    /// Wakes writers that have waited for long, so that they set a timer for their timeout.
    pub(crate) fn nudge(&self) {
        let for_all = self.for_all.nudge();
        let for_some = self.for_some.nudge();
        if for_all || for_some {
            // Newer writers are still waiting, so list the table for the next nudge.
            self.awaited.enter();
        }
    }
}
