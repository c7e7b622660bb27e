//! Compaction of the counter shards that ended processes have left.
//!
//! Every process that increments a counter adds a shard, so a counter would grow with each restart
//! of the leader. For example, `hits` has the shards 10, 20 and 5 of three ended processes. The
//! leader replaces them with one shard of 35, in two steps:
//!
//! 1. It *freezes* the three shards, which marks them as final.
//! 2. Once every node has the frozen shards, it adds their totals to one of them, normally the
//!    newest, and deletes the others.
//!
//! The wait between the steps makes a concurrent `DEL hits` safe. The deleter has seen all three
//! shards, so its reset of the remaining shard may cancel the entire 35. And two leaders that
//! compact at the same time write the same result.
//!
//! A *reset* is the write by which a delete cancels the increments in a shard. A *pass* is one scan
//! over all shards of the table, in short steps. The *roster* lists the processes that may still be
//! running; any other process has ended.
//!
//! Invariant: readers see the same number before and after each step.

use super::ClusterView;
use crate::encoding::{CollectionType, CounterShard, CounterTotal, Subkey};
use crate::error::TxResult;
use crate::records::Collection;
use crate::transaction::change_list::ChangeKind;
use crate::transaction::{Transaction, TransactionContext};
use std::cmp::Reverse;
use std::mem;
use std::sync::Arc;
use tombolo_core::{EntryRef, Incarnation, Roster, VersionVector};

/// The progress of *compaction* in one table, which combines the counter shards of ended processes.
/// It scans all shards once (a *pass*) after each change of the cluster's membership, and after
/// each sync that has brought writes.
#[derive(Default)]
pub(crate) struct ShardCompactor {
    /// The cluster's membership, and the table's count of syncs that brought writes, when the
    /// latest scan of the shards was planned. A change of either calls for a new scan.
    planned_for: (Arc<Roster>, u64),
    /// True if another pass must follow, because the membership has changed or a sync has brought
    /// writes.
    is_due: bool,
    /// True if another pass must follow, because a pass has found shards that it could not combine
    /// yet.
    is_unfinished: bool,
    pass: Option<CompactionPass>,
}

struct CompactionPass {
    /// This node's version vector when this scan of the shards was created. The scan begins only
    /// once these writes are stable, so it waits for a node that is down and lacks them.
    after: Arc<VersionVector>,
    /// True if an earlier pass has left shards for this pass to combine.
    is_follow_up: bool,
    /// The cursor of the scan of collections. `None` at its end.
    cursor: Option<u64>,
    /// The collections with shards that the scan has found, of which the last is being visited.
    keys: Vec<Box<[u8]>>,
    /// The cursor at which the next step resumes inside the collection `keys.last()`. 0 is the
    /// start of the collection.
    ///
    /// A step examines a limited number of elements, so a hash with a million incremented fields
    /// takes many steps. After the last field, the key is popped from `keys`, and this is 0 again.
    element: u64,
}

/// One stored shard of a counter, a hash field or a score.
struct StoredShard<'c> {
    subkey: Subkey<'c>,
    entry: EntryRef<'c>,
    shard: CounterShard,
}

impl ShardCompactor {
    /// Plans a scan of all counter shards (a *pass*) if the membership (`roster`) or the count of
    /// syncs that brought writes (`claims`) has changed. Returns true if a pass is due or running.
    pub(crate) fn plan(&mut self, roster: &Arc<Roster>, claims: u64) -> bool {
        if (roster, claims) != (&self.planned_for.0, self.planned_for.1) {
            self.planned_for = (Arc::clone(roster), claims);
            self.is_due = true;
        }
        self.is_due || self.is_unfinished || self.pass.is_some()
    }

