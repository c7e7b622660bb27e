use super::*;
use alloc::format;
use alloc::string::ToString;
use alloc::vec;

fn member(name: &str, started: u64) -> Member {
    let id = NodeId { name: name.to_string(), started };
    let address = "127.0.0.1:1".to_string();
    Member { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 0 }
}

fn members() -> Members {
    Members::new(member("a", 10).id, "127.0.0.1:1".to_string(), Millis(0))
}

#[test]
fn a_newer_process_of_a_name_takes_the_place_of_the_older() {
    let mut members = members();
    assert!(members.learn(&member("b", 1), Millis(1)));
    assert!(members.learn(&member("b", 2), Millis(2)));
    assert!(!members.learn(&member("b", 1), Millis(3)));
    assert_eq!(members.awaited().len(), 1);
    assert_eq!(members.named("b").unwrap().member.id.started, 2);
}

#[test]
fn a_member_that_has_left_is_forgotten_on_every_node() {
    let mut other = Members::new(member("c", 10).id, "127.0.0.1:1".to_string(), Millis(0));
    let mut members = members();
    for node in [&mut members, &mut other] {
        node.learn(&member("b", 1), Millis(1));
        node.learn(&Member { left: true, ..member("b", 1) }, Millis(2));
    }
    members.forget("b").unwrap();
    for told in members.to_tell() {
        other.learn_from_others(&told, Millis(3));
    }
    assert!(other.named("b").is_none() && other.knows_name("b"));
}

#[test]
fn a_goodbye_before_the_start_of_a_node_is_known_until_any_node_forgets_it() {
    let mut other = Members::new(member("c", 10).id, "127.0.0.1:1".to_string(), Millis(0));
    let mut members = members();
    for node in [&mut members, &mut other] {
        node.learn(&Member { left: true, ..member("b", 1) }, Millis(1));
        assert_eq!(node.departed().count(), 1);
    }
    members.forget("b").unwrap();
    assert!(members.forget("b").is_err());
    for told in members.to_tell() {
        other.learn_from_others(&told, Millis(2));
    }
    assert_eq!([members.departed().count(), other.departed().count()], [0, 0]);
}

#[test]
fn a_newer_process_of_our_own_name_takes_our_place_once_a_peer_is_linked_with_it() {
    let mut members = members();
    let newer = member("a", 11);
    let mut b = member("b", 1);
    members.learn(&newer, Millis(1));
    members.learn(&member("a", 9), Millis(1));
    members.learn(&b, Millis(1));
    members.linked(&b, Millis(1));
    assert_eq!(members.superseded_by(), None, "nobody is linked with it");
    b.linked_to = alloc::vec![newer.id.incarnation()];
    b.links_version = 1;
    members.learn(&b, Millis(2));
    assert_eq!(members.superseded_by(), Some(&newer.id));
}

#[test]
fn the_word_of_one_peer_takes_nobodys_place() {
    let mut members = members();
    let mut liar = member("liar", 1);
    let b = member("b", 1);
    for peer in [&liar, &b] {
        members.linked(peer, Millis(0));
    }
    let rivals = [member("a", 99), member("b", 99)];
    liar.linked_to = rivals.iter().map(|rival| rival.id.incarnation()).collect();
    liar.links_version = 1;
    members.learn(&liar, Millis(1));
    for rival in &rivals {
        members.learn(rival, Millis(1));
    }
    assert_eq!(members.superseded_by(), None);
    assert_eq!(members.named("b").unwrap().member, b);
    // Once its link is gone, the newer process may be real.
    members.unlinked(&b.id, false, Millis(0));
    assert_eq!(members.named("b").unwrap().member, rivals[1]);
}

#[test]
fn of_a_linked_process_only_its_own_word_counts() {
    let mut members = members();
    let b = member("b", 1);
    let mut c = member("c", 1);
    for peer in [&b, &c] {
        members.linked(peer, Millis(0));
    }
    let rival = member("a", 99);
    members.learn_from_others(&rival, Millis(1));
    c.linked_to = alloc::vec![rival.id.incarnation()];
    c.links_version = 1;
    members.learn(&c, Millis(1));
    // The liar speaks for the other peer, too.
    let lie = Member { left: true, address: "liar:1".to_string(), links_version: 9, ..c };
    members.learn_from_others(&Member { id: b.id.clone(), ..lie }, Millis(1));
    assert_eq!(members.superseded_by(), None);
    assert_eq!(members.named("b").unwrap().member, b);
    // Once its link is gone, it may really have said goodbye. Another link proves that it lives.
    members.unlinked(&b.id, false, Millis(0));
    assert_eq!(members.named("b").unwrap().member, Member { left: true, ..b.clone() });
    members.linked(&b, Millis(2));
    assert_eq!(members.named("b").unwrap().member, b);
}

