//! The write loads, and their targets.
//!
//! Groot and CETS are replicated tables for Elixir and Erlang. Groot is not run here, and CETS only
//! if `CETS_EBIN` is set. Otherwise their published figures are used. These were measured on
//! another machine of this kind in the same way: three nodes, 16-byte keys, 100-byte values, one
//! million keys. They are scaled by the speed of Mnesia's `sync_dirty` with 64 writers on one node,
//! which was measured on both machines.

use super::peers::Peers;
use super::{OURS, WriteCase};
use crate::case::Case;
use crate::cluster::Load;
use crate::erlang::is_cets_available;
use crate::role::WriteKind;
use crate::sample::Metric;
use crate::target::{Peer, Rule, Target};

/// The subject by which published figures are scaled.
const YARDSTICK: &str = "Mnesia sync_dirty, 64 on one node";
const SYNC_DIRTY: &str = "sync_dirty:64";
/// The yardstick's speed on the machine of the published figures.
const PUBLISHED_PER_SECOND: f64 = 50_415.0;
const PUBLISHED_P99: f64 = 2_025.0;

const ONE: &str = "1 writer on one node";
const SIXTY_FOUR: &str = "64 writers on one node";
const THREE_TIMES: &str = "64 writers on each of 3 nodes";
const MANY: &str = "64 writers on one node, 100 records a call";
const FOLLOWER: &str = "64 writers on a node that does not lead";

const THREE_TIMES_MNESIA: &str = "Mnesia sync_dirty, 64 on each of 3";
const DIRTY: &str = "Mnesia dirty_write";
const MANY_MNESIA: &str = "Mnesia sync_dirty, 100 writes in one";
const TRANSACTION: &str = "Mnesia transaction";

/// Returns the cases of rows 3 to 7.
pub fn all() -> Vec<Box<dyn Case>> {
    let peers = Peers::new();
    vec![
        // The first case measures the peers for all cases, see `PeerProgram`.
        Box::new(sequential(&peers)),
        Box::new(concurrent(&peers)),
        Box::new(everywhere(&peers)),
        Box::new(local(&peers)),
        Box::new(many(&peers)),
        Box::new(new(&peers)),
    ]
}

fn sequential(peers: &Peers) -> WriteCase {
    WriteCase {
        name: "sequential",
        row: "3",
        title: ONE,
        load: Load { kind: WriteKind::Insert, writers: 1, on: &[0] },
        // A table of bytes leaves out the encoding of Rust values.
        raw: Some(Load { kind: WriteKind::Put, writers: 1, on: &[0] }),
        mnesia: &[("sync_dirty:1", "Mnesia sync_dirty")],
        cets: &[],
        peers: peers.clone(),
        targets: || {
            vec![Target {
                row: "3",
                what: "a write after the other",
                metric: Metric::Floors,
                load: ONE.to_owned(),
                ours: OURS,
                peer: Peer::None,
                rule: Rule::AtMostAbsolute(2.5),
            }]
        },
    }
}

fn concurrent(peers: &Peers) -> WriteCase {
    WriteCase {
        name: "concurrent",
        row: "4",
        title: SIXTY_FOUR,
        load: Load { kind: WriteKind::Insert, writers: 64, on: &[0] },
        raw: Some(Load { kind: WriteKind::Put, writers: 64, on: &[0] }),
        mnesia: &[(SYNC_DIRTY, YARDSTICK)],
        cets: &[("insert:64", "CETS insert")],
        peers: peers.clone(),
        targets: || {
            let row = Row { row: "4", what: "writes at the same time", load: SIXTY_FOUR };
            vec![
                row.at_least(10.0, Peer::Subject(YARDSTICK)),
                row.at_least(10.0, cets(rate(73_129.0, "CETS insert"))),
                row.lower_p99(Peer::Subject(YARDSTICK)),
                row.lower_p99(cets(p99(1_449.0, "CETS insert"))),
            ]
        },
    }
}

