//! The collections of a table: for each key, the count, order and lifetime of its members.
//!
//! Each member is replicated as a record (see `tombolo_data::encoding::PartKey`). The records of a
//! small collection lie in one page (`page.rs`), which is all that readers need. The records of a
//! large one are among those of the table, and have an index, which changes in the same write.
//! Readers get a collection as a consistent snapshot, and can keep it for as long as they like.

mod cleared;
mod collection;
mod member;
mod ranked;
mod spread;
mod summed;

pub(crate) use cleared::Cleared;
pub use collection::Collection;

use crate::map::{MEMBERS, Map as Pages};
use crate::page::Page;
use crate::record::Record;
use crate::walk;
use foldhash::fast::RandomState;
use parking_lot::{RwLock, RwLockWriteGuard};
use ranked::{Item, Ranked};
use spread::Spread;
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::{Lifetime, PartKey, Role};
use tombolo_data::{Collection as _, Due};
use xxhash_rust::xxh3::xxh3_64;

/// The key of a collection, with its position in scan order.
#[derive(Clone)]
struct Placed {
    /// The position that a page of the collection would have.
    position: u64,
    key: Arc<[u8]>,
}

impl Item for Placed {
    fn number(&self) -> u64 {
        self.position
    }

    fn name(&self) -> &[u8] {
        &self.key
    }
}

/// The collections of one table.
pub struct Collections {
    pages: Arc<Pages<Record>>,
    /// Number of pages.
    packed: AtomicUsize,
    /// Number of pages with members.
    packed_shown: AtomicUsize,
    /// The index of the collections that are not packed into a page.
    state: RwLock<State>,
    /// Number of collections that are not packed. While it is 0, readers skip the lock.
    spread: AtomicUsize,
}

/// Number of hash maps over which the keys are spread, so that growing one map stays fast.
const MAPS: usize = 64;

type Map = HashMap<Arc<[u8]>, Arc<Collection>, RandomState>;

struct State {
    /// The collections, in the map that the hash of their key chooses.
    by_key: [Map; MAPS],
    /// The keys of the indexed collections, in scan order.
    in_order: Ranked<Placed>,
    /// Number of keys without a string that have members which readers see.
    shown: usize,
    /// The keys that have a deadline, sorted by it, including those of packed collections.
    due: BTreeSet<Due>,
    /// Those of them whose expiry was noted. They do not count as keys any more.
    expired: BTreeSet<Box<[u8]>>,
    /// The collections that a large batch is changing, as they were before it.
    frozen: HashMap<Box<[u8]>, Option<Arc<Collection>>, RandomState>,
}

impl fmt::Debug for Collections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collections").field("keys", &self.len()).finish_non_exhaustive()
    }
}

impl Collections {
    pub(crate) fn new(pages: Arc<Pages<Record>>) -> Collections {
        Collections {
            pages,
            packed: AtomicUsize::default(),
            packed_shown: AtomicUsize::default(),
            state: RwLock::default(),
            spread: AtomicUsize::default(),
        }
    }

    /// True if no key has members.
    #[inline]
    pub fn is_empty(&self) -> bool {
        // Read in this order, because a collection that outgrows its page is briefly counted in
        // both.
        self.packed() == 0 && self.spread() == 0
    }

    /// Number of pages.
    #[inline]
    pub(crate) fn packed(&self) -> usize {
        self.packed.load(Ordering::Acquire)
    }

    /// Number of collections that are not packed into a page.
    #[inline]
    fn spread(&self) -> usize {
        self.spread.load(Ordering::Acquire)
    }

    /// Number of keys with members, without the counters that have a string. An expired collection
    /// counts until its expiry is noted.
    pub fn len(&self) -> usize {
        self.packed_shown.load(Ordering::Relaxed) + self.read(|state| state.shown)
    }

    /// Increments the page count. Call this before the page is added.
    pub(crate) fn add_page(&self) {
        self.packed.fetch_add(1, Ordering::Release);
    }

    /// Decrements the page count. Call this after the page was removed.
    pub(crate) fn remove_page(&self) {
        self.packed.fetch_sub(1, Ordering::Release);
    }

