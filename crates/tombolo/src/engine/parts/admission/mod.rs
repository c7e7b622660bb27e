//! Admission of links: this node's credentials, the peers that may link, and the refusals.

mod gate;
mod refusals;

use crate::clock::{after_epoch, moment, now};
use crate::engine::parts::driver::Driver;
use crate::engine::parts::links::Links;
use crate::mesh::handshake::Local;
use crate::model::error::StopReason;
use gate::Gate;
use parking_lot::Mutex;
use refusals::Refusals;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Instant;
use tombolo_core::Member;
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
    pub(in crate::engine) fn new(local: Local) -> (Admission, UnboundedReceiver<String>) {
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
    pub(in crate::engine) fn dial(&self, address: String) {
        // Sending fails only after the end of the node.
        _ = self.dials.send(address);
    }

    /// Decides whether a process may link. Returns the members to tell it, or the refusal.
    pub(in crate::engine) fn admit(
        &self,
        driver: &Driver,
        links: &Links,
        hello: &Hello,
    ) -> Result<Vec<Member>, Refusal> {
        let id = &hello.id;
        let taken = |started, address: &str, heard_millis_ago| Refusal::NameTaken {
            name: id.name.clone(),
            started,
            address: address.to_owned(),
            heard_millis_ago,
        };
        if id.name == self.local.id.name && *id != self.local.id {
            return Err(taken(self.local.id.started, &self.local.address, 0));
        }
        self.gate.admit(&id.name)?;
        let node = driver.lock();
        if let Some(newer) = node.members().successor(id) {
            return Err(Refusal::Superseded { name: id.name.clone(), by: newer.started });
        }
        if let Some(known) = node.members().named(&id.name) {
            // Only a live link proves that the name is taken. A killed process may still count as
            // up when its successor arrives.
            if let Some(link) = links.mesh().named(&id.name).filter(|link| link.peer != *id) {
                let silent = link.silent_millis();
                return Err(taken(link.peer.started, &known.member.address, silent));
            }
            if known.member.id.supersedes(id) {
                return Err(Refusal::Superseded {
                    name: id.name.clone(),
                    by: known.member.id.started,
                });
            }
        }
        drop(node);
        Ok(driver.members_for(hello.lane))
    }

    /// Refuses new links of a peer for a while, and names it in the status and the log.
    pub(in crate::engine) fn bar(&self, peer: &str, why: &str) {
        self.gate.bar(peer);
        self.refused(peer, &format!("blocked for a minute: {why}"));
    }

    /// Keeps a refusal for the status, and logs it.
    pub(in crate::engine) fn refused(&self, peer: &str, reason: &str) {
        let at = moment(now());
        self.refusals.add(RefusalStatus { at, peer: peer.to_owned(), reason: reason.to_owned() });
    }

    /// Returns the newest refusals, the latest last.
    pub(crate) fn refusals(&self) -> Vec<RefusalStatus> {
        self.refusals.all()
    }

    /// Notes a refusal by a peer. Returns the reason to stop if the node's name stays taken for too
    /// long, or if a newer process of its name is known.
    pub(in crate::engine) fn refused_by_peer(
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
                let was_linked = driver.lock().members().me().member.links_version > 0;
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
    pub(in crate::engine) fn forget_name_refusals(&self, ago: Duration) -> bool {
        self.name_refused.lock().take_if(|(_, last)| last.elapsed() >= ago).is_some()
    }
}
