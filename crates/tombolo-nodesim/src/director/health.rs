//! The checks of the entire cluster: liveness, voters, Sentinels and convergence. They run at three
//! moments:
//!
//! - `check_during_faults` lets the active faults last, and checks the service that is left. For
//!   example, with n1 cut off, n2 and n3 must serve the strict tables, and no Sentinel may name n1.
//! - `wait_until_healthy` follows the repair of all faults. The cluster must recover in bounded
//!   time.
//! - `check_final_state` runs after the clients have stopped. All nodes must converge, and must
//!   have every write that was promised to survive.

use super::faults::Fault;
use super::{Director, seconds};
use crate::client::{self, Client, Outcome, RequestError, field, number, text};
use crate::cluster::{Cluster, Node, names};
use crate::report::{Promise, Situation};
use crate::story::{cover, fail, log_step};
use crate::work::Database;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tombolo_cli::client::Reply;
use tombolo_world::disk::Health;
use tombolo_world::{network, now};

/// Time after the repair of a failing disk within which its voter must try the disk again. That is
/// the minute of `docs/reference/consistency.md`, plus the time of the probes.
const RETRIED_WITHIN: Duration = Duration::from_secs(75);

/// Time after the last fault within which the cluster must be healthy.
const HEALTHY_WITHIN: Duration = Duration::from_secs(100);

/// Time after its start within which a node without `expect` stops waiting for unreachable peers.
/// That is the 30 s of `bootstrap-timeout`, plus the time for the initial sync.
const BOOTSTRAPPED_WITHIN: Duration = Duration::from_secs(40);

/// Time for which nothing changes before a cluster with faults is checked.
const QUIET_PERIOD: Duration = Duration::from_secs(25);

/// Number of tasks that an idle node may have: a base number, and a number for each node of the
/// cluster.
const MAX_TASKS: (usize, usize) = (60, 15);

/// A promise that is not met yet, with the details. It becomes a failure at the deadline.
struct UnmetPromise(Promise, String);

/// The tables of a node, each with its config and its fingerprint.
pub type Listing = BTreeMap<String, (String, String)>;

/// Returns `Ok` if a node accepts a write to a database, or refuses it only for lack of memory.
pub async fn serves(cluster: &'static Cluster, node: &'static Node, database: &str) -> Outcome<()> {
    let mut client = Client::connect(cluster, node).await?;
    client.select(database).await?;
    match client.call("INCR probes").await {
        Err(RequestError::Refused(why)) if why.starts_with("OOM") => Ok(()),
        outcome => outcome.map(drop),
    }
}

pub async fn listing(cluster: &'static Cluster, node: &'static Node) -> Outcome<Listing> {
    let tables = client::call(cluster, node, "TOMBOLO TABLES").await?;
    let entry = |table| {
        let [name, config, fingerprint] =
            ["name", "config", "fingerprint"].map(|it| text(field(table, it)).to_owned());
        (name, (config, fingerprint))
    };
    Ok(tables.elements().iter().map(entry).collect())
}

/// Returns the voters that a node knows, each with true if it is up.
pub async fn voters(
    cluster: &'static Cluster,
    node: &'static Node,
) -> Outcome<Vec<(String, bool)>> {
    let status = client::call(cluster, node, "TOMBOLO STATUS").await?;
    let nodes = field(field(&status, "strict"), "nodes").elements().iter();
    let is_set = |peer: &Reply, name| number(field(peer, name)) == 1;
    let voters = nodes.filter(|peer| is_set(peer, "votes"));
    Ok(voters.map(|it| (text(field(it, "name")).to_owned(), is_set(it, "up"))).collect())
}

/// Returns true if all voters are up, and tolerate as many failures as the nodes with a disk allow:
/// the loss of any one of three zones, or else that of any minority.
fn are_enough(voters: &[(String, bool)], nodes: &[&Node]) -> bool {
    let able = || nodes.iter().filter(|node| node.has_disk);
    let zones: BTreeSet<_> = able().filter_map(|node| node.zone).collect();
    let is_expendable = |zone: &&str| {
        let votes = |node: &&&Node| voters.iter().any(|(name, _)| name == node.name());
        2 * able().filter(votes).filter(|node| node.zone == Some(zone)).count() < voters.len()
    };
    let with_disk = able().count();
    // Find the largest `tolerated` for which there are `2 * tolerated + 1` voters with at most
    // `tolerated` in each zone. Such voters tolerate `tolerated` failures, and the loss of a zone.
    let size = |zone: &&str| able().filter(|node| node.zone == Some(zone)).count();
    let fits = |tolerated: &usize| {
        zones.iter().map(|it| size(it).min(*tolerated)).sum::<usize>() > 2 * tolerated
    };
    let best = (1..=3).rev().find(fits).unwrap_or((with_disk - 1) / 2);
    // A machine that is gone permanently counts as up until its links time out, so also check that
    // each voter is still in the cluster.
    voters.iter().all(|(name, is_up)| *is_up && nodes.iter().any(|it| it.name() == name))
        && voters.len() >= with_disk.min(2)
        && (voters.len() - 1) / 2 == best
        && (zones.len() < 3 || zones.iter().all(is_expendable))
}

