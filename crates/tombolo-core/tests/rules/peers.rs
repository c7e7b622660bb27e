//! Messages to one peer when another comes, goes, or is forgotten.

use crate::memory::{Memory, NOW, linked, me, peer};
use tombolo_core::{
    AtomicMessage, Begin, BeginRule, Change, Declaration, Edit, Effect, Epochs, Event, Expect,
    JoinState, KeyOperation, Member, Message, Millis, Node, NodeId, Notice, Operation, Reply,
    Request, Settings, SyncBody, TableId, Tables, Unready, VersionVector,
};

fn third() -> NodeId {
    NodeId { name: "third".into(), started: 1 }
}

/// A node that has begun a cluster.
fn begun() -> Node<Memory> {
    let begin = BeginRule { at_once: true, ..BeginRule::default() };
    let settings = Settings { begin, ..Settings::new(me(), "me:1".into()) };
    let mut node = Node::new(settings, Memory::default(), NOW);
    node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    node
}

fn receives(node: &mut Node<Memory>, from: &NodeId, message: Message) -> Vec<Effect> {
    node.handle(NOW, Event::Received { from: from.incarnation(), message })
}

/// Links a peer that has the table `t` as well.
fn links(node: &mut Node<Memory>, peer: &NodeId) -> Vec<Effect> {
    let mut effects = node.handle(NOW, Event::Linked { peer: peer.clone(), members: Vec::new() });
    let declare = Message::Declare {
        name: "t".into(),
        declaration: Declaration::default(),
        epochs: Epochs::default(),
    };
    effects.extend(receives(node, peer, declare));
    effects
}

/// Returns the messages to `to`.
fn told(effects: Vec<Effect>, to: &NodeId) -> Vec<Message> {
    let told = effects.into_iter().filter_map(|effect| match effect {
        Effect::Send { to: whom, message } if whom == to.incarnation() => Some(message),
        _ => None,
    });
    told.collect()
}

/// The session of the sync that `to` is asked for.
fn session(effects: Vec<Effect>, to: &NodeId) -> Option<u64> {
    told(effects, to).into_iter().find_map(|message| match message {
        Message::Sync { session, body: SyncBody::Ask(_), .. } => Some(session),
        _ => None,
    })
}

fn tick(node: &mut Node<Memory>, now: u64) -> Vec<Effect> {
    node.handle(Millis(now), Event::Tick { wall: Millis(now) })
}

#[test]
fn of_a_forgotten_process_that_comes_back_a_peer_is_told_all_again() {
    let mut node = begun();
    links(&mut node, &peer());
    let origin = third().incarnation();
    let seen: VersionVector = [(origin, 7)].into_iter().collect();
    let report = Message::Report {
        table: TableId::of("t"),
        about: origin,
        seen: seen.clone(),
        fingerprint: 1,
    };
    // The peer cannot reach the third process, so its reports are passed on.
    for now in [2_000, 3_000] {
        links(&mut node, &third());
        receives(&mut node, &third(), report.clone());
        let effects = tick(&mut node, now);
        let passed_on = told(effects, &peer()).into_iter().find_map(|message| match message {
            Message::Report { about, seen, .. } if about == origin => Some(seen),
            _ => None,
        });
        assert_eq!(passed_on, Some(seen.clone()), "at {now}");
        node.handle(NOW, Event::Unlinked { peer: third(), closed: true });
        node.handle(NOW, Event::Heard { id: third(), address: String::new(), up: false });
        node.forget("third").unwrap();
    }
}

/// The peer may have written something older than a delete before it saw that delete (rule 6).
#[test]
fn a_report_makes_nothing_stable_while_writes_of_its_sender_are_missing() {
    let mut node = begun();
    let (table, _) = node.create(NOW, "t", Declaration::default()).unwrap();
    let own = me().incarnation();
    let other = peer().incarnation();
    node.tables().with(table, |table| {
        table.set_members([other].into());
        table.write(NOW, b"k", Change::Put { value: b"v", expires: None, owner: None });
        table.on_report(other, &[(own, 1)].into_iter().collect(), 0, NOW);
        assert_eq!(table.stable(own), 1);
        table.write(NOW, b"k", Change::Delete);
        table.on_report(other, &[(own, 2), (other, 1)].into_iter().collect(), 0, NOW);
        assert_eq!(table.stable(own), 1);
    });
}

#[test]
fn a_first_filling_does_not_wait_for_the_part_of_a_peer_that_rehearses() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    let is_asked = |effects, to: &NodeId| session(effects, to).is_some();
    let joined = || Message::Join(JoinState::Joined);
    links(&mut node, &peer());
    links(&mut node, &third());
    receives(&mut node, &peer(), joined());
    let effects = receives(&mut node, &third(), joined());
    assert!(is_asked(effects.clone(), &peer()) && is_asked(effects, &third()), "each for a part");

    let table = TableId::of("t");
    let apart = Message::Apart { table, members: 1, lowest: "peer".into(), rehearsal: true };
    receives(&mut node, &peer(), apart);
    node.handle(NOW, Event::Unlinked { peer: third(), closed: false });
    let mut effects = links(&mut node, &third());
    effects.extend(receives(&mut node, &third(), joined()));
    effects.extend(tick(&mut node, 3_000));
    assert!(is_asked(effects, &third()));
}

