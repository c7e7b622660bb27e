//! The change list of a staged transaction, and the clones of the collections that it has changed.
//!
//! A staged transaction cannot edit the table (see `direct.rs`). It lists its changes instead, one
//! for each record, and its commit makes them. A string is read back from the list. A collection is
//! cloned when the transaction reads it again after a change, and the change is applied to the
//! clone.

mod copies;
#[cfg(test)]
mod tests;

use crate::encoding::{CollectionType, Lifetime, PartKey, Role};
use crate::records::{Collection, ORDERED};
use crate::slots::{Reusable, Slots};
use crate::subject::Subject;
use crate::written_keys::WrittenKeys;
use std::ops::Range;
use std::sync::Arc;
use tombolo_core::{Change, Dot, EntryRef, Incarnation, LeaseId, Mark, Millis, Original, Stamp};

/// Memory in bytes that a write takes beside its key and value.
pub(crate) const OVERHEAD: usize = 128;

/// The last write of a transaction to one record.
#[derive(Clone, Default)]
pub(crate) struct Write {
    pub(crate) kind: Kind,
    pub(crate) value: Vec<u8>,
    pub(crate) expires: Option<Millis>,
    /// For a delete in a bag: the owner whose copy it withdraws. `None` deletes all copies.
    pub(crate) only_of: Option<Incarnation>,
    /// True for the record of a stream that the transaction had deleted before this write.
    pub(crate) follows_delete: bool,
    /// True if the write is not applied to the transaction's copy of its collection yet.
    is_pending: bool,
    /// Number of the writes of the transaction before this one, replaced ones included.
    serial: u64,
    /// Number of the attempt that made this write.
    attempt: usize,
    /// For a removal: the value that an earlier attempt had put. It is written all the same, so
    /// that WATCH and notifications on every node see that the key came and went. For a write of
    /// one copy in a bag: the [copies](Writes::copies) before it.
    passing: Vec<Write>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Kind {
    /// With an expiry, the write reclaims a record of a collection that expired then.
    #[default]
    Delete,
    /// A new value, with its owner if that is not the process which asked for the write.
    Put(Option<Incarnation>),
    /// A new expiry for the value that the table has, with its owner and its original.
    Renew(Incarnation, Original),
}

impl Kind {
    /// Returns the change that a write of this kind makes. The `role` of a string is `None`.
    #[inline]
    pub(crate) fn change<'c>(
        self,
        role: Option<Role>,
        value: &'c [u8],
        expires: Option<Millis>,
    ) -> Change<'c> {
        match self {
            Kind::Delete => expires.map_or(Change::Delete, |deadline| Change::Reclaim { deadline }),
            Kind::Put(owner) => Change::Put { value, expires, owner },
            Kind::Renew(owner, original) => {
                // The newest sibling of a sum may be a reset, from after the deadline of its key.
                // The original of a lifetime is its birth.
                let is_given = role.is_some_and(|role| role.is_sum() || role == Role::Lifetime);
                let original = is_given.then_some(original);
                Change::Renew { value, expires, owner, original }
            }
        }
    }
}

/// Returns true if a write of `value` to `part` removes a member, or begins a collection in place
/// of one that has expired. The key may then have records that no reader sees. `None` is a delete.
#[inline]
pub(crate) fn may_leave_garbage(part: PartKey<'_>, value: Option<&[u8]>) -> bool {
    let Some(value) = value else { return true };
    match part.role {
        Role::Cleared => true,
        Role::Lifetime => Lifetime::parse(value).is_some_and(|it| it.floor > Millis(0)),
        Role::Member(_) | Role::Increments(_) => part.is_reset(value),
    }
}

impl Reusable for Write {
    fn reset(&mut self) {
        self.value.reset();
        *self = Write { value: std::mem::take(&mut self.value), ..Write::default() };
    }
}

