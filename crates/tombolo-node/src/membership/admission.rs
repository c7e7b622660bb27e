//! Decides which processes may link with this node, and records the refusals.
//!
//! The handshake proves that a peer belongs to the cluster. [`Admission::admit`] then checks that
//! its name is free. Suppose that node `b` is linked, and an operator starts a second process named
//! `b` by mistake. The second process is refused with `NameTaken`, and stops if the refusals last.
//! If instead the first process has crashed, its link soon ends, and the second process replaces
//! it. Should the older process ever return, it is refused with `Superseded`.
//!
//! The [`LinkGate`] keeps out peers that are banned or cut off by fault injection. It also orders
//! concurrent attempts to link, for example when two nodes dial each other at once. *Fault
//! injection* is a testing feature that *cuts* links, to simulate a network partition.

use crate::clock::{after_epoch, moment, now};
use crate::error::StopReason;
use crate::links::Links;
use crate::node_machine::NodeMachine;
use crate::timeouts::{PEER_BAN_DURATION, REFUSAL_LOG_WINDOW_MILLIS};
use crate::transport::handshake::HandshakeConfig;
use parking_lot::{Mutex, MutexGuard};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tombolo_core::{Incarnation, NodeInfo};
use tombolo_status::Refusal as RefusalStatus;
use tombolo_wire::hello::{Hello, Refusal};

/// Maximum number of banned names that are remembered.
const MAX_BANNED_NAMES: usize = 1_000;

/// The maximum number of handshakes that a node starts at the same time. An attempt counts only
/// once its TCP connection is established.
///
/// If many nodes start at once and each dials all others, the handshakes delay each other until
/// they time out, and most pairs of nodes dial each other.
const MAX_CONCURRENT_DIALS: usize = 4;

/// Maximum number of refusals that are logged within [`REFUSAL_LOG_WINDOW_MILLIS`]. An attacker can
/// claim another name on every connection, and must not be able to fill the disk with the log.
const MAX_LOG_LINES: usize = 20;

/// Number of refusals that are kept for the status.
const MAX_REFUSALS: usize = 32;

/// The state that decides whether a new link is accepted.
pub(crate) struct Admission {
    local: HandshakeConfig,
    gate: LinkGate,
    /// Links that were refused.
    refusals: RefusalLog,
    /// The times at which a peer first and last refused this node because another process has its
    /// name.
    name_refused: Mutex<Option<(Instant, Instant)>>,
    /// Passes addresses to the task that dials.
    dials: UnboundedSender<String>,
}

impl Admission {
    /// Creates the state. Also returns the channel on which the addresses arrive that are passed to
    /// [`Admission::dial`].
    pub(crate) fn new(local: HandshakeConfig) -> (Admission, UnboundedReceiver<String>) {
        assert!(!local.clusters.is_empty(), "a node accepts at least one cluster name");
        let (dials, addresses) = unbounded_channel();
        let admission = Admission {
            local,
            gate: LinkGate::default(),
            refusals: RefusalLog::default(),
            name_refused: Mutex::new(None),
            dials,
        };
        (admission, addresses)
    }

    /// Returns this node's identity and settings for handshakes.
    pub(crate) fn local(&self) -> &HandshakeConfig {
        &self.local
    }

    pub(crate) fn gate(&self) -> &LinkGate {
        &self.gate
    }

    /// Requests one attempt to link with the node at `address`.
    pub(crate) fn dial(&self, address: String) {
        // Sending fails only after the end of the node.
        _ = self.dials.send(address);
    }

    /// Decides whether the authenticated sender of `hello` may link. Returns the list of nodes to
    /// send to it, or the refusal.
    pub(crate) fn admit(
        &self,
        machine: &NodeMachine,
        links: &Links,
        hello: &Hello,
    ) -> Result<Vec<NodeInfo>, Refusal> {
        let id = &hello.id;
        let taken = |started, address: &str, last_seen_millis_ago| Refusal::NameTaken {
            name: id.name.clone(),
            started,
            address: address.to_owned(),
            last_seen_millis_ago,
        };
        if id.name == self.local.id.name && *id != self.local.id {
            return Err(taken(self.local.id.started, &self.local.address, 0));
        }
        self.gate.admit(&id.name)?;
        let node = machine.lock();
        if let Some(newer) = node.nodes().successor(id) {
            return Err(Refusal::Superseded { name: id.name.clone(), by: newer.started });
        }
        if let Some(known) = node.nodes().named(&id.name) {
            // Only a live link proves that the name is taken. The failure detector is not enough,
            // because it may still count a killed process as up when the restarted process
            // connects.
            if let Some(link) = links.mesh().named(&id.name).filter(|link| link.peer() != id) {
                let last_seen = link.millis_since_received();
                return Err(taken(link.peer().started, &known.node.address, last_seen));
            }
            if known.node.id.supersedes(id) {
                return Err(Refusal::Superseded {
                    name: id.name.clone(),
                    by: known.node.id.started,
                });
            }
        }
        drop(node);
        Ok(machine.nodes_for_handshake(hello.connection))
    }

