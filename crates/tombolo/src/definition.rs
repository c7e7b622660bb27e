//! Definitions of tables, and the one call that opens them.
//!
//! A table is shared with other programs, with Redis clients and with the configuration file, and
//! any of them may have created it. So a [`Definition`] remembers which settings the application
//! has named. A new table gets the defaults for the rest, and an existing table keeps its own.
//!
//! For example, after `TOMBOLO CREATE carts POLICY merge_only`, the call
//! `node.open::<Table<String, String>>("carts")` opens that table with `merge_only`, and stores
//! text as Redis clients do. A definition that names another policy is refused.

use crate::codec::{self, Codec, DecodeError};
use crate::database::Database;
use crate::node::Node;
use crate::typed::{Bag, Table};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;
use std::pin::Pin;
use std::time::Duration;
use tombolo_core::{
    Consistency, Encoding, Evict, Kind, Merge, OwnerDown, Policy, TableConfig, Versioned,
};
use tombolo_node::conflict::{Resolution, Sibling, Version};
use tombolo_node::encoding::shape::Shape;
use tombolo_node::{CreateError, RawTable};
use tracing::Instrument;

/// Number of records by which the types of a table are checked.
const TYPE_CHECK_SAMPLE: usize = 64;

/// Returns the default configuration of a typed table.
const fn typed(kind: Kind) -> TableConfig {
    TableConfig {
        kind,
        policy: Policy::Newest,
        owner_down: OwnerDown::Keep,
        merge: Merge::Auto,
        ttl: None,
        consistency: Consistency::Eventual,
        max_memory: None,
        evict: Evict::NoEviction,
        encoding: Encoding::Typed,
    }
}

/// The name, types and settings of a table, to pass to [`Node::open`]. `H` is the handle that you
/// get back: a [`Table`], a [`Bag`] or a [`Database`].
///
/// Write the definition once, as a constant, and open it on every node. You can also pass just a
/// name, which stands for a definition with the defaults: one value for each key, and the conflict
/// policy [`Policy::Newest`].
///
/// The defaults apply only when the table is created. If the table already exists, it must match
/// the settings that the definition sets explicitly, and it keeps all its other settings, such as
/// its policy or TTL. A table that a Redis client created is opened as if with
/// [`Definition::plain`], so Rust code and Redis clients can read each other's writes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
/// use std::collections::BTreeSet;
/// use tombolo::{Definition, Table};
///
/// type Cart = BTreeSet<String>;
///
/// const CARTS: Definition<Table<String, Cart>> = Definition::new("carts")
///     .resolve("union", |_user, carts| Some(carts.into_iter().flatten().collect()));
///
/// let carts = node.open(CARTS).await?;
/// carts.insert("ada", &Cart::from(["tea".to_owned()])).await?;
///
/// let ages: Table<String, u32> = node.open("ages").await?;
/// ages.insert("ada", &36).await?;
/// assert!(node.open::<Table<u64, String>>("ages").await.is_err());
/// # Ok(())
/// # }
/// ```
#[must_use = "a definition does nothing until it is opened"]
pub struct Definition<'a, H: Handle> {
    name: &'a str,
    config: TableConfig,
    named: ExplicitSettings,
    function: Option<(&'a str, FunctionOf<H>)>,
}

/// The settings that an application has chosen, although it may have chosen their default values.
#[derive(Clone, Copy)]
struct ExplicitSettings {
    /// True if the definition was made from a complete configuration.
    all: bool,
    policy: bool,
    owner_down: bool,
    consistency: bool,
}

impl ExplicitSettings {
    const NONE: ExplicitSettings =
        ExplicitSettings { all: false, policy: false, owner_down: false, consistency: false };

