//! What an operator can do with one table: resolve its conflicts, and revoke its client leases.
//!
//! # Conflicts
//!
//! An operator can inspect conflicts, resolve them by hand, and undo automatic resolutions.
//!
//! Suppose that during a network partition node A writes `x = 1` and node B writes `x = 2`. After
//! the merge, `x` has two concurrent values, called *siblings* (rule "Siblings"). The table's
//! policy then does one of two things:
//!
//! - It keeps one value, say 2. The discarded value goes into this node's *conflict log*.
//!   [`RawTable::conflicts`] lists the log, and [`RawTable::undo`] writes 1 back.
//! - It leaves the key *unresolved*. [`RawTable::unresolved`] lists such keys, and
//!   [`RawTable::resolve`] chooses a value.
//!
//! Undoing and resolving are ordinary writes, which replace the values that this node sees. The
//! automatic resolution is in `registry.rs`.
//!
//! An unresolved key raises an *alarm*, which the node's status shows until the key is resolved.
//!
//! # Client leases
//!
//! As in etcd, a client is *granted* a lease, keeps renewing it, and writes records with it. Those
//! records disappear when the lease times out or is *revoked*.
//!
//! An operator can list and revoke the leases of all users, and the server uses the same methods to
//! end the leases of a deleted user. Listings come from the table's lease index, so a page costs
//! time in proportion to its length. A listing holds the table's lock, so request about a thousand
//! leases at a time. See rule "Client leases".

use super::RawTable;
use super::write::WriteRequest;
use crate::acknowledgement::{Ack, Acked};
use crate::callback::policy::common_expiry;
use crate::clock::moment;
use crate::encoding::field::Scalar;
use crate::error::WriteError;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tombolo_core::{
    Conflict as CoreConflict, Dot, Entry, Incarnation, Kind, LeaseId, LeaseInfo, Millis, Outcome,
};
use tombolo_data::encoding::TtlRecord;
use tombolo_data::{Aspect, Order, StreamEntry, StreamRecord, Subject, Transaction, stored};
use tombolo_status::{Conflict, ConflictLogStatus, KeyVersion, Unresolved};

/// Bytes of values at which a list of unresolved keys is cut off, because the values are copied
/// under the table's lock.
const MAX_UNRESOLVED_LIST_BYTES: usize = 16 << 20;

/// How [`RawTable::resolve`] resolves a key that has a conflict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Choice<'a> {
    /// Keep the one of the concurrent values whose write has this id; see [`KeyVersion::dot`].
    Take(&'a str),
    /// Write this value. It gets the latest expiry of the values that it replaces, or none if one
    /// of them has none.
    Value(&'a [u8]),
    /// Delete the key.
    Delete,
}

/// An error from `Table::resolve` or `Table::undo`.
///
/// Nothing was changed, with one exception: after [`ResolveError::Write`], the write may have taken
/// effect unless [`WriteError::is_undone`] returns true.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ResolveError {
    /// None of the key's conflicting values comes from the write with the given id.
    #[error("no value of the key comes from the write {wanted:?}: {}", describe_writes(known))]
    NoSibling {
        /// The id of the write that was requested.
        wanted: String,
        /// The ids of the writes whose values the key has.
        known: Vec<String>,
    },
    /// The conflict log has no entry with this id. Old entries are dropped when the log is full.
    #[error(
        "the conflict log of table {table:?} has no entry {id:?}; older entries are dropped when \
         the log is full"
    )]
    NoEntry {
        /// Name of the table.
        table: String,
        /// The id of the requested entry.
        id: String,
    },
    /// The merge left the conflict unresolved, so there is nothing to undo. Use
    /// `Table::resolve` instead.
    #[error("key {0:?} has no resolution that could be undone; resolve it instead")]
    NothingDecided(String),
    /// The key was written after the merge, and undoing the merge would overwrite that write.
    #[error(
        "key {0:?} was written after the conflict, and undoing the resolution would overwrite \
         that write; resolve the key with a value instead"
    )]
    Changed(String),
    /// The merge has discarded an element, and its key now has another type. A key has only one
    /// type, so the element would be discarded again.
    #[error(
        "key {0:?} has another type than the discarded element; rename or delete the key, and \
         then undo again"
    )]
    OtherType(String),
    /// The key's values changed after they were read. Read them again, and retry.
    #[error(
        "the values of key {0:?} have changed meanwhile; read its siblings, and resolve it again"
    )]
    OtherSiblings(String),
    /// The key does not exist.
    #[error("key {0:?} does not exist, so there is no conflict to resolve; nothing was changed")]
    Nothing(String),
    /// The caller has asked for a TTL or a client lease. Neither can be set while resolving a
    /// conflict.
    #[error(
        "a resolution keeps the expiry and the owner of its values; change them with a separate \
         write"
    )]
    Options,
    /// The write failed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// A lease that was granted, and has been neither revoked nor removed after its timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrantedLease {
    /// The id that the client received when it was granted the lease.
    pub id: LeaseId,
    /// The numeric id of the user that has taken the lease. It is 0 for leases taken through the
    /// Rust API.
    pub user: u64,
    /// The time for which the lease lasts after each renewal.
    pub term: Duration,
    /// The time until the lease times out. Zero if it has.
    pub time_left: Duration,
    /// The number of values that this node stores for the lease, including expired ones.
    pub records: usize,
}

