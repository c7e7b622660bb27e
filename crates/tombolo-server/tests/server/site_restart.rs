//! Sites that restart from their snapshots during a network partition (`docs/reference/sites.md`).
//!
//! For example, all nodes of the site `eu` restart while the other site is unreachable. They must
//! serve their zonal tables from their snapshots, must not mistake themselves for a majority of the
//! cluster, and must lose no write when the partition heals.

use std::time::Duration;

use tombolo_io::task::sleep;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Server, node_builder, until, wait_until_healthy, web};

const CREATE_ZONAL: &str = "tombolo create sessions consistency zonal index 1";

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(4);

fn reasons(server: &Server) -> String {
    server.node.status().missing.join("; ")
}

/// Of the site `eu`, n1 returns with a stale snapshot, n2 returns empty, and n3 stays down.
#[apply(simulated)]
fn a_site_serves_from_a_stale_snapshot_and_loses_nothing_in_the_heal() {
    let mut fleet = Fleet::new("n1@eu n2@eu n3@eu n4@us");
    retry_until_ok(&mut fleet["n1"].connect(), CREATE_ZONAL);
    fleet.until_healthy();
    let mut early = fleet.database("n1", 1);
    early.ask("mset deleted 1 kept 1", "+OK|");
    early.ask("incrby visits 1", ":1|");
    early.ask("wait 3 0", ":3|");
    fleet["n4"].node.admin().cut("n1").unwrap();
    fleet.stop("n1");
    let mut late = fleet.database("n2", 1);
    retry_until_ok(&mut late, "del deleted");
    late.ask("incrby visits 10", ":11|");
    let mut us = fleet.database("n4", 1);
    until("the other site has the writes", || us.call("get visits") == "11");
    fleet.isolate("n2 n3");
    fleet.stop("n2 n3");
    fleet.wipe("n2");

    fleet.expect = Some(4);
    fleet.bootstrap_timeout = Some(BOOTSTRAP_TIMEOUT);
    fleet.start("n2@eu");
    sleep(2 * BOOTSTRAP_TIMEOUT);
    let waiting = "waiting for more nodes: 1 of 4 expected";
    assert!(reasons(&fleet["n2"]).starts_with(waiting), "an empty node keeps waiting");
    fleet.start("n1@eu");
    assert!(reasons(&fleet["n1"]).contains("this site starts serving from its snapshots"));
    assert!(!reasons(&fleet["n1"]).contains("forget"));
    let mut eu = fleet.database("n2", 1);
    assert_eq!(eu.call("get kept"), "1");
    eu.ask("incrby visits 100", ":101|");
    us.ask("incrby visits 1000", ":1011|");

    fleet["n4"].node.admin().heal();
    for client in [&mut eu, &mut us] {
        until("all increments add up", || client.call("get visits") == "1111");
        until("the delete has returned", || client.call("exists deleted") == 0);
    }
}

#[apply(simulated)]
fn a_site_behind_an_unresponsive_proxy_is_ready_and_refuses_only_its_strict_tables() {
    let mut fleet = Fleet::new("n1@eu n2@us n3@ap");
    retry_until_ok(&mut fleet["n1"].connect(), CREATE_ZONAL);
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo create locks consistency strict index 2");
    fleet.until_voters("n1", "n1 n2 n3");
    retry_until_ok(&mut fleet.database("n1", 1), "set k v");
    let far = ["n2", "n3"].map(|name| fleet[name].node.status().address.parse().unwrap());
    fleet.stop("n1 n2 n3");
    let _proxies = far.map(|address| tombolo_io::current().listen(address).unwrap());
    fleet.bootstrap_timeout = Some(BOOTSTRAP_TIMEOUT);
    fleet.start("n1@eu");
    let mut client = fleet.database("n1", 1);
    assert_eq!(web::get(fleet["n1"].http, "/ready").0, 200);
    assert_eq!(client.call("get k"), "v");
    client.ask("set k w", "+OK|");
    let mut strict = fleet["n1"].connect();
    let replies = [strict.call("select 2"), strict.call("set lock mine nx")];
    assert!(replies.iter().any(|reply| reply.get("error").is_some()), "{replies:?}");
}

