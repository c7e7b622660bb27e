//! The parameters of a schedule: its size, its tables, and the faults that may occur in it.
//!
//! A schedule with every fault at once would rarely get far enough to test anything. So each seed
//! switches on a random subset (*swarm testing*). For example, one seed has three nodes, crashes
//! and a bag, and the next has five nodes, wrong clocks and no crashes.
//!
//! Known seeds serve as regression tests, so the order of the random draws must not change. A
//! parameter that is added later is drawn from `rng.clone()`, which does not advance the generator.

use crate::policies::RESOLVERS;
use crate::rng::Rng;
use tombolo_core::{
    BootstrapRule, Consistency, Evict, Kind, LivenessTimeouts, Merge, NodeId, OwnerDown, Policy,
    Settings, TableConfig, TableLimits, Versioned,
};

/// The sync interval in milliseconds, which is one second in production. See rule "Syncs" and
/// rule "Catching up".
pub(crate) const SYNC_INTERVAL: u64 = 250;

/// All eviction policies.
const EVICTIONS: [Evict; 8] = [
    Evict::NoEviction,
    Evict::AllKeysLru,
    Evict::AllKeysLfu,
    Evict::AllKeysRandom,
    Evict::VolatileLru,
    Evict::VolatileLfu,
    Evict::VolatileRandom,
    Evict::VolatileTtl,
];

/// Parameters of a schedule.
#[derive(Clone, Debug)]
pub struct Config {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of sites. Node `n` is in site `n % sites`.
    pub sites: usize,
    /// Number of different keys. There are few, so that writes conflict often.
    pub keys: usize,
    /// The configuration of each table.
    pub tables: Vec<TableConfig>,
    /// Values to write. If empty, values are generated.
    pub values: Vec<Vec<u8>>,
    /// Number of random steps before the end phase.
    pub steps: usize,
    /// Enables crashes and restarts of processes.
    pub crashes: bool,
    /// Enables records that expire.
    pub expiry: bool,
    /// Makes nodes forget unreachable nodes after a short time. An older write may then win over a
    /// delete that its writer never saw, so fewer invariants are checked.
    pub forgetting: bool,
    /// Enables alterations of tables while clients write.
    pub altering: bool,
    /// Enables alterations between ordered and zonal.
    pub toggles_zonal: bool,
    /// Enables atomic operations, which are forwarded to the leader.
    pub atomic_operations: bool,
    /// Allows two processes with the same node name at the same time.
    pub duplicate_names: bool,
    /// Makes links break for a few milliseconds, again and again.
    pub short_losses: bool,
    /// Milliseconds without a response from any peer after which a node bootstraps a cluster.
    pub bootstrap_timeout: u64,
    /// Number of new nodes that must be linked before they bootstrap a cluster, as with `--expect`.
    pub expect: Option<usize>,
    /// Puts a proxy between the sites, which accepts the connections of a starting node even while
    /// the network behind the proxy is cut.
    pub proxied: bool,
    /// Probability, in percent, that a dialled process accepts the connection but never responds.
    pub hang_percent: usize,
    /// The node that receives everything late, if any.
    pub slow: Option<usize>,
    /// Probability, in thousandths, that a step cuts or repairs the network.
    pub flapping: usize,
    /// Largest difference between two clocks, in milliseconds.
    pub max_drift: u64,
    /// Size of each table's conflict log, in bytes.
    pub conflict_log_bytes: usize,
    /// Budget for the garbage that a node keeps for a node that is down, in bytes.
    pub waiting_bytes: usize,
    /// Largest sync that a table applies atomically, in bytes. During a larger one, the table is
    /// catching up.
    pub one_step_bytes: usize,
    /// Number of entries up to which a sync changes a key in one step. The keys of a schedule have
    /// few entries, so only a low limit lets some of them arrive in pieces.
    pub small_key_entries: usize,
    /// Starts every node in the end phase, so that all tombstones must disappear.
    pub restarts_all_at_end: bool,
    /// Enables snapshots on disk, from which restarted nodes read their tables.
    pub snapshots: bool,
    /// Lets a node restart from an older or unfinished snapshot, or without its snapshot.
    pub damaged_disks: bool,
    /// Enables bit flips in packets between two nodes.
    pub flipped_bits: bool,
    /// Lets ops and messages overtake the pieces of syncs, as they do on a congested link.
    pub separate_pieces: bool,
    /// Lets an application create a table with another configuration than the other nodes have.
    pub config_mismatches: bool,
    /// Enables drops of tables.
    pub dropping: bool,
    /// Makes syncs scan the production store, which takes one step for a small table. Otherwise
    /// they scan the reference store, which takes many steps.
    pub scans_production_store: bool,
    /// Makes the only table a database, whose clients send the commands of Redis.
    pub database: bool,
    /// Makes the keys of the database streams.
    pub streams: bool,
    /// Makes the clients of the only table write with leases.
    pub leases: bool,
    /// Disables faults: messages are delayed and clocks differ, but nothing breaks.
    pub fault_free: bool,
    /// Enables memory pressure on the nodes.
    pub memory_pressure: bool,
    /// The memory limit that syncs must respect until the end phase, in bytes of records
    /// (rule "Memory for a sync").
    pub sync_limit: Option<u64>,
}

