//! Builds the [`Status`] of a node, which `tombolo status`, the dashboard and the metrics show.
//!
//! The status is this node's own view. Building it sends no message, so it also works during a
//! network partition, when it is needed most. [`build`] reads the nodes, links and tables from the
//! node machine under one lock, so that they agree with each other. It then adds the
//! counters of the links and of each table. The core identifies a process by its incarnation, which
//! [`NodeNames`] translates to a name.
//!
//! # The summary
//!
//! [`cluster_state`] sums up the cluster as one [`ClusterState`], such as `healthy`, and one line
//! of text.
//!
//! An operator reads this line first, for example "split: n1, n2 cannot reach n3, n4". If several
//! things are wrong, the most severe one decides the state. The main distinction is between a node
//! that has *ended*, which degrades the cluster, and one that is merely *unreachable*. The latter
//! may still accept writes on the other side of a network partition, so the state is `split`.
//!
//! # Modules
//!
//! Two submodules draw further conclusions for the operator:
//!
//! - `readiness`: why this node does not serve clients yet.
//! - `risks`: settings that work now, but would do harm in a failure.

pub(crate) mod readiness;
pub(crate) mod risks;

use crate::callback::policy::describe_missing_function;
use crate::clock::{moment, monotonic, monotonic_system_time};
use crate::engine::Engine;
use crate::membership::upgrade;
use crate::memory::{cannot_merge, summary_suffix};
use crate::persistence::snapshot::SnapshotManager;
use crate::registry::RegistryHost;
use crate::table::admin::conflict_log_status;
use crate::timeouts::SLOW_REPLY_MILLIS;
use crate::transport::link::Link;
use crate::transport::security;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};
use tombolo_core::{
    BlockedMergeView, Budget, Evidence, Incarnation, JoinState, LinkView, Millis, Node, NodeEntry,
    NodeId, NodeLiveness, NodeState, Store, Table, TableView, some_of,
};
use tombolo_status::{
    ClockOffset, ClockStatus, ClusterState, DiscoveredStatus, DiscoveryStatus, LinkStatus,
    MissingMemory, NodeStatus, PathStatus, PeerTables, PendingMerge, PreviewStatus, ProgressStatus,
    Reachability, SiteStatus, Status, StrictStatus, TableStatus,
};

/// Builds the status, except for its risks. `missing` lists why the node is not ready, and
/// `minority` says why it lacks a majority. `snapshots` is `None` without a data directory.
pub(crate) fn build(
    engine: &Engine,
    strict: Option<StrictStatus>,
    (missing, minority): (Vec<String>, Option<String>),
    snapshots: Option<&SnapshotManager>,
) -> Status {
    // Take the lock only once, so that the nodes, links and tables are consistent with each other.
    let (known, link_views, table_views, nodes_in_initial_sync, leader, rehearsing, joined) = {
        let node = engine.machine().lock();
        let all = listed_nodes(engine, &node);
        let leader = node.leader_name().to_owned();
        let joined = node.join_state() == JoinState::Joined;
        let views = table_views(engine, &node);
        (
            all,
            node.link_views(),
            views,
            nodes_in_initial_sync(&node),
            leader,
            node.is_rehearsing(),
            joined,
        )
    };
    let names = NodeNames::of(&known);
    let nodes: Vec<_> = known.iter().map(|listed| node_status(engine, listed, &names)).collect();
    let (tables, lags) = tables_and_lags(engine, &table_views, &names);
    let clocks = clocks(engine);
    // A node that has not joined yet cannot assess the cluster, because it may never be part of it.
    let assessed = joined
        .then(|| cluster_state(&nodes, &tables, &nodes_in_initial_sync, monotonic_system_time()));
    let (state, line) = stuck(engine).or(assessed).unwrap_or_else(|| joining(engine));
    let memory = engine.tables().memory_status();
    let line = line + &wrong_clocks(&clocks, &engine.me().name);
    let line = line + &summary_suffix(&memory, engine.tables().has_evicting_table());
    let line = line + &missing_functions_suffix(&tables);
    let summary = summarize_membership(engine, &nodes, &tables);
    Status {
        name: engine.me().name.clone(),
        cluster: engine.admission().local().cluster().to_owned(),
        cluster_names: engine.admission().local().clusters.clone(),
        secrets: engine.admission().local().secrets.len(),
        version: upgrade::RELEASE.to_owned(),
        protocol_version: engine.upgrade().protocol(),
        started: started(engine.me()),
        address: engine.admission().local().address.clone(),
        now: monotonic_system_time(),
        cluster_state: state,
        summary: line + strict_suffix(strict.as_ref()),
        ready: missing.is_empty(),
        not_serving: missing.first().cloned().or(minority),
        failover_scope: engine.admission().local().profile.failover_scope,
        missing,
        links: links(engine, &link_views, &lags),
        discovery: discovery_status(engine, &nodes),
        nodes,
        sites: site_statuses(engine),
        tables,
        refusals: engine.admission().refusals(),
        cuts: engine.admission().gate().cuts(),
        rehearsing,
        leader,
        clocks,
        available: summary.available,
        unavailable: summary.unavailable,
        joined: summary.joined,
        peer_tables: summary.peer_tables,
        freshness: freshness(engine),
        paths: path_statuses(engine),
        downs: engine.membership().down_history().history(),
        long_tasks: engine.callbacks().runner().long_calls(),
        faults: engine.callbacks().runner().faults(),
        strict,
        snapshots: snapshots.map(SnapshotManager::status),
        memory,
        certificates: security::certificates(engine.admission().local()),
        risks: Vec::new(),
    }
}

