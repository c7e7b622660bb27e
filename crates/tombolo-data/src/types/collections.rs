//! The changes of hashes, sets, sorted sets and lists. All four build on the [`Editor`], which
//! changes the elements of one collection. Streams use the editor too.
//!
//! One change of an element can take several records. For example, `HSET h f 1` after
//! `HINCRBY h f 5` writes the field, and cancels the increment in the field's counter shard. If `h`
//! had expired, it first writes a new TTL record. [`Editor`] knows these rules, so that each type
//! only names the element.
//!
//! The editor sees each of its edits at once. A direct transaction edits the table's own
//! collection, and a staged one edits a private clone.
//!
//! An element's *position* is a number that keeps a small hash or set in the order of insertion.
//! Its *rank* is its index in the collection, from 0.
//!
//! # Hashes
//!
//! Each field is a record of its own, and merges like a separate string.
//!
//! For example, if two nodes concurrently run `HSET h a 1` and `HSET h b 2`, the hash gets both
//! fields. A field that is written concurrently with its delete survives, and concurrent `HINCRBY`s
//! add up. To read a hash, use [`Transaction::elements`].
//!
//! # Sets
//!
//! Each member is a record of its own, so this is an add-wins set (an OR-Set).
//!
//! For example, node A runs `SREM s m` while node B runs `SADD s m`. A's delete removes only the
//! version that A had seen, so `m` is in the merged set.
//!
//! In a bag table, which has several values under each key, the same methods work on those values
//! (`bag.rs`).
//!
//! # Sorted sets
//!
//! Each member is a record whose value is its score.
//!
//! Of concurrent `ZADD`s the later one wins. `ZINCRBY` writes a counter shard, which is added to
//! that score. For example, `ZADD z 10 m` and a concurrent `ZINCRBY z 1 m` give 11. The store keeps
//! the members in the order of their scores.
//!
//! # Lists
//!
//! Each element is a record whose name is its [`ListPosition`], so concurrent pushes never
//! overwrite each other.
//!
//! For example, `RPUSH l a b` and a concurrent `RPUSH l x y` merge to `a b x y` or `x y a b`, the
//! same on every node. A pop deletes the element's record. To read a list, use
//! [`Transaction::elements`].

use super::Elements;
use super::string::{Increment, LongDouble, float_plus, integer_plus, shown_integer};
use crate::encoding::{
    Bytes, CollectionType, CounterTotal, Decimal, ListPosition, Subkey, TtlRecord, as_integer,
};
use crate::error::{TransactionError, TxResult};
use crate::meter::{LOOKUP, Meter, VISIT};
use crate::records::{Collection, CollectionRecord, CollectionRef, Element, MAX_ORDERED_ELEMENTS};
use crate::transaction::change_list::ChangeKind;
use crate::transaction::{Transaction, TransactionContext};
use std::time::SystemTime;
use tombolo_core::Millis;

/// The maximum number of members for which Redis lists a set in insertion order. This limit applies
/// to sets with a member that is not an integer.
const MAX_ORDERED_TEXTS: usize = 128;

/// Changes the elements of one collection, within a transaction. `last_read` caches a summary of
/// the collection, and `state` says whether writes have made that summary outdated.
pub(crate) struct Editor<'t, 'a> {
    pub(crate) transaction: &'t mut Transaction<'a>,
    pub(crate) key: &'t [u8],
    of: CollectionType,
    last_read: CollectionSummary,
    /// The highest position among the elements, once it was needed. A new element of a small hash
    /// or set gets the next position, which keeps the order of insertion.
    last_position: Option<u64>,
    state: EditorState,
}

/// The facts about a collection that the editor caches from its last read.
#[derive(Default)]
struct CollectionSummary {
    /// The number of elements, including hash fields that have expired.
    ranks: usize,
    /// The TTL record that an earlier collection has left, if the key has no elements now. The
    /// first write of an element replaces that record, and clears this field.
    earlier_ttl_record: Option<TtlRecord>,
    /// False if it is certain that no element has counter shards, so that a write need not look for
    /// increments to cancel.
    may_have_shards: bool,
}

impl CollectionSummary {
    /// Checks that a key is missing or holds a collection of the type `of`.
    #[inline]
    fn of(
        of: CollectionType,
        has_string: bool,
        found: Option<&dyn Collection>,
    ) -> TxResult<CollectionSummary> {
        let shown = found.and_then(Collection::of);
        if has_string || shown.is_some_and(|shown| shown != of) {
            return Err(TransactionError::WrongType);
        }
        let Some(found) = found else { return Ok(CollectionSummary::default()) };
        Ok(CollectionSummary {
            ranks: found.count(),
            earlier_ttl_record: shown.is_none().then(|| found.ttl_record()).flatten(),
            may_have_shards: found.may_have_shards(),
        })
    }
}

