//! A cluster of three processes, linked over loopback TCP, with a populated table.
//!
//! Each node is a child process in the role `member`, and runs its own writers. A [`Load`] such as
//! "64 writers on node 0" runs for a warm-up and then for a measured window. Its costs are those of
//! all three processes. Afterwards the nodes must have equal tables, or the load fails.

use crate::load::KEYS;
use crate::role::{Child, Embedding, WriteKind};
use crate::runner::Bench;
use crate::syscalls::{self, Calls};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// The three nodes. Dropping this value ends their processes.
pub struct Cluster {
    nodes: Vec<Child>,
    /// Number of loads so far. It selects the new keys, so that no two loads insert the same ones.
    loads: usize,
}

/// A write load: the kind of writes, and where they run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Load {
    /// Kind of writes.
    pub kind: WriteKind,
    /// Number of writers on each node in `on`.
    pub writers: u64,
    /// Indexes of the nodes that have writers. Node 0 executes the atomic operations.
    pub on: &'static [usize],
}

/// Results of a load. Costs are per record, for all three processes together.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct LoadResults {
    /// Records per second of all writers together.
    pub per_second: f64,
    /// Median latency in microseconds. All latencies are those of the node with the worst.
    pub p50: f64,
    /// 99th percentile of the latency, in microseconds.
    pub p99: f64,
    /// 99.9th percentile of the latency, in microseconds.
    pub p999: f64,
    /// Longest call in microseconds, which is also the longest time that a writer was blocked.
    pub max: f64,
    /// CPU time in nanoseconds.
    pub cpu_nanos: f64,
    /// Number of allocations.
    pub allocations: f64,
    /// Number of involuntary context switches.
    pub switches: f64,
}

impl Cluster {
    /// Starts and links the nodes, and fills their table.
    pub fn start(bench: &Bench, embedding: Embedding) -> Result<Cluster> {
        bench.show("starting three nodes");
        let embedding = match embedding {
            Embedding::Shared => "shared",
            Embedding::Own => "own",
        };
        let mut nodes = Vec::new();
        let mut addresses = Vec::<String>::new();
        // Each node joins those that run already.
        for name in NAMES {
            let mut arguments = vec!["member", "--name", name, "--embedding", embedding];
            arguments.extend(addresses.iter().flat_map(|address| ["--join", address]));
            let mut child = Child::spawn(&arguments)?;
            let address = child.ready()?;
            nodes.push(child);
            addresses.push(address);
        }
        let mut cluster = Cluster { nodes, loads: 0 };
        // Writes go to linked peers only, so the table is filled after all have met.
        cluster.all("members 3")?;
        cluster.all("open")?;
        cluster.nodes[0].request(&format!("fill {}", bench.records(KEYS)))?;
        Ok(cluster)
    }

    /// Runs a load: a warm-up, then the measured window. Fails if the nodes do not have equal
    /// tables afterwards.
    pub fn load(&mut self, bench: &Bench, load: &Load) -> Result<LoadResults> {
        bench.show(&format!("{} x {} writers on {:?}", load.kind.name(), load.writers, load.on));
        self.begin(load, bench.warm_up())?;
        std::thread::sleep(bench.window());
        let replies = self.end(load)?;
        // A load that lost a write has no valid figures.
        self.check()?;
        summary(load, &replies)
    }

    /// Runs a load for a short time and counts its system calls, per record. Returns `None` where
    /// the system's counters are not available. Counting slows the load down a little, so no other
    /// result is taken from it.
    pub fn count_calls(&mut self, bench: &Bench, load: &Load) -> Result<Option<Calls>> {
        bench.show("counting system calls");
        self.begin(load, bench.warm_up() / 4)?;
        let processes: Vec<u32> = self.nodes.iter().map(Child::id).collect();
        let calls = syscalls::count(&processes, bench.window() / 4);
        let replies = self.end(load)?;
        self.check()?;
        let results = summary(load, &replies)?;
        Ok(calls.map(|calls| calls.per_record(results.per_second)))
    }

