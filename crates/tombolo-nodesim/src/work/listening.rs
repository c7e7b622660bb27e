//! Clients that listen: subscribers of channels, client-side caches, and subscribers of node
//! events.
//!
//! Each must get every message that is meant for it, or lose its connection. For example, a cache
//! that misses an invalidation while its connection stays open would serve a stale value for ever.

use super::next;
use crate::client::{Client, Outcome, field, number, text};
use crate::cluster::Cluster;
use crate::report::{Promise, Situation};
use crate::story::{cover, fail};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of};
use tombolo_world::now;

/// Time within which a message must arrive, once nothing is in its way.
const ARRIVES_WITHIN: Duration = Duration::from_secs(10);

/// Runs one subscriber after the other, until the run is over.
pub async fn subscribers(cluster: &'static Cluster) {
    while !cluster.is_over.get() {
        let _ = subscribe(cluster).await;
        sleep(chance::millis(100..500)).await;
    }
}

/// Runs one client-side cache after the other, until the run is over.
pub async fn caches(cluster: &'static Cluster) {
    while !cluster.is_over.get() {
        let _ = cache(cluster).await;
        sleep(chance::millis(500..4_000)).await;
    }
}

/// Runs one listener for node events after the other, until the run is over.
pub async fn observers(cluster: &'static Cluster) {
    while !cluster.is_over.get() {
        let _ = observe(cluster).await;
        sleep(chance::millis(100..500)).await;
    }
}

/// Tracks which nodes are up by the events of one node. Whenever that node's status is stable, it
/// must agree with the events.
async fn observe(cluster: &'static Cluster) -> Outcome<()> {
    let mut listener = Client::connect(cluster, cluster.any_node()).await?;
    let mut status_client = listener.to(listener.node).await?;
    listener.call("SUBSCRIBE __tombolo__:node").await?;
    let mut before = node_states(&mut status_client).await?;
    let mut is_up_by_events: BTreeMap<_, _> =
        before.iter().map(|(name, it)| (name.clone(), it.0)).collect();
    while !cluster.is_over.get() {
        let run_token = listener.process.run_token();
        while let Some(message) = listener.pushed(ARRIVES_WITHIN / 2).await? {
            let (state, name) = text(&message.elements()[2]).split_once(' ').expect("two words");
            is_up_by_events.insert(name.to_owned(), state == "up");
            cover(Situation::NodeEventReceived);
        }
        let after = node_states(&mut status_client).await?;
        let has_run = run_token.is_some() && run_token == listener.process.run_token();
        for (name, state) in after.iter().filter(|(name, it)| before.get(*name) == Some(it)) {
            if has_run && state.0 != (is_up_by_events.get(name) == Some(&true)) {
                let node = listener.node.name();
                fail(
                    Promise::NoMessageLost,
                    format!(
                        "{node} has {name} as {state:?}, but its events say {is_up_by_events:?}"
                    ),
                );
            }
        }
        let is_gone = |name: &String| !before.contains_key(name) && !after.contains_key(name);
        if has_run && is_up_by_events.iter().any(|(name, is_up)| *is_up && is_gone(name)) {
            fail(
                Promise::NoMessageLost,
                format!(
                    "{} has {after:?}, but its events say {is_up_by_events:?}",
                    status_client.node.name()
                ),
            );
        }
        before = after;
    }
    Ok(())
}

/// Returns for each node whether it is up, and since when it is so.
async fn node_states(client: &mut Client) -> Outcome<BTreeMap<String, (bool, u64)>> {
    let status = client.call("TOMBOLO STATUS").await?;
    let nodes = field(&status, "nodes").elements().iter();
    let state = |it| (text(field(it, "state")) == "up", number(field(it, "since")));
    Ok(nodes.map(|it| (text(field(it, "name")).to_owned(), state(it))).collect())
}

