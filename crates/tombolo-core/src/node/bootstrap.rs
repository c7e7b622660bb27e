//! Dialling other nodes, and joining their cluster or *bootstrapping*, which means starting a new
//! cluster (rule "Joining a cluster").
//!
//! A process starts with empty tables, or with the content of its snapshots. Until it has *joined*,
//! its tables are closed, it cannot lead, and no other new process syncs from it. It joins by
//! syncing every table with a peer that has joined. If there is no such peer, the new nodes that
//! are linked bootstrap a cluster together.
//!
//! Suppose that node C restarts while it cannot reach A and B. If C bootstrapped a second cluster,
//! it would serve empty tables and grant locks twice. So a node bootstraps only if no cluster can
//! be running behind any known address: each address leads to a linked node that has not joined
//! either, or has had no process for long enough. A process that accepts connections without
//! linking blocks the bootstrap for as long as that lasts.
//!
//! # Restarting a site
//!
//! This caution would keep a site down for as long as a network partition lasts. Suppose that the
//! nodes `eu1` and `eu2` lose their power, and return while the site `us` is still unreachable. The
//! setting `expect`, the number of nodes that a bootstrap needs, includes the nodes of `us`. And a
//! proxy in front of `us` may accept connections. So neither node may bootstrap. Yet a zonal table
//! must accept writes whatever the other sites do.
//!
//! `eu1` does not need to bootstrap a cluster, because its snapshots prove that it already has one.
//! So a node with a site and the snapshot of a zonal table *restarts its site*: it counts as joined
//! once it has reached no joined node for the bootstrap timeout. It is then in the state of a node
//! that has run through the partition, without the writes after its snapshots. Its tables open
//! after a sync with each linked peer, so the newest snapshot of the site takes effect. If `eu2`
//! has lost its disk, it joins `eu1` as it would join any cluster.
//!
//! Invariant: a node without the snapshot of a zonal table never restarts a site.
//!
//! A node that refuses the link prevents the restart. A refusal shows that the network works, and
//! that a secret, a certificate or a clock is wrong.
//!
//! # Dialling
//!
//! [`Dials`] decides which addresses to dial and when, and remembers what each dial found.
//!
//! Addresses come from discovery, and from the nodes that advertise them in gossip. An address that
//! is not linked is dialled again with exponential backoff, by default from 100 ms up to 3 s.
//!
//! The *owner* of an address is the node that advertises the address, or that a dial has found
//! there. A node is *forgotten* after it has been down for long, or by an operator. An address that
//! only a forgotten node has is *abandoned*.
//!
//! The results also decide whether a new node may bootstrap a cluster. For example, a closed port
//! shows that no node runs there, and stops being an obstacle after 3 s. An address that does not
//! respond at all may hide a running cluster, and is an obstacle for the entire bootstrap timeout.
//!
//! Invariant: each address has at most one dial in flight.

use super::event::{DialResult, Effects, UnreadyReason};
use super::links::Links;
use super::settings::{BootstrapRule, Settings};
use crate::id::{Incarnation, NodeId, TableId};
use crate::membership::NodeInfo;
use crate::message::{JoinState, Message};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// This node's progress in joining or bootstrapping a cluster.
///
/// Invariant: `started` and `joined` never become false again.
#[derive(Debug)]
pub(super) struct JoinProgress {
    searching_since: Millis,
    /// True once every known address was tried, or the startup timeout has passed. Initial syncs
    /// wait for this.
    started: bool,
    /// True once the node has every table of its cluster, or has started a new cluster.
    joined: bool,
    /// True if peers refuse this process because its name is in use. The process must then accept
    /// no writes, because they would be lost when it stops.
    name_taken: bool,
    /// The table whose unfinished initial sync kept the node from joining at the last check. The
    /// next check begins there.
    lacking: TableId,
    /// The join state that was last sent to each linked peer.
    last_sent: BTreeMap<Incarnation, JoinState>,
    /// The nodes that an operator has removed from the cluster before this node joined. Each lowers
    /// by one the number of nodes that must be linked to start a new cluster
    /// (`BootstrapRule::expect`). Nodes that were removed after a timeout are not listed, because
    /// they may be running behind a partition.
    not_expected: BTreeSet<String>,
    /// True if a zonal table was restored from a snapshot.
    has_zonal_snapshot: bool,
    /// The last time that this node, while it had not joined, was linked with a joined peer.
    cluster_reached: Option<Millis>,
}