    /// Updates the counters and the deadline index for a change of a page.
    pub(crate) fn count_page(
        &self,
        key: &[u8],
        before: Option<&Record>,
        after: Option<&Record>,
        has_string: impl FnOnce() -> bool,
    ) {
        let (had, old) = before.map(state_of).unwrap_or_default();
        let (has, new) = after.map(state_of).unwrap_or_default();
        if had == has && old == new {
            return;
        }
        let is_noted = old.is_some() && self.is_expiry_noted(key);
        let counted = had && !is_noted;
        let counts = has && !(is_noted && old == new);
        // A counter that was set has a string too, and is one key with it.
        if counted != counts && !has_string() {
            change(&self.packed_shown, counted.into(), counts.into());
        }
        if old != new {
            self.write().set_due(key, old, new);
        }
    }

    fn is_expiry_noted(&self, key: &[u8]) -> bool {
        self.read(|state| state.expired.contains(key))
    }

    /// Does what [`Store::note_expiry`](tombolo_core::Store::note_expiry) describes.
    pub(crate) fn note_expiry(
        &self,
        key: &[u8],
        now: Millis,
        has_string: impl FnOnce() -> bool,
    ) -> bool {
        if self.is_expiry_noted(key) {
            return false;
        }
        // For a collection with an index, this read does the counting.
        let has_expired = self.get(key, || now).is_some_and(|found| {
            found.lifetime().is_some_and(|it| it.deadline <= now) && found.has_hidden_members()
        });
        if !has_expired {
            return false;
        }
        self.write().expired.insert(key.into());
        if self.page(key).is_some_and(|page| state_of(&page).0) && !has_string() {
            change(&self.packed_shown, 1, 0);
        }
        true
    }

    /// Returns true if the lifetime of a key hides a member at `now`, or will at its deadline.
    pub(crate) fn hides(&self, key: &[u8], now: Millis) -> bool {
        self.get(key, || now).is_some_and(|found| {
            let is_ahead = found.lifetime().is_some_and(|it| now < it.deadline);
            found.has_hidden_members() || is_ahead && found.of().is_some()
        })
    }

    /// Notes that a key has gained or lost its string. The caller must not hold a [`Changing`].
    #[inline]
    pub(crate) fn note_string(&self, key: &[u8], has_string: bool) {
        if self.page(key).is_some_and(|page| state_of(&page).0) && !self.is_expiry_noted(key) {
            change(&self.packed_shown, has_string.into(), (!has_string).into());
        }
        if self.is_spread(key) {
            self.write().change(key, &self.pages, |it| it.has_string = has_string);
        }
    }

    /// The page of a collection, if the collection is packed.
    #[inline]
    fn page(&self, key: &[u8]) -> Option<Record> {
        if self.packed() == 0 {
            return None;
        }
        self.pages.pin().get(key)?.shown().first().cloned()
    }

    /// A record of a collection, if the collection is packed into a page.
    pub(crate) fn record_in_page(&self, part: PartKey<'_>) -> Option<Record> {
        Page::of(&self.page(part.key)?).record_of(part)
    }

    /// True if a key has a collection that is not packed into a page.
    pub(crate) fn is_spread(&self, key: &[u8]) -> bool {
        self.spread() > 0 && self.read(|state| state.find(key).is_some())
    }

    /// The index of a collection that is not packed into a page.
    pub(crate) fn index(&self, key: &[u8]) -> Option<Arc<Collection>> {
        (self.spread() > 0).then(|| self.read(|state| state.find(key).cloned()))?
    }

    /// Passes about `most` indexes at the first of `positions` to `see`, each with its position.
    /// Returns the position up to which none was left out.
    pub(crate) fn indexes(
        &self,
        positions: RangeInclusive<u64>,
        most: usize,
        mut see: impl FnMut(u64, Arc<Collection>),
    ) -> u64 {
        self.read(|state| {
            let first = state.in_order.rank((*positions.start(), &[]));
            let mut last = *positions.end();
            for (count, placed) in state.in_order.range(first..state.in_order.len()).enumerate() {
                if placed.position > last {
                    break;
                }
                let index = state.find(&placed.key).expect("every placed key has an index");
                see(placed.position, Arc::clone(index));
                if count == most {
                    last = placed.position;
                }
            }
            last
        })
    }

