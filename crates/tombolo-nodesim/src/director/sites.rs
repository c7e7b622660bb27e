//! A run with three sites that are far apart, with zonal databases and a strict one
//! (`docs/reference/sites.md`).
//!
//! The run alternates between a phase without faults and a phase with one fault. For example, the
//! site `asia` is cut off for 40 s. The clients of `eu` and `us` must not wait meanwhile, the
//! status must show the lag of `asia`, and after the heal the missed writes must cross to `asia`
//! only once.

use super::faults::{end, split};
use super::health::serves;
use super::lifecycle::swap_disk;
use super::{Director, seconds};
use crate::client::{self, Client, number};
use crate::cluster::{Node, log_step_of};
use crate::report::{Action, Promise, Situation};
use crate::story::{cover, fail, log_step};
use crate::work::sites::{DATABASE, Site, SiteCondition};
use crate::work::{self, Database};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tombolo_cli::client::{Batch, Reply};
use tombolo_world::chance::{self, one_of};
use tombolo_world::now;

/// Milliseconds of the round trips between the sites: 0 and 1, 1 and 2, 2 and 0. In the last set
/// a detour is faster than the direct way.
const ROUND_TRIPS: [[u64; 3]; 3] = [[80, 150, 220], [150, 250, 350], [80, 80, 300]];

const JITTER: Duration = Duration::from_millis(5);

/// Number and size of the values by which the crossing bytes are counted.
const LOAD: (usize, usize) = (200, 10_000);

struct SitesRun {
    director: Director,
    sites: [&'static Site; 3],
    round_trips: [Duration; 3],
    /// Number of acknowledged increments that may have been lost when a site was killed.
    may_be_lost: u64,
}

pub(super) async fn direct(director: Director) {
    let cluster = director.cluster;
    let sites = ["eu", "us", "asia"].map(|name| Site::new(cluster, name));
    let round_trips = one_of(ROUND_TRIPS).map(Duration::from_millis);
    log_step(format_args!("the round trips are {round_trips:?}"));
    let mut run = SitesRun { director, sites, round_trips, may_be_lost: 0 };
    run.set_distances();
    run.create_databases().await;
    run.load_scripts().await;
    run.check_strict_at_rest().await;
    run.check_locks_together().await;
    let mut clients: Vec<_> =
        (0..cluster.plan.clients).map(|_| spawn_local(work::client(cluster))).collect();
    clients.extend(sites.map(|site| spawn_local(site.work(cluster, round_trips[0]))));
    let ends = now() + cluster.plan.lasts;
    while now() < ends {
        run.check_without_faults().await;
        let at = chance::within(0..3) as usize;
        let [site, next, third] = [0, 1, 2].map(|step| sites[(at + step) % 3]);
        match chance::within(0..8) {
            0..2 => run.cut_off(site, [next, third]).await,
            2 => run.cut_two_sites(site, next).await,
            3 => run.slow_down(site).await,
            4 => run.replace_disk(site).await,
            5 => run.kill(site).await,
            _ => run.toggle_zonal(site).await,
        }
    }
    run.check_without_faults().await;
    cluster.is_over.set(true);
    for client in clients {
        client.await.expect("a panic ends the run");
    }
    sleep(seconds(5)).await;
    run.check_end().await;
    run.director.check_final_state().await;
}

impl SitesRun {
    fn set_distances(&self) {
        for (at, round_trip) in self.round_trips.into_iter().enumerate() {
            for one in &self.sites[at].nodes {
                let others = self.sites[(at + 1) % 3].nodes.iter();
                others.for_each(|it| one.machine.set_distance(it.machine, round_trip / 2, JITTER));
            }
        }
    }

    fn set_condition(&self, condition: SiteCondition) {
        self.sites.iter().for_each(|site| site.set_condition(condition));
    }

    /// Sends a command to the database of the sites, which must not fail.
    async fn call(&self, node: &'static Node, line: &str) -> Reply {
        let calling = async { self.director.client_of(node, DATABASE).await?.call(line).await };
        let text = |error: client::RequestError| {
            format!("{} replies to {line:.40} with {error:?}", node.name())
        };
        calling.await.unwrap_or_else(|error| fail(Promise::MajorityServes, text(error)))
    }