    /// Refuses new links from a peer for [`PEER_BAN_DURATION`], because it has violated the
    /// protocol. The status and the log name the peer.
    pub(crate) fn ban(&self, peer: &str, why: &str) {
        self.gate.ban(peer);
        self.refused(peer, &format!("blocked for a minute: {why}"));
    }

    /// Keeps a refusal for the status, and logs it.
    pub(crate) fn refused(&self, peer: &str, reason: &str) {
        let at = moment(now());
        self.refusals.add(RefusalStatus { at, peer: peer.to_owned(), reason: reason.to_owned() });
    }

    /// Returns the newest refusals, the latest last.
    pub(crate) fn refusals(&self) -> Vec<RefusalStatus> {
        self.refusals.all()
    }

    /// Handles a peer's refusal of this node. Returns a reason to stop this node if its name has
    /// been taken for too long, or if the peer knows a newer process of the same name.
    pub(crate) fn refused_by_peer(
        &self,
        machine: &NodeMachine,
        links: &Links,
        refusal: &Refusal,
    ) -> Option<StopReason> {
        match refusal {
            Refusal::NameTaken { .. } => {
                let mut since = self.name_refused.lock();
                let (first, last) = since.get_or_insert_with(|| (Instant::now(), Instant::now()));
                *last = Instant::now();
                // Keep trying for a while. The process with the name may be dead, although its
                // links have not timed out yet.
                let is_over = first.elapsed() >= links.timeouts().name_taken_timeout();
                is_over.then(|| StopReason::NameTaken(refusal.to_string()))
            }
            Refusal::Superseded { by, .. } => {
                // `links_version` counts the changes of this node's links, so 0 means that this
                // process has just started and was never linked. It cannot have been replaced yet.
                // The process with the later start time is then an earlier one, whose clock was
                // ahead.
                let was_linked = machine.lock().nodes().me().node.links_version > 0;
                // A start time in the future cannot be that of a real successor: it is left from an
                // earlier process whose clock was ahead.
                let is_in_future = *by / 1_000 > now().0 + self.local.max_drift;
                Some(match by.checked_add(1) {
                    // `Outranked` lets the caller restart the node with a start time after `by`.
                    // That is impossible if the start time would overflow.
                    Some(_) if !was_linked || is_in_future => {
                        StopReason::Outranked { started: after_epoch(Duration::from_micros(*by)) }
                    }
                    _ => StopReason::Superseded { by: refusal.to_string() },
                })
            }
            _ => None,
        }
    }

    /// Forgets the refusals of this node's name, if the last one is at least `ago` old. Returns
    /// true if refusals were forgotten.
    pub(crate) fn forget_name_refusals(&self, ago: Duration) -> bool {
        self.name_refused.lock().take_if(|(_, last)| last.elapsed() >= ago).is_some()
    }
}

/// Keeps out the peers that are banned, or cut off by fault injection. Also has the lock under
/// which links are added and removed.
///
/// Invariant: `dialling` has an entry for a process exactly while a [`DialTurn`] for it exists.
pub(crate) struct LinkGate {
    /// Limits the concurrent outgoing handshakes to [`MAX_CONCURRENT_DIALS`].
    handshakes: Semaphore,
    /// The processes that this node is dialling, each with the stage of its unfinished link. This
    /// mutex is also the lock of [`LinkGate::linking`].
    dialling: Mutex<BTreeMap<Incarnation, DialStage>>,
    /// The names of the nodes that fault injection has cut off from this node.
    cuts: Mutex<BTreeSet<String>>,
    /// Names of the peers that violated the protocol, each with the time at which its ban began.
    banned: Mutex<BTreeMap<String, Instant>>,
}

/// State of a link that this node dialled and that is not up yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DialStage {
    /// Either side may still refuse the link.
    Requested,
    /// This node has agreed to the link in its last handshake, so the peer may already be using the
    /// link.
    Confirmed,
}

/// The lock under which links are added and removed.
pub(crate) struct LinkingGuard<'a>(MutexGuard<'a, BTreeMap<Incarnation, DialStage>>);

