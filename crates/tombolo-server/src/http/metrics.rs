//! The metrics of a node: the text for Prometheus, and recent samples for the dashboard's charts.
//!
//! [`render`] writes the text format 0.0.4 from the node's status. It is written by hand, because
//! the available registry crates want to own the counters, which here belong to the node.
//! `/metrics` is public, so [`MetricsCache`] keeps its cost independent of the number of clients.

use std::collections::VecDeque;
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use axum::body::Bytes;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tombolo_io::task;
use tombolo_node::status::{
    CertificateStatus, ClockStatus, ClusterState, Freshness, Latencies, LinkStatus, MemoryStatus,
    NodeState, SiteStatus, StrictStatus, TableStatus,
};
use tombolo_node::{Node, Status};

use super::view::{ClientsSample, Sample};
use crate::lock::lock;
use crate::resp::ServerMetrics;
use crate::resp::server::ServerState;
use crate::resp::statistics::{Histogram, Statistics};
use crate::time::millis;
use crate::timeouts::HISTORY_SAMPLE_INTERVAL;

/// Largest integer up to which a double, the value type of Prometheus, represents every integer.
const MAX_EXACT_INTEGER: u64 = (1 << 53) - 1;

/// Number of buckets of command durations with a finite limit: from 2 µs to 8.6 s.
const COMMAND_BUCKETS: usize = 23;
const SAMPLES: usize = 120;
/// The minimum pause between two samples, as a multiple of the time that a sample takes. Samples
/// are taken even without a viewer, so they must stay cheap.
const SAMPLE_PAUSE_FACTOR: u32 = 1_000;

/// Error codes that are exported with the count 0 before their first occurrence. Prometheus
/// computes no increase for the first sample of a series, so an alert would otherwise miss the
/// first errors.
const WATCHED_ERRORS: [&str; 4] = ["NOACK", "OOM", "TRYAGAIN", "UNCERTAIN"];

/// All metrics of a node and its Redis server. `applied` has the times that this node took to apply
/// the writes of its peers.
pub(super) fn render(status: &Status, activity: &ServerMetrics, applied: &Latencies) -> String {
    let mut text = MetricsText(String::with_capacity(4096));
    node(&mut text, status);
    snapshots(&mut text, status);
    certificates(&mut text, &status.certificates);
    nodes(&mut text, status);
    releases(&mut text, status);
    links(&mut text, &status.links);
    tables(&mut text, &status.tables);
    conflicts(&mut text, &status.tables);
    clocks(&mut text, &status.clocks);
    lags(&mut text, &status.freshness);
    sites(&mut text, &status.sites);
    if let Some(group) = &status.strict {
        strict(&mut text, group);
    }
    // The two histograms are not in the status: the servers count them as they work.
    let help = "Time that replies to writes waited for acknowledgements from other nodes.";
    text.histogram("tombolo_write_acknowledged_seconds", help, activity.acknowledged.cumulated());
    let help =
        "Time from the arrival of writes from another node until readers on this node see them.";
    text.histogram("tombolo_write_applied_seconds", help, applied.cumulated());
    if let Some(server) = activity.server() {
        clients(&mut text, &server);
        commands(&mut text, server.statistics());
    }
    text.0
}