    async fn status(&self, node: &'static Node) -> Value {
        let body = client::http(self.director.cluster, node, "GET /api/v1/status", &[]).await;
        let status = body.ok().and_then(|body| serde_json::from_slice(&body).ok());
        status.unwrap_or_else(|| {
            fail(Promise::MajorityServes, format!("{} has no status", node.name()))
        })
    }

    /// Returns a counter of the links of a node, summed over those to other sites.
    async fn remote_link_counter(&self, node: &'static Node, counter: &str) -> u64 {
        let nodes = self.director.cluster.nodes();
        let is_far = |link: &&Value| {
            nodes.iter().any(|it| link["peer"] == it.name() && it.site() != node.site())
        };
        let status = self.status(node).await;
        let links = status["links"].as_array().into_iter().flatten();
        links.filter(is_far).map(|link| link[counter].as_u64().expect("a link has it")).sum()
    }

    async fn lag(&self, node: &'static Node, site: &Site) -> Duration {
        let status = self.status(node).await;
        let found =
            status["sites"].as_array().into_iter().flatten().find(|it| it["name"] == site.name);
        let lag = found.and_then(|it| it["lag_ms"].as_u64()).map(Duration::from_millis);
        lag.unwrap_or_else(|| {
            fail(Promise::SiteLag, format!("{} lacks {}", node.name(), site.name))
        })
    }

    async fn create_databases(&mut self) {
        let cluster = self.director.cluster;
        for (number, name, consistency) in
            [(1, "locks", "strict"), (2, "carts", "zonal"), (DATABASE, "sessions", "zonal")]
        {
            let create = format!("TOMBOLO CREATE {name} CONSISTENCY {consistency} INDEX {number}");
            while let Err(error) = client::call(cluster, self.sites[0].nodes[0], &create).await {
                if now() > seconds(60) {
                    fail(Promise::MajorityServes, format!("{create}: {}", error.text()));
                }
                sleep(Duration::from_millis(300)).await;
            }
            let database = Database::new(Some(number), name, consistency == "strict");
            cluster.databases.borrow_mut().extend((number != DATABASE).then_some(database));
        }
        self.director.wait_until_serving().await;
    }

    /// Loads the Lua scripts in advance. Their table is not zonal, so the first use of a script
    /// would send an op to every node, and disturb the count of crossing ops.
    async fn load_scripts(&self) {
        let node = self.sites[0].nodes[0];
        for script in work::sites::scripts() {
            let load = Batch::of(["SCRIPT", "LOAD", script]);
            let loading =
                async { self.director.client_of(node, DATABASE).await?.call_last(load).await };
            if let Err(error) = loading.await {
                fail(Promise::MajorityServes, format!("SCRIPT LOAD: {}", error.text()));
            }
        }
    }

    /// Checks that the strict tables keep their leader, and that a lone write is fast.
    async fn check_strict_at_rest(&self) {
        sleep(seconds(3)).await;
        let longest = self.round_trips[2] + 2 * JITTER + 4 * self.director.cluster.plan.tick;
        let mut leaders = BTreeSet::new();
        for node in self.director.cluster.nodes() {
            let Ok(mut client) = self.director.client_of(node, 1).await else { continue };
            sleep(seconds(1)).await;
            let began = now();
            let taken = client.call(&format!("SET lock:{} me NX", node.name())).await;
            if taken.is_err() || now() - began > 2 * longest {
                let text = format!("{} replies {taken:?} after {:?}", node.name(), now() - began);
                fail(Promise::StrictAcrossSites, text);
            }
            leaders.insert(self.status(node).await["strict"]["leader"].to_string());
        }
        if leaders.len() > 1 {
            fail(
                Promise::StrictAcrossSites,
                format!("without a fault, the leaders are {leaders:?}"),
            );
        }
    }

