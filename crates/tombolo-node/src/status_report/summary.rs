//! The verdict on the cluster's state, as one word and as a summary line.

use crate::memory::warnings::cannot_merge;
use std::time::SystemTime;
use tombolo_core::{Evidence, NodeState, some_of};
use tombolo_status::{ClusterState, NodeStatus, StrictStatus, TableStatus};

/// Judges the cluster. `unfilled` has the names of the linked nodes that are being filled.
pub(crate) fn of(
    members: &[NodeStatus],
    tables: &[TableStatus],
    unfilled: &[String],
    now: SystemTime,
) -> (ClusterState, String) {
    let here: Vec<&NodeStatus> =
        members.iter().filter(|member| member.state != NodeState::Left).collect();
    if let [one] = here[..] {
        return (ClusterState::Alone, format!("alone: {} knows no other node", one.name));
    }
    let split = deaf(&here).into_iter().chain(silent(&here, now));
    // A process that has ended cannot write anywhere, so its absence is not a split.
    let ended = here.iter().filter(|member| member.state.is_presumed_ended(member.evidence));
    let ended = ended.map(|member| {
        let name = &member.name;
        let ago = seconds(member, now);
        format!("{name} has been down for {ago} s: {}", reason(member.evidence))
    });
    // A table that lacks the memory to be filled does not converge.
    let is_short =
        |table: &TableStatus| table.pending_merges.iter().any(|held| held.missing_memory.is_some());
    let incomplete =
        tables.iter().filter(|table| !table.complete && !is_short(table)).map(|table| {
            if table.paused.is_some() {
                return format!("table {} is paused on this node", table.name);
            }
            format!("table {} is still syncing with {}", table.name, table.missing.join(" and "))
        });
    let catching_up = tables.iter().filter(|table| table.complete && table.catching_up);
    let catching_up = catching_up.map(|table| format!("table {} is catching up", table.name));
    let held = tables.iter().flat_map(|table| {
        let held = table.pending_merges.iter().filter(|held| held.blocked);
        held.map(|held| match &held.missing_memory {
            Some(short) => cannot_merge(&table.name, &held.peer, &short.node, short.bytes),
            None => format!("the merge of table {} with {} is blocked", table.name, held.peer),
        })
    });
    let apart = held.chain(tables.iter().filter_map(|table| {
        table.config_mismatch.as_ref().map(|conflict| format!("table {} is {conflict}", table.name))
    }));
    // The most severe state comes first, because the first one with findings is the verdict.
    let findings: [(ClusterState, Vec<String>); 5] = [
        (ClusterState::Split, split.collect()),
        (ClusterState::Degraded, ended.collect()),
        (ClusterState::Converging, incomplete.chain(catching_up).collect()),
        (ClusterState::MergeBlocked, apart.collect()),
        // Last, because a table that is kept apart may be the reason.
        (
            ClusterState::Converging,
            unfilled.iter().map(|it| format!("{it} is in its initial sync")).collect(),
        ),
    ];
    if let Some((verdict, found)) = findings.into_iter().find(|(_, found)| !found.is_empty()) {
        return (verdict, format!("{verdict}: {}", some_of(&found)));
    }
    let nodes = here.len();
    let count = tables.len();
    let tables = if count == 1 { "table is" } else { "tables are" };
    let line =
        format!("healthy: all {nodes} nodes reach each other, and {count} {tables} complete");
    (ClusterState::Healthy, line)
}

/// Returns a suffix for the summary line if the conflict function of some table is missing.
pub(crate) fn of_functions(tables: &[TableStatus]) -> String {
    let mut lacking = tables.iter().filter(|table| table.missing_function.is_some());
    let Some(TableStatus { name, .. }) = lacking.next() else { return String::new() };
    match lacking.count() {
        0 => format!("; table {name} lacks its conflict function"),
        others => format!("; table {name} and {others} more lack their conflict functions"),
    }
}

/// Returns the end of the summary line: the faults of the strict tables, if they have any.
pub(crate) fn of_strict(group: Option<&StrictStatus>) -> &'static str {
    match group.map(|group| (group.unavailable.is_some(), !group.alarms.is_empty())) {
        None | Some((false, false)) => "",
        Some((true, false)) => "; strict tables are unavailable on this node",
        Some((false, true)) => "; strict tables have an alarm",
        Some((true, true)) => "; strict tables are unavailable on this node, and have an alarm",
    }
}

/// Describes missing links among the members that are up: between islands, and within an island.
fn deaf(here: &[&NodeStatus]) -> Vec<String> {
    let up = here.iter().copied().filter(|member| member.state == NodeState::Up);
    let islands = islands(up.collect());
    let mut found = Vec::new();
    for other in islands.iter().skip(1) {
        found.push(match (&islands[0][..], &other[..]) {
            ([one], [other]) => unlinked(one, other),
            (ours, theirs) => format!("{} cannot reach {}", names(ours), names(theirs)),
        });
    }
    // Within an island, two members may reach each other only through a third one.
    for island in &islands {
        for (at, one) in island.iter().enumerate() {
            let deaf = island[at + 1..].iter().filter(|other| !hear_each_other(one, other));
            found.extend(deaf.map(|other| unlinked(one, other)));
        }
    }
    found
}

