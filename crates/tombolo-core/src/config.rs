//! The config of a table, on which all nodes must agree, and the history of its alterations.
//!
//! [`TableConfig`] has the settings that a user chooses. Each alteration starts a new *config
//! version*, and every write carries the config version in which it was made.
//!
//! For example, node A alters a table from `last_writer_wins` to `newest`, and node B learns of
//! that a second later. If each node applied its current policy, the two would decide a conflict in
//! that second differently. So [`ConfigHistory`] keeps the earlier policies, and every node applies
//! to a write the policy of the write's own config version.
//!
//! A *bag* is a table with several values for each key ([`Kind::Bag`]). A config is *settled*, or
//! *in use*, once some node may have accepted writes under it.
//!
//! # Conflict policies
//!
//! A [`Policy`] says how a table decides between concurrent writes of one key.
//!
//! Each policy has a text, such as `last_version(/version)`, and a number on the wire. The core
//! itself applies only `last_writer_wins`, and the two policies that choose one side of a
//! partition, `ignore` and `larger_side_wins`. The runtime evaluates the others.
//!
//! The policy of a bag may name a *secondary key* (`per`): a field that says which values of a key
//! are versions of each other.

use crate::id::mix;
use crate::text::{UnknownWord, words};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::str::FromStr;
use core::time::Duration;

/// The configuration of a table, which is the same on all nodes. If two nodes create a table with
/// different configurations at the same time, the same one wins everywhere.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct TableConfig {
    /// How the table stores its keys: unsorted, sorted, or as a bag. Default: [`Kind::Set`].
    pub kind: Kind,
    /// The conflict policy, which decides between concurrent writes of one key. Default:
    /// [`Policy::Newest`].
    pub policy: Policy,
    /// Whether records stay visible while the node that wrote them is down. Default:
    /// [`OwnerDown::Keep`].
    pub owner_down: OwnerDown,
    /// Whether the sides of a network partition merge automatically. Default: [`Merge::Auto`].
    pub merge: Merge,
    /// The TTL of records that are written without their own, in whole milliseconds. With `None`,
    /// the default, they do not expire.
    pub ttl: Option<Duration>,

    /// The consistency mode, which decides which node executes a write. Default:
    /// [`Consistency::Eventual`].
    pub consistency: Consistency,
    /// The memory limit for the table's records on each node, in bytes. At the limit, writes are
    /// refused, or keys are evicted as `evict` specifies. Default: no limit.
    pub max_memory: Option<u64>,
    /// The eviction policy, which applies when the table or the node reaches its memory limit.
    /// Default: [`Evict::NoEviction`].
    pub evict: Evict,
    /// The format of keys and values. It cannot be altered. `Node::open` sets it automatically.
    pub encoding: Encoding,
}

impl Default for TableConfig {
    /// The default: a `set` with the policy `newest`, whose records stay when their owner is down.
    fn default() -> TableConfig {
        TableConfig {
            kind: Kind::default(),
            policy: Policy::default(),
            owner_down: OwnerDown::default(),
            merge: Merge::default(),
            ttl: None,
            consistency: Consistency::default(),
            max_memory: None,
            evict: Evict::default(),
            encoding: Encoding::default(),
        }
    }
}

/// How a table stores its keys: unsorted, sorted, or with several values for each key. Despite
/// their names, these kinds are unrelated to the sets and sorted sets of Redis.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Kind {
    /// One value for each key. The keys are not sorted. This is the default.
    #[default]
    Set,
    /// One value for each key. The keys are sorted by their bytes, which allows range and prefix
    /// reads. This is unrelated to [`Consistency::Ordered`].
    OrderedSet,
    /// Any number of distinct values per key: a set of key-value pairs.
    Bag,
}

/// The format of a table's keys and values.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Encoding {
    /// Arbitrary bytes, as Redis clients and the type `Database` write them.
    #[default]
    Bytes,
    /// Serialized Rust values. The command line and the HTTP API show and accept them as JSON.
    /// Other bytes are refused.
    Typed,
}

/// Whether records stay visible while their owner is down.
///
/// The owner of a record is the node on which its value was last written. For example, if node B
/// calls `update`, and the leader A executes it, B owns the record.
///
/// A TTL update does not change the owner. If you resolve or undo a conflict by picking one of its
/// values, that value keeps its owner, provided that the owner is up. A restore skips the records
/// of a table with [`OwnerDown::Hide`], because a backup does not record their owners.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum OwnerDown {
    /// Records stay visible while their owner is down. This is the default.
    #[default]
    Keep,
    /// Records are hidden while their owner is down, and are removed when it restarts. Use this for
    /// data that is valid only while its node runs, such as presence.
    Hide,
}