/// Charges `meter` for the visit of an element, and returns the element.
#[inline(always)]
pub(crate) fn charge_visit<'m>(
    element: Option<Element<'m>>,
    meter: Option<&Meter>,
) -> TxResult<Option<Element<'m>>> {
    let bytes = element.as_ref().map_or(0, |element| element.name().len() + element.value().len());
    let goes_on = meter.is_none_or(|meter| meter.take(VISIT, bytes));
    if goes_on { Ok(element) } else { Err(TransactionError::Halted) }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EditorState {
    /// Nothing was written since the last read, so the cached [`CollectionSummary`] is current.
    Read,
    /// Elements were put or removed, so the count of elements is outdated.
    Written,
    /// Counter shards were written, so `may_have_shards` is outdated too.
    Stale,
}

impl<'t, 'a> Editor<'t, 'a> {
    /// Reads the collection under `key`, which must be missing or of the type `of`.
    pub(crate) fn open(
        transaction: &'t mut Transaction<'a>,
        key: &'t [u8],
        of: CollectionType,
    ) -> TxResult<Editor<'t, 'a>> {
        if transaction.is_reserved(key) {
            return Err(TransactionError::Reserved);
        }
        if transaction.has_sets() {
            return Err(TransactionError::OnlySets);
        }
        let mut editor = Editor {
            transaction,
            key,
            of,
            last_read: CollectionSummary::default(),
            last_position: None,
            state: EditorState::Read,
        };
        editor.read()?;
        Ok(editor)
    }

    /// Reads the collection, checks its type, and caches its summary in `last_read`.
    fn read(&mut self) -> TxResult {
        let Editor { key, of, .. } = *self;
        self.transaction.charge_lookup(key)?;
        if !self.transaction.is_direct() {
            // A staged transaction edits a clone of the collection. Make the clone first, so that
            // the summary describes the clone, and not an earlier state of the table.
            self.transaction.open_collection(key);
        }
        self.last_read = self.transaction.read_key(key, |string, found, _| {
            CollectionSummary::of(of, string.is_some(), found.as_ref().map(CollectionRef::get))
        })?;
        self.state = EditorState::Read;
        Ok(())
    }

    /// Refreshes the cached summary if `self.state` is `state` or a later variant of
    /// [`EditorState`].
    #[inline]
    fn read_if(&mut self, state: EditorState) -> TxResult {
        if self.state >= state { self.read() } else { Ok(()) }
    }

    /// Returns the collection and the meter. The collection is `None` if it has no elements of the
    /// editor's type.
    #[inline]
    fn found(&mut self) -> (Option<&dyn Collection>, Option<&Meter>) {
        let of = self.of;
        let (found, meter) = self.transaction.open_collection(self.key);
        (found.filter(|found| found.of() == Some(of)), meter)
    }

    /// Does [`Editor::found`], after refreshing the cached summary if anything was written.
    #[inline]
    pub(crate) fn current(&mut self) -> TxResult<(Option<&dyn Collection>, Option<&Meter>)> {
        self.read_if(EditorState::Written)?;
        Ok(self.found())
    }

    /// Returns a snapshot of the elements, with all writes so far. Drop it before the next write if
    /// you can, because that write has to copy the pages that a snapshot shares.
    pub(crate) fn elements(&mut self) -> TxResult<Elements> {
        self.read_if(EditorState::Written)?;
        let found = self.found().0.map(Collection::snapshot);
        let transaction = &*self.transaction;
        let mut elements =
            Elements::new(self.of, found, transaction.start.now, transaction.offset());
        elements.meter.clone_from(&transaction.meter);
        Ok(elements)
    }

    /// Returns true if the last read has found elements.
    pub(crate) fn had_elements(&self) -> bool {
        self.last_read.ranks > 0
    }

