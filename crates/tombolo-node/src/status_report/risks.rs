//! Finds settings of a cluster that work now, but would lose data or availability in a failure.
//!
//! For example, a cluster with two voters serves its strict tables, but stops when either voter
//! fails. Each function here tests for one such risk, and returns its danger and a remedy.
//!
//! The tests use the status, and the [`NodeProfile`] that each node sends in its handshake. Linked
//! nodes have the same profiles, so they report the same risks.

use crate::memory::mebibytes;
use crate::table::RawTable;
use crate::transport::handshake::NodeProfile;
use std::collections::BTreeMap;
use tombolo_core::{Consistency, NodeState, some_of};
use tombolo_status::{FailoverScope, Risk, Status};

/// The [`NodeProfile`]s (settings such as the zone and the failover scope) of this node and of all
/// nodes that it has ever been linked with, by name.
type Profiles = BTreeMap<String, NodeProfile>;

/// Prefix of the tables in which the server keeps its users, scripts and settings.
const SERVER_TABLES: &str = "tombolo:";

/// Number of nodes that a site needs to keep a majority, whichever node is unreachable.
const MIN_SITE_NODES: usize = 3;

/// A voter's name and zone.
type Voter<'a> = (&'a str, Option<&'a str>);

pub(crate) fn assess(status: &Status, profiles: &Profiles) -> Vec<Risk> {
    let voters = voters(status, profiles);
    let sites = sites(status, profiles);
    let found = [
        no_data_dir(status, profiles),
        two_voters(&voters),
        one_zone(&voters, status.strict.as_ref().is_some_and(|group| group.bootstrapped)),
        no_expect(status, profiles),
        unequal_failover(status, profiles),
        master_per_site(status, profiles).filter(|_| sites.len() > 1),
        small_site(status, profiles, &sites),
        zonal_without_site_scope(status, profiles).filter(|_| sites.len() > 1),
        unequal_memory(status),
        unfinished_upgrade(status),
    ];
    found.into_iter().flatten().collect()
}

/// Returns a risk that names the tables with [unreadable collections](RawTable::hides_collections),
/// if there are any. Such collections were written while another node altered the table to a
/// configuration that does not support collections.
pub(crate) fn hidden_collections(tables: &[RawTable]) -> Option<Risk> {
    let hiding = tables.iter().filter(|table| table.hides_collections());
    let names: Vec<String> = hiding.map(|table| table.name().to_owned()).collect();
    if names.is_empty() {
        return None;
    }
    let danger = format!(
        "These tables contain hashes, sets, sorted sets, lists, streams or counters that their \
         configuration hides: {}. The collections were written while another node altered the \
         table. Clients cannot read or delete them.",
        some_of(&names)
    );
    let remedy = "Run `tombolo alter TABLE --policy newest --owner-down keep --ttl none`. Move or \
                  delete the collections before you alter the table again.";
    Some(risk("hidden_collections", danger, remedy))
}

fn risk(name: &str, danger: String, remedy: impl Into<String>) -> Risk {
    Risk { name: name.to_owned(), danger, remedy: remedy.into() }
}

/// Returns the sorted names of the nodes that have not left, and whose profile is `wanted`.
fn nodes_with(
    status: &Status,
    profiles: &Profiles,
    wanted: fn(&NodeProfile) -> bool,
) -> Vec<String> {
    let present = status.nodes.iter().filter(|node| node.state != NodeState::Left);
    let found = present.filter(|node| profiles.get(&node.name).is_some_and(wanted));
    let mut names: Vec<String> = found.map(|node| node.name.clone()).collect();
    names.sort();
    names
}

/// Returns the voters, sorted by name. Before the first strict table exists, returns the nodes that
/// would become voters, or nothing if those are not all known yet.
fn voters<'a>(status: &'a Status, profiles: &'a Profiles) -> Vec<Voter<'a>> {
    if let Some(group) = status.strict.as_ref().filter(|group| group.bootstrapped) {
        return group.voters().map(|voter| (voter.name.as_str(), voter.zone.as_deref())).collect();
    }
    if status.nodes.len() < status.discovery.expected {
        return Vec::new();
    }
    let mut voters = Vec::new();
    // A node that has left counts too, because it may only be restarting.
    for node in &status.nodes {
        let Some(profile) = profiles.get(&node.name) else { return Vec::new() };
        if profile.can_keep_log {
            voters.push((node.name.as_str(), profile.zone.as_deref()));
        }
    }
    voters.sort_unstable();
    voters
}

fn no_data_dir(status: &Status, profiles: &Profiles) -> Option<Risk> {
    let lacking = nodes_with(status, profiles, |profile| !profile.has_data_dir);
    if lacking.is_empty() {
        return None;
    }
    let names = some_of(&lacking);
    let present = status.nodes.iter().filter(|node| node.state != NodeState::Left);
    let danger = if lacking.len() == present.count() {
        "No node has a data directory. All data is lost when all nodes stop, as in a power cut."
            .to_owned()
    } else {
        format!(
            "There is no data directory on {names}. Such a node loses its copy of the data when it \
             stops, and cannot vote for strict tables."
        )
    };
    Some(risk("no_data_dir", danger, format!("Restart {names} with --data-dir DIR.")))
}

