//! The director: starts a cluster, injects faults and repairs them, and checks the result.
//!
//! A run with random faults has four phases:
//!
//! 1. Start the nodes, create the databases, and wait until the cluster is healthy.
//! 2. Start the clients of `work`, which check their own replies.
//! 3. Repeat `step`, which injects a fault, repairs one, or plays a *scene*: a fixed sequence of
//!    faults with its own checks.
//! 4. Repair everything, stop the clients, and check convergence and the content of all tables.
//!
//! `sites` and `availability` direct the two other kinds of run.

mod absence;
mod absence_leases;
mod availability;
mod detection;
mod faults;
mod health;
mod lifecycle;
mod merging;
mod scenes;
mod sites;
mod tables;

use crate::cluster::{Cluster, Holder, Node};
use crate::plan::{Plan, RunKind};
use crate::report::Action;
use crate::story::{self, log_step};
use crate::work::{self, extensions::Application};
use faults::Fault;
use std::time::Duration;
use tables::TrackedTables;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;
use tombolo_world::process::Process;

/// Number of faults that may last at the same time.
const MAX_ACTIVE_FAULTS: usize = 3;

/// Injects faults into the cluster, and administers it as the docs say.
struct Director {
    cluster: &'static Cluster,
    /// The active faults.
    faults: Vec<Fault>,
    /// The voters, as of the last time that the cluster was healthy.
    voters: Vec<String>,
    /// The nodes that are gone permanently, and not forgotten yet.
    gone: Vec<&'static Node>,
    /// An upper bound for how often a link has broken. From two breaks on, the peer counts as
    /// flapping, and writers do not wait for it for a while, although the cluster is healthy
    /// (`docs/reference/failures.md`).
    breaks: u32,
    /// The last time at which the cluster was found healthy.
    was_healthy: Duration,
    /// The time by which all nodes have noticed that the clocks were set right.
    clocks_settle: Duration,
    tables: TrackedTables,
    merging: Vec<merging::MergingTable>,
}

/// Plays the seed of this process, and ends it. `is_control` applies only to a scene.
pub fn play(kind: RunKind, is_control: bool) -> ! {
    let plan = match kind {
        RunKind::Faults => Plan::draw(),
        RunKind::Sites => Plan::in_sites(),
        RunKind::Scene(scene) => Plan::for_scene(scene, is_control),
    };
    log_step(format_args!("{plan:?}"));
    tombolo_world::run(plan.tick, plan.delay, |outside| {
        Box::pin(async move {
            let director = new_director(plan, outside).await;
            match director.cluster.plan.kind {
                RunKind::Faults => direct(director).await,
                RunKind::Sites => sites::direct(director).await,
                RunKind::Scene(scene) => availability::direct(director, scene, is_control).await,
            }
        })
    });
    story::end()
}

async fn new_director(plan: Plan, outside: &'static Process) -> Director {
    let cluster = Cluster::new(plan, outside);
    for number in 0..cluster.plan.nodes {
        cluster.add(number < cluster.plan.disks).await;
    }
    spawn_local(cluster.supervise());
    Director {
        cluster,
        faults: Vec::new(),
        voters: Vec::new(),
        gone: Vec::new(),
        breaks: 0,
        was_healthy: Duration::ZERO,
        clocks_settle: Duration::ZERO,
        tables: TrackedTables::default(),
        merging: Vec::new(),
    }
}

