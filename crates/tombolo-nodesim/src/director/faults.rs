//! Injects and repairs the random faults of the network, of processes, disks, clocks and memory.
//!
//! `inject_at` carries out an [`Action`], and keeps a [`Fault`] that says how to undo it. The fault
//! stays active until the director passes it to `repair`. Several faults can be active at once.

use super::{Director, seconds};
use crate::client::{self, field, text};
use crate::cluster::{Cluster, Node, log_step_of, names};
use crate::plan::Plan;
use crate::report::Action;
use crate::story::log_step;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::disk::Health;
use tombolo_world::machine::Clock;
use tombolo_world::network::{self, Cut};
use tombolo_world::now;
use tombolo_world::process::Process;

pub enum Fault {
    /// A network cut: its number, and its description for the story.
    Cut(usize, String),
    Slow(&'static Node, &'static Node),
    Down(Vec<&'static Node>),
    Frozen(&'static Node, &'static Process),
    Disk(&'static Node),
    Clocks(Vec<&'static Node>),
    Memory(&'static Node),
}

impl Fault {
    /// Returns true if the fault may keep a node from serving. Cuts are checked by their paths.
    pub fn affects(&self, node: &Node) -> bool {
        let is_it = |other: &&Node| other.name() == node.name();
        match self {
            Fault::Cut(..) => false,
            Fault::Slow(one, other) => is_it(one) || is_it(other),
            Fault::Down(nodes) | Fault::Clocks(nodes) => nodes.iter().any(is_it),
            Fault::Frozen(it, _) | Fault::Disk(it) | Fault::Memory(it) => is_it(it),
        }
    }
}

impl Director {
    /// Injects a fault, often at the leader and while the clients are busy. Returns false if the
    /// fault is not possible now.
    pub(super) async fn inject(&mut self, action: Action) -> bool {
        let node = if percent(50) { self.leader().await } else { self.cluster.any_node() };
        if percent(70) {
            self.cluster.rush(Duration::from_millis(300));
            sleep(chance::millis(20..200)).await;
        }
        self.inject_at(action, node).await
    }

    /// Injects a fault at once. A fault of a single node hits `node`. Returns false if the fault is
    /// not possible now.
    pub(super) async fn inject_at(&mut self, action: Action, node: &'static Node) -> bool {
        let all = self.cluster.nodes();
        match action {
            Action::Isolate | Action::Kill | Action::PowerCut | Action::Stop | Action::Freeze => {
                self.cluster.lose_node(node);
            }
            _ => self.cluster.end_healthy(),
        }
        self.breaks += breaks(action);
        let others: Vec<_> = all.iter().filter(|it| it.name() != node.name()).copied().collect();
        let fault = match action {
            Action::Isolate => split(&[node], &others),
            Action::Split => {
                let (mut near, far): (Vec<_>, Vec<_>) = others.iter().partition(|_| percent(35));
                near.push(node);
                split(&near, &far)
            }
            Action::CutLinks => cut_links(node, &all),
            Action::OneWayCut => cut_one_way(node, &others),
            Action::SlowLink => {
                chance::pick(others).map(|other| slow_down(&self.cluster.plan, node, other))
            }
            Action::Reset => return reset(node, &others).await,
            Action::Kill | Action::PowerCut | Action::Stop => Some(end(action, vec![node]).await),
            Action::KillAll => Some(end(Action::Kill, all).await),
            Action::PowerCutAll => Some(end(Action::PowerCut, all).await),
            Action::StopAll => Some(end(Action::Stop, all).await),
            Action::Freeze => freeze(node),
            Action::SlowDisk => set_disk_health(node, Health::Slow),
            Action::FailingDisk => set_disk_health(node, Health::Failing),
            Action::FullDisk => set_disk_health(node, Health::Full),
            Action::HangingDisk => set_disk_health(node, Health::Hanging),
            Action::ClockJump => Some(set_clocks(vec![node], jump(self.cluster), 0)),
            Action::ClockJumpAll => Some(set_clocks(all, jump(self.cluster), 0)),
            Action::ClockDrift => Some(set_clocks(vec![node], 0, one_of([-2_000, 2_000]))),
            Action::FullMemory => self.limit_memory(node).await,
            _ => unreachable!("{action:?} is no fault"),
        };
        let Some(fault) = fault else { return false };
        self.faults.push(fault);
        true
    }

    /// Freezes or cuts off the leader several times in a row, while the clients are busy. Each
    /// fault lasts up to six seconds, so that another node can take over.
    pub(super) async fn fail_over(&mut self) -> bool {
        if !self.faults.is_empty() {
            return false;
        }
        for _ in 0..one_of([2, 3, 4]) {
            let leader = self.leader().await;
            self.cluster.rush(Duration::from_millis(300));
            sleep(chance::millis(20..200)).await;
            self.inject_at(one_of([Action::Freeze, Action::Freeze, Action::Isolate]), leader).await;
            sleep(chance::millis(1_000..6_000)).await;
            self.repair_all().await;
            sleep(chance::millis(500..3_000)).await;
            self.repeat_refused_create().await;
        }
        true
    }

    /// Asks a random node for the leader of the strict tables. Returns that leader, or the random
    /// node if it names none.
    async fn leader(&self) -> &'static Node {
        let nodes = self.cluster.nodes();
        let any = *chance::pick(&nodes).expect("a cluster has a node");
        if !any.runs() {
            return any;
        }
        let Ok(status) = client::call(self.cluster, any, "TOMBOLO STATUS").await else {
            return any;
        };
        let leader = text(field(field(&status, "strict"), "leader"));
        nodes.into_iter().find(|node| node.name() == leader).unwrap_or(any)
    }

    async fn limit_memory(&self, node: &'static Node) -> Option<Fault> {
        let limit = format!("CONFIG SET maxmemory {}", one_of([1_000, 20_000, 60_000]));
        node.runs().then_some(())?;
        log_step_of(&[node], &limit);
        let _ = client::call(self.cluster, node, &limit).await;
        Some(Fault::Memory(node))
    }

    pub(super) async fn repair(&mut self, fault: Fault) {
        self.cluster.repairing.notify_waiters();
        sleep(chance::millis(0..50)).await;
        match fault {
            Fault::Cut(number, text) => {
                log_step(format_args!("repaired: {text}"));
                network::repair(number);
            }
            Fault::Slow(one, other) => {
                log_step_of(&[one, other], "the link is fast again");
                one.machine.set_delay(other.machine, self.cluster.plan.delay);
            }
            Fault::Down(nodes) => {
                log_step_of(&nodes, "started again");
                nodes.iter().for_each(|node| node.kept_down.update(|count| count - 1));
                nodes.into_iter().for_each(|node| self.cluster.start(node));
            }
            Fault::Frozen(node, process) => {
                log_step_of(&[node], "thawed");
                process.thaw();
            }
            Fault::Disk(node) => {
                if node.machine.disk.health() == Health::Failing {
                    node.repaired.set(Some(now()));
                }
                *node.machine.disk.health.lock() = Health::Healthy;
                log_step_of(&[node], "the disk is repaired");
            }
            Fault::Clocks(nodes) => {
                log_step_of(&nodes, "the clock is set right");
                nodes.iter().for_each(|node| node.machine.set_clock(Clock::default()));
                // Clocks are compared once a second, and keys may expire with the step that
                // follows.
                self.clocks_settle = now() + seconds(2);
            }
            Fault::Memory(node) => {
                log_step_of(&[node], "the memory limit is lifted");
                let lift = client::call(self.cluster, node, "CONFIG SET maxmemory 0");
                // A new process has no limit either.
                if !node.runs() || lift.await.is_err() {
                    log_step_of(&[node], "restarted");
                    node.machine.kill();
                }
            }
        }
    }
}

/// Returns an upper bound for how often a fault breaks the link between two processes that keep
/// running.
fn breaks(action: Action) -> u32 {
    match action {
        Action::Isolate | Action::Split | Action::CutLinks | Action::Reset | Action::Freeze => 2,
        Action::OneWayCut | Action::SlowLink => 7,
        _ => 0,
    }
}

fn cut(paths: Vec<(&Node, &Node)>, how: Cut, text: String) -> Option<Fault> {
    paths.first()?;
    log_step(format_args!("cut: {text}"));
    let paths = paths.iter().map(|(one, other)| (one.machine.ip, other.machine.ip));
    Some(Fault::Cut(network::cut(paths, how), text))
}

pub(super) fn split(near: &[&Node], far: &[&Node]) -> Option<Fault> {
    let how = one_of([Cut::Stall, Cut::Loss]);
    let paths = near.iter().flat_map(|one| far.iter().map(move |other| (*one, *other)));
    cut(paths.collect(), how, format!("{} | {} ({how:?})", names(near), names(far)))
}

/// Cuts a link of `node`, and perhaps more of any nodes.
fn cut_links(node: &Node, all: &[&Node]) -> Option<Fault> {
    let more = (0..one_of([0, 0, 1, 3])).filter_map(|_| chance::pick(all).copied());
    let ends: Vec<&Node> = [node].into_iter().chain(more).collect();
    let other = |one: &Node| chance::pick(all.iter().filter(|it| it.name() != one.name())).copied();
    let paths: Vec<_> = ends.into_iter().filter_map(|one| Some((one, other(one)?))).collect();
    let how = one_of([Cut::Stall, Cut::Loss]);
    let links: Vec<_> = paths.iter().map(|(a, b)| format!("{}-{}", a.name(), b.name())).collect();
    cut(paths, how, format!("the links {} ({how:?})", links.join(" ")))
}

fn cut_one_way(node: &Node, others: &[&Node]) -> Option<Fault> {
    let far: Vec<&Node> = others.iter().filter(|_| percent(70)).copied().collect();
    let paths = far.iter().map(|other| (node, *other)).collect();
    let [near, far] = [names(&[node]), names(&far)];
    match percent(50) {
        true => cut(paths, Cut::LossFrom(node.machine.ip), format!("from {near} to {far}")),
        false => cut(paths, Cut::LossTo(node.machine.ip), format!("from {far} to {near}")),
    }
}

fn slow_down(plan: &Plan, one: &'static Node, other: &'static Node) -> Fault {
    // A simulated window does not grow, so a large value would take minutes.
    let limit =
        Duration::from_millis(if plan.has_ballast { 100 } else { one_of([200, 1_000, 4_000]) });
    log_step_of(&[one, other], &format!("packets take up to {limit:?}"));
    one.machine.set_delay(other.machine, limit);
    Fault::Slow(one, other)
}

async fn reset(node: &Node, others: &[&Node]) -> bool {
    let Some((process, other)) = node.machine.process().zip(chance::pick(others)) else {
        return false;
    };
    log_step_of(&[node, other], "connections are reset");
    process.sockets.reset(other.machine.ip);
    // Wait, because the cluster still looks healthy until the simulated kernel has reset the
    // connections.
    sleep(Duration::from_millis(200)).await;
    true
}

/// Ends the processes of `nodes` by a kill, a power cut or SIGTERM. The nodes stay down until the
/// returned fault is repaired.
pub(super) async fn end(how: Action, nodes: Vec<&'static Node>) -> Fault {
    nodes.iter().for_each(|node| node.kept_down.update(|count| count + 1));
    match how {
        Action::Kill => {
            log_step_of(&nodes, "killed");
            nodes.iter().for_each(|node| node.machine.kill());
        }
        Action::PowerCut => {
            log_step_of(&nodes, "power cut");
            // Cut the power of all nodes before waiting for the first, so that they fail together.
            let cuts: Vec<_> = nodes.iter().map(|node| node.machine.cut_power()).collect();
            for cut in cuts {
                cut.await;
            }
        }
        _ => {
            log_step_of(&nodes, "SIGTERM");
            let max_gap_ms = one_of([1, 3_000]);
            for process in nodes.iter().filter_map(|node| node.machine.process()) {
                process.terminate.notify_one();
                sleep(chance::millis(0..max_gap_ms)).await;
            }
            // Like a real supervisor, kill the processes that have not stopped after 30 s.
            let deadline = now() + seconds(30);
            while now() < deadline && nodes.iter().any(|node| node.machine.process().is_some()) {
                sleep(Duration::from_millis(50)).await;
            }
            nodes.iter().for_each(|node| node.machine.kill());
        }
    }
    Fault::Down(nodes)
}

fn freeze(node: &'static Node) -> Option<Fault> {
    let process = node.machine.process().filter(|_| node.runs())?;
    log_step_of(&[node], "frozen");
    process.freeze();
    Some(Fault::Frozen(node, process))
}

fn set_disk_health(node: &'static Node, health: Health) -> Option<Fault> {
    (node.has_disk && node.machine.disk.health() == Health::Healthy).then(|| {
        log_step_of(&[node], &format!("the disk is {health:?}"));
        *node.machine.disk.health.lock() = health;
        Fault::Disk(node)
    })
}

/// Returns the milliseconds of a jump of a clock.
fn jump(cluster: &Cluster) -> i64 {
    let size = one_of([400, 3_000, 60_000, 86_400_000]);
    cluster.jumped.update(|largest| largest.max(Duration::from_millis(size)));
    size as i64 * one_of([-1, 1])
}

fn set_clocks(nodes: Vec<&'static Node>, ahead: i64, drift: i64) -> Fault {
    log_step_of(&nodes, &format!("the clock is {ahead} ms ahead, and gains {drift} ms in 1,000 s"));
    nodes.iter().for_each(|node| node.machine.set_clock(Clock { ahead, drift, since: now() }));
    Fault::Clocks(nodes)
}