    /// Returns `ours`, with the values of the existing table `theirs` for all settings that the
    /// program has not named. `sorts_as_bytes` is true if the keys are text or bytes.
    fn complete(
        self,
        ours: &TableConfig,
        theirs: &TableConfig,
        sorts_as_bytes: bool,
    ) -> TableConfig {
        // Other keys are JSON in a table of bytes, where `10` sorts before `9`.
        let needs_typed_order = ours.kind == Kind::OrderedSet && !sorts_as_bytes;
        let is_shared = theirs.encoding == Encoding::Bytes && !needs_typed_order;
        let encoding = if is_shared { Encoding::Bytes } else { ours.encoding };
        if self.all {
            return TableConfig { encoding, ..ours.clone() };
        }
        // An ordered set does all that a set does.
        let takes_their_kind = ours.kind == Kind::Set && theirs.kind == Kind::OrderedSet;
        TableConfig {
            kind: if takes_their_kind { theirs.kind } else { ours.kind },
            policy: if self.policy { ours.policy.clone() } else { theirs.policy.clone() },
            owner_down: if self.owner_down { ours.owner_down } else { theirs.owner_down },
            consistency: if self.consistency { ours.consistency } else { theirs.consistency },
            ttl: ours.ttl.or(theirs.ttl),
            encoding,
            ..theirs.clone()
        }
    }

    /// Returns the configurations to try if the existing table, `theirs`, differs from `ours`. The
    /// best one comes last.
    ///
    /// A table also opens with a configuration that it had before it was altered. Releases before
    /// 0.4.0 used `last_writer_wins` for a definition that names no policy, so that policy is tried
    /// too.
    fn alternatives(
        self,
        ours: &TableConfig,
        theirs: &TableConfig,
        sorts_as_bytes: bool,
    ) -> Vec<TableConfig> {
        let names_policy = self.all || self.policy;
        let former = TableConfig { policy: Policy::LastWriterWins, ..ours.clone() };
        let mut found = Vec::from_iter((!names_policy).then_some(former));
        found.push(self.complete(ours, theirs, sorts_as_bytes));
        found.retain(|config| config.check().is_ok());
        found
    }
}

type FunctionOf<H> = PolicyFunction<<H as SealedHandle>::Key, <H as SealedHandle>::Value>;

/// The function of a policy.
enum PolicyFunction<K, V> {
    Resolve(fn(&K, Vec<V>) -> Option<V>),
    Version(fn(&V) -> Version),
}

impl<H: Handle> fmt::Debug for Definition<'_, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Definition({:?}, {})", self.name, self.config())
    }
}

impl<'a, H: Handle, N: AsRef<str> + ?Sized> From<&'a N> for Definition<'a, H> {
    fn from(name: &'a N) -> Self {
        Definition::new(name.as_ref())
    }
}

impl<'a, H: Handle> Definition<'a, H> {
    /// Creates a definition for the table `name`, with the default settings for the handle type
    /// `H`.
    pub const fn new(name: &'a str) -> Self {
        Definition {
            name,
            config: H::DEFAULT_CONFIG,
            named: ExplicitSettings::NONE,
            function: None,
        }
    }

    /// Creates a definition from a complete table configuration, for example one that you read from
    /// a file. An existing table must match all of its settings. The field `encoding` is ignored.
    pub fn from_config(name: &'a str, config: TableConfig) -> Self {
        let config = TableConfig { encoding: H::DEFAULT_CONFIG.encoding, ..config };
        let named = ExplicitSettings { all: true, ..ExplicitSettings::NONE };
        Definition { name, config, named, function: None }
    }

    /// Returns the configuration that a new table would get, with the defaults for all settings
    /// that the definition does not set. You can pass it to
    /// [`Admin::alter`](crate::admin::Admin::alter).
    pub fn config(&self) -> TableConfig {
        let policy = match self.function {
            None => self.config.policy.clone(),
            Some((name, PolicyFunction::Resolve(_))) => Policy::Resolve(name.to_owned()),
            Some((name, PolicyFunction::Version(_))) => {
                Policy::LastVersion(Versioned { field: name.to_owned(), per: None })
            }
        };
        TableConfig { policy, ..self.config.clone() }
    }

    /// Sets the conflict policy, which decides which value survives if several nodes write one key
    /// concurrently.
    ///
    /// Default: [`Policy::Newest`] for a new table. An existing table keeps its policy.
    pub const fn policy(mut self, policy: Policy) -> Self {
        // A `const fn` cannot drop the old policy, so leak it. The usual policies own no memory.
        std::mem::forget(std::mem::replace(&mut self.config.policy, policy));
        self.function = None;
        self.named.policy = true;
        self
    }