#[test]
fn restarts_of_a_linked_process_are_remembered_until_the_link_is_gone() {
    let mut members = members();
    let b = member("b", 1);
    members.linked(&b, Millis(0));
    let newest = member("b", 3);
    members.learn_from_others(&newest, Millis(1));
    members.heard(&newest.id, true, Millis(2));
    // Another peer has not heard of the second restart yet.
    members.learn_from_others(&member("b", 2), Millis(3));
    members.unlinked(&b.id, false, Millis(4));
    let known = members.named("b").unwrap();
    assert_eq!((&known.member, known.state), (&newest, MemberState::Up));
    assert_eq!(members.superseded().len(), 2);
}

#[test]
fn a_link_to_the_newest_process_supersedes_those_that_were_only_told_of() {
    let mut members = members();
    members.linked(&member("b", 1), Millis(0));
    members.learn_from_others(&member("b", 2), Millis(1));
    members.linked(&member("b", 3), Millis(2));
    assert_eq!(members.superseded().len(), 2);
}

#[test]
fn made_up_members_are_few_and_keep_no_real_one_out() {
    let mut members = members();
    for number in 0..10 * HEARSAY as u64 {
        members.learn(&member(&format!("nobody-{number}"), 1), Millis(number));
    }
    assert_eq!(members.others().count(), HEARSAY);
    members.linked(&member("real", 1), Millis(1));
    assert_eq!(members.named("real").unwrap().state, MemberState::Up);
}

#[test]
fn a_member_that_is_down_is_awaited_until_it_is_forgotten_and_again_when_it_links() {
    let mut members = members();
    let b = member("b", 1);
    members.learn(&b, Millis(0));
    members.linked(&b, Millis(0));
    members.unlinked(&b.id, true, Millis(0));
    members.heard(&b.id, false, Millis(100));
    assert!(!members.forget_old(50, Millis(149)));
    assert!(members.forget_old(50, Millis(150)));
    assert!(members.awaited().is_empty() && members.named("b").is_none());
    members.linked(&b, Millis(200));
    assert_eq!(members.awaited().len(), 1);
}

#[test]
fn a_member_that_was_given_up_while_it_was_linked_is_down_once_the_link_is_gone() {
    let mut members = members();
    let b = member("b", 1);
    members.linked(&b, Millis(0));
    members.heard(&b.id, false, Millis(1));
    assert_eq!(members.named("b").unwrap().state, MemberState::Up);
    members.unlinked(&b.id, false, Millis(2));
    assert_eq!(members.named("b").unwrap().state, MemberState::Down);
}

/// Has a node learn all that another tells.
fn tell(told: &mut Members, teller: &Members) {
    for member in teller.to_tell() {
        told.learn(&member, Millis(1));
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
    Members::new(member(name, 1).id, format!("{name}:1"), Millis(0))
}

#[test]
fn the_outdated_word_of_a_node_that_was_away_brings_no_forgotten_member_back() {
    let mut one = of("one");
    let mut away = of("away");
    let dead = of("dead");
    for node in [&mut one, &mut away] {
        tell(node, &dead);
    }
    one.forget("dead").unwrap();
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
    one.forget("gone").unwrap();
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
    one.forget("lives").unwrap();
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
    members.learn(&b, Millis(0));
    members.linked(&b, Millis(0));
    assert_eq!(members.forget("b"), Err(AdminError::Up("b".to_string())));
    assert_eq!(members.forget("a"), Err(AdminError::OneSelf("a".to_string())));
    let unknown = members.forget("c").unwrap_err().to_string();
    assert_eq!(unknown, "no member is called \"c\", or it is forgotten already; there is b");
}

#[test]
fn a_refused_port_is_proof_only_where_no_living_member_is_linked_with_the_process() {
    let mut members = members();
    let mut b = member("b", 1);
    let c = Member { address: "c:1".to_string(), ..member("c", 1) };
    b.linked_to = vec![c.id.incarnation()];
    b.links_version = 1;
    for member in [&b, &c] {
        members.learn(member, Millis(0));
        members.linked(member, Millis(0));
    }
    members.unlinked(&c.id, true, Millis(0));
    members.probed("c:1", Evidence::Refused);
    assert!(!members.judge(Millis(1)));
    b.linked_to.clear();
    b.links_version = 2;
    members.learn(&b, Millis(2));
    assert!(members.judge(Millis(2)));
    assert_eq!(members.named("c").unwrap().state, MemberState::Down);
}

#[test]
fn few_of_those_that_said_goodbye_are_kept() {
    let mut members = members();
    for number in 0..900 {
        let mut pod = member(&format!("pod-{number}"), 1);
        members.learn(&pod, Millis(number));
        pod.left = true;
        members.learn(&pod, Millis(number));
        members.forget_old(1_000_000, Millis(number));
    }
    assert_eq!(members.others().count(), LEFT_SHOWN);
    assert!(members.to_tell().len() < 100);
}