    fn subkey<'n>(&self, name: &'n [u8]) -> Subkey<'n>
    where
        't: 'n,
    {
        Subkey::element(self.of, self.key, name)
    }

    /// The element with this name, with all writes so far.
    pub(crate) fn get<'e>(&'e mut self, name: &'e [u8]) -> TxResult<Option<Element<'e>>> {
        let offset = self.transaction.offset();
        let now = self.transaction.start.now;
        let element = self.find(name)?.filter(|element| element.is_visible(now));
        Ok(element.map(|element| element.with_offset(offset)))
    }

    /// Returns the position of the element with this name, if [`Editor::get`] would return it.
    #[inline]
    fn position_of(&mut self, name: &[u8]) -> TxResult<Option<u64>> {
        let now = self.transaction.start.now;
        let element = self.find(name)?;
        Ok(element
            .as_ref()
            .filter(|element| element.is_visible(now))
            .map(|element| element.position))
    }

    /// Does [`Editor::get`], but also returns an element that has expired.
    // Inlined, because an `Element` is large, and most callers need only one of its fields.
    #[inline(always)]
    fn find<'e>(&'e mut self, name: &'e [u8]) -> TxResult<Option<Element<'e>>> {
        self.read_if(EditorState::Stale)?;
        self.transaction.charge(LOOKUP, self.key.len() + name.len())?;
        let (found, meter) = self.found();
        charge_visit(found.and_then(|found| found.get(name)), meter)
    }

    /// Returns the element with this rank, and charges for the visit.
    #[inline(always)]
    pub(crate) fn nth(&mut self, rank: usize) -> TxResult<Option<Element<'_>>> {
        let (found, meter) = self.found();
        charge_visit(found.and_then(|found| found.nth(rank)), meter)
    }

    /// Returns the number of elements with all writes so far, including fields that have expired.
    #[inline]
    pub(crate) fn count(&mut self) -> TxResult<usize> {
        self.read_if(EditorState::Written)?;
        Ok(self.last_read.ranks)
    }

    /// Returns the [position](CollectionType::has_positions) for a new element: the number that
    /// makes a small hash or set list the element last. Returns 0 in a collection so large that
    /// Redis would not keep the order of insertion either.
    fn next_position(&mut self, name: &[u8]) -> u64 {
        let of = self.of;
        let ordered =
            if of == CollectionType::Set { MAX_ORDERED_TEXTS } else { MAX_ORDERED_ELEMENTS };
        if !of.has_positions() || self.last_read.ranks > ordered {
            return 0;
        }
        let mut last = match self.last_position {
            Some(last) => last,
            None => self.found().0.map_or(0, Collection::last_position),
        };
        // While a set has only integers, they all get the position 0, and so are listed in
        // ascending order, as in Redis.
        if of == CollectionType::Hash || last > 0 || as_integer(name).is_none() {
            last = last.saturating_add(1);
        }
        *self.last_position.insert(last)
    }

    /// Writes an element of a hash or a set. An element that exists already keeps its place in the
    /// order of insertion. Returns true if the element is new.
    pub(crate) fn insert(
        &mut self,
        name: &[u8],
        value: &[u8],
        expires: Option<Millis>,
    ) -> TxResult<bool> {
        let known = self.position_of(name)?;
        let position = known.unwrap_or_else(|| self.next_position(name));
        self.put(name, &self.of.stored(position, value), expires)?;
        Ok(known.is_none())
    }

    /// Like [`Editor::insert`], but does not look the element up. So an element that exists already
    /// gets a new position, as if it were new.
    pub(crate) fn append(
        &mut self,
        name: &[u8],
        value: &[u8],
        expires: Option<Millis>,
    ) -> TxResult {
        let position = self.next_position(name);
        self.put(name, &self.of.stored(position, value), expires)?;
        self.last_read.ranks += 1;
        Ok(())
    }

    /// Writes the record of an element, replacing any element with that name.
    ///
    /// The record is written even if the element already has this value. Otherwise a concurrent
    /// removal on another node would win.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8], expires: Option<Millis>) -> TxResult {
        self.read_if(EditorState::Stale)?;
        self.replace_old_ttl()?;
        self.remove_remnants(name)?;
        self.reset_shards(name)?;
        self.state = EditorState::Written;
        self.transaction.put_subkey(self.subkey(name), value, expires)
    }

    /// Removes an element. Returns true if it was there.
    pub(crate) fn remove(&mut self, name: &[u8]) -> TxResult<bool> {
        let was_there = self.position_of(name)?.is_some();
        if was_there {
            self.remove_known(name)?;
        }
        Ok(was_there)
    }

    /// Removes an element without looking it up. The caller has just read the element.
    pub(crate) fn remove_known(&mut self, name: &[u8]) -> TxResult {
        self.reset_shards(name)?;
        self.state = self.state.max(EditorState::Written);
        self.transaction.delete_subkey(self.subkey(name))
    }

    /// Increments the number in the element `name` by writing a counter shard, so that concurrent
    /// increments add up.
    ///
    /// `check` gets the element as it was before. If it fails, nothing is written. `show` gets the
    /// new total of the shards, and the value that was set. Returns the results of both callbacks.
    pub(crate) fn add<R, S>(
        &mut self,
        name: &[u8],
        by: CounterTotal,
        check: impl FnOnce(Option<&Element<'_>>) -> TxResult<R>,
        show: impl FnOnce(CounterTotal, Option<&[u8]>) -> S,
    ) -> TxResult<(R, S)> {
        self.read_if(EditorState::Written)?;
        self.transaction.charge(LOOKUP, name.len())?;
        let of = self.of;
        let TransactionContext { now, writer, cluster_size, mut unique, .. } =
            self.transaction.start;
        let (found, meter) = self.found();
        let element = found.and_then(|found| found.get(name)).filter(|it| it.is_visible(now));
        let element = charge_visit(element, meter)?;
        let checked = check(element.as_ref())?;
        let (known, expires) = element.as_ref().map(|it| (it.position, it.expires)).unzip();
        let mut increment = Increment::new(by);
        let found = found.filter(|_| known.is_some());
        let base = increment.add_to(found, name, (writer, cluster_size), &mut unique);
        let set = element.filter(|_| increment.before.is_none()).map(Element::into_value);
        let shown = show(increment.after, base.or(set).as_deref());
        self.transaction.start.unique = unique;
        let position = known.unwrap_or_else(|| self.next_position(name));
        self.replace_old_ttl()?;
        self.state = EditorState::Stale;
        match known {
            // Concurrent writes may have left a hash field with some expired and some unexpired
            // records. If the field is visible, its expired records must go on counting
            // (`keep_lapsed`). If it is missing, its unexpired records must not count towards the
            // new value (`remove_remnants`).
            Some(_) if of == CollectionType::Hash => self.keep_lapsed(name, expires.flatten())?,
            Some(_) => {}
            None => self.remove_remnants(name)?,
        }
        let shards = Subkey::increments(of, self.key, name);
        self.transaction.put_increment(shards, position, &increment, expires.flatten())?;
        Ok((checked, shown))
    }

    /// Returns true if the element was stored by the process that commits this transaction.
    pub(crate) fn is_written_here(&mut self, name: &[u8]) -> bool {
        let committer = self.transaction.start.committer();
        let record = self.subkey(name).to_bytes();
        self.transaction.record(&record, |entry| entry.is_some_and(|it| it.dot.origin == committer))
    }

    /// Sets or clears the expiry of an element, by a TTL update of each of its records. The shards
    /// are not merged into the value, so that concurrent increments still add up.
    pub(crate) fn expire(&mut self, name: &[u8], expires: Option<Millis>) -> TxResult {
        self.read_if(EditorState::Written)?;
        // An element that was only ever incremented consists of counter shards alone. A stored
        // value under its name is then left over from an expired collection, and must not get the
        // new expiry.
        let Some(has_base) = self.found().0.map(|found| found.base(name).is_some()) else {
            return Ok(());
        };
        let shards = self.shards(name);
        self.state = EditorState::Stale;
        self.keep_lapsed(name, expires)?;
        shards
            .iter()
            .try_for_each(|shard| self.transaction.update_subkey_ttl(shard.key(), expires))?;
        if has_base {
            self.transaction.update_subkey_ttl(self.subkey(name), expires)
        } else {
            Ok(())
        }
    }

    /// Before the first element of a new collection, replaces the TTL record that an earlier
    /// collection has left. Otherwise the new elements could expire with the old ones.
    #[inline]
    fn replace_old_ttl(&mut self) -> TxResult {
        // Do so even if the old deadline has passed: another side of a partition may have extended
        // it.
        match self.last_read.earlier_ttl_record.take() {
            Some(earlier) => self.transaction.put_ttl_record(self.key, Some(earlier), None),
            None => Ok(()),
        }
    }

    /// Before an expired hash field is written anew, removes those of its records that have not
    /// expired themselves (its [remnants](Collection::remnants)). For example, a concurrent
    /// `HINCRBY` may have left a counter shard without an expiry, which would be added to the new
    /// value.
    #[inline]
    fn remove_remnants(&mut self, name: &[u8]) -> TxResult {
        if !self.last_read.may_have_shards || self.of != CollectionType::Hash {
            return Ok(());
        }
        let key = self.key;
        let now = self.transaction.start.now;
        let found = self.transaction.open_collection(key).0;
        let remnants = found.map(|found| detach_all(key, &found.remnants(name, now)));
        self.remove_all(&remnants.unwrap_or_default())
    }

    /// Cancels the increments of an element that this node has seen.
    #[inline]
    fn reset_shards(&mut self, name: &[u8]) -> TxResult {
        if !self.last_read.may_have_shards {
            return Ok(());
        }
        let shards = self.shards(name);
        self.remove_all(&shards)
    }

    fn remove_all(&mut self, parts: &[CollectionRecord<'_>]) -> TxResult {
        parts
            .iter()
            .try_for_each(|record| self.transaction.remove_subkey(record.key(), record.entry()))
    }

    /// Returns copies of the shards of an element.
    fn shards(&mut self, name: &[u8]) -> Vec<CollectionRecord<'t>> {
        let key = self.key;
        let mut shards = Vec::new();
        if let (Some(found), _) = self.found() {
            found.shards(name, &mut |shard| shards.push(shard.detached(key)));
        }
        shards
    }

    /// Gives the expiry `expires` to the [lapsed](Collection::lapsed) records of a hash field.
    /// These records have expired, but still count towards the field's value, because a concurrent
    /// write has kept the field alive. Without a new expiry they would stop counting after this
    /// write, and the value would jump.
    fn keep_lapsed(&mut self, name: &[u8], expires: Option<Millis>) -> TxResult {
        let key = self.key;
        let TransactionContext { now, is_proposal, .. } = self.transaction.start;
        let lapsed = self.found().0.map(|found| detach_all(key, &found.lapsed(name, now)));
        for record in lapsed.unwrap_or_default() {
            let entry = record.entry();
            let owner = entry.owner();
            // A proposal (a transaction that is sent to the leader) encodes a TTL update without
            // its value, and the leader cannot read the value of an expired record. So a proposal
            // puts the value instead.
            let kind = match is_proposal {
                true => ChangeKind::Put(Some(owner)),
                false => ChangeKind::UpdateTtl(owner, entry.original()),
            };
            let value = entry.value.unwrap_or_default();
            self.transaction.write(&record.key().to_bytes(), kind, value, expires)?;
        }
        Ok(())
    }
}