fn two_voters(voters: &[Voter<'_>]) -> Option<Risk> {
    let [(one, _), (other, _)] = voters else { return None };
    let danger = format!(
        "There are only two voters, {one} and {other}. While either is down, strict tables refuse \
         every read and write."
    );
    Some(risk("two_voters", danger, "Add a third node with a data directory."))
}

fn one_zone(voters: &[Voter<'_>], is_bootstrapped: bool) -> Option<Risk> {
    let all = voters.len();
    let count = |zone: &str| voters.iter().filter(|voter| voter.1 == Some(zone)).count();
    // `least` is the number of voters in one zone from which that zone is reported. Once the Raft
    // group has chosen its voters, half of them is a risk. Before that, the group may still spread
    // its voters well, so a zone is reported only if it has all the candidates.
    let least = if is_bootstrapped && all > 2 { all.div_ceil(2) } else { all.max(2) };
    let zone = voters.iter().filter_map(|voter| voter.1).find(|zone| count(zone) >= least)?;
    let danger = format!(
        "The zone {zone} has {} of the {all} voters. While that zone is down, strict tables \
         refuse every read and write. If its disks are lost, acknowledged writes can be lost too.",
        count(zone)
    );
    Some(risk("one_zone", danger, "Run nodes with a data directory in three zones."))
}

fn no_expect(status: &Status, profiles: &Profiles) -> Option<Risk> {
    let lacking = nodes_with(status, profiles, |profile| profile.lacks_expect);
    if lacking.is_empty() {
        return None;
    }
    let names = some_of(&lacking);
    let danger = format!(
        "Discovery is used without --expect on {names}. Such a node bootstraps a second cluster \
         if it starts and finds no other node. Its clients then miss data, and their writes can \
         be lost when the clusters merge."
    );
    let remedy = format!("Restart {names} with --expect and the number of nodes.");
    Some(risk("no_expect", danger, remedy))
}

/// Returns the number of nodes in each site. A node that has left counts too, because it may only
/// be restarting.
fn sites<'a>(status: &Status, profiles: &'a Profiles) -> BTreeMap<&'a str, usize> {
    let mut sites = BTreeMap::new();
    for profile in status.nodes.iter().filter_map(|node| profiles.get(&node.name)) {
        *sites.entry(profile.site()).or_default() += 1;
    }
    sites
}

fn has_site_scope(profile: &NodeProfile) -> bool {
    profile.failover_scope == FailoverScope::Site
}

/// Returns the names of the users' tables that have one of the consistency `modes`.
fn tables_with(status: &Status, modes: &[Consistency]) -> Vec<String> {
    let of_users = status.tables.iter().filter(|table| !table.name.starts_with(SERVER_TABLES));
    let found = of_users.filter(|table| modes.contains(&table.config.consistency));
    found.map(|table| table.name.clone()).collect()
}

fn unequal_failover(status: &Status, profiles: &Profiles) -> Option<Risk> {
    let groups = [
        ("their site", nodes_with(status, profiles, has_site_scope)),
        ("the voters", nodes_with(status, profiles, NodeProfile::fails_over_with_voters)),
        (
            "all nodes",
            nodes_with(status, profiles, |it| !has_site_scope(it) && !it.fails_over_with_voters()),
        ),
    ];
    let used = groups.iter().filter(|(_, names)| !names.is_empty());
    let rules: Vec<String> =
        used.map(|(among, names)| format!("among {among} on {}", some_of(names))).collect();
    if rules.len() < 2 {
        return None;
    }
    let danger = format!(
        "The nodes count their majority differently: {}. In a network partition, two sides can \
         each have a master, and give out the same lock.",
        rules.join("; ")
    );
    let remedy = "Give all nodes the same --failover-scope, --consistency and --strict-databases.";
    Some(risk("unequal_failover", danger, remedy))
}

fn master_per_site(status: &Status, profiles: &Profiles) -> Option<Risk> {
    let tables = tables_with(status, &[Consistency::Ordered, Consistency::Eventual]);
    if tables.is_empty() || nodes_with(status, profiles, has_site_scope).is_empty() {
        return None;
    }
    let danger = format!(
        "With --failover-scope site, every site keeps a master in a network partition, also for \
         the tables that are neither zonal nor strict: {}. Each site can then give out the same \
         lock or job.",
        some_of(&tables)
    );
    let remedy = "Move locks and queues to a strict table, and make the other tables zonal. Or \
                  restart the nodes with --failover-scope cluster.";
    Some(risk("master_per_site", danger, remedy))
}

