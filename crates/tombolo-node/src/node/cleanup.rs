//! Cleans up the data that a node leaves behind when it goes down.
//!
//! An application has two ways to do that. It can register an `on_node_down` hook, and delete the
//! data itself. Or it can tell [`remove_orphans`] which node a record names, and leave the rest to
//! this module.
//!
//! # Hooks
//!
//! A hook cleans up after a node, for example by deleting the sessions of node B. Usually this node
//! sees B go down, and the engine emits a [`CleanupGuard`], which keeps the hook from deleting what
//! B writes after it has come back. But B may also have gone down before this process started, or
//! before it ever linked with B. [`UnseenDowns`] finds such processes by polling, so that their
//! data is cleaned up too.
//!
//! Each hook has a task of its own, and gets one event at a time.
//!
//! # Orphans
//!
//! An *orphan* is a record that names a node whose process is down or has ended.
//!
//! Suppose that the table `sessions` maps each user to the node that has the user's connection, and
//! that node B has written `ada -> B`. If B crashes, the record must go. But B may restart and
//! write `bob -> B`, and that record must stay, although it names the same node. A record names
//! only a node, not one of its processes.
//!
//! So a record of B is an orphan only if this node already had it at a time when no process called
//! B was up. The writes that meet this condition are called *stale*.
//!
//! One task for each table polls the table's version vector, and then the states of the peers. The
//! result of one poll is an [`Observation`]. From two consecutive observations, the
//! [`CleanupPlanner`] derives the [`StaleWrites`] for each node name whose process is down or was
//! replaced. The [`OrphanCleaner`] scans the table for records with stale writes, asks the
//! application's function whether they belong to that name, and deletes those that do.
//!
//! Two cases need more care:
//!
//! - B may be running on the other side of a network partition. Unless B is known to have ended,
//!   only a node that is linked with a majority removes B's records.
//! - B may restart before any peer notices that it was down. Each process therefore also removes
//!   the records of its own name that were written before it started.
//!
//! Invariant: a record that is written again between the scan and the delete is not deleted.

use super::Node;
use crate::acknowledgement::Ack;
use crate::callback::events::{CleanupGuard, Hook};
use crate::clock::now;
use crate::engine::Engine;
use crate::error::WriteError;
use crate::membership;
use crate::table::RawTable;
use crate::table::read::record_of;
use crate::table::write::WriteRequest;
use crate::timeouts::MEMBERSHIP_POLL_INTERVAL;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Dot, EntryRef, Incarnation, Millis, NodeId, PeerState, VersionVector};
use tombolo_data::{Order, Records, Transaction};
use tombolo_io::timer::sleep;
use tombolo_store::OwnedRecord;

/// Number of polls before the hook is called for a process that this node has never seen up. The
/// process may be running, and merely not linked yet.
const GRACE_POLLS: usize = 3;

/// Number of polls after which the hook is called even if some table is still in its initial sync.
const MAX_SYNC_WAIT_POLLS: usize = 60;

/// Number of records that one step of a search scans.
const SEARCH_PAGE_SIZE: usize = 1_024;

/// After a scan for orphans, the task pauses this many times as long as the scan took, which limits
/// scans to about 1 % of a CPU. The pause is skipped if the set of failed nodes changes, or if
/// writes of a failed process arrive.
const SEARCH_PAUSE_FACTOR: u32 = 100;

/// Number of polls for which a node that regains a majority waits before it removes the records of
/// an unreachable peer. When a partition heals, the links come back one by one, so the peer may be
/// running and just not linked yet.
const HEALING_POLLS: u32 = 10;

/// Tells the hook of [`NodeBuilder::on_node_down`](crate::NodeBuilder::on_node_down) which node is
/// down. You can move the event into a task, and keep it for any length of time.
#[derive(Clone, Debug)]
pub struct NodeDownEvent {
    name: String,
    guarded: Node,
}