    /// Checks that a strict write which is concurrent with others waits for at most one more round
    /// trip to a majority.
    async fn check_locks_together(&self) {
        let [_, majority, longest] = self.round_trips;
        let limit = longest + 2 * majority + 3 * (2 * JITTER + 4 * self.director.cluster.plan.tick);
        let mut clients = Vec::new();
        for node in self.director.cluster.nodes() {
            clients.extend(self.director.client_of(node, 1).await);
        }
        let lock = |mut client: Client| async move {
            for number in 0..5 {
                let name = client.node.name();
                let began = now();
                let taken = client.call(&format!("SET lock:{name}:{number} me NX")).await;
                if taken.is_err() || now() - began > limit {
                    let text = format!("{name} replies {taken:?} after {:?}", now() - began);
                    fail(Promise::StrictAcrossSites, text);
                }
            }
        };
        for locking in clients.into_iter().map(lock).map(spawn_local).collect::<Vec<_>>() {
            locking.await.expect("a panic ends the run");
        }
    }

    /// Repairs all faults, and checks the promises that hold only without faults.
    async fn check_without_faults(&mut self) {
        self.director.repair_all().await;
        self.director.wait_until_serving().await;
        sleep(seconds(6)).await;
        log_step("the sites have no faults");
        self.set_condition(SiteCondition::NoFault);
        let mut before = Vec::new();
        for node in self.director.cluster.nodes() {
            before.push((node, self.remote_link_counter(node, "ops_in").await));
        }
        sleep(seconds(3)).await;
        let mut gateways = Vec::new();
        for (node, ops) in before {
            gateways.extend(
                (self.remote_link_counter(node, "ops_in").await > ops).then(|| node.site()),
            );
            self.check_sentinel(node).await;
        }
        if gateways.len() > self.sites.len() {
            fail(Promise::CrossesOnce, format!("ops have arrived in {gateways:?}"));
        }
        let lag = self.lag(self.sites[0].nodes[0], self.sites[2]).await;
        if lag > seconds(1) {
            fail(Promise::SiteLag, format!("a healthy site lags by {lag:?}"));
        }
        self.set_condition(SiteCondition::RemoteFault);
    }

    async fn check_sentinel(&self, node: &'static Node) {
        let master = client::master(self.director.cluster, node).await;
        if master.is_none_or(|it| it.site() != node.site()) {
            fail(Promise::Sentinel, format!("{} names {:?}", node.name(), master.map(Node::name)));
        }
    }

    /// Writes values that cannot be compressed. Returns their size.
    async fn load(&self, node: &'static Node) -> u64 {
        let (count, size) = LOAD;
        for number in 0..count {
            let letters = (0..size).map(|_| char::from(b'!' + chance::within(0..94) as u8));
            self.call(node, &format!("SET load:{number} {}", letters.collect::<String>())).await;
        }
        (count * size) as u64
    }