fn small_site(status: &Status, profiles: &Profiles, sites: &BTreeMap<&str, usize>) -> Option<Risk> {
    let small = sites.iter().filter(|(_, nodes)| **nodes < MIN_SITE_NODES);
    let small: Vec<String> = small
        .map(|(site, _)| if site.is_empty() { "(no zone)" } else { *site }.to_owned())
        .collect();
    if sites.len() < 2 || small.is_empty() {
        return None;
    }
    nodes_with(status, profiles, has_site_scope).first()?;
    let danger = format!(
        "With --failover-scope site, clients fail over only within their site, and these sites \
         have fewer than three nodes: {}. The loss of one machine can leave such a site without a \
         master. The only node of a site stays its master even when it cannot reach any other \
         node.",
        some_of(&small)
    );
    let remedy = "Run three nodes in each site. If the zones are meant to be one site, name them \
                  like eu/a and eu/b, or restart the nodes with --failover-scope cluster.";
    Some(risk("small_site", danger, remedy))
}

fn zonal_without_site_scope(status: &Status, profiles: &Profiles) -> Option<Risk> {
    let tables = tables_with(status, &[Consistency::Zonal]);
    if tables.is_empty() || !nodes_with(status, profiles, has_site_scope).is_empty() {
        return None;
    }
    let danger = format!(
        "The failover scope is the cluster, although there are zonal tables: {}. Sentinels send \
         the clients of all sites to one node, and in a network partition a site without a \
         majority fails /ready?majority.",
        some_of(&tables)
    );
    let remedy = "If each site should keep its clients, restart all nodes with --failover-scope \
                  site. Otherwise make these tables ordered.";
    Some(risk("zonal_without_site_scope", danger, remedy))
}

fn unequal_memory(status: &Status) -> Option<Risk> {
    let reporting = status.links.iter().filter(|link| link.memory_used.is_some());
    let of_peers = reporting.map(|link| (link.memory_limit, &link.peer));
    let of_all = of_peers.chain([(status.memory.limit, &status.name)]);
    let limits = of_all.map(|(limit, name)| (limit.unwrap_or(u64::MAX), name));
    let (least, small) = limits.clone().min()?;
    let (largest, large) = limits.max()?;
    // Machines of one size differ a little in the memory that they report.
    if least >= largest - largest / 20 {
        return None;
    }
    let danger = format!(
        "The memory limits differ: {small} has {}, and {large} has {}. Every node holds all data, \
         so {small} fills up while {large} still accepts writes. The system may then kill {small}.",
        mebibytes(least),
        if largest == u64::MAX { "none".to_owned() } else { mebibytes(largest) }
    );
    let remedy = "Give all nodes the same --max-memory, as a size that fits the smallest machine.";
    Some(risk("unequal_memory", danger, remedy))
}

fn unfinished_upgrade(status: &Status) -> Option<Risk> {
    let highest = status.nodes.iter().filter_map(|node| node.protocol_max).max();
    let goal = highest.filter(|goal| *goal > status.protocol_version)?;
    let older = status.nodes.iter().filter(|node| node.protocol_max != Some(goal));
    let mut behind: Vec<String> = older.map(|node| node.name.clone()).collect();
    behind.sort();
    let danger = format!(
        "The upgrade to protocol version {goal} is not finished. Until it is, the new features \
         are refused, and the next release cannot start."
    );
    let remedy = if behind.is_empty() {
        "Run `tombolo upgrade finish`. After that, no node can be downgraded.".to_owned()
    } else {
        format!(
            "Start {} with the new release, and run `tombolo upgrade finish`.",
            some_of(&behind)
        )
    };
    Some(risk("unfinished_upgrade", danger, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tombolo_status::NodeStatus;

    /// Returns the risks of a cluster at `protocol_version`, given the highest version of each
    /// node.
    fn risks(protocol_version: u16, protocols: [u16; 3]) -> Vec<Risk> {
        let mut status = Status { protocol_version, ..Status::default() };
        let mut profiles = Profiles::new();
        for (name, protocol) in ["n1", "n2", "n3"].into_iter().zip(protocols) {
            status.nodes.push(NodeStatus {
                name: name.to_owned(),
                state: NodeState::Up,
                protocol_max: Some(protocol),
                ..NodeStatus::default()
            });
            let profile =
                NodeProfile { has_data_dir: true, can_keep_log: true, ..NodeProfile::default() };
            profiles.insert(name.to_owned(), profile);
        }
        assess(&status, &profiles)
    }

    #[test]
    fn an_upgrade_is_a_risk_until_it_is_finished() {
        let [mixed] = <[Risk; 1]>::try_from(risks(17, [18, 18, 17])).unwrap();
        assert_eq!(mixed.name, "unfinished_upgrade");
        assert!(mixed.remedy.starts_with("Start n3 with the new release"), "{mixed:?}");
        let [upgraded] = <[Risk; 1]>::try_from(risks(17, [18; 3])).unwrap();
        assert!(upgraded.remedy.starts_with("Run `tombolo upgrade finish`"), "{upgraded:?}");
        assert!(risks(18, [18; 3]).is_empty());
    }
}
