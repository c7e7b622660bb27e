//! The topics of this node among those of the others: links, arriving frames, and upkeep.

use super::contact::PeerScope;
use super::early::{self, EarlyCopy};
use super::envelope::{Head, Kind, PREFIX, Step};
use super::index::{Index, read};
use super::outbox::Route;
use super::peer::{FORGOTTEN_AFTER, Peer};
use super::{Inboxes, Topics, subscribers_frame};
use crate::mesh::link::Link;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::Incarnation;
use tombolo_platform::timer;
use tombolo_wire::{Frame, LENGTH_BYTES};

/// Interval of the upkeep while there is any.
const ROUND: Duration = Duration::from_millis(50);

/// Longest wait of a node for the subscriptions of its peers, after its start or a pause.
const LEARN_TIMEOUT: Duration = Duration::from_millis(500);

/// Largest number of processes that a node keeps streams for.
const MAX_PEERS: usize = 4_096;

impl Topics {
    /// Routes messages along the [`paths`](tombolo_core::Liveness::paths) of the failure detector.
    /// `remote` are the processes in other sites.
    pub(crate) fn set_paths(
        &self,
        paths: impl Iterator<Item = Vec<Incarnation>>,
        remote: &BTreeSet<Incarnation>,
    ) {
        let route = |path: Vec<Incarnation>| {
            let link = self.mesh.link(*path.get(1)?)?;
            let process = *path.last()?;
            let hops = path.iter().map(|hop| hop.0).collect();
            Some((process.0, Route { link, path: hops, is_remote: remote.contains(&process) }))
        };
        // A link may have ended before the failure detector knows. New paths follow in a moment.
        // The old routes stay until then, because a message without a route cuts off subscribers.
        let Some(found) = paths.map(route).collect::<Option<BTreeMap<_, _>>>() else { return };
        self.reroute(|routes| {
            if !self.mesh.has_ended() {
                *routes = found;
            }
        });
    }

    /// Makes subscriptions wait for none of the peers that writers skip.
    pub(crate) fn set_skipped(&self, skipped: &BTreeSet<Incarnation>) {
        let peers = self.peers.read().clone();
        peers.iter().for_each(|it| it.set_skipped(skipped.contains(&Incarnation(it.process))));
    }

    /// Applies `change` to the routes, and gives each process its route.
    pub(super) fn reroute(&self, change: impl FnOnce(&mut BTreeMap<u64, Route>)) {
        let local = read(&self.local);
        let mut routes = self.routes.lock();
        change(&mut routes);
        routes.keys().for_each(|process| self.meet(&local, *process));
        let peers = self.peers.read().clone();
        peers.iter().for_each(|peer| peer.set_route(routes.get(&peer.process).cloned()));
        self.roused.notify_one();
        self.mesh.schedule_flush();
    }

    fn peer(&self, process: u64) -> Option<Arc<Peer>> {
        self.peers.read().iter().find(|peer| peer.process == process).map(Arc::clone)
    }

    /// Returns true if messages can travel between this node and a process.
    pub(crate) fn reaches(&self, process: u64) -> bool {
        self.peer(process).is_some_and(|peer| peer.is_in_reach())
    }

    /// Makes a process a peer, unless it is one. `local` stays locked until it is listed, so that
    /// it misses no change of a subscription.
    fn meet(&self, local: &Index<Inboxes>, process: u64) {
        let mut forgotten = self.forgotten.lock();
        if self.peer(process).is_some() || self.peers.read().len() >= MAX_PEERS {
            return;
        }
        let before = forgotten.remove(&process);
        let peer = Peer::new(process, before.unwrap_or_default(), &self.memory, &self.roused);
        if before.is_some() {
            peer.push(Kind::Restart, Bytes::new());
        }
        tell_all(local, &peer);
        self.peers.write().push(Arc::new(peer));
    }

    /// Takes in an envelope that has arrived on `link`. `None` if the frame is malformed, or no
    /// envelope.
    pub(crate) fn on_frame(&self, link: &Link, frame: &Frame<'_>) -> Option<()> {
        let Frame::Published { topic, message } = frame else { return None };
        let head: Head<'_> = postcard::from_bytes(topic.strip_prefix(PREFIX)?).ok()?;
        let here = head.path.iter().position(|process| *process == self.me)?;
        // This also refuses a path with a circle.
        head.path[..here].last().filter(|from| **from == link.incarnation.0)?;
        let Some(next) = head.path.get(here + 1) else {
            return self.on_step(head.path[0], head.step, message);
        };
        // The sender repeats what a relay drops.
        let Some(onward) = self.mesh.link(Incarnation(*next)) else { return Some(()) };
        if !matches!(head.step, Step::Early { .. }) {
            onward.publish(head.packet(message));
            self.mesh.schedule_flush();
        } else if early::free_bytes(&onward) > 0 {
            early::send(&onward, &head, message);
            onward.flush_control();
        }
        Some(())
    }

    fn on_step(&self, from: u64, step: Step, bytes: &[u8]) -> Option<()> {
        if let Step::Early { number, after } = step {
            self.early_copies.offer(EarlyCopy { from, after, number, bytes: bytes.to_vec() });
            return Some(());
        }
        let mut taken = Some(());
        // A step may arrive before the gossip about its sender. The sender then repeats the step.
        if let Some(peer) = self.peer(from) {
            peer.on_step(step, bytes, |kind| taken = self.on_item(&peer, kind, bytes));
        }
        taken
    }

