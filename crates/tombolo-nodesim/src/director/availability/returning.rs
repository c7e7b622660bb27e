//! Nodes return over thin links, and have missed much.
//!
//! Suppose that node n1 is cut off while n2 and n3 take 4 MB of writes. After the heal n1 needs ten
//! seconds to fetch them. The clients of n2 and n3 do not need n1, so they must not wait, although
//! n1 has the lowest name and will lead in the end. If n1 has clients too, neither side may wait.
//!
//! Until the merge is nearly done there may thus be two leaders. Clients that follow
//! `/ready?majority` or a Sentinel must reach only one of them. They cannot see leaders, so the
//! oracle asks for one lock on both sides at once, through nodes that are offered to such clients.

use super::super::faults::split;
use super::super::lifecycle::swap_disk;
use super::super::seconds;
use super::{EVENTUAL, EVICTING, ORDERED, STRICT, SceneRun, ZONAL};
use super::{any_of, bulk_bytes, probe_writes, thin_link};
use crate::client::{self, Client, Outcome, text};
use crate::cluster::{Cluster, Node, names};
use crate::report::{Action, Promise, Situation};
use crate::story::{at, cover, fail};
use crate::work::{self, probes::Probes};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

/// Time within which both sides of a partition have a leader, and accept clients again. A former
/// master turns its clients away for 4 s after it has noticed the partition.
const FAILOVER_TIME: Duration = Duration::from_secs(9);

/// The two sides of a scene, and the tables that differ between them.
#[derive(Clone)]
struct Sides {
    minority: Vec<&'static Node>,
    majority: Vec<&'static Node>,
    tables: Vec<String>,
    /// The size of the writes of one side.
    bulk_bytes: usize,
}

impl SceneRun {
    /// One node is away, and only the others take writes.
    pub(super) async fn node_returns(&mut self) {
        let sides = self.prepare_sides(1).await;
        let absent = sides.minority[0];
        match one_of([Action::Isolate, Action::Isolate, Action::Stop, Action::LoseDisk]) {
            Action::LoseDisk => self.director.faults.push(swap_disk(absent, Action::Kill).await),
            action => _ = self.director.inject_at(action, absent).await,
        }
        sleep(FAILOVER_TIME).await;
        let mut probes = Probes::new(self.director.cluster);
        probe_writes(&mut probes, &sides.majority, &sides.tables);
        self.load_side(&sides.majority, &sides).await;
        self.merge(probes, &sides).await;
        cover(Situation::NodeCaughtUp);
    }

    /// Both sides of a partition take writes.
    pub(super) async fn sides_merge(&mut self) {
        let cluster = self.director.cluster;
        let sides = self.prepare_sides(usize::from(cluster.plan.nodes - 1) / 2).await;
        // These clients check that the change of the leaders loses and repeats no write.
        let clients = [(); 2].map(|()| spawn_local(work::client(cluster)));
        self.director.faults.extend(split(&sides.minority, &sides.majority));
        sleep(FAILOVER_TIME).await;
        let mut probes = Probes::new(cluster);
        probe_writes(&mut probes, &cluster.nodes(), &sides.tables);
        self.load_side(&sides.majority, &sides).await;
        self.load_side(&sides.minority, &sides).await;
        self.merge(probes, &sides).await;
        cluster.is_over.set(true);
        for client in clients {
            client.await.expect("a panic ends the run");
        }
        cover(Situation::SidesMerged);
    }

    /// Chooses a minority of `size` nodes, gives each of them a thin link to each other node, and
    /// creates the tables.
    async fn prepare_sides(&mut self, size: usize) -> Sides {
        let mut majority = self.director.cluster.nodes();
        let mut minority = Vec::new();
        for _ in 0..size {
            let index = if percent(60) { 0 } else { chance::within(0..majority.len() as u64) };
            minority.push(majority.remove(index as usize));
        }
        let link = thin_link(chance::millis(1..20));
        for one in &minority {
            majority.iter().for_each(|other| self.connect_by(&[one], &[other], link));
        }
        let kinds = [(); 2].map(|()| one_of([ORDERED, EVENTUAL, ZONAL, EVICTING]));
        let tables = self.create_tables(&kinds).await;
        // With a strict table, the voters decide which side has the majority.
        if percent(30) {
            self.create_tables(&[STRICT]).await;
        }
        Sides { minority, majority, tables, bulk_bytes: bulk_bytes(link) }
    }