/// Maps the incarnations of the known processes to their node names.
struct NodeNames(BTreeMap<Incarnation, String>);

impl NodeNames {
    fn of(nodes: &[ListedNode]) -> NodeNames {
        let ids = nodes.iter().map(|(known, _)| &known.node.id);
        NodeNames(ids.map(|id| (id.incarnation(), id.name.clone())).collect())
    }

    fn name(&self, incarnation: Incarnation) -> String {
        // Only the newest process of each name is known. Older processes still appear in version
        // vectors, but only by their incarnation.
        let known = self.0.get(&incarnation);
        known.cloned().unwrap_or_else(|| format!("gone-{:016x}", incarnation.0))
    }
}

/// Returns the statuses of the tables, sorted by name. Also returns the number of this node's
/// writes that each peer has not acknowledged, summed over all tables.
fn tables_and_lags(
    engine: &Engine,
    views: &[TableView],
    names: &NodeNames,
) -> (Vec<TableStatus>, BTreeMap<Incarnation, u64>) {
    let mut lags = BTreeMap::new();
    let status_of = |view| table_status(engine, view, names, &mut lags);
    let mut tables: Vec<_> = views.iter().filter_map(status_of).collect();
    tables.sort_by(|one, other| one.name.cmp(&other.name));
    (tables, lags)
}

/// A node that the status lists: its entry in the membership, and what the failure detector says
/// about it.
type ListedNode = (NodeEntry, NodeLiveness);

fn listed_nodes(engine: &Engine, node: &Node<RegistryHost>) -> Vec<ListedNode> {
    let with_state = |known: NodeEntry| {
        let liveness = node.liveness().report(&known.node);
        (known, liveness)
    };
    engine.upgrade().listed(node.nodes()).into_iter().map(with_state).collect()
}

/// Returns the views of all tables: those of the node machine, and the strict tables that
/// only the Raft log knows.
fn table_views(engine: &Engine, node: &Node<RegistryHost>) -> Vec<TableView> {
    let mut logged = engine.tables().all_named();
    logged.retain(|table| {
        table.backend().has_logged_catalog() && node.config_message(table.id()).is_none()
    });
    node.table_views()
        .into_iter()
        .chain(logged.iter().map(|it| engine.view_of_strict(it)))
        .collect()
}

/// Returns the names of the linked nodes that are in their initial sync.
fn nodes_in_initial_sync(node: &Node<RegistryHost>) -> Vec<String> {
    let peers = node.link_views().into_iter().map(|link| link.peer);
    peers
        .filter(|peer| node.is_peer_in_initial_sync(peer.incarnation()))
        .map(|peer| peer.name)
        .collect()
}

fn freshness(engine: &Engine) -> tombolo_status::Freshness {
    engine.membership().freshness(engine.machine(), engine.links(), &engine.tables().synced())
}

/// Returns the cluster state `stuck` and its summary line, if a procedure (a function that the
/// application has registered to run on a table's leader) hangs on this node.
fn stuck(engine: &Engine) -> Option<(ClusterState, String)> {
    let hanging = engine.procedures().oldest_hanging()?;
    let table = &hanging.table;
    let seconds = crate::clock::monotonic().since(hanging.since) / 1_000;
    let me = &engine.me().name;
    let line = format!(
        "stuck: a call on table {table} has made no progress for {seconds} s, and was cancelled; \
         restart {me} if this state lasts"
    );
    Some((ClusterState::Stuck, line))
}

/// Returns the start time of a process, in whole milliseconds like every time of the status.
fn started(process: &NodeId) -> SystemTime {
    moment(Millis(process.started / 1_000))
}