/// Whether the sides of a network partition merge a table automatically when the partition heals.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Merge {
    /// The sides merge as soon as they reconnect. This is the default.
    #[default]
    Auto,
    /// If both sides wrote to the table, the merge is blocked until an operator approves it.
    /// Meanwhile each side keeps serving its own data.
    Manual,
}

/// The consistency mode of a table: which node executes a write, and what happens in a network
/// partition.
///
/// In all modes except `Strict`, every side of a partition keeps accepting writes, and the sides
/// are merged afterwards by the table's conflict [`Policy`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Consistency {
    /// Each node executes its own writes, and concurrent writes are merged. Only atomic operations
    /// and transactions are forwarded to the leader.
    #[default]
    Eventual,
    /// One leader executes all writes, so they have one order, as on a single Redis server. Other
    /// nodes forward their writes to the leader. In a partition, each side has its own leader.
    Ordered,
    /// Like `Ordered`, but with one leader in each site, which is usually a region or a data
    /// centre. Writes wait only for the nodes of their own site, and the sites merge each other's
    /// writes continuously. With only one site, this is the same as `Ordered`.
    Zonal,
    /// A write succeeds once a majority of the voters has it on disk, using Raft. Writes are
    /// linearizable. In a partition, only the side with a majority accepts writes. Requires data
    /// directories, and the feature `strict` of the crate `tombolo`.
    Strict,
}

/// The eviction policy: selects the records to delete when a node's memory is full. The names are
/// those of Redis's `maxmemory-policy`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum Evict {
    /// Evicts nothing: writes that need more memory are refused. This is the default.
    #[default]
    NoEviction,
    /// Evicts the least recently used records.
    AllKeysLru,
    /// Evicts the least frequently used records.
    AllKeysLfu,
    /// Evicts random records.
    AllKeysRandom,
    /// Evicts the least recently used records among those with an expiry.
    VolatileLru,
    /// Evicts the least frequently used records among those with an expiry.
    VolatileLfu,
    /// Evicts random records among those with an expiry.
    VolatileRandom,
    /// Evicts the records that expire soonest.
    VolatileTtl,
}

impl Evict {
    /// Returns true if the policy needs to track accesses to records (LRU or LFU).
    #[inline]
    pub fn goes_by_use(self) -> bool {
        use Evict::{AllKeysLfu, AllKeysLru, VolatileLfu, VolatileLru};
        matches!(self, AllKeysLru | AllKeysLfu | VolatileLru | VolatileLfu)
    }

    /// Returns true if only records with an expiry are evicted.
    pub fn only_expiring(self) -> bool {
        use Evict::{VolatileLfu, VolatileLru, VolatileRandom, VolatileTtl};
        matches!(self, VolatileLru | VolatileLfu | VolatileRandom | VolatileTtl)
    }
}

