//! The messages that a node sends to one peer when another peer links, leaves, or is forgotten.

use crate::memory::{Memory, NOW, linked, me, peer};
use tombolo_core::{
    BootstrapRule, Change, ConfigHistory, DialResult, Effect, Event, JoinState, LinkSample,
    Message, Millis, Node, NodeId, NodeInfo, Notice, PeerState, Settings, SyncBegin, SyncBody,
    TableConfig, TableHost, TableId, UnreadyReason, VersionVector,
};

fn third() -> NodeId {
    NodeId { name: "third".into(), started: 1 }
}

/// A node that has bootstrapped a cluster.
pub(crate) fn bootstrapped() -> Node<Memory> {
    let bootstrap = BootstrapRule { at_once: true, ..BootstrapRule::default() };
    let settings = Settings { bootstrap, ..Settings::new(me(), "me:1".into()) };
    let mut node = Node::new(settings, Memory::default(), NOW);
    node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    node
}

pub(crate) fn receives(node: &mut Node<Memory>, from: &NodeId, message: Message) -> Vec<Effect> {
    node.handle(NOW, Event::Received { from: from.incarnation(), message })
}

/// Links a peer that has the table `t` as well.
pub(crate) fn links(node: &mut Node<Memory>, peer: &NodeId) -> Vec<Effect> {
    let mut effects = node
        .handle(NOW, Event::Linked { peer: peer.clone(), site: String::new(), nodes: Vec::new() });
    effects.extend(receives(node, peer, config()));
    effects
}

/// The message that declares the table `t`.
pub(crate) fn config() -> Message {
    Message::TableConfig {
        name: "t".into(),
        config: TableConfig::last_writer_wins(),
        history: ConfigHistory::default(),
    }
}

/// Returns the messages to `to`.
pub(crate) fn messages_to(effects: Vec<Effect>, to: &NodeId) -> Vec<Message> {
    let messages_to = effects.into_iter().filter_map(|effect| match effect {
        Effect::Send { to: whom, message } if whom == to.incarnation() => Some(message),
        _ => None,
    });
    messages_to.collect()
}

/// The session of the sync that is requested from `to`.
pub(crate) fn session(effects: Vec<Effect>, to: &NodeId) -> Option<u64> {
    messages_to(effects, to).into_iter().find_map(|message| match message {
        Message::Sync { session, body: SyncBody::Request(_), .. } => Some(session),
        _ => None,
    })
}

pub(crate) fn tick(node: &mut Node<Memory>, now: u64) -> Vec<Effect> {
    node.handle(Millis(now), Event::Tick { wall: Millis(now) })
}

#[test]
fn a_peer_gets_a_full_report_again_when_a_forgotten_process_returns() {
    let mut node = bootstrapped();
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
        let passed_on =
            messages_to(effects, &peer()).into_iter().find_map(|message| match message {
                Message::Report { about, seen, .. } if about == origin => Some(seen),
                _ => None,
            });
        assert_eq!(passed_on, Some(seen.clone()), "at {now}");
        node.handle(NOW, Event::Unlinked { peer: third(), closed: true });
        node.handle(NOW, Event::Dialled { address: String::new(), met: DialResult::Closed });
        node.forget("third").unwrap();
    }
}

/// The peer may have written something older than a delete before it saw that delete
/// (rule "Stability").
#[test]
fn a_report_makes_nothing_stable_while_writes_of_its_sender_are_missing() {
    let mut node = bootstrapped();
    let (table, _) = node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
    let own = me().incarnation();
    let other = peer().incarnation();
    node.tables().with(table, |table| {
        table.set_nodes([other].into());
        table.write(NOW, b"k", Change::Put { value: b"v", expires: None, owner: None });
        table.on_report(other, &[(own, 1)].into_iter().collect(), None, NOW);
        assert_eq!(table.stable(own), 1);
        table.write(NOW, b"k", Change::Delete);
        table.on_report(other, &[(own, 2), (other, 1)].into_iter().collect(), None, NOW);
        assert_eq!(table.stable(own), 1);
    });
}