/// Groups members into islands: the connected components of the link graph.
fn islands(mut rest: Vec<&NodeStatus>) -> Vec<Vec<&NodeStatus>> {
    let mut islands = Vec::new();
    while !rest.is_empty() {
        let mut island = vec![rest.remove(0)];
        let mut next = 0;
        // Breadth-first search: each new member of the island may be linked with further ones.
        while let Some(one) = island.get(next).copied() {
            let (heard, others): (Vec<_>, Vec<_>) =
                rest.into_iter().partition(|other| hear_each_other(one, other));
            island.extend(heard);
            rest = others;
            next += 1;
        }
        islands.push(island);
    }
    islands
}

/// Returns true if both report a link with the other. A path may be broken in one direction.
fn hear_each_other(one: &NodeStatus, other: &NodeStatus) -> bool {
    one.linked_to.contains(&other.name) && other.linked_to.contains(&one.name)
}

fn names(members: &[&NodeStatus]) -> String {
    some_of(&members.iter().map(|member| member.name.clone()).collect::<Vec<_>>())
}

/// Describes two members without a link, with the addresses under which they are dialled: a wrong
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

/// Describes the members that are down and may be alive on the other side of a split.
fn silent(here: &[&NodeStatus], now: SystemTime) -> Vec<String> {
    let mut found = Vec::new();
    for evidence in Evidence::OF_RUNNING_PROCESS {
        let is_one =
            |member: &&NodeStatus| member.state == NodeState::Down && member.evidence == evidence;
        let silent: Vec<&NodeStatus> = here.iter().copied().filter(is_one).collect();
        if let Some(first) = silent.iter().min_by_key(|member| member.since) {
            let ago = seconds(first, now);
            let names = names(&silent);
            let (verb, pronoun) = if silent.len() == 1 { ("is", "it") } else { ("are", "they") };
            let reason = reason(evidence);
            found.push(format!(
                "{names} {verb} down: {reason} for {ago} s; {pronoun} may still be running in a \
                 network partition"
            ));
        }
    }
    found
}

fn seconds(member: &NodeStatus, now: SystemTime) -> u64 {
    now.duration_since(member.since).unwrap_or_default().as_secs()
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

    fn member(name: &str, state: NodeState, evidence: Evidence) -> NodeStatus {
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
    fn an_ended_member_means_down_and_a_silent_member_means_split() {
        let told = |evidence| {
            let members = [
                member("n1", NodeState::Up, Evidence::None),
                member("n2", NodeState::Up, Evidence::None),
                member("n3", NodeState::Down, evidence),
            ];
            of(&members, &[], &[], at(13_000))
        };
        for evidence in [Evidence::None, Evidence::Closed, Evidence::Refused] {
            let (verdict, line) = told(evidence);
            assert_eq!(verdict, ClusterState::Degraded);
            assert!(line.starts_with("degraded: n3 has been down for 12 s: "), "{line}");
        }
        for evidence in [Evidence::Timeout, Evidence::Answered] {
            assert_eq!(told(evidence).0, ClusterState::Split);
        }
    }

    #[test]
    fn a_node_that_timed_out_is_down_and_may_be_in_a_partition() {
        let members = [
            member("n1", NodeState::Up, Evidence::None),
            member("n3", NodeState::Down, Evidence::Timeout),
        ];
        let expected = "split: n3 is down: no reply for 18 s; it may still be running in a network \
                        partition";
        assert_eq!(of(&members, &[], &[], at(19_000)).1, expected);
    }

    #[test]
    fn members_without_a_link_are_named_with_their_addresses() {
        let told = |addresses: [&str; 2]| {
            let members = ["n1", "n2"].into_iter().zip(addresses).map(|(name, address)| {
                let member = member(name, NodeState::Up, Evidence::None);
                NodeStatus { address: address.to_owned(), linked_to: Vec::new(), ..member }
            });
            of(&members.collect::<Vec<_>>(), &[], &[], at(13_000)).1
        };
        let line = told(["10.0.0.1:7381", "10.0.0.2:7381"]);
        assert!(line.ends_with("reach each other (10.0.0.1:7381, 10.0.0.2:7381)"), "{line}");
        let line = told(["10.0.0.1:7381", "10.0.0.1:7381"]);
        assert!(line.contains("both advertise 10.0.0.1:7381"), "{line}");
    }

    #[test]
    fn islands_are_told_apart_in_one_sentence() {
        let members = ["n1", "n2", "n3", "n4"].map(|name| {
            let island: &[&str] = if name < "n3" { &["n1", "n2"] } else { &["n3", "n4"] };
            let linked_to = island.iter().map(|&name| name.to_owned()).collect();
            NodeStatus { linked_to, ..member(name, NodeState::Up, Evidence::None) }
        });
        assert_eq!(of(&members, &[], &[], at(13_000)).1, "split: n1, n2 cannot reach n3, n4");
    }

    #[test]
    fn the_line_stays_short_however_many_are_down() {
        let mut members = vec![member("n1", NodeState::Up, Evidence::None)];
        let pod = |number| member(&format!("pod-{number}"), NodeState::Down, Evidence::Refused);
        members.extend((0..900).map(pod));
        let (_, line) = of(&members, &[], &[], at(13_000));
        assert!(line.len() < 500 && line.ends_with(", and 895 more"), "{line}");
    }
}