    /// Returns true if shards are waiting to be combined. The leader must first fetch the last
    /// increments of their processes, by [resyncs](tombolo_core::Table::nodes_to_resync). An
    /// increment that arrived later would bring back a deleted shard, which would then count twice.
    pub(crate) fn has_waiting_shards(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.is_follow_up)
    }

    /// Does the next step of the pass in `transaction`: marks the shards of ended processes as
    /// final (*freezes* them), or combines frozen shards into one. Returns true if another step can
    /// follow at once.
    ///
    /// A node that does not lead only finds out whether there is work. It does not advance past a
    /// shard that needs a write, and its caller does not commit.
    pub(crate) fn step(
        &mut self,
        transaction: &mut Transaction<'_>,
        cluster: &ClusterView<'_>,
        leads: bool,
    ) -> TxResult<bool> {
        let ShardCompactor { planned_for: (roster, _), is_due, is_unfinished, pass } = self;
        let pass = pass.get_or_insert_with(|| {
            *is_due = false;
            let after = Arc::clone(&cluster.seen);
            let is_follow_up = mem::take(is_unfinished);
            CompactionPass { after, is_follow_up, cursor: Some(0), keys: Vec::new(), element: 0 }
        });
        let awaits_resyncs = leads && cluster.awaits_last_writes;
        if !cluster.stable.includes(&pass.after) || pass.is_follow_up && awaits_resyncs {
            return Ok(false);
        }
        let mut left = cluster.limits.step;
        if pass.keys.is_empty() {
            let Some(cursor) = pass.cursor else {
                self.pass = None;
                return Ok(self.is_due || self.is_unfinished);
            };
            let next = transaction.records.scan_collections(cursor, left, &mut |found| {
                pass.keys.extend(found.has_shards().then(|| found.key().into()));
            });
            pass.cursor = Some(next).filter(|next| *next > 0);
        }
        while let Some(key) = pass.keys.last().filter(|_| left > 0) {
            let found = transaction.records.collection(key, transaction.start.now);
            let (names, next) = counter_names(found.as_deref(), pass.element, left);
            for (found, name) in
                found.iter().flat_map(|it| names.iter().map(move |name| (it, name)))
            {
                *is_unfinished |= freeze_or_compact(
                    transaction,
                    &**found,
                    name,
                    roster,
                    cluster,
                    awaits_resyncs,
                )?;
            }
            if !leads && transaction.written() > 0 {
                return Ok(false);
            }
            left = left.saturating_sub(names.len().max(1));
            pass.element = next;
            pass.keys.pop_if(|_| next == 0);
        }
        Ok(true)
    }
}

/// Returns the names of about `count` elements from `cursor` on, and the next cursor. Returns no
/// names if the collection has no shards. A top-level counter has one element, whose name is empty.
fn counter_names(found: Option<&dyn Collection>, cursor: u64, count: usize) -> (Vec<Vec<u8>>, u64) {
    let Some(found) = found.filter(|found| found.has_shards()) else { return (Vec::new(), 0) };
    if found.of() == Some(CollectionType::Counter) {
        return (vec![Vec::new()], 0);
    }
    let mut names = Vec::new();
    let next = found.scan(cursor, count, &mut |element| names.push(element.name().to_vec()));
    (names, next)
}

