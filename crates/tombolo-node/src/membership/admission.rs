//! Admission of links: this node's credentials, the peers that may link, and the refusals.

use crate::clock::{after_epoch, moment, now};
use crate::driver::Driver;
use crate::error::StopReason;
use crate::links::Links;
use crate::transport::handshake::Local;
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

/// The state that links pass before they are up.
pub(crate) struct Admission {
    local: Local,
    gate: Gate,
    /// Links that were refused.
    refusals: Refusals,
    /// Times of the first and the last refusal of this node's name by a peer.
    name_refused: Mutex<Option<(Instant, Instant)>>,
    dials: UnboundedSender<String>,
}

impl Admission {
    /// Returns the part, and the addresses that it will be asked to dial.
    pub(crate) fn new(local: Local) -> (Admission, UnboundedReceiver<String>) {
        assert!(!local.clusters.is_empty(), "a node accepts at least one cluster name");
        let (dials, addresses) = unbounded_channel();
        let admission = Admission {
            local,
            gate: Gate::default(),
            refusals: Refusals::default(),
            name_refused: Mutex::new(None),
            dials,
        };
        (admission, addresses)
    }

    /// Returns this node's side of a handshake.
    pub(crate) fn local(&self) -> &Local {
        &self.local
    }

    pub(crate) fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Asks for one attempt to link with an address.
    pub(crate) fn dial(&self, address: String) {
        // Sending fails only after the end of the node.
        _ = self.dials.send(address);
    }

    /// Decides whether a process may link. Returns the members to tell it, or the refusal.
    pub(crate) fn admit(
        &self,
        driver: &Driver,
        links: &Links,
        hello: &Hello,
    ) -> Result<Vec<NodeInfo>, Refusal> {
        let id = &hello.id;
        let taken = |started, address: &str, heard_millis_ago| Refusal::NameTaken {
            name: id.name.clone(),
            started,
            address: address.to_owned(),
            last_seen_millis_ago: heard_millis_ago,
        };
        if id.name == self.local.id.name && *id != self.local.id {
            return Err(taken(self.local.id.started, &self.local.address, 0));
        }
        self.gate.admit(&id.name)?;
        let node = driver.lock();
        if let Some(newer) = node.nodes().successor(id) {
            return Err(Refusal::Superseded { name: id.name.clone(), by: newer.started });
        }
        if let Some(known) = node.nodes().named(&id.name) {
            // Only a live link proves that the name is taken. A killed process may still count as
            // up when its successor arrives.
            if let Some(link) = links.mesh().named(&id.name).filter(|link| link.peer != *id) {
                let silent = link.silent_millis();
                return Err(taken(link.peer.started, &known.node.address, silent));
            }
            if known.node.id.supersedes(id) {
                return Err(Refusal::Superseded {
                    name: id.name.clone(),
                    by: known.node.id.started,
                });
            }
        }
        drop(node);
        Ok(driver.members_for(hello.connection))
    }