/// Returns true if a node says that it cannot use its files, and may still be waiting to try again.
fn distrusts_its_disk(node: &Node, served: &Outcome<()>) -> bool {
    node.repaired.get().is_some_and(|at| node.started.get() <= at && now() < at + RETRIED_WITHIN)
        && served.as_ref().is_err_and(|error| error.text().contains("because it cannot use"))
}

fn not_serving(node: &Node) -> impl FnOnce(RequestError) -> UnmetPromise {
    move |error| {
        UnmetPromise(Promise::MajorityServes, format!("{} replies {:?}", node.name(), error.text()))
    }
}

impl Director {
    /// Waits until every node serves every database, the voters are complete, and all Sentinels
    /// name a master. Then marks the cluster as healthy. All faults must have been repaired.
    pub(super) async fn wait_until_healthy(&mut self) {
        self.wait_for(async |director| {
            director.forget_gone_nodes().await;
            director.check_healthy().await
        })
        .await;
        self.was_healthy = now();
        let flapping_seconds =
            self.breaks.checked_sub(2).map_or(0, |more| 60.min(2 << more.min(5)));
        self.cluster.begin_healthy(self.clocks_settle.max(now() + seconds(flapping_seconds)));
    }

    /// Waits like `wait_until_healthy`, but does not mark the cluster as healthy.
    pub(super) async fn wait_until_serving(&mut self) {
        self.wait_for(async |director| director.check_healthy().await).await;
    }

    async fn wait_for(&mut self, check: impl AsyncFn(&mut Director) -> Result<(), UnmetPromise>) {
        let deadline = now() + HEALTHY_WITHIN;
        while let Err(UnmetPromise(promise, text)) = check(self).await {
            if now() > deadline {
                let text = format!("{} s after the last fault, {text}", HEALTHY_WITHIN.as_secs());
                fail(promise, text);
            }
            sleep(seconds(1)).await;
        }
    }

    async fn check_healthy(&mut self) -> Result<(), UnmetPromise> {
        let nodes = self.cluster.nodes();
        for database in self.cluster.live_databases() {
            for node in &nodes {
                let served = serves(self.cluster, node, &database.selector).await;
                served.map_err(not_serving(node)).map_err(|unmet| unmet.of(database))?;
            }
        }
        let is_alone = nodes.len() == 1;
        let has_voters = self.cluster.live_databases().iter().any(|it| it.is_strict());
        for node in nodes.iter().copied() {
            let voters = voters(self.cluster, node).await.map_err(not_serving(node))?;
            if has_voters && !are_enough(&voters, &nodes) {
                let text = format!("{} has the voters {voters:?}", node.name());
                return Err(UnmetPromise(Promise::Voters, text));
            }
            self.voters = voters.into_iter().map(|(name, _)| name).collect();
            let status = client::call(self.cluster, node, "TOMBOLO STATUS").await;
            let summary = text(field(&status.map_err(not_serving(node))?, "summary")).to_owned();
            let is_healthy = summary.starts_with(if is_alone { "alone" } else { "healthy" });
            if !is_healthy
                || self.cluster.plan.has_sentinels
                    && client::master(self.cluster, node).await.is_none()
            {
                let promise = if is_healthy { Promise::Sentinel } else { Promise::Convergence };
                let text = format!("{} is not healthy, or names no master: {summary}", node.name());
                return Err(UnmetPromise(promise, text));
            }
        }
        Ok(())
    }

