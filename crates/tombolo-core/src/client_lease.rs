//! Client leases: owners of records that last as long as a client renews them.
//!
//! For example, a chat server takes a lease and writes `ada` with it. If the server dies, the
//! renewals stop, and every node hides `ada` from readers when the lease runs out. No node writes
//! anything for that.
//!
//! A lease is stored as two records of its table. The *grant* is written once, and deleting it
//! revokes the lease for good. The *term* has the time at which the lease ends, and is rewritten at
//! each renewal. Readers must not see these two records, so their owner is a pseudo-process that is
//! never up, the lease's *keeper*. The records that a client writes with the lease have the lease
//! itself as their owner.
//!
//! This file defines the formats. `replica/leases.rs` has the index of a table's leases, and the
//! rules by which their records are hidden and freed.

use crate::causality::{Dot, VersionVector};
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::time::Millis;
use alloc::vec::Vec;
use core::fmt;

/// The number of random bits in a lease id. The owner of a record is always stored as an
/// [`Incarnation`]. If the owner is a lease, the id fills the low bits, and the remaining bits are
/// the tag `OWNER` or `KEEPER`, which tells it from a real process.
const BITS: u32 = 40;

const OWNER: u64 = 0x1e_a5_e0;

const KEEPER: u64 = 0x1e_a5_e1;

/// The id of a client's lease. Its text is ten hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LeaseId(u64);

impl LeaseId {
    /// The prefix of the keys of the two internal records that each lease has: its *grant*, which
    /// creates the lease, and its *term*, which says when the lease ends.
    pub const RECORDS: [u8; 4] = [0xff, 0x54, 0xff, 0xfe];

    /// The lowest id.
    pub(crate) const FIRST: LeaseId = LeaseId(0);

    /// The highest id.
    pub(crate) const LAST: LeaseId = LeaseId((1 << BITS) - 1);

    /// Builds an id from the low 40 bits of `random`.
    pub fn new(random: u64) -> LeaseId {
        LeaseId(random % (1 << BITS))
    }

    /// Parses the text of an id.
    pub fn parse(text: &[u8]) -> Option<LeaseId> {
        let is_right = text.len() == 10 && text.iter().all(u8::is_ascii_hexdigit);
        let text = str::from_utf8(text).ok().filter(|_| is_right)?;
        u64::from_str_radix(text, 16).ok().map(LeaseId)
    }

    /// Returns the lease that the owner id `owner` stands for. This is the inverse of
    /// [`LeaseId::owner`], and returns `None` for any other id, such as that of a process.
    #[inline]
    pub fn of_owner(owner: Incarnation) -> Option<LeaseId> {
        (owner.0 >> BITS == OWNER).then(|| LeaseId::new(owner.0))
    }

    /// Returns the lease whose *keeper* is `owner`. The keeper is the owner id of a lease's two
    /// internal records. This is the inverse of [`LeaseId::keeper`].
    #[inline]
    pub fn of_keeper(owner: Incarnation) -> Option<LeaseId> {
        (owner.0 >> BITS == KEEPER).then(|| LeaseId::new(owner.0))
    }

    /// Returns the lease that `entry` belongs to: `entry` was written with the lease, or is one of
    /// the lease's two internal records.
    #[inline]
    pub fn of_entry(entry: &EntryRef<'_>) -> Option<LeaseId> {
        let owner = entry.meta.owner?;
        LeaseId::of_owner(owner).or(LeaseId::of_keeper(owner))
    }

    /// If `key` is the key of a *grant*, the internal record that creates a lease, returns that
    /// lease.
    pub fn of_grant(key: &[u8]) -> Option<LeaseId> {
        let id = key.strip_prefix(&LeaseId::RECORDS)?.strip_suffix(b"g")?;
        Some(LeaseId::new(u64::from_be_bytes(id.try_into().ok()?)))
    }

    /// The owner of the records that were written with the lease.
    pub fn owner(self) -> Incarnation {
        Incarnation(OWNER << BITS | self.0)
    }

    /// Returns the lease's *keeper*: the owner id of its two internal records, the grant and the
    /// term. The keeper never counts as up, so readers never see these records.
    pub fn keeper(self) -> Incarnation {
        Incarnation(KEEPER << BITS | self.0)
    }

