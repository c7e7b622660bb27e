//! Turns the node machine's notices into log lines and [`NodeEvent`]s for the application.
//!
//! For example, `Notice::Down` for node B is logged, recorded for the status, and emitted as
//! `NodeEvent::NodeDown`. The handlers run while the node machine is locked, so they must not lock
//! it again.
//!
//! # The alarm for a missing conflict function
//!
//! A table's conflict policy can name a *conflict function* that merges siblings, as in
//! `policy=lua(union@…)` or `policy=resolve(union)`. Without the function, the table works normally
//! until the first conflict. Readers then see one side's value instead of the merged one, which is
//! easy to overlook. So the node raises an *alarm*: an error in its log and its status.
//!
//! A function can go missing in many ways. For example, a backup lacked its Lua source, the table
//! of Lua sources was flushed, or the application that had the function was retired. So the node
//! checks periodically whether the function is there, instead of reacting to each such event.
//!
//! The ticker calls [`Engine::check_functions`] once a second. That tells each peer which functions
//! this node has, and looks for the function of each table:
//!
//! - A server must have the source of a Lua function itself, because all servers get all sources.
//! - Otherwise it is enough that this node or a linked node has the function. For example, a server
//!   has no Rust resolvers, and leaves their conflicts to an application.
//!
//! The alarm is raised after the function has been absent for [`FUNCTION_GRACE_MILLIS`]. It needs
//! neither a conflict nor stable writes, so it also works while a node is down. It never makes the
//! node unready, because the application that brings the function must be able to join.

use super::Engine;
use crate::callback::events::NodeEvent;
use crate::callback::policy::describe_missing_function;
use crate::clock::monotonic;
use crate::error::StopReason;
use crate::membership;
use crate::memory::cannot_merge;
use crate::registry::RegistryHost;
use crate::table::{FunctionState, RawTable};
use crate::timeouts::FUNCTION_GRACE_MILLIS;
use std::sync::Arc;
use tombolo_core::{
    DownCause, Incarnation, MemoryShortfall, Node, NodeId, Notice, Policy, SyncReport,
    TableConfigMismatch, TableId,
};
use tombolo_status::ClockOffset;

impl Engine {
    fn on_site_restarted(&self) {
        self.membership.note_site_restart();
        tracing::warn!(
            "no running node of the cluster is reachable, so this site serves from its snapshots; \
             its tables merge with those of the other sites when the network partition heals"
        );
    }

