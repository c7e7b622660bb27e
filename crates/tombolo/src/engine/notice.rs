//! Notices of the node machine, as log lines and events for the program. Also the resolution of
//! siblings (rule 8).

use crate::callback::events::NodeEvent;
use crate::callback::policy::{Verdict, common_expiry};
use crate::clock::{now, steady_moment};
use crate::engine::Engine;
use crate::engine::registry::Host;
use crate::model::error::StopReason;
use crate::shared::SharedTable;
use std::sync::Arc;
use tombolo_core::{
    DeclarationMismatch, DownCause, EntryRef, Incarnation, Node, NodeId, Notice, Resolvable,
    Resolved, SyncReport, TableId,
};
use tombolo_status::{ClockOffset, SyncStatus};

/// Largest number of keys whose siblings are resolved in one run.
const RESOLVABLE: usize = 256;

/// Name of the calls that tell a resolver when a sync begins and ends. At most `BRACKETS` such
/// calls run at once for each table.
const BRACKET: &str = "resolver, around a sync";
const BRACKETS: usize = 8;

fn warn_of_other_cluster(peer: &str) {
    tracing::warn!(
        peer,
        "two clusters that never met are merging: the peer's and this node's share no member, and \
         both have data. If they should stay apart, give each its own cluster-name and secret"
    );
}

impl Engine {
    pub(crate) fn notice(self: &Arc<Self>, machine: &Node<Host>, notice: Notice) {
        match notice {
            Notice::Joined { begun: true } => {
                tracing::info!("began a cluster: there is none at any address that is known");
            }
            Notice::Joined { begun: false } => tracing::info!("joined the cluster"),
            Notice::OtherCluster { peer } => warn_of_other_cluster(&peer.name),
            Notice::Adopted { table, peer } => tracing::info!(table, peer, "a table appeared"),
            Notice::Mismatch(mismatch) => tracing::error!("{mismatch}"),
            Notice::Overruled(DeclarationMismatch { table, peer, ours, theirs }) => {
                tracing::warn!(
                    table,
                    peer,
                    "the peer declares the table {theirs}, which holds from now on; it was \
                     declared {ours} here"
                );
            }
            Notice::Refused { table, peer, error } => {
                if self.refused_table(&peer, &table) {
                    tracing::error!(table, peer, "the peer's table is refused: {error}");
                }
            }
            Notice::Flood { peer } => self.end_flood(&peer),
            // There can be only one member of each name, so the older of the two processes ends
            // (rule 1).
            Notice::Superseded { by } => {
                self.stop(StopReason::Superseded { by: by.to_string() });
            }
            Notice::Clock { node, ahead, wrong } => self.clock_judged(node.name, ahead, wrong),
            // The safety net of rule 4: tables that have seen the same writes should be equal.
            Notice::Differs { table, peer } => {
                let (table, peer) = self.names(table, peer);
                tracing::warn!(table, peer, "the table differs from the peer's; comparing both");
            }
            Notice::Lost { table, .. } => self.lost(table),
            Notice::Syncing { table, peer } => self.bracket(table, peer, true),
            Notice::Filled { table, peer, report } => self.remember(table, peer, report),
            Notice::Synced { table, peer, report } => self.synced(table, peer, report),
            Notice::Up { node } => self.node_up(node),
            Notice::Down { node, cause } => self.node_down(machine, node, cause),
            Notice::Forgotten { node } => self.forgotten(&node.name),
            Notice::Altered { table, declaration } => {
                let table = self.table_name(table);
                tracing::info!(table, %declaration, "the table was altered");
                self.registry.note_altered(&table);
                let declaration = declaration.to_string();
                self.events.tell(NodeEvent::Altered { table, declaration });
            }
            Notice::Dropped { table } => {
                tracing::info!(table, "the table was dropped");
                self.dropped.notify_one();
                self.events.tell(NodeEvent::Dropped { table });
            }
            Notice::Apart { table, peer } => {
                let (table, peer) = self.names(table, peer);
                tracing::warn!(
                    table,
                    peer,
                    "the table and the peer's were written without each other: they are kept \
                     apart until you join them"
                );
                self.events.tell(NodeEvent::Apart { table, peer });
            }
            Notice::Rejoined { table, peer } => {
                let (table, peer) = self.names(table, peer);
                tracing::info!(table, peer, "the table joins the peer's");
                self.events.tell(NodeEvent::Rejoined { table, peer });
            }
        }
    }