    /// Returns the keys of the lease's two internal records: first the *grant*, which creates the
    /// lease, then the *term*, which says when it ends.
    pub fn records(self) -> [[u8; 13]; 2] {
        b"gt".map(|kind| {
            let mut key = [kind; 13];
            key[..4].copy_from_slice(&LeaseId::RECORDS);
            key[4..12].copy_from_slice(&self.0.to_be_bytes());
            key
        })
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010x}", self.0)
    }
}

/// A function that reads the table. It takes a key and a callback, and calls the callback with
/// every version of the key, including the versions that readers do not see.
pub type EntryLookup<'e> = &'e dyn Fn(&[u8], &mut dyn FnMut(EntryRef<'_>));

/// A client lease, as read from its two internal records: the *grant* has the duration and the
/// user, and the *term* has the time at which the lease ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientLease {
    /// The milliseconds for which the lease lasts after each renewal.
    pub duration: u64,
    /// The id of the user that took the lease.
    pub user: u64,
    /// The time at which the lease ends unless it is renewed. After concurrent renewals, the latest
    /// time counts.
    pub until: Millis,
}

impl ClientLease {
    /// Reads the lease `id` from its two internal records. Returns `None` if the grant, the record
    /// that creates the lease, is not stored.
    pub fn read(id: LeaseId, entries: EntryLookup<'_>) -> Option<ClientLease> {
        let mut found = None;
        entries(&id.records()[0], &mut |entry| {
            if let ([duration, user], []) = entry.value.unwrap_or_default().as_chunks() {
                found = Some([*duration, *user].map(u64::from_be_bytes));
            }
        });
        let [duration, user] = found?;
        Some(ClientLease { duration, user, until: ClientLease::read_term(id, entries) })
    }

    /// Reads the time at which the lease `id` ends from its term record, which each renewal
    /// rewrites. Concurrent renewals leave several versions, and the latest time counts. Returns 0
    /// if no term is stored.
    pub fn read_term(id: LeaseId, entries: EntryLookup<'_>) -> Millis {
        let mut latest = Millis(0);
        entries(&id.records()[1], &mut |entry| {
            if let Some(Ok(until)) = entry.value.map(<[u8; 8]>::try_from) {
                latest = latest.max(Millis(u64::from_be_bytes(until)));
            }
        });
        latest
    }

    /// Encodes the duration and the user as the value of the *grant*, the record that creates the
    /// lease.
    pub fn grant(&self) -> [[u8; 8]; 2] {
        [self.duration, self.user].map(u64::to_be_bytes)
    }

    /// Encodes `until` as the value of the *term*, the record that each renewal rewrites.
    pub fn term(&self) -> [u8; 8] {
        self.until.0.to_be_bytes()
    }

    /// Returns true if the lease has not ended at `now`. Only then do readers see its records, and
    /// only then can it be renewed.
    pub fn is_live(&self, now: Millis) -> bool {
        now < self.until
    }
}

/// The facts that a node needs for freeing the records of ended leases, and that it cannot derive
/// from the table's records. Snapshots and sync responses therefore carry them.
/// `replica/leases.rs` explains their use.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct LeaseNotes {
    /// The *loss notes*: the lease and dot of each record that was freed although it may exist on
    /// no other node. If such a lease becomes live again without the record, the lease is revoked.
    /// A placeholder dot, whose origin is the lease itself, stands for any record of that lease.
    pub losses: Vec<(LeaseId, Dot)>,
    /// The nodes that were removed from the membership, but may still be running. A restarted
    /// process has never had contact with these nodes. Without this list it could not tell which
    /// leases they know, or how long records have already been kept for them.
    pub forgotten: Vec<ForgottenNode>,
}

/// A process that was removed from the membership, but may be running on another side of a
/// partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForgottenNode {
    /// The process that was forgotten.
    pub process: Incarnation,
    /// The time of the last contact with the process. The process cannot know a lease that was
    /// granted after this time.
    pub since: Millis,
    /// The writes that the process is known to have.
    pub confirmed: VersionVector,
    /// True while this node still waits for the process to return. Until then, records of ended
    /// leases that the process lacks are kept, because a client may be renewing those leases there.
    pub is_awaited: bool,
}
