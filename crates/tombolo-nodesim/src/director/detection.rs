//! Checks failure detection, as `docs/internals/protocols/membership.md` promises it.
//!
//! [`Director::detect_one_fault`] injects a single fault into a healthy cluster, and checks on
//! every node which states and events follow, and how soon. For example, all nodes must report a
//! killed node as down within 1.5 s.
//!
//! [`Director::check_reported_states`] covers any mix of faults: once they have lasted for a
//! while, a node reports as up exactly those nodes that a path of links leads to.

use super::faults::{Fault, split};
use super::{Director, seconds};
use crate::client::{self, Client, Outcome, field, text};
use crate::cluster::Node;
use crate::report::{Action, Promise, Situation};
use crate::story::{cover, fail};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of};
use tombolo_world::{network, now};

/// Time within which all nodes notice that a process was killed or has left.
const ENDED_WITHIN: Duration = Duration::from_millis(1_500);

/// Time within which all nodes notice that a node is suspended or cut off.
const UNRESPONSIVE_WITHIN: Duration = Duration::from_secs(5);

/// Time within which the states follow a repair, a restart, or a link that came up late.
const SETTLED_WITHIN: Duration = Duration::from_secs(15);

/// Interval at which a node's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A wrong state that one node reports for another.
struct WrongState {
    text: String,
    /// False if the node reaches no other node, so that no news of a restart can be on its way.
    may_settle: bool,
}

impl Director {
    /// Injects one fault into a healthy cluster, and then repairs it. Returns false if the cluster
    /// has only one node, or if a request failed before the check.
    pub(super) async fn detect_one_fault(&mut self) -> bool {
        self.repair_and_settle().await;
        let mut others = self.cluster.nodes();
        let victim = others.remove(chance::within(0..others.len() as u64) as usize);
        let is_checked = !others.is_empty() && self.watch_fault(victim, &others).await.is_ok();
        self.repair_and_wait().await;
        is_checked
    }