#[test]
fn an_initial_sync_does_not_wait_for_the_part_of_a_peer_that_rehearses() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    let is_requested = |effects, to: &NodeId| session(effects, to).is_some();
    let joined = || Message::Join(JoinState::Joined);
    links(&mut node, &peer());
    links(&mut node, &third());
    receives(&mut node, &peer(), joined());
    let effects = receives(&mut node, &third(), joined());
    assert!(
        is_requested(effects.clone(), &peer()) && is_requested(effects, &third()),
        "each for a part"
    );

    let table = TableId::of("t");
    let blocked =
        Message::MergeBlocked { table, nodes: 1, lowest: "peer".into(), must_block: true };
    receives(&mut node, &peer(), blocked);
    node.handle(NOW, Event::Unlinked { peer: third(), closed: false });
    let mut effects = links(&mut node, &third());
    effects.extend(receives(&mut node, &third(), joined()));
    effects.extend(tick(&mut node, 3_000));
    assert!(is_requested(effects, &third()));
}

#[test]
fn nothing_is_kept_of_nodes_that_said_goodbye_long_ago() {
    let mut node = bootstrapped();
    let mut forgotten = 0;
    for number in 0..100 {
        let pod = NodeId { name: format!("pod-{number}"), started: 1 };
        links(&mut node, &pod);
        let goodbye = NodeInfo {
            id: pod.clone(),
            address: String::new(),
            left: true,
            forgotten: 0,
            linked_to: Vec::new(),
            links_version: 1,
        };
        receives(&mut node, &pod, Message::Membership(vec![goodbye]));
        node.handle(NOW, Event::Unlinked { peer: pod, closed: true });
        let effects = tick(&mut node, 2_000 + number);
        let is_forgotten =
            |effect: &&Effect| matches!(effect, Effect::Notice(Notice::Forgotten { .. }));
        forgotten += effects.iter().filter(is_forgotten).count();
    }
    assert_eq!(forgotten + node.nodes().others().count(), 100);
    assert!(forgotten > 50);
}

#[test]
fn a_node_that_another_node_forgets_is_forgotten_here() {
    let mut node = linked();
    links(&mut node, &third());
    node.handle(NOW, Event::Unlinked { peer: third(), closed: false });
    let gone = NodeInfo { forgotten: 1, ..node.nodes().named("third").unwrap().node.clone() };
    let effects = receives(&mut node, &peer(), Message::Membership(vec![gone]));
    let notice = Notice::Forgotten { node: third(), has_left: false };
    assert!(effects.contains(&Effect::Notice(notice)), "{effects:?}");
}

#[test]
fn a_leaving_node_has_unshared_writes_until_a_peer_reports_them() {
    let mut node = bootstrapped();
    let (table, _) = node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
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

/// Such a process may have only a part of a table (rule "Joining a cluster").
#[test]
fn a_process_that_has_not_joined_is_no_sync_source() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    links(&mut node, &peer());
    receives(&mut node, &peer(), Message::Join(JoinState::Joining));
    let effects = node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    assert_eq!(session(effects, &peer()), None);
    let effects = receives(&mut node, &peer(), Message::Join(JoinState::Joined));
    assert!(session(effects, &peer()).is_some());
}

/// Clients create tables at run time, for example with their first Lua script. If that made the
/// nodes unready, a load balancer would drop all clients.
#[test]
fn a_node_that_has_joined_stays_ready_while_a_new_table_opens() {
    let mut node = bootstrapped();
    node.handle(NOW, Event::Linked { peer: peer(), site: String::new(), nodes: Vec::new() });
    receives(&mut node, &peer(), Message::Join(JoinState::Joined));
    let effects = receives(&mut node, &peer(), config());
    assert!(session(effects, &peer()).is_some(), "the table is being filled");
    assert_eq!(node.unready(NOW), []);
}

/// Nodes that bootstrap a cluster together have joined before they have synced each other's tables.
#[test]
fn a_node_that_bootstraps_a_cluster_is_not_ready_before_its_tables_are_open() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    links(&mut node, &peer());
    receives(&mut node, &peer(), Message::Join(JoinState::Searching));
    node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    assert_eq!(node.join_state(), JoinState::Joined);
    assert_eq!(node.unready(NOW), [UnreadyReason::InitialSync(TableId::of("t"))]);
}

/// A process serves nobody before it has joined, and keeps serving when it loses its peers
/// (rule "Joining a cluster").
#[test]
fn a_node_is_ready_as_soon_as_its_tables_are_synced() {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    let table = TableId::of("t");
    links(&mut node, &peer());
    receives(&mut node, &peer(), Message::Join(JoinState::Joined));
    let effects = node.handle(NOW, Event::Discovered { addresses: Vec::new(), complete: true });
    let session = session(effects, &peer()).expect("the node requests its initial sync");
    let done = SyncBody::End(Default::default());
    for body in [SyncBody::Begin(SyncBegin::default()), done] {
        assert_eq!(node.unready(NOW), [UnreadyReason::InitialSync(table)]);
        receives(&mut node, &peer(), Message::Sync { table, session, body });
    }
    while node.finish_sync_step(NOW).is_some() {}
    assert_eq!(node.unready(NOW), []);
    node.handle(NOW, Event::Unlinked { peer: peer(), closed: false });
    assert_eq!(node.unready(NOW), []);
}

