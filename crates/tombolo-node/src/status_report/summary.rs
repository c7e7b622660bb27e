//! Sums up the cluster as one [`ClusterState`] and one line of text.
//!
//! An operator reads this line first, for example "split: n1, n2 cannot reach n3, n4". If several
//! things are wrong, the most severe one decides the state. The main distinction is between a node
//! that has *ended*, which degrades the cluster, and one that is merely *unreachable*. The latter
//! may still accept writes on the other side of a network partition, so the state is `split`.

use crate::memory::warnings::cannot_merge;
use std::time::SystemTime;
use tombolo_core::{Evidence, NodeState, some_of};
use tombolo_status::{ClusterState, NodeStatus, StrictStatus, TableStatus};

/// Returns the state of the cluster and its summary line. `in_initial_sync` has the names of the
/// linked nodes that are in their initial sync.
pub(crate) fn cluster_state(
    nodes: &[NodeStatus],
    tables: &[TableStatus],
    in_initial_sync: &[String],
    now: SystemTime,
) -> (ClusterState, String) {
    let present: Vec<&NodeStatus> =
        nodes.iter().filter(|node| node.state != NodeState::Left).collect();
    if let [one] = present[..] {
        return (ClusterState::Alone, format!("alone: {} knows no other node", one.name));
    }
    let split = missing_links(&present).into_iter().chain(possibly_partitioned(&present, now));
    // A process that has ended cannot write anywhere, so its absence is not a partition.
    let ended = present.iter().filter(|node| node.state.is_presumed_ended(node.evidence));
    let ended = ended.map(|node| {
        let name = &node.name;
        let ago = seconds(node, now);
        format!("{name} has been down for {ago} s: {}", reason(node.evidence))
    });
    // A table that lacks the memory for its sync makes no progress. So it is reported as a blocked
    // merge below, and not as `converging`.
    let lacks_memory = |table: &TableStatus| {
        table.pending_merges.iter().any(|merge| merge.missing_memory.is_some())
    };
    let incomplete =
        tables.iter().filter(|table| !table.complete && !lacks_memory(table)).map(|table| {
            if table.paused.is_some() {
                return format!("table {} is paused on this node", table.name);
            }
            format!("table {} is still syncing with {}", table.name, table.missing.join(" and "))
        });
    let catching_up = tables.iter().filter(|table| table.complete && table.catching_up);
    let catching_up = catching_up.map(|table| format!("table {} is catching up", table.name));
    let blocked = tables.iter().flat_map(|table| {
        let blocked = table.pending_merges.iter().filter(|merge| merge.blocked);
        blocked.map(|merge| match &merge.missing_memory {
            Some(short) => cannot_merge(&table.name, &merge.peer, &short.node, short.bytes),
            None => format!("the merge of table {} with {} is blocked", table.name, merge.peer),
        })
    });
    let unmerged = blocked.chain(tables.iter().filter_map(|table| {
        table.config_mismatch.as_ref().map(|conflict| format!("table {} is {conflict}", table.name))
    }));
    // The first state with any findings is reported, so the most severe comes first.
    let findings: [(ClusterState, Vec<String>); 5] = [
        (ClusterState::Split, split.collect()),
        (ClusterState::Degraded, ended.collect()),
        (ClusterState::Converging, incomplete.chain(catching_up).collect()),
        (ClusterState::MergeBlocked, unmerged.collect()),
        // This comes last, because a blocked merge may be what keeps a peer in its initial sync.
        (
            ClusterState::Converging,
            in_initial_sync.iter().map(|it| format!("{it} is in its initial sync")).collect(),
        ),
    ];
    if let Some((state, found)) = findings.into_iter().find(|(_, found)| !found.is_empty()) {
        return (state, format!("{state}: {}", some_of(&found)));
    }
    let up = present.len();
    let count = tables.len();
    let tables = if count == 1 { "table is" } else { "tables are" };
    let line = format!("healthy: all {up} nodes reach each other, and {count} {tables} complete");
    (ClusterState::Healthy, line)
}

/// Returns a suffix for the summary line if the conflict function of some table is missing.
pub(crate) fn missing_functions_suffix(tables: &[TableStatus]) -> String {
    let mut lacking = tables.iter().filter(|table| table.missing_function.is_some());
    let Some(TableStatus { name, .. }) = lacking.next() else { return String::new() };
    match lacking.count() {
        0 => format!("; table {name} lacks its conflict function"),
        others => format!("; table {name} and {others} more lack their conflict functions"),
    }
}