fn joining(engine: &Engine) -> (ClusterState, String) {
    let name = &engine.me().name;
    (ClusterState::Joining, format!("joining: {name} has not joined a cluster yet"))
}

/// The clocks of this node and the linked ones, this node's first.
fn clocks(engine: &Engine) -> Vec<ClockStatus> {
    let node = engine.machine().lock();
    let errors = node.clock_errors().into_iter();
    let clocks = errors.map(|(id, ahead)| ClockStatus {
        node: id.name,
        offset: ClockOffset::from_millis(ahead),
        wrong: node.clock().is_wrong(ahead),
    });
    clocks.collect()
}

/// Returns advice about wrong clocks, as a suffix for the summary line.
fn wrong_clocks(clocks: &[ClockStatus], me: &str) -> String {
    let wrong = clocks.iter().filter(|clock| clock.wrong);
    let texts = wrong.map(|clock| {
        let whose = if clock.node == me { "this machine" } else { &clock.node };
        let ahead = clock.offset.as_secs_f64();
        let side = if ahead > 0.0 { "ahead of" } else { "behind" };
        let seconds = ahead.abs();
        format!(
            "; the clock of {whose} is {seconds:.1} s {side} the others: correct it, for example \
             with NTP"
        )
    });
    texts.collect()
}

/// Builds the status of each link. `views` has the node machine's view of the links, and `lags` has
/// the number of this node's writes that each peer has not acknowledged.
fn links(
    engine: &Engine,
    views: &[LinkView],
    lags: &BTreeMap<Incarnation, u64>,
) -> Vec<LinkStatus> {
    let links = engine.mesh().links();
    let links = links.iter().map(|link| {
        // The core may not know of a connection yet that came up a moment ago.
        let since = views.iter().find(|view| view.peer == *link.peer()).map(|view| view.since);
        let lag_ops = lags.get(&link.incarnation()).copied();
        link_status(link, since.unwrap_or_else(monotonic), lag_ops.unwrap_or(0))
    });
    links.collect()
}

fn link_status(link: &Link, since: Millis, lag_ops: u64) -> LinkStatus {
    let ops = link.data().ops_stats();
    let memory = link.peer_memory();
    LinkStatus {
        peer: link.peer().name.clone(),
        since: moment(since),
        old_secret: link.outdated().secret,
        old_cluster_name: link.outdated().cluster_name,
        encrypted: link.is_encrypted(),
        lag_ops,
        lag_bytes: link.data().waiting() + link.control().waiting(),
        last_seen: moment(link.activity().received()),
        round_trip: link.round_trip(),
        bytes_in: link.bytes_in(),
        bytes_out: link.bytes_out(),
        ops_in: link.ops_in(),
        ops_out: ops.queued,
        overflows: ops.overflows,
        memory_used: memory.map(|(used, _)| used),
        memory_limit: memory.and_then(|(_, limit)| limit),
    }
}

fn node_status(engine: &Engine, (known, liveness): &ListedNode, names: &NodeNames) -> NodeStatus {
    let release = engine.upgrade().release_of(known.node.id.incarnation());
    NodeStatus {
        name: known.node.id.name.clone(),
        address: known.node.address.clone(),
        started: started(&known.node.id),
        state: liveness.state,
        since: moment(liveness.since),
        evidence: liveness.evidence,
        linked_to: known.node.linked_to.iter().map(|peer| names.name(*peer)).collect(),
        is_self: known.node.id == *engine.me(),
        protocol_min: release.as_ref().map(|release| release.lowest),
        protocol_max: release.as_ref().map(|release| release.highest),
        release: release.map(|release| release.name),
    }
}

