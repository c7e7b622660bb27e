//! Leftovers: the records of expired and deleted collections, which readers do not see.
//!
//! They are kept for writes that another island may have made meanwhile. Expired members return if
//! that island renewed them in time. A lifetime covers the members that the island has added, and a
//! reset cancels a part of the sum that the island has extended. So leftovers wait until they are
//! stable, as far as they fit [`Limits::waiting_bytes`](tombolo_core::Limits::waiting_bytes). All
//! others are deleted at once (`docs/decisions/leftovers-wait-within-a-budget.md`).

use crate::encoding::{Lifetime, PartKey};
use crate::error::TransactionError;
use crate::records::Collection;
use crate::transaction::Transaction;
use crate::upkeep::Knowledge;
use std::{collections::BTreeMap, sync::Arc};
use tombolo_core::VersionVector;

/// Approximate memory of a leftover in bytes, beside its key and value. Most of it is its share of
/// the collection's index.
const OVERHEAD: usize = 400;

/// The keys whose leftovers wait to become stable. The first to come keep their places: an absent
/// member is most likely to know these keys.
#[derive(Default)]
pub(crate) struct Waiting {
    keys: BTreeMap<Box<[u8]>, Wait>,
    bytes: usize,
    /// The key whose leftovers did not fit, while they are deleted in several steps.
    too_large: Option<Box<[u8]>>,
}

/// The wait of one key.
pub(crate) struct Wait {
    bytes: usize,
    /// The lifetime, if it was to go and hid nothing any more.
    bare: Option<Lifetime>,
    /// The writes that this node had when it first found the collection so.
    since: Arc<VersionVector>,
}

impl Waiting {
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.keys().map(|key| &key[..])
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Wait> {
        let wait = self.keys.remove(key)?;
        self.bytes -= wait.bytes;
        debug_assert_eq!(self.keys.is_empty(), self.bytes == 0, "every wait gives its bytes back");
        Some(wait)
    }

    /// Returns the memory of `parts`, if they fit beside the leftovers that wait already.
    fn room_for<'p>(
        &self,
        mut parts: impl Iterator<Item = PartKey<'p>>,
        knowledge: &Knowledge<'_>,
    ) -> Option<usize> {
        let room = knowledge.limits.waiting_bytes.saturating_sub(self.bytes);
        parts.try_fold(0, |bytes, part| {
            Some(bytes + OVERHEAD + knowledge.size(part)).filter(|bytes| *bytes <= room)
        })
    }
}

/// Returns true if a collection has records that readers do not need.
pub(crate) fn has_any(found: &dyn Collection) -> bool {
    let is_spare = |lifetime: Lifetime| found.of().is_none() || lifetime.expires().is_none();
    found.lifetime().is_some_and(is_spare) || found.remains().next().is_some()
}

/// Confirms that a collection has expired, deletes some of its leftovers, or lets them wait.
/// `waited` is the key's wait so far. Returns true if the key needs another visit at once.
pub(crate) fn free(
    transaction: &mut Transaction<'_>,
    found: &dyn Collection,
    knowledge: &Knowledge<'_>,
    waited: Option<Wait>,
    waiting: &mut Waiting,
) -> Result<bool, TransactionError> {
    let now = transaction.start.now;
    let record = PartKey::lifetime(found.key());
    let lifetime = found.lifetime();
    if let Some(lifetime) = lifetime.filter(|lifetime| lifetime.deadline <= now) {
        // The end is written late, so that a node with a fast clock does not decide for all.
        let is_over = lifetime.deadline.plus(knowledge.limits.max_drift) <= now;
        if is_over {
            transaction.put_part(record, &lifetime.ended().to_bytes(), None)?;
        }
        return Ok(is_over);
    }
    let is_emptied = lifetime.is_some() && found.of().is_none();
    let is_spare = is_emptied || lifetime.is_some_and(|it| it.expires().is_none());
    let is_stable = knowledge.is_stable(&record.to_bytes());
    // The writes that removed the members are no records, so all writes until then must be stable.
    // A node that got the delete of the lifetime before them would show the members again.
    let is_leaving = is_emptied || is_spare && is_stable;
    // On a table that is catching up, `seen` may lack some of these writes.
    let is_whole = !transaction.records.is_catching_up();
    let bare = lifetime.filter(|_| is_whole && is_leaving && found.remains().next().is_none());
    let waited = waited.filter(|wait| bare.is_some() && wait.bare == bare);
    let since = waited.map_or_else(|| Arc::clone(&knowledge.seen), |wait| wait.since);
    let is_settled = is_whole && is_stable && knowledge.stable.includes(&since);
    let may_fit = waiting.too_large.take_if(|key| **key == *found.key()).is_none();
    let parts = found.remains().chain(is_leaving.then_some(record));
    let bytes = if may_fit { waiting.room_for(parts, knowledge) } else { None };
    // Members that a new collection under the same key has replaced wait for nothing.
    let members_wait = !is_stable && lifetime.is_some_and(Lifetime::has_ended);
    let waits = |name: &[u8], is_reset: bool| {
        bytes.is_some() && if is_reset { !knowledge.is_stable(name) } else { members_wait }
    };
    let before = transaction.written();
    let mut remains = found.remains();
    let is_clear = delete_unless(transaction, remains.by_ref().take(knowledge.limits.step), waits)?;
    let has_more = remains.next().is_some();
    if has_more && transaction.written() > before {
        // A step for short memory allows no waiting. That says nothing about the key's size.
        if bytes.is_none() && knowledge.limits.waiting_bytes > 0 {
            waiting.too_large = Some(found.key().into());
        }
        return Ok(true);
    }
    // The lifetime hides the remains, so it never goes before them. One that has members overrules
    // earlier expiries, and grows only with the live data, so it stays at least until it is stable.
    let is_alone = is_clear && !has_more;
    let alone = || waiting.room_for(is_leaving.then_some(record).into_iter(), knowledge);
    let bytes = if is_alone { alone() } else { bytes };
    if is_alone && is_leaving && (is_settled || bytes.is_none()) {
        transaction.delete_part(record)?;
    } else if let Some(bytes) = bytes.filter(|_| !is_clear || is_leaving) {
        waiting.bytes += bytes;
        waiting.keys.insert(found.key().into(), Wait { bytes, bare, since });
    }
    Ok(false)
}

/// Deletes each of `parts`, unless it `waits`. That gets the name of the record, and true for a
/// reset. Returns true if none is left.
fn delete_unless<'p>(
    transaction: &mut Transaction<'_>,
    parts: impl Iterator<Item = PartKey<'p>>,
    waits: impl Fn(&[u8], bool) -> bool,
) -> Result<bool, TransactionError> {
    let mut is_clear = true;
    for part in parts {
        let name = part.to_bytes();
        let is_reset = transaction.record(&name, |entry| Some(part.is_reset(entry?.value?)));
        // No delete reaches a field whose own expiry has passed. The core removes it.
        if is_reset.is_none_or(|is_reset| waits(&name, is_reset)) {
            is_clear = false;
        } else {
            transaction.delete_part(part)?;
        }
    }
    Ok(is_clear)
}