    /// Resolves conflicts with your own function. This sets the policy `resolve(NAME)`, where
    /// `NAME` is `name`.
    ///
    /// `resolve` gets a key and its conflicting values, newest last. It returns the value that
    /// replaces them, or `None` to delete the key.
    ///
    /// Every node calls the function, so its result must depend only on its arguments. If it
    /// panics, or if a value cannot be decoded, all values are kept, and [`Table::unresolved`]
    /// lists the key.
    #[expect(clippy::type_complexity, reason = "a name would hide the signature from the reader")]
    pub const fn resolve(
        mut self,
        name: &'a str,
        resolve: fn(&H::Key, Vec<H::Value>) -> Option<H::Value>,
    ) -> Self {
        self.function = Some((name, PolicyFunction::Resolve(resolve)));
        self.named.policy = true;
        self
    }

    /// Resolves conflicts by a version that you compute from each value, such as a revision number.
    /// The value for which `version` returns the greatest result wins. This sets the policy
    /// `last_version(NAME)`, where `NAME` is `name`.
    pub const fn version(mut self, name: &'a str, version: fn(&H::Value) -> Version) -> Self {
        self.function = Some((name, PolicyFunction::Version(version)));
        self.named.policy = true;
        self
    }

    /// Keeps the records of a [`Table`] sorted by key, which [`Table::range`] and [`Table::prefix`]
    /// require. This sets [`Kind::OrderedSet`], and is unrelated to the consistency mode `ordered`.
    pub const fn sorted(mut self) -> Self {
        self.config.kind = Kind::OrderedSet;
        self
    }

    /// Stores keys and values in the format of Redis clients, so that they can share the table.
    /// Strings and bytes are stored unchanged, and all other types as JSON. A sorted table is then
    /// sorted by these bytes.
    ///
    /// Call this whenever Redis clients use the table. Otherwise, if your application creates the
    /// table first, it stores Rust values in a binary format, and Redis clients cannot use it.
    pub const fn plain(mut self) -> Self {
        self.config.encoding = Encoding::Bytes;
        self
    }

    /// Sets whether records stay visible while the node that wrote them is down.
    /// [Leases](crate::Lease) require [`OwnerDown::Hide`].
    ///
    /// [`OwnerDown::Hide`] cannot be combined with [`Policy::LastWriterWins`], [`Policy::Ignore`]
    /// or [`Policy::LargerSideWins`].
    ///
    /// Default: [`OwnerDown::Keep`].
    pub const fn owner_down(mut self, owner_down: OwnerDown) -> Self {
        self.config.owner_down = owner_down;
        self.named.owner_down = true;
        self
    }

    /// Sets the default TTL, for records that are written without their own. It must be a whole
    /// number of milliseconds.
    ///
    /// Default: records do not expire.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.config.ttl = Some(ttl);
        self
    }

    /// Sets the consistency mode, which decides which node executes a write, and what happens in a
    /// network partition.
    ///
    /// Default: [`Consistency::Eventual`] for a new [`Table`] or [`Bag`], and
    /// [`Consistency::Ordered`] for a new [`Database`]. An existing table keeps its mode. A [`Bag`]
    /// supports only `Eventual`.
    pub const fn consistency(mut self, consistency: Consistency) -> Self {
        self.config.consistency = consistency;
        self.named.consistency = true;
        self
    }

    /// Registers the definition's conflict function for this table, if it has one.
    fn register(&self, raw: &RawTable) {
        let codec = Codec::of(raw);
        match self.function {
            None => {}
            Some((name, PolicyFunction::Version(version))) => {
                let of = move |value: &[u8]| Some(version(&codec.decode_value(&[], value).ok()?));
                raw.add_versioner(name, of);
            }
            Some((name, PolicyFunction::Resolve(resolve))) => {
                let of = move |key: &[u8], all: &[Sibling<'_>]| resolved(&codec, key, all, resolve);
                raw.add_resolver(name, of);
            }
        }
    }
}