impl GrantedLease {
    fn of(lease: &LeaseInfo, now: Millis) -> Option<GrantedLease> {
        let grant = lease.granted?;
        let time_left = if grant.is_live(now) { grant.until.0 - now.0 } else { 0 };
        Some(GrantedLease {
            id: lease.id,
            user: grant.user,
            term: Duration::from_millis(grant.duration),
            time_left: Duration::from_millis(time_left),
            records: lease.records,
        })
    }
}

fn describe_writes(known: &[String]) -> String {
    if known.is_empty() {
        return "it does not exist".to_owned();
    }
    format!("its values come from {}", known.join(", "))
}

/// Conflicts.
impl RawTable {
    /// Returns this node's conflict log, oldest entry first: the values that merges have discarded,
    /// and the keys that they left unresolved.
    pub fn conflicts(&self) -> Vec<Conflict> {
        // Get the node names before locking the table, because the node machine's lock comes first
        // in the lock order.
        let formatter = self.formatter();
        let mut all: Vec<Conflict> = self.with_core(|core| {
            let lost = core.conflict_log().iter().filter(|conflict| has_lost_data(conflict));
            lost.map(|conflict| self.describe_conflict(conflict, &formatter)).collect()
        });
        all.sort_by_key(|conflict| conflict.at);
        all
    }

    /// Returns at most `limit` of the keys that the policy has left unresolved. Such a key stays
    /// unresolved until it is written, or passed to [`RawTable::resolve`]. The list is cut off once
    /// it contains 16 MiB of values.
    pub fn unresolved(&self, limit: usize) -> Vec<Unresolved> {
        self.unresolved_among(&self.unresolved_keys(&[], limit))
    }

    /// Returns at most `limit` unresolved keys in ascending order, starting at the key `from`.
    pub fn unresolved_keys(&self, from: &[u8], limit: usize) -> Vec<Box<[u8]>> {
        let unresolved = self.peek_core(|core| core.unresolved(from, limit));
        unresolved.into_iter().map(|open| open.key).collect()
    }