/// Returns the end of the summary line: the faults of the strict tables, if they have any.
pub(crate) fn strict_suffix(group: Option<&StrictStatus>) -> &'static str {
    match group.map(|group| (group.unavailable.is_some(), !group.alarms.is_empty())) {
        None | Some((false, false)) => "",
        Some((true, false)) => "; strict tables are unavailable on this node",
        Some((false, true)) => "; strict tables have an alarm",
        Some((true, true)) => "; strict tables are unavailable on this node, and have an alarm",
    }
}

/// Describes the missing links among the nodes that are up. First come the sides of a partition
/// that cannot reach each other, then the pairs of nodes within one side that have no direct link.
fn missing_links(present: &[&NodeStatus]) -> Vec<String> {
    let up = present.iter().copied().filter(|node| node.state == NodeState::Up);
    let sides = sides(up.collect());
    let mut found = Vec::new();
    for other in sides.iter().skip(1) {
        found.push(match (&sides[0][..], &other[..]) {
            ([one], [other]) => unlinked(one, other),
            (ours, theirs) => format!("{} cannot reach {}", names(ours), names(theirs)),
        });
    }
    // Within a side, two nodes may reach each other only through a third one.
    for side in &sides {
        for (at, one) in side.iter().enumerate() {
            let unreached = side[at + 1..].iter().filter(|other| !are_linked(one, other));
            found.extend(unreached.map(|other| unlinked(one, other)));
        }
    }
    found
}

/// Groups nodes into the sides of a partition: the connected components of the link graph.
fn sides(mut rest: Vec<&NodeStatus>) -> Vec<Vec<&NodeStatus>> {
    let mut sides = Vec::new();
    while !rest.is_empty() {
        let mut side = vec![rest.remove(0)];
        let mut next = 0;
        // Breadth-first search: each new node of the side may be linked with further ones.
        while let Some(one) = side.get(next).copied() {
            let (linked, others): (Vec<_>, Vec<_>) =
                rest.into_iter().partition(|other| are_linked(one, other));
            side.extend(linked);
            rest = others;
            next += 1;
        }
        sides.push(side);
    }
    sides
}

/// Returns true if both report a link with the other. A path may be broken in one direction.
fn are_linked(one: &NodeStatus, other: &NodeStatus) -> bool {
    one.linked_to.contains(&other.name) && other.linked_to.contains(&one.name)
}

fn names(nodes: &[&NodeStatus]) -> String {
    some_of(&nodes.iter().map(|node| node.name.clone()).collect::<Vec<_>>())
}

/// Describes two nodes without a link. Includes their advertised addresses, because a wrong
/// `advertise` is a common cause.
fn unlinked(one: &NodeStatus, other: &NodeStatus) -> String {
    let names = format!("{} and {} cannot reach each other", one.name, other.name);
    if one.address == other.address {
        return format!(
            "{names}: both advertise {}, so give each an address of its own",
            one.address
        );
    }
    format!("{names} ({}, {})", one.address, other.address)
}

/// Describes the nodes that are down, but may be running on the other side of a network partition.
fn possibly_partitioned(present: &[&NodeStatus], now: SystemTime) -> Vec<String> {
    let mut found = Vec::new();
    for evidence in Evidence::OF_RUNNING_PROCESS {
        let is_one =
            |node: &&NodeStatus| node.state == NodeState::Down && node.evidence == evidence;
        let down: Vec<&NodeStatus> = present.iter().copied().filter(is_one).collect();
        if let Some(first) = down.iter().min_by_key(|node| node.since) {
            let ago = seconds(first, now);
            let names = names(&down);
            let (verb, pronoun) = if down.len() == 1 { ("is", "it") } else { ("are", "they") };
            let reason = reason(evidence);
            found.push(format!(
                "{names} {verb} down: {reason} for {ago} s; {pronoun} may still be running in a \
                 network partition"
            ));
        }
    }
    found
}

fn seconds(node: &NodeStatus, now: SystemTime) -> u64 {
    now.duration_since(node.since).unwrap_or_default().as_secs()
}

