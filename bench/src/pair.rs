//! Controls nodes in child processes, to measure initial syncs and heals.
//!
//! Each [`Node`] is a child process in the role `replica`. For example, [`heal`] cuts the link
//! between two nodes with equal tables, and overwrites 500 different keys on each. It then restores
//! the link, and measures time, bytes and CPU time until the tables are equal again.

use crate::role::Child;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Largest time to wait for a condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Pause between a sync and the reading of the byte counters, for reports and the last cleanup.
const SETTLE_TIME: Duration = Duration::from_millis(300);

/// A node in a process of its own.
pub struct Node {
    child: Child,
    name: String,
    address: String,
}

/// Numbers that a node reports, by name.
pub struct State(BTreeMap<String, f64>);

impl State {
    /// Returns a number by its name, or NaN if the node did not report it.
    pub fn get(&self, name: &str) -> f64 {
        self.0.get(name).copied().unwrap_or(f64::NAN)
    }

    /// Returns the peak memory of the process so far beyond `before`, in megabytes.
    pub fn extra_memory(&self, before: f64) -> f64 {
        (self.get("most-memory") - before) * 1_024.0 / 1e6
    }
}

impl Node {
    /// Starts a node that joins others, and waits until its table is open after the initial sync.
    pub fn start(name: &str, join: &[&Node]) -> Result<Node> {
        let mut arguments = vec!["replica", name];
        arguments.extend(join.iter().map(|node| node.address.as_str()));
        let mut child = Child::spawn(&arguments)?;
        let address = child.ready()?;
        Ok(Node { child, name: name.to_owned(), address })
    }

    /// Sends a command, and returns the numbers of the reply.
    pub fn request(&mut self, command: &str) -> Result<State> {
        Ok(State(self.child.request(command).with_context(|| command.to_owned())?))
    }

    /// Waits until a sync has completed since the start or the last heal. Polling costs the node
    /// very little.
    pub fn until_synced(&mut self) -> Result<()> {
        until(|| Ok(self.request("synced")?.get("synced") > 0.0))
    }

    /// Returns the state of the node.
    pub fn state(&mut self) -> Result<State> {
        self.request("state")
    }
}

/// Waits until both nodes have equal tables.
pub fn until_equal(one: &mut Node, other: &mut Node) -> Result<()> {
    until(|| {
        // Equal numbers of records and equal fingerprints mean equal tables.
        let one = one.state()?;
        let other = other.state()?;
        Ok(["records", "fingerprint"].iter().all(|name| one.get(name) == other.get(name)))
    })
}

/// Tests a condition every few milliseconds until it holds.
pub fn until(mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !holds()? {
        // A condition that never holds must not block the run.
        ensure!(start.elapsed() < WAIT_TIMEOUT, "timed out waiting for the nodes");
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Starts two nodes with the same `records`.
pub fn equal(records: u64) -> Result<[Node; 2]> {
    let mut one = Node::start("one", &[])?;
    one.request(&format!("fill {records}"))?;
    let mut other = Node::start("other", &[&one])?;
    until_equal(&mut one, &mut other)?;
    Ok([one, other])
}

/// Results of a heal.
#[derive(Clone, Copy, Debug)]
pub struct HealResults {
    /// Time from the link until both nodes have the records of the other, in milliseconds.
    pub millis: f64,
    /// Bytes received at both ends of the link.
    pub megabytes: f64,
    /// CPU time of both nodes, in nanoseconds.
    pub cpu_nanos: f64,
    /// Longest time that a writer was blocked, in milliseconds, if there were writers.
    pub gap: f64,
    /// Longest time until a write was applied on its own node, in milliseconds.
    pub applied: f64,
}

/// Partitions two nodes, overwrites half of the `differences` on each, and lets them link again.
/// With `write`, each node has a writer meanwhile.
pub fn heal(
    nodes: &mut [Node; 2],
    records: u64,
    differences: u64,
    write: bool,
) -> Result<HealResults> {
    let names = [nodes[0].name.clone(), nodes[1].name.clone()];
    // Each node cuts off the other, so that neither dials again.
    for (node, peer) in nodes.iter_mut().zip(names.iter().rev()) {
        node.request(&format!("cut {peer}"))?;
    }
    let mut before = 0.0;
    for (side, node) in nodes.iter_mut().enumerate() {
        until(|| Ok(node.state()?.get("links") == 0.0))?;
        // Written only after the cut, so that each side lacks the writes of the other.
        node.request(&format!("differ {side} {} {records}", differences / 2))?;
        // The CPU time up to here is that of the overwrites.
        before += node.state()?.get("cpu");
        if write {
            node.request("write")?;
        }
    }
    for node in nodes.iter_mut() {
        node.request("heal")?;
    }
    // The time of the heal is that from the first link to the last sync.
    let mut linked = f64::MAX;
    let mut synced = 0f64;
    for node in nodes.iter_mut() {
        node.until_synced()?;
    }
    // `state` costs a node more than `synced`, so it is requested only after both syncs.
    for node in nodes.iter_mut() {
        let state = node.state()?;
        linked = linked.min(state.get("linked"));
        synced = synced.max(state.get("synced"));
    }
    let mut gap = 0f64;
    let mut applied = 0f64;
    for node in nodes.iter_mut().filter(|_| write) {
        let written = node.request("rest")?;
        gap = gap.max(written.get("gap"));
        applied = applied.max(written.get("applied"));
    }
    std::thread::sleep(SETTLE_TIME);
    let mut bytes = 0.0;
    let mut cpu_nanos = -before;
    for node in nodes.iter_mut() {
        let state = node.state()?;
        bytes += state.get("bytes-in");
        cpu_nanos += state.get("cpu");
    }
    let [one, other] = nodes;
    until_equal(one, other)?;
    let millis = synced - linked;
    Ok(HealResults { millis, megabytes: bytes / 1e6, cpu_nanos, gap, applied })
}