    /// Leaves the active faults unchanged for a while, and then checks the service that is left.
    pub(super) async fn check_during_faults(&mut self) {
        let cluster = self.cluster;
        log_step(format_args!("nothing changes for {} s", QUIET_PERIOD.as_secs()));
        sleep(QUIET_PERIOD).await;
        let sent_at = now();
        let running: Vec<_> = cluster.nodes().into_iter().filter(|node| node.runs()).collect();
        let probe = |node| async move {
            let first = client::master(cluster, node).await;
            let served = match serves(cluster, node, "1").await {
                Ok(()) => Ok(()),
                Err(_) => serves(cluster, node, "1").await,
            };
            let second = client::master(cluster, node).await;
            let master = first.filter(|it| Some(it.name()) == second.map(Node::name));
            (node, served, master)
        };
        let mut probed = Vec::new();
        for task in running.iter().map(|node| spawn_local(probe(node))).collect::<Vec<_>>() {
            probed.push(task.await.expect("a panic ends the run"));
        }
        for (node, _, master) in &probed {
            self.check_node_during_faults(node, *master).await;
            self.check_side(node).await;
        }
        let waiting = probed.iter().filter(|(node, served, _)| {
            self.awaits_users(node, served, sent_at) && self.is_starting(node, served)
                || distrusts_its_disk(node, served)
        });
        let waits = |node: &Node| waiting.clone().any(|(it, ..)| it.name() == node.name());
        if probed.iter().any(|(_, served, _)| served.is_ok()) {
            cover(Situation::ProbedMajority);
        } else if let Some(majority) = self.healthy_majority(waits).await {
            let replies: Vec<_> = probed.iter().map(|(node, it, _)| (node.name(), it)).collect();
            let text = format!("{} are healthy and linked: {replies:?}", names(&majority));
            fail(Promise::MajorityServes, text);
        }
        for (sentinel, _, master) in &probed {
            let is_master = |node: &Node| Some(node.name()) == master.map(Node::name);
            // A side that cannot serve the strict tables still has a master for the other tables.
            let has_better_peer = |node: &Node| {
                let mut serving = probed.iter().filter(|(_, served, _)| served.is_ok());
                serving.any(|(it, ..)| network::between(node.machine.ip, it.machine.ip).is_none())
            };
            if let Some((master, Err(error), _)) = probed.iter().find(|(node, ..)| is_master(node))
                && has_better_peer(master)
            {
                let [sentinel, master] = [sentinel, master].map(|it| it.name());
                fail(Promise::Sentinel, format!("{sentinel} names {master}: {:?}", error.text()));
            }
        }
        self.check_reported_states().await;
    }

    /// Checks that a node serves the ordered database, whichever nodes it reaches.
    async fn check_side(&self, node: &'static Node) {
        // Over a slow link, a request may take longer than its timeout.
        if self.faults.iter().any(|fault| matches!(fault, Fault::Slow(..)) || fault.affects(node)) {
            return;
        }
        if serves(self.cluster, node, "2").await.is_err()
            && let served = serves(self.cluster, node, "2").await
            && let Err(error) = &served
            && !self.is_starting(node, &served)
        {
            fail(Promise::SidesServe, format!("{} replies {:?}", node.name(), error.text()));
        }
    }

    /// Returns true if a node has restarted since the cluster was last healthy, and says that it
    /// still waits for other nodes (`docs/reference/startup.md`).
    fn is_starting(&self, node: &Node, served: &Outcome<()>) -> bool {
        let says_so = |text: &str| text.starts_with("LOADING") || text.contains("has started");
        node.started.get() > self.was_healthy && served.as_ref().is_err_and(|it| says_so(it.text()))
    }

    /// Returns true if a node may refuse clients because it could have missed a change of the ACL
    /// users (`docs/reference/security.md`).
    fn awaits_users(&self, node: &Node, served: &Outcome<()>, sent_at: Duration) -> bool {
        self.cluster.has_users.get()
            && (self.cluster.plan.expects || sent_at < node.started.get() + BOOTSTRAPPED_WITHIN)
            && served.as_ref().is_err_and(|it| it.text().starts_with("LOADING"))
    }

    /// Returns true if `node` cannot have a majority (`docs/reference/failover.md`, "The
    /// majority"). This follows from the simulated network and processes alone, and not from what
    /// the node says.
    ///
    /// A node whose process has ended is left out, because the node may know that it has ended. So
    /// is a node that the node may never have heard of.
    fn is_in_minority(&self, node: &Node) -> bool {
        let mut electorate = self.cluster.nodes();
        electorate.retain(|it| !self.cluster.plan.has_site_scope || it.site() == node.site());
        let is_present =
            |it: &Node| it.runs() && network::between(node.machine.ip, it.machine.ip).is_none();
        let surely_counts = |it: &Node| {
            it.machine.process().is_some()
                && it.started.get().max(node.started.get()) <= self.was_healthy
        };
        electorate.retain(|it| is_present(it) || surely_counts(it));
        let present = electorate.iter().filter(|it| is_present(it)).count();
        let lowest = electorate.iter().min_by_key(|it| it.name());
        2 * present < electorate.len()
            || 2 * present == electorate.len() && lowest.is_some_and(|it| !is_present(it))
    }