/// Returns copies of records of the collection `key`, which stay as they are while it is edited.
#[inline]
fn detach_all<'k>(key: &'k [u8], parts: &[CollectionRecord<'_>]) -> Vec<CollectionRecord<'k>> {
    parts.iter().map(|record| record.detached(key)).collect()
}

/// A hash that a transaction changes; from [`Transaction::hash_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
pub struct HashMut<'t, 'a>(Editor<'t, 'a>);

/// Opening a collection for changes.
impl<'a> Transaction<'a> {
    /// Opens the hash under `key` for changes. A missing key is a hash without fields.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    pub fn hash_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<HashMut<'t, 'a>> {
        Editor::open(self, key, CollectionType::Hash).map(HashMut)
    }

    /// Opens the set under `key` for changes. A missing key is a set without members.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    pub fn set_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<SetMut<'t, 'a>> {
        if self.has_sets() {
            return Ok(SetMut(Open::Objects(self, key)));
        }
        Editor::open(self, key, CollectionType::Set).map(Open::Collection).map(SetMut)
    }

    /// Calls `visit` once for each of `members`, with true if the set under `key` contains it.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    #[inline]
    pub fn set_has<'m>(
        &mut self,
        key: &[u8],
        mut members: impl Iterator<Item = &'m [u8]>,
        mut visit: impl FnMut(bool),
    ) -> TxResult<()> {
        if self.has_sets() {
            return members.try_for_each(|member| self.has_object(key, member).map(&mut visit));
        }
        self.read_elements(key, CollectionType::Set, |set| {
            members.for_each(|member| visit(set.get(member).is_some()));
        })
    }

    /// Opens the sorted set under `key` for changes. A missing key is one without members.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type.
    pub fn sorted_set_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<SortedSetMut<'t, 'a>> {
        Editor::open(self, key, CollectionType::SortedSet).map(SortedSetMut)
    }

    /// Removes up to `count` members with the lowest scores, or with the highest, from the sorted
    /// set under `key`. Returns their names and scores, the outermost first.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type, and those of a write.
    pub fn pop_scored(
        &mut self,
        key: &[u8],
        end: End,
        count: usize,
    ) -> TxResult<Vec<(Bytes<'static>, f64)>> {
        if self.has_sets() {
            self.elements(key, CollectionType::SortedSet)?;
        }
        let mut editor = Editor::open(self, key, CollectionType::SortedSet)?;
        let len = editor.count()?;
        let count = count.min(len);
        let copy = |member: Element<'_>| (Bytes::copied(member.name()), member.score());
        let popped: Vec<_> = match (count, end) {
            // One member needs no snapshot.
            (1, End::Left) => editor.nth(0)?.map(copy).into_iter().collect(),
            (1, End::Right) => editor.nth(len - 1)?.map(copy).into_iter().collect(),
            (_, End::Left) => editor.elements()?.range(0..count).map(copy).collect(),
            (_, End::Right) => editor.elements()?.range_back(len - count..len).map(copy).collect(),
        };
        popped.iter().try_for_each(|(name, _)| editor.remove_known(name))?;
        Ok(popped)
    }

    /// Opens the list under `key`, to push many elements on the right one by one.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    pub fn list_appender<'t>(&'t mut self, key: &'t [u8]) -> TxResult<ListAppender<'t, 'a>> {
        let mut editor = Editor::open(self, key, CollectionType::List)?;
        let last = editor.outermost(End::Right)?.1.map(|element| Bytes::copied(element.name()));
        Ok(ListAppender { editor, last })
    }

    /// Opens the list under `key` for changes. A missing key is a list without elements.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    pub fn list_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<ListMut<'t, 'a>> {
        Editor::open(self, key, CollectionType::List).map(ListMut)
    }
}