    /// Handles one *notice*, by which the node machine reports something for the log or the
    /// application, such as a peer that went down. `machine` is the locked node machine.
    pub(crate) fn notice(self: &Arc<Self>, machine: &Node<RegistryHost>, notice: Notice) {
        match notice {
            Notice::Joined { bootstrapped: true } => log_bootstrap(machine),
            Notice::Joined { bootstrapped: false } => tracing::info!("joined the cluster"),
            Notice::SiteRestarted => self.on_site_restarted(),
            Notice::OtherCluster { peer } => warn_of_other_cluster(&peer.name),
            Notice::Adopted { table, peer } => {
                tracing::info!(table, peer, "added a table that the peer has")
            }
            Notice::Mismatch(mismatch) => tracing::error!("{mismatch}"),
            Notice::Overruled(mismatch) => warn_of_overruled(mismatch),
            Notice::Refused { table, peer, error } => {
                if self.links.refuse_table(&peer, &table) {
                    tracing::error!(
                        table,
                        peer,
                        "cannot add the peer's table on this node: {error}"
                    );
                }
            }
            Notice::Flood { peer } => self.end_flood(&peer),
            // Only one process of each name can be in the cluster, so the older one stops
            // (rule "Joining a cluster").
            Notice::Superseded { by } => {
                self.stop(StopReason::Superseded { by: by.to_string() });
            }
            Notice::Clock { node, ahead, wrong } => self.on_clock_checked(node.name, ahead, wrong),
            // Two replicas have seen the same writes, but the hashes of their contents differ. A
            // sync repairs them (rule "Syncs").
            Notice::Differs { table, peer } => self.on_tables_differ(table, peer),
            Notice::Lost { table, .. } => self.on_writes_lost(table),
            Notice::Syncing { table, peer } => self.notify_resolver(table, peer, true),
            Notice::PartReceived { table, peer, report } => self.record_sync(table, peer, report),
            Notice::Synced { table, peer, report } => self.on_synced(table, peer, report),
            Notice::Up { node } => self.on_node_up(node),
            Notice::Down { node, cause } => self.on_node_down(machine, node, cause),
            Notice::Forgotten { node, has_left } => self.on_forgotten(&node.name, has_left),
            Notice::Altered { table, config } => {
                let table = self.tables.name_of(table);
                tracing::info!(table, config = %config, "the table was altered");
                self.tables.save_soon(&table);
                let config = config.to_string();
                self.callbacks.emit(NodeEvent::Altered { table, config });
            }
            Notice::Dropped { table } => {
                tracing::info!(table, "the table was dropped");
                self.tables.note_dropped();
                self.callbacks.emit(NodeEvent::Dropped { table });
            }
            Notice::MergeBlocked { table, peer } => self.on_merge_blocked(table, peer),
            Notice::NotEnoughMemory { table, peer, shortfall } => {
                self.on_memory_shortfall(table, peer, shortfall)
            }
            Notice::MergeUnblocked { table, peer } => {
                let (table, peer) = self.names(table, peer);
                tracing::info!(
                    table,
                    peer,
                    "the merge is no longer blocked; merging the table with the peer's copy"
                );
                self.callbacks.emit(NodeEvent::MergeUnblocked { table, peer });
            }
        }
    }

    fn on_node_up(&self, node: NodeId) {
        tracing::info!(node = node.name, "the node is up");
        self.membership.down_history().up(&node.name);
        self.discovery.recheck();
        self.callbacks.emit(NodeEvent::NodeUp { node: node.name });
    }

    fn on_node_down(&self, machine: &Node<RegistryHost>, node: NodeId, cause: DownCause) {
        let reason = self.membership.down_history().down(&node.name, cause);
        if cause == DownCause::Left {
            tracing::info!(node = node.name, %reason, "the node is down");
        } else {
            tracing::info!(
                node = node.name,
                "the node is down: {reason}. Tables that are not strict stay writable, and the \
                 node gets the writes that it missed when it returns. Check that it is running \
                 and reachable"
            );
        }
        self.callbacks
            .emit_node_down(|| membership::cleanup_guard(machine, &self.tables, self.me(), &node));
        self.discovery.recheck();
        let left = cause == DownCause::Left;
        if machine.liveness().has_ended(node.incarnation()) {
            self.links.note_publisher_ended(&self.lifecycle, node.incarnation(), left);
        }
        self.callbacks.emit(NodeEvent::NodeDown { node: node.name, left });
    }

    fn on_merge_blocked(&self, table: TableId, peer: Incarnation) {
        let (table, peer) = self.names(table, peer);
        tracing::warn!(
            table,
            peer,
            "the merge is blocked: this node and the peer both wrote to the table while they \
             could not reach each other. Each side keeps serving its own data; run `tombolo \
             preview` to see what the merge would change"
        );
        self.callbacks.emit(NodeEvent::MergeBlocked { table, peer });
    }

    fn on_memory_shortfall(&self, table: TableId, peer: Incarnation, shortfall: MemoryShortfall) {
        let (table, peer) = self.names(table, peer);
        let node = if shortfall.is_here { &self.me().name } else { &peer };
        tracing::error!(table, peer, "{}", cannot_merge(&table, &peer, node, shortfall.bytes));
        self.callbacks.emit(NodeEvent::MergeBlocked { table, peer });
    }

    fn on_tables_differ(&self, table: TableId, peer: Incarnation) {
        let (table, peer) = self.names(table, peer);
        tracing::warn!(
            table,
            peer,
            "the table differs from the peer's copy although both have seen the same writes; \
             comparing the copies to repair the difference"
        );
    }