impl JoinProgress {
    pub(super) fn new(now: Millis) -> JoinProgress {
        JoinProgress {
            searching_since: now,
            started: false,
            joined: false,
            name_taken: false,
            lacking: TableId(0),
            last_sent: BTreeMap::new(),
            not_expected: BTreeSet::new(),
            has_zonal_snapshot: false,
            cluster_reached: None,
        }
    }

    pub(super) fn begin_search(&mut self, now: Millis) {
        self.searching_since = now;
    }

    /// Milliseconds since the process began to look for its peers.
    pub(super) fn age(&self, now: Millis) -> u64 {
        now.since(self.searching_since)
    }

    pub(super) fn has_started(&self) -> bool {
        self.started
    }

    pub(super) fn has_joined(&self) -> bool {
        self.joined
    }

    pub(super) fn set_name_taken(&mut self, taken: bool) {
        self.name_taken = taken;
    }

    pub(super) fn state(&self, links: &Links) -> JoinState {
        match self.joined {
            true => JoinState::Joined,
            false if links.any_joined() => JoinState::Joining,
            false => JoinState::Searching,
        }
    }

    /// Allows initial syncs once all known addresses were tried, or the startup timeout has passed.
    /// The wait lets several peers link, so that each can send a part of the keys. Returns true
    /// only for the call that ends the wait.
    pub(super) fn start(&mut self, now: Millis, settings: &Settings, dials: &Dials) -> bool {
        let waited = self.age(now) >= settings.startup_timeout;
        let starts = !self.started && !self.name_taken && (waited || dials.all_tried());
        self.started |= starts;
        starts
    }

    /// Returns true if the node has not joined a cluster yet, and is allowed to join: no peer
    /// refuses it because its name is in use.
    pub(super) fn is_pending(&self) -> bool {
        !self.joined && !self.name_taken
    }

    /// Lowers by one the number of nodes that must be linked to start a new cluster, for as long as
    /// the node `name` is not linked.
    pub(super) fn stop_expecting(&mut self, name: &str) {
        if self.is_pending() {
            self.not_expected.insert(name.into());
        }
    }

    pub(super) fn complete(&mut self) {
        assert!(self.is_pending(), "a process joins once, and under a name of its own");
        self.joined = true;
    }

    /// The table that last kept the node from joining. The next search for an unsynced table
    /// resumes there. Tables are synced in the order of their ids, so a search from the start after
    /// every event would take quadratic time.
    pub(super) fn lacking(&self) -> TableId {
        self.lacking
    }

    pub(super) fn wait_for(&mut self, table: TableId) {
        self.lacking = table;
    }

    /// Sends this node's [`JoinState`] to the peers that do not know its current value. The peers
    /// need it, because only a node that has joined may be the source of an initial sync, or
    /// resolve conflicts.
    pub(super) fn announce(&mut self, links: &Links, effects: &mut Effects) {
        let state = self.state(links);
        for to in links.peers() {
            if self.last_sent.insert(to, state) != Some(state) {
                effects.send(to, Message::Join(state));
            }
        }
    }