fn table_status(
    engine: &Engine,
    view: &TableView,
    names: &NodeNames,
    lags: &mut BTreeMap<Incarnation, u64>,
) -> Option<TableStatus> {
    let shared = engine.table(view.id)?;
    let conflict = view.mismatches.first().map(|(peer, theirs)| {
        format!("configured as {} here and {theirs} on {}", view.config, names.name(*peer))
    });
    let syncs = engine.tables().syncs(view.id);
    let missing: BTreeSet<_> = view.missing.iter().chain(&view.merging).collect();
    let pending_merges =
        view.blocked.iter().map(|merge| pending_merge(merge, names, &engine.me().name)).collect();
    // Read whether the table is paused before locking the table, to avoid a deadlock. The code that
    // pauses a table holds the lock of the pause queue while it waits for the node machine's lock,
    // and the holder of the node machine's lock may wait for the table's lock.
    let paused = shared.access().pause_queue().status();
    // `is_function_missing` is only updated periodically. It may still be set after the table was
    // altered to a policy without a function, so test the policy too.
    let missing_function = (shared.resolution_passes().is_function_missing()
        && shared.conflict_resolver().calls_application)
        .then(|| describe_missing_function(shared.name(), &view.config.policy));
    Some(shared.with_core(|table| {
        let written = table.last_written();
        for (peer, contact) in table.attached_peers() {
            *lags.entry(peer).or_default() += written - contact.acked().min(written);
        }
        TableStatus {
            name: shared.name().to_owned(),
            database: None,
            config: view.config.clone(),
            records: table.len(),
            bytes: table.store().bytes(),
            tombstones: table.tombstones(),
            expired: table.expired(),
            fingerprint: table.fingerprint(),
            seen: table
                .seen()
                .iter()
                .filter_map(|(origin, seq)| Some((names.0.get(&origin)?.clone(), seq)))
                .collect(),
            writable: view.writable,
            complete: view.writable && missing.is_empty(),
            catching_up: table.is_catching_up(),
            missing: missing.iter().map(|peer| names.name(**peer)).collect(),
            unacknowledged: written - table.acked_by_all().min(written),
            writes: written,
            config_mismatch: conflict,
            missing_function,
            config_version: view.config_version,
            hidden: table.hidden(),
            siblings: table.sibling_keys(),
            budget_exceeded: exceeded_budgets(table),
            conflict_log: conflict_log_status(table),
            progress: progress(table, |peer| names.name(peer)),
            syncs,
            pending_merges,
            other_nodes: view.carried_by.iter().map(|peer| names.name(*peer)).collect(),
            conflicts_with: view.mismatches.iter().map(|(peer, _)| names.name(*peer)).collect(),
            paused,
        }
    }))
}

/// A *budget* limits one kind of state, such as tombstones, that a table keeps for nodes that are
/// down. Returns the table's count of overruns for each budget, by the budget's name. Budgets that
/// were never exceeded are left out.
fn exceeded_budgets<S: Store>(table: &Table<S>) -> BTreeMap<String, u64> {
    let overruns = table.overruns();
    let exceeded = Budget::ALL.into_iter().filter(|budget| overruns.of(*budget) > 0);
    exceeded.map(|budget| (budget.name().to_owned(), overruns.of(budget))).collect()
}

/// Combines the progress of a table's syncs. `None` if no sync is bringing records.
pub(crate) fn progress<S: Store>(
    table: &Table<S>,
    name: impl Fn(Incarnation) -> String,
) -> Option<ProgressStatus> {
    let open: Vec<_> = table.progress().filter(|(_, progress)| progress.expected > 0).collect();
    let since = open.iter().map(|(_, progress)| progress.since).min()?;
    // Writers go on during a sync, so more records may come than were announced.
    let expected: u64 = open.iter().map(|(_, progress)| progress.expected).sum();
    let received: u64 =
        open.iter().map(|(_, progress)| progress.received.min(progress.expected)).sum();
    let took = monotonic().since(since);
    let remaining = (received > 0)
        .then(|| (took as u128 * u128::from(expected - received) / u128::from(received)) as u64)
        .map(Duration::from_millis);
    let from = open.iter().map(|(peer, _)| name(*peer)).collect();
    Some(ProgressStatus { expected, received, since: moment(since), remaining, from })
}

fn pending_merge(merge: &BlockedMergeView, names: &NodeNames, me: &str) -> PendingMerge {
    let texts = |keys: &[Box<[u8]>]| keys.iter().map(|key| key.to_vec()).collect::<Vec<_>>();
    PendingMerge {
        peer: names.name(merge.peer),
        since: moment(merge.since),
        blocked: merge.is_diverged,
        missing_memory: merge.shortfall.map(|shortfall| MissingMemory {
            node: if shortfall.is_here { me.to_owned() } else { names.name(merge.peer) },
            bytes: shortfall.bytes,
        }),
        preview: merge.preview.as_ref().map(|(preview, looked)| PreviewStatus {
            looked: moment(*looked),
            adds: preview.adds,
            updates: preview.updates,
            deletes: preview.deletes,
            conflicts: preview.conflicts,
            keys: [texts(&preview.added), texts(&preview.deleted), texts(&preview.conflicting)],
        }),
    }
}

