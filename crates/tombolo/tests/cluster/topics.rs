//! Publishing and subscribing across nodes.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, cut_apart, heal_all, start, until, until_healthy,
};
use crate::inherited::freezing::{freezable, on_own_runtime};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tombolo::{Published, Subscriber};
use tombolo_world::{apply, simulated};

async fn next(subscriber: &mut Subscriber) -> (String, String) {
    let next = tokio::time::timeout(Duration::from_secs(30), subscriber.next()).await;
    let Published { topic, message, .. } = next.expect("a message comes").expect("no end");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&topic), text(&message))
}

async fn is_cut_off(subscriber: &mut Subscriber) {
    assert_eq!(tokio::time::timeout(3 * TEST_TIMEOUT, subscriber.next()).await, Ok(None));
    assert!(subscriber.is_cut_off());
}

fn pair(topic: &str, message: &str) -> (String, String) {
    (topic.to_owned(), message.to_owned())
}

#[apply(simulated)]
async fn a_message_reaches_the_subscribers_on_every_node_in_order() {
    let (nodes, _) = cluster(3).await;
    let mut subscribers = Vec::new();
    for node in &nodes {
        subscribers.push(node.subscribe("news").await.unwrap());
    }
    // The subscriptions are known on every node, so nothing can be missed from here on.
    for number in 0..2_000 {
        assert_eq!(nodes[0].publish("news", number.to_string()).unwrap(), 3);
    }
    for subscriber in &mut subscribers {
        for number in 0..2_000 {
            assert_eq!(next(subscriber).await, pair("news", &number.to_string()));
        }
    }
    assert_eq!(nodes[1].publish("weather", "rain").unwrap(), 0);
    assert_eq!(nodes[1].as_ref().publish_here("news", "local"), 1);
    assert_eq!(next(&mut subscribers[1]).await, pair("news", "local"));
}

#[apply(simulated)]
async fn patterns_and_names_are_counted_on_every_node() {
    let (nodes, _) = cluster(2).await;
    let mut subscriber = nodes[0].subscriber(1 << 20);
    assert!(subscriber.subscribe("news.eu").unwrap());
    assert!(!subscriber.subscribe("news.eu").unwrap());
    assert!(subscriber.subscribe_matching("news.*").unwrap());
    subscriber.settled().await;
    let counted = |name: &str| BTreeMap::from([(Arc::from(name.as_bytes()), 1)]);
    for node in &nodes {
        assert_eq!(node.topics(), counted("news.eu"));
        assert_eq!(node.as_ref().topic_patterns(), counted("news.*"));
        assert_eq!(node.subscribers("news.eu"), 1);
        assert_eq!(node.publish("news.eu", "twice").unwrap(), 2);
    }
    for _ in 0..4 {
        assert_eq!(next(&mut subscriber).await, pair("news.eu", "twice"));
    }
    assert!(subscriber.unsubscribe("news.eu") && !subscriber.unsubscribe("news.eu"));
    until("the end of one is known", || nodes[1].topics().is_empty()).await;
    drop(subscriber);
    until("the end of all is known", || nodes[1].as_ref().topic_patterns().is_empty()).await;
    assert_eq!(nodes[1].publish("news.eu", "nobody").unwrap(), 0);
}

#[apply(simulated)]
async fn a_split_cuts_off_only_the_subscribers_that_have_missed_a_message() {
    let (mut nodes, _) = cluster(2).await;
    let mut subscriber = nodes[0].subscribe("news").await.unwrap();
    let mut missing = nodes[0].subscribe("weather").await.unwrap();
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes[1].topics().is_empty()).await;
    assert_eq!(nodes[1].publish("weather", "lost").unwrap(), 0);
    heal_all(&nodes);
    is_cut_off(&mut missing).await;
    nodes.push(start("n3", &[&nodes[0]]).await);
    until_healthy(&nodes).await;
    for node in &nodes[1..] {
        until("the subscription is known", || node.subscribers("news") == 1).await;
        node.publish("news", node.name()).unwrap();
        assert_eq!(next(&mut subscriber).await, pair("news", node.name()));
    }
}

#[apply(simulated)]
async fn a_subscriber_that_does_not_read_is_cut_off_and_slows_nobody() {
    let (nodes, _) = cluster(2).await;
    let mut sleeper = nodes[0].subscriber(100_000);
    sleeper.subscribe("news").unwrap();
    let mut reader = nodes[0].subscribe("news").await.unwrap();
    for _ in 0..200 {
        nodes[1].publish("news", [b'm'; 1_000]).unwrap();
        next(&mut reader).await;
    }
    sleeper.cut_off().await;
    assert!(sleeper.is_cut_off() && sleeper.next().await.is_none());
    assert!(!reader.is_cut_off());
}

#[apply(simulated)]
async fn subscribers_end_with_their_node() {
    let (nodes, _) = cluster(1).await;
    let mut subscriber = nodes[0].subscribe("news").await.unwrap();
    nodes[0].publish("news", "last").unwrap();
    nodes[0].leave().await;
    assert_eq!(next(&mut subscriber).await, pair("news", "last"));
    assert_eq!(subscriber.next().await, None);
    assert!(!subscriber.is_cut_off());
}

