//! Leases and requests of one node, message by message (rule "Requests to the leader").

use crate::memory::{Memory, NOW, me, peer};
use crate::peers::{bootstrapped, config, links, messages_to, receives, session, tick};
use tombolo_core::{
    AtomicMessage, DialResult, Dot, Effect, Event, ExecutedReply, Following, JoinState,
    LeaderPriority, LinkSample, Message, Millis, NewRequest, Node, NodeId, NodeInfo, Refused,
    Reply, Request, Route, SyncBegin, SyncBody, TableConfig, TableHost, TableId,
};

fn named(name: &str) -> NodeId {
    NodeId { name: name.into(), started: 1 }
}

fn table() -> TableId {
    TableId::of("t")
}

fn atomic(body: AtomicMessage) -> Message {
    Message::Atomic { table: table(), body }
}

/// Returns the message by which the last node of `path` announces that the first node is its
/// leader.
fn follows(path: &[&NodeId], lease: bool) -> Message {
    let route = Route {
        leader: path[0].clone(),
        priority: LeaderPriority::Ordinary,
        term: 1,
        path: path.iter().map(|node| node.incarnation()).collect(),
        cost: path.len() as u32 - 1,
    };
    atomic(AtomicMessage::Following(Following { route: Some(route), serial: 1, lease }))
}

fn bodies(effects: Vec<Effect>, to: &NodeId) -> Vec<AtomicMessage> {
    let bodies = messages_to(effects, to).into_iter().filter_map(|message| match message {
        Message::Atomic { body, .. } => Some(body),
        _ => None,
    });
    bodies.collect()
}

/// Completes the merge with a linked peer that has an open, empty copy. `effects` are those of the
/// link.
fn merges(node: &mut Node<Memory>, peer: &NodeId, mut effects: Vec<Effect>) -> Vec<Effect> {
    node.tables().with(table(), |table| table.attach(peer.incarnation()));
    receives(node, peer, Message::Attach { table: table(), seq: 0 });
    effects.extend(receives(node, peer, atomic(AtomicMessage::Ready)));
    effects.extend(receives(node, peer, Message::Join(JoinState::Joined)));
    effects.extend(tick(node, NOW.0));
    syncs(node, peer, effects, SyncBegin::default());
    let effects = receives(node, peer, atomic(AtomicMessage::CaughtUp { wants_reply: false }));
    assert!(!node.is_merging_with(table(), peer.incarnation()));
    effects
}

/// Links a peer with an open copy, which says that it leads. The peer replies to a probe.
fn links_leader(node: &mut Node<Memory>, leader: &NodeId) -> Vec<Effect> {
    let address = format!("{}:1", leader.name);
    let info = NodeInfo { id: leader.clone(), address, ..node.nodes().me().node.clone() };
    let nodes = vec![NodeInfo { linked_to: Vec::new(), ..info }];
    node.handle(NOW, Event::Linked { peer: leader.clone(), site: String::new(), nodes });
    let effects = receives(node, leader, config());
    receives(node, leader, follows(&[leader], true));
    let effects = merges(node, leader, effects);
    replies_to_probe(node, leader, effects)
}

/// Lets `leader` reply to the probe among `effects`, if there is one.
fn replies_to_probe(node: &mut Node<Memory>, leader: &NodeId, effects: Vec<Effect>) -> Vec<Effect> {
    let probe = bodies(effects.clone(), leader).into_iter().find_map(|body| match body {
        AtomicMessage::Probe { serial } => Some(AtomicMessage::ProbeReply { serial, serves: true }),
        _ => None,
    });
    probe.map_or(effects, |echo| receives(node, leader, atomic(echo)))
}

fn submit_request(node: &mut Node<Memory>) -> Vec<Effect> {
    let call = b"call"[..].into();
    let new_request = NewRequest { call, copies: None, timeout: 5_000, after: 0 };
    node.request(NOW, table(), new_request).1
}

/// Returns the request that the effects send to `leader`.
fn sent_at(effects: Vec<Effect>, leader: &NodeId) -> Option<Request> {
    bodies(effects, leader).into_iter().find_map(|body| match body {
        AtomicMessage::Request(request) => Some(request),
        _ => None,
    })
}

fn begin_response(effects: Vec<Effect>) -> Option<Reply> {
    effects.into_iter().find_map(|effect| match effect {
        Effect::Replied { reply, .. } => Some(reply),
        _ => None,
    })
}

/// Returns a node that has sent a request to `leader`, and waits for the reply.
fn waiting_for(leader: &NodeId) -> (Node<Memory>, Request) {
    let mut node = bootstrapped();
    links_leader(&mut node, leader);
    let effects = submit_request(&mut node);
    let request =
        sent_at(replies_to_probe(&mut node, leader, effects), leader).expect("the leader is asked");
    assert!(!request.is_lookup_only);
    (node, request)
}