impl Write {
    /// The change to make to `record`. A new value belongs to `owner`.
    #[inline]
    pub(crate) fn change(&self, record: &[u8], owner: Option<Incarnation>) -> Change<'_> {
        let role = PartKey::parse(record).map(|part| part.role);
        match (self.kind, self.only_of) {
            (Kind::Delete, Some(owner)) => Change::Withdraw { owner },
            (Kind::Put(None), _) => Kind::Put(owner).change(role, &self.value, self.expires),
            (kind, _) => kind.change(role, &self.value, self.expires),
        }
    }

    /// The entry that the record will show, if the transaction's first write has the stamp `first`.
    /// Its dot is not known yet.
    fn entry(&self, first: Stamp) -> Option<EntryRef<'_>> {
        let original = match self.kind {
            Kind::Delete => return None,
            Kind::Put(_) => None,
            Kind::Renew(_, original) => Some(original),
        };
        let dot = Dot { origin: Incarnation(0), seq: 0 };
        // A lifetime hides members by their stamps, which must stay within the transaction's
        // millisecond.
        let stamp = Stamp(first.0.saturating_add(self.serial).min(first.0 | 0xffff));
        let mark = Mark { original, ..Mark::default() };
        Some(EntryRef { dot, stamp, mark, expires: self.expires, value: Some(&self.value) })
    }

    #[inline]
    fn size(&self, record: &[u8]) -> usize {
        // Deletes are free, so that a full node can always be emptied.
        let own =
            if self.kind == Kind::Delete { 0 } else { OVERHEAD + record.len() + self.value.len() };
        own + self.passing.iter().map(|it| it.size(record)).sum::<usize>()
    }

    /// This write, after its passing value if that was put in the attempt `since` or later.
    #[inline]
    fn steps<'w>(
        &'w self,
        record: &'w [u8],
        since: usize,
    ) -> impl Iterator<Item = (&'w [u8], &'w Write)> + Clone {
        let passing = self.passing.iter().filter(move |put| put.attempt >= since);
        passing.chain([self]).map(move |write| (record, write))
    }
}

/// A collection that a transaction has written to. Its copy is made only if it is read again.
#[derive(Default)]
struct Touched {
    copy: Option<Arc<dyn Collection>>,
    /// The numbers of all writes to the collection.
    all: Vec<usize>,
    /// The numbers of the writes that the copy lacks.
    pending: Vec<usize>,
    /// The role of the records of `pending`, if they all have the same.
    role: Option<Role>,
    /// True if a member was removed, or a new collection has replaced one that expired.
    has_shrunk: bool,
    /// The number of the write to the lifetime.
    lifetime: Option<usize>,
}

impl Reusable for Touched {
    fn reset(&mut self) {
        self.copy = None;
        self.all.reset();
        self.pending.reset();
        self.role = None;
        self.has_shrunk = false;
        self.lifetime = None;
    }
}

/// The bytes that a change in place has overwritten.
struct Patch {
    /// Index of the record.
    at: usize,
    /// The attempt that had written the value.
    attempt: usize,
    /// Length of the value before.
    length: usize,
    start: usize,
    bytes: Vec<u8>,
}

/// The state of the writes at the beginning of an attempt. The default is that of the transaction.
#[derive(Clone, Copy, Default)]
pub(crate) struct Savepoint {
    /// Number of the attempt. Later attempts have greater numbers.
    attempt: usize,
    writes: usize,
    replaced: usize,
    patches: usize,
    announced: usize,
    revoked: usize,
    bytes: usize,
}

/// The writes of a transaction, one for each record.
#[derive(Default)]
pub(crate) struct Writes {
    records: Slots<Write>,
    touched: Slots<Touched>,
    /// Writes that were replaced after a savepoint, with their numbers.
    replaced: Vec<(usize, Write)>,
    /// The same for changes in place. All of a record precede its entry in `replaced`.
    patches: Vec<Patch>,
    /// The beginning of the innermost attempt.
    savepoint: Savepoint,
    /// Number of attempts so far.
    attempts: usize,
    bytes: usize,
    /// Number of writes so far, replaced ones included.
    serials: u64,
    /// The numbers of the records in the order of their last writes. Empty until the transaction
    /// has ended, and if no record was written twice.
    order: Vec<usize>,
    /// The stamp of the first write.
    first: Stamp,
    /// The index of the written keys, once a scan or a count has needed it.
    pub(crate) keys: Option<Box<WrittenKeys>>,
    /// The leases whose grants these writes delete, in the order of their revocations.
    pub(crate) revoked: Vec<LeaseId>,
    /// Buffer for the key of a collection's record.
    pub(crate) scratch: Vec<u8>,
    /// See [`Transaction::spare`](crate::Transaction::spare).
    pub(crate) is_spared: Option<Box<Spared>>,
    /// Number of deletes that this test has stopped.
    pub(crate) spared: usize,
    /// Number of gaps in streams that a group has passed, and will not go back to.
    pub(crate) lost_gaps: u64,
    /// The encoded [announcements](crate::Announcement). `None` if none are kept.
    pub(crate) announced: Option<Vec<u8>>,
}