/// Lists the addresses that discovery has found, each with the result of dialling it.
fn discovery_status(engine: &Engine, nodes: &[NodeStatus]) -> DiscoveryStatus {
    let found = engine.discovery().discovered();
    let backends = engine.discovery().backends();
    let is_linked = |name: &str| name == engine.me().name || engine.mesh().named(name).is_some();
    let reach = |address: &String| {
        let there = nodes.iter().find(|node| node.address == *address);
        let reach = match (there, engine.discovery().dial_result(address)) {
            // The peer may have dialled this node, which then never dials the peer's address.
            (Some(node), _) if is_linked(&node.name) => Reachability::Node(node.name.clone()),
            // This node has not dialled the address, but has learned from its peers which node
            // advertises it.
            (Some(node), Reachability::Unknown) => Reachability::Node(node.name.clone()),
            (_, reach) => reach,
        };
        match reach {
            Reachability::Node(name) if is_linked(&name) => Reachability::Linked(name),
            reach => reach,
        }
    };
    let nodes = found.addresses.iter().flat_map(|address| {
        let resolved = engine.discovery().addresses_of(address);
        // An IP address, and a name that was not found, have one row without a resolved address.
        let itself = resolved.is_empty().then_some(None);
        let rows = resolved.into_iter().map(Some).chain(itself);
        rows.map(|resolved| {
            let reach = reach(resolved.as_ref().unwrap_or(address));
            DiscoveredStatus { address: address.clone(), resolved, reach }
        })
    });
    DiscoveryStatus {
        works: found.error.is_none(),
        nodes: nodes.collect(),
        addresses: found.addresses,
        expected: engine.membership().expected().configured,
        error: found.error,
        backends,
    }
}

/// The other nodes, sorted into the categories that the Erlang library CETS uses in its status;
/// each field explains one. The names in each list are sorted.
#[derive(Default)]
struct MembershipSummary {
    /// Linked nodes that have all of this node's tables, with the same configurations.
    available: Vec<String>,
    /// Nodes that have not left, but have no link with this node.
    unavailable: Vec<String>,
    /// Available nodes with which all tables are synced.
    joined: Vec<String>,
    /// The differences between this node's tables and those of each linked node.
    peer_tables: Vec<PeerTables>,
}

fn summarize_membership(
    engine: &Engine,
    nodes: &[NodeStatus],
    tables: &[TableStatus],
) -> MembershipSummary {
    let links = engine.mesh().links();
    let linked: BTreeSet<&str> = links.iter().map(|link| link.peer().name.as_str()).collect();
    let refused = engine.links().refused_tables();
    let mut summary = MembershipSummary::default();
    for node in nodes.iter().filter(|node| !node.is_self) {
        let name = &node.name;
        if !linked.contains(name.as_str()) {
            if node.state != NodeState::Left {
                summary.unavailable.push(name.clone());
            }
            continue;
        }
        let named = |of: &dyn Fn(&TableStatus) -> bool| -> Vec<String> {
            tables.iter().filter(|table| of(table)).map(|table| table.name.clone()).collect()
        };
        let conflicts = named(&|table| table.conflicts_with.contains(name));
        let lacking = |table: &TableStatus| {
            !table.other_nodes.contains(name) && !table.conflicts_with.contains(name)
        };
        let missing = named(&lacking);
        let unknown: Vec<String> = refused.get(name).into_iter().flatten().cloned().collect();
        if missing.is_empty() && conflicts.is_empty() {
            summary.available.push(name.clone());
            // A peer does not count as `joined` while the merge of a table with it is blocked or
            // waiting, even if the table needs no further sync.
            let synced = |table: &TableStatus| {
                !table.missing.contains(name)
                    && table.pending_merges.iter().all(|merge| merge.peer != *name)
            };
            if tables.iter().all(synced) {
                summary.joined.push(name.clone());
            }
        }
        if !missing.is_empty() || !unknown.is_empty() || !conflicts.is_empty() {
            let node = name.clone();
            summary.peer_tables.push(PeerTables { node, missing, unknown, mismatched: conflicts });
        }
    }
    summary
}

/// Returns the peers whose links keep breaking, and the linked peers that reply slowly.
fn path_statuses(engine: &Engine) -> Vec<PathStatus> {
    let flapping = engine.machine().lock().liveness().flapping_nodes();
    let broken = flapping.into_iter().map(|(peer, breaks)| {
        let cause = engine.membership().down_history().cause(&peer).unwrap_or_default();
        let problem = format!(
            "the link broke {breaks} times, most recently because: {cause}. Writes do not wait \
             for {peer} until it has caught up"
        );
        PathStatus { peer, problem }
    });
    let mut paths: Vec<PathStatus> = broken.collect();
    for link in engine.mesh().links().iter() {
        let problem = slowness(link);
        paths.extend(problem.map(|problem| PathStatus { peer: link.peer().name.clone(), problem }));
    }
    paths
}

