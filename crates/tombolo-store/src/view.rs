//! Decides which value a reader sees of a record that may have several versions.
//!
//! Suppose that node A sets `x` to 1 while node B concurrently sets `x` to 2. Both nodes then store
//! two siblings (rule "Siblings"), but `GET x` must return one value. A read finds it in two steps:
//!
//! 1. It drops the versions that are not *visible*: tombstones, expired values, and values whose
//!    owner is *hidden*, because the table hides the records of processes that are down and of
//!    client leases that have ended (rule "Hidden owners").
//! 2. If the remaining values differ, the table's [`SiblingView`] chooses one or computes a new
//!    one. The view implements the table's conflict policy.
//!
//! [`ReadSettings`] has the view and the visible owners, both of which can change at any time. A
//! [`ReadContext`] combines them with the time of one read.
//!
//! # Conflict functions
//!
//! The policy of step 2 may be a *conflict function*, the application's own code. The end of this
//! file has the types for such functions.
//!
//! For example, during a network partition one side sets `cart` to `apples`, and the other side to
//! `pears`. After the heal, the key has two [`Sibling`]s. A [`Resolver`] gets both, and may return
//! the [`Resolution`] `apples,pears`.

use crate::record::{Indirect, Record};
use arc_swap::{ArcSwapOption, Guard};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;
use tombolo_core::{EntryRef, Millis, VisibleOwners, WriteMeta};
use tombolo_data::{Aspect, BagFormat, CollectionRecord, MergedSiblings, Subject};

/// The read side of a conflict policy: turns the siblings of a string into the one value that
/// readers see. The records of collections merge by their own rules, and never reach the view.
pub trait SiblingView: Send + Sync {
    /// Selects what a reader sees of `key`.
    ///
    /// `siblings` are the visible entries, ordered by time, so that the newest is the last. There
    /// are at least two, and their values are not all equal. This is called for every read of such
    /// a key, so it should be quick and must not wait.
    fn view(&self, key: &[u8], siblings: &[EntryRef<'_>]) -> ViewResult;

    /// Returns true if the view may call a conflict function of the application, or may leave a
    /// conflict unresolved. The store never calls such a view under the table's lock.
    fn has_function(&self) -> bool {
        false
    }

    /// If the table is a *bag*, in which a key has several values, returns how those values are
    /// stored as records. Returns `None` for any other table.
    fn objects(&self) -> Option<BagFormat> {
        None
    }
}

/// The decision of a [`SiblingView`] about one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ViewResult {
    /// Readers see the sibling with this index. An index that is out of range selects the newest.
    Sibling(usize),
    /// Readers see a computed value. It has the dot and the timestamp of the newest sibling, and is
    /// marked as the resolution of a conflict.
    Value {
        /// The value.
        value: Box<[u8]>,
        /// Expiry time of the value, if it has one.
        expires: Option<Millis>,
    },
    /// Readers see the metadata of one sibling, with a different value.
    Amended {
        /// The index of the sibling.
        sibling: usize,
        /// The value.
        value: Box<[u8]>,
    },
    /// No value, as if the key did not exist.
    Nothing,
    /// No decision. Readers see the newest sibling.
    Unresolved,
}

impl ViewResult {
    /// Builds the version that readers see. The caller must still check its expiry.
    pub(crate) fn entry<'a>(&'a self, siblings: &[EntryRef<'a>]) -> Option<EntryRef<'a>> {
        let newest = *siblings.last()?;
        match self {
            ViewResult::Sibling(index) => Some(siblings.get(*index).copied().unwrap_or(newest)),
            ViewResult::Value { value, expires } => {
                let meta = WriteMeta { is_resolution: true, ..newest.meta };
                Some(EntryRef { meta, expires: *expires, value: Some(value), ..newest })
            }
            ViewResult::Amended { sibling, value } => {
                Some(EntryRef { value: Some(value), ..*siblings.get(*sibling).unwrap_or(&newest) })
            }
            ViewResult::Nothing => None,
            ViewResult::Unresolved => Some(newest),
        }
    }
}

/// The default view, which selects the newest sibling of a string. It also merges the siblings of a
/// collection's record by the rules of the collection's type.
#[derive(Clone, Copy, Default, Debug)]
pub struct NewestSibling;

impl SiblingView for NewestSibling {
    fn view(&self, key: &[u8], siblings: &[EntryRef<'_>]) -> ViewResult {
        let newest = siblings.len().saturating_sub(1);
        let values = siblings.iter().map(|entry| entry.value.unwrap_or_default());
        match Subject::merge(key, values.clone()) {
            None => ViewResult::Sibling(newest),
            Some(MergedSiblings::Keep(at)) => ViewResult::Sibling(at),
            Some(MergedSiblings::Value(merged)) => {
                // These are concurrent versions of a counter shard, for example an increment and a
                // reset by `DEL`. If increments survive the reset, show the timestamp and the
                // expiry of the newest version that still has increments.
                let last = values.clone().rposition(|value| Subject::of(key).counts(value));
                ViewResult::Amended { sibling: last.unwrap_or(newest), value: merged.into() }
            }
        }
    }
}

/// What decides the version that readers see: the table's [`SiblingView`], and the owners whose
/// records are visible. All readers share these settings, and they can change during a read.
#[derive(Default)]
pub(crate) struct ReadSettings {
    /// The view that chooses among the siblings of a string. `None` stands for [`NewestSibling`].
    view: ArcSwapOption<Arc<dyn SiblingView>>,
    /// True once `owners` has been set. Most tables never hide the records of owners that are down,
    /// and this flag saves their reads the load of `owners`. It is never reset, so concurrent
    /// updates cannot leave it wrongly false.
    filters_owners: AtomicBool,
    owners: ArcSwapOption<VisibleOwners>,
}

/// The processes and client leases whose records one read may see. `None` if the table has never
/// restricted them.
type OwnersGuard = Option<Guard<Option<Arc<VisibleOwners>>>>;

impl ReadSettings {
    pub(crate) fn set_view(&self, view: Arc<dyn SiblingView>) {
        self.view.store(Some(Arc::new(view)));
    }

