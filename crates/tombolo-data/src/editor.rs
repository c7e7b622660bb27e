//! Changes the members of one collection. The files of the types build on this.
//!
//! One change of a member can take several records. For example, `HSET h f 1` after
//! `HINCRBY h f 5` writes the field and resets its counter shard. If `h` had expired, it first
//! writes a new TTL record. [`Editor`] knows these rules, so that each type only names the member.
//!
//! The editor works on an open key, and so sees each edit at once. That is the table's own key in a
//! direct transaction, and a clone in a staged one.

use crate::changes::Kind;
use crate::encoding::{Bytes, CollectionType, Lifetime, PartKey, Sum, Total, as_integer};
use crate::error::TransactionError;
use crate::members::Members;
use crate::meter::{LOOKUP, Meter, VISIT};
use crate::records::{Collection, Found, Member, ORDERED, Part};
use crate::transaction::{Start, Transaction, unique_above};
use tombolo_core::{Incarnation, Millis};

type Done<T = ()> = Result<T, TransactionError>;

/// Number of members up to which Redis keeps a set of texts in order.
const ORDERED_TEXTS: usize = 128;

/// A collection that is being written.
pub(crate) struct Editor<'t, 'a> {
    pub(crate) transaction: &'t mut Transaction<'a>,
    pub(crate) key: &'t [u8],
    of: CollectionType,
    last_read: Facts,
    /// The highest position of a member, once it was needed.
    last_position: Option<u64>,
    state: State,
}

/// What a read has found out about a collection.
#[derive(Default)]
struct Facts {
    /// Number of members, with those fields that have expired.
    ranks: usize,
    /// The lifetime of an earlier collection under a key without members. The first write of a
    /// member takes it.
    earlier_lifetime: Option<Lifetime>,
    /// False if there are no sums that a write would have to remove.
    may_have_sums: bool,
}

impl Facts {
    /// Checks that a key is missing or holds a collection of the type `of`.
    #[inline]
    fn of(of: CollectionType, has_string: bool, found: Option<&dyn Collection>) -> Done<Facts> {
        let shown = found.and_then(Collection::of);
        if has_string || shown.is_some_and(|shown| shown != of) {
            return Err(TransactionError::WrongType);
        }
        let Some(found) = found else { return Ok(Facts::default()) };
        Ok(Facts {
            ranks: found.count(),
            earlier_lifetime: shown.is_none().then(|| found.lifetime()).flatten(),
            may_have_sums: found.may_have_sums(),
        })
    }
}