    fn on_writes_lost(&self, table: TableId) {
        tracing::warn!(
            table = self.table(table).map(|table| table.name().to_owned()),
            "the table has stopped catching up, because no running node has the missing writes; \
             it may contain only parts of their transactions"
        );
    }

    /// Logs that a node is *forgotten*: it no longer counts as part of the cluster. Discards what
    /// is known about its last link and its syncs.
    fn on_forgotten(&self, node: &str, has_left: bool) {
        if has_left {
            tracing::info!(node, "the node is forgotten");
        } else {
            let text = "the node was down, and is now forgotten: the tables discard the \
                        tombstones that they kept for it. If the node accepted writes meanwhile \
                        and returns, deleted keys may reappear";
            tracing::warn!(node, "{text}");
        }
        self.membership.down_history().forget(node);
        self.membership.set_profile(node, None);
        self.tables.forget_syncs(node);
        // Save all tables again. Each snapshot contains the list of nodes, so a restart from an old
        // snapshot would bring the forgotten node back.
        self.tables.all().iter().for_each(|table| self.tables.save_soon(table.name()));
    }

    /// Bans a peer that has announced more nodes than a cluster can have, and closes its link.
    fn end_flood(&self, peer: &NodeId) {
        self.admission.ban(&peer.name, "it reports more nodes than a cluster can have");
        // The node machine is locked here, so only cancel the link. Its own tasks then take it
        // down.
        self.mesh().link(peer.incarnation()).iter().for_each(|link| link.close());
    }

    fn on_clock_checked(&self, node: String, ahead: i64, wrong: bool) {
        if wrong {
            let text = "the node's clock differs from the clocks of the other nodes; synchronize \
                        it, for example with NTP. Until then, the node uses the time of the other \
                        nodes";
            tracing::error!(node, ahead_ms = ahead, "{text}");
        } else {
            tracing::info!(node, "the node's clock is correct again");
        }
        self.callbacks.emit(NodeEvent::Clock {
            node,
            offset: ClockOffset::from_millis(ahead),
            wrong,
        });
    }

    fn on_synced(self: &Arc<Self>, id: TableId, incarnation: Incarnation, report: SyncReport) {
        self.notify_resolver(id, incarnation, false);
        let (table, peer) = self.names(id, incarnation);
        let SyncReport { brought, removed, conflicts } = report;
        tracing::debug!(table, peer, brought, removed, conflicts, "synced");
        self.record_sync(id, incarnation, report);
        let name = table.clone();
        self.callbacks.emit(NodeEvent::Synced { table: name, peer, brought, removed, conflicts });
        // Use another task, because the caller has locked the node machine, which `view_of` needs
        // too.
        let engine = Arc::clone(self);
        self.lifecycle.runtime().spawn(async move {
            let view = engine.table(id).and_then(|it| engine.view_of(&it));
            if view.is_some_and(|view| view.missing.is_empty()) {
                engine.callbacks.emit(NodeEvent::Complete { table });
            }
        });
    }

    /// Keeps the report of a sync for the status.
    fn record_sync(&self, id: TableId, peer: Incarnation, report: SyncReport) {
        // The link may have ended with the last step of the sync.
        if let Some(link) = self.mesh().link(peer) {
            self.tables.remember_sync(id, &link.peer().name, report);
        }
    }

    /// Tells the conflict resolver that the application has registered for the table, if any, that
    /// a sync with `peer` begins or has ended.
    fn notify_resolver(&self, id: TableId, peer: Incarnation, begins: bool) {
        if let Some(resolver) =
            self.table(id).and_then(|table| table.conflict_resolver().resolver())
        {
            self.callbacks.notify_sync(&self.lifecycle, resolver, self.names(id, peer), begins);
        }
    }

    /// Returns the names of a table and of a peer.
    fn names(&self, table: TableId, peer: Incarnation) -> (String, String) {
        (self.tables.name_of(table), self.links.name_of(peer))
    }