    /// Returns a copy of the current settings, which later changes do not affect.
    pub(crate) fn frozen(&self) -> ReadSettings {
        ReadSettings {
            view: ArcSwapOption::new(self.view.load_full()),
            filters_owners: AtomicBool::new(self.filters_owners.load(Relaxed)),
            owners: ArcSwapOption::new(self.owners.load_full()),
        }
    }

    /// Returns the view if it [uses a conflict function](SiblingView::has_function).
    pub(crate) fn function(&self) -> Option<Arc<dyn SiblingView>> {
        self.view.load().as_deref().filter(|view| view.has_function()).cloned()
    }

    pub(crate) fn objects(&self) -> Option<BagFormat> {
        self.view.load().as_deref()?.objects()
    }

    /// Returns the processes and client leases whose versions readers may see, or `None` if they
    /// may see all.
    pub(crate) fn owners(&self) -> Option<Arc<VisibleOwners>> {
        self.owners.load_full()
    }

    pub(crate) fn show_owners(&self, owners: Option<Arc<VisibleOwners>>) {
        if owners.is_some() {
            self.filters_owners.store(true, Relaxed);
        }
        self.owners.store(owners);
    }

    /// The fast path of [`ReadContext::with_visible`], for a single lookup.
    ///
    /// A lookup in a large table mostly waits for memory. The processor can overlap that wait with
    /// the next lookup only if few instructions depend on the record. So only the usual case, a
    /// single value, is inlined.
    #[inline]
    pub(crate) fn with_visible<R>(
        &self,
        key: &[u8],
        record: Option<&Record>,
        now: impl Fn() -> Millis,
        visit: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        match record {
            Some(record) if record.is_simple_value() && !self.filters_owners.load(Relaxed) => {
                let entry = record.entry();
                visit(is_unexpired(&entry, now).then_some(entry))
            }
            _ => self.with_visible_slow(key, record, now, visit),
        }
    }

    /// The slow path of [`ReadSettings::with_visible`]: a missing key, a record that is not one
    /// simple value, or a table that hides the records of some owners.
    #[inline(never)]
    fn with_visible_slow<R>(
        &self,
        key: &[u8],
        record: Option<&Record>,
        now: impl Fn() -> Millis,
        visit: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        self.context(now).with_visible(key, record, visit)
    }