fn node(text: &mut MetricsText, status: &Status) {
    text.family("tombolo_node_info", "Always 1; the labels describe the node.");
    text.sample(
        "tombolo_node_info",
        &[
            ("name", &status.name),
            ("cluster", &status.cluster),
            ("address", &status.address),
            ("version", &status.version),
        ],
        1,
    );
    let started = seconds(status.started);
    text.single("tombolo_start_time_seconds", "Unix time at which the node started.", started);
    let uptime = millis(status.now).saturating_sub(millis(status.started)) as f64 / 1e3;
    text.single("tombolo_uptime_seconds", "Seconds since the node started.", uptime);
    let is_ready = u8::from(status.ready);
    text.single("tombolo_ready", "1 if /ready answers 200, else 0.", is_ready);
    let serves = u8::from(status.not_serving.is_none());
    text.single("tombolo_serving", "1 if /ready?majority answers 200, else 0.", serves);
    let help = "1 for the current cluster state as this node sees it, 0 for the other states.";
    text.family("tombolo_cluster_state", help);
    use ClusterState::{Alone, Converging, Degraded, Healthy, Joining, MergeBlocked, Split, Stuck};
    // Inactive states get a sample too, because an alert cannot compare with a missing series.
    for state in [Joining, Alone, Healthy, Converging, MergeBlocked, Stuck, Degraded, Split] {
        let value = u8::from(status.cluster_state == state);
        text.sample("tombolo_cluster_state", &[("state", &state)], value);
    }
    let help =
        "Number of cluster secrets that the node accepts; more than one during a secret rotation.";
    text.single("tombolo_secrets", help, status.secrets);
    let works = u8::from(status.discovery.works);
    text.single(
        "tombolo_discovery_works",
        "1 if the last query of every discovery backend succeeded, else 0.",
        works,
    );
    let found = status.discovery.addresses.len();
    let help = "Number of node addresses that discovery found.";
    text.single("tombolo_discovery_addresses", help, found);
    let help = "Expected number of nodes: the setting `expect`, or else the number of addresses in \
                `join`.";
    text.single("tombolo_expected_nodes", help, status.discovery.expected);
    let MemoryStatus { used, limit, evicted, clients, evicted_clients, .. } = status.memory;
    let help =
        "Bytes allocated by the process, including the data and excluding the memory of clients.";
    text.single("tombolo_memory_used_bytes", help, used);
    let help = "Memory limit in bytes, above which writes that need more memory are refused; +Inf \
                without a limit.";
    let limit = limit.map_or("+Inf".to_owned(), |limit| limit.to_string());
    text.single("tombolo_memory_limit_bytes", help, limit);
    text.single(
        "tombolo_client_memory_bytes",
        "Bytes of memory that this node uses for its clients.",
        clients,
    );
    let help = "Clients that were refused or disconnected because they used too much memory.";
    text.single("tombolo_evicted_clients_total", help, evicted_clients);
    let help = "Records that this node evicted because its memory was nearly full.";
    text.single("tombolo_evictions_total", help, evicted);
    let cuts = status.cuts.len();
    text.single(
        "tombolo_injected_cuts",
        "Number of peers whose links with this node are cut by fault injection.",
        cuts,
    );
}

fn snapshots(text: &mut MetricsText, status: &Status) {
    let Some(snapshots) = &status.snapshots else { return };
    let fails = u8::from(snapshots.error.is_some());
    text.single("tombolo_snapshot_fails", "1 if the last snapshot failed, else 0.", fails);
    let saved_until = snapshots.saved_until.unwrap_or(status.started);
    let age = status.now.duration_since(saved_until).unwrap_or_default();
    let help = "Seconds since the snapshots last contained all changes.";
    text.single("tombolo_snapshot_age_seconds", help, age.as_secs_f64());
    let every = snapshots.every.as_secs_f64();
    text.single(
        "tombolo_snapshot_interval_seconds",
        "Seconds between snapshots: the setting `snapshot-every`.",
        every,
    );
}

fn clients(text: &mut MetricsText, server: &ServerState) {
    text.single(
        "tombolo_clients",
        "Open connections of Redis clients.",
        server.clients().registry().len(),
    );
    let help = "Maximum number of Redis client connections.";
    text.single("tombolo_clients_limit", help, server.settings().max_connections);
    let help = "Clients that wait for data, for other nodes or for the end of a pause.";
    text.single("tombolo_clients_blocked", help, server.clients().blocked().count());
    let counted = server.counters();
    for (name, help, counter) in [
        (
            "tombolo_connections_total",
            "Connections that Redis clients have opened.",
            &counted.connections,
        ),
        (
            "tombolo_connections_rejected_total",
            "Connections that were refused.",
            &counted.rejected_connections,
        ),
        (
            "tombolo_client_received_bytes_total",
            "Bytes received from Redis clients.",
            &counted.received_bytes,
        ),
        ("tombolo_client_sent_bytes_total", "Bytes sent to Redis clients.", &counted.sent_bytes),
        ("tombolo_keyspace_hits_total", "Key lookups that found the key.", &counted.hits),
        (
            "tombolo_keyspace_misses_total",
            "Key lookups that did not find the key.",
            &counted.misses,
        ),
    ] {
        text.single(name, help, counter.load(Relaxed));
    }
}