    /// Returns the details of those `keys` that are still unresolved. The list is cut off once it
    /// contains 16 MiB of values.
    pub fn unresolved_among(&self, keys: &[Box<[u8]>]) -> Vec<Unresolved> {
        let formatter = self.formatter();
        let mut all: Vec<Unresolved> = Vec::new();
        let mut bytes = 0;
        self.with_core(|core| {
            for open in keys.iter().filter_map(|key| core.unresolved_key(key)) {
                if bytes >= MAX_UNRESOLVED_LIST_BYTES {
                    return;
                }
                let siblings = core.visible(&open.key, self.now());
                bytes += siblings.iter().flat_map(|it| &it.value).map(|it| it.len()).sum::<usize>();
                all.push(Unresolved {
                    table: self.name().to_owned(),
                    key_text: self.key_text(&open.key),
                    since: moment(open.since),
                    cause: open.cause.into(),
                    siblings: siblings.iter().map(|it| formatter.version(&open.key, it)).collect(),
                    key: open.key.into(),
                });
            }
        });
        all
    }

    /// Returns the current values of a key, newest last, without expired or hidden ones. There are
    /// several if they were written concurrently.
    pub fn siblings(&self, key: &[u8]) -> Vec<KeyVersion> {
        let formatter = self.formatter();
        let entries = self.with_core(|core| core.visible(key, self.now()));
        entries.iter().map(|entry| formatter.version(key, entry)).collect()
    }

    /// Returns the size and the counters of the conflict log.
    pub fn conflict_log(&self) -> ConflictLogStatus {
        self.with_core(|core| conflict_log_status(core))
    }

    /// Resolves the conflict of a key with an ordinary write. The write replaces all values of the
    /// key that this node sees, so every node stops reporting the key as unresolved.
    ///
    /// With [`Choice::Take`], the chosen value still belongs to the node that wrote it. That
    /// matters in a table that hides the values of nodes that are down: see
    /// [`OwnerDown`](crate::OwnerDown).
    ///
    /// `seen` makes the write conditional. It lists the [dots](KeyVersion::dot) of the siblings on
    /// which the caller has based its choice, and the leader writes only if the key still has
    /// exactly those. So if two operators resolve a key at once, only one succeeds.
    ///
    /// # Errors
    ///
    /// [`ResolveError`], which says whether the write was made.
    ///
    /// # Cancel safety
    ///
    /// A dropped call either makes its write or changes nothing.
    pub async fn resolve(
        &self,
        key: &[u8],
        choice: Choice<'_>,
        seen: Option<&[&str]>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, ResolveError> {
        let formatter = self.formatter();
        let check = || {
            let Some(seen) = seen else { return Ok(()) };
            let current = self.records().siblings(key, self.now());
            let current: BTreeSet<_> =
                current.iter().map(|it| formatter.name(it.entry().dot)).collect();
            let is_same = current == seen.iter().map(|dot| (*dot).to_owned()).collect();
            if is_same { Ok(()) } else { Err(ResolveError::OtherSiblings(self.key_text(key))) }
        };
        let order = if seen.is_some() { Order::Leader } else { Order::Table };
        if seen.is_some() && check().is_err() {
            // The caller may have read the siblings on a node that is ahead of this one. So repeat
            // the check in a transaction that the leader validates, which brings this node up to
            // date. Fail only if the siblings still differ then.
            let read = |at: &mut Transaction<'_>| {
                stored::depend_on(at, key);
                check()
            };
            self.submit(WriteRequest::optimistic(read), ack, timeout).await?;
        }
        let siblings = self.peek_core(|core| core.visible(key, self.now()));
        let (value, chosen) = match choice {
            Choice::Value(value) => {
                // In a bag, a record's stored key is derived from its value. A new value would not
                // match that stored key.
                self.must_not_be_bag()?;
                self.check_encoding(key, value)?;
                (Some(value), None)
            }
            Choice::Delete if siblings.is_empty() => {
                return Err(ResolveError::Nothing(self.key_text(key)));
            }
            Choice::Delete => (None, None),
            Choice::Take(dot) => {
                check()?;
                let Some(entry) = siblings.iter().find(|it| formatter.dot(it) == dot) else {
                    let known = siblings.iter().map(|entry| formatter.dot(entry)).collect();
                    return Err(ResolveError::NoSibling { wanted: dot.to_owned(), known });
                };
                (entry.value.as_deref(), Some(entry))
            }
        };
        self.rewrite(key, value, chosen, (order, check), ack, timeout).await
    }