#[test]
fn nothing_is_kept_of_members_that_said_goodbye_long_ago() {
    let mut node = begun();
    let mut forgotten = 0;
    for number in 0..100 {
        let pod = NodeId { name: format!("pod-{number}"), started: 1 };
        links(&mut node, &pod);
        let goodbye = Member {
            id: pod.clone(),
            address: String::new(),
            left: true,
            forgotten: 0,
            linked_to: Vec::new(),
            links_version: 1,
        };
        receives(&mut node, &pod, Message::Members(vec![goodbye]));
        node.handle(NOW, Event::Unlinked { peer: pod, closed: true });
        let effects = tick(&mut node, 2_000 + number);
        let is_forgotten =
            |effect: &&Effect| matches!(effect, Effect::Notice(Notice::Forgotten { .. }));
        forgotten += effects.iter().filter(is_forgotten).count();
    }
    assert_eq!(forgotten + node.members().others().count(), 100);
    assert!(forgotten > 50);
}

#[test]
fn a_member_that_another_node_forgets_is_forgotten_here() {
    let mut node = linked();
    links(&mut node, &third());
    node.handle(NOW, Event::Unlinked { peer: third(), closed: false });
    let gone = Member { forgotten: 1, ..node.members().named("third").unwrap().member.clone() };
    let effects = receives(&mut node, &peer(), Message::Members(vec![gone]));
    let notice = Notice::Forgotten { node: third() };
    assert!(effects.contains(&Effect::Notice(notice)), "{effects:?}");
}

/// A message of a peer about the atomic operations on the table `t`.
fn atomic(body: AtomicMessage) -> Message {
    Message::Atomic { table: TableId::of("t"), body }
}

/// Links a peer whose copy of `t` is open. The leader is the lowest such node.
fn links_open(node: &mut Node<Memory>, peer: &NodeId) -> Vec<Effect> {
    let mut effects = links(node, peer);
    effects.extend(receives(node, peer, atomic(AtomicMessage::Ready)));
    effects
}

/// A node asks for an atomic operation on `t`.
fn asks(node: &mut Node<Memory>) -> Vec<Effect> {
    let (id, floor) = node.next_request();
    let edit = Edit::Add(1);
    let add =
        KeyOperation { key: b"k"[..].into(), expect: Expect::Anything, edit, tell_previous: false };
    let operation = Operation::Key(add);
    let request = Request { id, floor, attempt: 0, operation, copies: None, patience: 9_999 };
    node.request(NOW, TableId::of("t"), request)
}

/// The request that `leader` is sent.
fn asked(effects: Vec<Effect>, leader: &NodeId) -> Option<Request> {
    told(effects, leader).into_iter().find_map(|message| match message {
        Message::Atomic { body: AtomicMessage::Request(request), .. } => Some(request),
        _ => None,
    })
}

#[test]
fn a_request_waits_until_the_next_leader_has_met_the_one_that_may_have_executed_it() {
    let mut node = begun();
    let [first, next] = ["b", "a"].map(|name| NodeId { name: name.into(), started: 1 });
    links_open(&mut node, &first);
    assert!(asked(asks(&mut node), &first).is_some());

    node.handle(NOW, Event::Unlinked { peer: first.clone(), closed: false });
    let mut effects = links_open(&mut node, &next);
    effects.extend(links(&mut node, &first));
    assert_eq!(asked(effects, &next), None);
    let met = Member {
        linked_to: vec![first.incarnation()],
        links_version: 1,
        ..node.members().named("a").unwrap().member.clone()
    };
    assert!(asked(receives(&mut node, &next, Message::Members(vec![met])), &next).is_some());
}

/// The earlier attempt did nothing, and the last one may still be executed.
#[test]
fn a_late_answer_to_an_earlier_attempt_does_not_end_a_request() {
    let mut node = begun();
    let leader = NodeId { name: "a".into(), started: 1 };
    links_open(&mut node, &leader);
    let first = asked(asks(&mut node), &leader).unwrap();
    node.handle(NOW, Event::Unlinked { peer: leader.clone(), closed: false });
    let last = asked(links_open(&mut node, &leader), &leader).unwrap();
    let mut is_answered_by = |attempt| {
        let answer = AtomicMessage::Reply { id: last.id, attempt, reply: Reply::Unmet(None) };
        let effects = receives(&mut node, &leader, atomic(answer));
        effects.iter().any(|effect| matches!(effect, Effect::Answered { .. }))
    };
    assert!(!is_answered_by(first.attempt));
    assert!(is_answered_by(last.attempt));
}