/// The reason why a table configuration is invalid. No table was created or altered.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TableConfigError {
    /// `last_writer_wins` cannot be combined with `owner_down=hide`. A newer record would overwrite
    /// another node's record, and then disappear when its own owner goes down.
    #[error(
        "policy=last_writer_wins cannot be combined with owner_down=hide: an overwritten record \
         would be lost when the node that overwrote it goes down; use policy=newest, which \
         returns the same values"
    )]
    LastWriterWinsHides,
    /// `ignore` and `larger_side_wins` cannot be combined with `owner_down=hide`. The winning side
    /// would rewrite the records of other nodes, and so become their owner.
    #[error(
        "policy={0} cannot be combined with owner_down=hide: choosing a side rewrites records, so \
         they would get another owner; use policy=newest or owner_down=keep"
    )]
    SideHides(Policy),
    /// The conflict policy has the argument `per` (a [secondary key](crate::Versioned::per)), which
    /// only bags support.
    #[error("policy={0} names a secondary key, which only kind=bag has; leave `per` out")]
    PerWithoutBag(Policy),
    /// A name in the policy is empty, is longer than 200 bytes, or contains spaces, commas,
    /// brackets or `=`.
    #[error(
        "policy={0}: the names in a policy must have 1 to 200 bytes, without spaces, commas, \
         brackets or ="
    )]
    InvalidPolicyName(Policy),
    /// The TTL is 0, so no record would ever be visible.
    #[error(
        "a ttl of 0 would expire every key immediately; leave the ttl out for keys that do not \
         expire"
    )]
    NoTime,
    /// The TTL is not a whole number of milliseconds, the unit in which nodes exchange it.
    #[error("a ttl must be a whole number of milliseconds, not {0:?}")]
    Ttl(Duration),
    /// A bag must be `eventual`, because its writes cannot be forwarded to a leader.
    #[error(
        "kind=bag cannot be combined with consistency={0}: a bag is always written by the node \
         that receives the request; use consistency=eventual"
    )]
    BagOrdered(Consistency),
    /// A bag cannot have a conflict function. The values of both sides are always kept, so the
    /// function would never be called.
    #[error(
        "kind=bag cannot be combined with policy={0}: a merge keeps the values of both sides, and \
         calls no conflict function; use policy=newest or last_version(FIELD,per=FIELD), or store \
         all values of a key as one value in a table with kind=set"
    )]
    BagResolves(Policy),

    /// A zonal table cannot have `merge=manual`, or the policy `ignore` or `larger_side_wins`. With
    /// these settings, replication stops for a decision whenever two nodes each have writes that
    /// the other lacks. Two sites are nearly always in that state.
    #[error(
        "consistency=zonal cannot be combined with merge=manual, policy=ignore or \
         policy=larger_side_wins: the merge would be blocked whenever the sites link; use \
         merge=auto and another policy"
    )]
    ZonalManualMerge,
    /// A strict table cannot have the named setting, because it has no conflicts and never discards
    /// records.
    #[error(
        "consistency=strict cannot be combined with {0}: a strict table has one order of writes \
         and no conflicts, and never loses a record; leave {0} out"
    )]
    Strict(&'static str),
    /// The memory limit is 0, so no record would fit.
    #[error("a max_memory of 0 would not allow any record; leave it out for no limit")]
    NoMemory,
    /// A bag cannot have an eviction policy, because a key would lose some of its values and keep
    /// the others.
    #[error(
        "kind=bag cannot be combined with evict={0}: eviction would remove only some of a key's \
         values"
    )]
    BagEvicts(Evict),

    /// A peer has more tables than a cluster allows.
    #[error("a cluster can have at most {limit} tables")]
    TooManyTables {
        /// Maximum number of tables.
        limit: usize,
    },
}

impl TableConfig {
    /// Returns the configuration of a new database, which is a table that [accepts
    /// collections](TableConfig::takes_collections).
    pub fn database(consistency: Consistency) -> TableConfig {
        TableConfig { consistency, ..TableConfig::default() }
    }

    /// Returns the default configuration, but with the policy [`Policy::LastWriterWins`].
    pub fn last_writer_wins() -> TableConfig {
        TableConfig { policy: Policy::LastWriterWins, ..TableConfig::default() }
    }

    /// Returns true if Redis collections, such as hashes, sets and lists, and counters can be
    /// created in the table.
    pub fn takes_collections(&self) -> bool {
        self.kind == Kind::Set
            && self.encoding == Encoding::Bytes
            // Collections and counters need a concurrent write to survive a delete or a counter
            // update that had not seen it. Only the policy `newest` guarantees that. A strict table
            // has no concurrent writes.
            && (self.policy == Policy::Newest || self.is_strict())
            && self.owner_down == OwnerDown::Keep
            && self.ttl.is_none()
    }

    /// Returns true for `consistency=strict`.
    pub fn is_strict(&self) -> bool {
        self.consistency == Consistency::Strict
    }

    /// Returns true for `consistency=zonal`.
    pub fn is_zonal(&self) -> bool {
        self.consistency == Consistency::Zonal
    }

    /// Returns true if the table is `ordered` or `zonal`, the two modes in which a leader executes
    /// all writes without Raft. This is unrelated to the leases that applications create.
    pub fn is_leased(&self) -> bool {
        matches!(self.consistency, Consistency::Ordered | Consistency::Zonal)
    }