/// The snapshot of n3 says that the other nodes have left, yet they run beyond the partition.
#[apply(simulated)]
fn a_restarted_site_is_no_majority_of_its_cluster() {
    let mut fleet = Fleet::new("n1@a n2@b n3@c");
    retry_until_ok(&mut fleet["n1"].connect(), CREATE_ZONAL);
    fleet.until_healthy();
    fleet.stop("n1 n2");
    retry_until_ok(&mut fleet.database("n3", 1), "set k v");
    fleet.stop("n3");
    fleet.start("n1@a n2@b");
    for name in ["n1", "n2"] {
        fleet[name].node.admin().cut("n3").unwrap();
    }
    fleet.expect = Some(3);
    fleet.bootstrap_timeout = Some(BOOTSTRAP_TIMEOUT);
    fleet.start("n3@c");
    assert_eq!(fleet.database("n3", 1).call("get k"), "v");
    assert_eq!(fleet["n1"].node.lacks_majority(), None);
    assert!(fleet["n3"].node.lacks_majority().is_some());
    fleet.heal();
    until("the node has met its cluster", || fleet["n3"].node.lacks_majority().is_none());
}

/// To n1, the closed ports look the same as a firewall that rejects connections to running nodes.
#[apply(simulated)]
fn closed_ports_give_a_restarted_site_no_majority_of_its_cluster() {
    let mut fleet = Fleet::new("n1@a n2@b n3@c");
    retry_until_ok(&mut fleet["n1"].connect(), CREATE_ZONAL);
    fleet.until_healthy();
    fleet.stop("n1 n2 n3");
    fleet.expect = Some(3);
    fleet.bootstrap_timeout = Some(BOOTSTRAP_TIMEOUT);
    fleet.start("n1@a");
    retry_until_ok(&mut fleet.database("n1", 1), "set k v");
    assert!(fleet["n1"].node.lacks_majority().is_some());
    fleet.start("n2@b");
    until("two of three are a majority", || fleet["n1"].node.lacks_majority().is_none());
}

#[apply(simulated)]
fn a_new_zonal_table_has_a_snapshot_before_the_first_interval_has_passed() {
    let dir = tempfile::tempdir().unwrap();
    let builder = node_builder("n1").zone("eu").data_dir(dir.path().join("n1"));
    let builder = builder.snapshot_every(Duration::from_secs(86_400));
    let server = Server::built(builder, RespSettings::default(), false);
    retry_until_ok(&mut server.connect(), CREATE_ZONAL);
    until("the tables have snapshots", || {
        let saved = server.node.status().snapshots.unwrap().tables;
        saved.contains_key("sessions") && saved.contains_key("default")
    });
}

#[apply(simulated)]
fn a_node_with_a_wrong_secret_does_not_restart_its_site() {
    let dir = tempfile::tempdir().unwrap();
    let start = |builder| Server::built(builder, RespSettings::default(), true);
    let far = start(node_builder("n2").zone("us").secret("right"));
    let address = far.node.status().address;
    let near = |secret| {
        let builder = node_builder("n1").zone("eu").data_dir(dir.path().join("n1"));
        start(builder.secret(secret).join([address.clone()]).bootstrap_timeout(BOOTSTRAP_TIMEOUT))
    };
    let servers = [near("right"), far];
    wait_until_healthy(&servers);
    retry_until_ok(&mut servers[0].connect(), CREATE_ZONAL);
    wait_until_healthy(&servers);
    let [first, far] = servers;
    drop(first);
    let second = near("wrong");
    sleep(2 * BOOTSTRAP_TIMEOUT);
    let waits_for = reasons(&second);
    assert!(waits_for.contains("no secret in common"), "{waits_for}");
    assert!(!waits_for.contains("snapshots"), "{waits_for}");
    drop(far);
    until("nobody refuses the node any more", || second.node.status().ready);
}