fn commands(text: &mut MetricsText, statistics: &Statistics) {
    let name = "tombolo_commands_total";
    text.family(name, "Commands executed, including those called by scripts.");
    for (command, stats) in statistics.used() {
        text.sample(name, &[("command", &command)], stats.calls.load(Relaxed));
    }
    let name = "tombolo_command_seconds_total";
    text.family(name, "Total execution time of commands.");
    for (command, stats) in statistics.used() {
        text.sample(name, &[("command", &command)], stats.nanos.load(Relaxed) as f64 / 1e9);
    }
    // All commands share one histogram, because a histogram per command would make thousands of
    // series.
    let (durations, nanos) = statistics.durations();
    let finite = durations.cumulated().map(|(limit, calls)| (limit as f64 / 1e9, calls));
    let mut buckets: Vec<(f64, u64)> = finite.collect();
    let calls = buckets.last().map_or(0, |(_, calls)| *calls);
    buckets.truncate(COMMAND_BUCKETS);
    buckets.push((f64::INFINITY, calls));
    let help = "Execution time of commands, excluding waits for data or for other nodes.";
    text.histogram("tombolo_command_duration_seconds", help, (buckets, nanos as f64 / 1e9));

    let name = "tombolo_error_replies_total";
    text.family(name, "Error replies, by error prefix.");
    let mut errors = statistics.errors();
    for code in WATCHED_ERRORS {
        errors.entry(code.to_owned()).or_default();
    }
    for (code, count) in &errors {
        text.sample(name, &[("code", code)], count);
    }
}

fn certificates(text: &mut MetricsText, certificates: &[CertificateStatus]) {
    let name = "tombolo_certificate_expiry_timestamp_seconds";
    text.family(name, "Unix time at which the certificate expires.");
    for certificate in certificates {
        let shown_to = &certificate.shown_to;
        let seconds = millis(certificate.expires) / 1_000;
        match certificate.is_ca {
            true => text.sample(name, &[("shown_to", shown_to), ("ca", &true)], seconds),
            false => text.sample(name, &[("shown_to", shown_to)], seconds),
        }
    }
}

fn nodes(text: &mut MetricsText, status: &Status) {
    let nodes = &status.nodes;
    text.family("tombolo_nodes", "Number of nodes in each state, including this node.");
    for state in [NodeState::Up, NodeState::Down, NodeState::Left] {
        let count = nodes.iter().filter(|node| node.state == state).count();
        text.sample("tombolo_nodes", &[("state", &state)], count);
    }
    // Several incarnations can share a name; the label `started` keeps their series apart.
    text.family("tombolo_node_up", "1 if this node reaches the node, else 0.");
    for node in nodes {
        let labels: Labels<'_> =
            &[("node", &node.name), ("started", &millis(node.started)), ("address", &node.address)];
        text.sample("tombolo_node_up", labels, u8::from(node.state == NodeState::Up));
    }
    text.family(
        "tombolo_node_state_timestamp_seconds",
        "Unix time at which the node entered its current state.",
    );
    for node in nodes {
        let labels: Labels<'_> = &[("node", &node.name), ("started", &millis(node.started))];
        text.sample("tombolo_node_state_timestamp_seconds", labels, seconds(node.since));
    }
}

fn releases(text: &mut MetricsText, status: &Status) {
    text.single(
        "tombolo_protocol_version",
        "Protocol version that the cluster writes.",
        status.protocol_version,
    );
    let help = "Newest protocol version that this node's release speaks.";
    text.single("tombolo_protocol_max", help, tombolo_node::Node::PROTOCOLS.end());
    let name = "tombolo_node_release_info";
    text.family(name, "Always 1; the labels give the release of a node that is up.");
    for node in status.nodes.iter().filter(|node| node.state == NodeState::Up) {
        if let Some(release) = &node.release {
            text.sample(name, &[("node", &node.name), ("release", release)], 1);
        }
    }
}