    /// Forgets what was sent to `peer`, because its link is gone or new.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.last_sent.remove(&peer);
    }

    /// Records that a zonal table was restored from a snapshot.
    pub(super) fn on_zonal_snapshot(&mut self) {
        self.has_zonal_snapshot = true;
    }

    /// Records that a linked peer has joined, so the cluster is reachable. If that link breaks
    /// during the initial sync, the node waits for the entire bootstrap timeout again before it
    /// gives up on the cluster, and serves its site from its snapshots.
    pub(super) fn on_cluster_reached(&mut self, now: Millis) {
        self.cluster_reached = Some(now);
    }

    /// Returns how long this node must be cut off from its cluster before it may *restart its
    /// site*: open its tables with only the data of its snapshots. `None` if the node may not do
    /// that, for example because it has no snapshot of a zonal table.
    pub(super) fn site_restart_timeout(&self, settings: &Settings, dials: &Dials) -> Option<u64> {
        let may_restart_site = self.has_zonal_snapshot && !settings.site.is_empty();
        settings
            .bootstrap
            .after
            .filter(|_| may_restart_site && self.is_pending() && !dials.is_refused())
    }

    /// Returns true if the node may now restart its site: count as joined, with only the data of
    /// its snapshots, because its cluster is unreachable. Discovery need not have replied, because
    /// the discovery server may be in another site.
    pub(super) fn may_restart_site(
        &self,
        now: Millis,
        settings: &Settings,
        links: &Links,
        dials: &Dials,
    ) -> bool {
        let Some(timeout) = self.site_restart_timeout(settings, dials) else { return false };
        let cut_off_since = self.cluster_reached.unwrap_or(self.searching_since);
        self.started
            && now.since(cut_off_since) >= timeout
            && dials.are_unreachable(timeout, now)
            // A peer that is joining has reached the cluster, and will bring this node the tables.
            && links.iter().all(|(_, link)| link.join == Some(JoinState::Searching))
    }

    /// Lists the reasons why this node must not start a new cluster yet. This is for a node that is
    /// not linked with any running cluster.
    pub(super) fn obstacles(
        &self,
        now: Millis,
        settings: &Settings,
        links: &Links,
        dials: &Dials,
    ) -> Vec<UnreadyReason> {
        let rule = &settings.bootstrap;
        let mut missing = Vec::new();
        if self.name_taken {
            missing.push(UnreadyReason::NameTaken);
        }
        let here = links.len() + 1;
        let is_gone = |name: &&String| links.iter().all(|(_, link)| link.peer.name != **name);
        let gone = self.not_expected.iter().filter(is_gone).count();
        match rule.expect.filter(|_| !rule.at_once).map(|all| all.saturating_sub(gone)) {
            Some(expected) if here < expected => {
                missing.push(UnreadyReason::Expected { here, expected });
                missing.extend(dials.missing());
            }
            // All expected nodes are linked, so the other addresses do not matter.
            Some(_) => {}
            None => {
                let waited = self.age(now) >= settings.startup_timeout;
                let has_discovered = dials.is_complete() || rule.at_once && waited;
                if !has_discovered {
                    missing.push(UnreadyReason::Discovery);
                }
                missing.extend(dials.obstacles(rule, now));
            }
        }
        // A peer that has joined, or soon will, can give this node the tables. A second cluster
        // would have to merge with the first.
        let unresolved = links.iter().filter(|(_, link)| link.join != Some(JoinState::Searching));
        missing.extend(unresolved.map(|(_, link)| UnreadyReason::Peer(link.peer.clone())));
        missing
    }
}

/// The maximum number of addresses that are still dialled although their nodes were forgotten
/// (removed from the membership list).
const MAX_FORGOTTEN_ADDRESSES: usize = 16;

/// Maximum number of concurrent dial attempts. Nodes may advertise addresses where nobody listens.
const MAX_CONCURRENT_DIALS: usize = 64;

/// The address of a node that was forgotten (removed from the membership list) is dialled less
/// often: the longest pause between two dials is multiplied by this factor.
const FORGOTTEN_BACKOFF_FACTOR: u64 = 20;

/// The addresses that this node wants to link to.
///
/// An address is retried for as long as discovery or any node knows the address, however long its
/// node has been gone. Even a forgotten node's address is retried, though less often: after a long
/// partition that node may be alive, and unknown to every other node.
#[derive(Debug)]
pub(super) struct Dials {
    me: NodeId,
    own: String,
    pause: (u64, u64),
    /// See [`Settings::reconnect`](crate::node::Settings::reconnect).
    reconnect: Option<u64>,
    addresses: BTreeMap<String, AddressState>,
    /// True once every discovery back-end has replied.
    complete: bool,
}