#[deny(clippy::wildcard_enum_match_arm)]
fn reason(evidence: Evidence) -> &'static str {
    match evidence {
        Evidence::None => "it was never linked with this node",
        Evidence::Timeout => "no reply",
        Evidence::Closed => "its connections were closed",
        Evidence::Refused => "connection refused",
        Evidence::Answered => "connections accepted but no handshake",
        _ => unreachable!("clippy refuses evidence without an arm"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> SystemTime {
        crate::clock::moment(tombolo_core::Millis(millis))
    }

    fn node(name: &str, state: NodeState, evidence: Evidence) -> NodeStatus {
        let all = ["n1", "n2", "n3"].map(str::to_owned);
        NodeStatus {
            name: name.to_owned(),
            address: String::new(),
            started: at(0),
            state,
            since: at(1_000),
            evidence,
            linked_to: if state == NodeState::Up { all.to_vec() } else { Vec::new() },
            is_self: name == "n1",
            ..NodeStatus::default()
        }
    }

    #[test]
    fn an_ended_node_means_degraded_and_an_unresponsive_node_means_split() {
        let summarize = |evidence| {
            let nodes = [
                node("n1", NodeState::Up, Evidence::None),
                node("n2", NodeState::Up, Evidence::None),
                node("n3", NodeState::Down, evidence),
            ];
            cluster_state(&nodes, &[], &[], at(13_000))
        };
        for evidence in [Evidence::None, Evidence::Closed, Evidence::Refused] {
            let (state, line) = summarize(evidence);
            assert_eq!(state, ClusterState::Degraded);
            assert!(line.starts_with("degraded: n3 has been down for 12 s: "), "{line}");
        }
        for evidence in [Evidence::Timeout, Evidence::Answered] {
            assert_eq!(summarize(evidence).0, ClusterState::Split);
        }
    }

    #[test]
    fn a_node_that_timed_out_is_down_and_may_be_in_a_partition() {
        let nodes = [
            node("n1", NodeState::Up, Evidence::None),
            node("n3", NodeState::Down, Evidence::Timeout),
        ];
        let expected = "split: n3 is down: no reply for 18 s; it may still be running in a network \
                        partition";
        assert_eq!(cluster_state(&nodes, &[], &[], at(19_000)).1, expected);
    }

    #[test]
    fn nodes_without_a_link_are_named_with_their_addresses() {
        let summarize = |addresses: [&str; 2]| {
            let nodes = ["n1", "n2"].into_iter().zip(addresses).map(|(name, address)| {
                let node = node(name, NodeState::Up, Evidence::None);
                NodeStatus { address: address.to_owned(), linked_to: Vec::new(), ..node }
            });
            cluster_state(&nodes.collect::<Vec<_>>(), &[], &[], at(13_000)).1
        };
        let line = summarize(["10.0.0.1:7381", "10.0.0.2:7381"]);
        assert!(line.ends_with("reach each other (10.0.0.1:7381, 10.0.0.2:7381)"), "{line}");
        let line = summarize(["10.0.0.1:7381", "10.0.0.1:7381"]);
        assert!(line.contains("both advertise 10.0.0.1:7381"), "{line}");
    }

    #[test]
    fn the_sides_of_a_partition_are_named_in_one_sentence() {
        let nodes = ["n1", "n2", "n3", "n4"].map(|name| {
            let side: &[&str] = if name < "n3" { &["n1", "n2"] } else { &["n3", "n4"] };
            let linked_to = side.iter().map(|&name| name.to_owned()).collect();
            NodeStatus { linked_to, ..node(name, NodeState::Up, Evidence::None) }
        });
        assert_eq!(
            cluster_state(&nodes, &[], &[], at(13_000)).1,
            "split: n1, n2 cannot reach n3, n4"
        );
    }

    #[test]
    fn the_summary_stays_short_however_many_nodes_are_down() {
        let mut nodes = vec![node("n1", NodeState::Up, Evidence::None)];
        let pod = |number| node(&format!("pod-{number}"), NodeState::Down, Evidence::Refused);
        nodes.extend((0..900).map(pod));
        let (_, line) = cluster_state(&nodes, &[], &[], at(13_000));
        assert!(line.len() < 500 && line.ends_with(", and 895 more"), "{line}");
    }
}