fn links(text: &mut MetricsText, links: &[LinkStatus]) {
    let mut family = |name, help, value: fn(&LinkStatus) -> f64| {
        text.family(name, help);
        for link in links {
            text.sample(name, &[("peer", &link.peer)], value(link));
        }
    };
    family("tombolo_link_up_timestamp_seconds", "Unix time at which the link came up.", |l| {
        seconds(l.since)
    });
    let help = "1 if the peer does not have this node's preferred cluster secret yet, else 0.";
    family("tombolo_link_old_secret", help, |l| u8::from(l.old_secret).into());
    family("tombolo_link_encrypted", "1 if the link is encrypted, else 0.", |l| {
        u8::from(l.encrypted).into()
    });
    family(
        "tombolo_link_last_seen_timestamp_seconds",
        "Unix time of the last message from the peer.",
        |l| seconds(l.last_seen),
    );
    family("tombolo_link_round_trip_seconds", "Round-trip time to the peer.", |l| {
        l.round_trip.as_secs_f64()
    });
    family("tombolo_link_lag_ops", "Operations that the peer has not acknowledged.", |l| {
        l.lag_ops as f64
    });
    family("tombolo_link_lag_bytes", "Bytes queued for the peer.", |l| l.lag_bytes as f64);
    family("tombolo_link_received_bytes_total", "Bytes received.", |l| l.bytes_in as f64);
    family("tombolo_link_sent_bytes_total", "Bytes sent.", |l| l.bytes_out as f64);
    family("tombolo_link_received_ops_total", "Operations received.", |l| l.ops_in as f64);
    family("tombolo_link_sent_ops_total", "Operations sent.", |l| l.ops_out as f64);
    family("tombolo_link_overflows_total", "Overflows of the send queue.", |l| l.overflows as f64);
}

fn tables(text: &mut MetricsText, tables: &[TableStatus]) {
    let mut family = by_table(text, tables);
    family("tombolo_table_records", "Live records.", |t| t.records as u64);
    family("tombolo_table_bytes", "Bytes of the live records.", |t| t.bytes as u64);
    family(
        "tombolo_table_tombstones",
        "Tombstones: markers of deleted keys, kept until every node has seen the delete.",
        |t| t.tombstones as u64,
    );
    family("tombolo_table_expired_total", "Records that have expired.", |t| t.expired);
    // The fingerprint, a checksum of the table's content, is reduced to 53 bits, which a double
    // represents exactly. An alert can then compare the nodes: `max by (table) != min by (table)`.
    // If the fingerprint were a label instead, every write would start a new series.
    let help = "Low 53 bits of the fingerprint; equal tables have equal fingerprints.";
    family("tombolo_table_fingerprint", help, |t| t.fingerprint & MAX_EXACT_INTEGER);
    family("tombolo_table_writable", "1 if the table accepts writes, else 0.", |t| {
        u64::from(t.writable)
    });
    family("tombolo_table_complete", "1 if synced with all linked peers, else 0.", |t| {
        u64::from(t.complete)
    });
    let help = "1 while readers may see parts of transactions, else 0.";
    family("tombolo_table_catching_up", help, |t| u64::from(t.catching_up));
    let help = "1 if another node has an incompatible configuration for the table, else 0.";
    family("tombolo_table_config_mismatch", help, |t| u64::from(t.config_mismatch.is_some()));
    family(
        "tombolo_table_unacknowledged",
        "Writes that at least one peer has not acknowledged yet.",
        |t| t.unacknowledged,
    );
    family("tombolo_table_writes_total", "Writes made at this node.", |t| t.writes);
    family(
        "tombolo_table_config_version",
        "Configuration version of the table, which rises each time the table is altered.",
        |t| t.config_version.into(),
    );
    family("tombolo_table_zonal", "1 if the table is zonal, else 0.", |t| {
        u64::from(t.config.is_zonal())
    });
    let help = "Records hidden because their owner is down.";
    family("tombolo_table_hidden_records", help, |t| t.hidden);
    family("tombolo_sync_expected", "Records announced by syncs in progress.", |t| {
        t.progress.as_ref().map_or(0, |progress| progress.expected)
    });
    family("tombolo_sync_received", "Records received by syncs in progress.", |t| {
        t.progress.as_ref().map_or(0, |progress| progress.received)
    });
}

