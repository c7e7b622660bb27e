use std::time::Duration;

use tombolo_node::Status;
use tombolo_node::status::{
    BackendStatus, ConflictLogStatus, DiscoveryPhase, DiscoveryStatus, Evidence, LinkStatus,
    MemoryStatus, NodeState, NodeStatus, PendingMerge, ProgressStatus, Refusal, SiteStatus,
    StrictNode, StrictStatus, SyncStatus, TableStatus,
};

use super::*;
use crate::fixtures::at;

fn status() -> Status {
    Status {
        name: "n1".into(),
        cluster: "tombolo".into(),
        version: "0.1.0".into(),
        protocol_version: 1,
        address: "127.0.0.1:7381".into(),
        started: at(1_000_000),
        now: at(1_125_000),
        cluster_state: ClusterState::Split,
        summary: "split: n1 cannot reach n3".into(),
        ready: true,
        missing: vec![],
        nodes: vec![
            node("n1", NodeState::Up, &["n2"]),
            node("n2", NodeState::Up, &["n3", "n1"]),
            node("n3", NodeState::Down, &[]),
        ],
        links: vec![LinkStatus {
            peer: "n2".into(),
            since: at(1_100_000),
            old_secret: false,
            old_cluster_name: false,
            encrypted: false,
            lag_ops: 12_345,
            lag_bytes: 1_572_864,
            last_seen: at(1_124_000),
            round_trip: Duration::from_micros(180),
            memory_used: None,
            memory_limit: None,
            bytes_in: 1,
            bytes_out: 2,
            ops_in: 3,
            ops_out: 1_000,
            overflows: 0,
        }],
        tables: vec![TableStatus {
            name: "default".into(),
            config: tombolo_node::TableConfig {
                policy: tombolo_node::Policy::LastWriterWins,
                ..Default::default()
            },
            database: Some(0),
            records: 1_002_003,
            bytes: 90 << 20,
            tombstones: 4,
            fingerprint: 0xff,
            writable: true,
            complete: true,
            ..Default::default()
        }],
        discovery: DiscoveryStatus { works: true, ..Default::default() },
        refusals: vec![Refusal {
            at: at(1_120_000),
            peer: "10.0.0.9:7381".into(),
            reason: "another cluster name\x1b[2J".into(),
        }],
        memory: MemoryStatus {
            used: 120 << 20,
            limit: Some(360 << 20),
            evicted: 0,
            ..Default::default()
        },
        ..Status::default()
    }
}

fn node(name: &str, state: NodeState, linked_to: &[&str]) -> NodeStatus {
    NodeStatus {
        name: name.into(),
        address: format!("127.0.0.1:{name}"),
        state,
        evidence: Evidence::None,
        since: at(1_113_000),
        started: at(1_000_000),
        linked_to: linked_to.iter().map(|name| (*name).to_owned()).collect(),
        is_self: name == "n1",
        release: (name != "n3").then(|| "0.1.0".into()),
        protocol_min: (name != "n3").then_some(1),
        protocol_max: (name != "n3").then_some(2),
    }
}

