//! Views: what readers see of a key's entries.
//!
//! Records that outlive a read.

use crate::record::{Indirect, Record};
use arc_swap::{ArcSwapOption, Guard};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use tombolo_core::{EntryRef, WriteMeta, Millis, VisibleOwners};
use tombolo_data::{Aspect, MergedSiblings, BagFormat, CollectionRecord, Subject};

/// A policy that makes one value of siblings, which are concurrent writes that no later write
/// replaced. It is not asked about the records of collections.
pub trait SiblingView: Send + Sync {
    /// Selects what a reader sees of `key`.
    ///
    /// `siblings` are the visible entries, ordered by time, so that the newest is the last. There
    /// are at least two, and their values are not all equal. This is called for every read of such
    /// a key, so it should be quick and must not wait.
    fn view(&self, key: &[u8], siblings: &[EntryRef<'_>]) -> ViewResult;

    /// Returns true if the view calls a function of the program for siblings that are not all
    /// outcomes, or never decides about them. Such a view is never asked under a table's lock.
    fn has_function(&self) -> bool {
        false
    }

    /// Returns the form of the records if the table is a bag.
    fn objects(&self) -> Option<BagFormat> {
        None
    }
}

/// Result of a [`SiblingView`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ViewResult {
    /// One of the siblings, by its index. An invalid index stands for the newest.
    Sibling(usize),
    /// Another value. It is shown as an outcome with the dot and the stamp of the newest sibling.
    Value {
        /// The value.
        value: Box<[u8]>,
        /// Expiry of the value. It is not shown from then on.
        expires: Option<Millis>,
    },
    /// One of the siblings, by its index, with another value.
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
    /// Returns the entry that readers see of `siblings`, until it expires.
    pub(crate) fn entry<'a>(&'a self, siblings: &[EntryRef<'a>]) -> Option<EntryRef<'a>> {
        let newest = *siblings.last()?;
        match self {
            ViewResult::Sibling(index) => Some(siblings.get(*index).copied().unwrap_or(newest)),
            ViewResult::Value { value, expires } => {
                let mark = WriteMeta { is_resolution: true, ..newest.meta };
                Some(EntryRef { meta: mark, expires: *expires, value: Some(value), ..newest })
            }
            ViewResult::Amended { sibling, value } => {
                Some(EntryRef { value: Some(value), ..*siblings.get(*sibling).unwrap_or(&newest) })
            }
            ViewResult::Nothing => None,
            ViewResult::Unresolved => Some(newest),
        }
    }
}

/// The default view: the newest sibling. The records of collections merge by their own rules.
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
                // The increments that a reset has not seen keep their own time and expiry.
                let last = values.clone().rposition(|value| Subject::of(key).counts(value));
                ViewResult::Amended { sibling: last.unwrap_or(newest), value: merged.into() }
            }
        }
    }
}

/// The view and the owner filter of a table. Readers share them, and they can change during reads.
#[derive(Default)]
pub(crate) struct ReadSettings {
    /// The view of strings. `None` stands for [`NewestSibling`].
    view: ArcSwapOption<Arc<dyn SiblingView>>,
    /// True once `owners` was set. Most tables never hide owners, and their reads should not pay
    /// for the check. It is never reset, so that concurrent changes cannot leave a wrong value.
    filters_owners: AtomicBool,
    owners: ArcSwapOption<VisibleOwners>,
}

/// The list of owners that one read uses.
type OwnersGuard = Option<Guard<Option<Arc<VisibleOwners>>>>;

impl ReadSettings {
    pub(crate) fn set_view(&self, view: Arc<dyn SiblingView>) {
        self.view.store(Some(Arc::new(view)));
    }

    /// Returns a lens with the present view and owners, which later changes do not reach.
    pub(crate) fn frozen(&self) -> ReadSettings {
        ReadSettings {
            view: ArcSwapOption::new(self.view.load_full()),
            filters_owners: AtomicBool::new(self.filters_owners.load(Relaxed)),
            owners: ArcSwapOption::new(self.owners.load_full()),
        }
    }

