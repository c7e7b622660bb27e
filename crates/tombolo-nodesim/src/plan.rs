//! The parameters of a run: its kind, its size, the nodes' flags, and the faults that may occur.
//!
//! Each run enables only a few kinds of fault (*swarm testing*). For example, one run has only
//! power cuts and full disks, and so combines these two far more often than a run with all faults
//! would.

use crate::report::Action;
use clap::ValueEnum;
use std::time::Duration;
use tombolo_world::chance::{self, one_of, percent};

/// The faults of the runs that concentrate on changes of tables. Such changes go wrong only if
/// several of them meet a fault on one table, which a uniform choice would seldom cause.
const TABLE_CHANGE_FAULTS: [Action; 9] = [
    Action::Isolate,
    Action::Isolate,
    Action::Isolate,
    Action::CutLinks,
    Action::Freeze,
    Action::Stop,
    Action::StopAll,
    Action::KillAll,
    Action::PowerCutAll,
];

/// Three zones in two sites, and in three.
const ZONES: [[&str; 3]; 2] = [["eu/a", "eu/b", "us"], ["eu/a", "us/a", "asia/a"]];

/// A scene in which healthy clients must not wait. `director::availability` plays them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Scene {
    /// A node that has missed much returns over thin links.
    NodeReturns,
    /// Both sides of a partition have written much, and merge over thin links.
    SidesMerge,
    /// A site restarts during a partition.
    SiteRestarts,
    /// A burst into a zonal table fills the link between two sites.
    Burst,
    /// A subscriber adds channels while a follower is frozen, or another site is far away.
    Subscribe,
    /// Tables elect their first leader while an idle node is frozen.
    FirstElection,
    /// The leader stops, is killed or returns while a follower is frozen.
    LeaderChanges,
}

/// The kind of a run, which decides the module that directs it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunKind {
    /// Random faults, several at a time.
    Faults,
    /// Three sites that are far apart, with one fault at a time.
    Sites,
    Scene(Scene),
}

impl RunKind {
    /// Of eight seeds, one has sites, and one has a scene. The scenes take turns.
    pub fn of_seed(seed: u64) -> RunKind {
        let scenes = Scene::value_variants();
        match seed % 8 {
            5 => RunKind::Sites,
            7 => RunKind::Scene(scenes[(seed / 8 % scenes.len() as u64) as usize]),
            _ => RunKind::Faults,
        }
    }
}

#[derive(Debug)]
pub struct Plan {
    pub kind: RunKind,
    /// Number of nodes at the beginning.
    pub nodes: u8,
    /// Number of the first nodes that have a data directory. Nodes that are added have one too.
    pub disks: u8,
    /// True if the nodes have `--expect`.
    pub expects: bool,
    /// True if the nodes are Sentinels. A Sentinel node in a minority disconnects its clients,
    /// which hides the replies that they would have got.
    pub has_sentinels: bool,
    /// True if the nodes have `--failover-scope site`.
    pub has_site_scope: bool,
    /// True if the links are encrypted.
    pub has_secret: bool,
    pub snapshot_every: Duration,
    /// True if large values make the strict log so long that it is compacted.
    pub has_ballast: bool,
    pub clients: usize,
    /// True if the clients prefer the databases that merge, and else the strict ones.
    pub prefers_merging: bool,
    /// The three zones, which the nodes take in turn.
    pub zones: Option<[&'static str; 3]>,
    /// The time after which a node that is down is forgotten.
    pub forget_after: Duration,
    /// Length of a simulation step. No packet is faster.
    pub tick: Duration,
    /// Longest time that a packet takes.
    pub delay: Duration,
    /// Least time that a flush takes.
    pub flush: Duration,
    /// The time for which faults go on.
    pub lasts: Duration,
    /// The kinds of action in this run. They are few, so that even a rare kind occurs often in some
    /// runs.
    pub actions: Vec<Action>,
}

impl Plan {
    pub fn has_clock_jumps(&self) -> bool {
        let jumps = [Action::ClockJump, Action::ClockJumpAll, Action::ClocksReturn];
        jumps.iter().any(|jump| self.actions.contains(jump))
    }