/// A test for the records that deletes leave in place.
type Spared = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Writes {
    /// Prepares the buffer for a transaction of `writer` whose first write has the stamp `first`.
    #[inline]
    pub(crate) fn begin(&mut self, writer: Incarnation, first: Stamp) {
        debug_assert!(self.is_empty(), "a transaction begins without writes");
        self.records.seed = writer.0;
        self.touched.seed = writer.0;
        self.first = first;
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.records.len() == 0
    }

    /// Memory of the written values, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The writes. Once the transaction has ended, they are in the order in which they were made,
    /// so that they get their stamps as if each had been committed alone.
    #[inline]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &Write)> + Clone {
        (0..self.records.len())
            .map(|place| self.records.get(*self.order.get(place).unwrap_or(&place)))
    }

    /// The same with the passing values: all that the commit writes.
    #[inline]
    pub(crate) fn steps(&self) -> impl Iterator<Item = (&[u8], &Write)> + Clone {
        // By hand, because the commit makes several passes, and `flat_map` costs much more.
        let mut all = self.iter();
        let mut held = None;
        std::iter::from_fn(move || {
            let first = || all.next().map(|(record, write)| (record, write, 0));
            let (record, write, at) = held.take().or_else(first)?;
            let passing = write.passing.get(at);
            held = passing.map(|_| (record, write, at + 1));
            Some((record, passing.unwrap_or(write)))
        })
    }

    /// Number of the [`Writes::steps`].
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.records.iter().map(|(_, write)| 1 + write.passing.len()).sum()
    }

    /// The steps of the present attempt, in the order in which they were made.
    pub(crate) fn of_attempt(&self) -> impl Iterator<Item = (&[u8], &Write)> {
        let Savepoint { attempt, writes, replaced, patches, .. } = self.savepoint;
        let mut all: Vec<usize> = (writes..self.records.len()).collect();
        all.extend(self.replaced[replaced..].iter().map(|(at, _)| *at));
        all.extend(self.patches[patches..].iter().map(|patch| patch.at));
        all.sort_unstable_by_key(|at| (self.records.get(*at).1.serial, *at));
        all.dedup();
        let all = all.into_iter().map(|at| self.records.get(at));
        all.flat_map(move |(record, write)| write.steps(record, attempt))
    }

    /// Takes out the announcements of the present attempt.
    pub(crate) fn take_announced(&mut self) -> Vec<u8> {
        let since = self.savepoint.announced;
        self.announced.as_mut().map(|all| all.drain(since..).collect()).unwrap_or_default()
    }

    /// The keys of the collections that were written to.
    #[inline]
    pub(crate) fn collections(&self) -> impl Iterator<Item = &[u8]> {
        self.touched.iter().map(|(key, _)| key)
    }

    /// The keys of the collections that have lost a member.
    #[inline]
    pub(crate) fn shrunk(&self) -> impl Iterator<Item = &[u8]> {
        self.touched.iter().filter(|(_, touched)| touched.has_shrunk).map(|(key, _)| key)
    }

    /// The records of the members and increments that were written to the collection under `key`.
    pub(crate) fn members_put(&self, key: &[u8]) -> Vec<Box<[u8]>> {
        let all = self.touched.find(key).map_or(&[][..], |at| &self.touched.get(at).1.all);
        let is_member = |(record, write): &(&[u8], &Write)| {
            let part = PartKey::parse(record).filter(|_| write.kind != Kind::Delete);
            part.is_some_and(|part| part.role.of().is_some() && !part.is_reset(&write.value))
        };
        let written = all.iter().map(|at| self.records.get(*at));
        written.filter(is_member).map(|(record, _)| record.into()).collect()
    }

    /// Returns true if a write concerns this key, as users know it.
    pub(crate) fn concern(&self, key: &[u8]) -> bool {
        self.records.find(key).is_some() || self.touched.find(key).is_some()
    }

    /// Returns true if a write concerns this key, and not only the groups of its stream.
    pub(crate) fn concern_watched(&self, key: &[u8]) -> bool {
        let all = self.touched.find(key).map_or(&[][..], |at| &self.touched.get(at).1.all);
        let is_content = |at: &usize| !Subject::of(self.records.get(*at).0).is_of_group();
        self.records.find(key).is_some() || all.iter().any(is_content)
    }

    pub(crate) fn get(&self, record: &[u8]) -> Option<&Write> {
        Some(self.records.get(self.records.find(record)?).1)
    }

    /// The entry that a record will show, if it was written: `Some(None)` after a delete.
    #[inline]
    pub(crate) fn entry(&self, record: &[u8]) -> Option<Option<EntryRef<'_>>> {
        let at = self.records.find(record)?;
        Some(self.records.get(at).1.entry(self.first))
    }

    /// As [`Writes::entry`], but only for a write since the last read of its collection.
    pub(crate) fn pending(&self, record: &[u8]) -> Option<Option<EntryRef<'_>>> {
        let at = self.records.find(record)?;
        let (_, write) = self.records.get(at);
        write.is_pending.then(|| write.entry(self.first))
    }

    /// Writes a record. `is_part` is true if it belongs to a collection.
    pub(crate) fn set(
        &mut self,
        record: &[u8],
        is_part: bool,
        kind: Kind,
        value: &[u8],
        expires: Option<Millis>,
    ) {
        let known = self.records.find(record);
        let at = known.unwrap_or_else(|| self.records.push(record));
        let (_, write) = self.records.get_mut(at);
        // Only the first write after a savepoint replaces one that a rollback needs.
        let is_earlier = known.is_some() && write.attempt < self.savepoint.attempt;
        if is_earlier {
            self.replaced.push((at, write.clone()));
        }
        self.bytes -= write.size(record);
        // The proposal of a clean-up has a retraction before every put.
        if known.is_some() && is_part && write.kind == Kind::Delete && self.is_spared.is_none() {
            let role = PartKey::parse(record).map(|part| part.role);
            write.follows_delete = role == Some(Role::Member(CollectionType::Stream));
        }
        let arrives =
            |kind, value: &[u8]| kind != Kind::Delete && Subject::arrival(record, value).is_some();
        if known.is_some() && arrives(kind, value) {
            write.passing.clear();
        } else if is_earlier && arrives(write.kind, &write.value) {
            let value = std::mem::take(&mut write.value);
            write.passing = vec![Write { value, passing: Vec::new(), ..*write }];
        }
        // A value that this transaction has put has no original yet. It stays new, and keeps its
        // place.
        if known.is_none() || !matches!(kind, Kind::Renew(..)) {
            write.kind = kind;
            write.serial = self.serials;
        }
        self.serials += 1;
        write.value.clear();
        write.value.extend_from_slice(value);
        write.expires = expires;
        write.only_of = None;
        write.attempt = self.savepoint.attempt;
        self.bytes += write.size(record);
        if let Some(keys) = &mut self.keys {
            let part = PartKey::parse(record).filter(|_| is_part);
            keys.changed.insert(part.map_or(record, |part| part.key).into());
        }
        if is_part {
            touch(&mut self.touched, record, write, at, known.is_none());
        }
    }

    /// Gives each lifetime that was put the kind that `kind_of` returns for its record and its key.
    pub(crate) fn date_lifetimes(&mut self, kind_of: impl Fn(&[u8], &[u8]) -> Kind) {
        for (key, touched) in self.touched.iter() {
            let Some((record, write)) = touched.lifetime.map(|at| self.records.get_mut(at)) else {
                continue;
            };
            if write.kind != Kind::Delete {
                write.kind = kind_of(record, key);
            }
        }
    }

    /// Withdraws the new `record` of a transaction that has ended. Writes to other records of
    /// collections take its place in the order: each a value, or `None` for a delete.
    pub(crate) fn substitute(&mut self, record: &[u8], others: &[(Vec<u8>, Option<Vec<u8>>)]) {
        let at = self.records.find(record).expect("the record was written");
        let before = self.records.len();
        self.set(record, true, Kind::Delete, &[], None);
        for (other, value) in others {
            let kind = if value.is_some() { Kind::Put(None) } else { Kind::Delete };
            self.set(other, true, kind, value.as_deref().unwrap_or_default(), None);
        }
        self.order.extend(self.order.len()..before);
        let place = self.order.iter().position(|it| *it == at).expect("each record has a place");
        self.order.splice(place..place, before..self.records.len());
    }

    /// Returns the string that was put under `record`, for a change of `part` in place. It is
    /// filled with zeros up to the end of that part.
    pub(crate) fn patch(&mut self, record: &[u8], part: Range<usize>) -> Option<&mut [u8]> {
        let at = self.records.find(record)?;
        let (_, write) = self.records.get_mut(at);
        (write.kind == Kind::Put(None)).then_some(())?;
        let length = write.value.len();
        if write.attempt < self.savepoint.attempt {
            let start = part.start.min(length);
            let bytes = write.value[start..part.end.min(length)].to_vec();
            self.patches.push(Patch { at, attempt: write.attempt, length, start, bytes });
        }
        write.value.resize(length.max(part.end), 0);
        self.bytes += write.value.len() - length;
        Some(&mut write.value)
    }

    /// Returns the collection under `key` with the writes to it, or `None` if there were none.
    /// `stored` returns the collection as the table has it.
    ///
    /// With `lagging`, a large collection of that type may lack the latest writes of whole members,
    /// which [`Writes::pending`] has. Applying each would copy a path of its index.
    #[inline]
    pub(crate) fn collection(
        &mut self,
        key: &[u8],
        now: Millis,
        lagging: Option<CollectionType>,
        stored: impl FnOnce() -> Arc<dyn Collection>,
    ) -> Option<Arc<dyn Collection>> {
        let (_, touched) = self.touched.get_mut(self.touched.find(key)?);
        let mut copy = touched.copy.take().unwrap_or_else(stored);
        let may_lag = lagging.is_some_and(|of| {
            touched.role == Some(Role::Member(of))
                && copy.of() == Some(of)
                && copy.count() > ORDERED + touched.pending.len() + copy.expired(now)
        });
        let applied = if may_lag { 0 } else { touched.pending.len() };
        for at in touched.pending.drain(..applied) {
            let (record, write) = self.records.get_mut(at);
            let part = PartKey::parse(record).expect("only records of collections are pending");
            write.is_pending = false;
            copy = copy.with(part, write.entry(self.first), now);
        }
        Some(Arc::clone(touched.copy.insert(copy)))
    }

    /// Returns true if the copy of the collection under `key` lacks writes.
    #[inline]
    pub(crate) fn lags(&self, key: &[u8]) -> bool {
        self.touched.find(key).is_some_and(|at| !self.touched.get(at).1.pending.is_empty())
    }

    /// Orders the writes for the commit, and releases the copies of collections. A write to the
    /// table would have to copy what they share.
    pub(crate) fn finish(&mut self) {
        for at in 0..self.touched.len() {
            self.touched.get_mut(at).1.copy = None;
        }
        if self.serials > self.records.len() as u64 {
            self.order.extend(0..self.records.len());
            self.order.sort_unstable_by_key(|at| self.records.get(*at).1.serial);
        }
    }

    /// Begins an attempt, and returns the savepoint of the one around it.
    #[inline]
    pub(crate) fn begin_attempt(&mut self) -> Savepoint {
        self.attempts += 1;
        let savepoint = Savepoint {
            attempt: self.attempts,
            writes: self.records.len(),
            replaced: self.replaced.len(),
            patches: self.patches.len(),
            announced: self.announced.as_ref().map_or(0, Vec::len),
            revoked: self.revoked.len(),
            bytes: self.bytes,
        };
        std::mem::replace(&mut self.savepoint, savepoint)
    }

    /// Ends an attempt. Keeps only the replaced writes that a rollback to `outer` needs, so that a
    /// script that rewrites one key does not hoard its values.
    #[inline]
    pub(crate) fn end_attempt(&mut self, outer: Savepoint) {
        for at in (self.savepoint.replaced..self.replaced.len()).rev() {
            if self.replaced[at].1.attempt >= outer.attempt {
                self.replaced.swap_remove(at);
            }
        }
        self.patches
            .extract_if(self.savepoint.patches.., |it| it.attempt >= outer.attempt)
            .for_each(drop);
        self.savepoint = outer;
    }

    /// Drops the writes since the savepoint. Returns false if there were none.
    pub(crate) fn roll_back(&mut self) -> bool {
        let savepoint = self.savepoint;
        self.take_announced();
        // Most attempts fail before their first write, and the copies of collections stay valid
        // then.
        if self.records.len() == savepoint.writes
            && self.replaced.len() == savepoint.replaced
            && self.patches.len() == savepoint.patches
        {
            return false;
        }
        while self.replaced.len() > savepoint.replaced {
            let Some((at, before)) = self.replaced.pop() else { break };
            *self.records.get_mut(at).1 = before;
        }
        for Patch { at, length, start, bytes, .. } in self.patches.drain(savepoint.patches..).rev()
        {
            let value = &mut self.records.get_mut(at).1.value;
            value.truncate(length);
            value[start..][..bytes.len()].copy_from_slice(&bytes);
        }
        self.records.truncate(savepoint.writes);
        self.revoked.truncate(savepoint.revoked);
        self.bytes = savepoint.bytes;
        self.keys = None;
        // Each copy is made again at its next read, from the writes that are left.
        let had_collections = self.touched.len() > 0;
        self.touched.truncate(0);
        let mut left: Vec<usize> = (0..self.records.len()).filter(|_| had_collections).collect();
        // A clear marker must not take the members along that were written after it.
        left.sort_unstable_by_key(|at| self.records.get(*at).1.serial);
        for at in left {
            let (record, write) = self.records.get_mut(at);
            write.is_pending = false;
            touch(&mut self.touched, record, write, at, true);
        }
        true
    }

    /// Drops all writes, and keeps a little memory for the next transaction.
    pub(crate) fn clear(&mut self) {
        self.records.truncate(0);
        self.touched.truncate(0);
        self.replaced.reset();
        self.patches.reset();
        self.keys = None;
        self.is_spared = None;
        self.announced = None;
        self.revoked.reset();
        self.scratch.reset();
        self.order.reset();
        self.serials = 0;
        self.lost_gaps = 0;
        self.attempts = 0;
        self.bytes = 0;
    }
}

/// Notes that `write`, which has the number `at`, is not applied to its collection yet. `is_first`
/// says that the record was not written before.
fn touch(
    touched: &mut Slots<Touched>,
    record: &[u8],
    write: &mut Write,
    at: usize,
    is_first: bool,
) {
    let Some(part) = PartKey::parse(record) else { return };
    let known = touched.find(part.key).unwrap_or_else(|| touched.push(part.key));
    let (_, touched) = touched.get_mut(known);
    let value = (write.kind != Kind::Delete).then_some(&write.value[..]);
    touched.has_shrunk |= may_leave_garbage(part, value);
    if part.role == Role::Lifetime {
        touched.lifetime = Some(at);
    }
    if is_first {
        touched.all.push(at);
    }
    if !std::mem::replace(&mut write.is_pending, true) {
        let is_alike = touched.pending.is_empty() || touched.role == Some(part.role);
        touched.role = is_alike.then_some(part.role);
        touched.pending.push(at);
    }
}