/// Subscribes while the cluster is healthy, and then publishes 1, 2, 3 and so on, through any
/// faults. The subscriber must get them in order and without a gap, or be disconnected.
async fn subscribe(cluster: &'static Cluster) -> Outcome<()> {
    let since = cluster.healthy_since();
    if since.is_none() {
        return Ok(());
    }
    let channel = format!("news:{}", next());
    let mut subscriber = Client::connect(cluster, cluster.any_node()).await?;
    let mut publisher = subscriber.to_any_node().await?;
    subscriber.call(&format!("SUBSCRIBE {channel}")).await?;
    // The confirmation does not wait for other sites, so a publisher in another site first waits
    // until its node knows the subscription.
    let deadline = now() + ARRIVES_WITHIN;
    while publisher.node.site() != subscriber.node.site()
        && cluster.healthy_since() == since
        && number(&publisher.call(&format!("PUBSUB NUMSUB {channel}")).await?.elements()[1]) == 0
    {
        if now() > deadline && cluster.healthy_since() == since {
            let [near, far] = [subscriber.node.name(), publisher.node.name()];
            fail(Promise::NoMessageLost, format!("{far} does not learn that {near} has {channel}"));
        }
        sleep(Duration::from_millis(20)).await;
    }
    if cluster.healthy_since() != since {
        return Ok(());
    }
    let mut published = 0;
    let limit = one_of([5, 50, 200]);
    while published < limit
        && !cluster.is_over.get()
        && publisher.call(&format!("PUBLISH {channel} {}", published + 1)).await.is_ok()
    {
        published += 1;
        cluster.pause(chance::millis(0..500)).await;
    }
    let way = format!("{channel} from {} to {}", publisher.node.name(), subscriber.node.name());
    let mut due = 1;
    while due <= published {
        let since = cluster.healthy_since();
        let pushed = subscriber.pushed(ARRIVES_WITHIN).await;
        match pushed.inspect_err(|_| cover(Situation::SubscriberCutOff))? {
            Some(message) if number(&message.elements()[2]) == due => due += 1,
            Some(other) => fail(Promise::NoMessageLost, format!("{way}: {other:?}, not {due}")),
            None if publisher.process.has_ended() || subscriber.process.has_ended() => break,
            None if since.is_some() && since == cluster.healthy_since() => {
                fail(Promise::NoMessageLost, format!("{way}: {due} does not come"));
            }
            None => {}
        }
    }
    Ok(())
}

/// Reads a key with client-side tracking, and changes it through a random node. Once the reader's
/// node shows the change, it must send an invalidation.
async fn cache(cluster: &'static Cluster) -> Outcome<()> {
    let mut listener = Client::connect(cluster, cluster.any_node()).await?;
    let mut reader = listener.to(listener.node).await?;
    let mut poller = listener.to(listener.node).await?;
    let mut writer = listener.to_any_node().await?;
    let database = one_of([1, 2, 3]);
    for client in [&mut reader, &mut poller, &mut writer] {
        client.select(database).await?;
    }
    let key = format!("cached:{}", next());
    let id = number(&listener.call("CLIENT ID").await?);
    listener.call("SUBSCRIBE __redis__:invalidate").await?;
    reader.call(&format!("CLIENT TRACKING ON REDIRECT {id}")).await?;
    reader.call(&format!("GET {key}")).await?;
    writer.call(&format!("SET {key} 1")).await?;
    // The write may be lost with its node.
    let deadline = now() + 3 * ARRIVES_WITHIN;
    while number(&poller.call(&format!("EXISTS {key}")).await?) == 0 {
        if cluster.is_over.get() || now() > deadline {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    let run_token = listener.process.run_token();
    if listener.pushed(ARRIVES_WITHIN).await?.is_some() {
        cover(Situation::Invalidated);
    } else if run_token.is_some() && run_token == listener.process.run_token() {
        reader.call("PING").await?;
        let node = listener.node.name();
        let text =
            format!("{node} has changed {key} of database {database}, and sent no invalidation");
        fail(Promise::NoMessageLost, text);
    }
    Ok(())
}