/// Links `leader`. Returns whether the request that it gets at once is lookup-only, or `None` if it
/// gets no request.
fn gets_lookup_only_request(node: &mut Node<Memory>, leader: &NodeId) -> Option<bool> {
    sent_at(links_leader(node, leader), leader).map(|request| request.is_lookup_only)
}

/// A firewall may close the link to a leader that runs, and refuse connections to it.
#[test]
fn a_request_whose_leader_seems_to_have_ended_is_looked_up_at_once() {
    let [first, second] = ["a", "b"].map(named);
    let (mut node, _) = waiting_for(&first);
    links_leader(&mut node, &second);
    let probe = node.handle(NOW, Event::Unlinked { peer: first, closed: true });
    node.handle(NOW, Event::Dialled { address: "a:1".into(), met: DialResult::Closed });
    let request = sent_at(replies_to_probe(&mut node, &second, probe), &second);
    assert_eq!(request.map(|it| it.is_lookup_only), Some(true));
}

#[test]
fn a_request_whose_leader_is_unresponsive_is_looked_up_after_a_wait() {
    let [first, second] = ["a", "b"].map(named);
    let (mut node, _) = waiting_for(&first);
    node.handle(NOW, Event::Unlinked { peer: first, closed: false });
    assert_eq!(gets_lookup_only_request(&mut node, &second), None, "the leader may come back");
    let effects = tick(&mut node, NOW.0 + 1_000);
    assert_eq!(sent_at(effects, &second).map(|it| it.is_lookup_only), Some(true));
}

/// The earlier attempt did nothing, and the last one may still be executed.
#[test]
fn a_late_reply_to_an_earlier_attempt_does_not_end_a_request() {
    let leader = named("a");
    let (mut node, first) = waiting_for(&leader);
    node.handle(NOW, Event::Unlinked { peer: leader.clone(), closed: false });
    let last = sent_at(links_leader(&mut node, &leader), &leader).unwrap();
    let mut is_ended_by = |attempt| {
        let reply = Reply::Refused(Refused::Memory);
        let reply = AtomicMessage::Reply { id: last.id, attempt, reply };
        begin_response(receives(&mut node, &leader, atomic(reply))).is_some()
    };
    assert!(!is_ended_by(first.attempt));
    assert!(is_ended_by(last.attempt));
}

#[test]
fn a_busy_leader_lets_no_request_time_out_and_gets_no_new_ones_until_it_replies() {
    let leader = named("a");
    let (mut node, _) = waiting_for(&leader);
    let probe = tick(&mut node, NOW.0 + 1_000);
    assert_eq!(sent_at(submit_request(&mut node), &leader), None);
    assert_eq!(begin_response(tick(&mut node, NOW.0 + 60_000)), None);
    assert!(sent_at(replies_to_probe(&mut node, &leader, probe), &leader).is_some());
    assert_eq!(begin_response(tick(&mut node, NOW.0 + 300_000)), Some(Reply::Uncertain));
}

#[test]
fn a_request_without_a_leader_ends_undone_when_its_time_is_over() {
    let mut node = bootstrapped();
    links(&mut node, &peer());
    submit_request(&mut node);
    assert_eq!(begin_response(tick(&mut node, NOW.0 + 4_999)), None);
    assert_eq!(begin_response(tick(&mut node, NOW.0 + 5_000)), Some(Reply::Retry));
}

#[test]
fn a_reply_waits_for_the_write_that_it_names() {
    let leader = named("a");
    let (mut node, Request { id, attempt, .. }) = waiting_for(&leader);
    let dot = Some(Dot { origin: leader.incarnation(), seq: 1 });
    let reply = Reply::Executed(ExecutedReply { dot, ..ExecutedReply::default() });
    let message = atomic(AtomicMessage::Reply { id, attempt, reply: reply.clone() });
    assert_eq!(begin_response(receives(&mut node, &leader, message)), None);
    assert_eq!(begin_response(tick(&mut node, NOW.0 + 10_000)), None);
    let seen = [(leader.incarnation(), 1)].into_iter().collect();
    let effects = receives(&mut node, &leader, Message::Attach { table: table(), seq: 1 });
    let effects = syncs(&mut node, &leader, effects, SyncBegin { seen, ..SyncBegin::default() });
    assert_eq!(begin_response(effects), Some(reply));
}

