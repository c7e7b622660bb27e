//! Client leases: owners of records that last as long as a client renews them.
//!
//! For example, a chat server takes a lease and writes `ada` with it. If the server dies, the
//! renewals stop, and every node hides `ada` by itself when the term is over. No node writes
//! anything for that.
//!
//! A lease is stored as two records of its table. The *grant* is written once, and deleting it
//! revokes the lease for good. The *term* has the time at which the lease ends, and is rewritten at
//! each renewal. Readers must not see these two records, so their owner is a pseudo-process that is
//! never up, the lease's *keeper*. The records that a client writes with the lease have the lease
//! itself as their owner.
//!
//! This file defines the formats. `replica/leases` has the index of a table's leases, and the rules
//! by which their records are hidden and freed.

use crate::causality::{Dot, VersionVector};
use crate::entry::EntryRef;
use crate::id::Incarnation;
use crate::time::Millis;
use alloc::vec::Vec;
use core::fmt;

/// The number of random bits in a lease id. In an [`Incarnation`], the remaining bits are a tag
/// that distinguishes a lease or a keeper from a process.
const BITS: u32 = 40;

const OWNER: u64 = 0x1e_a5_e0;

const KEEPER: u64 = 0x1e_a5_e1;

/// The id of a client's lease. Its text is ten hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LeaseId(u64);

impl LeaseId {
    /// The prefix of the keys of all grants and terms.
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

    /// Returns the lease that `owner` stands for. `None` for a process or a keeper.
    #[inline]
    pub fn of_owner(owner: Incarnation) -> Option<LeaseId> {
        (owner.0 >> BITS == OWNER).then(|| LeaseId::new(owner.0))
    }

    /// Returns the lease whose keeper is `owner`. The keeper owns the lease's grant and term.
    #[inline]
    pub fn of_keeper(owner: Incarnation) -> Option<LeaseId> {
        (owner.0 >> BITS == KEEPER).then(|| LeaseId::new(owner.0))
    }

    /// Returns the lease that `entry` belongs to, as a record, a grant or a term.
    #[inline]
    pub fn of_entry(entry: &EntryRef<'_>) -> Option<LeaseId> {
        let owner = entry.meta.owner?;
        LeaseId::of_owner(owner).or(LeaseId::of_keeper(owner))
    }

    /// Returns the lease whose grant has this key.
    pub fn of_grant(key: &[u8]) -> Option<LeaseId> {
        let id = key.strip_prefix(&LeaseId::RECORDS)?.strip_suffix(b"g")?;
        Some(LeaseId::new(u64::from_be_bytes(id.try_into().ok()?)))
    }

    /// The owner of the records that were written with the lease.
    pub fn owner(self) -> Incarnation {
        Incarnation(OWNER << BITS | self.0)
    }

    /// The owner of the lease's two internal records, the grant and the term.
    pub fn keeper(self) -> Incarnation {
        Incarnation(KEEPER << BITS | self.0)
    }

    /// The keys of the grant and of the term.
    pub fn records(self) -> [[u8; 13]; 2] {
        [b'g', b't'].map(|kind| {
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

/// A lookup function: calls its second argument for every version of a key, hidden ones included.
pub type EntryLookup<'e> = &'e dyn Fn(&[u8], &mut dyn FnMut(EntryRef<'_>));

/// The content of a lease whose grant is stored on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientLease {
    /// The milliseconds for which the lease lasts after each renewal.
    pub duration: u64,
    /// The id of the user that took the lease.
    pub user: u64,
    /// The end of the current term. After concurrent renewals, the latest end counts.
    pub until: Millis,
}

impl ClientLease {
    /// Reads a lease from its records. `None` without a grant.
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

    /// Reads the end of the latest term of a lease, or 0 if no term is stored.
    pub fn read_term(id: LeaseId, entries: EntryLookup<'_>) -> Millis {
        let mut latest = Millis(0);
        entries(&id.records()[1], &mut |entry| {
            if let Some(Ok(until)) = entry.value.map(<[u8; 8]>::try_from) {
                latest = latest.max(Millis(u64::from_be_bytes(until)));
            }
        });
        latest
    }

    /// Encodes the value of the grant record.
    pub fn grant(&self) -> [[u8; 8]; 2] {
        [self.duration, self.user].map(u64::to_be_bytes)
    }

    /// Encodes the value of the term record.
    pub fn term(&self) -> [u8; 8] {
        self.until.0.to_be_bytes()
    }

    /// Returns true if the lease shows its records at `now`, and can be renewed.
    pub fn is_live(&self, now: Millis) -> bool {
        now < self.until
    }
}

/// The state of freeing leases that cannot be derived from a table's records. Snapshots and sync
/// responses therefore carry it. `replica/leases/reclaiming.rs` explains its use.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct LeaseNotes {
    /// The *loss notes*: records of leases that were freed although no other node may have them. A
    /// dot whose origin is the lease itself stands for any record of that lease.
    pub losses: Vec<(LeaseId, Dot)>,
    /// The forgotten nodes. A restarted process has never had contact with them, so it could not
    /// tell by itself which leases they know, or how long records have been kept for them.
    pub forgotten: Vec<ForgottenNode>,
}

/// A process that was removed from the membership, but may be running on another side of a
/// partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForgottenNode {
    /// The process that was forgotten.
    pub process: Incarnation,
    /// The time of the last contact. The process knows no lease that was granted later.
    pub since: Millis,
    /// The writes that the process is known to have.
    pub confirmed: VersionVector,
    /// True while records that the process lacks are still kept for it.
    pub is_awaited: bool,
}
