//! A cluster of servers with data directories, which a test can stop, restart and partition.
//!
//! Methods take the names of nodes in one string. For example, `Fleet::new("n1 n2 n3")` starts
//! three nodes, `fleet.isolate("n3")` cuts one off, and `fleet["n1"]` is a running [`Server`].

use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tombolo_node::FailoverScope;
use tombolo_node::status::{ClusterState, StrictStatus};
use tombolo_server::resp::RespSettings;

use super::{Client, Server, node_builder, until};

/// A cluster under test. A name such as `n1@eu/a` starts the node `n1` in the zone `eu/a`.
pub struct Fleet {
    running: BTreeMap<String, Server>,
    /// The latest address of each node, also of those that are stopped.
    addresses: BTreeMap<String, String>,
    pub settings: RespSettings,
    /// The setting `expect` of the nodes that start.
    pub expect: Option<usize>,
    /// The bootstrap timeout of the nodes that start, if it is not the default.
    pub bootstrap_timeout: Option<Duration>,
    /// The failover scope of the nodes that start.
    pub scope: FailoverScope,
    disks: BTreeMap<String, TempDir>,
}

impl Fleet {
    pub fn new(nodes: &str) -> Fleet {
        Fleet::with(nodes, RespSettings::default())
    }

    pub fn with(nodes: &str, settings: RespSettings) -> Fleet {
        Fleet::scoped(nodes, settings, FailoverScope::Cluster)
    }

    pub fn scoped(nodes: &str, settings: RespSettings, scope: FailoverScope) -> Fleet {
        let (running, addresses, disks) = Default::default();
        let mut fleet = Fleet {
            running,
            addresses,
            settings,
            expect: None,
            bootstrap_timeout: None,
            scope,
            disks,
        };
        fleet.start(nodes);
        fleet.until_healthy();
        fleet
    }

    pub fn start(&mut self, nodes: &str) {
        for node in nodes.split(' ') {
            let (name, zone) = node.split_once('@').map_or((node, None), |it| (it.0, Some(it.1)));
            self.addresses.remove(name);
            let disk =
                self.disks.entry(name.into()).or_insert_with(|| tempfile::tempdir().unwrap());
            let builder = node_builder(name).data_dir(disk.path().join(name));
            let builder = builder.join(self.addresses.values().cloned()).failover_scope(self.scope);
            let builder = builder.strict_numbers(self.settings.strict_databases.clone());
            let builder = zone.into_iter().fold(builder, |it, zone| it.zone(zone));
            let builder = self.expect.into_iter().fold(builder, |it, nodes| it.expect(nodes));
            let builder =
                self.bootstrap_timeout.into_iter().fold(builder, |it, at| it.bootstrap_timeout(at));
            // The HTTP port finds its Redis server by `activity`, so no two nodes may share one.
            let settings = RespSettings { activity: Arc::default(), ..self.settings.clone() };
            let server = Server::built(builder, settings, true);
            self.addresses.insert(name.to_owned(), server.node.status().address);
            self.running.insert(name.to_owned(), server);
        }
    }

    pub fn stop(&mut self, nodes: &str) {
        nodes.split(' ').for_each(|name| drop(self.running.remove(name).expect("it runs")));
    }

    /// Gives a stopped node an empty data directory.
    pub fn wipe(&mut self, name: &str) {
        self.disks.remove(name);
    }

    pub fn servers(&self) -> impl Iterator<Item = &Server> {
        self.running.values()
    }

    /// Cuts these nodes off from the others.
    pub fn isolate(&self, nodes: &str) {
        let is_cut = |name: &str| nodes.split(' ').any(|it| it == name);
        for (name, server) in &self.running {
            let beyond = self.running.keys().filter(|other| is_cut(other) != is_cut(name));
            beyond.for_each(|other| server.node.admin().cut(other).unwrap());
        }
        let peers_on_side = nodes.split(' ').count() - 1;
        let is_alone = |name| self[name].node.status().links.len() == peers_on_side;
        until("the nodes are cut off", || nodes.split(' ').all(is_alone));
    }

    pub fn heal(&self) {
        self.servers().for_each(|server| server.node.admin().heal());
        self.until_healthy();
    }

    pub fn until_healthy(&self) {
        until("the cluster is healthy", || {
            self.servers().all(|server| {
                let status = server.node.status();
                matches!(status.cluster_state, ClusterState::Healthy | ClusterState::Alone)
                    && status.links.len() + 1 == self.running.len()
                    && server.is_serving()
            })
        });
    }

    pub fn group(&self, name: &str) -> StrictStatus {
        self[name].node.status().strict.unwrap_or_default()
    }

    /// Waits until a node knows the Raft leader, and returns the leader's name.
    #[track_caller]
    pub fn leader(&self, name: &str) -> String {
        until("the node knows a leader", || self.group(name).leader.is_some());
        self.group(name).leader.unwrap()
    }

    /// Waits until a node sees exactly these voters.
    #[track_caller]
    pub fn until_voters(&self, name: &str, voters: &str) {
        until(&format!("the voters {voters}"), || {
            self.group(name).voters().map(|voter| &voter.name).eq(voters.split(' '))
        });
    }

    /// Connects to a database, once the node serves it.
    #[track_caller]
    pub fn database(&self, name: &str, number: u8) -> Client {
        until("the node is ready", || self[name].node.status().ready);
        let mut client = self[name].connect();
        retry_until_ok(&mut client, &format!("select {number}"));
        client
    }

    pub fn tables(&self, name: &str) -> Vec<String> {
        self[name].node.status().tables.into_iter().map(|table| table.name).collect()
    }
}

impl Index<&str> for Fleet {
    type Output = Server;

    fn index(&self, name: &str) -> &Server {
        &self.running[name]
    }
}

/// Repeats a command until its reply is not an error, and returns that reply.
#[track_caller]
pub fn retry_until_ok(client: &mut Client, line: &str) -> Value {
    let mut reply = Value::Null;
    until(line, || {
        reply = client.call(line);
        reply.get("error").is_none()
    });
    reply
}