    fn node_up(&self, node: NodeId) {
        tracing::info!(node = node.name, "the node is up");
        self.down_history.up(&node.name);
        self.discovery.recheck();
        self.events.tell(NodeEvent::NodeUp { node: node.name });
    }

    fn node_down(&self, machine: &Node<Host>, node: NodeId, cause: DownCause) {
        let reason = self.down_history.down(&node.name, cause);
        tracing::info!(node = node.name, %reason, "the node is down");
        self.events.tell_departure(|| self.guard(machine, &node));
        self.discovery.recheck();
        let left = cause == DownCause::Left;
        if machine.members().has_ended(node.incarnation()) {
            let process = node.incarnation().0;
            let may_have_lost = !(left && self.topics.reaches(process));
            let topics = Arc::clone(&self.topics);
            // The node is locked here, and a subscriber's waker may run code of the program.
            self.runtime.spawn(async move { topics.end_source(process, may_have_lost) });
        }
        self.events.tell(NodeEvent::NodeDown { node: node.name, left });
    }

    fn lost(&self, table: TableId) {
        tracing::warn!(
            table = self.table(table).map(|table| table.name.clone()),
            "the table has stopped catching up, because no running node has the missing writes; \
             it may hold parts of their transactions"
        );
    }

    /// Logs that a member is forgotten, and drops what is known of its last link and its syncs.
    fn forgotten(&self, node: &str) {
        tracing::info!(node, "the node is forgotten");
        self.down_history.forget(node);
        for table in self.registry.all() {
            table.syncs.lock().remove(node);
        }
    }

    fn end_flood(&self, peer: &NodeId) {
        self.bar(&peer.name, "it reports more members than a cluster can have");
        // The node is locked here, so the link's own tasks take it down.
        self.mesh.link(peer.incarnation()).iter().for_each(|link| link.closed.cancel());
    }

    fn clock_judged(&self, node: String, ahead: i64, wrong: bool) {
        if wrong {
            let text = "the clock of the node's machine differs from the others': set it right. \
                        Until then the node goes by the others' clocks";
            tracing::error!(node, ahead_ms = ahead, "{text}");
        } else {
            tracing::info!(node, "the clock of the node's machine is right again");
        }
        self.events.tell(NodeEvent::Clock { node, offset: ClockOffset::from_millis(ahead), wrong });
    }

    fn synced(self: &Arc<Self>, id: TableId, incarnation: Incarnation, report: SyncReport) {
        self.bracket(id, incarnation, false);
        let (table, peer) = self.names(id, incarnation);
        let SyncReport { brought, removed, conflicts } = report;
        tracing::debug!(table, peer, brought, removed, conflicts, "synced");
        self.remember(id, incarnation, report);
        let name = table.clone();
        self.events.tell(NodeEvent::Synced { table: name, peer, brought, removed, conflicts });
        // Use another task, because the caller holds the node's lock, which `views_of` needs.
        let engine = Arc::clone(self);
        self.runtime.spawn(async move {
            let fragments = engine.node.lock().views_of(&table);
            let is_there = !fragments.is_empty();
            if is_there && fragments.iter().all(|view| view.missing.is_empty()) {
                engine.events.tell(NodeEvent::Complete { table });
            }
        });
    }

    /// Keeps the report of a sync for the status. A sync that changed nothing does not replace the
    /// report of an earlier one that did.
    fn remember(&self, id: TableId, peer: Incarnation, report: SyncReport) {
        let SyncReport { brought, removed, conflicts } = report;
        // The link may have ended with the last step of the sync.
        let (Some(table), Some(link)) = (self.table(id), self.mesh.link(peer)) else { return };
        let peer = link.peer.name.clone();
        let mut syncs = table.syncs.lock();
        if brought + removed + conflicts > 0 || !syncs.contains_key(&peer) {
            let at = steady_moment();
            let status = SyncStatus { peer: peer.clone(), at, brought, removed, conflicts };
            syncs.insert(peer, status);
        }
    }