#[derive(Debug)]
struct AddressState {
    /// True if discovery lists the address.
    discovered: bool,
    /// The node that advertises this address, or that was found there.
    owner: Option<NodeId>,
    /// True if `owner` advertises this address, and has not left.
    advertised: bool,
    /// True if `owner` was removed from the membership list, because it was down for long or an
    /// operator said so.
    forgotten: bool,
    linked: bool,
    /// The fixed pause between dials that replaces the backoff, because the link to this address
    /// was lost.
    reconnect: Option<u64>,
    dialling: bool,
    /// The result of the last dial. `None` before the first one has ended.
    met: Option<DialResult>,
    /// The last time that a dial found another process at the address, or else the time at which
    /// the address became known.
    process_found_at: Millis,
    /// The last time that a dial found anything other than a closed port or this node itself, or
    /// else the time that the address became known.
    other_found_at: Millis,
    /// The last time that a dial ended in [`DialResult::Refusal`].
    refused_at: Option<Millis>,
    pause: u64,
    next: Millis,
}

impl AddressState {
    fn new(pause: u64, now: Millis) -> AddressState {
        AddressState {
            discovered: false,
            owner: None,
            advertised: false,
            forgotten: false,
            linked: false,
            reconnect: None,
            dialling: false,
            met: None,
            process_found_at: now,
            other_found_at: now,
            refused_at: None,
            pause,
            next: now,
        }
    }

    fn is_wanted(&self) -> bool {
        self.discovered || self.advertised
    }

    /// True if the node at this address was removed from the membership list, and discovery does
    /// not list the address either.
    fn is_abandoned(&self) -> bool {
        self.forgotten && !self.discovered
    }

    /// Returns true if a link to `peer` makes a dial of this address unnecessary. That is the case
    /// if the process known at the address is `peer`, or an earlier process of the same name. If it
    /// is a later process, the address still has to be dialled.
    fn leads_to(&self, peer: &NodeId) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.name == peer.name && !owner.supersedes(peer))
    }

    /// Returns true if a cluster may be running behind the address, so that this node must not
    /// bootstrap another.
    fn blocks_bootstrap(&self, me: &NodeId, rule: &BootstrapRule, now: Millis) -> bool {
        let long = rule.after.is_some_and(|after| now.since(self.process_found_at) >= after);
        let closed = rule.after.is_some() && now.since(self.other_found_at) >= rule.after_closed;
        match &self.met {
            // Operators forget nodes that will not come back. Their addresses must not delay a
            // bootstrap.
            _ if self.is_abandoned() => false,
            None => true,
            Some(_) if rule.at_once => false,
            Some(DialResult::NoResponse) => !long,
            Some(DialResult::Closed) => !long && !closed,
            Some(DialResult::Node(peer)) if *peer == *me => !long && !closed,
            Some(
                DialResult::Process
                | DialResult::Refusal
                | DialResult::NotTombolo
                | DialResult::Node(_),
            ) => true,
        }
    }
}

impl Dials {
    pub(super) fn new(me: NodeId, own: String, pause: (u64, u64)) -> Dials {
        Dials { me, own, pause, reconnect: None, addresses: BTreeMap::new(), complete: false }
    }

    /// Sets the pause, in milliseconds, before an address is dialled again after its link was lost.
    /// With `None`, the usual exponential backoff applies.
    pub(super) fn reconnecting(self, reconnect: Option<u64>) -> Dials {
        Dials { reconnect, ..self }
    }

    /// Dials the lost peers now, instead of after the fixed pause of `Settings::reconnect`. Their
    /// addresses use the usual backoff until they are linked.
    pub(super) fn reconnect(&mut self, now: Millis) {
        for dial in self.addresses.values_mut().filter(|dial| dial.reconnect.is_some()) {
            dial.reconnect = None;
            dial.next = now;
        }
    }

    /// Replaces the addresses from discovery. `complete` is true once every back-end has replied.
    pub(super) fn discovered(&mut self, addresses: Vec<String>, complete: bool, now: Millis) {
        self.complete |= complete;
        for dial in self.addresses.values_mut() {
            dial.discovered = false;
        }
        for address in addresses.into_iter().filter(|address| *address != self.own) {
            let entry = self.addresses.entry(address);
            entry.or_insert_with(|| AddressState::new(self.pause.0, now)).discovered = true;
        }
        self.addresses.retain(|_, dial| dial.is_wanted());
    }