/// Describes how slow a peer is. Returns `None` if the peer replies in time.
fn slowness(link: &Link) -> Option<String> {
    // A peer that hangs sends no reply to measure, so the age of an unanswered ping counts too.
    let took = link.slowest_reply_millis().max(link.data_ping_age());
    (took >= SLOW_REPLY_MILLIS).then(|| {
        format!(
            "replies took up to {}.{} s in the last minute, and writes wait for these replies \
             (except writes to zonal tables in other sites); check the CPU of {} and the network",
            took / 1_000,
            took % 1_000 / 100,
            link.peer().name,
        )
    })
}

/// Lists the sites, each with its nodes and its lag: how far its most up-to-date node is behind
/// this node's writes. Empty if there is only one site.
fn site_statuses(engine: &Engine) -> Vec<SiteStatus> {
    let site_of = engine.membership().sites();
    let me = &engine.me().name;
    let Some(own) = site_of.get(me).filter(|own| !own.is_empty()) else { return Vec::new() };
    // For each site: its nodes, and the smallest lag among them.
    let mut sites = BTreeMap::from([(own, (vec![me.clone()], None::<u64>))]);
    let node = engine.machine().lock();
    for known in node.nodes().others().filter(|known| !known.node.left) {
        let id = &known.node.id;
        let Some(site) = site_of.get(&id.name) else { continue };
        let (nodes, least) = sites.entry(site).or_default();
        nodes.push(id.name.clone());
        let lag = (site != own).then(|| node.lag_of(id.incarnation(), monotonic()));
        *least = least.iter().copied().chain(lag).min();
    }
    drop(node);
    if sites.len() < 2 {
        return Vec::new();
    }
    let statuses = sites.into_iter().map(|(name, (mut nodes, least))| {
        nodes.sort();
        SiteStatus { name: name.clone(), nodes, lag: Duration::from_millis(least.unwrap_or(0)) }
    });
    statuses.collect()
}

/// Returns the state of the cluster and its summary line. `in_initial_sync` has the names of the
/// linked nodes that are in their initial sync.
pub(crate) fn cluster_state(
    nodes: &[NodeStatus],
    tables: &[TableStatus],
    in_initial_sync: &[String],
    now: SystemTime,
) -> (ClusterState, String) {
    let present: Vec<&NodeStatus> =
        nodes.iter().filter(|node| node.state != NodeState::Left).collect();
    if let [one] = present[..] {
        return (ClusterState::Alone, format!("alone: {} knows no other node", one.name));
    }
    let split = missing_links(&present).into_iter().chain(possibly_partitioned(&present, now));
    // A process that has ended cannot write anywhere, so its absence is not a partition.
    let ended = present.iter().filter(|node| node.state.is_presumed_ended(node.evidence));
    let ended = ended.map(|node| {
        let name = &node.name;
        let ago = seconds(node, now);
        format!("{name} has been down for {ago} s: {}", reason(node.evidence))
    });
    // A table that lacks the memory for its sync makes no progress. So it is reported as a blocked
    // merge below, and not as `converging`.
    let lacks_memory = |table: &TableStatus| {
        table.pending_merges.iter().any(|merge| merge.missing_memory.is_some())
    };
    let incomplete =
        tables.iter().filter(|table| !table.complete && !lacks_memory(table)).map(|table| {
            if table.paused.is_some() {
                return format!("table {} is paused on this node", table.name);
            }
            format!("table {} is still syncing with {}", table.name, table.missing.join(" and "))
        });
    let catching_up = tables.iter().filter(|table| table.complete && table.catching_up);
    let catching_up = catching_up.map(|table| format!("table {} is catching up", table.name));
    let blocked = tables.iter().flat_map(|table| {
        let blocked = table.pending_merges.iter().filter(|merge| merge.blocked);
        blocked.map(|merge| match &merge.missing_memory {
            Some(short) => cannot_merge(&table.name, &merge.peer, &short.node, short.bytes),
            None => format!("the merge of table {} with {} is blocked", table.name, merge.peer),
        })
    });
    let unmerged = blocked.chain(tables.iter().filter_map(|table| {
        table.config_mismatch.as_ref().map(|conflict| format!("table {} is {conflict}", table.name))
    }));
    // The first state with any findings is reported, so the most severe comes first.
    let findings: [(ClusterState, Vec<String>); 5] = [
        (ClusterState::Split, split.collect()),
        (ClusterState::Degraded, ended.collect()),
        (ClusterState::Converging, incomplete.chain(catching_up).collect()),
        (ClusterState::MergeBlocked, unmerged.collect()),
        // This comes last, because a blocked merge may be what keeps a peer in its initial sync.
        (
            ClusterState::Converging,
            in_initial_sync.iter().map(|it| format!("{it} is in its initial sync")).collect(),
        ),
    ];
    if let Some((state, found)) = findings.into_iter().find(|(_, found)| !found.is_empty()) {
        return (state, format!("{state}: {}", some_of(&found)));
    }
    let up = present.len();
    let count = tables.len();
    let tables = if count == 1 { "table is" } else { "tables are" };
    let line = format!("healthy: all {up} nodes reach each other, and {count} {tables} complete");
    (ClusterState::Healthy, line)
}