    /// Returns true if a clear marker has removed `event` of the record `part`.
    pub(crate) fn is_cleared(&self, part: PartKey<'_>, event: &EntryRef<'_>) -> bool {
        self.read(|state| {
            let spread = state.find(part.key).and_then(|found| found.spread());
            spread.is_some_and(|spread| spread.is_cleared(part, event))
        })
    }

    /// An address in the record that shows the member to which `sum` is added.
    pub(crate) fn address_of_total(&self, sum: PartKey<'_>) -> Option<*const u8> {
        let name = summed::member_of(sum.name);
        self.read(|state| Some(state.find(sum.key)?.get(name)?.name().as_ptr()))
    }

    /// True if a key has records of a collection, visible or not.
    #[inline]
    pub fn has(&self, key: &[u8]) -> bool {
        self.page(key).is_some() || self.is_spread(key)
    }

    /// The collection of a key as it is at `now`. `None` if the key has no members, and no lifetime
    /// either. `now` is called only if the collection has a lifetime.
    pub fn get(&self, key: &[u8], now: impl FnOnce() -> Millis) -> Option<Arc<Collection>> {
        match self.page(key) {
            Some(page) => Collection::of_page(page, now).map(Arc::new),
            None => self.unpacked(key, now),
        }
    }

    /// The collection of a key as it is at `now`, if it is not packed into a page.
    fn unpacked(&self, key: &[u8], now: impl FnOnce() -> Millis) -> Option<Arc<Collection>> {
        if self.spread() == 0 {
            return None;
        }
        let state = self.state.read();
        let found = state.frozen.get(key).map_or_else(|| state.find(key), Option::as_ref)?;
        let spread = found.spread()?;
        let now = spread.lifetime().map_or(Millis(0), |_| now());
        if spread.is_settled(now) {
            return (!spread.is_bare()).then(|| Arc::clone(found));
        }
        // The lifetime has ended since the last read. The first reader hides the members, which
        // needs the write lock.
        drop(state);
        let mut state = self.write();
        if let Some(frozen) = state.frozen.get_mut(key) {
            Arc::make_mut(frozen.as_mut()?).spread_mut().settle(now);
            return frozen.clone();
        }
        state.change(key, &self.pages, |collection| collection.settle(now));
        state.find(key).cloned()
    }

    /// Continues a scan of the collections from `cursor` (0 starts one). Passes about `count` of
    /// them to `see`, and returns the next cursor, 0 at the end. The cursor is also valid on
    /// another node, whichever collections are packed there.
    pub fn scan(&self, cursor: u64, count: usize, see: impl FnMut(&Arc<Collection>)) -> u64 {
        let mut found: Vec<Arc<Collection>> = Vec::new();
        let mut left = count;
        // Scan the pages first. A collection that outgrows its page meanwhile may then be seen
        // twice, but is never missed.
        let packed = walk::scan(&self.pages, cursor, |page| {
            found.extend(as_collection(page));
            left = left.saturating_sub(1);
            left == 0
        });
        let spread = self.read(|state| {
            member::scan(&state.in_order, cursor, count, |placed| {
                found.extend(state.find(&placed.key).cloned());
            })
        });
        // The two scans may have advanced differently, so continue at the lower cursor. 0 stands
        // for the end.
        let next = [spread, packed].into_iter().filter(|next| *next > 0).min().unwrap_or(0);
        found.retain(|it| next == 0 || member::place_of(self.pages.position(it.key())) < next);
        // Call `see` without the lock, because it may read the table, which uses this index.
        found.iter().for_each(see);
        next
    }

