//! Conflicts of a table, and the outcomes that end them (rule 8).

use super::Table;
use crate::clock::Dot;
use crate::conflict::{ConflictLog, Resolution, ResolvableKey, Unresolved};
use crate::entry::Entry;
use crate::replica::{Discarded, LocalWrite};
use crate::store::Store;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

impl<S: Store> Table<S> {
    /// The conflict ledger: events that merges discarded, or could not decide.
    pub fn conflict_log(&self) -> &ConflictLog {
        self.content.conflicts().conflict_log()
    }

    /// Records in the ledger a value that was deleted because another key hid it from readers.
    pub fn note_hidden(&mut self, now: Millis, key: &[u8], lost: Entry) {
        let discarded = Discarded { kept: None, lost: Vec::from([lost]), by_resolution: true };
        self.content.note_discarded(now, key, discarded);
    }

    /// Returns true if a key holds more than one value.
    pub fn has_siblings(&self) -> bool {
        self.sibling_keys() > 0
    }

    /// Number of keys that hold more than one value.
    pub fn sibling_keys(&self) -> usize {
        self.content.conflicts().siblings().len()
    }

    /// Returns a copy of all keys that hold more than one value.
    pub fn keys_with_siblings(&self) -> Vec<Box<[u8]>> {
        self.content.conflicts().siblings().keys()
    }

    /// Number of keys that wait for a decision.
    pub fn alarms(&self) -> usize {
        self.content.conflicts().siblings().alarms()
    }

    /// At most `limit` keys that wait for a decision, starting at the key `from`.
    pub fn unresolved(&self, from: &[u8], limit: usize) -> Vec<Unresolved> {
        self.content.conflicts().siblings().unresolved(from, limit)
    }

    /// Returns the alarm of `key`, if the key waits for a decision.
    pub fn unresolved_key(&self, key: &[u8]) -> Option<Unresolved> {
        self.content.conflicts().siblings().unresolved_key(key)
    }

    /// Returns the next keys that can be resolved: their siblings are all stable, not yet outcomes,
    /// and raise no alarm. Examines at most `limit` keys, and fewer if their values are large.
    pub fn resolvable(&mut self, now: Millis, limit: usize) -> Vec<ResolvableKey> {
        if self.paused {
            return Vec::new();
        }
        let mut stable = BTreeMap::new();
        let stability = &self.stability;
        self.content.resolvable(
            |replica, Dot { origin, seq }| {
                seq <= *stable.entry(origin).or_insert_with(|| stability.stable(origin, replica))
            },
            now,
            limit,
        )
    }

    /// Raises an alarm, because the policy leaves the siblings of a key to a person. Returns false
    /// if the key does not hold these siblings any more.
    pub fn alarm(&mut self, resolvable: &ResolvableKey, now: Millis, cause: &str) -> bool {
        self.content.alarm(resolvable, now, cause)
    }

    /// Ends all alarms, because the policy has got its function. Their keys are judged again.
    pub fn end_alarms(&mut self) {
        self.content.end_alarms();
    }

    /// The outcome that keeps `sibling`. The sibling is normally not rewritten: a concurrent delete
    /// would miss the new write, and the value would come back.
    pub fn keeping<'e>(&self, sibling: &'e Entry) -> Resolution<'e> {
        match &sibling.value {
            // A table that was once last-writer-wins still keeps tombstones. The tombstone for the
            // other siblings could remove the chosen one too, so the chosen one is renewed.
            Some(value)
                if self.content.replica().remembers_deletes_of(sibling.meta.config_version) =>
            {
                Resolution::Amend { value, sibling }
            }
            _ => Resolution::Keep(sibling),
        }
    }

    /// Writes an outcome that replaces the siblings, if the key still holds exactly those siblings.
    /// The op must be sent to every attached peer, like that of any write.
    pub fn resolve(
        &mut self,
        now: Millis,
        resolvable: &ResolvableKey,
        resolved: Resolution<'_>,
    ) -> Option<LocalWrite<'_>> {
        if self.paused {
            return None;
        }
        // A cleared sibling must not be chosen over one that stays.
        self.content.free(&resolvable.key);
        // The policy ran without the lock. If the key has changed meanwhile, the outcome is
        // dropped.
        if self.visible(&resolvable.key, now) != resolvable.siblings {
            return None;
        }
        let all = resolvable.siblings.iter().map(|entry| entry.dot);
        let dots: Vec<Dot> =
            all.filter(|dot| !matches!(resolved, Resolution::Keep(it) if it.dot == *dot)).collect();
        let (value, _) = resolved.value();
        // An outcome that equals a sibling keeps that sibling's owner.
        let chosen = resolvable.siblings.iter().rev();
        let chosen =
            chosen.filter(|_| value.is_some()).find(|entry| entry.value.as_deref() == value);
        let owner = chosen.and_then(|entry| self.owner_of_copy(entry));
        Some(self.content.write_resolution(now, &resolvable.key, dots, resolved, owner))
    }

    /// Deletes the next renewals of a value that another node deleted concurrently (rule 9), and
    /// returns their key. Call this after ops and sync messages, until it returns `None`. The op
    /// must be sent to every attached peer, like that of any write.
    pub fn delete_stale_ttl_updates(&mut self, now: Millis) -> Option<(Box<[u8]>, LocalWrite<'_>)> {
        if self.paused { None } else { self.content.delete_stale_ttl_updates(now) }
    }

    /// Notes if the table is held apart from any peer. No renewal is overtaken meanwhile.
    pub fn set_merge_blocked(&mut self, is_merge_blocked: bool) {
        self.content.recent_deletes_mut().set_merge_blocked(is_merge_blocked);
    }

    /// Rewrites the value of `key`, to override another island's writes `exclusive` or its delete.
    /// Also returns the entry that was rewritten, or `None` if a delete was written.
    pub fn override_writes(
        &mut self,
        now: Millis,
        key: &[u8],
        exclusive: &[Dot],
    ) -> Option<(LocalWrite<'_>, Option<Entry>)> {
        self.syncs.override_writes(&mut self.content, now, key, exclusive)
    }
}