#[test]
fn no_writer_waits_for_an_unresponsive_peer_until_it_replies_or_is_linked_again() {
    let mut node = bootstrapped();
    links(&mut node, &peer());
    let silent = |is_silent| {
        let sample =
            LinkSample { probe_age: if is_silent { 700 } else { 0 }, ..Default::default() };
        Event::LinksSampled(vec![(peer().incarnation(), sample)])
    };
    let is_awaited = |node: &Node<Memory>| {
        node.tables().with(TableId::of("t"), |table| table.is_awaited(peer().incarnation()))
    };
    node.handle(NOW, silent(true));
    assert!(!is_awaited(&node));
    node.handle(NOW, silent(false));
    assert!(is_awaited(&node));
    node.handle(NOW, silent(true));
    node.handle(NOW, Event::Unlinked { peer: peer(), closed: false });
    links(&mut node, &peer());
    assert!(is_awaited(&node));
}

fn fourth() -> NodeId {
    NodeId { name: "fourth".into(), started: 1 }
}

/// Returns the entry of the node `id`, with one version of its list of links.
fn with_links(id: NodeId, links_version: u64, links: &[NodeId]) -> NodeInfo {
    let address = format!("{}:1", id.name);
    let linked_to = links.iter().map(NodeId::incarnation).collect();
    NodeInfo { id, address, left: false, forgotten: 0, linked_to, links_version }
}

/// Returns a node whose link to `third` has died unnoticed. `third` had reported the links `old`
/// itself, and `peer` has since relayed the links `new`.
fn with_dead_link_to_third(old: &[NodeId], new: &[NodeId]) -> Node<Memory> {
    let mut node = bootstrapped();
    links(&mut node, &peer());
    links(&mut node, &third());
    let direct = vec![with_links(third(), 1, old), with_links(fourth(), 1, &[])];
    receives(&mut node, &third(), Message::Membership(direct));
    let relayed = vec![with_links(peer(), 1, &[me(), third()]), with_links(third(), 2, new)];
    receives(&mut node, &peer(), Message::Membership(relayed));
    node
}

/// Ends the link to `third`, and lets every suspicion time out.
fn time_out_third(node: &mut Node<Memory>) -> Vec<Effect> {
    let mut effects = node.handle(NOW, Event::Unlinked { peer: third(), closed: false });
    effects.extend(tick(node, NOW.0 + 5_000));
    effects
}

#[test]
fn a_lost_link_that_was_relayed_during_a_dead_link_counts_after_the_timeout() {
    let mut node = with_dead_link_to_third(&[me(), peer(), fourth()], &[peer()]);
    assert_eq!(node.liveness().state(fourth().incarnation()), PeerState::Indirect);
    time_out_third(&mut node);
    assert_eq!(node.liveness().state(third().incarnation()), PeerState::Indirect);
    assert_eq!(node.liveness().state(fourth().incarnation()), PeerState::Unreachable);
}

#[test]
fn a_new_link_that_was_relayed_during_a_dead_link_counts_after_the_timeout() {
    let mut node = with_dead_link_to_third(&[me(), peer()], &[peer(), fourth()]);
    assert_eq!(node.liveness().state(fourth().incarnation()), PeerState::Unreachable);
    time_out_third(&mut node);
    let chain = [me(), peer(), third(), fourth()].map(|id| id.incarnation());
    assert!(node.liveness().paths().any(|path| path == chain));
    assert_eq!(node.liveness().state(fourth().incarnation()), PeerState::Indirect);
}

#[test]
fn a_deferred_list_of_links_is_relayed_after_the_timeout() {
    let mut node = with_dead_link_to_third(&[me(), peer()], &[peer(), fourth()]);
    let fifth = NodeId { name: "fifth".into(), started: 1 };
    links(&mut node, &fifth);
    tick(&mut node, NOW.0);
    let is_new_list = |info: &NodeInfo| info.id == third() && info.links_version == 2;
    let has_new_list = |message: &Message| match message {
        Message::Membership(nodes) => nodes.iter().any(is_new_list),
        _ => false,
    };
    assert!(messages_to(time_out_third(&mut node), &fifth).iter().any(has_new_list));
}