    /// Refuses new links of a peer for a while, and names it in the status and the log.
    pub(crate) fn bar(&self, peer: &str, why: &str) {
        self.gate.bar(peer);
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

    /// Notes a refusal by a peer. Returns the reason to stop if the node's name stays taken for too
    /// long, or if a newer process of its name is known.
    pub(crate) fn refused_by_peer(
        &self,
        driver: &Driver,
        links: &Links,
        refusal: &Refusal,
    ) -> Option<StopReason> {
        match refusal {
            Refusal::NameTaken { .. } => {
                let mut since = self.name_refused.lock();
                let (first, last) = since.get_or_insert_with(|| (Instant::now(), Instant::now()));
                *last = Instant::now();
                // The process that has the name may be dead, with links that its peers have not
                // given up yet.
                let is_over = first.elapsed() >= links.timeouts().name_taken_timeout();
                is_over.then(|| StopReason::NameTaken(refusal.to_string()))
            }
            Refusal::Superseded { by, .. } => {
                // The version counts the changes of this node's links. A node without any has just
                // started. So the process that seems newer is an earlier one, and its clock was
                // ahead.
                let was_linked = driver.lock().nodes().me().node.links_version > 0;
                // A start time in the future cannot be that of a real successor: it is left from an
                // earlier process whose clock was ahead.
                let is_in_future = *by / 1_000 > now().0 + self.local.max_drift;
                Some(match by.checked_add(1) {
                    // The process can start again as a later one, unless that start time would
                    // overflow.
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
    /// true if there were any.
    pub(crate) fn forget_name_refusals(&self, ago: Duration) -> bool {
        self.name_refused.lock().take_if(|(_, last)| last.elapsed() >= ago).is_some()
    }
}

// MERGED: The peers that are kept out, and the order of links that come up at once.

/// Duration of a ban. Without a ban, the peer would link again at once, and each attempt would add
/// lines to the log.
const KEPT_OUT: Duration = Duration::from_secs(60);

/// Maximum number of banned names that are remembered.
const NAMES: usize = 1_000;

/// Number of links that a node dials at a time, not counting addresses that accept no connection.
///
/// If many nodes start at once and each dials all others, the handshakes delay each other until
/// they time out, and most pairs of nodes dial each other.
const HANDSHAKES: usize = 4;

/// The state that decides whether a link may come up.
pub(crate) struct Gate {
    /// Admits the handshakes that this node begins.
    handshakes: Semaphore,
    /// Processes that this node is dialling, each with the stage of its unfinished link.
    dialling: Mutex<BTreeMap<Incarnation, Stage>>,
    /// Names of the members that a drill cuts off from this node.
    cuts: Mutex<BTreeSet<String>>,
    /// Names of the peers that violated the protocol, each with the time at which its ban began.
    barred: Mutex<BTreeMap<String, Instant>>,
}

/// State of a link that this node dialled and that is not up yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Either side may still refuse the link.
    Asked,
    /// This node has agreed. The peer may have the link up already.
    Confirmed,
}

/// Exclusive right to add and remove links.
pub(crate) struct Linking<'a>(MutexGuard<'a, BTreeMap<Incarnation, Stage>>);

/// Exclusive right to dial a process. Without it, two addresses of one process would be dialled at
/// the same time, and their links would replace each other.
pub(crate) struct Turn<'a> {
    gate: &'a Gate,
    peer: Incarnation,
}

impl Default for Gate {
    fn default() -> Gate {
        Gate {
            handshakes: Semaphore::new(HANDSHAKES),
            dialling: Mutex::default(),
            cuts: Mutex::default(),
            barred: Mutex::default(),
        }
    }
}

impl Gate {
    /// Refuses a peer that is cut off or banned.
    pub(crate) fn admit(&self, name: &str) -> Result<(), Refusal> {
        if self.is_cut(name) {
            return Err(Refusal::Cut);
        }
        if self.barred.lock().get(name).is_some_and(|since| since.elapsed() < KEPT_OUT) {
            return Err(Refusal::Barred);
        }
        Ok(())
    }

    /// Bans the peer called `name`, starting now.
    fn bar(&self, name: &str) {
        let mut names = self.barred.lock();
        names.retain(|_, since| since.elapsed() < KEPT_OUT);
        if names.len() < NAMES {
            names.insert(name.to_owned(), Instant::now());
        }
    }

    /// Keeps out the peer called `name` until [`Gate::heal`]. No link to it is added after this.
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

    /// Returns the permit to begin a handshake, if few enough are under way.
    pub(crate) fn try_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.handshakes.try_acquire().ok()
    }

    /// Waits for the permit to begin a handshake.
    pub(crate) async fn permit(&self) -> SemaphorePermit<'_> {
        self.handshakes.acquire().await.expect("the semaphore is never closed")
    }

    /// Waits until no other thread adds or removes a link. Take it before the node's lock.
    pub(crate) fn linking(&self) -> Linking<'_> {
        Linking(self.dialling.lock())
    }

    /// Returns the turn to dial `peer`, unless another task has it.
    pub(crate) fn turn(&self, peer: Incarnation) -> Option<Turn<'_>> {
        let mut dialling = self.dialling.lock();
        let Entry::Vacant(free) = dialling.entry(peer) else { return None };
        free.insert(Stage::Asked);
        Some(Turn { gate: self, peer })
    }
}

impl Linking<'_> {
    /// Returns true if this node has dialled `peer`, and has confirmed that link.
    pub(crate) fn has_confirmed(&self, peer: Incarnation) -> bool {
        self.0.get(&peer) == Some(&Stage::Confirmed)
    }
}

impl Turn<'_> {
    /// Confirms the link, whose other lanes are connected. If the peer has linked meanwhile, that
    /// link stays: writers may wait for its acknowledgements.
    pub(crate) fn confirm(&self, is_linked: impl FnOnce() -> bool) -> Result<(), Refusal> {
        // No link may come up between the check and the confirmation.
        let mut linking = self.gate.linking();
        if is_linked() {
            return Err(Refusal::AlreadyLinked);
        }
        let before = linking.0.insert(self.peer, Stage::Confirmed);
        assert_eq!(before, Some(Stage::Asked), "a link is confirmed once, during its turn");
        Ok(())
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.gate.dialling.lock().remove(&self.peer);
    }
}