impl NodeDownEvent {
    /// Returns the name of the node that is down.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a handle to the local node that makes cleanup safe. The node that is down may come
    /// back while the hook runs, and writes through this handle do not change the records that it
    /// may have written since. Open the tables and databases that you want to clean up through this
    /// handle.
    pub fn guarded(&self) -> &Node {
        &self.guarded
    }
}

impl Node {
    /// Starts the task that calls `hook` for each node that goes down. Call this before the node
    /// has any link. The task starts from the membership that was loaded from the snapshots, and a
    /// peer's gossip could remove old processes from that list before the hook has been called for
    /// them.
    pub(crate) fn call_when_down(&self, mut hook: Hook<NodeDownEvent>) {
        let engine = Arc::clone(self.engine());
        let node = Node { handle: self.handle.non_owning(None), ..self.clone() };
        let mut witnessed = engine.callbacks().node_downs(engine.lifecycle());
        let mut unseen = UnseenDowns::new(&engine);
        self.engine().spawn(async move {
            loop {
                let guards = tokio::select! {
                    biased;
                    Some(guard) = witnessed.next() => vec![guard],
                    () = sleep(MEMBERSHIP_POLL_INTERVAL) => unseen.poll(&engine),
                };
                for guard in guards {
                    unseen.mark_notified(&guard.node);
                    let name = guard.node.name.clone();
                    let guarded =
                        Node { handle: node.handle.non_owning(Some(guard)), ..node.clone() };
                    let called = hook
                        .run(NodeDownEvent { name, guarded }, engine.callbacks().runner())
                        .await;
                    let Some(called) = called else { return };
                    hook = called;
                }
            }
        });
    }
}

/// Tracks the processes that are down, although this process did not see them go down.
struct UnseenDowns {
    /// For each process that is down and has had no call of the hook yet: the number of polls that
    /// have found it not up.
    waiting: BTreeMap<NodeId, usize>,
    /// The processes for which the hook was called.
    notified: BTreeSet<NodeId>,
}

impl UnseenDowns {
    fn new(engine: &Engine) -> UnseenDowns {
        let saved = membership::node_states(&engine.machine().lock(), engine.me()).into_keys();
        UnseenDowns { waiting: saved.map(|id| (id, 0)).collect(), notified: BTreeSet::new() }
    }

    fn mark_notified(&mut self, id: &NodeId) {
        self.waiting.remove(id);
        self.notified.insert(id.clone());
    }

    /// Checks which processes are down, and counts one more poll for each. Returns a
    /// [`CleanupGuard`] for each process that has been down for enough polls, so that the hook must
    /// now be called for it.
    fn poll(&mut self, engine: &Engine) -> Vec<Arc<CleanupGuard>> {
        let machine = engine.machine().lock();
        let mut presence = membership::node_states(&machine, engine.me());
        let predecessor = machine.nodes().predecessor().max(engine.lifecycle().predecessor());
        presence.extend(predecessor.map(|id| (id.clone(), PeerState::Ended)));
        self.notified.retain(|id| presence.contains_key(id));
        for id in presence.keys().filter(|id| !self.notified.contains(id)) {
            self.waiting.entry(id.clone()).or_default();
        }
        self.waiting.retain(|id, _| !presence.get(id).is_some_and(|state| state.is_up()));
        self.waiting.values_mut().for_each(|polls| *polls += 1);
        // A `CleanupGuard` keeps the hook from changing records that arrive after the guard was
        // made. So wait for the initial syncs: otherwise the hook could not remove the old records
        // that they have yet to bring.
        let is_synced = || engine.tables().all().iter().all(|table| table.is_writable());
        let is_due =
            |polls: usize| polls >= MAX_SYNC_WAIT_POLLS || polls >= GRACE_POLLS && is_synced();
        let due = self.waiting.iter().filter(|(_, polls)| is_due(**polls));
        due.map(|(id, _)| {
            Arc::new(membership::cleanup_guard(&machine, engine.tables(), engine.me(), id))
        })
        .collect()
    }
}