/// Charges `meter` for the visit of a member, and returns the member.
#[inline(always)]
pub(crate) fn charge_visit<'m>(
    member: Option<Member<'m>>,
    meter: Option<&Meter>,
) -> Done<Option<Member<'m>>> {
    let bytes = member.as_ref().map_or(0, |member| member.name().len() + member.value().len());
    let goes_on = meter.is_none_or(|meter| meter.take(VISIT, bytes));
    if goes_on { Ok(member) } else { Err(TransactionError::Halted) }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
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
    ) -> Done<Editor<'t, 'a>> {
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
            last_read: Facts::default(),
            last_position: None,
            state: State::Read,
        };
        editor.read()?;
        Ok(editor)
    }

    /// Opens the key, and reads its facts.
    fn read(&mut self) -> Done {
        let Editor { key, of, .. } = *self;
        self.transaction.charge_lookup(key)?;
        if !self.transaction.is_direct() {
            // The facts must be those of the clone, and not of an earlier state of the table.
            self.transaction.open_collection(key);
        }
        self.last_read = self.transaction.read_key(key, |string, found, _| {
            Facts::of(of, string.is_some(), found.as_ref().map(Found::get))
        })?;
        self.state = State::Read;
        Ok(())
    }

    /// Reads the collection again if it is at least in this state.
    #[inline]
    fn read_if(&mut self, state: State) -> Done {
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
    pub(crate) fn current(&mut self) -> Done<(Option<&dyn Collection>, Option<&Meter>)> {
        self.read_if(State::Written)?;
        Ok(self.found())
    }

    /// Returns a snapshot of the members, with all writes so far. Drop it before the next write if
    /// you can, because that write has to copy the pages that a snapshot shares.
    pub(crate) fn members(&mut self) -> Done<Members> {
        self.read_if(State::Written)?;
        let found = self.found().0.map(Collection::snapshot);
        let transaction = &*self.transaction;
        let mut members = Members::new(self.of, found, transaction.start.now, transaction.offset());
        members.meter.clone_from(&transaction.meter);
        Ok(members)
    }

    /// Returns true if the last read has found members.
    pub(crate) fn had_members(&self) -> bool {
        self.last_read.ranks > 0
    }

    fn part<'n>(&self, name: &'n [u8]) -> PartKey<'n>
    where
        't: 'n,
    {
        PartKey::member(self.of, self.key, name)
    }

    /// The member with this name, with all writes so far.
    pub(crate) fn get<'e>(&'e mut self, name: &'e [u8]) -> Done<Option<Member<'e>>> {
        let offset = self.transaction.offset();
        let now = self.transaction.start.now;
        let member = self.find(name)?.filter(|member| member.is_visible(now));
        Ok(member.map(|member| member.with_offset(offset)))
    }

    /// Returns the position of the member with this name, if [`Editor::get`] would return it.
    #[inline]
    fn position_of(&mut self, name: &[u8]) -> Done<Option<u64>> {
        let now = self.transaction.start.now;
        let member = self.find(name)?;
        Ok(member.as_ref().filter(|member| member.is_visible(now)).map(|member| member.position))
    }

    /// Does [`Editor::get`], but also returns a member that has expired.
    // Inlined, because a member is large, and most callers need only one of its fields.
    #[inline(always)]
    fn find<'e>(&'e mut self, name: &'e [u8]) -> Done<Option<Member<'e>>> {
        self.read_if(State::Stale)?;
        self.transaction.charge(LOOKUP, self.key.len() + name.len())?;
        let (found, meter) = self.found();
        charge_visit(found.and_then(|found| found.get(name)), meter)
    }

    /// Returns the member with this rank, and charges for the visit.
    #[inline(always)]
    pub(crate) fn nth(&mut self, rank: usize) -> Done<Option<Member<'_>>> {
        let (found, meter) = self.found();
        charge_visit(found.and_then(|found| found.nth(rank)), meter)
    }

    /// Returns the number of members with all writes so far, including fields that have expired.
    #[inline]
    pub(crate) fn count(&mut self) -> Done<usize> {
        self.read_if(State::Written)?;
        Ok(self.last_read.ranks)
    }

    /// Returns the position for a new member.
    fn next_position(&mut self, name: &[u8]) -> u64 {
        let of = self.of;
        let ordered = if of == CollectionType::Set { ORDERED_TEXTS } else { ORDERED };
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
    ) -> Done<bool> {
        let known = self.position_of(name)?;
        let position = known.unwrap_or_else(|| self.next_position(name));
        self.put(name, &self.of.stored(position, value), expires)?;
        Ok(known.is_none())
    }

    /// Does [`Editor::insert`] without looking the member up. So a member that exists already gets
    /// the position of a new one.
    pub(crate) fn append(&mut self, name: &[u8], value: &[u8], expires: Option<Millis>) -> Done {
        let position = self.next_position(name);
        self.put(name, &self.of.stored(position, value), expires)?;
        self.last_read.ranks += 1;
        Ok(())
    }

    /// Writes the record of a member in place of the one with that name.
    ///
    /// A member that has this value already is written too. Otherwise a concurrent removal on
    /// another node would remove it.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8], expires: Option<Millis>) -> Done {
        self.read_if(State::Stale)?;
        self.begin()?;
        self.remove_remnants(name)?;
        self.reset_sums(name)?;
        self.state = State::Written;
        self.transaction.put_part(self.part(name), value, expires)
    }

    /// Removes a member. Returns true if it was there.
    pub(crate) fn remove(&mut self, name: &[u8]) -> Done<bool> {
        let was_there = self.position_of(name)?.is_some();
        if was_there {
            self.remove_known(name)?;
        }
        Ok(was_there)
    }

    /// Removes a member that the last read has shown.
    pub(crate) fn remove_known(&mut self, name: &[u8]) -> Done {
        self.reset_sums(name)?;
        self.state = self.state.max(State::Written);
        self.transaction.delete_part(self.part(name))
    }

    /// Adds to the number that a member holds. The increment is stored, not the result, so that the
    /// increments of two islands add up. `check` gets the member from before, and may refuse the
    /// increment. `show` gets the new total of the increments, and the value that was set. Returns
    /// the results of both.
    pub(crate) fn add<R, S>(
        &mut self,
        name: &[u8],
        by: Total,
        check: impl FnOnce(Option<&Member<'_>>) -> Done<R>,
        show: impl FnOnce(Total, Option<&[u8]>) -> S,
    ) -> Done<(R, S)> {
        self.read_if(State::Written)?;
        self.transaction.charge(LOOKUP, name.len())?;
        let of = self.of;
        let Start { now, writer, members, mut unique, .. } = self.transaction.start;
        let (found, meter) = self.found();
        let member = found.and_then(|found| found.get(name)).filter(|it| it.is_visible(now));
        let member = charge_visit(member, meter)?;
        let checked = check(member.as_ref())?;
        let (known, expires) = member.as_ref().map(|it| (it.position, it.expires)).unzip();
        let mut increment = Increment::new(by);
        let found = found.filter(|_| known.is_some());
        let base = increment.add_to(found, name, (writer, members), &mut unique);
        let set = member.filter(|_| increment.before.is_none()).map(Member::into_value);
        let shown = show(increment.after, base.or(set).as_deref());
        self.transaction.start.unique = unique;
        let position = known.unwrap_or_else(|| self.next_position(name));
        self.begin()?;
        self.state = State::Stale;
        match known {
            // A field that is shown has no remnants, and one that is missing no lapsed records.
            Some(_) if of == CollectionType::Hash => self.keep_lapsed(name, expires.flatten())?,
            Some(_) => {}
            None => self.remove_remnants(name)?,
        }
        let sums = PartKey::increments(of, self.key, name);
        self.transaction.put_increment(sums, position, &increment, expires.flatten())?;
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
    pub(crate) fn expire(&mut self, name: &[u8], expires: Option<Millis>) -> Done {
        self.read_if(State::Written)?;
        // The record of a member without a base value may be left from an earlier collection.
        let Some(has_base) = self.found().0.map(|found| found.base(name).is_some()) else {
            return Ok(());
        };
        let sums = self.sums(name);
        self.state = State::Stale;
        self.keep_lapsed(name, expires)?;
        sums.iter().try_for_each(|sum| self.transaction.renew_part(sum.key(), expires))?;
        if has_base { self.transaction.renew_part(self.part(name), expires) } else { Ok(()) }
    }

    /// Begins a new collection if the key has no members, so that those which are added do not
    /// expire with an earlier collection.
    #[inline]
    fn begin(&mut self) -> Done {
        // Write a new lifetime even if the old one has ended: another island may have renewed it.
        match self.last_read.earlier_lifetime.take() {
            Some(earlier) => self.transaction.put_lifetime(self.key, Some(earlier), None),
            None => Ok(()),
        }
    }

    /// Removes what is left of a field that has expired, so that the field begins anew.
    #[inline]
    fn remove_remnants(&mut self, name: &[u8]) -> Done {
        if !self.last_read.may_have_sums || self.of != CollectionType::Hash {
            return Ok(());
        }
        let key = self.key;
        let now = self.transaction.start.now;
        let found = self.transaction.open_collection(key).0;
        let remnants = found.map(|found| detached(key, &found.remnants(name, now)));
        self.remove_all(&remnants.unwrap_or_default())
    }

    /// Takes away the increments of a member that this node has seen.
    #[inline]
    fn reset_sums(&mut self, name: &[u8]) -> Done {
        if !self.last_read.may_have_sums {
            return Ok(());
        }
        let sums = self.sums(name);
        self.remove_all(&sums)
    }

    fn remove_all(&mut self, parts: &[Part<'_>]) -> Done {
        parts.iter().try_for_each(|part| self.transaction.remove_part(part.key(), part.entry()))
    }

    /// Returns copies of the sums of a member.
    fn sums(&mut self, name: &[u8]) -> Vec<Part<'t>> {
        let key = self.key;
        let mut sums = Vec::new();
        if let (Some(found), _) = self.found() {
            found.sums(name, &mut |sum| sums.push(sum.detached(key)));
        }
        sums
    }

    /// Gives the expiry of a field that is shown to its [lapsed](Collection::lapsed) records, so
    /// that the field keeps the value on which a write builds.
    fn keep_lapsed(&mut self, name: &[u8], expires: Option<Millis>) -> Done {
        let key = self.key;
        let Start { now, is_proposal, .. } = self.transaction.start;
        let lapsed = self.found().0.map(|found| detached(key, &found.lapsed(name, now)));
        for part in lapsed.unwrap_or_default() {
            let entry = part.entry();
            let owner = entry.owner();
            // A proposed renewal carries no value, and the leader shows none for this record.
            let kind = match is_proposal {
                true => Kind::Put(Some(owner)),
                false => Kind::Renew(owner, entry.original()),
            };
            let value = entry.value.unwrap_or_default();
            self.transaction.write(&part.key().to_bytes(), kind, value, expires)?;
        }
        Ok(())
    }
}

/// Returns copies of records of the collection `key`, which stay as they are while it is edited.
#[inline]
fn detached<'k>(key: &'k [u8], parts: &[Part<'_>]) -> Vec<Part<'k>> {
    parts.iter().map(|part| part.detached(key)).collect()
}

impl Transaction<'_> {
    /// Writes an increment. The names of the sums' records begin with that of `number`, whose
    /// member has this `position`.
    #[inline]
    pub(crate) fn put_increment(
        &mut self,
        number: PartKey<'_>,
        position: u64,
        increment: &Increment,
        expires: Option<Millis>,
    ) -> Done {
        if let Some((name, sum)) = &increment.own {
            return self.put_part(PartKey { name, ..number }, sum, expires);
        }
        let Start { writer, members, .. } = self.start;
        let version = self.unique_above(0);
        let name = Sum::name(number.name, position, writer, version);
        let sum = Sum::default().increased(increment.by, version, members);
        self.put_part(PartKey { name: &name, ..number }, &sum.to_bytes(), expires)
    }
}

/// An increment that is not written yet.
pub(crate) struct Increment {
    by: Total,
    /// The total of all sums without the increment. `None` if there are none.
    pub(crate) before: Option<Total>,
    /// The total with it.
    pub(crate) after: Total,
    /// The name and the new value of this writer's sum, if it has one.
    own: Option<(Bytes<'static>, Bytes<'static>)>,
}

impl Increment {
    /// Returns an increment by `by`. Call [`Increment::add_to`] next.
    #[inline]
    pub(crate) fn new(by: Total) -> Increment {
        Increment { by, before: None, after: Total::default(), own: None }
    }

    /// Works out what the increment makes of the member `name` in `found`, or of a counter. It is
    /// added to the sum of `writer`, in a cluster of `members` nodes. `unique` is the last number
    /// that the writer has used. Returns what [`Collection::sums`] does.
    #[inline]
    pub(crate) fn add_to<'c>(
        &mut self,
        found: Option<&'c dyn Collection>,
        name: &[u8],
        (writer, members): (Incarnation, u16),
        unique: &mut u64,
    ) -> Option<Bytes<'c>> {
        let base = found.and_then(|found| {
            found.sums(name, &mut |stored| {
                let name = stored.key().name;
                let value = stored.entry().value.unwrap_or_default();
                if self.add_first_integer(name, value, (writer, members), unique).is_none() {
                    let sum = Sum::parse(value).unwrap_or_default();
                    self.add_sum(name, sum, (writer, members), unique);
                }
            })
        });
        if self.own.is_none() {
            self.after = self.after + self.by;
        }
        base
    }

    /// Does [`Increment::add_sum`] in the usual case: the first sum is that of `writer`, and both
    /// it and the increment are integers. Returns `None` in any other case.
    #[inline(always)]
    fn add_first_integer(
        &mut self,
        name: &[u8],
        value: &[u8],
        (writer, members): (Incarnation, u16),
        unique: &mut u64,
    ) -> Option<()> {
        (self.before.is_none() && Sum::writer(name) == writer).then_some(())?;
        let (version, before) = Sum::integer_in(value)?;
        let after = before.checked_add(self.by.as_integer()?)?;
        self.before = Some(before.into());
        self.after = after.into();
        let sum = Sum::of_integer(after, unique_above(unique, version), members);
        self.own = Some((Bytes::copied(name), sum));
        Some(())
    }

    /// Does [`Increment::add_to`] for the sum with this name.
    #[inline(never)]
    fn add_sum(
        &mut self,
        name: &[u8],
        mut sum: Sum,
        (writer, members): (Incarnation, u16),
        unique: &mut u64,
    ) {
        debug_assert!(sum.total().is_some(), "a sum that was reset is never extended");
        self.before = Some(self.before.unwrap_or_default() + sum.total().unwrap_or_default());
        if self.own.is_none() && Sum::writer(name) == writer {
            sum = sum.increased(self.by, unique_above(unique, sum.version()), members);
            self.own = Some((Bytes::copied(name), sum.to_bytes()));
        }
        self.after = self.after + sum.total().unwrap_or_default();
    }
}
