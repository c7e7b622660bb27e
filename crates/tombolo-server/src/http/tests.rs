use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tombolo_node::status::{
    BackendStatus, CertificateStatus, ClockOffset, ClockStatus, ClusterState, ConflictLogStatus,
    DiscoveredStatus, DiscoveryPhase, DiscoveryStatus, DownReason, Evidence, FaultStatus,
    Freshness, Latencies, LinkStatus, LongTask, MemoryStatus, NodeDown, NodeFreshness, NodeState,
    NodeStatus, PathStatus, PauseStatus, PeerTables, PendingMerge, PreviewStatus, ProgressStatus,
    Reachability, Refusal, Risk, SiteStatus, SnapshotStatus, StrictNode, StrictStatus, SyncStatus,
    TableSnapshot, TableStatus,
};
use tombolo_node::{Kind, Status, TableConfig};

use super::metrics;
use super::view::Json;
use crate::resp::ServerMetrics;

/// Builds a `#[non_exhaustive]` struct from its default and the fields of a struct literal.
macro_rules! build {
    ($name:ident { $($field:ident $(: $value:expr)?),+ $(,)? }) => {{
        let mut built = $name::default();
        $(built.$field = build!(@value $field $($value)?);)+
        built
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}

/// Returns the time `millis` milliseconds after the Unix epoch.
fn at(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis)
}

/// Returns the status of a node `n1` that is linked to `n2`, with one complete table.
fn status() -> Status {
    build!(Status {
        name: "n1".into(),
        cluster: "tombolo".into(),
        cluster_names: vec!["tombolo".into()],
        secrets: 1,
        version: "0.1.0".into(),
        now: at(10_000),
        ready: true,
        started: at(1_000),
        address: "127.0.0.1:7381".into(),
        cluster_state: ClusterState::Healthy,
        summary: "healthy: n1 and n2 hear each other".into(),
        missing: vec![],
        nodes: vec![node("n1", true), node("n2", false)],
        sites: vec![site("eu", "n1", 0), site("us", "n2", 250)],
        links: vec![link()],
        tables: vec![table("default")],
        discovery: build!(DiscoveryStatus {
            works: true,
            expected: 3,
            addresses: vec![],
            error: None,
            nodes: vec![],
            backends: vec![],
        }),
        refusals: vec![build!(Refusal {
            at: at(5),
            peer: "n9".into(),
            reason: "wrong secret".into()
        })],
        cuts: vec![],
        rehearsing: false,
        leader: "n1".into(),
        clocks: vec![build!(ClockStatus {
            node: "n3".into(),
            offset: ClockOffset::Behind(Duration::from_millis(300)),
            wrong: false,
        })],
        available: vec!["n2".into()],
        unavailable: vec![],
        joined: vec!["n2".into()],
        peer_tables: vec![],
        freshness: Freshness::default(),
        paths: Vec::new(),
        downs: vec![],
        long_tasks: vec![],
        faults: vec![],
        snapshots: None,
        memory: build!(MemoryStatus {
            used: 12,
            limit: Some(34),
            evicted: 5,
            clients: 6,
            reserved_for_clients: Some(7),
            evicted_clients: 8
        }),
        certificates: vec![build!(CertificateStatus {
            shown_to: "nodes".into(),
            file: "/c.pem".into(),
            is_ca: false,
            expires: at(11_000),
        })],
    })
}

fn site(name: &str, node: &str, lag_ms: u64) -> SiteStatus {
    let lag = Duration::from_millis(lag_ms);
    SiteStatus { name: name.into(), nodes: vec![node.into()], lag }
}

fn link() -> LinkStatus {
    build!(LinkStatus {
        peer: "n2".into(),
        since: at(2_000),
        old_secret: false,
        old_cluster_name: false,
        encrypted: true,
        lag_ops: 3,
        lag_bytes: 96,
        last_seen: at(9_500),
        round_trip: Duration::from_micros(250),
        bytes_in: 10,
        bytes_out: 20,
        ops_in: 1,
        ops_out: 2,
        overflows: 0,
    })
}

fn node(name: &str, is_self: bool) -> NodeStatus {
    build!(NodeStatus {
        name: name.into(),
        address: format!("{name}:7381"),
        started: at(1_000),
        state: NodeState::Up,
        evidence: tombolo_node::status::Evidence::None,
        since: at(2_000),
        linked_to: vec![],
        is_self,
    })
}

fn table(name: &str) -> TableStatus {
    build!(TableStatus {
        name: name.into(),
        database: Some(0),
        config: TableConfig::last_writer_wins(),
        records: 7,
        bytes: 700,
        tombstones: 1,
        expired: 6,
        fingerprint: 0x0123_4567_89ab_cdef,
        seen: vec![("n1".into(), 8)],
        writable: true,
        complete: true,
        catching_up: false,
        missing: vec![],
        unacknowledged: 0,
        writes: 8,
        config_mismatch: None,
        config_version: 2,
        hidden: 3,
        siblings: 4,
        conflict_log: build!(ConflictLogStatus { noted: 9, dropped: 1, unresolved: 2 }),
        progress: None,
        syncs: vec![build!(SyncStatus {
            peer: "n2".into(),
            at: at(5),
            brought: 1,
            removed: 2,
            conflicts: 3,
        })],
        pending_merges: vec![pending_merge(true), pending_merge(false)],
        other_nodes: vec!["n2".into()],
        conflicts_with: vec![],
        paused: None,
    })
}

fn pending_merge(is_blocked: bool) -> PendingMerge {
    let keys = [vec![b"a".to_vec()], vec![vec![0xff]], vec![]];
    let preview = build!(PreviewStatus {
        looked: at(7),
        adds: 1,
        updates: 2,
        deletes: 1,
        conflicts: 0,
        keys
    });
    build!(PendingMerge {
        peer: "n2".into(),
        since: at(7),
        blocked: is_blocked,
        preview: is_blocked.then_some(preview)
    })
}

fn progress() -> ProgressStatus {
    build!(ProgressStatus {
        expected: 100_000,
        received: 41_200,
        since: at(1_000),
        remaining: Some(Duration::from_millis(2_500)),
        from: vec!["n2".into()],
    })
}

fn fill_discovery(status: &mut Status) {
    let reach = |reach| {
        build!(DiscoveredStatus { address: "a:1".into(), resolved: Some("b".into()), reach })
    };
    status.discovery.nodes = vec![
        reach(Reachability::Unknown),
        reach(Reachability::Linked("n".into())),
        reach(Reachability::NotTombolo("x".into())),
    ];
    status.discovery.backends = vec![build!(BackendStatus {
        name: "b".into(),
        phase: DiscoveryPhase::StartUp,
        answered: None,
        asked: Some(at(1)),
        error: Some("e".into()),
        failing_since: Some(at(4)),
        addresses: vec!["x".into()],
    })];
}

/// The status of the strict tables, with a value in every field.
fn strict() -> StrictStatus {
    let node = |votes, up, lag| StrictNode {
        name: "n2".into(),
        zone: Some("eu".into()),
        votes,
        up,
        lag: Some(lag),
    };
    StrictStatus {
        bootstrapped: true,
        leader: Some("n1".into()),
        unavailable: None,
        survives: Some(1),
        warnings: vec!["w".into()],
        clock_offset_ms: -5,
        nodes: vec![node(true, false, 9), node(false, true, 2)],
        applied: 9,
        log_bytes: 300,
        recoveries: 0,
        alarms: vec!["a".into()],
    }
}

fn full_status() -> Status {
    let mut status = status();
    status.tables[0].progress = Some(progress());
    status.tables[0].paused = Some(build!(PauseStatus { since: at(5), guards: 2 }));
    status.tables[0].config = TableConfig {
        policy: "last_version(/v,per=/id)".parse().unwrap(),
        kind: Kind::Bag,
        ttl: Some(Duration::from_millis(5)),
        consistency: tombolo_node::Consistency::Ordered,
        max_memory: Some(300),
        ..TableConfig::last_writer_wins()
    };
    status.paths = vec![build!(PathStatus { peer: "a".into(), problem: "b".into() })];
    status.downs = vec![
        build!(NodeDown {
            node: "a".into(),
            at: at(1),
            reason: DownReason::Left,
            up_for: Duration::from_millis(7),
        }),
        build!(NodeDown {
            node: "a".into(),
            at: at(1),
            reason: DownReason::Unreachable { link: "x".into() },
            up_for: Duration::from_millis(7),
        }),
    ];
    status.long_tasks =
        vec![build!(LongTask { what: "w".into(), table: None, age: Duration::from_millis(4) })];
    status.faults = vec![build!(FaultStatus {
        what: "w".into(),
        table: Some("t".into()),
        cause: "c".into(),
        first: at(1),
        last: at(2),
        count: 3,
    })];
    status.peer_tables = vec![build!(PeerTables {
        node: "n".into(),
        missing: vec!["a".into()],
        unknown: vec![],
        mismatched: vec![],
    })];
    status.freshness.nodes = vec![
        build!(NodeFreshness {
            node: "n2".into(),
            reachable: true,
            age: Some(Duration::from_millis(40)),
        }),
        build!(NodeFreshness { node: "n3".into(), reachable: false, age: None }),
    ];
    status.snapshots = Some(build!(SnapshotStatus {
        dir: "/a".into(),
        every: Duration::from_secs(3),
        saved_until: Some(at(8_000)),
        error: None,
        tables: [("T".to_owned(), build!(TableSnapshot { at: at(1), bytes: 2 }))].into(),
    }));
    status.strict = Some(strict());
    status.risks = vec![Risk { name: "n".into(), danger: "d".into(), remedy: "r".into() }];
    fill_discovery(&mut status);
    for node in &mut status.nodes {
        node.evidence = Evidence::Timeout;
    }
    status
}

#[test]
fn the_json_of_the_status_stays_as_clients_know_it() {
    let status = full_status();
    let known = include_str!("tests/status.json");
    assert_eq!(status.to_json(), known);
    assert_eq!(serde_json::from_str::<Status>(known).unwrap(), status);
}

#[test]
fn every_field_of_the_status_is_documented() {
    let page = include_str!("../../docs/http.md");
    for line in include_str!("tests/status.json").lines() {
        // A line with a field begins with its name: `"round_trip_micros": 250,`.
        if let Some((name, _)) = line.trim().split_once(": ") {
            assert!(page.contains(name), "docs/reference/http.md does not have the field {name}");
        }
    }
}

fn render(status: &Status) -> String {
    metrics::render(status, &ServerMetrics::default(), &Latencies::default())
}

#[test]
fn every_metric_has_help_and_type_before_its_samples() {
    let text = render(&status());
    let mut described = Vec::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            described.push(rest.split(' ').next().unwrap().to_owned());
        } else if !line.starts_with('#') {
            let name = line.split(['{', ' ']).next().unwrap();
            let family = described.last().unwrap();
            let of_histogram = ["_bucket", "_sum", "_count"];
            let suffix = name.strip_prefix(family.as_str());
            assert!(suffix.is_some_and(|it| it.is_empty() || of_histogram.contains(&it)), "{line}");
            assert!(line.rsplit(' ').next().unwrap().parse::<f64>().is_ok(), "{line}");
        }
    }
    let mut unique = described.clone();
    unique.sort();
    unique.dedup();
    assert_eq!(unique.len(), described.len(), "a name is described twice");
}

