//! The choice of the master, as `/ready?master` reports it: only settings decide it, never tables.

use std::time::Duration;

use tombolo_io::task::sleep;
use tombolo_node::FailoverScope;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Server, cut, node_builder, until, wait_until_healthy, web};

const LOCKS: &str = "tombolo create locks consistency strict index 7";

/// Returns the names of the nodes that respond with 200 to `/ready?CHECK`, separated by spaces.
fn passing<'s>(servers: impl IntoIterator<Item = &'s Server>, check: &str) -> String {
    let path = format!("/ready?{check}");
    let passing = servers.into_iter().filter(|server| web::get(server.http, &path).0 == 200);
    passing.map(|server| server.node.name()).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn until_masters(fleet: &Fleet, names: &str) {
    until(&format!("the masters {names}"), || passing(fleet.servers(), "master") == names);
}

fn risks(fleet: &Fleet) -> Vec<String> {
    fleet["n1"].node.status().risks.into_iter().map(|risk| risk.name).collect()
}

#[apply(simulated)]
fn one_node_is_the_master_after_each_failover_and_return() {
    let mut fleet = Fleet::new("n1 n2 n3");
    until_masters(&fleet, "n1");
    fleet.stop("n1 n2");
    until_masters(&fleet, "n3");
    for name in ["n2", "n1"] {
        fleet.start(name);
        until_masters(&fleet, name);
    }
    assert_eq!(web::get(fleet["n3"].http, "/ready?master").1["missing"][0], "the master is n1");
}

#[apply(simulated)]
fn the_master_is_the_node_that_the_sentinel_names_although_a_lower_name_has_no_port() {
    let one = Server::built(node_builder("n1"), RespSettings::default(), false);
    let builder = node_builder("n2").join([one.node.status().address]);
    let servers =
        [one, Server::serving(builder, RespSettings::default(), false, Some(Duration::ZERO))];
    wait_until_healthy(&servers);
    until("n2 is the master", || passing(&servers, "master") == "n2");
    assert_eq!(servers[1].connect_to_sentinel().call("sentinel master shop")[7], "n2");
}

#[apply(simulated)]
fn a_zonal_table_gives_no_further_master() {
    let fleet = Fleet::new("n1@a n2@b n3@c");
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo create trial consistency zonal");
    fleet.until_healthy();
    assert_eq!(risks(&fleet), ["zonal_without_site_scope"]);
    until_masters(&fleet, "n1");
    fleet.isolate("n1");
    until_masters(&fleet, "n2");
    assert_eq!(passing(fleet.servers(), "majority"), "n2 n3");
}

#[apply(simulated)]
fn the_site_scope_needs_no_zonal_table_and_its_risks_are_named() {
    let mut fleet = Fleet::scoped("n1@a n2@b n3@c", RespSettings::default(), FailoverScope::Site);
    until_masters(&fleet, "n1 n2 n3");
    assert_eq!(risks(&fleet), ["master_per_site", "small_site"]);
    retry_until_ok(&mut fleet["n1"].connect(), "tombolo alter default consistency zonal");
    // The internal tables are `eventual`, but must not be listed as a risk.
    retry_until_ok(&mut fleet["n1"].connect(), "acl setuser app");
    assert_eq!(risks(&fleet), ["small_site"]);
    fleet.stop("n3");
    fleet.scope = FailoverScope::Cluster;
    fleet.start("n3@c");
    fleet.until_healthy();
    assert_eq!(risks(&fleet), ["unequal_failover", "small_site"]);
}

#[apply(simulated)]
fn a_strict_table_does_not_take_the_master_from_the_other_tables() {
    let mut fleet = Fleet::new("n1 n2 n3");
    retry_until_ok(&mut fleet["n1"].connect(), LOCKS);
    fleet.until_voters("n3", "n1 n2 n3");
    fleet.stop("n1 n2");
    let locks = fleet["n3"].node.raw_table("locks").unwrap();
    until("the strict table is not served", || {
        assert_eq!(passing(fleet.servers(), "majority"), "n3");
        locks.outage().is_some()
    });
    assert_eq!(passing(fleet.servers(), "master"), "n3");
}

#[apply(simulated)]
fn nodes_whose_settings_make_database_0_strict_need_the_voters() {
    let settings = RespSettings { strict_databases: vec![0], ..RespSettings::default() };
    let mut fleet = Fleet::with("n1 n2 n3", settings);
    fleet.until_voters("n3", "n1 n2 n3");
    fleet.stop("n1");
    until_masters(&fleet, "n2");
    fleet.stop("n2");
    until_masters(&fleet, "");
}

#[apply(simulated)]
fn a_node_that_cannot_serve_strict_tables_leaves_the_clients_to_one_that_can() {
    let fleet = Fleet::new("n1 n2 n3");
    retry_until_ok(&mut fleet["n1"].connect(), LOCKS);
    fleet.until_voters("n3", "n1 n2 n3");
    sleep(Duration::from_secs(2));
    let leader = fleet.leader("n1");
    let follower = if leader == "n1" { "n2" } else { "n1" };
    fleet[follower].node.admin().cut(&leader).unwrap();
    until("the follower is no candidate", || {
        fleet[follower].node.lacks_majority().is_some_and(|why| why.contains("strict tables"))
    });
    assert_eq!(passing(fleet.servers(), "majority").split(' ').count(), 2);
}

#[apply(simulated)]
fn a_site_keeps_its_master_while_it_fetches_an_ordered_table_from_another_site() {
    let start = |name, zone, join: Vec<String>| {
        let builder = node_builder(name).zone(zone).join(join).sync_rate(100_000);
        Server::built(builder.failover_scope(FailoverScope::Site), RespSettings::default(), true)
    };
    let eu = start("n1", "eu", Vec::new());
    let us = start("n2", "us", vec![eu.node.status().address]);
    let servers = [eu, us];
    wait_until_healthy(&servers);
    let mut writer = servers[0].connect();
    retry_until_ok(&mut writer, "set before 1");
    cut(&servers);
    for key in 0..100 {
        retry_until_ok(&mut writer, &format!("set {key} {}", "x".repeat(5_000)));
    }
    servers.iter().for_each(|server| server.node.admin().heal());
    let fetched = servers[1].node.raw_table("default").unwrap();
    until("the site has fetched the table", || {
        assert_eq!(passing(&servers, "master"), "n1 n2");
        fetched.len() == 101
    });
}
