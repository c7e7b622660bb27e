//! Finds the HTTP addresses of all nodes, starting from those that the user gave.
//!
//! A status lists the cluster address of every node, but not its HTTP address. In most clusters,
//! the two ports have the same offset on every node. For example, if n1 uses 7380 for HTTP and 7381
//! for links, and n2 links on 10.0.0.2:7391, the guess for n2 is 10.0.0.2:7390. A guess counts only
//! if the node there has the expected name and cluster.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_node::Status;
use tombolo_node::status::{NodeState, NodeStatus};

use crate::client::{Api, ApiError, STATUS_TIMEOUT, dial_address};
use crate::timeouts::GUESSED_NODE_TIMEOUT;

/// A node that has responded, and takes part in the comparison.
pub(super) struct ComparedNode {
    pub(super) name: String,
    pub(super) api: Api,
    /// The number of records in each table, when the node was found.
    sizes: BTreeMap<String, u64>,
}

impl ComparedNode {
    /// The number of records that a digest of `table` reads.
    pub(super) fn records(&self, table: &str) -> u64 {
        self.sizes.get(table).copied().unwrap_or(0)
    }
}

/// The nodes of the cluster and their tables.
pub(super) struct ClusterNodes {
    pub(super) nodes: Vec<ComparedNode>,
    /// The nodes that could not be reached, each with the reason.
    pub(super) left_out: Vec<(String, String)>,
    /// Names of the tables of all nodes.
    pub(super) tables: BTreeSet<String>,
    /// For each table with a configuration mismatch, a description of both configurations.
    pub(super) config_mismatches: BTreeMap<String, String>,
}

/// Fetches the status of the nodes at `addresses`, and tries to reach the other nodes that those
/// statuses list.
pub(super) fn find_nodes(addresses: &[String]) -> Result<ClusterNodes, ApiError> {
    let mut reached: Vec<(String, Status)> = Vec::new();
    for address in addresses.iter().map(|written| dial_address(written)) {
        let status = Api::new(&address).status(STATUS_TIMEOUT)?;
        if let Some((_, first)) = reached.first()
            && !is_of_one_cluster(first, &status)
        {
            return Err(ApiError::Refused(format!(
                "{} belongs to cluster {}, but {} belongs to cluster {}: give only nodes of one \
                 cluster",
                first.name, first.cluster, status.name, status.cluster
            )));
        }
        // Two of the addresses may lead to the same node.
        if reached.iter().all(|(_, other)| other.name != status.name) {
            reached.push((address, status));
        }
    }
    let mut left_out = Vec::new();
    for node in remaining_nodes(&reached) {
        match reach_node(&node, &reached) {
            Ok(found) => reached.push(found),
            Err(why) => left_out.push((node.name, why)),
        }
    }
    let tables = reached.iter().flat_map(|(_, status)| &status.tables);
    let tables = tables.map(|table| table.name.clone()).collect();
    let all = reached.iter().flat_map(|(_, status)| &status.tables);
    let config_mismatches =
        all.filter_map(|table| Some((table.name.clone(), table.config_mismatch.clone()?)));
    let config_mismatches = config_mismatches.collect();
    let peer = |(address, status): &(String, Status)| ComparedNode {
        name: status.name.clone(),
        api: Api::new(address),
        sizes: status.tables.iter().map(|it| (it.name.clone(), it.records as u64)).collect(),
    };
    let mut nodes: Vec<ComparedNode> = reached.iter().map(peer).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(ClusterNodes { nodes, left_out, tables, config_mismatches })
}

/// Returns true if two nodes accept a cluster name in common, as linked nodes do.
fn is_of_one_cluster(one: &Status, other: &Status) -> bool {
    one.cluster_names.iter().any(|name| other.cluster_names.contains(name))
}

/// Returns the nodes that some status lists, but that have not been reached yet. Nodes that have
/// left the cluster do not count.
fn remaining_nodes(reached: &[(String, Status)]) -> Vec<NodeStatus> {
    let mut found: Vec<NodeStatus> = Vec::new();
    for node in reached.iter().flat_map(|(_, status)| &status.nodes) {
        let known = reached.iter().any(|(_, status)| status.name == node.name)
            || found.iter().any(|other| other.name == node.name && other.state == NodeState::Up);
        if !known && node.state != NodeState::Left {
            // Statuses may disagree about a node. If any of them reports it as up, try to reach it.
            found.retain(|other| other.name != node.name);
            found.push(node.clone());
        }
    }
    found
}

fn reach_node(node: &NodeStatus, reached: &[(String, Status)]) -> Result<(String, Status), String> {
    if node.state != NodeState::Up {
        return Err("it is down".to_owned());
    }
    let Some((first, status)) = reached.first() else {
        return Err("no node knows its address".to_owned());
    };
    let name_it = "add its HTTP address to --http";
    // Any known node can serve as the reference, because the port offset is assumed to be the same
    // on all.
    let Some(address) = guess_http_address(first, &status.address, &node.address) else {
        return Err(name_it.to_owned());
    };
    match Api::new(&address).status(GUESSED_NODE_TIMEOUT) {
        // Another program or another cluster may be using the guessed port.
        Ok(found) if found.name == node.name && is_of_one_cluster(&found, status) => {
            Ok((address, found))
        }
        Ok(found) => Err(format!("the node at {address} is {}; {name_it}", found.name)),
        Err(_) => Err(format!(
            "cannot reach a node at {address}, or the node requires --ca FILE or TOMBOLO_PASSWORD. \
             If the address is wrong, {name_it}"
        )),
    }
}

/// Guesses a node's HTTP address from its cluster address. `first_http` and `first_cluster` are the
/// addresses of a known node, which give the offset between the two ports.
pub(super) fn guess_http_address(
    first_http: &str,
    first_cluster: &str,
    cluster: &str,
) -> Option<String> {
    let split = |address: &str| -> Option<(String, i32)> {
        let (host, port) = address.rsplit_once(':')?;
        Some((host.to_owned(), i32::from(port.parse::<u16>().ok()?)))
    };
    let distance = split(first_http)?.1 - split(first_cluster)?.1;
    let (host, port) = split(cluster)?;
    let port = u16::try_from(port + distance).ok().filter(|port| *port > 0)?;
    Some(format!("{host}:{port}"))
}