/// The application's function. Returns true if a key and its value belong to one of the named
/// nodes.
type BelongsToNodes = dyn Fn(&[&str], &[u8], &[u8]) -> bool + Send + Sync;

/// The keys of the records to remove because their node is down. Each key comes with the dots of
/// the versions that the scan found, so that the delete can skip a key that was written again.
type Orphans = BTreeMap<Box<[u8]>, Vec<Dot>>;

/// Starts a task that removes the records of nodes that are down, until the table is dropped or the
/// node stops. `belongs` gets the names of such nodes, a key and its value, and returns true if the
/// record belongs to one of those nodes.
pub fn remove_orphans(
    raw: &RawTable,
    belongs: impl Fn(&[&str], &[u8], &[u8]) -> bool + Send + Sync + 'static,
) {
    let cleaner = OrphanCleaner { raw: raw.lend(), belongs: Arc::new(belongs) };
    let running = raw.access().running().clone();
    raw.engine().runtime().spawn(running.run_until_cancelled_owned(cleaner.run()));
}

/// The version vector of a table, and the states of the peers right after that vector was read.
#[derive(Default)]
struct Observation {
    seen: Arc<VersionVector>,
    presence: BTreeMap<NodeId, PeerState>,
}

/// For one node name, such as B: the writes that are too old to refer to a process of B that is
/// running now. If such a write names B, its record was left behind by a failed process, and may be
/// removed.
enum StaleWrites {
    /// The node's process is down or has ended. Contains the table's version vector from a time
    /// when the process was already not up. The writes that the vector covers are stale.
    Seen(Arc<VersionVector>),
    /// The node has restarted: its process `ended` was replaced by the process `by`. All values
    /// that `ended` wrote are stale. `seen` is the table's version vector from before this node
    /// knew of `by`. The writes that `seen` covers are stale too, unless `by` made them.
    Replaced { seen: Arc<VersionVector>, ended: Incarnation, by: Incarnation },
    /// The name is this node's own. Contains the start time of this process, by the table's clock.
    /// Earlier writes are stale, because they can only refer to an earlier process of this node.
    Before(Millis),
}

impl StaleWrites {
    fn contains(&self, engine: &Engine, entry: &EntryRef<'_>) -> bool {
        let is_by = |process| entry.owner() == process || entry.dot.origin == process;
        // A TTL update keeps the owner of the value, although another process may have made the
        // update.
        let is_value_of = |process| entry.owner() == process && entry.meta.original.is_none();
        match self {
            StaleWrites::Seen(seen) => seen.covers(entry.dot),
            StaleWrites::Replaced { seen, ended, by } => {
                is_value_of(*ended) || seen.covers(entry.dot) && !is_by(*by)
            }
            StaleWrites::Before(start) => {
                // A write of another process is stale if it is older than `start`. But the clock
                // may have been set back during this node's restart. So the values of its previous
                // process are stale whatever their timestamps.
                engine.lifecycle().predecessor().is_some_and(|it| is_value_of(it.incarnation()))
                    || entry.timestamp.millis() < *start && !is_by(engine.me().incarnation())
            }
        }
    }
}

/// Says which records a scan may remove. It maps the name of each node whose process has failed to
/// the [`StaleWrites`]: the writes that are too old to refer to a running process of that name.
type CleanupPlan = BTreeMap<String, StaleWrites>;

/// Decides whose records are to be removed. It compares each [`Observation`] (one poll of the table
/// and of the peers' states) with the previous one, and makes a [`CleanupPlan`].
#[derive(Default)]
struct CleanupPlanner {
    before: Observation,
    /// For each peer that is unreachable but may be running, the number of further polls for which
    /// this node must have a majority before it removes the peer's records.
    majority_countdown: BTreeMap<NodeId, u32>,
}

