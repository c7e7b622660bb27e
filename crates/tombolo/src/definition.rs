//! Definitions of tables, and the one call that opens them.

use crate::callback::resolve::{Resolution, Sibling, Version};
use crate::codec::shape::Shape;
use crate::codec::{Codec, DecodeError};
use crate::database::Database;
use crate::node::{CreateError, Node};
use crate::table::RawTable;
use crate::typed::{Bag, Table};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{
    Consistency, Declaration, Encoding, Evict, Kind, Merge, OwnerDown, Policy, Versioned,
};
use tracing::Instrument;

/// Number of records by which the types of a table are checked.
const SAMPLE: usize = 64;

/// The usual declaration of a table of Rust types.
const fn typed(kind: Kind) -> Declaration {
    Declaration {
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

/// The name, the types and the rules of a table, for [`Node::open`]. `H` is the [`Handle`].
///
/// Write it once, as a constant, and open it on every node. A name alone is a definition with the
/// defaults: one value a key, of which the last write wins.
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
#[must_use = "a definition does nothing before it is opened"]
pub struct Definition<'a, H: Handle> {
    name: &'a str,
    declaration: Declaration,
    /// True if the program has chosen the consistency.
    has_consistency: bool,
    function: Option<(&'a str, FunctionOf<H>)>,
}

type FunctionOf<H> = Function<<H as Opens>::Key, <H as Opens>::Value>;

/// The function of a policy.
enum Function<K, V> {
    Resolve(fn(&K, Vec<V>) -> Option<V>),
    Version(fn(&V) -> Version),
}

impl<H: Handle> fmt::Debug for Definition<'_, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Definition({:?}, {})", self.name, self.declaration())
    }
}

impl<'a, H: Handle, N: AsRef<str> + ?Sized> From<&'a N> for Definition<'a, H> {
    fn from(name: &'a N) -> Self {
        Definition::new(name.as_ref())
    }
}

impl<'a, H: Handle> Definition<'a, H> {
    /// Defines the table `name`, with the defaults of its handle.
    pub const fn new(name: &'a str) -> Self {
        Definition { name, declaration: H::USUAL, has_consistency: false, function: None }
    }

    /// Defines a table by a declaration, such as one from a file. Its encoding is ignored.
    pub fn declared(name: &'a str, declaration: Declaration) -> Self {
        let declaration = Declaration { encoding: H::USUAL.encoding, ..declaration };
        Definition { name, declaration, has_consistency: true, function: None }
    }

    /// Returns the declaration that the table gets, as [`alter`](crate::admin::Admin::alter) takes
    /// it.
    pub fn declaration(&self) -> Declaration {
        let policy = match self.function {
            None => self.declaration.policy.clone(),
            Some((name, Function::Resolve(_))) => Policy::Resolve(name.to_owned()),
            Some((name, Function::Version(_))) => {
                Policy::LastVersion(Versioned { field: name.to_owned(), per: None })
            }
        };
        Declaration { policy, ..self.declaration.clone() }
    }

    /// Sets the rule for concurrent writes of one key.
    pub const fn policy(mut self, policy: Policy) -> Self {
        // A constant cannot drop a value. The usual policies own no memory.
        std::mem::forget(std::mem::replace(&mut self.declaration.policy, policy));
        self.function = None;
        self
    }

    /// Sets the policy `resolve(NAME)`. `resolve` gets a key and its concurrent values, the newest
    /// last. It returns the value that replaces them, or `None` to delete the key.
    ///
    /// Every node calls it, so its result must depend on nothing but its arguments. If it panics,
    /// or a value is of another type, all values stay, and [`Table::undecided`] lists the key.
    #[expect(clippy::type_complexity, reason = "a name would hide the signature from the reader")]
    pub const fn resolve(
        mut self,
        name: &'a str,
        resolve: fn(&H::Key, Vec<H::Value>) -> Option<H::Value>,
    ) -> Self {
        self.function = Some((name, Function::Resolve(resolve)));
        self
    }

    /// Sets the policy `last_version(NAME)`: of concurrent values, the one stays for which
    /// `version` returns the most.
    pub const fn version(mut self, name: &'a str, version: fn(&H::Value) -> Version) -> Self {
        self.function = Some((name, Function::Version(version)));
        self
    }

