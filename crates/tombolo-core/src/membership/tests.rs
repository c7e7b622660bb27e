//! Tests of the membership list: which process of a name counts, when a node is forgotten, and that
//! outdated or false gossip does no harm.

use super::*;
use alloc::format;
use alloc::string::ToString;

fn node_info(name: &str, started: u64) -> NodeInfo {
    let id = NodeId { name: name.to_string(), started };
    let address = "127.0.0.1:1".to_string();
    NodeInfo { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 0 }
}

fn new_list() -> MembershipList {
    MembershipList::new(node_info("a", 10).id, "127.0.0.1:1".to_string())
}

#[test]
fn a_newer_process_of_a_name_takes_the_place_of_the_older() {
    let mut nodes = new_list();
    assert!(nodes.learn(&node_info("b", 1)));
    assert!(nodes.learn(&node_info("b", 2)));
    assert!(!nodes.learn(&node_info("b", 1)));
    assert_eq!(nodes.awaited().len(), 1);
    assert_eq!(nodes.named("b").unwrap().node.id.started, 2);
}

#[test]
fn a_node_that_has_left_is_forgotten_on_every_node() {
    let mut other = MembershipList::new(node_info("c", 10).id, "127.0.0.1:1".to_string());
    let mut nodes = new_list();
    for node in [&mut nodes, &mut other] {
        node.learn(&node_info("b", 1));
        node.learn(&NodeInfo { left: true, ..node_info("b", 1) });
    }
    nodes.forget("b", |_| false).unwrap();
    for report in nodes.to_gossip() {
        other.learn_from_others(&report);
    }
    assert!(other.named("b").is_none() && other.knows_name("b"));
}

#[test]
fn a_goodbye_before_the_start_of_a_node_is_known_until_any_node_forgets_it() {
    let mut other = MembershipList::new(node_info("c", 10).id, "127.0.0.1:1".to_string());
    let mut nodes = new_list();
    for node in [&mut nodes, &mut other] {
        node.learn(&NodeInfo { left: true, ..node_info("b", 1) });
        assert_eq!(node.departed().count(), 1);
    }
    nodes.forget("b", |_| false).unwrap();
    assert!(nodes.forget("b", |_| false).is_err());
    for report in nodes.to_gossip() {
        other.learn_from_others(&report);
    }
    assert_eq!([nodes.departed().count(), other.departed().count()], [0, 0]);
}

#[test]
fn a_newer_process_of_our_own_name_takes_our_place_once_a_peer_is_linked_with_it() {
    let mut nodes = new_list();
    let newer = node_info("a", 11);
    let mut b = node_info("b", 1);
    nodes.learn(&newer);
    nodes.learn(&node_info("a", 9));
    nodes.learn(&b);
    nodes.linked(&b);
    assert_eq!(nodes.superseded_by(), None, "nobody is linked with it");
    b.linked_to = alloc::vec![newer.id.incarnation()];
    b.links_version = 1;
    nodes.learn(&b);
    assert_eq!(nodes.superseded_by(), Some(&newer.id));
}

#[test]
fn the_report_of_one_peer_supersedes_no_process() {
    let mut nodes = new_list();
    let mut liar = node_info("liar", 1);
    let b = node_info("b", 1);
    for peer in [&liar, &b] {
        nodes.linked(peer);
    }
    let rivals = [node_info("a", 99), node_info("b", 99)];
    liar.linked_to = rivals.iter().map(|own_successor| own_successor.id.incarnation()).collect();
    liar.links_version = 1;
    nodes.learn(&liar);
    for own_successor in &rivals {
        nodes.learn(own_successor);
    }
    assert_eq!(nodes.superseded_by(), None);
    assert_eq!(nodes.named("b").unwrap().node, b);
    // Once its link is gone, the newer process may be real.
    nodes.unlinked(&b.id);
    assert_eq!(nodes.named("b").unwrap().node, rivals[1]);
}