// MERGED: Links that were refused, for the status and the log.

/// Milliseconds after which a repeated refusal is logged again.
const LOG_AGAIN: u64 = 30_000;

/// Maximum number of refusals logged within [`LOG_AGAIN`]. A stranger can give another name with
/// every connection, and must not fill the disk with the log.
const LOGGED: usize = 20;

/// Number of refusals that are kept for the status.
const KEPT: usize = 32;

/// The newest refusals.
#[derive(Default)]
struct Refusals(Mutex<Newest>);

#[derive(Default)]
struct Newest {
    /// Each refusal with the time at which it was logged.
    refusals: VecDeque<(RefusalStatus, u64)>,
    /// The times of the last [`LOGGED`] log lines.
    lines: VecDeque<u64>,
}

/// Decision about the log line of a refusal.
#[derive(PartialEq, Eq, Debug)]
enum Line {
    Refusal,
    /// Log that there are too many refusals, and then stop logging them for a while.
    Many,
    Nothing,
}

impl Refusals {
    /// Returns the newest refusals, the latest last.
    fn all(&self) -> Vec<RefusalStatus> {
        self.0.lock().refusals.iter().map(|(refusal, _)| refusal.clone()).collect()
    }

    /// Keeps a refusal for the status, and logs it unless it repeats a recent one, or there are too
    /// many.
    fn add(&self, refusal: RefusalStatus) {
        let RefusalStatus { peer, reason, .. } = refusal.clone();
        match self.0.lock().add(refusal) {
            Line::Refusal => tracing::warn!(peer, "{reason}"),
            Line::Many => tracing::warn!(
                "{LOGGED} different connections were refused within {} s; for a while, further \
                 refusals appear only in the status, and not in the log",
                LOG_AGAIN / 1000
            ),
            Line::Nothing => {}
        }
    }
}

impl Newest {
    fn add(&mut self, refusal: RefusalStatus) -> Line {
        let at = crate::clock::millis_at(refusal.at).0;
        let repeated = self.refusals.iter().position(|(known, _)| is_same(known, &refusal));
        // Remove the earlier entry. The refusal is added again below, since the newest must come
        // last.
        let repeated = repeated.and_then(|index| self.refusals.remove(index));
        let (line, logged) = match repeated {
            Some((_, logged)) if at.saturating_sub(logged) < LOG_AGAIN => (Line::Nothing, logged),
            _ => (self.line(at), at),
        };
        self.refusals.push_back((refusal, logged));
        if self.refusals.len() > KEPT {
            self.refusals.pop_front();
        }
        line
    }

    /// Decides if a new refusal gets a line in the log.
    fn line(&mut self, at: u64) -> Line {
        self.lines.retain(|logged| at.saturating_sub(*logged) < LOG_AGAIN);
        if self.lines.len() > LOGGED {
            return Line::Nothing;
        }
        self.lines.push_back(at);
        if self.lines.len() > LOGGED { Line::Many } else { Line::Refusal }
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
        let mut newest = Newest::default();
        assert_eq!(newest.add(refusal(1_000, "other secret")), Line::Refusal);
        assert_eq!(newest.add(refusal(2_000, "other secret")), Line::Nothing);
        assert_eq!(newest.add(refusal(2_000, "other cluster")), Line::Refusal);
        assert_eq!(newest.add(refusal(1_000 + LOG_AGAIN, "other secret")), Line::Refusal);
        assert_eq!(newest.refusals.len(), 2);
    }

    #[test]
    fn made_up_names_do_not_fill_the_log() {
        let mut newest = Newest::default();
        // Words, because digits do not make a difference.
        let name = |n: usize| "x".repeat(n);
        let lines: Vec<Line> = (0..300).map(|n| newest.add(refusal(1_000, &name(n)))).collect();
        assert!(lines[..LOGGED].iter().all(|line| *line == Line::Refusal));
        assert_eq!(lines[LOGGED], Line::Many);
        assert!(lines[LOGGED + 1..].iter().all(|line| *line == Line::Nothing));
        assert_eq!(newest.refusals.len(), KEPT);
        assert_eq!(newest.add(refusal(1_000 + LOG_AGAIN, "later")), Line::Refusal);
    }
}