    /// Returns the view if it calls a function of the program.
    pub(crate) fn function(&self) -> Option<Arc<dyn SiblingView>> {
        self.view.load().as_deref().filter(|view| view.has_function()).cloned()
    }

    pub(crate) fn objects(&self) -> Option<BagFormat> {
        self.view.load().as_deref()?.objects()
    }

    /// The owners whose entries are shown, if those of others are hidden.
    pub(crate) fn owners(&self) -> Option<Arc<VisibleOwners>> {
        self.owners.load_full()
    }

    pub(crate) fn show_owners(&self, owners: Option<Arc<VisibleOwners>>) {
        if owners.is_some() {
            self.filters_owners.store(true, Relaxed);
        }
        self.owners.store(owners);
    }

    /// Does the same as [`ReadContext::with_visible`], for a single lookup.
    ///
    /// A lookup in a large table mostly waits for memory. The processor begins the next lookup
    /// meanwhile only if few instructions depend on the record. So the usual case is short, and all
    /// others are out of line.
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

    /// Handles what [`ReadSettings::with_visible`] keeps out of line: missing keys, siblings and
    /// hidden owners.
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

    /// The present settings, for one read. `now` is called only if it matters.
    #[inline]
    pub(crate) fn context<N: Fn() -> Millis>(&self, now: N) -> ReadContext<'_, N> {
        let owners = self.filters_owners.load(Relaxed).then(|| self.owners.load());
        ReadContext { settings: self, owners, now, may_resolve: true }
    }
}

/// The settings of one read: view, visible owners and time.
pub(crate) struct ReadContext<'a, N> {
    settings: &'a ReadSettings,
    owners: OwnersGuard,
    now: N,
    /// True if the read may call a function of the program.
    may_resolve: bool,
}

impl<N: Fn() -> Millis> ReadContext<'_, N> {
    /// Passes the visible entry of a key to `visit`.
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

    /// The visible entry of a key, as a record that outlives the read.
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

    /// Passes the visible entry among the events of a collection's record to `visit`, if there is
    /// one.
    pub(crate) fn with_visible_part(
        &self,
        key: &[u8],
        versions: &[CollectionRecord<'_>],
        visit: impl FnOnce(EntryRef<'_>),
    ) {
        self.with_visible_of(key, versions.iter().map(CollectionRecord::entry), |seen| _ = seen.map(visit));
    }

    /// Passes the entry that these siblings of `key` show to `visit`.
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

    /// The same settings for a read that may hold the table's lock, and needs no value. It sees the
    /// newest sibling where a function of the program would decide.
    pub(crate) fn without_resolver(self) -> Self {
        ReadContext { may_resolve: false, ..self }
    }

    /// True if any entry of a key is visible. The view may still hide it.
    pub(crate) fn has_visible_version(&self, record: &Record) -> bool {
        record.versions().iter().any(|version| self.is_visible(&version.entry()))
    }

    /// The visible entries of a key, the newest last.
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

/// True if entries of this owner are shown. Without a list, those of all are.
fn is_owner_visible(owners: &Option<Arc<VisibleOwners>>, entry: &EntryRef<'_>) -> bool {
    owners.as_ref().is_none_or(|owners| owners.contains(entry.owner()))
}

/// A record that outlives a read. The record is shared with the table and with clones, not copied,
/// unless a [`SiblingView`](crate::View) built it from siblings.
#[derive(Clone)]
pub struct OwnedRecord(pub(crate) Record);

impl OwnedRecord {
    /// A record that does not belong to any table.
    pub fn new(key: &[u8], entry: EntryRef<'_>) -> OwnedRecord {
        OwnedRecord(Record::new(key, entry))
    }

    /// The key of the record.
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.0.key()
    }

    /// The content of the record.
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