fn everywhere(peers: &Peers) -> WriteCase {
    WriteCase {
        name: "everywhere",
        row: "5",
        title: THREE_TIMES,
        load: Load { kind: WriteKind::Insert, writers: 64, on: &[0, 1, 2] },
        raw: None,
        // Each row measures the yardstick anew, because figures are scaled only within their row.
        mnesia: &[(SYNC_DIRTY, YARDSTICK), ("sync_dirty:3x64", THREE_TIMES_MNESIA)],
        cets: &[("insert:3x64", "CETS insert")],
        peers: peers.clone(),
        targets: || {
            let row = Row { row: "5", what: "writes on all nodes", load: THREE_TIMES };
            vec![
                row.at_least(10.0, Peer::Subject(THREE_TIMES_MNESIA)),
                row.at_least(10.0, cets(rate(70_006.0, "CETS insert"))),
            ]
        },
    }
}

fn local(peers: &Peers) -> WriteCase {
    WriteCase {
        name: "local",
        row: "5b",
        title: SIXTY_FOUR,
        load: Load { kind: WriteKind::Local, writers: 64, on: &[0] },
        raw: None,
        mnesia: &[(SYNC_DIRTY, YARDSTICK), ("dirty:64", DIRTY)],
        cets: &[],
        peers: peers.clone(),
        targets: || {
            let row = Row { row: "5b", what: "writes that wait for nobody", load: SIXTY_FOUR };
            let stall = Target {
                // In microseconds: a write that waits for nobody may stall for 20 ms at most.
                metric: Metric::Max,
                rule: Rule::AtMostAbsolute(20_000.0),
                ..row.at_least(0.0, Peer::None)
            };
            vec![
                row.at_least(10.0, Peer::Subject(DIRTY)),
                row.at_least(10.0, rate(26_151.0, "Groot set")),
                stall,
            ]
        },
    }
}

fn many(peers: &Peers) -> WriteCase {
    WriteCase {
        name: "many",
        row: "6",
        title: MANY,
        load: Load { kind: WriteKind::Many, writers: 64, on: &[0] },
        raw: None,
        mnesia: &[(SYNC_DIRTY, YARDSTICK), ("sync_dirty100:64", MANY_MNESIA)],
        cets: &[("insert_many:64", "CETS insert_many")],
        peers: peers.clone(),
        targets: || {
            let row = Row { row: "6", what: "insert_many, records", load: MANY };
            vec![
                row.at_least(6.0, Peer::Subject(MANY_MNESIA)),
                row.at_least(6.0, cets(rate(279_617.0, "CETS insert_many"))),
            ]
        },
    }
}

fn new(peers: &Peers) -> WriteCase {
    WriteCase {
        name: "new",
        row: "7",
        title: FOLLOWER,
        // Node 0 leads, so each of these requests crosses the network.
        load: Load { kind: WriteKind::New, writers: 64, on: &[2] },
        raw: None,
        mnesia: &[(SYNC_DIRTY, YARDSTICK), ("transaction:64", TRANSACTION)],
        cets: &[("insert_new:64", "CETS insert_new")],
        peers: peers.clone(),
        targets: || {
            let row = Row { row: "7", what: "insert_new", load: FOLLOWER };
            vec![
                row.at_least(10.0, Peer::Subject(TRANSACTION)),
                row.at_least(10.0, cets(rate(44_700.0, "CETS insert_new"))),
            ]
        },
    }
}

/// Common parts of the targets of one case.
struct Row {
    row: &'static str,
    what: &'static str,
    load: &'static str,
}

impl Row {
    fn at_least(&self, times: f64, peer: Peer) -> Target {
        let &Row { row, what, load } = self;
        let metric = Metric::PerSecond;
        let load = load.to_owned();
        let rule = Rule::AtLeast(times);
        Target { row, what, metric, load, ours: OURS, peer, rule }
    }

    fn lower_p99(&self, peer: Peer) -> Target {
        Target { metric: Metric::P99, rule: Rule::AtMost(1.0), ..self.at_least(1.0, peer) }
    }
}

fn rate(value: f64, source: &'static str) -> Peer {
    Peer::Scaled { value, source, yardstick: YARDSTICK, published: PUBLISHED_PER_SECOND }
}

fn p99(value: f64, source: &'static str) -> Peer {
    Peer::Scaled { value, source, yardstick: YARDSTICK, published: PUBLISHED_P99 }
}

/// Returns the measured CETS as the peer if it is available, else the published figure.
fn cets(published: Peer) -> Peer {
    match published {
        Peer::Scaled { source, .. } if is_cets_available() => Peer::Subject(source),
        other => other,
    }
}
