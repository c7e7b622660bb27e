//! Eviction: a table with an eviction policy deletes records when the memory is nearly full.
//!
//! An eviction is an ordinary delete, so it reaches every node and merges like any other. The node
//! that takes a write makes room for it, and so no node has to tell another how full it is. A
//! collection is evicted as a whole, a large one in steps.

use super::plan::STEP;
use super::{Machine, SharedTable};
use crate::clock::millis_at;
use crate::shared::MAX_BATCH_WRITES;
use std::sync::atomic::Ordering::Relaxed;
use std::vec::IntoIter;
use tombolo_core::{Change, EntryRef, Evict, Millis};
use tombolo_data::encoding::{PartKey, Sum};
use tombolo_store::{Reader, SHARDS};

/// Number of records that are sampled to choose victims. Redis samples 5 for each eviction.
const SAMPLE: usize = 64;

/// Maximum number of records that a search examines. Eligible ones may be rare if the policy evicts
/// only records with an expiry.
const LOOKED_AT: usize = 4_096;

/// Delay after a fruitless search before the next one, in milliseconds.
const AGAIN: u64 = 10;

/// Maximum number of evictions for one write, which holds the lock meanwhile.
const MOST: usize = 10_000;

/// Maximum number of times that one write evicts for itself, while the table is over its limit.
const ROUNDS: usize = 16;

/// Bytes that a record takes beside its key and value.
const OVERHEAD: usize = 48;

/// The key of a record that is to be deleted, or of a sum with the reset that replaces it.
type Removal = (Vec<u8>, Option<Vec<u8>>);

/// The records that are to be evicted next.
#[derive(Default)]
pub(super) struct Evictor {
    chosen: IntoIter<Candidate>,
    /// Position in the table at which the next search begins.
    hand: u64,
    /// Time before which no search begins.
    not_before: Millis,
    /// Keys of the collections that are about to be written. If one of them were evicted now, it
    /// would be left with its new members only.
    spared: Vec<Box<[u8]>>,
    /// The key of a large collection whose eviction has begun, and the number of steps that are
    /// left. Counting the steps ends the eviction even if clients keep adding members.
    unfinished: Option<(Box<[u8]>, usize)>,
}

struct Candidate {
    /// Rank among the candidates: the lowest is evicted first.
    rank: u64,
    key: Box<[u8]>,
    expires: Option<Millis>,
    size: usize,
    /// Number of members, if the key holds a collection.
    members: usize,
}

impl Candidate {
    /// Returns the eviction candidate for a record. Only the first record of a collection yields
    /// one, so that the collection counts once.
    fn of(records: &Reader, key: &[u8], entry: EntryRef<'_>, now: Millis) -> Option<Candidate> {
        let size = OVERHEAD + key.len() + entry.value.map_or(0, <[u8]>::len);
        let Some(part) = PartKey::parse(key) else {
            let expires = entry.expires;
            return Some(Candidate { rank: 0, key: key.into(), expires, size, members: 0 });
        };
        let found = records.collections().get(part.key, || now)?;
        let (first, _) = found.records().next()?;
        let members = found.members().map_or(0, |members| members.len());
        (first == part).then(|| Candidate {
            rank: 0,
            key: part.key.into(),
            expires: found.expires().map(millis_at),
            // Estimate the size by assuming that all members are as large as the first.
            size: members.max(1) * size,
            members,
        })
    }
}