#[test]
fn thousands_of_requests_wait_behind_a_window() {
    let leader = named("a");
    let (mut node, Request { id, attempt, .. }) = waiting_for(&leader);
    let sent = (0..5_000).filter_map(|_| sent_at(submit_request(&mut node), &leader)).count();
    assert_eq!(sent, 1_023);
    let reply =
        AtomicMessage::Reply { id, attempt, reply: Reply::Executed(ExecutedReply::default()) };
    let next = sent_at(receives(&mut node, &leader, atomic(reply)), &leader).unwrap();
    assert_eq!((next.floor, next.id.number), (id.number + 1, id.number + 1_024));
}

#[test]
fn a_node_grants_its_lease_only_when_the_earlier_leader_has_stopped() {
    let mut node = bootstrapped();
    let [first, next] = ["b", "a"].map(named);
    let is_granted = |effects, leader| {
        let is_lease = |body| matches!(body, AtomicMessage::Following(it) if it.lease);
        bodies(effects, leader).into_iter().any(is_lease)
    };
    assert!(is_granted(links_leader(&mut node, &first), &first));
    let effects = links_leader(&mut node, &next);
    assert!(!is_granted(effects, &next), "the other leader may still execute something");
    assert!(is_granted(receives(&mut node, &first, follows(&[&next, &first], false)), &next));
}

/// Lets `peer` respond to the sync that `effects` request.
fn syncs(
    node: &mut Node<Memory>,
    peer: &NodeId,
    effects: Vec<Effect>,
    begin: SyncBegin,
) -> Vec<Effect> {
    let session = session(effects, peer).expect("the node asks for a sync");
    let done = SyncBody::End(Default::default());
    for body in [SyncBody::Begin(begin), done] {
        receives(node, peer, Message::Sync { table: table(), session, body });
    }
    std::iter::from_fn(|| node.finish_sync_step(NOW)).flatten().collect()
}

/// The peer may have writes of an earlier leader, which an earlier sync has not brought.
#[test]
fn a_leader_executes_nothing_before_a_sync_that_follows_the_lease() {
    let mut node = bootstrapped();
    node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
    let leads = |node: &Node<Memory>| node.tables().with(table(), |table| table.leads());
    let effects = links(&mut node, &peer());
    merges(&mut node, &peer(), effects);
    node.collect_leases(NOW, table());
    assert!(!leads(&node), "the peer may follow another leader");
    let effects = receives(&mut node, &peer(), follows(&[&me(), &peer()], true));
    assert!(!leads(&node));
    syncs(&mut node, &peer(), effects, SyncBegin::default());
    assert!(leads(&node));
}

/// A peer with a lower id may skip this node in turn, and then both would lead.
#[test]
fn a_first_election_skips_an_unresponsive_peer_only_if_its_id_is_higher() {
    for (other, is_skipped) in [(named("z"), true), (named("a"), false)] {
        let mut node = bootstrapped();
        node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
        let address = format!("{}:1", other.name);
        let own = node.nodes().me().node.clone();
        let nodes = vec![NodeInfo { id: other.clone(), address, linked_to: Vec::new(), ..own }];
        node.handle(NOW, Event::Linked { peer: other.clone(), site: String::new(), nodes });
        let effects = receives(&mut node, &other, config());
        merges(&mut node, &other, effects);
        node.collect_leases(NOW, table());
        assert!(node.awaits_peers(NOW), "the driver must probe the peer");
        let mut leads_with = |probe_age| {
            let sample = LinkSample { probe_age, ..LinkSample::default() };
            node.handle(NOW, Event::LinksSampled(vec![(other.incarnation(), sample)]));
            tick(&mut node, NOW.0);
            node.tables().with(table(), |table| table.leads())
        };
        assert_eq!([0, 700, 0].map(&mut leads_with), [false, is_skipped, false]);
    }
}

/// The stalled node would execute nothing, and so stop the clients of its peer.
#[test]
fn a_stalled_node_lets_a_peer_with_a_higher_id_lead() {
    let leader = named("z");
    let mut node = bootstrapped();
    node.set_stalled(true);
    links_leader(&mut node, &leader);
    let effects = submit_request(&mut node);
    assert!(sent_at(replies_to_probe(&mut node, &leader, effects), &leader).is_some());
    node.set_stalled(false);
    let takes_over = |body| match body {
        AtomicMessage::Following(it) => it.route.is_some_and(|route| route.leader == me()),
        _ => false,
    };
    assert!(bodies(tick(&mut node, NOW.0), &leader).into_iter().any(takes_over));
}

/// The later attempt may have told the requester that nothing was done.
#[test]
fn a_relayed_request_is_dropped_once_its_requester_has_a_newer_route() {
    let (_, request) = waiting_for(&named("a"));
    let mut node = bootstrapped();
    links(&mut node, &peer());
    let mut is_served = |serial| {
        let path = [&named("z"), &peer(), &me()].map(NodeId::incarnation).to_vec();
        let body = AtomicMessage::Request(request.clone()).into();
        let relayed = atomic(AtomicMessage::Relayed { path, serial, body });
        receives(&mut node, &peer(), relayed).iter().any(|it| matches!(it, Effect::Serve { .. }))
    };
    assert_eq!([2, 1, 2].map(&mut is_served), [true, false, true]);
}

