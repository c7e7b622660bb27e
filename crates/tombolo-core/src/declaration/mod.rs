//! The declaration of a table, on which every node of a cluster must agree.

mod epochs;
mod policy;

pub use epochs::{Epochs, Past};
pub use policy::{Arguments, Policy, PolicyFacts, Versioned};

use crate::word::words;
use alloc::string::ToString;
use core::fmt;
use core::time::Duration;

/// The declaration of a table, the same on all nodes. If two nodes declare a table concurrently,
/// the same declaration wins everywhere.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct TableConfig {
    /// The shape of the table.
    pub kind: Kind,
    /// The rule for concurrent writes of one key.
    pub policy: Policy,
    /// The visibility of records whose owner is down.
    pub owner_down: OwnerDown,
    /// The rule for islands that meet again after a network split.
    pub merge: Merge,
    /// Time to live of records that are written without an expiry, in whole milliseconds. `None`:
    /// they do not expire.
    pub ttl: Option<Duration>,

    /// The node that executes a write: the one that was asked, or the leader.
    pub consistency: Consistency,
    /// Memory limit of the records on one node, in bytes. Writes that would exceed the limit are
    /// refused, or make room by eviction.
    pub max_memory: Option<u64>,
    /// The eviction policy, which applies when the table or a node's memory is full.
    pub evict: Evict,
    /// The form of keys and values. It cannot be altered. The calls that open a table of Rust types
    /// set it by themselves.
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

/// The shape of a table.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Kind {
    /// One record per key, unordered.
    #[default]
    Set,
    /// One record per key, in the order of the keys' bytes.
    OrderedSet,
    /// Any number of distinct values per key: a set of key-value pairs.
    Bag,
}

/// The form of a table's keys and values.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Encoding {
    /// Any bytes, as Redis clients and databases write them.
    #[default]
    Bytes,
    /// Rust values. Tools show and take them as JSON, and other bytes are refused.
    Typed,
}

/// The visibility of a node's records while that node is down.
///
/// A record belongs to the node that asked for the last write of its value. It does not matter
/// which node carried the write out: `insert_new`, `update` and counters run on the leader, for
/// the node that asked. A change of the expiry alone keeps the owner, and so does a conflict that
/// is resolved, or undone, in favour of a value whose owner is up. A restore leaves the records of
/// a table with [`OwnerDown::Hide`] alone, because a backup does not name their owners.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum OwnerDown {
    /// Records stay visible while their owner is down.
    #[default]
    Keep,
    /// Records are hidden until their owner is up again. They are removed when the owner's node
    /// restarts.
    Hide,
}

/// The rule for islands that meet again after a network split.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Merge {
    /// The islands merge as soon as they meet.
    #[default]
    Auto,
    /// The islands join when an operator has approved it.
    Manual,
}

/// The order of a table's writes. Unless it is strict, every island of a split goes on writing,
/// and the islands merge by the policy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Consistency {
    /// The node that is asked executes a write. Only atomic operations go to the island's leader.
    #[default]
    Eventual,
    /// The island's leader executes every write, so that the writes have one serial order while the
    /// cluster is whole.
    Ordered,
    /// Each site has a leader, which executes its writes as in an `ordered` table, and waits only
    /// for the nodes of that site. The sites merge all the time, as islands do after a split. In a
    /// cluster of one site this is the same as `ordered`.
    Zonal,
    /// The writes are linearizable, and on the disks of a majority. In a split the majority goes
    /// on, and the other nodes refuse. Needs data directories, and the crate's feature `strict`.
    Strict,
}

/// The eviction policy: selects the records to delete when a node's memory is full. The names are
/// those of Redis's `maxmemory-policy`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum Evict {
    /// Evicts nothing: writes that need more memory are refused.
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

/// Error for an invalid declaration. Nothing was declared.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TableConfigError {
    /// Under last-writer-wins, a newer record would remove another owner's record and then vanish
    /// with its own owner.
    #[error(
        "policy=last_writer_wins and owner_down=hide do not go together: a record that was \
         overwritten would be lost when its writer goes down; declare policy=newest, which reads \
         the same"
    )]
    LastWriterWinsHides,
    /// The winning island would have to rewrite the records of other nodes, and would become their
    /// owner.
    #[error(
        "policy={0} and owner_down=hide do not go together: choosing a side writes records anew, \
         so they would get another owner; declare policy=newest or owner_down=keep"
    )]
    SideHides(Policy),
    /// The policy names a second key (`per`), but the table is not a bag.
    #[error("policy={0} names a second key, which only kind=bag has; leave `per` out")]
    PerWithoutBag(Policy),
    /// A name in the policy is empty, too long, or has characters that would not parse back.
    #[error(
        "policy={0}: the names in a policy are 1 to 200 bytes without blanks, commas, brackets \
         and ="
    )]
    Words(Policy),
    /// The time to live is 0, so no record would ever be visible.
    #[error("a ttl of 0 would end every record at once; leave it out for records that stay")]
    NoTime,
    /// The time to live is not a whole number of milliseconds, the unit in which nodes exchange it.
    #[error("a ttl has whole milliseconds, not {0:?}")]
    Ttl(Duration),
    /// A bag cannot be ordered: the leader executes no writes of bags.
    #[error(
        "kind=bag and consistency={0} do not go together: the objects of a bag are written \
         by the node that is asked; declare consistency=eventual"
    )]
    BagOrdered(Consistency),
    /// The objects of a bag never differ under one key, so no resolver would be called.
    #[error(
        "kind=bag and policy={0} do not go together: the objects of both sides are united, and \
         no resolver is called; declare policy=newest, or last_version(FIELD,per=FIELD), or keep \
         the objects as one value of a set"
    )]
    BagResolves(Policy),

    /// The sites of a zonal table always have writes that the others lack.
    #[error(
        "consistency=zonal does not go with merge=manual, policy=ignore or \
         policy=larger_side_wins: the sites would be held apart whenever they link; \
         declare merge=auto and another policy"
    )]
    ZonalManualMerge,
    /// A strict table has one order and no conflicts, and loses no record.
    #[error(
        "consistency=strict does not go with {0}: such a table has one order and no conflicts, \
         and loses no record; leave {0} out"
    )]
    Strict(&'static str),
    /// The memory limit is 0, so no record would fit.
    #[error("a max_memory of 0 leaves no room for any record; leave it out for no limit")]
    NoMemory,
    /// A bag cannot evict: a key would lose some of its objects and keep the others.
    #[error("kind=bag and evict={0} do not go together: a part of a key's objects would be lost")]
    BagEvicts(Evict),

    /// A peer declares more tables than a cluster can have.
    #[error("there is no room for more than {most} tables")]
    TooManyTables {
        /// Maximum number of tables.
        most: usize,
    },
}

