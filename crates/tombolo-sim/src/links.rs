//! Opens and closes links: dials, handshakes, network cuts, and the detection of broken links.
//!
//! A cut does not close a link. As with TCP, the frames wait, and each end notices the failure in a
//! separate step. For example, node A closes its end while node B still sends on the link. A dial
//! is also completed in a later step than the one in which the node requested it.

use crate::coverage::Situation;
use crate::fault::Fault;
use crate::world::World;
use tombolo_core::{DialResult, Event};

impl World {
    /// Completes one of the pending dials, with or without a link.
    pub fn resolve_dial(&mut self, attempt: usize) {
        let (dialer, node_index) = self.pending_dials.swap_remove(attempt);
        if !self.procs[dialer].alive {
            return;
        }
        let mine = self.procs[dialer].node_index;
        // Scripts dial an address beyond the last node, where nothing ever responds.
        let cut = node_index < self.config.nodes && self.is_cut(mine, node_index);
        let dialled = self.current.get(node_index).copied().flatten().filter(|_| !cut);
        let dial_result = match dialled {
            // Discovery may return the node's own address.
            Some(peer) if peer == dialer => self.dial_result(peer),
            // The dialled process hangs, or closes the connection.
            Some(_) if !self.in_end_phase && self.rng.chance(self.config.hang_percent) => {
                self.fault(Fault::HandshakeHangs, &[mine, node_index]);
                DialResult::Process
            }
            Some(peer) if self.agree(dialer, peer) => {
                self.link_up(dialer, peer);
                // A link proves that the name of each process is free.
                self.notify_name_taken(dialer, false);
                self.notify_name_taken(peer, false);
                self.dial_result(peer)
            }
            Some(peer) if self.excessive_time_offset(dialer, peer).is_some() => {
                let ahead = self.excessive_time_offset(dialer, peer).unwrap_or_default();
                self.cover(Situation::TimeRefused);
                let address = format!("n{node_index}:1");
                let offset = self.procs[dialer].node.clock().ahead();
                self.event(dialer, Event::TimeRefused { address, ahead, offset });
                DialResult::Refusal
            }
            Some(peer) => {
                self.notify_superseded(dialer, peer);
                self.notify_superseded(peer, dialer);
                let taken = self.is_taken(peer, dialer);
                self.notify_name_taken(dialer, taken);
                DialResult::Refusal
            }
            None if cut && self.meets_proxy(dialer, node_index) => DialResult::Process,
            None if cut && self.network.rejects.contains(&(mine, node_index)) => DialResult::Closed,
            // Some firewalls refuse blocked connections, as if nothing listened at the port.
            None if cut && self.config.flapping > 0 && self.rng.chance(10) => DialResult::Closed,
            None if cut || node_index >= self.config.nodes => DialResult::NoResponse,
            None => DialResult::Closed,
        };
        self.procs[dialer].dial_results.insert(node_index, dial_result.clone());
        self.event(
            dialer,
            Event::Dialled { address: format!("n{node_index}:1"), met: dial_result },
        );
    }

    /// Tests if a process dials a node through the proxy between their sites.
    fn meets_proxy(&self, dialer: usize, node_index: usize) -> bool {
        let me = &self.procs[dialer];
        let is_remote = self.config.site_of(me.node_index) != self.config.site_of(node_index);
        self.config.proxied && is_remote && !me.joined
    }

    fn dial_result(&self, peer: usize) -> DialResult {
        DialResult::Node(self.procs[peer].id.clone())
    }

    /// Tests if the network between two nodes is cut in at least one direction.
    pub fn is_cut(&self, a: usize, b: usize) -> bool {
        self.network.cut.contains(&(a, b)) || self.network.cut.contains(&(b, a))
    }

