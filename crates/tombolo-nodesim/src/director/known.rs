//! The conditions under which a broken promise counts as a known failure. They are as narrow as
//! replies allow, because a wide one would hide new faults.

use super::Director;
use super::health::listing;
use crate::client::{self, field, text};
use crate::cluster::Node;
use crate::verdict::{Known, Promise};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_world::network;

impl Director {
    /// Returns the known fault that has left the cluster as it is, if there is one. `answer` is the
    /// description of the broken promise.
    pub(super) async fn cause_of(&self, promise: Promise, answer: &str) -> Option<Known> {
        if self.has_dared && answer.contains("which is no majority") {
            return Some(Known::VotersLost);
        }
        // For each name, the levels that its table has on any node: strict or not.
        let mut levels: BTreeMap<String, BTreeSet<bool>> = BTreeMap::new();
        let mut is_log_refused = false;
        for node in self.cluster.members().into_iter().filter(|node| node.runs()) {
            for (name, (declaration, _)) in listing(self.cluster, node).await.unwrap_or_default() {
                levels.entry(name).or_default().insert(declaration.contains("strict"));
            }
            let Ok(status) = client::ask(self.cluster, node, "TOMBOLO STATUS").await else {
                continue;
            };
            let alarms = field(field(&status, "strict"), "alarms").elements();
            is_log_refused |= alarms.iter().any(|it| text(it).contains("is strict in the log"));
        }
        levels.retain(|_, levels| levels.len() > 1);
        let names_one = levels
            .keys()
            .chain(self.tables.contested())
            .any(|name| answer.contains(&format!("{name} is ")));
        match promise {
            Promise::Serves if is_log_refused && self.tables.has_refused_create() => {
                Some(Known::RefusedCreate)
            }
            Promise::Serves | Promise::Voters if is_log_refused => Some(Known::CreateInSplit),
            Promise::Convergence if names_one => Some(Known::CreateInSplit),
            _ => None,
        }
    }

    /// Returns the known fault that explains why the master of a Sentinel answers `answer`.
    pub(super) async fn cause_at_master(
        &self,
        sentinel: &Node,
        master: &'static Node,
        answer: &str,
    ) -> Option<Known> {
        let is_cut =
            |other: &&Node| network::between(master.machine.ip, other.machine.ip).is_some();
        let is_hurt = self.cluster.members().iter().any(is_cut)
            || self.faults.iter().any(|fault| fault.harms(master));
        match answer.starts_with("TRYAGAIN") && is_hurt && !is_cut(&sentinel) {
            true => Some(Known::SentinelWithoutLeader),
            false => client::held_by_disk(self.cluster, master).await,
        }
    }
}