    /// Returns the first setting of this config that a strict table does not allow.
    fn setting_invalid_for_strict(&self) -> Option<&'static str> {
        let settings = [
            (self.kind == Kind::Bag, "kind=bag"),
            (!matches!(self.policy, Policy::LastWriterWins | Policy::Newest), "this policy"),
            (self.owner_down == OwnerDown::Hide, "owner_down=hide"),
            (self.merge == Merge::Manual, "merge=manual"),
            (self.evict != Evict::NoEviction, "evict"),
        ];
        settings.into_iter().find(|(is_set, _)| *is_set).map(|(_, setting)| setting)
    }

    /// Checks that the configuration is valid.
    pub fn check(&self) -> Result<(), TableConfigError> {
        if let Some(setting) = self.setting_invalid_for_strict().filter(|_| self.is_strict()) {
            return Err(TableConfigError::Strict(setting));
        }
        if self.owner_down == OwnerDown::Hide {
            match self.policy {
                Policy::LastWriterWins => return Err(TableConfigError::LastWriterWinsHides),
                Policy::LargerSideWins | Policy::Ignore => {
                    return Err(TableConfigError::SideHides(self.policy.clone()));
                }
                _ => {}
            }
        }
        // A name with a comma or a bracket would be read back as another policy.
        if self.policy.to_string().parse::<Policy>().as_ref() != Ok(&self.policy) {
            return Err(TableConfigError::InvalidPolicyName(self.policy.clone()));
        }
        match self.ttl {
            Some(Duration::ZERO) => return Err(TableConfigError::NoTime),
            // This check also rejects a duration whose milliseconds overflow 64 bits.
            Some(ttl) if Duration::from_millis(ttl.as_millis() as u64) != ttl => {
                return Err(TableConfigError::Ttl(ttl));
            }
            _ => {}
        }
        if self.is_leased() && self.kind == Kind::Bag {
            return Err(TableConfigError::BagOrdered(self.consistency));
        }
        if self.is_zonal() && self.blocks_merges() {
            return Err(TableConfigError::ZonalManualMerge);
        }
        if matches!(self.policy, Policy::Resolve(_) | Policy::Lua(_)) && self.kind == Kind::Bag {
            return Err(TableConfigError::BagResolves(self.policy.clone()));
        }
        if self.max_memory == Some(0) {
            return Err(TableConfigError::NoMemory);
        }
        if self.policy.per().is_some() && self.kind != Kind::Bag {
            return Err(TableConfigError::PerWithoutBag(self.policy.clone()));
        }
        if self.evict != Evict::NoEviction && self.kind == Kind::Bag {
            return Err(TableConfigError::BagEvicts(self.evict));
        }
        Ok(())
    }

    /// Returns true if a table with this configuration can be altered to `other`. The kind, the
    /// encoding and the secondary key must stay the same, and both must be strict or neither.
    pub fn can_become(&self, other: &TableConfig) -> bool {
        self.kind == other.kind
            && self.is_strict() == other.is_strict()
            && self.encoding == other.encoding
            && self.policy.per() == other.policy.per()
    }

    /// Returns the TTL in milliseconds.
    pub fn ttl_millis(&self) -> Option<u64> {
        self.ttl.map(|ttl| ttl.as_millis() as u64)
    }

    /// Returns true if the table is not merged at once after both sides of a network partition
    /// wrote to it. With [`Merge::Manual`] and [`Policy::Ignore`], an operator decides. With
    /// [`Policy::LargerSideWins`], the nodes decide automatically.
    pub fn blocks_merges(&self) -> bool {
        self.merge == Merge::Manual
            || matches!(self.policy, Policy::Ignore | Policy::LargerSideWins)
    }
}

impl fmt::Display for TableConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kind={} policy={} owner_down={}", self.kind, self.policy, self.owner_down)?;
        if self.merge != Merge::Auto {
            write!(f, " merge={}", self.merge)?;
        }
        if let Some(ttl) = self.ttl_millis() {
            write!(f, " ttl={ttl}ms")?;
        }
        if self.consistency != Consistency::Eventual {
            write!(f, " consistency={}", self.consistency)?;
        }
        if let Some(bytes) = self.max_memory {
            write!(f, " max_memory={bytes}")?;
        }
        if self.evict != Evict::NoEviction {
            write!(f, " evict={}", self.evict)?;
        }
        if self.encoding != Encoding::Bytes {
            write!(f, " encoding={}", self.encoding)?;
        }
        Ok(())
    }
}

words!(Kind, "kind",
    Kind::Set => "set", Kind::OrderedSet => "ordered_set", Kind::Bag => "bag");
words!(Encoding, "value for encoding", Encoding::Bytes => "bytes", Encoding::Typed => "typed");
words!(OwnerDown, "value for owner_down",
    OwnerDown::Keep => "keep", OwnerDown::Hide => "hide");
words!(Merge, "value for merge", Merge::Auto => "auto", Merge::Manual => "manual" | "hold");
words!(Consistency, "consistency",
    Consistency::Eventual => "eventual", Consistency::Ordered => "ordered",
    Consistency::Zonal => "zonal", Consistency::Strict => "strict");