    /// Writes `value` to `record`, or deletes the record, provided that `check` passes inside the
    /// transaction. `original` is the existing version from which `value` was taken, if any. The
    /// new version then keeps its expiry time, and its owner: the node or client lease that the
    /// value belongs to.
    async fn rewrite(
        &self,
        record: &[u8],
        value: Option<&[u8]>,
        original: Option<&Entry>,
        (order, check): (Order, impl Fn() -> Result<(), ResolveError>),
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, ResolveError> {
        let expires = || match original {
            Some(entry) => entry.expires,
            None => {
                let replaced = self.records().siblings(record, self.now());
                common_expiry(&replaced.iter().map(|kept| kept.entry()).collect::<Vec<_>>())
            }
        };
        // A table can hide values while their owner is down (rule "Hidden owners"). So the
        // rewritten value keeps the owner of `original`. Otherwise it would belong to this node,
        // and disappear whenever this node is down.
        let owner = original.and_then(|entry| self.peek_core(|core| core.owner_of_copy(entry)));
        let write = |transaction: &mut Transaction<'_>| {
            stored::rewrite(transaction, record, value, expires, owner)
                .map_err(WriteError::from)?;
            check()
        };
        Ok(self.submit(WriteRequest::closure(order, write), ack, timeout).await?.acknowledged()?.0)
    }

    /// Undoes the resolution that has this `id` in the conflict log, with an ordinary write. It
    /// writes the newest version that the merge has discarded. If that version was a delete, it
    /// deletes the key again.
    ///
    /// # Errors
    ///
    /// [`ResolveError`], which says whether the write was made.
    ///
    /// # Cancel safety
    ///
    /// A dropped call either makes its write or changes nothing.
    pub async fn undo(&self, id: &str, ack: Ack, timeout: Duration) -> Result<Acked, ResolveError> {
        let missing = || ResolveError::NoEntry { table: self.name().to_owned(), id: id.to_owned() };
        let number = u64::from_str_radix(id, 16).map_err(|_| missing())?;
        let conflict =
            self.with_core(|core| core.conflict_log().find(number ^ self.id().0).cloned());
        let conflict = conflict.ok_or_else(missing)?;
        if conflict.outcome == Outcome::Unresolved {
            return Err(ResolveError::NothingDecided(self.key_text(&conflict.key)));
        }
        let key = &conflict.key;
        // Undo only if the key still has exactly the value that the merge kept, or none if the
        // merge deleted the key. Otherwise the undo would overwrite a newer write.
        let is_unchanged = || {
            if stored::has_other_type(self.records(), key, self.now()) {
                return Err(ResolveError::OtherType(text(Subject::of(key).key)));
            }
            let current = self.records().siblings(key, self.now());
            let kept = conflict.kept.iter().map(|entry| entry.dot);
            let is_same = current.iter().map(|current| current.entry().dot).eq(kept);
            if is_same { Ok(()) } else { Err(ResolveError::Changed(self.key_text(key))) }
        };
        let newest = conflict.lost.iter().max_by_key(|entry| entry.as_ref().recency());
        let value = newest.and_then(|entry| entry.value.as_deref());
        self.rewrite(key, value, newest, (Order::Table, is_unchanged), ack, timeout).await
    }

