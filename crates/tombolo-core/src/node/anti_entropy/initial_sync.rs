//! The initial sync: the first copy of a table to a node that does not have it
//! (rule "Joining a cluster").
//!
//! Suppose that node D joins A, B and C. If D requested an ordinary sync from each, it would get
//! the entire table three times. Instead:
//!
//! 1. D requests one *part* of the keys from each peer, so the three transfers run in parallel.
//!    These parts do not advance `seen`.
//! 2. D then runs an ordinary sync with one peer. That sends only the writes that the parts have
//!    missed, and advances `seen`.
//! 3. D syncs with the other peers, which by then have little to send.
//!
//! A *source* is a peer that D may copy the table from. With a single source, step 1 is skipped.
//! Sources whose replica is open are preferred, and so are those of D's own site. A table that was
//! restored from a snapshot starts at step 2.

use super::Replication;
use crate::id::{Incarnation, TableId};
use crate::message::JoinState;
use crate::node::catalog::TableHost;
use crate::node::context::Context;
use crate::node::links::Link;
use crate::sync::{MemoryUse, SyncGoal};
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// The progress of one table's initial sync.
#[derive(Default, Debug)]
pub(crate) struct InitialSync {
    /// True once the initial sync has begun, or the table was restored from a snapshot.
    begun: bool,
    /// The peers that are still sending their part of the keys.
    parts: BTreeSet<Incarnation>,
    /// True if a sync was ever completed.
    synced: bool,
    /// The peers whose copy was open when their current sync response began.
    open_at_begin: BTreeSet<Incarnation>,
    /// True if a sync has completed with a peer whose replica was open when its response began.
    synced_with_open: bool,
    /// The unresponsive peers that the table does not wait for.
    skipped: BTreeSet<Incarnation>,
}

impl InitialSync {
    /// Begins the initial sync. Each peer in `parts` will send one part of the keys. `parts` is
    /// empty if an ordinary sync brings all keys.
    pub(crate) fn begin(&mut self, parts: &[Incarnation]) {
        assert!(!self.begun && !self.synced, "a table is filled once");
        self.begun = true;
        self.parts.extend(parts);
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.begun
    }

    pub(crate) fn awaits_parts(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Records that the part of the keys that `peer` was to send has arrived, or never will.
    pub(crate) fn end_part(&mut self, peer: Incarnation) {
        self.parts.remove(&peer);
    }

    /// Sets the peers that the table does not wait for, and stops waiting for their parts.
    pub(crate) fn skip(&mut self, peers: BTreeSet<Incarnation>) {
        self.parts.retain(|peer| !peers.contains(peer));
        self.skipped = peers;
    }

    pub(crate) fn skips(&self, peer: Incarnation) -> bool {
        self.skipped.contains(&peer)
    }

    pub(crate) fn end_all_parts(&mut self) {
        self.parts.clear();
    }

    /// Records that the replica of `peer` is open as its sync response begins. Only such a response
    /// is sure to be complete. A replica that opens later may still have lacked records at this
    /// moment.
    pub(crate) fn on_open_response(&mut self, peer: Incarnation) {
        self.open_at_begin.insert(peer);
    }

    /// Notes a complete sync. Returns true if it is the first.
    pub(crate) fn on_synced(&mut self, peer: Incarnation) -> bool {
        self.synced_with_open |= self.open_at_begin.remove(&peer);
        !core::mem::replace(&mut self.synced, true)
    }

    pub(crate) fn has_synced(&self) -> bool {
        self.synced
    }

    /// Returns true if the table was synced with a peer whose replica was open. Such a replica has
    /// finished its own initial sync, so it has the content of the entire cluster.
    pub(crate) fn has_synced_with_open(&self) -> bool {
        self.synced_with_open
    }

    pub(crate) fn forget(&mut self, peer: Incarnation) {
        self.parts.remove(&peer);
        self.open_at_begin.remove(&peer);
    }
}

/// The steps of the initial sync. In all of them, `is_open` is true for a peer whose copy of the
/// table is open.
impl Replication {
    pub(super) fn is_past_initial_sync(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        self[id].initial_sync.has_synced() || cx.catalog[id].writable
    }

    /// Returns true if the table has a peer to sync from, but has neither completed a sync nor
    /// opened yet. A peer does not count if neither it nor this node has joined a cluster.
    pub(crate) fn is_in_initial_sync(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        !self.is_past_initial_sync(cx, id) && self[id].peers().any(|peer| cx.may_sync_from(peer))
    }

    /// Returns true if the initial sync of a table has not even begun.
    pub(crate) fn is_empty(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        !self.is_past_initial_sync(cx, id) && !self[id].initial_sync.has_begun()
    }

    /// Records that the table was loaded from a snapshot. It fetches only the difference, by an
    /// ordinary sync, and not one part of the keys from each peer.
    pub(crate) fn on_restored(&mut self, id: TableId) {
        self.of(id).initial_sync.begin(&[]);
        self.restored.insert(id);
        self.has_restored = true;
    }