words!(Evict, "eviction policy",
    Evict::NoEviction => "noeviction", Evict::AllKeysLru => "allkeys-lru",
    Evict::AllKeysLfu => "allkeys-lfu", Evict::AllKeysRandom => "allkeys-random",
    Evict::VolatileLru => "volatile-lru", Evict::VolatileLfu => "volatile-lfu",
    Evict::VolatileRandom => "volatile-random", Evict::VolatileTtl => "volatile-ttl");

/// The earlier configs of a table. The current config version is the number of these earlier
/// configs.
///
/// Every write carries its config version, and is subject to the policy of that config. So all
/// nodes switch policies at the same point of the table's history, although they learn of an
/// alteration at different times.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfigHistory {
    past: Vec<PastConfig>,
    /// True once the current config is in use, so that an application may rely on it. See
    /// [`ConfigHistory::is_settled`].
    settled: bool,
}

/// An earlier config of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PastConfig {
    /// A hash of the config.
    pub config: u64,
    /// True if the policy of that config was `last_writer_wins`.
    pub last_writer_wins: bool,
    /// True if the consistency mode of that config was `zonal`.
    pub is_zonal: bool,
}

impl ConfigHistory {
    /// Maximum number of alterations of one table.
    pub const MAX_ALTERATIONS: usize = 255;

    /// Builds the history from earlier configs, oldest first. Returns `None` if there are too many.
    /// For `settled`, see [`ConfigHistory::is_settled`].
    pub fn from_past(past: Vec<PastConfig>, settled: bool) -> Option<ConfigHistory> {
        (past.len() <= ConfigHistory::MAX_ALTERATIONS).then_some(ConfigHistory { past, settled })
    }

    /// Returns true if the current config is in use: some node may have accepted writes under it.
    /// If two nodes have different configs for a table, one that is in use wins over one that is
    /// not.
    pub fn is_settled(&self) -> bool {
        self.settled
    }

    /// Marks the config as in use.
    pub(crate) fn settle(&mut self) {
        self.settled = true;
    }

    /// The earlier configs, oldest first.
    pub fn past(&self) -> &[PastConfig] {
        &self.past
    }

    /// The current config version: the number of times that the table was altered.
    #[inline]
    pub fn current(&self) -> u8 {
        // `from_past` accepts at most 255 configs, so the number fits.
        self.past.len() as u8
    }

    /// Returns the history after the config `old` is altered. `None` if the limit of alterations is
    /// reached.
    pub fn after(&self, old: &TableConfig) -> Option<ConfigHistory> {
        let mut past = self.past.clone();
        past.push(PastConfig {
            config: hash_of(old),
            last_writer_wins: old.policy.is_last_writer_wins(),
            is_zonal: old.is_zonal(),
        });
        // The new config is in use at once, because the caller gets a confirmation and will rely on
        // it.
        ConfigHistory::from_past(past, true)
    }

    /// Returns true if the table was zonal before one of its alterations.
    pub(crate) fn was_zonal(&self) -> bool {
        self.past.iter().any(|past| past.is_zonal)
    }

    /// Returns true if the table had `config` before one of its alterations.
    pub fn contains_config(&self, config: &TableConfig) -> bool {
        let hash = hash_of(config);
        self.past.iter().any(|past| past.config == hash)
    }

    /// Returns true if the policy was `last_writer_wins` in any config version from `first` to
    /// `last`. `now` is true if the current policy is `last_writer_wins`. Config versions that this
    /// node does not know yet count as having another policy.
    ///
    /// If the result is true, a write of config version `last` removes an older concurrent write of
    /// config version `first`, instead of becoming its sibling. For example, under
    /// `last_writer_wins`, the write Y removes the older write X. After an alteration to `newest`,
    /// Z overwrites Y. A node may get X and Z, but never Y. If Z did not remove X, then X would
    /// come back on that node.
    pub fn last_writer_won(&self, first: u8, last: u8, now: bool) -> bool {
        (usize::from(first)..=usize::from(last)).any(|config_version| {
            match self.past.get(config_version) {
                Some(past) => past.last_writer_wins,
                None => config_version == self.past.len() && now,
            }
        })
    }

    /// Returns true if the config `mine`, with this history, wins over `theirs`, with the history
    /// `other`.
    ///
    /// A config in use beats one that was never used. Then the higher config version wins. Then a
    /// TTL beats none, and a longer TTL beats a shorter one. A hash breaks the remaining ties, so
    /// all nodes pick the same config.
    pub fn wins_over(
        &self,
        mine: &TableConfig,
        other: &ConfigHistory,
        theirs: &TableConfig,
    ) -> bool {
        let rank = |history: &ConfigHistory, config: &TableConfig| {
            (history.settled, history.past.len(), config.ttl, hash_of(config))
        };
        rank(self, mine) > rank(other, theirs)
    }
}