    /// The collections that have members at `now`, from the position `first` to `last`.
    pub(crate) fn between(&self, first: u64, last: u64, now: Millis) -> Vec<Arc<Collection>> {
        let spread = self.spread_between(first, last);
        let mut found: Vec<_> = spread.iter().filter_map(|it| self.get(it.key(), || now)).collect();
        let mut next = (self.packed() > 0).then_some(first);
        while let Some(from) = next.filter(|from| *from <= last) {
            let pin = self.pages.pin();
            let step = pin.step(from);
            let pages = step.items.filter(|(position, _)| *position <= last);
            let pages = pages.filter_map(|(_, page)| page.shown().first().cloned());
            found.extend(pages.filter_map(|page| Collection::of_page(page, || now)).map(Arc::new));
            next = step.next;
        }
        found.retain(|collection| collection.of().is_some());
        found
    }

    /// The collections that are not packed into a page, from the position `first` to `last`.
    pub(crate) fn spread_between(&self, first: u64, last: u64) -> Vec<Arc<Collection>> {
        if self.spread() == 0 {
            return Vec::new();
        }
        self.read(|state| {
            let keys = &state.in_order;
            let later = keys.range(keys.rank((first, &[]))..keys.len());
            let keys = later.take_while(|placed| placed.position <= last);
            keys.filter_map(|placed| state.find(&placed.key).cloned()).collect()
        })
    }

    /// A collection that `dice` selects. For a random one, pass a random number. `None` if there is
    /// no collection, or only leftover records of one.
    pub fn any(&self, dice: u64) -> Option<Arc<Collection>> {
        let spread = self.spread();
        let rank = (dice % (self.packed() + spread).max(1) as u64) as usize;
        if rank < spread {
            return self.read(|state| state.find(&state.in_order.get(rank)?.key).cloned());
        }
        self.pages.any(dice % MEMBERS, |page| !page.shown().is_empty(), as_collection)
    }

    /// Does what [`Records::due`](tombolo_data::Records::due) describes.
    pub(crate) fn due(&self, after: Option<&Due>, now: Millis, most: usize) -> Vec<Due> {
        self.read(|state| {
            let later = state.due.range((after.map_or(Unbounded, Excluded), Unbounded));
            later.take_while(|(deadline, _)| *deadline <= now).take(most).cloned().collect()
        })
    }

    /// Locks the index for a change that readers see as a whole.
    pub(crate) fn change(&self) -> Changing<'_> {
        Changing { collections: self, state: self.write() }
    }

    fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        look(&self.state.read())
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }
}

/// Returns true if a page has members and its lifetime was not ended by a write, and its deadline.
fn state_of(page: &Record) -> (bool, Option<Millis>) {
    let page = Page::of(page);
    let lifetime = page.lifetime();
    let is_shown = page.len() > 0 && !lifetime.is_some_and(|it| page.is_over(it, it.floor));
    (is_shown, lifetime.and_then(Lifetime::expires))
}

/// The collection in a page, as it is before its deadline. The caller must check if the collection
/// has expired.
fn as_collection(page: &Record) -> Option<Arc<Collection>> {
    let page = page.shown().first()?;
    let before_deadline = || Page::of(page).lifetime().unwrap_or_default().floor;
    Collection::of_page(page.clone(), before_deadline).map(Arc::new)
}

/// Adjusts a counter by the difference between `after` and `before`.
fn change(counter: &AtomicUsize, before: usize, after: usize) {
    if after != before {
        counter.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    }
}

impl Default for State {
    fn default() -> State {
        State {
            by_key: std::array::from_fn(|_| Map::default()),
            in_order: Ranked::default(),
            shown: 0,
            due: BTreeSet::new(),
            expired: BTreeSet::new(),
            frozen: HashMap::default(),
        }
    }
}

impl State {
    fn find(&self, key: &[u8]) -> Option<&Arc<Collection>> {
        self.by_key[map_of(key)].get(key)
    }