async fn direct(mut director: Director) {
    let cluster = director.cluster;
    if cluster.plan.nodes >= 3 && percent(10) {
        director.create_strict_alone().await;
    }
    director.create_databases().await;
    director.wait_until_healthy().await;
    let mut clients: Vec<_> =
        (0..cluster.plan.clients).map(|_| spawn_local(work::client(cluster))).collect();
    clients.extend(cluster.plan.has_ballast.then(|| spawn_local(work::ballast(cluster))));
    clients.push(spawn_local(work::listening::subscribers(cluster)));
    clients.push(spawn_local(work::listening::caches(cluster)));
    clients.push(spawn_local(work::programs::programs(cluster)));
    clients.push(spawn_local(work::listening::observers(cluster)));
    clients.extend(Application::ALL.map(|it| spawn_local(work::extensions::programs(cluster, it))));
    for node in cluster.nodes() {
        spawn_local(work::late_reader(cluster, node));
    }
    if cluster.plan.prefers_merging {
        sleep(seconds(1)).await;
        director.wait_for_snapshots().await;
    }
    let ends = now() + cluster.plan.lasts;
    while now() < ends {
        sleep(chance::millis(0..one_of([50, 1_000, 3_000, 8_000]))).await;
        director.step().await;
    }
    if percent(if cluster.plan.disks < cluster.plan.nodes { 60 } else { 5 }) {
        director.restart_one_voter().await;
    }
    director.repair_and_wait().await;
    sleep(seconds(2)).await;
    cluster.is_over.set(true);
    for client in clients {
        client.await.expect("a panic ends the run");
    }
    director.check_final_state().await;
}

impl Director {
    async fn step(&mut self) {
        let lasting = self.faults.len();
        if percent(40) {
            self.repeat_refused_create().await;
        }
        if lasting == 0 && self.cluster.plan.prefers_merging && percent(25) {
            return self.wait_for_snapshots().await;
        }
        if lasting > 0 && percent(8) {
            return self.check_during_faults().await;
        }
        if lasting >= MAX_ACTIVE_FAULTS || lasting > 0 && percent(45) {
            let fault = self.faults.remove(chance::within(0..lasting as u64) as usize);
            return self.repair(fault).await;
        }
        let action = *chance::pick(&self.cluster.plan.actions).expect("a plan has actions");
        let is_done = match action {
            Action::MoveCluster => self.move_cluster().await,
            Action::Failovers if percent(25) => self.freeze_leader().await.is_ok(),
            Action::Failovers => self.fail_over().await,
            Action::FreezeFollower => self.freeze_follower().await,
            Action::DetectFault => self.detect_one_fault().await,
            Action::IdleAbsence => self.idle_absence().await,
            Action::ClocksReturn => self.jump_clocks_and_back().await,
            Action::LoseDisk => self.lose_disk().await,
            Action::FlipBit => self.flip_bit().await,
            Action::AddNode => self.add_node().await,
            Action::RemoveNode => self.remove_node().await,
            Action::ReplaceMachines => self.replace_machines().await,
            Action::ChangeTables => self.change_tables().await,
            Action::ChangeMergingTable if percent(10) => {
                self.drop_while_node_is_stopped().await.is_ok()
            }
            Action::ChangeMergingTable => self.change_merging_table().await,
            Action::Restore => self.restore().await,
            fault => self.inject(fault).await,
        };
        if is_done {
            story::count_action(action);
        }
    }

    /// Leaves a healthy cluster without faults for a while. If snapshots are frequent, waits until
    /// all nodes have written one, and records that the earlier writes are on disk.
    async fn wait_for_snapshots(&mut self) {
        self.wait_until_healthy().await;
        let time = now();
        self.cluster.rush(200 * self.cluster.plan.tick);
        let saved_within = self.cluster.plan.snapshot_every + seconds(5);
        if saved_within > seconds(15) {
            return sleep(seconds(3)).await;
        }
        sleep(saved_within).await;
        for node in self.cluster.nodes().into_iter().filter(|node| node.has_disk) {
            node.saved
                .lock()
                .extend(node.machine.process().map(|process| Holder { process, time }));
        }
    }

    /// Ends all faults, and waits until the cluster is healthy.
    async fn repair_and_wait(&mut self) {
        self.repair_all().await;
        self.wait_until_healthy().await;
    }

    async fn repair_all(&mut self) {
        while let Some(fault) = self.faults.pop() {
            self.repair(fault).await;
        }
    }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}