/// A hash of the text of a config, the same on every node.
fn hash_of(config: &TableConfig) -> u64 {
    let text = config.to_string();
    text.bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte)))
}

/// The field of [`Policy::LastModified`].
const MODIFIED: &str = "/modified";

/// A table's conflict policy: which value survives if one key is written concurrently.
///
/// Two writes are concurrent if each was made without knowledge of the other, for example on two
/// sides of a network partition. The policy applies only to such writes. A write that is made after
/// its node has received another write always replaces that write, regardless of the clocks.
///
/// All policies except `LastWriterWins` first keep the conflicting values, which are called
/// *siblings*. The policy decides which value readers see, and which value replaces the siblings
/// once all nodes have them.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum Policy {
    /// The write or delete with the latest timestamp wins. All nodes break a tie in the same way.
    LastWriterWins,
    /// The value with the latest timestamp wins. A delete removes only the values that its node had
    /// seen, so a concurrent write survives it. This is the default.
    #[default]
    Newest,
    /// All conflicting values are kept, and readers see the newest. The node reports an unresolved
    /// conflict until a client writes or resolves the key.
    MergeOnly,
    /// The value with the greatest version field wins.
    LastVersion(Versioned),
    /// The value with the greatest field `modified` wins.
    LastModified {
        /// For a bag, the secondary key: a field, such as a user id, that identifies a value among
        /// the values of one key. Values with the same secondary key are versions of each other,
        /// and the policy picks one. With `None`, a value is identified by its entire content.
        per: Option<String>,
    },
    /// A Rust conflict function computes the value. Contains the name under which the application
    /// has registered the function.
    Resolve(String),
    /// If both sides of a partition wrote to the table, the merge is blocked until an operator
    /// chooses one side's data.
    Ignore,
    /// If the sides of a partition conflict on any key, the smaller side takes the larger side's
    /// copy of the table. Otherwise the writes of both sides are kept.
    LargerSideWins,
    /// A Lua conflict function computes the value. Only servers (`tombolo serve`) can run it.
    /// Contains `NAME@DIGEST`: the function's name, and the digest of its library.
    Lua(String),
}

/// The version field that a policy compares to find the later value.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Versioned {
    /// The field: a JSON pointer (`/version`), a path into MessagePack (`msgpack:/version`), or the
    /// name of a function that the application has registered.
    pub field: String,
    /// For a bag, the secondary key: a field, such as a user id, that identifies a value among the
    /// values of one key. Values with the same secondary key are versions of each other, and the
    /// policy picks one. With `None`, a value is identified by its entire content.
    pub per: Option<String>,
}

/// The name, wire number and description of a policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PolicyInfo {
    /// Name of the policy in a config.
    pub word: &'static str,
    /// Number of the policy on the wire. The number never changes.
    pub number: u8,
    /// Describes, for operators, what happens to a key that two sides wrote.
    pub description: &'static str,
}

/// Arguments of a policy, each `None` if the policy has no such argument.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Arguments {
    /// Field to compare, or name of a function.
    pub first: Option<String>,
    /// The argument `per`, the [secondary key](Versioned::per) of a bag. `None` if the policy has
    /// no such argument, and `Some(None)` if it has one that is not set.
    pub per: Option<Option<String>>,
}

impl Policy {
    /// Every policy, with empty arguments.
    const ALL: [Policy; 9] = [
        Policy::LastWriterWins,
        Policy::Newest,
        Policy::MergeOnly,
        Policy::LastVersion(Versioned { field: String::new(), per: None }),
        Policy::LastModified { per: None },
        Policy::Resolve(String::new()),
        Policy::Ignore,
        Policy::LargerSideWins,
        Policy::Lua(String::new()),
    ];

    /// Returns true if the policy keeps only the latest write of a key, and no siblings.
    pub fn is_last_writer_wins(&self) -> bool {
        *self == Policy::LastWriterWins
    }

    /// The field that the policy compares. `None` if it compares none.
    pub fn field(&self) -> Option<&str> {
        match self {
            Policy::LastVersion(versioned) => Some(&versioned.field),
            Policy::LastModified { .. } => Some(MODIFIED),
            _ => None,
        }
    }