    /// Changes the collection of a key, and updates the counters and indexes.
    fn change(&mut self, key: &[u8], pages: &Pages<Record>, change: impl FnOnce(&mut Spread)) {
        let map = &mut self.by_key[map_of(key)];
        let place = match map.get_mut(key) {
            Some(place) => place,
            None => {
                let key: Arc<[u8]> = key.into();
                self.in_order
                    .insert(Placed { position: pages.position(&key), key: Arc::clone(&key) });
                let new = Collection::from(Spread::new(Arc::clone(&key)));
                map.entry(key).or_insert(Arc::new(new))
            }
        };
        // Copy on write: the collection is cloned only if a reader still holds it.
        let collection = Arc::make_mut(place).spread_mut();
        let was_shown = collection.is_counted();
        let deadline = |collection: &Spread| collection.lifetime()?.expires();
        let before = deadline(collection);
        change(collection);
        let is_shown = collection.is_counted();
        let after = deadline(collection);
        // A collection without visible members stays in the index while hidden records are left.
        let is_gone = collection.records == 0;
        self.shown = self.shown + usize::from(is_shown) - usize::from(was_shown);
        if is_gone {
            map.remove(key);
            self.in_order.remove((pages.position(key), key));
        }
        if before != after {
            self.set_due(key, before, after);
        }
    }

    /// Changes the deadline of a collection.
    fn set_due(&mut self, key: &[u8], before: Option<Millis>, after: Option<Millis>) {
        self.expired.remove(key);
        before.map(|deadline| self.due.remove(&(deadline, key.into())));
        after.map(|deadline| self.due.insert((deadline, key.into())));
    }
}

/// The map that holds a key.
fn map_of(key: &[u8]) -> usize {
    xxh3_64(key) as usize % MAPS
}

/// A write lock on the index of collections. Readers see no change until it is dropped.
pub(crate) struct Changing<'a> {
    collections: &'a Collections,
    state: RwLockWriteGuard<'a, State>,
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        if !self.state.frozen.is_empty() {
            self.state.frozen = HashMap::default();
            self.collections.spread.store(self.state.in_order.len(), Ordering::Release);
        }
    }
}

impl Changing<'_> {
    /// Lets the waiting readers pass, before the record `next` is changed. They see its collection
    /// as it was when this was first called for it.
    pub(crate) fn admit_readers(&mut self, next: &[u8]) {
        let Some(PartKey { key, .. }) = PartKey::parse(next) else { return };
        if !self.state.frozen.contains_key(key) {
            let before = self.state.find(key).cloned();
            self.state.frozen.insert(key.into(), before);
        }
        RwLockWriteGuard::bump(&mut self.state);
    }

    /// Follows a change of the record `key`, which was `old`. `stored` reads the table's records as
    /// they are now. `cleared` gets those that must be freed.
    pub(crate) fn follow(
        &mut self,
        key: &[u8],
        old: Option<&Record>,
        stored: impl Fn(&[u8]) -> Option<Record>,
        cleared: &mut Cleared,
    ) {
        let Some(part) = PartKey::parse(key) else { return };
        let record = stored(key);
        let before = old.map_or(&[][..], Record::events);
        let after = record.as_ref().map_or(&[][..], Record::events);
        self.state.change(part.key, &self.collections.pages, |collection| {
            if collection.records == 0 {
                collection.has_string = stored(part.key).is_some_and(|string| string.has_value());
            }
            collection.count(part, before, after);
            if part.role != Role::Cleared {
                // A new lifetime hides nothing yet. The first reader or new member after its
                // deadline hides the members.
                collection.set(part, after);
                let late = after.iter().find(|event| collection.is_cleared(part, &event.entry()));
                late.cloned().into_iter().for_each(|event| cleared.push(event));
            } else if after.is_empty() {
                if cleared.markers.remove(key) {
                    collection.remove_marker();
                }
            } else if cleared.markers.insert(key.into()) {
                let removed = collection.add_marker(part.name, &stored);
                removed.into_iter().for_each(|members| cleared.push_all(members));
            }
            collection.settle_floor();
        });
        // Readers skip the index while this is 0, and a frozen collection may be its last.
        let spread = self.state.in_order.len().max(self.state.frozen.len());
        self.collections.spread.store(spread, Ordering::Release);
    }
}
