//! Scenes in which healthy clients must not wait for a node, a site or a transfer.
//!
//! The other runs have little data and links of unlimited bandwidth, so every sync ends at once.
//! They cannot notice that a client waits for one. A run of this module plays one [`Scene`] with
//! *thin* links, which have little bandwidth, and with megabytes of data. Meanwhile
//! [probes](crate::work::probes) measure every wait.
//!
//! Each scene has a *control*, which lacks the cause of the wait: for example, its links are wide.
//! If a scene fails and its controls pass, the failure is due to that cause, and not to the scene.
//!
//! The rates must be fair to the nodes. A sync keeps at least two values in flight on a link, and a
//! message may wait behind those bytes in each direction. With values of 20 KB, a round trip takes
//! 0.2 s at 400 KB/s. At 100 KB/s an election would exceed the limit of 2 s without any bug.

mod burst;
mod election;
mod restart;
mod returning;
mod subscribing;

use super::{Director, seconds};
use crate::client::{self, Client};
use crate::cluster::{Node, log_step_of, names};
use crate::plan::Scene;
use crate::report::Promise;
use crate::story::{fail, log_step};
use crate::work::Database;
use crate::work::probes::Probes;
use rand::RngExt as _;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_cli::client::{Batch, Reply};
use tombolo_world::bandwidth::{self, Capacity};
use tombolo_world::chance::{self, one_of};
use tombolo_world::now;

/// Factor by which the links of a control are wider.
const CONTROL_WIDENING: u64 = 100;

/// The network between all nodes that have no thin link. Without it, a connection could get a
/// small fixed buffer, and be a thin link by accident.
const LOCAL_NETWORK: Capacity = Capacity {
    bytes_per_second: 200_000_000,
    delay: Duration::ZERO,
    queue: Duration::from_millis(5),
};

/// Bytes of values in one command of a bulk load.
const COMMAND_BYTES: usize = 40_000;

/// The commands of a probe. `INCR` and `LPOP` need the leader in tables of every consistency mode.
const WRITES: [&str; 4] = ["SET probe 1", "INCR count", "RPUSH jobs job", "LPOP jobs"];

/// A kind of table: the beginning of its name, and the arguments of `TOMBOLO CREATE`.
type TableKind = (&'static str, &'static str);

const ORDERED: TableKind = ("ordered", "CONSISTENCY ordered");
const EVENTUAL: TableKind = ("eventual", "CONSISTENCY eventual");
const ZONAL: TableKind = ("zonal", "CONSISTENCY zonal");
const EVICTING: TableKind = ("evicting", "CONSISTENCY ordered EVICT allkeys-lru");
const STRICT: TableKind = ("strict", "CONSISTENCY strict");

/// One run of a scene.
struct SceneRun {
    director: Director,
    is_control: bool,
}

/// Plays a scene, and checks that the cluster converges afterwards. No node may have started yet.
pub(super) async fn direct(director: Director, scene: Scene, is_control: bool) {
    let all = addresses(&director.cluster.nodes());
    bandwidth::limit(&all, &all, LOCAL_NETWORK);
    let mut run = SceneRun { director, is_control };
    match scene {
        Scene::NodeReturns => run.node_returns().await,
        Scene::SidesMerge => run.sides_merge().await,
        Scene::SiteRestarts => run.site_restarts().await,
        Scene::Burst => run.burst().await,
        Scene::Subscribe => run.subscribe().await,
        Scene::FirstElection => run.first_election().await,
        Scene::LeaderChanges => run.leader_changes().await,
    }
    run.director.check_final_state().await;
}

/// Draws the capacity of a thin link.
fn thin_link(delay: Duration) -> Capacity {
    let bytes_per_second = one_of([400_000, 600_000, 800_000]);
    Capacity { bytes_per_second, delay, queue: chance::millis(20..60) }
}

/// Draws a number of bytes that need many seconds on a link.
fn bulk_bytes(link: Capacity) -> usize {
    (link.bytes_per_second * chance::within(6..11)) as usize
}

fn addresses(nodes: &[&Node]) -> Vec<IpAddr> {
    nodes.iter().map(|node| node.machine.ip).collect()
}

