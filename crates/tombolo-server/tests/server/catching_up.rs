//! A node that may show parts of transactions reports that in every interface.

use crate::support::{Server, cut, heal, pair, until, wait_until_healthy, web};
use std::collections::BTreeSet;
use tombolo_world::{apply, simulated};

/// Returns the interfaces in which `server` reports that it is catching up.
fn reporting_interfaces(server: &Server) -> BTreeSet<&'static str> {
    let metrics = web::request(server.http, "GET", "/metrics", "", "").1;
    let (code, ready) = web::get(server.http, "/ready?caught-up");
    let tables = web::get(server.http, "/api/v1/status").1["tables"].take();
    let reporting_interfaces = [
        ("INFO", server.connect().info("default").contains("catching_up:1")),
        ("ready", code == 503 && ready["missing"][0] == "table default is catching up"),
        ("status", tables.as_array().unwrap().iter().any(|table| table["catching_up"] == true)),
        ("metrics", metrics.contains("tombolo_table_catching_up{table=\"default\"} 1")),
    ];
    reporting_interfaces
        .into_iter()
        .filter(|(_, reports)| *reports)
        .map(|(interface, _)| interface)
        .collect()
}

#[apply(simulated)]
fn a_node_that_applies_a_large_difference_says_so_and_stays_ready() {
    let servers = pair();
    assert_eq!(reporting_interfaces(&servers[1]), BTreeSet::new());
    let mut writer = servers[0].connect();
    let mut reported = BTreeSet::new();
    // A busy machine may miss the state, so the partition is repeated.
    until("every interface has reported it", || {
        cut(&servers);
        for key in 0..12 {
            writer.command(&[b"SET", &[key], &vec![key; 1 << 20]]);
            writer.expect("+OK\r\n");
        }
        heal(&servers);
        let fingerprint = |at: usize| servers[at].node.raw_table("default").unwrap().fingerprint();
        until("it has caught up", || {
            let is_equal = fingerprint(0) == fingerprint(1);
            reported.extend(reporting_interfaces(&servers[1]));
            assert_eq!(web::get(servers[1].http, "/ready").0, 200);
            is_equal && servers[1].node.catching_up().is_empty()
        });
        wait_until_healthy(&servers);
        reported.len() == 4
    });
    until("no place says so any more", || reporting_interfaces(&servers[1]).is_empty());
    assert_eq!(web::get(servers[1].http, "/ready?caught-up").0, 200);
    assert_eq!(web::get(servers[1].http, "/ready?caughtup").0, 400);
}
