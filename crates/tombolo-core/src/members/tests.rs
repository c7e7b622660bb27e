use super::*;
use alloc::format;
use alloc::string::ToString;

fn member(name: &str, started: u64) -> Member {
    let id = NodeId { name: name.to_string(), started };
    let address = "127.0.0.1:1".to_string();
    Member { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 0 }
}

fn members() -> Members {
    Members::new(member("a", 10).id, "127.0.0.1:1".to_string())
}

#[test]
fn a_newer_process_of_a_name_takes_the_place_of_the_older() {
    let mut members = members();
    assert!(members.learn(&member("b", 1)));
    assert!(members.learn(&member("b", 2)));
    assert!(!members.learn(&member("b", 1)));
    assert_eq!(members.awaited().len(), 1);
    assert_eq!(members.named("b").unwrap().member.id.started, 2);
}

#[test]
fn a_member_that_has_left_is_forgotten_on_every_node() {
    let mut other = Members::new(member("c", 10).id, "127.0.0.1:1".to_string());
    let mut members = members();
    for node in [&mut members, &mut other] {
        node.learn(&member("b", 1));
        node.learn(&Member { left: true, ..member("b", 1) });
    }
    members.forget("b", |_| false).unwrap();
    for told in members.to_tell() {
        other.learn_from_others(&told);
    }
    assert!(other.named("b").is_none() && other.knows_name("b"));
}

#[test]
fn a_goodbye_before_the_start_of_a_node_is_known_until_any_node_forgets_it() {
    let mut other = Members::new(member("c", 10).id, "127.0.0.1:1".to_string());
    let mut members = members();
    for node in [&mut members, &mut other] {
        node.learn(&Member { left: true, ..member("b", 1) });
        assert_eq!(node.departed().count(), 1);
    }
    members.forget("b", |_| false).unwrap();
    assert!(members.forget("b", |_| false).is_err());
    for told in members.to_tell() {
        other.learn_from_others(&told);
    }
    assert_eq!([members.departed().count(), other.departed().count()], [0, 0]);
}

#[test]
fn a_newer_process_of_our_own_name_takes_our_place_once_a_peer_is_linked_with_it() {
    let mut members = members();
    let newer = member("a", 11);
    let mut b = member("b", 1);
    members.learn(&newer);
    members.learn(&member("a", 9));
    members.learn(&b);
    members.linked(&b);
    assert_eq!(members.superseded_by(), None, "nobody is linked with it");
    b.linked_to = alloc::vec![newer.id.incarnation()];
    b.links_version = 1;
    members.learn(&b);
    assert_eq!(members.superseded_by(), Some(&newer.id));
}

#[test]
fn the_word_of_one_peer_takes_nobodys_place() {
    let mut members = members();
    let mut liar = member("liar", 1);
    let b = member("b", 1);
    for peer in [&liar, &b] {
        members.linked(peer);
    }
    let rivals = [member("a", 99), member("b", 99)];
    liar.linked_to = rivals.iter().map(|rival| rival.id.incarnation()).collect();
    liar.links_version = 1;
    members.learn(&liar);
    for rival in &rivals {
        members.learn(rival);
    }
    assert_eq!(members.superseded_by(), None);
    assert_eq!(members.named("b").unwrap().member, b);
    // Once its link is gone, the newer process may be real.
    members.unlinked(&b.id);
    assert_eq!(members.named("b").unwrap().member, rivals[1]);
}

#[test]
fn of_a_linked_process_only_its_own_word_counts() {
    let mut members = members();
    let b = member("b", 1);
    let mut c = member("c", 1);
    for peer in [&b, &c] {
        members.linked(peer);
    }
    let rival = member("a", 99);
    members.learn_from_others(&rival);
    c.linked_to = alloc::vec![rival.id.incarnation()];
    c.links_version = 1;
    members.learn(&c);
    // The liar speaks for the other peer, too.
    let lie = Member { left: true, address: "liar:1".to_string(), links_version: 9, ..c };
    members.learn_from_others(&Member { id: b.id.clone(), ..lie });
    assert_eq!(members.superseded_by(), None);
    assert_eq!(members.named("b").unwrap().member, b);
    // Once its link is gone, it may really have said goodbye, or have other links. Another link
    // refutes both.
    members.unlinked(&b.id);
    let linked_to = alloc::vec![rival.id.incarnation()];
    let reported = Member { left: true, linked_to, links_version: 9, ..b.clone() };
    assert_eq!(members.named("b").unwrap().member, reported);
    members.linked(&b);
    assert_eq!(members.named("b").unwrap().member, b);
}