/// The exclusive right to dial one process. Without it, two addresses of one process could be
/// dialled at the same time, and their links would replace each other.
pub(crate) struct DialTurn<'a> {
    gate: &'a LinkGate,
    peer: Incarnation,
}

impl Default for LinkGate {
    fn default() -> LinkGate {
        LinkGate {
            handshakes: Semaphore::new(MAX_CONCURRENT_DIALS),
            dialling: Mutex::default(),
            cuts: Mutex::default(),
            banned: Mutex::default(),
        }
    }
}

impl LinkGate {
    /// Fails if the peer `name` is banned, or cut off by fault injection.
    pub(crate) fn admit(&self, name: &str) -> Result<(), Refusal> {
        if self.is_cut(name) {
            return Err(Refusal::Cut);
        }
        if self.banned.lock().get(name).is_some_and(|since| since.elapsed() < PEER_BAN_DURATION) {
            return Err(Refusal::Banned);
        }
        Ok(())
    }

    /// Bans the peer called `name`, starting now.
    fn ban(&self, name: &str) {
        let mut names = self.banned.lock();
        names.retain(|_, since| since.elapsed() < PEER_BAN_DURATION);
        if names.len() < MAX_BANNED_NAMES {
            names.insert(name.to_owned(), Instant::now());
        }
    }

    /// Refuses the peer called `name` until [`LinkGate::heal`], to simulate a partition. No link to
    /// that peer is added after this call returns, but an existing link is not closed.
    pub(crate) fn cut(&self, name: &str) {
        let _linking = self.linking();
        self.cuts.lock().insert(name.to_owned());
    }

    pub(crate) fn is_cut(&self, name: &str) -> bool {
        self.cuts.lock().contains(name)
    }

    /// Returns the sorted names of the peers that are cut off.
    pub(crate) fn cuts(&self) -> Vec<String> {
        self.cuts.lock().iter().cloned().collect()
    }

    pub(crate) fn heal(&self) {
        self.cuts.lock().clear();
    }

    /// Returns a permit to start a handshake, unless [`MAX_CONCURRENT_DIALS`] are running.
    pub(crate) fn try_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.handshakes.try_acquire().ok()
    }

    /// Waits for the permit to begin a handshake.
    pub(crate) async fn permit(&self) -> SemaphorePermit<'_> {
        self.handshakes.acquire().await.expect("the semaphore is never closed")
    }

    /// Takes the lock under which links are added and removed. Take it before the node's lock.
    pub(crate) fn linking(&self) -> LinkingGuard<'_> {
        LinkingGuard(self.dialling.lock())
    }

    /// Returns the exclusive right to dial the process `peer`, or `None` if another task is
    /// dialling that process.
    pub(crate) fn turn(&self, peer: Incarnation) -> Option<DialTurn<'_>> {
        let mut dialling = self.dialling.lock();
        let Entry::Vacant(free) = dialling.entry(peer) else { return None };
        free.insert(DialStage::Requested);
        Some(DialTurn { gate: self, peer })
    }
}

impl LinkingGuard<'_> {
    /// Returns true if this node is dialling `peer`, and has already agreed to that link by
    /// [`DialTurn::confirm`].
    pub(crate) fn has_confirmed(&self, peer: Incarnation) -> bool {
        self.0.get(&peer) == Some(&DialStage::Confirmed)
    }
}

impl DialTurn<'_> {
    /// Commits this node to the link, just before the handshake of its last connection completes.
    ///
    /// Fails if the peer has set up a link of its own meanwhile. That link stays, because writers
    /// may already be waiting for acknowledgements on it.
    pub(crate) fn confirm(&self, is_linked: impl FnOnce() -> bool) -> Result<(), Refusal> {
        // No link may come up between the check and the confirmation.
        let mut linking = self.gate.linking();
        if is_linked() {
            return Err(Refusal::AlreadyLinked);
        }
        let before = linking.0.insert(self.peer, DialStage::Confirmed);
        assert_eq!(before, Some(DialStage::Requested), "a link is confirmed once, during its turn");
        Ok(())
    }
}

impl Drop for DialTurn<'_> {
    fn drop(&mut self) {
        self.gate.dialling.lock().remove(&self.peer);
    }
}

/// The latest refused links, for the status. Each is also logged, with a rate limit.
#[derive(Default)]
struct RefusalLog(Mutex<RecentRefusals>);

#[derive(Default)]
struct RecentRefusals {
    /// Each refusal with the time at which it was logged.
    refusals: VecDeque<(RefusalStatus, u64)>,
    /// The times of the last [`MAX_LOG_LINES`] log lines.
    lines: VecDeque<u64>,
}

