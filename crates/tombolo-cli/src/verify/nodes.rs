use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tombolo_node::Status;
use tombolo_node::status::{NodeState, NodeStatus};

use crate::client::{Api, ApiError, STATUS_WITHIN, dialled};

/// Time limit for a node whose address was only guessed.
const GUESS_PATIENCE: Duration = Duration::from_secs(2);

/// A node that can be asked.
pub(super) struct Peer {
    pub(super) name: String,
    pub(super) api: Api,
    /// The number of records in each table, when the node was found.
    sizes: BTreeMap<String, u64>,
}

impl Peer {
    /// The number of records that a digest of `table` reads.
    pub(super) fn records(&self, table: &str) -> u64 {
        self.sizes.get(table).copied().unwrap_or(0)
    }
}

/// The nodes of the cluster and their tables.
pub(super) struct Found {
    pub(super) nodes: Vec<Peer>,
    /// Members that cannot be asked, each with the reason.
    pub(super) left_out: Vec<(String, String)>,
    /// Names of the tables of all nodes.
    pub(super) tables: BTreeSet<String>,
    /// For each table that nodes declare differently, a description of both declarations.
    pub(super) conflicts: BTreeMap<String, String>,
}

/// Asks the nodes at `addresses`, and searches for the other members that they know.
///
/// Members tell each other their cluster address, but not their HTTP address. In most clusters the
/// distance between the two ports is the same on every node, so the HTTP port is derived from it.
/// An answer from there only counts if it comes from that member of that cluster.
pub(super) fn find(addresses: &[String]) -> Result<Found, ApiError> {
    let mut asked: Vec<(String, Status)> = Vec::new();
    for address in addresses.iter().map(|written| dialled(written)) {
        let view = Api::new(&address).status(STATUS_WITHIN)?;
        if let Some((_, first)) = asked.first()
            && !is_of_one_cluster(first, &view)
        {
            return Err(ApiError::Refused(format!(
                "{} belongs to cluster {}, but {} belongs to cluster {}: give only nodes of one \
                 cluster",
                first.name, first.cluster, view.name, view.cluster
            )));
        }
        // Two of the addresses may lead to the same node.
        if asked.iter().all(|(_, other)| other.name != view.name) {
            asked.push((address, view));
        }
    }
    let mut left_out = Vec::new();
    for member in members(&asked) {
        match look_for(&member, &asked) {
            Ok(found) => asked.push(found),
            Err(why) => left_out.push((member.name, why)),
        }
    }
    let tables = asked.iter().flat_map(|(_, view)| &view.tables);
    let tables = tables.map(|table| table.name.clone()).collect();
    let all = asked.iter().flat_map(|(_, view)| &view.tables);
    let conflicts =
        all.filter_map(|table| Some((table.name.clone(), table.config_mismatch.clone()?)));
    let conflicts = conflicts.collect();
    let peer = |(address, view): &(String, Status)| Peer {
        name: view.name.clone(),
        api: Api::new(address),
        sizes: view.tables.iter().map(|it| (it.name.clone(), it.records as u64)).collect(),
    };
    let mut nodes: Vec<Peer> = asked.iter().map(peer).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(Found { nodes, left_out, tables, conflicts })
}

/// Returns true if two nodes accept a cluster name in common, as linked nodes do.
fn is_of_one_cluster(one: &Status, other: &Status) -> bool {
    one.cluster_names.iter().any(|name| other.cluster_names.contains(name))
}

/// The members that are known but have not been asked. Those that left the cluster do not count.
fn members(asked: &[(String, Status)]) -> Vec<NodeStatus> {
    let mut found: Vec<NodeStatus> = Vec::new();
    for member in asked.iter().flat_map(|(_, view)| &view.nodes) {
        let known = asked.iter().any(|(_, view)| view.name == member.name)
            || found.iter().any(|other| other.name == member.name && other.state == NodeState::Up);
        if !known && member.state != NodeState::Left {
            // Nodes may disagree on a member. One that any node reports as up is worth asking.
            found.retain(|other| other.name != member.name);
            found.push(member.clone());
        }
    }
    found
}

fn look_for(member: &NodeStatus, asked: &[(String, Status)]) -> Result<(String, Status), String> {
    if member.state != NodeState::Up {
        return Err("it is down".to_owned());
    }
    let Some((first, view)) = asked.first() else {
        return Err("no node knows its address".to_owned());
    };
    let name_it = "add its HTTP address to --http";
    // Any known node can serve as the reference, because the port offset is assumed to be the same
    // on all.
    let Some(address) = guess(first, &view.address, &member.address) else {
        return Err(name_it.to_owned());
    };
    match Api::new(&address).status(GUESS_PATIENCE) {
        // Another program or another cluster may be using the guessed port.
        Ok(found) if found.name == member.name && is_of_one_cluster(&found, view) => {
            Ok((address, found))
        }
        Ok(found) => Err(format!("the node at {address} is {}; {name_it}", found.name)),
        Err(_) => Err(format!(
            "cannot reach a node at {address}, or the node requires --ca FILE or TOMBOLO_PASSWORD. \
             If the address is wrong, {name_it}"
        )),
    }
}

/// Guesses the HTTP address of a member from its cluster address, by the distance between the two
/// ports of a known node.
pub(super) fn guess(first_http: &str, first_cluster: &str, cluster: &str) -> Option<String> {
    let split = |address: &str| -> Option<(String, i32)> {
        let (host, port) = address.rsplit_once(':')?;
        Some((host.to_owned(), i32::from(port.parse::<u16>().ok()?)))
    };
    let distance = split(first_http)?.1 - split(first_cluster)?.1;
    let (host, port) = split(cluster)?;
    let port = u16::try_from(port + distance).ok().filter(|port| *port > 0)?;
    Some(format!("{host}:{port}"))
}