    /// Returns the context for one read. `now` is called only for versions that have an expiry.
    #[inline]
    pub(crate) fn context<N: Fn() -> Millis>(&self, now: N) -> ReadContext<'_, N> {
        let owners = self.filters_owners.load(Relaxed).then(|| self.owners.load());
        ReadContext { settings: self, owners, now, may_resolve: true }
    }
}

/// What one read needs to choose the visible version of a record: the table's [`SiblingView`], the
/// owners whose records are visible, and the time.
pub(crate) struct ReadContext<'a, N> {
    settings: &'a ReadSettings,
    owners: OwnersGuard,
    now: N,
    /// False if the read must not call a conflict function of the application.
    may_resolve: bool,
}

impl<N: Fn() -> Millis> ReadContext<'_, N> {
    /// Calls `visit` with the version that readers see of `record`, or with `None`.
    #[inline]
    pub(crate) fn with_visible<R>(
        &self,
        key: &[u8],
        record: Option<&Record>,
        visit: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        let Some(record) = record else { return visit(None) };
        match record.as_indirect() {
            Some(Indirect::Siblings(siblings)) => {
                self.with_visible_of(key, siblings.iter().map(Record::entry), visit)
            }
            _ => visit(Some(record.entry()).filter(|entry| self.is_visible(entry))),
        }
    }

    /// Returns the version that readers see of `record`, in a form that can outlive the read.
    pub(crate) fn visible_record(&self, key: &[u8], record: &Record) -> Option<OwnedRecord> {
        match record.as_indirect() {
            Some(Indirect::Siblings(siblings)) => {
                let siblings = siblings.iter().map(Record::entry);
                self.with_visible_of(key, siblings, |seen| {
                    seen.map(|entry| OwnedRecord::new(key, entry))
                })
            }
            _ => self.is_visible(&record.entry()).then(|| OwnedRecord(record.clone())),
        }
    }

    /// Calls `visit` with the version that readers see among the `versions` of a collection's
    /// record. Does not call `visit` if they see none.
    pub(crate) fn with_visible_record(
        &self,
        key: &[u8],
        versions: &[CollectionRecord<'_>],
        visit: impl FnOnce(EntryRef<'_>),
    ) {
        self.with_visible_of(key, versions.iter().map(CollectionRecord::entry), |seen| {
            _ = seen.map(visit)
        });
    }

    /// Calls `visit` with the version that readers see among the `siblings` of `key`, or with
    /// `None`.
    pub(crate) fn with_visible_of<'e, R>(
        &self,
        key: &[u8],
        siblings: impl Iterator<Item = EntryRef<'e>> + Clone,
        visit: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        let visible = siblings.filter(|entry| self.is_visible(entry));
        let Some(newest) = visible.clone().max_by_key(EntryRef::recency) else {
            return visit(None);
        };
        if visible.clone().all(|entry| entry.value == newest.value) {
            return visit(Some(newest));
        }
        let own = self.settings.view.load();
        let is_string = Subject::of(key).aspect == Aspect::String;
        let view: &dyn SiblingView = match own.as_deref().filter(|_| is_string) {
            Some(view) if self.may_resolve || !view.has_function() => &**view,
            _ => &NewestSibling,
        };
        let mut siblings: Vec<EntryRef<'_>> = visible.collect();
        siblings.sort_unstable_by_key(EntryRef::recency);
        let shown = view.view(key, &siblings);
        visit(shown.entry(&siblings).filter(|entry| is_unexpired(entry, &self.now)))
    }

    /// Returns a context that never calls a conflict function, and takes the newest sibling
    /// instead. This is for reads that may run under the table's lock, and only need to know if a
    /// key exists.
    pub(crate) fn without_resolver(self) -> Self {
        ReadContext { may_resolve: false, ..self }
    }

    /// Returns true if any version of `record` has an unexpired value whose owner is not hidden.
    /// The [`SiblingView`] may still decide that readers see nothing.
    pub(crate) fn has_visible_version(&self, record: &Record) -> bool {
        record.versions().iter().any(|version| self.is_visible(&version.entry()))
    }

    /// Returns the visible versions of `record`, the newest last.
    pub(crate) fn siblings(&self, record: &Record) -> Vec<OwnedRecord> {
        let visible = record.versions().iter().filter(|version| self.is_visible(&version.entry()));
        let mut siblings: Vec<OwnedRecord> = visible.cloned().map(OwnedRecord).collect();
        siblings.sort_unstable_by_key(|kept| kept.entry().recency());
        siblings
    }

    #[inline]
    fn is_visible(&self, entry: &EntryRef<'_>) -> bool {
        entry.value.is_some()
            && is_unexpired(entry, &self.now)
            && self.owners.as_ref().is_none_or(|owners| is_owner_visible(owners, entry))
    }
}

/// True if an entry has not expired. `now` is called only if the entry has an expiry.
#[inline]
fn is_unexpired(entry: &EntryRef<'_>, now: impl Fn() -> Millis) -> bool {
    entry.expires.is_none_or(|at| now() < at)
}

/// Returns true if the owner of `entry` is among `owners`. If `owners` is `None`, every owner is
/// visible.
fn is_owner_visible(owners: &Option<Arc<VisibleOwners>>, entry: &EntryRef<'_>) -> bool {
    owners.as_ref().is_none_or(|owners| owners.contains(entry.owner()))
}

/// One version of a record that the caller can keep after a read. It never changes, even if the key
/// is overwritten.
///
/// Cloning is cheap. The memory is shared with the table, unless the record is part of a collection
/// or was built from siblings.
#[derive(Clone)]
pub struct OwnedRecord(pub(crate) Record);

impl OwnedRecord {
    /// Copies `key` and `entry` into a record that belongs to no table.
    pub fn new(key: &[u8], entry: EntryRef<'_>) -> OwnedRecord {
        OwnedRecord(Record::new(key, entry))
    }

