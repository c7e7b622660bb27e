//! Changes the elements of one collection. The operations of each data type, such as those in
//! `hash.rs`, build on this module.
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

use super::Elements;
use super::counter::Increment;
use crate::encoding::{CollectionType, CounterTotal, Subkey, TtlRecord, as_integer};
use crate::error::{TransactionError, TxResult};
use crate::meter::{LOOKUP, Meter, VISIT};
use crate::records::{Collection, CollectionRecord, CollectionRef, Element, MAX_ORDERED_ELEMENTS};
use crate::transaction::change_list::ChangeKind;
use crate::transaction::{Transaction, TransactionContext};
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