#[apply(simulated)]
async fn a_subscriber_without_a_topic_or_of_an_ended_node_ends_too() {
    let (nodes, _) = cluster(1).await;
    let without = nodes[0].subscriber(1 << 20);
    nodes[0].leave().await;
    let late = nodes[0].subscribe("news").await.unwrap();
    for mut subscriber in [without, late] {
        let next = tokio::time::timeout(TEST_TIMEOUT, subscriber.next()).await;
        assert_eq!(next.expect("it ends"), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn costly_patterns_cut_off_only_their_own_subscriber() {
    let (nodes, _) = crate::common::cluster(2).await;
    let mut greedy = nodes[0].subscriber(1 << 20);
    let pattern = |number: usize| format!("*{}{number}", "a".repeat(2_000));
    let refused = (0..10_000).find(|number| greedy.subscribe_matching(pattern(*number)).is_err());
    assert!(refused.is_some());
    greedy.settled().await;
    let long = "a".repeat(10_000);
    assert_eq!(nodes[1].publish(&long, "m"), Err(tombolo::PublishError::TooLong(10_000)));
    assert_eq!(nodes[1].publish(&long[..128], "m"), Ok(0));
    let mut honest = nodes[0].subscriber(1 << 20);
    (0..10_000).for_each(|number| assert_eq!(honest.subscribe(number.to_string()), Ok(true)));
    assert!(greedy.is_cut_off());
}

#[apply(simulated)]
async fn messages_pass_through_other_nodes_once_and_in_order_while_links_come_and_go() {
    let (nodes, _) = cluster(4).await;
    let mut subscriber = nodes[3].subscribe("news").await.unwrap();
    let mut sent = 0;
    let mut publish = |count| {
        for number in sent..sent + count {
            assert_eq!(nodes[0].publish("news", number.to_string()), Ok(1));
        }
        sent += count;
    };
    // Each cut breaks the route of the messages that are on their way. The remaining links form a
    // chain.
    for (one, other) in [(0, 3), (1, 3), (0, 2)] {
        publish(2_000);
        cut_apart(&nodes[one..=one], &nodes[other..=other]);
    }
    publish(2_000);
    let mut late = nodes[0].subscribe("back").await.unwrap();
    assert_eq!(nodes[3].publish("back", "three hops"), Ok(1));
    assert_eq!(next(&mut late).await.1, "three hops");
    assert!(nodes[3].as_ref().topics_beginning("back").is_empty(), "n1 is not linked");
    heal_all(&nodes);
    until("the link is back", || {
        publish(20);
        !nodes[0].as_ref().topics_beginning("news").is_empty()
    })
    .await;
    publish(1);
    for number in 0..sent {
        assert_eq!(next(&mut subscriber).await.1, number.to_string());
    }
}

#[apply(simulated)]
async fn every_subscriber_gets_every_message_when_only_a_line_of_links_is_left() {
    let (nodes, _) = cluster(5).await;
    let mut subscribers = Vec::new();
    for node in &nodes {
        subscribers.push(node.subscribe("news").await.unwrap());
    }
    // All cuts come at once, so each node routes by outdated lists of links for several hops.
    for near in 0..3 {
        cut_apart(&nodes[near..=near], &nodes[near + 2..]);
    }
    for round in 0..30 {
        for node in &nodes {
            assert_eq!(node.publish("news", format!("{} {round}", node.name())), Ok(5));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for subscriber in &mut subscribers {
        let mut due = BTreeMap::<String, usize>::new();
        for _ in 0..5 * 30 {
            let (_, message) = next(subscriber).await;
            let (publisher, round) = message.split_once(' ').unwrap();
            let due = due.entry(publisher.to_owned()).or_default();
            assert_eq!(round, due.to_string(), "of {publisher}");
            *due += 1;
        }
    }
    let mut late = nodes[0].subscribe("late").await.unwrap();
    assert_eq!(nodes[4].publish("late", "four hops"), Ok(1));
    assert_eq!(next(&mut late).await.1, "four hops");
}

#[tokio::test]
async fn a_subscription_is_confirmed_while_a_linked_node_is_suspended() {
    let keeps_links = builder("n1").node_timeout(Duration::from_secs(600));
    let one = keeps_links.start().await.unwrap();
    let two = start("n2", &[&one]).await;
    let (three, freezer) = freezable("n3", &[&one]).await;
    let nodes = [one, two, three];
    until_healthy(&nodes).await;
    let frozen = freezer.freeze().await;
    let mut subscriber = nodes[0].subscribe("news").await.unwrap();
    assert_eq!(nodes[1].publish("news", "healthy"), Ok(1));
    assert_eq!(next(&mut subscriber).await.1, "healthy");
    frozen.thaw();
    until("n3 knows the subscription", || nodes[2].subscribers("news") == 1).await;
}

#[tokio::test]
async fn a_subscription_is_confirmed_while_an_indirectly_linked_node_is_frozen() {
    let one = start("n1", &[]).await;
    let two = start("n2", &[&one]).await;
    let (three, freezer) = on_own_runtime(builder("n3").join([one.status().address])).await;
    let nodes = [one, two, three];
    until_healthy(&nodes).await;
    cut_apart(&nodes[..1], &nodes[2..]);
    let _frozen = freezer.freeze().await;
    let mut subscriber = nodes[0].subscribe("news").await.unwrap();
    assert_eq!(nodes[1].publish("news", "healthy"), Ok(1));
    assert_eq!(next(&mut subscriber).await.1, "healthy");
}

#[tokio::test]
async fn a_subscription_waits_for_no_other_site_but_gets_the_reply_to_a_request_from_there() {
    let near = builder("n1").zone("eu/a").start().await.unwrap();
    let far = builder("n2").zone("us/a").join([near.status().address]);
    let (far, freezer) = on_own_runtime(far).await;
    let nodes = [near, far];
    until_healthy(&nodes).await;
    let mut requests = nodes[1].subscribe("requests").await.unwrap();
    until("n1 knows the subscription", || nodes[0].subscribers("requests") == 1).await;
    // n2 says that it is busy, so the failure detector alone would not end the wait.
    let frozen = freezer.freeze().await;
    let mut replies = nodes[0].subscribe("replies").await.unwrap();
    assert_eq!(nodes[0].publish("requests", "replies"), Ok(1));
    frozen.thaw();
    let (_, channel) = next(&mut requests).await;
    assert_eq!(nodes[1].publish(channel, "reply"), Ok(1));
    assert_eq!(next(&mut replies).await.1, "reply");
}

#[tokio::test]
async fn a_frozen_node_gets_every_counted_message_and_then_the_gap() {
    let publisher = start("n1", &[]).await;
    let node = builder("n2").join([publisher.status().address]).on_current_runtime();
    let nodes = [publisher, node.start().await.unwrap()];
    until_healthy(&nodes).await;
    let mut subscriber = nodes[1].subscriber(usize::MAX);
    subscriber.subscribe_matching("n*").unwrap();
    let mut other = nodes[1].subscribe("weather").await.unwrap();
    // Without an await, n2 does not run.
    let message = vec![b'm'; 1 << 20];
    let counted: usize = (0..40).map(|_| nodes[0].publish("news", &message).unwrap()).sum();
    assert!((32..40).contains(&counted), "{counted}");
    for _ in 0..counted {
        next(&mut subscriber).await;
    }
    is_cut_off(&mut subscriber).await;
    assert_eq!(nodes[0].publish("weather", "rain"), Ok(1));
    assert_eq!(next(&mut other).await.1, "rain");
}

#[apply(simulated)]
async fn a_node_that_leaves_delivers_its_messages_first() {
    let (nodes, _) = cluster(2).await;
    let mut subscriber = nodes[0].subscribe("news").await.unwrap();
    (0..2_000).for_each(|_| assert_eq!(nodes[1].publish("news", [b'm'; 10_000]), Ok(1)));
    nodes[1].leave().await;
    assert_eq!(std::iter::from_fn(|| subscriber.try_next()).count(), 2_000);
}

#[apply(simulated)]
async fn a_crash_cuts_off_the_subscribers_of_its_node_and_a_goodbye_cuts_off_none() {
    let (mut nodes, tables) = cluster(3).await;
    drop(tables);
    let mut subscribers = Vec::new();
    for node in &nodes {
        let mut subscriber = nodes[0].subscribe(node.name()).await.unwrap();
        node.publish(node.name(), "first").unwrap();
        next(&mut subscriber).await;
        subscribers.push(subscriber);
    }
    nodes[1].leave().await;
    until("n2 has left", || nodes[0].down_history().len() == 1).await;
    drop(nodes.pop());
    is_cut_off(&mut subscribers[2]).await;
    assert!(!subscribers[0].is_cut_off() && !subscribers[1].is_cut_off());
}

/// Writes do not wait for a peer whose link keeps breaking, because a sync brings them later. A
/// subscription must wait for that peer, because nothing brings a missed message.
#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_waits_for_a_peer_whose_link_keeps_breaking() {
    let (nodes, _) = cluster(3).await;
    let is_linked = || nodes[0].status().links.iter().any(|link| link.peer == "n2");
    for _ in 0..3 {
        nodes[0].admin().cut("n2").unwrap();
        until("the link is down", || !is_linked()).await;
        nodes[0].admin().heal();
        until("the link is up", is_linked).await;
    }
    until_healthy(&nodes).await;
    for number in 0..300 {
        let topic = format!("news:{number}");
        let _subscriber = nodes[0].subscribe(&topic).await.unwrap();
        assert_eq!(nodes[1].publish(&topic, "hello"), Ok(1), "{topic}");
    }
}