impl Config {
    /// Draws the parameters of a random schedule.
    pub fn of(rng: &mut Rng, steps: usize) -> Config {
        let is_large = rng.below(150) == 0;
        let tables = 1 + usize::from(rng.chance(25));
        let config = Config {
            nodes: if is_large { 9 + rng.below(4) } else { [2, 3, 3, 3, 4, 4, 5][rng.below(7)] },
            sites: 1,
            keys: 3 + rng.below(4),
            tables: (0..tables).map(|_| random_table_config(rng)).collect(),
            values: Vec::new(),
            steps,
            crashes: rng.chance(60),
            expiry: rng.chance(50),
            forgetting: rng.chance(10),
            altering: rng.chance(20),
            toggles_zonal: false,
            atomic_operations: rng.chance(35),
            duplicate_names: rng.chance(8),
            short_losses: rng.chance(10),
            bootstrap_timeout: 120,
            expect: None,
            proxied: false,
            hang_percent: [0, 10, 50][rng.below(3)],
            slow: rng.chance(15).then_some(1),
            flapping: [8, 20, 45][rng.below(3)],
            max_drift: [10, 40, 40, 300][rng.below(4)],
            // 1,000 bytes hold a few entries, so that the conflict log overflows.
            conflict_log_bytes: if rng.chance(15) { 1_000 } else { 1 << 20 },
            waiting_bytes: TableLimits::default().waiting_bytes,
            restarts_all_at_end: is_large || rng.chance(60),
            snapshots: rng.chance(40),
            damaged_disks: true,
            flipped_bits: rng.chance(10),
            config_mismatches: rng.chance(12),
            // Drawn from a copy of the generator, so that the other parameters of a seed stay the
            // same.
            dropping: rng.clone().chance(12),
            // These limits allow no record, a few records, or all records in one step.
            one_step_bytes: [0, 600, 600, 1 << 20][rng.clone().below(4)],
            small_key_entries: [0, 3, 128, 128, 128][rng.clone().below(1_000) % 5],
            scans_production_store: rng.chance(8),
            separate_pieces: rng.clone().below(1_000).is_multiple_of(2),
            database: false,
            streams: false,
            leases: false,
            fault_free: false,
            memory_pressure: false,
            sync_limit: Some(rng.clone().below(6_000) as u64).filter(|bytes| *bytes < 1_200),
        };
        // Dropping a tombstone early has the same effect as forgetting a node. So only schedules
        // that forget nodes, and have the weaker checks anyway, get a small budget.
        Config {
            waiting_bytes: if config.forgetting { 128 } else { config.waiting_bytes },
            ..config
        }
    }