fn conflicts(text: &mut MetricsText, tables: &[TableStatus]) {
    let mut family = by_table(text, tables);
    family(
        "tombolo_table_siblings",
        "Keys that have several concurrently written values (siblings).",
        |t| t.siblings as u64,
    );
    let help = "Keys with an unresolved conflict.";
    family("tombolo_table_unresolved", help, |t| t.conflict_log.unresolved as u64);
    let help = "1 if the conflict function of the table is missing, else 0.";
    family("tombolo_table_function_missing", help, |t| u64::from(t.missing_function.is_some()));
    let help = "Conflicts added to the conflict log since the node started.";
    family("tombolo_table_conflicts_total", help, |t| t.conflict_log.noted);
    let help = "Entries dropped from the conflict log because the log was full.";
    family("tombolo_table_conflict_log_dropped_total", help, |t| t.conflict_log.dropped);
    let help = "Number of linked peers with which the merge of the table is blocked.";
    family("tombolo_table_merge_blocked", help, |t| {
        t.pending_merges
            .iter()
            .filter(|merge| merge.blocked && merge.missing_memory.is_none())
            .count() as u64
    });
    let help = "Additional bytes of memory that this node or a peer needs to merge the table.";
    family("tombolo_table_missing_bytes", help, |t| {
        t.pending_merges
            .iter()
            .filter_map(|merge| Some(merge.missing_memory.as_ref()?.bytes))
            .max()
            .unwrap_or(0)
    });
    let help = "Items that were kept for a node that is down, and were discarded because they \
                exceeded their budget.";
    family("tombolo_table_budget_exceeded_total", help, |t| t.budget_exceeded.values().sum());
}

/// Writes one metric for every table.
fn by_table<'a>(
    text: &'a mut MetricsText,
    tables: &'a [TableStatus],
) -> impl FnMut(&str, &str, fn(&TableStatus) -> u64) + 'a {
    move |name, help, value| {
        text.family(name, help);
        for table in tables {
            text.sample(name, &[("table", &table.name)], value(table));
        }
    }
}

fn clocks(text: &mut MetricsText, clocks: &[ClockStatus]) {
    let name = "tombolo_clock_ahead_seconds";
    let help = "Seconds by which the clock of a node's machine is ahead of the cluster's time.";
    text.family(name, help);
    for clock in clocks {
        text.sample(name, &[("node", &clock.node)], clock.offset.as_secs_f64());
    }
}

fn lags(text: &mut MetricsText, freshness: &Freshness) {
    let name = "tombolo_lag_seconds";
    let help =
        "Upper bound on how far this node is behind the writes of a linked node, in seconds.";
    text.family(name, help);
    for node in freshness.nodes.iter().filter(|node| node.reachable) {
        // The lag is unknown during a sync, so the node gets no sample then.
        if let Some(age) = node.age {
            text.sample(name, &[("node", &node.node)], age.as_secs_f64());
        }
    }
}

fn sites(text: &mut MetricsText, sites: &[SiteStatus]) {
    let name = "tombolo_site_lag_seconds";
    text.family(
        name,
        "Age of the oldest write that this node has and the site has not received, in seconds.",
    );
    for site in sites {
        text.sample(name, &[("site", &site.name)], site.lag.as_secs_f64());
    }
}