#[test]
fn a_status_is_readable_at_a_glance() {
    let golden = "\
split: n1 cannot reach n3
node n1 at 127.0.0.1:7381, cluster tombolo, running for 2 min, version 0.1.0, protocol version 1, \
failover scope cluster, memory 120 MiB of 360 MiB (33 %)
tables that are not strict stay writable on each side, and are merged when the nodes reconnect
next step: check the network to n3, and whether Tombolo is running there
an upgrade to protocol version 2 is in progress: upgrade n3 next
a link with 10.0.0.9:7381 was refused 5 s ago: another cluster name?[2J

NODE  ADDRESS       STATE  SINCE    STARTED  RELEASE  PROTOCOL  REACHES
n1 *  127.0.0.1:n1  up      12 s  2 min ago  0.1.0    1 to 2    n2
n2    127.0.0.1:n2  up      12 s  2 min ago  0.1.0    1 to 2    n1 n3
n3    127.0.0.1:n3  down    12 s  2 min ago  -        -         -

LINK  LAG OPS  LAG BYTES  ROUND TRIP  LAST SEEN  OPS SENT  OPS RECEIVED  OVERFLOWS
n2     12,345    1.5 MiB     0.18 ms    1 s ago     1,000             3          0

TABLE    DB    RECORDS    SIZE  TOMBSTONES  HIDDEN  SIBLINGS  UNRESOLVED  FINGERPRINT       STATE
default   0  1,002,003  90 MiB           4       0         0           0  00000000000000ff  complete

TABLE    KIND  CONSISTENCY  POLICY            OWNER DOWN  MERGE  EVICT       TTL  CONFIG VERSION
default  set   eventual     last_writer_wins  keep        auto   noeviction    -               0
";
    assert_eq!(&*render(&status(), false), golden);
}

#[test]
fn the_voters_of_strict_tables_are_shown_with_their_leader_and_alarms() {
    let node = |name: &str, votes, up: bool, lag| StrictNode {
        name: name.into(),
        zone: up.then(|| "eu".into()),
        votes,
        up,
        lag,
    };
    let strict = StrictStatus {
        bootstrapped: true,
        leader: Some("n1".into()),
        nodes: vec![
            node("n1", true, true, Some(0)),
            node("n2", true, false, Some(1_200)),
            node("n3", false, true, None),
        ],
        survives: Some(0),
        alarms: vec!["the disk is full".into()],
        ..Default::default()
    };
    let text = render(&Status { strict: Some(strict), ..status() }, false);
    let golden = "\
STRICT  ROLE     ZONE  STATE  LAG ENTRIES
n1      leader   eu    up               0
n2      voter    -     down         1,200
n3      learner  eu    up               -
the strict tables become unavailable if one more voter fails
";
    assert!(text.contains(golden) && text.contains("strict tables: the disk is full"), "{text}");
}

#[test]
fn each_site_is_shown_with_its_nodes_and_its_lag() {
    let site = |name: &str, nodes: &[&str], millis| SiteStatus {
        name: name.into(),
        nodes: nodes.iter().map(|name| (*name).to_owned()).collect(),
        lag: Duration::from_millis(millis),
    };
    let sites = vec![
        site("", &["n5"], 0),
        site("ap", &["n3"], 72_000),
        site("eu", &["n1", "n2"], 0),
        site("us", &["n4"], 280),
    ];
    let text = render(&Status { sites, ..status() }, false);
    let golden = "\
SITE  NODES     LAG  STATE
-     n5      0.0 s  current
ap    n3     72.0 s  behind
eu *  n1 n2   0.0 s  current
us    n4      0.3 s  current
";
    assert!(text.contains(golden), "{text}");
}

#[test]
fn a_change_of_the_secret_is_reported_with_its_progress() {
    let mut status = status();
    status.secrets = 2;
    let ready = "2 secrets are accepted: every linked node has the new one, so you can remove the \
                 old one";
    assert!(render(&status, false).contains(ready));
    status.links[0].old_secret = true;
    let waits = "2 secrets are accepted: add the new one to n2";
    assert!(render(&status, false).contains(waits));
    status.secrets = 1;
    assert!(!render(&status, false).contains("secrets"));
}

#[test]
fn the_greatest_time_in_json_is_shown_without_a_panic() {
    let json = serde_json::to_string(&status()).unwrap();
    let greatest = u64::MAX.to_string();
    let late_now = json.replace("1125000", &greatest);
    let late_start = json.replace("1000000", &greatest);
    for (json, running) in [(late_now, "running for 213503982334 d"), (late_start, "for 0 s")] {
        let status: Status = serde_json::from_str(&json).unwrap();
        assert!(render(&status, false).contains(running));
        assert_eq!(serde_json::to_string(&status).unwrap(), json);
    }
}

#[test]
fn colours_change_nothing_but_colours() {
    let painted = render(&status(), true);
    assert!(painted.starts_with("\x1b[31msplit\x1b[0m: n1 cannot reach n3\n"), "{painted:?}");
    let mut plain = painted.to_string();
    for code in ["0", "1", "2", "31", "32", "33"] {
        plain = plain.replace(&format!("\x1b[{code}m"), "");
    }
    assert_eq!(plain, *render(&status(), false));
}

#[test]
fn warnings_are_on_top() {
    let mut status = status();
    status.missing = vec!["no table is there yet".into()];
    status.cuts = vec!["n2".into(), "n3".into()];
    status.discovery.error = Some("no database".into());
    status.discovery.backends = vec![BackendStatus {
        name: "the database".into(),
        phase: DiscoveryPhase::Retrying,
        answered: None,
        asked: None,
        error: Some("no database".into()),
        failing_since: Some(status.now - Duration::from_secs(9)),
        addresses: vec![],
    }];
    status.tables[0].config_mismatch = Some("here a, on n2 b".into());
    let text = render(&status, false);
    let head: Vec<&str> = text.lines().skip(4).take(4).collect();
    assert_eq!(
        head,
        [
            "not ready: no table is there yet",
            "fault injection has cut the links of this node to n2, n3",
            "discovery: no database (for 9 s)",
            "table default: here a, on n2 b",
        ]
    );
    assert!(text.contains("config mismatch"));
}

#[test]
fn the_effects_of_a_split_are_shown() {
    let mut status = status();
    status.rehearsing = true;
    let sync = |peer: &str, brought| SyncStatus {
        peer: peer.into(),
        at: at(1_120_000),
        brought,
        removed: 2,
        conflicts: 1,
    };
    let idle = SyncStatus { peer: "n9".into(), at: at(1_120_000), ..Default::default() };
    let blocked =
        PendingMerge { peer: "n2".into(), since: at(0), blocked: true, ..Default::default() };
    let table = &mut status.tables[0];
    table.syncs = vec![sync("n3", 1_000), idle];
    table.conflict_log = ConflictLogStatus { unresolved: 2, dropped: 5, ..Default::default() };
    table.hidden = 12;
    table.siblings = 3;
    table.pending_merges = vec![blocked];
    let text = render(&status, false);
    for line in [
        "fault injection blocks all merges with nodes that reconnect; `tombolo preview` shows the \
         blocked merges",
        "table default: 2 keys have unresolved conflicts; readers see the newest value. Run \
         `tombolo conflicts` to resolve",
        "table default: the merge with n2 is blocked, and each side serves its own data. Run \
         `tombolo preview` to decide",
        "table default: the conflict log is full, and its 5 oldest entries can no longer be \
         undone. Raise --conflict-log-bytes to keep more",
        "default   0  1,002,003  90 MiB           4      12         3           2  \
         00000000000000ff  merge blocked with n2",
        "HIDDEN: records that readers do not see, because the node that wrote them is down",
        "SIBLINGS: keys that have several values, because they were written concurrently",
        "default  n3              5 s ago     1,000        2            1",
    ] {
        assert!(text.lines().any(|found| found == line), "no `{line}` in\n{text}");
    }
    assert!(!text.contains("n9"), "{text}");
}

#[test]
fn the_first_sync_of_a_table_is_shown_with_its_progress() {
    let mut status = status();
    status.tables[0].complete = false;
    status.tables[0].progress = Some(ProgressStatus {
        expected: 1_000,
        received: 400,
        remaining: Some(Duration::from_millis(2_100)),
        from: vec!["n2".into()],
        ..Default::default()
    });
    let text = render(&status, false);
    assert!(text.contains("syncing: 40 %, about 2 s left, 400 of 1,000 records from n2"), "{text}");
}

#[test]
fn a_wait_shows_the_cluster_state_and_the_progress_of_each_table() {
    let table = |name: &str| TableStatus { name: name.into(), ..status().tables.remove(0) };
    let progress = ProgressStatus {
        expected: 100_000,
        received: 41_200,
        remaining: Some(Duration::from_millis(3_400)),
        from: vec!["n2".into()],
        ..Default::default()
    };
    let syncing = TableStatus { complete: false, progress: Some(progress), ..table("big") };
    let waiting = TableStatus { writable: false, missing: vec!["n3".into()], ..table("waiting") };
    let status = Status { tables: vec![waiting, syncing, table("a")], ..status() };
    let expected = [
        (100, "a        complete"),
        (41, "big      syncing: 41 %, about 3 s left, 41,200 of 100,000 records from n2"),
        (0, "waiting  syncing: not writable yet, waiting for n3"),
    ];
    assert_eq!(table_rows(&status), expected.map(|(percent, text)| (percent, text.to_owned())));
    assert_eq!(wait_notes(&status), ["split: n1 cannot reach n3"]);
}

#[test]
fn a_node_is_synced_only_if_it_has_tables_and_all_are_complete_and_writable() {
    let synced = status().tables.remove(0);
    let incomplete = TableStatus { complete: false, ..synced.clone() };
    let unwritable = TableStatus { writable: false, ..synced.clone() };
    let is_synced = |tables| passes(StatusCheck::Synced, &Status { tables, ..status() });
    assert!(is_synced(vec![synced.clone()]));
    assert!(!is_synced(vec![synced.clone(), incomplete]));
    assert!(!is_synced(vec![synced, unwritable]));
    assert!(!is_synced(vec![]));
}

#[test]
fn an_unreachable_node_is_reported_with_advice() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let error = Api::new(&address).status(STATUS_TIMEOUT).unwrap_err().to_string();
    assert!(error.starts_with(&format!("cannot reach a node at {address}: ")), "{error}");
    assert!(error.ends_with("give its address with --http HOST:PORT"), "{error}");
}

#[test]
fn a_partition_gets_no_advice_to_start_nodes_or_to_change_settings() {
    let mut status = status();
    status.discovery.expected = 3;
    let text = render(&status, false);
    assert!(text.contains("\nonly 2 of 3 expected nodes are up\n"), "{text}");
    assert!(!text.contains("--expect") && !text.contains("start n3"), "{text}");
    status.discovery.expected = 4;
    assert!(render(&status, false).contains("correct --expect or --join"));
    status.cluster_state = ClusterState::Degraded;
    assert!(render(&status, false).contains("\nnext step: start n3 again\n"));
}