    /// Tells the peers which conflict functions this node has. Raises an alarm for each table whose
    /// function has been missing for a while, and ends the alarm once the function is back.
    pub(crate) fn check_functions(&self) {
        let mut own = Vec::new();
        for table in self.tables.all() {
            let policy = table.conflict_resolver();
            if policy.calls_application && !policy.lacks_function() {
                own.push(table.id());
            }
            if self.has_function_of(&table) {
                note_available(&table);
            } else if table.is_writable() && self.machine.has_joined() {
                note_absent(&table);
            }
        }
        own.sort_unstable();
        self.mesh().links().iter().for_each(|link| link.announce_functions(&own));
    }

    /// Returns true if the table's conflict function is available, or if its policy needs none. A
    /// server must have a Lua function itself. Otherwise it is enough that a linked node has the
    /// function.
    pub(crate) fn has_function_of(&self, table: &RawTable) -> bool {
        let policy = table.conflict_resolver();
        !policy.lacks_function()
            || !policy.needs_own_function()
                && self.mesh().links().iter().any(|link| link.functions().peer_has(table.id()))
    }
}

/// Logs that this node has started a new cluster. Nodes that start together each log this, so the
/// line names the linked peers, to show that they form a single cluster.
fn log_bootstrap(machine: &Node<RegistryHost>) {
    let mut peers: Vec<String> = machine.link_views().into_iter().map(|it| it.peer.name).collect();
    peers.sort();
    let what = if peers.is_empty() {
        "bootstrapped a new cluster with only this node".to_owned()
    } else {
        format!("this node and {} are bootstrapping one new cluster together", peers.join(", "))
    };
    tracing::info!("{what}, because no running cluster was found at any known address");
}

fn warn_of_other_cluster(peer: &str) {
    tracing::warn!(
        peer,
        "two separate clusters are merging: the peer's cluster and this node's cluster have no \
         node in common, and both have data. If they should stay separate, give each its own \
         cluster-name and secret"
    );
}

fn warn_of_overruled(TableConfigMismatch { table, peer, ours, theirs }: TableConfigMismatch) {
    tracing::warn!(
        table,
        peer,
        "the table now has the peer's configuration, {theirs}; its configuration on this node was \
         {ours}"
    );
}

/// Records that the function which a table's conflict policy names is missing. Raises an alarm in
/// the log and the status once the function has been missing for [`FUNCTION_GRACE_MILLIS`].
fn note_absent(table: &RawTable) {
    let resolution_passes = table.resolution_passes();
    let now = monotonic();
    match resolution_passes.function_state() {
        FunctionState::Available => {
            resolution_passes.set_function_state(FunctionState::AwaitedSince(now))
        }
        FunctionState::AwaitedSince(since) if now.since(since) >= FUNCTION_GRACE_MILLIS => {
            resolution_passes.set_function_state(FunctionState::Missing);
            let alarm = describe_missing_function(table.name(), &table.config().policy);
            tracing::error!(table = table.name(), "{alarm}");
        }
        FunctionState::AwaitedSince(_) | FunctionState::Missing => {}
    }
}

/// Records that a table's conflict function is available, and ends the alarm about its absence, if
/// one was raised.
fn note_available(table: &RawTable) {
    let resolution_passes = table.resolution_passes();
    if !resolution_passes.is_function_missing() {
        return resolution_passes.set_function_state(FunctionState::Available);
    }
    // Conflicts stayed unresolved while the Lua source was missing, and must be tried again now.
    // For a Rust function, the code that registers the function does that.
    if matches!(table.config().policy, Policy::Lua(_)) {
        // A pass of conflict resolution that began without the Lua source could still mark a key as
        // unresolved after the marks are cleared below. So keep passes from running meanwhile. If
        // one is running, the next check tries again.
        if !resolution_passes.try_start(table.conflict_resolver().stuck_calls()) {
            return;
        }
        resolution_passes.set_function_state(FunctionState::Available);
        table.with_core(|core| core.end_alarms());
        resolution_passes.finish(false);
    } else {
        resolution_passes.set_function_state(FunctionState::Available);
    }
    tracing::info!(table = table.name(), "the conflict function is no longer missing");
}