fn any_of(nodes: &[&'static Node]) -> &'static Node {
    chance::pick(nodes.iter().copied()).expect("there are nodes")
}

/// Delays all packets between two groups of nodes.
fn set_distance(near: &[&'static Node], far: &[&'static Node], delay: Duration) {
    for one in near {
        let jitter = Duration::from_millis(1);
        far.iter().for_each(|other| one.machine.set_distance(other.machine, delay, jitter));
    }
}

/// Starts a probe of each table on each node.
fn probe_writes(probes: &mut Probes, nodes: &[&'static Node], tables: &[String]) {
    log_step_of(nodes, &format!("clients write to {}, and must not wait", tables.join(" ")));
    for node in nodes {
        tables.iter().for_each(|table| probes.start(node, table, &WRITES));
    }
}

impl SceneRun {
    /// Returns the nodes of a random site, and all other nodes.
    fn pick_site(&self) -> (Vec<&'static Node>, Vec<&'static Node>) {
        let site = self.director.cluster.any_node().site();
        self.director.cluster.nodes().into_iter().partition(|node| node.site() == site)
    }

    /// Makes all connections between two groups of nodes share one link.
    fn connect_by(&self, near: &[&'static Node], far: &[&'static Node], mut link: Capacity) {
        link.bytes_per_second *= if self.is_control { CONTROL_WIDENING } else { 1 };
        log_step(format_args!("{} | {}: {link:?}", names(near), names(far)));
        set_distance(near, far, link.delay);
        bandwidth::limit(&addresses(near), &addresses(far), link);
    }

    /// Creates a table of each kind, and waits until all nodes serve them. Returns their names.
    async fn create_tables(&mut self, kinds: &[TableKind]) -> Vec<String> {
        let cluster = self.director.cluster;
        let mut tables = Vec::new();
        for kind in kinds {
            // The nodes sync their tables in some order, so the names must vary.
            let name = format!("t{}-{}", chance::within(0..100_000), kind.0);
            self.create_table(&name, kind.1).await;
            cluster.databases.borrow_mut().push(Database::new(None, &name, *kind == STRICT));
            tables.push(name);
        }
        self.director.wait_until_serving().await;
        tables
    }

    async fn create_table(&self, name: &str, arguments: &str) {
        self.create_through(self.director.cluster.any_node(), name, arguments).await;
    }

    async fn create_through(&self, node: &'static Node, name: &str, arguments: &str) {
        let cluster = self.director.cluster;
        let create = format!("TOMBOLO CREATE {name} {arguments}");
        while let Err(error) = client::call(cluster, node, &create).await {
            if now() > seconds(60) {
                fail(Promise::MajorityServes, format!("{create}: {}", error.text()));
            }
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Connects to a node that must serve the table.
    async fn client(&self, node: &'static Node, table: &str) -> Client {
        self.director.client_of(node, table).await.unwrap_or_else(|error| {
            fail(
                Promise::MajorityServes,
                format!("SELECT {table} on {}: {}", node.name(), error.text()),
            )
        })
    }

    /// Writes about `bytes` bytes that cannot be compressed, as strings or as hashes.
    async fn load(&self, node: &'static Node, table: &str, bytes: usize) {
        let value_bytes = one_of([1_000, 4_000, 20_000]);
        let command = one_of(["MSET", "HSET"]);
        let what = format!("{command} writes {bytes} bytes to {table}, in values of {value_bytes}");
        log_step_of(&[node], &what);
        let mut client = self.client(node, table).await;
        let mut random = chance::fork();
        for _ in 0..bytes.div_ceil(2 * COMMAND_BYTES) {
            let mut batch = Batch::default();
            for _ in 0..2 {
                let key = || format!("bulk:{:x}", chance::any()).into_bytes();
                let mut args = vec![command.as_bytes().to_vec()];
                args.extend((command == "HSET").then(key));
                for _ in 0..COMMAND_BYTES / value_bytes {
                    let mut value = vec![0; value_bytes];
                    random.fill(&mut value[..]);
                    args.extend([key(), value]);
                }
                batch.push(&args);
            }
            if let Err(error) = client.call_last(batch).await {
                fail(
                    Promise::MajorityServes,
                    format!("{command} on {}: {}", node.name(), error.text()),
                );
            }
        }
    }

    /// Ends all faults, and waits until the cluster is healthy and has been so for a moment.
    async fn heal(&mut self) {
        self.director.repair_all().await;
        // The nodes may not have noticed yet that they differ.
        sleep(seconds(2)).await;
        self.director.wait_until_serving().await;
        log_step("the cluster is healthy");
        sleep(seconds(2)).await;
    }
}

/// Sends a command that must not fail.
async fn must_call(client: &mut Client, command: &str) -> Reply {
    let node = client.node.name();
    let reply = client.call(command).await;
    reply.unwrap_or_else(|error| {
        fail(Promise::MajorityServes, format!("{command} on {node}: {error:?}"))
    })
}