    /// Draws the parameters of a random schedule with a database.
    pub fn with_database(rng: &mut Rng, steps: usize) -> Config {
        let is_ordered = rng.chance(60);
        let consistency = if is_ordered { Consistency::Ordered } else { Consistency::Eventual };
        let mut table_config = TableConfig::database(consistency);
        let memory_pressure = rng.chance(25);
        if memory_pressure {
            table_config.evict = EVICTIONS[rng.below(EVICTIONS.len())];
            table_config.max_memory = rng.chance(70).then(|| 600 + rng.below(2_000) as u64);
        }
        let fault_free = rng.chance(if is_ordered { 40 } else { 15 });
        let faults = if fault_free { Config::scripted(0) } else { Config::of(rng, steps) };
        let cache_limit =
            (memory_pressure && !fault_free).then(|| 100 + rng.clone().below(400) as u64);
        Config {
            nodes: [2, 2, 3, 3, 3, 4][rng.below(6)],
            keys: [1, 2, 2, 3, 3, 5][rng.below(6)],
            tables: vec![table_config],
            // The cluster forms before the first step, so fewer steps are needed for as many
            // writes.
            steps: steps * 2 / 3,
            expiry: rng.chance(60),
            altering: false,
            config_mismatches: false,
            dropping: false,
            one_step_bytes: if fault_free { 1 << 20 } else { faults.one_step_bytes },
            snapshots: faults.snapshots || fault_free && rng.chance(50),
            damaged_disks: true,
            database: true,
            fault_free,
            memory_pressure,
            // Only a scan of the production store sends pages.
            scans_production_store: faults.scans_production_store
                || rng.clone().below(1_000).is_multiple_of(4),
            // A cache is usually full, so give it a low limit.
            sync_limit: cache_limit.or(faults.sync_limit),
            waiting_bytes: *[0, 1_000].get(rng.clone().below(8)).unwrap_or(&faults.waiting_bytes),
            ..faults
        }
    }

    /// Draws the parameters of a random schedule with a database of two streams.
    pub fn with_streams(rng: &mut Rng, steps: usize) -> Config {
        let config = Config::with_database(rng, steps);
        let tables = vec![TableConfig::database(config.tables[0].consistency)];
        Config {
            keys: 2,
            tables,
            // Some steps play an episode of many events, so fewer steps are enough.
            steps: if config.fault_free { config.steps } else { config.steps * 2 / 3 },
            one_step_bytes: if config.fault_free || rng.chance(25) {
                config.one_step_bytes
            } else {
                0
            },
            // Most rules for streams matter only if a sync brings a stream in pieces.
            small_key_entries: if rng.clone().chance(50) { 0 } else { config.small_key_entries },
            streams: true,
            memory_pressure: false,
            ..config
        }
    }

    /// Draws the parameters of a random schedule whose clients write with leases.
    pub fn with_leases(rng: &mut Rng, steps: usize) -> Config {
        let fault_free = rng.chance(25);
        let faults = if fault_free { Config::scripted(0) } else { Config::of(rng, steps) };
        let mut table = TableConfig { owner_down: OwnerDown::Hide, ..random_table_config(rng) };
        if table.check().is_err() {
            table.policy = Policy::Newest;
        }
        if table.kind != Kind::Bag && rng.chance(20) {
            table.consistency = Consistency::Ordered;
        }
        Config {
            nodes: [2, 3, 3, 3, 4][rng.below(5)],
            tables: vec![table],
            steps,
            forgetting: !fault_free && rng.chance(35),
            altering: false,
            atomic_operations: false,
            duplicate_names: false,
            config_mismatches: false,
            dropping: false,
            // A node frees a lease `max_drift` after its term has ended. That must be short enough
            // to happen during a partition.
            max_drift: [10, 40][rng.below(2)],
            waiting_bytes: TableLimits::default().waiting_bytes,
            one_step_bytes: if fault_free { 1 << 20 } else { faults.one_step_bytes },
            restarts_all_at_end: fault_free || rng.chance(60),
            leases: true,
            fault_free,
            memory_pressure: !fault_free && rng.chance(15),
            sync_limit: None,
            ..faults
        }
    }

