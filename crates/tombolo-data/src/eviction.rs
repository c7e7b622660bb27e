//! Eviction: a table with an eviction policy deletes keys when the memory is nearly full.
//!
//! An eviction is an ordinary delete, so it reaches every node and merges like any other. The node
//! that executes a write makes room for it. A key is evicted as a whole.

use crate::encoding::PartKey;
use crate::error::TransactionError;
use crate::records::Records;
use crate::transaction::Transaction;
use crate::writes::Kind;
use std::vec::IntoIter;
use tombolo_core::{EntryRef, Evict, Millis};

/// Number of keys that are sampled to choose victims. Redis samples 5 for each eviction.
const SAMPLE: usize = 64;

/// Maximum number of records that a search examines. Eligible ones may be rare if the policy evicts
/// only keys with an expiry.
const LOOKED_AT: usize = 4_096;

/// Delay after a fruitless search before the next one, in milliseconds.
const AGAIN: u64 = 10;

/// Maximum number of candidates for one transaction, which holds the table's lock meanwhile.
const MOST: usize = 10_000;

/// Bytes that a record takes beside its key and value.
pub(crate) const OVERHEAD: usize = 48;

/// The keys that are to be evicted next.
#[derive(Default)]
pub(crate) struct Evictor {
    chosen: IntoIter<Candidate>,
    /// Position in the table at which the next search begins.
    hand: u64,
    /// Time before which no search begins.
    not_before: Millis,
}

struct Candidate {
    /// Rank among the candidates: the lowest is evicted first.
    rank: u64,
    key: Box<[u8]>,
    expires: Option<Millis>,
    size: usize,
}

impl Candidate {
    /// Returns the candidate for a record. Only the first record of a collection yields one, so
    /// that the collection counts once.
    fn of(records: &dyn Records, key: &[u8], entry: EntryRef<'_>, now: Millis) -> Option<Self> {
        let size = OVERHEAD + key.len() + entry.value.map_or(0, <[u8]>::len);
        let Some(part) = PartKey::parse(key) else {
            return Some(Candidate { rank: 0, key: key.into(), expires: entry.expires, size });
        };
        let found = records.collection(part.key, now)?;
        let (first, _) = found.entries().next()?;
        (first == part).then(|| Candidate {
            rank: 0,
            key: part.key.into(),
            expires: found.lifetime().and_then(|lifetime| lifetime.expires()),
            // Estimate the size by assuming that all members are as large as the first.
            size: found.count() * size,
        })
    }
}

impl Evictor {
    /// Deletes keys of about `bytes` bytes in `transaction`, none of which `is_spared`. Returns
    /// their number.
    pub(crate) fn evict(
        &mut self,
        transaction: &mut Transaction<'_>,
        bytes: usize,
        is_spared: &dyn Fn(&[u8]) -> bool,
    ) -> Result<u64, TransactionError> {
        let policy = transaction.start.rules.evict;
        let mut freed = 0;
        let mut evicted = 0;
        // The table does not change before the commit, so a second search would find the same keys.
        let mut may_search = policy != Evict::NoEviction;
        for _ in 0..MOST {
            if self.chosen.len() == 0 && std::mem::take(&mut may_search) {
                self.search(transaction.records, policy, transaction.start.now);
            }
            let Some(victim) = self.chosen.next() else { break };
            // The key may have lost its expiry since it was chosen.
            let is_eligible = !policy.only_expiring()
                || transaction.value(&victim.key, |value| value.expires().is_some());
            if is_eligible && !is_spared(&victim.key) && evict_key(transaction, &victim.key)? {
                debug_assert!(!transaction.exists(&victim.key), "a key is evicted as a whole");
                evicted += 1;
                freed += victim.size;
            }
            if freed >= bytes {
                break;
            }
        }
        Ok(evicted)
    }

    /// Returns true if there are candidates, or a search at `now` may find some.
    pub(crate) fn may_find(&self, now: Millis) -> bool {
        self.chosen.len() > 0 || now >= self.not_before || self.not_before.is_far_after(now)
    }

    /// Samples the next keys, and chooses the quarter that is best to evict. The search cycles
    /// through the table, and each visit lowers a record's usage level. So "unused" means not used
    /// since the last cycle.
    #[deny(clippy::wildcard_enum_match_arm)]
    fn search(&mut self, records: &dyn Records, policy: Evict, now: Millis) {
        // For LFU a visit lowers the usage level by one, which halves the count. Otherwise it
        // clears the level.
        let goes_by_number = matches!(policy, Evict::AllKeysLfu | Evict::VolatileLfu);
        let fade = if goes_by_number { 1 } else { u32::MAX };
        let mut found = Vec::new();
        let mut looked_at = 0;
        let start = self.hand;
        let mut has_wrapped = false;
        while found.len() < SAMPLE && looked_at < LOOKED_AT && !(has_wrapped && self.hand >= start)
        {
            self.hand = records.sample(self.hand, now, fade, &mut |key, entry, used| {
                looked_at += 1;
                let Some(mut candidate) = Candidate::of(records, key, entry, now) else { return };
                if policy.only_expiring() && candidate.expires.is_none() {
                    return;
                }
                candidate.rank = match policy {
                    Evict::NoEviction => return,
                    Evict::AllKeysLru | Evict::VolatileLru => u64::from(used > 0),
                    Evict::AllKeysLfu | Evict::VolatileLfu => used.into(),
                    Evict::AllKeysRandom | Evict::VolatileRandom => 0,
                    Evict::VolatileTtl => candidate.expires.map_or(u64::MAX, |at| at.0),
                    _ => unreachable!("clippy refuses an eviction policy without an arm"),
                };
                found.push(candidate);
            });
            if self.hand == 0 && std::mem::replace(&mut has_wrapped, true) {
                break;
            }
        }
        if found.is_empty() {
            self.not_before = now.plus(AGAIN);
        }
        found.sort_by_key(|candidate| candidate.rank);
        found.truncate(found.len().div_ceil(4));
        self.chosen = found.into_iter();
    }
}

/// Deletes whatever a key holds, as [`Transaction::delete`] does, but with as few resets of sums as
/// possible. A reset takes more room than its sum until every member has it. Returns false if the
/// key held nothing.
fn evict_key(transaction: &mut Transaction<'_>, key: &[u8]) -> Result<bool, TransactionError> {
    let has_string = transaction.record(key, |entry| entry.is_some());
    if has_string {
        transaction.write(key, Kind::Delete, &[], None)?;
    }
    let Some(found) = transaction.collection(key) else { return Ok(has_string) };
    // A reset is needed only if a concurrent increment could bring back a part of a number.
    let is_single_record = !has_string && found.entries().nth(1).is_none();
    for (part, entry) in found.entries() {
        if is_single_record {
            transaction.delete_part(part)?;
        } else {
            transaction.remove_part(part, entry)?;
        }
    }
    Ok(has_string || found.of().is_some())
}