impl Evictor {
    /// Protects the collections that `records` belong to from eviction, until the next call.
    pub(super) fn spare<'k>(&mut self, records: impl Iterator<Item = &'k [u8]>) {
        self.spared.clear();
        let keys = records.filter_map(PartKey::parse).map(|part| part.key);
        for key in keys {
            // The records of a collection come one after the other.
            if self.spared.last().is_none_or(|last| **last != *key) {
                self.spared.push(key.into());
            }
        }
    }

    fn next(&mut self, records: &Reader, policy: Evict, now: Millis) -> Option<Candidate> {
        if self.chosen.len() == 0 && now >= self.not_before {
            self.chosen = self.choose(records, policy, now).into_iter();
            if self.chosen.len() == 0 {
                self.not_before = now.plus(AGAIN);
            }
        }
        self.chosen.next()
    }

    /// Samples the next records, and returns the quarter that is best to evict. The search cycles
    /// through the table, and each visit lowers a record's usage level. So "unused" means not used
    /// since the last cycle.
    #[deny(clippy::wildcard_enum_match_arm)]
    fn choose(&mut self, records: &Reader, policy: Evict, now: Millis) -> Vec<Candidate> {
        // For LFU a visit lowers the usage level by one, which halves the count. Otherwise it
        // clears the level.
        let goes_by_number = matches!(policy, Evict::AllKeysLfu | Evict::VolatileLfu);
        let fade = if goes_by_number { 1 } else { u32::MAX };
        let mut found = Vec::new();
        let mut looked_at = 0;
        // A step covers at most one shard, either of small collections or of other records. So the
        // loop makes at most one cycle through a small table, and finds no record twice.
        for _ in 0..2 * SHARDS {
            self.hand = records.review(self.hand, now, fade, |key, entry, used| {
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
            if found.len() >= SAMPLE || looked_at >= LOOKED_AT {
                break;
            }
        }
        found.sort_by_key(|candidate| candidate.rank);
        found.truncate(found.len().div_ceil(4));
        found
    }
}

impl SharedTable {
    /// Returns true if neither this table nor the node is short of memory for `bytes` more bytes.
    #[inline]
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        let limit = self.max_bytes.load(Relaxed);
        let is_short = self.memory.is_short() && !self.writes_when_full.load(Relaxed);
        self.records.bytes().saturating_add(bytes) <= limit && !is_short
    }

    /// Makes room for a write of `bytes` bytes, if memory is short. Returns false if the write must
    /// be refused.
    pub(super) fn make_room(&self, machine: &mut Machine, time: Millis, bytes: usize) -> bool {
        let mut excess = self.excess(machine, bytes);
        if self.has_room(bytes) || excess == 0 && !self.memory.is_short() {
            return true;
        }
        let mut evicted = false;
        // One round may not be enough: sizes are estimates, and changes of an expiry may have taken
        // the table over its limit.
        for _ in 0..ROUNDS {
            // Evict twice the write's size, so that memory pressure falls. Deletes are remembered
            // until every node has seen them, so the memory is freed a little later.
            evicted |= self.evict(machine, time, 2 * (bytes + OVERHEAD));
            let before = std::mem::replace(&mut excess, self.excess(machine, bytes));
            if excess == 0 || excess >= before {
                break;
            }
        }
        excess == 0 && (!self.memory.is_full() || evicted && self.memory.has_headroom())
    }

    /// Returns by how many bytes a write of `bytes` bytes would exceed the table's limit.
    /// Lifetime records of emptied collections do not count, because they are about to be deleted.
    fn excess(&self, machine: &Machine, bytes: usize) -> usize {
        let held = self.records.bytes().saturating_sub(machine.emptied.bytes());
        held.saturating_add(bytes).saturating_sub(self.max_bytes.load(Relaxed))
    }

    /// Evicts about `bytes` bytes of records, if the table has that many eligible ones. The node
    /// calls this when this table gets too few writes to make room for other tables.
    pub(crate) fn evict_some(&self, time: Millis, bytes: usize) {
        self.evict(&mut self.machine.lock(), time, bytes);
    }

    /// Returns false if there was nothing to evict.
    fn evict(&self, machine: &mut Machine, time: Millis, bytes: usize) -> bool {
        // Do not evict while joining or paused. A delete reaches every node, and a joining node may
        // be the only one that is short of memory.
        if !self.is_writable() || machine.table.is_paused() {
            return false;
        }
        let policy = self.declaration.load().evict;
        let mut freed = 0;
        for _ in 0..MOST {
            if policy == Evict::NoEviction || freed >= bytes {
                break;
            }
            // Finish evicting a large collection before choosing other keys.
            if let Some(size) = self.evict_on(machine, time) {
                freed += size;
                continue;
            }
            let Some(victim) = machine.evictor.next(&self.records, policy, time) else { break };
            if machine.evictor.spared.contains(&victim.key) {
                continue;
            }
            if victim.members > MAX_BATCH_WRITES {
                machine.evictor.unfinished = Some((victim.key, victim.members / STEP));
                self.memory.count_eviction();
                continue;
            }
            if self.evict_key(machine, time, &victim.key) {
                self.memory.count_eviction();
            }
            freed += victim.size;
        }
        freed > 0
    }

    /// Does the next step of evicting a large collection, and returns a low estimate of the bytes
    /// that it frees. Returns `None` if no such eviction is under way, or if the table is paused.
    pub(super) fn evict_on(&self, machine: &mut Machine, time: Millis) -> Option<usize> {
        let (key, steps) = machine.evictor.unfinished.take_if(|_| !machine.table.is_paused())?;
        // The last step takes whatever members the key holds by then.
        let removals = self.removals(&key, time, if steps > 0 { STEP } else { MAX_BATCH_WRITES });
        self.remove(machine, time, &removals);
        if steps > 0 && !removals.is_empty() {
            machine.evictor.unfinished = Some((key, steps - 1));
        }
        Some(OVERHEAD * removals.len())
    }

    /// Deletes whatever a key holds. Returns false if the key held nothing.
    fn evict_key(&self, machine: &mut Machine, time: Millis, key: &[u8]) -> bool {
        let mut removals = self.removals(key, time, usize::MAX);
        if removals.is_empty() {
            return self.write_unchecked(machine, time, key, Change::Delete).is_some();
        }
        // Also delete the string record, which a number may have beside its increments.
        removals.push((key.to_vec(), None));
        self.remove(machine, time, &removals)
    }

    /// Returns the writes that remove the first `most` members of a key.
    fn removals(&self, key: &[u8], time: Millis, most: usize) -> Vec<Removal> {
        let Some(found) = self.records.collections().get(key, || time) else { return Vec::new() };
        let is_single_sum = found.is_number()
            && found.records().nth(1).is_none()
            && self.records.get(key, || time).is_none();
        let removal = |(part, sum): (PartKey<'_>, Option<Sum>)| {
            // A reset takes more room than its sum until every member has it. It is needed only if
            // a concurrent increment could bring back a part of the number.
            let needs_reset = !is_single_sum && !Sum::is_of(self.me, part.name);
            (part.to_bytes(), sum.filter(|_| needs_reset).map(|sum| sum.reset().to_bytes()))
        };
        found.records().take(most).map(removal).collect()
    }

    /// Applies the removals. Returns false if none of them caused a write.
    fn remove(&self, machine: &mut Machine, time: Millis, removals: &[Removal]) -> bool {
        let changes = removals.iter().map(|(record, reset)| {
            let change = match reset {
                Some(value) => Change::Put { value, expires: None, owner: None },
                None => Change::Delete,
            };
            (&record[..], change)
        });
        self.write_in_batches(machine, time, &changes.collect::<Vec<_>>()).is_some()
    }
}
