//! A SET that all three nodes of a Tombolo cluster acknowledge, compared with a Redis
//! server with two replicas and a WAIT after each SET. The client in `role/redis_load.rs` loads
//! both.

use super::Case;
use crate::load::KEYS;
use crate::role::Child;
use crate::runner::Bench;
use crate::sample::{Metric, Sample, SampleBuilder};
use crate::servers::Server;
use crate::target::{Peer, Rule, Target};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;

const ROW: &str = "12";
const TOMBOLO: &str = "Tombolo, acknowledged by all";
const REDIS: &str = "Redis, WAIT 2";

/// Number of connections, and the rate that is required as a multiple of Redis's.
const LOADS: [(usize, f64); 2] = [(1, 1.0), (50, 3.0)];

/// Row 12 of the targets.
pub struct Replicated;

fn load(connections: usize) -> String {
    match connections {
        1 => "SET, one connection".to_owned(),
        _ => format!("SET, {connections} connections"),
    }
}

impl Case for Replicated {
    fn name(&self) -> &'static str {
        "replicated"
    }

    fn group(&self) -> &'static str {
        "daemon"
    }

    fn targets(&self) -> Vec<Target> {
        let target = |(connections, times)| Target {
            row: ROW,
            what: "requests/s of three nodes",
            metric: Metric::PerSecond,
            load: load(connections),
            ours: TOMBOLO,
            peer: Peer::Subject(REDIS),
            rule: Rule::AtLeast(times),
        };
        LOADS.map(target).to_vec()
    }

    fn round(&self, bench: &Bench) -> Result<Vec<Sample>> {
        let mut samples = Vec::new();
        bench.show("filling Tombolo");
        let nodes = Server::tombolo_cluster()?;
        nodes[0].fill(bench.records(KEYS))?;
        samples.extend(measure(bench, TOMBOLO, &nodes, 0)?);
        // Some writes may still be on their way when the load ends.
        std::thread::sleep(bench.window());
        let fingerprints = nodes.iter().map(|node| node.lines("TOMBOLO FINGERPRINT"));
        let fingerprints = fingerprints.collect::<Result<BTreeSet<String>>>()?;
        // Figures of nodes that hold different data would be worthless.
        ensure!(fingerprints.len() == 1, "the nodes' tables differ: {fingerprints:?}");
        drop(nodes);
        bench.show("filling Redis");
        let servers = Server::redis_replicated()?;
        servers[0].fill(bench.records(KEYS))?;
        samples.extend(measure(bench, REDIS, &servers, 2)?);
        drop(servers);
        // For comparison: one node without replication, and a server that replies without doing any
        // work. The latter is an upper bound for any server that gets one request at a time.
        for (subject, server) in [
            ("Tombolo, one node", Server::tombolo(&[])?),
            ("Redis, no replica", Server::redis(None)?),
        ] {
            bench.show(&format!("filling {subject}"));
            server.fill(bench.records(KEYS))?;
            samples.extend(measure(bench, subject, &[server], 0)?);
        }
        samples.extend(measure(bench, "a server that only answers", &[Server::nothing()?], 0)?);
        Ok(samples)
    }
}

/// Sends the load to the first of `servers`. After each SET, a WAIT for `replicas` follows, unless
/// that is 0.
fn measure(
    bench: &Bench,
    subject: &'static str,
    servers: &[Server],
    replicas: u8,
) -> Result<Vec<Sample>> {
    let records = bench.records(KEYS);
    let mut samples = Vec::new();
    for (connections, _) in LOADS {
        bench.show(&format!("{subject}, {}", load(connections)));
        let options: [u64; 6] = [
            servers[0].port.into(),
            connections as u64,
            replicas.into(),
            records,
            bench.warm_up().as_millis() as u64,
            bench.window().as_millis() as u64,
        ];
        let words = options.map(|option| option.to_string());
        let arguments: Vec<&str> =
            ["redis-load"].into_iter().chain(words.iter().map(String::as_str)).collect();
        // The work of the replicas belongs to the cost of a write.
        let before: f64 = servers.iter().map(Server::cpu_nanos).sum();
        let found = Child::spawn(&arguments)?.results()?;
        let cpu = servers.iter().map(Server::cpu_nanos).sum::<f64>() - before;
        let seconds = (bench.warm_up() + bench.window()).as_secs_f64();
        let measured = SampleBuilder::of(ROW, load(connections), subject)
            .with(Metric::PerSecond, found["per_second"])
            .with(Metric::P50, found["p50"])
            .with(Metric::P99, found["p99"])
            .with(Metric::P999, found["p999"])
            .with(Metric::Max, found["max"])
            .with(Metric::Floors, found["p50"] / bench.floor.p50)
            // This counts the warm-up as if it were as fast as the measured part. The error is
            // small.
            .with(Metric::CpuNanosPerOp, cpu / (found["per_second"] * seconds));
        samples.extend(measured.samples());
    }
    Ok(samples)
}