/// Returns a suffix for the summary line if the conflict function of some table is missing.
fn missing_functions_suffix(tables: &[TableStatus]) -> String {
    let mut lacking = tables.iter().filter(|table| table.missing_function.is_some());
    let Some(TableStatus { name, .. }) = lacking.next() else { return String::new() };
    match lacking.count() {
        0 => format!("; table {name} lacks its conflict function"),
        others => format!("; table {name} and {others} more lack their conflict functions"),
    }
}

/// Returns the end of the summary line: the faults of the strict tables, if they have any.
fn strict_suffix(group: Option<&StrictStatus>) -> &'static str {
    match group.map(|group| (group.unavailable.is_some(), !group.alarms.is_empty())) {
        None | Some((false, false)) => "",
        Some((true, false)) => "; strict tables are unavailable on this node",
        Some((false, true)) => "; strict tables have an alarm",
        Some((true, true)) => "; strict tables are unavailable on this node, and have an alarm",
    }
}

/// Describes the missing links among the nodes that are up. First come the sides of a partition
/// that cannot reach each other, then the pairs of nodes within one side that have no direct link.
fn missing_links(present: &[&NodeStatus]) -> Vec<String> {
    let up = present.iter().copied().filter(|node| node.state == NodeState::Up);
    let sides = sides(up.collect());
    let mut found = Vec::new();
    for other in sides.iter().skip(1) {
        found.push(match (&sides[0][..], &other[..]) {
            ([one], [other]) => unlinked(one, other),
            (ours, theirs) => format!("{} cannot reach {}", names(ours), names(theirs)),
        });
    }
    // Within a side, two nodes may reach each other only through a third one.
    for side in &sides {
        for (at, one) in side.iter().enumerate() {
            let unreached = side[at + 1..].iter().filter(|other| !are_linked(one, other));
            found.extend(unreached.map(|other| unlinked(one, other)));
        }
    }
    found
}

/// Groups nodes into the sides of a partition: the connected components of the link graph.
fn sides(mut rest: Vec<&NodeStatus>) -> Vec<Vec<&NodeStatus>> {
    let mut sides = Vec::new();
    while !rest.is_empty() {
        let mut side = vec![rest.remove(0)];
        let mut next = 0;
        // Breadth-first search: each new node of the side may be linked with further ones.
        while let Some(one) = side.get(next).copied() {
            let (linked, others): (Vec<_>, Vec<_>) =
                rest.into_iter().partition(|other| are_linked(one, other));
            side.extend(linked);
            rest = others;
            next += 1;
        }
        sides.push(side);
    }
    sides
}

/// Returns true if both report a link with the other. A path may be broken in one direction.
fn are_linked(one: &NodeStatus, other: &NodeStatus) -> bool {
    one.linked_to.contains(&other.name) && other.linked_to.contains(&one.name)
}

fn names(nodes: &[&NodeStatus]) -> String {
    some_of(&nodes.iter().map(|node| node.name.clone()).collect::<Vec<_>>())
}

/// Describes two nodes without a link. Includes their advertised addresses, because a wrong
/// `advertise` is a common cause.
fn unlinked(one: &NodeStatus, other: &NodeStatus) -> String {
    let names = format!("{} and {} cannot reach each other", one.name, other.name);
    if one.address == other.address {
        return format!(
            "{names}: both advertise {}, so give each an address of its own",
            one.address
        );
    }
    format!("{names} ({}, {})", one.address, other.address)
}

/// Describes the nodes that are down, but may be running on the other side of a network partition.
fn possibly_partitioned(present: &[&NodeStatus], now: SystemTime) -> Vec<String> {
    let mut found = Vec::new();
    for evidence in Evidence::OF_RUNNING_PROCESS {
        let is_one =
            |node: &&NodeStatus| node.state == NodeState::Down && node.evidence == evidence;
        let down: Vec<&NodeStatus> = present.iter().copied().filter(is_one).collect();
        if let Some(first) = down.iter().min_by_key(|node| node.since) {
            let ago = seconds(first, now);
            let names = names(&down);
            let (verb, pronoun) = if down.len() == 1 { ("is", "it") } else { ("are", "they") };
            let reason = reason(evidence);
            found.push(format!(
                "{names} {verb} down: {reason} for {ago} s; {pronoun} may still be running in a \
                 network partition"
            ));
        }
    }
    found
}

