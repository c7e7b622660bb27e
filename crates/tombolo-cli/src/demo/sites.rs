//! `tombolo demo --zones`: three sites of two nodes each, with intercontinental latency.
//!
//! All nodes run on this machine, so the latency is simulated. Each node advertises the address of
//! a TCP [`Relay`] instead of its own. The relay reads the name of the dialling node from the
//! handshake, and delays all bytes by half of the round trip between the two sites. For example, a
//! connection from eu1 to us1 is delayed by 40 ms in each direction.
//!
//! [`show`] then measures which operations stay within a site, and which wait for other sites.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{self, sleep, sleep_until};

use super::cluster::{Cluster, NodePlan, NodeProcess, SitePlacement, address, program};
use super::port_of;
use crate::client::{Client, Reply};
use crate::terminal::{Page, print_line};
use crate::text::measured;
use crate::timeouts::{
    DEMO_CONDITION_TIMEOUT, LAG_LOAD_DURATION, LAG_LOAD_PAUSE, RELAY_ACCEPT_RETRY_DELAY,
};

const SITES: [&str; 3] = ["eu", "us", "ap"];
/// Zones of each site. Each has one node.
const ZONES: [&str; 2] = ["a", "b"];
/// Round trips between the sites, in milliseconds.
const ROUND_TRIPS: [[u64; 3]; 3] = [[0, 80, 220], [80, 0, 150], [220, 150, 0]];
/// Offset of a relay's port from the Redis port of its node.
const RELAY_PORT_OFFSET: u16 = 3;
/// Writes that are timed in each site.
const TIMED_WRITES: usize = 11;
/// The strict table.
const LOCKS: &str = "locks";
const LOCK: &str = "lock:payroll";

/// Size of one read, in bytes.
const CHUNK_BYTES: usize = 16 * 1024;

/// Maximum number of delayed chunks in one direction of a connection. Beyond that, the sender
/// waits.
const MAX_CHUNKS_IN_FLIGHT: usize = 256;

/// Number of bytes at the start of a connection in which the relay looks for the dialler's name.
/// Every `Hello` message is longer, so the relay never waits forever for an unknown dialler.
const NAME_SEARCH_BYTES: usize = 64;

/// Plans the nodes, site by site. They dial each other's relays.
pub(super) fn plans(base_port: u16) -> Vec<NodePlan> {
    let count = SITES.len() * ZONES.len();
    let relay = |node: usize| address(base_port, node as u16, RELAY_PORT_OFFSET);
    let mut plans = NodePlan::all(count as u16, base_port);
    for (node, plan) in plans.iter_mut().enumerate() {
        let site = SITES[node / ZONES.len()];
        let zone = node % ZONES.len();
        plan.name = format!("{site}{}", zone + 1);
        plan.others = (0..count).filter(|other| *other != node).map(relay).collect();
        plan.placement =
            Some(SitePlacement { zone: format!("{site}/{}", ZONES[zone]), relay: relay(node) });
    }
    plans
}

/// The relays of the nodes that [`plans`] returned.
pub(super) fn relays(plans: &[NodePlan]) -> Vec<Relay> {
    let relay = |(node, plan): (usize, &NodePlan)| {
        let delay = |(other, dialler): (usize, &NodePlan)| {
            let round_trip = ROUND_TRIPS[node / ZONES.len()][other / ZONES.len()];
            (dialler.name.clone(), Duration::from_millis(round_trip / 2))
        };
        Some(Relay {
            listen: plan.placement.as_ref()?.relay.clone(),
            target: plan.cluster.clone(),
            delays: plans.iter().enumerate().map(delay).collect(),
        })
    };
    plans.iter().enumerate().filter_map(relay).collect()
}

/// Measures and prints the latency of local writes, of replication and of a strict lock. The
/// cluster must be healthy.
pub(super) fn show(cluster: &mut Cluster) -> Result<()> {
    let trips = [(0, 1), (1, 2), (0, 2)].map(|(one, other): (usize, usize)| {
        format!("{} to {} {} ms", SITES[one], SITES[other], ROUND_TRIPS[one][other])
    });
    print_line("");
    print_line(format!("round trips between the sites: {}", trips.join(", ")));
    show_writes(cluster)?;
    show_arrivals(cluster)?;
    show_counter(cluster)?;
    show_lag(cluster)?;
    show_lock(cluster)
}

fn show_writes(cluster: &Cluster) -> Result<()> {
    let line = in_each_site(cluster, |redis| {
        let mut times = Vec::new();
        for _ in 0..TIMED_WRITES {
            let started = Instant::now();
            call(redis, &["SET", "session:ada", "signed in"])?;
            times.push(started.elapsed());
        }
        times.sort();
        Ok(measured(times[TIMED_WRITES / 2]))
    })?;
    print_line(format!("  a SET waits only for its own site (median of {TIMED_WRITES}): {line}"));
    Ok(())
}