impl HashMut<'_, '_> {
    /// Returns a field, unless its expiry has passed.
    pub fn get<'h>(&'h mut self, field: &'h [u8]) -> TxResult<Option<Element<'h>>> {
        self.0.get(field)
    }

    /// Sets a field, with an expiry of its own or without. Returns true if the field is new.
    pub fn insert(
        &mut self,
        field: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> TxResult<bool> {
        self.0.insert(field, value, self.0.transaction.stored_expiry(expires))
    }

    /// Sets a field without looking it up, which is faster when a hash is loaded. A field that
    /// exists already may move to the end of the order in which a small hash lists its fields.
    pub fn append(&mut self, field: &[u8], value: &[u8], expires: Option<SystemTime>) -> TxResult {
        self.0.append(field, value, self.0.transaction.stored_expiry(expires))
    }

    /// Removes a field. Returns true if it was there.
    pub fn remove(&mut self, field: &[u8]) -> TxResult<bool> {
        self.0.remove(field)
    }

    /// Sets or clears the expiry of a field, if it is there. A time that has passed removes it.
    pub fn set_expiry(&mut self, field: &[u8], expires: Option<SystemTime>) -> TxResult {
        let expires = self.0.transaction.stored_expiry(expires);
        let has_passed = expires.is_some_and(|at| at <= self.0.transaction.start.now);
        if has_passed || self.0.get(field)?.is_none() {
            return self.0.remove(field).map(drop);
        }
        self.0.expire(field, expires)
    }

    /// Does for a field what [`Transaction::add`] does for a key.
    pub fn add(&mut self, field: &[u8], by: i64) -> TxResult<i64> {
        let check = |before: Option<&Element<'_>>| {
            Ok((integer_plus(before.map(Element::value), by)?, before.and_then(|it| it.expires)))
        };
        let ((result, expires), shown) =
            self.0.add(field, CounterTotal::from(by), check, shown_integer)?;
        // After float increments, the shards may not add up to exactly this integer. Set the field
        // then.
        if shown != Ok(result) {
            self.0.insert(field, result.to_string().as_bytes(), expires)?;
        }
        Ok(result)
    }