/// Works on the shards that ended processes have left in the element `name`. Marks them as final
/// (*freezes* them), or combines them into one if every node has them frozen. Nothing is combined
/// while this node `awaits_resyncs`, which may bring a later increment of a shard. Returns true if
/// a later pass must continue the work.
fn freeze_or_compact(
    transaction: &mut Transaction<'_>,
    found: &dyn Collection,
    name: &[u8],
    roster: &Roster,
    cluster: &ClusterView<'_>,
    awaits_resyncs: bool,
) -> TxResult<bool> {
    let TransactionContext { writer: me, now, max_single_deletes, .. } = transaction.start;
    let mut stored = Vec::new();
    found.shards(name, &mut |shard| stored.push(shard.clone()));
    let parsed = stored
        .iter()
        .map(|it| (it.key(), it.entry(), it.entry().value.and_then(CounterShard::parse)));
    let shards: Vec<_> = parsed
        .filter_map(|(subkey, entry, shard)| Some(StoredShard { subkey, entry, shard: shard? }))
        .collect();
    let is_frozen = |it: &StoredShard<'_>| it.entry.value.is_some_and(CounterShard::is_frozen);
    let may_run = |writer: Incarnation| writer == me || roster.may_run.contains(&writer);
    let is_final = |it: &&StoredShard<'_>| {
        // A process has separate shards for the transactions that it runs itself but has the leader
        // commit (*proposals*). These shards have its id with all bits inverted.
        let writer = CounterShard::writer(it.subkey.name);
        let has_ended = is_frozen(it) || !may_run(writer) && !may_run(Incarnation(!writer.0));
        // If the cluster was larger when the shard was written, a node that has since left or was
        // forgotten may have the shard too. Stability does not wait for that node, so the shard
        // must stay as it is.
        let is_accounted = it.shard.cluster_size() <= roster.accounted;
        // Before it began, this scan has waited until the writes in this node's version vector were
        // stable. A shard that arrived after a gap, such as A.9 without A.8, is not among those
        // writes. An unreachable node may have deleted such a shard, so leave it alone.
        let is_seen = cluster.covers(&cluster.seen, &it.subkey.to_bytes());
        has_ended && is_accounted && is_seen && it.entry.is_visible(now)
    };
    let ended: Vec<&StoredShard<'_>> = shards.iter().filter(is_final).collect();
    let has_several = ended.len() > 1;
    // A single shard cannot be combined with anything. Mark it as final (*freeze* it) only in a
    // large collection, to make deleting that collection cheap. A range tombstone can delete a
    // frozen shard, whereas any other shard needs a write of its own that cancels its increments.
    if !has_several && found.count() <= max_single_deletes {
        return Ok(false);
    }
    // If a shard is already marked as final (*frozen*) but has siblings, write the mark again,
    // because that write replaces the siblings. Otherwise another node could replace them by a
    // merged value. Compaction would not have seen that value, so its delete of the shard would
    // leave the value behind.
    let is_open =
        |it: &&&StoredShard<'_>| !is_frozen(it) || cluster.has_siblings(&it.subkey.to_bytes());
    for it in ended.iter().filter(is_open) {
        rewrite(transaction, it, it.shard.frozen(roster.size))?;
    }
    if !has_several || ended.iter().any(|it| is_open(&it)) {
        return Ok(has_several);
    }
    if awaits_resyncs || !ended.iter().all(|it| cluster.is_stable(&it.subkey.to_bytes())) {
        return Ok(true);
    }
    compact(transaction, &shards, &ended).map(|()| false)
}

/// Adds the totals of the shards `ended`, whose processes have ended, to one of them, and deletes
/// the others. `all` lists every shard of the same counter, hash field or score. Does nothing if
/// readers would see a different value.
fn compact(
    transaction: &mut Transaction<'_>,
    all: &[StoredShard<'_>],
    ended: &[&StoredShard<'_>],
) -> TxResult {
    // Choose the shard that gets the combined total. Take one with the lowest position, because
    // that position decides the field's order in its hash. Among those take the newest shard, which
    // is the most likely to get a late increment. A late version of the kept shard merges with it.
    // A late version of a deleted shard would bring its total back, which would then count twice.
    let rank = |it: &&&StoredShard<'_>| {
        (Reverse(CounterShard::position(it.subkey.name)), it.entry.original())
    };
    let target = ended.iter().max_by_key(rank).expect("there are several");
    let others = || ended.iter().filter(|it| it.subkey != target.subkey);
    let compacted = target.shard.compacted(total(others().map(|it| it.shard)));
    let kept = all.iter().filter(|it| others().all(|other| other.subkey != it.subkey));
    let after = total(kept.map(|it| if it.subkey == target.subkey { compacted } else { it.shard }));
    // The last digit of a float depends on the order in which the shards are added.
    let is_same = after == total(all.iter().map(|it| it.shard));
    if !is_same || others().any(|it| it.entry.expires != target.entry.expires) {
        return Ok(());
    }
    rewrite(transaction, target, compacted)?;
    others().try_for_each(|it| transaction.delete_subkey(it.subkey))
}

fn total(shards: impl Iterator<Item = CounterShard>) -> CounterTotal {
    shards.filter_map(CounterShard::total).fold(CounterTotal::default(), |total, next| total + next)
}

/// Writes `shard` as a TTL update, which keeps the old value's timestamp. Another node may have
/// given the collection a TTL that has not reached this node yet. That TTL expires only the records
/// written before its deadline, so with a new timestamp the shard might never expire.
fn rewrite(
    transaction: &mut Transaction<'_>,
    found: &StoredShard<'_>,
    shard: CounterShard,
) -> TxResult {
    let StoredShard { subkey, entry, .. } = found;
    let kind = ChangeKind::UpdateTtl(entry.owner(), entry.original());
    transaction.write(&subkey.to_bytes(), kind, &shard.to_bytes(), entry.expires)
}