fn strict(text: &mut MetricsText, group: &StrictStatus) {
    let help = "1 if this node serves strict tables, 0 without a majority.";
    text.single("tombolo_strict_available", help, u8::from(group.unavailable.is_none()));
    let help = "Number of alarms about strict tables that need an operator.";
    text.single("tombolo_strict_alarms", help, group.alarms.len());
    text.single(
        "tombolo_strict_voters",
        "Number of voters of the strict tables.",
        group.voters().count(),
    );
    let up = group.voters().filter(|voter| voter.up).count();
    text.single("tombolo_strict_voters_up", "Voters that this node reaches, itself included.", up);
    let name = "tombolo_strict_failures_survived";
    text.family(
        name,
        "Number of further voter failures that the strict tables tolerate; reported only with a \
         majority.",
    );
    if let Some(survives) = group.survives {
        text.sample(name, &[], survives);
    }
    text.family(
        "tombolo_strict_leader",
        "1 for the leader of the strict tables, if this node reaches a leader.",
    );
    if let Some(leader) = &group.leader {
        text.sample("tombolo_strict_leader", &[("node", leader)], 1);
    }
    let name = "tombolo_strict_lag_entries";
    text.family(name, "Number of Raft log entries by which a node is behind the leader.");
    // A node that has lost its disk is listed twice for a while, under its old and its new Raft
    // member id. Only one of the two entries is up.
    for node in group.nodes.iter().filter(|node| node.up) {
        if let Some(lag) = node.lag {
            text.sample(name, &[("node", &node.name)], lag);
        }
    }
    let help = "Index of the last Raft log entry that this node has applied.";
    text.single("tombolo_strict_applied_index", help, group.applied);
    text.single(
        "tombolo_strict_log_bytes",
        "Size of this node's Raft log in bytes.",
        group.log_bytes,
    );
    text.single("tombolo_strict_recoveries", "Recoveries from a lost majority.", group.recoveries);
}

fn seconds(at: SystemTime) -> f64 {
    millis(at) as f64 / 1e3
}

type Labels<'a> = &'a [(&'a str, &'a dyn Display)];

/// The Prometheus text under construction.
struct MetricsText(String);

impl MetricsText {
    /// Writes the header of a metric. Its samples must follow directly. A name that ends in
    /// `_total` is that of a counter, any other that of a gauge.
    fn family(&mut self, name: &str, help: &str) {
        self.header(name, if name.ends_with("_total") { "counter" } else { "gauge" }, help);
    }

    fn header(&mut self, name: &str, kind: &str, help: &str) {
        // Writing into a String cannot fail.
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Writes a metric with one sample and no labels.
    fn single(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, help);
        self.sample(name, &[], value);
    }

    /// Writes a histogram from cumulative counts by their upper bounds, and the sum of the samples.
    fn histogram(&mut self, name: &str, help: &str, (buckets, sum): (Vec<(f64, u64)>, f64)) {
        self.header(name, "histogram", help);
        let mut count = 0;
        for (limit, up_to) in buckets {
            // Prometheus spells infinity as `+Inf`.
            let limit = if limit.is_finite() { limit.to_string() } else { "+Inf".to_owned() };
            self.sample(&format!("{name}_bucket"), &[("le", &limit)], up_to);
            count = up_to;
        }
        self.sample(&format!("{name}_sum"), &[], sum);
        self.sample(&format!("{name}_count"), &[], count);
    }

    fn sample(&mut self, name: &str, labels: Labels<'_>, value: impl Display) {
        self.0.push_str(name);
        for (index, (label, value)) in labels.iter().enumerate() {
            self.0.push(if index == 0 { '{' } else { ',' });
            let _ = write!(self.0, "{label}=\"{}\"", escaped(&value.to_string()));
        }
        let end = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.0, "{end} {value}");
    }
}