    /// Does for a field what [`Transaction::add_float`] does for a key.
    pub fn add_float(&mut self, field: &[u8], by: impl Into<LongDouble>) -> TxResult<Vec<u8>> {
        let before = self.0.get(field)?.map(|it| (it.value().to_vec(), it.expires));
        let (before, expires) = before.unzip();
        let result = float_plus(before.as_deref(), by.into())?;
        if let Some(by) = CounterTotal::step_between(before.as_deref(), &result) {
            let ((), digits) = self.0.add(field, by, |_| Ok(()), CounterTotal::added_to)?;
            if self.0.transaction.is_near_enough(&digits, &result) {
                return Ok(digits.to_vec());
            }
        }
        self.0.insert(field, result.as_bytes(), expires.flatten())?;
        Ok(result.into())
    }
}

/// A set that a transaction changes; from [`Transaction::set_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
pub struct SetMut<'t, 'a>(Open<'t, 'a>);

enum Open<'t, 'a> {
    Collection(Editor<'t, 'a>),
    /// A key of a bag table, whose values are treated as the members of a set.
    Objects(&'t mut Transaction<'a>, &'t [u8]),
}

impl SetMut<'_, '_> {
    /// Adds a member. Returns true if it is new.
    pub fn insert(&mut self, member: &[u8]) -> TxResult<bool> {
        match &mut self.0 {
            Open::Collection(editor) => editor.insert(member, &[], None),
            Open::Objects(transaction, key) => transaction.add_object(key, member),
        }
    }