impl TableConfig {
    /// Returns the declaration of a new database: a table that
    /// [takes collections](TableConfig::takes_collections).
    pub fn database(consistency: Consistency) -> TableConfig {
        TableConfig { consistency, ..TableConfig::default() }
    }

    /// Returns the default declaration with the policy `last_writer_wins`, under which a delete
    /// leaves a tombstone and beats every earlier write.
    pub fn last_writer_wins() -> TableConfig {
        TableConfig { policy: Policy::LastWriterWins, ..TableConfig::default() }
    }

    /// Returns true if the table can have hashes, sets, sorted sets, lists and counters that merge.
    pub fn takes_collections(&self) -> bool {
        self.shows_collections() && self.ttl.is_none()
    }

    /// Returns true if the collections that the table contains can be used.
    ///
    /// A table with a default TTL takes no new collections, but it can contain some. For example,
    /// node A sets the TTL while node B, on the other side of a partition, writes a hash. That hash
    /// stays usable. A strict table has no such race, because its log orders both changes.
    pub fn shows_collections(&self) -> bool {
        self.kind == Kind::Set
            && self.encoding == Encoding::Bytes
            // Only the policy `newest` keeps values that the writer of a delete or of a sum had not
            // seen.
            && (self.policy == Policy::Newest || self.is_strict())
            && self.owner_down == OwnerDown::Keep
            && (self.ttl.is_none() || !self.is_strict())
    }

    /// Returns true for `consistency=strict`.
    pub fn is_strict(&self) -> bool {
        self.consistency == Consistency::Strict
    }

    /// Returns true for `consistency=zonal`.
    pub fn is_zonal(&self) -> bool {
        self.consistency == Consistency::Zonal
    }

    /// Returns true if a leader with leases executes every write: in an island, or in a site.
    pub fn is_leased(&self) -> bool {
        matches!(self.consistency, Consistency::Ordered | Consistency::Zonal)
    }

    /// Returns the first setting that a strict table cannot have.
    fn unfit_for_log(&self) -> Option<&'static str> {
        let settings = [
            (self.kind == Kind::Bag, "kind=bag"),
            (!matches!(self.policy, Policy::LastWriterWins | Policy::Newest), "this policy"),
            (self.owner_down == OwnerDown::Hide, "owner_down=hide"),
            (self.merge == Merge::Manual, "merge=manual"),
            (self.evict != Evict::NoEviction, "evict"),
        ];
        settings.into_iter().find(|(is_set, _)| *is_set).map(|(_, setting)| setting)
    }

    /// Checks that the declaration is valid.
    pub fn check(&self) -> Result<(), TableConfigError> {
        if let Some(setting) = self.unfit_for_log().filter(|_| self.is_strict()) {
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
            return Err(TableConfigError::Words(self.policy.clone()));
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
        if self.is_zonal() && self.holds() {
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

    /// True if this declaration can be altered to `other`: kind, encoding and second key stay the
    /// same, and both are strict or neither.
    pub fn can_become(&self, other: &TableConfig) -> bool {
        self.kind == other.kind
            && self.is_strict() == other.is_strict()
            && self.encoding == other.encoding
            && self.policy.per() == other.policy.per()
    }

    /// Returns the time to live in milliseconds.
    pub fn ttl_millis(&self) -> Option<u64> {
        self.ttl.map(|ttl| ttl.as_millis() as u64)
    }

    /// Returns true if two islands that both wrote are kept apart until an operator decides.
    pub fn holds(&self) -> bool {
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
words!(Encoding, "choice for encoding", Encoding::Bytes => "bytes", Encoding::Typed => "typed");
words!(OwnerDown, "choice for owner_down",
    OwnerDown::Keep => "keep", OwnerDown::Hide => "hide");
words!(Merge, "choice for merge", Merge::Auto => "auto", Merge::Manual => "manual" | "hold");
words!(Consistency, "consistency",
    Consistency::Eventual => "eventual", Consistency::Ordered => "ordered",
    Consistency::Zonal => "zonal", Consistency::Strict => "strict");
words!(Evict, "eviction policy",
    Evict::NoEviction => "noeviction", Evict::AllKeysLru => "allkeys-lru",
    Evict::AllKeysLfu => "allkeys-lfu", Evict::AllKeysRandom => "allkeys-random",
    Evict::VolatileLru => "volatile-lru", Evict::VolatileLfu => "volatile-lfu",
    Evict::VolatileRandom => "volatile-random", Evict::VolatileTtl => "volatile-ttl");