#[test]
fn a_leaving_node_has_unshared_writes_until_a_peer_reports_them() {
    let mut node = begun();
    let (table, _) = node.create(NOW, "t", Declaration::default()).unwrap();
    let change = Change::Put { value: b"v", expires: None, owner: None };
    assert!(node.tables().with(table, |table| table.write(NOW, b"k", change).is_some()));
    let has_unshared = |node: &Node<Memory>| {
        let mut unshared = node.unshared();
        node.drop_shared(&mut unshared);
        !unshared.is_empty()
    };
    assert!(!has_unshared(&node), "there is nobody to take them");

    links(&mut node, &peer());
    node.tables().with(table, |table| table.attach(peer().incarnation()));
    assert!(has_unshared(&node));
    node.handle(NOW, Event::Unlinked { peer: peer(), closed: false });
    assert!(has_unshared(&node), "the link may be up again in a moment");

    links(&mut node, &peer());
    node.tables().with(table, |table| table.attach(peer().incarnation()));
    let seen = [(me().incarnation(), 1)].into_iter().collect();
    let about = peer().incarnation();
    receives(&mut node, &peer(), Message::Report { table, about, seen, fingerprint: 0 });
    assert!(!has_unshared(&node));
}

#[test]
fn a_node_gives_its_lease_to_one_leader_at_a_time() {
    let mut node = begun();
    let [first, next] = ["b", "a"].map(|name| NodeId { name: name.into(), started: 1 });
    let is_granted = |node: &mut Node<Memory>, leader: &NodeId| {
        let effects = receives(node, leader, atomic(AtomicMessage::RequestLease { lease: 1 }));
        told(effects, leader).contains(&atomic(AtomicMessage::GrantLease { lease: 1 }))
    };
    links_open(&mut node, &first);
    assert!(is_granted(&mut node, &first));
    links_open(&mut node, &next);
    assert!(!is_granted(&mut node, &next), "the other leader may still execute something");
    receives(&mut node, &first, atomic(AtomicMessage::ReleaseLease { lease: 1 }));
    assert!(is_granted(&mut node, &next));
}

/// The peer may have writes of an earlier leader, which an earlier sync has not brought.
#[test]
fn a_leader_executes_nothing_before_a_sync_that_follows_the_lease() {
    let mut node = begun();
    let (table, _) = node.create(NOW, "t", Declaration::default()).unwrap();
    let leads = |node: &Node<Memory>| node.tables().with(table, |table| table.leads());
    let answer = |node: &mut Node<Memory>, effects| {
        let session = session(effects, &peer()).expect("the node asks for a sync");
        let done = SyncBody::Done { live: Vec::new(), removed_ahead: Vec::new() };
        for body in [SyncBody::Begin(Begin::default()), done] {
            receives(node, &peer(), Message::Sync { table, session, body });
        }
        while node.finish_some(NOW).is_some() {}
    };
    let mut effects = links_open(&mut node, &peer());
    effects.extend(receives(&mut node, &peer(), Message::Join(JoinState::Joined)));
    effects.extend(tick(&mut node, NOW.0));
    answer(&mut node, effects);
    let request = atomic(AtomicMessage::RequestLease { lease: 1 });
    assert!(told(node.collect_leases(NOW, table), &peer()).contains(&request));
    let effects = receives(&mut node, &peer(), atomic(AtomicMessage::GrantLease { lease: 1 }));
    assert!(!leads(&node));
    answer(&mut node, effects);
    assert!(leads(&node));
}

/// Rule 1: such a process may have a part of a table.
#[test]
fn a_process_that_has_not_joined_fills_nobody() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    links(&mut node, &peer());
    receives(&mut node, &peer(), Message::Join(JoinState::Joining));
    let effects = node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    assert_eq!(session(effects, &peer()), None);
    let effects = receives(&mut node, &peer(), Message::Join(JoinState::Joined));
    assert!(session(effects, &peer()).is_some());
}

/// Rule 1: a process serves nobody before it has joined, and goes on when it loses its peers.
#[test]
fn a_node_is_ready_as_soon_as_its_tables_are_filled() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    let table = TableId::of("t");
    links(&mut node, &peer());
    receives(&mut node, &peer(), Message::Join(JoinState::Joined));
    let effects = node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    let session = session(effects, &peer()).expect("the node asks to be filled");
    let done = SyncBody::Done { live: Vec::new(), removed_ahead: Vec::new() };
    for body in [SyncBody::Begin(Begin::default()), done] {
        assert_eq!(node.unready(NOW), [Unready::Filling(table)]);
        receives(&mut node, &peer(), Message::Sync { table, session, body });
    }
    while node.finish_some(NOW).is_some() {}
    assert_eq!(node.unready(NOW), []);
    node.handle(NOW, Event::Unlinked { peer: peer(), closed: false });
    assert_eq!(node.unready(NOW), []);
}