#[test]
fn every_metric_is_documented() {
    let page = include_str!("../../docs/metrics.md");
    let text = render(&full_status());
    for described in text.lines().filter_map(|line| line.strip_prefix("# TYPE tombolo_")) {
        let name = described.split(' ').next().unwrap();
        assert!(
            page.contains(&format!("`{name}`")),
            "docs/reference/metrics.md has no row for {name}"
        );
    }
}

#[test]
fn metrics_carry_what_the_status_says() {
    let mut status = status();
    status.tables[0].progress = Some(progress());
    status.strict = Some(strict());
    status.snapshots = full_status().snapshots;
    let text = render(&status);
    for line in [
        "tombolo_uptime_seconds 9",
        "tombolo_ready 1",
        "tombolo_expected_nodes 3",
        "tombolo_snapshot_age_seconds 2",
        "tombolo_snapshot_interval_seconds 3",
        "tombolo_strict_available 1",
        "tombolo_strict_alarms 1",
        "tombolo_strict_voters 1",
        "tombolo_strict_voters_up 0",
        "tombolo_strict_leader{node=\"n1\"} 1",
        "tombolo_strict_lag_entries{node=\"n2\"} 2",
        "tombolo_cluster_state{state=\"healthy\"} 1",
        "tombolo_cluster_state{state=\"split\"} 0",
        "tombolo_nodes{state=\"up\"} 2",
        "tombolo_link_lag_ops{peer=\"n2\"} 3",
        "tombolo_link_round_trip_seconds{peer=\"n2\"} 0.00025",
        "tombolo_site_lag_seconds{site=\"us\"} 0.25",
        "tombolo_table_zonal{table=\"default\"} 0",
        "tombolo_table_records{table=\"default\"} 7",
        "tombolo_table_bytes{table=\"default\"} 700",
        "tombolo_memory_limit_bytes 34",
        "tombolo_evictions_total 5",
        "tombolo_cluster_state{state=\"merge_blocked\"} 0",
        "tombolo_table_config_version{table=\"default\"} 2",
        "tombolo_table_hidden_records{table=\"default\"} 3",
        "tombolo_table_siblings{table=\"default\"} 4",
        "tombolo_table_unresolved{table=\"default\"} 2",
        "tombolo_table_conflicts_total{table=\"default\"} 9",
        "tombolo_table_conflict_log_dropped_total{table=\"default\"} 1",
        "tombolo_table_merge_blocked{table=\"default\"} 1",
        "tombolo_sync_expected{table=\"default\"} 100000",
        "tombolo_sync_received{table=\"default\"} 41200",
        "tombolo_clock_ahead_seconds{node=\"n3\"} -0.3",
        // The low 53 bits of 0x0123_4567_89ab_cdef.
        "tombolo_table_fingerprint{table=\"default\"} 920735923817967",
    ] {
        assert!(text.lines().any(|it| it == line), "{line} is not in\n{text}");
    }
}
