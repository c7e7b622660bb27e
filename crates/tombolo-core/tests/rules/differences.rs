//! Tables that differ although both nodes have seen the same writes are synced, with a notice.

use crate::memory::{Memory, NOW, linked, me, peer};
use tombolo_core::{
    Change, ConfigHistory, Effect, Event, Message, Millis, Node, NodeId, Notice, SweepScope,
    TableConfig, TableHost, TableId,
};

/// Lets so many seconds pass. Returns the number of notices that the table differs.
fn notices(node: &mut Node<Memory>, now: &mut Millis, seconds: u64) -> usize {
    let table = TableId::of("t");
    let mut count = 0;
    for _ in 0..10 * seconds {
        *now = now.plus(100);
        node.tables().with(table, |table| while table.sweep(*now, SweepScope::All) {});
        let effects = node.handle(*now, Event::Tick { wall: *now });
        let differs = |it: &&Effect| matches!(it, Effect::Notice(Notice::Differs { .. }));
        count += effects.iter().filter(differs).count();
    }
    count
}

#[test]
fn values_that_expire_one_after_the_other_are_no_lasting_difference() {
    let mut node = linked();
    let from = peer().incarnation();
    let config = TableConfig::last_writer_wins();
    let history = ConfigHistory::default();
    let message = Message::TableConfig { name: "t".into(), config, history };
    node.handle(NOW, Event::Received { from, message });
    let table = TableId::of("t");
    let seen = node.tables().with(table, |table| {
        for second in 0..20u8 {
            let expires = Some(NOW.plus(u64::from(second) * 1_000));
            let change = Change::Put { value: b"v", expires, owner: None };
            table.write(NOW, &[second], change).expect("a value is always written");
        }
        table.seen()
    });
    assert_eq!(seen.seq_of(me().incarnation()), 20);
    // The peer has another fingerprint throughout, as if it always removed the values a little
    // later.
    let message = Message::Report { table, about: from, seen, fingerprint: 7 };
    node.handle(NOW, Event::Received { from, message });
    let mut now = NOW;
    assert_eq!(notices(&mut node, &mut now, 20), 0);
    assert!(notices(&mut node, &mut now, 10) > 0, "nothing expires any more");
}

#[test]
fn a_peer_that_is_still_freeing_cleared_elements_is_no_lasting_difference() {
    let mut node = linked();
    let from = peer().incarnation();
    let config = TableConfig::last_writer_wins();
    let message =
        Message::TableConfig { name: "t".into(), config, history: ConfigHistory::default() };
    node.handle(NOW, Event::Received { from, message });
    let table = TableId::of("t");
    let seen = node.tables().with(table, |table| {
        table.write(NOW, b"k", Change::Put { value: b"v", expires: None, owner: None });
        table.seen()
    });
    let mut now = NOW;
    for fingerprint in 1..20 {
        let message = Message::Report { table, about: from, seen: seen.clone(), fingerprint };
        node.handle(now, Event::Received { from, message });
        assert_eq!(notices(&mut node, &mut now, 1), 0);
    }
    assert!(notices(&mut node, &mut now, 10) > 0, "the peer has come to rest");
}

/// While the links come up after a partition, a third node may still forward an old report.
#[test]
fn a_forwarded_report_does_not_replace_the_fingerprint_of_a_linked_peer() {
    let mut node = linked();
    let third = NodeId { name: "third".into(), started: 1 };
    let about = peer().incarnation();
    let forwarder = third.incarnation();
    node.handle(NOW, Event::Linked { peer: third, site: String::new(), nodes: Vec::new() });
    let config = TableConfig::last_writer_wins();
    let message =
        Message::TableConfig { name: "t".into(), config, history: ConfigHistory::default() };
    node.handle(NOW, Event::Received { from: about, message });
    let table = TableId::of("t");
    let reports = [b"a", b"b"].map(|key| {
        node.tables().with(table, |it| {
            it.write(NOW, key, Change::Put { value: b"v", expires: None, owner: None });
            Message::Report { table, about, seen: it.seen(), fingerprint: it.fingerprint() }
        })
    });
    let [older, newer] = reports;
    node.handle(NOW, Event::Received { from: about, message: newer });
    node.handle(NOW, Event::Received { from: forwarder, message: older });
    assert_eq!(notices(&mut node, &mut { NOW }, 10), 0);
}