    /// Records the address that a node advertises.
    pub(super) fn add_node(&mut self, node: &NodeInfo, now: Millis) {
        if node.id.name == self.me.name || node.address == self.own || node.address.is_empty() {
            return;
        }
        // Every peer gossips about every node, so most calls bring nothing new.
        let is_current = |dial: &AddressState| {
            dial.owner.as_ref() == Some(&node.id) && dial.advertised && !dial.forgotten
        };
        if !node.left && self.addresses.get(&node.address).is_some_and(is_current) {
            return;
        }
        // If `node` is a restart of an earlier process, the address of that earlier process no
        // longer counts as advertised.
        for dial in self.addresses.values_mut() {
            if dial.owner.as_ref().is_some_and(|owner| node.id.supersedes(owner)) {
                dial.advertised = false;
            }
        }
        self.addresses.retain(|_, dial| dial.is_wanted() || dial.dialling);
        let entry = self.addresses.entry(node.address.clone());
        let dial = entry.or_insert_with(|| AddressState::new(self.pause.0, now));
        // Gossip about an older process of a node may arrive late. It must not replace the newer
        // process as the one that is known at the address.
        let newer = dial
            .owner
            .as_ref()
            .is_none_or(|owner| owner.name != node.id.name || node.id.started >= owner.started);
        if newer {
            dial.advertised = !node.left;
            dial.forgotten = false;
            // If the owner changes, the existing link belongs to the previous owner of the address.
            dial.linked &= dial.owner.as_ref() == Some(&node.id);
            dial.owner = Some(node.id.clone());
        }
    }

    /// Records that a node was removed from the membership list, so that its address is dialled
    /// less often.
    pub(super) fn forget(&mut self, gone: &NodeId) {
        let dials = self.addresses.values_mut();
        for dial in dials.filter(|dial| dial.owner.as_ref() == Some(gone)) {
            dial.forgotten = true;
        }
        // Processes come and go with new addresses, so the list needs a limit. Addresses from
        // discovery stay, because discovery reports them only when its list changes.
        let known = self.addresses.iter();
        let forgotten = known.filter(|(_, dial)| dial.is_abandoned());
        let started = |dial: &AddressState| dial.owner.as_ref().map_or(0, |owner| owner.started);
        if forgotten.clone().count() > MAX_FORGOTTEN_ADDRESSES
            && let Some((oldest, _)) = forgotten.min_by_key(|(_, dial)| started(dial))
        {
            let oldest = oldest.clone();
            self.addresses.remove(&oldest);
        }
    }

    pub(super) fn linked(&mut self, peer: &NodeId) {
        for dial in self.addresses.values_mut() {
            if dial.leads_to(peer) {
                dial.linked = true;
                dial.reconnect = None;
                dial.pause = self.pause.0;
                // An incoming link from the peer counts as a successful dial of its address.
                dial.met.get_or_insert_with(|| DialResult::Node(peer.clone()));
            }
        }
    }

    pub(super) fn unlinked(&mut self, peer: &NodeId, now: Millis) {
        for dial in self.addresses.values_mut().filter(|dial| dial.leads_to(peer)) {
            dial.linked = false;
            dial.reconnect = self.reconnect;
            dial.next = now.plus(dial.reconnect.unwrap_or(dial.pause));
            // A process was at this address until now. So restart the timeouts after which the
            // address counts as empty, and no longer keeps this node from starting a new cluster.
            dial.process_found_at = now;
            dial.other_found_at = now;
        }
    }