    /// The digest of the Lua library's source, if the policy is `lua(NAME@DIGEST)`.
    pub fn lua_digest(&self) -> Option<&str> {
        let Policy::Lua(function) = self else { return None };
        function.split_once('@').map(|(_, digest)| digest)
    }

    /// For a bag, the secondary key: a field, such as a user id, that identifies a value among the
    /// values of one key. Values with the same secondary key are versions of each other, and the
    /// policy picks one. With `None`, a value is identified by its entire content.
    pub fn per(&self) -> Option<&str> {
        match self {
            Policy::LastVersion(Versioned { per, .. }) | Policy::LastModified { per } => {
                per.as_deref()
            }
            _ => None,
        }
    }
}

/// Takes a [`Policy`] apart, and puts it together again, for the encoders of other crates. These
/// methods are a trait so that they are not part of the stable API, which exports `Policy`.
pub trait PolicyParts: Sized {
    /// Returns the policy's name, its number in the protocol between nodes, and its description.
    fn info(&self) -> PolicyInfo;

    /// Returns the arguments of the policy.
    fn arguments(&self) -> Arguments;

    /// Finds a policy by its wire number. The policy's arguments are empty.
    fn numbered(number: u8) -> Option<Self>;

    /// Replaces the arguments. Those that the policy does not have are ignored.
    #[must_use]
    fn with(self, arguments: Arguments) -> Self;
}

impl PolicyParts for Policy {
    #[rustfmt::skip]
    fn info(&self) -> PolicyInfo {
        let (number, word, description) = match self {
            Policy::LastWriterWins => (1, "last_writer_wins", "the later write or delete wins"),
            Policy::Newest => (2, "newest", "the newest value wins"),
            Policy::MergeOnly => (3, "merge_only", "all values are kept until the conflict is \
                resolved"),
            Policy::LastVersion(_) => (4, "last_version", "the greatest version wins"),
            Policy::LastModified { .. } => (5, "last_modified", "the greatest version wins"),
            Policy::Resolve(_) => (6, "resolve", "the resolver decides"),
            Policy::Ignore => (7, "ignore", "an operator has to choose a side"),
            Policy::LargerSideWins => (8, "larger_side_wins", "the larger side's value wins"),
            Policy::Lua(_) => (9, "lua", "the function decides"),
        };
        PolicyInfo { word, number, description }
    }

    fn arguments(&self) -> Arguments {
        let (first, per) = match self {
            Policy::LastVersion(Versioned { field, per }) => (Some(field), Some(per)),
            Policy::LastModified { per } => (None, Some(per)),
            Policy::Resolve(name) | Policy::Lua(name) => (Some(name), None),
            _ => (None, None),
        };
        Arguments { first: first.cloned(), per: per.cloned() }
    }

    fn numbered(number: u8) -> Option<Policy> {
        Policy::ALL.into_iter().find(|policy| policy.info().number == number)
    }

    fn with(self, arguments: Arguments) -> Policy {
        let first = arguments.first.unwrap_or_default();
        let per = arguments.per.flatten();
        match self {
            Policy::LastVersion(_) => Policy::LastVersion(Versioned { field: first, per }),
            Policy::LastModified { .. } => Policy::LastModified { per },
            Policy::Resolve(_) => Policy::Resolve(first),
            Policy::Lua(_) => Policy::Lua(first),
            other => other,
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = self.info().word;
        let Arguments { first, per } = self.arguments();
        match (first, per.flatten()) {
            (None, None) => f.write_str(word),
            (Some(first), None) => write!(f, "{word}({first})"),
            (None, Some(per)) => write!(f, "{word}(per={per})"),
            (Some(first), Some(per)) => write!(f, "{word}({first},per={per})"),
        }
    }
}

impl FromStr for Policy {
    type Err = UnknownWord;