    fn formatter(&self) -> VersionFormatter<'_> {
        let node = self.engine().machine().lock();
        let nodes = node.nodes();
        let all = std::iter::once(nodes.me()).chain(nodes.others());
        let named = all.map(|known| (known.node.id.incarnation(), known.node.id.name.clone()));
        VersionFormatter { names: named.collect(), table: self }
    }

    /// Converts an entry of the conflict log to the form that operators see.
    fn describe_conflict(
        &self,
        conflict: &CoreConflict,
        formatter: &VersionFormatter<'_>,
    ) -> Conflict {
        Conflict {
            // A conflict's id is derived from dots, and each table counts its dots from 1, so two
            // tables can have the same id. Mixing in the table's id makes it unique on the node.
            id: format!("{:016x}", conflict.id ^ self.id().0),
            at: moment(conflict.at),
            table: self.name().to_owned(),
            key: conflict.key.to_vec(),
            key_text: self.key_text(&conflict.key),
            policy: conflict.policy.to_string(),
            outcome: conflict.outcome,
            kept: conflict.kept.as_ref().map(|entry| formatter.version(&conflict.key, entry)),
            lost: conflict
                .lost
                .iter()
                .map(|entry| formatter.version(&conflict.key, entry))
                .collect(),
            settled: conflict.settled.map(moment),
        }
    }

    /// Returns a stored key as readable text. In a bag, where a key has several values, the text
    /// includes the value, or the field by which the bag identifies it. For a record of a
    /// collection, it includes the name of the element.
    pub fn key_text(&self, key: &[u8]) -> String {
        let subject = Subject::of(key);
        if let Some(StreamRecord::Entry(id)) = subject.stream_record() {
            return format!("{} {id}", text(subject.key));
        }
        match subject.aspect {
            Aspect::String => {}
            Aspect::Ttl | Aspect::RangeTombstone => return text(subject.key),
            Aspect::Element(_, name) | Aspect::Increments(_, name) => {
                return format!("{} {}", text(subject.key), text(name));
            }
        }
        match tombolo_data::encoding::composite::decode(key).filter(|_| self.kind() == Kind::Bag) {
            Some((key, identity)) if self.has_secondary_key() => {
                // This bag identifies each value by one of its fields, the secondary key. For a
                // value without that field, `identity` is a 0 byte followed by the entire value.
                let value = || self.show_value(identity.get(1..).unwrap_or_default(), usize::MAX);
                let secondary_key = Scalar::show_bytes(identity).unwrap_or_else(value);
                format!("{} {secondary_key}", self.show_key(&key))
            }
            Some((key, identity)) => {
                format!("{} {}", self.show_key(&key), self.show_value(identity, usize::MAX))
            }
            None => self.show_key(key),
        }
    }
}

/// Client leases, whichever user has taken them.
impl RawTable {
    /// Examines at most `limit` leases whose ids follow `after`, in the order of their ids. With
    /// `user`, examines only the leases of that user.
    ///
    /// Returns the granted leases among them, and the `after` of the next page unless this page is
    /// the last. A page can be empty without being the last, because the index also has revoked
    /// leases whose records are still being freed.
    pub fn leases(
        &self,
        user: Option<u64>,
        after: Option<LeaseId>,
        limit: usize,
    ) -> (Vec<GrantedLease>, Option<LeaseId>) {
        let mut examined = self.peek_core(|core| match user {
            Some(user) => core.leases_of(user, after, limit + 1),
            None => core.leases(after, limit + 1),
        });
        let has_more = examined.len() > limit;
        examined.truncate(limit);
        let next = examined.last().map(|lease| lease.id).filter(|_| has_more);
        let now = self.now();
        (examined.iter().filter_map(|lease| GrantedLease::of(lease, now)).collect(), next)
    }

    /// Returns the ids of at most `limit` users that have a lease, in ascending order, starting
    /// after `after`.
    pub fn lease_users(&self, after: Option<u64>, limit: usize) -> Vec<u64> {
        self.peek_core(|core| core.lease_users(after, limit))
    }