    /// Tells the table's resolver that a sync begins or has ended. The call runs on a thread that
    /// may block.
    fn bracket(self: &Arc<Self>, id: TableId, peer: Incarnation, begins: bool) {
        let Some(resolver) = self.table(id).and_then(|table| table.judge().resolver()) else {
            return;
        };
        let (table, peer) = self.names(id, peer);
        let tasks = Arc::clone(&self.tasks);
        // Limit the calls, because each one that hangs ties up a thread of the runtime.
        if tasks.under_way(BRACKET, Some(&table)) >= BRACKETS {
            let cause = "its earlier calls do not come back, so it is not told of more syncs";
            tasks.fault(BRACKET, Some(&table), cause);
            return;
        }
        self.runtime.spawn_blocking(move || {
            // `Tasks::call` has already reported a panic.
            let _ = tasks.call(BRACKET, Some(&table), || {
                if begins { resolver.begin(&table, &peer) } else { resolver.finish(&table, &peer) }
            });
        });
    }

    /// Resolves siblings of a table by its policy, on a thread that may block: the policy may call
    /// resolvers of the program. [`Effect::Judge`](tombolo_core::Effect::Judge) explains `rank`.
    pub(crate) fn judge(self: &Arc<Self>, id: TableId, rank: Option<usize>) {
        let Some(table) = self.table(id) else { return };
        if !table.judging.begin(table.judge().stuck_keys()) {
            return;
        }
        let engine = Arc::clone(self);
        self.runtime.spawn_blocking(move || {
            // The siblings are copied, so that the policy runs while the table is not locked.
            let resolvable = table.with(|machine| machine.resolvable(now(), RESOLVABLE));
            // The nodes before this one may lack the function.
            let is_next = |rank| table.judge().calls_program && table.judging.has_outwaited(rank);
            let mut has_decided = false;
            for resolvable in &resolvable {
                let leads = rank.is_some_and(|rank| rank == 0 || is_next(rank));
                has_decided |= engine.decide(&table, resolvable, leads);
            }
            table.judging.end(has_decided);
        });
    }

    /// Returns true if the policy decides the key. Writes the outcome only if this node `leads`.
    fn decide(&self, table: &SharedTable, resolvable: &Resolvable, leads: bool) -> bool {
        let write = |resolved: Resolved<'_>| {
            table.write(|writer| writer.resolve(resolvable, resolved));
        };
        let siblings: Vec<EntryRef<'_>> =
            resolvable.siblings.iter().map(|one| one.as_ref()).collect();
        let judge = table.judge();
        if judge.is_stuck(&resolvable.key) || resolvable.agree() && judge.lacks_function() {
            return false;
        }
        // Equal values are not a conflict, whatever the policy.
        let verdict = if resolvable.agree() {
            Verdict::Keep(siblings.len() - 1)
        } else {
            judge.judge(&resolvable.key, &siblings)
        };
        let key = String::from_utf8_lossy(&resolvable.key);
        // The key may have changed while the policy was deciding. The table then ignores the
        // verdict.
        match verdict {
            Verdict::Undecided(cause) => {
                if table.with(|machine| machine.alarm(resolvable, now(), &cause)) {
                    tracing::warn!(table = table.name, %key, cause, "a conflict is undecided");
                    let name = table.name.clone();
                    let key = resolvable.key.to_vec();
                    self.events.tell(NodeEvent::Conflict { table: name, key, cause });
                }
                return false;
            }
            // Only one node of an island writes outcomes: those of two nodes would be siblings
            // again.
            _ if !leads => {}
            Verdict::Keep(at) => {
                if !resolvable.agree() && judge.lacks_field(&siblings) {
                    tracing::warn!(
                        table = table.name,
                        %key,
                        "some values in conflict lack the field that the policy compares"
                    );
                }
                let kept = &resolvable.siblings[at];
                // With a user function, rewrite the chosen value instead of deleting the others.
                // Two nodes may choose differently, and each would delete the value that the other
                // keeps.
                let resolved = match (&kept.value, judge.calls_program) {
                    (Some(value), true) => Resolved::Value { value, expires: kept.expires },
                    _ => table.peek(|machine| machine.keeping(kept)),
                };
                write(resolved);
            }
            Verdict::Value(value) => {
                let expires = common_expiry(&siblings);
                write(Resolved::Value { value: &value, expires });
            }
            Verdict::Delete => write(Resolved::Delete),
        }
        true
    }

    fn table_name(&self, table: TableId) -> String {
        self.table(table).map(|table| table.name.clone()).unwrap_or_default()
    }

    fn names(&self, table: TableId, peer: Incarnation) -> (String, String) {
        let peer = self.mesh.link(peer).map(|link| link.peer.name.clone());
        (self.table_name(table), peer.unwrap_or_default())
    }
}