    /// Adds a member without looking it up, which is faster when a set is loaded. A member that
    /// exists already may move to the end of the order in which a small set lists its members.
    pub fn append(&mut self, member: &[u8]) -> TxResult<()> {
        match &mut self.0 {
            Open::Collection(editor) => editor.append(member, &[], None),
            Open::Objects(transaction, key) => transaction.add_object(key, member).map(drop),
        }
    }

    /// Removes a member. Returns true if it was there.
    ///
    /// In a bag and inside [`Transaction::with_lease`], removes only the copy that the lease has
    /// added, and returns true if there was one. The member stays while another owner has a copy.
    pub fn remove(&mut self, member: &[u8]) -> TxResult<bool> {
        match &mut self.0 {
            Open::Collection(editor) => editor.remove(member),
            Open::Objects(transaction, key) => transaction.remove_object(key, member),
        }
    }
}

/// A sorted set that a transaction changes; from [`Transaction::sorted_set_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
pub struct SortedSetMut<'t, 'a>(Editor<'t, 'a>);

impl SortedSetMut<'_, '_> {
    /// Returns the score of a member.
    pub fn score(&mut self, member: &[u8]) -> TxResult<Option<f64>> {
        Ok(self.0.get(member)?.as_ref().map(Element::score))
    }

    /// Sets the score of a member, and returns the one that it had. NaN is
    /// [`TransactionError::NotAFloat`].
    pub fn insert(&mut self, member: &[u8], score: f64) -> TxResult<Option<f64>> {
        let before = self.score(member)?;
        self.set(member, score).map(|()| before)
    }

    /// Does [`SortedSetMut::insert`] without looking up the score that the member had.
    pub fn set(&mut self, member: &[u8], score: f64) -> TxResult<()> {
        if score.is_nan() {
            return Err(TransactionError::NotAFloat);
        }
        self.0.put(member, &score.to_be_bytes(), None)
    }

    /// Adds to the score of a member, which is 0 if the member is new. Returns the new score. A sum
    /// that is NaN is [`TransactionError::OutOfRange`].
    pub fn add(&mut self, member: &[u8], by: f64) -> TxResult<f64> {
        let before = self.score(member)?.unwrap_or(0.0);
        let result = before + by;
        if result.is_nan() {
            return Err(TransactionError::OutOfRange);
        }
        // An infinite shard would absorb all concurrent increments, so set the score instead.
        if result.is_infinite() {
            return self.set(member, result).map(|()| result);
        }
        let exact = CounterTotal::exact_step([before, result].map(Decimal::of_float));
        let show = |total: CounterTotal, set: Option<&[u8]>| {
            total.added_to_element(CollectionType::SortedSet, set)
        };
        let ((), score) =
            self.0.add(member, exact.unwrap_or(CounterTotal::from(by)), |_| Ok(()), show)?;
        let score = (*score).try_into().map_or(result, f64::from_be_bytes);
        if score == result || self.0.transaction.may_be_inexact() {
            return Ok(score);
        }
        self.set(member, result).map(|()| result)
    }

    /// Removes a member. Returns true if it was there.
    pub fn remove(&mut self, member: &[u8]) -> TxResult<bool> {
        self.0.remove(member)
    }
}

/// An end of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum End {
    /// The head: the end with the index 0.
    Left,
    /// The tail.
    Right,
}

/// A list that a transaction changes; from [`Transaction::list_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
pub struct ListMut<'t, 'a>(Editor<'t, 'a>);

/// Pushes many elements on the right of a list; from [`Transaction::list_appender`]. Unlike
/// [`ListMut::push`], this does not read the list again for each call.
pub struct ListAppender<'t, 'a> {
    editor: Editor<'t, 'a>,
    /// The name of the last element.
    last: Option<Bytes<'static>>,
}

impl ListAppender<'_, '_> {
    /// Pushes an element. Fails as a write of the transaction does.
    pub fn push(&mut self, element: &[u8]) -> TxResult {
        self.last = Some(self.editor.push_beyond(self.last.as_deref(), End::Right, element)?);
        Ok(())
    }
}

