//! The peers that are kept out, and the order of links that come up at once.

use parking_lot::{Mutex, MutexGuard};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tombolo_core::Incarnation;
use tombolo_wire::hello::Refusal;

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
pub(in crate::engine) struct Linking<'a>(MutexGuard<'a, BTreeMap<Incarnation, Stage>>);

/// Exclusive right to dial a process. Without it, two addresses of one process would be dialled at
/// the same time, and their links would replace each other.
pub(in crate::engine) struct Turn<'a> {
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
    pub(in crate::engine) fn admit(&self, name: &str) -> Result<(), Refusal> {
        if self.is_cut(name) {
            return Err(Refusal::Cut);
        }
        if self.barred.lock().get(name).is_some_and(|since| since.elapsed() < KEPT_OUT) {
            return Err(Refusal::Barred);
        }
        Ok(())
    }

    /// Bans the peer called `name`, starting now.
    pub(super) fn bar(&self, name: &str) {
        let mut names = self.barred.lock();
        names.retain(|_, since| since.elapsed() < KEPT_OUT);
        if names.len() < NAMES {
            names.insert(name.to_owned(), Instant::now());
        }
    }

    /// Keeps out the peer called `name` until [`Gate::heal`]. No link to it is added after this.
    pub(in crate::engine) fn cut(&self, name: &str) {
        let _linking = self.linking();
        self.cuts.lock().insert(name.to_owned());
    }

    pub(in crate::engine) fn is_cut(&self, name: &str) -> bool {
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
    pub(in crate::engine) fn try_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.handshakes.try_acquire().ok()
    }

    /// Waits for the permit to begin a handshake.
    pub(in crate::engine) async fn permit(&self) -> SemaphorePermit<'_> {
        self.handshakes.acquire().await.expect("the semaphore is never closed")
    }

    /// Waits until no other thread adds or removes a link. Take it before the node's lock.
    pub(in crate::engine) fn linking(&self) -> Linking<'_> {
        Linking(self.dialling.lock())
    }

    /// Returns the turn to dial `peer`, unless another task has it.
    pub(in crate::engine) fn turn(&self, peer: Incarnation) -> Option<Turn<'_>> {
        let mut dialling = self.dialling.lock();
        let Entry::Vacant(free) = dialling.entry(peer) else { return None };
        free.insert(Stage::Asked);
        Some(Turn { gate: self, peer })
    }
}

impl Linking<'_> {
    /// Returns true if this node has dialled `peer`, and has confirmed that link.
    pub(in crate::engine) fn has_confirmed(&self, peer: Incarnation) -> bool {
        self.0.get(&peer) == Some(&Stage::Confirmed)
    }
}

impl Turn<'_> {
    /// Confirms the link, whose other lanes are connected. If the peer has linked meanwhile, that
    /// link stays: writers may wait for its acknowledgements.
    pub(in crate::engine) fn confirm(
        &self,
        is_linked: impl FnOnce() -> bool,
    ) -> Result<(), Refusal> {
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