impl CleanupPlanner {
    /// Returns the plan for the processes that are down in both this observation and the previous
    /// one, or that a newer process has replaced since. One observation is not enough: the links of
    /// a partition do not all break at the same moment, and the writes of a new process may arrive
    /// before the news that it has started.
    fn plan(&mut self, engine: &Engine, observation: Observation) -> CleanupPlan {
        let mut plan = CleanupPlan::new();
        self.majority_countdown
            .retain(|id, _| observation.presence.get(id).is_some_and(|it| !it.is_up()));
        for (id, before) in &self.before.presence {
            let seen = Arc::clone(&self.before.seen);
            let old = match (before, observation.presence.get(id)) {
                (_, None) => {
                    observation.presence.keys().find(|next| next.supersedes(id)).map(|next| {
                        StaleWrites::Replaced {
                            seen,
                            ended: id.incarnation(),
                            by: next.incarnation(),
                        }
                    })
                }
                (before, Some(now)) if before.is_up() || now.is_up() => None,
                (_, Some(PeerState::Ended)) => Some(StaleWrites::Seen(seen)),
                (_, Some(_)) => {
                    let polls_left = self.majority_countdown.entry(id.clone()).or_default();
                    *polls_left = if is_majority(engine) {
                        polls_left.saturating_sub(1)
                    } else {
                        HEALING_POLLS
                    };
                    (*polls_left == 0).then_some(StaleWrites::Seen(seen))
                }
            };
            plan.extend(old.map(|old| (id.name.clone(), old)));
        }
        self.before = observation;
        plan
    }
}

/// Returns true if this node is linked with a majority of the cluster's nodes.
fn is_majority(engine: &Engine) -> bool {
    // The failure detector of a stopped node does not learn that its links have closed.
    !engine.mesh().has_ended()
        && engine.machine().lock().liveness().is_linked_with_majority(&engine.me().name)
}

/// The task that removes the *orphans* of one table: the records that belong to a node whose
/// process is down or has ended.
#[derive(Clone)]
struct OrphanCleaner {
    raw: RawTable,
    belongs: Arc<BelongsToNodes>,
}

impl OrphanCleaner {
    async fn run(self) {
        let engine = self.raw.engine();
        let mut planner = CleanupPlanner::default();
        let mut start = Millis(u64::MAX);
        let mut last_trigger = None;
        let mut searched = Arc::default();
        let mut next_search = Instant::now();
        loop {
            let seen = Arc::clone(&planner.before.seen);
            let mut plan = planner.plan(engine, self.observe());
            let began = Millis(now().0.saturating_sub(engine.lifecycle().age()));
            // Keep the earliest estimate of the start time. If the clock jumps ahead, the estimate
            // moves ahead too, and writes made since the start would look older than this process.
            start = start.min(self.raw.clock_offset().to_table(began));
            plan.insert(engine.me().name.clone(), StaleWrites::Before(start));
            let trigger = Some(self.trigger(&plan, &planner.before, &seen));
            if trigger != last_trigger || seen != searched && next_search <= Instant::now() {
                let work = self.sweep(Arc::new(plan)).await;
                next_search = Instant::now() + SEARCH_PAUSE_FACTOR * work;
                last_trigger = trigger;
                searched = seen;
            }
            sleep(MEMBERSHIP_POLL_INTERVAL).await;
        }
    }

    fn observe(&self) -> Observation {
        let engine = self.raw.engine();
        let seen = Arc::new(self.raw.peek_core(|table| table.seen()));
        Observation {
            seen,
            presence: membership::node_states(&engine.machine().lock(), engine.me()),
        }
    }

    /// Returns a summary of what there is to clean up: the node names in the plan, and the part of
    /// `seen` whose origins are not up. When this summary changes, the table is scanned at once,
    /// without the usual pause between scans.
    fn trigger(
        &self,
        plan: &CleanupPlan,
        observation: &Observation,
        seen: &VersionVector,
    ) -> (Vec<String>, VersionVector) {
        let up = observation.presence.iter().filter(|(_, presence)| presence.is_up());
        let running: BTreeSet<_> =
            up.map(|(id, _)| id.incarnation()).chain([self.raw.me(), Incarnation::LOG]).collect();
        let others = seen.iter().filter(|(origin, _)| !running.contains(origin));
        (plan.keys().cloned().collect(), others.collect())
    }