/// On a network that drops large packets, a link comes up again and again, but no sync completes.
#[test]
fn a_leader_goes_on_without_the_stalled_sync_of_a_flapping_peer() {
    let mut node = bootstrapped();
    let (table, _) = node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
    node.collect_leases(NOW, table);
    let mut now = NOW.0;
    let mut leads_after_a_second = || {
        now += 1_000;
        let mut handle = |later, event| node.handle(Millis(now + later), event);
        let from = peer().incarnation();
        handle(0, Event::Linked { peer: peer(), site: String::new(), nodes: Vec::new() });
        let ready = atomic(AtomicMessage::Ready);
        for message in [config(), Message::Join(JoinState::Joined), ready] {
            handle(0, Event::Received { from, message });
        }
        handle(1_000, Event::Tick { wall: Millis(now) });
        now += 1_000;
        let leads = node.tables().with(table, |table| table.leads());
        node.handle(Millis(now), Event::Unlinked { peer: peer(), closed: false });
        leads
    };
    assert_eq!([(); 3].map(|()| leads_after_a_second()), [false, false, true]);
}

#[test]
fn a_node_without_a_link_to_the_leader_sends_requests_through_a_peer() {
    let mut node = bootstrapped();
    let leader = named("a");
    let effects = links(&mut node, &peer());
    merges(&mut node, &peer(), effects);
    receives(&mut node, &peer(), follows(&[&leader, &peer()], true));
    let way = [&me(), &peer(), &leader].map(NodeId::incarnation);
    let sent = bodies(submit_request(&mut node), &peer());
    assert!(matches!(&sent[..], [AtomicMessage::Relayed { path, .. }] if *path == way), "{sent:?}");
}

/// The first leader may still execute the request.
#[test]
fn a_leader_does_not_execute_a_lookup_only_request_that_it_does_not_know() {
    let (_, request) = waiting_for(&named("a"));
    let mut node = bootstrapped();
    node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
    node.collect_leases(NOW, table());
    let early = |is_lookup_only| {
        let request = Request { is_lookup_only, ..request.clone() };
        node.tables().with(table(), |table| table.early_result(&request))
    };
    assert!(early(false).is_none());
    assert!(matches!(early(true), Some(tombolo_core::ServeResult::Reply(Reply::Uncertain))));
}

#[test]
fn a_leader_that_has_said_goodbye_is_needed_until_it_has_replied() {
    let [leader, next] = ["a", "b"].map(named);
    let (mut node, Request { id, attempt, .. }) = waiting_for(&leader);
    links_leader(&mut node, &next);
    let known = node.nodes().find(leader.incarnation()).unwrap();
    let goodbye = Message::Membership(vec![NodeInfo { left: true, ..known.node.clone() }]);
    let is_released = |effects| messages_to(effects, &leader).contains(&Message::Released);
    let mut effects = receives(&mut node, &leader, goodbye);
    effects.extend(receives(&mut node, &leader, follows(&[&next, &leader], false)));
    effects.extend(tick(&mut node, NOW.0 + 100));
    assert!(!is_released(effects));
    let reply =
        AtomicMessage::Reply { id, attempt, reply: Reply::Executed(ExecutedReply::default()) };
    let mut effects = receives(&mut node, &leader, atomic(reply));
    effects.extend(tick(&mut node, NOW.0 + 200));
    assert!(is_released(effects));
}

/// The peer acknowledges nothing until its merge has ended, and a second sync has filled the gap.
#[test]
fn writers_skip_a_merging_peer_whose_queue_has_overflowed_until_it_has_the_dropped_ops() {
    for has_merged in [false, true] {
        let mut node = bootstrapped();
        node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
        let effects = links(&mut node, &peer());
        let id = peer().incarnation();
        node.tables().with(table(), |table| table.attach(id));
        if has_merged {
            merges(&mut node, &peer(), effects);
        }
        let change = tombolo_core::Change::Put { value: b"v", expires: None, owner: None };
        node.tables().with(table(), |table| table.write(NOW, b"k", change).is_some());
        let is_awaited = |node: &Node<Memory>| node.tables().with(table(), |it| it.is_awaited(id));
        assert!(is_awaited(&node));
        node.handle(NOW, Event::Resumed { peer: id, table: table() });
        assert_eq!(is_awaited(&node), has_merged);
        receives(&mut node, &peer(), Message::Ack { table: table(), seq: 1 });
        assert!(is_awaited(&node));
    }
}