    /// The key of the record.
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.0.key()
    }

    /// Returns the value with its dot, timestamp and expiry.
    #[inline]
    pub fn entry(&self) -> EntryRef<'_> {
        self.0.entry()
    }
}

impl PartialEq for OwnedRecord {
    fn eq(&self, other: &OwnedRecord) -> bool {
        self.entry() == other.entry()
    }
}

impl Eq for OwnedRecord {}

impl fmt::Debug for OwnedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.entry().fmt(f)
    }
}

/// One of several values of a key, written concurrently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sibling<'a> {
    /// The value of the sibling.
    pub value: &'a [u8],
    /// The time of the write, by the hybrid logical clock of the table. A write is never earlier
    /// than a write that it has seen.
    pub written: SystemTime,
    /// Expiry time of the value.
    pub expires: Option<SystemTime>,
    /// True if the sibling was itself written to resolve a conflict.
    pub is_resolution: bool,
}

/// The result of a [`Resolver`] for one conflict.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resolution {
    /// A value that replaces all siblings. The value expires at the latest expiry time of the
    /// siblings, or never if any sibling has no expiry.
    Value(Vec<u8>),
    /// The key is deleted.
    Delete,
    /// The conflict stays unresolved: the key keeps all siblings, readers see the newest one, and
    /// an alarm is raised until a client writes the key.
    KeepBoth,
}

/// A conflict function on stored bytes, for tables with the policy `resolve(NAME)`. It computes one
/// value from the *siblings* of a key, which are the values that were written concurrently.
///
/// Any function of a key and its siblings is a resolver. [`Resolver::resolve`] is called on every
/// node, by readers and before the leader writes the result, with the same siblings in the same
/// order (the newest last). It must be a pure function of its arguments, so that every node shows
/// the same value. A resolver that panics or is not deterministic loses no data: all siblings stay,
/// the newest is read, and an alarm says what is wrong. A resolver should be fast, because reads of
/// a key in conflict wait for it.
///
/// `begin` and `finish` are called around each sync with a peer, for resolvers that keep state for
/// one merge. Both may block, and neither can harm the node.
pub trait Resolver: Send + Sync + 'static {
    /// Called when a sync of the table with a peer begins.
    fn begin(&self, table: &str, peer: &str) {
        let _ = (table, peer);
    }

    /// Resolves the conflict of `key`. `siblings` has at least two values, which are not all equal.
    /// The newest is the last.
    fn resolve(&self, key: &[u8], siblings: &[Sibling<'_>]) -> Resolution;

    /// Called when the sync with the peer is complete.
    fn finish(&self, table: &str, peer: &str) {
        let _ = (table, peer);
    }
}

impl<F> Resolver for F
where
    F: Fn(&[u8], &[Sibling<'_>]) -> Resolution + Send + Sync + 'static,
{
    fn resolve(&self, key: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
        self(key, siblings)
    }
}