    /// Keeps the records of a [`Table`] in the order of their keys, for [`Table::range`].
    pub const fn sorted(mut self) -> Self {
        self.declaration.kind = Kind::OrderedSet;
        self
    }

    /// Stores keys and values as Redis clients write them, so that these can share the table: text
    /// and bytes as they are, and all else as JSON. A sorted table is then in the order of these
    /// bytes.
    pub const fn plain(mut self) -> Self {
        self.declaration.encoding = Encoding::Bytes;
        self
    }

    /// Sets the visibility of records whose owner is down. [`OwnerDown::Hide`] needs another policy
    /// than the default, such as [`Policy::Newest`].
    pub const fn owner_down(mut self, owner_down: OwnerDown) -> Self {
        self.declaration.owner_down = owner_down;
        self
    }

    /// Sets the time to live of records that are written without one, in whole milliseconds.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.declaration.ttl = Some(ttl);
        self
    }

    /// Sets the order of writes. Without this, a new [`Database`] is ordered, and an existing one
    /// is opened with the consistency that it has.
    pub const fn consistency(mut self, consistency: Consistency) -> Self {
        self.declaration.consistency = consistency;
        self.has_consistency = true;
        self
    }

    /// Gives the node the function, for this table.
    fn register(&self, raw: &RawTable) {
        let functions = &raw.engine().tables().functions;
        let codec = raw.codec();
        match self.function {
            None => return,
            Some((name, Function::Version(version))) => {
                let of = move |value: &[u8]| Some(version(&codec.decode_value(&[], value).ok()?));
                functions.add_versioner(name, self.name, Arc::new(of));
            }
            Some((name, Function::Resolve(resolve))) => {
                let of = move |key: &[u8], all: &[Sibling<'_>]| resolved(&codec, key, all, resolve);
                functions.add_resolver(name, Some(self.name), Arc::new(of));
            }
        }
        // The table may have come from a snapshot or a peer, with conflicts that waited for this.
        raw.with(|table| table.end_alarms());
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
        // A value of another type, perhaps of a newer version of the program, must not be lost.
        return Resolution::KeepBoth;
    };
    match resolve(&key, values).map(|value| codec.value::<V, _>(&value)) {
        None => Resolution::Delete,
        Some(Ok(value)) => Resolution::Value(value),
        Some(Err(_)) => Resolution::KeepBoth,
    }
}

/// A [`Table`], a [`Bag`] or a [`Database`]: what [`Node::open`] returns.
pub trait Handle: Opens {}

impl<H: Opens> Handle for H {}

/// The part of [`Handle`] that programs cannot implement.
pub trait Opens: Sized {
    /// The type of the keys.
    type Key: Serialize + DeserializeOwned + 'static;
    /// The type of the values.
    type Value: Serialize + DeserializeOwned + 'static;
    /// The declaration of a definition that has only a name.
    const USUAL: Declaration;

    /// Returns the handle of an open table, unless that has other types.
    fn of(raw: RawTable, node: &Node) -> Result<Self, DecodeError>;
}

/// Fails if there are records, and none of the first has the types. Single records may be those of
/// another version of the program.
fn check<T>(records: impl Iterator<Item = Result<T, DecodeError>>) -> Result<(), DecodeError> {
    let mut outcome = Ok(());
    for record in records.take(SAMPLE) {
        let Err(error) = record else { return Ok(()) };
        outcome = Err(error);
    }
    outcome
}