fn seconds(node: &NodeStatus, now: SystemTime) -> u64 {
    now.duration_since(node.since).unwrap_or_default().as_secs()
}

#[deny(clippy::wildcard_enum_match_arm)]
fn reason(evidence: Evidence) -> &'static str {
    match evidence {
        Evidence::None => "it was never linked with this node",
        Evidence::Timeout => "no reply",
        Evidence::Closed => "its connections were closed",
        Evidence::Refused => "connection refused",
        Evidence::Answered => "connections accepted but no handshake",
        _ => unreachable!("clippy refuses evidence without an arm"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> SystemTime {
        crate::clock::moment(tombolo_core::Millis(millis))
    }

    fn node(name: &str, state: NodeState, evidence: Evidence) -> NodeStatus {
        let all = ["n1", "n2", "n3"].map(str::to_owned);
        NodeStatus {
            name: name.to_owned(),
            address: String::new(),
            started: at(0),
            state,
            since: at(1_000),
            evidence,
            linked_to: if state == NodeState::Up { all.to_vec() } else { Vec::new() },
            is_self: name == "n1",
            ..NodeStatus::default()
        }
    }

    #[test]
    fn an_ended_node_means_degraded_and_an_unresponsive_node_means_split() {
        let summarize = |evidence| {
            let nodes = [
                node("n1", NodeState::Up, Evidence::None),
                node("n2", NodeState::Up, Evidence::None),
                node("n3", NodeState::Down, evidence),
            ];
            cluster_state(&nodes, &[], &[], at(13_000))
        };
        for evidence in [Evidence::None, Evidence::Closed, Evidence::Refused] {
            let (state, line) = summarize(evidence);
            assert_eq!(state, ClusterState::Degraded);
            assert!(line.starts_with("degraded: n3 has been down for 12 s: "), "{line}");
        }
        for evidence in [Evidence::Timeout, Evidence::Answered] {
            assert_eq!(summarize(evidence).0, ClusterState::Split);
        }
    }

    #[test]
    fn a_node_that_timed_out_is_down_and_may_be_in_a_partition() {
        let nodes = [
            node("n1", NodeState::Up, Evidence::None),
            node("n3", NodeState::Down, Evidence::Timeout),
        ];
        let expected = "split: n3 is down: no reply for 18 s; it may still be running in a network \
                        partition";
        assert_eq!(cluster_state(&nodes, &[], &[], at(19_000)).1, expected);
    }

    #[test]
    fn nodes_without_a_link_are_named_with_their_addresses() {
        let summarize = |addresses: [&str; 2]| {
            let nodes = ["n1", "n2"].into_iter().zip(addresses).map(|(name, address)| {
                let node = node(name, NodeState::Up, Evidence::None);
                NodeStatus { address: address.to_owned(), linked_to: Vec::new(), ..node }
            });
            cluster_state(&nodes.collect::<Vec<_>>(), &[], &[], at(13_000)).1
        };
        let line = summarize(["10.0.0.1:7381", "10.0.0.2:7381"]);
        assert!(line.ends_with("reach each other (10.0.0.1:7381, 10.0.0.2:7381)"), "{line}");
        let line = summarize(["10.0.0.1:7381", "10.0.0.1:7381"]);
        assert!(line.contains("both advertise 10.0.0.1:7381"), "{line}");
    }

    #[test]
    fn the_sides_of_a_partition_are_named_in_one_sentence() {
        let nodes = ["n1", "n2", "n3", "n4"].map(|name| {
            let side: &[&str] = if name < "n3" { &["n1", "n2"] } else { &["n3", "n4"] };
            let linked_to = side.iter().map(|&name| name.to_owned()).collect();
            NodeStatus { linked_to, ..node(name, NodeState::Up, Evidence::None) }
        });
        assert_eq!(
            cluster_state(&nodes, &[], &[], at(13_000)).1,
            "split: n1, n2 cannot reach n3, n4"
        );
    }

    #[test]
    fn the_summary_stays_short_however_many_nodes_are_down() {
        let mut nodes = vec![node("n1", NodeState::Up, Evidence::None)];
        let pod = |number| node(&format!("pod-{number}"), NodeState::Down, Evidence::Refused);
        nodes.extend((0..900).map(pod));
        let (_, line) = cluster_state(&nodes, &[], &[], at(13_000));
        assert!(line.len() < 500 && line.ends_with(", and 895 more"), "{line}");
    }
}