    fn on_item(&self, peer: &Peer, kind: Kind, bytes: &[u8]) -> Option<()> {
        match kind {
            Kind::Message | Kind::Control => {
                let frame = tombolo_wire::decode_frame(bytes.get(LENGTH_BYTES..)?);
                self.on_item_frame(peer, &frame.ok()?)?;
            }
            Kind::Gap { pattern } => self.interrupt_one(pattern, bytes),
            Kind::Restart => {
                peer.forget_subscribers();
                tell_all(&read(&self.local), peer);
                // The answers to earlier pings may be among the dropped items.
                peer.ask();
                self.interrupt(b"");
            }
        }
        Some(())
    }

    fn on_item_frame(&self, peer: &Peer, frame: &Frame<'_>) -> Option<()> {
        match frame {
            Frame::Published { topic, message } => {
                self.deliver(topic, message, Some(peer.process));
            }
            Frame::Subscribers(told) => peer.on_subscribers(*told),
            Frame::Ping { sent } => peer.on_ping(*sent),
            Frame::Pong { sent } => peer.on_pong(*sent),
            _ => return None,
        }
        Some(())
    }

    /// Waits until this node and the [awaited](super::contact) peers in `scope` know each other's
    /// subscriptions.
    pub(super) async fn settled(&self, scope: PeerScope) {
        let _waiter = Arc::clone(&self.waiters);
        // The other peers get the subscriptions at once too, ahead of the caller's next writes.
        self.peers_that(Peer::is_in_reach)
            .iter()
            .filter(|peer| !peer.is_awaited(scope))
            .for_each(|peer| peer.hurry());
        let mut asked = BTreeSet::new();
        loop {
            // Further processes may have come into reach during the previous round.
            let mut peers = self.peers.read().clone();
            peers.retain(|peer| peer.is_awaited(scope) && asked.insert(peer.process));
            if peers.is_empty() {
                return;
            }
            self.wait_began.notify_one();
            let pings: Vec<u64> = peers.iter().map(|peer| peer.ask()).collect();
            for (peer, number) in peers.iter().zip(pings) {
                peer.answered(number, scope, self.probe_timeout).await;
            }
        }
    }

    /// Waits for the subscriptions that the peers have confirmed without this node, because this
    /// node was not running. The next messages that are published here then find them.
    pub(crate) async fn learn_subscriptions(&self) {
        let _ = timer::timeout(LEARN_TIMEOUT, self.settled(PeerScope::AllSites)).await;
    }

    /// Returns true while a caller waits for peers. The failure detector must then probe them.
    pub(crate) fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.waiters) > 1
    }

    /// Resolves when a caller has begun to wait for peers since the previous call.
    pub(crate) async fn wait_began(&self) {
        self.wait_began.notified().await;
    }

    /// Returns true while subscribers in reach lack messages of this node.
    pub(crate) fn is_delivering(&self) -> bool {
        self.peers.read().iter().any(|peer| peer.outbox.lock().is_delivering())
    }

    /// Returns the bytes of the messages that wait for the slowest peer. The others share them.
    pub(crate) fn waiting(&self) -> usize {
        self.peers.read().iter().map(|peer| peer.outbox.lock().message_bytes()).max().unwrap_or(0)
    }

    /// Does the background work of the streams while the node runs.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.maintain_streams(), self.apply_early_copies());
    }

    async fn apply_early_copies(&self) {
        loop {
            for EarlyCopy { from, after, number, bytes } in self.early_copies.take().await {
                let Some(peer) = self.peer(from) else { continue };
                // Only a peer that breaks the protocol sends a malformed item, which has no effect.
                let apply = || _ = self.on_item(&peer, Kind::Control, &bytes);
                peer.control_order.apply(after, number, apply);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Forgets lost peers, and asks for acknowledgements.
    async fn maintain_streams(&self) {
        loop {
            self.forget(Instant::now());
            let peers = self.peers.read().clone();
            let probed = peers.into_iter().filter(|peer| peer.outbox.lock().probe()).count();
            self.mesh.flush_control();
            self.mesh.schedule_flush();
            timer::sleep(ROUND).await;
            if probed == 0 {
                let _ = timer::timeout(FORGOTTEN_AFTER / 20, self.roused.notified()).await;
            }
        }
    }

    /// Frees the memory of the peers that are [given up](Peer::give_up).
    pub(crate) fn forget(&self, now: Instant) {
        let routes = self.routes.lock();
        let mut forgotten = self.forgotten.lock();
        let mut given_up = Vec::new();
        self.peers.write().retain(|peer| {
            let Some(position) = peer.give_up(now) else { return true };
            forgotten.insert(peer.process, position);
            given_up.push(peer.process);
            false
        });
        drop((forgotten, routes));
        given_up.iter().for_each(|process| self.end_source(*process, true));
        if !given_up.is_empty() {
            // A process that is still in reach gets new streams.
            self.reroute(|_| {});
        }
    }
}

/// Tells a peer of all subscriptions.
fn tell_all(local: &Index<Inboxes>, peer: &Peer) {
    for pattern in [false, true] {
        for (name, inboxes) in local.all(pattern) {
            peer.push(Kind::Control, subscribers_frame(pattern, name, inboxes.len()));
        }
    }
}