    async fn watch_fault(
        &mut self,
        victim: &'static Node,
        others: &[&'static Node],
    ) -> Outcome<()> {
        // A value of ballast can delay the gossip on a simulated link by a second.
        let _no_ballast = self.cluster.ballast.lock().await;
        let mut listeners = Vec::new();
        for node in others {
            let mut listener = Client::connect(self.cluster, node).await?;
            listener.call("SUBSCRIBE __tombolo__:node").await?;
            listeners.push(listener);
        }
        let outage = self.inject_detectable(victim, others).await;
        let struck = now();
        match outage {
            Some((state, limit)) => {
                self.expect_state(others, victim, state, struck + limit).await?;
                // A victim that is cut off has the same time to notice that it is alone.
                sleep((struck + limit).saturating_sub(now())).await;
            }
            None => sleep(2 * UNRESPONSIVE_WITHIN).await,
        }
        self.check_reported_states().await;
        self.repair_all().await;
        self.expect_state(others, victim, "up", now() + SETTLED_WITHIN).await?;
        sleep(seconds(1)).await;
        let expected = outage.map(|_| ["down", "up"].map(|it| format!("{it} {}", victim.name())));
        let expected: Vec<String> = expected.into_iter().flatten().collect();
        // A node that has lost its majority may have disconnected its listener.
        for listener in &mut listeners {
            let events = events(listener).await?;
            if events != expected {
                let text = format!("{} reports {events:?}, not {expected:?}", listener.node.name());
                fail(Promise::FailureDetection, text);
            }
        }
        cover(if outage.is_some() { Situation::OutageChecked } else { Situation::RelayChecked });
        Ok(())
    }

    /// Injects a fault at `victim`. Returns the state that the `others` must report, with the time
    /// that they have for it, or `None` if the victim must stay up.
    async fn inject_detectable(
        &mut self,
        victim: &'static Node,
        others: &[&'static Node],
    ) -> Option<(&'static str, Duration)> {
        use Action::{CutLinks, Freeze, Isolate, Kill, PowerCut, Reset, Stop};
        let action = one_of([Kill, Stop, Freeze, Isolate, PowerCut, Reset, CutLinks, CutLinks]);
        if action == CutLinks {
            // The victim keeps only its link to the first of the others, which must relay.
            self.cluster.end_healthy();
            self.breaks += 2;
            self.faults.extend(split(&[victim], &others[1..]));
        } else {
            self.inject_at(action, victim).await;
        }
        match action {
            Kill => Some(("down", ENDED_WITHIN)),
            Stop => Some(("left", ENDED_WITHIN)),
            Freeze | Isolate | PowerCut => Some(("down", UNRESPONSIVE_WITHIN)),
            _ => None,
        }
    }

    /// Waits until all `observers` report `peer` in `state`, and fails at the `deadline`.
    async fn expect_state(
        &self,
        observers: &[&'static Node],
        peer: &Node,
        state: &str,
        deadline: Duration,
    ) -> Outcome<()> {
        for observer in observers {
            loop {
                let sent_at = now();
                let found = self.reported_states(observer).await?.remove(peer.name());
                if found.as_deref() == Some(state) {
                    break;
                }
                if sent_at > deadline {
                    let [observer, peer] = [observer.name(), peer.name()];
                    let text = format!("{observer} has {peer} as {found:?}, not as {state}");
                    fail(Promise::FailureDetection, text);
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Checks that each running node reports as up exactly those nodes that it can reach.
    pub(super) async fn check_reported_states(&self) {
        let nodes = self.cluster.nodes();
        // The supervisor may have restarted a node a moment ago.
        let latest_start = nodes.iter().map(|node| node.started.get()).max();
        let deadline = latest_start.unwrap_or_default() + SETTLED_WITHIN;
        for node in nodes {
            while let Some(WrongState { text, may_settle }) = self.find_wrong_state(node).await {
                if !may_settle || now() > deadline {
                    fail(Promise::FailureDetection, text);
                }
                sleep(seconds(1)).await;
            }
        }
    }

    /// Describes a peer whose state `node` reports wrongly, if there is one.
    async fn find_wrong_state(&self, node: &'static Node) -> Option<WrongState> {
        node.runs().then_some(())?;
        let states = self.reported_states(node).await.ok()?;
        let possible = self.reachable_from(node, |_| true);
        // A wrong clock or a slow link may keep two running nodes from linking, and so may a disk
        // that hangs while a node starts.
        let may_not_link = |it: &Node| {
            self.cluster.plan.has_clock_jumps()
                || self
                    .faults
                    .iter()
                    .any(|fault| !matches!(fault, Fault::Memory(_)) && fault.affects(it))
        };
        let certain = self.reachable_from(node, |it| !may_not_link(it));
        self.cluster.nodes().into_iter().find_map(|peer| {
            let state = states.get(peer.name()).map(String::as_str);
            let is_wrong = match state {
                Some("up") => !possible.contains(&peer.name()),
                _ => certain.contains(&peer.name()),
            };
            let [node, peer] = [node.name(), peer.name()];
            is_wrong.then(|| WrongState {
                text: format!("{node} reaches {possible:?}, and has {peer} as {state:?}"),
                may_settle: possible.len() > 1,
            })
        })
    }

    /// Returns the names of the running nodes that `start` reaches over uncut paths, using only the
    /// nodes that are `usable`.
    fn reachable_from(&self, start: &'static Node, usable: impl Fn(&Node) -> bool) -> Vec<&str> {
        let mut rest = self.cluster.nodes();
        rest.retain(|node| node.runs() && usable(node) && node.name() != start.name());
        let mut reached: Vec<&Node> = [start].into_iter().filter(|node| usable(node)).collect();
        let mut next = 0;
        while let Some(near) = reached.get(next).map(|node| node.machine.ip) {
            reached
                .extend(rest.extract_if(.., |it| network::between(near, it.machine.ip).is_none()));
            next += 1;
        }
        reached.into_iter().map(Node::name).collect()
    }

    /// Returns the state of each node in the status of `node`.
    async fn reported_states(&self, node: &'static Node) -> Outcome<BTreeMap<String, String>> {
        let status = client::call(self.cluster, node, "TOMBOLO STATUS").await?;
        let entry = |peer| ["name", "state"].map(|it| text(field(peer, it)).to_owned()).into();
        Ok(field(&status, "nodes").elements().iter().map(entry).collect())
    }
}

/// Returns the node events that wait for a listener.
async fn events(listener: &mut Client) -> Outcome<Vec<String>> {
    let mut events = Vec::new();
    while let Some(message) = listener.pushed(POLL_INTERVAL).await? {
        events.push(text(&message.elements()[2]).to_owned());
    }
    Ok(events)
}