    /// Spreads the nodes over sites, and makes most tables zonal.
    pub fn in_sites(mut self, rng: &mut Rng) -> Config {
        self.sites = 2 + rng.below(2);
        self.nodes = self.nodes.max(self.sites + rng.below(3));
        self.toggles_zonal = !self.fault_free && !self.leases && rng.chance(25);
        self.proxied = self.snapshots && rng.clone().chance(70);
        for table in &mut self.tables {
            let zonal = TableConfig { consistency: Consistency::Zonal, ..table.clone() };
            if zonal.check().is_ok() && rng.chance(90) {
                *table = zonal;
            }
        }
        self
    }

    /// Returns the site of a node.
    pub fn site_of(&self, node_index: usize) -> String {
        if self.sites > 1 { format!("s{}", node_index % self.sites) } else { String::new() }
    }

    /// Draws the parameters of a schedule that tests a user's conflict function: one table with the
    /// user's values, and faults of the network and of processes.
    pub(crate) fn for_resolver(rng: &mut Rng, steps: usize, values: &[Vec<u8>]) -> Config {
        let policy = Policy::Resolve("checked".to_string());
        Config {
            nodes: 2 + rng.below(3),
            tables: vec![TableConfig { policy, ..TableConfig::default() }],
            values: values.to_vec(),
            steps,
            crashes: rng.chance(40),
            flapping: 45,
            restarts_all_at_end: true,
            ..Config::scripted(3)
        }
    }

    /// Returns the parameters for a script, in which nothing happens by chance.
    pub fn scripted(nodes: usize) -> Config {
        Config {
            nodes,
            sites: 1,
            keys: 4,
            tables: vec![TableConfig::last_writer_wins()],
            values: Vec::new(),
            steps: 0,
            crashes: false,
            expiry: false,
            forgetting: false,
            altering: false,
            toggles_zonal: false,
            atomic_operations: false,
            duplicate_names: false,
            short_losses: false,
            bootstrap_timeout: 40,
            expect: None,
            proxied: false,
            hang_percent: 0,
            slow: None,
            flapping: 0,
            max_drift: 40,
            conflict_log_bytes: 1 << 20,
            waiting_bytes: TableLimits::default().waiting_bytes,
            one_step_bytes: 0,
            small_key_entries: 128,
            restarts_all_at_end: false,
            snapshots: false,
            damaged_disks: false,
            flipped_bits: false,
            separate_pieces: false,
            config_mismatches: false,
            dropping: true,
            scans_production_store: false,
            database: false,
            streams: false,
            leases: false,
            fault_free: false,
            memory_pressure: false,
            sync_limit: None,
        }
    }

    /// Tests if the garbage budget is so small that nodes may free garbage before it is stable.
    pub fn frees_early(&self) -> bool {
        self.waiting_bytes < TableLimits::default().waiting_bytes
    }

    /// Tests if the schedule has many nodes that all join at once.
    pub fn is_large_cluster(&self) -> bool {
        self.nodes > 8
    }

    /// Settings of each node. The intervals are about forty times shorter than in production.
    pub fn settings(&self, id: NodeId, node_index: usize) -> Settings {
        Settings {
            site: self.site_of(node_index),
            report_interval: 15,
            sync_interval: SYNC_INTERVAL,
            sync_timeout: 80,
            forget_after: if self.forgetting { 60 } else { u64::MAX },
            redial: (5, 60),
            startup_timeout: 40,
            flap_reset_after: 200,
            bootstrap: BootstrapRule {
                expect: self.expect,
                after: Some(self.bootstrap_timeout),
                after_closed: 20,
                ..BootstrapRule::default()
            },
            max_drift: self.max_drift,
            clock_interval: 15,
            timeouts: LivenessTimeouts {
                suspicion_timeout: std::time::Duration::from_millis(30),
                ..LivenessTimeouts::default()
            },
            ..Settings::new(id, format!("n{node_index}:1"))
        }
    }