    /// Returns the plan of a run in three sites that are far apart.
    pub fn in_sites() -> Plan {
        Plan {
            kind: RunKind::Sites,
            nodes: 6,
            disks: 6,
            has_sentinels: true,
            has_site_scope: true,
            has_ballast: false,
            clients: 4,
            zones: Some(ZONES[1]),
            forget_after: Duration::from_secs(3_600),
            tick: Duration::from_millis(5),
            delay: Duration::from_millis(1),
            flush: Duration::ZERO,
            lasts: Duration::from_secs(one_of([30, 60, 90])),
            actions: Vec::new(),
            ..Plan::draw()
        }
    }

    /// Returns the plan of a scene, or of its control.
    pub fn for_scene(scene: Scene, is_control: bool) -> Plan {
        let mut zones = if scene == Scene::SiteRestarts { one_of(ZONES) } else { ZONES[0] };
        // Any site may have the node with the lowest name.
        zones.rotate_left(one_of([0, 1, 2]));
        let merges = matches!(scene, Scene::NodeReturns | Scene::SidesMerge);
        let has_zones = match scene {
            Scene::NodeReturns | Scene::SidesMerge => percent(25),
            Scene::Subscribe => percent(50),
            Scene::SiteRestarts | Scene::Burst => true,
            Scene::FirstElection | Scene::LeaderChanges => false,
        };
        let restarts = scene == Scene::SiteRestarts;
        let nodes = if restarts { one_of([3, 3, 6]) } else { one_of([3, 3, 3, 4, 5]) };
        Plan {
            kind: RunKind::Scene(scene),
            nodes,
            disks: nodes,
            expects: if restarts { !is_control } else { percent(50) },
            has_sentinels: merges && percent(50),
            snapshot_every: Duration::from_secs(if restarts { 2 } else { 60 }),
            has_ballast: false,
            zones: has_zones.then_some(zones),
            forget_after: Duration::from_secs(3_600),
            tick: Duration::from_millis(5),
            delay: Duration::from_millis(1),
            flush: Duration::ZERO,
            actions: Vec::new(),
            ..Plan::draw()
        }
    }

    pub fn draw() -> Plan {
        let is_about_tables = percent(30);
        let nodes = if is_about_tables { 3 } else { one_of([1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 7]) };
        let choices = if is_about_tables { &TABLE_CHANGE_FAULTS } else { Action::ALL };
        let kinds = if is_about_tables { one_of([1, 2]) } else { one_of([1, 2, 3, 3, 4, 6, 10]) };
        let mut actions: Vec<_> = (0..kinds).filter_map(|_| chance::pick(choices)).collect();
        actions.extend([&Action::ChangeTables; 2].iter().filter(|_| is_about_tables));
        actions.extend((is_about_tables && percent(30)).then_some(&Action::Failovers));
        let prefers_merging = !is_about_tables && percent(35);
        actions.extend((prefers_merging && percent(50)).then_some(&Action::ChangeMergingTable));
        actions.extend((!is_about_tables && percent(35)).then_some(&Action::DetectFault));
        let mut plan = Plan {
            kind: RunKind::Faults,
            nodes,
            disks: if percent(15) { nodes.min(3) } else { nodes },
            expects: percent(50),
            has_sentinels: percent(45),
            has_site_scope: false,
            has_secret: percent(5),
            snapshot_every: Duration::from_secs(one_of([2, 2, 10, 60])),
            has_ballast: !is_about_tables && percent(15),
            clients: one_of([4, 8, 12]),
            prefers_merging,
            zones: ZONES.get(chance::within(0..7) as usize).copied(),
            forget_after: Duration::from_secs(3_600),
            tick: Duration::from_millis(one_of([1, 2, 5, 5, 10, 10, 10, 10, 10, 10])),
            delay: Duration::from_millis(one_of([1, 1, 10, 40])),
            flush: Duration::from_millis(one_of([0, 0, 0, 30])),
            lasts: Duration::from_secs(one_of([30, 60, 60, 150])),
            actions: actions.into_iter().copied().collect(),
        };
        // Only this scene gets a short `forget_after`. The others promise nothing about a node that
        // is forgotten while it runs.
        if nodes > 1 && !is_about_tables && percent(12) {
            plan.actions = vec![Action::IdleAbsence];
            plan.forget_after = Duration::from_secs(one_of([20, 20, 3_600]));
        }
        plan
    }
}