    /// Checks the master, the voters and the alarms that a node reports after the faults have
    /// lasted for a while.
    async fn check_node_during_faults(&self, node: &'static Node, master: Option<&Node>) {
        if let Some(master) = master
            && self.is_in_minority(node)
        {
            let text = format!("{} has no majority, and names {}", node.name(), master.name());
            fail(Promise::Sentinel, text);
        }
        let Ok(voters) = voters(self.cluster, node).await else { return };
        if let Some(master) = master.filter(|it| !it.runs()) {
            let text = format!("{} names {}, which does not run", node.name(), master.name());
            fail(Promise::Sentinel, text);
        }
        // A node that has neither a log nor a leader lists no voter.
        let has_shrunk = (1..self.voters.len()).contains(&voters.len());
        if has_shrunk {
            fail(Promise::Voters, format!("by absence alone, {} has {voters:?}", node.name()));
        }
        let is_full = node.machine.disk.health() == Health::Full;
        if is_full
            && serves(self.cluster, node, "1").await.is_ok()
            && let Ok(later) = client::call(self.cluster, node, "TOMBOLO STATUS").await
            && field(field(&later, "strict"), "alarms").elements().is_empty()
        {
            fail(Promise::DiskAlarm, format!("{} has a full disk, and no alarm", node.name()));
        }
    }

    /// Returns a majority of the voters that have no fault and reach each other, if there is one.
    /// A node that `waits` does not count.
    async fn healthy_majority(&self, waits: impl Fn(&Node) -> bool) -> Option<Vec<&'static Node>> {
        let mut healthy: Vec<&'static Node> = Vec::new();
        for node in self.cluster.nodes() {
            let is_linked =
                |other: &&Node| network::between(node.machine.ip, other.machine.ip).is_none();
            if !self.faults.iter().any(|fault| fault.affects(node))
                && !waits(node)
                && self.voters.iter().any(|voter| voter == node.name())
                && healthy.iter().all(is_linked)
            {
                // The voters may have changed since, for example after a clean stop.
                let known = voters(self.cluster, node).await.ok()?;
                known.iter().map(|(name, _)| name).eq(&self.voters).then_some(())?;
                healthy.push(node);
            }
        }
        (2 * healthy.len() > self.voters.len()).then_some(healthy)
    }

    /// Checks the cluster after the faults and the clients have ended.
    pub(super) async fn check_final_state(&mut self) {
        self.wait_for(async |director| director.check_convergence().await).await;
        self.check_tables().await;
        self.wait_for(async |director| director.check_content().await).await;
        self.wait_for(async |director| director.check_task_count()).await;
    }

    async fn check_convergence(&self) -> Result<(), UnmetPromise> {
        let nodes = self.cluster.nodes();
        let first = listing(self.cluster, nodes[0]).await.map_err(not_serving(nodes[0]))?;
        for node in &nodes[1..] {
            let own = listing(self.cluster, node).await.map_err(not_serving(node))?;
            let mut tables = first.keys().chain(own.keys());
            if let Some(name) = tables.find(|name| first.get(*name) != own.get(*name)) {
                let [one, other] = [nodes[0].name(), node.name()];
                let [its, theirs] = [first.get(name), own.get(name)];
                let text = format!("{name} is {its:?} on {one}, and {theirs:?} on {other}");
                return Err(UnmetPromise(Promise::Convergence, text));
            }
        }
        Ok(())
    }

    async fn check_content(&self) -> Result<(), UnmetPromise> {
        let node = self.cluster.any_node();
        self.check_merging_tables(node).await.map_err(not_serving(node))?;
        for database in self.cluster.live_databases() {
            for node in self.cluster.nodes() {
                let check = async {
                    let mut client = Client::connect(self.cluster, node).await?;
                    client.select(&database.selector).await?;
                    database.check_end(self.cluster, &mut client).await
                };
                check.await.map_err(not_serving(node)).map_err(|unmet| unmet.of(database))?;
            }
        }
        Ok(())
    }

    fn check_task_count(&self) -> Result<(), UnmetPromise> {
        let nodes = self.cluster.nodes();
        for process in nodes.iter().filter_map(|node| node.machine.process()) {
            if process.tasks() > MAX_TASKS.0 + MAX_TASKS.1 * nodes.len() {
                let text = format!("{} has {} tasks", process.machine.name, process.tasks());
                return Err(UnmetPromise(Promise::NoTaskLeak, text));
            }
        }
        Ok(())
    }
}

impl UnmetPromise {
    fn of(self, database: &Database) -> UnmetPromise {
        let text = format!("in database {} ({}) {}", database.selector, database.name, self.1);
        UnmetPromise(self.0, text)
    }
}