    /// Performs the handshake. A process refuses a peer that it knows to be superseded, and a peer
    /// whose node name belongs to a process to which it is linked already.
    fn agree(&self, a: usize, b: usize) -> bool {
        let accepts = |host: usize, guest: usize| {
            let successor = self.procs[host].node.nodes().successor(&self.procs[guest].id);
            successor.is_none() && !self.is_taken(host, guest)
        };
        accepts(a, b) && accepts(b, a) && self.excessive_time_offset(a, b).is_none()
    }

    /// Returns the milliseconds by which the cluster time of `b` is ahead of that of `a`, if the
    /// difference is too large for a link.
    fn excessive_time_offset(&self, a: usize, b: usize) -> Option<i64> {
        // Both times are offsets from the same monotonic clock, so they can be subtracted.
        let time = |process: usize| self.procs[process].node.clock().ahead();
        let ahead = time(b) - time(a);
        (ahead.unsigned_abs() > self.config.max_drift).then_some(ahead)
    }

    /// Tests if `host` is linked to another process with the node name of `guest`.
    fn is_taken(&self, host: usize, guest: usize) -> bool {
        let name = &self.procs[guest].id.name;
        let mut peers = self.network.peers(host).into_iter();
        peers.any(|peer| peer != guest && self.procs[peer].id.name == *name)
    }

    /// Tells a process that it was refused because its name is taken, so that it keeps its tables
    /// closed.
    pub(crate) fn notify_name_taken(&mut self, process: usize, taken: bool) {
        if self.config.duplicate_names {
            self.event(process, Event::NameTaken { taken });
        }
    }

    /// Tells a refused process that a newer process has its name.
    fn notify_superseded(&mut self, host: usize, guest: usize) {
        let successor = self.procs[host].node.nodes().successor(&self.procs[guest].id);
        self.procs[guest].superseded |= successor.is_some();
    }

    /// Opens a link at both ends. An existing link is kept or replaced.
    fn link_up(&mut self, a: usize, b: usize) {
        let up_a = self.network.up(a, b);
        let up_b = self.network.up(b, a);
        // A link with one closed end is always replaced.
        if up_a.is_some() && up_b.is_some() {
            // In production the incarnations decide which link stays. A random choice covers both
            // cases.
            if self.rng.chance(70) {
                return;
            }
            self.fault(Fault::LinkReplaced, &[self.procs[a].node_index, self.procs[b].node_index]);
        }
        self.replace_link(a, b);
    }

    /// Closes the link between two processes and opens a new one.
    pub fn replace_link(&mut self, a: usize, b: usize) {
        for (end, other) in [(a, b), (b, a)] {
            if self.network.up(end, other).is_some() {
                self.close_end(end, other);
            }
        }
        self.network.establish(a, b);
        let involved = [self.procs[a].node_index, self.procs[b].node_index];
        self.trace.record(self.now, &involved, || "are linked".to_string());
        // Read both membership lists before either end learns of the link, as in the handshake.
        let nodes_for_b = self.procs[a].node.nodes().to_gossip();
        let nodes_for_a = self.procs[b].node.nodes().to_gossip();
        let mut sides = [(a, b, nodes_for_a), (b, a, nodes_for_b)];
        // Either end may be the first to handle the new link.
        if self.rng.chance(50) {
            sides.reverse();
        }
        for (end, other, nodes) in sides {
            let peer = self.procs[other].id.clone();
            if self.procs[other].joined {
                let open = self.procs[other].writable.clone();
                self.procs[end].joined_peers.insert(other, open);
            }
            let site = self.config.site_of(self.procs[other].node_index);
            self.event(end, Event::Linked { peer, site, nodes });
        }
    }

