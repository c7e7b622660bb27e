//! Index of the keys that hold siblings, with the alarms of unresolved conflicts.

use crate::clock::Dot;
use crate::entry::Entry;
use crate::replica::Replica;
use crate::store::Store;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Bound;

/// Bytes of copied values after which [`Siblings::resolvable`] examines no further key.
const MAX_COPIED_BYTES: usize = 1 << 20;

/// The keys that hold more than one value.
#[derive(Default, Debug)]
pub struct Siblings {
    keys: BTreeMap<Box<[u8]>, Alarm>,
    /// The last key that [`Siblings::resolvable`] examined; `None` to start from the first key.
    cursor: Option<Box<[u8]>>,
    alarms: usize,
}

/// The start time and the cause of a key's alarm; `None` if the key has no alarm.
type Alarm = Option<(Millis, Box<str>)>;

/// A key whose siblings are all stable, so that its conflict may be resolved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResolvableKey {
    /// The key that holds the siblings.
    pub key: Box<[u8]>,
    /// The visible values of the key, the newest last.
    pub siblings: Vec<Entry>,
}

impl ResolvableKey {
    /// Returns true if all siblings have the same value: there is no conflict, and any of them can
    /// take the place of all.
    pub fn agree(&self) -> bool {
        self.siblings.windows(2).all(|pair| pair[0].value == pair[1].value)
    }
}

/// A key that waits for a decision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unresolved {
    /// The key that holds the siblings.
    pub key: Box<[u8]>,
    /// The time since which the key has been waiting for a decision.
    pub since: Millis,
    /// The reason why the policy did not decide.
    pub cause: Box<str>,
}

/// The outcome of a conflict, which takes the place of siblings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resolution<'a> {
    /// Replaces the siblings with a value.
    Value {
        /// The value that replaces the siblings.
        value: &'a [u8],
        /// Expiry time of the value.
        expires: Option<Millis>,
    },
    /// Replaces the siblings with a value that counts as a renewal of one of them (rule 9).
    Amend {
        /// The value that replaces the siblings.
        value: &'a [u8],
        /// The sibling whose original and expiry the value gets.
        sibling: &'a Entry,
    },
    /// Deletes all siblings.
    Delete,
    /// Keeps this sibling as it is. The others are deleted.
    Keep(&'a Entry),
}

impl<'a> Resolution<'a> {
    /// The value to write and its expiry; none if nothing is written.
    pub(crate) fn value(self) -> (Option<&'a [u8]>, Option<Millis>) {
        match self {
            Resolution::Value { value, expires } => (Some(value), expires),
            Resolution::Amend { value, sibling } => (Some(value), sibling.expires),
            Resolution::Delete | Resolution::Keep(_) => (None, None),
        }
    }
}

impl Siblings {
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn keys(&self) -> Vec<Box<[u8]>> {
        self.keys.keys().cloned().collect()
    }

    /// Number of keys that wait for a decision.
    pub fn alarms(&self) -> usize {
        self.alarms
    }

    /// Notes that `key` now holds `values` values. Returns true if this change ends an alarm.
    pub(super) fn count(&mut self, key: &[u8], values: usize) -> bool {
        let before = if values > 1 {
            // A changed set of siblings is a new conflict, so the old alarm ends here too.
            self.keys.insert(key.into(), None)
        } else {
            self.keys.remove(key)
        };
        let is_over = before.flatten().is_some();
        self.alarms -= usize::from(is_over);
        debug_assert!(self.alarms <= self.keys.len(), "only a key with siblings has an alarm");
        is_over
    }

    /// Ends all alarms. Returns their keys.
    pub(super) fn end_alarms(&mut self) -> Vec<Box<[u8]>> {
        self.alarms = 0;
        let keys = self.keys.iter_mut();
        keys.filter_map(|(key, alarm)| alarm.take().map(|_| key.clone())).collect()
    }

    /// Raises the alarm of `key`. Returns true if it is new, and `None` if the key has no siblings.
    pub(super) fn raise(&mut self, key: &[u8], now: Millis, cause: &str) -> Option<bool> {
        let alarm = self.keys.get_mut(key)?;
        let is_new = alarm.is_none();
        if is_new {
            *alarm = Some((now, cause.into()));
            self.alarms += 1;
        }
        Some(is_new)
    }

    /// At most `limit` keys that wait for a decision, starting at the key `from`.
    pub fn unresolved(&self, from: &[u8], limit: usize) -> Vec<Unresolved> {
        let range = (Bound::Included(from), Bound::Unbounded);
        let found = self.keys.range::<[u8], _>(range).filter_map(|(key, alarm)| {
            let (since, cause) = alarm.clone()?;
            Some(Unresolved { key: key.clone(), since, cause })
        });
        found.take(limit).collect()
    }

    /// Returns the alarm of `key`, if the key waits for a decision.
    pub fn unresolved_key(&self, key: &[u8]) -> Option<Unresolved> {
        let (since, cause) = self.keys.get(key)?.clone()?;
        Some(Unresolved { key: key.into(), since, cause })
    }

    /// Returns the next keys that can be resolved: their siblings are all stable, not yet outcomes,
    /// and raise no alarm. Examines at most `limit` keys, and fewer if their values are large.
    pub(super) fn resolvable<S: Store>(
        &mut self,
        replica: &Replica<S>,
        mut is_stable: impl FnMut(&Replica<S>, Dot) -> bool,
        now: Millis,
        limit: usize,
    ) -> Vec<ResolvableKey> {
        let from = self.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let range = (from.as_ref().map(|key| &**key), Bound::Unbounded);
        let next: Vec<(&Box<[u8]>, &Alarm)> =
            self.keys.range::<[u8], _>(range).take(limit).collect();
        let mut found = Vec::new();
        let mut bytes = 0;
        for (key, _) in next.iter().filter(|(_, alarm)| alarm.is_none()) {
            // A hidden or expired value is not part of a conflict.
            let siblings = replica.visible(key, now);
            // An event that is not stable may still turn out to be overwritten.
            let all_stable = siblings.iter().all(|entry| is_stable(replica, entry.dot));
            // Two leaders may both have written an outcome. If outcomes were resolved again, the
            // leaders would overwrite each other for ever (rule 8).
            let settled = siblings.iter().all(|entry| entry.meta.is_resolution);
            if siblings.len() > 1 && all_stable && !settled {
                let values = siblings.iter().filter_map(|entry| entry.value.as_deref());
                bytes += values.map(<[u8]>::len).sum::<usize>();
                found.push(ResolvableKey { key: (*key).clone(), siblings });
            }
            if bytes >= MAX_COPIED_BYTES {
                self.cursor = Some((*key).clone());
                return found;
            }
        }
        // Fewer than `limit` keys means that the scan is complete, and the next call starts over.
        let last = next.last().filter(|_| next.len() == limit).map(|(key, _)| (*key).clone());
        self.cursor = last;
        found
    }
}