    fn from_str(text: &str) -> Result<Policy, UnknownWord> {
        parse(text).ok_or_else(|| UnknownWord { word: text.into(), what: "policy", known: known() })
    }
}

fn parse(text: &str) -> Option<Policy> {
    // The text is `word`, `word(first)`, `word(per=second)` or `word(first,per=second)`.
    let (word, inside) = match text.split_once('(') {
        Some((word, rest)) => (word, Some(rest.strip_suffix(')')?)),
        None => (text, None),
    };
    // The name of this policy up to 0.3.0 is still accepted.
    let word = if word == "yield_island" { "larger_side_wins" } else { word };
    let policy = Policy::ALL.into_iter().find(|policy| policy.info().word == word)?;
    let mut given = Arguments { first: None, per: None };
    for part in inside.into_iter().flat_map(|inside| inside.split(',')) {
        let (slot, word) = match part.trim_start().strip_prefix("per=") {
            Some(per) => (given.per.get_or_insert(None), per),
            None if given.per.is_none() => (&mut given.first, part),
            // `per` is the last argument.
            None => return None,
        };
        // A slot that was filled before means that the argument is given twice.
        if !is_word(word) || slot.replace(String::from(word)).is_some() {
            return None;
        }
    }
    let expected = policy.arguments();
    let fits = given.first.is_some() == expected.first.is_some()
        && (given.per.is_none() || expected.per.is_some());
    fits.then(|| policy.with(given))
}

/// The syntax of all policies, for error messages.
fn known() -> String {
    let written = Policy::ALL.map(|policy| {
        let mut arguments = policy.arguments();
        if let Some(first) = &mut arguments.first {
            *first = "NAME".into();
        }
        policy.with(arguments).to_string()
    });
    written.join(", ") + "; with a secondary key in a bag: last_version(NAME,per=NAME)"
}

/// Returns true if `word` is a valid argument in the text of a policy.
fn is_word(word: &str) -> bool {
    let fits = |c: char| !c.is_whitespace() && !c.is_control() && !"(),=".contains(c);
    !word.is_empty() && word.len() <= 200 && word.chars().all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Policy;
    use alloc::format;

    fn config_with(policy: Policy) -> TableConfig {
        TableConfig { policy, ..TableConfig::default() }
    }

    #[test]
    fn of_two_configs_one_wins_everywhere() {
        let lww = config_with(Policy::LastWriterWins);
        let newest = config_with(Policy::Newest);
        let fresh = ConfigHistory::default();
        let one = fresh.wins_over(&lww, &fresh, &newest);
        assert_ne!(one, fresh.wins_over(&newest, &fresh, &lww));
        assert!(!fresh.wins_over(&lww, &fresh, &lww));
        let mut used = ConfigHistory::default();
        used.settle();
        for (mine, theirs) in [(&lww, &newest), (&newest, &lww)] {
            assert!(used.wins_over(mine, &fresh, theirs) && !fresh.wins_over(theirs, &used, mine));
            let altered = used.after(theirs).unwrap();
            assert!(altered.wins_over(mine, &used, theirs), "altered later");
        }
    }

    #[test]
    fn a_time_to_live_beats_none_and_every_shorter_one() {
        let fresh = ConfigHistory::default();
        let lasting = |ttl| TableConfig { ttl, ..TableConfig::last_writer_wins() };
        let mut shorter = lasting(None);
        for seconds in 1..20 {
            let longer = lasting(Some(core::time::Duration::from_secs(seconds)));
            assert!(fresh.wins_over(&longer, &fresh, &shorter));
            shorter = longer;
        }
    }

    #[test]
    fn a_config_version_in_between_counts() {
        let once = ConfigHistory::default().after(&config_with(Policy::Newest)).unwrap();
        let twice = once.after(&config_with(Policy::LastWriterWins)).unwrap();
        assert!(twice.last_writer_won(0, 2, false) && twice.last_writer_won(1, 1, false));
        assert!(!twice.last_writer_won(0, 0, false) && !twice.last_writer_won(2, 2, false));
        assert!(!twice.last_writer_won(3, 3, true), "not heard of yet");
    }

    #[test]
    fn every_policy_round_trips_through_text() {
        for text in [
            "last_writer_wins",
            "newest",
            "merge_only",
            "last_version(/version)",
            "last_version(msgpack:/v,per=/id)",
            "last_modified",
            "last_modified(per=/id)",
            "resolve(carts)",
            "ignore",
            "larger_side_wins",
        ] {
            assert_eq!(text.parse::<Policy>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn every_policy_is_found_by_its_number() {
        for policy in Policy::ALL {
            assert_eq!(Policy::numbered(policy.info().number), Some(policy));
        }
        assert_eq!(Policy::numbered(0), None);
    }

    #[test]
    fn the_error_for_an_invalid_policy_lists_the_valid_ones() {
        for text in [
            "",
            "lww",
            "last_version",
            "last_version()",
            "last_version(a,b)",
            "last_version(per=/id)",
            "last_version(per=/id,a)",
            "last_modified(/m)",
            "last_modified(per=/id,per=/id)",
            "resolve(a b)",
            "resolve(a,per=b)",
            "newest()",
        ] {
            let error = text.parse::<Policy>().unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?}")) && error.contains("larger_side_wins"));
        }
    }
}