    /// Lets the initial sync of a new table go on without the peers that have become unresponsive.
    ///
    /// Suppose that a client creates a table, and node C is suspended just after it has declared
    /// that table. The other nodes would wait for the records of C until their links time out. But
    /// C has nothing that they need, if one of these is true:
    /// - A responsive peer has an open copy, which has the content of the entire cluster.
    /// - C lacked the table when its link came up, and has not opened its copy since. (If C had the
    ///   table before, its copy may be open although this node has not been told yet.)
    ///
    /// Invariant: the table still opens only after a sync with at least one peer.
    pub(crate) fn skip_unresponsive(
        &mut self,
        cx: &Context<impl TableHost>,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) {
        let state = self.of(id);
        let mut skipped = BTreeSet::new();
        if cx.catalog[id].is_late && !cx.catalog[id].writable {
            let is_unresponsive = |peer: &Incarnation| cx.liveness.is_unresponsive(*peer);
            let has_open_source = state.peers().filter(|it| !is_unresponsive(it)).any(&is_open);
            let lacked_table = |peer: Incarnation| {
                let declared_all = cx.links.get(peer).and_then(|link| link.declared_all);
                declared_all.is_some_and(|at| at < cx.catalog[id].created)
            };
            let is_needless =
                |peer: &Incarnation| has_open_source || lacked_table(*peer) && !is_open(*peer);
            skipped.extend(state.peers().filter(is_unresponsive).filter(is_needless));
        }
        for peer in skipped.iter().copied() {
            cx.catalog.with(id, |table| {
                if !table.is_finishing(peer) {
                    table.abandon(peer);
                }
            });
        }
        state.initial_sync.skip(skipped);
    }

    /// Begins the initial sync of an empty table, if there are peers to copy it from. It uses the
    /// peers whose replica is open, or all peers if no replica is open.
    pub(crate) fn begin_initial_sync(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) {
        let (open, closed) = self.initial_sources(cx, id, &is_open);
        let is_new = |link: &Link| now.since(link.since) < cx.settings.startup_timeout;
        let may_open = |peer: &Incarnation| cx.links.get(*peer).is_some_and(is_new);
        // The replicas of newly linked peers may open in a moment, so wait a little for them.
        // Otherwise a new node would copy everything from one peer, which takes longer.
        if !cx.join.has_joined() && !open.is_empty() && closed.iter().any(may_open) {
            return;
        }
        if open.first().is_some_and(|peer| cx.links.is_remote(*peer)) && awaits_neighbour(cx, now) {
            return;
        }
        let mut sources = if open.is_empty() { closed } else { open };
        // Fetching one part of the keys from each peer is not checked against the memory limit. The
        // table fits on each peer, so it fits here too, unless other tables already use much
        // memory. In that case, use an ordinary sync from a single peer, which is checked
        // (rule "Memory for a sync").
        let is_tight = |memory: MemoryUse| memory.used > memory.limit / 16;
        if sources.len() > 1
            && self.has_content(cx, id)
            && cx.catalog.host().memory().is_some_and(is_tight)
        {
            sources.truncate(1);
        }
        match &sources[..] {
            [] => {}
            // With a single peer, one ordinary sync brings all records and also advances `seen`.
            [_] => {
                self.of(id).initial_sync.begin(&[]);
                self.request_first_sync(cx, now, id, is_open);
            }
            sources => {
                self.of(id).initial_sync.begin(sources);
                for (index, peer) in (0..).zip(sources) {
                    cx.start_sync(
                        now,
                        *peer,
                        id,
                        SyncGoal::InitialSync { index, of: sources.len() as u32 },
                    );
                }
            }
        }
    }

    /// Returns the peers that could send the initial sync of the table `id`, in two lists: the
    /// peers whose replica is open, so that it already serves clients, and the other peers.
    ///
    /// A list has only peers of this node's site. If the list would then be empty, it has the peers
    /// of other sites instead, unless the table may open without waiting for other sites.
    fn initial_sources(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) -> (Vec<Incarnation>, Vec<Incarnation>) {
        let nearest = |peers: Vec<Incarnation>| {
            let (remote, near): (Vec<_>, Vec<_>) =
                peers.iter().partition(|it| cx.links.is_remote(**it));
            if near.is_empty() && !cx.catalog[id].opens_in_its_site() { remote } else { near }
        };
        let initial_sources = self[id].peers().filter(|peer| self[id].is_source(cx, *peer));
        let (open, closed) = initial_sources.partition(|peer| is_open(*peer));
        (nearest(open), nearest(closed))
    }

    /// Requests an ordinary sync from one peer, unless a sync is under way already. This sync
    /// completes the initial sync: it brings the records that are still missing, and advances
    /// `seen`.
    pub(crate) fn request_first_sync(
        &mut self,
        cx: &mut Context<impl TableHost>,
        now: Millis,
        id: TableId,
        is_open: impl Fn(Incarnation) -> bool,
    ) {
        if self[id]
            .peers()
            .any(|peer| cx.catalog.with(id, |table| table.sync_activity(peer).is_some()))
        {
            return;
        }
        // A single sync with an open copy is enough, because such a copy has the content of the
        // entire cluster.
        let (open, closed) = self.initial_sources(cx, id, is_open);
        if let Some(peer) = open.first().or(closed.first()) {
            self.request_sync(cx, now, *peer, id);
        }
    }
}

/// Returns true if this node should wait for a neighbour: a node of the same site that has a lower
/// id, and has not joined either. The neighbour copies the table from the other site, and this node
/// then copies the table from the neighbour. So the table crosses between the sites only once
/// (rule "Sites").
fn awaits_neighbour(cx: &Context<impl TableHost>, now: Millis) -> bool {
    let goes_first = |link: &Link| match link.join {
        Some(JoinState::Joining) => true,
        // The neighbour is not linked with the cluster yet. Limit the wait, because this node may
        // be the neighbour's only way into the cluster.
        Some(JoinState::Searching) => now.since(link.since) < 2 * cx.settings.startup_timeout,
        Some(JoinState::Joined) | None => false,
    };
    let is_responsive = |link: &Link| !cx.liveness.is_unresponsive(link.peer.incarnation());
    let mut near = cx.links.iter().map(|(_, link)| link).filter(|link| !link.is_remote);
    !cx.join.has_joined()
        && near.any(|link| link.peer < cx.settings.id && is_responsive(link) && goes_first(link))
}
