//! Changes the members of one collection. The files of the types build on this.
//!
//! One change of a member can take several records. For example, `HSET h f 1` after
//! `HINCRBY h f 5` writes the field and resets its counter shard. If `h` had expired, it first
//! writes a new TTL record. [`Editor`] knows these rules, so that each type only names the member.
//!
//! The editor works on an open key, and so sees each edit at once. That is the table's own key in a
//! direct transaction, and a clone in a staged one.

use super::Members;
use super::counter::Increment;
use crate::encoding::{CollectionType, CounterTotal, PartKey, TtlRecord, as_integer};
use crate::error::{TransactionError, TxResult};
use crate::meter::{LOOKUP, Meter, VISIT};
use crate::records::{Collection, CollectionRecord, CollectionRef, MAX_ORDERED_ELEMENTS, Member};
use crate::transaction::change_list::ChangeKind;
use crate::transaction::{Transaction, TransactionContext};
use tombolo_core::Millis;

/// Number of members up to which Redis keeps a set of texts in order.
const MAX_ORDERED_TEXTS: usize = 128;

/// A collection that is being written.
pub(crate) struct Editor<'t, 'a> {
    pub(crate) transaction: &'t mut Transaction<'a>,
    pub(crate) key: &'t [u8],
    of: CollectionType,
    last_read: CollectionFacts,
    /// The highest position of a member, once it was needed.
    last_position: Option<u64>,
    state: EditorState,
}

/// What a read has found out about a collection.
#[derive(Default)]
struct CollectionFacts {
    /// Number of members, with those fields that have expired.
    ranks: usize,
    /// The lifetime of an earlier collection under a key without members. The first write of a
    /// member takes it.
    earlier_ttl_record: Option<TtlRecord>,
    /// False if there are no sums that a write would have to remove.
    may_have_shards: bool,
}

impl CollectionFacts {
    /// Checks that a key is missing or holds a collection of the type `of`.
    #[inline]
    fn of(
        of: CollectionType,
        has_string: bool,
        found: Option<&dyn Collection>,
    ) -> TxResult<CollectionFacts> {
        let shown = found.and_then(Collection::of);
        if has_string || shown.is_some_and(|shown| shown != of) {
            return Err(TransactionError::WrongType);
        }
        let Some(found) = found else { return Ok(CollectionFacts::default()) };
        Ok(CollectionFacts {
            ranks: found.count(),
            earlier_ttl_record: shown.is_none().then(|| found.ttl_record()).flatten(),
            may_have_shards: found.may_have_shards(),
        })
    }
}