    /// Records the result of a dial. If a node has replied, the address counts as that node's from
    /// now on, even if the node is linked under another address, or is this node itself.
    pub(super) fn ended(&mut self, address: &str, met: DialResult, linked: bool, now: Millis) {
        let Some(dial) = self.addresses.get_mut(address) else {
            return;
        };
        // A forgotten node may be alive behind a long partition, so its address is still tried now
        // and then.
        let rarely = dial.is_abandoned();
        let longest = self.pause.1 * if rarely { FORGOTTEN_BACKOFF_FACTOR } else { 1 };
        dial.dialling = false;
        dial.next = now.plus(dial.reconnect.unwrap_or(dial.pause));
        // Exponential backoff: the doubled pause follows the next failure. A link resets the pause.
        dial.pause = (dial.pause * 2).min(longest);
        // An address that led to this node itself may be a DNS name that leads elsewhere next time.
        let back = matches!(&met, DialResult::Node(peer) if *peer == self.me);
        if !back && met != DialResult::Closed {
            dial.other_found_at = now;
            if met != DialResult::NoResponse {
                dial.process_found_at = now;
            }
        }
        if met == DialResult::Refusal {
            dial.refused_at = Some(now);
        }
        if let DialResult::Node(peer) = &met {
            dial.linked = linked;
            dial.owner = Some(peer.clone());
        }
        dial.met = Some(met);
    }

    /// The addresses to dial now. An address is not returned again before its attempt has ended.
    pub(super) fn due(&mut self, now: Millis) -> Vec<String> {
        let under_way = self.addresses.values().filter(|dial| dial.dialling).count();
        let is_due = |dial: &AddressState| {
            dial.is_wanted() && !dial.linked && !dial.dialling && dial.next <= now
        };
        let mut due: Vec<_> = self.addresses.iter_mut().filter(|(_, dial)| is_due(dial)).collect();
        // Dial discovered addresses first: those that nodes advertise may be bogus.
        due.sort_by_key(|(_, dial)| (!dial.discovered, dial.next));
        let now = due.into_iter().take(MAX_CONCURRENT_DIALS.saturating_sub(under_way));
        now.map(|(address, dial)| {
            dial.dialling = true;
            address.clone()
        })
        .collect()
    }

    /// True if every address that should be dialled is linked, or has failed so often that its
    /// backoff is at the maximum.
    pub(super) fn is_backed_off(&self) -> bool {
        let is_wanted = |dial: &&AddressState| dial.is_wanted() && !dial.linked;
        let is_slow = |dial: &AddressState| dial.reconnect.unwrap_or(dial.pause) >= self.pause.1;
        self.addresses.values().filter(is_wanted).all(is_slow)
    }

    /// True once every discovery back-end has replied.
    pub(super) fn is_complete(&self) -> bool {
        self.complete
    }

    /// True once every source of addresses, such as DNS, has replied, and every address was
    /// dialled.
    fn all_tried(&self) -> bool {
        self.complete && self.addresses.values().all(|dial| dial.met.is_some())
    }

    /// Returns the addresses behind which a cluster may be running. They keep this node from
    /// bootstrapping one.
    pub(super) fn obstacles(&self, rule: &BootstrapRule, now: Millis) -> Vec<UnreadyReason> {
        self.unready(|dial| dial.blocks_bootstrap(&self.me, rule, now))
    }

    /// Returns true if the last dial of an address that is not linked ended in a refusal.
    pub(super) fn is_refused(&self) -> bool {
        self.unlinked_dials().any(|dial| dial.met == Some(DialResult::Refusal))
    }

    /// Returns true if the addresses that are not linked look as they do in a network partition.
    /// Each was dialled, its last dial reached no other Tombolo node, and no node there has refused
    /// a link within the last `timeout` milliseconds.
    fn are_unreachable(&self, timeout: u64, now: Millis) -> bool {
        self.unlinked_dials().all(|dial| match &dial.met {
            _ if dial.refused_at.is_some_and(|at| now.since(at) < timeout) => false,
            None | Some(DialResult::Refusal) => false,
            Some(DialResult::Node(peer)) => *peer == self.me,
            Some(
                DialResult::Process
                | DialResult::NotTombolo
                | DialResult::Closed
                | DialResult::NoResponse,
            ) => true,
        })
    }

    /// The addresses at which a node is expected, and which are not linked.
    fn unlinked_dials(&self) -> impl Iterator<Item = &AddressState> {
        let dials = self.addresses.values();
        dials.filter(|dial| dial.is_wanted() && !dial.linked && !dial.is_abandoned())
    }