fn show_arrivals(cluster: &Cluster) -> Result<()> {
    let mut writer = first_of(cluster, 0).redis()?;
    let started = Instant::now();
    call(&mut writer, &["SET", "greeting", "hello"])?;
    // The sites are in the order of their distance from the first one.
    let line = in_each_site(cluster, |redis| {
        cluster.wait_for_value(redis, "default", "greeting", Some("hello"))?;
        Ok(measured(started.elapsed()))
    })?;
    print_line(format!("  a key written in {} becomes visible after: {line}", SITES[0]));
    Ok(())
}

fn show_counter(cluster: &Cluster) -> Result<()> {
    for site in 0..SITES.len() {
        call(&mut first_of(cluster, site).redis()?, &["INCRBY", "visits", "10"])?;
    }
    let started = Instant::now();
    let total = (10 * SITES.len()).to_string();
    for node in cluster.nodes() {
        cluster.wait_for_value(&mut node.redis()?, "default", "visits", Some(total.as_str()))?;
    }
    let took = measured(started.elapsed());
    print_line(format!("  INCRBY visits 10 in each site: every node reads {total} after {took}"));
    Ok(())
}

fn show_lag(cluster: &Cluster) -> Result<()> {
    let node = first_of(cluster, 0);
    let mut redis = node.redis()?;
    let started = Instant::now();
    while started.elapsed() < LAG_LOAD_DURATION {
        thread::sleep(LAG_LOAD_PAUSE);
        call(&mut redis, &["INCR", "clicks"])?;
    }
    let sites = node.status()?.sites;
    let lags: Vec<String> =
        sites.iter().map(|site| format!("{} {:.1} s", site.name, site.lag.as_secs_f64())).collect();
    print_line(format!("  lag of the sites while {} writes: {}", SITES[0], lags.join(", ")));
    Ok(())
}

fn show_lock(cluster: &mut Cluster) -> Result<()> {
    let body = json!({ "name": LOCKS, "consistency": "strict" });
    let created = first_of(cluster, 0).api().post("tables/create", &body);
    created.context("cannot create the strict table")?;
    cluster.wait_until("strict table on every node", DEMO_CONDITION_TIMEOUT, |statuses| {
        statuses.iter().all(|status| status.tables.iter().any(|it| it.name == LOCKS && it.writable))
    })?;
    // The first request to a strict table bootstraps the Raft group.
    cluster.wait_for_value(&mut first_of(cluster, 0).redis()?, LOCKS, LOCK, None)?;
    cluster.wait_until("voters", DEMO_CONDITION_TIMEOUT, |statuses| {
        let mut groups = statuses.iter().map(|status| status.strict.as_ref());
        groups.all(|group| group.is_some_and(|it| it.voters().count() >= SITES.len()))
    })?;
    let line = in_each_site(cluster, |redis| {
        call(redis, &["SELECT", LOCKS])?;
        let started = Instant::now();
        let outcome = match redis.call(&["SET", LOCK, "held", "NX"])? {
            Reply::Simple(_) => "taken".to_owned(),
            Reply::Error(error) => format!("failed ({error})"),
            _ => "refused".to_owned(),
        };
        Ok(format!("{outcome} in {}", measured(started.elapsed())))
    })?;
    print_line(format!(
        "  a lock in a strict table needs a majority, so it waits for other sites: {line}"
    ));
    Ok(())
}

/// Prints commands to try, including a fault injection that cuts the last site off.
pub(super) fn suggest_commands(cluster: &Cluster) {
    let last = SITES.len() - 1;
    let (rest, remote) = cluster.nodes().split_at(last * ZONES.len());
    let hosts: Vec<&str> = remote.iter().map(|node| node.plan.http.as_str()).collect();
    let peers: Vec<&str> = rest.iter().map(|node| node.plan.name.as_str()).collect();
    // curl makes a request for each combination of the items in braces.
    let base_url = format!("http://{{{}}}/api/v1/fault-injection", hosts.join(","));
    let mut page = Page::new(false);
    page.gap().line("try");
    for site in [0, last] {
        let port = port_of(&first_of(cluster, site).plan.resp);
        page.line(format!("  redis-cli -p {port} incr visits"));
    }
    page.line(format!("  {} status{}", program(), first_of(cluster, 0).api().hint()))
        .line(format!(
            "cutting {} off from the other sites, repeating the commands, and then healing the \
             partition",
            SITES[last]
        ))
        .line(format!("  curl -X POST '{base_url}/cut?peer={{{}}}'", peers.join(",")))
        .line(format!("  curl -X POST '{base_url}/heal'"))
        .print();
}

/// The first node of the site with this index.
fn first_of(cluster: &Cluster, site: usize) -> &NodeProcess {
    &cluster.nodes()[site * ZONES.len()]
}