    /// Largest error of a correct clock, ahead or behind. Two clocks with opposite errors still
    /// agree after the worst measurement that the core accepts.
    pub fn clock_bound(&self) -> i64 {
        self.max_drift as i64 / 4
    }

    /// Limits of each table. A chunk holds one key, so that a sync response takes many steps.
    pub fn limits(&self) -> TableLimits {
        TableLimits {
            max_drift: self.max_drift,
            // The limit on pending removals is 10,000 in production (rule "Slow peers"). It is low
            // here, so that a short schedule reaches it.
            pending_removals: 6,
            chunk_bytes: 1,
            conflict_log_bytes: self.conflict_log_bytes,
            // The feed holds about three changes in half of the schedules, and a few hundred in the
            // others.
            feed_bytes: if self.keys.is_multiple_of(2) { 500 } else { 1 << 16 },
            step: 1,
            waiting_bytes: self.waiting_bytes,
            // Some partitions of a schedule are shorter than this wait, and some are longer.
            forgotten_wait: 300,
            reclaimed_rounds: 30,
            one_step_bytes: self.one_step_bytes,
            small_key_entries: self.small_key_entries,
        }
    }
}

/// Draws a valid config. Last-writer-wins is the most frequent policy, as in practice.
fn random_table_config(rng: &mut Rng) -> TableConfig {
    let kind = match rng.below(10) {
        0..6 => Kind::Set,
        6..8 => Kind::OrderedSet,
        _ => Kind::Bag,
    };
    let per = (kind == Kind::Bag && rng.chance(50)).then(|| "/id".to_string());
    let mut table_config = TableConfig {
        kind,
        policy: random_policy(rng, per),
        owner_down: if rng.chance(25) { OwnerDown::Hide } else { OwnerDown::Keep },
        merge: if rng.chance(8) { Merge::Manual } else { Merge::Auto },
        ttl: None,
        consistency: if rng.chance(10) && kind != Kind::Bag {
            Consistency::Ordered
        } else {
            Consistency::Eventual
        },
        ..TableConfig::last_writer_wins()
    };
    if kind == Kind::Bag && matches!(table_config.policy, Policy::Resolve(_)) {
        table_config.policy = Policy::Newest;
    }
    // Not all draws are valid: hiding and last-writer-wins exclude each other
    // (rule "Hidden owners").
    if table_config.check().is_err() {
        table_config.owner_down = OwnerDown::Keep;
    }
    table_config
}

fn random_policy(rng: &mut Rng, per: Option<String>) -> Policy {
    // Only these two policies support a second key in a bag.
    if per.is_some() {
        return if rng.chance(50) {
            Policy::LastVersion(Versioned { field: "/version".to_string(), per })
        } else {
            Policy::LastModified { per }
        };
    }
    match rng.below(20) {
        0..8 => Policy::LastWriterWins,
        8..11 => Policy::Newest,
        11 => Policy::MergeOnly,
        12..14 => Policy::LastVersion(Versioned { field: "/version".to_string(), per: None }),
        14 => Policy::LastModified { per: None },
        15..17 => Policy::Resolve(RESOLVERS[rng.below(RESOLVERS.len())].to_string()),
        17 => Policy::Ignore,
        _ => Policy::LargerSideWins,
    }
}

/// Draws an alteration of `table_config`. The kind of table and its storage cannot be altered.
pub(crate) fn random_alteration(rng: &mut Rng, table_config: &TableConfig) -> TableConfig {
    let mut altered = random_table_config(rng);
    altered.kind = table_config.kind;
    // `per` decides under which key of a bag an object is stored, so it cannot change either.
    if altered.policy.per() != table_config.policy.per() {
        let per = table_config.policy.per().map(str::to_string);
        altered.policy = match per {
            None => Policy::Newest,
            per => Policy::LastModified { per },
        };
    }
    if altered.check().is_err() {
        altered.owner_down = OwnerDown::Keep;
    }
    altered
}