#[test]
fn of_a_linked_process_only_its_own_report_counts() {
    let mut nodes = new_list();
    let b = node_info("b", 1);
    let mut c = node_info("c", 1);
    for peer in [&b, &c] {
        nodes.linked(peer);
    }
    let own_successor = node_info("a", 99);
    nodes.learn_from_others(&own_successor);
    c.linked_to = alloc::vec![own_successor.id.incarnation()];
    c.links_version = 1;
    nodes.learn(&c);
    // The faulty peer also makes reports about the other peer.
    let lie = NodeInfo { left: true, address: "liar:1".to_string(), links_version: 9, ..c };
    nodes.learn_from_others(&NodeInfo { id: b.id.clone(), ..lie });
    assert_eq!(nodes.superseded_by(), None);
    assert_eq!(nodes.named("b").unwrap().node, b);
    // Once its link is gone, the process may really have left, or have other links. A new link
    // refutes both.
    nodes.unlinked(&b.id);
    let linked_to = alloc::vec![own_successor.id.incarnation()];
    let reported = NodeInfo { left: true, linked_to, links_version: 9, ..b.clone() };
    assert_eq!(nodes.named("b").unwrap().node, reported);
    nodes.linked(&b);
    assert_eq!(nodes.named("b").unwrap().node, b);
}

#[test]
fn a_list_of_links_that_overtook_the_handshake_counts_once_the_link_is_gone() {
    let mut nodes = new_list();
    let b = node_info("b", 1);
    let linked_to = alloc::vec![node_info("c", 1).id.incarnation()];
    let relayed = NodeInfo { linked_to, links_version: 1, ..b.clone() };
    nodes.learn_from_others(&relayed);
    nodes.linked(&b);
    assert_eq!(nodes.named("b").unwrap().node, b);
    nodes.unlinked(&b.id);
    assert_eq!(nodes.named("b").unwrap().node, relayed);
}

#[test]
fn restarts_of_a_linked_process_are_remembered_until_the_link_is_gone() {
    let mut nodes = new_list();
    let b = node_info("b", 1);
    nodes.linked(&b);
    let newest = node_info("b", 3);
    nodes.learn_from_others(&newest);
    // Another peer does not know of the second restart yet.
    nodes.learn_from_others(&node_info("b", 2));
    nodes.unlinked(&b.id);
    assert_eq!(nodes.named("b").unwrap().node, newest);
    assert_eq!(nodes.superseded().len(), 2);
}

#[test]
fn a_link_to_the_newest_process_supersedes_those_that_were_only_reported() {
    let mut nodes = new_list();
    nodes.linked(&node_info("b", 1));
    nodes.learn_from_others(&node_info("b", 2));
    nodes.linked(&node_info("b", 3));
    assert_eq!(nodes.superseded().len(), 2);
}

#[test]
fn made_up_nodes_are_few_and_keep_no_real_one_out() {
    let mut nodes = new_list();
    for number in 0..10 * MAX_GOSSIPED_NODES as u64 {
        nodes.learn(&node_info(&format!("nobody-{number}"), 1));
    }
    assert_eq!(nodes.others().count(), MAX_GOSSIPED_NODES);
    nodes.linked(&node_info("real", 1));
    assert!(nodes.named("real").is_some());
}

#[test]
fn a_node_that_is_down_is_awaited_until_it_is_forgotten_and_again_when_it_links() {
    let mut nodes = new_list();
    let b = node_info("b", 1);
    nodes.learn(&b);
    nodes.linked(&b);
    nodes.unlinked(&b.id);
    assert_eq!(nodes.awaited().len(), 1);
    nodes.forget("b", |_| false).unwrap();
    assert!(nodes.awaited().is_empty() && nodes.named("b").is_none());
    nodes.linked(&b);
    assert_eq!(nodes.awaited().len(), 1);
}

/// Lets one node learn everything that another gossips.
fn gossip_to(report: &mut MembershipList, sender: &MembershipList) {
    for node in sender.to_gossip() {
        report.learn(&node);
    }
}

/// Exchanges gossip until neither node learns anything new.
fn exchange(one: &mut MembershipList, other: &mut MembershipList) {
    for _ in 0..3 {
        gossip_to(other, one);
        gossip_to(one, other);
    }
}

fn of(name: &str) -> MembershipList {
    MembershipList::new(node_info(name, 1).id, format!("{name}:1"))
}