    /// Revokes leases permanently, in one transaction. Returns the number of `ids` that named a
    /// lease.
    ///
    /// # Errors
    ///
    /// [`WriteError`], which says whether the write was made.
    ///
    /// # Cancel safety
    ///
    /// A dropped call revokes all of the leases, or none.
    pub async fn revoke_leases(
        &self,
        ids: &[LeaseId],
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, usize), WriteError> {
        let revoke = |transaction: &mut Transaction<'_>| {
            let mut revoked = 0;
            for id in ids {
                revoked += usize::from(transaction.revoke_any_lease(*id)?);
            }
            Ok::<usize, WriteError>(revoked)
        };
        let request = WriteRequest::closure(Order::Table, revoke);
        self.submit(request, ack, timeout).await?.acknowledged()
    }
}

pub(crate) fn conflict_log_status<S: tombolo_core::Store>(
    core: &tombolo_core::Table<S>,
) -> ConflictLogStatus {
    let log = core.conflict_log();
    let (bytes, limit) = log.bytes();
    ConflictLogStatus {
        noted: log.noted(),
        kept: log.len(),
        dropped: log.dropped(),
        bytes,
        limit,
        unresolved: core.alarms(),
    }
}

/// Returns false for a conflict that lost none of the user's data, and would only confuse an
/// operator. There are two such cases:
///
/// - Two sides gave an element the same value, and only its position in the collection differs.
/// - The record is the bookkeeping of a stream, such as the position of a consumer group.
fn has_lost_data(conflict: &CoreConflict) -> bool {
    let subject = Subject::of(&conflict.key);
    if subject.stream_record().is_some_and(|part| !matches!(part, StreamRecord::Entry(_))) {
        return false;
    }
    let Some(kept) = conflict.kept.as_ref().and_then(|kept| kept.value.as_deref()) else {
        return true;
    };
    let is_moved = |lost: &[u8]| lost != kept && subject.value(lost) == subject.value(kept);
    let mut lost = conflict.lost.iter().map(|lost| lost.value.as_deref());
    conflict.lost.is_empty() || !lost.all(|lost| lost.is_some_and(is_moved))
}

/// Formats the versions of a key for operators, with node names in place of incarnation ids.
struct VersionFormatter<'t> {
    names: BTreeMap<Incarnation, String>,
    table: &'t RawTable,
}

impl VersionFormatter<'_> {
    fn dot(&self, entry: &Entry) -> String {
        self.name(entry.dot)
    }

    fn name(&self, Dot { origin, seq }: Dot) -> String {
        match self.names.get(&origin) {
            // Each process of a node counts its writes from 1, so part of the incarnation is needed
            // to make the text unique.
            Some(node) => format!("{node}:{seq}@{:08x}", origin.0 >> 32),
            None => format!("{:016x}:{seq}", origin.0),
        }
    }

    fn version(&self, record: &[u8], entry: &Entry) -> KeyVersion {
        let subject = Subject::of(record);
        let value = entry.value.as_deref().map(|value| subject.value(value));
        let fields = value
            .and_then(|value| StreamEntry::of(subject, value))
            .map(|entry| entry.fields().collect::<Vec<_>>().join(&b' '));
        let value = fields.as_deref().or(value);
        let value_text = value.map(|value| match TtlRecord::parse(value) {
            Some(ttl_record) if subject.aspect == Aspect::Ttl => ttl_text(ttl_record),
            _ => self.table.show_value(value, usize::MAX),
        });
        let offset = self.table.clock_offset();
        KeyVersion {
            dot: self.dot(entry),
            written: offset.shown(entry.as_ref().original().timestamp.millis()),
            value_text,
            value: value.map(<[u8]>::to_vec),
            expires: entry.expires.map(|at| offset.shown(at)),
            outcome: entry.meta.is_resolution,
        }
    }
}

/// Describes the TTL that a command has given to a collection or a counter, in whole seconds.
fn ttl_text(ttl_record: TtlRecord) -> String {
    match ttl_record.expires() {
        Some(at) => format!("a TTL of {} s", at.since(ttl_record.version).div_ceil(1_000)),
        None => "no TTL".to_owned(),
    }
}

fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}
