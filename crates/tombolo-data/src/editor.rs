//! Writes to the members of one collection. The files of the types build on them.

use crate::encoding::{Bytes, CollectionType, PartKey, Sum, Total, as_integer};
use crate::error::TransactionError;
use crate::members::Members;
use crate::meter::LOOKUP;
use crate::records::ORDERED;
use crate::records::{Collection, Member, Part};
use crate::transaction::{Start, Transaction};
use crate::value::{members_of, show};
use crate::writes::Kind;
use std::sync::Arc;
use tombolo_core::{EntryRef, Millis};

type Done<T = ()> = Result<T, TransactionError>;

/// Number of members up to which Redis keeps a set of texts in order.
const ORDERED_TEXTS: usize = 128;

/// A collection that is being written.
///
/// Reading a collection again after a write means copying it. So the editor keeps the members that
/// it found, and looks up single members among the transaction's writes.
pub(crate) struct Editor<'t, 'a> {
    pub(crate) transaction: &'t mut Transaction<'a>,
    pub(crate) key: &'t [u8],
    /// The members at the last read.
    pub(crate) before: Members,
    /// The records of an earlier collection under the key, if the last read found no members.
    earlier: Option<Arc<dyn Collection>>,
    /// False if that read found no sums that a write would have to remove.
    may_have_sums: bool,
    /// True once a member was written since that read.
    has_begun: bool,
    /// The highest position of a member, once it was needed.
    last_position: Option<u64>,
    state: State,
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
        let before = Members::new(of, None, transaction.start.now, transaction.offset());
        let state = State::Read;
        let mut editor = Editor {
            transaction,
            key,
            before,
            earlier: None,
            may_have_sums: false,
            has_begun: false,
            last_position: None,
            state,
        };
        editor.read(Some(of))?;
        Ok(editor)
    }

    fn read(&mut self, lagging: Option<CollectionType>) -> Done {
        let of = self.before.of();
        let now = self.transaction.start.now;
        let offset = self.transaction.offset();
        // Release the members first, so that the transaction's copy can change in place.
        self.before.found = None;
        self.earlier = None;
        self.has_begun = false;
        self.transaction.charge(LOOKUP, self.key.len())?;
        let found = self.transaction.collection_lagging(self.key, lagging);
        self.transaction.earn_for(self.key, found.as_deref());
        self.earlier = found.as_ref().filter(|found| found.of().is_none()).cloned();
        self.may_have_sums = found.as_ref().is_some_and(|found| found.may_have_sums());
        let members = |string: Option<EntryRef<'_>>| {
            show(string, found, now, offset, |value| members_of(value, of, now, offset))
        };
        self.before = self.transaction.record(self.key, members)?;
        self.before.meter.clone_from(&self.transaction.meter);
        let lags = self.transaction.writes.as_ref().is_some_and(|writes| writes.lags(self.key));
        self.state = if lags { State::Written } else { State::Read };
        Ok(())
    }

    /// Reads the collection again if it is at least in this state.
    #[inline]
    fn read_if(&mut self, state: State) -> Done {
        if self.state >= state { self.read(None) } else { Ok(()) }
    }

    /// The members with all writes so far.
    pub(crate) fn members(&mut self) -> Done<&Members> {
        self.read_if(State::Written)?;
        Ok(&self.before)
    }

    fn part<'n>(&self, name: &'n [u8]) -> PartKey<'n>
    where
        't: 'n,
    {
        PartKey::member(self.before.of(), self.key, name)
    }

    /// The member with this name, with all writes so far.
    pub(crate) fn get<'e>(&'e mut self, name: &'e [u8]) -> Done<Option<Member<'e>>> {
        self.read_if(State::Stale)?;
        self.transaction.charge(0, self.key.len() + name.len())?;
        let part = self.part(name);
        let offset = self.transaction.offset();
        if let (State::Written, Some(writes)) = (self.state, &mut self.transaction.writes) {
            part.encode(&mut writes.scratch);
            if let Some(written) = writes.pending(&writes.scratch) {
                let member = written.map(|EntryRef { value, expires, .. }| {
                    let value = value.unwrap_or_default().into();
                    Member::new(self.before.of(), name.into(), value, expires).with_offset(offset)
                });
                return Ok(member.filter(|member| self.before.shows(member)));
            }
        }
        Ok(self.before.get(name))
    }

    /// Returns the position for a new member.
    fn next_position(&mut self, name: &[u8]) -> u64 {
        let of = self.before.of();
        let ordered = if of == CollectionType::Set { ORDERED_TEXTS } else { ORDERED };
        if !of.has_positions() || self.before.ranks() > ordered {
            return 0;
        }
        let stored = || self.before.found.as_ref().map_or(0, |found| found.last_position());
        let last = self.last_position.get_or_insert_with(stored);
        // Until a set has a text, its integers share the position 0, and so are listed ascending.
        if of == CollectionType::Hash || *last > 0 || as_integer(name).is_none() {
            *last = last.saturating_add(1);
        }
        *last
    }

    /// Writes a member of a hash or a set, which keeps its position. Returns true if it is new.
    pub(crate) fn insert(
        &mut self,
        name: &[u8],
        value: &[u8],
        expires: Option<Millis>,
    ) -> Done<bool> {
        let known = self.get(name)?.map(|member| member.position);
        let position = known.unwrap_or_else(|| self.next_position(name));
        self.put(name, &self.before.of().stored(position, value), expires)?;
        Ok(known.is_none())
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
        let was_there = self.get(name)?.is_some();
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
    /// increment. Returns its result, and the new value.
    pub(crate) fn add<R>(
        &mut self,
        name: &[u8],
        by: Total,
        check: impl FnOnce(Option<&Member<'_>>) -> Done<R>,
    ) -> Done<(R, Bytes<'static>)> {
        self.read_if(State::Written)?;
        let of = self.before.of();
        let member = self.before.get(name);
        let checked = check(member.as_ref())?;
        let (known, expires) = member.as_ref().map(|it| (it.position, it.expires)).unzip();
        let found = self.before.found.as_deref().filter(|_| known.is_some());
        let (increment, base) = self.transaction.increment(found, name, by);
        let set = member.filter(|_| increment.before.is_none()).map(Member::into_value);
        let value = increment.after.added_to_member(of, base.or(set).as_deref());
        let position = known.unwrap_or_else(|| self.next_position(name));
        self.begin()?;
        self.remove_remnants(name)?;
        self.state = State::Stale;
        let found = self.before.found.as_deref().filter(|_| known.is_some());
        if let Some(found) = found.filter(|_| of == CollectionType::Hash) {
            self.transaction.keep_lapsed(found, name, expires.flatten())?;
        }
        let sums = PartKey::increments(of, self.key, name);
        self.transaction.put_increment(sums, position, &increment, expires.flatten())?;
        Ok((checked, value))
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
        let Some(found) = self.before.found.clone() else { return Ok(()) };
        self.state = State::Stale;
        let of = self.before.of();
        let Editor { key, ref mut transaction, .. } = *self;
        transaction.keep_lapsed(&*found, name, expires)?;
        each_sum(&*found, name, |sum| transaction.renew_part(sum.key(), expires))?;
        // The record of a member without a base value may be left from an earlier collection.
        if found.base(name).is_none() {
            return Ok(());
        }
        transaction.renew_part(PartKey::member(of, key, name), expires)
    }

    /// Begins a new collection if the key has no members, so that those which are added do not
    /// expire with an earlier collection.
    #[inline]
    fn begin(&mut self) -> Done {
        // Write a new lifetime even if the old one has ended: another island may have renewed it.
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        match self.earlier.as_deref().filter(|earlier| is_first && earlier.lifetime().is_some()) {
            Some(earlier) => self.transaction.put_lifetime(self.key, Some(earlier), None),
            None => Ok(()),
        }
    }

    /// Removes what is left of a field that has expired, so that the field begins anew.
    #[inline]
    fn remove_remnants(&mut self, name: &[u8]) -> Done {
        let stored = self.before.found.as_ref().or(self.earlier.as_ref());
        let may_have = self.may_have_sums && self.before.of() == CollectionType::Hash;
        let Some(found) = stored.filter(|_| may_have) else {
            return Ok(());
        };
        let mut remnants = found.remnants(name, self.transaction.start.now).into_iter();
        remnants.try_for_each(|it| self.transaction.remove_part(it.key(), it.entry()))
    }

    /// Takes away the increments of a member that this node has seen.
    #[inline]
    fn reset_sums(&mut self, name: &[u8]) -> Done {
        let Some(found) = self.before.found.as_ref().filter(|_| self.may_have_sums) else {
            return Ok(());
        };
        each_sum(&**found, name, |sum| self.transaction.remove_part(sum.key(), sum.entry()))
    }
}

/// Calls `see` with each sum of a member, until it fails.
fn each_sum(found: &dyn Collection, name: &[u8], mut see: impl FnMut(&Part<'_>) -> Done) -> Done {
    let mut done = Ok(());
    found.sums(name, &mut |sum| {
        if done.is_ok() {
            done = see(sum);
        }
    });
    done
}

impl Transaction<'_> {
    /// Gives the expiry of a field that is shown to its [lapsed](Collection::lapsed) records, so
    /// that the field keeps the value on which a write builds.
    fn keep_lapsed(
        &mut self,
        found: &dyn Collection,
        name: &[u8],
        expires: Option<Millis>,
    ) -> Done {
        for part in found.lapsed(name, self.start.now) {
            let entry = part.entry();
            let owner = entry.owner();
            // A proposed renewal carries no value, and the leader shows none for this record.
            let kind = match self.start.is_proposal {
                true => Kind::Put(Some(owner)),
                false => Kind::Renew(owner, entry.original()),
            };
            self.write(&part.key().to_bytes(), kind, entry.value.unwrap_or_default(), expires)?;
        }
        Ok(())
    }

    /// Works out what adding `by` to this writer's sum makes of the member `name`, or of a counter.
    /// Also returns what [`Collection::sums`] does.
    #[inline]
    pub(crate) fn increment<'c>(
        &mut self,
        found: Option<&'c dyn Collection>,
        name: &[u8],
        by: Total,
    ) -> (Increment, Option<Bytes<'c>>) {
        let Start { writer, members, .. } = self.start;
        let mut increment = Increment { by, before: None, after: Total::default(), own: None };
        let base = found.and_then(|found| {
            found.sums(name, &mut |stored| {
                let Increment { before, after, own, .. } = &mut increment;
                let name = stored.key().name;
                let mut sum = stored.entry().value.and_then(Sum::parse).unwrap_or_default();
                debug_assert!(sum.total().is_some(), "a sum that was reset is never extended");
                *before = Some(before.unwrap_or_default() + sum.total().unwrap_or_default());
                if own.is_none() && Sum::writer(name) == writer {
                    sum = sum.increased(by, self.unique_above(sum.version()), members);
                    *own = Some((Bytes::copied(name), sum.to_bytes()));
                }
                *after = *after + sum.total().unwrap_or_default();
            })
        });
        if increment.own.is_none() {
            increment.after = increment.after + by;
        }
        (increment, base)
    }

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