#[test]
fn a_list_of_links_that_overtook_the_handshake_counts_once_the_link_is_gone() {
    let mut members = members();
    let b = member("b", 1);
    let linked_to = alloc::vec![member("c", 1).id.incarnation()];
    let relayed = Member { linked_to, links_version: 1, ..b.clone() };
    members.learn_from_others(&relayed);
    members.linked(&b);
    assert_eq!(members.named("b").unwrap().member, b);
    members.unlinked(&b.id);
    assert_eq!(members.named("b").unwrap().member, relayed);
}

#[test]
fn restarts_of_a_linked_process_are_remembered_until_the_link_is_gone() {
    let mut members = members();
    let b = member("b", 1);
    members.linked(&b);
    let newest = member("b", 3);
    members.learn_from_others(&newest);
    // Another peer has not heard of the second restart yet.
    members.learn_from_others(&member("b", 2));
    members.unlinked(&b.id);
    assert_eq!(members.named("b").unwrap().member, newest);
    assert_eq!(members.superseded().len(), 2);
}

#[test]
fn a_link_to_the_newest_process_supersedes_those_that_were_only_told_of() {
    let mut members = members();
    members.linked(&member("b", 1));
    members.learn_from_others(&member("b", 2));
    members.linked(&member("b", 3));
    assert_eq!(members.superseded().len(), 2);
}

#[test]
fn made_up_members_are_few_and_keep_no_real_one_out() {
    let mut members = members();
    for number in 0..10 * HEARSAY as u64 {
        members.learn(&member(&format!("nobody-{number}"), 1));
    }
    assert_eq!(members.others().count(), HEARSAY);
    members.linked(&member("real", 1));
    assert!(members.named("real").is_some());
}

#[test]
fn a_member_that_is_down_is_awaited_until_it_is_forgotten_and_again_when_it_links() {
    let mut members = members();
    let b = member("b", 1);
    members.learn(&b);
    members.linked(&b);
    members.unlinked(&b.id);
    assert_eq!(members.awaited().len(), 1);
    members.forget("b", |_| false).unwrap();
    assert!(members.awaited().is_empty() && members.named("b").is_none());
    members.linked(&b);
    assert_eq!(members.awaited().len(), 1);
}

/// Has a node learn all that another tells.
fn tell(told: &mut Members, teller: &Members) {
    for member in teller.to_tell() {
        told.learn(&member);
    }
}

/// Passes on what `from` tells until there is nothing new for either.
fn exchange(one: &mut Members, other: &mut Members) {
    for _ in 0..3 {
        tell(other, one);
        tell(one, other);
    }
}

fn of(name: &str) -> Members {
    Members::new(member(name, 1).id, format!("{name}:1"))
}

#[test]
fn the_outdated_word_of_a_node_that_was_away_brings_no_forgotten_member_back() {
    let mut one = of("one");
    let mut away = of("away");
    let dead = of("dead");
    for node in [&mut one, &mut away] {
        tell(node, &dead);
    }
    one.forget("dead", |_| false).unwrap();
    exchange(&mut away, &mut one);
    assert!(one.named("dead").is_none() && away.named("dead").is_none());
    let mut fresh = of("fresh");
    exchange(&mut fresh, &mut away);
    assert!(fresh.named("dead").is_none() && fresh.named("away").is_some());
}

#[test]
fn the_outdated_word_of_a_node_that_was_away_takes_no_goodbye_back() {
    let mut one = of("one");
    let mut away = of("away");
    let mut gone = of("gone");
    for node in [&mut one, &mut away] {
        tell(node, &gone);
    }
    gone.leave();
    tell(&mut one, &gone);
    // Nobody keeps those that said goodbye for ever.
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
fn only_a_member_that_is_down_can_be_forgotten() {
    let mut members = members();
    let b = member("b", 1);
    members.learn(&b);
    members.linked(&b);
    assert_eq!(members.forget("b", |_| true), Err(AdminError::Up("b".to_string())));
    assert_eq!(members.forget("a", |_| false), Err(AdminError::OneSelf("a".to_string())));
    let unknown = members.forget("c", |_| false).unwrap_err().to_string();
    assert_eq!(unknown, "no node is called \"c\", or it is forgotten already; other nodes: b");
}

#[test]
fn few_of_those_that_said_goodbye_are_kept() {
    let mut members = members();
    for number in 0..900 {
        let mut pod = member(&format!("pod-{number}"), 1);
        members.learn(&pod);
        pod.left = true;
        members.learn(&pod);
        members.forget(&pod.id.name, |_| false).unwrap();
    }
    assert!(members.to_tell().len() < 100);
}