    /// Writes the bulk data of one side, to the first table or to both.
    async fn load_side(&self, side: &[&'static Node], sides: &Sides) {
        let tables = &sides.tables[..one_of([1, 2])];
        for table in tables {
            self.load(any_of(side), table, sides.bulk_bytes / tables.len()).await;
        }
    }

    /// Heals the cluster while the `probes` run. Checks the locks meanwhile, and afterwards.
    async fn merge(&mut self, mut probes: Probes, sides: &Sides) {
        let cluster = self.director.cluster;
        for table in sides.tables.clone() {
            let sides = sides.clone();
            probes.repeat(async move || check_offered_nodes(cluster, &sides, &table).await);
        }
        sleep(seconds(1)).await;
        self.heal().await;
        probes.stop().await;
        for table in &sides.tables {
            for (one, other) in sides.pairs(table) {
                let granted = race_for_lock(cluster, [one, other], table).await;
                if !matches!(granted, [Ok(true), Ok(false)] | [Ok(false), Ok(true)]) {
                    let nodes = names(&[one, other]);
                    let text = format!("in the end, SET NX in {table} on {nodes} gets {granted:?}");
                    fail(Promise::OneOrder, text);
                }
            }
        }
    }
}

impl Sides {
    /// Returns the pairs of nodes, one of each side, that share a leader in a healthy cluster.
    fn pairs(&self, table: &str) -> Vec<(&'static Node, &'static Node)> {
        let all = self.minority.iter().flat_map(|one| self.majority.iter().map(|it| (*one, *it)));
        all.filter(|(one, other)| !table.ends_with(ZONAL.0) || one.site() == other.site()).collect()
    }
}

/// Checks that two nodes of different sides do not both grant a lock, if a load balancer or a
/// Sentinel sends clients to both.
async fn check_offered_nodes(cluster: &'static Cluster, sides: &Sides, table: &str) {
    let Some((one, other)) = chance::pick(sides.pairs(table)) else { return };
    let Some(one_offer) = offer_of(cluster, one).await else { return };
    let Some(other_offer) = offer_of(cluster, other).await else { return };
    let began = now();
    if let [Ok(true), Ok(true)] = race_for_lock(cluster, [one, other], table).await {
        let text = format!("at {}, {one_offer} and {other_offer}", at(began));
        fail(Promise::OneLockHolder, format!("{text}, and both grant one SET NX in {table}"));
    }
    let what = || format!("SET NX in {table}, although {one_offer} and {other_offer}");
    work::probes::check_wait(began, what);
}

/// Describes how a load balancer or a Sentinel sends clients to `node`, if one does.
async fn offer_of(cluster: &'static Cluster, node: &'static Node) -> Option<String> {
    let name = node.name();
    if client::http(cluster, node, "GET /ready?majority", &[]).await.is_ok() {
        return Some(format!("{name} passes /ready?majority"));
    }
    let sentinel = cluster.plan.has_sentinels.then(|| cluster.any_node())?;
    let master = client::master(cluster, sentinel).await?;
    (master.name() == name).then(|| format!("the Sentinel of {} names {name}", sentinel.name()))
}

/// Asks two nodes for the same new lock at the same time. Returns for each whether it grants it.
async fn race_for_lock(
    cluster: &'static Cluster,
    nodes: [&'static Node; 2],
    table: &str,
) -> [Outcome<bool>; 2] {
    let command = format!("SET lock:{} 1 NX", chance::any());
    let take = async |node| -> Outcome<bool> {
        let mut client = Client::connect(cluster, node).await?;
        client.select(table).await?;
        Ok(text(&client.call(&command).await?) == "OK")
    };
    tokio::join!(take(nodes[0]), take(nodes[1])).into()
}