    /// Checks that `nodes`, whose links are all new, have received fewer than `limit` bytes from
    /// other sites.
    async fn check_crossed(&self, nodes: &[&'static Node], limit: u64) {
        let mut crossed = 0;
        for node in nodes {
            crossed += self.remote_link_counter(node, "bytes_in").await;
        }
        if crossed >= limit {
            fail(Promise::CrossesOnce, format!("{} has got {crossed} bytes", nodes[0].site()));
        }
    }

    async fn cut_off(&mut self, site: &Site, others: [&Site; 2]) {
        let rest: Vec<_> = others.iter().flat_map(|it| &it.nodes).copied().collect();
        self.director.faults.extend(split(&site.nodes, &rest));
        let began = now();
        sleep(seconds(one_of([10, 10, 40]))).await;
        let missed = self.load(rest[0]).await;
        for node in self.director.cluster.nodes() {
            self.check_sentinel(node).await;
        }
        let lag = self.lag(rest[0], site).await;
        let cut = now() - began;
        if lag + seconds(2) < cut || lag > cut * 4 / 3 + seconds(1) {
            fail(Promise::SiteLag, format!("{cut:?} into a cut, {} lags by {lag:?}", site.name));
        }
        if let Err(error) = serves(self.director.cluster, rest[0], "1").await {
            fail(Promise::StrictAcrossSites, format!("without {}: {}", site.name, error.text()));
        }
        self.director.repair_all().await;
        self.director.wait_until_serving().await;
        self.check_crossed(&site.nodes, missed * 19 / 10).await;
        cover(Situation::SiteCutOff);
    }

    /// Cuts two sites from each other. Their writes must go through the third.
    async fn cut_two_sites(&mut self, one: &Site, other: &Site) {
        self.director.faults.extend(split(&one.nodes, &other.nodes));
        sleep(chance::millis(0..8_000)).await;
        let key = format!("detour:{}", chance::any());
        self.call(one.nodes[0], &format!("SET {key} 1")).await;
        sleep(seconds(10)).await;
        for node in other.nodes.iter().copied() {
            if number(&self.call(node, &format!("EXISTS {key}")).await) == 0 {
                fail(
                    Promise::Convergence,
                    format!("{} lacks a write of {}", node.name(), one.name),
                );
            }
        }
        cover(Situation::TwoSitesCut);
    }

    async fn slow_down(&self, site: &Site) {
        let limit = Duration::from_millis(one_of([600, 2_000, 6_000]));
        log_step_of(&site.nodes, &format!("packets to other sites take up to {limit:?}"));
        for far in self.director.cluster.nodes().into_iter().filter(|it| it.site() != site.name) {
            site.nodes.iter().for_each(|node| node.machine.set_delay(far.machine, limit));
        }
        sleep(seconds(one_of([3, 20]))).await;
        self.set_distances();
        cover(Situation::SiteSlowed);
    }

    /// Gives a node an empty disk. Its initial sync must come from its own site.
    async fn replace_disk(&mut self, site: &Site) {
        let node = *chance::pick(&site.nodes).expect("a site has nodes");
        let size = self.load(node).await;
        site.set_condition(SiteCondition::LocalFault);
        let down = swap_disk(node, one_of([Action::Kill, Action::Stop])).await;
        self.director.repair(down).await;
        self.director.wait_until_serving().await;
        self.check_crossed(&[node], size / 2).await;
        cover(Situation::SiteNodeResynced);
    }

    async fn kill(&mut self, site: &Site) {
        site.set_condition(SiteCondition::LocalFault);
        let is_recent = |(time, _): &&(Duration, u64)| *time + seconds(1) > now();
        self.may_be_lost += site.counted.borrow().iter().filter(is_recent).count() as u64;
        self.director.faults.push(end(Action::Kill, site.nodes.clone()).await);
        sleep(seconds(one_of([1, 10]))).await;
        cover(Situation::SiteKilled);
    }

    /// Makes the database ordered, and then zonal again. While it is ordered, no two increments may
    /// return the same number.
    async fn toggle_zonal(&self, site: &Site) {
        self.set_condition(SiteCondition::Altered);
        log_step_of(&site.nodes[..1], "makes the sessions ordered");
        self.call(site.nodes[0], "TOMBOLO ALTER sessions CONSISTENCY ordered").await;
        let known = now() + self.round_trips[2];
        sleep(chance::millis(0..one_of([500, 10_000]))).await;
        let counted = self.sites.iter().flat_map(|site| site.counted.borrow().clone());
        let mut replies = BTreeSet::new();
        for (_, reply) in counted.filter(|(time, _)| *time > known) {
            if !replies.insert(reply) {
                fail(Promise::OneOrder, format!("two leaders of an ordered table count {reply}"));
            }
        }
        let node = self.director.cluster.any_node();
        log_step_of(&[node], "makes the sessions zonal");
        // A node that has not heard of the first alteration would find nothing to change.
        sleep(known.saturating_sub(now())).await;
        self.call(node, "TOMBOLO ALTER sessions CONSISTENCY zonal").await;
        cover(Situation::ZonalToggled);
    }

    /// Checks that the increments of all sites add up, and that no limiter has lost its expiry.
    async fn check_end(&self) {
        let counted: u64 = self.sites.iter().map(|it| it.counted.borrow().len() as u64).sum();
        let uncertain: u64 = self.sites.iter().map(|it| it.uncertain.get()).sum();
        for node in self.director.cluster.nodes() {
            let sum = number(&self.call(node, "GET common").await);
            if !(counted - self.may_be_lost..=counted + uncertain).contains(&sum) {
                let text = format!("{} shows {sum} after {counted} increments", node.name());
                fail(if sum < counted { Promise::NothingLost } else { Promise::AtMostOnce }, text);
            }
            let windows = self.call(node, "KEYS window:*").await;
            if !windows.elements().is_empty() {
                fail(Promise::Expiry, format!("{} still has {windows:?}", node.name()));
            }
        }
    }
}