fn resolved<K: Serialize + DeserializeOwned, V: Serialize + DeserializeOwned>(
    codec: &Codec,
    key: &[u8],
    siblings: &[Sibling<'_>],
    resolve: fn(&K, Vec<V>) -> Option<V>,
) -> Resolution {
    let values = siblings.iter().map(|one| codec.decode_value(key, one.value));
    let (Ok(key), Ok(values)) = (codec.decode_key(key), values.collect()) else {
        // A value of another type, perhaps of a newer version of the application, must not be lost.
        return Resolution::KeepBoth;
    };
    match resolve(&key, values).map(|value| codec.value::<V, _>(&value)) {
        None => Resolution::Delete,
        Some(Ok(value)) => Resolution::Value(value),
        Some(Err(_)) => Resolution::KeepBoth,
    }
}

/// The types that [`Node::open`] can return: [`Table`], [`Bag`] and [`Database`].
pub trait Handle: SealedHandle {}

impl<H: SealedHandle> Handle for H {}

/// The part of [`Handle`] that applications cannot implement.
pub trait SealedHandle: Sized {
    /// The type of the keys.
    type Key: Serialize + DeserializeOwned + 'static;
    /// The type of the values.
    type Value: Serialize + DeserializeOwned + 'static;
    /// The configuration of a definition that has only a name.
    const DEFAULT_CONFIG: TableConfig;

    /// Returns the handle of an open table, unless that has other types.
    fn of(raw: RawTable, node: &Node) -> Result<Self, DecodeError>;
}

/// Fails if the table has records, and none of the first [`TYPE_CHECK_SAMPLE`] can be decoded. Some
/// failures are tolerated, because another version of the application may have written those
/// records.
fn check<T>(records: impl Iterator<Item = Result<T, DecodeError>>) -> Result<(), DecodeError> {
    let mut result = Ok(());
    for record in records.take(TYPE_CHECK_SAMPLE) {
        let Err(error) = record else { return Ok(()) };
        result = Err(error);
    }
    result
}

/// Returns the error for a table whose records do not have the types of the definition.
fn wrong_types(raw: &RawTable, cause: &DecodeError) -> CreateError {
    if raw.is_typed() {
        return CreateError::Types(cause.to_string());
    }
    CreateError::Types(format!(
        "{cause}; the table stores plain bytes, as Redis clients write them: read text as String \
         and any bytes as Vec<u8>; all other types must be stored as JSON"
    ))
}

/// Fails if this process has opened the table with types of other shapes than those of `H`.
fn check_shapes<H: Handle>(raw: &RawTable) -> Result<(), CreateError> {
    // In a table of plain bytes, the same record can be read as text and as a number.
    if !raw.is_typed() {
        return Ok(());
    }
    let wanted = [("keys", Shape::of::<H::Key>()), ("values", Shape::of::<H::Value>())];
    let parts = || wanted.iter().zip(raw.shapes()).filter(|(it, _)| it.1 != Shape::Any);
    for ((part, shape), known) in parts() {
        if let Some(known) = known.get().filter(|known| *known != shape) {
            let name = raw.name();
            return Err(CreateError::Types(format!(
                "the {part} of {name:?} are {known}, not {shape}"
            )));
        }
    }
    parts().for_each(|((_, shape), known)| _ = known.set(*shape));
    Ok(())
}

impl<K, V> SealedHandle for Table<K, V>
where
    K: Serialize + DeserializeOwned + 'static,
    V: Serialize + DeserializeOwned + 'static,
{
    type Key = K;
    type Value = V;
    const DEFAULT_CONFIG: TableConfig = typed(Kind::Set);

    fn of(raw: RawTable, node: &Node) -> Result<Self, DecodeError> {
        let (ack, timeout) = node.0.default_ack();
        let table = Table::new(raw, ack, timeout);
        check(table.iter()).map(|()| table)
    }
}

impl<K, V> SealedHandle for Bag<K, V>
where
    K: Serialize + DeserializeOwned + 'static,
    V: Serialize + DeserializeOwned + 'static,
{
    type Key = K;
    type Value = V;
    const DEFAULT_CONFIG: TableConfig = typed(Kind::Bag);

    fn of(raw: RawTable, node: &Node) -> Result<Self, DecodeError> {
        let (ack, timeout) = node.0.default_ack();
        let bag = Bag::new(raw, ack, timeout);
        check(bag.iter()).map(|()| bag)
    }
}

impl SealedHandle for Database {
    type Key = ();
    type Value = ();
    const DEFAULT_CONFIG: TableConfig = {
        let mut default_config = typed(Kind::Set);
        default_config.consistency = Consistency::Ordered;
        default_config.encoding = Encoding::Bytes;
        default_config
    };

    fn of(raw: RawTable, node: &Node) -> Result<Self, DecodeError> {
        let (ack, timeout) = node.0.default_ack();
        Ok(Database::new(raw, ack, timeout))
    }
}

impl Node {
    /// Opens a [`Table`], a [`Bag`] or a [`Database`] by its name or its [`Definition`], and waits
    /// until it accepts writes. If the table does not exist, it is created on every node.
    ///
    /// If two nodes create the same table with different settings at the same time, one
    /// configuration wins on all nodes. The other caller gets [`CreateError::Mismatch`] if it
    /// explicitly set a setting that differs.
    ///
    /// If a new version of your application changes a definition, alter the existing table once:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// # use tombolo::{CreateError, Definition, Policy, Table};
    /// # node.open::<Table<String, u32>>("online").await?;
    /// const ONLINE: Definition<Table<String, u32>> =
    ///     Definition::new("online").policy(Policy::MergeOnly);
    ///
    /// if let Err(CreateError::Mismatch(_)) = node.open(ONLINE).await {
    ///     node.admin().alter("online", ONLINE.config()).await?;
    /// }
    /// node.open(ONLINE).await?.insert("ada", &3).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`CreateError::Mismatch`] if the table exists with a different configuration.
    /// - [`CreateError::Types`] if none of the table's first 64 records can be decoded with the
    ///   given types, or if this node has already opened the table with an incompatible type, such
    ///   as a number instead of a string. A different version of a struct is not an error.
    /// - Another [`CreateError`] if the definition is invalid, the node cannot join its cluster, or
    ///   the node has stopped.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the table may already have been created. The next call opens it.
    pub async fn open<'a, H: Handle>(
        &self,
        definition: impl Into<Definition<'a, H>>,
    ) -> Result<H, CreateError> {
        let definition: Definition<'_, H> = definition.into();
        let Definition { name, named, .. } = definition;
        let sorts_as_bytes = codec::is_verbatim::<H::Key>();
        let config = definition.config();
        let raw = self.open_raw(name, config, H::DEFAULT_CONFIG, named, sorts_as_bytes).await?;
        let handle = H::of(raw.clone(), self).map_err(|cause| wrong_types(&raw, &cause))?;
        check_shapes::<H>(&raw)?;
        // Register the function only after the type checks. A function for the wrong types would
        // replace one that works.
        definition.register(&raw);
        Ok(handle)
    }

    /// Performs the steps of [`Node::open`] that do not depend on the types of keys and values.
    /// `default_config` is the default configuration of the handle type. For `named` and
    /// `sorts_as_bytes`, see [`ExplicitSettings::complete`].
    ///
    /// The function is not generic and returns a boxed future, so that it is compiled once, here.
    /// As a part of `open`, it would be compiled in the application for each type of table.
    fn open_raw<'a>(
        &'a self,
        name: &'a str,
        config: TableConfig,
        default_config: TableConfig,
        named: ExplicitSettings,
        sorts_as_bytes: bool,
    ) -> Pin<Box<dyn Future<Output = Result<RawTable, CreateError>> + Send + 'a>> {
        Box::pin(async move {
            if (config.kind == Kind::Bag) != (default_config.kind == Kind::Bag) {
                return Err(CreateError::Kind(name.to_owned(), config.kind));
            }
            let is_database = default_config.takes_collections();
            if is_database && !config.takes_collections() {
                return Err(CreateError::Database(name.to_owned()));
            }
            let span = tracing::debug_span!("open", table = name);
            let open = |wanted| self.0.raw_table_with(name, wanted).instrument(span.clone());
            let mut refused = match open(config.clone()).await {
                Err(CreateError::Mismatch(found)) if found.table == name => found,
                opened => return opened,
            };
            let mut untried = named.alternatives(&config, &refused.theirs, sorts_as_bytes);
            while let Some(alternative) = untried.pop() {
                match open(alternative).await {
                    Err(CreateError::Mismatch(found)) if found.theirs == refused.theirs => {}
                    // The table was altered meanwhile, or a peer's configuration has replaced this
                    // node's.
                    Err(CreateError::Mismatch(found)) => {
                        untried = named.alternatives(&config, &found.theirs, sorts_as_bytes);
                        refused.theirs = found.theirs;
                    }
                    opened => return opened,
                }
            }
            // Show only the differences that keep the table from opening.
            refused.ours = named.complete(&config, &refused.theirs, sorts_as_bytes);
            Err(CreateError::Mismatch(refused))
        })
    }
}