/// Calls `act` with a client in each site, in order. Returns one line with each site's name and
/// result.
fn in_each_site(cluster: &Cluster, act: impl Fn(&mut Client) -> Result<String>) -> Result<String> {
    let mut parts = Vec::new();
    for (site, name) in SITES.iter().enumerate() {
        let mut redis = first_of(cluster, site).redis()?;
        let result = act(&mut redis).with_context(|| format!("in the site {name}"))?;
        parts.push(format!("{name} {result}"));
    }
    Ok(parts.join(", "))
}

/// Sends a command, and fails if the reply is an error.
fn call(redis: &mut Client, command: &[&str]) -> Result<()> {
    let reply = redis.call(command)?;
    ensure!(reply.error().is_none(), "{}: {reply:?}", command.join(" "));
    Ok(())
}

/// A relay in front of the cluster port of one node.
pub(super) struct Relay {
    /// Address that the other nodes dial.
    listen: String,
    /// Cluster address of the node.
    target: String,
    /// Name of each node that may dial, with the delay in each direction.
    delays: Vec<(String, Duration)>,
}

impl Relay {
    /// Returns the delay for a connection that starts with the bytes `first`, or `None` if they
    /// contain no known node name.
    fn delay_for(&self, first: &[u8]) -> Option<Duration> {
        // The `Hello` message is never encrypted, and contains the dialler's name after a length
        // byte. Random bytes follow, which could look like another name, so the first match counts.
        let named_at = |at: usize| {
            let length = usize::from(first[at]);
            let word = first.get(at + 1..at + 1 + length)?;
            self.delays.iter().find(|(name, _)| name.as_bytes() == word).map(|(_, delay)| *delay)
        };
        (0..first.len()).find_map(named_at)
    }
}

/// Starts the relays on a thread that runs until the process ends.
pub(super) fn start_relays(relays: Vec<Relay>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for relay in relays {
        let listener = runtime.block_on(TcpListener::bind(relay.listen.as_str()))?;
        runtime.spawn(accept(listener, Arc::new(relay)));
    }
    thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(())
}

async fn accept(listener: TcpListener, relay: Arc<Relay>) {
    loop {
        let Ok((dialler, _)) = listener.accept().await else {
            sleep(RELAY_ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // An error closes both connections. The nodes log that, and dial again.
        tokio::spawn(forward(dialler, Arc::clone(&relay)));
    }
}

/// Connects a dialler with the node, until both have closed or one fails.
async fn forward(mut dialler: TcpStream, relay: Arc<Relay>) -> io::Result<()> {
    let mut first = Vec::new();
    let delay = loop {
        if let Some(delay) = relay.delay_for(&first) {
            break delay;
        }
        // An unknown node, which the user may have started, gets no delay.
        if first.len() >= NAME_SEARCH_BYTES || dialler.read_buf(&mut first).await? == 0 {
            break Duration::ZERO;
        }
    };
    sleep(delay).await;
    let mut node = TcpStream::connect(relay.target.as_str()).await?;
    node.set_nodelay(true)?;
    dialler.set_nodelay(true)?;
    node.write_all(&first).await?;
    if delay.is_zero() {
        // Even a timer that is due takes up to a millisecond, which would slow local writes.
        return tokio::io::copy_bidirectional(&mut dialler, &mut node).await.map(drop);
    }
    let (from_dialler, to_dialler) = dialler.into_split();
    let (from_node, to_node) = node.into_split();
    tokio::try_join!(
        copy_delayed(from_dialler, to_node, delay),
        copy_delayed(from_node, to_dialler, delay)
    )?;
    Ok(())
}

/// Copies one direction of a connection. Every byte arrives `delay` later, and so does the end.
async fn copy_delayed(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel::<(time::Instant, Vec<u8>)>(MAX_CHUNKS_IN_FLIGHT);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            // Treat a reset like the end of the input, so that the delayed bytes are still
            // delivered.
            let count = from.read(&mut buffer).await.unwrap_or(0);
            let sent = sender.send((time::Instant::now() + delay, buffer[..count].to_vec())).await;
            if count == 0 || sent.is_err() {
                return Ok::<(), io::Error>(());
            }
        }
    };
    let write = async move {
        while let Some((due, bytes)) = receiver.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_complete_name_in_a_hello_chooses_the_delay() {
        let remote = Duration::from_millis(40);
        let delays = vec![("eu1".to_owned(), Duration::ZERO), ("us1".to_owned(), remote)];
        let relay = Relay { listen: String::new(), target: String::new(), delays };
        assert_eq!(relay.delay_for(b"TMBL\x07tombolo\x03us1\x1c\x03eu1"), Some(remote));
        assert_eq!(relay.delay_for(b"TMBL\x07tombolo\x03us"), None);
        assert_eq!(relay.delay_for(b"TMBL\x07tombolo\x04us10"), None);
    }
}