/// Fails if this process has opened the table with types of other shapes than those of `H`.
fn check_shapes<H: Handle>(raw: &RawTable) -> Result<(), CreateError> {
    // The bytes of a plain table are text as well as a number.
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

impl<K, V> Opens for Table<K, V>
where
    K: Serialize + DeserializeOwned + 'static,
    V: Serialize + DeserializeOwned + 'static,
{
    type Key = K;
    type Value = V;
    const USUAL: Declaration = typed(Kind::Set);

    fn of(raw: RawTable, node: &Node) -> Result<Self, DecodeError> {
        let table = Table::new(raw, node.ack.0, node.ack.1);
        check(table.iter()).map(|()| table)
    }
}

impl<K, V> Opens for Bag<K, V>
where
    K: Serialize + DeserializeOwned + 'static,
    V: Serialize + DeserializeOwned + 'static,
{
    type Key = K;
    type Value = V;
    const USUAL: Declaration = typed(Kind::Bag);

    fn of(raw: RawTable, node: &Node) -> Result<Self, DecodeError> {
        let bag = Bag::new(raw, node.ack.0, node.ack.1);
        check(bag.iter()).map(|()| bag)
    }
}

impl Opens for Database {
    type Key = ();
    type Value = ();
    const USUAL: Declaration = {
        let mut usual = typed(Kind::Set);
        usual.consistency = Consistency::Ordered;
        usual.encoding = Encoding::Bytes;
        usual
    };

    fn of(raw: RawTable, node: &Node) -> Result<Self, DecodeError> {
        Ok(Database::new(raw, node.ack.0, node.ack.1))
    }
}

impl Node {
    /// Opens a table, a bag or a database by its [`Definition`] or its name, and waits until it
    /// takes writes. If the cluster does not have it, creates it on every node.
    ///
    /// If two nodes create it differently at the same time, one declaration holds on every node,
    /// and the other caller gets [`CreateError::Mismatch`]. A program whose new version defines a
    /// table differently alters it once:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// # use tombolo::{CreateError, Definition, Policy, Table};
    /// # node.open::<Table<String, u32>>("online").await?;
    /// const ONLINE: Definition<Table<String, u32>> =
    ///     Definition::new("online").policy(Policy::Newest);
    ///
    /// if let Err(CreateError::Mismatch(_)) = node.open(ONLINE).await {
    ///     node.admin().alter("online", ONLINE.declaration()).await?;
    /// }
    /// node.open(ONLINE).await?.insert("ada", &3).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`CreateError`]: the cluster declares the table differently, the definition is not valid,
    /// the node is shut out of its cluster, or it stopped. [`CreateError::Types`] if none of the
    /// first 64 records has the types of the definition, or if this node has opened the table with
    /// another kind of type, such as numbers for text. Another version of a struct is no error.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have created the table. The next call opens it.
    pub async fn open<'a, H: Handle>(
        &self,
        definition: impl Into<Definition<'a, H>>,
    ) -> Result<H, CreateError> {
        let definition: Definition<'_, H> = definition.into();
        let Definition { name, has_consistency, .. } = definition;
        let raw = self.open_raw(name, definition.declaration(), H::USUAL, has_consistency).await?;
        let handle = H::of(raw.clone(), self).map_err(|it| CreateError::Types(it.to_string()))?;
        check_shapes::<H>(&raw)?;
        // Only now, because a function of other types would replace one that works.
        definition.register(&raw);
        Ok(handle)
    }

    /// Performs the steps of [`Node::open`] that do not depend on the types of keys and values.
    /// `usual` is the default declaration of the handle type. `has_consistency` is true if the
    /// application has chosen the consistency mode in `declaration`.
    ///
    /// The function is not generic and returns a boxed future, so that it is compiled once, here.
    /// As a part of `open`, it would be compiled in the application for each type of table.
    fn open_raw<'a>(
        &'a self,
        name: &'a str,
        mut declaration: Declaration,
        usual: Declaration,
        has_consistency: bool,
    ) -> Pin<Box<dyn Future<Output = Result<RawTable, CreateError>> + Send + 'a>> {
        Box::pin(async move {
            if (declaration.kind == Kind::Bag) != (usual.kind == Kind::Bag) {
                return Err(CreateError::Kind(name.to_owned(), declaration.kind));
            }
            let is_database = usual.takes_collections();
            if is_database && !declaration.takes_collections() {
                return Err(CreateError::Database(name.to_owned()));
            }
            let usual = Declaration { consistency: declaration.consistency, ..usual };
            let takes_any = is_database && declaration == usual;
            let wanted = has_consistency.then_some(declaration.consistency);
            let fits = |theirs: &Declaration| {
                takes_any
                    && theirs.takes_collections()
                    && wanted.is_none_or(|wanted| wanted == theirs.consistency)
            };
            let span = tracing::debug_span!("open", table = name);
            loop {
                match self.raw_table_with(name, declaration).instrument(span.clone()).await {
                    Err(CreateError::Mismatch(found))
                        if found.table == name && fits(&found.theirs) =>
                    {
                        declaration = found.theirs;
                    }
                    opened => return opened,
                }
            }
        })
    }
}
