//! Subscribers and caches. Each gets all that is meant for it, or loses its connection.

use super::next;
use crate::client::{Client, Outcome, number};
use crate::cluster::Cluster;
use crate::story::{fail, see};
use crate::verdict::{Promise, Sight};
use std::time::Duration;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of};
use tombolo_world::now;

/// Time within which a message must arrive, once nothing is in its way.
const ARRIVES_WITHIN: Duration = Duration::from_secs(10);

/// Has one subscriber after the other, until the run is over.
pub async fn subscribers(cluster: &'static Cluster) {
    while !cluster.is_over.get() {
        let _ = subscribe(cluster).await;
        sleep(chance::millis(100..500)).await;
    }
}

/// Has one cache after the other, until the run is over.
pub async fn caches(cluster: &'static Cluster) {
    while !cluster.is_over.get() {
        let _ = cache(cluster).await;
        sleep(chance::millis(500..4_000)).await;
    }
}

/// Subscribes while the cluster is whole, and publishes numbers through whatever comes then.
async fn subscribe(cluster: &'static Cluster) -> Outcome<()> {
    let since = cluster.whole_since();
    if since.is_none() {
        return Ok(());
    }
    let channel = format!("news:{}", next());
    let mut subscriber = Client::connect(cluster, cluster.any_member()).await?;
    let mut publisher = subscriber.to_any_node().await?;
    subscriber.ask(&format!("SUBSCRIBE {channel}")).await?;
    if cluster.whole_since() != since {
        return Ok(());
    }
    let mut published = 0;
    let most = one_of([5, 50, 200]);
    while published < most
        && !cluster.is_over.get()
        && publisher.ask(&format!("PUBLISH {channel} {}", published + 1)).await.is_ok()
    {
        published += 1;
        cluster.pause(chance::millis(0..500)).await;
    }
    let way = format!("{channel} from {} to {}", publisher.node.name(), subscriber.node.name());
    let mut due = 1;
    while due <= published {
        let since = cluster.whole_since();
        let pushed = subscriber.pushed(ARRIVES_WITHIN).await;
        match pushed.inspect_err(|_| see(Sight::SubscriberCutOff))? {
            Some(message) if number(&message.elements()[2]) == due => due += 1,
            Some(other) => fail(Promise::Messages, format!("{way}: {other:?}, not {due}")),
            None if publisher.process.has_ended() || subscriber.process.has_ended() => break,
            None if since.is_some() && since == cluster.whole_since() => {
                fail(Promise::Messages, format!("{way}: {due} does not come"));
            }
            None => {}
        }
    }
    Ok(())
}

/// Caches a key, and changes it through any node. Once the cache's node shows that, it must tell.
async fn cache(cluster: &'static Cluster) -> Outcome<()> {
    let mut told = Client::connect(cluster, cluster.any_member()).await?;
    let mut reader = told.to(told.node).await?;
    let mut witness = told.to(told.node).await?;
    let mut writer = told.to_any_node().await?;
    let database = one_of([1, 2, 3]);
    for client in [&mut reader, &mut witness, &mut writer] {
        client.select(database).await?;
    }
    let key = format!("cached:{}", next());
    let id = number(&told.ask("CLIENT ID").await?);
    told.ask("SUBSCRIBE __redis__:invalidate").await?;
    reader.ask(&format!("CLIENT TRACKING ON REDIRECT {id}")).await?;
    reader.ask(&format!("GET {key}")).await?;
    writer.ask(&format!("SET {key} 1")).await?;
    // The write may be lost with its node.
    let given_up = now() + 3 * ARRIVES_WITHIN;
    while number(&witness.ask(&format!("EXISTS {key}")).await?) == 0 {
        if cluster.is_over.get() || now() > given_up {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    let stretch = told.process.stretch();
    if told.pushed(ARRIVES_WITHIN).await?.is_some() {
        see(Sight::Invalidated);
    } else if stretch.is_some() && stretch == told.process.stretch() {
        reader.ask("PING").await?;
        let node = told.node.name();
        let text = format!("{node} has changed {key} of database {database}, and tells no cache");
        fail(Promise::Messages, text);
    }
    Ok(())
}