impl ListMut<'_, '_> {
    /// Returns a snapshot of the elements. Drop it before the next change, which otherwise has to
    /// copy the pages that the snapshot shares.
    pub fn elements(&mut self) -> TxResult<Elements> {
        self.0.elements()
    }

    /// Returns the number of elements.
    pub fn count(&mut self) -> TxResult<usize> {
        self.0.count()
    }

    /// Pushes elements one after the other. Returns the new length.
    pub fn push<'e>(
        &mut self,
        end: End,
        elements: impl Iterator<Item = &'e [u8]>,
    ) -> TxResult<usize> {
        self.0.push(end, elements)
    }

    /// Removes up to `count` elements from one end, and passes each to `visit`. Returns their
    /// number.
    pub fn pop(&mut self, end: End, count: usize, mut visit: impl FnMut(&[u8])) -> TxResult<usize> {
        if count == 1 {
            let (_, Some(element)) = self.0.outermost(end)? else { return Ok(0) };
            visit(element.value());
            let name = Bytes::copied(element.name());
            return self.0.remove_known(&name).map(|()| 1);
        }
        let list = self.elements()?;
        let count = count.min(list.len());
        let take = |element: Element<'_>| {
            visit(element.value());
            Bytes::copied(element.name())
        };
        let names: Vec<_> = match end {
            End::Left => list.range(0..count).map(take).collect(),
            End::Right => list.range_back(list.len() - count..list.len()).map(take).collect(),
        };
        drop(list);
        names.iter().try_for_each(|name| self.0.remove_known(name))?;
        Ok(count)
    }

    /// Removes the element with this [name](Element::name), which must be in the list.
    pub fn remove(&mut self, name: &[u8]) -> TxResult {
        self.0.remove_known(name)
    }

    /// Overwrites the element with this [name](Element::name), which must be in the list.
    pub fn replace(&mut self, name: &[u8], value: &[u8]) -> TxResult {
        self.0.put(name, value, None)
    }

    /// Inserts an element so that it has the rank `rank`, or is the last if the list is shorter.
    pub fn insert(&mut self, rank: usize, value: &[u8]) -> TxResult {
        let list = self.elements()?;
        let rank = rank.min(list.len());
        // The name of an inserted element is derived from the name of the element before it. At the
        // head there is no such element, so push on the left instead.
        let Some(previous) = rank.checked_sub(1) else {
            drop(list);
            return self.push(End::Left, [value].into_iter()).map(drop);
        };
        let ranks = previous..list.len().min(rank + 1);
        let mut around = list.range(ranks).map(|element| Bytes::copied(element.name()));
        let before = around.next().unwrap_or_default();
        let after = around.next();
        drop(around);
        drop(list);
        let transaction = &mut self.0.transaction;
        let unique = transaction.unique_above(0);
        let name =
            ListPosition::between(&before, after.as_deref(), transaction.start.writer, unique);
        debug_assert!(
            *before < *name && after.is_none_or(|after| *name < *after),
            "positions have the order of the list"
        );
        self.0.put(&name, value, None)
    }
}

/// The ends of a list.
impl Editor<'_, '_> {
    /// Returns the length of a list, and its element at one end.
    #[inline]
    fn outermost(&mut self, end: End) -> TxResult<(usize, Option<Element<'_>>)> {
        let len = self.count()?;
        let Some(last) = len.checked_sub(1) else { return Ok((0, None)) };
        Ok((len, self.nth(if end == End::Left { 0 } else { last })?))
    }

    /// Pushes elements onto a list. Returns its new length.
    pub(crate) fn push(
        &mut self,
        end: End,
        elements: impl Iterator<Item: AsRef<[u8]>>,
    ) -> TxResult<usize> {
        let (mut len, outermost) = self.outermost(end)?;
        let mut last = outermost.map(|element| Bytes::copied(element.name()));
        for element in elements {
            last = Some(self.push_beyond(last.as_deref(), end, element.as_ref())?);
            len += 1;
        }
        Ok(len)
    }

    /// Pushes an element beyond `last`, the name of the element at that end. Returns its name.
    #[inline(always)]
    fn push_beyond(
        &mut self,
        last: Option<&[u8]>,
        end: End,
        value: &[u8],
    ) -> TxResult<Bytes<'static>> {
        let used = last.and_then(ListPosition::parse).map_or(0, |position| position.number);
        let unique = self.transaction.unique_above(used.unsigned_abs());
        let name =
            ListPosition::pushed(last, self.transaction.start.writer, unique, end == End::Right);
        debug_assert!(last.is_none_or(|last| (*name > *last) == (end == End::Right)));
        self.put(&name, value, None).map(|()| name)
    }
}