#[test]
fn the_outdated_report_of_a_node_that_was_away_brings_no_forgotten_node_back() {
    let mut one = of("one");
    let mut away = of("away");
    let dead = of("dead");
    for node in [&mut one, &mut away] {
        gossip_to(node, &dead);
    }
    one.forget("dead", |_| false).unwrap();
    exchange(&mut away, &mut one);
    assert!(one.named("dead").is_none() && away.named("dead").is_none());
    let mut fresh = of("fresh");
    exchange(&mut fresh, &mut away);
    assert!(fresh.named("dead").is_none() && fresh.named("away").is_some());
}

#[test]
fn the_outdated_report_of_a_node_that_was_away_takes_no_goodbye_back() {
    let mut one = of("one");
    let mut away = of("away");
    let mut gone = of("gone");
    for node in [&mut one, &mut away] {
        gossip_to(node, &gone);
    }
    gone.leave();
    gossip_to(&mut one, &gone);
    // Nodes that have left are not remembered for ever.
    one.forget("gone", |_| false).unwrap();
    exchange(&mut away, &mut one);
    assert!(one.awaited().len() == 1 && away.awaited().len() == 1);
}

#[test]
fn a_process_that_lives_objects_to_being_forgotten() {
    let mut one = of("one");
    let mut two = of("two");
    let mut lives = of("lives");
    exchange(&mut one, &mut lives);
    exchange(&mut one, &mut two);
    one.forget("lives", |_| false).unwrap();
    exchange(&mut one, &mut two);
    assert!(two.named("lives").is_none());
    exchange(&mut two, &mut lives);
    exchange(&mut one, &mut two);
    assert!(one.named("lives").is_some() && two.named("lives").is_some());
}

#[test]
fn only_a_node_that_is_down_can_be_forgotten() {
    let mut nodes = new_list();
    let b = node_info("b", 1);
    nodes.learn(&b);
    nodes.linked(&b);
    assert_eq!(nodes.forget("b", |_| true), Err(AdminError::Up("b".to_string())));
    assert_eq!(nodes.forget("a", |_| false), Err(AdminError::OneSelf("a".to_string())));
    let unknown = nodes.forget("c", |_| false).unwrap_err().to_string();
    assert_eq!(unknown, "no node is called \"c\", or it is forgotten already; other nodes: b");
}

#[test]
fn few_of_those_that_said_goodbye_are_kept() {
    let mut nodes = new_list();
    for number in 0..900 {
        let mut pod = node_info(&format!("pod-{number}"), 1);
        nodes.learn(&pod);
        pod.left = true;
        nodes.learn(&pod);
        nodes.forget(&pod.id.name, |_| false).unwrap();
    }
    assert!(nodes.to_gossip().len() < 100);
}

#[test]
fn a_report_from_before_a_goodbye_does_not_take_it_back() {
    let node = NodeInfo::with_address(NodeId { name: "a".into(), started: 1 }, String::new());
    let mut former = FormerNodes::default();
    former.add(&NodeInfo { left: true, ..node.clone() });
    assert_eq!(former.check_report(&node), ReportCheck::Outdated);
}

#[test]
fn the_cluster_keeps_its_size_while_a_node_is_expected_to_restart() {
    let mut nodes = new_list();
    let mut roster = Roster::default();
    let mut size_and_accounted = |nodes: &MembershipList| {
        roster = nodes.roster(&roster);
        (roster.size, roster.accounted)
    };
    let left = |name| NodeInfo { left: true, ..node_info(name, 1) };
    for node in [left("long-gone"), node_info("b", 1), node_info("c", 1)] {
        nodes.learn(&node);
    }
    assert_eq!(size_and_accounted(&nodes), (3, 4));
    nodes.learn(&left("b"));
    assert_eq!(size_and_accounted(&nodes), (3, 2));
    nodes.learn(&left("c"));
    assert_eq!(size_and_accounted(&nodes), (3, 1));
    nodes.learn(&node_info("b", 2));
    assert_eq!(size_and_accounted(&nodes), (3, 2));
    nodes.forget("c", |_| false).unwrap();
    assert_eq!(size_and_accounted(&nodes), (2, 4));
}