/// Decision about the log line of a refusal.
#[derive(PartialEq, Eq, Debug)]
enum LogDecision {
    Refusal,
    /// Log that there are too many refusals, and then stop logging them for a while.
    TooMany,
    Nothing,
}

impl RefusalLog {
    /// Returns the newest refusals, the latest last.
    fn all(&self) -> Vec<RefusalStatus> {
        self.0.lock().refusals.iter().map(|(refusal, _)| refusal.clone()).collect()
    }

    /// Keeps a refusal for the status, and logs it unless it repeats a recent one, or there are too
    /// many.
    fn add(&self, refusal: RefusalStatus) {
        let RefusalStatus { peer, reason, .. } = refusal.clone();
        match self.0.lock().add(refusal) {
            LogDecision::Refusal => tracing::warn!(peer, "{reason}"),
            LogDecision::TooMany => tracing::warn!(
                "{MAX_LOG_LINES} different connections were refused within {} s; for a while, \
                 further refusals appear only in the status, and not in the log",
                REFUSAL_LOG_WINDOW_MILLIS / 1000
            ),
            LogDecision::Nothing => {}
        }
    }
}

impl RecentRefusals {
    fn add(&mut self, refusal: RefusalStatus) -> LogDecision {
        let at = crate::clock::millis_at(refusal.at).0;
        let repeated = self.refusals.iter().position(|(known, _)| is_same(known, &refusal));
        // Remove the earlier entry. The refusal is added again below, since the newest must come
        // last.
        let repeated = repeated.and_then(|index| self.refusals.remove(index));
        let (line, logged) = match repeated {
            Some((_, logged)) if at.saturating_sub(logged) < REFUSAL_LOG_WINDOW_MILLIS => {
                (LogDecision::Nothing, logged)
            }
            _ => (self.line(at), at),
        };
        self.refusals.push_back((refusal, logged));
        if self.refusals.len() > MAX_REFUSALS {
            self.refusals.pop_front();
        }
        line
    }

    /// Decides if a new refusal gets a line in the log.
    fn line(&mut self, at: u64) -> LogDecision {
        self.lines.retain(|logged| at.saturating_sub(*logged) < REFUSAL_LOG_WINDOW_MILLIS);
        if self.lines.len() > MAX_LOG_LINES {
            return LogDecision::Nothing;
        }
        self.lines.push_back(at);
        if self.lines.len() > MAX_LOG_LINES { LogDecision::TooMany } else { LogDecision::Refusal }
    }
}

/// True if two refusals differ only in digits: ports, times and ages change with every attempt.
fn is_same(one: &RefusalStatus, other: &RefusalStatus) -> bool {
    let gist = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    gist(&one.peer) == gist(&other.peer) && gist(&one.reason) == gist(&other.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(at: u64, reason: &str) -> RefusalStatus {
        let peer = format!("10.0.0.1:{at}");
        RefusalStatus {
            at: crate::clock::moment(tombolo_core::Millis(at)),
            peer,
            reason: reason.to_owned(),
        }
    }

    #[test]
    fn a_repeated_refusal_is_logged_again_after_a_while() {
        let mut recent = RecentRefusals::default();
        assert_eq!(recent.add(refusal(1_000, "other secret")), LogDecision::Refusal);
        assert_eq!(recent.add(refusal(2_000, "other secret")), LogDecision::Nothing);
        assert_eq!(recent.add(refusal(2_000, "other cluster")), LogDecision::Refusal);
        assert_eq!(
            recent.add(refusal(1_000 + REFUSAL_LOG_WINDOW_MILLIS, "other secret")),
            LogDecision::Refusal
        );
        assert_eq!(recent.refusals.len(), 2);
    }

    #[test]
    fn made_up_names_do_not_fill_the_log() {
        let mut recent = RecentRefusals::default();
        // The names differ in their letters, because `is_same` ignores digits.
        let name = |n: usize| "x".repeat(n);
        let lines: Vec<LogDecision> =
            (0..300).map(|n| recent.add(refusal(1_000, &name(n)))).collect();
        assert!(lines[..MAX_LOG_LINES].iter().all(|line| *line == LogDecision::Refusal));
        assert_eq!(lines[MAX_LOG_LINES], LogDecision::TooMany);
        assert!(lines[MAX_LOG_LINES + 1..].iter().all(|line| *line == LogDecision::Nothing));
        assert_eq!(recent.refusals.len(), MAX_REFUSALS);
        assert_eq!(
            recent.add(refusal(1_000 + REFUSAL_LOG_WINDOW_MILLIS, "later")),
            LogDecision::Refusal
        );
    }
}