/// Charges `meter` for the visit of a member, and returns the member.
#[inline(always)]
pub(crate) fn charge_visit<'m>(
    element: Option<Member<'m>>,
    meter: Option<&Meter>,
) -> TxResult<Option<Member<'m>>> {
    let bytes = element.as_ref().map_or(0, |element| element.name().len() + element.value().len());
    let goes_on = meter.is_none_or(|meter| meter.take(VISIT, bytes));
    if goes_on { Ok(element) } else { Err(TransactionError::Halted) }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EditorState {
    /// Nothing was written since the last read.
    Read,
    /// Whole members were put or removed. The last write of each tells its state.
    Written,
    /// Sums were written. Only another read tells the state of their members.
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
            last_read: CollectionFacts::default(),
            last_position: None,
            state: EditorState::Read,
        };
        editor.read()?;
        Ok(editor)
    }

    /// Opens the key, and reads its facts.
    fn read(&mut self) -> TxResult {
        let Editor { key, of, .. } = *self;
        self.transaction.charge_lookup(key)?;
        if !self.transaction.is_direct() {
            // The facts must be those of the clone, and not of an earlier state of the table.
            self.transaction.open_collection(key);
        }
        self.last_read = self.transaction.read_key(key, |string, found, _| {
            CollectionFacts::of(of, string.is_some(), found.as_ref().map(CollectionRef::get))
        })?;
        self.state = EditorState::Read;
        Ok(())
    }

    /// Reads the collection again if it is at least in this state.
    #[inline]
    fn read_if(&mut self, state: EditorState) -> TxResult {
        if self.state >= state { self.read() } else { Ok(()) }
    }

    /// Returns the collection, unless it has no members of the editor's type, and the meter.
    #[inline]
    fn found(&mut self) -> (Option<&dyn Collection>, Option<&Meter>) {
        let of = self.of;
        let (found, meter) = self.transaction.open_collection(self.key);
        (found.filter(|found| found.of() == Some(of)), meter)
    }

    /// Returns the collection with all writes so far, unless it has no members, and the meter.
    #[inline]
    pub(crate) fn current(&mut self) -> TxResult<(Option<&dyn Collection>, Option<&Meter>)> {
        self.read_if(EditorState::Written)?;
        Ok(self.found())
    }

    /// Returns a snapshot of the members, with all writes so far. Drop it before the next write if
    /// you can, because that write has to copy the pages that a snapshot shares.
    pub(crate) fn members(&mut self) -> TxResult<Members> {
        self.read_if(EditorState::Written)?;
        let found = self.found().0.map(Collection::snapshot);
        let transaction = &*self.transaction;
        let mut members = Members::new(self.of, found, transaction.start.now, transaction.offset());
        members.meter.clone_from(&transaction.meter);
        Ok(members)
    }

    /// Returns true if the last read has found members.
    pub(crate) fn had_elements(&self) -> bool {
        self.last_read.ranks > 0
    }

    fn part<'n>(&self, name: &'n [u8]) -> PartKey<'n>
    where
        't: 'n,
    {
        PartKey::element(self.of, self.key, name)
    }

    /// The member with this name, with all writes so far.
    pub(crate) fn get<'e>(&'e mut self, name: &'e [u8]) -> TxResult<Option<Member<'e>>> {
        let offset = self.transaction.offset();
        let now = self.transaction.start.now;
        let element = self.find(name)?.filter(|element| element.is_visible(now));
        Ok(element.map(|element| element.with_offset(offset)))
    }

    /// Returns the position of the member with this name, if [`Editor::get`] would return it.
    #[inline]
    fn position_of(&mut self, name: &[u8]) -> TxResult<Option<u64>> {
        let now = self.transaction.start.now;
        let element = self.find(name)?;
        Ok(element
            .as_ref()
            .filter(|element| element.is_visible(now))
            .map(|element| element.position))
    }

    /// Does [`Editor::get`], but also returns a member that has expired.
    // Inlined, because a member is large, and most callers need only one of its fields.
    #[inline(always)]
    fn find<'e>(&'e mut self, name: &'e [u8]) -> TxResult<Option<Member<'e>>> {
        self.read_if(EditorState::Stale)?;
        self.transaction.charge(LOOKUP, self.key.len() + name.len())?;
        let (found, meter) = self.found();
        charge_visit(found.and_then(|found| found.get(name)), meter)
    }

    /// Returns the member with this rank, and charges for the visit.
    #[inline(always)]
    pub(crate) fn nth(&mut self, rank: usize) -> TxResult<Option<Member<'_>>> {
        let (found, meter) = self.found();
        charge_visit(found.and_then(|found| found.nth(rank)), meter)
    }

    /// Returns the number of members with all writes so far, including fields that have expired.
    #[inline]
    pub(crate) fn count(&mut self) -> TxResult<usize> {
        self.read_if(EditorState::Written)?;
        Ok(self.last_read.ranks)
    }

    /// Returns the position for a new member.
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
        // Until a set has a text, its integers share the position 0, and so are listed ascending.
        if of == CollectionType::Hash || last > 0 || as_integer(name).is_none() {
            last = last.saturating_add(1);
        }
        *self.last_position.insert(last)
    }

    /// Writes a member of a hash or a set, which keeps its position. Returns true if it is new.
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

    /// Does [`Editor::insert`] without looking the member up. So a member that exists already gets
    /// the position of a new one.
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

    /// Writes the record of a member in place of the one with that name.
    ///
    /// A member that has this value already is written too. Otherwise a concurrent removal on
    /// another node would remove it.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8], expires: Option<Millis>) -> TxResult {
        self.read_if(EditorState::Stale)?;
        self.replace_old_ttl()?;
        self.remove_remnants(name)?;
        self.reset_shards(name)?;
        self.state = EditorState::Written;
        self.transaction.put_part(self.part(name), value, expires)
    }

    /// Removes a member. Returns true if it was there.
    pub(crate) fn remove(&mut self, name: &[u8]) -> TxResult<bool> {
        let was_there = self.position_of(name)?.is_some();
        if was_there {
            self.remove_known(name)?;
        }
        Ok(was_there)
    }

    /// Removes a member that the last read has shown.
    pub(crate) fn remove_known(&mut self, name: &[u8]) -> TxResult {
        self.reset_shards(name)?;
        self.state = self.state.max(EditorState::Written);
        self.transaction.delete_part(self.part(name))
    }

    /// Adds to the number that a member holds. The increment is stored, not the result, so that the
    /// increments of two islands add up. `check` gets the member from before, and may refuse the
    /// increment. `show` gets the new total of the increments, and the value that was set. Returns
    /// the results of both.
    pub(crate) fn add<R, S>(
        &mut self,
        name: &[u8],
        by: CounterTotal,
        check: impl FnOnce(Option<&Member<'_>>) -> TxResult<R>,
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
        let set = element.filter(|_| increment.before.is_none()).map(Member::into_value);
        let shown = show(increment.after, base.or(set).as_deref());
        self.transaction.start.unique = unique;
        let position = known.unwrap_or_else(|| self.next_position(name));
        self.replace_old_ttl()?;
        self.state = EditorState::Stale;
        match known {
            // A field that is shown has no remnants, and one that is missing no lapsed records.
            Some(_) if of == CollectionType::Hash => self.keep_lapsed(name, expires.flatten())?,
            Some(_) => {}
            None => self.remove_remnants(name)?,
        }
        let shards = PartKey::increments(of, self.key, name);
        self.transaction.put_increment(shards, position, &increment, expires.flatten())?;
        Ok((checked, shown))
    }

    /// Returns true if the member was stored by the process that commits this transaction.
    pub(crate) fn is_written_here(&mut self, name: &[u8]) -> bool {
        let committer = self.transaction.start.committer();
        let record = self.part(name).to_bytes();
        self.transaction.record(&record, |entry| entry.is_some_and(|it| it.dot.origin == committer))
    }

    /// Sets or clears the expiry of a member. Its increments stay increments, so that those of
    /// another island are still added.
    pub(crate) fn expire(&mut self, name: &[u8], expires: Option<Millis>) -> TxResult {
        self.read_if(EditorState::Written)?;
        // The record of a member without a base value may be left from an earlier collection.
        let Some(has_base) = self.found().0.map(|found| found.base(name).is_some()) else {
            return Ok(());
        };
        let shards = self.shards(name);
        self.state = EditorState::Stale;
        self.keep_lapsed(name, expires)?;
        shards
            .iter()
            .try_for_each(|shard| self.transaction.update_part_ttl(shard.key(), expires))?;
        if has_base { self.transaction.update_part_ttl(self.part(name), expires) } else { Ok(()) }
    }

    /// Begins a new collection if the key has no members, so that those which are added do not
    /// expire with an earlier collection.
    #[inline]
    fn replace_old_ttl(&mut self) -> TxResult {
        // Write a new lifetime even if the old one has ended: another island may have renewed it.
        match self.last_read.earlier_ttl_record.take() {
            Some(earlier) => self.transaction.put_ttl_record(self.key, Some(earlier), None),
            None => Ok(()),
        }
    }

    /// Removes what is left of a field that has expired, so that the field begins anew.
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

    /// Takes away the increments of a member that this node has seen.
    #[inline]
    fn reset_shards(&mut self, name: &[u8]) -> TxResult {
        if !self.last_read.may_have_shards {
            return Ok(());
        }
        let shards = self.shards(name);
        self.remove_all(&shards)
    }

    fn remove_all(&mut self, parts: &[CollectionRecord<'_>]) -> TxResult {
        parts.iter().try_for_each(|part| self.transaction.remove_part(part.key(), part.entry()))
    }

    /// Returns copies of the sums of a member.
    fn shards(&mut self, name: &[u8]) -> Vec<CollectionRecord<'t>> {
        let key = self.key;
        let mut shards = Vec::new();
        if let (Some(found), _) = self.found() {
            found.shards(name, &mut |shard| shards.push(shard.detached(key)));
        }
        shards
    }

    /// Gives the expiry of a field that is shown to its [lapsed](Collection::lapsed) records, so
    /// that the field keeps the value on which a write builds.
    fn keep_lapsed(&mut self, name: &[u8], expires: Option<Millis>) -> TxResult {
        let key = self.key;
        let TransactionContext { now, is_proposal, .. } = self.transaction.start;
        let lapsed = self.found().0.map(|found| detach_all(key, &found.lapsed(name, now)));
        for part in lapsed.unwrap_or_default() {
            let entry = part.entry();
            let owner = entry.owner();
            // A proposed renewal carries no value, and the leader shows none for this record.
            let kind = match is_proposal {
                true => ChangeKind::Put(Some(owner)),
                false => ChangeKind::UpdateTtl(owner, entry.original()),
            };
            let value = entry.value.unwrap_or_default();
            self.transaction.write(&part.key().to_bytes(), kind, value, expires)?;
        }
        Ok(())
    }
}

/// Returns copies of records of the collection `key`, which stay as they are while it is edited.
#[inline]
fn detach_all<'k>(key: &'k [u8], parts: &[CollectionRecord<'_>]) -> Vec<CollectionRecord<'k>> {
    parts.iter().map(|part| part.detached(key)).collect()
}