    /// Returns true if a node may be running that this node has no link with. That is the case
    /// while a discovery back-end has not replied, and while an address without a link may lead to
    /// another node. An address is ruled out if its port is closed, if it leads back to this node,
    /// or if only a forgotten node had it.
    pub(super) fn may_miss_nodes(&self) -> bool {
        let may_run = |dial: &AddressState| match &dial.met {
            _ if dial.is_abandoned() => false,
            Some(DialResult::Closed) => false,
            Some(DialResult::Node(peer)) => *peer != self.me,
            _ => true,
        };
        !self.complete || !self.unready(may_run).is_empty()
    }

    /// The addresses that are not linked.
    pub(super) fn missing(&self) -> Vec<UnreadyReason> {
        self.unready(|_| true)
    }

    fn unready(&self, counts: impl Fn(&AddressState) -> bool) -> Vec<UnreadyReason> {
        let unlinked = self.addresses.iter().filter(|(_, dial)| dial.is_wanted() && !dial.linked);
        let unready = unlinked.filter(|(_, dial)| counts(dial)).map(|(address, dial)| {
            let met = !matches!(dial.met, None | Some(DialResult::Closed | DialResult::NoResponse));
            UnreadyReason::Address { address: address.clone(), met }
        });
        unready.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;
    use alloc::vec;

    fn id(name: &str) -> NodeId {
        NodeId { name: name.to_string(), started: 1 }
    }

    #[test]
    fn an_address_is_tried_again_with_growing_pauses_for_as_long_as_it_is_known() {
        let mut dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        dials.discovered(vec!["b:1".to_string(), "me:1".to_string()], true, Millis(0));
        assert_eq!(dials.due(Millis(0)), ["b:1"]);
        assert!(dials.due(Millis(0)).is_empty() && !dials.all_tried());
        let mut now = Millis(0);
        for pause in [100, 200, 400, 400, 400] {
            dials.ended("b:1", DialResult::NoResponse, false, now);
            assert!(dials.due(now.plus(pause - 1)).is_empty());
            now = now.plus(pause);
            assert_eq!(dials.due(now), ["b:1"]);
        }
        dials.ended("b:1", DialResult::NoResponse, false, now);
        dials.discovered(vec![], true, now);
        assert!(dials.due(now.plus(10_000)).is_empty());
    }

    #[test]
    fn made_up_addresses_do_not_delay_the_configured_ones() {
        let mut dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        for number in 0..1_000 {
            let address = alloc::format!("nobody:{number}");
            let id = id(&address);
            let node = NodeInfo::with_address(id, address);
            dials.add_node(&node, Millis(0));
        }
        dials.discovered(vec!["real:1".to_string()], true, Millis(1));
        let due = dials.due(Millis(1));
        assert_eq!((due.len(), &*due[0]), (MAX_CONCURRENT_DIALS, "real:1"));
        assert!(dials.due(Millis(1)).is_empty(), "the others wait for the end of these");
    }

    #[test]
    fn an_address_that_led_back_here_is_tried_again() {
        let mut dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        dials.discovered(vec!["service:1".to_string()], true, Millis(0));
        dials.due(Millis(0));
        dials.ended("service:1", DialResult::Node(id("me")), false, Millis(0));
        assert!(dials.all_tried() && dials.due(Millis(99)).is_empty());
        assert_eq!(dials.due(Millis(100)), ["service:1"]);
    }

    #[test]
    fn a_linked_peer_is_not_dialled_and_is_dialled_again_when_the_link_is_gone() {
        let mut dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        dials.discovered(vec!["b:1".to_string()], true, Millis(0));
        dials.due(Millis(0));
        dials.ended("b:1", DialResult::Node(id("b")), true, Millis(0));
        dials.linked(&id("b"));
        assert!(dials.due(Millis(60_000)).is_empty());
        dials.unlinked(&id("b"), Millis(60_000));
        assert_eq!(dials.due(Millis(60_100)), ["b:1"]);
    }

    #[test]
    fn a_lost_peer_is_dialled_at_the_interval_that_was_set() {
        let dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        let mut dials = dials.reconnecting(Some(5_000));
        dials.discovered(vec!["b:1".to_string()], true, Millis(0));
        dials.due(Millis(0));
        dials.ended("b:1", DialResult::Node(id("b")), true, Millis(0));
        dials.unlinked(&id("b"), Millis(0));
        for now in [5_000, 10_000] {
            assert!(dials.due(Millis(now - 1)).is_empty());
            assert_eq!(dials.due(Millis(now)), ["b:1"]);
            dials.ended("b:1", DialResult::NoResponse, false, Millis(now));
        }
        dials.reconnect(Millis(10_001));
        assert_eq!(dials.due(Millis(10_001)), ["b:1"]);
    }

    #[test]
    fn an_address_blocks_a_bootstrap_until_no_node_was_found_there_for_long_enough() {
        let rule =
            BootstrapRule { after: Some(1_000), after_closed: 100, ..BootstrapRule::default() };
        let mut dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        dials.discovered(vec!["b:1".to_string()], true, Millis(0));
        let free = |dials: &Dials, now| dials.obstacles(&rule, Millis(now)).is_empty();
        assert!(!free(&dials, 5_000), "nobody has tried it");
        dials.ended("b:1", DialResult::Closed, false, Millis(50));
        assert!(!free(&dials, 99) && free(&dials, 100));
        dials.ended("b:1", DialResult::NoResponse, false, Millis(200));
        assert!(
            !free(&dials, 999) && free(&dials, 1_000),
            "an unresponsive address takes the entire timeout"
        );
        dials.ended("b:1", DialResult::Process, false, Millis(2_000));
        assert!(!free(&dials, 2_999), "somebody answered");
        dials.ended("b:1", DialResult::Closed, false, Millis(2_050));
        assert!(!free(&dials, 2_099) && free(&dials, 2_100));
        let never = BootstrapRule { after: None, ..rule.clone() };
        assert_eq!(dials.obstacles(&never, Millis(90_000)).len(), 1);
        let at_once = BootstrapRule { at_once: true, ..rule.clone() };
        assert!(dials.obstacles(&at_once, Millis(2_051)).is_empty());
    }

    #[test]
    fn a_discovered_address_is_dialled_however_many_nodes_are_forgotten() {
        let mut dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        dials.discovered(vec!["seed:1".to_string()], true, Millis(0));
        for number in 0..100 {
            // The seed is the oldest process, so its address would be dropped first.
            let name = if number == 0 { "seed".to_string() } else { alloc::format!("n{number}") };
            let id = NodeId { name: name.clone(), started: number };
            let node = NodeInfo::with_address(id, alloc::format!("{name}:1"));
            dials.add_node(&node, Millis(0));
            dials.forget(&node.id);
        }
        let due = dials.due(Millis(0));
        assert_eq!((due.len(), &*due[0]), (1 + MAX_FORGOTTEN_ADDRESSES, "seed:1"));
    }

    #[test]
    fn a_link_with_a_superseded_process_does_not_end_the_dialling_of_its_successor() {
        let mut dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        let next = NodeId { started: id("b").started + 1, ..id("b") };
        dials.add_node(&NodeInfo::with_address(next, "b:1".to_string()), Millis(0));
        dials.linked(&id("b"));
        dials.unlinked(&id("b"), Millis(0));
        assert_eq!(dials.obstacles(&BootstrapRule::default(), Millis(0)).len(), 1);
        assert_eq!(dials.due(Millis(1_000)), ["b:1"]);
    }

    #[test]
    fn an_address_is_dialled_again_after_the_link_with_a_later_process_of_its_node() {
        let mut dials = Dials::new(id("me"), "me:1".to_string(), (100, 400));
        dials.discovered(vec!["name:1".to_string()], true, Millis(0));
        dials.due(Millis(0));
        dials.ended("name:1", DialResult::Node(id("b")), true, Millis(0));
        dials.unlinked(&id("b"), Millis(0));
        // The next process dials by itself, and advertises another address.
        let next = NodeId { started: id("b").started + 1, ..id("b") };
        dials.linked(&next);
        assert!(dials.due(Millis(60_000)).is_empty());
        dials.unlinked(&next, Millis(60_000));
        assert_eq!(dials.due(Millis(70_000)), ["name:1"]);
    }
}