/// Escapes a label value by the rules of the format.
fn escaped(value: &str) -> String {
    // Backslashes come first, or the backslashes of the other escapes would be doubled.
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// The most recently rendered metrics text.
#[derive(Default)]
pub(super) struct MetricsCache(tokio::sync::Mutex<Option<RenderedMetrics>>);

impl MetricsCache {
    /// Returns metrics that were rendered after this call began. Concurrent calls share one
    /// rendering.
    pub(super) async fn text(&self, make: impl FnOnce() -> String) -> Bytes {
        let requested = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some(rendered) = &*latest {
            // Another call rendered the metrics while this call waited for the lock.
            if rendered.began > requested {
                return rendered.text.clone();
            }
            // Pause for three times the last rendering time, so that other work gets 75% of the
            // thread.
            let pause_end = rendered.ended + (rendered.ended - rendered.began) * 3;
            if pause_end > requested {
                sleep_until(pause_end).await;
            }
        }
        let began = Instant::now();
        let text = Bytes::from(make());
        *latest = Some(RenderedMetrics { text: text.clone(), began, ended: Instant::now() });
        text
    }
}

struct RenderedMetrics {
    text: Bytes,
    began: Instant,
    ended: Instant,
}

// The history for the dashboard's charts.

/// Samples of the last minutes, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct History(Arc<Mutex<VecDeque<Sample>>>);

impl History {
    pub(super) fn samples(&self) -> Vec<Sample> {
        lock(&self.0).iter().copied().collect()
    }

    fn add(&self, sample: Sample) {
        let mut samples = lock(&self.0);
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// Takes samples until `shutdown`.
    pub(super) async fn record(
        self,
        node: Node,
        activity: Arc<ServerMetrics>,
        shutdown: CancellationToken,
    ) {
        let mut sampler = Sampler::default();
        loop {
            let began = Instant::now();
            let sampled = node.clone();
            // Compute the status on a blocking thread, because this thread serves all clients.
            let status = task::spawn_blocking(move || sampled.status());
            if let Ok(status) = status.await {
                self.add(sampler.take(&status, &activity));
            }
            let pause = HISTORY_SAMPLE_INTERVAL.max(began.elapsed() * SAMPLE_PAUSE_FACTOR);
            if shutdown.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
    }
}

/// Takes consecutive samples, and keeps what is needed for their differences.
#[derive(Default)]
pub(super) struct Sampler {
    /// Durations of all commands at the last sample.
    durations: Option<Histogram>,
}

impl Sampler {
    pub(super) fn take(&mut self, status: &Status, activity: &ServerMetrics) -> Sample {
        Sample {
            at: millis(status.now),
            changes: status.tables.iter().map(changes).sum(),
            lag_ops: status.links.iter().map(|link| link.lag_ops).max().unwrap_or_default(),
            memory: status.memory.used,
            clients: self.clients(activity),
        }
    }

    fn clients(&mut self, activity: &ServerMetrics) -> Option<ClientsSample> {
        let server = activity.server()?;
        let (durations, _) = server.statistics().durations();
        let recent = self.durations.as_ref().map(|earlier| durations.since(earlier));
        self.durations = Some(durations);
        let counters = server.counters();
        Some(ClientsSample {
            connected: server.clients().registry().len() as u64,
            commands: counters.commands.load(Relaxed),
            reads: counters.hits.load(Relaxed) + counters.misses.load(Relaxed),
            errors: server.statistics().errors().values().sum(),
            // Without any call, the histogram reports the percentile 0.
            p99_micros: recent.map(|recent| recent.percentile(0.99)).filter(|it| *it > 0.0),
        })
    }
}

pub(super) fn changes(table: &TableStatus) -> u64 {
    table.seen.iter().map(|(_, count)| count).sum()
}

#[cfg(test)]
mod tests {
    use super::{MetricsCache, *};
    use std::time::Duration;

    #[test]
    fn labels_are_escaped() {
        let mut text = MetricsText(String::new());
        text.sample("a", &[("b", &"x\"y\\z\nw"), ("c", &1)], 2.5);
        text.sample("a", &[], 3);
        assert_eq!(text.0, "a{b=\"x\\\"y\\\\z\\nw\",c=\"1\"} 2.5\na 3\n");
    }

    #[tokio::test]
    async fn calls_that_wait_together_share_a_text_and_later_ones_get_a_new_one() {
        let metrics_cache = MetricsCache::default();
        // Hold the lock, as a call does while it renders the metrics.
        let rendering = metrics_cache.0.lock().await;
        let over = async {
            tokio::time::sleep(Duration::from_millis(2)).await;
            drop(rendering);
        };
        let text = |text: &'static str| metrics_cache.text(|| text.to_owned());
        let (one, other, ()) = tokio::join!(text("one"), text("other"), over);
        assert_eq!(one, other);
        assert_eq!(text("later").await, "later");
    }
}