    /// Closes the link to `peer` at the end of `process` only.
    pub fn close_end(&mut self, process: usize, peer: usize) {
        let involved = [self.procs[process].node_index, self.procs[peer].node_index];
        if self.is_syncing(process, peer) {
            self.fault(Fault::BrokenSync, &involved);
        }
        if self.network.up(peer, process).is_some() {
            self.fault(Fault::HalfOpen, &involved);
        }
        let cut = self.is_cut(involved[0], involved[1]);
        // Without a network cut, this end notices that the peer has closed the connection.
        let closed = match cut {
            true => self.network.rejects.contains(&(involved[0], involved[1])),
            false => self.network.up(peer, process).is_none(),
        };
        self.note_interrupted_syncs(process, peer);
        // Frames that this end has sent may or may not have left its machine.
        let lose = self.rng.chance(50);
        self.network.close(process, peer, lose);
        self.procs[process].fan_out.retain(|(_, to)| *to != peer);
        self.procs[process].blocked_by_memory.retain(|(_, to)| *to != peer);
        self.procs[process].joined_peers.remove(&peer);
        self.trace.record(self.now, &involved, || "loses the link".to_string());
        let peer = self.procs[peer].id.clone();
        self.event(process, Event::Unlinked { peer, closed });
    }

    /// Counts the initial syncs that the loss of the link to `peer` interrupts, for coverage.
    fn note_interrupted_syncs(&mut self, process: usize, peer: usize) {
        let to = self.procs[peer].incarnation;
        let me = &mut self.procs[process];
        let initial_syncs: Vec<_> =
            me.initial_syncs.iter().filter(|(_, from)| *from == peer).copied().collect();
        for initial_sync in initial_syncs {
            self.procs[process].initial_syncs.remove(&initial_sync);
            let me = &self.procs[process];
            let is_syncing =
                me.with_table(initial_sync.0, |t| t.sync_activity(to).is_some()) == Some(true);
            let synced =
                me.replica_logs.get(&initial_sync.0).is_some_and(|replica_log| replica_log.synced);
            // Only an initial sync that was still in progress counts as interrupted.
            if is_syncing && !synced {
                self.cover(Situation::InitialSyncCut);
            }
        }
    }

    fn is_syncing(&self, process: usize, peer: usize) -> bool {
        let to = self.procs[peer].incarnation;
        let tables = self.procs[process].node.tables();
        let is_syncing =
            |id| tables.with_table(id, |t| t.sync_activity(to).is_some() || t.is_responding(to));
        tables.ids().into_iter().any(|id| is_syncing(id) == Some(true))
    }

    /// Returns the link ends that would notice by now that their link is broken: the other end has
    /// closed it, or the network is cut in at least one direction.
    pub fn broken_ends(&self) -> Vec<(usize, usize)> {
        let mut broken = Vec::new();
        for link in self.network.links() {
            let [a, b] = link.ends;
            let cut = self.is_cut(self.procs[a].node_index, self.procs[b].node_index);
            for side in 0..2 {
                if link.up[side] && (cut || !link.up[1 - side]) {
                    broken.push((link.ends[side], link.ends[1 - side]));
                }
            }
        }
        broken
    }

    /// Cuts the network between two nodes. Their links stay open but stall.
    pub fn cut(&mut self, a: usize, b: usize) {
        self.network.cut.extend([(a, b), (b, a)]);
        self.network.rejects.retain(|pair| ![(a, b), (b, a)].contains(pair));
        self.fault(Fault::Cut, &[a, b]);
    }

    /// Cuts the network between two nodes with a firewall that resets their connections.
    pub fn reject(&mut self, a: usize, b: usize) {
        self.network.cut.extend([(a, b), (b, a)]);
        self.network.rejects.extend([(a, b), (b, a)]);
        self.fault(Fault::CutWithResets, &[a, b]);
    }

    /// Cuts the network from one node to another.
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        self.network.cut.insert((from, to));
        self.fault(Fault::OneWayCut, &[from, to]);
    }

    /// Repairs the network between two nodes.
    pub fn heal(&mut self, a: usize, b: usize) {
        self.network.cut.remove(&(a, b));
        self.network.cut.remove(&(b, a));
        self.fault(Fault::Heal, &[a, b]);
    }
}