    /// Scans the entire table, and removes its orphans. Returns the time that the scan took,
    /// excluding the deletes.
    async fn sweep(&self, plan: Arc<CleanupPlan>) -> Duration {
        let mut cursor = 0;
        let mut work = Duration::ZERO;
        loop {
            let cleaner = self.clone();
            let plan = Arc::clone(&plan);
            let begun = Instant::now();
            let search =
                self.raw.engine().runtime().spawn_blocking(move || cleaner.search(&plan, cursor));
            let Ok((orphans, next)) = search.await else { return work };
            work += begun.elapsed();
            let orphans = Arc::new(orphans);
            // Retry until the delete succeeds. It fails while the table is paused, or has no leader
            // yet.
            while !orphans.is_empty() && self.delete(&orphans).await.is_err() {
                sleep(MEMBERSHIP_POLL_INTERVAL).await;
            }
            if next == 0 {
                return work;
            }
            cursor = next;
        }
    }

    /// Returns the orphans among the records from `cursor` on, and the next cursor.
    fn search(&self, plan: &CleanupPlan, cursor: u64) -> (Orphans, u64) {
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        let collect =
            &mut |key: &[u8], has_string: bool| keys.extend(has_string.then(|| key.into()));
        let next = self.raw.records().scan_keys(cursor, SEARCH_PAGE_SIZE, self.raw.now(), collect);
        let orphans = keys.into_iter().filter_map(|key| {
            let siblings = self.raw.records().siblings(&key, self.raw.now());
            let is_orphan = self.is_orphan(plan, &key, &siblings);
            is_orphan.then(|| (key, dots(&siblings)))
        });
        (orphans.collect(), next)
    }

    fn is_orphan(&self, plan: &CleanupPlan, stored: &[u8], siblings: &[OwnedRecord]) -> bool {
        let engine = self.raw.engine();
        let gone = plan
            .iter()
            .filter(|(_, old)| siblings.iter().all(|it| old.contains(engine, &it.entry())));
        let names: Vec<&str> = gone.map(|(name, _)| &name[..]).collect();
        if names.is_empty() {
            return false;
        }
        let shown = match self.raw.records().conflict(stored, self.raw.now()) {
            // A key with an unresolved conflict is never removed.
            Some(all) => self.raw.records().decide(stored, &all).unwrap_or(None),
            None => self.raw.get_record(stored).map(|kept| kept.entry().to_entry()),
        };
        let offset = self.raw.clock_offset();
        let Some(record) = shown.as_ref().and_then(|it| record_of(&it.as_ref(), offset)) else {
            return false;
        };
        let (key, value) =
            self.raw.object_at(stored, record).unwrap_or((stored.into(), record.value));
        let belongs = || (self.belongs)(&names, &key, value);
        engine.callbacks().runner().call("remove_when_down", Some(self.raw.name()), belongs)
            == Ok(true)
    }

    /// Deletes the orphans that were not written again since the search.
    async fn delete(&self, orphans: &Arc<Orphans>) -> Result<(), WriteError> {
        let delete = |at: &mut Transaction<'_>| {
            let table = self.raw.clone();
            let found = Arc::clone(orphans);
            at.protect(move |key| {
                found.get(key) != Some(&dots(&table.records().siblings(key, table.now())))
            });
            let deleted = orphans.keys().try_for_each(|key| at.delete_stored(key).map(drop));
            deleted.map_err(WriteError::from)
        };
        let request = WriteRequest::closure(Order::Table, delete);
        self.raw.submit(request, Ack::Local, MEMBERSHIP_POLL_INTERVAL).await.map(drop)
    }
}

fn dots(siblings: &[OwnedRecord]) -> Vec<Dot> {
    siblings.iter().map(|kept| kept.entry().dot).collect()
}