    /// Fails if the nodes do not have equal records within some seconds.
    pub fn check(&mut self) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let states = self.all("state")?;
            if states.iter().all(|state| state == &states[0]) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "the nodes have different tables: {states:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn begin(&mut self, load: &Load, warm_up: Duration) -> Result<()> {
        let Load { kind, writers, on } = load;
        for &node in *on {
            let command = format!("load {} {writers} {}", kind.name(), self.loads);
            self.nodes[node].request(&command)?;
            self.loads += 1;
        }
        std::thread::sleep(warm_up);
        // The work of the nodes without writers belongs to the cost of a write.
        self.all("begin")?;
        Ok(())
    }

    /// Ends the window, on the nodes with writers first: the work of the others until everything is
    /// applied belongs to the load.
    fn end(&mut self, load: &Load) -> Result<Vec<Reply>> {
        let mut replies = vec![Reply::new(); self.nodes.len()];
        // Stop all writers before waiting for any result.
        for &node in load.on {
            self.nodes[node].send_line("end")?;
        }
        for &node in load.on {
            replies[node] = self.nodes[node].results()?;
        }
        for (node, reply) in replies.iter_mut().enumerate() {
            if !load.on.contains(&node) {
                *reply = self.nodes[node].request("end")?;
            }
        }
        Ok(replies)
    }

    fn all(&mut self, command: &str) -> Result<Vec<Reply>> {
        // Send the command to all nodes before reading any reply, so that the nodes work in
        // parallel.
        for child in &mut self.nodes {
            child.send_line(command)?;
        }
        self.nodes.iter_mut().map(Child::results).collect()
    }
}

type Reply = BTreeMap<String, f64>;

fn summary(load: &Load, replies: &[Reply]) -> Result<LoadResults> {
    let get = |node: usize, name: &str| {
        let value = replies[node].get(name).copied();
        value.with_context(|| format!("node {} reported no {name}", NAMES[node]))
    };
    let mut results = LoadResults::default();
    let mut records = 0.0;
    for &node in load.on {
        records += get(node, "records")?;
        // The windows of the nodes differ a little in length.
        results.per_second += get(node, "records")? / get(node, "seconds")?;
        results.p50 = results.p50.max(get(node, "p50")?);
        results.p99 = results.p99.max(get(node, "p99")?);
        results.p999 = results.p999.max(get(node, "p999")?);
        results.max = results.max.max(get(node, "max")?);
    }
    // The costs are divided by this number.
    ensure!(records > 0.0, "nothing was written");
    for node in 0..replies.len() {
        results.cpu_nanos += get(node, "cpu_nanos")? / records;
        results.allocations += get(node, "allocations")? / records;
        results.switches += get(node, "switches")? / records;
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(records: f64, p99: f64) -> Reply {
        let numbers = [
            ("records", records),
            ("seconds", 2.0),
            ("p50", 1.0),
            ("p99", p99),
            ("p999", 3.0),
            ("max", 4.0),
            ("cpu_nanos", 100.0),
            ("allocations", 10.0),
            ("switches", 0.0),
        ];
        numbers.map(|(name, value)| (name.to_owned(), value)).into()
    }

    #[test]
    fn rates_add_up_and_the_worst_latency_counts() {
        let load = Load { kind: WriteKind::Insert, writers: 64, on: &[0, 2] };
        let replies = [reply(100.0, 7.0), reply(0.0, 99.0), reply(50.0, 9.0)];
        let results = summary(&load, &replies).unwrap();
        assert_eq!((results.per_second, results.p99, results.cpu_nanos), (75.0, 9.0, 2.0));
        assert_eq!(results.allocations, 0.2);
        let idle = [reply(0.0, 0.0), reply(0.0, 0.0), reply(0.0, 0.0)];
        assert!(summary(&load, &idle).is_err(), "writers that wrote nothing are a failure");
    }
}
